"""Semantic segmentation of images and clips."""

from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Literal

from midway_hub._utils.progress import Progress
from midway_hub.inference.drawing.labels import MOVING, Classes, LabelStyle
from midway_hub.inference.inputs import open_source
from midway_hub.inference.keyframes import Segmenter, clip_keyframes
from midway_hub.inference.labels import Labelling, SegmentOptions
from midway_hub.inference.loading import model_name
from midway_hub.inference.mask_outputs import NO_OUTPUTS, MaskOutputs
from midway_hub.inference.results import SegmentationResult
from midway_hub.inference.soft_masks import uncertainty_of
from midway_hub.inference.writers import Facts, write_label_image, write_label_video
from midway_hub.media.bars import CroppedImages, uncropped, without_bars
from midway_hub.media.clip import Clip, Frame, Reading
from midway_hub.media.sources import Source
from midway_hub.models.batching import Batcher
from midway_hub.models.batching.workers import map_with_workers, with_workers
from midway_hub.models.heads.class_sets import OTHER, ClassSet, ListedClasses
from midway_hub.models.network import MidwayNetwork


def predict(net: MidwayNetwork, clip: Clip, options: SegmentOptions) -> Iterator[SegmentationResult]:
    """Yield the segmentation of every frame; the errors are those of `segment_frames`."""
    options = replace(options, keyframes=clip_keyframes(net, clip, options.keyframes))
    clip = picture_to_segment(net, clip, options)
    batcher = Batcher.for_frames(clip, net.device, options.batch, [net])
    segmenter = Segmenter(net, options, batcher)
    labellings = batcher.map_clip(segmenter, segmenter.checked(clip))
    return _results(segmenter.classes, model_name(net), with_workers(labellings, clip, net.device, [net]))


def picture_to_segment(net: MidwayNetwork, clip: Clip, options: SegmentOptions) -> Clip:
    """Crop the bars of a clip. A head for moving objects has learned without them, and needs that of one image too."""
    is_moving = net.has_segmentation_head and net.segmentation_head.config.classes == MOVING.classes
    separate = options.keyframes == 1
    return CroppedImages(clip) if is_moving and separate else without_bars(clip, separate=separate)


def predict_clips(
    net: MidwayNetwork, clips: Iterable[Iterable[Frame]], options: SegmentOptions
) -> Generator[Iterator[SegmentationResult]]:
    """Do as `segment_frames` for many clips or images, with batches that span them; see `Batcher.map_clips`."""
    batcher = Batcher(net.device, options.batch, networks=[net], read_ahead=True)
    segmenter = Segmenter(net, options, batcher)
    name = model_name(net)
    compute = partial(map_with_workers, segmenter, net.device, [net])
    with closing(batcher.map_clips(compute, map(segmenter.checked, clips))) as segmented:
        for labellings in segmented:
            yield _results(segmenter.classes, name, labellings)


def _results(
    class_set: ClassSet, name: str, labellings: Iterable[tuple[Frame, Labelling]]
) -> Iterator[SegmentationResult]:
    other = class_set.names.index(OTHER) if isinstance(class_set, ListedClasses) else None
    classes = Classes(class_set.names, class_set.palette, other=other, is_semantic=True)
    padding: Literal["constant", "edge"] = "constant" if class_set.names == MOVING.classes else "edge"
    for picture, (labels, confidence) in labellings:
        frame, bars = uncropped(picture)
        yield SegmentationResult(
            labels=bars.pad(labels, padding),  # nothing moves on a bar, and no class stands for one
            confidence=None if confidence is None else bars.pad(confidence),
            _uncertainty=None if confidence is None else bars.pad(uncertainty_of(confidence)),
            model=name,
            _head=classes,
            _source=frame,
            _has_time_axis=False,
        )


def write_segmentation(
    net: MidwayNetwork,
    source: Source,
    out: str | Path,
    options: SegmentOptions,
    reading: Reading,
    *,
    labels_out: str | Path | None,
    look: LabelStyle,
    progress: Progress,
    outputs: MaskOutputs = NO_OUTPUTS,
) -> Facts:
    """Segment an image or a video, and write it as `write_label_image` or `write_label_video` does."""
    options = replace(options, confidence=bool(outputs))
    with open_source(source, reading) as clip:
        outputs.check(clip.files, [out, labels_out])
        if source.kind == "image":
            results = outputs.writing(predict(net, clip, replace(options, keyframes=1)), clip)
            return {**write_label_image(results, clip.files, out, look, labels_out=labels_out), **outputs.facts()}
        results = outputs.writing(predict(net, clip, options), clip)
        facts = write_label_video(results, clip, out, look, labels_out=labels_out, progress=progress)
        return {**facts, **outputs.facts(), "keyframes": clip_keyframes(net, clip, options.keyframes)}
