"""The frames and points of a clip that the web app and the demo compute their results for."""

import math
from collections.abc import Sequence

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

import midway_hub as mh
from midway_hub.app.capabilities import has_flow
from midway_hub.app.clips import Clip, Moment, VideoClip
from midway_hub.inference.flow.drawing import common_length
from midway_hub.media.clip import Reading
from midway_hub.media.image_clips import ImageClip
from midway_hub.media.video.timing import Timing

Place = tuple[float, float]  # a point as fractions of a frame's width and height, from the top left

PAIRS = 12  # pairs of frames in an excerpt, by default
MAX_LENGTH = 240  # frames of one result of the web app
PREVIEW_SIDE = 360  # maximum short side in pixels of an excerpt's frames, by default
PROBE_SIDE = 240  # maximum short side in pixels at which motion and corners are measured


def choose_moment(net: mh.MidwayNetwork, clip: VideoClip, *, remaining: int = 0) -> Moment:
    """Choose a clip's first frame and gaps, so that motion is visible, but not too large for the network.

    Args:
        remaining: Minimum number of frames from the first frame to the clip's end.
    """
    source = clip.find_motion(PAIRS + 1, remaining)
    speed = 0.0
    if has_flow(net):
        frames = [reduced(frame, PROBE_SIDE) for frame in clip.frames(range(source, source + 2))]
        speed = common_length(mh.flow(*frames, model=net, progress=False).flow) / min(frames[0].size)

    gap = _frames_to_move(clip, speed, distance=0.01, max_seconds=0.2)
    target_gap = _frames_to_move(clip, speed, distance=0.2, max_seconds=0.4)
    if gap > 1:
        source = clip.find_motion(PAIRS * gap + 1, remaining)
    return Moment(source=max(0, min(source, len(clip) - 1 - target_gap)), gap=gap, target_gap=target_gap)


def _frames_to_move(clip: VideoClip, speed: float, *, distance: float, max_seconds: float) -> int:
    """Return how many frames a `distance` takes at a `speed` per frame. Both are shares of a frame's short side."""
    max_frames = min(max(1, round(max_seconds * clip.fps)), len(clip) - 1)
    return min(max_frames, math.ceil(distance / speed)) if speed else max_frames


def frame_numbers(clip: Clip, source: int, gap: int, pairs: int) -> range:
    """Return the frame numbers of at most so many pairs, from `source` on and `gap` apart."""
    gap = min(gap, len(clip) - 1 - source)
    return range(source, min(source + pairs * gap + 1, len(clip)), gap)


def describe_frames(numbers: range) -> str:
    """Return a sentence on which frames a result covers."""
    step = f", in steps of {numbers.step}" if numbers.step > 1 else ""
    return f"Frames {numbers[0]} to {numbers[-1]}{step}."


def reduced(frame: Image.Image, side: int | None = None) -> Image.Image:
    """Downscale a frame to a short side, by default `PREVIEW_SIDE`; both sides are even, as videos need."""
    scale = min(1.0, (side or PREVIEW_SIDE) / min(frame.size))
    width, height = (max(2, round(length * scale / 2) * 2) for length in frame.size)
    return frame.resize((width, height))


def excerpt(clip: Clip, numbers: Sequence[int], side: int | None = None, *, reduce: bool = True) -> ImageClip:
    """Return some frames as a source for the tasks, by default `reduced`. They keep their numbers and times."""
    images = (reduced(frame, side) for frame in clip.frames(numbers)) if reduce else clip.originals(numbers)
    frames = dict(zip(numbers, map(np.asarray, images), strict=True))
    timing = Timing(len(clip) / (clip.times[-1] - clip.times[0]), clip.times)
    return ImageClip(frames, Reading(every=numbers.step if isinstance(numbers, range) else 1), timing)


def to_pixels(places: Sequence[Place], size: tuple[int, int]) -> np.ndarray:
    """Convert points to coordinates (N, 2) inside a frame of a width and height."""
    return np.clip(np.array(places).reshape(-1, 2) * size - 0.5, 0, np.array(size) - 1)


def corners(
    frame: Image.Image,
    later: Image.Image,
    *,
    columns: int = 4,
    rows: int = 3,
    border: float = 0.04,
    min_score: float = 0.005,
) -> list[Place]:
    """Return the best corner in each cell of a grid, or the centre of a frame that has no corner.

    Args:
        later: A later frame. Corners that move are preferred.
        border: Share of the short side along the frame's edges in which no corner is chosen.
        min_score: Of a corner, relative to the best one.
    """
    score = _corner_scores(frame, later)
    height, width = score.shape
    margin = max(2, round(border * min(height, width)))
    score = F.pad(score[margin:-margin, margin:-margin], (margin,) * 4)
    threshold = min_score * float(score.max())

    chosen = []
    for row, column in np.ndindex(rows, columns):
        top, left = row * height // rows, column * width // columns
        cell = score[top : (row + 1) * height // rows, left : (column + 1) * width // columns]
        if cell.max() > threshold:
            y, x = np.add((top, left), np.unravel_index(int(cell.argmax()), cell.shape)).tolist()
            chosen.append(((x + 0.5) / width, (y + 0.5) / height))
            # The neighbouring cells must not choose the same corner.
            score[max(0, y - 2 * margin) : y + 2 * margin, max(0, x - 2 * margin) : x + 2 * margin] = 0
    return chosen or [(0.5, 0.5)]


def _corner_scores(
    frame: Image.Image, later: Image.Image, *, window: int = 9, static_weight: float = 0.05, eps: float = 1e-3
) -> torch.Tensor:
    """Return the smaller eigenvalue (H, W) of the structure tensor (Shi and Tomasi, 1994), weighted by the change.

    Args:
        window: Side in pixels of the square over which gradients and changes are averaged.
        static_weight: Of a pixel that does not change, relative to the largest change.
        eps: The weight of all pixels if the frames are equal.
    """
    first, second = (np.asarray(reduced(each.convert("L"), PROBE_SIDE), np.float32) for each in (frame, later))
    dy, dx = np.gradient(first)
    maps = torch.from_numpy(np.stack([dx * dx, dy * dy, dx * dy, np.abs(second - first)]))
    xx, yy, xy, change = F.avg_pool2d(maps, window, stride=1, padding=window // 2)
    eigenvalue = (xx + yy) / 2 - (((xx - yy) / 2) ** 2 + xy**2).sqrt()
    return eigenvalue * (change + static_weight * change.max() + eps)
