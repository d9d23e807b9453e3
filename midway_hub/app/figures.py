"""Figures of what a network computes for a clip, shown by the interactive page and by `midway-hub demo`."""

import functools
import math
from collections.abc import Iterable, Sequence
from itertools import chain, tee
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.analysis.tracking import PatchPlaces, TrackOptions, track_points
from midway_hub.analysis.tracks import TrackedFrame
from midway_hub.app.clips import Clip, VideoClip
from midway_hub.apply.flow import FlowEstimate, clip_flow
from midway_hub.apply.flow_colours import FlowLook, common_length, common_scale, step_above
from midway_hub.apply.labels import labels_of
from midway_hub.apply.pictures import FeatureLook
from midway_hub.apply.tracks import DEFAULT_LOOK
from midway_hub.apply.writing import Progress, no_progress
from midway_hub.media.drawing import mark_box, mark_ring, overlay_heat
from midway_hub.media.flow import draw_arrows
from midway_hub.media.labels import most_common, overlay_labels
from midway_hub.media.video.writer import write_video
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.network import MidwayNetwork
from midway_hub.outputs import Motion
from midway_hub.registry import FLOW_MODEL, MOTION_MODEL, get_entry

Place = tuple[float, float]  # A point as shares of a frame's width and height, from the top left
Panels = list[tuple[str, Image.Image]]  # pictures with captions

FILM_SIDE, FILM_FRAMES = 360, 16  # short side in pixels, and number of frames, of videos of flow and tracks
INPUT_SIDE = 224
DRAWS, COARSE_DRAWS = 6, 4


# -- which frames ------------------------------------------------------------------------------------------------------
def choose_moment(net: MidwayNetwork, clip: Clip) -> None:
    """Set a clip's first frame and gaps, so that motion is visible and within the network's reach.

    Flow is shown between neighbouring frames, or up to 0.2 s apart where these differ by less than 1% of the short
    side; correspondence at a displacement of about 20%, at most 0.4 s apart.
    """
    if not isinstance(clip, VideoClip):
        return
    last = len(clip) - 1
    clip.source = clip.liveliest(FILM_FRAMES + 1)
    near, far = (min(max(1, round(seconds * clip.fps)), last) for seconds in (0.2, 0.4))
    if net.has_flow_head:
        frames = [reduced(frame, 240) for frame in clip.frames(range(clip.source, clip.source + 2))]
        (estimate,) = clip_flow(net, frames)
        moved = max(common_length(estimate.flow) / min(frames[0].size), 1e-4)
        near, far = min(near, math.ceil(0.01 / moved)), min(far, math.ceil(0.2 / moved))
    clip.gap, clip.far = near, far
    if near > 1:
        clip.source = clip.liveliest(FILM_FRAMES * near + 1)
    clip.source = max(0, min(clip.source, last - far))


def reduced(frame: Image.Image, side: int = FILM_SIDE) -> Image.Image:
    """Reduce a frame to a short side; both are even, as videos need."""
    scale = min(1.0, side / min(frame.size))
    width, height = (max(2, round(length * scale / 2) * 2) for length in frame.size)
    return frame.resize((width, height))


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
    found, (height, width), weakest = [], score.shape, 0.005 * float(inner.max())
    for row in range(grid[1]):
        for column in range(grid[0]):
            top, left = row * height // grid[1], column * width // grid[0]
            cell = inner[top : (row + 1) * height // grid[1], left : (column + 1) * width // grid[0]]
            y, x = np.unravel_index(int(cell.argmax()), cell.shape)
            if cell[y, x] > weakest:
                x, y = left + int(x), top + int(y)
                found.append(((x + 0.5) / width, (y + 0.5) / height))
                inner[max(0, y - 2 * edge) : y + 2 * edge, max(0, x - 2 * edge) : x + 2 * edge] = 0
    return found or [(0.5, 0.5)]


# -- flow and tracks, as videos ----------------------------------------------------------------------------------------
def film_numbers(clip: Clip, source: int, gap: int, length: int = FILM_FRAMES) -> range:
    """Return the numbers of at most `length` frames from `source` on, `gap` apart, and of the one after them."""
    gap = min(gap, len(clip) - 1 - source)
    return range(source, min(source + length * gap + 1, len(clip)), gap)


def flow_pictures(
    net: MidwayNetwork | FlowPeer,
    frames: Sequence[Image.Image],
    *,
    occlusion: bool = False,
    progress: Progress = no_progress,
) -> tuple[list[np.ndarray], str]:
    """Draw the flow between consecutive frames: arrows over each frame, colours beside it, occlusions in red.

    Returns:
        The pictures, and a sentence on their scale and on flow that is unreliable.
    """
    estimates: list[FlowEstimate] = []
    progress("flow", 0, len(frames) - 1)
    for estimate in clip_flow(net, frames, both=occlusion):
        estimates.append(estimate)
        progress("flow", len(estimates), len(frames) - 1)
    pictures, words = draw_flow(frames, estimates)
    if beyond := sum(estimate.out_of_reach for estimate in estimates):
        which = "" if len(estimates) == 1 else f" in {beyond} of {len(estimates)} steps"
        words += f" The flow{which} does not explain the frames: there is a cut, or the motion is too large."
    return pictures, words


def draw_flow(frames: Sequence[Image.Image], estimates: Sequence[FlowEstimate]) -> tuple[list[np.ndarray], str]:
    """Draw flow in one scale for all frames, see `flow_pictures`."""
    largest = step_above(common_scale([estimate.flow for estimate in estimates]))
    style, pictures = FlowLook(largest, beside=True), []
    for frame, estimate in zip(frames, estimates, strict=False):
        shown = np.asarray(draw_arrows(frame, estimate.flow, largest=largest))
        if estimate.occluded is not None:
            shown = np.where(estimate.occluded[..., None], (255, 60, 60), shown).astype(np.uint8)
        pictures.append(np.asarray(style.picture(estimate.flow, largest, shown)))
    size = f"{frames[0].width}×{frames[0].height}"
    return pictures, f"Saturated colours stand for {largest:g} pixels or more from frame to frame, of {size}."


def track_film(
    net: MidwayNetwork,
    clip: Clip,
    numbers: range,
    points: Sequence[Place],
    out: Path,
    *,
    method: Any = None,
    progress: Progress = no_progress,
) -> str:
    """Write a video of point tracks, and return a sentence on how many points were tracked.

    Args:
        numbers: Numbers of the frames, and of the one after them.
        points: Query points in the first frame.
    """
    chosen, trail, total = TrackOptions(method=method).for_network(net), list[TrackedFrame](), len(numbers) - 1
    frames = map(reduced, clip.frames(numbers[:-1]))
    first = next(frames)
    seen, shown = tee(chain([first], frames))
    places = np.clip(np.array(points) * first.size - 0.5, 0, np.array(first.size) - 1)

    def pictures() -> Iterable[np.ndarray]:
        progress("tracks", 0, total)
        for step, frame in zip(track_points(net, seen, places, method=chosen.method), shown, strict=False):
            trail.append(step)
            progress("tracks", len(trail), total)
            yield np.asarray(DEFAULT_LOOK.picture(np.asarray(frame), trail))

    write_film(out, pictures(), clip, numbers)
    tracked = int((~trail[-1].lost).sum())
    by = {"flow": "by optical flow", "similarity": "by feature similarity", "dynamics": "by the dynamics"}
    return f"{tracked} of {len(points)} points tracked to the last of {total} frames, {by[str(chosen.method)]}."


def write_film(out: Path, pictures: Iterable[np.ndarray], clip: Clip, numbers: range) -> None:
    """Write a video of one picture per frame, except for the last, in slow motion if it is shorter than 2 seconds."""
    length = clip.times[numbers[-1]] - clip.times[numbers[0]]
    slower = max(1.0, 2 / length)
    times = [slower * (clip.times[number] - clip.times[numbers[0]]) for number in numbers]
    write_video(out, pictures, fps=(len(numbers) - 1) / times[-1], shown_at=times)


# -- correspondence ----------------------------------------------------------------------------------------------------
def for_correspondence(name: str, net: MidwayNetwork, *, offline: bool = False) -> tuple[str, MidwayNetwork]:
    """Return the network to ask, and its name: the default one's own dynamics fail on real footage."""
    if name in (FLOW_MODEL, get_entry(FLOW_MODEL).base):
        try:
            return MOTION_MODEL, MidwayNetwork.from_pretrained(MOTION_MODEL, local_files_only=offline).to(net.device)
        except OSError:
            name += f", which knows synthetic scenes alone: the encoder of {MOTION_MODEL} could not be downloaded"
    return name, net


class Pair:
    """A source and a target frame of one size, and `patches`, which cover them.

    `draws` is how many random directions perturb a patch.
    """

    def __init__(self, net: MidwayNetwork, frames: Sequence[Image.Image], draws: int = DRAWS) -> None:
        self.net, self.frames, self.draws = net, list(frames), draws
        self._processor = net.image_processor.with_short_side(INPUT_SIDE, multiple=net.config.patch_size)
        inputs = self._processor(self.frames)
        self._pixels, self._geometry = inputs["pixel_values"], inputs.geometry[:1]
        self.patches = PatchPlaces.of(inputs.geometry, net.config.patch_size)

    @functools.cached_property
    def motion(self) -> Motion:
        """The motion between them; a ValueError says that the network has no dynamics."""
        source, target = self._pixels.to(self.net.device).split(1)
        with torch.no_grad():
            return self.net.infer_motion(source, target)

    def patches_at(self, places: Sequence[Place]) -> list[int]:
        """Return the patches at some points, counted row by row."""
        size = np.array(self.frames[0].size)
        return self.patches.tokens(self.patches.of_points((np.array(places) * size - 0.5).clip(0, size - 1))).tolist()

    def responses(self, places: Sequence[Place], progress: Progress = no_progress) -> dict[int, Tensor]:
        """Perturb the patches at some points of the source frame.

        Returns:
            By level, coarse to fine, the responses of all target patches, (points, rows, columns).
        """
        tokens, levels, found = self.patches_at(places), self.motion.levels, dict[int, Tensor]()

        def told(done: int, total: int) -> None:
            progress("heatmaps", len(found) * total + done, len(levels) * total)

        for level in levels:
            maps = perturbation_heatmaps(self.net, self.motion, tokens, level=level, draws=self.draws, progress=told)
            found[level] = maps.cpu()
        return found

    def in_pixels(self, heatmaps: Tensor) -> np.ndarray:
        """Resize heatmaps (..., h, w) to the frame, (..., height, width)."""
        return self._processor.undo(heatmaps[None], self._geometry)[0].numpy()  # type: ignore[union-attr]

    def coarse_flow(self, progress: Progress) -> np.ndarray:
        """Return flow (height, width, 2) in pixels, constant in each patch, from the peaks of all heatmaps."""
        level, told = self.net.config.levels[-1], functools.partial(progress, "directions")
        heatmaps = perturbation_heatmaps(self.net, self.motion, level=level, draws=COARSE_DRAWS, progress=told)
        flow = coarse_flow(heatmaps.cpu(), patch_size=self.net.config.patch_size, rule="soft")
        return self._processor.undo_flow(flow[None], self._geometry, mode="nearest")[0].movedim(0, -1).numpy()


def correspondence(pair: Pair, places: Sequence[Place], progress: Progress = no_progress) -> tuple[list[Panels], float]:
    """Show each query patch in the source frame, and the responses to it in the target frame, level by level.

    Returns:
        The panels of each point, and the largest response, which the colours of all share.
    """
    responses = pair.responses(places, progress)
    top = max(0.01, *(float(maps.max()) for maps in responses.values()))
    large = {level: pair.in_pixels(maps) for level, maps in responses.items()}
    found = []
    for number, box in enumerate(pair.patches.boxes(pair.patches_at(places))):
        panels = [("query", mark_box(pair.frames[0], box))]
        for order, (level, maps) in enumerate(responses.items()):
            ((x, y),) = pair.patches.to_points(pair.patches.centres(maps[number].argmax()[None]))
            end = {0: ", coarse", len(responses) - 1: ", fine"}.get(order, "") if len(responses) > 1 else ""
            caption = f"response at level {level}{end}: peak at {x:.0f}, {y:.0f}"
            heat = overlay_heat(pair.frames[1], large[level][number], top=top)
            panels.append((caption, mark_ring(heat, (x, y), (box[2] - box[0]) * 2 / 3)))
        found.append(panels)
    return found, top


# -- features and classes ----------------------------------------------------------------------------------------------
def features(net: MidwayNetwork, clip: Clip, count: int, progress: Progress = no_progress) -> list[Panels]:
    """Show evenly spaced frames beside their features: three principal components as red, green and blue."""
    numbers = sorted(set(np.linspace(0, len(clip) - 1, count).round().astype(int).tolist()))
    look, frames, found = FeatureLook(net, size=INPUT_SIDE), [], []
    for done, frame in enumerate(clip.frames(numbers)):
        progress("features", done, len(numbers))
        frames.append(reduced(frame))
        found.append(look.read(frame))
    progress("features", len(numbers), len(numbers))
    look.settle(found)
    rows = []
    for number, frame, each in zip(numbers, frames, found, strict=True):
        name, colours = f"{clip.times[number]:.2f} s", look.colours(each).resize(frame.size, Image.Resampling.NEAREST)
        rows.append([(name, frame), (f"{name}, features", colours)])
    return rows


def classes(
    net: MidwayNetwork, frame: Image.Image, *, opacity: float = 0.6, progress: Progress = no_progress
) -> tuple[Panels, dict[str, tuple[int, int, int]]]:
    """Show the classes of a frame's pixels, and return the colours of the most common ones with their shares."""
    progress("classes", 0, 1)
    labels, head = labels_of(net, frame, size=min(384, *frame.size)), net.segmentation_head.config
    progress("classes", 1, 1)
    shown = {f"{head.classes[label]} {(labels == label).mean():.0%}": label for label in most_common(labels, 20)}
    panels = [("frame", frame), ("classes", overlay_labels(frame, labels, head.palette, opacity=opacity))]
    return panels, {name: head.palette[label] for name, label in shown.items()}
