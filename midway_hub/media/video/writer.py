"""Writing a video: H.264 in an .mp4, VP9 in a .webm, or a .gif; with transparency, VP9 or ProRes in a .mov."""

import logging
import math
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from fractions import Fraction
from functools import partial
from pathlib import Path
from typing import Any

import av
import numpy as np
from av.video.reformatter import ColorRange, Colorspace, VideoReformatter

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.threads import OrderedPool
from midway_hub.media.video.filters import FilterGraph
from midway_hub.media.video.reader import VideoError
from midway_hub.media.video.sound import Sound, encode_sound

logger = logging.getLogger("midway_hub")

CODEC = "libx264"
CODECS = {".mp4": CODEC, ".webm": "libvpx-vp9", ".gif": "gif"}
VIDEO_ENDINGS = tuple(CODECS)
TRANSPARENT_FORMATS = {".webm": "yuva420p", ".mov": "yuva444p10le"}  # of their pixels
TRANSPARENT_ENDINGS = tuple(TRANSPARENT_FORMATS)
PRORES = "prores_ks"
X264_OPTIONS = {
    "preset": "veryfast",  # at its default speed, x264 takes about as long over a frame as its flow does
    # Its AVX-512 macroblock tree reads uninitialised memory, so the same frames would give different files.
    "x264-params": "cpu-independent=1",
}
VP9_OPTIONS = {"b": "0", "cpu-used": "4", "row-mt": "1"}
PRORES_OPTIONS = {"profile": "4444"}
GIF_CLOCK, GIF_FPS = 100, 50  # a .gif counts hundredths of a second, and players slow down what is faster than two
UNEVEN_CLOCK = 1000  # ticks per second, at least, for unevenly spaced frames
TICKS_PER_FRAME = 10  # and at least that many per average frame
MAX_FPS = 10**8  # FFmpeg's clocks are ratios of 32-bit integers
EVEN = 0.002  # seconds that frames of a constant rate may be off it: some containers round times to milliseconds

SQUARE = Fraction(1)  # the usual aspect ratio of a pixel

ShownAt = Callable[[int], float] | Sequence[float] | np.ndarray
BT709 = 1  # FFmpeg's number of the colours of HD video: matrix, primaries and transfer alike


def write_video(
    path: str | os.PathLike[str],
    frames: Iterable[np.ndarray],
    *,
    fps: float,
    crf: int = 18,
    progress: Callable[[int], None] = lambda done: None,
    shown_at: ShownAt | None = None,
    pixel_aspect: Fraction = SQUARE,
) -> int:
    """Write frames (H, W, 3) uint8 of one size as they come, and return how many; the file appears when it is whole.

    What is made of a video's frames is written by `Clip.write_video`, which knows their times.

    H.264 and VP9 halve the colours' resolution, so odd sides are padded by one pixel, right and bottom, that repeats
    the edge. A .gif keeps sides and edges, and shows 256 colours, chosen again for every frame;
    it goes without frames that the next one follows within two hundredths of a second.

    Args:
        path: An .mp4, .webm or .gif; an existing file is replaced.
        fps: Frames per second, on average.
        crf: Quality of x264 from 0 (lossless) to 51 (worst), and of VP9 alike; a .gif has no such choice.
        progress: Called after each frame with the number of frames so far.
        shown_at: For frames that come unevenly: the seconds at which each is shown, counted from the first, and, with
            one number more than frames, at which the last one goes; or a function that says of a frame, by its number
            from 0, how many seconds after the start it is shown. Default: evenly, at `fps`.
        pixel_aspect: Width over height at which players show a pixel; a .gif always has square ones.

    Raises:
        ValueError: Another ending, no frames, frames of other shapes or types or of changing size, a number out of
            range.
        VideoError: This PyAV cannot write such files.
    """
    done = 0
    with video_writer(Path(path), fps=fps, crf=crf, shown_at=shown_at, pixel_aspect=pixel_aspect) as add:
        for done, frame in enumerate(frames, start=1):
            add(frame)
            progress(done)
    return done


@contextmanager
def video_writer(
    path: Path,
    *,
    fps: float,
    crf: int = 18,
    shown_at: ShownAt | None = None,
    pixel_aspect: Fraction = SQUARE,
    transparent: bool = False,
    sound: Sound | None = None,
) -> Iterator[Callable[[np.ndarray], None]]:
    """Do as `write_video`, but yield a function that takes one frame at a time. A thread encodes them behind it.

    `transparent` frames are (H, W, 4), with straight alpha. They are written to one of `TRANSPARENT_ENDINGS`, which
    may also have a `sound`.
    """
    suffix = path.suffix.lower()
    if not transparent:
        check_video_ending(path)
    if not 0 < fps <= MAX_FPS:
        raise ValueError(f"fps must be above 0 and at most {MAX_FPS:,}, got {fps}")
    if suffix == ".gif" and fps > GIF_FPS:
        logger.warning(
            "%s: GIF output is limited to %d frames per second (the video has %g); use .mp4 to keep every frame",
            path,
            GIF_FPS,
            fps,
        )
    if isinstance(crf, bool) or not isinstance(crf, int) or not 0 <= crf <= 51:
        raise ValueError(f"crf must be an integer from 0 to 51, got {crf!r}")
    if shown_at is not None and not callable(shown_at) and _are_even(shown_at, fps):
        shown_at = None

    options = {"movflags": "+faststart"} if suffix == ".mp4" else {}
    pixel_format = TRANSPARENT_FORMATS[suffix] if transparent else "yuv420p"
    with (
        whole_file(path) as unfinished,
        av.open(str(unfinished), "w", format=suffix[1:], options=options) as container,
        closing(encode_sound(sound, container)) as audio,
        OrderedPool[None]("encoder", threads=1) as thread,
    ):
        encoder = _Encoder(container, _as_ratio(fps), crf, shown_at, pixel_aspect, pixel_format, audio, thread)
        yield encoder.add
        encoder.finish()


def check_video_ending(path: Path) -> None:
    """Raise a ValueError for a path that `write_video` has no format for."""
    if path.suffix.lower() not in VIDEO_ENDINGS:
        raise ValueError(f"{path}: unsupported extension {path.suffix!r} for a video; use {', '.join(VIDEO_ENDINGS)}")


def _as_ratio(fps: float) -> Fraction:
    """Return a frame rate as a ratio whose terms fit into 32 bits."""
    largest_denominator = min(max(100_000, math.ceil(1 / fps)), int(MAX_FPS / fps))
    return Fraction(fps).limit_denominator(largest_denominator)


def _uneven_clock(rate: Fraction) -> Fraction:
    """Return the seconds per tick for unevenly spaced frames of an average rate."""
    return Fraction(1, max(UNEVEN_CLOCK, 10 ** math.ceil(math.log10(TICKS_PER_FRAME * rate))))


def _are_even(times: Sequence[float] | np.ndarray, fps: float) -> bool:
    """Whether frames come at a constant rate; the last one may go early, as where every other frame is left out."""
    off = np.abs(np.subtract(times, times[0]) - np.arange(len(times)) / fps)
    return bool(off[:-1].max(initial=0) <= min(EVEN, 0.5 / fps) and off[-1] < 1 / fps)


@dataclass
class _Encoder:
    """Encodes frames into a container, whose stream gets the size of the first."""

    container: Any
    rate: Fraction
    crf: int
    shown_at: ShownAt | None
    pixel_aspect: Fraction
    pixel_format: str
    audio: Iterator[av.Packet]
    thread: OrderedPool[None]  # it alone uses the container until `finish`

    def __post_init__(self) -> None:
        self._is_gif = self.container.format.name == "gif"
        self._convert = _palette_of_each() if self._is_gif else _yuv_converter(self.pixel_format)
        self._stream: Any = None
        self._shape: tuple[int, ...] | None = None
        self._count = 0
        self._audio_time = -math.inf  # seconds of the last packet of the sound
        self._last_time = -1  # in ticks of the stream's clock
        self._durations: dict[int, int] = {}  # by time; of the last frame nothing else tells it

    def add(self, frame: np.ndarray) -> None:
        _check(frame, self._count, self._shape, channels=4 if self.pixel_format.startswith("yuva") else 3)
        self._shape = frame.shape
        span = _span(self._count, self.rate, self.shown_at)
        self._count += 1
        self.thread.submit(partial(self._encode, frame.copy(), span))  # the caller may draw the next in its place
        deque(self.thread.ready(), maxlen=0)

    def finish(self) -> None:
        deque(self.thread.remaining(), maxlen=0)
        if self._stream is None:
            raise ValueError("there are no frames to write")
        self._mux(self._stream.encode())
        self._mux_audio(until=math.inf)

    def _encode(self, frame: np.ndarray, span: Sequence[float | Fraction]) -> None:
        is_first = self._stream is None
        if is_first:
            self._stream = self._add_stream(*frame.shape[:2])

        clock = self._stream.codec_context.time_base
        shown, *gone = (round(Fraction(seconds) / clock) for seconds in span)
        if not self._is_gif or is_first or shown >= self._last_time + GIF_CLOCK // GIF_FPS:
            self._last_time = max(self._last_time + 1, shown)
            if gone:
                self._durations[self._last_time] = max(1, gone[0] - self._last_time)
            self._mux_audio(until=float(shown * clock))
            image = self._convert(frame)
            image.pts = self._last_time
            image.time_base = clock
            self._mux(self._stream.encode(image))

    def _mux_audio(self, until: float) -> None:
        """Write the sound up to a time in seconds, so that a player finds it beside its frames."""
        while self._audio_time < until and (packet := next(self.audio, None)) is not None:
            self._audio_time = float(packet.pts * packet.time_base)
            self.container.mux(packet)

    def _mux(self, packets: Iterable[Any]) -> None:
        for packet in packets:
            packet.duration = self._durations.pop(packet.pts, packet.duration)
            self.container.mux(packet)

    def _add_stream(self, height: int, width: int) -> Any:
        if self._is_gif:
            return _gif_stream(self.container, self.rate, (height, width))
        name = self.container.format.name
        if name == "mov":
            stream = _added(self.container, PRORES, self.rate, PRORES_OPTIONS)
        elif name == "webm":
            stream = _added(self.container, CODECS[".webm"], self.rate, VP9_OPTIONS | {"crf": str(self.crf)})
        else:
            # Uneven frames that are stored out of order make FFmpeg write a duration that is too short.
            order = {} if self.shown_at is None else {"bf": "0"}
            stream = _added(self.container, CODEC, self.rate, X264_OPTIONS | {"crf": str(self.crf)} | order)

        context = stream.codec_context
        context.height = height + height % 2
        context.width = width + width % 2
        context.pix_fmt = self.pixel_format
        if self.pixel_aspect != SQUARE:
            context.sample_aspect_ratio = self.pixel_aspect
        context.time_base = 1 / self.rate if self.shown_at is None else _uneven_clock(self.rate)
        context.colorspace = context.color_primaries = context.color_trc = BT709
        context.color_range = ColorRange.MPEG
        return stream


def _span(number: int, rate: Fraction, shown_at: ShownAt | None) -> Sequence[float | Fraction]:
    """Return the seconds at which a frame is shown and, where that is known, at which it goes."""
    if shown_at is None:
        return [number / rate]
    if callable(shown_at):
        return [shown_at(number)]
    return [seconds - shown_at[0] for seconds in shown_at[number : number + 2]]


def _gif_stream(container: Any, rate: Fraction, shape: tuple[int, ...]) -> Any:
    stream = _added(container, CODECS[".gif"], rate, {})
    context = stream.codec_context
    context.height, context.width = shape[:2]
    context.pix_fmt = "pal8"
    context.time_base = Fraction(1, GIF_CLOCK)
    return stream


def _added(container: Any, codec: str, rate: Fraction, options: dict[str, str]) -> Any:
    try:
        return container.add_stream(codec, rate=rate, options=options)
    except av.codec.codec.UnknownCodecError:
        raise VideoError(
            f"this build of PyAV has no {codec} encoder; install the PyPI wheel: pip install --force-reinstall av"
        ) from None


def _yuv_converter(pixel_format: str) -> Callable[[np.ndarray], av.VideoFrame]:
    """Make a converter to YUV whose threads end with it; PyAV's shared one lives on, and hangs in a forked child."""
    reformatter = VideoReformatter()

    def convert(frame: np.ndarray) -> av.VideoFrame:
        picture = av.VideoFrame.from_ndarray(_even(frame), format="rgba" if frame.shape[2] == 4 else "rgb24")
        return reformatter.reformat(
            picture, format=pixel_format, dst_colorspace=Colorspace.ITU709, dst_color_range=ColorRange.MPEG
        )

    return convert


def _palette_of_each() -> Callable[[np.ndarray], av.VideoFrame]:
    """Make a converter to pictures of 256 colours, by FFmpeg's filters, a frame at a time: memory stays flat."""
    filters, source = FilterGraph(), None

    def convert(frame: np.ndarray) -> av.VideoFrame:
        nonlocal source
        picture = av.VideoFrame.from_ndarray(frame, format="rgb24")
        if source is None:
            graph = filters.graph
            source = graph.add_buffer(
                width=picture.width, height=picture.height, format=picture.format, time_base=Fraction(1, GIF_CLOCK)
            )
            split, sink = graph.add("split"), graph.add("buffersink")
            find = graph.add("palettegen", "stats_mode=single")
            use = graph.add("paletteuse", "new=1:dither=bayer:bayer_scale=5")
            for upper, lower, port, entry in (
                (source, split, 0, 0),
                (split, use, 0, 0),
                (split, find, 1, 0),
                (find, use, 0, 1),
                (use, sink, 0, 0),
            ):
                upper.link_to(lower, port, entry)
            graph.configure()
        picture.time_base = Fraction(1, GIF_CLOCK)
        return filters(picture)

    return convert


def _check(frame: np.ndarray, number: int, shape: tuple[int, ...] | None, *, channels: int) -> None:
    if not isinstance(frame, np.ndarray) or frame.dtype != np.uint8 or frame.ndim != 3 or frame.shape[2] != channels:
        seen = f"{frame.dtype} {frame.shape}" if isinstance(frame, np.ndarray) else type(frame).__name__
        raise ValueError(f"frame {number} is {seen}; expected a uint8 array of shape (height, width, {channels})")
    if shape is not None and frame.shape != shape:
        raise ValueError(
            f"frame {number} is {frame.shape[0]}×{frame.shape[1]} pixels (height×width), but earlier frames are "
            f"{shape[0]}×{shape[1]}; resize all frames to the same size"
        )


def _even(frame: np.ndarray) -> np.ndarray:
    """Repeat the last row and column where their number is odd."""
    height, width = frame.shape[:2]
    return np.pad(frame, ((0, height % 2), (0, width % 2), (0, 0)), mode="edge") if height % 2 or width % 2 else frame
