"""`midway_hub.embed`, `motion` and `features`."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import starmap
from numbers import Integral
from typing import Any

import numpy as np

from midway_hub._utils.progress import Progress
from midway_hub.batching import Batcher, Pairing
from midway_hub.inference.core.array_result import ArrayResult, LatentLayout
from midway_hub.inference.core.collecting import MemoryBudget, collect_results, collect_rows, reported, streams
from midway_hub.inference.core.file_guards import named_paths
from midway_hub.inference.core.models import Device, Dtype, Model, model_for
from midway_hub.inference.core.pairs import first_frames, is_one_pair, open_pairs
from midway_hub.inference.core.sizes import FeatureSize, Size, feature_size, of_one_clip
from midway_hub.inference.features.result import FeatureResult, with_first_colours
from midway_hub.inference.features.stages import (
    FeatureOptions,
    FrameRows,
    by_source,
    feature_processor,
    features_of_clips,
    features_of_frames,
    motion_of_frames,
)
from midway_hub.inference.features.video_folders import JoinedClips, is_video_folder, open_videos
from midway_hub.media.clip import Clip, Frame, Reading, size_of
from midway_hub.media.image_clips import SingleImage
from midway_hub.media.inputs import open_clip
from midway_hub.models.layers.recording import has_hooks
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.geometry import place
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.provenance import FeatureOrigin
from midway_hub.models.rules import normalise_layers


@streams(ArrayResult)
def embed(
    source: Any,
    *,
    model: Model = None,
    size: Size = None,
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
) -> ArrayResult | Iterator[ArrayResult]:
    """Compute one embedding per image or frame: the encoder's CLS token. Further arguments are those of `flow`.

    Args:
        source: An image, several images or a clip, as for `segment`.
        model: A checkpoint, an encoder such as `"dinov2_base"`, or a loaded `MidwayNetwork`; default: as for `segment`.
        size: Short side of the network's input in pixels, or `"original"`; default: 224.

    Returns:
        (T, D) float32, or (D,) for one image; not normalised to unit length. The array has `origins` and `save`.

    Examples:
        >>> mh.embed("clip.mp4").shape
        (250, 384)
    """
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    clip = open_clip(source, reading, stream=True, collection=True)  # no frame is kept
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    batcher = _batcher(net, batch, clip, stream)
    compute = partial(features_of_frames, net, feature_processor(net, size), FeatureOptions(), batcher)
    embeddings = (_row(frame, rows, "the embedding", name) for frame, rows in batcher.map_clip(compute, clip))
    rows = reported(embeddings, clip, "embed", progress)
    if stream:
        return rows
    result = collect_rows(rows, clip, single=isinstance(clip, SingleImage))
    result._inputs = named_paths(source)
    return result


@streams(ArrayResult)
def motion(
    source: Any,
    target: Any = None,
    *,
    model: Model = None,
    size: FeatureSize = None,
    gap: int | None = None,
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
) -> ArrayResult | Iterator[ArrayResult]:
    """Infer the motion latents of the finest level between two images, or between consecutive frames of a video.

    Further arguments are those of `flow`.

    Args:
        source: The first image, a batch of first images, a clip, or a folder of videos.
        target: The second image; for a batch, a list or stack of as many.
        model: A checkpoint with dynamics, or a loaded `MidwayNetwork`; default: as for `segment`.
        size: Short side of the network's input in pixels, or `"original"`; default: 224. With `(height, width)`, each
            frame is resized until it covers that size in whole patches, and its centre is cropped.
        gap: Frames from the first of a pair to its second, while `every` selects the first ones; default: `every`.
            With `sample_fps`, it counts the sampled frames.

    Returns:
        (T-1, M, D) float32 for M motion tokens of width D, or (M, D) for two images.
        The array has `origins`, `plot` and `save`. The pairs of a folder follow each other, video by video.

    Raises:
        ValueError: The model has no dynamics; and as `flow`.

    Examples:
        >>> mh.motion("clip.mp4").shape
        (249, 256, 4)
    """
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    pairing, reading = Pairing.of(reading, gap)
    if target is not None and gap is not None:
        raise ValueError(f"gap={gap!r} applies to clips, but pairs were given; leave it out")
    if target is None and is_video_folder(source):
        videos = open_videos(source, reading)
        firsts = _joined([first_frames(video, "motion", pairing) for video in videos])
        sequences: Iterable[Iterable[Frame]] = map(pairing.read, videos)
    else:  # as a stream, so that no frame is kept
        firsts, sequences = open_pairs(source, target, reading, task="motion", stream=True, pairing=pairing)
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    batcher = _batcher(net, batch, firsts, stream)
    processor = feature_processor(net, size)

    def latents_of(frame: Frame, rows: FrameRows) -> ArrayResult:
        layout = _latent_layout(net, processor, frame, stretch, rows.end if target is None else None)
        return _row(frame, rows.latents, "the motion", name, layout)

    compute = partial(motion_of_frames, net, processor, batcher, pairing=pairing)
    latents = (
        latents_of(frame, rows)
        for results in batcher.map_clips(compute, map(of_one_clip, sequences))
        for frame, rows in by_source(results, pairing)
        if rows.latents is not None
    )
    rows = reported(latents, firsts, "motion", progress)
    return rows if stream else collect_rows(rows, firsts, single=is_one_pair(source, target))


@streams(FeatureResult)
def features(
    source: Any,
    *,
    model: Model = None,
    size: FeatureSize = None,
    layer: int = -1,
    layers: int | Sequence[int] = (),
    motion: bool = False,
    gap: int | None = None,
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
) -> FeatureResult | Iterator[FeatureResult]:
    """Compute the encoder's features of every patch of an image or a frame. Further arguments are those of `flow`.

    Args:
        source: An image, several images or a clip, as for `segment`; or a folder of videos.
        model: A checkpoint, an encoder such as `"dinov2_base"`, or a loaded `MidwayNetwork`; default: as for `segment`.
        size: Short side of the network's input in pixels, or `"original"`; default: 224. Both sides are then resized to
            whole patches. With `(height, width)`, each frame is resized until it covers that size in whole patches, and
            its centre is cropped.
        layer: The encoder block of `features`, from 0; negatives count from the last.
        layers: Also return these blocks, as the command's `--layers` does.
        motion: Also return the `latents` of `midway_hub.motion`, from the same pass of the encoder.
        gap: With `motion`, as for `midway_hub.motion`.

    Returns:
        A result whose `features` are (D, h, w) for an image and (T, D, h, w) for a clip. The frames of a
        folder follow each other, video by video, and `origins` has their files.

    Raises:
        ValueError: There is no such layer; and as `flow`.

    Note:
        The last frames of a video start no pair, so there can be fewer latents than frames. `latents.origins` has the
        first frame of each pair. If the clip is too short for any pair, `latents` is None.

    Examples:
        >>> mh.features("street.jpg").features.shape
        (384, 16, 38)
    """
    if not isinstance(layer, Integral):
        raise ValueError(f"layer must be one block index, such as 8 or -1, got {layer!r}; layers= takes several")
    blocks = np.atleast_1d(layers).tolist()
    if not all(isinstance(block, int) for block in blocks):
        raise ValueError(f"layers must be block indices, such as [2, 5, 8], got {layers!r}")
    if gap is not None and not motion:
        raise ValueError(f"gap={gap!r} applies to motion latents; add motion=True")
    feature_size(size)  # refuses a wrong size before the model is loaded
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    pairing, reading = Pairing.of(reading, gap)
    if is_video_folder(source):
        clips = open_videos(source, reading)
    else:
        clips = [open_clip(source, reading, stream=stream, collection=not motion)]
    if motion and isinstance(clips[0], SingleImage):
        raise ValueError("motion=True needs a clip of at least two frames, got one image")
    firsts = _joined([pairing.sources(each) for each in clips]) if motion else None
    clip = _joined([pairing.selected(each) for each in clips])
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    processor = feature_processor(net, size)

    origin = FeatureOrigin.for_saving(net, "teacher", normalise_layers([layer, *blocks], net.config.depth))

    def result_of(frame: Frame, rows: FrameRows) -> FeatureResult:
        layout = None if rows.latents is None else _latent_layout(net, processor, frame, stretch, rows.end)
        further = [rows.features[f"layer_{block}"] for block in blocks]
        return FeatureResult(
            layers=np.concatenate(further) if further else None,
            features=np.asarray(_row(frame, rows.features, "the feature map", name)),
            latents=None if rows.latents is None else _row(frame, rows.latents, "the motion", name, layout),
            model=name,
            _patch_size=processor.multiple,
            _fit=(processor.fit, processor.target),
            _origin=origin,
            _source=frame,
            _has_time_axis=False,
        )

    options = FeatureOptions(keep=(), layers=tuple(dict.fromkeys([layer, *blocks])))
    batcher = Batcher.for_frames(clip, net.device, batch, overlap=not has_hooks([net]))
    frames = features_of_clips(net, processor, options, batcher, clips, pairing if motion else None)
    results = reported(starmap(result_of, frames), clip, "features", progress)
    if stream:
        return with_first_colours(results)
    if firsts is None:
        return collect_results(results, clip, single=isinstance(clip, SingleImage))
    return _collected_with_latents(results, clip, firsts)


def _joined(clips: list[Clip]) -> Clip:
    return clips[0] if len(clips) == 1 else JoinedClips(clips)


def _latent_layout(
    net: MidwayNetwork, processor: MidwayImageProcessor, frame: Frame, stretch: bool, end: int | None
) -> LatentLayout:
    side = processor.size if isinstance(processor.size, int) else min(processor.size or size_of(frame.pixels))
    patch_share = net.patch_size / side if net.config.has_warp_dynamics else None
    _, (height, width) = place(size_of(frame.pixels), processor.fit, processor.target, processor.multiple)
    grid = (height // net.patch_size, width // net.patch_size)
    ends = None if end is None else (end,)
    return LatentLayout(net.config.levels[-1], patch_share, stretch, grid, ends, is_cropped=processor.fit == "crop")


def _collected_with_latents(results: Iterable[FeatureResult], clip: Clip, firsts: Clip) -> FeatureResult:
    """Do as `collect_results` for features with latents, which only the frames `firsts` have."""
    latents: list[ArrayResult | None] = []
    budget = MemoryBudget()

    def noting_latents() -> Iterator[FeatureResult]:
        for result in results:
            latents.append(result.latents)
            if result.latents is not None:  # stacking copies them
                budget.reserve("latents", 2 * result.latents.nbytes * (firsts.count or len(latents)))
            yield result

    collected = collect_results(noting_latents(), clip, budget=budget)
    if all(row is None for row in latents):
        return collected
    stacked = collect_rows((row for row in latents if row is not None), firsts, single=False)
    return replace(collected, latents=stacked, _has_latents=np.array([row is not None for row in latents]))


def _batcher(net: MidwayNetwork, batch: int | None, clip: Clip, stream: bool) -> Batcher:
    """Return the batcher of a task that keeps no frames. Without `stream`, nobody waits for an iterator's results."""
    if stream or clip.count:
        return Batcher.for_frames(clip, net.device, batch, overlap=not has_hooks([net]))
    return Batcher(net.device, batch)


def _row(
    frame: Frame, arrays: Mapping[str, np.ndarray] | None, what: str, model: str, layout: LatentLayout | None = None
) -> ArrayResult:
    """Return the one row of the main array; a ValueError that calls it `what` refuses NaN and infinity."""
    assert arrays is not None
    (row,) = next(iter(arrays.values()))
    need_finite(row, what)
    return ArrayResult.of(row.copy(), [frame.origin], model, layout)  # a view may keep all tokens in memory
