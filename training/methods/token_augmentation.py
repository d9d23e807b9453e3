"""Augmentation of feature maps: it adds camera and object motion without running the encoder again."""

from typing import Annotated

import torch
from pydantic import Field
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import Range, within

PASTED_SIDES = (0.2, 0.6)  # range of a pasted rectangle's sides, as fractions of the window's

Grid = tuple[int, int]


class TokenAugmentation(Settings):
    """Augmentation of the two feature maps of a pair."""

    window: Annotated[Range, within(0.1, 1)] = (0.6, 1.0)
    """Range of a window's height and width, as fractions of the frame's. They are drawn once per micro-batch."""

    camera_shift: float = Field(1.4, ge=0)
    """Largest standard deviation of the shift between the two frames' windows, in patches."""

    pasted: int = Field(4, ge=0)
    """Largest number of rectangles that are pasted into a pair, from the other pairs of the micro-batch."""

    pasted_shift: float = Field(1.2, ge=0)
    """Standard deviation of a pasted rectangle's displacement, in patches."""


def augment_tokens(tokens: Tensor, grid: Grid, settings: TokenAugmentation) -> tuple[Tensor, Grid]:
    """Cut shifted windows from the two frames of every pair, and paste moving rectangles into them.

    Args:
        tokens: (B, 2, 1+N, ...), CLS first; it is kept.
        grid: Their patch grid.
        settings: The strength of the augmentation.

    Returns:
        Tokens (B, 2, 1+n, ...) and their patch grid.
    """
    if settings.window == (1, 1) and not (settings.pasted or settings.camera_shift):
        return tokens, grid

    # The indices of the tokens are rearranged on the CPU, so the device and autograd see a single operation.
    indices, window = _rearrange(torch.arange(tokens.shape[:3].numel()).view(tokens.shape[:3]), grid, settings)
    selected = tokens.flatten(0, 2).index_select(0, to_device(indices.flatten(), tokens.device))
    return selected.unflatten(0, indices.shape), window


def shift_frames(frames: Tensor, margin: int, patch_size: int) -> Tensor:
    """Cut a window that is `margin` pixels smaller from each frame (B, 3, H, W), at a random offset of whole patches.

    Unlike shifted windows of tokens, these give an encoder that trains no way to tell the shift by positions.
    """
    height, width = (side - margin for side in frames.shape[-2:])
    windows = frames.unfold(2, height, patch_size).unfold(3, width, patch_size)  # (B, 3, rows, columns, h, w)

    # The offsets stay tensors, because torch.compile would compile again for other Python numbers.
    offsets = torch.randint(margin // patch_size + 1, (len(frames), 2), device="cpu")
    rows, columns = to_device(offsets, frames.device).unbind(1)
    return windows[torch.arange(len(frames), device=frames.device), :, rows, columns]


def _rearrange(indices: Tensor, grid: Grid, settings: TokenAugmentation) -> tuple[Tensor, Grid]:
    maps = indices[:, :, 1:].unflatten(2, grid)
    window = _draw_size(grid, settings.window)

    pairs = []
    for index, frames in enumerate(maps):
        pair = _crop_pair(frames, window, shift=settings.camera_shift * float(torch.rand(())))
        for offset in range(int(torch.randint(settings.pasted + 1, ()))):
            donor = maps[(index + 1 + offset % max(1, len(maps) - 1)) % len(maps)]
            size = _draw_size(window, PASTED_SIDES)
            boxes = _draw_boxes(window, size, settings.pasted_shift)
            for frame, box, rectangle in zip(pair, boxes, _crop_pair(donor, size, shift=0), strict=True):
                frame[box] = rectangle
        pairs.append(pair.flatten(1, 2))
    return torch.cat([indices[:, :, :1], torch.stack(pairs)], dim=2), window


def _crop_pair(frames: Tensor, size: Grid, *, shift: float) -> Tensor:
    """Copy a random box from each of two feature maps (2, h, w, ...)."""
    boxes = _draw_boxes((frames.shape[1], frames.shape[2]), size, shift)
    return torch.stack([frame[box] for frame, box in zip(frames, boxes, strict=True)])


def _draw_size(grid: Grid, fractions: tuple[float, float]) -> Grid:
    height, width = (torch.empty(2).uniform_(*fractions) * torch.tensor(grid)).round().clamp_min(1).int().tolist()
    return height, width


def _draw_boxes(grid: Grid, size: Grid, shift: float) -> list[tuple[slice, slice]]:
    """Draw two boxes inside a grid, whose offset is normal with the standard deviation `shift`."""
    margin = torch.tensor(grid) - torch.tensor(size)
    offset = (shift * torch.randn(2)).round().long().clamp(-margin, margin)
    first = (torch.rand(2) * (margin - offset.abs() + 1)).long() - offset.clamp_max(0)
    corners = torch.stack([first, first + offset]).tolist()
    return [(slice(top, top + size[0]), slice(left, left + size[1])) for top, left in corners]
