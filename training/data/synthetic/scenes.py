"""Render synthetic scenes from seeds as pairs, clips and point tracks, with exact flow, occlusion and classes."""

import copy
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, fields
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.training.data.synthetic.drawing import Draws, draw_appearance, draw_placement
from midway_hub.training.data.synthetic.rendering import (
    Moment,
    apply_effects,
    correspondence,
    draw_effects,
    draw_lens,
    intersect_layers,
    make_camera,
    pixel_grid,
    render,
    track_points,
)
from midway_hub.training.data.synthetic.settings import WorldSettings
from midway_hub.training.data.synthetic.surfaces import atlas

MAIN_STREAM_LENGTH = 1536  # random numbers per scene, more than the largest scene needs
EXTRA_STREAM_LENGTH = 256  # likewise, for each stream of features that were added later
GPU_CHUNK_PIXELS = 1 << 20  # pixels rendered at once; each takes a few hundred bytes per layer
CPU_CHUNK_PIXELS = 2**14  # larger chunks would not fit in the CPU's cache
QUERY_FRAMES = 4  # tracked points are sampled in this many evenly spaced frames, starting with the first


class Worlds:
    """A batch of B sampled scenes on a device, which can be rendered at any time.

    Time is measured in frames: the two frames of a pair are at times 0 and 1.
    """

    def __init__(self, settings: WorldSettings, seeds: Sequence[int], device: torch.device) -> None:
        self.settings = settings
        self.device = device
        draws = Draws(seeds, MAIN_STREAM_LENGTH)
        later = Draws(seeds, EXTRA_STREAM_LENGTH, block=1)

        # Geometry, without the layers that no scene of the batch has
        placement = draw_placement(settings, draws, later)
        used_layers = np.logical_or.reduce(placement.present, axis=0)
        self.motion = placement.motion.select_layers(used_layers)

        # Appearance and camera effects
        surface = Draws(seeds, EXTRA_STREAM_LENGTH, block=4)
        self.appearance = (
            draw_appearance(settings, draws, later, surface, placement).select_layers(used_layers).to(device)
        )
        self.effects = draw_effects(settings.effects, draws, later)
        self.atlas = atlas(settings.textures, device)

        # Non-rigid distortion, and the map from centred coordinates in frame sides to pixels
        height, width = settings.size
        side = min(settings.size)
        self.lens = draw_lens(settings.motion, later, side, device) if settings.motion.warp else None
        self._viewport = np.array([[side, 0, (width - 1) / 2], [0, side, (height - 1) / 2], [0, 0, 1.0]])

    def with_motion_of(self, others: Worlds) -> Worlds:
        """Combine the appearance of these scenes with the layout and motion of `others`, which have the same settings.

        Raises:
            ValueError: The scenes have different layers, for example because the number of objects is random.
        """
        if not torch.equal(self.appearance.present, others.appearance.present):
            raise ValueError(
                "scenes that share their motion must have the same layers; use fixed values for objects, ground and "
                "wall"
            )
        combined = copy.copy(self)
        combined.motion = others.motion
        combined.lens = others.lens
        return combined

    def moment(self, time: float | np.ndarray, rows: np.ndarray | slice = slice(None)) -> Moment:
        """Compute the state of the scenes that `rows` selects at `time`, a scalar or (B,)."""
        times = np.broadcast_to(time, self.motion.focal.shape)[:, None]
        to_pixel = np.ascontiguousarray((self._viewport @ self.motion.homographies(times)[:, 0])[rows])
        index = rows if isinstance(rows, slice) else to_device(rows, self.device)
        appearance = self.appearance if isinstance(index, slice) else self.appearance.select_scenes(index)
        camera = make_camera(to_pixel, self.device)
        x, y = pixel_grid(self.settings.size, self.device)
        if self.lens is None:
            points = intersect_layers(appearance, camera, x, y)
            return Moment(to_pixel=to_pixel, looks=appearance, seen=camera, places=points)

        # The distortion stops growing at time 1: a stronger one would show some points twice
        progress = to_device(self.motion.progress(times)[:, 0].clip(-1, 1), self.device, torch.float32)
        lens = self.lens.at(progress, index)
        shape = (len(to_pixel), *self.settings.size)
        x, y = lens.undistort(x[:, 0].expand(shape), y[:, 0].expand(shape))
        points = intersect_layers(appearance, camera, x[:, None], y[:, None])
        return Moment(to_pixel=to_pixel, looks=appearance, seen=camera, places=points, lens=lens)

    def frame(self, number: int, moment: Moment, *, last: int = 1) -> Tensor:
        """Render one frame of every scene, with camera effects.

        Args:
            number: Index of the frame.
            moment: The scenes' state at time `number / last`.
            last: Index of the frame at time 1.

        Returns:
            (B, 3, H, W) uint8.
        """
        images = render(moment, self.atlas)

        # Motion blur: average sub-frames over the exposure time; the central one is already rendered
        blurred = np.flatnonzero(self.effects.shutter)
        if len(blurred):
            rows = to_device(blurred, self.device)
            samples = self.settings.effects.blur_samples
            for offset in np.linspace(-0.5, 0.5, samples):
                if offset:
                    subframe = self.moment(number / last + offset * self.effects.shutter, blurred)
                    images[:, rows] += render(subframe, self.atlas)
            images[:, rows] /= samples

        times = np.full((len(self.effects.shutter), 1), number / last)
        return apply_effects(images, self.effects, number, self.motion.progress(times)[:, 0])

    def clip(self, frames: int, *, last: int = 1) -> tuple[list[Moment], Tensor]:
        """Render the first T = `frames` frames of every scene; frame `last` is at time 1.

        Returns:
            The state at each frame, and the frames (B, T, 3, H, W) uint8.
        """
        moments = [self.moment(number / last) for number in range(frames)]
        images = [self.frame(number, moment, last=last) for number, moment in enumerate(moments)]
        return moments, torch.stack(images, dim=1)


def _chunks(settings: WorldSettings, seeds: Sequence[int], device: torch.device | str) -> Iterator[Worlds]:
    """Yield the scenes in batches of the size that the device renders at once."""
    if not len(seeds):
        raise ValueError("at least one seed is required")
    device = torch.device(device)
    chunk_size = max(1, (CPU_CHUNK_PIXELS if device.type == "cpu" else GPU_CHUNK_PIXELS) // math.prod(settings.size))
    for start in range(0, len(seeds), chunk_size):
        yield Worlds(settings, seeds[start : start + chunk_size], device)


@dataclass(frozen=True)
class WorldPairs:
    """Frame pairs of B scenes with ground truth.

    Attributes:
        first: (B, 3, H, W) uint8 RGB.
        second: (B, 3, H, W) uint8 RGB.
        flow: (B, 2, H, W) float32 in pixels, from the first frame to the second, x to the right and y down.
        backward_flow: (B, 2, H, W), from the second frame to the first.
        occluded: (B, H, W) bool, pixels of the first frame that are occluded or out of frame in the second.
        backward_occluded: (B, H, W) bool, likewise for pixels of the second frame.
        labels: (B, H, W) uint8, classes of the first frame's pixels, as indices into `CLASSES`.
        second_labels: (B, H, W) uint8, classes of the second frame's pixels.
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
        """Render frames 0 and 1 of `scenes` with their ground truth."""
        (source, target), frames = scenes.clip(2)
        flow, occluded = correspondence(source, target)
        backward_flow, backward_occluded = correspondence(target, source)
        first, second = frames.unbind(1)
        return cls(
            first=first,
            second=second,
            flow=flow,
            backward_flow=backward_flow,
            occluded=occluded,
            backward_occluded=backward_occluded,
            labels=source.labels(),
            second_labels=target.labels(),
        )

    def rows(self, index: Tensor) -> Self:
        """Index the batch dimension."""
        return type(self)(*(getattr(self, field.name)[index] for field in fields(self)))


def concatenate_batches(parts: Sequence[Any]) -> Any:
    """Concatenate tensors along the batch dimension, recursing into tuples, dicts and dataclasses."""
    first = parts[0]
    if isinstance(first, Tensor):
        return torch.cat(tuple(parts))
    if isinstance(first, tuple):
        return tuple(map(concatenate_batches, zip(*parts, strict=True)))
    if isinstance(first, dict):
        return {key: concatenate_batches([part[key] for part in parts]) for key in first}
    return type(first)(*(concatenate_batches([getattr(part, field.name) for part in parts]) for field in fields(first)))


def render_pairs(settings: WorldSettings, seeds: Sequence[int], *, device: torch.device | str = "cpu") -> WorldPairs:
    """Render frame pairs with exact flow, occlusion and segmentation.

    Each pair depends only on the settings and its seed, not on the rest of the batch.

    Args:
        seeds: One per pair, from 0 to 2^63 - 1. Seeds from 2^62 on are held out (see `held_out_seeds`).

    Raises:
        ValueError: `seeds` is empty, or a seed is out of range.
    """
    return concatenate_batches([WorldPairs.of(scenes) for scenes in _chunks(settings, seeds, device)])


@dataclass(frozen=True)
class WorldMoments:
    """T frames of each of B scenes, evenly spaced from the first frame of `render_pairs` to its second.

    Attributes:
        frames: (B, T, 3, H, W) uint8 RGB.
        flow: Maps (source index, target index) to the flow, (B, 2, H, W) float32 in pixels, and a mask (B, H, W) of the
            source pixels that are visible in the target.
    """

    frames: Tensor
    flow: dict[tuple[int, int], tuple[Tensor, Tensor]]

    @classmethod
    def of(cls, scenes: Worlds, frames: int, flow: Sequence[tuple[int, int]]) -> Self:
        """Render `scenes`; the other arguments are those of `render_moments`."""
        moments, images = scenes.clip(frames, last=max(1, frames - 1))
        correspondences = {(i, j): correspondence(moments[i], moments[j]) for i, j in flow}
        return cls(
            frames=images, flow={pair: (vectors, ~occluded) for pair, (vectors, occluded) in correspondences.items()}
        )


def render_moments(
    settings: WorldSettings,
    seeds: Sequence[int],
    frames: int = 2,
    *,
    flow: Sequence[tuple[int, int]] = (),
    device: torch.device | str = "cpu",
) -> WorldMoments:
    """Render evenly spaced frames from the first frame of `render_pairs` to its second.

    Args:
        seeds: One per scene, as in `render_pairs`.
        frames: Number of frames per scene.
        flow: The (source index, target index) pairs for which the exact flow is computed.
    """
    return concatenate_batches([WorldMoments.of(scenes, frames, flow) for scenes in _chunks(settings, seeds, device)])


def render_alike(
    settings: WorldSettings,
    seeds: Sequence[int],
    looks: Sequence[int],
    frames: int = 2,
    *,
    flow: Sequence[tuple[int, int]] = (),
    device: torch.device | str = "cpu",
) -> tuple[WorldMoments, Tensor]:
    """Render scenes as `render_moments` does, and a variant of each with the same motion but another appearance.

    Args:
        looks: For each of `seeds`, the seed of the scene whose appearance the variant takes.

    Returns:
        The scenes, and the frames of their variants, (B, T, 3, H, W) uint8.

    Raises:
        ValueError: A scene and its variant have different layers.
    """
    originals = []
    variants = []
    for scenes, donors in zip(_chunks(settings, seeds, device), _chunks(settings, looks, device), strict=True):
        originals.append(WorldMoments.of(scenes, frames, flow))
        variants.append(WorldMoments.of(donors.with_motion_of(scenes), frames, ()).frames)
    return concatenate_batches(originals), torch.cat(variants)


@dataclass(frozen=True)
class WorldTracks:
    """T frames of one scene and N points tracked through them.

    Attributes:
        frames: (T, 3, H, W) uint8 RGB.
        points: (N, T, 2) float64 in pixels, x then y, with (0, 0) at the centre of the top left pixel. Also valid where
            a point is occluded or out of frame.
        occluded: (N, T) bool, whether a point is occluded or out of frame.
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
    """Render a clip of one scene and track points through it.

    The points are sampled in four frames of the clip, alternately anywhere and on a visible object.

    Args:
        rate: Frames per `settings.seconds`, the time between the two frames of `render_pairs`. With 1, the first two
            frames are those of `render_pairs`.

    Raises:
        ValueError: `frames` is less than 2, or `points` or `rate` less than 1.
    """
    if frames < 2 or points < 1 or rate < 1:
        raise ValueError(
            f"a clip with tracks needs at least 2 frames, 1 point and a rate of 1, got {frames}, {points} and {rate}"
        )
    moments, images = Worlds(settings, [seed], torch.device(device)).clip(frames, last=rate)
    positions = np.empty((points, frames, 2))
    occluded = np.empty((points, frames), dtype=bool)

    # Two random numbers per point select its query frame and its pixel
    draws = Draws([seed], 2 * points, block=3).random(points, 2)[0]
    query_frames = (draws[:, 0] * QUERY_FRAMES).astype(int) * frames // QUERY_FRAMES

    # Map the points of each query frame into all frames
    for query_frame in np.unique(query_frames):
        rows = np.flatnonzero(query_frames == query_frame)
        layer, x, y = _choose_points(moments[query_frame], rows, draws[rows, 1])
        for number, target in enumerate(moments):
            (target_x, target_y), target_occluded = track_points(moments[query_frame], target, layer, x, y)
            positions[rows, number] = torch.stack([target_x, target_y], dim=-1)[0, 0].cpu().numpy()
            occluded[rows, number] = target_occluded[0, 0].cpu().numpy()
    return WorldTracks(frames=images[0], points=positions, occluded=occluded)


def _choose_points(moment: Moment, point_ids: np.ndarray, fractions: np.ndarray) -> tuple[Tensor, Tensor, Tensor]:
    """Choose a pixel for each of P points; points with odd ids lie on objects, if any are visible.

    Args:
        fractions: (P,) in [0, 1), the position of each point in its list of candidate pixels.

    Returns:
        The layer, x and y of the pixels, each (1, 1, P).
    """
    layers = moment.visible[0].flatten()
    all_pixels = torch.arange(len(layers), device=layers.device)
    object_pixels = (layers >= moment.looks.planes).nonzero()[:, 0]
    pools = [object_pixels if point_id % 2 and len(object_pixels) else all_pixels for point_id in point_ids]
    pixels = torch.stack([pool[int(fraction * len(pool))] for pool, fraction in zip(pools, fractions, strict=True)])

    width = moment.visible.shape[2]
    x, y = (axis.float()[None, None] for axis in (pixels % width, pixels // width))
    return layers[pixels][None, None], x, y
