"""Masks of objects in a clip, from prompts: by the object tracker, or by a published protocol of label propagation."""

import logging
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import chain, islice
from pathlib import Path
from typing import Any, Literal, get_args

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub._utils.progress import Progress
from midway_hub.batching import Batcher, check_batch
from midway_hub.inference.core.collecting import collect_results, reported, reporter, streams, with_model_name
from midway_hub.inference.core.file_guards import named_paths
from midway_hub.inference.core.models import Device, Dtype, Model, model_for, model_name
from midway_hub.inference.core.sizes import Size, of_one_clip, short_side
from midway_hub.inference.masks.drawing import Objects
from midway_hub.inference.masks.keyframes import propagate_by_keyframes
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.masks.spacing import PROPAGATION_INTERVAL, clip_keyframes
from midway_hub.inference.objects.prompts import Schedule, read_prompts, schedule_prompts, split_mask_path
from midway_hub.inference.objects.tracker import ObjectTracker
from midway_hub.inference.points.function import query_positions
from midway_hub.media.bars import NO_BARS, Bars, bars_of, uncropped, without_bars
from midway_hub.media.clip import (
    Clip,
    Frame,
    FrameSequence,
    Pixels,
    Reading,
    check_integer,
    with_frames,
)
from midway_hub.media.edits import warn_if_blank
from midway_hub.media.inputs import open_clip
from midway_hub.media.transitions import warning_of_transitions
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.registry import FIRST_RELEASE, Release
from midway_hub.segmentation.labels.prompts import ObjectMask, Planes, read_stored_ids
from midway_hub.tracking.objects.detection import is_scattered
from midway_hub.tracking.objects.prompts import Prompt, checked_mask, in_picture, is_in_picture, load_sam
from midway_hub.tracking.objects.propagation import Encoder, network_features
from midway_hub.tracking.objects.protocols import (
    DEFAULT_PROTOCOL,
    FeatureSource,
    FrameSize,
    PropagationProtocol,
    adjusted,
    find_protocol,
)
from midway_hub.tracking.points.shots import Shot
from midway_hub.tracking.regions import as_image, box_of

PROTOCOL_OPTIONS = ("protocol", "keyframes", "features", "layer")
PROTOCOL_DEFAULTS = {"features": "teacher", "layer": -1}  # beside other prompts, these values do not ask for a protocol
MAX_TRACKED = 8  # objects in one mask; the tracker's time grows with their number, and a protocol's does not

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class PropagateOptions:
    """What is followed, and how; `midway_hub.propagate` describes the fields."""

    mask: Any = None
    binary_masks: bool = False
    protocol: str | None = None
    features: FeatureSource | None = None
    layer: int | None = None
    size: Size = None
    keyframes: int | None = None
    box: Any = None
    points: Any = None
    prompts: Any = None
    query_frame: int | None = None
    backward: bool = False
    offline: bool = False
    tracker: bool = False
    mask_planes: Planes | None = None
    batch: int | None = None

    def __post_init__(self) -> None:
        check_batch(self.batch)
        if self.keyframes is not None:
            check_integer("keyframes", self.keyframes, minimum=1)
        if self.protocol is not None:
            find_protocol(self.protocol)
        if self.mask_planes not in (None, *get_args(Planes)):
            raise ValueError(f"mask_planes must be one of {', '.join(get_args(Planes))}, got {self.mask_planes!r}")
        if self.tracker and self._changed_protocol_options:
            name = self._changed_protocol_options[0]
            raise ValueError(f"{name} selects label propagation; leave it out, or tracker")

    @property
    def protocol_options(self) -> list[str]:
        """The options that are set and select label propagation."""
        return [name for name in PROTOCOL_OPTIONS if getattr(self, name) is not None]

    @property
    def _changed_protocol_options(self) -> list[str]:
        """Those of `protocol_options` that differ from their defaults, and which the tracker therefore refuses."""
        return [name for name in self.protocol_options if getattr(self, name) != PROTOCOL_DEFAULTS.get(name)]

    @cached_property
    def all_prompts(self) -> list[Prompt]:
        """The prompts of all fields; the errors are those of `read_prompts`."""
        stored = None if self.protocol is None or self.binary_masks else read_stored_ids(self.mask)
        return read_prompts(
            stored or self.mask, self.box, self.points, self.prompts, binary=self.binary_masks, planes=self.mask_planes
        )

    def protocol_mask(self, clip: Clip) -> ObjectMask | None:
        """Return the mask of the first frame if a protocol propagates it, and None if the tracker runs.

        Raises:
            ValueError: An option of the protocols differs from its default, but there are other prompts.
        """
        if self.tracker:
            return None
        first, *others = self.all_prompts
        frame = self.query_frame if first.frame is None else first.frame
        if first.mask is not None and first.id is None and frame in (None, clip.numbers[0]) and not others:
            names = dict.fromkeys(first.mask.ids, first.name) if first.name else first.mask.names
            return replace(first.mask, names=names) if self.protocol_options or _is_class_map(first.mask) else None
        if changed := self._changed_protocol_options:
            raise ValueError(
                f"{changed[0]}={getattr(self, changed[0])!r} applies to the published protocols, which take only "
                "the mask of the first frame; leave it out to use other prompts"
            )
        return None

    def resolve_keyframes(self, net: MidwayNetwork, clip: Clip) -> int:
        """Return the largest interval between keyframes."""
        return clip_keyframes(net, clip, self.keyframes, PROPAGATION_INTERVAL)

    def resolve_protocol(self, net: MidwayNetwork, clip: Clip) -> PropagationProtocol:
        """Return the protocol, with `size` rounded down to whole patches in place of its own."""
        protocol = find_protocol(self.protocol or DEFAULT_PROTOCOL)
        if self.size is None:
            return protocol
        patch = net.config.patch_size
        side = max((short_side(self.size) or min(clip.size)) // patch, 1) * patch
        return replace(adjusted(protocol, {"size": f"short:{side}"}), size=FrameSize("short", side, patch))


@streams(SegmentationResult)
def propagate(
    source: Any,
    mask: Any = None,
    *,
    box: Any = None,
    points: Any = None,
    prompts: Sequence[Prompt] | None = None,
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
        prompts: Further prompts, each with its own frame, id and name. A later one for an id corrects that object.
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
        A mask's file is an image, a .npy or labelme's JSON. Its objects depend on what it contains:

        - Ids or palette indices: one per value. 0 is the background, 255 is ignored, and larger ids are renumbered.
        - Black and white, or one shape on a transparent layer: one.
        - A few greys, such as 0, 128 and 255: one per grey, with white as id 254.
        - Colours: one per colour, drawn in that colour. The background is black, or else the colour of the border.
        - Soft edges, probabilities or a JPEG: one, the bright part.
        - A list of masks: one per mask, and later ones cover earlier ones.

        The pixel values of a label map are its object ids. A black-and-white mask is a new object, as a box is, and so
        is a colour or a labelme label that no earlier mask has. To correct object 1 in frame 30, pass `"1=dog.png@30"`.

        An array or tensor of shape (3, H, W) or (4, H, W) can be an image in colour, or a stack of masks. Booleans are
        always a stack. Other arrays are read as colours if they contain values other than 0 and 1, if their planes
        overlap, or if one of three planes is empty. Four planes that overlap are a stack if the last cannot be an alpha
        channel.

        If the mask is a result with a list of classes, `other` becomes the background, so the classes count from 1. A
        box and clicks describe the same object only if they have the same id. SAM 2.1 takes several seconds for each
        prompted frame on a CPU.

        With DINOv2-small, a refiner that was trained on labelled images completes the masks of whole objects. It is not
        used for a part, such as a face.

        An object ends at a cut, and near the end of a dissolve or a fade, unless it stays in view. It is found again
        only if its shot returns, or if the new shot shows it in nearly the same way. A `protocol` that you name runs as
        published, and carries on into the next shot.

    Examples:
        >>> mh.propagate("clip.mp4", box=(40, 30, 180, 160)).mask("object 1").shape
        (250, 272, 640)
    """
    options = PropagateOptions(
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
    reading = Reading(every, start, end, reader, stretch, bgr, skip_broken, sample_fps, frame_rate)
    clip = open_clip(source, reading, stream=stream)
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)
    with reporter(progress) as report:
        objects = _predict(net, clip, options, report)
    masks = mask if isinstance(mask, list | tuple) else [mask]
    files = [split_mask_path(each)[0] for each in masks if isinstance(each, str | Path)]
    inputs = named_paths(source, files, [each.mask.source for each in options.all_prompts if each.mask is not None])
    results = with_model_name(reported(objects, clip, "propagate", progress), name, _other_inputs=inputs)
    return results if stream else collect_results(results, clip)


def _is_class_map(mask: ObjectMask) -> bool:
    """Return whether a mask is a segmentation of the scene, rather than a few things on a background."""
    ids = mask.ids
    return len(ids) > MAX_TRACKED or 0 not in mask.labels or all(is_scattered(mask.labels == each) for each in ids)


def _predict(
    net: MidwayNetwork, clip: Clip, options: PropagateOptions, progress: Progress
) -> Iterator[SegmentationResult]:
    """Yield the objects of the prompts in every frame; `progress` is called for the step `backward`.

    Raises:
        OSError: SAM 2.1 is needed, and could not be loaded.
        ValueError: A prompt is malformed, or does not fit the clip.
    """
    if (mask := options.protocol_mask(clip)) is not None:
        if not options.protocol_options:
            logger.warning(
                "Using label propagation, which spreads to look-alikes, because %s has more than %d ids, no background "
                "or scattered regions. --tracker (tracker=True) follows each object; --protocol dino confirms this.",
                mask.source,
                MAX_TRACKED,
            )
        encode = network_features(
            net,
            "teacher" if options.features is None else options.features,
            layer=-1 if options.layer is None else options.layer,
        )
        keyframes = options.resolve_keyframes(net, clip)
        clip = _picture(clip, options.all_prompts)
        protocol = options.resolve_protocol(net, clip)
        options = replace(options, mask=in_picture(Prompt(mask=mask), bars_of(clip)).mask, keyframes=keyframes)
        return propagate_mask(
            encode, clip, options, protocol, device=net.device, model=model_name(net), auxiliary=auxiliary_of(net)
        )

    # Check the prompts of late frames now
    default_frame = clip.numbers[0] if options.query_frame is None else options.query_frame
    schedule, objects = schedule_prompts(options.all_prompts, default_frame)
    query_positions(np.array([*schedule]), clip)
    for prompt in options.all_prompts:
        prompt.check_inside(clip.size)
    if any(prompt.mask is None for prompt in options.all_prompts):
        load_sam(net.device, options.offline)

    clip = _picture(clip, options.all_prompts)
    schedule = {
        number: {object_id: in_picture(prompt, bars_of(clip)) for object_id, prompt in prompts.items()}
        for number, prompts in schedule.items()
    }
    batcher = Batcher.for_frames(clip, net.device, options.batch, [net])
    track = partial(_track_objects, net, clip, schedule, options, progress, batcher)
    return _results(batcher.run_on_clip(track, clip), objects, model_name(net))


def _picture(clip: Clip, prompts: Sequence[Prompt]) -> Clip:
    """Return a clip without its bars, unless a prompt marks something on them."""
    size = clip.size
    return without_bars(clip, lambda bars: all(is_in_picture(prompt, bars, size) for prompt in prompts))


def _results(
    labelled: Iterable[tuple[Frame, np.ndarray]], objects: Objects, model: str
) -> Iterator[SegmentationResult]:
    """Yield the results of label maps (H, W), or of their stacks (2, H, W) with their uncertainty."""
    for picture, maps in labelled:
        frame, bars = uncropped(picture)
        labels, uncertainty = (bars.pad(each).copy() for each in maps) if maps.ndim == 3 else (bars.pad(maps), None)
        yield SegmentationResult(
            labels=labels, _uncertainty=uncertainty, model=model, _head=objects, _source=frame, _has_time_axis=False
        )


def _track_objects(
    net: MidwayNetwork,
    clip: Clip,
    schedule: Schedule,
    options: PropagateOptions,
    progress: Progress,
    batcher: Batcher,
    frames: Iterator[Frame],
) -> Iterator[tuple[Frame, np.ndarray]]:
    """Track backward if requested, then forward, and merge the maps of both passes."""
    new_tracker = partial(_ClipTracker, net, size=options.size, offline=options.offline)
    starts = {object_id: number for number in sorted(schedule, reverse=True) for object_id in schedule[number]}
    last_start = clip.numbers.index(max(starts.values()))
    frames = of_one_clip(frames)

    # Going backward, an object starts at its first prompt. The maps compress to some kB.
    backward_maps: list[bytes] = []
    if options.backward and last_start:
        if clip.count is None:
            leading = list(islice(frames, last_start + 1))
            frames = chain(leading, frames)
            earlier: Iterable[Frame] = reversed(leading)
        else:
            pixels = FrameSequence(clip)
            earlier = (clip.frame(position, pixels[position]) for position in range(last_start, -1, -1))
        firsts = {
            number: {key: prompt for key, prompt in prompts.items() if starts[key] == number > clip.numbers[0]}
            for number, prompts in schedule.items()
        }
        for _, maps in new_tracker().track(earlier, firsts, batcher):
            backward_maps.append(zlib.compress(maps.tobytes()))
            progress("backward", len(backward_maps), last_start + 1)

    last_number = -1
    for frame, maps in new_tracker().track(frames, schedule, batcher):
        if backward_maps:
            before = np.frombuffer(zlib.decompress(backward_maps.pop()), np.uint8).reshape(maps.shape)
            np.maximum(maps, before, out=maps, where=maps[0] == 0)
        last_number = frame.origin.frame
        if last_number in schedule:
            warn_if_blank(frame)
        yield frame, maps
    if max(schedule) > last_number:  # the length of an iterator is known only now
        raise ValueError(f"query frame {max(schedule)} is past the end: the clip ends with frame {last_number}")


class _ClipTracker(ObjectTracker):
    """An object tracker whose frames and prompts are known in advance."""

    def _choose_bars(self, pixels: Pixels) -> Bars:
        return NO_BARS  # `without_bars` has cropped them

    def track(
        self, frames: Iterable[Frame], schedule: Schedule, batcher: Batcher
    ) -> Iterator[tuple[Frame, np.ndarray]]:
        """Yield the label map of every frame, stacked with its uncertainty: (2, H, W) uint8."""
        for frame in self._flow.read_ahead(frames, batcher):
            for object_id, prompt in schedule.get(frame.origin.frame, {}).items():
                self.add(box=prompt.box, points=prompt.points, exclude=prompt.exclude, mask=prompt.mask, id=object_id)
            result = self.step(frame.pixels)
            yield frame, np.array([result.labels, result._uncertainty])


def propagate_mask(
    encode: Encoder,
    clip: Clip,
    options: PropagateOptions,
    protocol: PropagationProtocol,
    *,
    device: torch.device | str,
    model: str,
    auxiliary: Release = FIRST_RELEASE,
) -> Iterator[SegmentationResult]:
    """Propagate the mask of the first frame with any encoder function and protocol; by default, on every frame.

    A protocol that `options` names runs as it was published. Otherwise the labels end with their shot.

    Raises:
        ValueError: The mask has no objects, or another size than the frames; and as `read_objects`.
    """
    mask = checked_mask(options.mask, binary=options.binary_masks)
    objects = Objects.of(mask.ids, mask.names, mask.colours)
    batcher = Batcher.for_frames(clip, torch.device(device), options.batch)

    def propagate(pixels: Iterable[Any]) -> Iterator[np.ndarray]:
        return propagate_by_keyframes(
            encode,
            pixels,
            mask.labels,
            protocol,
            interval=options.keyframes or 1,
            device=device,
            batcher=batcher,
            auxiliary=auxiliary,
        )

    def propagate_in_shot(pixels: Iterable[Any]) -> Iterator[np.ndarray]:
        box = box_of(mask.foreground)
        assert box is not None
        return _in_first_shot(propagate, pixels, partial(Shot, box=box, device=batcher.device, auxiliary=auxiliary))

    if options.protocol is None:
        return _results(batcher.run_on_clip(partial(with_frames, compute=propagate_in_shot), clip), objects, model)
    labelled = batcher.run_on_clip(partial(with_frames, compute=propagate), clip)
    return _results(warning_of_transitions(labelled), objects, model)


def _in_first_shot(
    propagate: Callable[[Iterable[Pixels]], Iterator[np.ndarray]],
    frames: Iterable[Pixels],
    new_shot: Callable[[Tensor], Shot],
) -> Iterator[np.ndarray]:
    """Propagate labels through the frames of the first one's shot. All others get none."""

    def marked() -> Iterator[tuple[bool, Pixels]]:
        shot = None
        for pixels in frames:
            is_in_shot = shot is None or shot.includes(as_image(pixels))
            shot = shot or new_shot(as_image(pixels))
            if is_in_shot:
                last = pixels
            yield is_in_shot, last  # it stands in for the frames of other shots, which would become context

    return (labels if is_in_shot else np.zeros_like(labels) for is_in_shot, labels in with_keys(marked(), propagate))
