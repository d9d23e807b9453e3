"""Sample the parameters of synthetic scenes: the layout of the layers, their motion and the camera's, and appearance.

A scene is a stack of K flat layers: three unbounded planes (background, ground, wall), then N objects. Each layer has
its own 2D coordinates (u, v). Lengths in 3D are in world units; a "frame side" is the shorter side of the frame.

Each seed has its own blocks of random numbers, which are read in the same order for all B scenes of a batch. Adding,
removing or reordering a draw therefore changes the scenes.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.training.data.synthetic.settings import PLANES, SHAPES, TextureSettings, WorldSettings
from midway_hub.training.data.synthetic.surfaces import STRUCTURES, VARIANTS

FIRST_HELD_OUT = 1 << 62  # training only uses seeds below this one
LAST_SEED = (1 << 63) - 1
STREAM_KEY = 0x6D6964776179  # separates the scenes' random numbers from other uses of the same seeds

RIM_POINTS = 24  # points around an object at which its displacement is measured
RIM_RADIUS = 1.02  # large enough for the polygon through these points to contain the unit circle
VERTICAL_SHIFT_RATIO = 0.3  # the camera moves less vertically than sideways, which keeps it above the ground
SHARPNESS_DISTANCE = 0.35  # frame sides from the horizon at which ground and wall have the sampled sharpness
MAX_GROUND_PITCH = np.radians(10)  # of ground and wall relative to the camera
MAX_GROUND_ROLL = np.radians(6)
FAINT_CONTRAST = (0.02, 0.4)  # factor on the contrast of a faint layer
STREAK_DENSITY = (0.01, 0.3)  # factor on the texels per unit of length along streaks
MARKING_OPACITY = (0.4, 0.9)
LANE_WIDTH = (1.5, 4.0)  # world units; the camera is 0.6 to 1.6 above the ground
DASH_PERIOD = (4.0, 12.0)  # world units
MAX_PLANE_DEPTH = 40.0  # world units; ground and wall end at this depth


def held_out_seeds(count: int, start: int = 0) -> range:
    """Return `count` seeds that training never uses, beginning at 2^62 + `start`.

    Raises:
        ValueError: `count` or `start` is negative, or the range exceeds the largest seed.
    """
    if count < 0 or start < 0 or FIRST_HELD_OUT + start + count > LAST_SEED:
        raise ValueError(f"held-out seeds need count >= 0 and start >= 0 below 2^62, got count={count}, start={start}")
    return range(FIRST_HELD_OUT + start, FIRST_HELD_OUT + start + count)


def check_seed(seed: int) -> int:
    """Return the seed as an int, or raise a ValueError if it is not an integer in [0, 2^63)."""
    if isinstance(seed, bool) or not isinstance(seed, (int, np.integer)) or not 0 <= int(seed) <= LAST_SEED:
        raise ValueError(f"the seed of a scene must be an integer from 0 to 2^63 - 1, got {seed!r}")
    return int(seed)


class Draws:
    """A batch of random streams, one per scene. The methods return arrays of shape (B, *shape).

    Each stream depends only on its seed and block, so a scene is independent of the others in the batch.

    Args:
        seeds: One per scene.
        count: Length of each stream.
        block: Selects one of several independent streams of a seed. Features that were added later use other blocks,
            so that existing scenes stay unchanged.
    """

    def __init__(self, seeds: Sequence[int], count: int, *, block: int = 0) -> None:
        streams = [
            np.random.Generator(np.random.Philox(key=((STREAM_KEY + block) << 64) | check_seed(seed))).random(count)
            for seed in seeds
        ]
        self._numbers = np.stack(streams)
        self._used = 0

    def random(self, *shape: int) -> np.ndarray:
        """Sample uniformly from [0, 1).

        Raises:
            RuntimeError: The streams are exhausted.
        """
        start = self._used
        self._used = self._used + int(np.prod(shape, dtype=int))
        if self._used > self._numbers.shape[1]:
            raise RuntimeError(f"a scene has {self._numbers.shape[1]} random numbers, but {self._used} were requested")
        return self._numbers[:, start : self._used].reshape(len(self._numbers), *shape)

    def uniform(self, low: float, high: float, *shape: int) -> np.ndarray:
        """Sample uniformly from [low, high)."""
        return low + (high - low) * self.random(*shape)

    def symmetric(self, limit: float, *shape: int) -> np.ndarray:
        """Sample uniformly from [-limit, limit)."""
        return self.uniform(-limit, limit, *shape)

    def log_uniform(self, low: float, high: float, *shape: int) -> np.ndarray:
        """Sample log-uniformly from [low, high)."""
        return np.exp(self.uniform(np.log(low), np.log(high), *shape))

    def bernoulli(self, probability: float, *shape: int) -> np.ndarray:
        """Sample booleans that are True with the given probability."""
        return self.random(*shape) < probability

    def integers(self, low: int, high: int, *shape: int) -> np.ndarray:
        """Sample integers from [low, high], including `high`."""
        return low + (self.random(*shape) * (high - low + 1)).astype(np.int64)

    def choice(self, weights: Sequence[float], *shape: int) -> np.ndarray:
        """Sample indices with probabilities proportional to `weights`."""
        cumulative = np.cumsum(weights) / np.sum(weights)
        return np.searchsorted(cumulative[:-1], self.random(*shape), side="right")

    def in_disc(self, limit: float, *shape: int) -> np.ndarray:
        """Sample vectors (B, *shape, 2) uniformly from a disc of radius `limit`."""
        angle = self.uniform(0, 2 * np.pi, *shape)
        length = limit * np.sqrt(self.random(*shape))
        return np.stack([length * np.cos(angle), length * np.sin(angle)], axis=-1)


# Motion: flat layers in 3D and a moving camera give one homography per layer and time


@dataclass(frozen=True)
class Motion:
    """Poses and velocities of the camera and the K layers of B scenes, as float64 arrays.

    Lengths are in world units and angles in radians. Velocities are per frame and are multiplied by `strength`. At time
    0 the camera is at the origin, with x to the right, y down and z ahead.

    Attributes:
        focal: (B,), focal length in frame sides.
        sway: (B,), angular frequency in radians per frame at which the motion oscillates; negligible in short clips.
        strength: (B,), factor on all velocities.
        camera_shift: (B, 3), translation of the camera.
        camera_turn: (B, 3), its pitch, yaw and roll.
        camera_zoom: (B,), logarithm of the factor on the focal length.
        origin: (B, K, 3), centres of the layers.
        axes: (B, K, 3, 2), the orthogonal 3D vectors that correspond to one unit of a layer's u and v.
        shift: (B, K, 3), independent translation of the layers.
        spin: (B, K), their in-plane rotation.
        growth: (B, K), logarithm of the factor on their size.
    """

    focal: np.ndarray
    sway: np.ndarray
    strength: np.ndarray
    camera_shift: np.ndarray
    camera_turn: np.ndarray
    camera_zoom: np.ndarray
    origin: np.ndarray
    axes: np.ndarray
    shift: np.ndarray
    spin: np.ndarray
    growth: np.ndarray

    def progress(self, times: np.ndarray) -> np.ndarray:
        """Return how far the motion has advanced at `times` (B, T), in frames: a sinusoid through (0, 0) and (1, 1)."""
        sway = self.sway[:, None]
        return np.sin(sway * times) / np.sin(sway)

    def select_layers(self, keep: np.ndarray) -> Motion:
        """Return the motion of the layers that `keep`, (K,) bool, selects."""
        per_layer = {name: getattr(self, name)[:, keep] for name in ("origin", "axes", "shift", "spin", "growth")}
        return replace(self, **per_layer)

    def homographies(self, times: np.ndarray) -> np.ndarray:
        """Compute the homography of each layer at `times` (B, T), in frames.

        Returns:
            (B, T, K, 3, 3), mapping a layer's (u, v, 1) to depth · (x, y, 1), with x and y in frame sides from the
            centre of the frame.
        """
        progress = self.strength[:, None] * self.progress(times)
        camera_progress = progress[..., None]
        layer_progress = camera_progress[:, :, None]

        # Rotate and scale each layer's axes within its plane
        size = np.exp(self.growth[:, None] * layer_progress[..., 0])[..., None]
        angle = self.spin[:, None] * layer_progress[..., 0]
        cosine = np.cos(angle)[..., None] * size
        sine = np.sin(angle)[..., None] * size
        u = self.axes[:, None, ..., 0]
        v = self.axes[:, None, ..., 1]
        u_length, v_length = (np.sqrt((axis**2).sum(axis=-1, keepdims=True)) for axis in (u, v))
        u_unit = u / u_length
        v_unit = v / v_length
        u_moved = u_length * (cosine * u_unit + sine * v_unit)
        v_moved = v_length * (cosine * v_unit - sine * u_unit)

        # Position of each layer relative to the camera
        camera_position = (self.camera_shift[:, None] * camera_progress)[:, :, None]
        position = self.origin[:, None] + self.shift[:, None] * layer_progress - camera_position

        # Rotate into the camera's coordinates and apply the focal length
        columns = np.stack([u_moved, v_moved, position], axis=-1)
        homographies = rotation_matrices(self.camera_turn[:, None] * camera_progress)[:, :, None] @ columns
        focal = self.focal[:, None] * np.exp(self.camera_zoom[:, None] * progress)
        homographies[..., :2, :] *= focal[:, :, None, None, None]
        return homographies


def rotation_matrices(angles: np.ndarray) -> np.ndarray:
    """Convert pitch, yaw and roll (..., 3), applied in this order, to rotation matrices (..., 3, 3)."""
    matrix = np.broadcast_to(np.eye(3), (*angles.shape[:-1], 3, 3))
    for axis in range(3):
        cosine = np.cos(angles[..., axis])
        sine = np.sin(angles[..., axis])
        rotation = np.zeros((*angles.shape[:-1], 3, 3))
        first = (axis + 1) % 3
        second = (axis + 2) % 3
        rotation[..., axis, axis] = 1
        rotation[..., first, first] = cosine
        rotation[..., second, second] = cosine
        rotation[..., first, second] = -sine
        rotation[..., second, first] = sine
        matrix = rotation @ matrix
    return matrix


def limit_displacement(
    motion: Motion, limit: np.ndarray, present: np.ndarray, planes: int, frame: tuple[float, float]
) -> Motion:
    """Reduce the motion's `strength` until no visible point moves farther than `limit` from time 0 to time 1.

    Args:
        limit: (B,), maximum displacement in frame sides.
        present: (B, K) bool, which layers exist.
        planes: Number of leading layers that are unbounded planes; the others are objects of radius 1 in u and v.
        frame: Height and width in frame sides.
    """
    start = np.zeros((len(limit), 1))
    end = np.ones((len(limit), 1))
    initial = motion.homographies(start)[:, 0]
    points = _probe_points(initial, planes, frame)
    points[~present] = np.nan
    start_positions = _project(initial, points)

    # Displacement is not linear in the strength, so rescale repeatedly
    for _ in range(12):
        displacement = _project(motion.homographies(end)[:, 0], points) - start_positions
        distance = np.hypot(displacement[..., 0], displacement[..., 1])
        farthest = np.nan_to_num(distance, nan=0.0, posinf=1e3).max(axis=(1, 2))
        too_far = farthest > limit * (1 + 1e-9)
        if not too_far.any():
            return motion
        factor = np.where(too_far, 0.995 * limit / np.maximum(farthest, 1e-12), 1.0)
        motion = replace(motion, strength=motion.strength * factor)
    return motion


def _probe_points(homographies: np.ndarray, planes: int, frame: tuple[float, float]) -> np.ndarray:
    """Return the points (B, K, P, 2), in u and v, at which displacement is measured; unused entries are NaN.

    These are the rim of each object, and on planes a 7x7 grid that spans the frame.
    """
    num_scenes, num_layers = homographies.shape[:2]
    angles = np.arange(RIM_POINTS) * 2 * np.pi / RIM_POINTS
    rim = RIM_RADIUS * np.stack([np.cos(angles), np.sin(angles)], axis=-1)
    grid = np.stack(np.meshgrid(np.linspace(-0.5, 0.5, 7) * frame[1], np.linspace(-0.5, 0.5, 7) * frame[0]), axis=-1)
    grid = grid.reshape(-1, 2)

    points = np.full((num_scenes, num_layers, max(len(grid), len(rim)), 2), np.nan)
    points[:, planes:, : len(rim)] = rim
    points[:, :planes, : len(grid)] = _project(np.linalg.inv(homographies[:, :planes]), grid)
    return points


def _project(homographies: np.ndarray, points: np.ndarray) -> np.ndarray:
    """Apply homographies (..., 3, 3) to points (..., P, 2); points behind the camera become NaN."""
    mapped = points @ homographies[..., :2].swapaxes(-1, -2) + homographies[..., None, :, 2]
    depth = np.where(mapped[..., 2:] > 1e-9, mapped[..., 2:], np.nan)
    return mapped[..., :2] / depth


# Placement of the layers


@dataclass(frozen=True)
class Placement:
    """Geometry of B scenes, whose K = N + 3 layers are the background, the ground, the wall and N objects.

    Attributes:
        present: (B, K) bool, which layers exist.
        shape: (B, N), index of each object's shape in `SHAPES`.
        scale: (B, K), approximate size of one unit of a layer's u and v, in pixels of the first frame.
        motion: Poses and velocities of the layers and the camera.
    """

    present: np.ndarray
    shape: np.ndarray
    scale: np.ndarray
    motion: Motion


def draw_placement(settings: WorldSettings, draws: Draws, later: Draws) -> Placement:
    """Sample the layers and their motion from the ranges in `settings`.

    Args:
        draws: The scenes' main random stream.
        later: The stream for features that were added later; here, articulation.
    """
    side = min(settings.size)
    max_objects = settings.objects[1]
    focal = draws.uniform(0.9, 1.6)

    # Which layers exist, and the objects' shapes
    num_objects = draws.integers(*settings.objects)
    has_ground = draws.bernoulli(settings.ground_probability, 1)
    has_wall = draws.bernoulli(settings.wall_probability, 1)
    has_object = np.arange(max_objects) < num_objects[:, None]
    present = np.concatenate([np.ones_like(has_ground), has_ground, has_wall, has_object], axis=1)
    shape = draws.choice([settings.shapes.get(name, 0.0) for name in SHAPES], max_objects)

    # Poses; `depth`, `origin` and `axes` are those of the background and the objects
    camera_height = draws.uniform(0.6, 1.6)
    wall_distance = draws.uniform(1.0, 2.5)
    background_depth = np.full((len(focal), 1), 2 * settings.depth[1])
    depth = np.concatenate([background_depth, draws.log_uniform(*settings.depth, max_objects)], axis=1)
    radius = draws.log_uniform(*settings.object_radius, max_objects)
    plane_origin, plane_axes = _draw_ground_and_wall(draws, camera_height, wall_distance)
    origin, axes = _draw_frontal_layers(settings, draws, focal, depth, radius)

    # Lift most objects out of the ground (y points down)
    above_ground = has_ground & draws.bernoulli(0.8, max_objects)
    max_y = camera_height[:, None] - 0.8 * radius * depth[:, 1:] / focal[:, None]
    origin[:, 1:, 1] = np.where(above_ground, np.minimum(origin[:, 1:, 1], max_y), origin[:, 1:, 1])

    # Apparent size of one unit of each layer, in frame sides
    background_scale = (focal / depth[:, 0])[:, None]
    ground_scale = SHARPNESS_DISTANCE / camera_height[:, None]
    wall_scale = SHARPNESS_DISTANCE / wall_distance[:, None]
    scale = np.concatenate([background_scale, ground_scale, wall_scale, radius], axis=1)

    # Motion of the camera and the layers
    velocities = _draw_velocities(settings, draws, focal, depth)
    motion = Motion(
        focal=focal,
        origin=np.concatenate([origin[:, :1], plane_origin, origin[:, 1:]], axis=1),
        axes=np.concatenate([axes[:, :1], plane_axes, axes[:, 1:]], axis=1),
        **velocities,
    )
    motion = _attach_limbs(motion, later.bernoulli(settings.articulation, max_objects), later)

    # Slow the motion down to a sampled maximum displacement
    limit = draws.uniform(*settings.motion.displacement)
    frame = (settings.size[0] / side, settings.size[1] / side)
    motion = limit_displacement(motion, limit, present, len(PLANES), frame)
    return Placement(present=present, shape=shape, scale=scale * side, motion=motion)


def _attach_limbs(motion: Motion, is_limb: np.ndarray, draws: Draws) -> Motion:
    """Turn some objects into limbs: bars that move with the preceding object and rotate around a joint on it.

    Args:
        is_limb: (B, N) bool, modified in place: neither the first object nor one that follows a limb becomes a limb.
    """
    joint = draws.symmetric(0.7, is_limb.shape[1], 2)
    thickness = draws.uniform(0.12, 0.35, is_limb.shape[1])
    is_limb[:, :1] = False

    origin = motion.origin.copy()
    axes = motion.axes.copy()
    shift = motion.shift.copy()
    spin = motion.spin.copy()
    growth = motion.growth.copy()
    for index in range(1, is_limb.shape[1]):
        limb = index + len(PLANES)
        parent = index + len(PLANES) - 1
        is_limb[:, index] &= ~is_limb[:, index - 1]
        rows = np.flatnonzero(is_limb[:, index])

        # The factor 0.995 puts the limb just in front of the joint
        joint_offset = (axes[rows, parent] @ joint[rows, index][..., None])[..., 0]
        origin[rows, limb] = 0.995 * (origin[rows, parent] + joint_offset)
        axes[rows, limb, :, 1] *= thickness[rows, index, None]
        shift[rows, limb] = 0.995 * shift[rows, parent]
        spin[rows, parent] = growth[rows, parent] = growth[rows, limb] = 0
    return replace(motion, origin=origin, axes=axes, shift=shift, spin=spin, growth=growth)


def _draw_ground_and_wall(
    draws: Draws, camera_height: np.ndarray, wall_distance: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Sample origins (B, 2, 3) and axes (B, 2, 3, 2) of a ground and a perpendicular wall, seen by a tilted camera."""
    zero = np.zeros_like(camera_height)
    pitch = draws.symmetric(MAX_GROUND_PITCH)
    roll = draws.symmetric(MAX_GROUND_ROLL)
    tilt = rotation_matrices(np.stack([pitch, zero, roll], axis=-1))
    wall_rotation = rotation_matrices(np.stack([zero, draws.symmetric(np.radians(20)), zero], axis=-1))
    wall_side = np.where(draws.bernoulli(0.5), 1.0, -1.0)

    ground_origin = np.stack([zero, camera_height, zero], -1)
    wall_origin = np.stack([wall_side * wall_distance, zero, zero], -1)
    origin = np.stack([ground_origin, wall_origin], axis=1)

    ground_axes = np.array([[1.0, 0], [0, 0], [0, 1]])  # u to the right, v ahead
    wall_axes = wall_rotation @ np.array([[0.0, 0], [0, 1], [1, 0]])  # u ahead, v down
    axes = np.stack([np.broadcast_to(ground_axes, wall_axes.shape), wall_axes], axis=1)
    return (tilt[:, None] @ origin[..., None])[..., 0], tilt[:, None] @ axes


def _draw_frontal_layers(
    settings: WorldSettings, draws: Draws, focal: np.ndarray, depth: np.ndarray, radius: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Sample origins (B, 1+N, 3) and axes (B, 1+N, 3, 2) of background and objects, which roughly face the camera."""
    num_scenes, num_layers = depth.shape

    # Sample the objects' centres in the frame and unproject them to their depths
    half_size = 0.5 * np.array(settings.size[::-1]) / min(settings.size)
    centre = np.zeros((num_scenes, num_layers, 2))
    centre[:, 1:] = draws.symmetric(0.9, num_layers - 1, 2) * half_size
    origin = np.concatenate([centre * (depth / focal[:, None])[..., None], depth[..., None]], axis=-1)

    # Rotate each layer in its plane, then tilt it; one unit of an object's u and v is its radius
    tilt = draws.in_disc(np.radians(settings.tilt), num_layers)
    roll = draws.uniform(-np.pi, np.pi, num_layers, 1)
    unit = np.concatenate([np.ones((num_scenes, 1)), radius * depth[:, 1:] / focal[:, None]], axis=1)
    zero = np.zeros_like(roll)
    rolled_axes = rotation_matrices(np.concatenate([zero, zero, roll], axis=-1))[..., :2]
    tilt_rotation = rotation_matrices(np.concatenate([tilt, zero], axis=-1))
    return origin, tilt_rotation @ rolled_axes * unit[..., None, None]


def _draw_velocities(
    settings: WorldSettings, draws: Draws, focal: np.ndarray, depth: np.ndarray
) -> dict[str, np.ndarray]:
    """Sample the velocities of the camera and the layers, as keyword arguments of `Motion`."""
    ranges = settings.motion
    max_objects = depth.shape[1] - 1

    # Camera
    camera_moves = 1.0 - draws.bernoulli(ranges.still_camera, 1)
    sideways = draws.in_disc(ranges.camera_shift) * np.array([1, VERTICAL_SHIFT_RATIO])
    forward = draws.symmetric(ranges.camera_forward, 1)
    pitch_and_yaw = draws.in_disc(np.radians(ranges.camera_turn))
    roll = draws.symmetric(np.radians(ranges.camera_roll), 1)
    zoom = draws.symmetric(np.log1p(ranges.camera_zoom), 1)

    # Translation of the background and the objects, in frame sides
    object_moves = 1.0 - draws.bernoulli(ranges.still_object, max_objects)
    background_shift = draws.in_disc(ranges.background_shift, 1)
    object_shift = draws.in_disc(ranges.object_shift, max_objects)
    image_shift = np.concatenate([background_shift, object_shift], axis=1)
    if ranges.snap:
        step = ranges.snap / min(settings.size)
        image_shift = np.round(image_shift / step) * step
    image_shift[:, 1:] *= object_moves[..., None]

    # The same in world units; the ground and the wall (layers 1 and 2) are static
    shift = np.zeros((len(focal), max_objects + 3, 3))
    shift[:, [0, *range(3, max_objects + 3)], :2] = image_shift * (depth / focal[:, None])[..., None]

    # Only objects rotate and change their size
    sway = draws.uniform(0.3, 0.6)
    spin = draws.symmetric(np.radians(ranges.object_turn), max_objects) * object_moves
    growth = draws.symmetric(np.log1p(ranges.object_scale), max_objects) * object_moves
    static_planes = np.zeros((len(focal), 3))
    return {
        "sway": sway,
        "strength": np.ones(len(focal)),
        "camera_shift": np.concatenate([sideways, forward], axis=1) * camera_moves,
        "camera_turn": np.concatenate([pitch_and_yaw, roll], axis=1) * camera_moves,
        "camera_zoom": (zoom * camera_moves)[:, 0],
        "shift": shift,
        "spin": np.concatenate([static_planes, spin], axis=1),
        "growth": np.concatenate([static_planes, growth], axis=1),
    }


# Appearance: outline, texture, colour and shading of the layers

# Columns of `Appearance.paint`
TEXTURE = slice(0, 6)  # affine map from (u, v, 1) to texels: three coefficients for x, three for y
GAIN = slice(6, 9)  # factors on the texture's R, G and B
OFFSET = slice(9, 12)  # added to R, G and B after the gain
LIGHT = slice(12, 16)  # light along u, along v and towards the camera; then the layer's bulge, 0 to 1
TILE = 16  # index of the texture tile
DENSITY = 17  # texels per unit of u and v
MARKINGS = slice(18, 23)  # opacity (0 for none), lanes per unit of u, their phase, dashes per unit of v, their phase


@dataclass(frozen=True)
class Appearance:
    """Appearance of the K layers of B scenes.

    Attributes:
        label: (B, K) uint8, segmentation class.
        present: (B, K) bool, which layers exist.
        nearest: (B, K), minimum inverse depth at which a layer is visible.
        outline: (B, K) int32, index of an object's outline in `silhouettes`.
        structure: (B, K) int32, index in `structures` of the mask that an object is cut with; -1 for none.
        paint: (B, K, 23), texture, colour and shading parameters, in the columns listed above.
        planes: Number of leading layers that are planes, which have no outline.
    """

    label: Tensor
    present: Tensor
    nearest: Tensor
    outline: Tensor
    structure: Tensor
    paint: Tensor
    planes: int

    def select_scenes(self, index: Tensor) -> Appearance:
        """Index the batch dimension."""
        return self._apply(lambda tensor: tensor[index])

    def select_layers(self, keep: np.ndarray) -> Appearance:
        """Return the layers that `keep`, (K,) bool, selects."""
        mask = torch.from_numpy(keep)
        return replace(self._apply(lambda tensor: tensor[:, mask]), planes=int(keep[: self.planes].sum()))

    def to(self, device: torch.device) -> Appearance:
        return self._apply(lambda tensor: to_device(tensor, device))

    def _apply(self, function: Callable[[Tensor], Tensor]) -> Appearance:
        names = ("label", "present", "nearest", "outline", "structure", "paint")
        return replace(self, **{name: function(getattr(self, name)) for name in names})


def draw_appearance(
    settings: WorldSettings, draws: Draws, later: Draws, surface: Draws, placement: Placement
) -> Appearance:
    """Sample the appearance of the layers in `placement`.

    Args:
        draws: The scenes' main random stream.
        later: The stream for features that were added later; here, cut-out structures.
        surface: The stream for faint layers, streaks and lane markings.
    """
    num_scenes, num_layers = placement.present.shape
    num_objects = num_layers - len(PLANES)

    # Classes: the planes, then the shapes
    plane_labels = np.broadcast_to(np.arange(len(PLANES)), (num_scenes, 3))
    label = np.concatenate([plane_labels, len(PLANES) + placement.shape], axis=1)

    # Extent: the ground and the wall end at a maximum depth, objects at their outline
    min_inverse_depth = np.full((num_scenes, num_layers), -1.0)
    min_inverse_depth[:, 1 : len(PLANES)] = 1 / MAX_PLANE_DEPTH
    outline = np.zeros((num_scenes, num_layers), dtype=np.int64)
    outline[:, len(PLANES) :] = placement.shape * VARIANTS + draws.integers(0, VARIANTS - 1, num_objects)

    # Texture, colour and shading
    density = draws.log_uniform(*settings.textures.sharpness, num_layers) * placement.scale
    texture = _draw_texture_transform(settings.textures, draws, density)
    colour = _draw_colour(settings.textures.recolor, draws, num_layers)
    colour = _make_faint(colour, settings.textures.faint, surface)
    texture = _add_streaks(texture, settings.textures.streaks, surface)
    light = _draw_light(settings.effects.shading, draws, num_layers)
    tile = draws.integers(0, settings.textures.tiles - 1, num_layers, 1)
    markings = _draw_markings(settings.textures.markings, surface, num_layers)
    paint = np.concatenate([texture, colour, light, tile, density[..., None], markings], axis=-1)

    return Appearance(
        label=torch.from_numpy(label.astype(np.uint8)),
        present=torch.from_numpy(placement.present),
        nearest=torch.from_numpy(min_inverse_depth).float(),
        outline=torch.from_numpy(outline.astype(np.int32)),
        structure=torch.from_numpy(_draw_structures(settings, later, num_objects)),
        paint=torch.from_numpy(paint).float(),
        planes=len(PLANES),
    )


def _draw_structures(settings: WorldSettings, draws: Draws, num_objects: int) -> np.ndarray:
    """Sample the index (B, K) of the structure that each layer is cut with; -1 for none."""
    is_cut = draws.bernoulli(settings.structures, num_objects)
    index = draws.integers(0, STRUCTURES - 1, num_objects)
    planes = np.full((len(is_cut), len(PLANES)), -1)
    return np.concatenate([planes, np.where(is_cut, index, -1)], axis=1).astype(np.int32)


def _draw_texture_transform(settings: TextureSettings, draws: Draws, density: np.ndarray) -> np.ndarray:
    """Sample a rotation, reflection and offset of each layer's texture, as affine maps (B, K, 6)."""
    num_layers = density.shape[1]
    angle = draws.uniform(0, 2 * np.pi, num_layers)
    mirror = np.where(draws.bernoulli(0.5, num_layers), 1.0, -1.0)
    offset = draws.uniform(0, settings.tile_size, num_layers, 2)
    cosine = density * np.cos(angle)
    sine = density * np.sin(angle)
    return np.stack([cosine, -sine * mirror, offset[..., 0], sine, cosine * mirror, offset[..., 1]], axis=-1)


def _add_streaks(texture: np.ndarray, probability: float, draws: Draws) -> np.ndarray:
    """Randomly stretch texture maps (B, K, 6) towards the horizon: along v on the ground, along u on the wall."""
    density = np.where(draws.bernoulli(probability, 2), draws.log_uniform(*STREAK_DENSITY, 2), 1.0)
    streaked = texture.copy()
    streaked[:, PLANES.index("ground"), [1, 4]] *= density[:, :1]
    streaked[:, PLANES.index("wall"), [0, 3]] *= density[:, 1:]
    return streaked


def _draw_markings(probability: float, draws: Draws, num_layers: int) -> np.ndarray:
    """Sample the lane markings (B, K, 5) of the ground; the other layers get zeros."""
    opacity = draws.bernoulli(probability) * draws.uniform(*MARKING_OPACITY)
    lanes = 1 / draws.uniform(*LANE_WIDTH)
    dashes = 1 / draws.uniform(*DASH_PERIOD)
    lane_phase = draws.uniform(0, 6)  # spans several lanes, so that any line can be the solid one
    dash_phase = draws.random()
    markings = np.zeros((len(opacity), num_layers, 5))
    markings[:, PLANES.index("ground")] = np.stack([opacity, lanes, lane_phase, dashes, dash_phase], axis=-1)
    return markings


def _draw_colour(amount: float, draws: Draws, num_layers: int) -> np.ndarray:
    """Sample RGB gains and offsets (B, K, 6) that vary contrast, brightness and tint around mid grey."""
    contrast = 1 + amount * (draws.uniform(-0.4, 0.3, num_layers, 1) + draws.symmetric(0.15, num_layers, 3))
    midtone = 0.5 + amount * (draws.symmetric(0.2, num_layers, 1) + draws.symmetric(0.08, num_layers, 3))
    return np.concatenate([contrast, midtone - 0.5 * contrast], axis=-1)


def _make_faint(colour: np.ndarray, probability: float, draws: Draws) -> np.ndarray:
    """Replace the gains and offsets (B, K, 6) of random layers with a low contrast at any brightness."""
    num_layers = colour.shape[1]
    is_faint = draws.bernoulli(probability, num_layers, 1)
    contrast = colour[..., :3] * draws.log_uniform(*FAINT_CONTRAST, num_layers, 1)
    midtone = draws.uniform(0.05, 0.95, num_layers, 1) * (1 + draws.symmetric(0.2, num_layers, 3))
    return np.where(is_faint, np.concatenate([contrast, midtone - 0.5 * contrast], axis=-1), colour)


def _draw_light(probability: float, draws: Draws, num_layers: int) -> np.ndarray:
    """Sample a light vector and a bulge (B, K, 4) for each layer; the light is 0 for planes and unshaded objects."""
    strength = draws.bernoulli(probability, num_layers) * draws.uniform(0.3, 0.9, num_layers)
    strength[:, : len(PLANES)] = 0
    angle = draws.uniform(0, 2 * np.pi, num_layers)
    frontal = draws.uniform(0.3, 0.9, num_layers)
    lateral = strength * np.sqrt(1 - frontal**2)
    bulge = draws.uniform(0.5, 0.98, num_layers)
    return np.stack([lateral * np.cos(angle), lateral * np.sin(angle), strength * frontal, bulge], axis=-1)
