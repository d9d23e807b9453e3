"""Masks of objects in a clip: propagated from its first frame, or found by their motion."""

import os
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub import motion_masks
from midway_hub._progress import Progress, no_progress
from midway_hub.analysis.propagation import Encoder, FeatureSource, network_features, propagate_labels
from midway_hub.analysis.propagation_protocols import (
    DEFAULT_PROTOCOL,
    FrameSize,
    PropagationProtocol,
    adjusted,
    find_protocol,
)
from midway_hub.inference.flow import estimate_flow
from midway_hub.inference.loading import Estimator, model_name
from midway_hub.inference.results import SegmentationResult
from midway_hub.inference.sizes import Size, short_side
from midway_hub.inference.writers import OVERLAY, Facts, joined_notes, numbered_files, write_label_video
from midway_hub.media.clip import Clip, size_of, with_frames
from midway_hub.media.files import no_empty_folder
from midway_hub.media.labels import object_ids, object_numbers
from midway_hub.media.outputs import check_places, save_picture
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.models.network import MidwayNetwork
from midway_hub.visualization.labels import MOVING, LabelLook, Objects

FLOW_SIDE = 160  # short side in pixels of the frames on which the flow for motion segmentation is estimated
ADAPTATION_LR = 2e-3  # suits the bundled motion segmenter
MOVING_MASKS = "masks"
EXPLAINED_PLOT = "explained.png"


# Label propagation


@dataclass(frozen=True)
class PropagateOptions:
    """How a mask is propagated; `midway_hub.propagate` describes the fields."""

    mask: Any
    binary_masks: bool = False
    protocol: str = DEFAULT_PROTOCOL
    features: FeatureSource = "teacher"
    layer: int = -1
    size: Size = None

    def resolve_protocol(self, net: MidwayNetwork, clip: Clip) -> PropagationProtocol:
        """Return the protocol, with `size` rounded down to whole patches in place of its own."""
        protocol = find_protocol(self.protocol)
        if self.size is None:
            return protocol
        patch = net.config.patch_size
        side = max((short_side(self.size) or min(clip.size)) // patch, 1) * patch
        return replace(adjusted(protocol, {"size": f"short:{side}"}), size=FrameSize("short", side, patch))


def predict_propagated(net: MidwayNetwork, clip: Clip, options: PropagateOptions) -> Iterator[SegmentationResult]:
    """Yield the objects of the first frame's mask in every frame; the errors are those of `propagate_mask`."""
    encode = network_features(net, options.features, layer=options.layer)
    protocol = options.resolve_protocol(net, clip)
    return propagate_mask(encode, clip, options, protocol, device=net.device, model=model_name(net))


def propagate_mask(
    encode: Encoder,
    clip: Clip,
    options: PropagateOptions,
    protocol: PropagationProtocol,
    *,
    device: torch.device | str,
    model: str,
) -> Iterator[SegmentationResult]:
    """Do as `predict_propagated` with any encoder function and protocol.

    Raises:
        ValueError: The mask has no objects, or another size than the frames; and as `object_ids`.
    """
    mask = options.mask.numpy(force=True) if isinstance(options.mask, Tensor) else options.mask
    first_labels = object_ids(mask, binary=options.binary_masks)
    objects = Objects.of(object_numbers(first_labels, str(mask) if isinstance(mask, str | os.PathLike) else "the mask"))
    propagated = with_frames(
        clip, lambda pixels: propagate_labels(encode, pixels, first_labels, protocol, device=device)
    )
    return (
        SegmentationResult(labels=labels, model=model, _head=objects, _source=frame, _has_time_axis=False)
        for frame, labels in propagated
    )


# Motion segmentation


@dataclass(frozen=True)
class MovingOptions:
    """How moving objects are segmented; `midway_hub.segment_motion` describes the fields."""

    steps: int = motion_masks.STEPS
    lr: float = ADAPTATION_LR
    seed: int = 0
    size: Size = None


class MotionSegmentation:
    """A motion segmenter that is adapted to a clip. Which masks move is decided over all frames, so it reads them all.

    Args:
        net: The segmenter, which is not changed.
        estimator: Estimates the flow that the masks should explain.
        clip: Frames that can be read several times.
        options: How the segmenter is adapted.
        progress: Called for the steps `flow`, `learning` and `masks`.

    Raises:
        NothingMovesError: The clip has one frame, nothing moves in it, or no flow is known.
    """

    def __init__(
        self,
        net: MotionSegmenter,
        estimator: Estimator,
        clip: Clip,
        options: MovingOptions,
        progress: Progress = no_progress,
    ) -> None:
        self._clip = clip
        count = len(clip.numbers)
        side = short_side(options.size, default=motion_masks.SHORT_SIDE) or min(clip.size)
        size = motion_masks.seen_size(clip.size, side, net.patch_size)
        frames = _frames_for_flow(clip, size)

        def flow(source: int, target: int) -> np.ndarray:
            (estimate,) = estimate_flow(estimator, [frames[source], frames[target]])
            return np.moveaxis(estimate.flow, -1, 0)

        # Adapt the segmenter to the flow of a few frames
        self._moves = motion_masks.Moves.gathered(net, frames, flow, size, progress=partial(progress, "flow"))
        learning = partial(progress, "learning")
        self._net = motion_masks.adapted(
            net, self._moves, steps=options.steps, lr=options.lr, seed=options.seed, progress=learning
        )

        # Segment all frames, and merge their masks into what moves and what does not
        self._masks: list[motion_masks.Marked] = []
        for frame in clip:
            self._masks.append(motion_masks.mark(self._net, frame.array, size))
            progress("masks", len(self._masks), count)
        self._moving = motion_masks.moving_sides(self._masks, motion_masks.sides_of(self._net, self._moves))

    def predict(self, model: str = "") -> Iterator[SegmentationResult]:
        """Yield the moving pixels of every frame; `model` is the name that the results get."""
        for frame, masks, moving in zip(self._clip, self._masks, self._moving, strict=True):
            labels = masks.moving(moving, size_of(frame.pixels)).astype(np.uint8)
            yield SegmentationResult(labels=labels, model=model, _head=MOVING, _source=frame, _has_time_axis=False)

    def explained(self) -> tuple[dict[str, np.ndarray], Image.Image]:
        """Return `explained_shares` of the frames that the segmenter was adapted to, and their plot."""
        shares = motion_masks.explained_shares(self._net, self._moves)
        numbers = [self._clip.numbers[position] for position in motion_masks.chosen_frames(len(self._masks))]
        return shares, motion_masks.plot_explained(numbers, shares)


def write_moving_objects(
    net: MotionSegmenter,
    estimator: Estimator,
    clip: Clip,
    out: str | Path,
    options: MovingOptions,
    progress: Progress = no_progress,
) -> Facts:
    """Run a `MotionSegmentation`, and write overlay.mp4, masks/ and explained.png to a folder."""
    folder = Path(out)
    check_places(clip.files, [folder])
    names = clip.names(MOVING.digits)
    shares: list[float] = []

    def measure(result: SegmentationResult) -> SegmentationResult:
        shares.append(float(np.mean(result.labels)))
        return result

    with no_empty_folder(folder / MOVING_MASKS):
        folder.mkdir(exist_ok=True)
        numbered_files(folder / MOVING_MASKS, names, ".png", clip.files)
        segmentation = MotionSegmentation(net, estimator, clip, options, progress)
        results = map(measure, segmentation.predict())
        write_label_video(
            results,
            clip,
            folder / OVERLAY,
            LabelLook(),
            labels_out=folder / MOVING_MASKS,
            names=names,
            progress=progress,
        )
    explained, plot = segmentation.explained()
    save_picture(plot, folder / EXPLAINED_PLOT)
    return {
        "overlay": str(folder / OVERLAY),
        "masks": str(folder / MOVING_MASKS),
        "plot": str(folder / EXPLAINED_PLOT),
        "frames": len(shares),
        "moving_percent": round(100 * float(np.mean(shares)), 1),
        "flow_explained_percent": round(100 * float(np.mean(explained["masks"])), 1),
        "by_one_motion_percent": round(100 * float(np.mean(explained["one motion"])), 1),
        **joined_notes(clip.note),
    }


def _frames_for_flow(clip: Clip, size: tuple[int, int]) -> list[np.ndarray]:
    """Return small frames of the aspect ratio of `size`; those that no flow leads from or to are empty."""
    chosen = motion_masks.chosen_frames(len(clip.numbers))
    needed = {position + gap for position in chosen for gap in (0, *motion_masks.GAPS)}
    small = (round(size[1] * FLOW_SIDE / min(size)), round(size[0] * FLOW_SIDE / min(size)))
    return [_resized(frame.array, small) if position in needed else np.empty(0) for position, frame in enumerate(clip)]


def _resized(frame: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Resize a frame (H, W, 3), uint8 or float32 in [0, 1], to a width and height."""
    if frame.dtype == np.uint8:
        return np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.BICUBIC))
    channels = [Image.fromarray(frame[..., channel]).resize(size, Image.Resampling.BICUBIC) for channel in range(3)]
    return np.stack([np.asarray(channel) for channel in channels], axis=-1).clip(0, 1)
