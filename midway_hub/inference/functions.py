"""The top-level functions. Each opens a clip, gets a model, and delivers the results that its command writes.

Each imports its own task, so that `flow` starts without transformers and timm.
"""

import logging
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import starmap
from numbers import Integral
from typing import TYPE_CHECKING, Any, Literal, TypeVar, Unpack, overload

import numpy as np

import midway_hub
from midway_hub._utils.progress import Progress
from midway_hub.inference import flow as flow_task
from midway_hub.inference import keywords
from midway_hub.inference.collecting import MemoryBudget, Stack, reporter, with_progress
from midway_hub.inference.inputs import SingleImage, first_frames, is_one_pair, open_clip, open_pairs, read_one_pair
from midway_hub.inference.keywords import StrPath
from midway_hub.inference.labels import SegmentOptions, Slide
from midway_hub.inference.loading import (
    Device,
    Dtype,
    Model,
    check_head_options,
    get_estimator,
    get_model,
    model_for,
    prepared_for,
    with_head,
)
from midway_hub.inference.results import ArrayResult, FlowResult, LatentLayout, Result, SegmentationResult, TrackResult
from midway_hub.inference.sizes import DEFAULT_SIDE, Size, of_one_clip, short_side
from midway_hub.inference.stored_models import model_of_head
from midway_hub.inference.video_folders import JoinedClips, is_video_folder, open_videos
from midway_hub.media.clip import Clip, Frame, FrameOrigin, Reading, size_of
from midway_hub.models.auxiliary import auxiliary_of
from midway_hub.models.batching import Batcher, Pairing
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.heads.flow import Tile
from midway_hub.models.processing.validation import need_finite
from midway_hub.registry import FLOW_MODEL
from midway_hub.tracking.point_options import Method, TrackOptions, WhenLost
from midway_hub.tracking.propagation_protocols import FeatureSource

if TYPE_CHECKING:
    from midway_hub.inference.features import FrameRows

R = TypeVar("R", bound=Result)
T = TypeVar("T")

PERTURBED_GRID = 6  # points per row that `perturb` takes by default

logger = logging.getLogger("midway_hub")


@overload
def flow(
    source: Any, target: Any = None, *, stream: Literal[False] = False, **options: Unpack[keywords.Flow]
) -> FlowResult: ...
@overload
def flow(
    source: Any, target: Any = None, *, stream: Literal[True], **options: Unpack[keywords.Flow]
) -> Iterator[FlowResult]: ...
def flow(
    source: Any,
    target: Any = None,
    *,
    model: Model | FlowPeer = None,
    size: flow_task.FlowSize = None,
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

    Examples:
        >>> mh.flow("a.png", "b.png").flow.shape
        (480, 640, 2)
    """
    options = flow_task.FlowOptions(size, iterations, bidirectional, tile, overlap, batch, uncertainty)
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken)
    firsts, sequences = open_pairs(source, target, reading, task="flow", stream=stream)
    net, name = get_estimator(model, device, dtype=dtype, offline=offline)
    options.check(net)

    if target is None:
        pairs: Iterable[FlowResult] = flow_task.predict(net, next(iter(sequences)), options)
    else:
        pairs = flow_task.predict_pairs(net, sequences, options)
    results = _named(_reported(pairs, firsts, "flow", progress), name)
    if stream:
        return results

    result = _collected(results, firsts, single=is_one_pair(source, target))
    if isinstance(result.flow, list):
        raise ValueError("the pairs differ in size, so their flow is not one array; pass stream=True")
    if not result.reliable.all() and not callable(progress):  # a caller that reports progress reports this too
        which = "this pair" if len(result) == 1 else f"{(~result.reliable).sum()} of {len(result)} pairs"
        logger.warning("The flow of %s is probably wrong (a cut, or very large motion); see result.reliable.", which)
    return result


@overload
def segment(
    source: Any, *, stream: Literal[False] = False, **options: Unpack[keywords.Segment]
) -> SegmentationResult: ...
@overload
def segment(
    source: Any, *, stream: Literal[True], **options: Unpack[keywords.Segment]
) -> Iterator[SegmentationResult]: ...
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
        size: Short side of the network's input in pixels, or `"original"`; default: at most 432 for the default model.
            An input that is too large for the head is segmented in windows, if it has this size or is a panorama.
        examples: A folder of labelled images or an annotation tool's export, as for `fit_examples`. A head for its
            classes is fitted on the model's encoder, and used instead of the model's own.
        save_head: A folder to save that head to.
        head: A saved head to use instead of the model's own: a folder, a registry name or a Hub repository.
        keyframes: Run the encoder on every N-th frame and at cuts, and carry its scores to the other frames by optical
            flow; 1 runs it on every frame. Default: automatic for a video, and 1 for separate images.
        slide: Side and stride of a sliding window in pixels, as for `MidwayNetwork.segment`.
        confidence: Also return the probability of each pixel's class. With it, or with a list of `classes`, the edges
            of cut-outs and COCO's scores follow the probabilities.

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

    Examples:
        >>> mh.segment("street.jpg").mask("vehicle").mean()
        0.18
        >>> mh.segment("street.jpg", classes=["road", "car", "animal"]).names
        {0: 'road', 1: 'car', 2: 'animal', 3: 'other'}
    """
    from midway_hub.inference import segmentation

    options = SegmentOptions(size, slide, keyframes, confidence, batch, classes)
    check_head_options(head=head, examples=examples, save_head=save_head)
    clip = open_clip(
        source, Reading(every, start, end, reader, stretch, bgr, skip_broken), stream=stream, collection=True
    )
    stored = model_of_head(head, offline=offline) if model is None else None
    net, name = model_for(model, stored, device=device, dtype=dtype, offline=offline)
    is_ours = net is not model  # the caller may change their own network between calls
    net = with_head(
        net, head=head, examples=examples, save_head=save_head, offline=offline, verbose=bool(progress), keep=is_ours
    )
    net, name = prepared_for("segmentation", net, name, offline=offline if offline or is_ours else None)

    # Listed classes can be cut out, which takes their probabilities.
    labelled = segmentation.predict(
        net, clip, replace(options, confidence=confidence or isinstance(options.classes, tuple))
    )
    if not confidence:
        labelled = (replace(result, confidence=None) for result in labelled)
    results = _named(_reported(labelled, clip, "segment", progress), name)
    return results if stream else _collected(results, clip, single=isinstance(clip, SingleImage))


@overload
def track(
    source: Any, points: Any = None, *, stream: Literal[False] = False, **options: Unpack[keywords.Track]
) -> TrackResult: ...
@overload
def track(
    source: Any, points: Any = None, *, stream: Literal[True], **options: Unpack[keywords.Track]
) -> Iterator[TrackResult]: ...
def track(
    source: Any,
    points: Any = None,
    *,
    model: Model = None,
    size: Size = None,
    grid: int | None = None,
    mask: Any = None,
    query_frame: int | None = None,
    backward: bool = False,
    method: Method | None = None,
    features: Model = None,
    keyframes: int | None = None,
    when_lost: WhenLost = TrackOptions.when_lost,
    occlusion_threshold: float | None = None,
    refine: bool = False,
    level: int | None = None,
    top_k: int = TrackOptions.top,
    draws: int = TrackOptions.draws,
    seed: int = TrackOptions.seed,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
    start: int = 0,
    end: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    skip_broken: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> TrackResult | Iterator[TrackResult]:
    """Track points through a video. Further arguments are those of `flow`.

    Args:
        source: A clip.
        points: (N, 2) or (N, 1, 2), x and y in pixels; (N, 3), with the frame that each point is given in; a CSV file
            or a data frame with the columns x, y and optionally frame; text such as `"120,80;300,95@30"`; a list of
            files and texts; or what `grid` or `mask` take. Frames are numbered as in the whole video.
        model: A checkpoint's name or path, or a loaded `MidwayNetwork`. Default: `midway_dinov2_v3`; if its encoder
            cannot be downloaded, `midway_pico_flow_v3` with a warning.
        size: Short side in pixels that points are tracked at, or `"original"`; default: 224.
        grid: Track a grid with this many points per row; default: 10, or about 64 points inside a mask.
        mask: Track a grid inside this mask: any that `propagate` takes.
        query_frame: The frame of the grid, the mask and the points that name none; default: `start`. If a video
            opens with blank frames, the default grid starts after them.
        backward: Also track from the query frames back to the first frame.
        method: `"flow"`, `"dynamics"` (the paper's method) or `"similarity"`; default: flow, given a flow head.
        features: A pretrained encoder that re-identifies points, such as `"dinov2_base"`; default: the model's own.
        keyframes: Run the encoder on every N-th frame, at cuts and at queries, and carry its features to the other
            frames by optical flow. Above 1, the default flow head replaces one that reads the encoder. Default: 8, but
            1 if that would replace a head of your own.
        when_lost: What to do with a lost point: `"search"`, `"stop"` or `"ignore"`.
        occlusion_threshold: Forward-backward error, in patches, above which a point is occluded.
        refine: Refine patch matches to sub-patch accuracy.
        level: For dynamics: level of the heatmaps; default: the finest.
        top_k: For dynamics: heatmap peaks to compare by feature similarity.
        draws: For dynamics: random perturbations per heatmap.
        seed: For dynamics: seed of the perturbations.

    Returns:
        A result with `tracks` (T, N, 2) in pixels of the input, and `visible` (T, N).

    Raises:
        ValueError: A point is outside the video, or an option does not apply to the method; and as `flow`.

    Examples:
        >>> mh.track("clip.mp4", [(120, 80), (300, 95)]).tracks.shape
        (250, 2, 2)
    """
    from midway_hub.inference import tracking

    tracker = TrackOptions(
        method=method,
        level=level,
        top=top_k,
        draws=draws,
        seed=seed,
        refine=refine,
        when_lost=when_lost,
        occluded_beyond=occlusion_threshold,
        keyframes=keyframes,
    )
    clip = open_clip(source, Reading(every, start, end, reader, stretch, bgr, skip_broken), stream=stream)
    if clip.count == 1:
        raise ValueError("track needs a video or several frames, got one image")
    loading: dict[str, Any] = {"device": device, "dtype": dtype, "offline": offline, "precision_for": "flow"}
    net, name = model_for(model, fallback=FLOW_MODEL, **loading)
    if method == "flow":
        net, name = prepared_for("flow", net, name)
    encoder = None if features is None else get_model(features, **loading)[0]

    options = tracking.TrackingOptions(points, grid, mask, query_frame, backward, size, tracker, encoder, batch)
    results = _named(_reported(tracking.predict(net, clip, options), clip, "track", progress), name)
    return results if stream else _collected(results, clip)


@overload
def propagate(
    source: Any, mask: Any = None, *, stream: Literal[False] = False, **options: Unpack[keywords.Propagate]
) -> SegmentationResult: ...
@overload
def propagate(
    source: Any, mask: Any = None, *, stream: Literal[True], **options: Unpack[keywords.Propagate]
) -> Iterator[SegmentationResult]: ...
def propagate(
    source: Any,
    mask: Any = None,
    *,
    box: Any = None,
    points: Any = None,
    prompts: Sequence["midway_hub.Prompt"] | None = None,
    query_frame: int | None = None,
    backward: bool = False,
    model: Model = None,
    size: Size = None,
    binary_masks: bool = False,
    mask_planes: Literal["colours", "objects"] | None = None,
    tracker: bool = False,
    keyframes: int | None = None,
    protocol: str | None = None,
    features: FeatureSource | None = None,
    layer: int | None = None,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
    start: int = 0,
    end: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    skip_broken: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> SegmentationResult | Iterator[SegmentationResult]:
    """Follow objects through a video, from boxes, clicks or masks. Further arguments are those of `flow`.

    An `ObjectTracker` follows them. SAM 2.1 turns boxes and clicks into masks, on their frames only. The options from
    `keyframes` on select label propagation instead, which matches features everywhere. That also takes a first mask
    that is a map of classes: one with more than 8 ids, without background, or in which every id is scattered.

    Args:
        source: A clip.
        mask: Objects as ids, greys or colours on black: a file, a PIL image, an array, the result of one frame, or a
            list or stack of one mask per object. Beside small ids, 255 marks pixels to ignore.
        box: x0, y0, x1, y1 in pixels around an object, or (N, 4) around several.
        points: x and y of a click on a further object, or (K, 2) of several clicks on it. Like `box` and `mask`, it
            also takes the command's text, such as `"2=120,80@30"`, or a list of such texts.
        prompts: Further prompts, each with its own frame and id. A later one for the same id corrects that object.
        query_frame: The frame of the prompts that name none, numbered as in the whole video; default: `start`.
        backward: Also follow every object from its first prompt back to the first frame.
        model: A checkpoint, an encoder such as `"dinov2_base"`, or a loaded `MidwayNetwork`; default: as for `segment`.
        size: Short side of the frames for the encoder in pixels, or `"original"`; the tracker magnifies small objects
            further. Default: about 290, and 480 for a protocol.
        binary_masks: Read the mask as one object, white on black, even if it has soft edges.
        mask_planes: Whether a `mask` of shape (3, H, W) or (4, H, W) has `"colours"` or one plane for each of its
            `"objects"`. Default: as its values suggest, with a warning.
        tracker: Use the tracker even for a mask that looks like a map of classes.
        keyframes: Run the encoder on every N-th frame, at cuts and while an object changes quickly, and carry the masks
            to the other frames by optical flow. 1 is the published protocol. Default: 4 for a video or a folder of
            frames, but 1 for a list, an array and for a tiny encoder.
        protocol: The settings of label propagation: `"dino"`, which the other options imply, or `"cropmae"`.
            If it is named, the values of an 8-bit label map are the ids, exactly as stored.
        features: What is matched: `"teacher"` (the default), `"student"`, or `"backward"` (refined by the dynamics).
        layer: Encoder block from 0, or level of backward features; default: -1, the last.

    Returns:
        A result whose `labels` (T, H, W) are the ids, with `boxes`, `areas` and `visible` of every object.

    Raises:
        OSError: SAM 2.1 is needed, and cannot be downloaded.
        ValueError: There is no prompt, or one is malformed or does not fit the clip; and as `flow`.

    Note:
        A mask's pixel values are its object ids, and a black-and-white mask is object 1. A second such mask therefore
        corrects object 1. To add a new object in frame 30, give it an id: `"2=cat.png@30"`.

        An array or tensor of shape (3, H, W) or (4, H, W) can be an image in colour, or a stack of masks. Booleans are
        always a stack. Other arrays are read as colours if they contain values other than 0 and 1, if their planes
        overlap, or if one of three planes is empty. Four planes that overlap are a stack if the last cannot be an alpha
        channel.

    Examples:
        >>> mh.propagate("clip.mp4", box=(40, 30, 180, 160)).mask("object 1").shape
        (250, 272, 640)
    """
    from midway_hub.inference import masks

    options = masks.PropagateOptions(
        mask=mask,
        binary_masks=binary_masks,
        mask_planes=mask_planes,
        tracker=tracker,
        protocol=protocol,
        features=features,
        layer=layer,
        size=size,
        keyframes=keyframes,
        box=box,
        points=points,
        prompts=prompts,
        query_frame=query_frame,
        backward=backward,
        offline=offline,
        batch=batch,
    )
    clip = open_clip(source, Reading(every, start, end, reader, stretch, bgr, skip_broken), stream=stream)
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    with reporter(progress) as report:
        objects = masks.predict_propagated(net, clip, options, report)
    results = _named(_reported(objects, clip, "propagate", progress), name)
    return results if stream else _collected(results, clip)


@overload
def segment_motion(
    source: Any, *, stream: Literal[False] = False, **options: Unpack[keywords.SegmentMotion]
) -> SegmentationResult: ...
@overload
def segment_motion(
    source: Any, *, stream: Literal[True], **options: Unpack[keywords.SegmentMotion]
) -> Iterator[SegmentationResult]: ...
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

    Examples:
        >>> mh.segment_motion("clip.mp4").mask("moving").shape
        (250, 272, 640)
    """
    from midway_hub.inference import moving

    options = moving.MovingOptions(size, keyframes, method, batch)
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken)
    clip = open_clip(source, reading, stream=stream and not moving.uses_segmenter(model))
    net, name = moving.get_motion_model(model, options, device, dtype=dtype, offline=offline)
    estimator, _ = get_estimator(flow, device, offline=offline, default=auxiliary_of(net).flow_model)
    with reporter(progress) as report:
        fitted = moving.fit_segmentation(net, estimator, clip, options, report)
    results = _reported(fitted.predict(name), clip, "segment_motion", progress)
    return results if stream else _collected(results, clip)


@overload
def embed(source: Any, *, stream: Literal[False] = False, **options: Unpack[keywords.Network]) -> ArrayResult: ...
@overload
def embed(source: Any, *, stream: Literal[True], **options: Unpack[keywords.Network]) -> Iterator[ArrayResult]: ...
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
    from midway_hub.inference.features import FeatureOptions, feature_processor, features_of_frames

    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken)
    clip = open_clip(source, reading, stream=True, collection=True)  # no frame is kept
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    batcher = _batcher(net, batch, clip, stream)
    compute = partial(features_of_frames, net, feature_processor(net, size), FeatureOptions(), batcher)
    embeddings = (_row(frame, rows, "the embedding", name) for frame, rows in batcher.map_clip(compute, clip))
    rows = _reported(embeddings, clip, "embed", progress)
    return rows if stream else _stacked(rows, clip, single=isinstance(clip, SingleImage))


@overload
def motion(
    source: Any, target: Any = None, *, stream: Literal[False] = False, **options: Unpack[keywords.Motion]
) -> ArrayResult: ...
@overload
def motion(
    source: Any, target: Any = None, *, stream: Literal[True], **options: Unpack[keywords.Motion]
) -> Iterator[ArrayResult]: ...
def motion(
    source: Any,
    target: Any = None,
    *,
    model: Model = None,
    size: Size = None,
    gap: int | None = None,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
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
        size: Short side of the network's input in pixels, or `"original"`; default: 224.
        gap: Frames from the first of a pair to its second, while `every` selects the first ones; default: `every`.

    Returns:
        (T-1, M, D) float32 for M motion tokens of width D, or (M, D) for two images.
        The array has `origins`, `plot` and `save`. The pairs of a folder follow each other, video by video.

    Raises:
        ValueError: The model has no dynamics; and as `flow`.

    Examples:
        >>> mh.motion("clip.mp4").shape
        (249, 256, 4)
    """
    from midway_hub.inference.features import by_source, feature_processor, motion_of_frames

    pairing, reading = Pairing.of(Reading(every, start, end, reader, stretch, bgr, skip_broken), gap)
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

    compute = partial(motion_of_frames, net, processor, batcher, pairing=pairing)
    latents = (
        _row(frame, rows.latents, "the motion", name, _latent_layout(net, processor, frame, stretch))
        for results in batcher.map_clips(compute, map(of_one_clip, sequences))
        for frame, rows in by_source(results, pairing)
        if rows.latents is not None
    )
    rows = _reported(latents, firsts, "motion", progress)
    return rows if stream else _stacked(rows, firsts, single=is_one_pair(source, target))


@overload
def features(
    source: Any, *, stream: Literal[False] = False, **options: Unpack[keywords.Features]
) -> "midway_hub.FeatureResult": ...
@overload
def features(
    source: Any, *, stream: Literal[True], **options: Unpack[keywords.Features]
) -> Iterator["midway_hub.FeatureResult"]: ...
def features(
    source: Any,
    *,
    model: Model = None,
    size: Size = None,
    layer: int = -1,
    layers: int | Sequence[int] = (),
    motion: bool = False,
    gap: int | None = None,
    batch: int | None = None,
    device: Device = None,
    dtype: Dtype = None,
    offline: bool = False,
    every: int = 1,
    start: int = 0,
    end: int | None = None,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    skip_broken: bool = False,
    stream: bool = False,
    progress: bool | Progress = True,
) -> "midway_hub.FeatureResult | Iterator[midway_hub.FeatureResult]":
    """Compute the encoder's features of every patch of an image or a frame. Further arguments are those of `flow`.

    Args:
        source: An image, several images or a clip, as for `segment`; or a folder of videos.
        model: A checkpoint, an encoder such as `"dinov2_base"`, or a loaded `MidwayNetwork`; default: as for `segment`.
        size: Short side of the network's input in pixels, or `"original"`; default: 224. Both sides are then resized to
            whole patches.
        layer: The encoder block of `features`, from 0; negatives count from the last.
        layers: Also return these blocks, as the command's `--layers` does.
        motion: Also return the `latents` of `midway_hub.motion`, from the same pass of the encoder.
        gap: With `motion`, as for `midway_hub.motion`.

    Returns:
        A result whose `features` are (D, h, w) for an image and (T, D, h, w) for a clip. The frames of a
        folder follow each other, video by video, and `origins` has their files.

    Raises:
        ValueError: There is no such layer; and as `flow`.

    Examples:
        >>> mh.features("street.jpg").features.shape
        (384, 16, 38)
    """
    from midway_hub.inference.features import FeatureOptions, feature_processor, features_of_clips
    from midway_hub.inference.patch_results import FeatureResult, with_first_colours

    if not isinstance(layer, Integral):
        raise ValueError(f"layer must be one block index, such as 8 or -1, got {layer!r}; layers= takes several")
    blocks = np.atleast_1d(layers).tolist()
    if not all(isinstance(block, int) for block in blocks):
        raise ValueError(f"layers must be block indices, such as [2, 5, 8], got {layers!r}")
    if gap is not None and not motion:
        raise ValueError(f"gap={gap!r} applies to motion latents; add motion=True")
    short_side(size)  # refuses a wrong size before the model is loaded
    pairing, reading = Pairing.of(Reading(every, start, end, reader, stretch, bgr, skip_broken), gap)
    if is_video_folder(source):
        clips = open_videos(source, reading)
    else:
        clips = [open_clip(source, reading, stream=stream, collection=not motion)]
    firsts = _joined([first_frames(each, "motion", pairing) for each in clips]) if motion else None
    clip = _joined([pairing.selected(each) for each in clips])
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    processor = feature_processor(net, size)

    def result_of(frame: Frame, rows: "FrameRows") -> FeatureResult:
        layout = None if rows.latents is None else _latent_layout(net, processor, frame, stretch)
        further = [rows.features[f"layer_{block}"] for block in blocks]
        return FeatureResult(
            layers=np.concatenate(further) if further else None,
            features=np.asarray(_row(frame, rows.features, "the feature map", name)),
            latents=None if rows.latents is None else _row(frame, rows.latents, "the motion", name, layout),
            model=name,
            _patch_size=processor.multiple,
            _fit=(processor.fit, processor._target()),
            _source=frame,
            _has_time_axis=False,
        )

    options = FeatureOptions(keep=(), layers=tuple(dict.fromkeys([layer, *blocks])))
    batcher = Batcher.for_frames(clip, net.device, batch)
    frames = features_of_clips(net, processor, options, batcher, clips, pairing if motion else None)
    results = _reported(starmap(result_of, frames), clip, "features", progress)
    if stream:
        return with_first_colours(results)
    if firsts is None:
        return _collected(results, clip, single=isinstance(clip, SingleImage))
    return _collected_with_latents(results, clip, firsts)


def perturb(
    source: Any,
    target: Any = None,
    *,
    at: Any = None,
    pair: tuple[int, int] | None = None,
    model: Model = None,
    size: Size = None,
    level: int | None = None,
    draws: int = 16,
    exact: bool = False,
    device: Device = None,
    offline: bool = False,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    progress: bool | Progress = True,
) -> "midway_hub.CorrespondenceResult":
    """Find where patches of one frame are in another, by forward feature perturbation (paper section 4.4).

    Further arguments are those of `flow`.

    Args:
        source: The first image, or a clip.
        target: The second image.
        at: x and y in pixels of a point in the first frame, or (N, 2) of several; default: a grid of 6 per row.
        pair: For a clip, the numbers of the two frames; default: (0, 1).
        model: A checkpoint with dynamics, or a loaded `MidwayNetwork`; default: as for `segment`.
        size: Short side of the network's input in pixels, or `"original"`; default: at most 224.
        level: The level of the dynamics, named by its encoder block; default: the finest.
        draws: Random perturbations per point.
        exact: Use the full Jacobian instead of random perturbations.

    Returns:
        A result with `peaks` (N, 2) in pixels of the second frame, and their `heatmaps` (N, H, W).

    Raises:
        ValueError: A point is outside the frame, there is no such pair or level, or the model has no dynamics.

    Examples:
        >>> mh.perturb("a.png", "b.png", at=[(120, 60), (40, 80)]).peaks.shape
        (2, 2)
    """
    from midway_hub.inference import pictures, queries
    from midway_hub.inference.patch_results import CorrespondenceResult

    first, second = of_one_clip(read_one_pair(source, target, pair, Reading(reader=reader, stretch=stretch, bgr=bgr)))
    frame_size = size_of(first.pixels)
    side = short_side(size, default=min(DEFAULT_SIDE, *frame_size))
    points, frames = queries.query_points(PERTURBED_GRID if at is None else at, frame_size)
    if frames.any():
        raise ValueError(f"at takes only x and y, got a point in frame {frames.max()}; choose the frames with pair=")
    net, name = model_for(model, device=device, offline=offline)

    level = min(net.config.levels, default=None) if level is None else level
    with reporter(progress) as report:
        options: dict[str, Any] = {"level": level, "draws": draws, "exact": exact, "size": side, "progress": report}
        answered = pictures.query_points(net, [first.pixels, second.pixels], points.tolist(), **options)
    responses = [query.answers[0] for query in answered]
    return CorrespondenceResult(
        points=points.astype(np.float32),
        peaks=np.array([each.peak for each in responses], np.float32),
        displacement=np.array([each.displacement for each in responses], np.float32),
        confidence=np.array([each.confidence for each in responses], np.float32),
        heatmaps=np.stack([each.heatmap for each in responses]),
        model=name,
        _source=first,
        _target=second.rgb,
        _queries=tuple(answered),
        _has_time_axis=False,
    )


def _joined(clips: list[Clip]) -> Clip:
    return clips[0] if len(clips) == 1 else JoinedClips(clips)


def _latent_layout(
    net: "midway_hub.MidwayNetwork", processor: "midway_hub.MidwayImageProcessor", frame: Frame, stretch: bool
) -> LatentLayout:
    side = processor.size if isinstance(processor.size, int) else min(processor.size or size_of(frame.pixels))
    patch_share = net.patch_size / side if net.config.has_warp_dynamics else None
    return LatentLayout(net.config.levels[-1], patch_share, stretch)


def _reported(results: Iterable[T], clip: Clip, task: str, progress: bool | Progress) -> Iterator[T]:
    """Pass on the results of a clip with progress, and close it after the last."""
    with clip:
        yield from with_progress(results, task, clip.count, progress)


def _named(results: Iterable[R], model: str) -> Iterator[R]:
    return (replace(result, model=model) for result in results)


def _collected(results: Iterable[R], clip: Clip, *, single: bool = False, budget: MemoryBudget | None = None) -> R:
    """Return one result for a whole clip; that of a `single` image or pair has no time axis."""
    if single:
        (result,) = results
        return result
    budget = budget or MemoryBudget()
    stacks: dict[str, Stack] = {}
    for result in results:
        for name, array in result._arrays().items():
            if name not in stacks:
                stacks[name] = Stack(clip.count, budget)
            stacks[name].append(array)
    arrays = {name: stack.result() for name, stack in stacks.items()}
    return replace(result, **arrays, _source=clip, _has_time_axis=True)


def _collected_with_latents(
    results: Iterable["midway_hub.FeatureResult"], clip: Clip, firsts: Clip
) -> "midway_hub.FeatureResult":
    """Do as `_collected` for features with latents, which only the frames `firsts` have."""
    latents: list[ArrayResult | None] = []
    budget = MemoryBudget()

    def noting_latents() -> Iterator["midway_hub.FeatureResult"]:
        for result in results:
            latents.append(result.latents)
            if result.latents is not None:  # stacking copies them
                budget.reserve("latents", 2 * result.latents.nbytes * (firsts.count or len(latents)))
            yield result

    collected = _collected(noting_latents(), clip, budget=budget)
    stacked = _stacked((row for row in latents if row is not None), firsts, single=False)
    return replace(collected, latents=stacked, _has_latents=np.array([row is not None for row in latents]))


def _batcher(net: "midway_hub.MidwayNetwork", batch: int | None, clip: Clip, stream: bool) -> Batcher:
    """Return the batcher of a task that keeps no frames. Without `stream`, nobody waits for an iterator's results."""
    return Batcher.for_frames(clip, net.device, batch) if stream or clip.count else Batcher(net.device, batch)


def _row(
    frame: Frame, arrays: Mapping[str, np.ndarray] | None, what: str, model: str, layout: LatentLayout | None = None
) -> ArrayResult:
    """Return the one row of the main array; a ValueError that calls it `what` refuses NaN and infinity."""
    assert arrays is not None
    (row,) = next(iter(arrays.values()))
    need_finite(row, what)
    return ArrayResult.of(row.copy(), [frame.origin], model, layout)  # a view may keep all tokens in memory


def _stacked(rows: Iterable[ArrayResult], clip: Clip, *, single: bool) -> ArrayResult:
    """Do as `_collected` for arrays."""
    if single:
        (row,) = rows
        return row
    stack = Stack(clip.count, MemoryBudget())
    origins: list[FrameOrigin] = []
    for row in rows:
        stack.append(np.asarray(row))
        origins += row.origins
    return ArrayResult.of(stack.result(), origins, row.model, row._layout)
