"""Rendering synthetic scenes: which layer is seen at a pixel, where its point is at other times, and its colour."""

from __future__ import annotations

import io
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub.training.data.synthetic.drawing import (
    DENSITY,
    GAIN,
    LIGHT,
    MARKINGS,
    OFFSET,
    TEXTURE,
    TILE,
    Draws,
    Looks,
)
from midway_hub.training.data.synthetic.settings import EffectSettings, MotionSettings
from midway_hub.training.data.synthetic.surfaces import Atlas, silhouettes, structure_distance
from midway_hub.training.data.transfer import to_device

LAYER_MASK = 31
LEAST = 1e-6
BEHIND_ALL = 1e-30
LINE_WIDTH = 0.05  # of a lane marking, as a share of the lane's width
DASH_LENGTH = 0.3  # as a share of the dashes' period
SOLID_EVERY = 3  # one in so many lane markings is solid


@dataclass(frozen=True)
class Camera:
    """The K layers of B scenes as seen at one moment."""

    from_pixel: Tensor  # (B, K, 3, 3) from pixels (x, y, 1) to (u, v, 1) / depth
    # (B, K) side of a pixel on the layer at inverse depth 1, in units of u and v; it grows as depth^1.5
    per_pixel: Tensor
    sharp: Tensor  # (B, K) what turns distances on a layer at its centre into pixels


@dataclass(frozen=True)
class Places:
    """Points of the frame on all layers; each (B, K, H, W)."""

    u: Tensor  # coordinates on the layer, with v
    v: Tensor
    near: Tensor  # inverse depth
    radius: Tensor  # the outline's radius in the direction of the place; 1 on planes
    cover: Tensor  # how much of the pixel the layer would cover, 0 to 1, were there no others

    def order(self) -> Tensor:
        """Numbers that are larger the nearer, and hold the layer in their last five bits; (B, K, H, W) int32.

        Positive floats are ordered as their bits are. The maximum over layers then says which it is.
        """
        near = self.near.clone()
        near[:, 0] = BEHIND_ALL
        layers = torch.arange(near.shape[1], dtype=torch.int32, device=near.device)
        return (near.view(torch.int32) & ~LAYER_MASK) | layers.view(1, -1, 1, 1)


def camera(to_pixel: np.ndarray, device: torch.device) -> Camera:
    """Return the camera of homographies (B, K, 3, 3) from layers to pixels, as float64."""
    inverse = np.linalg.inv(to_pixel)
    per_pixel = np.sqrt(np.abs(np.linalg.det(inverse)))
    depth = np.maximum(to_pixel[..., 2, 2], LEAST)
    packed = np.concatenate(
        [inverse.reshape(*per_pixel.shape, 9), np.stack([per_pixel, 1 / (per_pixel * depth**1.5)], -1)], -1
    )
    moved = to_device(packed, device, torch.float32)
    return Camera(moved[..., :9].unflatten(-1, (3, 3)), moved[..., 9], moved[..., 10])


def grid(size: tuple[int, int], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return x (1, 1, 1, W) and y (1, 1, H, 1) of the pixels' centres."""
    height, width = size
    x = torch.arange(width, device=device, dtype=torch.float32).view(1, 1, 1, -1)
    y = torch.arange(height, device=device, dtype=torch.float32).view(1, 1, -1, 1)
    return x, y


def locate(looks: Looks, seen: Camera, x: Tensor, y: Tensor) -> Places:
    """Find points of the frame, x and y in pixels that broadcast to (B, 1, H, W), on all layers."""
    planes = looks.planes
    entry = seen.from_pixel[..., None, None]
    u, v, near = (entry[:, :, i, 0] * x + (entry[:, :, i, 1] * y + entry[:, :, i, 2]) for i in range(3))
    slope = torch.hypot(seen.from_pixel[:, :planes, 2, 0], seen.from_pixel[:, :planes, 2, 1]).clamp_(min=LEAST)
    beyond = near[:, :planes] - looks.nearest[:, :planes, None, None]
    near = near.clamp_(min=LEAST)
    depth = near.reciprocal()
    u, v = u.mul_(depth), v.mul_(depth)

    uo, vo = u[:, planes:], v[:, planes:]
    tables = silhouettes(u.device)
    outline = looks.outline[:, planes:, None, None]
    radius, slant = tables.look_up(outline, uo, vo)
    distance = torch.addcmul(uo * uo, vo, vo).sqrt_()
    inside = torch.minimum(radius - distance, distance - tables.hole[outline] * radius).mul_(slant)
    cut = looks.structure[:, planes:] >= 0
    if cut.any():
        edge = structure_distance(looks.structure[:, planes:][cut], uo[cut], vo[cut])
        inside[cut] = torch.minimum(inside[cut], edge)
    inside = inside.mul_(seen.sharp[:, planes:, None, None])
    radius = torch.cat([torch.ones_like(beyond), radius], dim=1)
    cover = torch.cat([beyond.div_(slope[..., None, None]), inside], dim=1).add_(0.5).clamp_(0, 1)
    return Places(u, v, near, radius, cover.mul_(looks.present[..., None, None]))


# Non-rigid motion: frames after the first are seen through a smooth displacement that grows with time.

WAVES = 3
WAVELENGTHS = (0.5, 2.0)  # in frame sides
STEPS = 16  # of the inversion, each of which makes the error less by the displacement's slope, at most 0.63


@dataclass(frozen=True)
class Lens:
    """Displacements of B scenes: at pixel x the point x + b(x) of the undistorted frame is seen."""

    height: Tensor  # (B, WAVES, 2) in pixels, x then y
    number: Tensor  # (B, WAVES, 2) radians per pixel along x and y
    phase: Tensor  # (B, WAVES) radians

    def at(self, passed: Tensor, rows: Tensor | slice = slice(None)) -> Lens:
        """Return the displacement in some of the scenes, `passed` (B,) times that of frame 1."""
        return Lens((self.height * passed[:, None, None])[rows], self.number[rows], self.phase[rows])

    def displacement(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return b at pixels, each (B, H, W)."""
        number, phase = self.number[..., None, None], self.phase[..., None, None]
        wave = torch.sin(number[:, :, 0] * x[:, None] + number[:, :, 1] * y[:, None] + phase)
        height = self.height[..., None, None]
        return (height[:, :, 0] * wave).sum(1), (height[:, :, 1] * wave).sum(1)

    def seen(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return which points of the undistorted frame pixels show, each (B, H, W)."""
        along, down = self.displacement(x, y)
        return x + along, y + down

    def shown(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the pixels that show points of the undistorted frame: the inverse of `seen`, by fixed-point steps."""
        right, lower = x, y
        for _ in range(STEPS):
            along, down = self.displacement(right, lower)
            right, lower = x - along, y - down
        return right, lower


def draw_lens(settings: MotionSettings, draws: Draws, side: int, device: torch.device) -> Lens:
    """Draw the displacements of scenes whose frames have a shorter side of `side` pixels."""
    bent = draws.happens(settings.warp_probability, 1, 1)
    shares = draws.between(0.2, 1, WAVES, 1)
    direction = draws.between(0, 2 * np.pi, WAVES)
    strength = draws.between(0.1, 1, 1, 1) * settings.warp * side
    height = bent * strength * shares / shares.sum(axis=1, keepdims=True)
    turn, length = draws.between(0, 2 * np.pi, WAVES), draws.log_between(*WAVELENGTHS, WAVES) * side
    number = 2 * np.pi / length[..., None] * np.stack([np.cos(turn), np.sin(turn)], axis=-1)
    vectors = height * np.stack([np.cos(direction), np.sin(direction)], axis=-1)
    phase = draws.between(0, 2 * np.pi, WAVES)
    return Lens(*(to_device(part, device, torch.float32) for part in (vectors, number, phase)))


@dataclass(frozen=True)
class Moment:
    """B scenes at one moment."""

    to_pixel: np.ndarray  # (B, K, 3, 3) float64 homographies from layers to pixels
    looks: Looks  # the layers
    seen: Camera  # the same homographies, inverted, on the device
    places: Places  # the frame's pixels on all layers
    lens: Lens | None = None  # what the frame is seen through; None: nothing

    @cached_property
    def visible(self) -> Tensor:
        """The nearest layer that covers more than half of each pixel, (B, H, W) int64."""
        return ((self.places.order() * (self.places.cover > 0.5)).amax(dim=1) & LAYER_MASK).long()

    def labels(self) -> Tensor:
        """Return the class of each pixel, (B, H, W) uint8."""
        return self.looks.label.gather(1, self.visible.flatten(1)).view(self.visible.shape)


def correspondence(source: Moment, target: Moment) -> tuple[Tensor, Tensor]:
    """Follow every pixel of one moment's frame into another's.

    Returns:
        Flow (B, 2, H, W) in pixels, x then y; and (B, H, W) bool, whether the point is hidden or outside there.
    """
    x, y = (axis[:, 0].expand(source.visible.shape) for axis in grid(source.visible.shape[1:], source.visible.device))
    (right, down), hidden = follow(source, target, source.visible, x, y)
    return torch.stack([right - x, down - y], dim=1), hidden


def follow(source: Moment, target: Moment, layer: Tensor, x: Tensor, y: Tensor) -> tuple[tuple[Tensor, Tensor], Tensor]:
    """Follow points x, y (B, P, Q) in pixels, on layers (B, P, Q) int64, from one moment's frame into another's.

    Returns:
        Their x and y in the target, each (B, P, Q) in pixels, also outside of its frame; and (B, P, Q) bool, whether
        they are hidden or outside there.
    """
    height, width = target.visible.shape[1:]
    from_x, from_y = (x, y) if source.lens is None else source.lens.seen(x, y)
    maps = to_device(target.to_pixel @ np.linalg.inv(source.to_pixel), layer.device, torch.float32)
    first_row = torch.arange(len(layer), device=layer.device)[:, None] * maps.shape[1]
    rows = maps.reshape(-1, 9).index_select(0, (first_row + layer.flatten(1)).view(-1)).view(*layer.shape, 9)
    right, down, depth = (rows[..., i] * from_x + rows[..., i + 1] * from_y + rows[..., i + 2] for i in (0, 3, 6))
    in_front = depth > 0
    depth = depth.clamp_(min=1e-6)
    right, down = right / depth, down / depth
    hidden = _hidden(locate(target.looks, target.seen, right[:, None], down[:, None]), layer)
    if target.lens is not None:
        right, down = target.lens.shown(right, down)
    inside = in_front & (right >= -0.5) & (right <= width - 0.5) & (down >= -0.5) & (down <= height - 0.5)
    return (right, down), hidden | ~inside


def _hidden(places: Places, layer: Tensor) -> Tensor:
    """Whether some other layer covers the point and is nearer there than its own layer (B, H, W)."""
    order = places.order()
    own = order.gather(1, layer[:, None])
    covering = (order * (places.cover > 0.5)).scatter_(1, layer[:, None], 0)
    return covering.amax(dim=1) > own[:, 0]


# Colour: that of the nearest layer at every pixel, with smooth edges.


def render(moment: Moment, atlas: Atlas) -> Tensor:
    """Return the colours of one moment, (3, B, H, W) in [0, 1]."""
    places = moment.places
    paint = torch.cat([moment.looks.paint, moment.seen.per_pixel[..., None]], dim=-1).flatten(0, 1)
    order = places.order().mul_(places.cover > 0)
    first = order.amax(dim=1)
    second = order.mul_(order != first[:, None]).amax(dim=1)
    row, index = _flat(first, places)
    colours = _colours(places, paint, atlas, row, index)
    # Through a partly covered pixel the next layer shows.
    cover = places.cover.view(-1).index_select(0, index)
    edge = (cover < 1).nonzero()[:, 0]
    row, index = (numbers[edge] for numbers in _flat(second, places))
    behind = _colours(places, paint, atlas, row, index)
    colours[:, edge] = torch.lerp(behind, colours[:, edge], cover[edge])
    return colours.clamp_(0, 1).view(3, *first.shape)


def _flat(order: Tensor, places: Places) -> tuple[Tensor, Tensor]:
    """Number the layer that `order` (B, H, W) names at every pixel, among (B, K), and its point, among (B, K, H, W)."""
    scenes, layers, height, width = places.u.shape
    scene = torch.arange(0, scenes * layers, layers, dtype=torch.int32, device=order.device)
    pixel = torch.arange(height * width, dtype=torch.int32, device=order.device)
    row = (order.flatten(1) & LAYER_MASK).add_(scene[:, None])
    return row.view(-1), torch.add(pixel, row, alpha=height * width).view(-1)


def _colours(places: Places, paint: Tensor, atlas: Atlas, row: Tensor, index: Tensor) -> Tensor:
    """Colours (3, M) of points on layers, numbered as `_flat` does; `paint` ends with `Camera.per_pixel`."""
    u, v, near, radius = (
        values.view(-1).index_select(0, index) for values in (places.u, places.v, places.near, places.radius)
    )
    rows = paint.index_select(0, row)
    x, y = (rows[:, i] * u + rows[:, i + 1] * v + rows[:, i + 2] for i in (TEXTURE.start, TEXTURE.start + 3))
    footprint = rows[:, -1] / near.sqrt().mul_(near)
    texture = atlas.sample(rows[:, TILE].int(), torch.stack([x, y], dim=1), rows[:, DENSITY] * footprint)
    colours = torch.addcmul(rows[:, OFFSET].T, rows[:, GAIN].T, texture)
    if paint[:, MARKINGS.start].any():
        cover = _markings(rows[:, MARKINGS], u, v, footprint)
        colours = torch.lerp(colours, torch.ones_like(colours), cover)
    return colours.mul_(_shade(rows[:, LIGHT], u.div_(radius), v.div_(radius)))


def _markings(markings: Tensor, u: Tensor, v: Tensor, footprint: Tensor) -> Tensor:
    """How much of each pixel lane markings cover, 0 to 1; `footprint` is its side in units of u and v."""
    opacity, lanes, lane_phase, dashes, dash_phase = markings.unbind(1)
    across = lanes * u + lane_phase
    on_line = _stripes(across, LINE_WIDTH, lanes * footprint)
    on_dash = _stripes(dashes * v + dash_phase, DASH_LENGTH, dashes * footprint)
    solid = across.round() % SOLID_EVERY == 0
    return opacity * on_line * torch.where(solid, 1.0, on_dash)


def _stripes(place: Tensor, width: float, footprint: Tensor) -> Tensor:
    """How much of each pixel is covered by stripes around the whole numbers; all lengths are in periods."""
    footprint = footprint.clamp(LEAST, 1)
    distance = (place - place.round()).abs()
    overlap = ((width + footprint) / 2 - distance).clamp(0, width)
    return (overlap / footprint).clamp(max=1)


def _shade(light: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Brightness of a bulging layer, 1 where it faces the camera; x and y are 0 at its centre and 1 at its rim."""
    along_u, along_v, ahead, bulge = light.unbind(1)
    x, y = x.mul_(bulge), y.mul_(bulge)
    facing = torch.addcmul(x * x, y, y).neg_().add_(1).clamp_(min=0).sqrt_()
    return x.mul_(along_u).addcmul_(along_v, y).addcmul_(ahead, facing.sub_(1)).add_(1)


# From a scene to its frames: how long the shutter is open, how light falls, sensor noise, compression.

NOISE_SIDE = 512
TINTED, SLANTED = 0.2, 0.4  # shares of the lighting's strength that change colours apart, and across the frame


@dataclass(frozen=True)
class Effects:
    """What happens to the frames of B scenes."""

    shutter: np.ndarray  # (B,) time in frames that the shutter is open, 0 for no motion blur
    # (B, 2, 3, 3) at time 0, and what is added by time 1: per colour the factor in the middle, and its growth from the
    # left edge to the right and from top to bottom
    light: np.ndarray
    noise: np.ndarray  # (B,) standard deviation of the noise
    # (B, 2) int64 where in the pool of noise the first frame's begins, and how far apart frames' are
    noise_start: np.ndarray
    quality: np.ndarray  # (B,) int of the JPEG encoder that frames go through, 0 for none


def draw_effects(settings: EffectSettings, draws: Draws, later: Draws) -> Effects:
    """Draw the effects within the ranges of the settings."""
    blurred, lit, noisy = (
        draws.happens(p) for p in (settings.blur_probability, settings.lighting_probability, settings.noise_probability)
    )
    strength = settings.lighting_strength * lit[:, None, None, None]
    light = strength * np.concatenate(
        [
            (1 - TINTED - SLANTED) * draws.signed(1, 2, 1, 1) + TINTED * draws.signed(1, 2, 3, 1),
            SLANTED * np.broadcast_to(draws.signed(1, 2, 1, 2), (len(lit), 2, 3, 2)),
        ],
        axis=-1,
    )
    light[:, 0, :, 0] += 1
    return Effects(
        shutter=blurred * draws.between(*settings.blur_shutter),
        light=light,
        noise=noisy * draws.between(0.1, 1.0) * settings.noise_strength,
        noise_start=draws.whole(0, NOISE_SIDE**2 - 1, 2),
        quality=later.happens(settings.compression_probability)
        * later.between(*settings.compression_quality).round().astype(int),
    )


def expose(pictures: Tensor, effects: Effects, frame: int, passed: np.ndarray) -> Tensor:
    """Light pictures (3, B, H, W) in [0, 1] and turn them into frames (B, 3, H, W) uint8.

    Noise depends on the number of the frame; `passed` (B,) is how far the light has changed, 0 in frame 0 and 1 in
    frame 1.
    """
    *_, height, width = pictures.shape
    device = pictures.device
    light = (effects.light[:, 0] + effects.light[:, 1] * passed[:, None, None]).transpose(2, 1, 0)
    factor = to_device(light, device, torch.float32)[..., None, None]
    x = torch.linspace(-0.5, 0.5, width, device=device)
    y = torch.linspace(-0.5, 0.5, height, device=device)[:, None]
    lit = pictures * (factor[1] * x + (factor[2] * y + factor[0]))
    if effects.noise.any():
        start = (effects.noise_start[:, 0] + frame * effects.noise_start[:, 1]) % NOISE_SIDE**2
        strength = to_device(effects.noise, device, torch.float32)[:, None, None]
        spread = lit.add(0.5).mul_(strength)
        lit = lit.addcmul_(spread, _noise(to_device(start, device), height, width))
    frames = lit.mul_(255).round_().clamp_(0, 255).to(torch.uint8).transpose(0, 1).contiguous()
    for scene in np.flatnonzero(effects.quality):
        frames[scene] = compressed(frames[scene], int(effects.quality[scene]))
    return frames


def compressed(frame: Tensor, quality: int) -> Tensor:
    """Send a frame (3, H, W) uint8 through Pillow's JPEG encoder and back, on the CPU."""
    written = io.BytesIO()
    Image.fromarray(frame.permute(1, 2, 0).cpu().numpy()).save(written, "JPEG", quality=quality)
    read = torch.from_numpy(np.array(Image.open(written)))
    return read.permute(2, 0, 1).to(frame.device)


def _noise(start: Tensor, height: int, width: int) -> Tensor:
    """Gaussian noise (3, B, H, W) from the pool, beginning at `start` (B,)."""
    y = (start // NOISE_SIDE)[:, None] + torch.arange(height, device=start.device)
    x = (start % NOISE_SIDE)[:, None] + torch.arange(width, device=start.device)
    place = (y % NOISE_SIDE * NOISE_SIDE)[:, :, None] + (x % NOISE_SIDE)[:, None]
    return _noise_pool(start.device)[:, place]


@lru_cache(maxsize=4)
def _noise_pool(device: torch.device) -> Tensor:
    generator = np.random.Generator(np.random.Philox(key=11))
    return torch.from_numpy(generator.standard_normal((3, NOISE_SIDE**2), dtype=np.float32)).to(device)
