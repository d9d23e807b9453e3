"""The geometry of a collage: how the camera moves, how far the background is, and how each object moves.

Points are in pixels from the frame's centre. Distance is given as disparity: 0 is infinitely far, and about 1 is near.
"""

import math
from dataclasses import dataclass, replace

import numpy as np

from midway_hub.training.data.collages.fields import (
    log_uniform,
    per_channel,
    pixel_centres,
    rotation,
    smooth_noise,
    transform,
)
from midway_hub.training.data.collages.settings import CollageSettings

STILL_CAMERA = 0.2  # probability, in scenes of subjects
FOLLOWING_CAMERA = 0.5  # probability that a moving camera keeps the nearest subject in place
GROUND = 0.4  # probability of a ground plane, except when driving
UNEVEN_DEPTH = 0.4  # probability that the background is not made of planes
RIPPLES = 0.25  # probability that the background also deforms, like water or foliage
LARGEST_ADVANCE = 0.4  # of the camera between the frames, relative to the nearest distance
DEFORMING = 0.8  # probability that a subject is not rigid
LIMBS = 0.5  # probability that a subject has limbs
LEAST_LIMBED_RADIUS = 14.0  # pixels
STRAND_THICKNESS = (2.0, 9.0)  # pixels
HAZE_DEPTH = (0.4, 2.2)  # optical depth up to the background, which keeps exp(-depth) of its contrast
MOTION_BLUR = 0.3  # probability
APPEARANCE_CHANGE = 0.75  # probability that shading and texture differ between the frames


@dataclass(frozen=True)
class Family:
    """A kind of scene.

    Attributes:
        share: Of all scenes.
        turn: How much of the scene's typical displacement a turn of the camera may cause.
        relief: The largest disparity by which an object stands out from what is behind it.
        subjects: Probability that an object moves on its own.
        textured: Probability that an object has a photograph's texture instead of its own.
    """

    share: float
    turn: float
    relief: float
    subjects: float
    textured: float


SUBJECTS = Family(share=0.55, turn=0.8, relief=0.4, subjects=0.8, textured=0.25)  # hand-held videos of moving things
PARALLAX = Family(share=0.2, turn=0.24, relief=0.8, subjects=0.1, textured=0.55)  # sideways past a cluttered scene
DRIVING = Family(share=0.25, turn=0.1, relief=0.2, subjects=0.4, textured=0.4)  # forwards over a road
FAMILIES = (SUBJECTS, PARALLAX, DRIVING)


@dataclass(frozen=True)
class Camera:
    """The camera's motion between the frames.

    Attributes:
        pan: (2,) displacement of the frame's centre.
        linear: (2, 2) flow per pixel from the centre: zoom, roll and shear.
        shift: (2,) further displacement of the centre per unit of disparity.
        advance: Forward motion relative to the distance of disparity 1.
    """

    pan: np.ndarray
    linear: np.ndarray
    shift: np.ndarray
    advance: float

    def magnification(self, disparity: np.ndarray) -> np.ndarray:
        """Return the factor by which advancing enlarges what has a disparity."""
        return 1 / np.maximum(0.5, 1 - self.advance * disparity)

    def flow(self, points: np.ndarray, disparity: np.ndarray) -> np.ndarray:
        """Return the flow (2, H, W) of static points (2, H, W) with disparities (H, W)."""
        parallax = (per_channel(self.shift) + self.advance * points) * (disparity * self.magnification(disparity))
        return per_channel(self.pan) + transform(self.linear, points) + parallax


@dataclass(frozen=True)
class Part:
    """An object's body, or one of its limbs.

    Attributes:
        centre: (2,) in the source frame.
        radius: Half of its longer side.
        displacement: (2,) of the centre.
        linear: (2, 2) its turn, scale and shear from the source to the target.
        direction: Of a limb, in radians; None for the body.
        thickness: Of a limb that is a strand, in pixels; None if it has the outline of a cut-out object.
    """

    centre: np.ndarray
    radius: float
    displacement: np.ndarray
    linear: np.ndarray
    direction: float | None = None
    thickness: float | None = None


@dataclass(frozen=True)
class Thing:
    """An object.

    Attributes:
        parts: Back to front.
        is_subject: Whether it moves on its own.
        deformation: Standard deviation of its non-rigid motion, relative to its radius.
    """

    parts: tuple[Part, ...]
    is_subject: bool
    deformation: float


@dataclass(frozen=True)
class Layout:
    """A scene without its textures.

    Attributes:
        family: Its kind.
        background: The flow (2, H, W) of the background and the ground.
        vanishing_point: (2,) of the ground; None without one.
        things: Back to front.
        shutter: Share of the time between the frames during which each is exposed.
        change: How much shading and texture differ between the frames; 1 is much.
        haze: Optical depth of the fog between the camera and the background; 0 without fog.
    """

    family: Family
    background: np.ndarray
    vanishing_point: np.ndarray | None
    things: tuple[Thing, ...]
    shutter: float
    change: float
    haze: float = 0.0


def draw_layout(settings: CollageSettings, generator: np.random.Generator) -> Layout:
    """Draw a scene's geometry."""
    return _LayoutSampler(settings, generator).layout()


class _LayoutSampler:
    """Draws the parts of one layout, which share a family and a typical displacement."""

    def __init__(self, settings: CollageSettings, generator: np.random.Generator) -> None:
        self.settings = settings
        self.generator = generator
        self.height, self.width = settings.size
        self.extent = np.array([self.width, self.height])
        self.points = pixel_centres(self.height, self.width)
        self.family = FAMILIES[generator.choice(len(FAMILIES), p=[family.share for family in FAMILIES])]

        low, high = settings.displacement
        self.speed = log_uniform(low, high, generator) if self.chance(0.5) else generator.uniform(low, high)
        self.elapsed = math.sqrt(self.speed / high)  # large motion takes time, in which appearance changes too

    def chance(self, probability: float) -> bool:
        """Decide at random. What is switched off draws no number, and so leaves the rest of the scene as it is."""
        return probability > 0 and self.generator.random() < probability

    def layout(self) -> Layout:
        generator = self.generator
        is_still = self.family is SUBJECTS and self.chance(STILL_CAMERA)
        has_ground = self.family is DRIVING or self.chance(GROUND)
        vanishing_point = generator.normal(0, 0.1, 2) * self.extent
        if self.family is not DRIVING:
            vanishing_point[1] = generator.uniform(-0.4, 0.3) * self.height

        camera = self.camera(vanishing_point, is_still)
        disparity = self.disparity(vanishing_point, has_ground)
        count = generator.integers(self.settings.objects[0], self.settings.objects[1] + 1)
        things = [self.thing(camera, disparity, has_ground) for _ in range(count)]

        # A camera that follows a subject moves everything else instead
        subjects = [thing for thing in things if thing.is_subject]
        if subjects and self.family is SUBJECTS and not is_still and self.chance(FOLLOWING_CAMERA):
            pan = -subjects[-1].parts[-1].displacement * generator.normal(1, 0.15)
            camera = replace(camera, pan=camera.pan + pan)
            things = [_panned(thing, pan) for thing in things]

        background = camera.flow(self.points, disparity)
        if not is_still and self.chance(RIPPLES):
            background += self.noise(2) * generator.uniform(0, min(0.1 * self.speed, 3))

        shutter = min(log_uniform(0.05, 0.5, generator), self.settings.longest_blur / self.speed)
        return Layout(
            family=self.family,
            background=background,
            vanishing_point=vanishing_point if has_ground else None,
            things=tuple(things),
            shutter=shutter if self.chance(MOTION_BLUR) else 0.0,
            change=self.elapsed * generator.uniform(0, 1.5) if self.chance(APPEARANCE_CHANGE) else 0.0,
            haze=generator.uniform(*HAZE_DEPTH) if self.chance(self.settings.haze) else 0.0,
        )

    def noise(self, channels: int) -> np.ndarray:
        return smooth_noise(channels, int(self.generator.integers(2, 6)), self.settings.size, self.generator)

    def camera(self, vanishing_point: np.ndarray, is_still: bool) -> Camera:
        generator = self.generator
        turn = 0.0 if is_still else self.speed * self.family.turn * generator.uniform(0.06, 1)
        pan = turn * generator.normal(0, (0.5, 0.3))
        zoom, roll = generator.normal(0, (0.4, 0.25))
        linear = np.array([[zoom, -roll], [roll, zoom]]) + generator.normal(0, 0.1, (2, 2))
        linear *= generator.uniform(0, turn / self.width)

        if self.family is DRIVING:
            advance = min(LARGEST_ADVANCE, self.speed / self.width * generator.uniform(1, 3))
            advance *= 1 if self.chance(0.85) else -1
            return Camera(pan=pan, linear=linear, shift=-advance * vanishing_point, advance=advance)

        # Mostly sideways
        length = (
            self.speed * generator.uniform(0.3, 0.8) if self.family is PARALLAX else turn * generator.uniform(0, 0.6)
        )
        direction = rotation(generator.normal(0, 0.5) + math.pi * generator.integers(2))[0]
        advance = length / self.width * generator.normal(0, 0.4)
        return Camera(pan=pan, linear=linear, shift=length * direction, advance=advance)

    def disparity(self, vanishing_point: np.ndarray, has_ground: bool) -> np.ndarray:
        """Draw the background's disparity (H, W): the nearest of a far plane, walls and the ground."""
        generator = self.generator
        x, y = self.points - per_channel(vanishing_point)
        far = 0.02 if self.family is DRIVING else generator.uniform(0.02, 0.32)
        tilt_x, tilt_y = generator.normal(0, 0.15 / self.width, 2).tolist()
        planes = [np.zeros_like(x), far + tilt_x * x + tilt_y * y]

        if self.family is not SUBJECTS:
            planes += [x * (side * generator.uniform(0.5, 2) / self.width) for side in (-1, 1) if self.chance(0.5)]
        if has_ground:
            planes.append(y * (generator.uniform(0.6, 1) / max(1.0, self.height / 2 - float(vanishing_point[1]))))

        disparity = np.max(planes, 0)
        if self.family is not DRIVING and self.chance(UNEVEN_DEPTH):
            disparity *= 1 + 0.15 * self.noise(1)[0]
        return disparity

    def thing(self, camera: Camera, disparities: np.ndarray, has_ground: bool) -> Thing:
        generator = self.generator
        radius = log_uniform(*self.settings.radius, generator)
        centre = generator.uniform(-0.45, 0.45, 2) * self.extent

        # It stands in front of the background, or on the ground
        foot = centre + self.extent / 2 + (0, 0.7 * radius * has_ground)
        column, row = np.minimum(foot.astype(int), self.extent - 1)
        disparity = np.array([[min(1.1, disparities[row, column] + generator.uniform(0, self.family.relief))]])
        displacement = camera.flow(per_channel(centre), disparity).flatten()
        linear = camera.magnification(disparity) * np.eye(2) + camera.linear
        if not self.chance(self.family.subjects):
            return Thing(parts=(Part(centre, radius, displacement, linear),), is_subject=False, deformation=0.0)

        # Its own motion, mostly sideways; it starts where it will still be in view
        own = self.speed * log_uniform(0.2, 1, generator) * generator.normal(0, (0.8, 0.4))
        if self.family is SUBJECTS:
            half = self.extent / 2
            centre = np.clip(centre, -half - np.clip(own, -half, 0), half - np.clip(own, 0, half))
        pose = generator.uniform(0, self.speed / min(self.settings.size)) + generator.uniform(0, 0.15 * self.elapsed)
        body = Part(centre, radius, displacement + own, linear @ self.pose_change(min(0.4, pose)))

        parts = [body]
        if radius > LEAST_LIMBED_RADIUS and self.chance(LIMBS):
            for _ in range(generator.integers(1, 4)):
                parts.insert(0 if self.chance(0.5) else len(parts), self.limb(body))
        if radius > LEAST_LIMBED_RADIUS and self.chance(self.settings.strands):
            for _ in range(generator.integers(1, 5)):
                parts.insert(0, replace(self.limb(body), thickness=log_uniform(*STRAND_THICKNESS, generator)))
        deformation = generator.uniform(0, min(0.2, 0.3 * self.speed / radius)) if self.chance(DEFORMING) else 0.0
        return Thing(parts=tuple(parts), is_subject=True, deformation=deformation)

    def pose_change(self, amount: float) -> np.ndarray:
        """Draw a turn, scale, stretch and shear (2, 2), each of a standard deviation somewhat below `amount`."""
        turn, scale, stretch_x, stretch_y, shear = amount * self.generator.normal(0, (0.8, 0.7, 0.4, 0.4, 0.4))
        return rotation(turn) @ np.diag(np.exp([scale + stretch_x, scale + stretch_y])) @ np.array([[1, shear], [0, 1]])

    def limb(self, body: Part) -> Part:
        """Draw a limb, which moves with the body and swings around a joint on it."""
        generator = self.generator
        radius = body.radius * generator.uniform(0.35, 0.7)
        outwards = generator.uniform(0, 2 * math.pi)
        direction = outwards + generator.normal(0, 0.6)
        to_joint = 0.4 * body.radius * rotation(outwards)[:, 0]
        from_joint = 0.8 * radius * rotation(direction)[:, 0]

        linear = body.linear @ rotation(generator.normal(0, min(0.6, 0.5 * self.speed / radius)))
        swing = body.linear @ to_joint + linear @ from_joint - to_joint - from_joint
        return Part(body.centre + to_joint + from_joint, radius, body.displacement + swing, linear, direction)


def _panned(thing: Thing, pan: np.ndarray) -> Thing:
    return replace(thing, parts=tuple(replace(part, displacement=part.displacement + pan) for part in thing.parts))
