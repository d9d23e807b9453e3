"""Resolve registry names, Hub repositories, folders and files to verified local files, and upload to the Hub."""

from midway_hub.hub.connection import (
    CorruptWeightsError,
    FallbackWarning,
    WeightsAccessError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
)
from midway_hub.hub.credits import Origin, origin_of
from midway_hub.hub.resolution import Resolved, beside, resolve_heads, resolve_preprocessor
from midway_hub.hub.weight_files import check_safetensors, shapes_of
from midway_hub.models.storage.cards import write_model_card
from midway_hub.models.storage.resolving import resolve
from midway_hub.models.storage.upload import push_folder, push_to_hub
from midway_hub.registry import UnknownModelError

__all__ = [
    "CorruptWeightsError",
    "FallbackWarning",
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
