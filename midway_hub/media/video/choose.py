"""Opening a video, and which reader does it."""

import difflib
import importlib
import logging
import os
from importlib import metadata
from pathlib import Path
from typing import Any

from midway_hub.media.video.container import index_video
from midway_hub.media.video.index_cache import cached_index
from midway_hub.media.video.other_readers import DecordReader, StillReader, TorchCodecReader
from midway_hub.media.video.pyav_reader import PyAVReader
from midway_hub.media.video.reader import FrameReader, VideoError

logger = logging.getLogger("midway_hub")

READERS: dict[str, Any] = {r.name: r for r in (PyAVReader, TorchCodecReader, DecordReader)}


def open_video(
    path: str | os.PathLike[str],
    *,
    reader: str = "auto",
    stream: int | None = None,
    num_threads: int = 0,
    index_cache: str | os.PathLike[str] | None = None,
) -> FrameReader:
    """Open a video for frame-exact reading; use the result as a context manager. A picture is a video of one frame.

    `"auto"` is PyAV: it is exact on every file tried, and reports corrupt frames. decord and torchcodec conceal them,
    so they are used only when asked for, and are refused for files that they are known to misread.

    Args:
        reader: "auto", "pyav", "decord" or "torchcodec".
        stream: Index of a video stream within the container; None for the one that FFmpeg picks.
        num_threads: Decoding threads, 0 for the decoder's choice; 1 is best where many processes read.
        index_cache: Folder that caches the frame index; without it, the whole file is scanned whenever it is opened.

    Raises:
        FileNotFoundError: There is no such file.
        ValueError: There is no such reader, or `num_threads` is negative.
        VideoError: The file cannot be opened, has no such stream, or the reader asked for is missing or would be wrong.
    """
    if reader != "auto" and reader not in READERS:
        close = difflib.get_close_matches(str(reader), ["auto", *READERS])
        hint = f"; did you mean {close[0]!r}?" if close else ""
        raise ValueError(f"unknown reader {reader!r}, the readers are 'auto', {', '.join(map(repr, READERS))}{hint}")
    if isinstance(num_threads, bool) or not isinstance(num_threads, int) or num_threads < 0:
        raise ValueError(f"num_threads must be 0 (automatic) or a positive integer, got {num_threads!r}")
    index = (
        index_video(Path(path), stream) if index_cache is None else cached_index(Path(path), stream, Path(index_cache))
    )
    if index.still and reader in ("auto", PyAVReader.name):
        return StillReader(index, num_threads=num_threads)
    if index.cut and index.packets is not None:
        logger.warning("%s: only the first %d frames can be read: %s", path, len(index), index.cut)
    if reader == "auto":
        return PyAVReader(index, num_threads=num_threads)
    asked = READERS[reader]
    if error := _import_error(asked):
        raise VideoError(f"{path}: reader {reader!r} cannot be used here: {error}; use reader='auto'")
    if reason := asked.refusal(index):
        raise VideoError(f"{path}: reader {reader!r} is not exact for this file: {reason}; use reader='auto'")
    return asked(index, num_threads=num_threads)


def available_readers() -> dict[str, str]:
    """Return by reader the version of its package, or a reason: "not installed ..." or "cannot be imported ..."."""
    return {name: _import_error(reader) or metadata.version(reader.package) for name, reader in READERS.items()}


def _import_error(reader: type[FrameReader]) -> str | None:
    try:
        importlib.import_module(reader.package)
    except ModuleNotFoundError as error:
        if error.name == reader.package:
            return f"not installed (pip install {reader.package})"
        return f"cannot be imported: {error}"
    except Exception as error:  # a shared library that does not load fails in the package's own way
        return f"cannot be imported: {str(error).strip().splitlines()[0]}"
    return None
