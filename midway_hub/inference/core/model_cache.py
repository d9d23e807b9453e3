"""Networks that are loaded on first use, once for all threads, and kept for later calls."""

import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

import midway_hub
from midway_hub._utils.warnings import warn_user
from midway_hub.registry import get_entry, is_name

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

SLOW_FAILURE = 5.0  # seconds; a download that takes longer to fail has run into a timeout
RETRY_AFTER = 300.0  # seconds after a slow failure in which the default model is looked for only in the local cache


class ModelCache:
    """Keeps the networks that were used last, by what their names resolve to.

    Args:
        size: How many networks to keep.
        version: Returns a key that changes when a file or folder does.
    """

    def __init__(self, size: int, version: Callable[[Path], str]) -> None:
        self._size = size
        self._version = version
        self._networks: OrderedDict[Hashable, MidwayNetwork] = OrderedDict()
        self._lock = threading.Lock()
        self._retry_at = 0.0

    def get(self, name: str, device: torch.device, **options: Any) -> MidwayNetwork:
        """Return a network, which `MidwayNetwork.from_pretrained` loads with `options` unless it is kept."""
        source = get_entry(name).name if is_name(name) else self._version(Path(name)) or name
        key = (source, device, options.get("dtype", torch.float32))
        with self._lock:
            if key not in self._networks:
                self._networks[key] = midway_hub.MidwayNetwork.from_pretrained(name, device=device, **options)
            self._networks.move_to_end(key)
            while len(self._networks) > self._size:
                self._networks.popitem(last=False)
            return self._networks[key]

    def get_or_fall_back(
        self, name: str, fallback: str, device: torch.device, warn: Callable[[str], None], **options: Any
    ) -> tuple[MidwayNetwork, str]:
        """Return a checkpoint and its name; as long as it cannot be downloaded, warn and return `fallback`."""
        from midway_hub.hub.errors import CorruptWeightsError, WeightsError

        started = time.monotonic()
        offline = options.get("local_files_only") or started < self._retry_at
        try:
            return self.get(name, device, **{**options, "local_files_only": offline}), get_entry(name).name
        except CorruptWeightsError:
            raise
        except WeightsError as error:
            if time.monotonic() - started > SLOW_FAILURE:
                self._retry_at = time.monotonic() + RETRY_AFTER
            warn(
                f"The encoder of {name} could not be downloaded, so the slightly less accurate {fallback} runs "
                f"instead. `midway-hub download {name}` gets it. The cause: {error}"
            )
        return self.get(fallback, device, **options), get_entry(fallback).name


def warn_caller(message: str) -> None:
    """Issue a `FallbackWarning` from the line that called into this package."""
    from midway_hub.hub.errors import FallbackWarning

    warn_user(message, FallbackWarning)
