"""The Midway Network as a hub: recognition features and motion from one network.

`flow`, `segment`, `track`, `propagate`, `segment_motion`, `embed`, `features`, `motion` and `perturb` each do one task
in one call, on files, images or arrays. `ObjectTracker` and `PointTracker` take frames one by one.
`FeatureDataset` reads stored features and latents for training, and `FeatureExtractor` computes those of a new video.

Names are loaded on first use: `import midway_hub` imports neither torch nor transformers nor timm. It registers
`model_type: "midway"` with transformers' Auto classes.
"""

from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any

from midway_hub._utils.version import __version__
from midway_hub.models.auto import auto_classes as _auto_classes

if TYPE_CHECKING:
    from midway_hub.checkpoints.encoders import load_encoder
    from midway_hub.checkpoints.optimizer_states import migrate_optimizer_state
    from midway_hub.dataset.extractor import FeatureExtractor
    from midway_hub.dataset.feature_dataset import FeatureDataset
    from midway_hub.inference.actions.functions import classify, embed_clip
    from midway_hub.inference.actions.result import ClassificationResult
    from midway_hub.inference.core.array_result import ArrayResult
    from midway_hub.inference.correspondence.function import perturb
    from midway_hub.inference.correspondence.result import CorrespondenceResult
    from midway_hub.inference.features.function import embed, features, motion
    from midway_hub.inference.features.result import FeatureResult
    from midway_hub.inference.features.stream import MotionStream
    from midway_hub.inference.features.tables import load_features, load_motion
    from midway_hub.inference.flow.function import flow
    from midway_hub.inference.flow.result import FlowResult
    from midway_hub.inference.masks.result import SegmentationResult
    from midway_hub.inference.moving.function import segment_motion
    from midway_hub.inference.objects.function import propagate
    from midway_hub.inference.objects.tracker import ObjectTracker
    from midway_hub.inference.points.function import track
    from midway_hub.inference.points.result import TrackResult
    from midway_hub.inference.points.tracker import PointTracker
    from midway_hub.inference.saved_results import load_result
    from midway_hub.inference.segmentation.function import segment
    from midway_hub.media.clip import FrameOrigin
    from midway_hub.media.samples import sample_clip
    from midway_hub.media.video import open_video
    from midway_hub.migrations.adapters import migrate_adapter_config
    from midway_hub.models.auto.backbone import MidwayBackbone
    from midway_hub.models.config import MidwayConfig
    from midway_hub.models.dynamics.state import RolloutState
    from midway_hub.models.network import MidwayNetwork
    from midway_hub.models.outputs import ClipOutput, Features, FlowOutput, Motion, Rollout, SegmentationOutput
    from midway_hub.models.processing import MidwayImageProcessor
    from midway_hub.registry import list_models
    from midway_hub.tracking.objects.prompts import Prompt

_NAMES = {
    "checkpoints.encoders": "load_encoder",
    "checkpoints.optimizer_states": "migrate_optimizer_state",
    "dataset.extractor": "FeatureExtractor",
    "dataset.feature_dataset": "FeatureDataset",
    "inference.actions.functions": "classify embed_clip",
    "inference.actions.result": "ClassificationResult",
    "inference.core.array_result": "ArrayResult",
    "inference.correspondence.function": "perturb",
    "inference.correspondence.result": "CorrespondenceResult",
    "inference.features.function": "embed features motion",
    "inference.features.result": "FeatureResult",
    "inference.features.stream": "MotionStream",
    "inference.features.tables": "load_features load_motion",
    "inference.flow.function": "flow",
    "inference.flow.result": "FlowResult",
    "inference.masks.result": "SegmentationResult",
    "inference.moving.function": "segment_motion",
    "inference.objects.function": "propagate",
    "inference.objects.tracker": "ObjectTracker",
    "inference.points.function": "track",
    "inference.points.result": "TrackResult",
    "inference.points.tracker": "PointTracker",
    "inference.saved_results": "load_result",
    "inference.segmentation.function": "segment",
    "media.clip": "FrameOrigin",
    "media.samples": "sample_clip",
    "media.video": "open_video",
    "migrations.adapters": "migrate_adapter_config",
    "models.auto.backbone": "MidwayBackbone",
    "models.config": "MidwayConfig",
    "models.dynamics.state": "RolloutState",
    "models.network": "MidwayNetwork",
    "models.outputs": "ClipOutput Features FlowOutput Motion Rollout SegmentationOutput",
    "models.processing": "MidwayImageProcessor",
    "registry": "list_models",
    "tracking.objects.prompts": "Prompt",
}
_HOME = {name: module for module, names in _NAMES.items() for name in names.split()}

__all__ = [
    "ArrayResult",
    "ClassificationResult",
    "ClipOutput",
    "CorrespondenceResult",
    "FeatureDataset",
    "FeatureExtractor",
    "FeatureResult",
    "Features",
    "FlowOutput",
    "FlowResult",
    "FrameOrigin",
    "MidwayBackbone",
    "MidwayConfig",
    "MidwayImageProcessor",
    "MidwayNetwork",
    "Motion",
    "MotionStream",
    "ObjectTracker",
    "PointTracker",
    "Prompt",
    "Rollout",
    "RolloutState",
    "SegmentationOutput",
    "SegmentationResult",
    "TrackResult",
    "__version__",
    "classify",
    "embed",
    "embed_clip",
    "features",
    "flow",
    "list_models",
    "load_encoder",
    "load_features",
    "load_motion",
    "load_result",
    "migrate_adapter_config",
    "migrate_optimizer_state",
    "motion",
    "open_video",
    "perturb",
    "propagate",
    "sample_clip",
    "segment",
    "segment_motion",
    "track",
]


def __getattr__(name: str) -> Any:
    if name not in _HOME:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_HOME[name]}"), name)


def __dir__() -> list[str]:
    return sorted({*globals(), *_HOME})


# A checkout without symbolic links has a file in place of the links to `training` and `model_cards`.
if Path(__file__).with_name("training").is_file():
    __path__.append(str(Path(__file__).parents[1]))

_auto_classes.register_when_loaded()
