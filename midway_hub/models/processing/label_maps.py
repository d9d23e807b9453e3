"""The processor's `segmentation_maps`: label maps that are fitted as their images are."""

import os
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from midway_hub.media.labels import IGNORE, read_label_map
from midway_hub.media.picture_files import upright
from midway_hub.models.processing.geometry import Geometry, Placement, Size, by


def fit_label_maps(maps: Any, geometry: Geometry) -> Tensor:
    """Resize label maps by nearest neighbours, crop them as their images, and pad them with the ignored label.

    Args:
        maps: One map (H, W) as a path, PIL image, array or tensor; or a list or stack of them.
        geometry: That of the images.

    Returns:
        (B, H, W) int64 class ids, at the size of the model input.

    Raises:
        ValueError: The maps differ from the images in number or size, or contain anything but class ids.
    """
    is_batch = isinstance(maps, list | tuple) or (getattr(maps, "ndim", 0) == 3 and len(maps) == len(geometry))
    labels = [_read(each, f"segmentation_maps[{index}]") for index, each in enumerate(maps if is_batch else [maps])]
    sizes = tuple(tuple(each.shape) for each in labels)
    if sizes != geometry.sizes:
        given = ", ".join(by((height, width)) for height, width in sizes)
        raise ValueError(f"segmentation_maps of {given} do not match images of {', '.join(map(by, geometry.sizes))}")
    pairs = zip(labels, geometry.placements, strict=True)
    return torch.stack([_fit(each, placement, geometry.model_size) for each, placement in pairs])


def _read(source: Any, name: str) -> Tensor:
    if isinstance(source, str | os.PathLike):
        source = read_label_map(os.fspath(source))
    elif isinstance(source, Image.Image):
        source = upright(source, name)
    values = source.detach().cpu().numpy() if isinstance(source, Tensor) else np.asarray(source)
    if values.ndim != 2 or values.dtype.kind not in "biu":
        raise ValueError(
            f"{name} must be (H, W) integer class ids, got shape {values.shape} of {values.dtype}; convert the colours "
            "of a mask to ids first"
        )
    if values.size and not 0 <= values.min() <= values.max() <= IGNORE:
        raise ValueError(
            f"{name} has values from {values.min()} to {values.max()}; expected class ids from 0, and {IGNORE} for "
            "pixels to ignore"
        )
    return torch.from_numpy(values.astype(np.uint8))


def _fit(labels: Tensor, placement: Placement, model_size: Size) -> Tensor:
    top, left = placement.offset
    height, width = placement.kept
    resized = F.interpolate(labels[None, None], placement.resized, mode="nearest-exact")[0, 0]
    kept = resized[top : top + height, left : left + width].long()
    return F.pad(kept, (0, model_size[1] - width, 0, model_size[0] - height), value=IGNORE)
