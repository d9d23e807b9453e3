"""Opening a clip: the one place that decides what a clip is, and which reader reads it."""

import difflib
import importlib
import logging
import os
from collections.abc import Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

from PIL import Image

from midway_hub.media.deep_colour import has_deep_colour
from midway_hub.media.finding import is_animation
from midway_hub.media.tiff import is_tiff_stack
from midway_hub.media.video.images import (
    AnimationReader,
    ImageFilesReader,
    TiffStackReader,
    numbered_pictures,
    open_files,
)
from midway_hub.media.video.index_cache import cached_index
from midway_hub.media.video.indexing import index_video
from midway_hub.media.video.other_readers import DecordReader, TorchCodecReader
from midway_hub.media.video.pyav_reader import PyAVReader
from midway_hub.media.video.reader import FrameReader, VideoError, VideoIndex

logger = logging.getLogger("midway_hub")

READERS: dict[str, Any] = {r.name: r for r in (PyAVReader, TorchCodecReader, DecordReader)}


def open_video(
    path: str | os.PathLike[str],
    *,
    reader: str = "auto",
    stream: int | None = None,
    num_threads: int | None = None,
    index_cache: str | os.PathLike[str] | None = None,
    stretch: bool = False,
) -> FrameReader:
    """Open a clip for frame-exact reading: a video, a folder of frames, a multi-page TIFF, an animation or an image.

    A folder's images are sorted by the numbers in their names, and a warning names those that are not frames, such as
    a preview. Folders and TIFFs are treated as 24 frames per second and, like animated PNG and WebP, are always read
    with Pillow.

    `"auto"` selects PyAV, which was frame-accurate on every file tested and reports corrupt frames. decord and
    torchcodec conceal corruption, so they are used only on request, and never for files that they are known to misread.
    HDR video (PQ and HLG) is tone-mapped to SDR, wide gamuts (BT.2020 and P3) are converted to BT.709, and transparent
    pixels become mid-grey. Such videos are always read with PyAV, and so are those in YCgCo.

    Args:
        path: The file or folder.
        reader: "auto", "pyav", "decord" or "torchcodec".
        stream: Index of a video stream within the container; None for the one that FFmpeg picks.
        num_threads: Threads for decoding and colour conversion, 0 for automatic; 1 is best with many worker processes.
            The default is automatic, except that PyAV decodes H.264 with one thread: with several, it may conceal
            damage that one thread reports. Some damage shows to neither.
        index_cache: Folder that caches the frame index; without it, the whole file is scanned whenever it is opened.
        stretch: Map the range of values that the clip uses to the full scale, for thermal and microscopy footage. The
            range is measured once, on frames spread over the clip, so that brightness does not flicker.

    Returns:
        The reader; use it as a context manager.

    Raises:
        FileNotFoundError: There is no such file.
        ValueError: The reader is unknown, `num_threads` is negative, or a folder's images are not one clip.
        VideoError: The file cannot be opened, has no such stream, or the requested reader is missing or would misread
            it.

    Note:
        A TIFF with several channels or slices per frame, such as an ImageJ hyperstack, is refused.

        `stretch` measures the range on 16 frames from all over the clip, and ignores the most extreme 0.01% of the
        pixels. For an iterator, the tasks use the first frame. The commands stretch separate images separately, whereas
        the functions use one range per call. `demo`, `live` and the web app work at 8 bits, and stretch a narrow range
        automatically.

        Pixels of 16 bits are scaled to the smallest bit depth that fits the whole clip, which is read once to find it.
        If they span less than a quarter of that scale, they are stretched. Floats in [0, 1] keep their own scale.
        The first frame sets the scale of an iterator, a `MotionStream` or a frame-by-frame tracker. Later values that
        exceed this scale by up to a quarter are clipped, and larger ones raise a ValueError. Colour clips are rounded
        to 8 bits after scaling.

        Times are seconds since the first frame, and come from the video's timestamps. Irregular ones are repaired:

        - Frames with the same timestamp get increasing times, within one frame of the stored time.
        - A frame without a timestamp follows the preceding frame at the video's usual interval.
        - If the clock starts again, as in joined recordings, the times continue after the preceding frame.
        - A stream without a container, such as a `.h264` or `.hevc` file, has the frame rate in its header. If the
          header has none, 25 frames per second are assumed, with a warning.
    """
    if reader != "auto" and reader not in READERS:
        close = difflib.get_close_matches(str(reader), ["auto", *READERS])
        hint = f"; did you mean {close[0]!r}?" if close else ""
        raise ValueError(f"unknown reader {reader!r}; choose from 'auto', {', '.join(map(repr, READERS))}{hint}")
    if num_threads is not None and (type(num_threads) is not int or num_threads < 0):
        raise ValueError(f"num_threads must be None, 0 (automatic) or a positive integer, got {num_threads!r}")

    place = Path(path)
    video: FrameReader
    if place.is_dir():
        video = open_files(place, numbered_pictures(place))
    elif is_tiff_stack(place):
        video = TiffStackReader(place)
    elif is_animation(place) and not _has_deep_colour(place):
        video = AnimationReader(place)
    else:
        index = index_video(place, stream) if index_cache is None else cached_index(place, stream, Path(index_cache))
        video = _open_indexed(index, reader, num_threads)
    if video.index.cut and (video.index.packets is not None or isinstance(video, TiffStackReader)):
        logger.warning("%s: only the first %d frames can be read: %s", path, len(video), video.index.cut)
    video.stretch = stretch
    return video


def open_images(files: Sequence[str | os.PathLike[str]], *, stretch: bool = False) -> FrameReader:
    """Open image files of one size as the frames of a clip, in the order given.

    Args:
        files: At least one image file.
        stretch: As for `open_video`.

    Returns:
        The reader; use it as a context manager.

    Raises:
        FileNotFoundError: The first file does not exist.
        ValueError: There are no files, or the first is not an image.
    """
    paths = [Path(file) for file in files]
    if not paths:
        raise ValueError("a clip needs at least one image, got none")
    video = open_files(paths[0], paths)
    video.stretch = stretch
    return video


def _has_deep_colour(path: Path) -> bool:
    with Image.open(path) as image:
        return has_deep_colour(image)


def _open_indexed(index: VideoIndex, reader: str, num_threads: int | None) -> FrameReader:
    path = index.path
    if index.still and reader in ("auto", PyAVReader.name):
        return ImageFilesReader(index, [path])
    if reader == "auto" or index.needs_colour_conversion:
        return PyAVReader(index, num_threads=num_threads)
    asked = READERS[reader]
    if error := _import_error(asked):
        raise VideoError(f"{path}: reader {reader!r} cannot be used here: {error}; use reader='auto'")
    if reason := asked.refusal(index):
        raise VideoError(f"{path}: reader {reader!r} is not frame-accurate for this file: {reason}; use reader='auto'")
    return asked(index, num_threads=num_threads or 0)


def available_readers() -> dict[str, str]:
    """Map each reader to its package version, or to a reason: "not installed ..." or "cannot ..."."""
    return {name: _import_error(reader) or metadata.version(reader.package) for name, reader in READERS.items()}


def _import_error(reader: type[FrameReader]) -> str | None:
    try:
        module = importlib.import_module(reader.package)
    except Exception as error:  # a shared library that does not load fails in the package's own way
        if isinstance(error, ModuleNotFoundError) and error.name == reader.package:
            return f"not installed (pip install {reader.package})"
        return "cannot be imported: " + str(error).strip().partition("\n")[0]
    if getattr(module, "ffmpeg_major_version", True) is None:  # torchcodec, which then reads only images
        return "cannot load FFmpeg's shared libraries (install FFmpeg)"
    return None
