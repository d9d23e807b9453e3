"""Figures of what a network computes for a clip, shown by the web app and by `midway-hub demo`."""

import functools
import math
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

import midway_hub as mh
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.app.clips import Clip, VideoClip
from midway_hub.inference.drawing.flow import ColourScale, FlowStyle, common_length
from midway_hub.inference.drawing.tracks import DEFAULT_LOOK
from midway_hub.inference.writers import tracked_frame
from midway_hub.media.flow import draw_arrows
from midway_hub.media.labels import are_of_worlds
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.media.video.writer import write_video
from midway_hub.models.default_heads import with_default_head
from midway_hub.models.head_hint import default_head_name
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.class_sets import ALL
from midway_hub.models.heads.segmentation import SegmentationHeadConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import DEFAULT_CHECKPOINT, offline_flow_models
from midway_hub.tracking.point_options import TrackOptions
from midway_hub.tracking.tracks import TrackedFrame, Tracks

Place = tuple[float, float]  # a point as fractions of a frame's width and height, from the top left
Panels = list[tuple[str, Image.Image]]  # images with captions

FILM_SIDE = 360  # maximum short side in pixels of the frames for videos
FILM_FRAMES = 12  # frames per video
MIN_SECONDS = 2.0  # shorter videos play in slow motion
INPUT_SIDE = 224  # short side in pixels of the network's input for correspondence and features
DRAWS = 6  # random perturbations per patch
COARSE_DRAWS = 4  # the same, when all patches are perturbed
OCCLUSION_COLOUR = (255, 60, 60)

_default_configs: WeakKeyDictionary[MidwayNetwork, SegmentationHeadConfig | None] = WeakKeyDictionary()


# -- what a model can show ---------------------------------------------------------------------------------------------
def has_flow(net: MidwayNetwork) -> bool:
    """Return whether a network has a flow head, or a default one."""
    return net.has_flow_head or default_head_name(net, "flow") is not None


def segmentation_config(net: MidwayNetwork) -> SegmentationHeadConfig | None:
    """Return the configuration of a network's own or default segmentation head. The Hub is asked at most once."""
    if default_head_name(net, "segmentation") is None:
        return net.segmentation_head.config if net.has_segmentation_head else None
    if net not in _default_configs:
        try:
            _default_configs[net] = with_default_head(net, "segmentation").segmentation_head.config
        except MissingHeadError:
            _default_configs[net] = None
    return _default_configs[net]


def has_real_classes(net: MidwayNetwork) -> bool:
    """Return whether a network segments real scenes; the classes of synthetic ones mean nothing elsewhere."""
    config = segmentation_config(net)
    return config is not None and not are_of_worlds(config.classes)


def finest_classes(net: MidwayNetwork) -> str | None:
    """Return the value of `classes=` that gives the finest classes of a network's segmentation head."""
    config = segmentation_config(net)
    return ALL if config is not None and config.fine_classes else None


def synthetic_note(model: str) -> str:
    """Return a sentence of warning for the features and correspondence of a toy encoder, or else an empty string."""
    if model not in offline_flow_models():
        return ""
    return f"This model's encoder was trained on synthetic scenes only; use {DEFAULT_CHECKPOINT} for real footage."


# -- which frames ------------------------------------------------------------------------------------------------------
def choose_moment(net: MidwayNetwork, clip: Clip) -> None:
    """Set a clip's first frame and gaps, so that motion is visible, but not too large for the network.

    Flow is shown between neighbouring frames, or up to 0.2 s apart where these differ by less than 1% of the short
    side; correspondence at a displacement of about 20%, at most 0.4 s apart.
    """
    if not isinstance(clip, VideoClip):
        return
    last = len(clip) - 1
    clip.source = clip.liveliest(FILM_FRAMES + 1)
    near, far = (min(max(1, round(seconds * clip.fps)), last) for seconds in (0.2, 0.4))
    if has_flow(net):
        frames = [reduced(frame, 240) for frame in clip.frames(range(clip.source, clip.source + 2))]
        flow = mh.flow(*frames, model=net, progress=no_progress).flow
        moved = max(common_length(flow) / min(frames[0].size), 1e-4)
        near, far = min(near, math.ceil(0.01 / moved)), min(far, math.ceil(0.2 / moved))
    clip.gap, clip.far = near, far
    if near > 1:
        clip.source = clip.liveliest(FILM_FRAMES * near + 1)
    clip.source = max(0, min(clip.source, last - far))


def reduced(frame: Image.Image, side: int | None = None) -> Image.Image:
    """Downscale a frame to a short side, by default `FILM_SIDE`; both sides are even, as videos need."""
    scale = min(1.0, (side or FILM_SIDE) / min(frame.size))
    width, height = (max(2, round(length * scale / 2) * 2) for length in frame.size)
    return frame.resize((width, height))


def to_pixels(places: Sequence[Place], size: tuple[int, int]) -> np.ndarray:
    """Convert points to coordinates (N, 2) inside a frame of a width and height."""
    return np.clip(np.array(places).reshape(-1, 2) * size - 0.5, 0, np.array(size) - 1)


def corners(frame: Image.Image, later: Image.Image, *, grid: tuple[int, int] = (4, 3)) -> list[Place]:
    """Return the strongest corner (Shi and Tomasi, 1994) in each cell of a grid, if any; moving ones are preferred."""
    small, after = (np.asarray(reduced(each.convert("L"), 240), np.float32) for each in (frame, later))
    down, across = np.gradient(small)
    changed = np.abs(after - small)
    xx, yy, xy, moving = F.avg_pool2d(
        torch.from_numpy(np.stack([across * across, down * down, across * down, changed])), 9, 1, 4
    )
    score = ((xx + yy) / 2 - (((xx - yy) / 2) ** 2 + xy**2).sqrt()) * (moving + 0.05 * moving.max() + 1e-3)
    edge = max(2, round(0.04 * min(score.shape)))
    inner = F.pad(score[edge:-edge, edge:-edge], (edge,) * 4)
    chosen, (height, width), weakest = [], score.shape, 0.005 * float(inner.max())
    for row in range(grid[1]):
        for column in range(grid[0]):
            top, left = row * height // grid[1], column * width // grid[0]
            cell = inner[top : (row + 1) * height // grid[1], left : (column + 1) * width // grid[0]]
            y, x = np.unravel_index(int(cell.argmax()), cell.shape)
            if cell[y, x] > weakest:
                x, y = left + int(x), top + int(y)
                chosen.append(((x + 0.5) / width, (y + 0.5) / height))
                inner[max(0, y - 2 * edge) : y + 2 * edge, max(0, x - 2 * edge) : x + 2 * edge] = 0
    return chosen or [(0.5, 0.5)]


# -- flow and tracks, as videos ----------------------------------------------------------------------------------------
def film_numbers(clip: Clip, source: int, gap: int, length: int | None = None) -> range:
    """Return the frame numbers of at most `length` pairs, by default `FILM_FRAMES`, from `source` on, `gap` apart."""
    length = length or FILM_FRAMES
    gap = min(gap, len(clip) - 1 - source)
    return range(source, min(source + length * gap + 1, len(clip)), gap)


def draw_flow(
    frames: Sequence[Image.Image], flows: np.ndarray, reliable: np.ndarray, hidden: np.ndarray | None = None
) -> tuple[list[np.ndarray], str]:
    """Draw flow as arrows over each frame, and in colours beside it.

    Args:
        frames: T frames.
        flows: (T-1, H, W, 2) in pixels.
        reliable: (T-1,) bool.
        hidden: (T-1, H, W) bool, the occlusions to mark in red.

    Returns:
        The images, and sentences on their colour scale and on unreliable flow.
    """
    scale = colour_scale(flows, reliable)
    style = FlowStyle(scale, beside=True)
    images = []
    for position, flow in enumerate(flows):
        arrows = np.array(draw_arrows(frames[position], flow, largest=scale))
        if hidden is not None:
            arrows[hidden[position]] = OCCLUSION_COLOUR
        images.append(np.asarray(style.picture(flow, scale, arrows)))
    words = f"Full colour means {scale:g} px of motion or more, at {frames[0].width}×{frames[0].height} pixels."
    return images, f"{words} {unreliable_note(reliable)}".strip()


def colour_scale(flows: np.ndarray, reliable: np.ndarray) -> float:
    """Return one scale in pixels for a few pairs: that which the command's video of them ends with."""
    scale = ColourScale()
    return [scale.of(flow, reliable=bool(each)) for flow, each in zip(flows, reliable, strict=True)][-1]


def unreliable_note(reliable: np.ndarray) -> str:
    """Return a sentence on the pairs of frames whose flow is unreliable, or an empty string."""
    if reliable.all():
        return ""
    which = "" if len(reliable) == 1 else f" for {(~reliable).sum()} of {len(reliable)} frame pairs"
    return f"The flow is probably wrong{which}: there is a cut, or the motion is too large."


def track_film(
    net: MidwayNetwork,
    clip: Clip,
    numbers: range,
    points: Sequence[Place],
    out: Path,
    *,
    method: Any = None,
    progress: Progress = no_progress,
) -> tuple[Tracks, str]:
    """Track points by a chosen method, and write the video frame by frame.

    Args:
        numbers: Numbers of the frames.
        points: Query points in the first frame.
        method: As for `TrackOptions`.

    Returns:
        The tracks in pixels and frame numbers of the original clip, and a sentence on them.
    """
    frames = [reduced(frame) for frame in clip.frames(numbers)]
    queries = to_pixels(points, frames[0].size)
    steps: list[TrackedFrame] = []

    def images() -> Iterable[np.ndarray]:
        for result in mh.track(frames, queries, model=net, method=method, stream=True, progress=progress):
            steps.append(tracked_frame(result))
            yield np.asarray(DEFAULT_LOOK.picture(result.frame, steps))

    write_film(out, images(), clip, numbers)

    small = Tracks.collect(steps)
    scale = np.divide(clip.own_size, frames[0].size, dtype=np.float32)
    tracks = replace(
        small,
        positions=(small.positions + 0.5) * scale - 0.5,
        frames=np.array(numbers),
        about={"seconds": [round(clip.times[number], 6) for number in numbers]},
    )
    used = TrackOptions(method=method).for_network(net).method
    by = {"flow": "optical flow", "similarity": "feature similarity", "dynamics": "the dynamics"}[str(used)]
    visible = (~tracks.lost[-1]).sum()
    return tracks, f"Tracked by {by} over {len(numbers)} frames. Points visible at the end: {visible} of {len(points)}."


def write_film(out: Path, images: Iterable[np.ndarray], clip: Clip, numbers: range) -> None:
    """Write a video of one image per frame or per pair, in slow motion if it is shorter than `MIN_SECONDS`."""
    length = clip.times[numbers[-1]] - clip.times[numbers[0]]
    slowdown = max(1.0, MIN_SECONDS / length)
    times = [slowdown * (clip.times[number] - clip.times[numbers[0]]) for number in numbers]
    times.append(2 * times[-1] - times[-2])  # the last frame lasts as long as the one before
    write_video(out, images, fps=len(numbers) / times[-1], shown_at=times, pixel_aspect=clip.pixel_aspect)


# -- correspondence and features ---------------------------------------------------------------------------------------
def flow_from_heatmaps(net: MidwayNetwork, frames: Sequence[Image.Image], progress: Progress) -> np.ndarray:
    """Return the flow (height, width, 2) between two frames, constant in each patch, from the peaks of all heatmaps."""
    processor = net.image_processor.with_short_side(INPUT_SIDE, multiple=net.config.patch_size, pad=True)
    inputs = processor(list(frames))
    with torch.no_grad():
        motion = net.infer_motion(*inputs["pixel_values"].to(net.device).split(1))
    report = functools.partial(progress, "heatmaps")
    heatmaps = perturbation_heatmaps(net, motion, level=net.config.levels[-1], draws=COARSE_DRAWS, progress=report)
    flow = coarse_flow(heatmaps.cpu(), patch_size=net.config.patch_size, rule="soft")
    return processor.undo_flow(flow[None], inputs.geometry[:1], mode="nearest")[0].movedim(0, -1).numpy()


def features(
    net: MidwayNetwork, clip: Clip, count: int, progress: Progress = no_progress, *, source: int = 0, gap: int = 1
) -> list[Panels]:
    """Show `count` frames beside their features: three principal components as red, green and blue.

    The frames are spread over the part of the clip that the videos show. Across several shots, the components would
    tell the shots apart instead of the objects in them.
    """
    part = film_numbers(clip, source, gap, max(FILM_FRAMES, count - 1))
    numbers = [part[position] for position in evenly_spaced(len(part), count)]
    frames = [*map(reduced, clip.frames(numbers))]
    result = mh.features(frames, model=net, size=INPUT_SIDE, progress=progress)
    captions = (f"{clip.times[number]:.2f} s" for number in numbers)
    return [
        [(caption, frame), (f"{caption}, features", row.plot())]
        for caption, frame, row in zip(captions, frames, result, strict=True)
    ]
