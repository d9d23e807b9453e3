"""Tracking of points through frames and the flow between them, across cuts and blank frames."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Self

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.batching.workers import parallel_map
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import FIRST_RELEASE, Release
from midway_hub.tracking.frame_motion import ExposureChange, FrameMotion
from midway_hub.tracking.points.candidates import Points
from midway_hub.tracking.points.descriptors import CarriedFeatures, FeatureMap
from midway_hub.tracking.points.filter import advance
from midway_hub.tracking.points.network import MEMORY_DIM, bundled_network
from midway_hub.tracking.points.tracks import TrackedFrame, checked_inside

CHUNK = 512  # points that are updated at a time; bounds memory
ACCELERATOR_CHUNK = 4096  # the same on a GPU, where each chunk costs as many kernels, whatever its size
SURE = 0.9  # confidence from which a point that was found after a cut no longer waits for its shot
MAX_FADED_GAIN = 0.5  # of the exposure from the start of a shot to its end, if it has faded out
RESUME_PERIOD = 4  # frames between attempts to resume from the shot before a cut


@dataclass(frozen=True)
class _Status:
    """The fields of `Points` that results and decisions need. They come to the host in one copy per frame."""

    positions: np.ndarray
    confidence: np.ndarray
    lost: np.ndarray
    adrift: np.ndarray

    @classmethod
    def of(cls, points: Points) -> Self:
        columns = torch.stack([*points.positions.unbind(1), points.confidence, points.lost, points.adrift], 1)
        values = columns.cpu().numpy()
        return cls(positions=values[:, :2], confidence=values[:, 2], lost=values[:, 3] > 0, adrift=values[:, 4] > 0)


@dataclass(frozen=True)
class _Shot:
    """The last frame before a cut and the points in it, to resume from when the scene returns."""

    frame: Tensor
    number: int
    points: Points
    status: _Status


class OnlineTracker:
    """Tracks points through frames that come one by one with their flow, keeping at most three frames.

    Frames are (1, 3, h, w) float32 with ImageNet's normalisation. Flow is (1, 2, h', w') of any resolution, in its own
    pixels, from any estimator.

    Args:
        size: Height and width of the video, in whose pixels points are given and reported.
        estimate_flow: Maps two frames that are not neighbours to their flow; it links the frames around a gap.
        encoder: A pretrained encoder whose features identify the points; default: their pixels alone.
        when_lost: As for `TrackOptions`.
        auxiliary: Names the network that chooses among a point's candidates.

    Attributes:
        number: Of the current frame, from 0.
        at_cut: Whether the current frame does not continue the previous one.
    """

    _exposure: ExposureChange | None = None  # since the start of the shot

    def __init__(
        self,
        size: tuple[int, int],
        estimate_flow: Callable[[Tensor, Tensor], Tensor],
        *,
        encoder: MidwayNetwork | None = None,
        when_lost: str = "search",
        auxiliary: Release = FIRST_RELEASE,
    ) -> None:
        self.size = size
        self.number = -1
        self.at_cut = False
        self._estimate_flow = estimate_flow
        self._encoder = encoder
        self._when_lost = when_lost
        self._auxiliary = auxiliary
        self._frame = torch.empty(0)
        self._features: CarriedFeatures | None = None
        self._points: Points | None = None
        self._status: _Status | None = None  # of the points
        self._shot: _Shot | None = None

    @property
    def has_points(self) -> bool:
        return self._points is not None

    @torch.inference_mode()
    def step(
        self,
        frame: Tensor,
        flow: Tensor | None,
        *,
        motion: FrameMotion | None = None,
        features: FeatureMap | None = None,
        is_keyframe: bool = True,
    ) -> None:
        """Advance to the next frame.

        Args:
            flow: From the previous frame; None: this one does not continue it.
            motion: The result of `FrameMotion.measure` for that flow, if it has been computed ahead.
            features: The encoder's, if they have been computed ahead.
            is_keyframe: Otherwise the flow carries the previous features here, except across a cut.
        """
        previous = self._frame
        previous_features = self._features
        self._frame = frame.contiguous()
        self._features = None if features is None else CarriedFeatures(features)
        self.number += 1
        self.at_cut = False
        if self._points is None or self._status is None:
            return
        with torch.autocast(frame.device.type, enabled=False):
            motion = motion or FrameMotion.measure(previous, self._frame, flow)
            self.at_cut = motion.is_cut
            if previous_features is not None and flow is not None and not (is_keyframe or self.at_cut):
                self._features = previous_features.advanced(flow)
            self._update(self._points, self._status, motion)

    @torch.inference_mode()
    def step_after_transition(self, frame: Tensor, *, features: FeatureMap | None = None) -> None:
        """Advance as at a cut, after a dissolve. What the points saw last is partly of the new shot."""
        if self._points is not None:
            self._points = self._points.without_history()
        self.step(frame, None, features=features)
        if self._shot is not None and self._shot.number == self.number - 1:
            self._shot = None  # flow would lead from that frame into the new shot

    @torch.inference_mode()
    def join(self, points: np.ndarray) -> None:
        """Add points (P, 2) of the current frame after the others; a ValueError refuses those outside the frame."""
        if not len(points):
            return
        checked_inside(points, self.size)
        positions = to_device(torch.from_numpy((points + 0.5) * self._scale() - 0.5).float(), self._frame.device)
        if self._features is not None and self._features.backward is not None:
            self._features = None  # a point keeps its descriptor for good, so carried features are not enough
        with torch.autocast(positions.device.type, enabled=False):
            new = Points.start(self._frame, positions, self._feature_map().describe(positions), MEMORY_DIM)
        self._set_points(new if self._points is None else Points.concatenate([self._points, new]))

    def keep(self, kept: Tensor) -> None:
        """Drop all points but some, (P,) bool."""
        if self._points is None or kept.all():
            return
        kept = kept.to(self._frame.device)
        self._set_points(self._points[kept] if kept.any() else None)
        if self._shot is not None:
            points = self._shot.points[kept[: len(self._shot.points)]]
            self._shot = _Shot(self._shot.frame, self._shot.number, points, _Status.of(points)) if len(points) else None

    def report(self) -> TrackedFrame:
        """Return where the points are in the current frame."""
        if self._status is None:
            return TrackedFrame(self.number, np.empty((0, 2), np.float32), np.empty(0, np.float32), np.empty(0, bool))
        positions = (self._status.positions + 0.5) / self._scale() - 0.5
        return TrackedFrame(
            number=self.number,
            positions=positions.clip(0, [self.size[1] - 1, self.size[0] - 1]).astype(np.float32),
            confidence=self._status.confidence.copy(),
            lost=self._status.lost & (self._when_lost != "ignore"),
        )

    def _set_points(self, points: Points | None) -> None:
        self._points = points
        self._status = None if points is None else _Status.of(points)

    def _update(self, before: Points, status: _Status, motion: FrameMotion) -> None:
        """Bring the points from the previous frame to the current one."""
        if motion.is_cut:
            self._remember_shot(before, status, motion.source)
        elif motion.exposure is not None:
            self._exposure = motion.exposure if self._exposure is None else self._exposure.then(motion.exposure)
        points = self._advance(self._end_shot(before) if motion.is_cut else before, motion, status.lost | motion.is_cut)

        if self._when_lost == "stop":
            stopped = self._indices(status.lost)
            points[stopped] = before[stopped]
        self._set_points(points)
        if self._when_lost != "stop" and self._shot is not None:
            self._resume_shot(self._shot)

    def _end_shot(self, points: Points) -> Points:
        """Set points adrift. If their shot has faded out, undo that, since dark templates would match anything dark."""
        if self._exposure is not None and self._exposure.gain < MAX_FADED_GAIN:
            points = points.exposed(self._exposure.inverse()).without_history()
        self._exposure = None
        return points.set_adrift()

    def _advance(self, points: Points, motion: FrameMotion, lost: np.ndarray) -> Points:
        """Return the state of points in the current frame; `lost` is the host's copy of their field of that name."""
        if motion.is_cut and motion.is_blank:
            return Points.concatenate([points])  # an encoder would recognise points in its position embedding
        network = bundled_network(self._frame.device, self._auxiliary)
        features = self._feature_map()
        length = CHUNK if self._frame.is_cpu else ACCELERATOR_CHUNK

        @torch.inference_mode()
        def advance_chunk(start: int) -> Points:
            chunk = slice(start, start + length)
            return advance(network, points[chunk], motion, features, self._indices(lost[chunk]))[0]

        if len(points) <= length:
            return advance_chunk(0)
        return Points.concatenate([*parallel_map(advance_chunk, range(0, len(points), length))])

    def _remember_shot(self, points: Points, status: _Status, frame: Tensor) -> None:
        """Keep the frame before a cut, unless more points are waiting for an earlier one."""
        waiting = 0
        if self._shot is not None:
            waiting = int((status.adrift[: len(self._shot.points)] & ~self._shot.status.adrift).sum())
        if (~status.adrift).sum() > waiting:
            self._shot = _Shot(frame, self.number - 1, points, status)

    def _resume_shot(self, shot: _Shot) -> None:
        """Carry points over a gap, if flow links the frame before the cut with the current one."""
        points = self._points
        assert points is not None
        assert self._status is not None

        # Points that were found again without it may be on a look-alike, or lack precision.
        unsure = (self._status.adrift | (self._status.confidence < SURE))[: len(shot.points)]
        is_waiting = unsure & ~shot.status.adrift
        if not is_waiting.any():
            self._shot = None
            return

        # A scene mostly returns at another cut; one that fades in is noticed a few frames later.
        gap = self.number - shot.number
        if gap < 2 or not (self.at_cut or (gap - 2) % RESUME_PERIOD == 0):
            return
        motion = FrameMotion.measure(shot.frame, self._frame, self._estimate_flow(shot.frame, self._frame))
        if not motion.is_cut:
            waiting = self._indices(is_waiting)
            resumed = self._advance(shot.points[waiting], motion, shot.status.lost[is_waiting])
            resumed.velocity /= gap
            better = ~resumed.lost | points.lost[waiting]
            points[waiting[better]] = resumed[better]
            self._set_points(points)
            self._shot = None

    def _indices(self, chosen: np.ndarray) -> Tensor:
        """Return the indices of some points, given as (P,) bool, on the device."""
        return to_device(torch.from_numpy(np.flatnonzero(chosen)), self._frame.device)

    def _feature_map(self) -> FeatureMap:
        """Describe the current frame, at most once."""
        if self._features is None and self._encoder is not None:
            self._features = CarriedFeatures(FeatureMap.of_encoder(self._encoder, self._frame))
        elif self._features is None:
            self._features = CarriedFeatures(FeatureMap.of_pixels(self._frame))
        return self._features.current

    def _scale(self) -> np.ndarray:
        """Pixels of the frames per pixel of the video, across and down."""
        return np.array([self._frame.shape[-1] / self.size[1], self._frame.shape[-2] / self.size[0]])
