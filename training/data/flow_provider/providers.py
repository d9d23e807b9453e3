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
from midway_hub.apply.writing import claim
from midway_hub.hub.verify import describe_network
from midway_hub.media.files import delete_oldest, remove_partials, whole_file
from midway_hub.media.finding import kind_of
from midway_hub.media.flow import FLOW_SUFFIXES, FlowField, FlowFileError, read_flow
from midway_hub.models.devices import checked_device
from midway_hub.models.flow_inference import DEFAULT_OVERLAP
from midway_hub.models.flow_peers import RAFT, FlowPeer, padded_frames
from midway_hub.training.data.transfer import to_device
from midway_hub.training.data.views.transforms import normalise

logger = logging.getLogger("midway_hub")

WORLD, FILES, MIDWAY = "world", "files", "midway:"

Names = Sequence[tuple[str, str]]
"""Of every pair of a batch, what its two frames are called, such as `("clip/00001", "clip/00016")`."""


class FlowProvider(Protocol):
    """Estimates or looks up the optical flow between frames."""

    device: torch.device  # where it computes

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        """Return the flow from each first frame to its second one, both (B, 3, H, W) uint8 RGB as they were read.

        It is (B, 2, H, W) float32 pixels, x to the right, then y down, NaN in both where it is unknown, on the frames'
        device. Only providers that look flow up read the `names` of the frames.
        """
        ...

    def fingerprint(self) -> dict[str, Any]:
        """Return all that the numbers depend on besides the frames, JSON-able; nothing of where it runs or lies."""
        ...


def check_frames(first: Tensor, second: Tensor) -> None:
    """Raise a ValueError for frames that are not (B, 3, H, W) uint8, empty, or differ in shape or device."""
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
    """Return flow (B, 2, H, W) as float32 with NaN in both numbers where either is not finite."""
    flow = flow.float()
    return torch.where(flow.isfinite().all(dim=1, keepdim=True), flow, torch.nan)


# -- estimators --------------------------------------------------------------------------------------------------------

VOLUME_BYTES = 4 * 2**30
"""Memory that the correlation volumes of a batch may take in RAFT; more pairs are computed one after the other."""
VOLUME_STRIDE, VOLUME_LEVELS, FLOAT_BYTES = 8, 4 / 3, 4
CUDNN_BATCH = 65_535
"""Largest batch of cuDNN's `grid_sample`. RAFT samples its correlation volume with one batch entry per cell."""


class _Estimated:
    """What providers that compute flow have in common: no gradient, full precision, the same checks."""

    device: torch.device

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        check_frames(first, second)
        with torch.no_grad(), torch.autocast(self.device.type, enabled=False):
            return only_known(to_device(self._estimate(first, second), first.device))

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        raise NotImplementedError


class PeerFlow(_Estimated):
    """An estimator of `midway_hub.models.flow_peers`, called pair by pair."""

    def __init__(self, peer: FlowPeer, device: torch.device | str = "cpu") -> None:
        self.peer, self.device = peer, checked_device(device)

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        pairs = zip(*(frames.permute(0, 2, 3, 1).contiguous().cpu().numpy() for frames in (first, second)), strict=True)
        return torch.from_numpy(np.stack([self.peer(*pair) for pair in pairs]))

    def fingerprint(self) -> dict[str, Any]:
        return lasting(self.peer.settings)


class RaftFlow(PeerFlow):
    """torchvision's RAFT on whole batches; frames of any size are padded as the estimator pads them."""

    peer: RAFT

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        height, width = first.shape[-2:]
        cells = padded_frames(first[:1]).shape[-2:].numel() // VOLUME_STRIDE**2
        fit_in_memory = int(VOLUME_BYTES / (cells**2 * VOLUME_LEVELS * FLOAT_BYTES))
        at_once = max(1, min(fit_in_memory, CUDNN_BATCH // cells))
        found = []
        for pair in zip(first.split(at_once), second.split(at_once), strict=True):
            padded = [padded_frames(frames.to(self.device) / 127.5 - 1) for frames in pair]
            found.append(self.peer.network(*padded, num_flow_updates=self.peer.updates)[-1][..., :height, :width])
        return torch.cat(found)


class MidwayFlow(_Estimated):
    """A Midway checkpoint with a flow head, by registry name, Hub repo or folder, on frames at their own size.

    `updates` are those of a correlation head; default: as its configuration says. Raises a MissingHeadError where
    there is no flow head, and a ValueError where there is no such checkpoint, or it makes no updates.
    """

    def __init__(self, name: str, *, updates: int | None = None, device: torch.device | str = "cpu") -> None:
        self.network = MidwayNetwork.from_pretrained(name, device=device).requires_grad_(False)
        self.network.check_flow_options(updates=updates)
        self.updates, self.device = updates, self.network.device

    def _estimate(self, first: Tensor, second: Tensor) -> Tensor:
        normalisation = self.network.image_processor.normalisation
        source, target = (normalise(frames.to(self.device), normalisation) for frames in (first, second))
        return self.network.flow(source, target, updates=self.updates).flow

    def fingerprint(self) -> dict[str, Any]:
        tile = self.network.flow_head.window()
        return lasting(
            {
                "kind": "flow head",
                "tile": None if tile is None else list(tile),
                "overlap": None if tile is None else DEFAULT_OVERLAP,
                **describe_network(self.network),
                "updates": self.updates,
                "head": self.network.config.flow_head,
            }
        )


def lasting(settings: dict[str, Any]) -> dict[str, Any]:
    """Return what an estimator's settings say of its numbers: not where it runs, nor where known weights came from."""
    without = {"device", "short_side", *(("weights", "commit") if settings.get("sha256") else ())}
    return {key: value for key, value in settings.items() if key not in without}


# -- files -------------------------------------------------------------------------------------------------------------


class FilesFlow:
    """Flow in files, FOLDER/FIRST_SECOND.flo by the names of the frames; the folder mirrors these names.

    Calls raise a ValueError without a pair of names for every pair of frames, a FileNotFoundError for a pair without
    a file, and a FlowFileError for one that is damaged, or of frames of another size.
    """

    def __init__(self, folder: Path) -> None:
        if not folder.is_dir():
            raise FileNotFoundError(f"flow folder {folder} not found; check data.flow.path")
        self.folder, self.device = folder, torch.device("cpu")

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        check_frames(first, second)
        if names is None or len(names) != len(first):
            said = "none" if names is None else f"{len(names)}"
            raise ValueError(
                f"precomputed flow is looked up by frame name; got {len(first)} pairs of frames and {said} of names"
            )
        found = np.stack([self._read(*pair, (first.shape[2], first.shape[3])) for pair in names])
        return to_device(torch.from_numpy(found).permute(0, 3, 1, 2).contiguous(), first.device)

    def fingerprint(self) -> dict[str, Any]:
        return {"kind": FILES}

    def _read(self, first: str, second: str, size: tuple[int, int]) -> np.ndarray:
        stems = [Path(name).with_suffix("") if kind_of(name) == "image" else Path(name) for name in (first, second)]
        files = [self.folder / f"{stems[0]}_{stems[1].name}{suffix}" for suffix in FLOW_SUFFIXES]
        found = next((file for file in files if file.is_file()), None)
        if found is None:
            raise FileNotFoundError(
                f"no flow found from {first} to {second}; expected {files[0]} (or {', '.join(FLOW_SUFFIXES[1:])})"
            )
        field = read_flow(found)
        if field.valid.shape != size:
            seen = "×".join(map(str, field.valid.shape))
            raise FlowFileError(f"{found} is {seen} pixels (height×width), but its frames are {size[0]}×{size[1]}")
        return field.with_unknown(np.nan)


# -- cache -------------------------------------------------------------------------------------------------------------

RECORD = "provider.json"
FORMAT = 1  # version of the files; to be raised with every change of them
SUFFIX = ".npz"
LOOKS = 64
"""How often the folder is listed while a process fills it once: only then does it see what others wrote, and frees as
much as it may write until the next time."""
ABANDONED = 3600.0  # age in seconds at which a partial file is left over from a process that ended


class CachedFlow:
    """A provider whose answers are kept in a folder, one file per pair of frames; several processes may share it.

    Answers are rounded to float16 whether they were there or not, so that a run sees the same numbers either way: 1/64
    pixel at a length of 32. What float16 cannot hold is unknown. Files are `.npz` of `flow`, as
    `midway_hub.media.flow.read_flow` reads them; their checksum tells damage, and damaged ones are recomputed.

    A folder serves one provider; a ValueError refuses that of another one. Its least recently used files go when all
    take more than `limit_bytes`; where several processes write, each may be a 64th part beyond.

    `hits` pairs were found, `misses` computed, of which `damaged` were there.
    """

    def __init__(self, provider: FlowProvider, folder: Path, limit_bytes: int) -> None:
        if limit_bytes < 1:
            raise ValueError(f"the flow cache size must be at least 1 byte, got {limit_bytes}")
        self.provider, self.folder, self.limit_bytes = provider, folder, limit_bytes
        self.device = provider.device
        self.hits = self.misses = self.damaged = 0
        record = {"format": FORMAT, "provider": provider.fingerprint()}
        self._key = json.dumps(record, sort_keys=True, indent=2) + "\n"  # as files have been named by since the first
        self._written = limit_bytes  # since the folder was listed; it may be too full already
        self._has_warned = False
        claim(folder, RECORD, record)

    def __call__(self, first: Tensor, second: Tensor, *, names: Names | None = None) -> Tensor:
        """Return the flow; see `FlowProvider`. All pairs that are missing are computed together."""
        check_frames(first, second)
        paths, size = self._paths(first, second), (first.shape[2], first.shape[3])
        found = {place: flow for place, path in enumerate(paths) if (flow := self._read(path, size)) is not None}
        missing = [place for place in range(len(paths)) if place not in found]
        if missing:
            rows = to_device(torch.tensor(missing), first.device)
            asked = None if names is None else [names[place] for place in missing]
            made = self.provider(first[rows], second[rows], names=asked).permute(0, 2, 3, 1).cpu().numpy()
            found |= {place: self._keep(paths[place], flow) for place, flow in zip(missing, made, strict=True)}
        self.hits, self.misses = self.hits + len(paths) - len(missing), self.misses + len(missing)
        flow = torch.from_numpy(np.stack([found[place] for place in range(len(paths))]))
        return to_device(flow.permute(0, 3, 1, 2).contiguous(), first.device)

    def fingerprint(self) -> dict[str, Any]:
        return {**self.provider.fingerprint(), "cached_as": "float16"}

    def _paths(self, first: Tensor, second: Tensor) -> list[Path]:
        frames = [np.ascontiguousarray(frames.cpu().numpy()) for frames in (first, second)]
        said = f"{self._key}{frames[0].shape[1:]}{frames[1].shape[1:]}".encode()
        names = [
            hashlib.sha256(said + hashlib.sha256(one.data).digest() + hashlib.sha256(other.data).digest()).hexdigest()
            for one, other in zip(*frames, strict=True)
        ]
        return [self.folder / name[:2] / f"{name[2:]}{SUFFIX}" for name in names]

    def _read(self, path: Path, size: tuple[int, int]) -> np.ndarray | None:
        """Return flow (H, W, 2), None where it is missing or damaged."""
        try:
            field = read_flow(path)
            if field.valid.shape != size:
                raise FlowFileError("another size")
        except FlowFileError:
            self.damaged += 1
            return None
        except OSError:
            return None
        with suppress(OSError):  # deleted by now, or not ours to touch
            os.utime(path)
        return field.with_unknown(np.nan)

    def _keep(self, path: Path, flow: np.ndarray) -> np.ndarray:
        with np.errstate(over="ignore"):
            half = flow.astype(np.float16)
        try:
            path.parent.mkdir(exist_ok=True)
            with whole_file(path, durable=False) as partial, partial.open("xb") as file:
                np.savez(file, flow=half)
                self._written += file.tell()
            if self._written >= self.limit_bytes // LOOKS:
                self._make_room()
        except OSError as error:
            if not self._has_warned:
                logger.warning("cannot cache flow in %s (%s); it will be recomputed each time", self.folder, error)
            self._has_warned = True
        return FlowField.of(half).with_unknown(np.nan)

    def _make_room(self) -> None:
        remove_partials(self.folder, "*/.*", older_than=ABANDONED)
        delete_oldest(self.folder.glob(f"*/[!.]*{SUFFIX}"), self.limit_bytes - self.limit_bytes // LOOKS)
        self._written = 0
