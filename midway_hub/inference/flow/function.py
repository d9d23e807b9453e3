"""Optical flow by a Midway checkpoint or another estimator."""

import logging
import math
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import dataclass
from functools import cache, partial
from itertools import chain, pairwise, repeat
from typing import Any, Literal

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.memory import TooLargeError
from midway_hub._utils.progress import Progress
from midway_hub._utils.validation import check_integer
from midway_hub.batching import Batcher, HostRows, Marked, Row, check_batch, gather, upload
from midway_hub.batching.workers import map_with_workers, with_workers
from midway_hub.inference.core.collecting import (
    GB,
    MEMORY_SHARE,
    collect_results,
    reported,
    streams,
    total_memory,
    with_model_name,
)
from midway_hub.inference.core.models import (
    Device,
    Dtype,
    Estimator,
    FlowNetwork,
    Model,
    get_estimator,
    is_network,
    model_name,
)
from midway_hub.inference.core.pairs import is_one_pair, open_pairs
from midway_hub.inference.core.sizes import Size, check_size, of_one_clip, short_side
from midway_hub.inference.flow.reliability import unreliable_pairs
from midway_hub.inference.flow.result import FlowResult
from midway_hub.media.arrays import pixels_from_array
from midway_hub.media.bars import cropped, find_bars, uncropped, without_bars
from midway_hub.media.clip import Clip, Frame, Reading, as_pixels, size_of
from midway_hub.media.inputs import open_clip
from midway_hub.models.heads.flow import Tile
from midway_hub.models.layers.flow import occluded
from midway_hub.models.processing import IMAGENET, load_frame
from midway_hub.models.processing.geometry import Placement, from_model, place, to_model
from midway_hub.models.running.flow import FlowEstimator, FlowFrames, check_options
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.models.running.flow_stream import FlowStream
from midway_hub.models.running.pixel_flow import PixelFlow

MIN_HALF_SIDE = 64  # pixels
MAX_DEFAULT_PIXELS = 2**25  # of the network's input, a little more than 8K; more have to be asked for with `size`
BYTES_PER_FRAME_PIXEL = 50  # that a pair takes at its peak on a CPU, with the default model
BYTES_PER_INPUT_PIXEL = 100  # in addition, per pixel of the network's input

FlowSize = Size | Literal["half"]


@dataclass(frozen=True)
class FlowOptions:
    """How flow is estimated; `midway_hub.flow` describes the fields."""

    size: FlowSize = None
    iterations: int | None = None
    bidirectional: bool = False
    tile: Tile = "default"
    overlap: float | None = None
    batch: int | None = None
    uncertainty: bool = False

    def __post_init__(self) -> None:
        check_batch(self.batch)
        if self.size != "half":
            short_side(self.size)
        if self.iterations is not None:
            check_integer("iterations", self.iterations, minimum=1)
            object.__setattr__(self, "iterations", int(self.iterations))

    @property
    def given(self) -> list[str]:
        """The names of the options that are set to something that baselines cannot do."""
        return [name for name in CHECKPOINT_OPTIONS if getattr(self, name) not in (None, "default", "original")]

    def check(self, net: Estimator) -> None:
        """Raise a ValueError if an option does not apply to an estimator, and a MissingHeadError without a head."""
        if is_network(net):
            net.require_head("flow")
            check_options(net.flow_head, tile=self.tile, overlap=self.overlap, updates=self.iterations)
        elif self.uncertainty:
            raise ValueError(f"{net.name} estimates no uncertainty; leave that option out, or use a Midway checkpoint")
        elif self.given:
            names = " or ".join(self.given)
            raise ValueError(f"{net.name} does not support {names}: it uses whole frames of the original size")


DEFAULT_OPTIONS = FlowOptions()
CHECKPOINT_OPTIONS = {"size": "size", "tile": "tile", "overlap": "overlap", "iterations": "updates"}
"""The options that baselines lack, and their names in the flow heads and in the records of folders."""


@dataclass(frozen=True)
class FlowEstimate:
    """The flow from one frame to another.

    Attributes:
        flow: (H, W, 2) float32 in pixels of the frames, x to the right, then y downwards.
        reach: The maximum displacement, in pixels of the frames, that the network finds at this size; None: unknown.
        out_of_reach: Whether the flow fails to explain the frames and is probably wrong, as at a scene cut or where
            the motion is too large.
        backward: (H, W, 2) float32, the flow from the second frame to the first, if it was asked for.
        occluded: (H, W) bool, pixels that are occluded in the second frame; comes with `backward`.
        uncertainty: (H, W) float32 as in `FlowResult`, if it was asked for.
    """

    flow: np.ndarray
    reach: float | None
    out_of_reach: bool
    backward: np.ndarray | None = None
    occluded: np.ndarray | None = None
    uncertainty: np.ndarray | None = None


class FrameAfterGap(Frame):
    """A frame that forms no pair with the one before it."""


@streams(FlowResult)
def flow(
    source: Any,
    target: Any = None,
    *,
    model: Model | FlowPeer = None,
    size: FlowSize = None,
    iterations: int | None = None,
    bidirectional: bool = False,
    uncertainty: bool = False,
    tile: Tile = "default",
    overlap: float | None = None,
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
) -> FlowResult | Iterator[FlowResult]:
    """Estimate the optical flow between two images, or between consecutive frames of a video.

    All top-level functions take their `source`, and the arguments from `batch` on, as they are described here.

    Args:
        source: The first image, a batch of first images, or a clip. An image is a path, a URL, bytes, a file object, a
            PIL image, an array (H, W, 3) or a tensor (3, H, W), uint8 or float in [0, 1]. A clip is a video (path, URL,
            bytes, file object or open reader), a folder of frames, a pattern such as `"frames/*.png"`, a list or
            iterator of images, an array (T, H, W, 3) or a tensor (T, 3, H, W).
        target: The second image; for a batch, a list or stack of as many.
        model: A checkpoint's name or path, a loaded `MidwayNetwork`, or a baseline such as `"dis"`. Default:
            `midway_pico_flow_v3`. A model is loaded once and kept for later calls.
        size: Short side of the network's input in pixels, `"half"` or `"original"`; default: what suits the model,
            which for a DPT head depends on its training size. Results are always in pixels of the input.
        iterations: Refinement iterations; more are slower and more precise. Default: the checkpoint's.
        bidirectional: Also estimate the backward flow and the occlusions.
        uncertainty: Also return how uncertain the flow of each pixel is.
        tile: Process frames in tiles of a (height, width), as for `MidwayNetwork.flow`.
        overlap: Overlap of neighbouring tiles, as a fraction of their size.
        batch: Frames per forward pass. Default: up to 8 on a CPU and 32 on a GPU, fewer large ones, and 1 for an
            iterator with `stream=True`. It is halved if memory runs out, and changes results only by rounding.
        device: Such as `"cpu"` or `"cuda:1"`; default: the fastest available.
        dtype: `"float32"` (the default), `"bfloat16"`, `"float16"`, or `"best"` for the fastest of these on the
            device. `"int8"` quantises the encoder on a CPU, and needs the extra `export`.
        offline: Use cached models only.
        every: Use every k-th frame of a clip.
        sample_fps: Instead of `every`, use the frames that are nearest to so many regular times per second, each at
            most once. Frames that have no times need `frame_rate`.
        frame_rate: Frames per second of a source that has no times: a folder of frames, a TIFF stack, an array, a list
            or an iterator. A video keeps its own times. Without it, such frames are drawn at 24 per second.
        start: Number of the first frame to use, from 0.
        end: Number of the frame before which to stop.
        reader: The video decoder, as for `open_video`.
        stretch: Map the range of values that the frames use to the full scale, for thermal and microscopy footage.
        bgr: Arrays and tensors have OpenCV's channel order.
        skip_broken: Leave out the images of a folder or list that cannot be decoded, with a warning that names each.
        stream: Return an iterator of one result per pair or frame, which needs constant memory.
        progress: Report progress on stderr if the call takes more than a few seconds. Or a function to call after every
            frame with the task's name, the frames that are done, and their total (0: unknown).

    Returns:
        A result whose `flow` is (H, W, 2) for two images, (B, H, W, 2) for a batch, and (T-1, H, W, 2) for a clip.

    Raises:
        MemoryError: The result is too large for memory (use `stream=True`), or the frames are (use `size=`).
        OSError: A file or the model cannot be read or downloaded.
        ValueError: There are fewer than two frames, their sizes differ, or an option is invalid.

    Note:
        Three grey frames look like one colour image, so give them a channel axis. For a tensor, this also holds for one
        and for four frames. A clip with its channels first, (C, T, H, W), is refused. With three frames it cannot be
        recognised.

        torch's threads usually work on separate batches. They share one batch for iterators, above 1080p, on Windows,
        and while forward hooks or torch modes are active. With forward hooks, the default batch is one frame.
        Baselines, and heads that start from the previous flow, always take one pair at a time.

        Without `stream=True`, a result may take at most half of the machine's memory.

        Flow, tracks, masks and classes are computed without any black bars. Nothing moves on a bar, and its pixels get
        the nearest class. Bars stay if they show subtitles or a logo, or if a prompt is on one. Features, embeddings
        and latents are never cropped.

        On a repeating pattern, motion of more than half a period is wrong, and `reliable` does not show that.

    Examples:
        >>> mh.flow("a.png", "b.png").flow.shape
        (480, 640, 2)
    """
    options = FlowOptions(size, iterations, bidirectional, tile, overlap, batch, uncertainty)
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    firsts, sequences = open_pairs(source, target, reading, task="flow", stream=stream)
    net, name = get_estimator(model, device, dtype=dtype, offline=offline)
    options.check(net)

    if target is None:
        pairs: Iterable[FlowResult] = predict(net, next(iter(sequences)), options)
    else:
        pairs = predict_pairs(net, sequences, options)
    results = with_model_name(reported(pairs, firsts, "flow", progress), name)
    if stream:
        return results

    result = collect_results(results, firsts, single=is_one_pair(source, target))
    if isinstance(result.flow, list):
        raise ValueError("the pairs differ in size, so their flow is not one array; pass stream=True")
    if not result.reliable.all() and not callable(progress):  # a caller that reports progress reports this too
        which = "this pair" if len(result) == 1 else f"{(~result.reliable).sum()} of {len(result)} pairs"
        logging.getLogger("midway_hub").warning(
            "The flow of %s is probably wrong (a cut, or very large motion); see result.reliable.", which
        )
    return result


def predict(net: Estimator, frames: Iterable[Frame], options: FlowOptions = DEFAULT_OPTIONS) -> Generator[FlowResult]:
    """Yield the flow of every pair of consecutive frames; the errors are those of `estimate_flow`."""
    options.check(net)
    frames = without_bars(frames, separate=True) if isinstance(frames, Clip) else frames
    batcher = Batcher.for_frames(frames, _device(net), options.batch, [net])
    results = _results(model_name(net), batcher.map_clip(_stages(net, options, batcher), _paired(frames)))
    if isinstance(frames, Clip) and _suits_workers(net, options):
        return with_workers(results, frames, batcher.device, [net])
    return results


def predict_clips(
    net: Estimator, clips: Iterable[Iterable[Frame]], options: FlowOptions = DEFAULT_OPTIONS
) -> Generator[Iterator[FlowResult]]:
    """Do as `predict` for many clips or pairs of files, with batches that span them; see `Batcher.map_clips`."""
    options.check(net)
    name = model_name(net)
    batcher = Batcher(_device(net), options.batch, networks=[net], read_ahead=True)
    stages = _stages(net, options, batcher)
    compute = partial(map_with_workers, stages, batcher.device, [net]) if _suits_workers(net, options) else stages
    with closing(batcher.map_clips(compute, map(_paired, clips))) as estimated:
        for estimates in estimated:
            yield _results(name, estimates)


def predict_pairs(
    net: Estimator, pairs: Iterable[Iterable[Frame]], options: FlowOptions = DEFAULT_OPTIONS
) -> Iterator[FlowResult]:
    """Do as `predict` for pairs of frames that are unrelated, in batches."""
    options.check(net)
    batcher = Batcher(_device(net), options.batch, networks=[net])
    estimated = batcher.map_clips(_stages(net, options, batcher), map(_pair_without_bars, pairs))
    return chain.from_iterable(map(partial(_results, model_name(net)), estimated))


def estimate_flow(
    net: Estimator, frames: Iterable[Any], options: FlowOptions = DEFAULT_OPTIONS
) -> Iterator[FlowEstimate]:
    """Estimate the flow between consecutive frames, at constant memory.

    Unless `options.batch` says otherwise, an iterator gets each estimate before its next frame is read. Heads with a
    warm start begin from the previous pair's flow. Baselines take frames at their original size.

    Args:
        net: A network with a flow head, or another estimator such as `make_peer("dis")`.
        frames: Frames of one size, each anything that `load_frame` takes.
        options: How flow is estimated.

    Returns:
        One estimate per pair, at the frames' original size.

    Raises:
        ValueError: At once, an option does not apply to `net`. While iterating, frames differ in size.
        MissingHeadError: The network has no flow head.
    """
    options.check(net)
    batcher = Batcher.for_frames(frames, _device(net), options.batch, [net])
    estimates = batcher.map_clip(_stages(net, options, batcher), of_one_clip(open_clip(iter(frames), stream=True)))
    return (estimate for _, estimate in estimates if estimate is not None)


def _paired(frames: Iterable[Frame]) -> Iterator[Frame]:
    """Pass on frames of one size. Two neighbours that were cropped differently are paired as they were."""
    previous = None
    for frame in frames:
        whole, bars = uncropped(frame)
        if previous is None:
            size = size_of(whole.pixels)
        check_size(frame.origin.frame, size_of(whole.pixels), size)

        if previous is None or isinstance(frame, FrameAfterGap) or bars == uncropped(previous)[1]:
            yield frame
        else:
            if previous.crop is not None:
                yield FrameAfterGap(**vars(previous.crop.frame))
            yield whole
            if frame.crop is not None:
                yield FrameAfterGap(**vars(frame))
        previous = frame


def _pair_without_bars(pair: Iterable[Frame]) -> Iterator[Frame]:
    frames = [*of_one_clip(pair)]
    bars = find_bars(frame.pixels for frame in frames)
    yield from (cropped(frame, bars) for frame in frames)


def _device(net: Estimator) -> torch.device:
    """Return where an estimator takes its frames."""
    return net.device if is_network(net) else torch.device("cpu")


def _suits_workers(net: Estimator, options: FlowOptions) -> bool:
    return is_network(net) and net.device.type == "cpu" and net.flow_head.pairs_are_independent(options.tile)


def _results(model: str, estimates: Iterable[tuple[Frame, FlowEstimate | None]]) -> Generator[FlowResult]:
    """Turn the estimate that leads to each frame of a clip into the result of the frame before it."""
    for (source, _), (_, estimate) in pairwise(estimates):
        if estimate is None:  # after a gap
            continue
        frame, bars = uncropped(source)
        yield FlowResult(
            flow=bars.pad(estimate.flow),
            reliable=np.array(not estimate.out_of_reach),
            backward=None if estimate.backward is None else bars.pad(estimate.backward),
            occluded=None if estimate.occluded is None else bars.pad(estimate.occluded),
            uncertainty=None if estimate.uncertainty is None else bars.pad(estimate.uncertainty, "edge"),
            max_displacement=estimate.reach,
            model=model,
            _source=frame,
            _has_time_axis=False,
        )


def _stages(
    net: Estimator, options: FlowOptions, batcher: Batcher
) -> Callable[[Iterable[Marked[Frame]]], Iterator[FlowEstimate | None]]:
    """Return the function from frames to the flow that leads to each; it gives None for the first frame of a clip."""
    stages = _NetworkFlow(net, options, batcher) if is_network(net) else partial(_peer_flow, net, options.bidirectional)
    return lambda frames: stages((is_first or isinstance(frame, FrameAfterGap), frame) for is_first, frame in frames)


@dataclass(frozen=True)
class _Prepared:
    """A batch of frames of one size, ready to be paired."""

    frames: FlowFrames
    model_input: FlowInput


class _NetworkFlow:
    """The stages of flow by one of our networks: what frames need alone, and then what pairs need."""

    def __init__(self, net: FlowNetwork, options: FlowOptions, batcher: Batcher) -> None:
        self._batcher = batcher
        self._estimator = FlowEstimator(
            net,
            tile=options.tile,
            overlap=options.overlap,
            updates=options.iterations,
            both=options.bidirectional,
            prefer_nearest=True,
        )
        self._has_uncertainty = options.uncertainty
        self._is_recurrent = not net.flow_head.pairs_are_independent(options.tile)
        self._input_for = cache(partial(_checked_input, net, options))

    def __call__(self, frames: Iterable[Marked[Frame]]) -> Iterator[FlowEstimate | None]:
        rows = self._batcher.map_rows(self._prepare, frames, self._sizes)
        return self._one_by_one(rows) if self._is_recurrent else self._batcher.map_pairs(self._estimate, rows)

    def _sizes(self, frame: Frame) -> list[tuple[int, int]]:
        placement = self._input_for(size_of(frame.pixels)).placement
        return [placement.source, placement.resized]

    # Inference mode must not span a `yield`, or a suspended generator raises when the interpreter exits.
    @torch.inference_mode()
    def _prepare(self, frames: list[Frame]) -> _Prepared:
        images = pixels_from_array(upload([frame.pixels for frame in frames], self._batcher.device), "frames")
        model_input = self._input_for(size_of(images))
        return _Prepared(self._estimator.frames(model_input(images)), model_input)

    @torch.inference_mode()
    def _estimate(self, sources: _Prepared, targets: _Prepared) -> Iterator[FlowEstimate]:
        source, target = (self._estimator.encoded(each.frames) for each in (sources, targets))
        backward = self._estimator.flow(target, source) if self._estimator.both else None
        if self._has_uncertainty:
            flow, uncertainty = self._estimator.flow_and_uncertainty(source, target)
            return _finished(sources, targets, flow, backward, uncertainty)
        return _finished(sources, targets, self._estimator.flow(source, target), backward)

    def _one_by_one(self, rows: Iterable[Marked[Row[_Prepared]]]) -> Iterator[FlowEstimate | None]:
        """Estimate pairs that start from the flow or the windows of the pair before."""
        source = None
        for is_first, row in rows:
            if is_first:
                stream = FlowStream(self._estimator, warm_start=True)
            target = gather([row])
            estimate = None
            with torch.inference_mode():
                output = stream.push(self._estimator.encoded(target.frames))
                if output is not None and source is not None:
                    uncertainty = output.uncertainty if self._has_uncertainty else None
                    (estimate,) = _finished(source, target, output.flow, output.backward, uncertainty)
            source = target
            yield estimate


def _finished(
    sources: _Prepared, targets: _Prepared, flow: Tensor, backward: Tensor | None, uncertainty: Tensor | None = None
) -> Iterator[FlowEstimate]:
    """Judge the flow (B, 2, h, w) of the model input, and bring it to the frames' size and to the host."""
    placement = targets.model_input.placement
    unreliable = unreliable_pairs(sources.frames.pixels, targets.frames.pixels, flow)
    if uncertainty is not None:
        uncertainty = from_model(uncertainty[:, None], placement, size_of(uncertainty), "bilinear", math.nan)[:, 0]
        uncertainty = uncertainty + math.log(placement.source[0] / placement.resized[0])
    backward = None if backward is None else restore_flow(backward, placement)
    return _on_host(restore_flow(flow, placement), targets.model_input.reach, unreliable, backward, uncertainty)


def _peer_flow(peer: FlowPeer, both: bool, frames: Iterable[Marked[Frame]]) -> Iterator[FlowEstimate | None]:
    """Estimate flow pair by pair, which is all that a baseline offers."""
    source = torch.empty(0)
    first = np.empty(0)
    for is_first, frame in frames:
        target = load_frame(frame.pixels).cpu()
        second = as_pixels(target)
        estimate = None
        if not is_first:
            flow = torch.from_numpy(peer(first, second))[None]
            unreliable = unreliable_pairs(source[None], target[None], flow)
            backward = torch.from_numpy(peer(second, first))[None].movedim(1, -1) if both else None
            (estimate,) = _on_host(flow.movedim(1, -1), None, unreliable, backward)
        source = target
        first = second
        yield estimate


def _on_host(
    flow: Tensor, reach: float | None, unreliable: Tensor, backward: Tensor | None, uncertainty: Tensor | None = None
) -> Iterator[FlowEstimate]:
    """Start to copy a batch of estimates to the host, with the occlusions that follow from both flows (B, H, W, 2)."""
    occlusions = None if backward is None else occluded(flow.movedim(-1, 1), backward.movedim(-1, 1))
    optional = [repeat(None) if each is None else HostRows(each) for each in (backward, occlusions, uncertainty)]
    return map(FlowEstimate, HostRows(flow), repeat(reach), map(bool, HostRows(unreliable)), *optional)


# Sizes


class FlowInput:
    """Resizes frames of a (height, width) for a flow head. Padding is left to the network.

    Attributes:
        placement: Of a frame in the model input.
        reach: The maximum displacement in pixels of the frames.
    """

    def __init__(self, net: FlowNetwork, frame: tuple[int, int], size: FlowSize = None, tile: Tile = "default") -> None:
        side = flow_size(net, frame, size, tile)
        self.placement, self._model_size = place(frame, "shortest", (side, side), multiple=1)
        self._normalise = IMAGENET if isinstance(net, PixelFlow) else net.image_processor.normalisation
        self._resample = "bicubic" if isinstance(net, PixelFlow) else net.image_processor.resample
        self.reach = max_displacement(net, tile, side) * min(frame) / side

    def __call__(self, images: Tensor) -> Tensor:
        """Map frames (B, 3, H, W) in [0, 1] to (B, 3, h, w), normalised."""
        return self._normalise(to_model(images, self.placement, self._model_size, self._resample))


def _checked_input(net: FlowNetwork, options: FlowOptions, frame: tuple[int, int]) -> FlowInput:
    """Return the input for frames of a (height, width); a MemoryError refuses those that are too large."""
    model_input = FlowInput(net, frame, options.size, options.tile)
    pixels = math.prod(model_input.placement.resized)
    needed = BYTES_PER_FRAME_PIXEL * math.prod(frame) + BYTES_PER_INPUT_PIXEL * pixels
    problem = f"the flow of frames of {frame[0]}×{frame[1]} pixels needs about {needed / GB:.2g} GB of memory"
    if net.device.type == "cpu" and needed > MEMORY_SHARE * total_memory():
        raise TooLargeError(
            f"{problem}, too much for the {total_memory() / GB:.3g} GB here; pass a smaller size, such as size=1080 "
            "(--size 1080)"
        )
    if options.size is None and pixels > MAX_DEFAULT_PIXELS:
        raise TooLargeError(f"{problem}; pass size=1080 (--size 1080) to reduce them, or size='original' to go ahead")
    return model_input


def restore_flow(flow: Tensor, placement: Placement) -> Tensor:
    """Bring the flow (B, 2, h, w) of a model input back to the frames' original size, (B, H, W, 2) float32."""
    down, across = np.divide(placement.source, placement.resized).tolist()
    x, y = from_model(flow, placement, size_of(flow), "bilinear", math.nan).unbind(1)
    return torch.stack([across * x, down * y], -1)


def flow_size(net: FlowNetwork, frame: tuple[int, int], size: FlowSize = None, tile: Tile = "default") -> int:
    """Return the short side in pixels of the network's input for the flow of frames of a (height, width)."""
    if size is None:
        return net.flow_head.default_short_side(frame, tile)
    if size == "half":
        return min(max(MIN_HALF_SIDE, min(frame) // 2), min(frame))
    return short_side(size) or min(frame)


def max_displacement(net: FlowNetwork, tile: Tile = "default", side: int | None = None) -> float:
    """Return the maximum displacement that the flow head finds, in pixels of an input of this short `side`."""
    return net.flow_head.max_displacement(side, tile)
