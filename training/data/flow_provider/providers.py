"""Providers of optical flow between unaugmented frames: estimators, checkpoints with a flow head, files, a cache."""

import hashlib
import json
import logging
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub._utils.files.atomic import delete_oldest, remove_partials, whole_file
from midway_hub._utils.files.reuse import IDENTITY, claim
from midway_hub._utils.transfer import to_device
from midway_hub.checkpoints.verify import describe_network
from midway_hub.media.finding import kind_of
from midway_hub.media.flow import FLOW_SUFFIXES, FlowField, FlowFileError, read_flow
from midway_hub.models.running.devices import checked_device
from midway_hub.models.running.flow import DEFAULT_OVERLAP, check_options
from midway_hub.models.running.flow_baselines import RAFT, FlowPeer, padded_frames
from midway_hub.models.storage.identity import network_identity
from midway_hub.training.data.views.transforms import normalise

logger = logging.getLogger("midway_hub")

WORLD = "world"  # the ground truth of synthetic scenes
FILES = "files"  # precomputed flow
MIDWAY = "midway:"  # prefix of a checkpoint with a flow head

Names = Sequence[tuple[str, str]]
"""The names of both frames of every pair in a batch, such as `("clip/00001", "clip/00016")`."""


class FlowProvider(Protocol):
    """Estimates or looks up the optical flow between frames."""

    device: torch.device  # on which it computes

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        """Return the flow from `first` to `second`.

        Args:
            first: (B, 3, H, W) uint8 RGB, as decoded.
            second: Same shape, dtype and device as `first`.
            names: Used only by providers that look up precomputed flow.

        Returns:
            (B, 2, H, W) float32 in pixels, x (right) then y (down), on the frames' device. Both channels are NaN where
            the flow is unknown.
        """
        ...

    def fingerprint(self) -> dict[str, Any]:
        """Return JSON values for everything besides the frames that determines the flow, without devices or paths."""
        ...


def check_frames(first: Tensor, second: Tensor) -> None:
    """Raise a ValueError unless both frames are non-empty (B, 3, H, W) uint8 with the same shape and device."""
    for frames in (first, second):
        if frames.ndim != 4 or frames.shape[1] != 3 or frames.dtype != torch.uint8 or not frames.numel():
            raise ValueError(
                f"expected uint8 RGB frames of shape (B, 3, H, W), got {tuple(frames.shape)} {frames.dtype}; pass "
                "decoded frames, not normalised views"
            )
    if first.shape != second.shape or first.device != second.device:
        raise ValueError(
            f"both frames must have the same shape and device, got {tuple(first.shape)} on {first.device} and "
            f"{tuple(second.shape)} on {second.device}"
        )


def only_known(flow: Tensor) -> Tensor:
    """Return flow (B, 2, H, W) as float32, with NaN in both channels where either is not finite."""
    flow = flow.float()
    return torch.where(flow.isfinite().all(dim=1, keepdim=True), flow, torch.nan)


# Estimators

VOLUME_BYTES = 4 * 2**30  # memory for RAFT's correlation volumes; larger batches are split
VOLUME_STRIDE = 8  # pixels per cell of the correlation volume
VOLUME_LEVELS = 4 / 3  # size of the correlation pyramid relative to its finest level
FLOAT_BYTES = 4
CUDNN_BATCH = 65_535
"""Largest batch of cuDNN's `grid_sample`. RAFT samples its correlation volume with one batch entry per cell."""


class _FlowEstimator:
    """Base class of the providers that compute flow. It checks the frames, and disables gradients and autocast."""

    device: torch.device

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        check_frames(first, second)
        with torch.no_grad(), torch.autocast(self.device.type, enabled=False):
            return only_known(to_device(self._estimate(first, second), first.device))

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        raise NotImplementedError


class PeerFlow(_FlowEstimator):
    """A baseline estimator from `midway_hub.models.running.flow_baselines`, run on one pair at a time."""

    def __init__(self, peer: FlowPeer, device: torch.device | str = "cpu") -> None:
        self.peer = peer
        self.device = checked_device(device)

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        sources, targets = (frames.permute(0, 2, 3, 1).contiguous().cpu().numpy() for frames in (first, second))
        flows = [self.peer(source, target) for source, target in zip(sources, targets, strict=True)]
        return torch.from_numpy(np.stack(flows))

    def fingerprint(self) -> dict[str, Any]:
        return _make_fingerprint(self.peer.settings)


class RaftFlow(PeerFlow):
    """torchvision's RAFT, run on batches. Frames of any size are padded in the same way as for a single pair."""

    peer: RAFT

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        height, width = first.shape[-2:]

        # The batch size is limited by the memory of the all-pairs correlation volume, and by cuDNN
        cells = padded_frames(first[:1]).shape[-2:].numel() // VOLUME_STRIDE**2
        pairs_in_memory = int(VOLUME_BYTES / (cells**2 * VOLUME_LEVELS * FLOAT_BYTES))
        batch_size = max(1, min(pairs_in_memory, CUDNN_BATCH // cells))

        # Scale to [-1, 1] and pad; keep the last iteration's flow, without the padding
        flows = []
        for pair in zip(first.split(batch_size), second.split(batch_size), strict=True):
            padded = [padded_frames(frames.to(self.device) / 127.5 - 1) for frames in pair]
            flows.append(self.peer.network(*padded, num_flow_updates=self.peer.updates)[-1][..., :height, :width])
        return torch.cat(flows)


class MidwayFlow(_FlowEstimator):
    """A Midway checkpoint with a flow head, run on frames at their original size.

    Args:
        name: A registry name, Hub repository or folder.
        updates: Iterations of a recurrent flow head. None uses the number in its configuration.

    Raises:
        MissingHeadError: The checkpoint has no flow head.
        ValueError: The checkpoint does not exist, or `updates` is set and its head is not recurrent.
    """

    def __init__(self, name: str, *, updates: int | None = None, device: torch.device | str = "cpu") -> None:
        self.network = MidwayNetwork.from_pretrained(name, device=device).requires_grad_(False)
        check_options(self.network.require_head("flow"), updates=updates)
        self.updates = updates
        self.device = self.network.device

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        normalisation = self.network.image_processor.normalisation
        source, target = (normalise(frames.to(self.device), normalisation) for frames in (first, second))
        return self.network.flow(source, target, updates=self.updates, prefer_nearest=True).flow

    def fingerprint(self) -> dict[str, Any]:
        tile = self.network.flow_head.window()
        return _make_fingerprint(
            {
                "kind": "flow head",
                "tile": None if tile is None else list(tile),
                "overlap": None if tile is None else DEFAULT_OVERLAP,
                **describe_network(self.network),
                "updates": self.updates,
                "head": self.network.config.flow_head,
            }
        )


def _make_fingerprint(settings: dict[str, Any]) -> dict[str, Any]:
    """Drop the settings that do not determine the flow, including the origin of weights whose hash is known."""
    excluded = {"device", "short_side", *(("weights", "commit") if settings.get("sha256") else ())}
    return {key: value for key, value in settings.items() if key not in excluded}


# Precomputed flow


class FilesFlow:
    """Reads precomputed flow by the names of the frames: from `clip/1` to `clip/16`, it is `folder/clip/1_16.flo`."""

    def __init__(self, folder: Path) -> None:
        if not folder.is_dir():
            raise FileNotFoundError(f"flow folder {folder} not found; check data.flow.path")
        self.folder = folder
        self.device = torch.device("cpu")

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        """Return the flow; see `FlowProvider`.

        Raises:
            ValueError: `names` does not have one entry per pair of frames.
            FileNotFoundError: A pair has no flow file.
            FlowFileError: A file is damaged, or its size differs from that of the frames.
        """
        check_frames(first, second)
        if names is None or len(names) != len(first):
            num_names = "none" if names is None else f"{len(names)}"
            raise ValueError(
                f"precomputed flow is looked up by frame name; got {len(first)} pairs of frames and {num_names} of "
                "names"
            )
        flow = np.stack([self._read(*pair, (first.shape[2], first.shape[3])) for pair in names])
        return to_device(torch.from_numpy(flow).permute(0, 3, 1, 2).contiguous(), first.device)

    def fingerprint(self) -> dict[str, Any]:
        return {"kind": FILES}

    def _read(self, first: str, second: str, size: tuple[int, int]) -> np.ndarray:
        """Read the flow (H, W, 2) between two named frames, trying each supported file format."""
        stems = [Path(name).with_suffix("") if kind_of(name) == "image" else Path(name) for name in (first, second)]
        files = [self.folder / f"{stems[0]}_{stems[1].name}{suffix}" for suffix in FLOW_SUFFIXES]
        path = next((file for file in files if file.is_file()), None)
        if path is None:
            raise FileNotFoundError(
                f"no flow found from {first} to {second}; expected {files[0]} (or {', '.join(FLOW_SUFFIXES[1:])})"
            )

        field = read_flow(path)
        if field.valid.shape != size:
            actual = "×".join(map(str, field.valid.shape))
            raise FlowFileError(f"{path} is {actual} pixels (height×width), but its frames are {size[0]}×{size[1]}")
        return field.with_unknown(np.nan)


# Cache

RECORD_FILE = "provider.json"  # identifies the provider that a cache folder belongs to
FORMAT_VERSION = 1  # increment whenever the files change
SUFFIX = ".npz"
ENTRY_GLOB = f"{'[0-9a-f]' * 2}/{'[0-9a-f]' * 62}{SUFFIX}"  # the folder may also contain files of the user's
SCANS_PER_FILL = 64
"""A process scans the folder each time it has written 1/64 of the size limit. Only then does it see what other
processes wrote, and it frees as much space as it may write before the next scan."""
STALE_PARTIAL_SECONDS = 3600.0  # an older partial file was left by a process that has ended


class CachedFlow:
    """Caches another provider's flow in a folder, one file per pair of frames. Several processes can share the folder.

    Flow is rounded to float16 on a miss as well as on a hit, so a run gets the same values either way. The precision is
    1/64 pixel at a displacement of 32 pixels, and flow beyond the range of float16 becomes unknown. Each file is an
    `.npz` with the array `flow`, which `midway_hub.media.flow.read_flow` reads. Files that fail their checksum are
    recomputed.

    Args:
        limit_bytes: Size above which the least recently used files are deleted. If several processes write, each may
            exceed it by 1/64.

    Attributes:
        hits: Number of pairs that were read from the cache.
        misses: Number of pairs that were computed.
        damaged: Number of misses that were due to a damaged file.

    Raises:
        ValueError: The folder is the cache of another provider, or contains other files.
    """

    def __init__(self, provider: FlowProvider, folder: Path, limit_bytes: int) -> None:
        if limit_bytes < 1:
            raise ValueError(f"the flow cache size must be at least 1 byte, got {limit_bytes}")
        self.provider = provider
        self.folder = folder
        self.limit_bytes = limit_bytes
        self.device = provider.device
        self.hits = self.misses = self.damaged = 0

        # The key is hashed into every file name, so changing its formatting would invalidate existing caches
        record = {"format": FORMAT_VERSION, "provider": provider.fingerprint()}
        self._key = json.dumps(record, sort_keys=True, indent=2) + "\n"
        self._bytes_since_scan = limit_bytes  # forces a scan at the first write, as the folder may already be full
        self._has_warned = False
        if isinstance(provider, MidwayFlow):
            record[IDENTITY] = {"network": network_identity(provider.network)}
        claim(folder / RECORD_FILE, record, advice="choose another folder, or delete that one", exclusive=True)

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        """Return the flow; see `FlowProvider`."""
        check_frames(first, second)
        paths = self._cache_paths(first, second)
        size = (first.shape[2], first.shape[3])

        # Read the cached pairs
        flows: dict[int, np.ndarray] = {}
        for index, path in enumerate(paths):
            cached = self._read(path, size)
            if cached is not None:
                flows[index] = cached

        # Compute the others in one batch, and store them
        missing = [index for index in range(len(paths)) if index not in flows]
        if missing:
            rows = to_device(torch.tensor(missing), first.device)
            missing_names = None if names is None else [names[index] for index in missing]
            computed = self.provider(first[rows], second[rows], names=missing_names).permute(0, 2, 3, 1).cpu().numpy()
            flows |= {index: self._store(paths[index], flow) for index, flow in zip(missing, computed, strict=True)}
        self.hits += len(paths) - len(missing)
        self.misses += len(missing)

        flow = torch.from_numpy(np.stack([flows[index] for index in range(len(paths))]))
        return to_device(flow.permute(0, 3, 1, 2).contiguous(), first.device)

    def fingerprint(self) -> dict[str, Any]:
        return {**self.provider.fingerprint(), "cached_as": "float16"}

    def _cache_paths(self, first: Tensor, second: Tensor) -> list[Path]:
        """Return the file of each pair, named by a hash of the provider and of both frames' shapes and pixels."""
        sources, targets = (np.ascontiguousarray(frames.cpu().numpy()) for frames in (first, second))
        prefix = f"{self._key}{sources.shape[1:]}{targets.shape[1:]}".encode()

        paths = []
        for source, target in zip(sources, targets, strict=True):
            source_hash = hashlib.sha256(source.data).digest()
            target_hash = hashlib.sha256(target.data).digest()
            name = hashlib.sha256(prefix + source_hash + target_hash).hexdigest()
            paths.append(self.folder / name[:2] / f"{name[2:]}{SUFFIX}")
        return paths

    def _read(self, path: Path, size: tuple[int, int]) -> np.ndarray | None:
        """Read cached flow (H, W, 2) and mark it as recently used. Returns None if the file is missing or damaged."""
        try:
            field = read_flow(path)
            if field.valid.shape != size:
                raise FlowFileError("another size")
        except FlowFileError:
            self.damaged += 1
            return None
        except OSError:
            return None
        with suppress(OSError):  # it was just evicted, or belongs to another user
            os.utime(path)
        return field.with_unknown(np.nan)

    def _store(self, path: Path, flow: np.ndarray) -> np.ndarray:
        """Write flow (H, W, 2) as float16, and return it as `_read` would. A failed write only logs a warning."""
        with np.errstate(over="ignore"):
            half = flow.astype(np.float16)
        try:
            path.parent.mkdir(exist_ok=True)
            with whole_file(path, durable=False) as partial, partial.open("xb") as file:
                np.savez(file, flow=half)
                self._bytes_since_scan += file.tell()
            if self._bytes_since_scan >= self.limit_bytes // SCANS_PER_FILL:
                self._evict()
        except OSError as error:
            if not self._has_warned:
                logger.warning("cannot cache flow in %s (%s); it will be recomputed each time", self.folder, error)
            self._has_warned = True
        return FlowField.of(half).with_unknown(np.nan)

    def _evict(self) -> None:
        """Delete stale partial files, and evict old entries to make room for the writes until the next scan."""
        remove_partials(self.folder, "*/.*", older_than=STALE_PARTIAL_SECONDS)
        delete_oldest(self.folder.glob(ENTRY_GLOB), self.limit_bytes - self.limit_bytes // SCANS_PER_FILL)
        self._bytes_since_scan = 0
