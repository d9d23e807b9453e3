"""The flow that goes into a batch, cropped to the views."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.media.flow import FlowFileError
from midway_hub.training.data.clip import Clip, KnownFlow, SampleError
from midway_hub.training.data.flow_provider.choice import FlowProviderSettings, open_flow_provider
from midway_hub.training.data.flow_provider.providers import (
    FILES,
    WORLD,
    FlowProvider,
)
from midway_hub.training.data.flow_provider.validity import KNOWN, in_frame, valid_pixels
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.transfer import to_device
from midway_hub.training.data.views.draw import Box, ViewDraw

Pair = tuple[int, int]
Fields = Mapping[Pair, tuple[Tensor, Tensor]]
"""By (frame, other frame), flow (B, 2, H, W) and validity (B, H, W)."""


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
                "this method needs optical flow, which only synthetic scenes provide; set data.flow.provider to dis, "
                "raft_large, raft_small, ptlflow:NAME, midway:NAME or files"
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
        device = frames.device
        known = {pair: (to_device(flow, device), to_device(valid, device)) for pair, (flow, valid) in known.items()}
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
        raise ValueError(f"the box {box} (top, left, height, width) is outside the flow of shape {tuple(flow.shape)}")
    window = slice(top, top + height), slice(left, left + width)
    cut = flow[:, *window].float()
    known = valid[window] & cut.isfinite().all(dim=0)
    planes = torch.cat([torch.where(known, cut, 0.0), known[None].float()])
    resized = F.interpolate(planes[None], size=size, mode="bilinear", align_corners=False)[0]
    whole = resized[2] >= KNOWN
    moved = torch.stack([resized[0] * (size[1] / width), resized[1] * (size[0] / height)])
    moved = torch.where(whole, moved, 0.0)
    return moved, whole & in_frame(moved[None])[0]
