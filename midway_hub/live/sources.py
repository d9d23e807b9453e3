"""Sources of frames in real time: cameras, videos played like cameras, browsers. Only the newest frame is kept."""

from __future__ import annotations

import errno
import io
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import av
import numpy as np
from PIL import Image

from midway_hub.media.video import open_video

DEVICES = {"linux": ("v4l2", "/dev/video{}"), "darwin": ("avfoundation", "{}:none")}
"""FFmpeg's input format for cameras, and its names for them, by `sys.platform`."""
CAMERA_MODES: tuple[dict[str, str], ...] = ({"video_size": "640x480", "framerate": "30"}, {"framerate": "30"}, {})
"""Modes to try in turn, since not every camera has every size."""
REASONS = {
    errno.EBUSY: "another program is using it; close that program",
    errno.EACCES: "permission denied; allow access to the camera (on Linux, join the group video)",
    errno.ENODEV: "it was disconnected",
}
TAKEN_WITHIN = 1.0
TIMEOUT = 15.0  # timeout in seconds for every frame of a camera


@dataclass(frozen=True)
class Arrived:
    """A frame."""

    number: int  # its number among all that arrived, from 0; missing numbers were dropped
    seconds: float  # time since the first one
    frame: np.ndarray  # (H, W, 3) uint8
    take: int = 0  # changes where the video starts again, so that frames of different takes are not consecutive


class FrameSource:
    """Returns the newest frame, and no frame twice: a queue of length one, whose item newer ones replace."""

    def __init__(self, name: str) -> None:
        self.name = name  # shown to users
        self._changed = threading.Condition()
        self._held: Any = None
        self._ended = False
        self._error: BaseException | None = None

    def take(self, timeout: float | None = None) -> Any:
        """Wait for a newer frame; None at the end, or on timeout."""
        with self._changed:
            self._changed.wait_for(lambda: self._held is not None or self._ended, timeout)
            held, self._held = self._held, None
            self._changed.notify_all()
            if held is None and self._error is not None:
                raise self._error
            return held

    def put(self, frame: Any, patience: float | None = 0.0) -> bool:
        """Replace the frame, and wait for some seconds, or for ever, until it is taken; returns whether it was."""
        with self._changed:
            self._held = frame
            self._changed.notify_all()
            return self._changed.wait_for(lambda: self._held is None or self._ended, patience)

    def end(self, error: BaseException | None = None) -> None:
        """Mark the end, and the error that `take` is to raise, if any."""
        with self._changed:
            if not self._ended:
                self._ended, self._error = True, error
            self._changed.notify_all()

    def close(self) -> None:
        """Release the camera or file, and end `take`; may be called twice."""
        self.end()


Frames = Callable[[threading.Event], Generator[Arrived]]  # yields frames until the event is set


class ThreadedSource(FrameSource):
    """Frames read in a thread; raises the errors before the first one."""

    def __init__(self, name: str, frames: Frames) -> None:
        super().__init__(name)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._read, args=(frames,), name=f"frames of {name}", daemon=True)
        self._thread.start()
        self._first = super().take(TIMEOUT)
        if self._first is None and not self._ended:
            self.close()
            raise TimeoutError(f"{name} sent no frame within {TIMEOUT:g} s; check the connection")

    def take(self, timeout: float | None = None) -> Arrived | None:
        if self._stopped.is_set():
            return None
        first, self._first = self._first, None
        return first or super().take(timeout)

    def close(self) -> None:
        self._stopped.set()
        self.end()
        self._thread.join(TIMEOUT)

    def _read(self, frames: Frames) -> None:
        try:
            with closing(frames(self._stopped)) as coming:
                for arrived in coming:
                    if self._stopped.is_set():
                        break
                    self.put(arrived)
        except Exception as error:
            self.end(error)
        self.end()


class PushedFrames(FrameSource):
    """Frames pushed by another program, such as a browser with its camera."""

    _started: tuple[float, int] | None = None

    def push(self, number: int, picture: bytes) -> None:
        """Push a JPEG, PNG or WebP file, and wait a moment until it is taken, which limits the sender's rate."""
        now = time.monotonic()
        self._started = self._started or (now, number)
        self.put((number - self._started[1], now - self._started[0], picture), TAKEN_WITHIN)

    def take(self, timeout: float | None = None) -> Arrived | None:
        taken = super().take(timeout)
        if taken is None:
            return None
        number, seconds, picture = taken
        with Image.open(io.BytesIO(picture), formats=("JPEG", "PNG", "WEBP")) as image:
            return Arrived(number, seconds, np.asarray(image.convert("RGB")))


def play_video(
    path: str | Path, *, loop: bool = False, reader: str = "auto", name: str | None = None
) -> ThreadedSource:
    """Play a video in real time, like a camera; users see it under its file's name, or another.

    Raises:
        ValueError: It has fewer than two frames.
    """

    def frames(stopped: threading.Event) -> Generator[Arrived]:
        with open_video(path, reader=reader) as video:
            video.stretch = video.has_narrow_range()
            if len(video) < 2:
                raise ValueError(f"{path} has {len(video)} frame; motion needs at least 2")
            started = begun = time.monotonic()
            number = 0
            for take in count() if loop else (0,):
                for numbers, some in video.iterate(batch=4):
                    for index, frame in zip(numbers, some, strict=True):
                        due = begun + float(video.timestamps[index])
                        if stopped.wait(max(0.0, due - time.monotonic())):
                            return
                        begun += max(0.0, time.monotonic() - due)  # decoding was late: continue from here
                        yield Arrived(number, time.monotonic() - started, frame, take)
                        number += 1
                begun = time.monotonic() + 1 / video.fps

    return ThreadedSource(name or Path(path).name, frames)


def open_camera(camera: str) -> ThreadedSource:
    """Open a camera.

    Args:
        camera: Its number, such as "0"; its device, such as "/dev/video2"; or a stream's address, such as "rtsp://...".

    Raises:
        OSError: There is no such camera, it is in use, or it may not be read.
        ValueError: Cameras of this platform are not supported.
    """
    name, address, kind = f"camera {camera}", camera, None
    if "://" not in camera:
        if sys.platform not in DEVICES:
            raise ValueError(f"cameras are not supported on {sys.platform}; use a stream URL such as rtsp://...")
        kind, pattern = DEVICES[sys.platform]
        address = pattern.format(camera) if camera.isdecimal() else camera

    def frames(stopped: threading.Event) -> Generator[Arrived]:
        with _opened(name if address in name else f"{name} ({address})", address, kind) as container:
            started = time.monotonic()
            for number, frame in enumerate(_decoded(name, container)):
                yield Arrived(number, time.monotonic() - started, frame.to_ndarray(format="rgb24"))

    return ThreadedSource(name, frames)


def _opened(name: str, address: str, kind: str | None) -> Any:
    if kind == "v4l2" and not Path(address).exists():
        there = ", ".join(sorted(str(path) for path in Path("/dev").glob("video*"))) or "none; use a video file instead"
        raise FileNotFoundError(f"there is no {name}; available cameras: {there}")
    for options in CAMERA_MODES if kind else ({},):
        try:
            return av.open(address, format=kind, options=options, timeout=TIMEOUT)
        except av.error.FFmpegError as error:
            failure = error
            if error.errno in REASONS:
                break
    raise OSError(f"{name} cannot be opened: {_reason(failure)}")


def _decoded(name: str, container: Any) -> Iterator[Any]:
    """Yield a camera's frames without broken ones, such as the first of many webcams and streams."""
    packets = container.demux(video=0)
    while True:
        try:
            yield from next(packets).decode()
        except av.error.InvalidDataError:
            continue
        except StopIteration:
            return
        except av.error.FFmpegError as error:
            raise OSError(f"{name} stopped sending frames: {_reason(error)}") from None


def _reason(failure: Any) -> str:
    silent = isinstance(failure, av.error.ExitError)
    return f"timed out after {TIMEOUT:g} s" if silent else REASONS.get(failure.errno, failure.strerror)


class SharedSource:
    """Shares one source among several readers, since a camera can be opened only once.

    It is opened for the first reader and closed after the last.

    Examples:
        >>> camera = SharedSource(partial(open_camera, "0"))
        >>> mine, yours = camera(), camera()
    """

    def __init__(self, open_source: Callable[[], FrameSource]) -> None:
        self._open_source, self._lock = open_source, threading.Lock()
        self._source: FrameSource | None = None
        self._shares: tuple[_Share, ...] = ()

    def __call__(self) -> FrameSource:
        """Return a source with the same frames; raises what opening it raises."""
        with self._lock:
            if self._source is None:
                self._source = self._open_source()
                threading.Thread(target=self._read, args=(self._source,), name="shared frames", daemon=True).start()
            self._shares += (_Share(self._source.name, self._leave),)
            return self._shares[-1]

    def _read(self, source: FrameSource) -> None:
        failure: Exception | None = None
        try:
            while (arrived := source.take()) is not None:
                for share in self._shares:
                    share.put(arrived)
        except Exception as error:
            failure = error
        with self._lock:
            if source is self._source:  # it ended by itself; the next reader opens it again
                source.close()
                for share in self._shares:
                    share.end(failure)
                self._source, self._shares = None, ()

    def _leave(self, share: _Share) -> None:
        with self._lock:
            self._shares = tuple(other for other in self._shares if other is not share)
            if not self._shares and self._source is not None:
                self._source.close()
                self._source = None


class _Share(FrameSource):
    def __init__(self, name: str, leave: Callable[[_Share], None]) -> None:
        super().__init__(name)
        self._leave = leave

    def close(self) -> None:
        self.end()
        self._leave(self)
