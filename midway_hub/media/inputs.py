"""Open whatever a user passes as a `Clip`: files, URLs, folders, patterns, bytes, readers, images, arrays and lists."""

import glob
import io
import logging
import os
import tempfile
import weakref
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import count, islice
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from torch import Tensor

from midway_hub._utils.files.listing import is_hidden
from midway_hub._utils.messages import some_of
from midway_hub.media.alpha import is_alpha
from midway_hub.media.arrays import is_grey_stack
from midway_hub.media.clip import ALL_FRAMES, SAMPLE_FPS, Clip, Reading, VideoClip
from midway_hub.media.finding import files_in, is_frame_sequence, kind_of
from midway_hub.media.image_clips import ImageClip, ImageStream, SingleImage, file_content, local_path, snapshot
from midway_hub.media.natural_order import natural_path_key
from midway_hub.media.parts import frame_bounds, is_trimmed
from midway_hub.media.sampling import sampled
from midway_hub.media.series import one_series
from midway_hub.media.sources import FILES, Source, find_clips
from midway_hub.media.video import FrameReader, VideoError, open_images, open_video
from midway_hub.media.video.depth import Range
from midway_hub.media.video.images import ImageFilesReader, numbered_pictures
from midway_hub.media.video.timing import (
    IMAGE_TIMING,
    decord_timing,
    is_torchcodec_decoder,
    missing_rate,
    read_opencv_capture,
    read_torchcodec_decoder,
)

STACK_AXES = 4  # of an array of frames: (T, H, W, C) or (T, C, H, W)
GREY = 1  # channels
RGB = 3
RGBA = 4
PAIR = 2  # frames
PART = "a table with start and end times"  # as messages name it
SIDECAR_SUFFIXES = (".aae", ".csv", ".json", ".txt", ".xml", ".xmp")  # metadata, of which every image may have a file
LISTED_SIDECARS = 5
JPEG_SUFFIXES = (".jpg", ".jpeg")  # never deep, so they need not be opened to tell

logger = logging.getLogger("midway_hub")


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
        ValueError: It is empty, contains several videos, ends before `reading.start`, or has no times to sample by.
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
    source = file_content(source)

    if isinstance(source, str | os.PathLike):
        return _open_path(local_path(source), reading, collection=collection)
    if isinstance(source, bytes):
        return _open_bytes(source, reading)
    if isinstance(source, FrameReader):
        return _borrow_reader(source, reading)
    if isinstance(source, np.ndarray | Tensor) and source.ndim > STACK_AXES:
        raise ValueError(f"expected an image or one clip, got shape {tuple(source.shape)}; pass clips one by one")
    if isinstance(source, np.ndarray | Tensor) and source.ndim == STACK_AXES:
        _check_time_axis(source)
    if isinstance(source, np.ndarray | Tensor | Image.Image) and not is_several(source):
        return SingleImage(source, reading)
    if isinstance(source, Mapping | set) or not (isinstance(source, Iterable) or hasattr(source, "__getitem__")):
        raise TypeError(
            f"expected a path, a URL, a PIL image, an array, a tensor or a list of frames, got {type(source).__name__}"
        )

    timing = reading.timing("the input", timing)
    selected = islice(source, reading.start, reading.end, reading.every)
    numbered: Iterator[tuple[int, Any]] = zip(count(reading.start, reading.every), selected, strict=False)
    if reading.sample_fps is not None:
        numbered = sampled(numbered, timing.time, reading.sample_fps)
    if not is_several(source):
        numbered = ((number, snapshot(image, reading)) for number, image in numbered)
        if stream and not hasattr(source, "__len__"):
            return ImageStream(numbered, reading, timing)
    images = dict(numbered)
    if not images and reading.start:
        raise ValueError(f"there is no frame {reading.start}: the {type(source).__name__} ends before it")
    if not images:
        raise ValueError(f"expected at least one frame, got an empty {type(source).__name__}")
    return ImageClip(images, reading, timing, are_unrelated=collection)


def open_frame_folder(folder: Path, reading: Reading) -> Clip:
    """Open the frames in a folder as a clip; the errors are those of `numbered_pictures` and `open_clip`."""
    if not reading.skip_broken:
        return VideoClip.open(folder, reading)
    clip = open_clip(numbered_pictures(folder), reading)
    clip.files = (folder.absolute(), *clip.files)  # results name a clip by its first file
    return clip


def open_source(source: Source, reading: Reading) -> Clip:
    """Open what `find_clips` found. Frames are selected only in a video."""
    if source.kind != "video":
        return ImageClip(dict(enumerate(source.paths)), Reading(stretch=reading.stretch), scale=source.scale)
    return cut_segment(VideoClip.open(source.paths[0], reading), source.seconds, may_be_trimmed=source.may_be_trimmed)


def lacks_times(source: Source, reading: Reading) -> bool:
    """Return whether a source is a folder of frames or a TIFF stack whose rate was not given, without opening it."""
    return reading.frame_rate is None and is_frame_sequence(source.paths[0])


def check_times(sources: Iterable[Source], reading: Reading, option: str = "") -> None:
    """Raise a `MissingRateError` before any source is opened, if one that has no times is to be cut by seconds.

    Args:
        sources: What a job is about to read.
        reading: How it reads them.
        option: The name of a further option that selects frames by seconds, if one is set.
    """
    option = option or ("" if reading.sample_fps is None else SAMPLE_FPS)
    for source in sources:
        if (option or source.seconds) and lacks_times(source, reading):
            raise missing_rate(source, option or PART)


def warn_of_unused_options(sources: Iterable[Source], reading: Reading) -> None:
    """Warn if options concern time, although a job has no clip and reads each image by itself."""
    if reading.concerns_time and not any(source.kind == "video" for source in sources):
        logger.warning(
            "--every, --sample-fps, --frame-rate, --start and --end have no effect, since the inputs are read as "
            "single images"
        )


def with_shared_scales(sources: Sequence[Source], reading: Reading) -> tuple[Source, ...]:
    """Give the deep images of each folder one `scale` if they are numbered frames, as `open_clip` does."""
    folders = defaultdict(list)
    for source in sources:
        if source.kind == "image" and source.paths[0].suffix.lower() not in JPEG_SUFFIXES:
            folders[source.paths[0].parent].append(source.paths[0])

    scales: dict[Path, Range | None] = {}
    for files in folders.values():
        if len(files) > 1:
            clip = ImageClip(dict(enumerate(files)), Reading(stretch=reading.stretch), are_unrelated=True)
            scales |= dict.fromkeys(files, clip.shared_scale())
    return tuple(replace(source, scale=scales.get(source.paths[0])) for source in sources)


def cut_segment(clip: Clip, seconds: tuple[float, float] | None, *, may_be_trimmed: bool = False) -> Clip:
    """Return the frames between two times, or all of them if the video `is_trimmed` to these times already.

    If fewer than two of a video's selected frames lie between the times, the selection begins anew at the first time.

    Raises:
        ValueError: There is no frame between them, or the frames have no times. The clip is then closed.
    """
    if seconds is None:
        return clip
    if not clip.has_times:
        clip.close()
    clip.need_times(PART)
    name = clip.files[0].name if clip.files else ""
    if is_trimmed(name, clip.duration, seconds, is_likely=may_be_trimmed):
        return clip

    bounds = frame_bounds(seconds)
    part = clip.part(slice(*(bisect_left(clip.numbers, bound, key=clip.time) for bound in bounds)))
    if len(part.numbers) < PAIR and isinstance(clip, VideoClip):
        part = clip.select_within(*(bisect_left(range(clip.length), bound, key=clip.time) for bound in bounds))
    if not part.numbers:
        clip.close()
        raise ValueError(
            f"{clip.files[0]} lasts {clip.duration:.3g} seconds, and has no frame from {seconds[0]:g} to {seconds[1]:g}"
        )
    return part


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


def is_several(source: Any) -> bool:
    """Return whether a source is a list or a stack of images."""
    if isinstance(source, np.ndarray | Tensor):
        return source.ndim >= STACK_AXES or is_grey_stack(source)
    return isinstance(source, list | tuple)


def _open_path(path: Path, reading: Reading, *, collection: bool) -> Clip:
    if path.is_dir():
        images: Sequence[Path] = files_in(path)
        if not images:
            raise ValueError(f"folder {path} contains no images; pass a folder of frames, or videos one by one")
        if collection or reading.skip_broken:
            _warn_of_unused(path, set(path.iterdir()) - set(images))
        if not collection:
            return open_frame_folder(path, reading)
        with suppress(ValueError):
            images = [path / name for name in one_series(image.name for image in images).names]
        return open_clip(images, reading, collection=True)

    if not path.exists() and (matches := _matching_files(path)):
        return open_clip(
            matches[0] if len(matches) == 1 and kind_of(matches[0]) == "video" else matches,
            reading,
            collection=collection,
        )
    sources = find_clips(path, (*FILES, "part")).items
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
