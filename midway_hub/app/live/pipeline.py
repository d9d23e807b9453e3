"""What one model computes of each frame: the flow by `midway_hub.flow`, and the tracks by a `PointTracker`."""

import time
from collections import deque
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

import midway_hub as mh
from midway_hub._utils.device_lock import device_lock
from midway_hub.app.live.scaling import INPUT_SIDE, reduce_frame
from midway_hub.inference.flow.result import FlowResult
from midway_hub.inference.points.tracker import PointTracker
from midway_hub.inference.points.writer import tracked_frame
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.models.storage.heads.default_heads import with_default_head
from midway_hub.registry import FLOW_MODEL
from midway_hub.tracking.points.flow_tracker import uses_pixel_flow
from midway_hub.tracking.points.options import Method, TrackOptions
from midway_hub.tracking.points.tracks import TrackedFrame

MIN_INPUT_SIDE = 64  # pixels
MAX_FLOW_ITERATIONS = 4  # of a recurrent flow head, which is initialised with the previous flow
DRAWS = 4  # random directions per heatmap of the method "dynamics"


@dataclass(frozen=True)
class Prediction:
    """The tracks and the flow of one frame, in its pixels."""

    name: str  # of the model
    ids: tuple[int, ...]  # of the points
    points: TrackedFrame  # the arrays of the `TrackResult`, without its copy of the frame
    flow: np.ndarray | None  # (h, w, 2) float32 from the previous frame, at the resolution of the input, if any
    seconds: float  # processing time


class Pipeline:
    """Estimates flow and tracks points frame by frame. The method `"flow"` follows the flow that is shown.

    Args:
        model: A network in eval mode, or a flow baseline.
        name: Name shown to users.
        method: As for `midway_hub.track`. Default: `"flow"` if the model estimates flow, otherwise `"similarity"`.
        size: Short side in pixels of the input; smaller frames keep their size.

    Raises:
        ValueError: The method is unknown or not supported by the model, or `size` is below 64.
    """

    def __init__(
        self, model: MidwayNetwork | FlowPeer, name: str, *, method: Method | None = None, size: int = INPUT_SIDE
    ) -> None:
        if size < MIN_INPUT_SIDE:
            raise ValueError(f"size must be at least {MIN_INPUT_SIDE} pixels, got {size}")
        if method == "flow":
            model = with_default_head(model, "flow")
        self.name = name
        self._size = size
        self._net = model if isinstance(model, MidwayNetwork) else None
        self._device = "cpu" if self._net is None else self._net.device
        self._has_flow = self._net is None or self._net.has_flow_head
        self._method = method or ("flow" if self._has_flow else "similarity")

        # The tracker is created with the first frame, but its options are checked now.
        options = TrackOptions(method=self._method)
        if self._method == "flow" and not self._has_flow:  # `for_network` would advise attaching a head
            raise ValueError(f"{name} has no flow head; use the method 'similarity'")
        if self._net is not None:
            options.for_network(self._net)
        elif self._method != "flow":
            raise ValueError(f"{name} only estimates flow; use the method 'flow' instead of {method!r}")

        self._flow_options = _flow_options(model, self._method) if self._has_flow else {}
        self._queue = deque[np.ndarray]()  # the frames that the flow has yet to read
        self.reset()

    def reset(self) -> None:
        """Forget all frames and points."""
        self._tracker: PointTracker | None = None
        self._flows: Iterator[FlowResult] | None = None
        self._previous = np.empty(0)

    def process(
        self, frame: np.ndarray, points: Mapping[int, np.ndarray], *, flow: bool = True, cut: bool = False
    ) -> Prediction:
        """Process the next frame.

        Args:
            frame: (H, W, 3) uint8, of the same size as the previous frames.
            points: x and y of the points to track, by id. The position is read only for a new id, and refers to the
                previous frame, if there is one.
            flow: Whether to return the flow.
            cut: This frame does not continue the previous one.
        """
        started = time.perf_counter()
        follows_flow = self._method == "flow" and bool(points)
        is_continued = self._tracker is not None and not cut
        with device_lock(self._device):
            if self._has_flow and is_continued and (flow or follows_flow):
                input_flow = self._flow_to(frame)
            else:
                input_flow = None
                self._flows = None
            self._previous = frame

            if self._tracker is None:
                self._tracker = self._create_tracker(frame)
                tracked = _set_points(self._tracker, points)
            else:
                _set_points(self._tracker, points)
                motion: dict[str, Any] = {"flow": input_flow, "cut": cut} if follows_flow else {}
                tracked = tracked_frame(self._tracker.step(frame, **motion))

        # Convert the flow from pixels of the input to pixels of the frame.
        frame_flow = None
        if flow and input_flow is not None:
            frame_flow = input_flow * np.divide(frame.shape[1::-1], input_flow.shape[1::-1], dtype=np.float32)
        return Prediction(
            name=self.name,
            ids=tuple(self._tracker.ids),
            points=tracked,
            flow=frame_flow,
            seconds=time.perf_counter() - started,
        )

    def _flow_to(self, frame: np.ndarray) -> np.ndarray:
        """Return the flow (h, w, 2) from the previous frame.

        One stream of `midway_hub.flow` serves consecutive frames, so that each is encoded once. It takes its frames
        from `_queue`, and must not read ahead: there are two frames for its first result, and one for each other.
        """
        if self._flows is None:
            self._queue = deque([reduce_frame(self._previous, self._size)])
            self._flows = mh.flow(
                _drain(self._queue), size="original", stream=True, progress=False, **self._flow_options
            )
        self._queue.append(reduce_frame(frame, self._size))
        return next(self._flows).flow

    def _create_tracker(self, frame: np.ndarray) -> PointTracker:
        """Start a tracker without points on the first frame."""
        tracker = PointTracker(
            FLOW_MODEL if self._net is None else self._net,  # with a baseline, this only links the frames around a cut
            size=min(self._size, *frame.shape[:2]),
            method=self._method,
            draws=DRAWS if self._method == "dynamics" else TrackOptions.draws,
            device=self._device,
        )
        tracker.step(frame)
        return tracker


def _flow_options(model: MidwayNetwork | FlowPeer, method: Method) -> dict[str, Any]:
    """Return the arguments of `midway_hub.flow` that let a model keep up."""
    if not isinstance(model, MidwayNetwork):
        return {"model": model}

    # Patch matching runs the encoder already. As in `track`, the default head replaces a bundled one that would too.
    if method != "flow" and uses_pixel_flow(model, keyframes=None):
        return {"device": model.device}

    head = model.flow_head
    if "updates" not in head.options:
        return {"model": model}
    return {"model": model, "iterations": min(MAX_FLOW_ITERATIONS, head.config.updates) if head.warm_starts else 1}


def _drain(frames: deque[np.ndarray]) -> Iterator[np.ndarray]:
    """Yield the frames of a queue. Reading ahead of its refills raises an IndexError."""
    while True:
        yield frames.popleft()


def _set_points(tracker: PointTracker, points: Mapping[int, np.ndarray]) -> TrackedFrame:
    """Remove the tracked points that are not in `points`, and start the new ones in the tracker's last frame."""
    for point_id in set(tracker.ids) - points.keys():
        tracker.remove(point_id)
    for point_id in sorted(points.keys() - set(tracker.ids)):
        tracker.add(points[point_id], id=point_id)
    return tracker.report()
