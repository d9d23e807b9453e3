"""Tracking of points through frames and the flow between them, across cuts and blank frames."""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from midway_hub._parallel import parallel_map
from midway_hub.models.frames import EncodedFrame
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.frame_motion import FrameMotion
from midway_hub.tracking.point_candidates import Points
from midway_hub.tracking.point_features import CarriedFeatures, FeatureMap
from midway_hub.tracking.point_filter import advance
from midway_hub.tracking.point_network import MEMORY_DIM, bundled_network
from midway_hub.tracking.tracks import TrackedFrame, checked_inside

CHUNK = 512  # points that are updated at a time; bounds memory
SURE = 0.9  # confidence from which a point that was found after a cut no longer waits for its shot
RESUME_PERIOD = 4  # frames between attempts to resume from the shot before a cut


@dataclass(frozen=True)
class _Shot:
    """The last frame before a cut and the points in it, to resume from when the scene returns."""

    frame: Tensor
    number: int
    points: Points


class OnlineTracker:
    """Tracks points through frames that come one by one with their flow, keeping at most three frames.

    Frames are (1, 3, h, w) float32 with ImageNet's normalisation. Flow is (1, 2, h', w') of any resolution, in its own
    pixels, from any estimator.

    Args:
        size: Height and width of the video, in whose pixels points are given and reported.
        estimate_flow: Maps two frames that are not neighbours to their flow; it links the frames around a gap.
        encoder: A pretrained encoder whose features identify the points; default: their pixels alone.
        when_lost: As for `TrackOptions`.

    Attributes:
        number: Of the current frame, from 0.
        at_cut: Whether the current frame does not continue the previous one.
    """

    def __init__(
        self,
        size: tuple[int, int],
        estimate_flow: Callable[[Tensor, Tensor], Tensor],
        *,
        encoder: MidwayNetwork | None = None,
        when_lost: str = "search",
    ) -> None:
        self.size = size
        self.number = -1
        self.at_cut = False
        self._estimate_flow = estimate_flow
        self._encoder = encoder
        self._when_lost = when_lost
        self._frame = torch.empty(0)
        self._encoded: EncodedFrame | None = None
        self._features: CarriedFeatures | None = None
        self._points: Points | None = None
        self._shot: _Shot | None = None

    @torch.inference_mode()
    def step(
        self, frame: Tensor, flow: Tensor | None, encoded: EncodedFrame | None = None, *, is_keyframe: bool = True
    ) -> None:
        """Advance to the next frame.

        Args:
            flow: From the previous frame; None: this one does not continue it.
            encoded: As for `FeatureMap.of_encoder`.
            is_keyframe: Otherwise the flow carries the previous features here, except across a cut.
        """
        self._encoded = encoded
        previous = self._frame
        previous_features = self._features
        self._frame = frame.contiguous()
        self._features = None
        self.number += 1
        self.at_cut = False
        if self._points is None:
            return
        with torch.autocast(frame.device.type, enabled=False):
            motion = FrameMotion.measure(previous, self._frame, flow)
            self.at_cut = motion.is_cut
            if previous_features is not None and flow is not None and not (is_keyframe or self.at_cut):
                self._features = previous_features.advanced(flow)
            self._points = self._update(self._points, motion)

    @torch.inference_mode()
    def join(self, points: np.ndarray) -> None:
        """Add points (P, 2) of the current frame after the others; a ValueError refuses those outside the frame."""
        if not len(points):
            return
        checked_inside(points, self.size)
        positions = torch.from_numpy((points + 0.5) * self._scale() - 0.5).float().to(self._frame.device)
        if self._features is not None and self._features.backward is not None:
            self._features = None  # a point keeps its descriptor for good, so carried features are not enough
        with torch.autocast(positions.device.type, enabled=False):
            new = Points.start(self._frame, positions, self._feature_map().describe(positions), MEMORY_DIM)
        self._points = new if self._points is None else Points.concatenate([self._points, new])

    def keep(self, kept: Tensor) -> None:
        """Drop all points but some, (P,) bool."""
        if self._points is None or kept.all():
            return
        kept = kept.to(self._frame.device)
        self._points = self._points[kept] if kept.any() else None
        if self._shot is not None:
            points = self._shot.points[kept[: len(self._shot.points)]]
            self._shot = _Shot(self._shot.frame, self._shot.number, points) if len(points) else None

    def report(self) -> TrackedFrame:
        """Return where the points are in the current frame."""
        if self._points is None:
            return TrackedFrame(self.number, np.empty((0, 2), np.float32), np.empty(0, np.float32), np.empty(0, bool))
        positions = (self._points.positions.cpu().numpy() + 0.5) / self._scale() - 0.5
        return TrackedFrame(
            number=self.number,
            positions=positions.clip(0, [self.size[1] - 1, self.size[0] - 1]).astype(np.float32),
            confidence=self._points.confidence.cpu().numpy().copy(),
            lost=self._points.lost.cpu().numpy() & (self._when_lost != "ignore"),
        )

    def _update(self, before: Points, motion: FrameMotion) -> Points:
        """Return the state of the points in the current frame."""
        if motion.is_cut:
            self._remember_shot(before, motion.source)
        points = self._advance(before.set_adrift() if motion.is_cut else before, motion)

        if self._when_lost == "stop":
            stopped = before.lost.nonzero()[:, 0]
            points[stopped] = before[stopped]
        elif self._shot is not None:
            self._resume_shot(points, self._shot)
        return points

    def _advance(self, points: Points, motion: FrameMotion) -> Points:
        if motion.is_blank and motion.is_cut:
            return Points.concatenate([points])  # an encoder would recognise points in its position embedding
        network = bundled_network(self._frame.device)
        features = self._feature_map()

        @torch.inference_mode()
        def advance_chunk(start: int) -> Points:
            return advance(network, points[start : start + CHUNK], motion, features)[0]

        if len(points) <= CHUNK:
            return advance_chunk(0)
        return Points.concatenate([*parallel_map(advance_chunk, range(0, len(points), CHUNK))])

    def _remember_shot(self, points: Points, frame: Tensor) -> None:
        """Keep the frame before a cut, unless more points are waiting for an earlier one."""
        waiting = 0
        if self._shot is not None:
            waiting = int((points.adrift[: len(self._shot.points)] & ~self._shot.points.adrift).sum())
        if (~points.adrift).sum() > waiting:
            self._shot = _Shot(frame, self.number - 1, points)

    def _resume_shot(self, points: Points, shot: _Shot) -> None:
        """Carry points over a gap, in place, if flow links the frame before the cut with the current one."""
        # Points that were found again without it may be on a look-alike, or lack precision.
        unsure = (points.adrift | (points.confidence < SURE))[: len(shot.points)]
        waiting = (unsure & ~shot.points.adrift).nonzero()[:, 0]
        if not len(waiting):
            self._shot = None
            return

        # A scene mostly returns at another cut; one that fades in is noticed a few frames later.
        gap = self.number - shot.number
        if gap < 2 or not (self.at_cut or (gap - 2) % RESUME_PERIOD == 0):
            return
        motion = FrameMotion.measure(shot.frame, self._frame, self._estimate_flow(shot.frame, self._frame))
        if not motion.is_cut:
            resumed = self._advance(shot.points[waiting], motion)
            resumed.velocity /= gap
            better = ~resumed.lost | points.lost[waiting]
            points[waiting[better]] = resumed[better]
            self._shot = None

    def _feature_map(self) -> FeatureMap:
        """Describe the current frame, at most once."""
        if self._features is None and self._encoder is not None:
            self._features = CarriedFeatures(FeatureMap.of_encoder(self._encoder, self._frame, self._encoded))
        elif self._features is None:
            self._features = CarriedFeatures(FeatureMap.of_pixels(self._frame))
        return self._features.current

    def _scale(self) -> np.ndarray:
        """Pixels of the frames per pixel of the video, across and down."""
        return np.array([self._frame.shape[-1] / self.size[1], self._frame.shape[-2] / self.size[0]])
