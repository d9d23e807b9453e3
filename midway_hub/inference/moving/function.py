"""Masks of the moving objects in a clip: section by section, or by a trained segmenter."""

import math
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from itertools import chain, islice, pairwise
from typing import Any, NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.warnings import warn_user
from midway_hub.batching import Batcher
from midway_hub.batching.workers import map_on_host, with_workers
from midway_hub.hub.weight_files import is_segmenter, segmenter_folder
from midway_hub.inference.core.collecting import collect_results, reported, reporter, streams, with_model_name
from midway_hub.inference.core.file_guards import named_paths
from midway_hub.inference.core.model_cache import warn_caller
from midway_hub.inference.core.models import Device, Dtype, Estimator, Model, get_estimator, is_network, model_for
from midway_hub.inference.core.sizes import Size, check_size, short_side
from midway_hub.inference.flow.function import FlowOptions, predict_pairs
from midway_hub.inference.masks.keyframes import carry_between
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.masks.smoothing import smooth_along_flow
from midway_hub.inference.masks.spacing import keyframe_interval
from midway_hub.inference.moving.options import MotionSegmentation, MovingOptions
from midway_hub.inference.moving.segmenter import SegmenterClip
from midway_hub.media.bars import uncropped, without_bars
from midway_hub.media.clip import Clip, Frame, Reading
from midway_hub.media.edits import first_full_frame
from midway_hub.media.inputs import open_clip
from midway_hub.models.heads.staleness import refuse_stale_head
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.models.running.devices import choose_device
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.tracking.moving.explained_flow import shares_explained_by
from midway_hub.tracking.moving.section import (
    FLOW_SIDE,
    MovingSection,
    NothingMovesError,
    Refinement,
    check_length,
    patch_aligned_size,
)
from midway_hub.tracking.moving.segmenter_masks import load_segmenter
from midway_hub.tracking.objects.refiner import can_refine, refine_moving
from midway_hub.tracking.regions import as_image

ENCODER_SIDE = 238  # default short side in pixels of a network's input
MAX_SECTION = 300  # frames
STREAM_SECTION = 100  # the same for an iterator, whose results are late by so many
MIN_SECTION = 24
SECTION_PIXELS = 10**8  # that the frames of a longer section may have together


@streams(SegmentationResult)
def segment_motion(
    source: Any,
    *,
    model: Model = None,
    size: Size = None,
    keyframes: int | None = None,
    method: str | None = None,
    flow: Model | FlowPeer = None,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    start: int = 0,
    end: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    skip_broken: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> SegmentationResult | Iterator[SegmentationResult]:
    """Segment the moving objects in a video, without a prompt. Further arguments are those of `flow`.

    With a fixed camera, it subtracts the background. Otherwise it learns from optical flow what the moving objects look
    like. With DINOv2-small, a refiner that was trained on labelled images then completes their masks. It reads up to
    300 frames ahead, also with `stream=True`; 100 of an iterator.

    Args:
        source: A clip; a segmenter reads an iterator to its end.
        model: A checkpoint, an encoder or a loaded `MidwayNetwork`; default: as for `segment`. Or the folder of a
            motion segmenter, which is experimental.
        size: Short side of the network's input in pixels, or `"original"`; default: 238, and 128 for a segmenter.
        keyframes: With a moving camera, run the encoder on at least every N-th frame, and carry the masks to the others
            by optical flow; 1 runs it on every frame. Refined masks are always averaged over nearby keyframes.
            Default: about every fourth frame of the video.
        method: `"background"` subtraction for a fixed camera, or `"features"`; default: chosen for every section.
        flow: The flow estimator, as `model` of `flow`; default: the fast flow head that goes with `model`.

    Returns:
        A result whose `labels` (T, H, W) are 1 for the class `moving`, and 0 for the background.

    Raises:
        NothingMovesError: The video has one frame, or a few identical ones. It is a ValueError; and as `flow`.

    Note:
        `"background"` subtracts the median frame, and suits a fixed or shaking camera. Dark shadows count as moving,
        and so do objects that stop briefly. It misses parts that have the colour of the background, and small or slow
        plain subjects in front of much texture. A subject that covers one place for half of the clip is missed there.

        `"features"` suits a moving camera, and subjects that stay in place. It misses thin lines, and can include spray
        and still look-alikes. With a camera on a robot's gripper, it marks the table in front of it.

        When the camera drives or walks, only flow that no still scene could have is marked. An oncoming car, a distant
        one or a small pedestrian can then look still. A parked car can be marked if it is very near, or if it resembles
        a moving one.

        The command also plots how much of the flow the masks explain, compared with one motion for the whole frame.
        Under parallax, even correct masks explain little more.

    Examples:
        >>> mh.segment_motion("clip.mp4").mask("moving").shape
        (250, 272, 640)
    """
    options = MovingOptions(size, keyframes, method, batch)
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    clip = open_clip(source, reading, stream=stream and not uses_segmenter(model))
    net, name = get_motion_model(model, options, device, dtype=dtype, offline=offline)
    estimator, _ = get_estimator(flow, device, offline=offline, default=auxiliary_of(net).flow_model)
    with reporter(progress) as report:
        if isinstance(net, MidwayNetwork):
            picture = without_bars(clip, ahead=0 if clip.count else _section_length(clip.size, STREAM_SECTION))
            fitted: MotionSegmentation = SectionSegmentation(net, estimator, picture, options, report)
        else:
            fitted = SegmenterClip(net, estimator, clip, options, report)
    moving = reported(fitted.predict(), clip, "segment_motion", progress)
    results = with_model_name(moving, name, _other_inputs=named_paths(source))
    return results if stream else collect_results(results, clip)


def uses_segmenter(model: Model) -> bool:
    """Return whether `model` names a motion segmenter."""
    return isinstance(model, str | os.PathLike) and is_segmenter(segmenter_folder(os.fspath(model)))


def get_motion_model(
    model: Model | MotionSegmenter,
    options: MovingOptions,
    device: Device = None,
    *,
    dtype: Dtype = None,
    offline: bool = False,
    warn: Callable[[str], None] = warn_caller,
) -> tuple[MidwayNetwork | MotionSegmenter, str]:
    """Do as `get_model`, but return a segmenter if `model` names one.

    Raises:
        ValueError: The options or the dtype do not apply to a segmenter.
    """
    if isinstance(model, MotionSegmenter):
        return model, "built in memory"
    if not uses_segmenter(model):
        return model_for(model, device=device, dtype=dtype, offline=offline, warn=warn)
    if options.method is not None:
        raise ValueError(f"method={options.method!r} does not apply to a segmenter; leave it out")
    if options.keyframes not in (None, 1):
        raise ValueError(f"keyframes={options.keyframes} does not apply to a segmenter, which sees every frame")
    if dtype not in (None, "float32", torch.float32):
        raise ValueError(f"a segmenter runs in float32, got dtype={dtype!r}; leave it out")
    name = str(model)
    return load_segmenter(name).to(choose_device(device)), name


class _ReadSection(NamedTuple):
    frames: Iterable[Frame]
    section: MovingSection
    context: int  # earlier frames with which the section begins


def _section_length(frame_size: tuple[int, int], longest: int) -> int:
    return max(MIN_SECTION, min(longest, SECTION_PIXELS // math.prod(frame_size)))


def _divide(start: int, end: int, length: int) -> Iterator[tuple[int, int]]:
    """Divide a range of frames into equal parts of at most `length`, and yield their starts and ends."""
    return pairwise(np.linspace(start, end, math.ceil((end - start) / length) + 1, dtype=int).tolist())


class SectionSegmentation(MotionSegmentation):
    """A clip as one `MovingSection` after the other, at constant memory.

    Args:
        progress: Called for the steps `flow` and `learning`.

    Raises:
        NothingMovesError: The clip has one frame, or is short and all its frames are the same.
    """

    def __init__(
        self,
        net: MidwayNetwork,
        estimator: Estimator,
        clip: Clip,
        options: MovingOptions,
        progress: Progress = no_progress,
    ) -> None:
        if options.method != "background":  # the only method that runs no head
            refuse_stale_head(net, "segmentation")
        self._estimator = estimator
        self._clip = clip
        self._size = clip.size
        self._net = net
        self._method = options.method
        self._flow_options = FlowOptions(batch=options.batch)
        side = short_side(options.size, default=ENCODER_SIDE) or min(self._size)
        self._reduced_size = patch_aligned_size(self._size, min(max(side, FLOW_SIDE), *self._size), 1)
        input_size = patch_aligned_size(self._size, side, net.config.patch_size)
        batcher = Batcher(net.device, options.batch)
        refinement = Refinement(
            complete=partial(refine_moving, net, batcher),
            smooth=partial(smooth_along_flow, batcher, auxiliary=auxiliary_of(net)),
        )
        encoder_batch = 1 if net.device.type == "cpu" else options.batch  # a CPU's workers take a frame each
        self._new_section = partial(
            MovingSection,
            net=net,
            input_size=input_size,
            batcher=Batcher(net.device, encoder_batch, networks=[net]),
            estimate_flows=self._flows,
            interval=keyframe_interval(net, options.keyframes, every=clip.every, sample_fps=clip.sample_fps),
            carry=partial(carry_between, batcher, auxiliary=auxiliary_of(net)),
            progress=progress,
            refinement=refinement if can_refine(net) else None,
        )
        self._explained: dict[int, dict[str, float]] = {}

        self._sections = self._stream_sections() if clip.count is None else self._clip_sections(clip.count)
        self._current = next(self._sections, None)  # now, so that a clip without motion is refused at once

    def probabilities(self) -> Iterator[tuple[Frame, np.ndarray]]:
        if not is_network(self._estimator):  # a baseline may not be safe to call from several threads
            return self._masks()
        return with_workers(self._masks(), self._clip, self._net.device, [self._net, self._estimator])

    def _masks(self) -> Iterator[tuple[Frame, np.ndarray]]:
        has_warned = False
        while self._current is not None:
            frames, section, context = self._current
            for frame, (position, soft) in zip(frames, islice(enumerate(section.masks()), context, None), strict=True):
                if position in section.cues and self._clip.count is not None:
                    flows = section.cues[position].flows
                    moving = F.interpolate(soft, flows.shape[2:], mode="bilinear")[0] > 0.5
                    sides = torch.cat([moving, ~moving]).float()
                    shares = shares_explained_by([(flows, sides)])
                    self._explained[frame.origin.frame] = {name: float(each[0]) for name, each in shares.items()}
                whole, bars = uncropped(frame)
                yield whole, bars.pad(F.interpolate(soft, self._size, mode="bilinear")[0, 0].detach().float().numpy())
            if section.is_doubtful and not has_warned:
                has_warned = True
                warn_user(
                    "The camera travels, and its parallax cannot be told from motion everywhere. Things that move "
                    "along its path may be missing from the masks, and near still ones may be marked."
                )
            del frames, section, self._current  # before the next one is read
            self._current = next(self._sections, None)

    def explained(self, number: int) -> Mapping[str, float] | None:
        return self._explained.pop(number, None)

    def _clip_sections(self, count: int) -> Iterator[_ReadSection]:
        """Divide a clip into sections of one length, after any blank opening. Its frames are read again for masks."""
        check_length(count)
        length = _section_length(self._reduced_size, MAX_SECTION)
        opening = self._clip.numbers.index(first_full_frame(self._clip))
        opening = opening if count - opening > 1 else 0
        for start, end in chain(_divide(0, opening, length), _divide(opening, count, length)):
            part = self._clip.part(slice(start, end))
            images = [*self._reduced(part)]
            if len(images) == count and all(torch.equal(images[0], image) for image in images):
                raise NothingMovesError(f"nothing moves in the video: its {count} frames are the same")
            method = None if end <= opening else self._method  # a fade has no fixed background
            yield _ReadSection(part, self._new_section(images, method=method), context=0)
            del images

    def _stream_sections(self) -> Iterator[_ReadSection]:
        """Divide an iterator, whose frames wait for their masks. Its last section is filled up with earlier frames."""
        length = _section_length(self._size, STREAM_SECTION)
        stream = iter(self._clip)
        recent: deque[Tensor] = deque(maxlen=length)
        while frames := list(islice(stream, length)):
            recent.extend(self._reduced(frames))
            check_length(len(recent))
            yield _ReadSection(frames, self._new_section([*recent], method=self._method), len(recent) - len(frames))
            del frames

    def _reduced(self, frames: Iterable[Frame]) -> Iterator[Tensor]:
        def read(frame: Frame) -> Tensor:  # in the calling thread, since it may decode, or copy from the device
            image = as_image(frame.pixels)
            check_size(frame.origin.frame, image.shape[1:], self._size)
            return image

        def reduce(image: Tensor) -> Tensor:
            return F.interpolate(image[None], self._reduced_size, mode="bilinear", antialias=True)[0]

        return map_on_host(reduce, map(read, frames), self._net.device)

    def _flows(self, pairs: Iterable[tuple[Tensor, Tensor]]) -> Iterator[Tensor]:
        for estimate in predict_pairs(self._estimator, map(open_clip, pairs), self._flow_options):
            if not np.isfinite(estimate.flow).any():
                raise NothingMovesError("the estimated flow is NaN everywhere; choose another one with --flow")
            yield torch.from_numpy(estimate.flow).movedim(-1, 0)
