"""Surfaces of layers: outlines of objects, thin or holed structures that are cut out of them, and textures.

An outline is the distance from the centre to the edge in every direction. Directions are numbered by the diamond angle,
y / (|x| + |y|) unrolled to [0, 4): it grows with the angle, and needs no function that differs between devices.
"""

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

from midway_hub.media.finding import files_in
from midway_hub.media.picture_files import read_picture
from midway_hub.plugins import how_to_install
from midway_hub.training.data.synthetic.settings import SHAPES, TextureSettings

DIRECTIONS = 2048
VARIANTS = 48
HARMONICS = 6
STRUCTURES = 64
SIDE = 128  # cells across [-1, 1] of the distances to the edges of structures that are stored


@dataclass(frozen=True)
class Silhouettes:
    """All outlines there are, `VARIANTS` of each shape in the order of `SHAPES`; radii are at most 1."""

    edge: Tensor  # (outlines · DIRECTIONS,) radius of the edge in each direction
    # (outlines · DIRECTIONS,) what turns the distance to the edge along that direction into the distance to it: 1 where
    # the edge is perpendicular, below 1 where it is not
    slant: Tensor
    hole: Tensor  # (outlines,) radius of the hole as a share of the edge's, -1 for none

    def look_up(self, outline: Tensor, u: Tensor, v: Tensor) -> tuple[Tensor, Tensor]:
        """Return the edge's radius and slant in the direction of points (u, v) from the centre.

        `outline` is the row of the outline, int32, broadcastable to the points.
        """
        turn = v / (u.abs() + v.abs()).clamp_(min=1e-20)
        side = torch.copysign(torch.ones_like(u), u)
        turn = turn.mul_(side).add_(1).sub_(side)  # u < 0: 2 - turn
        place = (turn.mul_(DIRECTIONS / 4).round_().int() & (DIRECTIONS - 1)).add_(outline * DIRECTIONS).reshape(-1)
        return self.edge.index_select(0, place).view(u.shape), self.slant.index_select(0, place).view(u.shape)


@lru_cache(maxsize=4)
def silhouettes(device: torch.device) -> Silhouettes:
    """Return the outlines on a device; they are the same for all scenes."""
    generator = np.random.Generator(np.random.Philox(key=7))
    angles = _angles(np.arange(DIRECTIONS) * 4 / DIRECTIONS)
    radii = np.stack([OUTLINES[shape](angles, generator) for shape in SHAPES for _ in range(VARIANTS)])
    radii /= radii.max(axis=1, keepdims=True)
    turned = (np.roll(angles, -1) - np.roll(angles, 1)) % (2 * np.pi)
    slope = (np.roll(radii, -1, 1) - np.roll(radii, 1, 1)) / turned / radii
    hole = np.full((len(SHAPES), VARIANTS), -1.0)
    hole[SHAPES.index("ring")] = generator.uniform(0.45, 0.7, VARIANTS)
    tables = (radii, 1 / np.sqrt(1 + slope**2), hole)
    return Silhouettes(*(torch.from_numpy(table.ravel()).float().to(device) for table in tables))


def _angles(diamond: np.ndarray) -> np.ndarray:
    """Angles in radians from the positive x axis, increasing, of diamond angles in [0, 4)."""
    y = np.select([diamond < 1, diamond < 3], [diamond, 2 - diamond], diamond - 4)
    x = (1 - np.abs(y)) * np.where((diamond < 1) | (diamond > 3), 1, -1)
    return np.unwrap(np.arctan2(y, x))


def _ellipse(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    ratio = generator.uniform(0.6, 1)
    return ratio / np.hypot(ratio * np.cos(angles), np.sin(angles))


def _box(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    ratio, power = generator.uniform(0.45, 1), generator.uniform(6, 30)
    return (np.abs(np.cos(angles)) ** power + np.abs(np.sin(angles) / ratio) ** power) ** (-1 / power)


def _triangle(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    normals = np.pi / 2 + np.arange(3) * 2 * np.pi / 3 + generator.uniform(-0.25, 0.25, 3)
    sides = np.clip(np.cos(angles[:, None] - normals), 0.05, None) / generator.uniform(0.8, 1.2, 3)
    return (sides**24).sum(axis=1) ** (-1 / 24)


def _star(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    points, inner = int(generator.integers(4, 8)), generator.uniform(0.35, 0.55)
    across = np.abs((angles * points / (2 * np.pi)) % 1 - 0.5) * 2 * np.pi / points
    tip, notch = 1.0, np.array([inner * np.cos(np.pi / points), inner * np.sin(np.pi / points)])
    normal = np.array([notch[1], tip - notch[0]])
    return normal[0] * tip / (normal[0] * np.cos(across) + normal[1] * np.sin(across))


def _blob(angles: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    orders = np.arange(2, 2 + HARMONICS)
    heights = generator.normal(size=HARMONICS) * 0.45 / (orders - 1)
    waves = np.cos(orders * angles[:, None] + generator.uniform(0, 2 * np.pi, HARMONICS))
    return np.exp(np.clip(waves @ heights, -0.9, 0.9))


OUTLINES = {
    "ellipse": _ellipse, "box": _box, "triangle": _triangle, "star": _star, "ring": _ellipse, "blob": _blob,
}  # fmt: skip


# Thin and holed shapes that no radial outline holds: lattices, ladders, chairs' legs, branches.


@lru_cache(maxsize=4)
def structures(device: torch.device) -> Tensor:
    """Return (STRUCTURES, SIDE, SIDE) signed distances to the edge, positive inside, in units of an object's radius."""
    generator = np.random.Generator(np.random.Philox(key=13))
    axis = (np.arange(SIDE) + 0.5) * 2 / SIDE - 1
    x, y = np.meshgrid(axis, axis)
    found = [KINDS[number % len(KINDS)](x, y, generator) for number in range(STRUCTURES)]
    return torch.from_numpy(np.stack(found)).float().to(device)


def structure_distance(structure: Tensor, u: Tensor, v: Tensor) -> Tensor:
    """Look up distances of points (M, H, W) to the edges of M structures, given by number; in units of the radius."""
    table = structures(u.device)[structure.long()][:, None]
    return F.grid_sample(table, torch.stack([u, v], -1), padding_mode="border", align_corners=False)[:, 0]


def _bar(
    x: np.ndarray, y: np.ndarray, start: tuple[float, float], end: tuple[float, float], half_width: float
) -> np.ndarray:
    """Distance to the edge of a bar with round ends."""
    along = np.array(end) - start
    share = np.clip(((x - start[0]) * along[0] + (y - start[1]) * along[1]) / max(float(along @ along), 1e-9), 0, 1)
    return half_width - np.hypot(x - start[0] - share * along[0], y - start[1] - share * along[1])


def _lattice(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Bars along one axis or both, like a fence, a ladder or a window."""
    parts = []
    for axis in (0, 1) if generator.random() < 0.7 else (0,):
        count, width = int(generator.integers(2, 6)), generator.uniform(0.03, 0.1)
        for place in np.linspace(-0.85, 0.85, count) + generator.uniform(-0.05, 0.05, count):
            start, end = ((place, -0.95), (place, 0.95)) if axis == 0 else ((-0.95, place), (0.95, place))
            parts.append(_bar(x, y, start, end, width))
    return np.max(parts, axis=0)


def _chair(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """A seat, a back of bars and legs, as seen from one side or the other."""
    lean, width = generator.uniform(-0.35, 0.35), generator.uniform(0.03, 0.07)
    seat, half = generator.uniform(-0.1, 0.2), generator.uniform(0.35, 0.6)
    parts = [_bar(x, y, (-half, seat), (half, seat + lean * 0.3), generator.uniform(0.06, 0.2))]
    for side in np.linspace(-half, half, int(generator.integers(2, 5))):
        parts.append(_bar(x, y, (side, seat), (side * generator.uniform(0.9, 1.3), 0.95), width))
    rails = np.linspace(-half, half, int(generator.integers(2, 7)))
    for side in rails:
        parts.append(_bar(x, y, (side, seat), (side * 0.95 + lean, -0.9), width))
    parts.append(_bar(x, y, (rails[0] * 0.95 + lean, -0.9), (rails[-1] * 0.95 + lean, -0.9), 1.5 * width))
    return np.max(parts, axis=0)


def _branch(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """A stem that forks, thinner from fork to fork."""
    parts, tips = [], [((0.0, 0.95), -np.pi / 2 + generator.uniform(-0.3, 0.3), 0.09)]
    for _ in range(4):
        grown = []
        for (right, down), angle, width in tips:
            length = generator.uniform(0.3, 0.6)
            end = (right + length * np.cos(angle), down + length * np.sin(angle))
            parts.append(_bar(x, y, (right, down), end, width))
            for turn in generator.uniform(0.2, 0.9, 2) * (-1, 1):
                grown.append((end, angle + turn, 0.7 * width))
        tips = grown[:5]
    return np.max(parts, axis=0)


def _mesh(x: np.ndarray, y: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """A plate with round holes."""
    count = int(generator.integers(2, 5))
    places = np.linspace(-0.7, 0.7, count)
    radius = generator.uniform(0.25, 0.42) * 1.4 / count
    holes = [
        np.hypot(x - right + generator.uniform(-0.05, 0.05), y - down) - radius for right in places for down in places
    ]
    return np.minimum(np.min(holes, axis=0), 0.97 - np.maximum(np.abs(x), np.abs(y)))


KINDS = (_chair, _lattice, _branch, _chair, _mesh)


# Textures: tiles with statistics like natural images that repeat without seams, and their pool.

OPPONENT = np.array([[1, 1, 1], [1, 0, -1], [-1, 2, -1]]) / np.sqrt([[3], [2], [6]])
"""Rows: lightness, red against blue, green against both. The principal axes of the colours of natural images."""
SMALLEST = 16
NOT_IN_TILES = {"sharpness", "recolor", "faint", "streaks", "markings"}
"""Settings of how tiles are used, not of what they are: families that differ in these share a pool."""
SCIKIT_IMAGE = Path("scikit-image")
PUBLIC_DOMAIN = (
    *("astronaut.png", "brick.png", "camera.png", "chelsea.png", "coffee.png", "grass.png", "gravel.png"),
    *("hubble_deep_field.jpg", "rocket.jpg"),
)


class Palette:
    """Colours that belong together: any lightness, hues around one or two, seldom a loud one."""

    def __init__(self, generator: np.random.Generator) -> None:
        self._generator = generator
        self._centres = generator.normal(scale=(0.12, 0.05), size=(2, 2))
        self._spread = generator.uniform(0.01, 0.06)
        self._loud = generator.choice([0, 0, 0.02, 0.1])
        self._dark, self._bright = np.sort(generator.uniform(0.1, 0.95, size=2)) + np.array([-0.1, 0.1])

    def colours(self, count: int) -> np.ndarray:
        """Return colours (count, 3) in [0, 1]."""
        draw = self._generator
        light = draw.uniform(self._dark, self._bright, count)
        spread = np.where(draw.random((count, 1)) < self._loud, 0.2, self._spread)
        chroma = self._centres[draw.integers(2, size=count)] + spread * draw.normal(size=(count, 2))
        return np.clip(np.column_stack([light * np.sqrt(3), chroma]) @ OPPONENT, 0, 1)

    def ramp(self, values: np.ndarray) -> np.ndarray:
        """Colour values (H, W) of mean 0 and deviation 1 from dark to bright along three colours."""
        colours = self.colours(3)
        colours = colours[np.argsort(colours.sum(axis=1))]
        place = np.clip(values / 4 + 0.5, 0, 1)
        return np.stack([np.interp(place, [0, 0.5, 1], colours[:, c]) for c in range(3)], axis=-1)


def power_law_noise(size: int, exponent: float, generator: np.random.Generator) -> np.ndarray:
    """Return noise (size, size) whose power falls as frequency^-exponent, of mean 0 and deviation 1."""
    frequency = np.hypot(np.fft.fftfreq(size)[:, None], np.fft.rfftfreq(size)[None])
    frequency[0, 0] = np.inf
    noise = np.fft.irfft2(
        np.fft.rfft2(generator.normal(size=(size, size))) * frequency ** (-exponent / 2), (size, size)
    )
    return noise / noise.std()


def fractal(size: int, generator: np.random.Generator) -> np.ndarray:
    """Clouds, stone and foliage: 1/f noise with an exponent of its own, and some noise in the hues."""
    exponent, palette = generator.uniform(1.6, 2.6), Palette(generator)
    light = power_law_noise(size, exponent, generator)
    if generator.random() < 0.3:
        light = np.abs(light) * 2 - 1.6  # ridges
    tint = power_law_noise(size, exponent + 0.3, generator)[..., None] * OPPONENT[1 + generator.integers(2)]
    return palette.ramp(light) + 0.05 * tint


def gradient(size: int, generator: np.random.Generator) -> np.ndarray:
    """Almost flat colour, as of sky and painted walls: noise that only has low frequencies, and faint grain."""
    smooth = power_law_noise(size, 4, generator)
    colours = Palette(generator).colours(2)
    grain = power_law_noise(size, generator.uniform(0.5, 1.5), generator)
    mixed = colours[0] + (colours[1] - colours[0]) * 0.5 * np.clip(smooth / 4 + 0.5, 0, 1)[..., None]
    return mixed + generator.uniform(0.01, 0.04) * grain[..., None]


def grating(size: int, generator: np.random.Generator) -> np.ndarray:
    """Stripes, sinusoidal to sharp, bent a little and unevenly coloured."""
    y, x = np.mgrid[:size, :size] * (2 * np.pi / size)
    waves = generator.integers(3, size // 12, size=2) * generator.choice([-1, 1], size=2)
    phase = waves[0] * x + (waves[1] * y if generator.random() < 0.5 else 0)
    phase = phase + generator.uniform(0, 2.5) * power_law_noise(size, 3.2, generator)
    stripes = np.tanh(np.sin(phase) * generator.uniform(0.7, 5)) * 1.4
    return _weather(Palette(generator).ramp(stripes), generator)


def checkers(size: int, generator: np.random.Generator) -> np.ndarray:
    """Fields of two or more colours on a grid."""
    fields = 2 ** int(generator.integers(2, int(np.log2(size)) - 2))
    palette = Palette(generator)
    if generator.random() < 0.5:
        colours = palette.colours(2)[np.indices((fields, fields)).sum(axis=0) % 2]
        colours = colours + generator.normal(scale=0.06, size=(fields, fields, 1))
    else:
        colours = palette.colours(fields * fields).reshape(fields, fields, 3)
    repeat = size // fields
    return _weather(colours.repeat(repeat, axis=0).repeat(repeat, axis=1), generator)


def bricks(size: int, generator: np.random.Generator) -> np.ndarray:
    """Courses of bricks or paving stones with joints between them, every other course shifted."""
    rows = 2 ** int(generator.integers(2, int(np.log2(size)) - 2))
    columns = max(rows // int(generator.choice([1, 2, 4])), 2)
    joint = generator.uniform(0.06, 0.2)
    y = np.arange(size)[:, None] * rows / size
    x = np.arange(size)[None] * columns / size + 0.5 * (np.floor(y) % 2) * generator.choice([0, 1])
    palette = Palette(generator)
    stones = palette.colours(rows * columns)[(np.floor(y) * columns + np.floor(x) % columns).astype(int)]
    across = np.minimum(y % 1, 1 - y % 1), np.minimum(x % 1, 1 - x % 1) * rows / columns
    gap = np.minimum(*across)[..., None] < joint / 2
    return _weather(np.where(gap, palette.colours(1)[0] * 0.6, stones), generator)


def patchwork(size: int, generator: np.random.Generator) -> np.ndarray:
    """Blots of every colour, soft-edged and all about as large: no two places look alike, as in a flower bed.

    The other families have one palette for the whole tile; here the three channels do not know of each other.
    """
    frequency = np.hypot(np.fft.fftfreq(size)[:, None], np.fft.rfftfreq(size)[None])
    passes = np.exp(-((frequency * size / generator.uniform(4, 12)) ** 2))
    noise = np.fft.irfft2(np.fft.rfft2(generator.normal(size=(3, size, size))) * passes, (size, size))
    noise = (noise - noise.mean(axis=(1, 2), keepdims=True)) / noise.std(axis=(1, 2), keepdims=True)
    return np.moveaxis(0.5 + 0.4 * np.tanh(1.5 * noise), 0, -1)


def leaves(size: int, generator: np.random.Generator) -> np.ndarray:
    """Dead leaves: opaque discs and blocks of power-law sizes that hide each other, each with gradient and grain.

    Sizes r are distributed as r^-3, which makes the picture look alike at all scales; its power falls about as 1/f^2
    (Lee, Mumford and Huang 2001, "Occlusion models for natural images").
    """
    count, smallest, largest = 5 * size, size / 160, size / 3.5
    radii = (smallest**-2 - generator.random(count) * (smallest**-2 - largest**-2)) ** -0.5
    order = np.argsort(-radii + generator.normal(scale=largest / 12, size=count))  # mostly small ones in front
    palette, square = Palette(generator), generator.random(count) < generator.choice([0, 0.3, 0.8])
    colours = palette.colours(count)
    picture = np.broadcast_to(palette.colours(1), (size, size, 3)).copy()
    centres, angles = generator.uniform(0, size, (count, 2)), generator.uniform(0, np.pi, count)
    ratios, slants = generator.uniform(0.5, 1, count), generator.normal(scale=0.12, size=(count, 2))
    for leaf in order:
        _paint(
            picture, centres[leaf], radii[leaf], ratios[leaf], angles[leaf], square[leaf], colours[leaf], slants[leaf]
        )
    return _weather(picture, generator)


def _paint(
    picture: np.ndarray, centre: np.ndarray, radius: float, ratio: float, angle: float, square: bool,
    colour: np.ndarray, slant: np.ndarray,
) -> None:  # fmt: skip
    """Paint one leaf with smooth edges onto a picture that wraps around."""
    reach = int(radius * (1.5 if square else 1)) + 2
    first = np.floor(centre).astype(int) - reach
    steps = np.arange(2 * reach + 1)
    dy, dx = (first[0] + steps - centre[0])[:, None], (first[1] + steps - centre[1])[None]
    along, across = (np.cos(angle) * dx + np.sin(angle) * dy), (np.cos(angle) * dy - np.sin(angle) * dx) / ratio
    distance = np.maximum(np.abs(along), np.abs(across)) if square else np.hypot(along, across)
    cover = np.clip(radius - distance + 0.5, 0, 1)[..., None]
    shade = colour * (1 + slant[0] * along / radius + slant[1] * across / radius)[..., None]
    where = np.ix_((first[0] + steps) % len(picture), (first[1] + steps) % len(picture))
    under = picture[where]
    picture[where] = under + cover * (shade - under)


def _weather(picture: np.ndarray, generator: np.random.Generator) -> np.ndarray:
    """Lay faint 1/f noise over a picture, in lightness, as grain, wear and shadow."""
    noise = power_law_noise(len(picture), generator.uniform(1.0, 2.2), generator)
    return picture * (1 + generator.uniform(0.03, 0.15) * noise[..., None])


FAMILIES: dict[str, Callable[[int, np.random.Generator], np.ndarray]] = {
    "leaves": leaves, "fractal": fractal, "gradient": gradient,
    "grating": grating, "checkers": checkers, "bricks": bricks, "patchwork": patchwork,
}  # fmt: skip

"""How a tile of each family is made: (size, generator) -> (size, size, 3) about [0, 1]."""


@dataclass(frozen=True)
class Atlas:
    """All tiles and their halvings down to 16 x 16 texels in one picture, each framed by what follows as it repeats."""

    picture: Tensor  # (1, 3, H, W) colours
    # (tiles · levels, 4) per tile and size, in the coordinates of `grid_sample`: where its first texel begins, x and y,
    # and what one texel of the full size measures
    entries: Tensor
    size: int  # side of a tile in texels
    levels: int  # sizes that every tile is there in, the full one included

    def sample(self, tile: Tensor, place: Tensor, footprint: Tensor) -> Tensor:
        """Return colours (3, N), trilinear: between four texels and between two sizes.

        `tile` (N,) int32 is repeated endlessly; `place` (N, 2) is x and y, and `footprint` (N,) the side of a pixel, in
        texels of the full size.
        """
        level = footprint.clamp(1.0, float(1 << (self.levels - 1))).log2_()
        fine = level.floor().clamp_(max=self.levels - 2)
        blend = level.sub_(fine)
        row = tile * self.levels + fine.int()
        place = place - (place * (1 / self.size)).floor_().mul_(self.size) + 0.5
        return torch.lerp(self._bilinear(row, place), self._bilinear(row + 1, place), blend)

    def _bilinear(self, row: Tensor, place: Tensor) -> Tensor:
        entry = self.entries.index_select(0, row)
        grid = torch.addcmul(entry[:, :2], place, entry[:, 2:])
        return F.grid_sample(self.picture, grid.view(1, 1, -1, 2), align_corners=False)[0, :, 0]


def atlas(settings: TextureSettings, device: torch.device) -> Atlas:
    """Return the pool of tiles that settings describe, made once per process and device."""
    return _cached(settings.model_dump_json(exclude=NOT_IN_TILES), device)


@lru_cache(maxsize=8)
def _cached(settings: str, device: torch.device) -> Atlas:
    if device.type == "cpu":
        return lay_out(make_tiles(TextureSettings.model_validate_json(settings)))
    made = _cached(settings, torch.device("cpu"))
    return Atlas(made.picture.to(device), made.entries.to(device), made.size, made.levels)


def lay_out(tiles: list[np.ndarray]) -> Atlas:
    """Set tiles (size, size, 3) and their halvings side by side."""
    size = len(tiles[0])
    sizes = [size >> level for level in range((size // SMALLEST).bit_length())]
    # In its block, the full size is left and the others stand below each other to its right.
    corners = [(0, 0)] + [(size + 2, sum(side + 2 for side in sizes[1:level])) for level in range(1, len(sizes))]
    block = size + 2 + size // 2 + 2, max(size + 2, sum(side + 2 for side in sizes[1:]))
    columns = math.isqrt(len(tiles) - 1) + 1
    width, height = columns * block[0], -(-len(tiles) // columns) * block[1]
    picture = np.zeros((height, width, 3), dtype=np.float32)
    entries = []
    for number, tile in enumerate(tiles):
        for level, (side, (right, below)) in enumerate(zip(sizes, corners, strict=True)):
            x, y = number % columns * block[0] + right, number // columns * block[1] + below
            picture[y : y + side + 2, x : x + side + 2] = np.pad(tile, ((1, 1), (1, 1), (0, 0)), mode="wrap")
            entries.append(
                (2 * (x + 1) / width - 1, 2 * (y + 1) / height - 1, 2 / 2**level / width, 2 / 2**level / height)
            )
            tile = tile.reshape(side // 2, 2, side // 2, 2, 3).mean(axis=(1, 3))
    channels = torch.from_numpy(np.ascontiguousarray(picture.transpose(2, 0, 1)))[None]
    return Atlas(channels, torch.tensor(entries, dtype=torch.float32), size, len(sizes))


def make_tiles(settings: TextureSettings) -> list[np.ndarray]:
    """Return the pool's tiles, each (size, size, 3) in [0, 1], families in turn as their weights say."""
    photographs = find_photographs(settings.photographs)
    shares = dict(settings.weights)
    if photographs:
        others = sum(shares.values())
        shares = {name: weight / others * (1 - settings.photograph_share) for name, weight in shares.items()}
        shares["photograph"] = settings.photograph_share
    tiles = []
    for number, family in enumerate(_in_turn(shares, settings.tiles)):
        generator = np.random.Generator(np.random.Philox(key=(1 << 64) | number))
        if family == "photograph":
            tile = _cut(photographs[number % len(photographs)], settings.tile_size, generator)
        else:
            tile = FAMILIES[family](settings.tile_size, generator)
        tiles.append(np.clip(tile, 0, 1))
    return tiles


def _in_turn(shares: dict[str, float], count: int) -> list[str]:
    """Name `count` families such that every beginning of the list has them about in their shares."""
    total, given, order = sum(shares.values()), dict.fromkeys(shares, 0), []
    for number in range(1, count + 1):
        name = max(shares, key=lambda family: shares[family] / total * number - given[family])
        given[name] += 1
        order.append(name)
    return order


def find_photographs(folder: Path | None) -> list[Path]:
    """Return the pictures in a folder, sorted by name, or those of scikit-image; none where no folder is given.

    Raises:
        FileNotFoundError: There is no such folder, no picture in it, or no scikit-image.
    """
    if folder is None:
        return []
    if folder == SCIKIT_IMAGE and not folder.exists():
        return _of_scikit_image()
    found = sorted(files_in(folder))
    if not found:
        raise FileNotFoundError(
            f"textures.photographs: no readable images in {folder}; set it to a folder of images, or to null"
        )
    return found


def _of_scikit_image() -> list[Path]:
    """Return the photographs of scikit-image that are CC0 or in the public domain, by its own list of sources."""
    try:
        import skimage
    except ImportError as error:
        raise FileNotFoundError(
            f"textures.photographs=scikit-image: scikit-image is not installed; {how_to_install('skimage')}, or set "
            "it to a folder of images or null"
        ) from error
    folder = Path(skimage.__file__).parent / "data"
    found = [path for path in (folder / name for name in PUBLIC_DOMAIN) if path.is_file()]
    if not found:
        raise FileNotFoundError(
            f"textures.photographs=scikit-image: its sample images are missing from {folder}; reinstall scikit-image"
        )
    return found


def _cut(path: Path, size: int, generator: np.random.Generator) -> np.ndarray:
    """Cut a square out of a photograph and fade its edges into each other, so that it repeats without seams."""
    margin = size // 8
    picture = Image.fromarray(read_picture(path, "photograph"))
    side = int(min(picture.size) * generator.uniform(0.5, 1))
    left, top = (int(generator.integers(length - side + 1)) for length in picture.size)
    square = picture.resize((size + margin,) * 2, Image.Resampling.LANCZOS, box=(left, top, left + side, top + side))
    pixels = np.asarray(square, dtype=np.float64) / 255
    fade = (np.arange(margin) + 0.5)[:, None] / margin
    for _ in range(2):
        pixels[:margin] = fade[..., None] * pixels[:margin] + (1 - fade[..., None]) * pixels[size : size + margin]
        pixels = pixels[:size].swapaxes(0, 1)
    return pixels
