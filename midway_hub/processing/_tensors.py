"""What tensors must be before anything is computed with them, and results before anything is made of them.

Each error says what was seen, what was wanted, and what to do.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD


@dataclass(frozen=True)
class Normalisation:
    """What is subtracted from pixels in [0, 1] and what they are divided by; the default is ImageNet's."""

    mean: tuple[float, float, float] = IMAGENET_MEAN  # mean, per RGB channel
    std: tuple[float, float, float] = IMAGENET_STD  # standard deviation, per RGB channel

    @classmethod
    def of_transformers(cls, said: Mapping[str, Any]) -> Normalisation:
        """Return what an image processor of transformers does to pixels, in terms of pixels in [0, 1].

        `said` is its `to_dict()`: steps that are switched off there do nothing, whatever numbers they have. A
        ValueError refuses a mean or standard deviation that is neither one number nor three.
        """
        rescaled = said.get("do_rescale", True)
        white = 255 * said.get("rescale_factor", 1 / 255) if rescaled else 255.0
        normalised = said.get("do_normalize", True) and said.get("image_mean") is not None
        mean, std = (said["image_mean"], said["image_std"]) if normalised else (0.0, 1.0)
        if rescaled and (said.get("offset") or said.get("rescale_offset")):  # 0..2 becomes -1..1
            mean = np.add(mean, 1)
        both = ((np.broadcast_to(values, 3) / white).round(9).tolist() for values in (mean, std))
        (red, green, blue), (red_std, green_std, blue_std) = both
        return cls((red, green, blue), (red_std, green_std, blue_std))

    def __call__(self, pixels: Tensor) -> Tensor:
        """Normalise frames (..., 3, H, W) in [0, 1], on the device and in the precision that they have."""
        mean, std = (pixels.new_tensor(values).view(3, 1, 1) for values in (self.mean, self.std))
        return (pixels - mean).div_(std)

    def undo(self, frames: Tensor) -> Tensor:
        """Return normalised frames (..., 3, H, W) as they were, about [0, 1]."""
        mean, std = (frames.new_tensor(values).view(3, 1, 1) for values in (self.mean, self.std))
        return frames * std + mean

    @property
    def largest(self) -> float:
        """How far from 0 the values of a normalised frame may lie."""
        return max(max(abs(mean), abs(1 - mean)) / std for mean, std in zip(self.mean, self.std, strict=True))

    def to_dict(self) -> dict[str, list[float]]:
        """Return the numbers under the names that processors give them, JSON-able."""
        return {"image_mean": list(self.mean), "image_std": list(self.std)}


IMAGENET = Normalisation()

FLOATS = (torch.float16, torch.bfloat16, torch.float32, torch.float64)  # types of number that networks compute with

USUAL = 8.0
"""Frames normalised by ImageNet's numbers lie within 3 of 0; random normal numbers, as trials have them, within 8."""

PROCESSOR_HINT = "MidwayImageProcessor makes such tensors from any frames"


def check_dense_tensor(tensor: Tensor, name: str) -> None:
    """Refuse tensors that do not hold their values one by one: nested, sparse or quantised ones, and meta tensors."""
    if tensor.is_nested:
        seen, advice = "a nested tensor", "stack frames of one size, or pass them one by one"
    elif tensor.device.type == "meta":
        seen, advice = "a meta tensor, which has a shape but no values", "make it on the device that computes"
    elif tensor.is_quantized:
        seen, advice = f"a quantised tensor of {tensor.dtype}", "pass its dequantize()"
    elif tensor.layout != torch.strided:
        seen, advice = f"one of layout {tensor.layout}", "pass its to_dense()"
    else:
        return
    raise ValueError(f"{name} must be a dense tensor, got {seen}; {advice}")


def bounds(tensor: Tensor) -> tuple[float, float]:
    """Return the least and the largest value in one reduction; both are NaN where any value is."""
    low, high = torch.stack(torch.aminmax(tensor.detach())).tolist()
    return low, high


def lengths(vectors: Tensor) -> Tensor:
    """Return the lengths (B, ...) of vectors (B, 2, ...), such as flow; torch's own norm over that axis takes a hundred
    times as long on a CPU."""
    return torch.hypot(vectors[:, 0], vectors[:, 1])


def is_recorded(*tensors: Tensor) -> bool:
    """Whether values cannot be looked at, since what is computed is being traced, compiled or transformed."""
    recording = torch.compiler.is_compiling() or torch.jit.is_tracing()
    return recording or any(map(torch._C._functorch.is_functorch_wrapped_tensor, tensors))


def sizes_are_free() -> bool:
    """Whether sizes are being recorded as unknowns, which no branch may look at: in `torch.jit.trace` and export."""
    exporting = getattr(torch.compiler, "is_exporting", torch.compiler.is_compiling)  # before torch 2.7 there is none
    return torch.jit.is_tracing() or exporting()


def need_finite(values: Tensor | np.ndarray, name: str, *, where: str = "") -> None:
    """Refuse results that hold NaN or infinity, before a file, a picture or a number is made of them.

    Where all is well it costs one reduction, so it is called once per batch, and not by what training runs. Nothing is
    refused while values cannot be looked at, as in `torch.compile`. The error calls them `name`, and may say `where`.
    """
    if isinstance(values, Tensor):
        if not values.numel() or is_recorded(values) or all(map(math.isfinite, bounds(values))):
            return
        broken, total = int((~torch.isfinite(values)).sum()), values.numel()
    else:
        broken, total = int((~np.isfinite(values)).sum()), values.size
        if not broken:
            return
    raise ValueError(
        f"{name} holds {broken} values that are NaN or infinite{where or f' of {total}'}; nothing was made of them. "
        "In float16 numbers overflow: try float32; in float32, look for a broken weight: midway-hub verify"
    )


# Frames that users hand to a network
def check_frames(
    frames: object,
    *,
    name: str,
    axes: Sequence[int],
    channels: int,
    multiple: int,
    device: torch.device,
    normalisation: Callable[[], Normalisation],
) -> None:
    """Refuse anything but normalised float frames of a size that the patch grid covers, where the network is.

    While `torch.jit.trace` records, nothing is looked at: sizes and values are those of its example alone. `axes` are 4
    for images (B, C, H, W), 5 for clips (B, T, C, H, W); `multiple` is the patch size; `normalisation` says how frames
    are normalised for the network.
    """
    if not isinstance(frames, Tensor):
        raise TypeError(f"{name} must be a normalised tensor, got {type(frames).__name__}; {PROCESSOR_HINT}")
    if torch.jit.is_tracing():
        return
    check_dense_tensor(frames, name)
    shape = tuple(frames.shape)
    layouts = " or ".join({4: f"(B, {channels}, H, W)", 5: f"(B, T, {channels}, H, W)"}[count] for count in axes)
    if frames.ndim not in axes or shape[-3] != channels:
        raise ValueError(f"{name} must have shape {layouts}, got {shape}; {PROCESSOR_HINT}")
    if 0 in shape:
        raise ValueError(f"{name} is empty: shape {shape}; pass at least one frame of at least {multiple}×{multiple}")
    if frames.dtype not in FLOATS:
        raise ValueError(f"{name} must be normalised floats of 16 to 64 bits, got {frames.dtype}; {PROCESSOR_HINT}")
    check_size(shape[-2], shape[-1], name=name, multiple=multiple)
    if frames.device != device:
        raise ValueError(f"{name} is on {frames.device}, the network on {device}; move one: frames.to({str(device)!r})")
    check_values(frames, name, normalisation)


def check_weights(weights: Tensor) -> None:
    """Refuse to compute with a network whose weights have no values, or are of a type that nothing computes with."""
    if weights.device.type == "meta":
        raise ValueError(
            "the network is on the meta device, where weights have no values; load it with from_pretrained(), or give "
            "it memory with net.to_empty(device=...) and weights with load_state_dict()"
        )
    if weights.dtype not in FLOATS:
        raise ValueError(f"the network is in {weights.dtype}, which nothing computes with; call net.float()")


def check_pair(source: Tensor, target: Tensor) -> None:
    """Refuse a source and a target frame that differ in shape, dtype or device."""
    for what in ("shape", "dtype", "device"):
        first, second = getattr(source, what), getattr(target, what)
        if first != second:
            first, second = (tuple(each) if what == "shape" else each for each in (first, second))
            raise ValueError(f"source and target must agree in {what}, got {first} and {second}")


def check_size(height: int, width: int, *, name: str, multiple: int) -> None:
    """Refuse frames of a height or width that is not a multiple of the patch size."""
    if height % multiple or width % multiple:
        below = [max(multiple, side // multiple * multiple) for side in (height, width)]
        above = [-(-side // multiple) * multiple for side in (height, width)]
        nearest = " or ".join(f"{rows}×{columns}" for rows, columns in (below, above))
        raise ValueError(
            f"{name} of {height}×{width} pixels: both sides must be multiples of {multiple}; the nearest legal sizes "
            f"are {nearest}. MidwayImageProcessor pads any frame, and its undo() crops results back"
        )


def check_values(frames: Tensor, name: str, normalisation: Callable[[], Normalisation]) -> None:
    """Refuse values that no normalised frame has, in one reduction; `check_frames` describes the arguments."""
    if is_recorded(frames):
        return
    low, high = bounds(frames)
    if not (math.isfinite(low) and math.isfinite(high)):
        count = int((~torch.isfinite(frames)).sum())
        raise ValueError(
            f"{name} holds {count} values that are NaN or infinite of {frames.numel()}; frames must be finite"
        )
    largest = max(-low, high)
    if largest > USUAL and largest > 2 * (usual := normalisation().largest):  # interpolation overshoots by less
        raise ValueError(
            f"{name} must be normalised, and holds values from {low:.3g} to {high:.3g}; frames that are normalised for "
            f"this network lie within {usual:.3g} of 0. {PROCESSOR_HINT}"
        )


_CHANNELS = (1, 3, 4)

_FULL_SCALE = {torch.uint8: 255, torch.uint16: 65535}

_NUMPY_TYPES = (np.uint8, np.uint16, np.float16, np.float32, np.float64)

_TOLERANCE = 1e-4


def pixels_from_array(array: np.ndarray | Tensor, name: str) -> Tensor:
    """Read an array or tensor (H, W), (..., H, W, C) or (..., C, H, W) as RGB; errors call it `name`.

    Returns:
        (..., 3, H, W) float32 in [0, 1], contiguous, on the tensor's device. A float tensor keeps its gradient.
    """
    shape = tuple(array.shape)
    if 0 in shape:
        raise ValueError(f"{name} is empty: shape {shape}")
    channels_last = _is_channels_last(array, name)
    pixels = _as_tensor(array, name)
    if pixels.ndim == 2:
        pixels = pixels[None]
    elif channels_last:
        pixels = pixels.movedim(-1, -3)
    if pixels.shape[-3] == 4:
        pixels = pixels.narrow(-3, 0, 3)
    pixels = _to_unit(pixels, name)
    return pixels.expand(*pixels.shape[:-3], 3, *pixels.shape[-2:]).contiguous()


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
        f"{name} has shape {tuple(array.shape)}: {there} channels where 1, 3 or 4 are wanted; "
        f"{'a numpy array' if by_custom else 'a tensor'} holds "
        f"{layout(array)}. A stack of grey frames needs a channel axis of 1"
    )


def layout(array: np.ndarray | Tensor) -> str:
    """The shapes of one frame that are customary for this kind of array."""
    return "(H, W) or (H, W, C)" if isinstance(array, np.ndarray) else "(H, W) or (C, H, W)"


def _as_tensor(array: np.ndarray | Tensor, name: str) -> Tensor:
    if isinstance(array, np.ndarray):
        native = array.dtype.newbyteorder("=")
        if native in _NUMPY_TYPES:
            return torch.from_numpy(np.require(array.astype(native, copy=False), requirements=["C", "W"]))
    elif array.dtype in (*_FULL_SCALE, *FLOATS):
        return array
    raise ValueError(
        f"{name} is of dtype {array.dtype}; wanted uint8 (0..255), uint16 (0..65535) or floats in [0, 1]. "
        f"Whole numbers 0..255 of another type: convert them to uint8"
    )


def _to_unit(pixels: Tensor, name: str) -> Tensor:
    full = _FULL_SCALE.get(pixels.dtype)
    pixels = pixels.to(torch.float32, memory_format=torch.contiguous_format)
    if full is not None:
        return pixels.div_(full)
    values = pixels.detach()
    if not (finite := torch.isfinite(values)).all():
        raise ValueError(f"{name} holds {int((~finite).sum())} values that are NaN or infinite of {values.numel()}")
    low, high = (float(bound) for bound in torch.aminmax(values))
    if low < -_TOLERANCE or high > 1 + _TOLERANCE:
        advice = "Clamp or rescale them"
        if low >= 0 and 2 < high <= 255:
            advice = "They look like 0..255: divide by 255, or pass uint8"
        elif low < -0.5:
            advice = "They look normalised already: pass pixels, or hand the tensor to the network itself"
        raise ValueError(f"{name} holds floats from {low:.4g} to {high:.4g}; wanted [0, 1]. {advice}")
    return pixels


def frame_tensor(frame: np.ndarray, device: torch.device | str = "cpu") -> Tensor:
    """Turn a frame (H, W, 3) uint8 into (1, 3, H, W) uint8 on a device; a ValueError says that it is another array."""
    if frame.ndim != 3 or frame.shape[2] != 3 or frame.dtype != np.uint8:
        raise ValueError(f"a frame must be (H, W, 3) uint8 RGB, got {frame.shape} {frame.dtype}")
    return torch.from_numpy(np.array(frame)).to(device).permute(2, 0, 1)[None]
