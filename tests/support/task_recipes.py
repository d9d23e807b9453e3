"""The configurations of finetuning recipes."""

from midway_hub.training.recipes.configuration import load_configuration
from midway_hub.training.tasks.config import FlowConfig, SegmentationConfig


def load_task_config(kind, recipe, overrides=()):
    return load_configuration(FlowConfig if kind == "flow" else SegmentationConfig, recipe, overrides, kind=kind)
