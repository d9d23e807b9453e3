"""The placement of a frame in the model input, and its inverse for dense outputs."""

from dataclasses import dataclass

import torch
from torch import Tensor
from torch.nn import functional as F

from midway_hub.media.arrays import unit_pixels
from midway_hub.models.processing.resizing import resize_uint8, suits_resize_uint8

Size = tuple[int, int]

FITS = ("pad", "patches", "resize", "shortest", "contain", "crop")
UNDO_MODES = ("bilinear", "bicubic", "nearest")
# A thin frame that is enlarged to a short side has so many patches that attention does not finish. It is refused if it
# exceeds both of these.
MAX_ASPECT_RATIO = 16
MAX_ENLARGED_SIDE = 8192  # pixels


@dataclass(frozen=True)
class Placement:
    """Where one frame lies in the model input. Sizes and offsets are (height, width) in pixels.

    The frame is resized, a window of `kept` pixels is taken from it at `offset`, and that window fills the top left of
    the model input. What is left on the right and at the bottom repeats the window's edge.
    """

    source: Size  # original size of the frame
    resized: Size  # its size after resizing
    offset: Size  # top left corner of the window in the resized frame; (0, 0) unless it is cropped
    kept: Size  # size of the window; the resized size unless it is cropped

    @property
    def cropped(self) -> bool:
        """Whether a part of the frame lies outside the model input."""
        return self.kept != self.resized


@dataclass(frozen=True)
class Geometry:
    """Where the frames of a batch lie in the model input; `MidwayImageProcessor.undo` reads it."""

    placements: tuple[Placement, ...]  # one per image or clip of the batch
    model_size: Size  # (height, width) of the model input, in pixels

    def __len__(self) -> int:
        return len(self.placements)

    def __getitem__(self, items: slice) -> Geometry:
        """Return the geometry of a slice of the batch, such as `[:1]` for its first item."""
        return Geometry(self.placements[items], self.model_size)

    @property
    def sizes(self) -> tuple[Size, ...]:
        """The original (height, width) of each image or clip."""
        return tuple(placement.source for placement in self.placements)


def place(source: Size, fit: str, size: Size | None, multiple: int) -> tuple[Placement, Size]:
    """Decide where a frame of (height, width) goes in the model input, and how large that is: a multiple of `multiple`.

    `size` is what `fit` aims at, None for the original size; for "shortest" and "patches", (side, side).
    """
    if fit == "patches":
        _, model_size = place(source, "pad" if size is None else "shortest", size, multiple)
        return Placement(source, model_size, (0, 0), model_size), model_size

    size = size or source
    ratios = (size[0] / source[0], size[1] / source[1])
    if fit == "pad":
        if min(ratios) < 1:
            raise ValueError(
                f"a frame of {by(source)} does not fit into size={size}: fit='pad' never shrinks a frame; "
                f"use a larger size, or fit='contain'"
            )
        placement = Placement(source, source, (0, 0), source)
    elif fit == "resize":
        placement = Placement(source, size, (0, 0), size)
    elif fit == "contain":
        resized = _scaled(source, min(ratios))
        placement = Placement(source, resized, (0, 0), resized)
    else:  # "shortest" and "crop": the frame covers `size`
        resized = _scaled(source, max(ratios))
        is_thin = max(source) > MAX_ASPECT_RATIO * min(source)
        if fit == "shortest" and is_thin and max(resized) > max(*source, MAX_ENLARGED_SIDE):
            raise ValueError(
                f"a frame of {by(source)} is too thin to be enlarged to a short side of {size[0]}: it would become "
                f"{by(resized)}; use a smaller size or the original size, or cut it into pieces"
            )
        kept = size if fit == "crop" else resized
        placement = Placement(source, resized, ((resized[0] - kept[0]) // 2, (resized[1] - kept[1]) // 2), kept)
    height, width = placement.kept if fit == "shortest" else size
    return placement, (height + -height % multiple, width + -width % multiple)


def to_model(frames: Tensor, placement: Placement, model_size: Size, resample: str) -> Tensor:
    """Resize, crop and pad frames (..., 3, H, W), uint8 or in [0, 1], to floats in [0, 1]; differentiable."""
    (top, left), (height, width) = placement.offset, placement.kept
    if placement.resized == placement.source:
        frames = unit_pixels(frames)
    elif suits_resize_uint8(frames):
        frames = resize_uint8(frames, placement.resized, resample).clamp_(0, 1)  # bicubic overshoots at edges
    else:
        frames = _interpolate(unit_pixels(frames), placement.resized, resample).clamp(0, 1)
    frames = frames[..., top : top + height, left : left + width]
    return _pad_edges(frames, (0, model_size[1] - width, 0, model_size[0] - height))


def from_model(dense: Tensor, placement: Placement, model_size: Size, mode: str, fill: float) -> Tensor:
    """Bring a dense output (..., h, w) back to the size of the frame it belongs to, with `fill` where that was cropped
    away; the inverse of `to_model`."""
    if mode == "nearest":
        out = nearest_from_model(dense, placement, model_size)
    else:
        (top, left), (height, width) = placement.offset, placement.kept
        out = _interpolate(dense, model_size, mode)[..., :height, :width]
        bottom, right = placement.resized[0] - top - height, placement.resized[1] - left - width
        out = _interpolate(_pad_edges(out, (left, right, top, bottom)), placement.source, mode)
    if placement.cropped:
        seen = _seen(placement, 0, out.device)[:, None] & _seen(placement, 1, out.device)
        out = out.masked_fill(~seen, fill)
    return out


def nearest_from_model(dense: Tensor, placement: Placement, model_size: Size) -> Tensor:
    """Do as `from_model` by nearest neighbours; pixels that were cropped away repeat the edge."""
    rows, columns = (_nearest(placement, axis, dense, model_size[axis]) for axis in (0, 1))
    if len(rows) > dense.shape[-2]:  # columns are copied one by one, so this is done where there are fewer rows
        return dense.index_select(-1, columns).index_select(-2, rows)
    return dense.index_select(-2, rows).index_select(-1, columns)


def by(size: Size) -> str:
    """Format a size as height×width."""
    return f"{size[0]}×{size[1]}"


def _scaled(size: Size, factor: float) -> Size:
    return max(1, round(size[0] * factor)), max(1, round(size[1] * factor))


def _interpolate(images: Tensor, size: Size, mode: str) -> Tensor:
    if images.shape[-2:] == size:
        return images
    planes = images.reshape(1, -1, *images.shape[-2:])
    wide = planes.float() if planes.dtype in (torch.float16, torch.bfloat16) else planes
    wide = F.interpolate(wide, size, mode=mode, align_corners=False, antialias=True)
    return wide.to(images.dtype).reshape(*images.shape[:-2], *size)


def _pad_edges(images: Tensor, padding: tuple[int, int, int, int]) -> Tensor:
    """Repeats the edges; padding is (left, right, top, bottom)."""
    if not any(padding):
        return images
    planes = F.pad(images.reshape(1, -1, *images.shape[-2:]), padding, mode="replicate")
    return planes.reshape(*images.shape[:-2], *planes.shape[-2:])


def _resized_pixel(placement: Placement, axis: int, device: torch.device) -> Tensor:
    """Which pixel of the resized frame holds the centre of each pixel of the source, along one axis."""
    source, resized = placement.source[axis], placement.resized[axis]
    return (2 * torch.arange(source, device=device) + 1) * resized // (2 * source)


def _seen(placement: Placement, axis: int, device: torch.device) -> Tensor:
    pixel = _resized_pixel(placement, axis, device) - placement.offset[axis]
    return (pixel >= 0) & (pixel < placement.kept[axis])


def _nearest(placement: Placement, axis: int, dense: Tensor, model_length: int) -> Tensor:
    pixel = _resized_pixel(placement, axis, dense.device) - placement.offset[axis]
    return pixel.clamp(0, placement.kept[axis] - 1) * dense.shape[axis - 2] // model_length
