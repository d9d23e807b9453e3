"""Segment moving objects in single frames by masks that explain the video's optical flow (after Guess What Moves)."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.hub.weight_files import segmenter_folder
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.models.layers.pooling import adaptive_average_pool
from midway_hub.models.motion_segmenter import MotionSegmenter, masks_of
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.validation import lengths
from midway_hub.tracking.moving.explained_flow import FlowBetween, shares_explained_by, unexplained
from midway_hub.tracking.moving.section import NothingMovesError, check_length

# -- two segments: what moves, and the background ----------------------------------------------------------------------
SOFTNESS = 0.5  # temperature of the affinity of masks
STILL_SHARE = 1 / 3  # A segment is still if its flow is at most this share of the other's
LEAST_AREA = 1e-3  # minimum weight of a mask, as a share of the frame


def two_sides(features: Tensor, area: Tensor) -> Tensor:
    """Cluster masks into two by appearance, (N,) bool: normalised spectral clustering (Shi and Malik, 2000).

    `features` (N, D) are the means of each mask, of all masks of a video; `area` (N,) their shares of the frame.
    """
    weights = area.double().clamp(min=LEAST_AREA)
    centred = features.double() - (weights[:, None] * features.double()).sum(0) / weights.sum()
    alike = F.normalize(centred, dim=1)
    affinity = ((alike @ alike.mT - 1) / SOFTNESS).exp() * weights[:, None] * weights
    degree = affinity.sum(dim=1)
    normalised = affinity / (degree[:, None] * degree).sqrt()
    second = torch.linalg.eigh(normalised).eigenvectors[:, -2] / degree.sqrt()
    return second > 0


@dataclass(frozen=True)
class Sides:
    """Masks merged into two segments by motion, the same way in all frames of a video."""

    second: Tensor  # (K,) bool, the masks of the second segment
    lengths: tuple[float, float]  # mean length of the flow of the first and the second segment

    @property
    def moving(self) -> Tensor | None:
        """The masks (K,) bool of the moving segment; None if both move."""
        first, second = self.lengths
        if min(first, second) > STILL_SHARE * max(first, second):
            return None
        return self.second if second > first else ~self.second


def sides_by_motion(flow: Tensor, masks: Tensor) -> Sides:
    """Merge masks into the two segments whose motions explain most of the flow.

    Flow (P, 2, h, w) in pixels is NaN where unknown; masks (P, K, h, w) are of the frame that each flow leads out of,
    and the k-th is the same object in all.
    """
    count = masks.shape[1]
    ways = torch.tensor([(False, *way) for way in product((False, True), repeat=count - 1) if any(way)], device="cpu")
    left = [
        unexplained(flow, torch.stack([masks[:, way].sum(dim=1), masks[:, ~way].sum(dim=1)], dim=1)).mean()
        for way in ways
    ]
    second = ways[int(torch.stack(left).argmin())]
    length = lengths(flow.nan_to_num())
    covered = masks[:, second].sum(dim=1)
    first, other = (float((length * part).sum() / part.sum().clamp(min=1)) for part in (1 - covered, covered))
    return Sides(second, (first, other))


# -- the segmenter -----------------------------------------------------------------------------------------------------
SHORT_SIDE = 128  # default short side in pixels of its input, as in the paper


def load_segmenter(name: str | Path) -> MotionSegmenter:
    """Load a motion segmenter from a folder, or the bundled one by its name, in eval mode, on the CPU."""
    return MotionSegmenter.from_pretrained(segmenter_folder(name))


@dataclass(frozen=True)
class Marked:
    """The masks of one frame, compactly."""

    logits: Tensor  # (K, h, w) float16, at a quarter of the input size
    features: Tensor  # (K, D), the mean encoder feature of each mask
    area: Tensor  # (K,), the share of the frame that each covers
    border: Tensor  # (K,), the share of the frame's border that each covers

    def moving(self, side: Tensor, size: tuple[int, int]) -> np.ndarray:
        """Return the union (H, W) bool of some masks (K,) bool."""
        return (masks_of(self.logits[None], size)[0][side].sum(dim=0) > 0.5).numpy()


def seen_frames(net: MotionSegmenter | MidwayNetwork, frames: Sequence[np.ndarray], size: tuple[int, int]) -> Tensor:
    """Convert frames (H, W, 3) uint8 to model input (T, 3, *size) on its device."""
    own = net.image_processor
    fitted = MidwayImageProcessor(
        fit="resize", size=size, multiple=own.multiple, image_mean=own.image_mean, image_std=own.image_std
    )
    return fitted(list(frames))["pixel_values"].to(net.device, net.dtype)


@torch.no_grad()
def mark(net: MotionSegmenter, frame: np.ndarray, size: tuple[int, int]) -> Marked:
    """Predict the masks of a frame (H, W, 3) uint8 at an input size from `patch_aligned_size`."""
    images = seen_frames(net, [frame], size)
    maps = torch.cat(net.maps(images), dim=1)
    logits = net.decoder(images, maps)
    masks = masks_of(logits, (logits.shape[-2], logits.shape[-1]))[0]
    coarse = adaptive_average_pool(masks[None], (maps.shape[-2], maps.shape[-1]))[0].flatten(1)
    features = coarse @ maps[0].flatten(1).mT.float() / coarse.sum(dim=1, keepdim=True).clamp(min=1e-6)
    border = torch.cat([masks[:, 0], masks[:, -1], masks[:, :, 0], masks[:, :, -1]], dim=1).mean(dim=1)
    return Marked(logits[0].half().cpu(), features.cpu(), masks.mean(dim=(1, 2)).cpu(), border.cpu())


def moving_sides(marked: Sequence[Marked], by_motion: Sides | None = None) -> Tensor:
    """Return which masks belong to the moving segment, (T, K) bool.

    Masks are merged into two segments, by `sides_by_motion`, or else by appearance, frame by frame, as in the paper. If
    one is still, the other moves; else the one that covers less of the border.
    """
    areas, borders = (torch.stack([getattr(each, name) for each in marked]) for name in ("area", "border"))
    if by_motion is None:
        side = two_sides(torch.cat([each.features for each in marked]), areas.flatten()).view(areas.shape)
    elif by_motion.moving is not None:
        return by_motion.moving.expand(areas.shape)
    else:
        side = by_motion.second.expand(areas.shape)
    return side if (borders * side).sum() * 2 < borders.sum() else ~side


# -- the flow of a video -----------------------------------------------------------------------------------------------
GAPS = (1, 2, -1, -2)
MAX_FRAMES = 24
STILL = 0.05  # displacement in input pixels up to which a video counts as still


def check_motion(flows: Tensor) -> None:
    """Raise a NothingMovesError if the flows (P, 2, h, w) of a video are unknown, or about zero."""
    if not flows.isfinite().all(dim=1).any():
        raise NothingMovesError("the estimated flow is NaN everywhere; choose another flow estimator with --flow")
    longest = float(lengths(flows).nan_to_num(posinf=0).amax())
    if longest < STILL:
        raise NothingMovesError(
            f"nothing moves in the video (at most {longest:.2g} pixels at {flows.shape[2]}×{flows.shape[3]}), so it "
            "cannot be segmented by motion. Use frames that are further apart (--every)"
        )


@dataclass(frozen=True)
class Moves:
    """Frames of a video as model input, and flow out of them."""

    images: Tensor  # (T, 3, h, w), normalised
    frames: Tensor  # (P,) int64, the image that each flow leads out of
    flow: Tensor  # (P, 2, h, w) in pixels of the images, NaN where unknown

    @classmethod
    def gathered(
        cls,
        net: MotionSegmenter,
        frames: Sequence[np.ndarray],
        flow: FlowBetween,
        size: tuple[int, int],
        *,
        progress: Callable[[int, int], None] = lambda done, total: None,
    ) -> Moves:
        """Gather at most 24 evenly spaced frames (H, W, 3) uint8 of a video, and the flow from each to its neighbours.

        `size` is the height and width of the model input.
        """
        count = len(frames)
        check_length(count)
        chosen, found, sources = chosen_frames(count), [], []
        scale = torch.tensor(size[::-1], device="cpu").view(2, 1, 1)
        for done, number in enumerate(chosen):
            for other in (number + gap for gap in GAPS if 0 <= number + gap < count):
                vectors = torch.from_numpy(flow(number, other)).float()
                resized = F.interpolate(vectors[None], size=size, mode="bilinear")[0]
                found.append(resized * scale / torch.tensor(vectors.shape[:0:-1], device="cpu").view(2, 1, 1))
                sources.append(done)
            progress(done + 1, len(chosen))
        flows = torch.stack(found)
        check_motion(flows)
        images = seen_frames(net, [frames[number] for number in chosen], size)
        return cls(images, torch.tensor(sources, device="cpu"), flows.to(images.device))


@torch.no_grad()
def sides_of(net: MotionSegmenter, moves: Moves) -> Sides:
    """Merge a segmenter's masks into two segments by a video's motion, see `sides_by_motion`."""
    masks = torch.cat([net.masks(image[None]) for image in moves.images]).cpu()
    return sides_by_motion(moves.flow.cpu(), masks[moves.frames])


def chosen_frames(count: int) -> list[int]:
    """Return at most 24 evenly spaced frame numbers."""
    return evenly_spaced(count, MAX_FRAMES)


@torch.no_grad()
def explained_shares(net: MotionSegmenter, moves: Moves) -> dict[str, np.ndarray]:
    """Return the share of the squared flow out of each frame (T,) that is explained by its masks, and by one motion."""
    return shares_explained_by(
        (moves.flow[moves.frames == number], net.masks(image[None])[0]) for number, image in enumerate(moves.images)
    )
