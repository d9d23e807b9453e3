"""Point tracking and optical flow in real time, with points that are added and removed meanwhile."""

import atexit
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Self, get_args

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._device_lock import device_lock
from midway_hub.analysis.flow_tracking import StreamingFlow
from midway_hub.analysis.online_tracker import OnlineTracker
from midway_hub.analysis.point_features import network_input, pretrained_encoder
from midway_hub.analysis.tracking import EncodedFrame, Method, PatchPlaces, Tracker, TrackOptions
from midway_hub.analysis.tracks import TrackedFrame, checked_inside
from midway_hub.apply.frames import as_pixels
from midway_hub.live.sources import Arrived, FrameSource
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.frames import Network
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import IMAGENET, MidwayImageProcessor
from midway_hub.processing.geometry import Placement

Point = tuple[float, float]  # x and y in pixels of the frame


class PatchFollower(Tracker):
    """A tracker by patches whose points can be removed."""

    def keep(self, kept: Tensor) -> None:
        """Drop all points but some, (P,) bool."""
        self.at, self.confidence, self.lost, self.last_seen = (
            values[kept] for values in (self.at, self.confidence, self.lost, self.last_seen)
        )


LiveMethod = Literal["flow", "similarity", "dynamics"]
SHORT_SIDE = 128  # default short side in pixels of the input
UPDATES = 4  # maximum iterations of a recurrent flow head, which starts from the previous flow
DRAWS = 4
MULTIPLE = 16  # input sides are multiples of it, and so of every network's patches


@dataclass(frozen=True)
class Watched:
    """The result for one frame."""

    name: str  # name of the estimator
    ids: tuple[int, ...]  # ids of the points
    points: TrackedFrame  # their positions in pixels of the frame
    # (h, w, 2) float32 from the previous frame, at low resolution, in pixels of the frame; None without a previous
    # frame, or if not asked for
    flow: np.ndarray | None
    seconds: float  # processing time


class Watcher:
    """Tracks points and estimates flow frame by frame, encoding each frame once.

    Args:
        estimator: A network in eval mode, or another estimator of flow, whose points follow its flow.
        method: `"flow"`, as `track_points` does; or `"similarity"` or `"dynamics"`, see
            `TrackOptions`. Default: `"flow"` if available.
        size: Short side in pixels of the input.

    A ValueError refuses an unknown method, one that the estimator does not support, and a size below 64.
    """

    def __init__(
        self,
        estimator: MidwayNetwork | FlowPeer,
        name: str,
        *,
        method: LiveMethod | None = None,
        size: int = SHORT_SIDE,
    ) -> None:
        self.net = estimator if isinstance(estimator, MidwayNetwork) else None
        self.has_flow = self.net is None or self.net.has_flow_head
        self.name, self.method = name, method or ("flow" if self.has_flow else "similarity")
        self._size = size
        if problem := self._option_error():
            raise ValueError(problem)
        self._device = torch.device("cpu") if self.net is None else self.net.device
        self._encode = None if self.net is None or self.method == "flow" else CachedEncoder(self.net)
        self._flow: StreamingFlow | PeerFlow | None = None
        if not isinstance(estimator, MidwayNetwork):
            self._flow = PeerFlow(estimator)
        elif self.has_flow:
            self._flow = StreamingFlow(estimator, max_updates=UPDATES, encode=self._encode)
        self.reset()

    def _option_error(self) -> str:
        if self.method not in get_args(LiveMethod):
            return f"method must be one of {', '.join(get_args(LiveMethod))}, got {self.method!r}"
        if self._size < 64:
            return f"size must be at least 64 pixels, got {self._size}"
        if self.method == "flow":
            return "" if self.has_flow else f"{self.name} has no flow head; use the method 'similarity'"
        if self.net is None:
            return f"{self.name} only estimates flow; use the method 'flow' instead of {self.method!r}"
        missing = self.method == "dynamics" and not self.net.config.dynamics
        return f"{self.name} has no dynamics; use the method 'similarity'" if missing else ""

    def reset(self) -> None:
        """Forget all frames and points."""
        self._tracker: OnlineTracker | PatchFollower | None = None
        self._ids: list[int] = []
        self._previous = torch.empty(0)
        if self._flow is not None:
            self._flow.restart()

    @torch.inference_mode()
    def look(
        self, frame: np.ndarray, points: Mapping[int, Point], *, flow: bool = True, follows: bool = True
    ) -> Watched:
        """Process the next frame, (H, W, 3) uint8 of the same size as before.

        Args:
            frame: The frame.
            points: Points to track by id; new ones at their place in the previous frame.
            flow: Whether to return the flow.
            follows: Whether this frame continues the previous one.
        """
        started = time.perf_counter()
        size = (frame.shape[0], frame.shape[1])
        with device_lock(self._device):
            pixels, moved = self._pixels(frame), None
            if self._tracker is None:
                self._tracker = self._start(pixels, size)
                self._set_points(self._tracker, points)
            else:
                self._set_points(self._tracker, points)
                if self._flow is not None and follows and (flow or (points and self.method == "flow")):
                    moved = self._flow.advance(self._previous, pixels)
                elif self._flow is not None:
                    self._flow.restart()
                if isinstance(self._tracker, OnlineTracker):
                    self._tracker.step(pixels, moved)
                else:
                    self._tracker.step(*self._encoded(pixels, size))
            self._previous = pixels

            shown = None
            if moved is not None and flow:
                scale = np.array([size[1] / moved.shape[-1], size[0] / moved.shape[-2]], dtype=np.float32)
                shown = moved[0].movedim(0, -1).cpu().numpy() * scale
            return Watched(self.name, tuple(self._ids), self._tracker.report(), shown, time.perf_counter() - started)

    def _start(self, pixels: Tensor, size: tuple[int, int]) -> OnlineTracker | PatchFollower:
        """Return a tracker without points in the first frame."""
        if self.method == "flow":
            assert self._flow is not None
            encoder = None if self.net is None else pretrained_encoder(self.net)
            tracker = OnlineTracker(size, self._flow.between, encoder=encoder)
            tracker.step(pixels, None)
            return tracker
        assert self.net is not None
        options = TrackOptions(method=self.method, draws=DRAWS)
        return PatchFollower(self.net, *self._encoded(pixels, size), np.empty((0, 2)), options)

    def _set_points(self, tracker: OnlineTracker | PatchFollower, points: Mapping[int, Point]) -> None:
        """Drop the points that are no longer wanted, and add the new ones."""
        tracker.keep(torch.tensor([name in points for name in self._ids], dtype=torch.bool))
        new = {name: point for name, point in points.items() if name not in self._ids}
        tracker.join(np.array(list(new.values()), dtype=np.float64).reshape(-1, 2))
        self._ids = [name for name in self._ids if name in points] + list(new)

    def _pixels(self, frame: np.ndarray) -> Tensor:
        """Reduce a frame to (1, 3, h, w) with ImageNet's normalisation."""
        height, width = frame.shape[:2]
        scale = min(1.0, self._size / min(height, width))
        size = [max(4, round(side * scale / MULTIPLE)) * MULTIPLE for side in (height, width)]
        return MidwayImageProcessor(fit="resize", size=size)([frame])["pixel_values"].to(self._device)

    def _encoded(self, pixels: Tensor, size: tuple[int, int]) -> tuple[EncodedFrame, PatchPlaces]:
        """Encode a frame at the size at which the flow head does, so that both share one pass."""
        assert self.net is not None
        patch = self.net.config.patch_size
        rows, columns = pixels.shape[-2:]
        if self.net.has_flow_head and self.net.flow_head.layers:
            rows, columns = self.net.flow_head.encoder_size((rows, columns))
        grid = (max(1, round(rows / patch)), max(1, round(columns / patch)))
        input_size = (grid[0] * patch, grid[1] * patch)

        method: Method = "dynamics" if self.net.config.dynamics else "similarity"
        images = network_input(self.net, pixels, input_size).to(self.net.dtype)
        places = PatchPlaces(Placement(size, input_size, (0, 0), input_size), grid, patch)
        return EncodedFrame(self.net, images, method, encode=self._encode), places


class PeerFlow:
    """Another estimator of flow with the interface of `StreamingFlow`."""

    def __init__(self, estimator: FlowPeer) -> None:
        self._estimator = estimator

    def between(self, source: Tensor, target: Tensor) -> Tensor:
        """Return the flow (1, 2, H, W) between frames (1, 3, H, W) with ImageNet's normalisation."""
        first, second = (as_pixels(IMAGENET.undo(frame[0]).clamp(0, 1)) for frame in (source, target))
        return torch.from_numpy(self._estimator(first, second))[None]

    advance = between

    def restart(self) -> None:
        """Nothing is kept between pairs."""


class CachedEncoder:
    """`MidwayNetwork.dynamics_tokens` with a cache of the last two frames."""

    def __init__(self, net: MidwayNetwork) -> None:
        self._net, self._shared = net, net.config.target_network == "shared"
        self._made: deque[tuple[Tensor, str, dict[int, Tensor]]] = deque(maxlen=2)

    def __call__(self, frames: Tensor, network: Network) -> dict[int, Tensor]:
        for seen, by, tokens in self._made:
            if (self._shared or by == network) and (seen is frames or torch.equal(seen, frames)):
                return tokens
        tokens = self._net.dynamics_tokens(frames, network)
        self._made.append((frames, network, tokens))
        return tokens


# -- in a thread: always the newest frame, without a queue -------------------------------------------------------------
SHOWN_SIDE = 360  # frames are reduced to this short side in pixels before anything else
COUNTED = 30  # number of frames that the frame rate and the dropped share are averaged over
GAP = 2.0  # seconds without processing after which a frame does not continue the previous one


@dataclass(frozen=True)
class View:
    """A processed frame."""

    number: int  # its number among all that arrived
    seconds: float  # time since the first one
    frame: np.ndarray  # (H, W, 3) uint8, as shown
    own_size: tuple[int, int]  # height and width on arrival
    watched: tuple[Watched, ...]  # results of all watchers; points are in pixels of `frame`
    rate: float  # recent frame rate
    dropped: float  # recent share of dropped frames


class Live(FrameSource):
    """Processes a source in a thread, and closes it at the end.

    The next frame is processed once the previous view has been taken, so that at most one view waits, and nothing is
    computed in vain. Frames that arrive meanwhile are dropped. `take` raises errors of the source and the watchers.

    Args:
        points: x and y of points to track, in pixels of the first frame.
        patience: Stop if no view is taken for so many seconds; default: never.

    Attributes:
        watchers: Can be replaced at any time; new ones take over the points.
        flow: Whether to estimate flow; can be changed at any time.

    Examples:
        >>> with Live(open_camera("0"), [Watcher(net, "midway_pico")]) as live:
        ...     for view in live:
        ...         print(view.rate, view.watched[0].points.positions)
    """

    def __init__(
        self,
        source: FrameSource,
        watchers: Sequence[Watcher],
        *,
        points: Sequence[Point] = (),
        flow: bool = True,
        patience: float | None = None,
    ) -> None:
        super().__init__(source.name)
        self.source, self.watchers, self.flow, self._patience = source, tuple(watchers), flow, patience
        self._points = dict(enumerate((float(x), float(y)) for x, y in points))
        self._next_id, self._own_size = len(self._points), (0, 0)
        self._looks: deque[tuple[float, int]] = deque(maxlen=COUNTED)
        self._thread = threading.Thread(target=self._run, name=f"looking at {source.name}", daemon=True)
        atexit.register(self.close)  # a process that ends during a forward pass would be aborted
        self._thread.start()

    def add_point(self, x: float, y: float) -> None:
        """Track a point, from its place in the last view in pixels of the frames on arrival."""
        checked_inside(np.array([(x, y)]), self._own_size)
        with self._changed:
            self._points[self._next_id] = (x, y)
            self._next_id += 1

    def undo_point(self) -> None:
        with self._changed:
            if self._points:
                self._points.popitem()

    def clear_points(self) -> None:
        with self._changed:
            self._points.clear()

    @property
    def ended(self) -> bool:
        """Whether there will be no more views."""
        with self._changed:
            return self._ended and self._held is None

    def close(self) -> None:
        """Stop, and close the source; may be called twice."""
        self.end()
        self.source.close()
        if self._thread is not threading.current_thread():
            self._thread.join()

    def __iter__(self) -> Iterator[View]:
        return iter(self.take, None)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: Any) -> None:
        self.close()

    def _run(self) -> None:
        try:
            take, before = -1, 0.0
            while not self._ended and (arrived := self.source.take()) is not None:
                usual = (self._looks[-1][0] - self._looks[0][0]) / max(1, len(self._looks) - 1) if self._looks else 0.0
                follows = arrived.take == take and time.monotonic() - before < max(GAP, 5 * usual)
                if not self.put(self._look(arrived, follows=follows), self._patience):
                    break
                take, before = arrived.take, time.monotonic()
        except Exception as error:
            self.end(error)
        finally:
            self.end()
            self.source.close()
            for watcher in self.watchers:
                watcher.reset()  # a flow that is still open when the process ends would complain
            atexit.unregister(self.close)

    def _look(self, arrived: Arrived, *, follows: bool) -> View:
        own_size, frame = arrived.frame.shape[:2], shown(arrived.frame)
        if self._own_size == (0, 0):
            checked_inside(np.array([*self._points.values()]), own_size)
        elif self._own_size != own_size:  # the camera was rotated
            self.clear_points()
            for watcher in self.watchers:
                watcher.reset()
        self._own_size = own_size
        with self._changed:
            points, flow, watchers = dict(self._points), self.flow, self.watchers
        size = frame.shape[:2]
        there = {name: _resized(point, own_size, size) for name, point in points.items()}
        watched = tuple(watcher.look(frame, there, flow=flow, follows=follows) for watcher in watchers)
        with self._changed:
            for name, place in zip(watched[0].ids, watched[0].points.positions.tolist(), strict=True):
                if name in self._points:
                    self._points[name] = _resized(place, size, own_size)
        self._looks.append((time.monotonic(), arrived.number))
        (started, first), (now, last), looks = self._looks[0], self._looks[-1], len(self._looks) - 1
        rate, dropped = (looks / (now - started), 1 - looks / max(looks, last - first)) if looks else (0.0, 0.0)
        return View(arrived.number, arrived.seconds, frame, own_size, watched, rate, dropped)


def shown(frame: np.ndarray) -> np.ndarray:
    """Reduce a frame (H, W, 3) to the size that is processed and shown, with even sides for videos."""
    height, width = frame.shape[:2]
    if min(height, width) <= SHOWN_SIDE:
        return frame
    scale = SHOWN_SIDE / min(height, width)
    size = (max(2, round(width * scale / 2) * 2), max(2, round(height * scale / 2) * 2))
    return np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.BILINEAR, reducing_gap=1))


def _resized(point: Sequence[float], size: tuple[int, ...], new_size: tuple[int, ...]) -> Point:
    """Map a pixel (x, y) from a frame of (height, width) to the resized one."""
    x, y = (
        min(max(0.0, (value + 0.5) * new / old - 0.5), new - 1.0)
        for value, old, new in zip(point, size[::-1], new_size[::-1], strict=True)
    )
    return x, y
