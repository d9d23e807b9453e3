"""Compute or look up the flow of a batch, and crop it to the views."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.media.flow import FlowFileError
from midway_hub.training.data.clip import Clip, KnownFlow, SampleError
from midway_hub.training.data.flow_provider.choice import FlowProviderSettings, open_flow_provider
from midway_hub.training.data.flow_provider.providers import FILES, WORLD, FlowProvider
from midway_hub.training.data.flow_provider.validity import MIN_KNOWN_WEIGHT, in_frame, valid_pixels
from midway_hub.training.data.needs import Needs
from midway_hub.training.data.views.draw import Box, ViewDraw

Pair = tuple[int, int]  # indices of the source and target frame in a clip
Fields = Mapping[Pair, tuple[Tensor, Tensor]]
"""Flow (B, 2, H, W) and its validity mask (B, H, W) for each pair of frames."""


@dataclass
class FlowAsked:
    """The flow fields that a method needs in each batch, and their provider, which is opened on first use."""

    pairs: tuple[Pair, ...]  # the frames between which flow is needed
    on: str  # the group of views to which the flow is cropped
    size: tuple[int, int]  # height and width of those views
    settings: FlowProviderSettings
    device: torch.device | str = "cpu"  # on which a flow network runs
    _provider: FlowProvider | None = field(default=None, repr=False)

    @classmethod
    def by(cls, needs: Needs, settings: FlowProviderSettings, device: torch.device | str = "cpu") -> FlowAsked | None:
        """Create the request from a method's `needs`. Returns None if the method uses no flow."""
        if not needs.flow or needs.flow_on is None:
            return None
        size = needs.crops[needs.flow_on].size
        return cls(pairs=needs.flow, on=needs.flow_on, size=size, settings=settings, device=device)

    def __getstate__(self) -> dict[str, Any]:
        # The provider is not pickled: each process opens its own
        return {**self.__dict__, "_provider": None}

    @property
    def provider(self) -> FlowProvider:
        """The flow provider.

        Raises:
            ValueError: The provider is `world`, which cannot compute flow that the data does not include.
        """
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
        """Whether the flow is part of the data or read from files, so that no device is needed to compute it."""
        return self.settings.provider in (WORLD, FILES)

    def fingerprint(self) -> dict[str, Any]:
        """Return the provider's fingerprint and the name of the occlusion test."""
        provider = {"provider": WORLD} if self.settings.provider == WORLD else self.provider.fingerprint()
        return {**provider, "occlusion": self.settings.occlusion}

    def with_flow(self, clip: Clip) -> Clip:
        """Return the clip with flow for all requested pairs, getting from the provider what it does not have yet.

        Raises:
            SampleError: A flow file is missing or damaged.
        """
        missing = [pair for pair in self.pairs if pair not in clip.flow]
        if not missing:
            return clip

        frames = torch.from_numpy(np.stack(clip.pictures))[None].permute(0, 1, 4, 2, 3)
        try:
            fields = self._run_provider(frames, [clip], missing)
        except (FlowFileError, OSError) as error:
            raise SampleError(clip.name, str(error)) from error
        added = {pair: KnownFlow(flow[0].numpy(), valid[0].numpy()) for pair, (flow, valid) in fields.items()}
        return replace(clip, flow={**clip.flow, **added})

    def of_clip(self, clip: Clip, draw: ViewDraw) -> dict[str, Tensor]:
        """Return the flow of one clip, cropped to its view.

        Returns:
            `flow/i/j` (2, h, w) and `valid/i/j` (h, w) for each pair of frames (i, j).

        Raises:
            SampleError: A flow file is missing or damaged.
        """
        fields = _stack_flow([self.with_flow(clip)], self.pairs)
        return {name: batch[0] for name, batch in self.of_known(fields, [draw]).items()}

    def of_batch(self, frames: Tensor, draws: Sequence[ViewDraw], clips: Sequence[Clip]) -> dict[str, Tensor]:
        """Return the flow of a batch, cropped to the views.

        Args:
            frames: (B, T, 3, H, W) uint8, the unaugmented frames of `clips`.
            draws: The augmentation parameters of each clip.

        Returns:
            `flow/i/j` (B, 2, h, w) and `valid/i/j` (B, h, w) for each pair of frames (i, j), on the frames' device.
        """
        # Use the flow that the clips already have, and get the rest from the provider
        fields = _stack_flow(clips, [pair for pair in self.pairs if pair in clips[0].flow])
        device = frames.device
        fields = {pair: (to_device(flow, device), to_device(valid, device)) for pair, (flow, valid) in fields.items()}
        fields |= self._run_provider(frames, clips, [pair for pair in self.pairs if pair not in fields])
        return self.of_known(fields, draws)

    def of_known(self, known: Fields, draws: Sequence[ViewDraw]) -> dict[str, Tensor]:
        """Crop full-frame flow to the views. The result is that of `of_batch`."""
        outputs: dict[str, Tensor] = {}
        for i, j in self.pairs:
            flow, valid = known[i, j]
            crops = [crop_flow(flow[row], valid[row], self._box(draw), self.size) for row, draw in enumerate(draws)]
            outputs[f"flow/{i}/{j}"] = torch.stack([flow for flow, _ in crops])
            outputs[f"valid/{i}/{j}"] = torch.stack([valid for _, valid in crops])
        return outputs

    def _run_provider(
        self, frames: Tensor, clips: Sequence[Clip], pairs: Sequence[Pair]
    ) -> dict[Pair, tuple[Tensor, Tensor]]:
        """Return the provider's full-frame flow and its validity mask for each pair."""
        # An occlusion test also needs the backward flow. Each direction is computed once.
        bidirectional = self.settings.occlusion != "none"
        directions: list[Pair] = []
        for i, j in pairs:
            directions += [(i, j), (j, i)] if bidirectional else [(i, j)]

        flow = {}
        for i, j in dict.fromkeys(directions):
            names = [(f"{clip.name}/{clip.frames[i]}", f"{clip.name}/{clip.frames[j]}") for clip in clips]
            flow[i, j] = self.provider(frames[:, i].contiguous(), frames[:, j].contiguous(), names=names)

        return {
            (i, j): (flow[i, j], valid_pixels(flow[i, j], flow[j, i] if bidirectional else None, self.settings))
            for i, j in pairs
        }

    def _box(self, draw: ViewDraw) -> Box:
        """Return the box to which the flow is cropped: the group's outer box if it has one, else its first view's."""
        if self.on in draw.outer:
            return draw.outer[self.on]
        top, left, height, width = draw.groups[self.on].boxes[0].tolist()
        return top, left, height, width


def _stack_flow(clips: Sequence[Clip], pairs: Sequence[Pair]) -> dict[Pair, tuple[Tensor, Tensor]]:
    """Stack the flow and validity masks that the clips carry into batches."""

    def stack(pair: Pair, name: str) -> Tensor:
        return torch.from_numpy(np.stack([getattr(clip.flow[pair], name) for clip in clips]))

    return {pair: (stack(pair, "flow"), stack(pair, "valid")) for pair in pairs}


def crop_flow(flow: Tensor, valid: Tensor, box: Box, size: tuple[int, int]) -> tuple[Tensor, Tensor]:
    """Crop flow to a box that both frames share, and resize it bilinearly, without antialiasing.

    Args:
        flow: (2, H, W) in pixels of the frame, NaN where it is unknown.
        valid: (H, W) bool.
        box: Top, left, height and width of the crop.
        size: Height and width (h, w) of the view.

    Returns:
        The flow (2, h, w) float32 in pixels of the view, and its validity mask (h, w) bool. A pixel that is
        interpolated from any invalid pixel has zero flow and is invalid. A pixel whose target lies beyond the edge of
        the view is also invalid.

    Raises:
        ValueError: The box is empty or not inside the frame.
    """
    top, left, height, width = box
    if min(top, left) < 0 or min(height, width) < 1 or top + height > flow.shape[1] or left + width > flow.shape[2]:
        raise ValueError(f"the box {box} (top, left, height, width) is outside the flow of shape {tuple(flow.shape)}")

    # Crop
    window = slice(top, top + height), slice(left, left + width)
    cropped = flow[:, *window].float()
    known = valid[window] & cropped.isfinite().all(dim=0)

    # Resize the mask together with the flow: it stays 1 only where all contributing pixels are valid
    planes = torch.cat([torch.where(known, cropped, 0.0), known[None].float()])
    resized = F.interpolate(planes[None], size=size, mode="bilinear", align_corners=False)[0]
    view_known = resized[2] >= MIN_KNOWN_WEIGHT

    # Convert the displacements to pixels of the view
    view_flow = torch.stack([resized[0] * (size[1] / width), resized[1] * (size[0] / height)])
    view_flow = torch.where(view_known, view_flow, 0.0)
    return view_flow, view_known & in_frame(view_flow[None])[0]
