"""PCA of features (as colours that are consistent over a clip) and of motion latents, and CLS attention maps."""

from collections.abc import Iterable
from dataclasses import dataclass

import torch
from torch import Tensor

from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.network import MidwayNetwork, Network
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.rules import normalise_layers

MAX_QUANTILE_ROWS = 1_000_000
"""The most rows that the colour scale is fitted on; torch.quantile accepts at most 16 times as many."""


@dataclass(frozen=True)
class PcaBasis:
    """A fixed mapping from features to colours, so that the same colour means the same feature in every frame.

    Signs are fixed (each component's largest weight is positive), so that equal features give equal colours.
    """

    mean: Tensor  # (D,), subtracted first
    directions: Tensor  # (D, 3), the principal components
    low: Tensor  # (3,), scores that become 0
    high: Tensor  # (3,), scores that become 1
    explained: Tensor  # (3,), each component's share of the variance

    @classmethod
    def fit(cls, features: Iterable[Tensor], *, quantile: float = 0.01) -> PcaBasis:
        """Find the basis and the colour scale of frames (D, h, w), D at least 3; grids may differ.

        `quantile` is the share of values cut off at either end of the colour scale. An empty input, other shapes, NaN
        and infinity raise a ValueError.
        """
        if not 0 <= quantile < 0.5:
            raise ValueError(f"quantile must be at least 0 and below 0.5, got {quantile}")
        rows = [_rows(frame) for frame in features]
        if not rows:
            raise ValueError("cannot fit PCA to no features; pass the features of at least one frame")
        points = torch.cat(rows)
        mean = points.mean(dim=0)
        centred = points - mean
        with torch.autocast(points.device.type, enabled=False):
            _, variances, components = torch.linalg.svd(centred.T @ centred)
            directions = _with_fixed_signs(components[:3]).T
            scores = centred @ directions
        scores = scores[:: len(points) // MAX_QUANTILE_ROWS + 1].cpu()  # torch.quantile ranks in float64
        low, high = torch.quantile(scores, scores.new_tensor([quantile, 1 - quantile]), dim=0).to(points.device)
        explained = variances[:3] / variances.sum().clamp_min(1e-30)
        return cls(mean=mean, directions=directions, low=low, high=high, explained=explained)

    def colours(self, features: Tensor) -> Tensor:
        """Turn a frame's features (D, h, w) into colours (h, w, 3), float32 between 0 and 1."""
        rows = _rows(features)
        if rows.shape[1] != len(self.mean):
            raise ValueError(f"the basis was fitted to features of width {len(self.mean)}, got width {rows.shape[1]}")
        with torch.autocast(rows.device.type, enabled=False):
            scores = (rows - self.mean) @ self.directions
        colours = ((scores - self.low) / (self.high - self.low).clamp_min(1e-12)).clamp(0, 1)
        return colours.unflatten(0, features.shape[1:])


def _rows(features: Tensor) -> Tensor:
    """Return the features (D, h, w) of a frame's patches as rows (N, D), or refuse them."""
    if features.ndim != 3 or features.shape[0] < 3:
        raise ValueError(f"features of a frame must be (D, h, w) with D of at least 3, got {tuple(features.shape)}")
    need_finite(features, "a frame's feature map")
    return features.flatten(1).T.float()


def _with_fixed_signs(components: Tensor) -> Tensor:
    """Flip principal components (C, D) so that the largest weight of each is positive."""
    return components * components.gather(1, components.abs().argmax(dim=1, keepdim=True)).sign()


@torch.no_grad()
def cls_attention(net: MidwayNetwork, images: Tensor, *, block: int = -1, network: Network = "teacher") -> Tensor:
    """Return how much of the CLS token's attention each patch gets, head by head: (B[, T], heads, h, w) from 0 to 1.

    The weights softmax(q·k / √d) are computed from the block's queries and keys, whatever kernel the network itself
    uses. They sum to 1 over the patches, registers and the CLS token itself, whose shares are left out.

    Args:
        net: A network with a `MidwayEncoder`.
        images: (B, 3, H, W) or clips (B, T, 3, H, W), normalised; H and W multiples of the patch size.
        block: Encoder block, from 0; negatives count from the last.
        network: `"teacher"` or `"student"`.

    Raises:
        ValueError: As `MidwayNetwork.encode`; there is no such block, or its attention is not finite.
    """
    (index,) = normalise_layers([block], net.config.depth)
    encoder = net.encoder(network)
    if not isinstance(encoder, MidwayEncoder):
        raise ValueError(
            f"attention maps are available only for Midway encoders, DINO ViT-S/16 and DINOv2-small, "
            f"got {encoder.config}"
        )

    images = net.checked_frames(images, "images", axes=(4, 5))
    weights = encoder.cls_attention(images.flatten(0, -4), index)
    need_finite(weights, "the attention")
    return weights.unflatten(0, images.shape[:-3])


@dataclass(frozen=True)
class MotionPath:
    """The motion of a video at one level; a moment is a pair of consecutive frames."""

    points: Tensor  # (T, C), the moments' first principal components
    explained: Tensor  # (C,), each component's share of the variance
    distances: Tensor  # (T, T), between every two moments: the root mean square difference of their latents


def motion_path(latents: Tensor, *, components: int = 2) -> MotionPath:
    """Embed the T frame pairs of a video by PCA of their motion latents (T, M, Dm) of one level.

    Signs are fixed: each component's largest weight is positive. The result is float64, on the CPU. NaN, or
    fewer than two pairs, raises a ValueError.
    """
    if latents.ndim != 3 or len(latents) < 2:
        raise ValueError(f"latents must be (T, M, Dm) with at least 2 frame pairs, got {tuple(latents.shape)}")
    need_finite(latents, "the motion")
    rows = latents.flatten(1).cpu().double()
    centred = rows - rows.mean(dim=0)
    _, singular_values, directions = torch.linalg.svd(centred, full_matrices=False)
    points = centred @ _with_fixed_signs(directions[:components]).T
    variances = singular_values.square()
    missing = components - points.shape[1]  # two moments have one component
    return MotionPath(
        points=torch.nn.functional.pad(points, (0, missing)),
        explained=torch.nn.functional.pad(variances[:components] / variances.sum().clamp_min(1e-30), (0, missing)),
        distances=torch.cdist(rows, rows, compute_mode="donot_use_mm_for_euclid_dist") / rows.shape[1] ** 0.5,
    )


def nearest_moments(distances: Tensor, *, count: int = 1, apart: int = 1) -> Tensor:
    """Find, for every frame pair of a video, the pairs with the most similar motion.

    Neighbouring pairs move alike, so only those at least `apart` pairs away count.

    Returns:
        (T, count) int64, the nearest first by distances (T, T); -1 where there are no more.
    """
    if distances.ndim != 2 or distances.shape[0] != distances.shape[1]:
        raise ValueError(f"distances must be (T, T), got {tuple(distances.shape)}")
    if count < 1 or apart < 1:
        raise ValueError(f"count and apart must be at least 1, got {count} and {apart}")
    moments = torch.arange(len(distances), device=distances.device)
    allowed = (moments[:, None] - moments).abs() >= apart
    ordered = distances.masked_fill(~allowed, torch.inf).sort(dim=1, stable=True)
    nearest = ordered.indices.masked_fill(ordered.values.isinf(), -1)[:, :count]
    return torch.nn.functional.pad(nearest, (0, count - nearest.shape[1]), value=-1)
