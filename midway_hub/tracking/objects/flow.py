"""The object tracker's optical flow, on windows that are planned ahead so that it can be estimated in batches.

An object needs flow on a window around its previous mask, which is known only one frame ahead. A large object therefore
reads the flow of whole frames. A small one gets a path: a wider window that moves at constant velocity. When the
object leaves its path, it gets a new one. The windows never depend on the batch size, which only says how many frames
are estimated in advance.
"""

import math
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, pairwise

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.batching import Batcher, Row, gather
from midway_hub.media.clip import Frame, size_of
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.flow import FlowEstimator, FlowFrames
from midway_hub.tracking.frame_motion import FLOW_CELL, FLOW_CELLS
from midway_hub.tracking.regions import Region, Window, as_image, box_centre, box_extent

FRAME_CELLS = 2.3 * FLOW_CELLS  # number of cells in the flow's input for a whole frame
MIN_DETAIL = 0.5  # lowest resolution of a path's flow that an object accepts, relative to that of its own window
PATH_ZOOM = 1.6  # sides of a new path's window, relative to those of the object's window
HOST_REDUCTION = 4  # frames that wait on the host need little memory, so the batcher divides their sides by this
MAX_IDLE = 4  # frames for which a path is kept while no object reads it


@dataclass(eq=False)
class _Path:
    """A window that moves at constant velocity, and the flow that has been estimated on it.

    Attributes:
        centre: x and y in pixels, in the current frame.
        extent: Width and height in pixels.
        velocity: Pixels per frame.
        frame_size: Height and width of the frames.
        cells: Number of cells in the flow's input.
        idle: Number of frames since an object read the flow.
        flows: The backward flow of the current frame, and of the later frames that are estimated already.
        last: The prepared window of the latest frame in `flows`, which the next batch continues from. None if the
            path has skipped a frame since.
    """

    centre: np.ndarray
    extent: np.ndarray
    velocity: np.ndarray
    frame_size: tuple[int, int]
    cells: float
    idle: int = 0
    flows: deque[Tensor] = field(default_factory=deque)
    last: Row[FlowFrames] | None = None

    def window(self, offset: int = 0) -> Window:
        """Return the window `offset` frames after the current one."""
        return Window.around(self.centre + offset * self.velocity, self.extent, self.frame_size)

    def serves(self, target: Window) -> bool:
        """Return whether its flow covers a window of the current frame in enough detail."""
        window = self.window()
        is_detailed = self.cells * target.area >= MIN_DETAIL**2 * FLOW_CELLS * window.area
        return is_detailed and window.contains(target)

    def advance(self) -> None:
        """Go on to the next frame."""
        self.centre = self.centre + self.velocity
        self.idle += 1
        if self.flows:
            self.flows.popleft()
        else:
            self.last = None


class ObjectFlow:
    """The flow that the objects of one tracker share. It is returned on the CPU.

    Attributes:
        normalise: Prepares images in [0, 1] for `between`.
    """

    def __init__(self, net: MidwayNetwork) -> None:
        self.normalise = net.image_processor.normalisation
        self._device = net.device
        self._estimator = FlowEstimator(net, updates=1, prefer_nearest=True)
        self._batcher = Batcher(net.device, 1)
        self._frames: deque[Tensor] = deque(maxlen=2)  # the previous one and the current one
        self._upcoming: Sequence[Frame] = ()  # the later frames of the batch that `read_ahead` has read
        self._paths: list[_Path] = []  # the first is that of whole frames
        self._thumbnail: tuple[Tensor, Tensor] | None = None  # the last argument and result of `thumbnail`

    def read_ahead(self, frames: Iterable[Frame], batcher: Batcher) -> Iterator[Frame]:
        """Pass on frames of one size, and read them in batches. Each must be given to `advance` before the next."""

        def with_upcoming(batch: list[Frame]) -> list[tuple[Frame, list[Frame]]]:
            return [(frame, batch[index + 1 :]) for index, frame in enumerate(batch)]

        def sizes(frame: Frame) -> list[tuple[int, int]]:
            height, width = size_of(frame.pixels)
            return [(math.ceil(height / HOST_REDUCTION), math.ceil(width / HOST_REDUCTION))]

        self._batcher = batcher
        for frame, upcoming in batcher.map(with_upcoming, frames, sizes):
            self._upcoming = upcoming
            yield frame

    def advance(self, frame: Tensor) -> Tensor | None:
        """Go on to the next frame (3, H, W), and return the one before it, if any."""
        if not self._paths:
            extent = np.array(size_of(frame)[::-1])
            self._paths.append(
                _Path(
                    centre=extent / 2, extent=extent, velocity=np.zeros(2), frame_size=size_of(frame), cells=FRAME_CELLS
                )
            )
        self._paths[1:] = [path for path in self._paths[1:] if path.idle < MAX_IDLE]
        for path in self._paths:
            path.advance()

        previous = self._frames[-1] if self._frames else None
        self._frames.append(frame)
        return previous

    def restart(self) -> None:
        """Forget all frames, so that the next one may have another size."""
        self._frames.clear()
        self._paths.clear()

    def is_previous(self, frame: Tensor) -> bool:
        """Return whether a frame is the one before the current one."""
        return len(self._frames) == 2 and frame is self._frames[0]

    def thumbnail(self, frame: Tensor) -> Tensor:
        """Return a whole frame, normalised and at the size of a window's flow. The latest result is cached."""
        if self._thumbnail is None or self._thumbnail[0] is not frame:
            whole = Window(0, 0, frame.shape[2], frame.shape[1])
            self._thumbnail = frame, self.normalise(whole.crop(frame, whole.grid(FLOW_CELLS, FLOW_CELL)))
        return self._thumbnail[1]

    def to_previous(self, source: Window, target: Window, size: tuple[int, int]) -> Tensor:
        """Return the flow (1, 2, *size) from `target` in the current frame to `source` in the previous one.

        The two windows have the same size.
        """
        path = next((path for path in self._paths if path.serves(target)), None) or self._new_path(source, target)
        path.idle = 0
        if not path.flows:
            self._estimate_ahead(path)

        # Convert the flow to the requested cells, and add how far the requested windows move relative to the path.
        estimated = Region(path.window(), path.flows[0])
        cropped = Region(target, estimated.resampled(target, size))
        shift = _displacement(source, target) - _displacement(path.window(-1), path.window())
        in_cells = np.stack([estimated.cell_extent, shift]) / cropped.cell_extent
        factors, offsets = torch.from_numpy(in_cells).float()[..., None, None]
        return factors * cropped.maps + offsets

    def between(self, source: Tensor, target: Tensor) -> Tensor:
        """Return the flow (1, 2, h, w) between any two normalised images (1, 3, h, w)."""
        both = self._estimator.frames(to_device(torch.cat([source, target]), self._device))
        first, second = (Row(both, position, 2, ()) for position in range(2))
        return self._estimate([(first, second)])[0]

    def _new_path(self, source: Window, target: Window) -> _Path:
        """Plan windows for an object that keeps moving as from `source` to `target`."""
        before, box = np.array([source, target])
        path = _Path(
            centre=box_centre(box),
            extent=PATH_ZOOM * box_extent(box),
            velocity=box_centre(box) - box_centre(before),
            frame_size=size_of(self._frames[-1]),
            cells=FLOW_CELLS,
        )
        self._paths.append(path)
        return path

    def _estimate_ahead(self, path: _Path) -> None:
        """Estimate the flow of a path in the current frame, and in all later ones that have been read."""
        size = path.window().grid(path.cells, FLOW_CELL)
        rows = [] if path.last is None else [path.last]
        frames = chain(self._frames, (as_image(frame.pixels) for frame in self._upcoming))
        images = (
            (False, path.window(offset).crop(frame, size))
            for offset, frame in enumerate(frames, start=-1)
            if offset >= 0 or path.last is None
        )
        rows += [row for _, row in self._batcher.map_rows(self._prepare, images, lambda _: [size])]
        backward_pairs = [(later, earlier) for earlier, later in pairwise(rows)]
        path.flows = deque(self._batcher.map(self._estimate, backward_pairs, lambda _: [size]))
        path.last = rows[-1]

    @torch.inference_mode()
    def _prepare(self, images: list[Tensor]) -> FlowFrames:
        return self._estimator.frames(self.normalise(to_device(torch.cat(images), self._device)))

    @torch.inference_mode()
    def _estimate(self, pairs: list[tuple[Row[FlowFrames], Row[FlowFrames]]]) -> Sequence[Tensor]:
        sources, targets = (self._estimator.encoded(gather(rows)) for rows in zip(*pairs, strict=True))
        return self._estimator.flow(sources, targets, polished=False).cpu().split(1)


def _displacement(source: Window, target: Window) -> np.ndarray:
    """Return x and y in pixels by which a window has moved from `source` to `target`."""
    return np.array([target.left - source.left, target.top - source.top])
