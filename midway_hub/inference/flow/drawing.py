"""How flow is drawn, and the colour scale that the pairs of a clip share."""

import math
import statistics
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
from PIL import Image

from midway_hub._utils.threads import map_in_threads
from midway_hub.media.drawing import PAPER, inset
from midway_hub.media.flow import draw_arrows, flow_picture, flow_wheel
from midway_hub.media.flow.pictures import vector_lengths

if TYPE_CHECKING:
    from midway_hub.inference.flow.result import FlowResult

WHEEL_SHARE = 0.3  # of the image's short side that the colour wheel takes
MIN_WHEEL = 64  # pixels; a smaller wheel is left out
MAX_WHEEL = 220  # pixels
MAX_WIDTH = 3840  # pixels that video players show
SCALE_STEPS = (1, 1.5, 2, 3, 5, 7, 10)  # the scales within a decade
RECENT_PAIRS = 5  # whose median motion sets the scale


@dataclass(frozen=True)
class FlowStyle:
    """How flow is drawn.

    Attributes:
        largest: Displacement in pixels at which the colours saturate; default: follows the motion.
        arrows: Draw arrows over the colours.
        legend: Show a colour wheel to the right of the flow, or with `"corner"` inside it, which keeps the image size.
        beside: Show the source frame to the left of its flow; default: only in videos.

    Raises:
        ValueError: `largest` is not a positive number.
    """

    largest: float | None = None
    arrows: bool = False
    legend: bool | Literal["corner"] = True
    beside: bool | None = None

    def __post_init__(self) -> None:
        if self.largest is not None and not 0 < self.largest < float("inf"):
            raise ValueError(
                f"the flow at which colours saturate must be a positive number of pixels, got {self.largest}"
            )

    def picture(self, flow: np.ndarray, largest: float, frame: np.ndarray) -> Image.Image:
        """Draw flow with its legend and its frame.

        Args:
            flow: (H, W, 2) in pixels.
            largest: Displacement in pixels at which the colours saturate.
            frame: (H, W, 3) uint8, the source frame.

        Returns:
            The panels side by side.
        """
        colours = self.colours(flow, largest)
        wheel = _wheel(largest, colours.size) if self.legend else None
        panels = [Image.fromarray(frame)] if self.beside else []
        if wheel is None:
            panels.append(colours)
        elif self.legend == "corner":
            panels.append(inset(colours, wheel))
        else:
            panels += [colours, wheel]

        sheet = Image.new("RGB", (sum(panel.width for panel in panels), colours.height), PAPER)
        left = 0
        for panel in panels:
            sheet.paste(panel, (left, (colours.height - panel.height) // 2))
            left += panel.width
        return sheet.reduce(math.ceil(sheet.width / MAX_WIDTH)) if self.beside else sheet

    def colours(self, flow: np.ndarray, largest: float) -> Image.Image:
        """Draw the flow (H, W, 2) alone, at its size; `largest` is as for `picture`."""
        drawn = flow_picture(flow, largest=largest)
        return draw_arrows(drawn, flow, largest=largest) if self.arrows else drawn


@lru_cache(maxsize=8)
def _wheel(largest: float, size: tuple[int, int]) -> Image.Image | None:
    """Draw the legend for an image of a size, unless that is too small for one."""
    side = min(round(WHEEL_SHARE * min(size)), MAX_WHEEL)
    return flow_wheel(largest, size=side) if side >= MIN_WHEEL else None


DEFAULT_LOOK = FlowStyle()


class ColourScale:
    """The displacement at which the colours of a clip saturate, chosen from pair to pair without looking ahead.

    It is a round number above the median `moving_length` of the last reliable pairs. It grows with the motion and never
    shrinks, so that the video does not flicker. Unreliable pairs, as at a cut, do not set it: before the first reliable
    pair they have a provisional scale, which is then dropped.

    Args:
        fixed: A scale in pixels for all pairs.
        start: The scale that an earlier part of the clip reached.

    Attributes:
        largest: The scale that the reliable pairs have set so far; 0 before the first.
        steps: Every scale that was used, by the number of its first pair.
    """

    def __init__(self, fixed: float | None = None, *, start: float = 0.0) -> None:
        self.largest = start if fixed is None else fixed
        self.steps: dict[int, float] = {}
        self._fixed = fixed is not None
        self._recent = deque[float](maxlen=RECENT_PAIRS)
        self._recent_unreliable = deque[float](maxlen=RECENT_PAIRS)
        self._current = 0.0
        self._pairs = 0

    def of(self, flow: np.ndarray, *, reliable: bool = True) -> float:
        """Return the scale in pixels for the next pair's flow (H, W, 2)."""
        return self._next(self._length(flow), reliable)

    def along(self, pairs: Iterable[FlowResult]) -> Iterator[tuple[FlowResult, float]]:
        """Yield the next pairs with their scales. Their flow is measured in threads."""
        for pair, length in map_in_threads(lambda pair: (pair, self._length(pair.flow)), pairs):
            yield pair, self._next(length, bool(pair.reliable))

    def _length(self, flow: np.ndarray) -> float:
        return 0.0 if self._fixed else moving_length(flow)

    def _next(self, length: float, reliable: bool) -> float:
        if reliable and not self._fixed:
            self._recent.append(length)
            self.largest = max(self.largest, step_above(statistics.median(self._recent)))

        scale = self.largest
        if not scale:
            self._recent_unreliable.append(length)
            scale = max(self._current, step_above(statistics.median(self._recent_unreliable)))

        if scale != self._current:
            self.steps[self._pairs] = scale
        self._current = scale
        self._pairs += 1
        return scale

    def facts(self) -> dict[str, Any]:
        """Return the last scale and, if it changed, the pairs at which it did."""
        facts: dict[str, Any] = {"colours_full_at": float(f"{self._current:.4g}")}
        if len(self.steps) > 1:
            facts["colours_grew"] = {f"from pair {pair}": step for pair, step in self.steps.items()}
        return facts


def common_length(flow: np.ndarray) -> float:
    """Return the length in pixels that 99% of the pixels of a flow (H, W, 2) stay below."""
    return float(np.percentile(vector_lengths(flow), 99))


def moving_length(flow: np.ndarray) -> float:
    """Return the typical displacement of moving pixels: the mean length of a flow (H, W, 2), weighted by length.

    Where little of a frame moves, it lies far above the mean, and colours that are full there show it. The longest 1%
    of the vectors count as no longer than the others.
    """
    lengths = vector_lengths(flow)
    lengths = np.minimum(lengths, np.percentile(lengths, 99))
    return float((lengths**2).sum() / max(lengths.sum(), 1e-12))


def common_scale(flows: Sequence[np.ndarray]) -> float:
    """Return the largest `moving_length` of several flows (H, W, 2), at least 1."""
    return max(1.0, *map(moving_length, flows))


def step_above(length: float) -> float:
    """Return the first of 1, 1.5, 2, 3, 5, 7, 10, 15, ... that is not below a length."""
    if length <= 1:
        return 1.0
    decade = 10.0 ** math.floor(math.log10(length))
    return next(step * decade for step in SCALE_STEPS if step * decade >= length)
