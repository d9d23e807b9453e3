"""Features and optical flow on windows of one frame, which all tracked objects share."""

from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, pairwise

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._batching import Batcher, Row, gather, to_device
from midway_hub.media.clip import Frame, size_of
from midway_hub.models.flow_inference import FlowEstimator, FlowFrames
from midway_hub.models.layers.flow import warp
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.frame_motion import FrameMotion
from midway_hub.tracking.object_appearance import View
from midway_hub.tracking.regions import Region, Window, as_image, resize_image

DEFAULT_ROWS = 13  # patches along the side of a small, square window
MIN_ROWS = 6
MAX_ROWS = 26
FRAME_ROWS = 1.6  # patches along a frame's short side, relative to those
LARGE_WINDOW = 2.3  # its patches, relative to those of a small one
WHOLE_FRAME = 5.0  # the same for a mask that is scattered over the frame
FLOW_CELLS = 64  # of 16×16 pixels in the input of the flow
MIN_FLOW_DETAIL = 0.5  # resolution of the flow of whole frames, relative to that of a window, from which it serves
MATCH_TOLERANCE = 0.3  # difference of normalised pixels at which trust in the flow falls by a factor of e
SAME_SHOT = 0.8  # correlation of two thumbnails above which no flow is needed to rule out a cut


def flow_size(frame_size: tuple[int, int]) -> tuple[int, int]:
    """Return the height and width at which the flow of whole frames is estimated."""
    return Window(0, 0, frame_size[1], frame_size[0]).grid(FLOW_CELLS * LARGE_WINDOW, 16)


class SceneFlow:
    """A tracker's optical flow, which is returned on the CPU.

    The flow of whole frames does not depend on the objects. Once an object needs it, it is estimated in one batch for
    all frames that have been read. Windows follow the previous mask, so their flow is estimated pair by pair.
    """

    def __init__(self, net: MidwayNetwork) -> None:
        self.normalise = net.image_processor.normalisation
        self._device = net.device
        self._estimator = FlowEstimator(net, updates=1)
        self._batcher = Batcher(net.device, 1)
        self._frames: deque[Tensor] = deque(maxlen=2)  # the previous one and the current one
        self._upcoming: Sequence[Frame] = ()
        self._flows: deque[Tensor] = deque()  # of the current frame and those after it
        self._last: Row[FlowFrames] | None = None  # the frame of the last of these, or else the previous frame

    def read_ahead(self, frames: Iterable[Frame], batcher: Batcher) -> Iterator[Frame]:
        """Pass on frames of one size, and read them in batches. Each must be given to `advance` before the next."""

        def with_upcoming(batch: list[Frame]) -> list[tuple[Frame, list[Frame]]]:
            return [(frame, batch[index + 1 :]) for index, frame in enumerate(batch)]

        self._batcher = batcher
        for frame, upcoming in batcher.map(with_upcoming, frames, lambda frame: [size_of(frame.pixels)]):
            self._upcoming = upcoming
            yield frame

    def advance(self, frame: Tensor) -> Tensor | None:
        """Go on to the next frame (3, H, W), and return the one before it, if any."""
        if self._flows:
            self._flows.popleft()
        else:
            self._last = None
        previous = self._frames[-1] if self._frames else None
        self._frames.append(frame)
        return previous

    def is_previous(self, frame: Tensor) -> bool:
        """Return whether a frame is the one before the current one."""
        return len(self._frames) == 2 and frame is self._frames[0]

    def to_previous(self) -> Tensor:
        """Return the flow (1, 2, *flow_size) from the whole current frame to the previous one."""
        if not self._flows:
            previous, current = self._frames
            sizes = [flow_size(size_of(current))]
            upcoming = (as_image(frame.pixels) for frame in self._upcoming)
            frames = chain([current] if self._last else [previous, current], upcoming)
            images = ((False, resize_image(frame, sizes[0])) for frame in frames)
            rows = [self._last] if self._last else []
            rows += [row for _, row in self._batcher.map_rows(self._prepare, images, lambda _: sizes)]
            self._flows = deque([*self._batcher.map(self._estimate_backward, pairwise(rows), lambda _: sizes)])
            self._last = rows[-1]
        return self._flows[0]

    def between(self, source: Tensor, target: Tensor) -> Tensor:
        """Return the flow (1, 2, h, w) between two normalised images (1, 3, h, w)."""
        both = self._estimator.frames(to_device(torch.cat([source, target]), self._device))
        first, second = (Row(both, position, 2, ()) for position in range(2))
        return self._estimate([first], [second])

    @torch.inference_mode()
    def _prepare(self, images: list[Tensor]) -> FlowFrames:
        return self._estimator.frames(self.normalise(to_device(torch.cat(images), self._device)))

    def _estimate_backward(self, pairs: list[tuple[Row[FlowFrames], Row[FlowFrames]]]) -> Sequence[Tensor]:
        earlier, later = zip(*pairs, strict=True)
        return self._estimate(later, earlier).split(1)

    @torch.inference_mode()
    def _estimate(self, sources: Sequence[Row[FlowFrames]], targets: Sequence[Row[FlowFrames]]) -> Tensor:
        source, target = (self._estimator.encoded(gather(rows)) for rows in (sources, targets))
        return self._estimator.flow(source, target, polished=False).cpu()


class Scene:
    """A frame (3, H, W), uint8 or in [0, 1], and what the networks compute on its windows.

    Args:
        flow: It must be advanced to this frame before `carry` is called.
        side: Short side in pixels of the frame for the encoder; small windows are magnified further, and very large
            ones less. None: that which gives `DEFAULT_ROWS`.
    """

    def __init__(self, frame: Tensor, encoder: MidwayNetwork, flow: SceneFlow, side: int | None) -> None:
        self.frame = frame
        self.size = (frame.shape[1], frame.shape[2])
        self.whole = Window(0, 0, frame.shape[2], frame.shape[1])
        self._encoder = encoder
        self._flow = flow
        rows = DEFAULT_ROWS if side is None else side / encoder.config.patch_size / FRAME_ROWS
        self._num_patches = min(max(rows, MIN_ROWS), MAX_ROWS) ** 2
        self._views: dict[tuple[Window, float], View] = {}
        self._flows: dict[tuple[int, Window, Window], tuple[Tensor, Tensor]] = {}

    def view(self, window: Window, factor: float | None = None) -> View:
        """Encode a window with `factor` times the usual patches; by default, with more the larger it is."""
        factor = factor or min(max(FRAME_ROWS**2 * window.area / min(self.size) ** 2, 1.0), LARGE_WINDOW)
        if (window, factor) not in self._views:
            self._views[window, factor] = View.encode(self._encoder, self.frame, window, factor * self._num_patches)
        return self._views[window, factor]

    def carry(self, mask: Region, earlier: Tensor, source: Window, target: Window) -> Region:
        """Carry a mask by the flow from the window `source` of an earlier frame to `target` of this one.

        Returns:
            Two maps: the mask, and the trust in it from 0 to 1, which is low where the pixels do not match.
        """
        size = target.grid(FLOW_CELLS * (LARGE_WINDOW if target == self.whole else 1), 16)
        key = (id(earlier), source, target)
        if key not in self._flows:
            now = self._flow.normalise(target.crop(self.frame, size))
            before = self._flow.normalise(source.crop(earlier, size))
            if self._flow.is_previous(earlier) and self._is_large(target):
                flow = self._cropped_flow(source, target, size)
            else:
                flow = self._flow.between(now, before)
            error = (warp(before, flow, outside="border") - now).abs().mean(1, keepdim=True)
            self._flows[key] = flow, (F.avg_pool2d(error, 3, stride=1, padding=1) / -MATCH_TOLERANCE).exp()
        flow, trust = self._flows[key]
        return Region(target, torch.cat([warp(mask.resampled(source, size), flow, outside="border"), trust], 1))

    def continues(self, earlier: Tensor) -> bool:
        """Return whether this frame is of the same shot as an earlier one, by the test that the point tracker uses."""
        size = self.whole.grid(FLOW_CELLS, 16)
        before, now = (self._flow.normalise(self.whole.crop(frame, size)) for frame in (earlier, self.frame))
        thumbnails = F.avg_pool2d(torch.cat([before, now]), 4)
        thumbnails = (thumbnails - thumbnails.mean((2, 3), keepdim=True)).flatten(1)
        if torch.cosine_similarity(*thumbnails, dim=0) > SAME_SHOT:
            return True
        return not FrameMotion.measure(before, now, self._flow.between(before, now)).is_cut

    def _is_large(self, window: Window) -> bool:
        """Return whether the flow of whole frames resolves a window well enough."""
        return LARGE_WINDOW * window.area >= MIN_FLOW_DETAIL**2 * self.whole.area

    def _cropped_flow(self, source: Window, target: Window, size: tuple[int, int]) -> Tensor:
        """Convert the flow of whole frames to that from `target` to `source`, which are of one size, on a grid."""
        whole = Region(self.whole, self._flow.to_previous())
        cropped = Region(target, whole.resampled(target, size))
        scale = whole.cell_extent / cropped.cell_extent
        shift = np.subtract(target[:2], source[:2]) / cropped.cell_extent
        factors, offsets = cropped.maps.new_tensor([scale.tolist(), shift.tolist()])[..., None, None]
        return factors * cropped.maps + offsets
