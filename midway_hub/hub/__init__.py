"""From a registry name, Hub repository, folder or file to verified local files; and back to the Hub."""

from midway_hub.hub.cards import Origin, origin_of, push_folder, push_to_hub, write_model_card
from midway_hub.hub.connection import (
    CorruptWeightsError,
    WeightsAccessError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
)
from midway_hub.hub.resolution import Resolved, beside, resolve, resolve_heads, resolve_preprocessor
from midway_hub.hub.weight_files import check_safetensors, shapes_of
from midway_hub.registry import UnknownModelError

__all__ = [
    "CorruptWeightsError",
    "Origin",
    "Resolved",
    "UnknownModelError",
    "WeightsAccessError",
    "WeightsError",
    "WeightsNotFoundError",
    "WeightsUnavailableError",
    "beside",
    "check_safetensors",
    "origin_of",
    "push_folder",
    "push_to_hub",
    "resolve",
    "resolve_heads",
    "resolve_preprocessor",
    "shapes_of",
    "write_model_card",
]
