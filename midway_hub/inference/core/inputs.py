"""Open whatever a user passes as a `Clip`: files, URLs, folders, patterns, bytes, readers, images, arrays and lists."""

import glob
import io
import logging
import os
import re
import sys
import tempfile
import weakref
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from itertools import chain, count, islice
from pathlib import Path
from typing import Any

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.files.listing import is_hidden
from midway_hub._utils.messages import some_of
from midway_hub._utils.urls import is_url, without_secrets
from midway_hub.batching import CONSECUTIVE, Pairing
from midway_hub.media.alpha import is_alpha
from midway_hub.media.arrays import colour_values, is_grey_stack, is_uint16, pixels_from_array
from midway_hub.media.clip import (
    ALL_FRAMES,
    DECODED_TOGETHER,
    Clip,
    Frame,
    FrameOrigin,
    Pixels,
    Reading,
    VideoClip,
    size_of,
)
from midway_hub.media.finding import files_in, kind_of
from midway_hub.media.natural_order import natural_path_key
from midway_hub.media.sampling import EvenSamples, sampled
from midway_hub.media.series import one_series, select_frames
from midway_hub.media.sources import Source, find_clips, missing_file
from midway_hub.media.video import FrameReader, VideoError, open_images, open_video
from midway_hub.media.video.depth import (
    RANGE_SAMPLES,
    Range,
    StreamScale,
    default_range,
    evenly_spaced,
    to_unit_range,
    value_range,
    whole_range,
)
from midway_hub.media.video.images import ImageFilesReader, numbered_pictures
from midway_hub.media.video.reader import FrameValueError
from midway_hub.media.video.timing import (
    IMAGE_TIMING,
    Timing,
    decord_timing,
    is_torchcodec_decoder,
    read_opencv_capture,
    read_torchcodec_decoder,
)
from midway_hub.models.processing.frames import decode_frame

STACK_AXES = 4  # of an array of frames: (T, H, W, C) or (T, C, H, W)
GREY = 1  # channels
RGB = 3
RGBA = 4
PAIR = 2  # frames
SIDECAR_SUFFIXES = (".aae", ".csv", ".json", ".txt", ".xml", ".xmp")  # metadata, of which every image may have a file
LISTED_SIDECARS = 5
JPEG_SUFFIXES = (".jpg", ".jpeg")  # never deep, so they need not be opened to tell
TIME_ROUNDING = 1e-6  # seconds by which a frame may precede a time, and still count as shown at it
TIME_TOLERANCE = 0.5  # seconds by which a trimmed video may differ from its annotation, at most
LENGTH_TOLERANCE = 0.1  # the same as a share of its length

logger = logging.getLogger("midway_hub")


class ImageClip(Clip):
    """Images in memory or in files, each anything that `load_frame` takes. Their sizes may differ.

    Args:
        images: The selected images, by their numbers.
        reading: How they are read. With `stretch`, all share one range of values.
        timing: When they are shown.

    Attributes:
        are_unrelated: Each image is scaled by its own values, unless they are numbered frames of one size, or `stretch`
            is asked for.
        stream_scale: The scale of the stream to which the images belong, if any.
    """

    are_unrelated = False
    stream_scale: StreamScale | None = None

    def __init__(self, images: Mapping[int, Any], reading: Reading = ALL_FRAMES, timing: Timing = IMAGE_TIMING) -> None:
        self._timing = timing
        self._images = {number: _local_image(image) for number, image in images.items()}
        self._reading = reading
        self._range: Range | None = None
        self.files = tuple(image for image in self._images.values() if isinstance(image, Path))
        self._has_stems = len({file.stem.casefold() for file in self.files}) == len(self._images)
        self.numbers = [number for number in self._images if not reading.skip_broken or self._is_readable(number)]
        if images and not self.numbers:
            raise ValueError(f"none of the {len(images)} images can be read")
        if reading.sample_fps is not None:
            self._samples = self.numbers
        self.every = round(reading.stride(timing.fps))
        self.fps = timing.fps / reading.stride(timing.fps)

    def read(self, numbers: Sequence[int]) -> list[Pixels]:
        return [self._load(self._images[number], number) for number in numbers]

    def origin(self, number: int) -> FrameOrigin:
        image = self._images.get(number)
        return FrameOrigin(image if isinstance(image, Path) else None, number, round(self.time(number), 9))

    def time(self, number: int) -> float:
        return self._timing.time(number)

    def stem(self, number: int) -> str | None:
        return self._images[number].stem if self._has_stems and self.files else None

    def _frame(self, number: int, content: Pixels | Callable[[], Pixels]) -> Frame:
        image = self._images.get(number)
        if isinstance(image, bytes):
            with suppress(OSError):  # reading its pixels reports that
                image = Image.open(io.BytesIO(image))
        frame = super()._frame(number, content)
        return replace(frame, profile=image.info.get("icc_profile")) if isinstance(image, Image.Image) else frame

    def _is_readable(self, number: int) -> bool:
        try:
            decode_frame(self._images[number], f"frame {number}")
        except ValueError as error:
            logger.warning("skipped: %s", error)
            return False
        return True

    def _load(self, image: Any, number: int) -> Pixels:
        pixels, name = decode_frame(image, "the image" if self.count == 1 else f"frame {number}")
        is_array = pixels is image
        flip = is_array and self._reading.bgr
        is_plain = pixels.dtype == np.uint8 and pixels.shape[2:] == (3,) and 0 not in pixels.shape
        if is_plain and not self._reading.stretch:
            return np.array(pixels[..., ::-1] if flip else pixels, order="C")

        stretch = None
        if self._reading.stretch:
            stretch = self._measure_range(colour_values(pixels, name))
        elif not is_array or is_uint16(pixels):
            stretch = self._default_range(colour_values(pixels, name), name)

        # Files and stretched arrays may contain any type of number
        if not is_array or (stretch and colour_values(pixels, name).dtype.kind == "i"):
            try:
                values = to_unit_range(pixels.numpy(force=True) if isinstance(pixels, Tensor) else pixels, stretch)
            except ValueError as error:
                raise ValueError(f"{name} cannot be read: {error}") from None
            pixels = torch.from_numpy(values) if isinstance(pixels, Tensor) else values
            stretch = None

        frame = pixels_from_array(pixels, name, stretch).detach()
        return frame.flip(0) if flip else frame

    def _default_range(self, colours: np.ndarray, name: str) -> Range | None:
        if self.stream_scale is not None:
            return self.stream_scale.range_for(colours, name)
        return default_range(colours, partial(self._measure_range, colours) if self._has_one_scale else None)

    @cached_property
    def _has_one_scale(self) -> bool:
        if not self.are_unrelated:
            return True
        try:
            numbers = one_series(file.name for file in self.files).numbers or ()
        except ValueError:
            return False
        are_counted = len(numbers) > PAIR or np.diff(numbers).tolist() == [1]  # two numbers may be anything
        is_one_folder = len({file.parent for file in self.files}) == 1
        return are_counted and is_one_folder and len({each.shape for each in self._colours(RANGE_SAMPLES)}) == 1

    def shared_scale(self) -> Range | None:
        """Return the values that become black and white in all images; None if they have 8 bits, or no one scale."""
        first = next(self._colours(1), None)
        if first is None or first.dtype == np.uint8 or not self._has_one_scale:
            return None
        measured = self._measure_range(first)
        if self._reading.stretch:
            return measured
        return default_range(np.zeros(1, first.dtype), lambda: measured) or (0.0, 1.0)

    def _measure_range(self, current: np.ndarray) -> Range:
        """Return the range of values of the clip, whose frame `current` is being read."""
        if self._range is None:
            sampled = value_range(self._colours(RANGE_SAMPLES))
            self._range = sampled if self._reading.stretch else whole_range(sampled, self._colours(len(self._images)))
        return self._range

    def _colours(self, count: int) -> Iterator[np.ndarray]:
        """Yield the colours of images that are spread over the whole clip, also if this is only a part of it."""
        images = [*self._images.values()]
        for position in evenly_spaced(len(images), count):
            with suppress(ValueError):  # reported when that frame is read
                yield colour_values(*decode_frame(images[position], "frame"))


class SingleImage(ImageClip):
    """One image, whose result has no time axis."""

    def __init__(self, image: Any, reading: Reading = ALL_FRAMES) -> None:
        reading.select(1, "the image")
        super().__init__({0: image}, reading)


class ImageStream(ImageClip):
    """The images of an iterator, which may be endless and is read once.

    The first frame sets its range of values. Without `stretch`, a frame that outgrows it raises a ValueError.
    If frames are selected by times that are not known yet, `numbers` is a list of those that have been read.
    """

    def __init__(self, images: Iterator[tuple[int, Any]], reading: Reading, timing: Timing = IMAGE_TIMING) -> None:
        super().__init__({}, reading, timing)
        self._stream = images
        self.stream_scale = StreamScale()
        self.numbers = range(reading.start, reading.end or sys.maxsize, reading.every)
        if reading.sample_fps is not None and timing.is_growing:
            self.numbers = [reading.start]
        elif reading.sample_fps is not None and reading.sample_fps < timing.fps:
            self.numbers = EvenSamples(self.numbers, reading.stride(timing.fps))

    @property
    def count(self) -> None:
        return None

    @property
    def size(self) -> tuple[int, int]:
        first = next(self._stream, None)
        if first is None:
            raise ValueError("expected at least one frame, got an empty iterator")
        self._stream = chain([first], self._stream)
        return size_of(self._load(first[1], first[0]))

    def iterate(self, batch: int = DECODED_TOGETHER) -> Iterator[Frame]:
        for number, image in self._stream:
            self._images = {number: _local_image(image)}  # only the current one is kept
            if isinstance(self.numbers, list) and number > self.numbers[-1]:
                self.numbers.append(number)
            if not self._reading.skip_broken or self._is_readable(number):
                yield self._frame(number, self._read_one(number))

    def _measure_range(self, current: np.ndarray) -> Range:
        if self._range is None:
            self._range = value_range([current])
        return self._range


def open_clip(source: Any, reading: Reading = ALL_FRAMES, *, stream: bool = False, collection: bool = False) -> Clip:
    """Open an image or a clip.

    Args:
        source: As for `midway_hub.flow`; or a clip that a command has opened, with its own `reading`.
        reading: Which frames are read, and how.
        stream: Leave an iterator unread, instead of keeping its frames.
        collection: The images of a folder need not be the numbered frames of one video.

    Returns:
        The frames; use them as a context manager.

    Raises:
        FileNotFoundError: There is no such file or folder.
        TypeError: The source is of an unsupported type.
        ValueError: It is empty, contains several videos, or ends before `reading.start`.
    """
    if isinstance(source, Clip):
        return source
    timing = IMAGE_TIMING
    if hasattr(source, "grab"):
        source, timing = read_opencv_capture(source, ahead=reading.sample_fps is not None)
        reading = replace(reading, bgr=True)
    elif hasattr(source, "get_avg_fps"):
        timing = decord_timing(source)
    elif is_torchcodec_decoder(source):
        source, timing = read_torchcodec_decoder(source, ahead=reading.sample_fps is not None)
        stream = False  # it has a length, as a list does
    source = _file_content(source)

    if isinstance(source, str | os.PathLike):
        return _open_path(_local_path(source), reading, collection=collection)
    if isinstance(source, bytes):
        return _open_bytes(source, reading)
    if isinstance(source, FrameReader):
        return _borrow_reader(source, reading)
    if isinstance(source, np.ndarray | Tensor) and source.ndim > STACK_AXES:
        raise ValueError(f"expected an image or one clip, got shape {tuple(source.shape)}; pass clips one by one")
    if isinstance(source, np.ndarray | Tensor) and source.ndim == STACK_AXES:
        _check_time_axis(source)
    if isinstance(source, np.ndarray | Tensor | Image.Image) and not _is_several(source):
        return SingleImage(source, reading)
    if isinstance(source, Mapping | set) or not (isinstance(source, Iterable) or hasattr(source, "__getitem__")):
        raise TypeError(
            f"expected a path, a URL, a PIL image, an array, a tensor or a list of frames, got {type(source).__name__}"
        )

    selected = islice(source, reading.start, reading.end, reading.every)
    numbered: Iterator[tuple[int, Any]] = zip(count(reading.start, reading.every), selected, strict=False)
    if reading.sample_fps is not None:
        numbered = sampled(numbered, timing.time, reading.sample_fps)
    if not _is_several(source):
        numbered = ((number, _snapshot(image, reading)) for number, image in numbered)
        if stream and not hasattr(source, "__len__"):
            return ImageStream(numbered, reading, timing)
    images = dict(numbered)
    if not images and reading.start:
        raise ValueError(f"there is no frame {reading.start}: the {type(source).__name__} ends before it")
    if not images:
        raise ValueError(f"expected at least one frame, got an empty {type(source).__name__}")
    clip = ImageClip(images, reading, timing)
    clip.are_unrelated = collection and bool(clip.files)
    return clip


def open_frame_folder(folder: Path, reading: Reading) -> Clip:
    """Open the frames in a folder as a clip. A warning names its other images, such as a preview or optical flow.

    Raises:
        ValueError: The images are not the frames of one clip; and as `open_clip`.
    """
    try:
        frames = select_frames(folder)
    except ValueError as error:
        raise FrameValueError(f"the images in folder {folder} are not the frames of one video: {error}") from None
    if others := sorted(path.name for path in set(files_in(folder)) - set(frames)):
        logger.warning("%s: skipped the images that are not its frames: %s", folder, some_of(others))

    if not (others or reading.skip_broken):
        return VideoClip.open(folder, reading)
    clip = open_clip(frames, reading)
    clip.files = (folder.absolute(), *clip.files)  # results name a clip by its first file
    return clip


def read_frame(image: Any, number: int, scale: StreamScale, *, bgr: bool = False) -> Frame:
    """Read one image as a frame of a stream. The caller may reuse its buffer afterwards."""
    reading = Reading(bgr=bgr)
    clip = ImageClip({number: _snapshot(image, reading)}, reading)
    clip.stream_scale = scale
    (frame,) = clip
    return frame


def open_source(source: Source, reading: Reading) -> Clip:
    """Open what `find_clips` found. Frames are selected only in a video."""
    if source.kind != "video":
        images = ImageClip(dict(enumerate(source.paths)), Reading(stretch=reading.stretch))
        images._range = source.scale
        return images
    return cut_segment(VideoClip.open(source.paths[0], reading), source.seconds)


def with_shared_scales(sources: Sequence[Source], reading: Reading) -> tuple[Source, ...]:
    """Give the deep images of each folder one `scale` if they are numbered frames, as `open_clip` does."""
    folders = defaultdict(list)
    for source in sources:
        if source.kind == "image" and source.paths[0].suffix.lower() not in JPEG_SUFFIXES:
            folders[source.paths[0].parent].append(source.paths[0])

    scales: dict[Path, Range | None] = {}
    for files in folders.values():
        if len(files) > 1:
            clip = ImageClip(dict(enumerate(files)), Reading(stretch=reading.stretch))
            clip.are_unrelated = True
            scales |= dict.fromkeys(files, clip.shared_scale())
    return tuple(replace(source, scale=scales.get(source.paths[0])) for source in sources)


def cut_segment(clip: Clip, seconds: tuple[float, float] | None) -> Clip:
    """Return the frames between two times, or all of them if the video is trimmed to these times already.

    If fewer than two of a video's selected frames lie between the times, the selection begins anew at the first time.

    Raises:
        ValueError: There is no frame between them. The clip is then closed.
    """
    if seconds is None:
        return clip
    start, end = seconds
    duration = clip.time(clip.length if isinstance(clip, VideoClip) else clip.numbers[-1] + 1)
    if _is_trimmed(clip, duration, start, end):
        return clip

    bounds = [each - TIME_ROUNDING for each in seconds]
    part = clip.part(slice(*(bisect_left(clip.numbers, bound, key=clip.time) for bound in bounds)))
    if len(part.numbers) < PAIR and isinstance(clip, VideoClip):
        part = clip.select_within(*(bisect_left(range(clip.length), bound, key=clip.time) for bound in bounds))
    if not part.numbers:
        clip.close()
        raise ValueError(f"{clip.files[0]} lasts {duration:.3g} seconds, and has no frame from {start:g} to {end:g}")
    return part


def _is_trimmed(clip: Clip, duration: float, start: float, end: float) -> bool:
    """Return whether a clip ends before an interval does, and has its length or a name such as `ID_000017_000027`."""
    length = end - start
    if duration + TIME_TOLERANCE >= end or duration > length + TIME_TOLERANCE:
        return False
    is_named = any(re.search(rf"[_-]0*{int(start)}[_-]0*{int(end)}$", file.stem) for file in clip.files[:1])
    return is_named or abs(duration - length) <= min(TIME_TOLERANCE, LENGTH_TOLERANCE * length)


def open_pairs(
    source: Any,
    target: Any,
    reading: Reading = ALL_FRAMES,
    *,
    task: str,
    stream: bool = False,
    pairing: Pairing = CONSECUTIVE,
) -> tuple[Clip, Iterable[Iterable[Frame]]]:
    """Open the input of a task on pairs of frames: a clip, two images, or two batches of images.

    Args:
        source: As for `midway_hub.flow`.
        target: As for `midway_hub.flow`.
        reading: Which frames are read, and how.
        task: The name of the function, for error messages.
        stream: As for `open_clip`.
        pairing: Which frames of a clip form pairs.

    Returns:
        The first frames of all pairs; and the sequences whose frames `pairing` pairs up.

    Raises:
        ValueError: There is no pair, or the batches differ in length; and as `open_clip`.
    """
    if target is None:
        clip = open_clip(source, reading, stream=stream)
        if isinstance(clip, SingleImage):
            advice = ", or give a stack of grey frames a channel axis" if getattr(source, "ndim", 0) == 3 else ""
            raise ValueError(f"{task} needs two images or a video, got one image; call {task}(first, second){advice}")
        return first_frames(clip, task, pairing), [pairing.read(clip)]

    for name in ("every", "sample_fps", "start", "end", "skip_broken"):
        if getattr(reading, name) != getattr(ALL_FRAMES, name):
            raise ValueError(f"{name}={getattr(reading, name)!r} applies to clips, but pairs were given; leave it out")
    sources, targets = (list(each) if _is_several(each) else [each] for each in (source, target))
    if len(sources) != len(targets) or not sources:
        raise ValueError(f"{task} needs one target per source image, got {len(targets)} for {len(sources)}")

    # One clip, so that both sides are stretched alike
    both = ImageClip(dict(enumerate([*sources, *targets])), reading)
    firsts = both.part(slice(len(sources)))
    return firsts, zip(firsts, both.part(slice(len(sources), None)), strict=True)


def read_one_pair(source: Any, target: Any, pair: Sequence[int] | None, reading: Reading) -> list[Frame]:
    """Read two images, or the two frames of a clip that `pair` numbers; by default its first two.

    Raises:
        ValueError: The clip has no such frames, or `pair` is given beside two images; and as `open_clip`.
    """
    if target is not None and (pair is not None or _is_several(source) or _is_several(target)):
        raise ValueError(f"pass either two single images, or one clip and pair=; got a target and pair={pair!r}")
    numbers = np.asarray((0, 1) if pair is None else pair)
    with open_clip(source if target is None else [source, target], reading) as clip:
        if numbers.shape != (PAIR,) or numbers.dtype.kind not in "iu" or not np.isin(numbers, clip.numbers).all():
            raise ValueError(
                f"pair must be two frame numbers, got {numbers.tolist()} for an input of {clip.count} frame(s); to "
                "compare two images, pass both"
            )
        return [clip.frame(clip.numbers.index(number), clip.read([number])[0]) for number in numbers.tolist()]


def is_one_pair(source: Any, target: Any) -> bool:
    """Return whether the arguments of `open_pairs` are two images, whose result has no time axis."""
    return target is not None and not _is_several(source)


def first_frames(clip: Clip, task: str, pairing: Pairing = CONSECUTIVE) -> Clip:
    """Return the first frames of all pairs; a ValueError refuses a clip that has no pair."""
    firsts = pairing.sources(clip)
    if firsts.count != 0:
        return firsts

    clip.close()
    name = clip.files[0] if clip.files else "the clip"
    if clip.sample_fps is not None:
        raise ValueError(
            f"{name} has too few frames: {task} needs {pairing.offset + 1}, got {clip.count} with "
            f"sample_fps={clip.sample_fps:g} (--sample-fps); use a higher rate"
        )
    if pairing != CONSECUTIVE:
        gap = pairing.offset * clip.every
        raise ValueError(f"{name} has too few frames: {task} needs two that are {gap} apart; use a smaller gap")
    stride = f" with every={clip.every} (--every {clip.every}); use a smaller value" if clip.every > 1 else ""
    raise ValueError(f"{name} has too few frames: {task} needs two, got one{stride}")


def _check_time_axis(frames: np.ndarray | Tensor) -> None:
    """Refuse a stack of frames that is (C, T, H, W), as video models take it."""
    shape = tuple(frames.shape)
    if shape[0] not in (GREY, RGB) or shape[-1] in (GREY, RGB, RGBA):
        return
    is_tensor = isinstance(frames, Tensor)
    expected = "(T, C, H, W)" if is_tensor else "(T, H, W, C)"
    advice = f"If it is (C, T, H, W), pass clip.{'transpose(0, 1)' if is_tensor else 'transpose(1, 2, 3, 0)'}"
    if shape[1] not in ((GREY, RGB, RGBA) if is_tensor else (RGB,)):
        raise ValueError(f"expected a clip {expected} with 1, 3 or 4 channels, got shape {shape}. {advice}")
    if shape[:2] == (RGB, RGBA):
        fourth = frames[:, 3].float().numpy(force=True) if isinstance(frames, Tensor) else frames[:, 3]
        if fourth.min() != fourth.max() and not is_alpha(fourth / fourth.max()):
            raise ValueError(f"expected a clip {expected}, but the fourth channel of {shape} is not alpha. {advice}")


def _is_several(source: Any) -> bool:
    """Return whether a source is a list or a stack of images."""
    if isinstance(source, np.ndarray | Tensor):
        return source.ndim >= STACK_AXES or is_grey_stack(source)
    return isinstance(source, list | tuple)


def _open_path(path: Path, reading: Reading, *, collection: bool) -> Clip:
    if path.is_dir():
        images: Sequence[Path] = files_in(path)
        if not images:
            raise ValueError(f"folder {path} contains no images; pass a folder of frames, or videos one by one")
        if not (collection or reading.skip_broken):
            return VideoClip.open(path, reading)
        try:
            images = numbered_pictures(path)
        except ValueError:
            if not collection:
                raise
        _warn_of_unused(path, set(path.iterdir()) - set(images))
        return open_clip(images, reading, collection=collection)

    if not path.exists() and (matches := _matching_files(path)):
        return open_clip(
            matches[0] if len(matches) == 1 and kind_of(matches[0]) == "video" else matches,
            reading,
            collection=collection,
        )
    sources = find_clips(path, parts=True).items
    if len(sources) == 1 and sources[0].kind == "video":
        return open_source(sources[0], reading)
    if kind_of(path) == "image":
        return SingleImage(path, reading)
    return open_clip([each.paths[0] for each in sources], reading, collection=collection)  # a .txt list


def _matching_files(pattern: Path) -> list[Path]:
    """Return the images and videos that match a pattern such as `frames/*.png`, in natural order."""
    names = glob.glob(str(pattern), recursive=True)  # noqa: PTH207  # Path.glob refuses absolute patterns
    paths = [Path(name) for name in sorted(names, key=natural_path_key)]
    matches = [path for path in paths if kind_of(path) and not is_hidden(path.name)]
    _warn_of_unused(pattern, filter(Path.is_file, set(paths) - set(matches)))
    return matches


def _warn_of_unused(source: Path, paths: Iterable[Path]) -> None:
    """Name the files and subfolders of an input that are not read, except for what operating systems leave behind."""
    names = [
        path.name + "/" * path.is_dir()
        for path in sorted(paths, key=lambda path: (path.suffix.lower() in SIDECAR_SUFFIXES, path.name))
        if not is_hidden(path.name) or (kind_of(path) and not path.name.startswith("._"))
    ]
    if names:
        num_sidecars = sum(name.lower().endswith(SIDECAR_SUFFIXES) for name in names)
        listed = some_of(names, len(names) - num_sidecars + LISTED_SIDECARS)
        logger.warning("%s: skipped what is hidden or has no supported image extension: %s", source, listed)


def _open_bytes(data: bytes, reading: Reading) -> Clip:
    """Open the contents of an image or video file."""
    suffix = ""
    with suppress(Exception), Image.open(io.BytesIO(data)) as image:  # Pillow raises anything for other data
        if image.format != "MPEG" and (image.format == "MPO" or not getattr(image, "is_animated", False)):
            return SingleImage(data, reading)
        suffix = f".{image.format}".lower()

    reopen = partial(_open_video_bytes, data, suffix, reading)
    clip = VideoClip(reopen(), reopen, reading)
    clip.path = None
    clip.files = ()
    return clip


def _open_video_bytes(data: bytes, suffix: str, reading: Reading) -> FrameReader:
    """Open a video through a temporary file, which lasts as long as the reader."""
    descriptor, name = tempfile.mkstemp(suffix)
    path = Path(name)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
        video = open_video(path, reader=reading.reader, stretch=reading.stretch)
    except VideoError as error:
        path.unlink()
        raise ValueError(f"the {len(data)} bytes are neither an image nor a video ({error})") from None
    except BaseException:
        path.unlink()
        raise
    weakref.finalize(video, path.unlink, missing_ok=True)
    return video


def _borrow_reader(video: FrameReader, reading: Reading) -> Clip:
    """Read from a reader of the caller's, which stays open and keeps its settings."""
    if reading.stretch and not video.stretch:
        raise ValueError("stretch=True cannot change a reader that is open; pass it to open_video")
    if isinstance(video, ImageFilesReader):
        reopen = partial(open_images, [file.absolute() for file in video.files], stretch=video.stretch)
    else:
        reopen = partial(open_video, video.path.absolute(), stream=video.index.stream, stretch=video.stretch)
    return VideoClip(video, reopen, reading, borrowed=True)


def _file_content(source: Any) -> Any:
    """Return the bytes of a file object or a buffer, or the path of a file on disk; other sources as they are."""
    if isinstance(source, bytearray | memoryview):
        return bytes(source)
    if not hasattr(source, "read"):
        return source
    name = getattr(source, "name", None)
    is_on_disk = isinstance(getattr(source, "raw", None), io.FileIO) and isinstance(name, str) and kind_of(name)
    if is_on_disk and Path(source.name).is_file():
        return Path(source.name)
    if isinstance(source, io.TextIOBase):
        raise TypeError(f"expected a file that is open for bytes, got a {type(source).__name__}; open it with 'rb'")
    if getattr(source, "seekable", bool)():  # as Pillow does: a buffer that was just written is at its end
        source.seek(0)
    return bytes(source.read())


def _local_path(source: str | os.PathLike[str]) -> Path:
    if isinstance(source, str) and is_url(source):
        from midway_hub.media.download_cache import cached_download

        return cached_download(source)
    return Path(source).expanduser()


class _SecretUrl(str):
    """An image's URL that may have credentials. A pickled result contains the image instead."""

    __slots__ = ()

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        from midway_hub.media.download import fetch

        return bytes, (fetch(self),)


def _local_image(image: Any) -> Any:
    """Make a path absolute, so that a result finds it later, and refuse one that is not an image file."""
    image = _file_content(image)
    if isinstance(image, str) and is_url(image):
        return image if without_secrets(image) == image else _SecretUrl(image)
    if not isinstance(image, str | os.PathLike):
        return image
    path = _local_path(image)
    if not path.exists():
        raise missing_file(path)
    if path.is_dir() or (kind_of(path) == "video" and path.suffix.lower() != ".gif"):  # a GIF may be a still image
        raise ValueError(f"expected an image, got the clip {path}; pass videos and folders alone, one per call")
    return path.absolute()


def _snapshot(image: Any, reading: Reading) -> Any:
    """Copy the pixels of an image in memory, so that the iterator that yielded it may overwrite them."""
    if isinstance(image, Image.Image):
        pixels = decode_frame(image, "frame")[0]
        is_flipped = reading.bgr and pixels.ndim == RGB  # an array counts as BGR
        return pixels[..., [2, 1, 0, 3][: pixels.shape[-1]]] if is_flipped else pixels
    if isinstance(image, Tensor):
        return image.detach().clone()
    if hasattr(image, "asnumpy"):  # decord's
        return image.asnumpy()
    return image.copy() if isinstance(image, np.ndarray) else _file_content(image)
