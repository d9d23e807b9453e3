"""Painting a layout with photographs.

Every layer is defined by where the target frame shows it. The source frame samples the layer at the points that the
flow leads to. So the flow is exact whatever the deformation, and no mapping has to be inverted.
"""

import math
from dataclasses import dataclass

import numpy as np
from PIL import Image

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
from midway_hub.training.data.collages.layout import DRIVING, Layout, Part, Thing
from midway_hub.training.data.collages.materials import Materials, draw_strand, draw_structure

SOURCE = 0
TARGET = 1

FAINT = 0.1  # probability that a layer has little contrast
FAINT_GROUND = 0.5
OWN_GROUND = 0.8  # probability that the ground has a texture of its own, in perspective
CAMOUFLAGE = 0.4  # probability that a textured object has the background's photograph
STRUCTURE = 0.6  # probability that a textured object also has another outline
SWAPPED_CHANNELS = 0.3  # probability; there are few photographs, and so few colours
COMPRESSION = 0.3  # probability
JPEG_QUALITY = (40, 95)
FOG_BEHIND = 0.6  # share of the fog that is behind the objects
FOG_BRIGHTNESS = (90.0, 240.0)  # grey levels
FOG_UNEVENNESS = 0.35  # largest standard deviation of the logarithm of its optical depth
TEXELS_PER_PIXEL = 1.2  # of an object's texture
LEAST_HALF_SIDE = 3.0  # pixels
AREA_OFFSET = 200  # pixels added to a layer's area before it is weighted
AREA_EXPONENT = 0.6  # at 0 all pixels count alike, and at 1 all layers


@dataclass(frozen=True)
class Collage:
    """A pair of frames with its ground truth.

    Attributes:
        source: (3, H, W) uint8.
        target: (3, H, W) uint8.
        flow: (2, H, W) float32 in pixels.
        occluded: (H, W) bool, source pixels that the target hides or does not contain.
        layers: (H, W), which layer each source pixel shows; 0 is the background.
    """

    source: np.ndarray
    target: np.ndarray
    flow: np.ndarray
    occluded: np.ndarray
    layers: np.ndarray

    def weights(self) -> np.ndarray:
        """Return loss weights (H, W) with a mean of 1, which fall with the area of a pixel's layer.

        In a plain mean, losing a small subject costs almost nothing.
        """
        weights = ((np.bincount(self.layers.flatten()) + AREA_OFFSET) ** -AREA_EXPONENT)[self.layers]
        return (weights / weights.mean()).astype(np.float32)


def render(layout: Layout, materials: Materials, generator: np.random.Generator) -> Collage:
    """Paint both frames of a layout, back to front."""
    canvas = _Canvas(layout, materials, generator)
    canvas.paint_background()
    if layout.haze:
        canvas.paint_fog(FOG_BEHIND * layout.haze)
    for thing in layout.things:
        cutout = materials.cutout(generator)
        for part in thing.parts:
            canvas.paint_part(thing, part, cutout)
    if layout.haze:
        canvas.paint_fog((1 - FOG_BEHIND) * layout.haze)
    return canvas.finish()


def _inside(cutout: np.ndarray, height: int, width: int, generator: np.random.Generator) -> np.ndarray:
    """Return the colours (h, w, 3) around a random pixel of an object, in a window of about half the given size."""
    row, column = divmod(int(generator.choice(np.flatnonzero(cutout[..., 3]))), cutout.shape[1])
    rows = slice(max(0, row - height // 4), row + height // 4 + 1)
    columns = slice(max(0, column - width // 4), column + width // 4 + 1)
    return cutout[rows, columns, :3]


class _Canvas:
    """Both frames, their layer numbers and the flow while they are painted."""

    def __init__(self, layout: Layout, materials: Materials, generator: np.random.Generator) -> None:
        self.layout = layout
        self.materials = materials
        self.generator = generator
        _, self.height, self.width = layout.background.shape
        self.extent = np.array([self.width, self.height])
        self.points = pixel_centres(self.height, self.width)
        self.photograph = materials.photograph(generator)

        self.frames = np.empty((2, 3, self.height, self.width), np.float32)
        self.layers = np.zeros((2, self.height, self.width), np.int16)
        self.layer_count = 1
        self.flow = layout.background.copy()

    def chance(self, probability: float) -> bool:
        return self.generator.random() < probability

    # The background

    def paint_background(self) -> None:
        generator = self.generator
        views = (self.points + self.flow, self.points)
        displacement = self.flow[:, self.height // 2, self.width // 2]

        # A mirrored, slightly turned window of the photograph that both frames fit into if they can
        rows, columns, _ = self.photograph.shape
        scale = log_uniform(0.6, 1.3, generator) * min(1, 1.3 * max(rows, columns) / self.width)
        to_texture = np.diag([generator.choice([-2, 2]) / columns, 2 / rows]) @ rotation(generator.normal(0, 0.15))
        to_texture *= scale
        room = np.maximum(0, 1 - np.abs(to_texture) @ self.extent / 2)
        offset = per_channel(generator.uniform(-room, room) - to_texture @ displacement / 2)
        texture = channels_first(self.photograph)
        for frame, points in zip(self.frames, views, strict=True):
            frame[:] = sample(texture, transform(to_texture, points) + offset, "reflection")
        self.recolour(self.frames, FAINT)

        if self.layout.vanishing_point is not None and self.chance(OWN_GROUND):
            self.paint_ground(np.stack(views) - per_channel(self.layout.vanishing_point))

        self.relight(self.frames[TARGET], self.layout.change / 2)
        for frame in self.frames:
            frame[:] = self.blurred(frame, displacement)

    def paint_ground(self, views: np.ndarray) -> None:
        """Cover what is below the horizon; `views` (2, 2, H, W) are both frames' points from the vanishing point."""
        generator = self.generator
        texture = channels_first(self.materials.photograph(generator))
        scale = 2 * self.height * log_uniform(0.3, 0.6, generator) / texture.shape[2]
        lengthwise = log_uniform(0.05 if self.layout.family is DRIVING else 0.7, 1.5, generator)  # small: streaks
        offset = per_channel(generator.uniform(-0.5, 0.5, 2))

        ground = np.empty_like(self.frames)
        for frame, (x, y) in zip(ground, views, strict=True):
            nearness = np.maximum(y, 0) + 0.3 * self.height  # the offset keeps the horizon from aliasing
            points = np.stack([x / nearness, lengthwise * np.log(nearness / self.height)])
            frame[:] = sample(texture, scale * points + offset, "reflection")
        self.recolour(ground, FAINT_GROUND)

        cover = np.clip(views[:, 1:] - 0.05 * self.height, 0, 1)
        self.frames += cover * (ground - self.frames)

    # Objects

    def paint_part(self, thing: Thing, part: Part, cutout: np.ndarray) -> None:
        generator = self.generator
        half_sides = self.half_sides(part, cutout)
        texture = self.texture(cutout, half_sides, part)
        angle = generator.normal(0, 0.3) if part.direction is None else part.direction
        source_axes = rotation(angle) @ np.diag(half_sides * (generator.choice([-1, 1]), 1))
        target_axes = part.linear @ source_axes
        target_centre = part.centre + part.displacement
        blur = np.abs(part.displacement) * self.layout.shutter

        # The source frame shows the part deformed
        if box := self.box(part.centre, np.abs(source_axes).sum(1) * (1 + 2 * thing.deformation) + blur):
            points = self.points[:, *box]
            coordinates = transform(np.linalg.inv(source_axes), points - per_channel(part.centre))
            if thing.deformation:
                pixels = thing.deformation * math.sqrt(half_sides.min() * part.radius)
                noise = smooth_noise(2, int(generator.integers(2, 5)), points.shape[1:], generator)
                coordinates += noise * per_channel(pixels / half_sides)
            mask = self.paste(SOURCE, box, sample(texture, coordinates, "zeros"), part.displacement)
            flow = per_channel(target_centre) + transform(target_axes, coordinates) - points
            np.copyto(self.flow[:, *box], flow, where=mask)

        # The target frame shows it in another light, and a subject with details that the flow does not explain
        if box := self.box(target_centre, np.abs(target_axes).sum(1) + blur):
            points = self.points[:, *box]
            coordinates = transform(np.linalg.inv(target_axes), points - per_channel(target_centre))
            if thing.is_subject and self.layout.change:
                noise = smooth_noise(2, max(2, points.shape[1] // 6), points.shape[1:], generator)
                coordinates += noise * per_channel(generator.uniform(0, 2 * self.layout.change) / half_sides)
            layer = sample(texture, coordinates, "zeros")
            self.relight(layer[:3], self.layout.change * (1 if thing.is_subject else 0.5))
            self.paste(TARGET, box, layer, part.displacement)
        self.layer_count += 1

    def half_sides(self, part: Part, cutout: np.ndarray) -> np.ndarray:
        """Draw half of a part's width and height (2,) in pixels: a body keeps its proportions, and a limb is thin."""
        if part.direction is None:
            stretch = log_uniform(0.8, 1.25, self.generator)
            proportions = np.array([cutout.shape[1] * stretch, cutout.shape[0] / stretch]) / max(cutout.shape[:2])
        else:
            proportions = np.array([1, log_uniform(0.1, 0.45, self.generator)])
        return np.maximum(part.radius * proportions, LEAST_HALF_SIDE)

    def texture(self, cutout: np.ndarray, half_sides: np.ndarray, part: Part) -> np.ndarray:
        """Return a part's colours, multiplied by its opacity, and that opacity: (4, h, w)."""
        generator = self.generator
        width, height = (2 * TEXELS_PER_PIXEL * half_sides).astype(int).tolist()
        colours = cutout[..., :3]
        mask = cutout[..., 3]
        if part.thickness is not None:
            colours = _inside(cutout, height, width, generator)
            mask = draw_strand(height, width, round(TEXELS_PER_PIXEL * part.thickness), generator)
        elif part.direction is None and self.chance(self.layout.family.textured):
            photograph = self.photograph if self.chance(CAMOUFLAGE) else self.materials.photograph(generator)
            top, left = generator.integers(np.maximum(1, np.subtract(photograph.shape[:2], (height, width))))
            colours = photograph[top : top + height, left : left + width]
            if self.chance(STRUCTURE):
                mask = draw_structure(height, width, generator)

        resized = [Image.fromarray(each).resize((width, height), Image.Resampling.BILINEAR) for each in (colours, mask)]
        texture = channels_first(np.dstack([np.asarray(each) for each in resized]))
        self.recolour(texture[None, :3], FAINT)
        texture[3] /= 255
        texture[:3] *= texture[3]
        return texture

    def box(self, centre: np.ndarray, half_sides: np.ndarray) -> tuple[slice, slice] | None:
        """Return the rows and columns of a rectangle within the frame; None if next to nothing of it is inside."""
        left, top = np.maximum(0, centre + self.extent / 2 - half_sides - 1).astype(int)
        right, bottom = np.minimum(self.extent, centre + self.extent / 2 + half_sides + 2).astype(int)
        return (slice(top, bottom), slice(left, right)) if min(right - left, bottom - top) >= 2 else None

    def paste(self, frame: int, box: tuple[slice, slice], layer: np.ndarray, displacement: np.ndarray) -> np.ndarray:
        """Lay a layer (4, h, w) over a frame, and return the mask (h, w) of the pixels that now show it."""
        mask = layer[3] > 0.5
        self.layers[frame, *box][mask] = self.layer_count
        layer = self.blurred(layer, displacement)
        pixels = self.frames[frame, :, *box]
        pixels *= 1 - layer[3]
        pixels += layer[:3]
        return mask

    # Appearance

    def paint_fog(self, depth: float) -> None:
        """Cover what has been painted with uneven fog of an optical depth. The flow ignores how the fog drifts."""
        generator = self.generator
        colour = per_channel(generator.uniform(*FOG_BRIGHTNESS) + generator.normal(0, 8, 3))
        margin = self.height // 4
        size = (self.height + margin, self.width + margin)
        noise = generator.uniform(0, FOG_UNEVENNESS) * smooth_noise(1, int(generator.integers(2, 9)), size, generator)
        opacity = 1 - np.exp(-depth * np.exp(noise))
        for frame in self.frames:
            top, left = generator.integers(margin, size=2)
            frame += opacity[:, top : top + self.height, left : left + self.width] * (colour - frame)

    def recolour(self, images: np.ndarray, faint: float) -> None:
        """Change the contrast, brightness and tint of images (N, 3, h, w) alike, in place."""
        generator = self.generator
        contrast = log_uniform(0.08, 0.4, generator) if self.chance(faint) else log_uniform(0.6, 1.2, generator)
        mean = images[0, :, ::8, ::8].mean((1, 2))
        images *= contrast
        images += per_channel(mean * (1 - contrast) + generator.normal(0, 6, 3) + generator.normal(0, 15))

    def relight(self, image: np.ndarray, change: float) -> None:
        """Multiply an image (3, h, w) by smooth shading and a tint, in place."""
        if change:
            shading = smooth_noise(1, int(self.generator.integers(2, 7)), image.shape[1:], self.generator)
            image *= np.exp(0.15 * change * shading)
            image *= per_channel(np.exp(self.generator.normal(0, 0.03 * change, 3)))

    def blurred(self, image: np.ndarray, displacement: np.ndarray) -> np.ndarray:
        """Blur an image along its motion, whose speed differs from frame to frame."""
        return motion_blur(image, displacement * self.layout.shutter * self.generator.uniform(0.3, 1.5))

    def finish(self) -> Collage:
        frames = np.rint(self.frames.clip(0, 255)).astype(np.uint8)
        if self.chance(SWAPPED_CHANNELS):
            frames = frames[:, self.generator.permutation(3)]
        if self.chance(COMPRESSION):
            quality = int(self.generator.integers(*JPEG_QUALITY))
            frames = np.stack([compressed(frame, quality) for frame in frames])

        # A pixel is occluded where its flow leads out of the frame, or onto another layer
        x, y = np.floor(self.points + self.flow + per_channel(self.extent / 2)).astype(int)
        outside = (x < 0) | (x >= self.width) | (y < 0) | (y >= self.height)
        hidden = self.layers[TARGET].take(y * self.width + x, mode="clip") != self.layers[SOURCE]
        return Collage(
            source=frames[SOURCE],
            target=frames[TARGET],
            flow=self.flow,
            occluded=outside | hidden,
            layers=self.layers[SOURCE],
        )
