"""Shapes and textures of layers: object outlines, thin or perforated structures cut out of them, and texture tiles.

An outline is a table of the distance from the centre to the edge in each direction. Directions are indexed by the
diamond angle, y / (|x| + |y|) unrolled to [0, 4). It increases with the true angle and needs no trigonometric function,
whose results would differ between devices.
"""

import inspect
import math
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from midway_hub._utils.plugins import how_to_install
from midway_hub.media.finding import files_in
from midway_hub.media.picture_files import read_picture
from midway_hub.training.data.synthetic.settings import SHAPES, TextureSettings

DIRECTIONS = 2048  # entries per outline; a power of two
VARIANTS = 48  # outlines per shape
HARMONICS = 6  # Fourier terms in the outline of a blob
STRUCTURES = 64  # number of precomputed structures
STRUCTURE_SIDE = 128  # cells across [-1, 1] in the distance field of a structure


# Outlines


@dataclass(frozen=True)
class Silhouettes:
    """Tables of all outlines: `VARIANTS` per shape, in the order of `SHAPES`.

    Attributes:
        edge: (outlines · DIRECTIONS,), radius of the edge in each direction, at most 1.
        slant: (outlines · DIRECTIONS,), converts the radial distance to the edge into the perpendicular distance. It is
            1 where the edge is perpendicular to the radius and smaller elsewhere.
        hole: (outlines,), radius of the hole as a fraction of the edge's radius; -1 for no hole.
    """

    edge: Tensor
    slant: Tensor
    hole: Tensor

    def look_up(self, outline: Tensor, u: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        """Return the edge's radius and slant in the direction from the centre to each point (u, v).

        Args:
            outline: Index of the outline, int32, broadcastable to the points.
        """
        # Diamond angle; 2 - angle where u < 0
        angle = v / (u.abs() + v.abs()).clamp_(min=1e-20)
        sign = torch.copysign(torch.ones_like(u), u)
        angle = angle.mul_(sign).add_(1).sub_(sign)

        direction = angle.mul_(DIRECTIONS / 4).round_().int() & (DIRECTIONS - 1)
        index = direction.add_(outline * DIRECTIONS).reshape(-1)
        return self.edge.index_select(0, index).view(u.shape), self.slant.index_select(0, index).view(u.shape)


@lru_cache(maxsize=4)
def silhouettes(device: torch.device) -> Silhouettes:
    """Return the outline tables on a device; all scenes share them."""
    generator = np.random.Generator(np.random.Philox(key=7))
    angles = _diamond_to_radians(np.arange(DIRECTIONS) * 4 / DIRECTIONS)
    radii = np.stack([OUTLINES[shape](angles, generator) for shape in SHAPES for _ in range(VARIANTS)])
    radii /= radii.max(axis=1, keepdims=True)

    # Slope of the edge, r'(angle) / r, by central differences
    angle_step = (np.roll(angles, -1) - np.roll(angles, 1)) % (2 * np.pi)
    slope = (np.roll(radii, -1, 1) - np.roll(radii, 1, 1)) / angle_step / radii

    # Only rings have a hole
    hole = np.full((len(SHAPES), VARIANTS), -1.0)
    hole[SHAPES.index("ring")] = generator.uniform(0.45, 0.7, VARIANTS)

    tables = (radii, 1 / np.sqrt(1 + slope**2), hole)
    return Silhouettes(*(torch.from_numpy(table.ravel()).float().to(device) for table in tables))


def _diamond_to_radians(diamond: np.ndarray) -> np.ndarray:
    """Convert increasing diamond angles in [0, 4) to increasing angles in radians from the positive x axis."""
    y = np.select([diamond < 1, diamond < 3], [diamond, 2 - diamond], diamond - 4)
    x = (1 - np.abs(y)) * np.where((diamond < 1) | (diamond > 3), 1, -1)
    return np.unwrap(np.arctan2(y, x))


def _ellipse(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the radii of an ellipse with a random aspect ratio."""
    ratio = generator.uniform(0.6, 1)
    return ratio / np.hypot(ratio * np.cos(angles), np.sin(angles))


def _box(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the radii of a rectangle with rounded corners (a superellipse)."""
    ratio = generator.uniform(0.45, 1)
    power = generator.uniform(6, 30)
    return (np.abs(np.cos(angles)) ** power + np.abs(np.sin(angles) / ratio) ** power) ** (-1 / power)


def _triangle(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the radii of a triangle with rounded corners: a soft minimum of the distances to its three sides."""
    normals = np.pi / 2 + np.arange(3) * 2 * np.pi / 3 + generator.uniform(-0.25, 0.25, 3)
    inverse_distances = np.clip(np.cos(angles[:, None] - normals), 0.05, None) / generator.uniform(0.8, 1.2, 3)
    return (inverse_distances**24).sum(axis=1) ** (-1 / 24)


def _star(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the radii of a star with four to seven tips."""
    num_tips = int(generator.integers(4, 8))
    inner_radius = generator.uniform(0.35, 0.55)
    angle_from_tip = np.abs((angles * num_tips / (2 * np.pi)) % 1 - 0.5) * 2 * np.pi / num_tips

    # Intersect each ray with the line from the tip at (1, 0) to the next notch
    tip = 1.0
    notch = np.array([inner_radius * np.cos(np.pi / num_tips), inner_radius * np.sin(np.pi / num_tips)])
    normal = np.array([notch[1], tip - notch[0]])
    return normal[0] * tip / (normal[0] * np.cos(angle_from_tip) + normal[1] * np.sin(angle_from_tip))


def _blob(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the radii of a smooth blob, whose log radius is a random Fourier series."""
    orders = np.arange(2, 2 + HARMONICS)
    amplitudes = generator.normal(size=HARMONICS) * 0.45 / (orders - 1)
    waves = np.cos(orders * angles[:, None] + generator.uniform(0, 2 * np.pi, HARMONICS))
    return np.exp(np.clip(waves @ amplitudes, -0.9, 0.9))


OUTLINES = {
    "ellipse": _ellipse,
    "box": _box,
    "triangle": _triangle,
    "star": _star,
    "ring": _ellipse,
    "blob": _blob,
}


# Structures: thin and perforated shapes that a radial outline cannot represent, as signed distance fields


@lru_cache(maxsize=4)
def structures(device: torch.device) -> Tensor:
    """Return the signed distance fields of all structures.

    Returns:
        (STRUCTURES, STRUCTURE_SIDE, STRUCTURE_SIDE), positive inside, in units of the object's radius.
    """
    generator = np.random.Generator(np.random.Philox(key=13))
    axis = (np.arange(STRUCTURE_SIDE) + 0.5) * 2 / STRUCTURE_SIDE - 1
    x, y = np.meshgrid(axis, axis)
    distances = [STRUCTURE_KINDS[index % len(STRUCTURE_KINDS)](x, y, generator) for index in range(STRUCTURES)]
    return torch.from_numpy(np.stack(distances)).float().to(device)


def structure_distance(structure: Tensor, u: Tensor, v: Tensor) -> Tensor:
    """Interpolate the signed distances (M, H, W) of points (u, v) to the structures with indices `structure` (M,)."""
    table = structures(u.device)[structure.long()][:, None]
    return F.grid_sample(table, torch.stack([u, v], -1), padding_mode="border", align_corners=False)[:, 0]


def _bar(
    x: np.ndarray, y: np.ndarray, start: tuple[float, float], end: tuple[float, float], half_width: float
) -> np.ndarray:
    """Return the signed distance to a bar with round ends."""
    axis = np.array(end) - start
    projection = (x - start[0]) * axis[0] + (y - start[1]) * axis[1]
    fraction = np.clip(projection / max(float(axis @ axis), 1e-9), 0, 1)
    return half_width - np.hypot(x - start[0] - fraction * axis[0], y - start[1] - fraction * axis[1])


def _lattice(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the signed distance to bars along one or both axes, like a fence, a ladder or a window."""
    parts = []
    axes = (0, 1) if generator.random() < 0.7 else (0,)
    for axis in axes:
        count = int(generator.integers(2, 6))
        half_width = generator.uniform(0.03, 0.1)
        for offset in np.linspace(-0.85, 0.85, count) + generator.uniform(-0.05, 0.05, count):
            start, end = ((offset, -0.95), (offset, 0.95)) if axis == 0 else ((-0.95, offset), (0.95, offset))
            parts.append(_bar(x, y, start, end, half_width))
    return np.max(parts, axis=0)


def _chair(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the signed distance to a chair: a seat, legs and a back made of bars."""
    lean = generator.uniform(-0.35, 0.35)
    half_width = generator.uniform(0.03, 0.07)
    seat_y = generator.uniform(-0.1, 0.2)
    half_seat = generator.uniform(0.35, 0.6)

    # Seat and legs
    parts = [_bar(x, y, (-half_seat, seat_y), (half_seat, seat_y + lean * 0.3), generator.uniform(0.06, 0.2))]
    for leg in np.linspace(-half_seat, half_seat, int(generator.integers(2, 5))):
        parts.append(_bar(x, y, (leg, seat_y), (leg * generator.uniform(0.9, 1.3), 0.95), half_width))

    # Back: upright bars and a top rail
    uprights = np.linspace(-half_seat, half_seat, int(generator.integers(2, 7)))
    for upright in uprights:
        parts.append(_bar(x, y, (upright, seat_y), (upright * 0.95 + lean, -0.9), half_width))
    parts.append(_bar(x, y, (uprights[0] * 0.95 + lean, -0.9), (uprights[-1] * 0.95 + lean, -0.9), 1.5 * half_width))
    return np.max(parts, axis=0)


def _branch(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the signed distance to a stem that forks repeatedly and gets thinner at each fork."""
    parts = []
    tips = [((0.0, 0.95), -np.pi / 2 + generator.uniform(-0.3, 0.3), 0.09)]
    for _ in range(4):
        next_tips = []
        for (tip_x, tip_y), angle, half_width in tips:
            length = generator.uniform(0.3, 0.6)
            end = (tip_x + length * np.cos(angle), tip_y + length * np.sin(angle))
            parts.append(_bar(x, y, (tip_x, tip_y), end, half_width))
            for turn in generator.uniform(0.2, 0.9, 2) * (-1, 1):
                next_tips.append((end, angle + turn, 0.7 * half_width))
        tips = next_tips[:5]
    return np.max(parts, axis=0)


def _mesh(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Return the signed distance to a square plate with a grid of round holes."""
    count = int(generator.integers(2, 5))
    centres = np.linspace(-0.7, 0.7, count)
    radius = generator.uniform(0.25, 0.42) * 1.4 / count
    holes = [
        np.hypot(x - centre_x + generator.uniform(-0.05, 0.05), y - centre_y) - radius
        for centre_x in centres
        for centre_y in centres
    ]
    return np.minimum(np.min(holes, axis=0), 0.97 - np.maximum(np.abs(x), np.abs(y)))


STRUCTURE_KINDS = (_chair, _lattice, _branch, _chair, _mesh)  # used in rotation


# Textures: seamless tiles with the statistics of natural images

OPPONENT_AXES = np.array([[1, 1, 1], [1, 0, -1], [-1, 2, -1]]) / np.sqrt([[3], [2], [6]])
"""The principal axes of the colours of natural images, as rows: lightness, red-blue and green-magenta."""

MIN_MIPMAP_SIDE = 16  # texels

PER_LAYER_SETTINGS = {"sharpness", "recolor", "faint", "streaks", "markings"}
"""Texture settings that only affect how tiles are used. Families of scenes that differ in these share an atlas."""

SCIKIT_IMAGE = Path("scikit-image")  # the value of `textures.photographs` that selects that package's samples
PUBLIC_DOMAIN = (
    "astronaut.png",
    "brick.png",
    "camera.png",
    "chelsea.png",
    "coffee.png",
    "grass.png",
    "gravel.png",
    "hubble_deep_field.jpg",
    "rocket.jpg",
)


class Palette:
    """A random distribution of related colours: a range of lightness, two hue clusters and rare saturated outliers."""

    def __init__(self, generator: np.random.Generator) -> None:
        self._generator = generator
        self._chroma_centres = generator.normal(scale=(0.12, 0.05), size=(2, 2))
        self._chroma_std = generator.uniform(0.01, 0.06)
        self._outlier_probability = generator.choice([0, 0, 0.02, 0.1])
        self._darkest, self._brightest = np.sort(generator.uniform(0.1, 0.95, size=2)) + np.array([-0.1, 0.1])

    def sample(self, count: int) -> np.ndarray:
        """Sample RGB colours (count, 3) in [0, 1]."""
        generator = self._generator
        lightness = generator.uniform(self._darkest, self._brightest, count)
        std = np.where(generator.random((count, 1)) < self._outlier_probability, 0.2, self._chroma_std)
        chroma = self._chroma_centres[generator.integers(2, size=count)] + std * generator.normal(size=(count, 2))
        return np.clip(np.column_stack([lightness * np.sqrt(3), chroma]) @ OPPONENT_AXES, 0, 1)

    def colourise(self, values: np.ndarray) -> np.ndarray:
        """Map standardised values (H, W) to RGB (H, W, 3) along a dark-to-bright ramp of three sampled colours."""
        colours = self.sample(3)
        colours = colours[np.argsort(colours.sum(axis=1))]
        position = np.clip(values / 4 + 0.5, 0, 1)
        return np.stack([np.interp(position, [0, 0.5, 1], colours[:, channel]) for channel in range(3)], axis=-1)


def power_law_noise(size: int, exponent: float, generator: np.random.Generator) -> np.ndarray:
    """Generate noise (size, size) with mean 0, standard deviation 1 and power proportional to frequency^-exponent."""
    frequency = np.hypot(np.fft.fftfreq(size)[:, None], np.fft.rfftfreq(size)[None])
    frequency[0, 0] = np.inf  # removes the mean
    spectrum = np.fft.rfft2(generator.normal(size=(size, size))) * frequency ** (-exponent / 2)
    noise = np.fft.irfft2(spectrum, (size, size))
    return noise / noise.std()


def fractal(size: int, generator: np.random.Generator) -> np.ndarray:
    """Generate a tile like clouds, stone or foliage: 1/f noise with a random exponent, plus some noise in hue."""
    exponent = generator.uniform(1.6, 2.6)
    palette = Palette(generator)
    lightness = power_law_noise(size, exponent, generator)
    if generator.random() < 0.3:
        lightness = np.abs(lightness) * 2 - 1.6  # ridges
    tint = power_law_noise(size, exponent + 0.3, generator)[..., None] * OPPONENT_AXES[1 + generator.integers(2)]
    return palette.colourise(lightness) + 0.05 * tint


def gradient(size: int, generator: np.random.Generator) -> np.ndarray:
    """Generate an almost flat tile, like sky or a painted wall: low-frequency noise with faint grain."""
    smooth = power_law_noise(size, 4, generator)
    colours = Palette(generator).sample(2)
    grain = power_law_noise(size, generator.uniform(0.5, 1.5), generator)
    mixed = colours[0] + (colours[1] - colours[0]) * 0.5 * np.clip(smooth / 4 + 0.5, 0, 1)[..., None]
    return mixed + generator.uniform(0.01, 0.04) * grain[..., None]


def grating(size: int, generator: np.random.Generator) -> np.ndarray:
    """Generate a tile of slightly bent, unevenly coloured stripes, from sinusoidal to sharp."""
    y, x = np.mgrid[:size, :size] * (2 * np.pi / size)
    periods = generator.integers(3, max(4, size // 12), size=2) * generator.choice([-1, 1], size=2)
    phase = periods[0] * x + (periods[1] * y if generator.random() < 0.5 else 0)
    phase = phase + generator.uniform(0, 2.5) * power_law_noise(size, 3.2, generator)
    stripes = np.tanh(np.sin(phase) * generator.uniform(0.7, 5)) * 1.4
    return _add_grain(Palette(generator).colourise(stripes), generator)


def checkers(size: int, generator: np.random.Generator) -> np.ndarray:
    """Generate a tile of square cells, either in two alternating colours or each in its own."""
    cells = 2 ** int(generator.integers(2, int(np.log2(size)) - 2))
    palette = Palette(generator)
    if generator.random() < 0.5:
        colours = palette.sample(2)[np.indices((cells, cells)).sum(axis=0) % 2]
        colours = colours + generator.normal(scale=0.06, size=(cells, cells, 1))
    else:
        colours = palette.sample(cells * cells).reshape(cells, cells, 3)
    cell_size = size // cells
    return _add_grain(colours.repeat(cell_size, axis=0).repeat(cell_size, axis=1), generator)


def bricks(size: int, generator: np.random.Generator) -> np.ndarray:
    """Generate a tile of bricks or paving stones with joints between them."""
    rows = 2 ** int(generator.integers(2, int(np.log2(size)) - 2))
    columns = max(rows // int(generator.choice([1, 2, 4])), 2)
    joint_width = generator.uniform(0.06, 0.2)

    # Coordinates in bricks; in half of the tiles, every other row is shifted by half a brick
    y = np.arange(size)[:, None] * rows / size
    x = np.arange(size)[None] * columns / size + 0.5 * (np.floor(y) % 2) * generator.choice([0, 1])
    palette = Palette(generator)
    stones = palette.sample(rows * columns)[(np.floor(y) * columns + np.floor(x) % columns).astype(int)]

    # Joints, from the distance to the nearest edge in brick heights
    distance_y = np.minimum(y % 1, 1 - y % 1)
    distance_x = np.minimum(x % 1, 1 - x % 1) * rows / columns
    is_joint = np.minimum(distance_y, distance_x)[..., None] < joint_width / 2
    return _add_grain(np.where(is_joint, palette.sample(1)[0] * 0.6, stones), generator)


def patchwork(size: int, generator: np.random.Generator) -> np.ndarray:
    """Generate a tile of soft blots of similar size in all colours, so that every region is distinctive.

    Unlike the other families, it has no palette: the three channels are independent low-pass filtered noise.
    """
    frequency = np.hypot(np.fft.fftfreq(size)[:, None], np.fft.rfftfreq(size)[None])
    low_pass = np.exp(-((frequency * size / generator.uniform(4, 12)) ** 2))
    noise = np.fft.irfft2(np.fft.rfft2(generator.normal(size=(3, size, size))) * low_pass, (size, size))
    noise = (noise - noise.mean(axis=(1, 2), keepdims=True)) / noise.std(axis=(1, 2), keepdims=True)
    return np.moveaxis(0.5 + 0.4 * np.tanh(1.5 * noise), 0, -1)


def leaves(size: int, generator: np.random.Generator) -> np.ndarray:
    """Generate a dead-leaves tile: overlapping opaque ellipses and rectangles, with shading and grain.

    The radii r have a density proportional to r^-3, which makes the image scale invariant; its power spectrum falls
    roughly as 1/f^2 (Lee, Mumford and Huang 2001, "Occlusion models for natural images").
    """
    # Sample the radii by inverting their CDF; smaller leaves tend to be painted later, in front
    count = 5 * size
    min_radius = size / 160
    max_radius = size / 3.5
    radii = (min_radius**-2 - generator.random(count) * (min_radius**-2 - max_radius**-2)) ** -0.5
    order = np.argsort(-radii + generator.normal(scale=max_radius / 12, size=count))

    # Shape, colour and pose of each leaf
    palette = Palette(generator)
    is_square = generator.random(count) < generator.choice([0, 0.3, 0.8])
    colours = palette.sample(count)
    image = np.broadcast_to(palette.sample(1), (size, size, 3)).copy()
    centres = generator.uniform(0, size, (count, 2))
    angles = generator.uniform(0, np.pi, count)
    ratios = generator.uniform(0.5, 1, count)
    shadings = generator.normal(scale=0.12, size=(count, 2))

    for leaf in order:
        _paint_leaf(
            image,
            centre=centres[leaf],
            radius=radii[leaf],
            ratio=ratios[leaf],
            angle=angles[leaf],
            is_square=is_square[leaf],
            colour=colours[leaf],
            shading=shadings[leaf],
        )
    return _add_grain(image, generator)


def _paint_leaf(
    image: np.ndarray,
    centre: np.ndarray,
    radius: float,
    ratio: float,
    angle: float,
    is_square: bool,
    colour: np.ndarray,
    shading: np.ndarray,
) -> None:
    """Paint one anti-aliased leaf onto `image` in place, wrapping around its borders.

    Args:
        centre: Row and column.
        ratio: Length of the minor axis relative to the major one.
        shading: Relative change of brightness from the centre to the rim, along each of the two axes.
    """
    # Pixels of the bounding box, in the leaf's coordinates
    extent = int(radius * (1.5 if is_square else 1)) + 2
    corner = np.floor(centre).astype(int) - extent
    steps = np.arange(2 * extent + 1)
    dy = (corner[0] + steps - centre[0])[:, None]
    dx = (corner[1] + steps - centre[1])[None]
    major = np.cos(angle) * dx + np.sin(angle) * dy
    minor = (np.cos(angle) * dy - np.sin(angle) * dx) / ratio

    # Coverage and colour
    distance = np.maximum(np.abs(major), np.abs(minor)) if is_square else np.hypot(major, minor)
    alpha = np.clip(radius - distance + 0.5, 0, 1)[..., None]
    foreground = colour * (1 + shading[0] * major / radius + shading[1] * minor / radius)[..., None]

    # Composite
    window = np.ix_((corner[0] + steps) % len(image), (corner[1] + steps) % len(image))
    background = image[window]
    image[window] = background + alpha * (foreground - background)


def _add_grain(image: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Modulate the brightness of an image with faint 1/f noise, imitating grain, wear and shadows."""
    noise = power_law_noise(len(image), generator.uniform(1.0, 2.2), generator)
    return image * (1 + generator.uniform(0.03, 0.15) * noise[..., None])


FAMILIES: dict[str, Callable[[int, np.random.Generator], np.ndarray]] = {
    "leaves": leaves,
    "fractal": fractal,
    "gradient": gradient,
    "grating": grating,
    "checkers": checkers,
    "bricks": bricks,
    "patchwork": patchwork,
}
"""The function of each texture family: (size, generator) -> RGB tile (size, size, 3), roughly in [0, 1]."""


# The texture atlas


@dataclass(frozen=True)
class Atlas:
    """All tiles and their mipmaps down to 16x16 texels in one image, each with a border of wrapped-around texels.

    Attributes:
        picture: (1, 3, H, W), RGB.
        entries: (tiles · levels, 4), for each tile and mipmap level: x and y of its top left corner, then the width and
            height of one full-resolution texel, all in the coordinates of `grid_sample`.
        size: Side of a tile in texels.
        levels: Number of mipmap levels, including the full resolution.
    """

    picture: Tensor
    entries: Tensor
    size: int
    levels: int

    def sample(self, tile: Tensor, place: Tensor, footprint: Tensor) -> Tensor:
        """Sample endlessly repeated tiles at N points with trilinear filtering.

        Args:
            tile: (N,) int32, index of the tile.
            place: (N, 2), x and y in full-resolution texels.
            footprint: (N,), side of a pixel in full-resolution texels.

        Returns:
            RGB colours (3, N).
        """
        # Choose the two mipmap levels to blend
        level = footprint.clamp(1.0, float(1 << (self.levels - 1))).log2_()
        finer_level = level.floor().clamp_(max=self.levels - 2)
        blend = level.sub_(finer_level)
        row = tile * self.levels + finer_level.int()

        # Wrap the coordinates into the tile, measured from its corner
        place = place - (place * (1 / self.size)).floor_().mul_(self.size) + 0.5
        return torch.lerp(self._bilinear(row, place), self._bilinear(row + 1, place), blend)

    def _bilinear(self, row: Tensor, position: Tensor) -> Tensor:
        entry = self.entries.index_select(0, row)
        grid = torch.addcmul(entry[:, :2], position, entry[:, 2:])
        return F.grid_sample(self.picture, grid.view(1, 1, -1, 2), align_corners=False)[0, :, 0]


def atlas(settings: TextureSettings, device: torch.device) -> Atlas:
    """Return the texture atlas for `settings`, cached per process and device."""
    return _cached_atlas(settings.model_dump_json(exclude=PER_LAYER_SETTINGS), device)


@lru_cache(maxsize=8)
def _cached_atlas(settings_json: str, device: torch.device) -> Atlas:
    if device.type == "cpu":
        return pack_atlas(make_tiles(TextureSettings.model_validate_json(settings_json)))
    on_cpu = _cached_atlas(settings_json, torch.device("cpu"))
    return Atlas(
        picture=on_cpu.picture.to(device), entries=on_cpu.entries.to(device), size=on_cpu.size, levels=on_cpu.levels
    )


def pack_atlas(tiles: list[np.ndarray]) -> Atlas:
    """Compute the mipmaps of tiles (size, size, 3) and pack them into one image."""
    size = len(tiles[0])
    sizes = [size >> level for level in range((size // MIN_MIPMAP_SIDE).bit_length())]

    # Each tile has a block: the full resolution on the left, the smaller levels stacked on the right.
    # Every level has a border of one texel.
    corners = [(0, 0)] + [(size + 2, sum(side + 2 for side in sizes[1:level])) for level in range(1, len(sizes))]
    block_width = size + 2 + size // 2 + 2
    block_height = max(size + 2, sum(side + 2 for side in sizes[1:]))

    # The blocks form a roughly square grid
    columns = math.isqrt(len(tiles) - 1) + 1
    width = columns * block_width
    height = -(-len(tiles) // columns) * block_height
    image = np.zeros((height, width, 3), dtype=np.float32)

    entries = []
    for index, tile in enumerate(tiles):
        for level, (side, (corner_x, corner_y)) in enumerate(zip(sizes, corners, strict=True)):
            x = index % columns * block_width + corner_x
            y = index // columns * block_height + corner_y
            image[y : y + side + 2, x : x + side + 2] = np.pad(tile, ((1, 1), (1, 1), (0, 0)), mode="wrap")
            entries.append(
                (2 * (x + 1) / width - 1, 2 * (y + 1) / height - 1, 2 / 2**level / width, 2 / 2**level / height)
            )
            tile = tile.reshape(side // 2, 2, side // 2, 2, 3).mean(axis=(1, 3))  # the next level

    channels_first = torch.from_numpy(np.ascontiguousarray(image.transpose(2, 0, 1)))[None]
    return Atlas(
        picture=channels_first, entries=torch.tensor(entries, dtype=torch.float32), size=size, levels=len(sizes)
    )


def make_tiles(settings: TextureSettings) -> list[np.ndarray]:
    """Generate the tiles, each (size, size, 3) in [0, 1], interleaving the families according to their weights."""
    photographs = find_photographs(settings.photographs)
    weights = dict(settings.weights)
    if photographs:
        total = sum(weights.values())
        weights = {name: weight / total * (1 - settings.photograph_share) for name, weight in weights.items()}
        weights["photograph"] = settings.photograph_share

    tiles = []
    for index, family in enumerate(_interleave(weights, settings.tiles)):
        generator = np.random.Generator(np.random.Philox(key=(1 << 64) | index))
        if family == "photograph":
            tile = _crop_tile(photographs[index % len(photographs)], settings.tile_size, generator)
        else:
            tile = FAMILIES[family](settings.tile_size, generator)
        tiles.append(np.clip(tile, 0, 1))
    return tiles


def _interleave(weights: dict[str, float], count: int) -> list[str]:
    """Return `count` family names, ordered so that every prefix of the list approximates the weights."""
    total = sum(weights.values())
    counts = dict.fromkeys(weights, 0)
    order = []
    for length in range(1, count + 1):
        name = max(weights, key=lambda family: weights[family] / total * length - counts[family])
        counts[name] += 1
        order.append(name)
    return order


def find_photographs(folder: Path | None) -> list[Path]:
    """Return the paths of the images that tiles are cropped from, sorted by name.

    Args:
        folder: A folder of images, `SCIKIT_IMAGE` for that package's samples, or None for no images.

    Raises:
        FileNotFoundError: The folder is missing or contains no images, or scikit-image is not installed.
    """
    if folder is None:
        return []
    if folder == SCIKIT_IMAGE and not folder.exists():
        return _scikit_image_samples()
    paths = sorted(files_in(folder))
    if not paths:
        raise FileNotFoundError(
            f"textures.photographs: no readable images in {folder}; set it to a folder of images, or to null"
        )
    return paths


def _scikit_image_samples() -> list[Path]:
    """Return the sample photographs that scikit-image lists as CC0 or in the public domain."""
    try:
        import skimage
    except ImportError as error:
        raise FileNotFoundError(
            f"textures.photographs=scikit-image: scikit-image is not installed; {how_to_install('skimage')}, or set "
            "it to a folder of images or null"
        ) from error
    folder = Path(inspect.getfile(skimage.data.astronaut)).parent  # with pooch, `data_dir` is a download cache
    paths = [path for path in (folder / name for name in PUBLIC_DOMAIN) if path.is_file()]
    if not paths:
        raise FileNotFoundError(
            f"textures.photographs=scikit-image: its sample images are missing from {folder}; reinstall scikit-image"
        )
    return paths


def _crop_tile(path: Path, size: int, generator: np.random.Generator) -> np.ndarray:
    """Make a seamless tile (size, size, 3) from a random square crop of a photograph."""
    # Crop and resize, with a margin at the right and the bottom
    margin = size // 8
    image = Image.fromarray(read_picture(path, "photograph"))
    side = int(min(image.size) * generator.uniform(0.5, 1))
    left, top = (int(generator.integers(length - side + 1)) for length in image.size)
    square = image.resize((size + margin,) * 2, Image.Resampling.LANCZOS, box=(left, top, left + side, top + side))
    pixels = np.asarray(square, dtype=np.float64) / 255

    # Cross-fade the margin into the opposite edge, along one axis and then the other
    fade = (np.arange(margin) + 0.5)[:, None] / margin
    for _ in range(2):
        pixels[:margin] = fade[..., None] * pixels[:margin] + (1 - fade[..., None]) * pixels[size : size + margin]
        pixels = pixels[:size].swapaxes(0, 1)
    return pixels
