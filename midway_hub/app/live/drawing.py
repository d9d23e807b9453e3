"""Drawing the flow and the tracks of a live view."""

from collections import deque
from collections.abc import Iterable, Sequence

import numpy as np
from PIL import Image, ImageChops

from midway_hub.app.live.runner import View
from midway_hub.app.live.tracks import aligned
from midway_hub.inference.flow.drawing import common_length, step_above
from midway_hub.inference.points.drawing import DEFAULT_LOOK
from midway_hub.media.flow import flow_picture

SCALE_FRAMES = 60  # number of frames that the colour scale is computed from
TRAIL_VIEWS = DEFAULT_LOOK.trail + 1  # that `draw_tracks` reads


def draw_tracks(image: Image.Image, views: Sequence[View], index: int) -> Image.Image:
    """Draw the points of one pipeline as `TrackResult.plot` does, with a caption below the image.

    Args:
        image: The frame of the last view.
        views: That view, and before it those that are drawn as trails.
        index: Of the pipeline.
    """
    view = views[-1]
    prediction = view.predictions[index]
    trail = aligned([each.predictions[index] for each in views][-TRAIL_VIEWS:], prediction.ids)
    caption = (prediction.name, f"{view.rate:.1f} frames/s, {view.dropped:.0%} dropped")
    return DEFAULT_LOOK.picture(np.asarray(image), trail, caption)


class RecentScale:
    """The colour scale of flow, computed from the most recent frames. Unlike `ColourScale`, it can also shrink."""

    def __init__(self) -> None:
        self._lengths = deque[float](maxlen=SCALE_FRAMES)
        self.largest = 1.0

    def update(self, flows: Iterable[np.ndarray | None]) -> float:
        """Add the next frame's flows (h, w, 2), and return the displacement in pixels at which colours saturate."""
        self._lengths.extend(common_length(flow) for flow in flows if flow is not None)
        if self._lengths:
            self.largest = step_above(float(np.percentile(self._lengths, 90)))
        return self.largest

    def tint(self, view: View) -> list[Image.Image]:
        """Add the flows of the next view, and return its frame tinted by each."""
        flows = [prediction.flow for prediction in view.predictions]
        largest = self.update(flows)
        return [tint(view.frame, flow, largest) for flow in flows]


def tint(frame: np.ndarray, flow: np.ndarray | None, largest: float) -> Image.Image:
    """Tint the moving regions of a frame with the colours of its flow.

    Args:
        frame: (H, W, 3) uint8.
        flow: (h, w, 2) from the previous frame, at any resolution, in pixels of the frame; None leaves the frame
            unchanged.
        largest: Displacement in pixels at which colours saturate.
    """
    image = Image.fromarray(frame)
    if flow is None:
        return image
    colours = flow_picture(_at_destinations(flow, image.size), largest=largest)
    return ImageChops.multiply(image, colours.resize(image.size, Image.Resampling.BILINEAR))


def _at_destinations(flow: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Move each vector of flow (h, w, 2) to where it ends, in a frame of a width and height.

    The median is taken for the background's motion. It fills uncovered regions, and gives way where vectors collide.
    """
    height, width = flow.shape[:2]
    vectors = np.nan_to_num(flow).reshape(-1, 2)
    across, down = vectors.T
    background = np.median(vectors, axis=0)
    order = np.argsort(np.abs(across - background[0]) + np.abs(down - background[1]))
    rows, columns = np.divmod(order, width)
    x = np.floor(columns + across[order] * width / size[0]).astype(int)
    y = np.floor(rows + down[order] * height / size[1]).astype(int)

    # Rank the vectors by the cell above and left of their end. The grid has a margin for those just outside.
    inside = (x >= -1) & (x < width) & (y >= -1) & (y < height)
    ranks = np.full((height + 1, width + 1), -1)
    np.maximum.at(ranks.reshape(-1), ((y + 1) * (width + 1) + x + 1)[inside], np.flatnonzero(inside))

    # Each vector covers the four cells around its end, so that a growing object gets no holes.
    ranks = np.maximum(ranks[1:], ranks[:-1])
    ranks = np.maximum(ranks[:, 1:], ranks[:, :-1])
    return np.where(ranks[..., None] >= 0, vectors.take(order[ranks], axis=0), background)
