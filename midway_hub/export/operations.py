"""Equivalents of the torch operations that ONNX Runtime or OpenVINO compute slowly or differently.

Each takes the arguments of the operation, and returns None for a call that it does not improve. They need static sizes.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from midway_hub.export.resizing import resize_matrix

FEW_CHANNELS = 3  # as of an image or of flow

Replacement = Callable[..., Tensor | None]


class ReplacedOperations(TorchFunctionMode):
    """Inside this context, torch runs and traces the operations that suit a key of `FORMATS`."""

    def __init__(self, file_format: str) -> None:
        self._replacements = REPLACEMENTS.get(file_format, {})

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        for replacement in self._replacements.get(func, ()):
            if (result := replacement(*args, **kwargs or {})) is not None:
                return result
        return func(*args, **kwargs or {})


def _resize_by_products(maps: Tensor, size: Any, mode: str, antialias: bool, **options: Any) -> Tensor | None:
    """OpenVINO silently drops the antialiasing of ONNX's Resize."""
    if not antialias or not isinstance(size, Sequence) or options["align_corners"]:
        return None
    sides = zip(maps.shape[-2:], size, strict=True)
    rows, columns = (torch.from_numpy(resize_matrix(old, new, mode)) for old, new in sides)
    return rows @ maps @ columns.T


def _upsample_by_convolution(maps: Tensor, scale_factor: Any, mode: str, **options: Any) -> Tensor | None:
    """OpenVINO resizes two channels no faster than sixteen."""
    if mode != "bilinear" or type(scale_factor) is not int or options["align_corners"] or maps.shape[1] > FEW_CHANNELS:
        return None
    taps = torch.from_numpy(resize_matrix(3, 3 * scale_factor, mode)[scale_factor:-scale_factor].copy())
    kernels = (taps[:, None, :, None] * taps[:, None]).reshape(-1, 1, 3, 3)  # one per new pixel of an old one
    planes = F.pad(maps, (1, 1, 1, 1), mode="replicate").flatten(0, 1)[:, None]
    return F.pixel_shuffle(F.conv2d(planes, kernels), scale_factor).squeeze(1).unflatten(0, maps.shape[:2])


def _softmax_in_steps(values: Tensor, dim: int, dtype: torch.dtype | None = None) -> Tensor | None:
    """ONNX Runtime transposes its input for a softmax over any axis but the last."""
    if dim in (-1, values.ndim - 1) or dtype is not None:
        return None
    powers = (values - values.amax(dim, keepdim=True)).exp()
    return powers / powers.sum(dim, keepdim=True)


def _mean_by_product(maps: Tensor, dim: Any = None, keepdim: bool = False, **options: Any) -> Tensor | None:
    """Both runtimes are slow to reduce a few channels."""
    if dim != 1 or maps.ndim != 4 or not keepdim or options:
        return None
    channels = maps.shape[1]
    return (maps.new_full((1, channels), 1 / channels) @ maps.flatten(2)).unflatten(2, maps.shape[2:])


def _product_without_batch(bias: Tensor, first: Tensor, second: Tensor, **options: Any) -> Tensor | None:
    """ONNX adds a bias as a part of the product only for plain matrices."""
    if len(first) != 1 or bias.ndim > 2 or options:
        return None
    return torch.addmm(bias, first.squeeze(0), second.squeeze(0))[None]


def _sample_by_gathering(
    maps: Tensor, grid: Tensor, mode: str, padding_mode: str, align_corners: bool | None
) -> Tensor | None:
    """ONNX Runtime's GridSample has a high cost per pixel, which pays only for several channels."""
    _, channels, height, width = maps.shape
    if (channels, mode, padding_mode) != (1, "bilinear", "border") or align_corners or min(height, width) < 2:
        return None

    # The pixel above and to the left of each point
    x, y = grid.permute(0, 3, 1, 2).flatten(2).split(1, 1)
    x = (x * (width / 2) + (width - 1) / 2).clamp(0, width - 1)
    y = (y * (height / 2) + (height - 1) / 2).clamp(0, height - 1)
    left = x.floor().clamp(max=width - 2)
    top = y.floor().clamp(max=height - 2)
    index = top.long() * width + left.long()

    # Interpolate between it and its neighbours
    corners = [maps.flatten(2)[..., offset:].gather(2, index) for offset in (0, 1, width, width + 1)]
    across = x - left
    upper = corners[0] + across * (corners[1] - corners[0])
    lower = corners[2] + across * (corners[3] - corners[2])
    return (upper + (y - top) * (lower - upper)).unflatten(2, grid.shape[1:3])


def _skip_cast(values: Tensor, **options: Any) -> Tensor | None:
    """torch.export records two operations for a cast that changes nothing, and each costs time to export."""
    return values if values.dtype == torch.float32 else None


REPLACEMENTS: Mapping[str, Mapping[Callable[..., Any], Sequence[Replacement]]] = {
    "onnx": {
        F.interpolate: [_resize_by_products],
        F.grid_sample: [_sample_by_gathering],
        Tensor.softmax: [_softmax_in_steps],
        Tensor.mean: [_mean_by_product],
        torch.baddbmm: [_product_without_batch],
        Tensor.float: [_skip_cast],
    },
    "openvino": {
        F.interpolate: [_resize_by_products, _upsample_by_convolution],
        Tensor.mean: [_mean_by_product],
        Tensor.float: [_skip_cast],
    },
}
