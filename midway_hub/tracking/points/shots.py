"""Which frames show the shot of a prompt, for the methods that match features and would find some in any scene."""

import numpy as np
import torch
from torch import Tensor

from midway_hub.media.transitions import TransitionFinder
from midway_hub.models.layers.modes import full_precision
from midway_hub.models.processing import IMAGENET
from midway_hub.models.running.pixel_flow import pixel_flow
from midway_hub.registry import Release
from midway_hub.tracking.frame_motion import FLOW_CELL, FLOW_CELLS, FrameMotion, look_alike
from midway_hub.tracking.points.flow_tracker import StreamingFlow
from midway_hub.tracking.regions import Window, box_centre, box_extent

MIN_WINDOW = 0.2  # side of the window around a prompt, relative to the frame's short side


class Shot:
    """Follows the frames after a prompt. Its shot ends at a cut until it returns, and at a dissolve for good.

    A frame also counts if the prompt's own window still matches, as an inset does while the slides behind it change.

    Args:
        frame: The prompt's frame (3, H, W) on the CPU, uint8 or in [0, 1].
        box: x0, y0, x1, y1 around what the prompt marks.
        device: Where flow is estimated.
        auxiliary: Names the flow head.
    """

    def __init__(self, frame: Tensor, box: np.ndarray, device: torch.device, auxiliary: Release) -> None:
        size = (frame.shape[1], frame.shape[2])
        self._device = device
        self._auxiliary = auxiliary
        self._whole = Window(0, 0, size[1], size[0])
        self._window = Window.around(box_centre(box), box_extent(box).clip(min=MIN_WINDOW * min(size)), size)
        self._prompt = _reduced(frame, self._window)
        self._last: Tensor | None = _reduced(frame, self._whole)  # of the shot; None after a dissolve
        self._transitions = TransitionFinder()
        self._transitions.update(frame)

    def includes(self, frame: Tensor) -> bool:
        """Take the next frame, and return whether it can show what the prompt marks."""
        whole = _reduced(frame, self._whole)
        if self._last is not None and self._continues(self._last, whole):
            self._last = None if self._transitions.update(frame) else whole
            if self._last is not None:
                return True
        return self._continues(self._prompt, _reduced(frame, self._window))

    @torch.inference_mode()
    def _continues(self, before: Tensor, now: Tensor) -> bool:
        if look_alike(before, now):
            return True
        with full_precision(self._device):
            flow = StreamingFlow(pixel_flow(self._device, self._auxiliary), polished=False).between(before, now)
        with torch.autocast("cpu", enabled=False):
            return not FrameMotion.measure(before, now, flow.cpu()).is_cut


def _reduced(frame: Tensor, window: Window) -> Tensor:
    return IMAGENET(window.crop(frame, window.grid(FLOW_CELLS, FLOW_CELL)))
