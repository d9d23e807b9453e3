"""Clips of moving collages with exact point tracks.

A clip is a stack of textured layers. Each layer maps the pixels of a frame to coordinates of its texture, and a track
is a point of a texture that is mapped back into every frame.
"""

import math
from dataclasses import dataclass, replace

import numpy as np
from PIL import Image
from scipy import ndimage

from midway_hub.training.data.collages.fields import (
    channels_first,
    compressed,
    log_uniform,
    motion_blur,
    per_channel,
    pixel_centres,
    rotation,
    sample,
    smooth_noise,
    transform,
)
from midway_hub.training.data.collages.materials import Materials, draw_structure

SPEED = (1.0, 16.0)  # range of a clip's typical displacement in pixels per frame
STILL_CAMERA = 0.2  # probability
FOLLOWING_CAMERA = 0.5  # probability that a moving camera follows the first subject
UNCHANGING = 0.15  # probability that surfaces keep their appearance
FAINT = 0.15  # probability that a layer has little contrast
TURNING = 0.6  # probability that a subject turns about an axis in the image plane, and so hides a part of itself
OCCLUDERS = 0.4  # probability of branches or a fence in front of everything
ON_SUBJECTS = 0.65  # share of the points
ON_CORNERS = 0.75  # share of the points; people mostly track what they can tell from its surroundings
FLAT = 1e-3  # the curvature of a layer that does not turn
INVERSION_STEPS = 12  # fixed-point iterations that undo a deformation


@dataclass(frozen=True)
class TrackedClip:
    """Frames with the tracks of points that are visible in the first one.

    Attributes:
        frames: (T, 3, H, W) uint8.
        tracks: (T, P, 2) float32, x and y in pixels, 0 at the centre of the first pixel; also where they are hidden.
        visible: (T, P) bool.
    """

    frames: np.ndarray
    tracks: np.ndarray
    visible: np.ndarray


@dataclass(frozen=True)
class Waves:
    """A smooth displacement that changes over time: a sum of K travelling waves."""

    amplitudes: np.ndarray  # (K, 2)
    frequencies: np.ndarray  # (K, 2) radians per unit of the coordinates
    phases: np.ndarray  # (T, K)

    def __call__(self, points: np.ndarray, time: int) -> np.ndarray:
        """Return the displacement (2, H, W) of points (2, H, W)."""
        waves = np.sin(transform(self.frequencies, points) + per_channel(self.phases[time]))
        return np.tensordot(self.amplitudes.T.astype(np.float32), waves, 1)


@dataclass(frozen=True)
class Layer:
    """A textured surface in T frames. Its outline spans the coordinates from -1 to 1, and its colours slide in it."""

    colours: np.ndarray  # (3, h, w)
    outline: np.ndarray | None  # (1, h, w) opacity; None: it fills the frame
    centres: np.ndarray  # (T, 2) in pixels from the frame's centre
    axes: np.ndarray  # (T, 2, 2) from its coordinates to pixels
    deformation: Waves
    curvature: float  # of the cylinder that its colours lie on; at 1, its sides are seen edge-on
    turns: np.ndarray  # (T,) how far its colours have moved around that cylinder
    change: float  # how much its appearance changes over time; 1 is much

    def locate(self, points: np.ndarray, time: int) -> tuple[np.ndarray, np.ndarray]:
        """Map points (2, H, W) of a frame to their coordinates in the outline and in the colours."""
        rigid = transform(np.linalg.inv(self.axes[time]), points - per_channel(self.centres[time]))
        outline = rigid + self.deformation(rigid, time)
        colours = outline.copy()
        colours[0] = np.arcsin((self.curvature * outline[0]).clip(-1, 1)) / self.curvature + self.turns[time]
        return outline, colours

    def project(self, colours: np.ndarray, time: int) -> tuple[np.ndarray, np.ndarray]:
        """Map coordinates of the colours (2, H, W) into a frame; also return which of them face the camera (H, W)."""
        angles = (colours[0] - self.turns[time]) * self.curvature
        outline = np.stack([np.sin(angles) / self.curvature, colours[1]]).astype(np.float32)
        rigid = outline
        for _ in range(INVERSION_STEPS):
            rigid = outline - self.deformation(rigid, time)
        return transform(self.axes[time], rigid) + per_channel(self.centres[time]), np.abs(angles) < math.pi / 2


def draw_clip(
    materials: Materials, generator: np.random.Generator, *, size: tuple[int, int], frames: int, points: int
) -> TrackedClip:
    """Draw and render a clip of a height and width, with a number of frames and of tracked points."""
    layers = _LayerSampler(materials, generator, size, frames).layers()
    images, indices = _render(layers, size, generator)
    tracks, visible = _follow(layers, indices, _draw_queries(images[0], indices[0], points, generator))
    return TrackedClip(_record(images, generator), tracks, visible)


class _LayerSampler:
    """Draws the layers of one clip, which share a camera and a typical speed."""

    def __init__(
        self, materials: Materials, generator: np.random.Generator, size: tuple[int, int], frames: int
    ) -> None:
        self.materials = materials
        self.generator = generator
        self.frames = frames
        self.extent = np.array(size[::-1])
        self.speed = log_uniform(*SPEED, generator)
        self.change = 0.0 if self.chance(UNCHANGING) else generator.uniform(0.3, 1.5)

    def chance(self, probability: float) -> bool:
        return self.generator.random() < probability

    def layers(self) -> list[Layer]:
        """Return the layers from back to front."""
        generator = self.generator
        is_still = self.chance(STILL_CAMERA)
        camera_speed = 0.0 if is_still else self.speed * generator.uniform(0.1, 1)
        shake = generator.normal(0, camera_speed * generator.uniform(0, 0.25), (self.frames, 2))
        camera = self.path(2) * camera_speed * (0.8, 0.3) + shake
        paths = [self.path(2) * self.speed * generator.uniform(0.1, 1, 2) * (1, 0.5) for _ in range(5)]
        if not is_still and self.chance(FOLLOWING_CAMERA):
            camera = 0.3 * camera - paths[0]

        subjects = [self.subject(path + camera + shake) for path in paths[: generator.integers(1, 6)]]
        layers = [self.background(camera, camera_speed)]
        for index in generator.permutation(len(subjects)):
            layers += subjects[index]
        if self.chance(OCCLUDERS):
            layers.append(self.occluder(camera * generator.uniform(1.3, 2.5) + self.path(2) * generator.uniform(0, 2)))
        return layers

    def path(self, channels: int) -> np.ndarray:
        """Draw a smooth path (T, C) that starts at 0 and advances by about 1 per frame."""
        generator = self.generator
        times = np.arange(self.frames)[:, None]
        rates = np.exp(generator.uniform(math.log(0.05), math.log(0.6), channels))
        sway = np.sin(rates * times + generator.uniform(0, 2 * math.pi, channels)) / rates
        return 0.7 * times * generator.normal(0, 1, channels) + (sway - sway[0]) * generator.normal(0, 0.8, channels)

    def poses(self, rate: float) -> np.ndarray:
        """Draw turns, scales, stretches and shears (T, 2, 2) that change by about `rate` per frame."""
        angles, scales, stretches, shears = (self.path(4) * rate * (1, 0.7, 0.4, 0.4)).T
        sides = np.exp(0.7 * np.tanh(np.stack([scales + stretches, scales - stretches], 1) / 0.7))
        slants = [np.array([[1, 0.6 * np.tanh(shear)], [0, 1]]) for shear in shears]
        return np.stack([rotation(a) @ np.diag(s) @ slant for a, s, slant in zip(angles, sides, slants, strict=True)])

    def waves(self, strain: float, frequency: float) -> Waves:
        """Draw a deformation whose gradient stays below `strain`, so that it can be inverted."""
        generator = self.generator
        frequencies = generator.normal(0, frequency, (3, 2))
        directions = np.stack([rotation(angle)[0] for angle in generator.uniform(0, 2 * math.pi, 3)])
        amplitudes = directions * strain / 3 / np.linalg.norm(frequencies, axis=1, keepdims=True).clip(frequency)
        phases = generator.uniform(0, 2 * math.pi, 3) + self.path(3) * generator.uniform(0.05, 0.4)
        return Waves(amplitudes, frequencies, phases)

    def recoloured(self, image: np.ndarray) -> np.ndarray:
        """Return an image (h, w, 3) uint8 as a texture (3, h, w) with another contrast and brightness."""
        texture = channels_first(image)
        mean = texture.mean((1, 2), keepdims=True)
        contrast = log_uniform(*((0.15, 0.5) if self.chance(FAINT) else (0.6, 1.2)), self.generator)
        return (texture - mean) * contrast + mean + np.float32(self.generator.normal(0, 15))

    def background(self, camera: np.ndarray, speed: float) -> Layer:
        generator = self.generator
        width = round(self.extent[0] * log_uniform(1.3, 2.5, generator))
        photograph = self.materials.photograph(generator)
        photograph = _resized(photograph, width, round(width * photograph.shape[0] / photograph.shape[1]))
        half_sides = np.array(photograph.shape[1::-1]) / 2
        return Layer(
            colours=self.recoloured(photograph),
            outline=None,
            centres=camera - camera.mean(0),
            axes=self.poses(speed * generator.uniform(0, 0.004)) @ np.diag(half_sides * (generator.choice([-1, 1]), 1)),
            deformation=self.waves(min(0.3, 0.04 * speed) * generator.random(), 3),
            curvature=FLAT,
            turns=np.zeros(self.frames),
            change=self.change * generator.uniform(0, 0.4) * (speed > 0),
        )

    def subject(self, path: np.ndarray) -> list[Layer]:
        """Draw a body and its limbs, from back to front."""
        generator = self.generator
        cutout = self.materials.cutout(generator)
        radius = log_uniform(0.13, 0.5, generator) * self.extent.min()
        half_sides = np.maximum(4, radius * np.array(cutout.shape[1::-1]) / max(cutout.shape[:2]))
        activity = self.speed**0.5 * generator.uniform(0, 1)
        is_turning = self.chance(TURNING)

        colours, outline = self.textures(cutout, half_sides)
        in_view = generator.integers(self.frames // 2)  # the frame in which it is placed
        poses = self.poses(0.025 * activity) @ rotation(generator.normal(0, 0.3))
        body = Layer(
            colours=colours,
            outline=outline,
            centres=path - path[in_view] + generator.uniform(-0.3, 0.3, 2) * self.extent,
            axes=poses @ np.diag(half_sides),
            deformation=self.waves(min(0.7, 0.4 * activity), log_uniform(1.5, 5, generator)),
            curvature=generator.uniform(0.7, 0.98) if is_turning else FLAT,
            turns=self.path(1)[:, 0] * 0.035 * activity * is_turning,
            change=self.change * generator.uniform(0.3, 1),
        )

        parts = [body]
        for _ in range(generator.integers(5) * self.chance(0.6)):
            parts.insert(0 if self.chance(0.5) else len(parts), self.limb(body, cutout, radius, poses, activity))
        return parts

    def limb(self, body: Layer, cutout: np.ndarray, radius: float, poses: np.ndarray, activity: float) -> Layer:
        """Draw a limb, which swings around a joint on a body."""
        generator = self.generator
        length = radius * generator.uniform(0.3, 0.6)
        half_sides = np.maximum(3, length * np.array([1, log_uniform(0.15, 0.5, generator)]))
        outwards = generator.uniform(0, 2 * math.pi)
        phases = generator.uniform(0, 2 * math.pi) + generator.uniform(0.1, 0.5) * np.arange(self.frames)
        angles = outwards + generator.normal(0, 0.5) + min(0.9, 0.5 * activity) * np.sin(phases)

        axes = poses @ np.stack([rotation(angle) for angle in angles]) @ np.diag(half_sides)
        joints = body.centres + body.axes @ (0.5 * rotation(outwards)[:, 0])
        colours, outline = self.textures(cutout, half_sides)
        return replace(body, colours=colours, outline=outline, centres=joints + 0.8 * axes[..., 0], axes=axes)

    def occluder(self, path: np.ndarray) -> Layer:
        generator = self.generator
        half_sides = self.extent * generator.uniform(0.3, 0.8, 2)
        width, height = (2 * half_sides).astype(int).tolist()
        return Layer(
            colours=self.recoloured(_resized(self.materials.photograph(generator), width, height)),
            outline=draw_structure(height, width, generator)[None].astype(np.float32) / 255,
            centres=path - path[self.frames // 2] + generator.uniform(-0.3, 0.3, 2) * self.extent,
            axes=self.poses(0.003) @ np.diag(half_sides),
            deformation=self.waves(0.05, 3),
            curvature=FLAT,
            turns=np.zeros(self.frames),
            change=0.3 * self.change,
        )

    def textures(self, cutout: np.ndarray, half_sides: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the colours (3, h, w) and the opacity (1, h, w) of a cutout, at about the size that it is shown at."""
        width, height = (2.4 * half_sides).astype(int).tolist()
        opacity = _resized(cutout[..., 3], width, height)[None].astype(np.float32) / 255
        return self.recoloured(_resized(cutout[..., :3], width, height)), opacity


def _resized(image: np.ndarray, width: int, height: int) -> np.ndarray:
    return np.asarray(Image.fromarray(image).resize((width, height), Image.Resampling.BICUBIC))


def _render(
    layers: list[Layer], size: tuple[int, int], generator: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    """Paint the layers; return the images (T, 3, H, W) float32 and the layer that each pixel shows (T, H, W)."""
    frames = len(layers[0].centres)
    images = np.zeros((frames, 3, *size), np.float32)
    indices = np.zeros((frames, *size), np.int16)
    points = pixel_centres(*size)
    shutter = generator.uniform(0, 0.6)

    for index, layer in enumerate(layers):
        appearance = _Appearance(layer, generator)
        velocities = np.gradient(layer.centres, axis=0)
        for time in range(frames):
            box = _bounding_box(layer, time, size)
            if not points[:, *box].size:
                continue
            in_outline, in_colours = layer.locate(points[:, *box], time)
            colours = appearance.colours(in_outline, in_colours, time)
            opacity = np.ones_like(colours[:1]) if layer.outline is None else sample(layer.outline, in_outline, "zeros")
            indices[time, *box][opacity[0] > 0.5] = index

            blurred = motion_blur(np.concatenate([colours * opacity, opacity]), velocities[time] * shutter)
            images[time, :, *box] = images[time, :, *box] * (1 - blurred[3]) + blurred[:3]
    return images, indices


def _bounding_box(layer: Layer, time: int, size: tuple[int, int]) -> tuple[slice, slice]:
    """Return the rows and columns of a frame that a layer can cover."""
    if layer.outline is None:
        return slice(None), slice(None)
    centre = layer.centres[time] + np.array(size[::-1]) / 2
    reach = np.abs(layer.axes[time]) @ (1 + np.abs(layer.deformation.amplitudes).sum(0)) + 4
    (left, top), (right, bottom) = np.maximum(0, [centre - reach, centre + reach]).astype(int)
    return slice(top, bottom), slice(left, right)


class _Appearance:
    """What the tracks do not explain: light moves over a layer, and its details shift and give way to others."""

    def __init__(self, layer: Layer, generator: np.random.Generator) -> None:
        self.layer = layer
        self.rate = log_uniform(0.04, 0.3, generator)  # radians per frame
        self.renewal = min(0.2, 0.15 * layer.change**2) * generator.random()  # the same, for the details

        size = layer.colours.shape[1:]
        shifts = smooth_noise(4, max(2, size[0] // int(generator.integers(4, 10))), size, generator)
        shifts *= per_channel(np.tile(2 / np.array(size[::-1]), 2)) * 1.2 * layer.change
        shading = smooth_noise(2, max(2, size[0] // int(generator.integers(6, 40))), size, generator)
        self.fields = np.concatenate([shifts, 0.25 * layer.change * shading])

        # The new details are those of nearby parts of the same texture
        self.details = layer.colours - ndimage.gaussian_filter(layer.colours, generator.uniform(1.5, 4), axes=(1, 2))
        self.new_details = np.roll(self.details, generator.integers(4, 12, 2) * generator.choice([-1, 1], 2), (1, 2))

    def colours(self, in_outline: np.ndarray, in_colours: np.ndarray, time: int) -> np.ndarray:
        """Return the colours (3, H, W) at the coordinates that `Layer.locate` gives."""
        angle = min(self.renewal * time, math.pi / 2)
        texture = self.layer.colours + (math.cos(angle) - 1) * self.details + 0.7 * math.sin(angle) * self.new_details

        first_shift, second_shift, shading = np.split(sample(self.fields, in_outline, "reflection"), 3)
        cos, sin = math.cos(self.rate * time), math.sin(self.rate * time)
        colours = sample(texture, in_colours + (cos - 1) / 2 * first_shift + sin * second_shift, "reflection")
        return colours * np.exp(cos * shading[0] + sin * shading[1])


def _record(images: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Add a camera's changes of exposure, noise and compression to images (T, 3, H, W); return them as uint8."""
    exposure = np.exp(generator.normal(0, generator.uniform(0, 0.015), len(images)).cumsum()).astype(np.float32)
    noise = generator.standard_normal(images.shape, np.float32) * log_uniform(0.3, 6, generator)
    frames = np.rint((images * exposure[:, None, None, None] + noise).clip(0, 255)).astype(np.uint8)
    if generator.random() < 0.3:
        quality = int(generator.integers(60, 96))
        frames = np.stack([compressed(frame, quality) for frame in frames])
    return frames


def _draw_queries(image: np.ndarray, indices: np.ndarray, count: int, generator: np.random.Generator) -> np.ndarray:
    """Draw pixels (2, P) as x and y, mostly corners and mostly on subjects."""
    dy, dx = np.gradient(image.mean(0))
    xx, xy, yy = (ndimage.gaussian_filter(product, 1.5) for product in (dx * dx, dx * dy, dy * dy))
    corners = np.sqrt(np.maximum(0, (xx + yy) / 2 - np.hypot((xx - yy) / 2, xy))) + 1e-3

    # People place points on a surface, not on its outline
    interior = ndimage.minimum_filter(indices, 3) == ndimage.maximum_filter(indices, 3)
    weights = np.zeros(indices.shape)
    for region, share in ((interior & (indices > 0), ON_SUBJECTS), (interior & (indices == 0), 1 - ON_SUBJECTS)):
        if region.any():
            weights[region] = share * (ON_CORNERS * corners[region] / corners[region].mean() + 1 - ON_CORNERS)
            weights[region] /= region.sum()
    chosen = generator.choice(indices.size, count, p=weights.flatten() / weights.sum())
    return np.stack(np.unravel_index(chosen, indices.shape)[::-1])


def _follow(layers: list[Layer], indices: np.ndarray, queries: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the tracks (T, P, 2) of pixels (2, P) of the first frame, and where they are visible (T, P)."""
    frames, height, width = indices.shape
    centre = per_channel(np.array([width - 1, height - 1]) / 2)
    tracks = np.empty((frames, queries.shape[1], 2), np.float32)
    visible = np.empty(tracks.shape[:2], bool)

    owners = indices[0, queries[1], queries[0]]
    for index in np.unique(owners):
        own = owners == index
        _, coordinates = layers[index].locate(queries[:, None, own].astype(np.float32) - centre, 0)
        for time in range(frames):
            points, facing = layers[index].project(coordinates, time)
            tracks[time, own] = (points + centre)[:, 0].T
            x, y = np.rint(tracks[time, own]).astype(int).T
            inside = (x >= 0) & (x < width) & (y >= 0) & (y < height)
            visible[time, own] = facing[0] & inside & (indices[time].take(y * width + x, mode="clip") == index)
    return tracks, visible
