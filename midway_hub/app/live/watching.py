"""Real-time point tracking and optical flow. Points can be added and removed while it runs."""

import atexit
import threading
import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Any, Literal, Self, get_args

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.device_lock import device_lock
from midway_hub.app.live.sources import FrameSource, TimedFrame
from midway_hub.media.clip import as_pixels
from midway_hub.media.video.writer import SQUARE
from midway_hub.models.auxiliary import auxiliary_of
from midway_hub.models.default_heads import with_default_head
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.frames import Network
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import IMAGENET, MidwayImageProcessor
from midway_hub.models.processing.geometry import Placement
from midway_hub.tracking.flow_tracking import StreamingFlow
from midway_hub.tracking.online_tracker import OnlineTracker
from midway_hub.tracking.patch_tracker import PatchFrame, PatchPlaces, Tracker
from midway_hub.tracking.point_features import network_input, pretrained_encoder
from midway_hub.tracking.point_options import Method, TrackOptions
from midway_hub.tracking.points import BasePointTracker, PointBackend
from midway_hub.tracking.tracks import TrackedFrame, checked_inside

Point = tuple[float, float]  # x and y in pixels of the frame


LiveMethod = Literal["flow", "similarity", "dynamics"]
SHORT_SIDE = 128  # default short side in pixels of the input
MAX_FLOW_ITERATIONS = 4  # of a recurrent flow head, which is initialised with the previous flow
DRAWS = 4  # random directions per heatmap of the method "dynamics"
SIZE_MULTIPLE = 16  # pixels; the input's sides are multiples of this, and thus of every network's patch size


@dataclass(frozen=True)
class Watched:
    """The tracks and flow that a `Watcher` computed for one frame."""

    name: str  # name of the estimator
    ids: tuple[int, ...]  # ids of the points
    points: TrackedFrame  # their positions in pixels of the frame
    # (h, w, 2) float32, low-resolution flow from the previous frame, in pixels of the frame; None if there is no
    # previous frame or flow was not requested
    flow: np.ndarray | None
    seconds: float  # processing time


class Watcher:
    """Tracks points and estimates flow frame by frame, encoding each frame once.

    Args:
        estimator: A network in eval mode, or a flow baseline, whose flow is then used to track the points.
        name: Name shown to users.
        method: `"flow"`, `"similarity"` or `"dynamics"`, see `TrackOptions`. Default: `"flow"` if the estimator
            supports it, otherwise `"similarity"`.
        size: Short side in pixels of the input.

    Raises:
        ValueError: The method is unknown or not supported by the estimator, or `size` is below 64.
    """

    def __init__(
        self,
        estimator: MidwayNetwork | FlowPeer,
        name: str,
        *,
        method: LiveMethod | None = None,
        size: int = SHORT_SIDE,
    ) -> None:
        if method == "flow":
            estimator = with_default_head(estimator, "flow")
        self.net = estimator if isinstance(estimator, MidwayNetwork) else None
        self.has_flow = self.net is None or self.net.has_flow_head
        self.name = name
        self.method = method or ("flow" if self.has_flow else "similarity")
        self._size = size
        if problem := self._option_error():
            raise ValueError(problem)

        self._device = torch.device("cpu") if self.net is None else self.net.device
        self._encode = None if self.net is None or self.method == "flow" else CachedEncoder(self.net)
        self._flow: StreamingFlow | PeerFlow | None = None
        if not isinstance(estimator, MidwayNetwork):
            self._flow = PeerFlow(estimator)
        elif self.has_flow:
            self._flow = StreamingFlow(estimator, max_updates=MAX_FLOW_ITERATIONS, encode=self._encode)
        self.reset()

    def _option_error(self) -> str:
        """Return the error message for an invalid option, or an empty string."""
        if self.method not in get_args(LiveMethod):
            return f"method must be one of {', '.join(get_args(LiveMethod))}, got {self.method!r}"
        if self._size < 64:
            return f"size must be at least 64 pixels, got {self._size}"
        if self.method == "flow":
            return "" if self.has_flow else f"{self.name} has no flow head; use the method 'similarity'"
        if self.net is None:
            return f"{self.name} only estimates flow; use the method 'flow' instead of {self.method!r}"
        if self.method == "dynamics" and not self.net.config.dynamics:
            return f"{self.name} has no dynamics; use the method 'similarity'"
        return ""

    def reset(self) -> None:
        """Forget all frames and points."""
        self._tracker: BasePointTracker | None = None
        self._previous = torch.empty(0)
        if self._flow is not None:
            self._flow.restart()

    @torch.inference_mode()
    def look(
        self, frame: np.ndarray, points: Mapping[int, Point], *, flow: bool = True, follows: bool = True
    ) -> Watched:
        """Process the next frame.

        Args:
            frame: (H, W, 3) uint8, of the same size as the previous frames.
            points: The points to track, by id. The position is read only for a new id, and refers to the previous
                frame, if there is one.
            flow: Whether to return the flow.
            follows: Whether this frame and the previous one are consecutive; False after a cut.
        """
        started = time.perf_counter()
        size = (frame.shape[0], frame.shape[1])
        with device_lock(self._device):
            pixels = self._preprocess(frame)
            input_flow = None
            if self._tracker is None:
                self._tracker = BasePointTracker(self._create_backend(pixels, size))
                tracked = self._set_points(self._tracker, points)
            else:
                self._set_points(self._tracker, points)

                # Estimate flow if the caller or the tracker needs it.
                if self._flow is not None and follows and (flow or (points and self.method == "flow")):
                    input_flow = self._flow.advance(self._previous, pixels)
                elif self._flow is not None:
                    self._flow.restart()

                # Move the points.
                inputs = (pixels, input_flow) if self.method == "flow" else self._encode_frame(pixels, size)
                tracked = self._tracker.advance(*inputs)
            self._previous = pixels

            # Convert the flow from pixels of the input to pixels of the frame.
            frame_flow = None
            if input_flow is not None and flow:
                scale = np.array([size[1] / input_flow.shape[-1], size[0] / input_flow.shape[-2]], dtype=np.float32)
                frame_flow = input_flow[0].movedim(0, -1).cpu().numpy() * scale
            return Watched(
                name=self.name,
                ids=tuple(self._tracker.ids),
                points=tracked,
                flow=frame_flow,
                seconds=time.perf_counter() - started,
            )

    def _create_backend(self, pixels: Tensor, size: tuple[int, int]) -> PointBackend:
        """Create a tracker on the first frame, without points."""
        if self.method == "flow":
            assert self._flow is not None
            encoder = None if self.net is None else pretrained_encoder(self.net)
            tracker = OnlineTracker(size, self._flow.between, encoder=encoder, auxiliary=auxiliary_of(self.net))
            tracker.step(pixels, None)
            return tracker
        assert self.net is not None
        options = TrackOptions(method=self.method, draws=DRAWS)
        return Tracker(self.net, *self._encode_frame(pixels, size), np.empty((0, 2)), options)

    @staticmethod
    def _set_points(tracker: BasePointTracker, points: Mapping[int, Point]) -> TrackedFrame:
        """Remove the tracked points that are not in `points`, and start the new ones in the tracker's last frame."""
        for point_id in set(tracker.ids) - points.keys():
            tracker.remove(point_id)
        for point_id in sorted(points.keys() - set(tracker.ids)):
            tracker.add(points[point_id], id=point_id)
        return tracker.report()

    def _preprocess(self, frame: np.ndarray) -> Tensor:
        """Resize a frame to the input size, (1, 3, h, w), and apply ImageNet normalisation."""
        height, width = frame.shape[:2]
        scale = min(1.0, self._size / min(height, width))
        size = [max(4, round(side * scale / SIZE_MULTIPLE)) * SIZE_MULTIPLE for side in (height, width)]
        return MidwayImageProcessor(fit="resize", size=size)([frame])["pixel_values"].to(self._device)

    def _encode_frame(self, pixels: Tensor, size: tuple[int, int]) -> tuple[PatchFrame, PatchPlaces]:
        """Encode a frame at the flow head's encoder size, so that tracker and head share one forward pass."""
        assert self.net is not None
        patch = self.net.config.patch_size
        rows, columns = pixels.shape[-2:]
        if self.net.has_flow_head and self.net.flow_head.layers:
            rows, columns = self.net.flow_head.encoder_size((rows, columns))
        grid = (max(1, round(rows / patch)), max(1, round(columns / patch)))
        input_size = (grid[0] * patch, grid[1] * patch)

        method: Method = "dynamics" if self.net.config.dynamics else "similarity"
        images = network_input(self.net, pixels, input_size).to(self.net.dtype)
        patches = PatchPlaces(Placement(size, input_size, (0, 0), input_size), grid, patch)
        return PatchFrame(self.net, images, method, encode=self._encode), patches


class PeerFlow:
    """Wraps a flow baseline in the interface of `StreamingFlow`."""

    def __init__(self, estimator: FlowPeer) -> None:
        self._estimator = estimator

    def between(self, source: Tensor, target: Tensor) -> Tensor:
        """Return the flow (1, 2, H, W) between frames (1, 3, H, W) with ImageNet's normalisation."""
        first, second = (as_pixels(IMAGENET.undo(frame[0]).clamp(0, 1)) for frame in (source, target))
        return torch.from_numpy(self._estimator(first, second))[None]

    advance = between

    def restart(self) -> None:
        """Do nothing: a baseline keeps no state between pairs."""


class CachedEncoder:
    """`MidwayNetwork.dynamics_tokens` with a cache of the last two frames."""

    def __init__(self, net: MidwayNetwork) -> None:
        self._net = net
        self._shared = net.config.target_network == "shared"
        self._cache: deque[tuple[Tensor, str, dict[int, Tensor]]] = deque(maxlen=2)

    def __call__(self, frames: Tensor, network: Network) -> dict[int, Tensor]:
        for cached_frames, cached_network, tokens in self._cache:
            same_encoder = self._shared or cached_network == network
            if same_encoder and (cached_frames is frames or torch.equal(cached_frames, frames)):
                return tokens
        tokens = self._net.dynamics_tokens(frames, network)
        self._cache.append((frames, network, tokens))
        return tokens


# Processing the newest frame in a background thread

SHOWN_SIDE = 360  # frames are first downscaled to this short side in pixels
RATE_WINDOW = 30  # number of frames that the frame rate and the fraction of dropped frames are averaged over
MAX_GAP = 2.0  # seconds of pause after which two frames no longer count as consecutive


@dataclass(frozen=True)
class View:
    """A frame with the results of all watchers."""

    number: int  # index among all frames of the source
    seconds: float  # time since the first frame
    frame: np.ndarray  # (H, W, 3) uint8, at the display size
    own_size: tuple[int, int]  # original height and width
    watched: tuple[Watched, ...]  # results of all watchers; points are in pixels of `frame`
    rate: float  # recent frame rate
    dropped: float  # recent fraction of dropped frames
    pixel_aspect: Fraction = SQUARE  # width over height at which players show a pixel


class Live(FrameSource):
    """Runs watchers on a source in a background thread, and closes the source at the end.

    The next frame is processed only after the previous view has been taken, so at most one view waits and none is
    discarded. Frames that arrive in the meantime are dropped. `take` raises the errors of the source and the watchers.

    Args:
        points: x and y of points to track, in pixels of the first frame.
        patience: Stop if no view is taken for this many seconds; default: never.

    Attributes:
        watchers: Can be replaced at any time; new watchers take over the points.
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
        self.source = source
        self.watchers = tuple(watchers)
        self.flow = flow
        self._patience = patience
        self._points = dict(enumerate((float(x), float(y)) for x, y in points))
        self._next_id = len(self._points)
        self._original_size = (0, 0)
        self._history: deque[tuple[float, int]] = deque(maxlen=RATE_WINDOW)  # time and number of processed frames

        self._thread = threading.Thread(target=self._run, name=f"looking at {source.name}", daemon=True)
        atexit.register(self.close)  # a process that ends during a forward pass would be aborted
        self._thread.start()

    def add_point(self, x: float, y: float) -> None:
        """Start tracking a point of the last view, given in pixels of the original frames.

        Raises:
            ValueError: The point is outside the frame.
        """
        checked_inside(np.array([(x, y)]), self._original_size)
        with self._condition:
            self._points[self._next_id] = (x, y)
            self._next_id += 1

    def undo_point(self) -> None:
        """Remove the most recently added point."""
        with self._condition:
            if self._points:
                self._points.popitem()

    def clear_points(self) -> None:
        """Remove all points."""
        with self._condition:
            self._points.clear()

    @property
    def ended(self) -> bool:
        """Whether there will be no more views."""
        with self._condition:
            return self._ended and self._latest is None

    def close(self) -> None:
        """Stop processing, and close the source. It is safe to call this twice."""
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
            previous_take = -1
            previous_time = 0.0
            while not self._ended and (incoming := self.source.take()) is not None:
                # A restart of the video or an unusually long pause is treated as a cut.
                max_gap = max(MAX_GAP, 5 * self._mean_interval())
                follows = incoming.take == previous_take and time.monotonic() - previous_time < max_gap

                if not self.put(self._process(incoming, follows=follows), self._patience):
                    break
                previous_take = incoming.take
                previous_time = time.monotonic()
        except Exception as error:
            self.end(error)
        finally:
            self.end()
            self.source.close()
            for watcher in self.watchers:
                watcher.reset()  # a flow stream that is still open at exit would report an error
            atexit.unregister(self.close)

    def _mean_interval(self) -> float:
        """Return the mean time in seconds between the recently processed frames."""
        if not self._history:
            return 0.0
        return (self._history[-1][0] - self._history[0][0]) / max(1, len(self._history) - 1)

    def _process(self, incoming: TimedFrame, *, follows: bool) -> View:
        """Run all watchers on a frame."""
        original_size = incoming.frame.shape[:2]
        frame = downscale_for_display(incoming.frame)
        if self._original_size == (0, 0):  # the first frame
            checked_inside(np.array([*self._points.values()]), original_size)
        elif self._original_size != original_size:  # the camera was rotated
            self.clear_points()
            for watcher in self.watchers:
                watcher.reset()
        self._original_size = original_size

        # Take a snapshot of what other threads may change, and run the watchers on it.
        with self._condition:
            points = dict(self._points)
            flow = self.flow
            watchers = self.watchers
        size = frame.shape[:2]
        scaled_points = {point_id: _rescale_point(point, original_size, size) for point_id, point in points.items()}
        results = tuple(watcher.look(frame, scaled_points, flow=flow, follows=follows) for watcher in watchers)

        # Store the first watcher's positions, from which watchers that are added later start.
        with self._condition:
            for point_id, position in zip(results[0].ids, results[0].points.positions.tolist(), strict=True):
                if point_id in self._points:
                    self._points[point_id] = _rescale_point(position, size, original_size)

        # Measure the recent frame rate and the fraction of dropped frames.
        self._history.append((time.monotonic(), incoming.number))
        first_time, first_number = self._history[0]
        last_time, last_number = self._history[-1]
        intervals = len(self._history) - 1
        rate = intervals / (last_time - first_time) if intervals else 0.0
        dropped = 1 - intervals / max(intervals, last_number - first_number) if intervals else 0.0

        return View(
            number=incoming.number,
            seconds=incoming.seconds,
            frame=frame,
            own_size=original_size,
            watched=results,
            rate=rate,
            dropped=dropped,
            pixel_aspect=incoming.pixel_aspect,
        )


def downscale_for_display(frame: np.ndarray) -> np.ndarray:
    """Downscale a frame (H, W, 3) that is larger than `SHOWN_SIDE`, to even sides as videos require."""
    height, width = frame.shape[:2]
    if min(height, width) <= SHOWN_SIDE:
        return frame
    scale = SHOWN_SIDE / min(height, width)
    size = (max(2, round(width * scale / 2) * 2), max(2, round(height * scale / 2) * 2))
    return np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.BILINEAR, reducing_gap=1))


def _rescale_point(point: Sequence[float], size: tuple[int, ...], new_size: tuple[int, ...]) -> Point:
    """Map a point (x, y) between two frame sizes (height, width), and clamp it to the frame."""
    x, y = (
        min(max(0.0, (value + 0.5) * new / old - 0.5), new - 1.0)
        for value, old, new in zip(point, size[::-1], new_size[::-1], strict=True)
    )
    return x, y
