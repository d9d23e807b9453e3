"""Masks of the moving objects in a clip: by regression from a network's features, or by a trained segmenter."""

import os
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
import torch
from PIL import Image

from midway_hub import motion_masks
from midway_hub._progress import Progress, no_progress
from midway_hub.inference.flow import estimate_flow
from midway_hub.inference.loading import Device, Estimator, Model, get_model
from midway_hub.inference.results import SegmentationResult
from midway_hub.inference.sizes import Size, of_one_clip, short_side
from midway_hub.inference.writers import OVERLAY, Facts, joined_notes, numbered_files, write_label_video
from midway_hub.media.clip import Clip, Frame, size_of
from midway_hub.media.files import no_empty_folder
from midway_hub.media.outputs import check_places, save_picture
from midway_hub.models.cache import warn_caller
from midway_hub.models.devices import choose_device
from midway_hub.models.motion_segmenter import MotionSegmenter, is_segmenter
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.moving_objects import Appearance, MovingObjectModel, motion_saliency
from midway_hub.visualization.labels import MOVING, LabelLook

ENCODER_SIDE = 238  # default short side in pixels of a network's input
FLOW_SIDE = 240  # short side in pixels at which the flow for the regression is estimated
SEGMENTER_FLOW_SIDE = 160  # the same for a segmenter, whose masks are coarser
NEIGHBOURS = (-1, 1)  # frames to which the flow for the regression leads
ADAPTATION_LR = 2e-3  # suits the bundled motion segmenter
MOVING_MASKS = "masks"
EXPLAINED_PLOT = "explained.png"


@dataclass(frozen=True)
class MovingOptions:
    """How moving objects are segmented; `midway_hub.segment_motion` describes the fields."""

    steps: int | None = None
    lr: float | None = None
    seed: int = 0
    size: Size = None


def get_motion_model(
    model: Model,
    options: MovingOptions,
    device: Device = None,
    *,
    offline: bool = False,
    warn: Callable[[str], None] = warn_caller,
) -> tuple[MidwayNetwork | MotionSegmenter, str]:
    """Do as `get_model`, but return a segmenter if `model` is one, or if the options ask for training.

    Raises:
        ValueError: They ask to train a loaded network.
    """
    trains = options.steps is not None or options.lr is not None
    if trains and isinstance(model, MidwayNetwork):
        raise ValueError("steps and lr train a segmenter on a checkpoint; pass its name or path, not a loaded network")
    name = os.fspath(model) if isinstance(model, str | os.PathLike) else None
    if not trains and (name is None or not is_segmenter(motion_masks.segmenter_folder(name))):
        return get_model(model, device, offline=offline, warn=warn)
    name = name or motion_masks.BUNDLED
    return motion_masks.load_segmenter(name).to(choose_device(device)), name


class MotionSegmentation(ABC):
    """A model of what moves in one clip."""

    _clip: Clip

    @abstractmethod
    def mask(self, position: int, frame: Frame) -> np.ndarray:
        """Return the moving pixels (H, W) bool of the frame at a position."""

    @abstractmethod
    def explained(self) -> dict[str, np.ndarray]:
        """Return `explained_shares` of the `chosen_frames`."""

    def predict(self, model: str = "") -> Iterator[SegmentationResult]:
        """Yield the moving pixels of every frame; `model` is the name that the results get."""
        for position, frame in enumerate(self._clip):
            labels = self.mask(position, frame).astype(np.uint8)
            yield SegmentationResult(labels=labels, model=model, _head=MOVING, _source=frame, _has_time_axis=False)


def fit_segmentation(
    net: MidwayNetwork | MotionSegmenter,
    estimator: Estimator,
    clip: Clip,
    options: MovingOptions,
    progress: Progress = no_progress,
) -> MotionSegmentation:
    """Learn what moves in a clip from the flow of up to 24 of its frames.

    Args:
        net: A network or a segmenter, which is not changed.
        estimator: Estimates the flow.
        clip: Frames that can be read several times.
        options: The input size, and how a segmenter is adapted.
        progress: Called for the steps `flow` and `learning`; with a segmenter also for `masks`.

    Raises:
        NothingMovesError: The clip has one frame, nothing moves in it, or no flow is known.
    """
    if isinstance(net, MotionSegmenter):
        return AdaptedSegmentation(net, estimator, clip, options, progress)
    return RegressedSegmentation(net, estimator, clip, options, progress)


class RegressedSegmentation(MotionSegmentation):
    """A `MovingObjectModel` of a clip, at constant memory; see `fit_segmentation`."""

    def __init__(
        self,
        net: MidwayNetwork,
        estimator: Estimator,
        clip: Clip,
        options: MovingOptions,
        progress: Progress = no_progress,
    ) -> None:
        self._net = net
        self._clip = clip
        count = len(clip.numbers)
        motion_masks.check_length(count)
        side = short_side(options.size, default=ENCODER_SIDE) or min(clip.size)
        self._size = motion_masks.seen_size(clip.size, side, net.config.patch_size)
        chosen = motion_masks.chosen_frames(count)

        # Estimate the flow from a few frames to their neighbours
        flow = _SampledFlow(estimator, clip, clip.size, min(FLOW_SIDE, *clip.size), NEIGHBOURS)
        self._flows = []
        for position in chosen:
            targets = [position + gap for gap in NEIGHBOURS if 0 <= position + gap < count]
            self._flows.append(torch.from_numpy(np.stack([flow(position, target) for target in targets])))
            progress("flow", len(self._flows), len(chosen))
        motion_masks.check_motion(torch.cat(self._flows))

        # Fit the model to them
        self._appearances: dict[int, Appearance] = {}
        for position in chosen:
            self._appearances[position] = self._encode(clip.frame(position))
            progress("learning", len(self._appearances), len(chosen))
        self._model = MovingObjectModel.fit([*self._appearances.values()], [*map(motion_saliency, self._flows)])

    def mask(self, position: int, frame: Frame) -> np.ndarray:
        return self._model.mask(self._appearances.get(position) or self._encode(frame), self._clip.size).numpy()

    def explained(self) -> dict[str, np.ndarray]:
        size = (self._flows[0].shape[2], self._flows[0].shape[3])
        moving = (self._model.mask(frame, size) for frame in self._appearances.values())
        masks = (torch.stack([mask, ~mask]).float() for mask in moving)
        return motion_masks.shares_explained_by(zip(self._flows, masks, strict=True))

    def _encode(self, frame: Frame) -> Appearance:
        return Appearance.of(self._net, motion_masks.seen_frames(self._net, [frame.array], self._size))


class AdaptedSegmentation(MotionSegmentation):
    """A segmenter that is adapted to a clip. Which masks move is decided over all frames, so it reads them all."""

    def __init__(
        self, net: MotionSegmenter, estimator: Estimator, clip: Clip, options: MovingOptions, progress: Progress
    ) -> None:
        self._clip = clip
        side = short_side(options.size, default=motion_masks.SHORT_SIDE) or min(clip.size)
        size = motion_masks.seen_size(clip.size, side, net.patch_size)

        # Adapt the segmenter to the flow of a few frames
        flow = _SampledFlow(estimator, clip, size, SEGMENTER_FLOW_SIDE, motion_masks.GAPS)
        self._moves = motion_masks.Moves.gathered(net, flow.frames, flow, size, progress=partial(progress, "flow"))
        self._net = motion_masks.adapted(
            net,
            self._moves,
            steps=motion_masks.STEPS if options.steps is None else options.steps,
            lr=ADAPTATION_LR if options.lr is None else options.lr,
            seed=options.seed,
            progress=partial(progress, "learning"),
        )

        # Segment all frames, and merge their masks into what moves and what does not
        self._masks: list[motion_masks.Marked] = []
        for frame in clip:
            self._masks.append(motion_masks.mark(self._net, frame.array, size))
            progress("masks", len(self._masks), len(clip.numbers))
        self._moving = motion_masks.moving_sides(self._masks, motion_masks.sides_of(self._net, self._moves))

    def mask(self, position: int, frame: Frame) -> np.ndarray:
        return self._masks[position].moving(self._moving[position], size_of(frame.pixels))

    def explained(self) -> dict[str, np.ndarray]:
        return motion_masks.explained_shares(self._net, self._moves)


def write_moving_objects(
    net: MidwayNetwork | MotionSegmenter,
    estimator: Estimator,
    clip: Clip,
    out: str | Path,
    options: MovingOptions,
    progress: Progress = no_progress,
) -> Facts:
    """Segment the moving objects of a clip, and write overlay.mp4, masks/ and explained.png to a folder."""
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
        segmentation = fit_segmentation(net, estimator, clip, options, progress)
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
    explained = segmentation.explained()
    numbers = [clip.numbers[position] for position in motion_masks.chosen_frames(len(shares))]
    save_picture(motion_masks.plot_explained(numbers, explained), folder / EXPLAINED_PLOT)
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


class _SampledFlow:
    """A `FlowBetween` the `chosen_frames` of a clip and those at some `gaps` from them.

    Attributes:
        frames: Resized to a short `side` and the aspect ratio of `size`; those that are not needed are empty.
    """

    def __init__(self, estimator: Estimator, clip: Clip, size: tuple[int, int], side: int, gaps: Sequence[int]) -> None:
        self._estimator = estimator
        needed = {position + gap for position in motion_masks.chosen_frames(len(clip.numbers)) for gap in (0, *gaps)}
        small = (round(size[1] * side / min(size)), round(size[0] * side / min(size)))
        self.frames = [
            _resized(frame.array, small) if position in needed else np.empty(0)
            for position, frame in enumerate(of_one_clip(clip))
        ]

    def __call__(self, source: int, target: int) -> np.ndarray:
        (estimate,) = estimate_flow(self._estimator, [self.frames[source], self.frames[target]])
        return np.moveaxis(estimate.flow, -1, 0)


def _resized(frame: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Resize a frame (H, W, 3), uint8 or float32 in [0, 1], to a width and height."""
    if frame.dtype == np.uint8:
        return np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.BICUBIC))
    channels = [Image.fromarray(frame[..., channel]).resize(size, Image.Resampling.BICUBIC) for channel in range(3)]
    return np.stack([np.asarray(channel) for channel in channels], axis=-1).clip(0, 1)
