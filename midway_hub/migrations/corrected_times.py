"""Videos to whose frames releases up to 0.7 gave wrong times, so that their outputs have to be computed again.

If the frames' times did not increase throughout, those releases spaced all frames by FFmpeg's average rate. They
also took over the pauses that FFmpeg misplaces in AVI.
"""

from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from PIL import Image

from midway_hub._utils.timestamps import DEFAULT_FPS, MAX_REORDER, MAX_STATED_FPS, has_early_pauses, repair_times

if TYPE_CHECKING:
    from av.container import InputContainer
    from av.video.stream import VideoStream

_TOLERANCE = 1e-3  # seconds, to which some containers round their times


def was_mistimed_by_0_7(path: Path) -> bool:
    """Return whether the frames of a video have other times than in 0.7; False for any other file or a folder.

    It reads all packets, and decodes them only if their times are irregular.
    """
    import av

    with suppress(Exception), Image.open(path) as image:  # Pillow raises anything for other files
        if image.format not in ("MPEG", "GIF"):  # which FFmpeg may read as videos
            return False
    with suppress(av.FFmpegError, OSError, ValueError):
        with _open(path) as container:
            stream = container.streams.best("video")
            if stream is None or stream.codec_context is None:
                return False
            packets = [(packet.pts, packet.dts) for packet in container.demux(stream) if packet.size]
            times, decode_times = np.array(packets, np.float64).reshape(-1, 2).T
            context, format, index = stream.codec_context, container.format.name, stream.index
            if _are_regular(times, format, has_b_frames=bool(context.has_b_frames)):
                return has_early_pauses(format, context.codec.canonical_name, times, decode_times)
        with _open(path) as container:
            return _has_other_times(container, container.streams[index])
    return False


def _open(path: Path) -> InputContainer:
    import av

    return av.open(str(path.absolute()), container_options={"protocol_whitelist": "file"})


def _are_regular(times: np.ndarray, format: str, *, has_b_frames: bool) -> bool:
    """Return whether packets have distinct presentation times, which are reordered as B-frames need."""
    if np.isnan(times).any() or len(np.unique(times)) < len(times):
        return False
    reordering = np.abs(times.argsort() - np.arange(len(times))).max(initial=0)
    if has_b_frames:
        return format != "avi" and 0 < reordering <= MAX_REORDER
    return reordering == 0


def _has_other_times(container: InputContainer, stream: VideoStream) -> bool:
    import av

    frames = []
    for packet in container.demux(stream):
        with suppress(av.FFmpegError):
            frames += [(frame.pts, frame.dts) for frame in packet.decode()]
    shown, decoded = np.array(frames, np.float64).reshape(-1, 2).T
    if (np.diff(shown) > 0).all():
        return False

    # Seconds from one frame to the next, in 0.7 and where the times tell nothing
    tick = float(stream.time_base)
    period = 1 / float(stream.average_rate or stream.guessed_rate or DEFAULT_FPS)
    earlier = period if period < tick else round(period / tick) * tick
    stated = float(stream.codec_context.framerate or 0)
    if container.format.flags & av.format.Flags.no_timestamps.value and 0 < stated < MAX_STATED_FPS:
        period = 1 / stated

    times = repair_times(shown, period / tick, decoded)[:-1] * tick
    return bool(np.abs(times - np.arange(len(times)) * earlier).max() > _TOLERANCE)
