"""Processing the newest frame of a source in a background thread. Points can be added and removed meanwhile."""

import atexit
import threading
import time
from collections import deque
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from fractions import Fraction
from typing import Any, Self

import numpy as np

from midway_hub._utils.warnings import collect_warnings
from midway_hub.app.live.pipeline import Pipeline, Prediction
from midway_hub.app.live.scaling import DISPLAY_SIDE, reduce_frame, rescale_points
from midway_hub.app.live.sources import FrameSource, TimedFrame
from midway_hub.media.video.writer import SQUARE
from midway_hub.tracking.points.tracks import checked_inside

RATE_WINDOW = 30  # number of frames that the frame rate and the fraction of dropped frames are averaged over
MAX_GAP = 2.0  # seconds of pause after which two frames no longer count as consecutive


@dataclass(frozen=True)
class View:
    """A frame with the predictions of all pipelines."""

    number: int  # index among all frames of the source
    seconds: float  # time since the first frame
    frame: np.ndarray  # (H, W, 3) uint8, at the display size
    original_size: tuple[int, int]  # height and width
    predictions: tuple[Prediction, ...]  # one per pipeline, in pixels of `frame`
    rate: float  # recent frame rate
    dropped: float  # recent fraction of dropped frames
    pixel_aspect: Fraction = SQUARE  # width over height at which players show a pixel

    def without_images(self) -> Self:
        """Return a copy without the frame and the flow, which take the most memory."""
        predictions = tuple(replace(prediction, flow=None) for prediction in self.predictions)
        return replace(self, frame=np.empty((0, 0, 3), np.uint8), predictions=predictions)


class Live(FrameSource[View]):
    """Runs pipelines on a source in a background thread, and closes the source at the end.

    The next frame is processed only after the previous view has been taken, so at most one view waits and none is
    discarded. Frames that arrive in the meantime are dropped. `take` raises the errors of source and pipelines.

    Args:
        points: x and y of points to track, in pixels of the first frame.
        patience: Stop if no view is taken for this many seconds; default: never.

    Attributes:
        pipelines: Can be replaced at any time; new pipelines take over the points.
        flow: Whether to estimate flow; can be changed at any time.
        warnings: What the pipelines have warned of so far.

    Examples:
        >>> with Live(open_camera("0"), [Pipeline(net, "midway_pico")]) as live:
        ...     for view in live:
        ...         print(view.rate, view.predictions[0].points.positions)
    """

    def __init__(
        self,
        source: FrameSource,
        pipelines: Sequence[Pipeline],
        *,
        points: Sequence[tuple[float, float]] = (),
        flow: bool = True,
        patience: float | None = None,
    ) -> None:
        super().__init__(source.name)
        self.source = source
        self.pipelines = tuple(pipelines)
        self.flow = flow
        self.warnings: list[str] = []
        self._patience = patience
        self._points = dict(enumerate(np.array(points, np.float64)))  # by id, in pixels of the original frames
        self._next_id = len(self._points)
        self._original_size = (0, 0)
        self._history: deque[tuple[float, int]] = deque(maxlen=RATE_WINDOW)  # time and number of processed frames

        self._thread = threading.Thread(target=self._run, name=f"processing {source.name}", daemon=True)
        atexit.register(self.close)  # a process that ends during a forward pass would be aborted
        self._thread.start()

    def add_point(self, x: float, y: float) -> None:
        """Start tracking a point of the last view, given in pixels of the original frames.

        Raises:
            ValueError: The point is outside the frame.
        """
        checked_inside(np.array([(x, y)]), self._original_size)
        with self._condition:
            self._points[self._next_id] = np.array([x, y])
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
            previous_loop = -1
            previous_time = 0.0
            while not self._ended and (incoming := self.source.take()) is not None:
                # A restart of the video or an unusually long pause is treated as a cut.
                max_gap = max(MAX_GAP, 5 * self._mean_interval())
                cut = incoming.loop != previous_loop or time.monotonic() - previous_time >= max_gap

                with collect_warnings(self.warnings):
                    view = self._process(incoming, cut=cut)
                if not self.put(view, self._patience):
                    break
                previous_loop = incoming.loop
                previous_time = time.monotonic()
        except Exception as error:
            self.end(error)
        finally:
            self.end()
            self.source.close()
            for pipeline in self.pipelines:
                pipeline.reset()  # a flow stream that is still open at exit would report an error
            atexit.unregister(self.close)

    def _mean_interval(self) -> float:
        """Return the mean time in seconds between the recently processed frames."""
        if not self._history:
            return 0.0
        return (self._history[-1][0] - self._history[0][0]) / max(1, len(self._history) - 1)

    def _process(self, incoming: TimedFrame, *, cut: bool) -> View:
        """Run all pipelines on a frame."""
        original_size = incoming.frame.shape[:2]
        frame = reduce_frame(incoming.frame, DISPLAY_SIDE)
        if self._original_size == (0, 0):  # the first frame
            checked_inside(np.array([*self._points.values()]), original_size)
        elif self._original_size != original_size:  # the camera was rotated
            self.clear_points()
            for pipeline in self.pipelines:
                pipeline.reset()
        self._original_size = original_size

        # Take a snapshot of what other threads may change, and run the pipelines on it.
        with self._condition:
            points = dict(self._points)
            flow = self.flow
            pipelines = self.pipelines
        size = frame.shape[:2]
        scaled_points = {point_id: rescale_points(point, original_size, size) for point_id, point in points.items()}
        predictions = tuple(pipeline.process(frame, scaled_points, flow=flow, cut=cut) for pipeline in pipelines)

        # Store the first pipeline's positions, from which pipelines that are added later start.
        with self._condition:
            for point_id, position in zip(predictions[0].ids, predictions[0].points.positions, strict=True):
                if point_id in self._points:
                    self._points[point_id] = rescale_points(position, size, original_size)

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
            original_size=original_size,
            predictions=predictions,
            rate=rate,
            dropped=dropped,
            pixel_aspect=incoming.pixel_aspect,
        )
