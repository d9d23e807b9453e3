"""Real-time frame sources: cameras, videos played in real time, and browsers. Only the newest frame is kept."""

import errno
import io
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from fractions import Fraction
from itertools import count
from pathlib import Path

import av
import numpy as np
from av.container import InputContainer
from PIL import Image

from midway_hub._utils.urls import is_url, server_of
from midway_hub.media.video import open_video
from midway_hub.media.video.colour import rgb_graph
from midway_hub.media.video.writer import SQUARE

DEVICES = {"linux": ("v4l2", "/dev/video{}"), "darwin": ("avfoundation", "{}:none")}
"""FFmpeg's input format for cameras and the pattern of their device names, by `sys.platform`."""
CAMERA_MODES: tuple[dict[str, str], ...] = ({"video_size": "640x480", "framerate": "30"}, {"framerate": "30"}, {})
"""Capture modes, tried in order because not every camera supports every size."""
ERROR_HINTS = {
    errno.EBUSY: "another program is using it; close that program",
    errno.EACCES: "permission denied; allow access to the camera (on Linux, join the group video)",
    errno.ENODEV: "it was disconnected",
}
PUSH_TIMEOUT = 1.0  # seconds that `PushedFrames.push` waits for the frame to be taken
TIMEOUT = 15.0  # seconds to wait for each frame of a camera


@dataclass(frozen=True)
class TimedFrame:
    """A frame with its index and arrival time."""

    number: int  # index among all frames of the source, from 0; gaps are dropped frames
    seconds: float  # time since the first frame
    frame: np.ndarray  # (H, W, 3) uint8
    loop: int = 0  # how often a looped video has restarted; frames of different loops are not consecutive
    pixel_aspect: Fraction = SQUARE  # width over height at which players show a pixel


class FrameSource[T = TimedFrame]:
    """A thread-safe queue of length one: a new frame replaces the waiting one, and no frame is returned twice."""

    def __init__(self, name: str) -> None:
        self.name = name  # shown to users
        self._condition = threading.Condition()
        self._latest: T | None = None
        self._ended = False
        self._error: BaseException | None = None

    def take(self, timeout: float | None = None) -> T | None:
        """Wait for a frame that has not been returned yet.

        Args:
            timeout: Seconds to wait; default: no limit.

        Returns:
            The newest frame, or None on timeout and after the source has ended.

        Raises:
            BaseException: The error that was passed to `end`, once no frame is left.
        """
        with self._condition:
            self._condition.wait_for(lambda: self._latest is not None or self._ended, timeout)
            frame = self._latest
            self._latest = None
            self._condition.notify_all()
            if frame is None and self._error is not None:
                raise self._error
            return frame

    def put(self, frame: T, patience: float | None = 0.0) -> bool:
        """Replace the waiting frame, and wait until the new one is taken.

        Args:
            frame: What the next `take` returns.
            patience: Seconds to wait; None: no limit.

        Returns:
            Whether the frame was taken, or the source ended, within that time.
        """
        with self._condition:
            self._latest = frame
            self._condition.notify_all()
            return self._condition.wait_for(lambda: self._latest is None or self._ended, patience)

    def end(self, error: BaseException | None = None) -> None:
        """Mark the source as ended, optionally with an error for `take` to raise."""
        with self._condition:
            if not self._ended:
                self._ended = True
                self._error = error
            self._condition.notify_all()

    def close(self) -> None:
        """Release the camera or file, and wake up any waiting `take`. It is safe to call this twice."""
        self.end()


FrameProducer = Callable[[threading.Event], Generator[TimedFrame]]  # yields frames until the event is set


class ThreadedSource(FrameSource):
    """Reads frames in a background thread. The constructor waits for the first frame and raises earlier errors."""

    def __init__(self, name: str, frames: FrameProducer) -> None:
        super().__init__(name)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._read, args=(frames,), name=f"frames of {name}", daemon=True)
        self._thread.start()
        self._first = super().take(TIMEOUT)
        if self._first is None and not self._ended:
            self.close()
            raise TimeoutError(f"{name} sent no frame within {TIMEOUT:g} s; check the connection")

    def take(self, timeout: float | None = None) -> TimedFrame | None:
        if self._stopped.is_set():
            return None
        first = self._first
        self._first = None
        return first or super().take(timeout)

    def close(self) -> None:
        self._stopped.set()
        self.end()
        self._thread.join(TIMEOUT)

    def _read(self, frames: FrameProducer) -> None:
        try:
            with closing(frames(self._stopped)) as stream:
                for frame in stream:
                    if self._stopped.is_set():
                        break
                    self.put(frame)
        except Exception as error:
            self.end(error)
        self.end()


class PushedFrames(FrameSource):
    """Frames pushed by another program, such as a browser with its camera."""

    _first_push: tuple[float, int] | None = None  # arrival time and number of the first frame

    def push(self, number: int, encoded: bytes) -> None:
        """Push an encoded JPEG, PNG or WebP image. Waits briefly until it is taken, which limits the sender's rate.

        An image that cannot be decoded ends the source, and `take` raises the error.
        """
        now = time.monotonic()
        self._first_push = self._first_push or (now, number)
        first_time, first_number = self._first_push
        try:
            # The lock bounds the memory: one image is decoded at a time, however many are pushed at once.
            with self._condition, Image.open(io.BytesIO(encoded), formats=("JPEG", "PNG", "WEBP")) as image:
                frame = np.asarray(image.convert("RGB"))
        except Exception as error:
            self.end(error)
        else:
            self.put(TimedFrame(number - first_number, now - first_time, frame), PUSH_TIMEOUT)


def play_video(
    path: str | Path, *, loop: bool = False, reader: str = "auto", name: str | None = None
) -> ThreadedSource:
    """Play a video in real time, like a camera.

    Args:
        path: The video.
        loop: Start again after the last frame.
        reader: As for `open_video`.
        name: Name shown to users; default: the file name.

    Raises:
        ValueError: The video has fewer than two frames.
    """

    def frames(stopped: threading.Event) -> Generator[TimedFrame]:
        with open_video(path, reader=reader) as video:
            video.stretch = video.has_narrow_range()
            if len(video) < 2:
                raise ValueError(f"{path} has {len(video)} frame; motion needs at least 2")

            started = loop_start = time.monotonic()
            number = 0
            for repeat in count() if loop else (0,):
                for indices, batch in video.iterate(batch=4):
                    for index, frame in zip(indices, batch, strict=True):
                        # Wait until the frame is due. If it was decoded late, delay the following frames as well.
                        due = loop_start + float(video.timestamps[index])
                        if stopped.wait(max(0.0, due - time.monotonic())):
                            return
                        loop_start += max(0.0, time.monotonic() - due)

                        yield TimedFrame(number, time.monotonic() - started, frame, repeat, video.index.pixel_aspect)
                        number += 1
                loop_start = time.monotonic() + 1 / video.fps

    return ThreadedSource(name or Path(path).name, frames)


def camera_name(camera: str) -> str:
    """Return how files, messages and the web app call a camera: a stream by its server, without any credentials."""
    is_stream = is_url(camera) or "@" in camera  # also if its scheme was forgotten
    return f"camera {server_of(camera) if is_stream else camera}"


def open_camera(camera: str) -> ThreadedSource:
    """Open a camera.

    Args:
        camera: A number such as "0", a device such as "/dev/video2", or a stream URL such as "rtsp://...".

    Raises:
        OSError: The camera does not exist or is in use, or permission is denied.
        ValueError: Cameras are not supported on this platform.
    """
    name = camera_name(camera)
    description = name
    address = camera
    input_format = None
    if not is_url(camera):
        if sys.platform not in DEVICES:
            raise ValueError(f"cameras are not supported on {sys.platform}; use a stream URL such as rtsp://...")
        input_format, pattern = DEVICES[sys.platform]
        if camera.isdecimal():
            address = pattern.format(camera)
            description = name if address == camera else f"{name} ({address})"

    def frames(stopped: threading.Event) -> Generator[TimedFrame]:
        with _open_container(description, address, input_format) as container:
            started = time.monotonic()
            graph_layout = None
            for number, frame in enumerate(_decode_frames(name, container)):
                layout = (frame.width, frame.height, frame.format.name, frame.colorspace)
                if layout != graph_layout:  # a stream can change its size or format at any frame
                    tags = container.streams.video[0].codec_context
                    size = (frame.width, frame.height)
                    to_rgb = rgb_graph(frame, tags.color_trc, size, "rgb24", tags.color_primaries)
                    graph_layout = layout
                yield TimedFrame(number, time.monotonic() - started, to_rgb(frame).to_ndarray())

    return ThreadedSource(name, frames)


def _open_container(name: str, address: str, input_format: str | None) -> InputContainer:
    """Open a stream, or a camera in the first mode that it supports."""
    if input_format == "v4l2" and not Path(address).exists():
        devices = sorted(str(path) for path in Path("/dev").glob("video*"))
        available = ", ".join(devices) or "none; use a video file instead"
        raise FileNotFoundError(f"there is no {name}; available cameras: {available}")

    for options in CAMERA_MODES if input_format else ({},):
        try:
            return av.open(address, format=input_format, options=options, timeout=TIMEOUT)
        except av.error.FFmpegError as error:
            failure = error
            if error.errno in ERROR_HINTS:
                break
    raise OSError(f"{name} cannot be opened: {_describe_error(failure)}")


def _decode_frames(name: str, container: InputContainer) -> Iterator[av.VideoFrame]:
    """Yield a camera's frames and skip corrupt ones, which many webcams and streams start with.

    Raises:
        OSError: The stream cannot be read any further.
    """
    try:
        for packet in container.demux(container.streams.video[0]):
            with suppress(av.error.InvalidDataError):
                yield from packet.decode()
    except av.error.FFmpegError as error:
        raise OSError(f"{name} stopped sending frames: {_describe_error(error)}") from None


def _describe_error(failure: av.error.FFmpegError) -> str:
    timed_out = isinstance(failure, av.error.ExitError)
    return f"timed out after {TIMEOUT:g} s" if timed_out else ERROR_HINTS.get(failure.errno, failure.strerror)


class SharedSource:
    """Shares one source among several readers, since a camera can be opened only once.

    The source is opened for the first reader, and closed when the last one closes.

    Examples:
        >>> camera = SharedSource(partial(open_camera, "0"))
        >>> first, second = camera(), camera()
    """

    def __init__(self, open_source: Callable[[], FrameSource]) -> None:
        self._open_source = open_source
        self._lock = threading.Lock()
        self._source: FrameSource | None = None
        self._subscribers: tuple[_Subscriber, ...] = ()

    def __call__(self) -> FrameSource:
        """Return a new reader of the shared frames. Errors from opening the source are passed on."""
        with self._lock:
            source = self._source or self._open_source()
            self._subscribers += (_Subscriber(source.name, self._unsubscribe),)
            if self._source is None:  # only now, so that the first reader gets the first frame
                self._source = source
                threading.Thread(target=self._read, args=(source,), name="shared frames", daemon=True).start()
            return self._subscribers[-1]

    def _read(self, source: FrameSource) -> None:
        """Pass every frame, and finally the end or the error, to all subscribers."""
        failure: Exception | None = None
        try:
            while (frame := source.take()) is not None:
                for subscriber in self._subscribers:
                    subscriber.put(frame)
        except Exception as error:
            failure = error

        with self._lock:
            if source is self._source:  # it ended by itself; the next reader opens it again
                source.close()
                for subscriber in self._subscribers:
                    subscriber.end(failure)
                self._source = None
                self._subscribers = ()

    def _unsubscribe(self, subscriber: _Subscriber) -> None:
        with self._lock:
            self._subscribers = tuple(other for other in self._subscribers if other is not subscriber)
            if not self._subscribers and self._source is not None:
                self._source.close()
                self._source = None


class _Subscriber(FrameSource):
    """One reader of a `SharedSource`."""

    def __init__(self, name: str, unsubscribe: Callable[[_Subscriber], None]) -> None:
        super().__init__(name)
        self._unsubscribe = unsubscribe

    def close(self) -> None:
        self.end()
        self._unsubscribe(self)
