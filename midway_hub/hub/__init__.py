"""Find, download and check the files of checkpoints. Nothing here needs a network's code."""

from midway_hub.hub.connection import (
    CorruptWeightsError,
    FallbackWarning,
    WeightsAccessError,
    WeightsError,
    WeightsNotFoundError,
    WeightsUnavailableError,
)
from midway_hub.hub.credits import Origin, origin_of
from midway_hub.hub.local_files import beside
from midway_hub.hub.preprocessing import resolve_preprocessor
from midway_hub.hub.resolved import Resolved
from midway_hub.hub.weight_files import check_safetensors, shapes_of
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
    "resolve_preprocessor",
    "shapes_of",
]
