"""Loads frames and clips from files, arrays, lists and stacks as RGB tensors."""

import os
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub.media.arrays import (
    check_dense_tensor,
    colour_values,
    compact_pixels,
    is_uint16,
    layout,
    pixels_from_array,
    unit_pixels,
)
from midway_hub.media.picture_files import opened_picture, upright_pixels
from midway_hub.media.video.depth import StreamScale, default_range

ACCEPTED = "one image: a path, an http(s) URL, a PIL image, a numpy array (H, W, 3) or a torch tensor (3, H, W)"


def load_frame(source: Any, *, name: str = "frame") -> Tensor:
    """Read one image: a path, an http(s) URL, a PIL image (its current frame), a numpy array or a torch tensor.

    Args:
        source: The image; `midway_hub.models.processing` describes how arrays are read.
        name: What error messages call it.

    Returns:
        (3, H, W) float32 in [0, 1], turned upright as its EXIF orientation says, on the device of a tensor, else on the
        CPU. A float tensor keeps its gradient.

    Raises:
        TypeError: The source is of an unsupported type.
        ValueError: The image is damaged, animated or too large, or the array has an unsupported shape or range.
        OSError: The file cannot be read, or the URL does not give an image (`FetchError`).
    """
    return pixels_from_array(*decode_frame(source, name))


def load_stream_frame(source: Any, scale: StreamScale, name: str) -> Tensor:
    """Do as `load_frame` for the next frame of a stream; a ValueError refuses one that outgrows the stream's scale."""
    pixels, title = decode_frame(source, name)
    stretch = scale.range_for(colour_values(pixels, title), title) if is_uint16(pixels) else None
    return pixels_from_array(pixels, title, stretch)


def decode_frame(source: Any, name: str) -> tuple[np.ndarray | Tensor, str]:
    """Return the pixels of an image in their own dtype, and its name for error messages; see `load_frame`."""
    if isinstance(source, (str, os.PathLike, bytes)):
        with opened_picture(source, name) as (image, title):
            return upright_pixels(image, title), title
    if isinstance(source, Image.Image):
        return upright_pixels(source, name), name
    if isinstance(source, Tensor):
        check_dense_tensor(source, name)
    if isinstance(source, (np.ndarray, Tensor)):
        if source.ndim not in (2, 3):
            raise ValueError(f"{name} has shape {tuple(source.shape)}; one frame is {layout(source)}")
        return source, name
    raise TypeError(f"{name} is of type {type(source).__name__}; expected {ACCEPTED}")


def load_frames(source: Any, *, name: str = "frames") -> list[Tensor]:
    """Read one image, or a list or stack (T, H, W, C) or (T, C, H, W) of them; errors are those of `load_frame`.

    Returns:
        One (3, H, W) tensor per image, in order, as `compact_pixels` returns it; sizes may differ.
    """
    depth = nesting(source, name)
    if depth == 0:
        return [compact_pixels(*decode_frame(source, name))]
    if depth > 1:
        raise ValueError(f"{name} contains clips (lists of frames); expected single frames")
    if not isinstance(source, (list, tuple)):
        return list(compact_pixels(source, name).unbind(0))

    # As in a stack, all frames of 16 bits get one scale, so that unchanged pixels stay unchanged
    decoded = [decode_frame(_flat(item, f"{name}[{i}]"), f"{name}[{i}]") for i, item in enumerate(source)]
    deep = [colour_values(pixels, title).ravel() for pixels, title in decoded if is_uint16(pixels)]
    scale = default_range(np.concatenate(deep)) if deep else None
    return [compact_pixels(pixels, title, scale if is_uint16(pixels) else None) for pixels, title in decoded]


def load_clips(source: Any, *, name: str = "clips") -> list[Tensor]:
    """Read one clip (a list of frames or a stack), or a list or stack of them; errors are those of `load_frame`.

    Returns:
        One (T, 3, H, W) tensor per clip, in order, as `compact_pixels` returns it; sizes and lengths may differ.
    """
    depth = nesting(source, name)
    if depth == 0:
        raise ValueError(f"{name} is a single frame; a clip is a list of frames")
    if depth == 1:
        return [_load_clip(source, name)]
    if depth > 2:
        raise ValueError(f"{name} is nested {depth} deep; expected a list of clips, each a list of frames")
    if isinstance(source, (list, tuple)):
        return [_load_clip(item, f"{name}[{i}]") for i, item in enumerate(source)]
    return list(compact_pixels(source, name).unbind(0))


def nesting(source: Any, name: str = "frames") -> int:
    """Return the nesting depth: 0 for a frame, 1 for a list of frames, 2 for a list of clips."""
    if isinstance(source, (list, tuple)):
        if not source:
            raise ValueError(f"{name} is empty; pass at least one frame")
        return 1 + nesting(source[0], f"{name}[0]")
    if isinstance(source, Tensor):
        check_dense_tensor(source, name)
    return max(source.ndim - 3, 0) if isinstance(source, (np.ndarray, Tensor)) else 0


def _load_clip(source: Any, name: str) -> Tensor:
    depth = nesting(source, name)
    if depth != 1:
        raise ValueError(f"{name} is {'a single frame' if depth == 0 else 'nested deeper'}; a clip is a list of frames")
    if isinstance(source, (np.ndarray, Tensor)):
        return compact_pixels(source, name)
    frames = load_frames(source, name=name)
    sizes = sorted({f"{frame.shape[-2]}×{frame.shape[-1]}" for frame in frames})
    if len(sizes) > 1:
        raise ValueError(f"{name} contains frames of {', '.join(sizes)}; the frames of a clip must be of one size")
    if len({frame.dtype for frame in frames}) > 1:
        frames = [*map(unit_pixels, frames)]
    if all(frame.stride(0) == 1 for frame in frames):  # keeping the channels last makes the copy several times as fast
        return stack([frame.movedim(0, -1) for frame in frames], name).movedim(-1, 1)
    return stack(frames, name)


def stack(tensors: list[Tensor], name: str) -> Tensor:
    """Stack tensors of one shape, refusing a mixture of devices by name."""
    if len(tensors) == 1:
        return tensors[0][None]
    devices = sorted({str(tensor.device) for tensor in tensors})
    if len(devices) > 1:
        raise ValueError(f"{name} are on {' and '.join(devices)}; move them to one device")
    return torch.stack(tensors)


def _flat(item: Any, name: str) -> Any:
    if isinstance(item, (list, tuple)) or nesting(item, name):
        raise ValueError(f"{name} is a list or stack of frames while the first is a single frame; do not mix the two")
    return item
