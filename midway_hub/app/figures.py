"""Figures of what a network computes for a clip, shown by the web app and by `midway-hub demo`."""

import functools
import math
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from weakref import WeakKeyDictionary

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

import midway_hub as mh
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.app.clips import Clip, Moment, VideoClip
from midway_hub.inference.flow.drawing import MIN_WHEEL, WHEEL_SHARE, ColourScale, FlowStyle, common_length
from midway_hub.media.clip import Reading
from midway_hub.media.image_clips import ImageClip
from midway_hub.media.labels import are_of_worlds
from midway_hub.media.video.depth import evenly_spaced
from midway_hub.media.video.timing import Timing
from midway_hub.media.video.writer import write_video
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.class_sets import ALL
from midway_hub.models.heads.segmentation import SegmentationHeadConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.default_heads import with_default_head
from midway_hub.models.storage.head_hint import default_head_name
from midway_hub.registry import DEFAULT_CHECKPOINT, offline_flow_models

Place = tuple[float, float]  # a point as fractions of a frame's width and height, from the top left
Panels = list[tuple[str, Image.Image]]  # images with captions

FILM_SIDE = 360  # maximum short side in pixels of the frames for videos
FILM_FRAMES = 12  # frames per video
MIN_SECONDS = 2.0  # shorter videos play in slow motion
INPUT_SIDE = 224  # short side in pixels of the network's input for correspondence and features
DRAWS = 6  # random perturbations per patch
COARSE_DRAWS = 4  # the same, when all patches are perturbed
OCCLUSION_COLOUR = (255, 60, 60)
GRID_CAPTION = "Each cell is one motion latent. Its arrow shows its motion, and similar latents have a similar tint."
PATH_CAPTION = "Each dot is the motion between two frames. Dots that lie close together stand for similar motion."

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
def choose_moment(net: MidwayNetwork, clip: VideoClip) -> Moment:
    """Choose a clip's first frame and gaps, so that motion is visible, but not too large for the network.

    Flow is shown between neighbouring frames, or up to 0.2 s apart where these differ by less than 1% of the short
    side; correspondence at a displacement of about 20%, at most 0.4 s apart.
    """
    last = len(clip) - 1
    source = clip.find_motion(FILM_FRAMES + 1)
    near, far = (min(max(1, round(seconds * clip.fps)), last) for seconds in (0.2, 0.4))
    if has_flow(net):
        frames = [reduced(frame, 240) for frame in clip.frames(range(source, source + 2))]
        flow = mh.flow(*frames, model=net, progress=no_progress).flow
        moved = max(common_length(flow) / min(frames[0].size), 1e-4)
        near, far = min(near, math.ceil(0.01 / moved)), min(far, math.ceil(0.2 / moved))
    if near > 1:
        source = clip.find_motion(FILM_FRAMES * near + 1)
    return Moment(source=max(0, min(source, last - far)), gap=near, target_gap=far)


def reduced(frame: Image.Image, side: int | None = None) -> Image.Image:
    """Downscale a frame to a short side, by default `FILM_SIDE`; both sides are even, as videos need."""
    scale = min(1.0, (side or FILM_SIDE) / min(frame.size))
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


def describe_frames(numbers: range) -> str:
    """Return a sentence on which frames a result covers."""
    step = f", in steps of {numbers.step}" if numbers.step > 1 else ""
    return f"Frames {numbers[0]} to {numbers[-1]}{step}."


def draw_flow(result: mh.FlowResult) -> tuple[list[np.ndarray], str]:
    """Plot every pair of a clip's flow on one scale, with any occlusions in red on its frame.

    Frames that are too small for a colour wheel are enlarged.

    Returns:
        The images, and sentences on their colour scale and on unreliable flow.
    """
    scale = colour_scale(result)
    height, width = result.flow.shape[1:3]
    zoom = math.ceil(MIN_WHEEL / WHEEL_SHARE / min(height, width))
    images = []
    for pair in result:
        frame = (
            pair.frame if pair.occluded is None else np.where(pair.occluded[..., None], OCCLUSION_COLOUR, pair.frame)
        )
        flow, frame = (array.repeat(zoom, 0).repeat(zoom, 1) for array in (pair.flow, frame.astype(np.uint8)))
        images.append(np.asarray(FlowStyle(arrows=True, beside=True).picture(flow, scale, frame)))
    words = f"Full colour means {scale:g} px of motion or more, at {width}×{height} pixels."
    return images, f"{words} {unreliable_note(result.reliable)}".strip()


def colour_scale(result: mh.FlowResult) -> float:
    """Return one scale in pixels for a few pairs: that which the command's video of them ends with."""
    scale = ColourScale()
    return [scale.of(pair.flow, reliable=bool(pair.reliable)) for pair in result][-1]


def unreliable_note(reliable: np.ndarray) -> str:
    """Return a sentence on the pairs of frames whose flow is unreliable, or an empty string."""
    if reliable.all():
        return ""
    which = "" if len(reliable) == 1 else f" for {(~reliable).sum()} of {len(reliable)} frame pairs"
    return f"The flow is probably wrong{which}: there is a cut, or the motion is too large."


def draw_tracks(result: mh.TrackResult) -> Iterator[np.ndarray]:
    """Plot every frame of some tracks."""
    return (np.asarray(result.plot(position)) for position in range(len(result)))


def write_film(out: Path, images: Iterable[np.ndarray], clip: Clip, numbers: range) -> None:
    """Write a video of one image per frame or per pair, in slow motion if it is shorter than `MIN_SECONDS`."""
    length = clip.times[numbers[-1]] - clip.times[numbers[0]]
    slowdown = max(1.0, MIN_SECONDS / length)
    times = [slowdown * (clip.times[number] - clip.times[numbers[0]]) for number in numbers]
    times.append(2 * times[-1] - times[-2])  # the last frame lasts as long as the one before
    write_video(out, images, fps=len(numbers) / times[-1], shown_at=times, pixel_aspect=clip.pixel_aspect)


# -- correspondence and features ---------------------------------------------------------------------------------------
def flow_from_heatmaps(net: MidwayNetwork, pair: ImageClip, progress: Progress) -> mh.FlowResult:
    """Return the flow between two frames from the peaks of all heatmaps. It is constant in each patch."""
    processor = net.image_processor.with_short_side(INPUT_SIDE, multiple=net.config.patch_size, pad=True)
    inputs = processor([frame.pixels for frame in pair])
    with torch.no_grad():
        motion = net.infer_motion(*inputs["pixel_values"].to(net.device).split(1))
    report = functools.partial(progress, "heatmaps")
    heatmaps = perturbation_heatmaps(net, motion, level=net.config.levels[-1], draws=COARSE_DRAWS, progress=report)
    flow = coarse_flow(heatmaps.cpu(), patch_size=net.config.patch_size, rule="soft")
    flows = processor.undo_flow(flow[None], inputs.geometry[:1], mode="nearest")[0][None].movedim(1, -1).numpy()
    return mh.FlowResult(
        flow=flows, reliable=np.ones(1, bool), model="", _source=pair.part(slice(1)), _has_time_axis=True
    )


def features(net: MidwayNetwork, clip: Clip, part: range, count: int, progress: Progress = no_progress) -> list[Panels]:
    """Show `count` frames beside their features: three principal components as red, green and blue.

    The frames are spread over the `part` of the clip that the videos show. Across several shots, the components would
    tell the shots apart instead of the objects in them.
    """
    numbers = [part[position] for position in evenly_spaced(len(part), count)]
    rows = []
    for row in mh.features(excerpt(clip, numbers), model=net, size=INPUT_SIDE, progress=progress):
        caption = f"{row.origin.time:.2f} s"
        rows.append([(caption, Image.fromarray(row.frame)), (f"{caption}, features", row.plot())])
    return rows
