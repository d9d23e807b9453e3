"""The optical flow that a method asks for: who provides it, which of its pixels are valid, and how it is cropped.

Flow is (B, 2, H, W) in pixels, x then y; pixel (0, 0) has its centre at (0, 0) and reaches from -0.5 to 0.5. NaN is
unknown, and nothing relies on it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
import torch
import torch.nn.functional as F
from pydantic import Field, model_validator
from torch import Tensor

from midway_hub.media.flow import FlowFileError
from midway_hub.models.correlation.sampling import occluded, places, warp
from midway_hub.models.flow_peers import PEERS, PTLFLOW, RAFT, make_peer
from midway_hub.processing._tensors import lengths
from midway_hub.training.configuration.settings import Settings, did_you_mean, from_home
from midway_hub.training.data.clip import Clip, KnownFlow, SampleError
from midway_hub.training.data.flow_provider.providers import (
    FILES,
    MIDWAY,
    WORLD,
    CachedFlow,
    FilesFlow,
    FlowProvider,
    MidwayFlow,
    Names,
    PeerFlow,
    RaftFlow,
)
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.views.draw import Box, ViewDraw

__all__ = [
    "WORLD",
    "CachedFlow",
    "FlowAsked",
    "FlowProvider",
    "FlowProviderSettings",
    "Names",
    "crop_flow",
    "open_flow_provider",
]

RAFTS = ("raft_large", "raft_small")
FLOWE_PIXELS = 3.54
"""Distance between where flow there and back leads and where it began that the port of FlowE lets pass."""
DDFLOW_SLOPE, DDFLOW_OFFSET = 0.1, 0.5  # DDFlow's test as PooDLe has it


class FlowProviderSettings(Settings):
    """Where a method that is told of flow has it from. Flow is computed on whole, unaugmented frames."""

    provider: str = WORLD
    """`world` (the exact flow of synthetic scenes, which comes with the data; videos know none); `dis` (OpenCV);
    `raft_large`, `raft_small` (torchvision); `ptlflow:NAME` (any model of ptlflow); `midway:NAME_OR_FOLDER` (a
    checkpoint with a flow head); or `files` that were computed before."""

    weights: str | None = None
    """Of RAFT and ptlflow: a file, or `random` for tests; of ptlflow also one of its own names, such as `sintel`. null:
    torchvision's weights, downloaded if need be, and ptlflow's `things`."""

    updates: int | None = Field(default=None, ge=1)
    """Updates of RAFT (null: 12; PooDLe takes 24, FlowE's port 30) or of a checkpoint whose flow head has any (null: as
    it was trained)."""

    path: Path | None = None
    """For `files`: a folder that mirrors the frames' names, with FOLDER/FIRST_SECOND.flo (or .npy, .npz, .png, .pfm,
    .flo5) for every pair: the flow from frame 1 of `clip` to frame 16, counted from 0, is `clip/1_16.flo`, and
    the flow back `clip/16_1.flo`."""

    cache: Path | None = None
    """Folder that keeps what was computed, in 16 bits, for this run and others; several processes may share it. null:
    recomputed every time."""

    cache_gib: float = Field(default=20.0, gt=0)
    """Size that the cache may have; what was not used for longest goes first."""

    occlusion: Literal["none", "forward_backward", "ddflow"] = "none"
    """By what flow there and back tell that a pixel is hidden in the other frame, and so is not valid:
    `forward_backward`, the distance between where they lead and where they began (FlowE); `ddflow`, that distance
    compared with how long they are (DDFlow, PooDLe). Where the data know what is hidden, they say so themselves."""

    occlusion_pixels: float = Field(default=FLOWE_PIXELS, gt=0)
    """Largest distance in pixels that `forward_backward` lets pass."""

    occlusion_slope: float = Field(default=DDFLOW_SLOPE, ge=0)
    """What `ddflow` lets pass of the squared lengths, alpha 1; PooDLe takes 0.1, UFlow 0.01."""

    occlusion_offset: float = Field(default=DDFLOW_OFFSET, ge=0)
    """Squared pixels that `ddflow` always lets pass, alpha 2."""

    @model_validator(mode="after")
    def _is_known(self) -> FlowProviderSettings:
        prefixes = (PTLFLOW, MIDWAY)
        named = any(self.provider.startswith(prefix) and self.provider != prefix for prefix in prefixes)
        if not named and self.provider not in (WORLD, "dis", *RAFTS, FILES):
            known = (WORLD, *PEERS, f"{MIDWAY}NAME_OR_FOLDER", FILES)
            raise ValueError(f"there is no flow provider {self.provider!r}{did_you_mean(self.provider, known)}")
        return self

    @model_validator(mode="after")
    def _fits_together(self) -> FlowProviderSettings:
        name = f"provider={self.provider}"
        if (self.provider == FILES) != (self.path is not None):
            raise ValueError(f"the provider `files` and a path go together, got {name} and path={self.path}")
        if self.weights is not None and not self.provider.startswith((*RAFTS, PTLFLOW)):
            raise ValueError(f"{name} takes no weights, got weights={self.weights}; set it to null")
        if self.updates is not None and not self.provider.startswith((*RAFTS, MIDWAY)):
            raise ValueError(f"{name} makes no updates, got updates={self.updates}; set it to null")
        if self.cache is not None and self.provider in (WORLD, FILES):
            raise ValueError(f"{name} computes nothing that a cache could keep; set cache to null")
        return self


def open_flow_provider(settings: FlowProviderSettings, *, device: torch.device | str = "cpu") -> FlowProvider | None:
    """Make the provider that settings name, with its cache if they ask for one; None for `world`: its data bring flow.

    Torch's random state is preserved. Errors name a package, a model, its weights or flow head, or files that are
    missing, and a cache that is another provider's.
    """
    name = settings.provider
    provider: FlowProvider | None = None
    if name.startswith(MIDWAY):
        provider = MidwayFlow(name.removeprefix(MIDWAY), updates=settings.updates, device=device)
    elif settings.path is not None:
        provider = FilesFlow(settings.path)
    elif name != WORLD:
        weights = "" if settings.weights is None else f"={from_home(Path(settings.weights))}"
        try:
            peer = make_peer(f"{name}{weights}", device=device, download=True)
        except ValueError as error:
            raise ValueError(f"{error}. Here weights are named by data.flow.weights") from error
        if isinstance(peer, RAFT) and settings.updates is not None:
            peer.updates = peer.settings["updates"] = settings.updates
        provider = (RaftFlow if isinstance(peer, RAFT) else PeerFlow)(peer, device)
    if provider is None or settings.cache is None:
        return provider
    return CachedFlow(provider, settings.cache, int(settings.cache_gib * 2**30))


Pair = tuple[int, int]
Fields = Mapping[Pair, tuple[Tensor, Tensor]]
"""By (frame, other frame), flow (B, 2, H, W) and validity (B, H, W)."""
KNOWN = 1 - 1e-4  # interpolated weight of known pixels at which all of them are known; only rounding keeps it from 1


@dataclass
class FlowAsked:
    """Which flow goes into a batch, and who provides it. The provider is opened on first use."""

    pairs: tuple[Pair, ...]  # (frame, other frame)
    on: str  # the group of views in whose pixels it is
    size: tuple[int, int]  # height and width of those views
    settings: FlowProviderSettings  # of the provider
    device: torch.device | str = "cpu"  # where networks run
    _provider: FlowProvider | None = field(default=None, repr=False)

    @classmethod
    def by(cls, needs: Needs, settings: FlowProviderSettings, device: torch.device | str = "cpu") -> FlowAsked | None:
        if not needs.flow or needs.flow_on is None:
            return None
        return cls(needs.flow, needs.flow_on, needs.crops[needs.flow_on].size, settings, device)

    def __getstate__(self) -> dict[str, Any]:
        return {**self.__dict__, "_provider": None}

    @property
    def provider(self) -> FlowProvider:
        if self._provider is None:
            self._provider = open_flow_provider(self.settings, device=self.device)
        if self._provider is None:
            raise ValueError(
                "this method needs optical flow, and only synthetic scenes know their own: set data.flow.provider to "
                "dis, raft_large, raft_small, ptlflow:NAME, midway:NAME or files"
            )
        return self._provider

    @property
    def comes_with_data(self) -> bool:
        """Whether the data include the flow, or it is looked up by their names: no device is needed for it."""
        return self.settings.provider in (WORLD, FILES)

    def fingerprint(self) -> dict[str, Any]:
        known = {"provider": WORLD} if self.settings.provider == WORLD else self.provider.fingerprint()
        return {**known, "occlusion": self.settings.occlusion}

    def with_flow(self, clip: Clip) -> Clip:
        """Return a clip with the requested flow; a SampleError says that a file is missing or broken."""
        missing = [pair for pair in self.pairs if pair not in clip.flow]
        if not missing:
            return clip
        frames = torch.from_numpy(np.stack(clip.pictures))[None].permute(0, 1, 4, 2, 3)
        try:
            found = self._provided(frames, [clip], missing)
        except (FlowFileError, OSError) as error:
            raise SampleError(clip.name, str(error)) from error
        known = {pair: KnownFlow(flow[0].numpy(), valid[0].numpy()) for pair, (flow, valid) in found.items()}
        return replace(clip, flow={**clip.flow, **known})

    def of_clip(self, clip: Clip, draw: ViewDraw) -> dict[str, Tensor]:
        """Return `flow/i/j` (2, h, w) and `valid/i/j` (h, w) of one clip; errors as for `with_flow`."""
        known = _joined([self.with_flow(clip)], self.pairs)
        return {name: found[0] for name, found in self.of_known(known, [draw]).items()}

    def of_batch(self, frames: Tensor, draws: Sequence[ViewDraw], clips: Sequence[Clip]) -> dict[str, Tensor]:
        """Return `flow/i/j` (B, 2, h, w) and `valid/i/j` (B, h, w) of frames (B, T, 3, H, W), on their device."""
        known = _joined(clips, [pair for pair in self.pairs if pair in clips[0].flow])
        known = {pair: (flow.to(frames.device), valid.to(frames.device)) for pair, (flow, valid) in known.items()}
        known |= self._provided(frames, clips, [pair for pair in self.pairs if pair not in known])
        return self.of_known(known, draws)

    def of_known(self, known: Fields, draws: Sequence[ViewDraw]) -> dict[str, Tensor]:
        """Crop flow of whole frames to the views."""
        made: dict[str, Tensor] = {}
        for i, j in self.pairs:
            flow, valid = known[i, j]
            cut = [crop_flow(flow[row], valid[row], self._box(draw), self.size) for row, draw in enumerate(draws)]
            made[f"flow/{i}/{j}"] = torch.stack([flow for flow, _ in cut])
            made[f"valid/{i}/{j}"] = torch.stack([valid for _, valid in cut])
        return made

    def _provided(
        self, frames: Tensor, clips: Sequence[Clip], pairs: Sequence[Pair]
    ) -> dict[Pair, tuple[Tensor, Tensor]]:
        """Return the provider's flow; a test of occlusion needs the backward flow as well."""
        both = self.settings.occlusion != "none"
        wanted = dict.fromkeys(each for i, j in pairs for each in ([(i, j), (j, i)] if both else [(i, j)]))
        flow = {}
        for i, j in wanted:
            names = [(f"{clip.name}/{clip.frames[i]}", f"{clip.name}/{clip.frames[j]}") for clip in clips]
            flow[i, j] = self.provider(frames[:, i].contiguous(), frames[:, j].contiguous(), names=names)
        return {
            (i, j): (flow[i, j], valid_pixels(flow[i, j], flow[j, i] if both else None, self.settings))
            for i, j in pairs
        }

    def _box(self, draw: ViewDraw) -> Box:
        if self.on in draw.outer:
            return draw.outer[self.on]
        top, left, height, width = draw.groups[self.on].boxes[0].tolist()
        return top, left, height, width


def _joined(clips: Sequence[Clip], pairs: Sequence[Pair]) -> dict[Pair, tuple[Tensor, Tensor]]:
    def stacked(pair: Pair, name: str) -> Tensor:
        return torch.from_numpy(np.stack([getattr(clip.flow[pair], name) for clip in clips]))

    return {pair: (stacked(pair, "flow"), stacked(pair, "valid")) for pair in pairs}


def crop_flow(flow: Tensor, valid: Tensor, box: Box, size: tuple[int, int]) -> tuple[Tensor, Tensor]:
    """Crop flow to a box that both frames share, and resize it bilinearly, without antialiasing.

    Flow (2, H, W) is in pixels of the frame, NaN where it is unknown, `valid` (H, W) bool, and the box top, left,
    height and width within the frame.

    Returns:
        (2, h, w) float32 in pixels of the view, 0 where a pixel that it is made of is not valid; and (h, w) bool,
        where all of these are valid and the target lies within the view, to its very edge.
    """
    top, left, height, width = box
    if min(top, left) < 0 or min(height, width) < 1 or top + height > flow.shape[1] or left + width > flow.shape[2]:
        raise ValueError(f"the box {box} (top, left, height, width) is not within flow of {tuple(flow.shape)}")
    window = slice(top, top + height), slice(left, left + width)
    cut = flow[:, *window].float()
    known = valid[window] & cut.isfinite().all(dim=0)
    planes = torch.cat([torch.where(known, cut, 0.0), known[None].float()])
    resized = F.interpolate(planes[None], size=size, mode="bilinear", align_corners=False)[0]
    whole = resized[2] >= KNOWN
    moved = resized[:2] * resized.new_tensor([size[1] / width, size[0] / height]).view(2, 1, 1)
    moved = torch.where(whole, moved, 0.0)
    return moved, whole & in_frame(moved[None])[0]


# -- validity: False where the target is out of the frame, or either flow is unknown ----------------------------------
def valid_pixels(flow: Tensor, backward: Tensor | None, settings: FlowProviderSettings) -> Tensor:
    """Return which pixels are visible in the other frame, (B, H, W) bool, by the test of `settings.occlusion`."""
    if settings.occlusion == "none":
        return in_frame(flow)
    assert backward is not None
    if settings.occlusion == "forward_backward":
        return ~forward_backward_occluded(flow, backward, pixels=settings.occlusion_pixels)
    return ~ddflow_occluded(flow, backward, slope=settings.occlusion_slope, offset=settings.occlusion_offset)


def in_frame(flow: Tensor, *, margin: float = 0.0) -> Tensor:
    """Return which pixels' targets lie within the frame, (B, H, W) bool; False where flow is unknown.

    A margin of 0.5 ends at the middle of the outermost pixels, not at the frame's very edge.
    """
    height, width = flow.shape[-2:]
    x, y = (places(flow) + flow).unbind(1)
    least = margin - 0.5
    return (x >= least) & (x <= width - 1 - least) & (y >= least) & (y <= height - 1 - least)


def forward_backward_error(flow: Tensor, backward: Tensor) -> Tensor:
    """Return |f(x) + b(x + f(x))| in pixels, (B, H, W) float32; NaN where either flow is unknown."""
    along, back, known = _there_and_back(flow, backward)
    return torch.where(known, lengths(along + back), torch.nan)


def forward_backward_occluded(flow: Tensor, backward: Tensor, *, pixels: float = FLOWE_PIXELS) -> Tensor:
    """Return which pixels are occluded, (B, H, W) bool: |f + b(f)| > pixels (Xiong et al. 2021)."""
    return ~(forward_backward_error(flow, backward) <= pixels) | ~in_frame(flow)


def ddflow_occluded(
    flow: Tensor, backward: Tensor, *, slope: float = DDFLOW_SLOPE, offset: float = DDFLOW_OFFSET
) -> Tensor:
    """Return which pixels are occluded: |f + b(f)|^2 > slope (|f|^2 + |b(f)|^2) + offset (Liu et al. 2019)."""
    along, _, known = _there_and_back(flow, backward)
    return occluded(along, backward.nan_to_num(0.0), slope=slope, offset=offset) | ~known


def _there_and_back(flow: Tensor, backward: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Return the flow, 0 where unknown; the backward flow at its targets; and whether both are known, (B, H, W)."""
    known, known_back = (each.isfinite().all(dim=1, keepdim=True) for each in (flow, backward))
    along = torch.where(known, flow.float(), 0.0)
    both = torch.cat([torch.where(known_back, backward.float(), 0.0), known_back.float()], dim=1)
    found = warp(both, along, outside="border")
    return along, found[:, :2], known[:, 0] & (found[:, 2] >= KNOWN)
