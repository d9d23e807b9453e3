"""Synthetic scenes rendered from seeds: pairs, clips and point tracks, with their exact flow, occlusion and classes."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from itertools import pairwise
from types import MappingProxyType
from typing import Any, NamedTuple, Self

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor
from torchvision.utils import flow_to_image

from midway_hub.training.data.synthetic.drawing import Draws, draw_looks, draw_placement
from midway_hub.training.data.synthetic.rendering import (
    Moment,
    camera,
    correspondence,
    draw_effects,
    draw_lens,
    expose,
    follow,
    grid,
    locate,
    render,
)
from midway_hub.training.data.synthetic.settings import PALETTE, WorldSettings
from midway_hub.training.data.synthetic.surfaces import atlas
from midway_hub.training.data.transfer import to_device

NUMBERS = 1536  # random numbers of one scene, more than the largest needs
LATER_NUMBERS = 256  # likewise, of features that came with later versions
PORTION = 1 << 20  # pixels rendered at once on a device; each takes some hundred bytes per layer
CPU_PORTION = 2**14  # larger ones would leave the cache
CHOSEN_IN = 4  # frames of a clip, evenly spread from the first, in which tracked points are chosen
STEADY = 1e-3  # sway, in radians from the first frame to the last, at which motion is even
GAP = 4  # pixels between the scenes of a contact sheet


class Worlds:
    """B drawn scenes on a device, of which any frame can be rendered."""

    def __init__(self, settings: WorldSettings, seeds: Sequence[int], device: torch.device) -> None:
        self.settings, self.device = settings, device
        draws, later = Draws(seeds, NUMBERS), Draws(seeds, LATER_NUMBERS, block=1)
        placement = draw_placement(settings, draws, later)
        used = np.logical_or.reduce(placement.present, axis=0)  # by any of the scenes
        self.motion = placement.motion.trimmed(used)
        surface = Draws(seeds, LATER_NUMBERS, block=4)
        self.looks = draw_looks(settings, draws, later, surface, placement).trimmed(used).to(device)
        self.effects = draw_effects(settings.effects, draws, later)
        self.atlas = atlas(settings.textures, device)
        height, width = settings.size
        side = min(settings.size)
        self.lens = draw_lens(settings.motion, later, side, device) if settings.motion.warp else None
        self._pixels = np.array([[side, 0, (width - 1) / 2], [0, side, (height - 1) / 2], [0, 0, 1.0]])

    def moving_as(self, others: Worlds) -> Worlds:
        """Return scenes that look like these, with the layout and the motion of others of the same settings.

        Raises:
            ValueError: They do not have the same layers, as where the number of objects is drawn.
        """
        if not torch.equal(self.looks.present, others.looks.present):
            raise ValueError(
                "scenes that share their motion must have the same layers; use fixed values for objects, ground and "
                "wall"
            )
        moved = copy.copy(self)
        moved.motion, moved.lens = others.motion, others.lens
        return moved

    def moment(self, time: float | np.ndarray, rows: np.ndarray | slice = slice(None)) -> Moment:
        """Return where everything is at a time in frames, in all scenes or in some."""
        times = np.broadcast_to(time, self.motion.focal.shape)[:, None]
        to_pixel = np.ascontiguousarray((self._pixels @ self.motion.at(times)[:, 0])[rows])
        chosen = rows if isinstance(rows, slice) else to_device(rows, self.device)
        looks = self.looks if isinstance(chosen, slice) else self.looks.rows(chosen)
        seen = camera(to_pixel, self.device)
        x, y = grid(self.settings.size, self.device)
        if self.lens is None:
            return Moment(to_pixel, looks, seen, locate(looks, seen, x, y))
        # Beyond frame 1 the warp stays as it is: a stronger one would show some places twice.
        passed = to_device(self.motion.passed(times)[:, 0].clip(-1, 1), self.device, torch.float32)
        lens = self.lens.at(passed, chosen)
        size = (len(to_pixel), *self.settings.size)
        bent = lens.seen(x[:, 0].expand(size), y[:, 0].expand(size))
        return Moment(to_pixel, looks, seen, locate(looks, seen, *(axis[:, None] for axis in bent)), lens)

    def frame(self, number: int, moment: Moment, *, last: int = 1) -> Tensor:
        """Return frame `number` of every scene, (B, 3, H, W) uint8, given its moment; frame `last` is at time 1."""
        pictures = render(moment, self.atlas)
        blurred = np.flatnonzero(self.effects.shutter)
        if len(blurred):
            rows = to_device(blurred, self.device)
            samples = self.settings.effects.blur_samples
            for part in np.linspace(-0.5, 0.5, samples):
                if part:
                    other = self.moment(number / last + part * self.effects.shutter, blurred)
                    pictures[:, rows] += render(other, self.atlas)
            pictures[:, rows] /= samples
        times = np.full((len(self.effects.shutter), 1), number / last)
        return expose(pictures, self.effects, number, self.motion.passed(times)[:, 0])

    def clip(self, frames: int, *, last: int = 1) -> tuple[list[Moment], Tensor]:
        """Return the moments of frames 0, 1, ..., and the frames, (B, T, 3, H, W) uint8; frame `last` is at time 1."""
        moments = [self.moment(number / last) for number in range(frames)]
        made = [self.frame(number, moment, last=last) for number, moment in enumerate(moments)]
        return moments, torch.stack(made, dim=1)


def _chunks(settings: WorldSettings, seeds: Sequence[int], device: torch.device | str) -> Iterator[Worlds]:
    """Yield scenes in the portions that a device renders at once."""
    if not len(seeds):
        raise ValueError("at least one seed is required")
    device = torch.device(device)
    portion = max(1, (CPU_PORTION if device.type == "cpu" else PORTION) // math.prod(settings.size))
    for start in range(0, len(seeds), portion):
        yield Worlds(settings, seeds[start : start + portion], device)


@dataclass(frozen=True)
class WorldPairs:
    """Frame pairs of B scenes with ground truth.

    Attributes:
        first: (B, 3, H, W) uint8 RGB.
        second: (B, 3, H, W) uint8 RGB.
        flow: (B, 2, H, W) float32 pixels from the first frame to the second, x right and y down.
        backward_flow: (B, 2, H, W) from the second frame to the first.
        occluded: (B, H, W) bool, first-frame pixels that are hidden in the second frame or out of it.
        backward_occluded: (B, H, W) bool, the same of the second frame.
        labels: (B, H, W) uint8 class of the first frame's pixels, by `CLASSES`.
        second_labels: (B, H, W) uint8 class of the second frame's pixels.
    """

    first: Tensor
    second: Tensor
    flow: Tensor
    backward_flow: Tensor
    occluded: Tensor
    backward_occluded: Tensor
    labels: Tensor
    second_labels: Tensor

    @classmethod
    def of(cls, scenes: Worlds) -> Self:
        """Render frames 0 and 1 of drawn scenes."""
        (first, second), frames = scenes.clip(2)
        (flow, occluded), (back, back_occluded) = correspondence(first, second), correspondence(second, first)
        x, y = frames.unbind(1)
        return cls(x, y, flow, back, occluded, back_occluded, first.labels(), second.labels())

    def rows(self, index: Tensor) -> Self:
        return type(self)(*(getattr(self, item.name)[index] for item in fields(self)))


def concatenated(parts: Sequence[Any]) -> Any:
    """Concatenate batches: tensors, or equal tuples, dictionaries and dataclasses of these."""
    first = parts[0]
    if isinstance(first, Tensor):
        return torch.cat(tuple(parts))
    if isinstance(first, tuple):
        return tuple(map(concatenated, zip(*parts, strict=True)))
    if isinstance(first, dict):
        return {key: concatenated([part[key] for part in parts]) for key in first}
    return type(first)(*(concatenated([getattr(part, item.name) for part in parts]) for item in fields(first)))


def render_pairs(settings: WorldSettings, seeds: Sequence[int], *, device: torch.device | str = "cpu") -> WorldPairs:
    """Render frame pairs with exact flow, occlusion and segmentation.

    Each pair is a pure function of settings and seed, whatever else is in the batch.

    Args:
        seeds: One per pair, from 0 to 2^63 - 1; from 2^62 on they are held out (`held_out_seeds`).

    Raises:
        ValueError: No seeds, or one out of range.
    """
    return concatenated([WorldPairs.of(scenes) for scenes in _chunks(settings, seeds, device)])


@dataclass(frozen=True)
class WorldMoments:
    """T frames of each of B scenes, evenly from the first frame of `render_pairs` to its second.

    Attributes:
        frames: (B, T, 3, H, W) uint8 RGB.
        flow: By (frame, other frame), (B, 2, H, W) float32 pixels, and (B, H, W) bool, whether the point is visible
            there.
    """

    frames: Tensor
    flow: dict[tuple[int, int], tuple[Tensor, Tensor]]

    @classmethod
    def of(cls, scenes: Worlds, frames: int, flow: Sequence[tuple[int, int]]) -> Self:
        """Render drawn scenes."""
        moments, pictures = scenes.clip(frames, last=max(1, frames - 1))
        found = {(i, j): correspondence(moments[i], moments[j]) for i, j in flow}
        return cls(pictures, {pair: (moved, ~hidden) for pair, (moved, hidden) in found.items()})


def render_moments(
    settings: WorldSettings,
    seeds: Sequence[int],
    frames: int = 2,
    *,
    flow: Sequence[tuple[int, int]] = (),
    device: torch.device | str = "cpu",
) -> WorldMoments:
    """Render some frames of scenes, and the exact flow for each (frame, other frame) of `flow`; see `render_pairs`."""
    return concatenated([WorldMoments.of(scenes, frames, flow) for scenes in _chunks(settings, seeds, device)])


def render_alike(
    settings: WorldSettings,
    seeds: Sequence[int],
    looks: Sequence[int],
    frames: int = 2,
    *,
    flow: Sequence[tuple[int, int]] = (),
    device: torch.device | str = "cpu",
) -> tuple[WorldMoments, Tensor]:
    """Render scenes as `render_moments` does, and for each one another that looks different and moves alike.

    `looks` are the seeds of the scenes that the others look like, one for each of `seeds`; all must have the same
    layers. Returns the scenes, and the frames of the others, (B, T, 3, H, W) uint8.
    """
    found, others = [], []
    for scenes, own in zip(_chunks(settings, seeds, device), _chunks(settings, looks, device), strict=True):
        found.append(WorldMoments.of(scenes, frames, flow))
        others.append(WorldMoments.of(own.moving_as(scenes), frames, ()).frames)
    return concatenated(found), torch.cat(others)


@dataclass(frozen=True)
class WorldClip:
    """T consecutive frames of one scene; flow and occlusion are between frames 0 .. T - 2 and the next one each.

    Attributes:
        frames: (T, 3, H, W) uint8 RGB.
        flow: (T - 1, 2, H, W) float32 pixels from each frame to the next.
        backward_flow: (T - 1, 2, H, W) from the next frame back to each.
        occluded: (T - 1, H, W) bool.
        backward_occluded: (T - 1, H, W) bool.
        labels: (T, H, W) uint8.
    """

    frames: Tensor
    flow: Tensor
    backward_flow: Tensor
    occluded: Tensor
    backward_occluded: Tensor
    labels: Tensor


def render_frames(
    settings: WorldSettings, seeds: Sequence[int], *, device: torch.device | str = "cpu"
) -> tuple[Tensor, Tensor]:
    """Render the frames of `render_pairs` alone: first and second, (B, 3, H, W) uint8 each."""
    first, second = render_moments(settings, seeds, device=device).frames.unbind(1)
    return first, second


def render_clip(settings: WorldSettings, seed: int, frames: int, *, device: torch.device | str = "cpu") -> WorldClip:
    """Render several consecutive frames of one scene, at least 2; the first two are those of `render_pairs`."""
    if frames < 2:
        raise ValueError(f"a clip needs at least 2 frames, got {frames}")
    moments, pictures = Worlds(settings, [seed], torch.device(device)).clip(frames)
    flow, occluded = zip(*(correspondence(here, there) for here, there in pairwise(moments)), strict=True)
    back, back_occluded = zip(*(correspondence(there, here) for here, there in pairwise(moments)), strict=True)
    labels = [moment.labels() for moment in moments]
    return WorldClip(pictures[0], *map(torch.cat, (flow, back, occluded, back_occluded, labels)))


@dataclass(frozen=True)
class WorldTracks:
    """T frames of one scene and N points tracked through them.

    Attributes:
        frames: (T, 3, H, W) uint8 RGB.
        points: (N, T, 2) float64 in pixels, x then y, the centre of the top left one being (0, 0); known where a point
            is hidden or outside of the frame, too.
        occluded: (N, T) bool, whether it is.
    """

    frames: Tensor
    points: np.ndarray
    occluded: np.ndarray


def render_tracks(
    settings: WorldSettings,
    seed: int,
    frames: int,
    *,
    points: int = 24,
    rate: int = 1,
    device: torch.device | str = "cpu",
) -> WorldTracks:
    """Render a clip of a scene and follow points through it.

    Points are chosen at random in four frames of the clip, by turns anywhere and on an object that is visible there.
    `rate` frames pass from the first frame of `render_pairs` to its second, which is `settings.seconds`; with 1 the
    frames are those of `render_clip`.
    """
    if frames < 2 or points < 1 or rate < 1:
        raise ValueError(
            f"a clip with tracks needs at least 2 frames, 1 point and a rate of 1, got {frames}, {points} and {rate}"
        )
    moments, pictures = Worlds(settings, [seed], torch.device(device)).clip(frames, last=rate)
    where, occluded = np.empty((points, frames, 2)), np.empty((points, frames), dtype=bool)
    draws = Draws([seed], 2 * points, block=3).unit(points, 2)[0]
    starts = (draws[:, 0] * CHOSEN_IN).astype(int) * frames // CHOSEN_IN
    for start in np.unique(starts):
        rows = np.flatnonzero(starts == start)
        layer, x, y = _choose_points(moments[start], rows, draws[rows, 1])
        for number, target in enumerate(moments):
            (right, down), hidden = follow(moments[start], target, layer, x, y)
            where[rows, number] = torch.stack([right, down], dim=-1)[0, 0].cpu().numpy()
            occluded[rows, number] = hidden[0, 0].cpu().numpy()
    return WorldTracks(pictures[0], where, occluded)


def _choose_points(moment: Moment, numbers: np.ndarray, shares: np.ndarray) -> tuple[Tensor, Tensor, Tensor]:
    """Return layers, x and y, each (1, 1, P), of pixels chosen by a share of 0 to 1; odd numbers lie on objects."""
    seen = moment.visible[0].flatten()
    anywhere = torch.arange(len(seen), device=seen.device)
    objects = (seen >= moment.looks.planes).nonzero()[:, 0]
    among = [objects if number % 2 and len(objects) else anywhere for number in numbers]
    pixels = torch.stack([some[int(share * len(some))] for some, share in zip(among, shares, strict=True)])
    width = moment.visible.shape[2]
    x, y = (axis.float()[None, None] for axis in (pixels % width, pixels // width))
    return seen[pixels][None, None], x, y


class CameraMotion(NamedTuple):
    """How a camera moves from the first frame of a clip to its last: degrees, and log growth of the focal length."""

    yaw: float = 0.0
    pitch: float = 0.0
    roll: float = 0.0
    zoom: float = 0.0


KNOWN_MOTIONS: Mapping[str, CameraMotion] = MappingProxyType(
    {
        "pan left": CameraMotion(yaw=-12),
        "pan right": CameraMotion(yaw=12),
        "tilt up": CameraMotion(pitch=12),
        "tilt down": CameraMotion(pitch=-12),
        "up and left": CameraMotion(yaw=-9, pitch=9),
        "down and right": CameraMotion(yaw=9, pitch=-9),
        "zoom in": CameraMotion(zoom=0.4),
        "zoom out": CameraMotion(zoom=-0.4),
        "roll clockwise": CameraMotion(roll=30),
        "roll counter-clockwise": CameraMotion(roll=-30),
    }
)
"""Camera motions whose flow does not depend on depth, by name."""


def render_known_motion(settings: WorldSettings, seed: int, motion: CameraMotion, frames: int) -> np.ndarray:
    """Render a clip, (frames, H, W, 3) uint8 RGB, of a scene in which nothing but the camera moves, at an even pace.

    Equal seeds look alike, whatever the motion.
    """
    if frames < 2:
        raise ValueError(f"a motion needs at least 2 frames, got {frames}")
    scenes = Worlds(settings, [seed], torch.device("cpu"))
    still = {name: np.zeros_like(getattr(scenes.motion, name)) for name in ("camera_shift", "shift", "spin", "growth")}
    scenes.motion = replace(
        scenes.motion,
        **still,
        sway=np.array([STEADY]),
        strength=np.ones(1),
        camera_turn=np.radians([[motion.pitch, motion.yaw, motion.roll]]),
        camera_zoom=np.array([motion.zoom]),
    )
    _, pictures = scenes.clip(frames, last=frames - 1)
    return pictures[0].permute(0, 2, 3, 1).contiguous().numpy()


def world_sheet(settings: WorldSettings, seeds: Sequence[int], *, columns: int = 2, zoom: int = 1) -> Image.Image:
    """Draw a contact sheet of scenes, `columns` side by side, each pixel of a frame `zoom` pixels wide.

    Returns:
        Per scene its first and second frame, flow (hue for direction, saturation for length, relative to the longest),
        occlusion (white where hidden in the second frame or out of it), and classes in the colours of `PALETTE`.
    """
    pairs = render_pairs(settings, seeds)
    classes = torch.tensor(PALETTE, dtype=torch.uint8)[pairs.labels.long()].permute(0, 3, 1, 2)
    hidden = (pairs.occluded[:, None] * 255).to(torch.uint8).expand_as(classes)
    flow = torch.stack([flow_to_image(one) for one in pairs.flow])
    rows = torch.cat([pairs.first, pairs.second, flow, hidden, classes], dim=3)  # (B, 3, H, 5 W)
    rows = F.pad(rows, (0, GAP, 0, GAP), value=255)
    blank = rows.new_full((-len(rows) % columns, *rows.shape[1:]), 255)
    sheet = torch.cat([rows, blank]).unflatten(0, (-1, columns)).permute(0, 3, 1, 4, 2).flatten(2, 3).flatten(0, 1)
    picture = Image.fromarray(sheet.numpy())
    return picture.resize((picture.width * zoom, picture.height * zoom), Image.Resampling.NEAREST)
