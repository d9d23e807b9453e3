"""What an .npz of a result records besides its arrays, so that `load_result` finds its frames and no others."""

import json
import os
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from midway_hub._utils.files.shared_paths import shown_name
from midway_hub.media.clip import Clip, Frame
from midway_hub.media.video import VideoError
from midway_hub.media.video.depth import evenly_spaced

HEADER = "result"  # the array of an .npz with what `load_result` needs besides the arrays: the bytes of JSON
SAMPLED_FRAMES = 12  # of each file, and of the frames in memory
THUMBNAIL_SIDE = 8  # pixels


def header_array(model: str, **entries: Any) -> dict[str, np.ndarray]:
    """Return the `HEADER` of an .npz by its name, given JSON values."""
    header = {"format": 1, "model": shown_name(model), **entries}
    return {HEADER: np.frombuffer(json.dumps(header).encode(), np.uint8)}


def describe_frames(source: Clip | Frame) -> dict[str, Any]:
    """Return the origins of some frames, how they were read, and `samples` by which to recognise them.

    A sample is a position, a height and width, and a `thumbnail`. There are none if the source is gone.
    """
    frames = [source] if isinstance(source, Frame) else [*map(source.frame, range(len(source.numbers)))]
    positions = sampled_positions([frame.origin.file for frame in frames])
    samples = []
    with suppress(OSError, ValueError, VideoError):
        sampled = frames if isinstance(source, Frame) else source.at(positions)
        for position, frame in zip(positions, sampled, strict=True):
            pixels = frame.rgb
            samples.append([position, pixels.shape[:2], thumbnail(pixels).tobytes().hex()])

    return {
        "frames": [int(frame.origin.frame) for frame in frames],
        "times": [frame.origin.time for frame in frames],
        "files": relative_names([frame.origin.file for frame in frames], frames[0].files),
        "stems": [frame.stem for frame in frames],
        "reading": _plain(asdict(frames[0].reading)),
        "samples": samples,
    }


def sampled_positions(files: Sequence[object]) -> list[int]:
    """Choose the frames that are compared, given the file of each: every image, and some frames of every video."""
    by_file = defaultdict(list)
    for position, file in enumerate(files):
        by_file[file].append(position)
    return sorted(each[index] for each in by_file.values() for index in evenly_spaced(len(each), SAMPLED_FRAMES))


def thumbnail(pixels: np.ndarray) -> np.ndarray:
    """Return the mean colours of a grid on a frame (H, W, 3) uint8, on which all decoders nearly agree."""
    return np.asarray(Image.fromarray(pixels).resize((THUMBNAIL_SIDE, THUMBNAIL_SIDE), Image.Resampling.BOX)).ravel()


def relative_names(files: Sequence[Path | None], others: Iterable[Path] = ()) -> list[str | None]:
    """Return the paths of files from the folder that contains them and some `others`."""
    try:
        root = os.path.commonpath({file.parent for file in {*files, *others} if file and not file.is_dir()})
    except ValueError:  # there are none, or they are on several drives
        return [file.name if file else None for file in files]
    return [file.relative_to(root).as_posix() if file else None for file in files]


def _plain(reading: Mapping[str, Any]) -> dict[str, Any]:
    """Turn NumPy's numbers into Python's, and leave out the reader, which another machine may lack."""
    omitted = {"reader", *(name for name in ("sample_fps", "frame_rate") if reading[name] is None)}
    return {name: np.asarray(value).item() for name, value in reading.items() if name not in omitted}
