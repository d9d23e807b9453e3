"""Settings of synthetic scenes: the ranges from which their content and motion are sampled."""

from pathlib import Path
from typing import Annotated

from pydantic import Field, field_validator, model_validator

from midway_hub.media.labels import WORLD_CLASSES, WORLD_PLANES, WORLD_SHAPES
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import Range, within

PLANES = WORLD_PLANES
SHAPES = WORLD_SHAPES
CLASSES = WORLD_CLASSES  # name of each segmentation label: the planes, then the shapes of objects

PALETTE = (
    # Planes
    (70, 130, 180),
    (107, 142, 35),
    (160, 82, 45),
    # Shapes
    (220, 20, 60),
    (255, 200, 0),
    (0, 160, 120),
    (255, 120, 0),
    (150, 60, 200),
    (240, 110, 190),
)
"""RGB colour of each label."""

MAX_OBJECTS = 29  # with the three planes, this fills the five bits that the renderer has for a layer's index


def check_weights(name: str, weights: dict[str, float], known: tuple[str, ...]) -> None:
    """Raise a ValueError if the setting `name` has a key outside `known`, a negative weight, or only zeros."""
    unknown = sorted(set(weights) - set(known))
    if unknown:
        raise ValueError(f"unknown entries {unknown} in {name}; choose from: {', '.join(known)}")
    if min(weights.values(), default=0) < 0 or sum(weights.values()) <= 0:
        raise ValueError(f"{name} must be non-negative and not all 0, got {weights}")


DEFAULT_SHAPE_WEIGHTS = dict.fromkeys(SHAPES, 1.0)
DEFAULT_TEXTURE_WEIGHTS = {
    "leaves": 5.0,
    "fractal": 3.0,
    "gradient": 1.0,
    "grating": 1.0,
    "checkers": 1.0,
    "bricks": 1.0,
    "patchwork": 0.0,
}


class TextureSettings(Settings):
    """The pool of texture tiles that all scenes share; each layer shifts, rotates, scales and recolours one tile.

    The pool depends only on these settings and is generated once per process.
    """

    tiles: int = Field(default=64, ge=1, le=4096)
    """Number of tiles in the pool."""

    tile_size: int = 256
    """Side of a tile in texels, a power of two."""

    weights: dict[str, float] = DEFAULT_TEXTURE_WEIGHTS
    """Relative weight of each texture family: leaves (dead leaves), fractal (1/f noise), gradient, grating, checkers,
    bricks, patchwork (unnatural blots of all colours; off by default).
    """

    photographs: Path | None = None
    """Optional folder of photographs to crop `photograph_share` of the tiles from. `scikit-image` selects that
    package's public-domain samples (install the extra `photographs`).
    """

    photograph_share: float = Field(default=0.4, gt=0, le=1)
    """Fraction of the tiles cropped from photographs, if a folder is given."""

    sharpness: Annotated[Range, within(0.05, 4)] = (0.55, 1.0)
    """Texels per pixel of a layer in the first frame; below 1 a tile is enlarged."""

    recolor: float = Field(default=1.0, ge=0, le=1)
    """Strength of the per-layer variation of a tile's contrast, brightness and tint; 0 disables it."""

    faint: float = Field(default=0.0, ge=0, le=1)
    """Probability that a layer has almost no contrast, at any brightness, like sky, asphalt or a painted surface."""

    streaks: float = Field(default=0.0, ge=0, le=1)
    """Probability that the texture of the ground or wall is stretched towards the horizon, like the lanes of a road."""

    markings: float = Field(default=0.0, ge=0, le=1)
    """Probability that the ground has solid and dashed lane markings."""

    @model_validator(mode="after")
    def _validate(self) -> TextureSettings:
        check_weights("textures.weights", self.weights, tuple(DEFAULT_TEXTURE_WEIGHTS))
        if self.tile_size < 32 or self.tile_size & (self.tile_size - 1):
            raise ValueError(f"textures.tile_size must be a power of two of at least 32, got {self.tile_size}")
        return self


class MotionSettings(Settings):
    """Camera and object motion between two frames; it is sampled, then slowed down to fit `displacement`."""

    displacement: Annotated[Range, within(0, 1)] = (0.02, 0.25)
    """Range of the fastest layer's displacement, as a fraction of the frame's short side; sampled uniformly per scene.
    """

    camera_shift: float = Field(default=0.25, ge=0, le=2)
    """Maximum sideways and vertical camera translation; the nearest objects are at distance 1.5."""

    camera_forward: float = Field(default=0.3, ge=0, le=1)
    """Maximum camera translation along its axis, forwards or backwards."""

    camera_turn: float = Field(default=5.0, ge=0, le=15)
    """Maximum yaw and pitch in degrees."""

    camera_roll: float = Field(default=5.0, ge=0, le=30)
    """Maximum rotation around the camera's axis in degrees."""

    camera_zoom: float = Field(default=0.08, ge=0, le=0.5)
    """Maximum relative change of the focal length."""

    still_camera: float = Field(default=0.15, ge=0, le=1)
    """Probability of a static camera."""

    object_shift: float = Field(default=0.2, ge=0, le=1)
    """Maximum independent translation of an object, as a fraction of the frame's side."""

    object_turn: float = Field(default=25.0, ge=0, le=90)
    """Maximum independent rotation of an object, in degrees."""

    object_scale: float = Field(default=0.12, ge=0, le=0.5)
    """Maximum independent relative change of an object's size."""

    background_shift: float = Field(default=0.0, ge=0, le=1)
    """Maximum independent translation of the background, as a fraction of the frame's side."""

    still_object: float = Field(default=0.25, ge=0, le=1)
    """Probability that an object has no independent motion."""

    warp: float = Field(default=0.0, ge=0, le=0.05)
    """Maximum displacement of a smooth whole-frame warp (like cloth or water), as a fraction of the frame's side."""

    warp_probability: float = Field(default=1.0, ge=0, le=1)
    """Probability of such a warp."""

    snap: int = Field(default=0, ge=0)
    """Round independent motion to multiples of this many pixels per axis; 0 disables rounding."""


class EffectSettings(Settings):
    """Shading and camera effects."""

    shading: float = Field(default=0.5, ge=0, le=1)
    """Probability that an object is shaded as if it bulged towards the camera."""

    blur_probability: float = Field(default=0.2, ge=0, le=1)
    """Probability of motion blur."""

    blur_shutter: Annotated[Range, within(0, 1)] = (0.1, 0.4)
    """Fraction of the frame interval during which the shutter is open."""

    blur_samples: int = Field(default=5, ge=3, le=31)
    """Number of sub-frames averaged for motion blur; must be odd."""

    lighting_probability: float = Field(default=0.5, ge=0, le=1)
    """Probability that exposure, tint and a light gradient change from one frame to the next."""

    lighting_strength: float = Field(default=0.15, ge=0, le=1)
    """Maximum relative change of brightness at a pixel."""

    noise_probability: float = Field(default=0.5, ge=0, le=1)
    """Probability of sensor noise."""

    noise_strength: float = Field(default=0.03, ge=0, le=0.5)
    """Maximum standard deviation of the noise, as a fraction of the full range."""

    compression_probability: float = Field(default=0.0, ge=0, le=1)
    """Probability of JPEG-compressing both frames; this always runs on the CPU."""

    compression_quality: Annotated[Range, within(1, 95)] = (30.0, 90.0)
    """JPEG quality, on Pillow's scale."""

    @field_validator("blur_samples")
    @classmethod
    def _check_odd(cls, value: int) -> int:
        if value % 2 == 0:
            raise ValueError(f"effects.blur_samples must be odd, got {value}")
        return value


class WorldSettings(Settings):
    """A family of scenes: a background, an optional ground and wall, and flat objects at several depths."""

    size: tuple[int, int] = (128, 128)
    """Height and width of the frames in pixels."""

    objects: Annotated[tuple[int, int], within(0, MAX_OBJECTS)] = (2, 5)
    """[min, max] number of objects."""

    object_radius: Annotated[Range, within(0.01, 1)] = (0.1, 0.35)
    """Range of an object's radius, as a fraction of the frame's side; sampled log-uniformly."""

    depth: Annotated[Range, within(1, 100)] = (1.5, 8.0)
    """Distance of the objects; the background is at twice the largest one, so this sets the parallax."""

    ground_probability: float = Field(default=0.5, ge=0, le=1)
    """Probability of a ground plane that extends to the horizon."""

    wall_probability: float = Field(default=0.25, ge=0, le=1)
    """Probability of a wall to the left or right, seen at an angle."""

    tilt: float = Field(default=20.0, ge=0, le=45)
    """Maximum tilt of the background and objects away from the camera, in degrees."""

    shapes: dict[str, float] = DEFAULT_SHAPE_WEIGHTS
    """Relative weight of each object shape. The shapes are also the classes, with background, ground and wall."""

    structures: float = Field(default=0.0, ge=0, le=1)
    """Probability of cutting a thin or perforated structure (chair, lattice, branch, mesh) out of an object's outline.
    The class remains that of the outline.
    """

    articulation: float = Field(default=0.0, ge=0, le=1)
    """Probability that an object is a limb of the previous one: a bar that moves with it and rotates around a central
    joint. It keeps its own class.
    """

    seconds: float = Field(default=0.5, gt=0, allow_inf_nan=False)
    """Time between two frames, for methods that use it; it does not affect the motion."""

    textures: TextureSettings = TextureSettings()
    """Texture generation."""

    motion: MotionSettings = MotionSettings()
    """Camera and object motion."""

    effects: EffectSettings = EffectSettings()
    """Blur, light and noise."""

    @model_validator(mode="after")
    def _validate(self) -> WorldSettings:
        height, width = self.size
        if min(self.size) < 16:
            raise ValueError(f"size must be at least 16 x 16 pixels, got {height} x {width}")
        if max(self.size) > 3 * min(self.size):
            raise ValueError(f"the aspect ratio of size must be at most 3:1, got {height} x {width}")
        check_weights("shapes", self.shapes, SHAPES)
        self._check_snapping()
        return self

    def _check_snapping(self) -> None:
        """Reject a displacement limit that would scale snapped motions down to fractions of a step."""
        motion = self.motion
        max_shift = max(motion.object_shift, motion.background_shift) + 0.75 * motion.snap / min(self.size)
        if motion.snap and motion.displacement[0] < max_shift:
            raise ValueError(
                f"motion.snap={motion.snap} needs motion.displacement of at least {max_shift:.3f} with these shifts, "
                f"got {list(motion.displacement)}; raise it or reduce the shifts"
            )


STILL = MotionSettings(
    camera_shift=0,
    camera_forward=0,
    camera_turn=0,
    camera_roll=0,
    camera_zoom=0,
    object_shift=0,
    object_turn=0,
    object_scale=0,
)
"""No motion."""

CLEAR = EffectSettings(shading=0, blur_probability=0, lighting_probability=0, noise_probability=0)
"""No shading or camera effects."""

SHIFT_ONLY = WorldSettings(
    size=(64, 64),
    objects=(0, 0),
    ground_probability=0,
    wall_probability=0,
    tilt=0,
    motion=STILL.model_copy(update={"displacement": (0.6, 0.6), "background_shift": 0.375, "snap": 16}),
    effects=CLEAR,
)
"""The simplest scene: one textured plane that translates by whole patches."""
