"""The point tracker that a program drives frame by frame. Its algorithms are in `midway_hub.tracking.points`."""

from dataclasses import asdict, replace
from functools import partial
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.messages import shown
from midway_hub._utils.validation import check_integer
from midway_hub.inference.core.models import Device, Dtype, Model, model_for, prepared_for
from midway_hub.inference.core.sizes import Size, check_size, short_side
from midway_hub.inference.points.result import TrackResult
from midway_hub.media.bars import NO_BARS, Bars, first_bars
from midway_hub.media.clip import Pixels, size_of
from midway_hub.media.image_clips import read_frame
from midway_hub.media.transitions import TransitionWarning
from midway_hub.media.video.depth import StreamScale
from midway_hub.models.layers.flow import resize_flow
from midway_hub.registry import FLOW_MODEL
from midway_hub.tracking.points.backend import PointBackend, check_count, checked_points, make_backend
from midway_hub.tracking.points.options import Method, TrackOptions, WhenLost
from midway_hub.tracking.points.tracks import COLUMNS, TrackedFrame, check_not_fractions, checked_inside


class PointTracker:
    """Tracks points through frames that arrive one by one, at constant memory. The arguments are those of `track`.

    Black bars on two sides are cropped if the frame of the first points has them, and none of these is on a bar.
    Later points there are tracked in the whole frames, which takes a second pass.

    Examples:
        >>> tracker = mh.PointTracker()
        >>> nose = tracker.add((120, 80))
        >>> for frame in camera:
        ...     print(tracker.step(frame).tracks)
    """

    def __init__(
        self,
        model: Model = None,
        *,
        size: Size = None,
        method: Method | None = None,
        keyframes: int | None = None,
        when_lost: WhenLost = TrackOptions.when_lost,
        draws: int = TrackOptions.draws,
        device: Device = None,
        dtype: Dtype = None,
        offline: bool = False,
        bgr: bool = False,
    ) -> None:
        net, self._model = model_for(
            model, fallback=FLOW_MODEL, device=device, dtype=dtype, offline=offline, precision_for="flow"
        )
        if method == "flow":
            net, self._model = prepared_for("flow", net, self._model)
        options = TrackOptions(method=method, when_lost=when_lost, keyframes=keyframes, draws=draws)
        self._options = options.for_network(net)
        self._new_backend = partial(make_backend, net, options, short_side(size))
        self._backend = self._new_backend()
        self._whole: PointBackend | None = None  # for the points on the bars, while there are any
        self._pixels: Pixels | None = None  # of the last frame
        self._transitions = TransitionWarning() if options.asks_for_patches else None
        self._bars = NO_BARS
        self._bgr = bgr
        self._scale = StreamScale()
        self._number = 0
        self._frame_size: tuple[int, int] | None = None

        self._tracked: list[int] = []  # the ids of the points that have started, in that order
        self._queries = np.empty((0, 2))  # where they started; `_backend` has those that are not on a bar
        self._pending: dict[int, np.ndarray] = {}  # the points that have not started yet
        self._next_id = 0

    @property
    def ids(self) -> list[int]:
        """The ids of all points, in ascending order."""
        return sorted([*self._tracked, *self._pending])

    def add(self, points: Any, *, id: int | None = None) -> Any:
        """Add points, or correct one, as they appear in the frame of the next `step`.

        Args:
            points: x and y in pixels, or (N, 2) of several.
            id: For one point; that of an existing point moves it. Default: the next one, from 0.

        Returns:
            The id, or for (N, 2) a list of them.

        Raises:
            ValueError: A point is malformed or outside the frames, or there are too many.
        """
        array = checked_points(points, allow_single=True)
        check_count(len(self._tracked) + len(self._pending) + len(array))
        if self._frame_size is not None:
            checked_inside(array, self._frame_size)
        if id is not None:
            check_integer("id", id, minimum=0)
            if len(array) > 1:
                raise ValueError(f"id={id} names one point, got {len(array)}; add them one by one")
            if id in self._tracked:
                self.remove(id)

        added = dict(enumerate(array, start=self._next_id if id is None else int(id)))
        self._pending |= added
        self._next_id = max(self._next_id, max(added) + 1)
        return list(added) if np.ndim(points) > 1 else max(added)

    def remove(self, id: int) -> None:
        """Stop tracking a point.

        Args:
            id: As `add` returned it.

        Raises:
            ValueError: There is no such point.
        """
        if id in self._tracked:
            kept = np.array(self._tracked) != id
            inside = self._between_bars(self._queries)
            self._backend.keep(torch.from_numpy(kept[inside]))
            if self._whole is not None:
                self._whole.keep(torch.from_numpy(kept[~inside]))
                self._whole = self._whole if kept[~inside].any() else None
            self._queries = self._queries[kept]
            self._tracked.remove(id)
        elif self._pending.pop(id, None) is None:
            raise ValueError(f"there is no point {id!r}; the ids are {shown(self.ids)}")

    def step(self, frame: Any, *, flow: np.ndarray | None = None, cut: bool = False) -> TrackResult:
        """Advance to the next frame.

        Args:
            frame: Any image that `midway_hub.flow` takes.
            flow: The flow from the previous frame, if you have it already, from any estimator: (h, w, 2) as in
                `FlowResult`. It may be that of reduced frames, in their pixels. Only for the method `"flow"`.
            cut: The frame does not continue the previous one, so the points are searched for in all of it. Most cuts
                are noticed without this. Only for the method `"flow"`.

        Returns:
            The result of this frame, with the points in the order of `ids`.

        Raises:
            ValueError: The frame's size has changed, a new point is outside it, or `flow` or `cut` is invalid. The
                tracker stays as it was.
        """
        loaded = read_frame(frame, self._number, self._scale, bgr=self._bgr)
        size = size_of(loaded.pixels)
        check_size(self._number, size, self._frame_size or size)
        new_points = np.array([*self._pending.values()])
        checked_inside(new_points, size)
        check_not_fractions(new_points)
        self._check_motion(flow, cut)

        self._frame_size = size
        if self._pending and not self._tracked:
            self._choose_bars(loaded.pixels, new_points)
        if self.ids and self._transitions is not None:
            self._transitions.check(loaded)
        for backend, bars in ((self._backend, self._bars), (self._whole, NO_BARS)):
            if backend is not None:
                motion = {"flow": _cropped_flow(flow, bars, size), "cut": cut} if self._options.method == "flow" else {}
                backend.step(bars.crop(loaded.pixels), **motion)
        self._pixels = loaded.pixels
        self._number += 1

        tracked = self.report()
        return TrackResult(
            tracks=tracked.positions,
            visible=~tracked.lost,
            confidence=tracked.confidence,
            model=self._model,
            _about={
                "height": size[0],
                "width": size[1],
                "options": asdict(self._options),
                "points": [key + 1 for key in self.ids],
            },
            _source=loaded,
            _has_time_axis=False,
        )

    def report(self) -> TrackedFrame:
        """Start the new points in the frame of the last `step` instead of the next, as for a click on its result.

        Returns:
            Where all points are in that frame, in the order of `ids`.

        Raises:
            ValueError: There has been no `step` yet.
        """
        if self._frame_size is None:
            raise ValueError("there is no frame yet; call step(frame) first")
        if self._pending:
            points = np.array([*self._pending.values()])
            self._join(points)
            self._queries = np.concatenate([self._queries, points])
            self._tracked += self._pending
            self._pending.clear()

        # The backends have their points in the order in which they joined
        picture = self._backend.report()
        steps = [replace(picture, positions=picture.positions + self._bars.corner)]
        steps += [] if self._whole is None else [self._whole.report()]
        on_bars_last = np.argsort(~self._between_bars(self._queries), kind="stable")
        order = np.argsort(np.array(self._tracked)[on_bars_last])
        columns = {name: np.concatenate([getattr(step, name) for step in steps])[order] for name in COLUMNS}
        return TrackedFrame(picture.number, **columns)

    def _join(self, points: np.ndarray) -> None:
        """Start points (P, 2) in the last frame. The bars may be gone by now, so those on them are tracked too."""
        inside = self._between_bars(points)
        self._backend.join(points[inside] - self._bars.corner)
        if inside.all():
            return
        if self._whole is None:
            self._whole = self._new_backend()
            self._whole.step(self._pixels)
        self._whole.join(points[~inside])

    def _check_motion(self, flow: np.ndarray | None, cut: bool) -> None:
        """Raise a ValueError unless the method can use what `step` was told about the motion."""
        if (flow is not None or cut) and self._options.method != "flow":
            raise ValueError(f"flow and cut apply only to the method 'flow', not to {self._options.method!r}")
        if flow is None:
            return
        if not isinstance(flow, np.ndarray) or flow.shape[2:] != (2,) or not flow.size:
            got = f"shape {flow.shape}" if isinstance(flow, np.ndarray) else type(flow).__name__
            raise ValueError(f"flow must be an array (h, w, 2), such as the `flow` of a FlowResult; got {got}")
        if not np.isfinite(flow).all():
            raise ValueError("flow must be finite, but it contains NaN or infinity; replace them with np.nan_to_num")

    def _choose_bars(self, pixels: Pixels, points: np.ndarray) -> None:
        """Crop the bars of the frame in which the first points (P, 2) start, unless one of them is on a bar."""
        bars = first_bars(pixels)
        if not bars.contains(points, size_of(pixels)).all():
            bars = NO_BARS
        if bars != self._bars:
            self._bars = bars
            self._backend = self._new_backend()

    def _between_bars(self, points: np.ndarray) -> np.ndarray:
        """Return which points (P, 2) are not on a bar, (P,) bool."""
        assert self._frame_size is not None
        return self._bars.contains(points, self._frame_size)


def _cropped_flow(flow: np.ndarray | None, bars: Bars, size: tuple[int, int]) -> Tensor | None:
    """Convert flow (h, w, 2) to (1, 2, h', w'), without the bars of frames of a height and width."""
    if flow is None:
        return None
    maps = torch.from_numpy(flow.astype(np.float32)).movedim(-1, 0)[None]
    return bars.crop(resize_flow(maps, size)[0])[None] if any(bars) else maps
