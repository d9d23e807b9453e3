"""List the frames of a video and their times, in one pass over its packets that decodes only the first frames."""

import logging
from fractions import Fraction
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from midway_hub._utils.timestamps import DEFAULT_FPS, MAX_REORDER, MAX_STATED_FPS, repair_times
from midway_hub.media.video.container import (
    ALPHA_DECODERS,
    best_stream,
    check_file,
    default_threads,
    open_container,
    pick_stream,
    unhidden,
    why,
)
from midway_hub.media.video.filters import FilterGraph
from midway_hub.media.video.images import index_still
from midway_hub.media.video.integrity import check_container
from midway_hub.media.video.nal_units import NalUnits
from midway_hub.media.video.reader import NO_TIME, Packets, VideoError, VideoIndex, ticks

if TYPE_CHECKING:
    from av.container import InputContainer
    from av.packet import Packet
    from av.video.frame import VideoFrame
    from av.video.stream import VideoStream


logger = logging.getLogger("midway_hub")

_SUBTICKS = 1000  # per tick of the container, so that repaired times fit between two of its ticks
_PICTURES = ("_pipe", "image2")  # how FFmpeg's names of the formats of pictures end
_PROFILED = ("apng", "png")
_HEAD_FRAMES = 3
_HEAD_PACKETS = 100


def index_video(path: Path, stream: int | None = None) -> VideoIndex:
    """List the frames of a video, at least one; `stream` None is the one that FFmpeg picks.

    Raises:
        VideoError: It cannot be opened, has no such stream, or no frame of it can be decoded.
    """
    check_file(path)
    with open_container(path) as container:
        video = pick_stream(container, stream, path)
        if container.format.name.endswith(_PICTURES):
            still = index_still(path, packets=_count_packets(path, video.index))
            if still is not None:
                return still
        missing, broken_at = check_container(path)
        scan = Scan(container, video, broken_at)
        if scan.first_frame is None:
            reason = scan.head_error or "it contains no complete frame"
            raise VideoError(f"{path}: no frame of video stream {video.index} can be decoded: {reason}")
        packets, times, decode_times = _frame_times(path, container, video, scan)
        cut = _why_cut(video, scan, missing)
        if cut and packets is not None:
            times = times[: _contiguous(times, packets)]

        codec = video.codec_context.codec.canonical_name
        time_base = _fraction(video.time_base)
        has_start = times[0] != NO_TIME and not _has_made_up_times(container, video)
        start_time = _start_time(container, video, int(times[0]) * time_base) if has_start else 0.0
        if _is_increasing(times):
            end = int(times[-1]) + _last_duration(times, video, scan)
        else:
            time_base, repaired = _repaired(times, decode_times, video)
            times, end = repaired[:-1], int(repaired[-1])
        if _is_raw(container) and len(times) > 1 and not _stated_rate(video) and codec != "mpeg4":  # which has times
            logger.warning(
                "%s states no frame rate, so it counts as %d frames per second; to give it one, run "
                "`ffmpeg -r RATE -i FILE -c copy NEW.mp4`",
                path,
                DEFAULT_FPS,
            )
        return VideoIndex(
            path=path,
            stream=video.index,
            is_default_stream=video.index == best_stream(container).index,
            format=container.format.name,
            codec=codec,
            pixel_format="yuva420p" if _has_separate_alpha(video) else scan.first_frame.format.name,
            **_geometry(scan.first_frame, video),
            time_base=time_base,
            pts=times,
            end=end,
            packets=packets,
            only_idr=scan.only_idr,
            announced=video.frames - int(scan.packets.discard.sum()) if video.frames else None,
            cut=cut,
            start_time=start_time,
            transfer=int(video.codec_context.color_trc),
            colour_matrix=int(scan.first_frame.colorspace),
            primaries=int(video.codec_context.color_primaries),
        )


class Scan:
    """The packets of a stream up to where its container breaks, at the offset `broken_at`; it is read to its end.

    Attributes:
        rows: (pts, dts, size, key, discard, corrupt) of every packet, in decode order.
        durations: Duration in ticks by presentation time, 0 where it is not known.
        only_idr: Every key frame resets the decoder (H.264; True for other codecs).
        head: Presentation times of the first pictures that come out, hidden ones included.
        first_frame: The first of them, for its size and format; its pixels are not exact.
        head_error: Why a packet up to there was rejected.
        tail_error: Why reading stops before the end.
    """

    def __init__(self, container: InputContainer, video: VideoStream, broken_at: int | None) -> None:
        self.rows: list[tuple[int, int, int, bool, bool, bool]] = []
        self.durations: dict[int, int] = {}
        self.only_idr = True
        self.head: list[int] = []
        self.first_frame: VideoFrame | None = None
        self.head_error: str | None = None
        self.tail_error: str | None = None
        self._run(container, video, broken_at)

    @cached_property
    def packets(self) -> Packets:
        pts, dts, size, key, discard, _ = (np.array(column) for column in zip(*self.rows, strict=True))
        return Packets(pts, dts, size, key, discard)

    def _run(self, container: InputContainer, video: VideoStream, broken_at: int | None) -> None:
        import av

        context = video.codec_context
        context.thread_count = 1
        context.options = {"skip_loop_filter": "all"}  # no pixel of these pictures is used
        h264 = NalUnits("h264", context.extradata) if context.codec.canonical_name == "h264" else None
        try:
            for packet in container.demux(video):
                if not packet.size:
                    continue
                if broken_at is not None and (packet.pos or 0) >= broken_at:
                    self.tail_error = f"the container is damaged at byte {broken_at}"
                    break
                pts, dts = ticks(packet.pts), ticks(packet.dts)
                self.rows.append((pts, dts, packet.size, packet.is_keyframe, packet.is_discard, packet.is_corrupt))
                self.durations[pts] = packet.duration or 0
                if h264 and packet.is_keyframe and not h264.has_idr(packet):
                    self.only_idr = False
                if len(self.head) < _HEAD_FRAMES and (len(self.rows) <= _HEAD_PACKETS or not self.head):
                    self._decode_head(context, packet)
        except av.FFmpegError as error:
            self.tail_error = why(error)
        if len(self.head) < _HEAD_FRAMES:
            self._decode_head(context, None)
        while self.rows and self.rows[-1][-1]:  # corrupt
            self.rows.pop()
            self.tail_error = self.tail_error or "it ends in the middle of a frame"

    def _decode_head(self, context: Any, packet: Packet | None) -> None:
        import av

        try:
            frames = context.decode(unhidden(packet) if packet is not None and packet.is_discard else packet)
        except av.FFmpegError as error:
            self.head_error = self.head_error or why(error)
            return
        for frame in frames:
            self.first_frame = self.first_frame or frame
            self.head.append(ticks(frame.pts))


def _has_separate_alpha(video: VideoStream) -> bool:
    """Return whether a stream is VP8 or VP9 with an alpha channel, which Matroska stores beside the frames."""
    tags = {key.lower(): value for key, value in video.metadata.items()}
    return video.codec_context.codec.canonical_name in ALPHA_DECODERS and tags.get("alpha_mode") == "1"


def _start_time(container: InputContainer, video: VideoStream, first_frame: Fraction) -> float:
    """Seconds by which the first frame, shown at `first_frame` seconds, follows the start of the earliest stream."""
    starts = [
        stream.start_time * _fraction(stream.time_base)
        for stream in (video, *container.streams.audio)
        if stream.start_time is not None
    ]
    return float(first_frame - min([first_frame, *starts]))


def _fraction(ratio: Any) -> Fraction:
    """Convert a ratio of PyAV, which has a class of its own for them."""
    return Fraction(ratio.numerator, ratio.denominator)


def _is_raw(container: InputContainer) -> bool:
    """Return whether a file is a codec's bare stream, without a container that would store times."""
    from av.format import Flags

    return bool(container.format.flags & Flags.no_timestamps.value)


def _stated_rate(video: VideoStream) -> Fraction | None:
    """Return the frame rate in the codec's own header, if it has one."""
    rate = video.codec_context.framerate
    return _fraction(rate) if rate and rate < MAX_STATED_FPS else None


def _nominal_rate(video: VideoStream) -> Fraction:
    """Return the frame rate to assume where the frames' times do not tell it."""
    # Of a raw stream, FFmpeg's average rate is always its default, and so is its guess for high rates
    rate = _stated_rate(video) if _is_raw(video.container) else video.average_rate or video.guessed_rate
    return _fraction(rate or DEFAULT_FPS)


def _repaired(times: np.ndarray, decode_times: np.ndarray, video: VideoStream) -> tuple[Fraction, np.ndarray]:
    """Return a time base, and in its ticks the `repair_times` (frames + 1,) of times that do not increase."""
    time_base, rate = _fraction(video.time_base), _nominal_rate(video)
    period = float(1 / (rate * time_base))
    shown, decoded = (np.where(each == NO_TIME, np.nan, each) for each in (times, decode_times))
    repaired = repair_times(shown, period, decoded)

    # A clock may be too coarse for the frame rate: Matroska and WebM count milliseconds
    numbers = np.arange(len(repaired), dtype=np.int64)
    if period < 1 and np.abs(repaired - numbers * period)[:-1].max() <= 1:
        return 1 / rate, numbers
    subticks = (repaired * _SUBTICKS).round().astype(np.int64)
    return time_base / _SUBTICKS, np.maximum.accumulate(subticks - numbers) + numbers  # still distinct after rounding


def _frame_times(
    path: Path, container: InputContainer, video: VideoStream, scan: Scan
) -> tuple[Packets | None, np.ndarray, np.ndarray]:
    """List the frames that decoding will put out.

    Returns:
        The packets, if their times tell the frames apart. The stored presentation times of the frames, which increase
        if there are packets. The decode times at which the frames come out, if the video had to be decoded.
    """
    packets = scan.packets
    made_up = _has_made_up_times(container, video)
    times, decoded = np.sort(packets.pts[~packets.discard]), np.unique(packets.pts)
    if not made_up and _in_display_order(packets, times):
        if scan.head_error is None:
            # Leading pictures of the first key frame refer to what is not there, and do not come out.
            first_key = packets.pts[np.argmax(packets.key)]
            lost = decoded[(decoded < max(first_key, scan.head[0])) & ~np.isin(decoded, scan.head)]
            times, decoded = np.setdiff1d(times, lost), np.setdiff1d(decoded, lost)
            if decoded[: len(scan.head)].tolist() == scan.head:
                return packets, times, times[:0]
        elif np.isin(scan.head, decoded).all():
            return packets, times, times[:0]
    logger.info("%s: the packets have no frame timestamps; decoding the video once to count its frames", path)
    shown, decode_times = np.array(_decode_times(path, video.index), np.int64).reshape(-1, 2).T.copy()
    is_indexed = _is_increasing(shown) and not made_up and np.isin(shown, times).all()
    return packets if is_indexed else None, shown, decode_times


def _has_made_up_times(container: InputContainer, video: VideoStream) -> bool:
    """AVI stores no presentation times; FFmpeg makes them up in decode order."""
    return container.format.name == "avi" and bool(video.codec_context.has_b_frames)


def _is_increasing(times: np.ndarray) -> bool:
    """Return whether there are times, none is missing, and each is later than the one before."""
    return bool(len(times) and times[0] != NO_TIME and (times[1:] > times[:-1]).all())


def _in_display_order(packets: Packets, times: np.ndarray) -> bool:
    """The packets' times are all there, all different, and reordered no further than a decoder can."""
    if not _is_increasing(times):
        return False
    rank = np.searchsorted(times, packets.pts[~packets.discard])
    return bool(np.abs(rank - np.arange(len(rank))).max() <= MAX_REORDER)


def _decode_times(path: Path, stream: int) -> list[tuple[int, int]]:
    """Decode a stream, and return the presentation time and the decode time of each frame."""
    import av

    times: list[tuple[int, int]] = []
    with open_container(path) as container:
        video = container.streams[stream]
        video.codec_context.thread_count = default_threads(video.codec_context.codec.canonical_name)
        video.codec_context.thread_type = "AUTO"
        packets = container.demux(video)
        while True:
            try:
                times.extend((ticks(frame.pts), ticks(frame.dts)) for frame in next(packets).decode())
            except StopIteration:
                return times
            except av.FFmpegError:
                continue


def _why_cut(video: VideoStream, scan: Scan, missing: int) -> str | None:
    if not missing and not scan.tail_error:
        return None
    if video.frames and len(scan.rows) >= video.frames:
        return None  # what is missing is not video
    reason = f"the file is cut off, {missing} bytes of it are missing" if missing else scan.tail_error
    return f"{reason} (its container announces {video.frames} frames)" if video.frames else reason


def _contiguous(times: np.ndarray, packets: Packets) -> int:
    """How many frames at the start of a cut-off file follow each other without a missing one.

    A missing packet is shown after the last one's decode time. Behind that time, a frame surely follows the one before
    when none of this file's frames is short enough to fit between them.
    """
    gaps = np.diff(times)
    if not len(gaps):
        return len(times)
    follows = (times[1:] <= packets.dts.max()) | (gaps < 2 * gaps.min())
    return len(times) if follows.all() else int(np.argmin(follows)) + 1


def _ticks_per_frame(video: VideoStream) -> int:
    return max(1, round(1 / (_nominal_rate(video) * _fraction(video.time_base))))


def _last_duration(times: np.ndarray, video: VideoStream, scan: Scan) -> int:
    known = scan.durations.get(int(times[-1]))
    if known:
        return known
    return int(np.median(np.diff(times))) if len(times) > 1 else _ticks_per_frame(video)


def _count_packets(path: Path, stream: int) -> int:
    with open_container(path) as container:
        return sum(bool(packet.size) for packet in container.demux(container.streams[stream]))


def _geometry(frame: VideoFrame, video: VideoStream) -> dict[str, Any]:
    """Displayed size, pixel shape and orientation, from the display matrix (16.16 fixed point, row by row)."""
    matrix = (1, 0, 0, 1)
    if stored := _display_matrix(frame, video.codec_context.codec.canonical_name):
        a, b, c, d = stored
        straight = abs(a) + abs(d) >= abs(b) + abs(c)
        a, b, c, d = (-1 if value < 0 else 1 for value in stored)
        matrix = (a, 0, 0, d) if straight else (0, b, c, 0)
    width, height = (frame.width, frame.height) if matrix[0] else (frame.height, frame.width)
    aspect = _fraction(video.sample_aspect_ratio or 1)  # the container's, or else the codec's
    return {"width": width, "height": height, "matrix": matrix, "pixel_aspect": aspect if matrix[0] else 1 / aspect}


def _display_matrix(frame: VideoFrame, codec: str) -> tuple[int, int, int, int] | None:
    """The upper left of a frame's display matrix, None where it has none.

    PyAV lists all that goes with a frame or nothing. Of a colour profile that has a name it frees what is FFmpeg's, so
    profiles are taken off first; of what its FFmpeg knows and it does not, such as EXIF in Motion JPEG, it makes an
    error, so that only the rotation is left to ask for.
    """
    shown = frame
    if codec in _PROFILED:
        shown = FilterGraph.chain(frame, Fraction(1), ("sidedata", "mode=delete:type=ICC_PROFILE"))(frame)
    try:
        stored = shown.side_data.get("DISPLAYMATRIX")
    except ValueError:
        return {0: None, 90: (0, -1, 1, 0), -90: (0, 1, -1, 0)}.get(frame.rotation, (-1, 0, 0, -1))
    if stored is None:
        return None
    a, b, _, c, d = np.frombuffer(bytes(stored), np.int32)[:5].tolist()
    return a, b, c, d
