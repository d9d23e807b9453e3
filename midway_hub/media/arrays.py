"""Conversion of NumPy arrays and tensors, in any usual layout and dtype, to RGB pixels."""

import math

import numpy as np
import torch
from torch import Tensor

from midway_hub.media.alpha import is_alpha
from midway_hub.media.drawing import BACKGROUND
from midway_hub.media.video.depth import Range, default_range

FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)  # types of number that networks compute with

_CHANNELS = (1, 3, 4)

_FULL_SCALE = {torch.uint8: 255, torch.uint16: 65535}

_NUMPY_TYPES = (np.uint8, np.uint16, np.float16, np.float32, np.float64)

_TOLERANCE = 1e-4

MIN_STACK_SIDE = 16  # pixels; a shorter axis may be a channel axis, so that the array is not taken for grey frames


def pixels_from_array(array: np.ndarray | Tensor, name: str, stretch: Range | None = None) -> Tensor:
    """Read an array or tensor (H, W), (..., H, W, C) or (..., C, H, W) as RGB.

    Args:
        array: uint8, uint16, or floats in [0, 1].
        name: What errors call it.
        stretch: The values that become black and white; default for uint16: its `default_range`.

    Returns:
        (..., 3, H, W) float32 in [0, 1], contiguous, on the tensor's device. A float tensor keeps its gradient.
    """
    return unit_pixels(compact_pixels(array, name, stretch))


def compact_pixels(array: np.ndarray | Tensor, name: str, stretch: Range | None = None) -> Tensor:
    """Do as `pixels_from_array`, but leave grey and RGB of 8 bits as uint8, in the array's memory and layout."""
    shape = tuple(array.shape)
    if 0 in shape:
        raise ValueError(f"{name} is empty: shape {shape}")
    channels_last = _is_channels_last(array, name)
    pixels = _as_tensor(array, name)
    if pixels.ndim == 2:
        pixels = pixels[None]
    elif channels_last:
        pixels = pixels.movedim(-1, -3)
    if stretch is None and pixels.dtype == torch.uint16:
        stretch = default_range(colour_values(array, name))
    if pixels.dtype != torch.uint8 or stretch is not None or pixels.shape[-3] == 4:
        pixels = _to_unit(pixels, name, is_stretched=stretch is not None)

    alpha = None
    if pixels.shape[-3] == 4:
        pixels, alpha = pixels.split([3, 1], dim=-3)
    if stretch is not None:
        low, high = stretch
        pixels = ((pixels - low) / (high - low or 1.0)).clamp(0, 1)
    if alpha is not None:
        pixels = _composite(pixels, alpha)
    return pixels.expand(*pixels.shape[:-3], 3, *pixels.shape[-2:])


def unit_pixels(pixels: Tensor) -> Tensor:
    """Return pixels that are uint8, or floats in [0, 1] already, as contiguous floats in [0, 1]."""
    if pixels.is_floating_point():
        return pixels.contiguous()
    return pixels.to(torch.float32, memory_format=torch.contiguous_format).div_(_FULL_SCALE[pixels.dtype])


def colour_values(array: np.ndarray | Tensor, name: str) -> np.ndarray:
    """Return the values of images without their fourth channel, in their own layout and on their own scale."""
    if array.ndim > 2:
        array = array[..., :3] if _is_channels_last(array, name) else array[..., :3, :, :]
    if isinstance(array, np.ndarray):
        return array.astype(array.dtype.newbyteorder("="), copy=False)
    return (array.float() if array.is_floating_point() else array).numpy(force=True)  # NumPy has no bfloat16


def is_uint16(array: np.ndarray | Tensor) -> bool:
    """Return whether an array has unsigned 16-bit values, in either byte order."""
    return array.dtype in ("<u2", ">u2", torch.uint16)


def is_grey_stack(array: np.ndarray | Tensor) -> bool:
    """Return whether an array is (T, H, W), because it cannot be read as one image with a channel axis."""
    if array.ndim != 3 or min(array.shape[1:]) < MIN_STACK_SIDE:
        return False
    return array.shape[0] not in (_CHANNELS if isinstance(array, Tensor) else (3,))


def _composite(colours: Tensor, alpha: Tensor) -> Tensor:
    """Composite colours (..., 3, H, W) over the background, in the images whose fourth band `is_alpha`."""
    bands = alpha.reshape(-1, *alpha.shape[-2:]).numpy(force=True)
    has_alpha = torch.tensor([*map(is_alpha, bands)], device=alpha.device).reshape(*alpha.shape[:-2], 1, 1)
    alpha = torch.where(has_alpha, alpha, 1.0)
    return colours * alpha + BACKGROUND / 255 * (1 - alpha)


def _is_channels_last(array: np.ndarray | Tensor, name: str) -> bool:
    if array.ndim == 2:
        return False
    by_custom = isinstance(array, np.ndarray)
    there, elsewhere = (array.shape[-1], array.shape[-3])[:: 1 if by_custom else -1]
    if there in _CHANNELS:
        return by_custom
    if elsewhere == 3:
        return not by_custom
    raise ValueError(
        f"{name} has shape {tuple(array.shape)}: {there} channels where 1, 3 or 4 are expected; "
        f"{'a numpy array' if by_custom else 'a tensor'} must be "
        f"{layout(array)}. A stack of grey frames needs a channel axis of 1"
    )


def layout(array: np.ndarray | Tensor) -> str:
    """Return the usual shapes of one frame for this kind of array."""
    return "(H, W) or (H, W, C)" if isinstance(array, np.ndarray) else "(H, W) or (C, H, W)"


def _as_tensor(array: np.ndarray | Tensor, name: str) -> Tensor:
    if isinstance(array, np.ndarray):
        native = array.dtype.newbyteorder("=")
        if native in _NUMPY_TYPES:
            return torch.from_numpy(np.require(array.astype(native, copy=False), requirements=["C", "W"]))
    elif array.dtype in (*_FULL_SCALE, *FLOATS):
        return array
    raise ValueError(
        f"{name} has dtype {array.dtype}; expected uint8 (0..255), uint16 (0..65535) or floats in [0, 1]. "
        f"Convert integers from 0 to 255 to uint8"
    )


def _to_unit(pixels: Tensor, name: str, *, is_stretched: bool) -> Tensor:
    if not pixels.is_floating_point():
        return unit_pixels(pixels)
    pixels = pixels.to(torch.float32, memory_format=torch.contiguous_format)
    low, high = bounds(pixels)
    if not (math.isfinite(low) and math.isfinite(high)):
        broken = int((~pixels.isfinite()).sum())
        raise ValueError(f"{name} contains {broken} values that are NaN or infinite, out of {pixels.numel()}")
    if not is_stretched and (low < -_TOLERANCE or high > 1 + _TOLERANCE):
        advice = "Clamp or rescale them"
        if low >= 0 and 2 < high <= 255:
            advice = "They look like 0..255: divide by 255, or pass uint8"
        elif -1.01 <= low < -0.5 and high <= 1.01:
            advice = "They look like -1..1: pass (frames + 1) / 2"
        elif low < -0.5:
            advice = (
                "They look normalised already: pass unnormalised pixels, or call the network on the tensor directly"
            )
        raise ValueError(f"{name} contains floats from {low:.4g} to {high:.4g}; expected [0, 1]. {advice}")
    return pixels


def frame_tensor(frame: np.ndarray, device: torch.device | str = "cpu") -> Tensor:
    """Turn a frame (H, W, 3) uint8 into (1, 3, H, W) uint8 on a device; a ValueError says that it is another array."""
    if frame.ndim != 3 or frame.shape[2] != 3 or frame.dtype != np.uint8:
        raise ValueError(f"a frame must be (H, W, 3) uint8 RGB, got {frame.shape} {frame.dtype}")
    return torch.from_numpy(np.array(frame)).to(device).permute(2, 0, 1)[None]


def bounds(tensor: Tensor) -> tuple[float, float]:
    """Return the least and the largest value with one synchronisation; both are NaN where any value is."""
    values = tensor.detach()
    # `aminmax` copies a tensor that is not contiguous, which takes several times as long as reading it twice.
    extremes = torch.aminmax(values) if values.is_contiguous() else (values.amin(), values.amax())
    low, high = torch.stack(extremes).tolist()
    return low, high


def check_dense_tensor(tensor: Tensor, name: str) -> None:
    """Refuse tensors that do not store each of their values: nested, sparse or quantised ones, and meta tensors."""
    if tensor.is_nested:
        kind, advice = "a nested tensor", "stack frames of one size, or pass them one by one"
    elif tensor.device.type == "meta":
        kind, advice = "a meta tensor, which has a shape but no values", "create it on the network's device"
    elif tensor.is_quantized:
        kind, advice = f"a quantised tensor of {tensor.dtype}", "pass its dequantize()"
    elif tensor.layout != torch.strided:
        kind, advice = f"a tensor with layout {tensor.layout}", "pass its to_dense()"
    else:
        return
    raise ValueError(f"{name} must be a dense tensor, got {kind}; {advice}")
