"""The named checkpoints: where they live, what they are, and under which licence."""

from midway_hub.registry.catalog import own_models
from midway_hub.registry.entries import HeadSource, Measured, RegistryEntry, Reported, compose, register_checkpoint
from midway_hub.registry.lookup import (
    UnknownModelError,
    best_first,
    bundled_folder,
    config_of,
    encoder_of_repository,
    get_entry,
    head_configs,
    is_completed_name,
    is_encoder,
    is_flow_baseline,
    is_name,
    list_heads,
    list_models,
    of_file,
    of_repository,
    offline_flow_models,
    recommended_for,
    suggest,
    weights_folder,
)
from midway_hub.registry.names import (
    ALL_PAIRS_HEAD,
    ALL_PAIRS_HEAD_V3,
    COMPLETE_COMMAND,
    COMPLETED,
    DEFAULT_CHECKPOINT,
    DEFAULT_SIDE,
    ENCODERS,
    FIRST_RELEASE,
    FLOW_BASELINES,
    FLOW_HEAD,
    FLOW_MODEL,
    HEAD_TASKS,
    IMAGENET_MEAN,
    IMAGENET_STD,
    MOTION_MODEL,
    MOTION_SEGMENTER,
    PAPER,
    PREDECESSORS,
    RECOMMENDED,
    RELEASES,
    SAM,
    SAM_REVISION,
    SEGMENTATION_HEAD,
    TASKS,
    TOY_MODEL,
    TOYS,
    RegisteredName,
    Release,
)

# Names of earlier releases
DEFAULT_MODEL = TOY_MODEL
BEST_MODEL = DEFAULT_CHECKPOINT
NO_VITS_SEGMENTATION = suggest("midway_vits_seg")


__all__ = [
    "TASKS",
    "HeadSource",
    "Measured",
    "RegistryEntry",
    "Reported",
    "UnknownModelError",
    "compose",
    "get_entry",
    "list_heads",
    "list_models",
    "register_checkpoint",
]
