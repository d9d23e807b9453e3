"""Semantic segmentation of images and clips."""

from collections.abc import Generator, Iterable, Iterator
from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, Literal

from midway_hub._utils.progress import Progress
from midway_hub.batching import Batcher
from midway_hub.batching.workers import map_with_workers, with_workers
from midway_hub.inference.core.collecting import collect_results, reported, streams, with_model_name
from midway_hub.inference.core.file_guards import named_paths
from midway_hub.inference.core.models import (
    Device,
    Dtype,
    Model,
    check_head_options,
    model_for,
    model_name,
    prepared_for,
    with_head,
)
from midway_hub.inference.core.sizes import Size
from midway_hub.inference.core.stored_models import model_of_head
from midway_hub.inference.masks.drawing import MOVING, Classes
from midway_hub.inference.masks.keyframes import Segmenter
from midway_hub.inference.masks.per_frame import Labelling, SegmentOptions, Slide
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.masks.spacing import clip_keyframes
from midway_hub.media.bars import CroppedImages, uncropped, without_bars
from midway_hub.media.clip import Clip, Frame, Reading
from midway_hub.media.image_clips import SingleImage
from midway_hub.media.inputs import open_clip
from midway_hub.media.sources import StrPath
from midway_hub.models.heads.class_sets import OTHER, ClassSelection, ClassSet, ListedClasses
from midway_hub.models.network import MidwayNetwork


@streams(SegmentationResult)
def segment(
    source: Any,
    *,
    model: Model = None,
    classes: ClassSelection = None,
    size: Size = None,
    examples: StrPath | None = None,
    save_head: StrPath | None = None,
    head: StrPath | None = None,
    keyframes: int | None = None,
    slide: Slide = "default",
    confidence: bool = False,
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
    """Classify every pixel of an image, of several images or of a video. Further arguments are those of `flow`.

    Args:
        source: An image or a clip. The images of a list or a folder may differ in size; those of a folder are taken in
            the natural order of their names.
        model: A checkpoint's name or path, or a loaded `MidwayNetwork`. Default: `midway_dinov2_v3`.
        classes: `"all"` for the 133 classes of COCO's panoptic task, or a list of classes and groups, after which comes
            `"other"`; see `MidwayNetwork.segment`. Default: COCO-Stuff's 27 groups, or another head's own classes.
            The stuff of `"all"` is in alphabetical order, so its ids differ from COCO's; `"coco_official"` has those.
        size: Short side of the network's input in pixels, or `"original"`; default: that of the model's saved
            processor, or the size that its head was trained at, or at most 432 for the default model.
            An input that is too large for the head is segmented in windows, if it has this size or is a panorama.
        examples: A folder of labelled images or an annotation tool's export, as for `fit_examples`. A head for its
            classes is fitted on the model's encoder, and used instead of the model's own.
        save_head: A folder to save that head to.
        head: A saved head to use instead of the model's own: a folder, a registry name or a Hub repository.
        keyframes: Run the encoder on every N-th frame and at cuts, and carry its scores to the other frames by optical
            flow; 1 runs it on every frame. Default: 5 for a video, or 2 with `every=2`; 1 for separate images, a
            tiny encoder, and an `every` above 2. `sample_fps` counts as the `every` that gives it at 30 fps.
        slide: Side and stride of a sliding window in pixels, as for `MidwayNetwork.segment`.
        confidence: Also return the probability of each pixel's class.

    Returns:
        A result whose `labels` are (H, W) for an image and (T, H, W) for a clip, with `names` by class number.

    Raises:
        MissingHeadError: The model has no segmentation head, and there are no `examples`.
        ValueError: The examples or an option are invalid; and as `flow`.

    Note:
        A name such as `wall` or `food` is both a class and a group. In a list, it means the group. `person` and `sky`
        are alone in their groups, and count as classes unless the rest of the list is groups.

        A class that is listed beside its group is taken out of it. With `["dog", "animal"]`, `animal` means all other
        animals.

        A list works with any head. `"all"` gives the classes of your own head, and is an error for a head that has only
        COCO-Stuff's 27 groups.

        Plurals, common synonyms and the names in COCO's files work too, such as `people`, `sidewalk` and
        `sky-other-merged`. The labels follow the order of the list, and keep its spelling. A listed class gets the
        pixels that it has with `"all"`, and `person` also those of `tie`, unless that or `accessory` is listed.

        An object that appears only between two keyframes is missed. Black bars are cropped in a clip, but in a single
        image only for a head that finds moving objects.

    Examples:
        >>> mh.segment("street.jpg").mask("vehicle").mean()
        0.18
        >>> mh.segment("street.jpg", classes=["road", "car", "animal"]).names
        {0: 'road', 1: 'car', 2: 'animal', 3: 'other'}
    """
    options = SegmentOptions(size, slide, keyframes, confidence, batch, classes)
    check_head_options(head=head, examples=examples, save_head=save_head)
    clip = open_clip(
        source,
        Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate),
        stream=stream,
        collection=True,
    )
    stored = model_of_head(head, offline=offline) if model is None else None
    net, name = model_for(model, stored, device=device, dtype=dtype, offline=offline)
    is_ours = net is not model  # the caller may change their own network between calls
    net = with_head(
        net, head=head, examples=examples, save_head=save_head, offline=offline, verbose=bool(progress), keep=is_ours
    )
    net, name = prepared_for("segmentation", net, name, offline=offline if offline or is_ours else None)

    results = with_model_name(
        reported(_predict(net, clip, options), clip, "segment", progress),
        name,
        _other_inputs=named_paths(source),
        _examples=None if examples is None else Path(examples).expanduser().absolute(),
    )
    return results if stream else collect_results(results, clip, single=isinstance(clip, SingleImage))


def _predict(net: MidwayNetwork, clip: Clip, options: SegmentOptions) -> Iterator[SegmentationResult]:
    """Yield the segmentation of every frame; the errors are those of `Segmenter`."""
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
    """Do as `segment` for many clips or images, with batches that span them; see `Batcher.map_clips`."""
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
    for picture, (labels, uncertainty, confidence) in labellings:
        frame, bars = uncropped(picture)
        yield SegmentationResult(
            labels=bars.pad(labels, padding),  # nothing moves on a bar, and no class stands for one
            confidence=None if confidence is None else bars.pad(confidence),
            _uncertainty=bars.pad(uncertainty),
            model=name,
            _head=classes,
            _source=frame,
            _has_time_axis=False,
        )
