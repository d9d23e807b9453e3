"""Features and optical flow on windows of one frame, which all tracked objects share."""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import warp
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.frame_motion import FLOW_CELL, FLOW_CELLS, FrameMotion, look_alike
from midway_hub.tracking.objects.appearance import View
from midway_hub.tracking.objects.flow import FRAME_CELLS, ObjectFlow
from midway_hub.tracking.regions import Region, Window

DEFAULT_ROWS = 13  # patches along the side of a small, square window
MIN_ROWS = 6
MAX_ROWS = 26
FRAME_ROWS = 1.6  # patches along a frame's short side, as a multiple of a small window's rows
LARGE_WINDOW = 2.3  # patches of a large window, as a multiple of a small window's patches
WHOLE_FRAME = 5.0  # patches for a mask that is scattered over the frame, in the same unit
MATCH_TOLERANCE = 0.3  # difference of normalised pixels at which the flow's confidence falls by a factor of e


class Scene:
    """A frame (3, H, W), uint8 or in [0, 1], and what the networks compute on its windows.

    Args:
        flow: It must be advanced to this frame before `warp_mask` is called.
        side: Short side in pixels of the frame for the encoder; small windows are magnified further, and very large
            ones less. None: that which gives `DEFAULT_ROWS`.
    """

    def __init__(self, frame: Tensor, encoder: MidwayNetwork, flow: ObjectFlow, side: int | None) -> None:
        self.device = encoder.device
        self.frame = frame
        self.size = (frame.shape[1], frame.shape[2])
        self.whole = Window(0, 0, frame.shape[2], frame.shape[1])
        self._encoder = encoder
        self._flow = flow
        rows = DEFAULT_ROWS if side is None else side / encoder.config.patch_size / FRAME_ROWS
        self._num_patches = min(max(rows, MIN_ROWS), MAX_ROWS) ** 2
        self._views: dict[tuple[Window, float], View] = {}
        # The key contains the earlier frame, because tensors are hashed by identity and its id must not be reused.
        self._flows: dict[tuple[Tensor, Window, Window, bool], tuple[Tensor, Tensor]] = {}

    def view(self, window: Window, factor: float | None = None, *, detail: float = 1.0) -> View:
        """Encode a window with `factor` times the usual patches; by default, `detail` times what suits its size."""
        at_frame_resolution = FRAME_ROWS**2 * window.area / min(self.size) ** 2
        factor = factor or detail * min(max(at_frame_resolution, 1.0), LARGE_WINDOW)
        if (window, factor) not in self._views:
            self._views[window, factor] = View.encode(self._encoder, self.frame, window, factor * self._num_patches)
        return self._views[window, factor]

    def warp_mask(
        self, mask: Region, earlier: Tensor, source: Window, target: Window, *, local_flow: bool = False
    ) -> Region:
        """Warp a mask by the flow from the window `source` of an earlier frame to `target` of this one.

        With `local_flow`, the flow is estimated on these windows only, so that nothing around them disturbs it.

        Returns:
            Two maps: the mask, and its confidence from 0 to 1, which is low where the pixels do not match.
        """
        size = target.grid(FRAME_CELLS if target == self.whole else FLOW_CELLS, FLOW_CELL)
        key = (earlier, source, target, local_flow)
        if key not in self._flows:
            now = self._flow.normalise(target.crop(self.frame, size))
            before = self._flow.normalise(source.crop(earlier, size))
            if self._flow.is_previous(earlier) and not local_flow:
                flow = self._flow.to_previous(source, target, size)
            else:
                flow = self._flow.between(now, before)
            # The photometric error, averaged over 3×3 pixels, gives the confidence.
            error = (warp(before, flow, outside="border") - now).abs().mean(1, keepdim=True)
            self._flows[key] = flow, (F.avg_pool2d(error, 3, stride=1, padding=1) / -MATCH_TOLERANCE).exp()
        flow, confidence = self._flows[key]
        warped = warp(mask.resampled(source, size), flow, outside="border")
        return Region(target, torch.cat([warped, confidence], 1))

    def continues(self, earlier: Tensor) -> bool:
        """Return whether this frame is of the same shot as an earlier one, by the test that the point tracker uses."""
        before, now = map(self._flow.thumbnail, (earlier, self.frame))
        if look_alike(before, now):
            return True
        if self._flow.is_previous(earlier):
            flow = self._flow.to_previous(self.whole, self.whole, (now.shape[2], now.shape[3]))
            return not FrameMotion.measure(now, before, flow).is_cut
        return not FrameMotion.measure(before, now, self._flow.between(before, now)).is_cut
