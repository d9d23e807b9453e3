"""Bringing the dense outputs of a batch back to the size of its frames; see `MidwayImageProcessor.undo`."""

import math
from typing import Any

import torch
from torch import Tensor

from midway_hub.media.arrays import FLOATS, check_dense_tensor
from midway_hub.models.outputs import FlowOutput
from midway_hub.models.processing.geometry import UNDO_MODES, Geometry, by, from_model


def undo_dense(dense: Tensor, geometry: Geometry, mode: str, fill: float) -> Tensor | list[Tensor]:
    """Resize values (B, ..., h, w), such as features, logits or labels."""
    _check(dense, geometry, mode, fill)
    return _restore(dense, geometry, mode, fill)


def undo_flow(flow: Tensor, geometry: Geometry, mode: str, fill: float) -> Tensor | list[Tensor]:
    """Resize flow (B, ..., 2, h, w), and rescale its vectors."""
    _check(flow, geometry, mode, fill)
    if flow.ndim < 4 or flow.shape[-3] != 2:
        raise ValueError(f"flow must have shape (B, ..., 2, h, w), got {tuple(flow.shape)}")
    scale = _pixels_of_the_frame(flow, geometry)
    scaled = flow * scale.view(len(scale), *[1] * (flow.ndim - 4), 2, 1, 1)
    return _restore(scaled.to(flow.dtype), geometry, mode, fill)


def undo_flow_output(output: FlowOutput, geometry: Geometry, mode: str, fill: float) -> FlowOutput | list[FlowOutput]:
    """Bring every field back to the original size. Pixels that were cropped away count as occluded."""
    fields: dict[str, Any] = {}
    for name in ("flow", "backward"):
        if (flow := getattr(output, name)) is not None:
            fields[name] = undo_flow(flow, geometry, mode, fill)
    for name in ("occluded", "backward_occluded"):
        if (mask := getattr(output, name)) is not None:
            fields[name] = _restore(mask, geometry, "nearest", True)

    # The uncertainty is the logarithm of a length, which changes by the mean scale factor of x and y.
    log_scale = _pixels_of_the_frame(output.uncertainty, geometry).log().mean(dim=1)
    fields["uncertainty"] = _restore(output.uncertainty + log_scale.view(-1, 1, 1), geometry, mode, fill)

    if isinstance(fields["flow"], Tensor):
        return FlowOutput(**fields)
    return [
        FlowOutput(**{name: values[index][None] for name, values in fields.items()}) for index in range(len(geometry))
    ]


def _restore(dense: Tensor, geometry: Geometry, mode: str, fill: float) -> Tensor | list[Tensor]:
    first = geometry.placements[0]
    if all(placement == first for placement in geometry.placements):
        return from_model(dense, first, geometry.model_size, mode, fill)
    return [
        from_model(item, placement, geometry.model_size, mode, fill)
        for item, placement in zip(dense, geometry.placements, strict=True)
    ]


def _pixels_of_the_frame(like: Tensor, geometry: Geometry) -> Tensor:
    """How many of a frame's own pixels, across and down, a pixel of the model input is: (B, 2)."""
    scales = [(p.source[1] / p.resized[1], p.source[0] / p.resized[0]) for p in geometry.placements]
    return torch.tensor(scales, dtype=torch.promote_types(like.dtype, torch.float32), device=like.device)


def _check(dense: Any, geometry: Any, mode: str, fill: float) -> None:
    """Refuse what cannot be brought back from the model input of `geometry`."""
    if not isinstance(dense, Tensor):
        raise TypeError(f"dense must be a tensor or the result of net.flow(), got {type(dense).__name__}")
    if not isinstance(geometry, Geometry):
        raise TypeError(f"geometry must be the inputs.geometry of a processed batch, got {type(geometry).__name__}")
    check_dense_tensor(dense, "dense")
    if mode not in UNDO_MODES:
        raise ValueError(f"mode must be one of {', '.join(UNDO_MODES)}, got {mode!r}")

    shape = tuple(dense.shape)
    items = len(geometry)
    height, width = geometry.model_size
    if dense.ndim < 3 or 0 in shape:
        raise ValueError(f"dense must have shape (B, ..., h, w) and not be empty, got {shape}")
    if shape[0] != items:
        raise ValueError(f"dense of shape {shape} has {shape[0]} items along its first axis, but the batch had {items}")
    if height % shape[-2] or width % shape[-1] or height // shape[-2] != width // shape[-1]:
        raise ValueError(
            f"dense is {by((shape[-2], shape[-1]))}, which does not evenly divide the model input "
            f"{by((height, width))}; was it computed from this batch?"
        )
    if dense.dtype not in FLOATS:
        if mode != "nearest":
            raise ValueError(f"dense of dtype {dense.dtype} cannot be interpolated: use mode='nearest', or floats")
        if math.isnan(fill) and any(placement.cropped for placement in geometry.placements):
            raise ValueError(f"dtype {dense.dtype} has no NaN for the cropped-away pixels: pass fill, such as fill=255")
