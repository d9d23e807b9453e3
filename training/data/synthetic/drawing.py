"""Drawing synthetic scenes: where layers are, how they and the camera move, and what they look like.

Random numbers are drawn in blocks, one per seed, and read in the same order for every scene of a batch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from midway_hub.training.data.synthetic.settings import PLANES, SHAPES, TextureSettings, WorldSettings
from midway_hub.training.data.synthetic.surfaces import STRUCTURES, VARIANTS
from midway_hub.training.data.transfer import to_device

FIRST_HELD_OUT = 1 << 62
LAST_SEED = (1 << 63) - 1
STREAM = 0x6D6964776179  # keeps scenes apart from other uses of the same numbers

CIRCLE = 24
SLACK = 1.02  # a circle lies within the polygon through CIRCLE points that are this much farther out
VERTICAL = 0.3  # cameras rise and sink less than they go sideways, and stay above the ground
WATCHED = 0.35  # distance from the horizon, in frame sides, at which ground and wall are as sharp as was drawn
LOOK_DOWN, LEAN = np.radians(10), np.radians(6)
FAINT_CONTRAST = (0.02, 0.4)  # factor on the contrast of a faint layer
STREAK_DENSITY = (0.01, 0.3)  # factor on the texels per unit of length along streaks
MARKING_OPACITY = (0.4, 0.9)
LANE_WIDTH = (1.5, 4.0)  # in units of space; cameras are 0.6 to 1.6 above the ground
DASH_PERIOD = (4.0, 12.0)  # in units of space
REACH = 40.0  # how far ground and wall are seen, in units of space


def held_out_seeds(count: int, start: int = 0) -> range:
    """Return seeds of scenes that no training run sees: `count` from 2^62 + `start` on."""
    if count < 0 or start < 0 or FIRST_HELD_OUT + start + count > LAST_SEED:
        raise ValueError(f"held-out seeds need count >= 0 and start >= 0 below 2^62, got count={count}, start={start}")
    return range(FIRST_HELD_OUT + start, FIRST_HELD_OUT + start + count)


def check_seed(seed: int) -> int:
    """Return a seed as an int, or refuse what is not in [0, 2^63)."""
    if isinstance(seed, bool) or not isinstance(seed, (int, np.integer)) or not 0 <= int(seed) <= LAST_SEED:
        raise ValueError(f"the seed of a scene must be an integer from 0 to 2^63 - 1, got {seed!r}")
    return int(seed)


class Draws:
    """Uniform numbers of B scenes, handed out in order.

    Every scene has blocks of its own, keyed by its seed, so that it does not depend on its neighbours in the batch.
    What later versions added to scenes draws from another block, so that older scenes stay as they were.
    """

    def __init__(self, seeds: Sequence[int], count: int, *, block: int = 0) -> None:
        blocks = [
            np.random.Generator(np.random.Philox(key=(STREAM + block << 64) | check_seed(seed))).random(count)
            for seed in seeds
        ]
        self._numbers = np.stack(blocks)
        self._used = 0

    def unit(self, *shape: int) -> np.ndarray:
        """Uniform numbers (B, *shape) in [0, 1)."""
        first, self._used = self._used, self._used + int(np.prod(shape, dtype=int))
        if self._used > self._numbers.shape[1]:
            raise RuntimeError(f"a scene has {self._numbers.shape[1]} random numbers, but {self._used} were requested")
        return self._numbers[:, first : self._used].reshape(len(self._numbers), *shape)

    def between(self, low: float, high: float, *shape: int) -> np.ndarray:
        """Uniform numbers in [low, high)."""
        return low + (high - low) * self.unit(*shape)

    def signed(self, limit: float, *shape: int) -> np.ndarray:
        """Uniform numbers in [-limit, limit)."""
        return self.between(-limit, limit, *shape)

    def log_between(self, low: float, high: float, *shape: int) -> np.ndarray:
        """Numbers in [low, high) whose logarithm is uniform."""
        return np.exp(self.between(np.log(low), np.log(high), *shape))

    def happens(self, probability: float, *shape: int) -> np.ndarray:
        return self.unit(*shape) < probability

    def whole(self, low: int, high: int, *shape: int) -> np.ndarray:
        """Integers in [low, high]."""
        return low + (self.unit(*shape) * (high - low + 1)).astype(np.int64)

    def which(self, weights: Sequence[float], *shape: int) -> np.ndarray:
        """Indices, each as often as its weight says."""
        shares = np.cumsum(weights) / np.sum(weights)
        return np.searchsorted(shares[:-1], self.unit(*shape), side="right")

    def disc(self, limit: float, *shape: int) -> np.ndarray:
        """Vectors (B, *shape, 2) uniform over a disc of radius `limit`."""
        angle, length = self.between(0, 2 * np.pi, *shape), limit * np.sqrt(self.unit(*shape))
        return np.stack([length * np.cos(angle), length * np.sin(angle)], axis=-1)


# Motion: flat layers in space seen by a moving camera, one homography per layer and moment.


@dataclass(frozen=True)
class Motion:
    """Camera and layers of B scenes with K layers, float64. Lengths in units of space, angles in radians.

    All rates are per frame, times `strength`. Camera at time 0: at the origin, x right, y down, z ahead.
    """

    focal: np.ndarray  # (B,) focal length in frame sides
    sway: np.ndarray  # (B,) how quickly the motion turns back, in radians per frame; short clips hardly notice
    strength: np.ndarray  # (B,) factor of all rates
    camera_shift: np.ndarray  # (B, 3) translation
    camera_turn: np.ndarray  # (B, 3) pitch, yaw, roll
    camera_zoom: np.ndarray  # (B,) logarithm of the growth of the focal length
    origin: np.ndarray  # (B, K, 3) centre of the layers
    # (B, K, 3, 2) directions of the layers' own coordinates u and v, orthogonal; their lengths are one unit
    axes: np.ndarray
    shift: np.ndarray  # (B, K, 3) the layers' own translation
    spin: np.ndarray  # (B, K) their rotation
    growth: np.ndarray  # (B, K) logarithm of their growth

    def passed(self, times: np.ndarray) -> np.ndarray:
        """How far motion has come at times (B, T) in frames: 0 at 0, 1 at 1, and turning back before long."""
        sway = self.sway[:, None]
        return np.sin(sway * times) / np.sin(sway)

    def trimmed(self, keep: np.ndarray) -> Motion:
        """Return the motion of some of the layers alone."""
        layered = {name: getattr(self, name)[:, keep] for name in ("origin", "axes", "shift", "spin", "growth")}
        return replace(self, **layered)

    def at(self, times: np.ndarray) -> np.ndarray:
        """Return the homographies at times (B, T) in frames.

        (B, T, K, 3, 3), from a layer's (u, v, 1) to depth · (x, y, 1), places in frame sides from the centre.
        """
        passed = self.strength[:, None] * self.passed(times)
        camera = passed[..., None]
        layer = camera[:, :, None]
        size = np.exp(self.growth[:, None] * layer[..., 0])[..., None]
        angle = self.spin[:, None] * layer[..., 0]
        cosine, sine = np.cos(angle)[..., None] * size, np.sin(angle)[..., None] * size
        u, v = self.axes[:, None, ..., 0], self.axes[:, None, ..., 1]
        u_length, v_length = (np.sqrt((axis**2).sum(axis=-1, keepdims=True)) for axis in (u, v))
        u_unit, v_unit = u / u_length, v / v_length
        place = self.origin[:, None] + self.shift[:, None] * layer - (self.camera_shift[:, None] * camera)[:, :, None]
        columns = np.stack(
            [u_length * (cosine * u_unit + sine * v_unit), v_length * (cosine * v_unit - sine * u_unit), place], axis=-1
        )
        seen = rotation(self.camera_turn[:, None] * camera)[:, :, None] @ columns
        focal = self.focal[:, None] * np.exp(self.camera_zoom[:, None] * passed)
        seen[..., :2, :] *= focal[:, :, None, None, None]
        return seen


def rotation(angles: np.ndarray) -> np.ndarray:
    """Return rotations (..., 3, 3) by pitch, then yaw, then roll, given as (..., 3)."""
    matrix = np.broadcast_to(np.eye(3), (*angles.shape[:-1], 3, 3))
    for axis in range(3):
        cosine, sine = np.cos(angles[..., axis]), np.sin(angles[..., axis])
        turn = np.zeros((*angles.shape[:-1], 3, 3))
        first, second = (axis + 1) % 3, (axis + 2) % 3
        turn[..., axis, axis] = 1
        turn[..., first, first], turn[..., second, second] = cosine, cosine
        turn[..., first, second], turn[..., second, first] = -sine, sine
        matrix = turn @ matrix
    return matrix


def within(motion: Motion, limit: np.ndarray, present: np.ndarray, planes: int, frame: tuple[float, float]) -> Motion:
    """Slow scenes down until no visible point moves farther than `limit` (B,), in frame sides, from time 0 to time 1.

    The first `planes` layers are unbounded planes, the others objects of radius 1 in u and v. `present` (B, K) says
    which there are, `frame` is height and width in frame sides.
    """
    start, end = np.zeros((len(limit), 1)), np.ones((len(limit), 1))
    now = motion.at(start)[:, 0]
    points = _witnesses(now, planes, frame)
    points[~present] = np.nan
    before = _project(now, points)
    for _ in range(12):
        moved = _project(motion.at(end)[:, 0], points) - before
        farthest = np.nan_to_num(np.hypot(moved[..., 0], moved[..., 1]), nan=0.0, posinf=1e3).max(axis=(1, 2))
        too_far = farthest > limit * (1 + 1e-9)
        if not too_far.any():
            return motion
        slower = np.where(too_far, 0.995 * limit / np.maximum(farthest, 1e-12), 1.0)
        motion = replace(motion, strength=motion.strength * slower)
    return motion


def _witnesses(homographies: np.ndarray, planes: int, frame: tuple[float, float]) -> np.ndarray:
    """Points (B, K, P, 2) of layers that move farthest: the frame's border and middle on planes, the rim on objects."""
    scenes, layers = homographies.shape[:2]
    turn = np.arange(CIRCLE) * 2 * np.pi / CIRCLE
    rim = SLACK * np.stack([np.cos(turn), np.sin(turn)], axis=-1)
    grid = np.stack(np.meshgrid(np.linspace(-0.5, 0.5, 7) * frame[1], np.linspace(-0.5, 0.5, 7) * frame[0]), axis=-1)
    grid = grid.reshape(-1, 2)
    points = np.full((scenes, layers, max(len(grid), len(rim)), 2), np.nan)
    points[:, planes:, : len(rim)] = rim
    points[:, :planes, : len(grid)] = _project(np.linalg.inv(homographies[:, :planes]), grid)
    return points


def _project(homographies: np.ndarray, points: np.ndarray) -> np.ndarray:
    """Map points (..., P, 2) by homographies (..., 3, 3); NaN where they fall behind."""
    mapped = points @ homographies[..., :2].swapaxes(-1, -2) + homographies[..., None, :, 2]
    depth = np.where(mapped[..., 2:] > 1e-9, mapped[..., 2:], np.nan)
    return mapped[..., :2] / depth


# Placement: where a scene's layers are.


@dataclass(frozen=True)
class Placement:
    """The layers of B scenes: background, ground, wall, then N objects; K = N + 3."""

    present: np.ndarray  # (B, K) whether the layer is there
    shape: np.ndarray  # (B, N) index into `SHAPES`
    scale: np.ndarray  # (B, K) pixels of the first frame that one unit of a layer's u and v takes, about
    motion: Motion  # where everything is when


def draw_placement(settings: WorldSettings, draws: Draws, later: Draws) -> Placement:
    """Draw layers and motion within the ranges of the settings."""
    side, most = min(settings.size), settings.objects[1]
    focal = draws.between(0.9, 1.6)
    number = draws.whole(*settings.objects)
    ground, wall = draws.happens(settings.ground_probability, 1), draws.happens(settings.wall_probability, 1)
    present = np.concatenate([np.ones_like(ground), ground, wall, np.arange(most) < number[:, None]], axis=1)
    shape = draws.which([settings.shapes.get(name, 0.0) for name in SHAPES], most)

    height, aside = draws.between(0.6, 1.6), draws.between(1.0, 2.5)
    depth = np.concatenate(
        [np.full((len(focal), 1), 2 * settings.depth[1]), draws.log_between(*settings.depth, most)], axis=1
    )
    radius = draws.log_between(*settings.object_radius, most)
    plane_origin, plane_axes = _draw_planes(draws, height, aside)
    origin, axes = _draw_facing(settings, draws, focal, depth, radius)
    standing = ground & draws.happens(0.8, most)
    floor = height[:, None] - 0.8 * radius * depth[:, 1:] / focal[:, None]
    origin[:, 1:, 1] = np.where(standing, np.minimum(origin[:, 1:, 1], floor), origin[:, 1:, 1])

    scale = np.concatenate(
        [(focal / depth[:, 0])[:, None], WATCHED / height[:, None], WATCHED / aside[:, None], radius], axis=1
    )
    drawn = _draw_motion(settings, draws, focal, depth)
    motion = Motion(
        focal=focal,
        origin=np.concatenate([origin[:, :1], plane_origin, origin[:, 1:]], axis=1),
        axes=np.concatenate([axes[:, :1], plane_axes, axes[:, 1:]], axis=1),
        **drawn,
    )
    motion = _join_limbs(motion, later.happens(settings.articulation, most), later)
    limit = draws.between(*settings.motion.displacement)
    frame = settings.size[0] / side, settings.size[1] / side
    return Placement(present, shape, scale * side, within(motion, limit, present, len(PLANES), frame))


def _join_limbs(motion: Motion, limb: np.ndarray, draws: Draws) -> Motion:
    """Turn objects into limbs of the one before: bars at its distance, carried along, that turn around a joint.

    `limb` (B, N) bool says which objects; the first is never one.
    """
    joint, slim = draws.signed(0.7, limb.shape[1], 2), draws.between(0.12, 0.35, limb.shape[1])
    limb[:, :1] = False
    origin, axes, shift = motion.origin.copy(), motion.axes.copy(), motion.shift.copy()
    spin, growth = motion.spin.copy(), motion.growth.copy()
    for index in range(1, limb.shape[1]):
        own, carrier = index + len(PLANES), index + len(PLANES) - 1
        limb[:, index] &= ~limb[:, index - 1]  # of a limb there is no limb
        rows = np.flatnonzero(limb[:, index])
        at_joint = (axes[rows, carrier] @ joint[rows, index][..., None])[..., 0]
        origin[rows, own] = 0.995 * (origin[rows, carrier] + at_joint)
        axes[rows, own, :, 1] *= slim[rows, index, None]
        shift[rows, own] = 0.995 * shift[rows, carrier]
        spin[rows, carrier] = growth[rows, carrier] = growth[rows, own] = 0
    return replace(motion, origin=origin, axes=axes, shift=shift, spin=spin, growth=growth)


def _draw_planes(draws: Draws, height: np.ndarray, aside: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Origins (B, 2, 3) and axes (B, 2, 3, 2) of ground and wall, upright to each other, before a tilted camera."""
    zero = np.zeros_like(height)
    tilt = rotation(np.stack([draws.signed(LOOK_DOWN), zero, draws.signed(LEAN)], axis=-1))
    turned = rotation(np.stack([zero, draws.signed(np.radians(20)), zero], axis=-1))
    side = np.where(draws.happens(0.5), 1.0, -1.0)
    origin = np.stack([np.stack([zero, height, zero], -1), np.stack([side * aside, zero, zero], -1)], axis=1)
    ground = np.array([[1.0, 0], [0, 0], [0, 1]])
    wall = turned @ np.array([[0.0, 0], [0, 1], [1, 0]])
    axes = np.stack([np.broadcast_to(ground, wall.shape), wall], axis=1)
    return (tilt[:, None] @ origin[..., None])[..., 0], tilt[:, None] @ axes


def _draw_facing(
    settings: WorldSettings, draws: Draws, focal: np.ndarray, depth: np.ndarray, radius: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Origins (B, 1 + N, 3) and axes (B, 1 + N, 3, 2) of background and objects, which face the camera more or less."""
    scenes, layers = depth.shape
    half = 0.5 * np.array(settings.size[::-1]) / min(settings.size)
    middle = np.zeros((scenes, layers, 2))
    middle[:, 1:] = draws.signed(0.9, layers - 1, 2) * half
    origin = np.concatenate([middle * (depth / focal[:, None])[..., None], depth[..., None]], axis=-1)
    lean = draws.disc(np.radians(settings.tilt), layers)
    roll = draws.between(-np.pi, np.pi, layers, 1)
    unit = np.concatenate([np.ones((scenes, 1)), radius * depth[:, 1:] / focal[:, None]], axis=1)
    zero = np.zeros_like(roll)
    upright = rotation(np.concatenate([zero, zero, roll], axis=-1))[..., :2]
    leaning = rotation(np.concatenate([lean, zero], axis=-1))
    return origin, leaning @ upright * unit[..., None, None]


def _draw_motion(settings: WorldSettings, draws: Draws, focal: np.ndarray, depth: np.ndarray) -> dict[str, np.ndarray]:
    """Rates of camera and layers, by the names that `Motion` gives them."""
    ranges, most = settings.motion, depth.shape[1] - 1
    moving = 1.0 - draws.happens(ranges.still_camera, 1)
    sideways = draws.disc(ranges.camera_shift) * np.array([1, VERTICAL])
    forward = draws.signed(ranges.camera_forward, 1)
    turn, roll = draws.disc(np.radians(ranges.camera_turn)), draws.signed(np.radians(ranges.camera_roll), 1)
    zoom = draws.signed(np.log1p(ranges.camera_zoom), 1)
    own = 1.0 - draws.happens(ranges.still_object, most)
    pixels = np.concatenate([draws.disc(ranges.background_shift, 1), draws.disc(ranges.object_shift, most)], axis=1)
    if ranges.snap:
        patch = ranges.snap / min(settings.size)
        pixels = np.round(pixels / patch) * patch
    pixels[:, 1:] *= own[..., None]
    shift = np.zeros((len(focal), most + 3, 3))
    shift[:, [0, *range(3, most + 3)], :2] = pixels * (depth / focal[:, None])[..., None]
    planes = np.zeros((len(focal), 3))
    return {
        "sway": draws.between(0.3, 0.6),
        "strength": np.ones(len(focal)),
        "camera_shift": np.concatenate([sideways, forward], axis=1) * moving,
        "camera_turn": np.concatenate([turn, roll], axis=1) * moving,
        "camera_zoom": (zoom * moving)[:, 0],
        "shift": shift,
        "spin": np.concatenate([planes, draws.signed(np.radians(ranges.object_turn), most) * own], axis=1),
        "growth": np.concatenate([planes, draws.signed(np.log1p(ranges.object_scale), most) * own], axis=1),
    }


# Looks: outline, texture, colours and shading of layers. The columns of `Looks.paint`:
TEXTURE = slice(0, 6)  # (u, v, 1) to texels: three numbers for x, three for y
GAIN, OFFSET = slice(6, 9), slice(9, 12)  # what a texture's R, G and B are multiplied by, and what is added
LIGHT = slice(12, 16)  # light along u, along v and towards the camera; and how far the layer bulges, 0 to 1
TILE, DENSITY = 16, 17  # which tile, and texels per unit of u and v
MARKINGS = slice(18, 23)  # opacity (0 for none), lanes per unit of u and their phase, dashes per unit of v and theirs


@dataclass(frozen=True)
class Looks:
    """What the K layers of B scenes look like: the planes, then the objects."""

    label: Tensor  # (B, K) uint8 class
    present: Tensor  # (B, K) whether the layer is there
    nearest: Tensor  # (B, K) inverse depth below which a layer is not seen
    outline: Tensor  # (B, K) int32 row of `silhouettes`, of the objects
    structure: Tensor  # (B, K) int32 row of `structures` that an object is cut out by, -1 for none
    paint: Tensor  # (B, K, 23) what colours depend on, by the columns above
    planes: int  # how many of the layers are planes: they come first and have no outline

    def rows(self, index: Tensor) -> Looks:
        return self._each(lambda tensor: tensor[index])

    def trimmed(self, keep: np.ndarray) -> Looks:
        """Return some of the layers, chosen by (K,) bool."""
        kept = torch.from_numpy(keep)
        return replace(self._each(lambda tensor: tensor[:, kept]), planes=int(keep[: self.planes].sum()))

    def to(self, device: torch.device) -> Looks:
        return self._each(lambda tensor: to_device(tensor, device))

    def _each(self, change: Callable[[Tensor], Tensor]) -> Looks:
        names = ("label", "present", "nearest", "outline", "structure", "paint")
        return replace(self, **{name: change(getattr(self, name)) for name in names})


def draw_looks(settings: WorldSettings, draws: Draws, later: Draws, surface: Draws, placement: Placement) -> Looks:
    """Draw the looks of placed layers; `surface` decides which of them are faint, streaked or marked."""
    scenes, layers = placement.present.shape
    objects = layers - len(PLANES)
    label = np.concatenate(
        [np.broadcast_to(np.arange(len(PLANES)), (scenes, 3)), len(PLANES) + placement.shape], axis=1
    )
    nearest = np.full((scenes, layers), -1.0)
    nearest[:, 1 : len(PLANES)] = 1 / REACH
    outline = np.zeros((scenes, layers), dtype=np.int64)
    outline[:, len(PLANES) :] = placement.shape * VARIANTS + draws.whole(0, VARIANTS - 1, objects)
    density = draws.log_between(*settings.textures.sharpness, layers) * placement.scale
    texture = _draw_texture(settings.textures, draws, density)
    colour = _fade(_draw_colour(settings.textures.recolor, draws, layers), settings.textures.faint, surface)
    paint = np.concatenate(
        [
            _streak(texture, settings.textures.streaks, surface),
            colour,
            _draw_light(settings.effects.shading, draws, layers),
            draws.whole(0, settings.textures.tiles - 1, layers, 1),
            density[..., None],
            _draw_markings(settings.textures.markings, surface, layers),
        ],
        axis=-1,
    )
    return Looks(
        label=torch.from_numpy(label.astype(np.uint8)),
        present=torch.from_numpy(placement.present),
        nearest=torch.from_numpy(nearest).float(),
        outline=torch.from_numpy(outline.astype(np.int32)),
        structure=torch.from_numpy(_draw_structures(settings, later, objects)),
        paint=torch.from_numpy(paint).float(),
        planes=len(PLANES),
    )


def _draw_structures(settings: WorldSettings, draws: Draws, objects: int) -> np.ndarray:
    """Draw which objects are cut out, and as what: (B, K)."""
    cut, which = draws.happens(settings.structures, objects), draws.whole(0, STRUCTURES - 1, objects)
    planes = np.full((len(cut), len(PLANES)), -1)
    return np.concatenate([planes, np.where(cut, which, -1)], axis=1).astype(np.int32)


def _draw_texture(settings: TextureSettings, draws: Draws, density: np.ndarray) -> np.ndarray:
    """Turn, mirror and move the texture: (B, K, 6)."""
    layers = density.shape[1]
    angle, mirror = draws.between(0, 2 * np.pi, layers), np.where(draws.happens(0.5, layers), 1.0, -1.0)
    start = draws.between(0, settings.tile_size, layers, 2)
    cosine, sine = density * np.cos(angle), density * np.sin(angle)
    return np.stack([cosine, -sine * mirror, start[..., 0], sine, cosine * mirror, start[..., 1]], axis=-1)


def _streak(texture: np.ndarray, probability: float, draws: Draws) -> np.ndarray:
    """Stretch some of the textures (B, K, 6) towards the horizon: along v on the ground, along u on the wall."""
    density = np.where(draws.happens(probability, 2), draws.log_between(*STREAK_DENSITY, 2), 1.0)
    streaked = texture.copy()
    streaked[:, PLANES.index("ground"), [1, 4]] *= density[:, :1]
    streaked[:, PLANES.index("wall"), [0, 3]] *= density[:, 1:]
    return streaked


def _draw_markings(probability: float, draws: Draws, layers: int) -> np.ndarray:
    """Draw the ground's lane markings: (B, K, 5), zeros for the other layers."""
    opacity = draws.happens(probability) * draws.between(*MARKING_OPACITY)
    lanes = 1 / draws.between(*LANE_WIDTH)
    dashes = 1 / draws.between(*DASH_PERIOD)
    lane_phase = draws.between(0, 6)  # several lanes, so that the solid lines fall anywhere
    dash_phase = draws.unit()
    markings = np.zeros((len(opacity), layers, 5))
    markings[:, PLANES.index("ground")] = np.stack([opacity, lanes, lane_phase, dashes, dash_phase], axis=-1)
    return markings


def _draw_colour(amount: float, draws: Draws, layers: int) -> np.ndarray:
    """Change contrast, brightness and tint around mid grey: (B, K, 6)."""
    contrast = 1 + amount * (draws.between(-0.4, 0.3, layers, 1) + draws.signed(0.15, layers, 3))
    middle = 0.5 + amount * (draws.signed(0.2, layers, 1) + draws.signed(0.08, layers, 3))
    return np.concatenate([contrast, middle - 0.5 * contrast], axis=-1)


def _fade(colour: np.ndarray, probability: float, draws: Draws) -> np.ndarray:
    """Replace some layers' gain and offset (B, K, 6) by a low contrast around a colour from dark to bright."""
    layers = colour.shape[1]
    faint = draws.happens(probability, layers, 1)
    contrast = colour[..., :3] * draws.log_between(*FAINT_CONTRAST, layers, 1)
    middle = draws.between(0.05, 0.95, layers, 1) * (1 + draws.signed(0.2, layers, 3))
    return np.where(faint, np.concatenate([contrast, middle - 0.5 * contrast], axis=-1), colour)


def _draw_light(probability: float, draws: Draws, layers: int) -> np.ndarray:
    """Draw a light for objects that are shaded: (B, K, 4)."""
    shaded = draws.happens(probability, layers) * draws.between(0.3, 0.9, layers)
    shaded[:, : len(PLANES)] = 0
    angle, height = draws.between(0, 2 * np.pi, layers), draws.between(0.3, 0.9, layers)
    aside = shaded * np.sqrt(1 - height**2)
    bulge = draws.between(0.5, 0.98, layers)
    return np.stack([aside * np.cos(angle), aside * np.sin(angle), shaded * height, bulge], axis=-1)
