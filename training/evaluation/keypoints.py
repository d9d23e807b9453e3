"""Propagate keypoints through a video as soft labels, for the protocol of JHMDB."""

from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any

import numpy as np
import torch
from PIL import Image, ImageDraw
from torch import Tensor

from midway_hub.tracking.objects.propagation import Encoder, encoded_frames, propagate_maps
from midway_hub.tracking.objects.protocols import PropagationProtocol, object_palette

SIGMA = 0.5  # spread of a keypoint's Gaussian on the patch grid, in patches; it is cut off at three times that


def propagate_keypoints(
    encode: Encoder,
    frames: Iterable[Any],
    keypoints: np.ndarray,
    protocol: PropagationProtocol,
    *,
    device: torch.device | str = "cpu",
) -> Iterator[np.ndarray]:
    """Propagate keypoints from the first frame through a video; each frame is read and encoded once.

    Args:
        encode: Turns normalised frames (1, 3, H, W) into features (1, D, h, w).
        frames: Frames of one size, each as for `midway_hub.models.processing.load_frame`.
        keypoints: (K, 2), x and y in pixels of the first frame, from 0.
        protocol: Input size, context frames, neighbourhood and other settings.
        device: Where to compute; `encode` gets its frames there.

    Yields:
        (K, 2) float64 x and y in pixels of each frame, on a grid of whole patches in the first; NaN for keypoints that
        are lost, such as those that lie outside of the first frame.

    Raises:
        ValueError: The keypoints are not (K, 2); otherwise as `propagate_labels`.
    """
    points = np.asarray(keypoints, dtype=np.float64)
    if points.ndim != 2 or points.shape[1] != 2 or not len(points):
        raise ValueError(f"keypoints must be (K, 2) x and y coordinates with K >= 1, got {points.shape}")
    encoded = encoded_frames(encode, frames, protocol, device=device)
    first = next(encoded, None)
    if first is None:
        return
    height, width = first.features.shape[-2:]
    cell = np.array([first.own_size[1] / width, first.own_size[0] / height])  # a patch's width and height in pixels
    seeds = keypoint_seeds(torch.from_numpy(points / cell).float(), (height, width))
    features = (frame.features for frame in chain([first], encoded))
    for soft in propagate_maps(features, seeds, protocol):
        yield read_keypoints(soft, patches=protocol.keypoint_patches).cpu().double().numpy() * cell


def keypoint_seeds(points: Tensor, grid: tuple[int, int]) -> Tensor:
    """Draw a Gaussian around the patch nearest to each keypoint.

    Args:
        points: (K, 2), x and y in patches; patch n starts at n.
        grid: Patches (h, w).

    Returns:
        (K, h, w) float32, 1 in the keypoint's patch; 0 everywhere for a keypoint that is far outside, or NaN.
    """
    height, width = grid
    centre = (points + 0.5).floor()
    across = (torch.arange(width, device=points.device) - centre[:, :1]).abs()  # (K, w)
    down = (torch.arange(height, device=points.device) - centre[:, 1:]).abs()  # (K, h)
    squared = down[:, :, None] ** 2 + across[:, None] ** 2
    near = (down[:, :, None] <= 3 * SIGMA) & (across[:, None] <= 3 * SIGMA)
    return torch.where(near, (-squared / (2 * SIGMA**2)).exp(), 0.0)


def read_keypoints(soft: Tensor, *, patches: int) -> Tensor:
    """Locate keypoints as the weighted mean of their strongest patches.

    Args:
        soft: (K, h, w), one map per keypoint.
        patches: How many patches are averaged.

    Returns:
        (K, 2), x and y in patches; NaN for keypoints whose map is empty.
    """
    width = soft.shape[2]
    weights, where = soft.flatten(1).topk(min(patches, soft.flatten(1).shape[1]), dim=1)
    total = weights.sum(dim=1)
    x, y = (((coordinates * weights).sum(dim=1) / total) for coordinates in (where % width, where // width))
    return torch.stack([x, y], dim=1).masked_fill((total <= 0)[:, None], torch.nan)


def draw_keypoints(frame: np.ndarray, keypoints: np.ndarray) -> Image.Image:
    """Draw keypoints (K, 2), x and y in pixels, as dots on a frame (H, W, 3) uint8; NaN ones are left out."""
    picture = Image.fromarray(frame)
    draw, radius = ImageDraw.Draw(picture), max(2, min(picture.size) // 60)
    for number, (x, y) in enumerate(keypoints):
        if np.isfinite(x) and np.isfinite(y):
            draw.circle((x, y), radius, fill=object_palette()[number + 1], outline=(255, 255, 255))
    return picture
