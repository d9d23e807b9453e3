"""Frame times of the readers of OpenCV, decord and torchcodec that users open themselves."""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import chain, pairwise
from typing import Any

import numpy as np

from midway_hub._utils.timestamps import repair_times
from midway_hub.media.video.images import FOLDER_FPS

# OpenCV's property ids; OpenCV is not a dependency
CAP_PROP_POS_MSEC = 0
CAP_PROP_FPS = 5
CAP_PROP_FRAME_COUNT = 7

REPEAT_INTERVAL = 1e-4  # seconds by which a frame follows one with the same time, while the next time is unknown


@dataclass(frozen=True)
class Timing:
    """When the frames of a clip are shown.

    Attributes:
        fps: The average frame rate, at which frames follow the last timestamp.
        timestamps: Increasing times of the first frames in seconds, as far as they are known.
        is_growing: Timestamps are added while the frames are read.
        is_assumed: The frames have no times, and `fps` only says how fast to show them.
    """

    fps: float
    timestamps: Sequence[float] = ()
    is_growing: bool = False
    is_assumed: bool = False

    def time(self, number: int) -> float:
        """Return the seconds from frame 0 to a frame."""
        if not self.timestamps:
            return number / self.fps
        known = min(number, len(self.timestamps) - 1)
        return self.timestamps[known] - self.timestamps[0] + (number - known) / self.fps


IMAGE_TIMING = Timing(FOLDER_FPS, is_assumed=True)


class MissingRateError(ValueError):
    """Frames that have no times were to be selected by seconds."""


def missing_rate(name: object, option: str) -> MissingRateError:
    """Return the error for an option that selects the frames of a source by seconds, although they have no times."""
    return MissingRateError(
        f"{option} selects frames by seconds, but the frames of {name} have no times; give their rate with "
        f"--frame-rate (frame_rate=). To resume an output for which {FOLDER_FPS:g} per second were assumed, use "
        f"--frame-rate {FOLDER_FPS:g}"
    )


def is_open_reader(source: Any) -> bool:
    """Return whether a source is a reader of OpenCV, decord or torchcodec. None of them has to be imported."""
    return hasattr(source, "grab") or hasattr(source, "get_avg_fps") or is_torchcodec_decoder(source)


def is_torchcodec_decoder(source: Any) -> bool:
    """Return whether a source is a `VideoDecoder` of torchcodec."""
    return hasattr(source, "get_frame_at")


def read_opencv_capture(capture: Any, *, ahead: bool = False) -> tuple[Iterator[np.ndarray], Timing]:
    """Return the BGR frames of a `cv2.VideoCapture`, and their timing, which is filled in as they are read.

    With `ahead`, a file is read one frame ahead, so that the time of the next frame is known too.
    """
    get = getattr(capture, "get", lambda _: 0)

    def frames() -> Iterator[np.ndarray]:
        while (frame := capture.read()[1]) is not None:
            yield frame

    stated = get(CAP_PROP_FPS)
    fps = _valid_rate(stated)
    if not get(CAP_PROP_FRAME_COUNT) > 0:  # a camera's list of times would grow without end
        return frames(), Timing(fps, is_assumed=fps != stated)
    return _note_times(((frame, get(CAP_PROP_POS_MSEC) / 1000) for frame in frames()), fps, ahead=ahead)


def read_torchcodec_decoder(decoder: Any, *, ahead: bool = False) -> tuple[Iterator[Any], Timing]:
    """Do as `read_opencv_capture` for a `VideoDecoder` of torchcodec, which tells a time only with its frame."""
    frames = map(decoder.get_frame_at, range(len(decoder)))
    fps = _valid_rate(decoder.metadata.average_fps or 0)
    return _note_times(((frame.data, frame.pts_seconds) for frame in frames), fps, ahead=ahead)


def decord_timing(reader: Any) -> Timing:
    """Return the timing of a `decord.VideoReader`."""
    fps = _valid_rate(reader.get_avg_fps())
    timestamps = reader.get_frame_timestamp(range(len(reader)))[:, 0]
    if not (np.diff(timestamps) > 0).all():
        timestamps = repair_times(timestamps, 1 / fps)[:-1]
    return Timing(fps, timestamps.tolist())


def _note_times[T](frames: Iterable[tuple[T, float]], fps: float, *, ahead: bool) -> tuple[Iterator[T], Timing]:
    """Split frames from their times in seconds. A time that does not increase is replaced by one that does."""
    timestamps: list[float] = []

    def noted() -> Iterator[T]:
        previous = 0.0
        for frame, seconds in frames:
            if not timestamps or seconds > timestamps[-1]:
                timestamps.append(seconds)
            else:
                is_repeated = seconds == previous and seconds > 0  # some backends of OpenCV always report 0
                timestamps.append(timestamps[-1] + (REPEAT_INTERVAL if is_repeated else 1 / fps))
            previous = seconds
            yield frame

    delayed = (frame for frame, _ in pairwise(chain(noted(), [None])) if frame is not None)
    return delayed if ahead else noted(), Timing(fps, timestamps, is_growing=True)


def _valid_rate(fps: float) -> float:
    return fps if 0 < fps < math.inf else FOLDER_FPS
