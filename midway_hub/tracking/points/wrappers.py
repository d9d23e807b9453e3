"""Point tracking in a part of a video: the image between its bars, or one of its shots."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from midway_hub.media.bars import Bars
from midway_hub.models.processing import load_frame
from midway_hub.tracking.points.shots import Shot
from midway_hub.tracking.points.tracks import TrackedFrame

if TYPE_CHECKING:
    from midway_hub.tracking.points.backend import PointBackend


def with_points_on_bars(step: TrackedFrame, queries: np.ndarray, bars: Bars, size: tuple[int, int]) -> TrackedFrame:
    """Extend the result of the queries (P, 2) between the bars to all of them, in a frame of a height and width."""
    inside = bars.contains(queries, size)
    result = _at_rest(step.number, queries)
    result.positions[inside] = step.positions + bars.corner
    result.confidence[inside] = step.confidence
    result.lost[inside] = step.lost
    return result


@dataclass(eq=False)
class _Group:
    """The points that joined in one shot."""

    shot: Shot
    backend: PointBackend  # it gets only the frames of that shot
    is_shown: bool = True


class WithinShots:
    """Tracks each point through the frames of its own shot. In all others, it is lost.

    Args:
        new_backend: Called for every shot in which points join.
        new_shot: Given a frame and the box around some points, returns their shot.
        resumes: Whether points are followed again when their shot returns.
    """

    def __init__(
        self, new_backend: Callable[[], PointBackend], new_shot: Callable[[Tensor, np.ndarray], Shot], *, resumes: bool
    ) -> None:
        self._new_backend = new_backend
        self._new_shot = new_shot
        self._resumes = resumes
        self._number = -1
        self._frame = torch.empty(0)
        self._owners: list[_Group] = []  # of every point

    def step(self, frame: Any) -> None:
        """Advance to the next frame."""
        image = load_frame(frame).to("cpu", copy=True)
        for group in self._groups:
            group.is_shown = (group.is_shown or self._resumes) and group.shot.includes(image)
            if group.is_shown:
                group.backend.step(image)
        self._frame = image
        self._number += 1

    def join(self, points: np.ndarray) -> None:
        if not len(points):
            return
        group = next((each for each in self._groups if each.is_shown), None)
        if group is None:
            box = np.concatenate([points.min(axis=0), points.max(axis=0) + 1])
            group = _Group(self._new_shot(self._frame, box), self._new_backend())
            group.backend.step(self._frame)
        group.backend.join(points)
        self._owners += [group] * len(points)

    def keep(self, kept: Tensor) -> None:
        for group in self._groups:
            group.backend.keep(kept[self._members(group)])
        self._owners = [owner for owner, is_kept in zip(self._owners, kept.tolist(), strict=True) if is_kept]

    def report(self) -> TrackedFrame:
        result = _at_rest(self._number, np.zeros((len(self._owners), 2)))
        for group in self._groups:
            members = self._members(group)
            step = group.backend.report()
            result.positions[members] = step.positions
            result.confidence[members] = step.confidence * group.is_shown
            result.lost[members] = step.lost | (not group.is_shown)
        return result

    @property
    def _groups(self) -> list[_Group]:
        return [*dict.fromkeys(self._owners)]

    def _members(self, group: _Group) -> np.ndarray:
        return np.array([owner is group for owner in self._owners])


def _at_rest(number: int, points: np.ndarray) -> TrackedFrame:
    count = len(points)
    return TrackedFrame(number, points.astype(np.float32), np.ones(count, np.float32), np.zeros(count, bool))
