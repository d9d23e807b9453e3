"""What both ways to segment moving objects share: their options, and how their masks become results."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace

import numpy as np

from midway_hub.batching import check_batch
from midway_hub.inference.core.sizes import Size
from midway_hub.inference.masks.drawing import MOVING
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.masks.soft_edges import object_uncertainty
from midway_hub.media.clip import Frame
from midway_hub.tracking.regions import quantised


@dataclass(frozen=True)
class MovingOptions:
    """How moving objects are segmented; `midway_hub.segment_motion` describes the fields."""

    size: Size = None
    keyframes: int | None = None
    method: str | None = None
    batch: int | None = None

    def __post_init__(self) -> None:
        check_batch(self.batch)
        if self.method not in (None, "background", "features"):
            raise ValueError(f"method must be background or features, got {self.method!r}")


class MotionSegmentation(ABC):
    """A model of what moves in one clip."""

    @abstractmethod
    def probabilities(self) -> Iterator[tuple[Frame, np.ndarray]]:
        """Yield every frame with the probability (H, W) float32 that its pixels move; call it once."""

    def masks(self) -> Iterator[tuple[Frame, np.ndarray]]:
        """Do as `probabilities`, with the moving pixels (H, W) bool."""
        return ((frame, probability > 0.5) for frame, probability in self.probabilities())

    @abstractmethod
    def explained(self, number: int) -> Mapping[str, float] | None:
        """Return the `shares_explained_by` the masks of a frame that was yielded; None if its flow is unknown."""

    def predict(self) -> Iterator[SegmentationResult]:
        """Yield the moving pixels of every frame."""
        classes = replace(MOVING)  # with `names` of its own
        for frame, probability in self.probabilities():
            labels = (probability > 0.5).astype(np.uint8)
            yield SegmentationResult(
                labels=labels,
                model="",
                _head=classes,
                _uncertainty=object_uncertainty(quantised(probability)),
                _explained=self.explained(frame.origin.frame),
                _source=frame,
                _has_time_axis=False,
            )
