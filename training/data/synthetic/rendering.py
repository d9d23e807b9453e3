"""Render synthetic scenes: the visible layer at each pixel, its correspondence in other frames, and its colour."""

import io
from dataclasses import dataclass
from functools import cached_property, lru_cache

import numpy as np
import torch
from PIL import Image
from torch import Tensor

from midway_hub._utils.transfer import to_device
from midway_hub.training.data.synthetic.drawing import (
    DENSITY,
    GAIN,
    LIGHT,
    MARKINGS,
    OFFSET,
    TEXTURE,
    TILE,
    Appearance,
    Draws,
)
from midway_hub.training.data.synthetic.settings import EffectSettings, MotionSettings
from midway_hub.training.data.synthetic.surfaces import Atlas, silhouettes, structure_distance

LAYER_MASK = 31  # the five bits of a depth key that contain the layer index
EPS = 1e-6
BACKGROUND_INVERSE_DEPTH = 1e-30  # sorts the background behind all other layers
LINE_WIDTH = 0.05  # of a lane marking, as a fraction of the lane's width
DASH_LENGTH = 0.3  # fraction of the dashes' period
SOLID_EVERY = 3  # every third lane marking is solid


@dataclass(frozen=True)
class Camera:
    """Projection of the K layers of B scenes at one time.

    Attributes:
        from_pixel: (B, K, 3, 3), homographies from pixels (x, y, 1) to (u, v, 1) / depth.
        per_pixel: (B, K), side of a pixel's footprint on the layer at depth 1, in units of u and v. The footprint grows
            as depth^1.5.
        sharp: (B, K), pixels per unit of u and v at the layer's centre.
    """

    from_pixel: Tensor
    per_pixel: Tensor
    sharp: Tensor


@dataclass(frozen=True)
class LayerPoints:
    """Intersections of the viewing rays with all layers. Each attribute is (B, K, H, W).

    Attributes:
        u: First coordinate on the layer.
        v: Second coordinate on the layer.
        near: Inverse depth.
        radius: Radius of the outline in the direction of the point; 1 on planes.
        cover: Fraction of the pixel that the layer covers, ignoring the other layers.
    """

    u: Tensor
    v: Tensor
    near: Tensor
    radius: Tensor
    cover: Tensor

    def depth_keys(self) -> Tensor:
        """Return keys (B, K, H, W) int32 that are larger for nearer layers and end in five bits of layer index.

        Positive floats sort like their bit patterns, so one maximum over the layers gives the nearest one's index.
        """
        inverse_depth = self.near.clone()
        inverse_depth[:, 0] = BACKGROUND_INVERSE_DEPTH
        layers = torch.arange(inverse_depth.shape[1], dtype=torch.int32, device=inverse_depth.device)
        return (inverse_depth.view(torch.int32) & ~LAYER_MASK) | layers.view(1, -1, 1, 1)


def make_camera(to_pixel: np.ndarray, device: torch.device) -> Camera:
    """Invert float64 homographies (B, K, 3, 3) from layers to pixels, and move the result to the device as float32."""
    inverse = np.linalg.inv(to_pixel)
    per_pixel = np.sqrt(np.abs(np.linalg.det(inverse)))
    centre_depth = np.maximum(to_pixel[..., 2, 2], EPS)
    pixels_per_unit = 1 / (per_pixel * centre_depth**1.5)

    # Transfer everything in one array
    packed = np.concatenate([inverse.reshape(*per_pixel.shape, 9), np.stack([per_pixel, pixels_per_unit], -1)], -1)
    on_device = to_device(packed, device, torch.float32)
    return Camera(
        from_pixel=on_device[..., :9].unflatten(-1, (3, 3)), per_pixel=on_device[..., 9], sharp=on_device[..., 10]
    )


def pixel_grid(size: tuple[int, int], device: torch.device) -> tuple[Tensor, Tensor]:
    """Return the coordinates x (1, 1, 1, W) and y (1, 1, H, 1) of the pixel centres."""
    height, width = size
    x = torch.arange(width, device=device, dtype=torch.float32).view(1, 1, 1, -1)
    y = torch.arange(height, device=device, dtype=torch.float32).view(1, 1, -1, 1)
    return x, y


def intersect_layers(looks: Appearance, seen: Camera, x: Tensor, y: Tensor) -> LayerPoints:
    """Intersect the viewing rays through `x` and `y`, in pixels and broadcastable to (B, 1, H, W), with all layers."""
    planes = looks.planes

    # Apply the inverse homographies
    matrix = seen.from_pixel[..., None, None]
    u, v, inverse_depth = (matrix[:, :, i, 0] * x + (matrix[:, :, i, 1] * y + matrix[:, :, i, 2]) for i in range(3))

    # Planes end at a minimum inverse depth; margin / slope is the distance to that edge in pixels
    slope = torch.hypot(seen.from_pixel[:, :planes, 2, 0], seen.from_pixel[:, :planes, 2, 1]).clamp_(min=EPS)
    margin = inverse_depth[:, :planes] - looks.nearest[:, :planes, None, None]

    # Perspective division
    inverse_depth = inverse_depth.clamp_(min=EPS)
    depth = inverse_depth.reciprocal()
    u = u.mul_(depth)
    v = v.mul_(depth)

    # Signed distance to each object's outline or hole, positive inside
    object_u = u[:, planes:]
    object_v = v[:, planes:]
    tables = silhouettes(u.device)
    outline = looks.outline[:, planes:, None, None]
    radius, slant = tables.look_up(outline, object_u, object_v)
    centre_distance = torch.addcmul(object_u * object_u, object_v, object_v).sqrt_()
    signed_distance = torch.minimum(radius - centre_distance, centre_distance - tables.hole[outline] * radius)
    signed_distance = signed_distance.mul_(slant)

    # Intersect the objects that have a structure with it
    is_cut = looks.structure[:, planes:] >= 0
    if is_cut.any():
        cut_distance = structure_distance(looks.structure[:, planes:][is_cut], object_u[is_cut], object_v[is_cut])
        signed_distance[is_cut] = torch.minimum(signed_distance[is_cut], cut_distance)

    # Anti-aliasing: coverage goes from 0 to 1 over one pixel across an edge
    signed_distance = signed_distance.mul_(seen.sharp[:, planes:, None, None])
    radius = torch.cat([torch.ones_like(margin), radius], dim=1)
    cover = torch.cat([margin.div_(slope[..., None, None]), signed_distance], dim=1).add_(0.5).clamp_(0, 1)
    return LayerPoints(u=u, v=v, near=inverse_depth, radius=radius, cover=cover.mul_(looks.present[..., None, None]))


# Non-rigid motion: frames after the first are distorted by a smooth displacement field that grows with time

WAVES = 3  # sinusoids per displacement field
WAVELENGTHS = (0.5, 2.0)  # frame sides
INVERSION_STEPS = 16  # each multiplies the error by the slope of the displacement, which is at most 0.63


@dataclass(frozen=True)
class Lens:
    """Displacement fields b of B scenes, each a sum of sinusoids: pixel x shows the undistorted frame at x + b(x).

    Attributes:
        height: (B, WAVES, 2), amplitudes along x and y, in pixels.
        number: (B, WAVES, 2), wave vectors, in radians per pixel along x and y.
        phase: (B, WAVES), in radians.
    """

    height: Tensor
    number: Tensor
    phase: Tensor

    def at(self, passed: Tensor, rows: Tensor | slice = slice(None)) -> Lens:
        """Scale the displacement of frame 1 by the motion's progress `passed` (B,), and select the scenes `rows`."""
        return Lens(
            height=(self.height * passed[:, None, None])[rows], number=self.number[rows], phase=self.phase[rows]
        )

    def displacement(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Return the x and y components of b at pixels (x, y); all are (B, H, W)."""
        wave_vector = self.number[..., None, None]
        phase = self.phase[..., None, None]
        wave = torch.sin(wave_vector[:, :, 0] * x[:, None] + wave_vector[:, :, 1] * y[:, None] + phase)
        amplitude = self.height[..., None, None]
        return (amplitude[:, :, 0] * wave).sum(1), (amplitude[:, :, 1] * wave).sum(1)

    def undistort(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Map pixels (B, H, W) to the points of the undistorted frame that they show."""
        dx, dy = self.displacement(x, y)
        return x + dx, y + dy

    def distort(self, x: Tensor, y: Tensor) -> tuple[Tensor, Tensor]:
        """Map points of the undistorted frame to pixels, inverting `undistort` by fixed-point iteration."""
        pixel_x = x
        pixel_y = y
        for _ in range(INVERSION_STEPS):
            dx, dy = self.displacement(pixel_x, pixel_y)
            pixel_x = x - dx
            pixel_y = y - dy
        return pixel_x, pixel_y


def draw_lens(settings: MotionSettings, draws: Draws, side: int, device: torch.device) -> Lens:
    """Sample displacement fields for frames whose shorter side has `side` pixels."""
    # Divide a total amplitude among the waves
    is_warped = draws.bernoulli(settings.warp_probability, 1, 1)
    weights = draws.uniform(0.2, 1, WAVES, 1)
    direction = draws.uniform(0, 2 * np.pi, WAVES)
    strength = draws.uniform(0.1, 1, 1, 1) * settings.warp * side
    amplitude = is_warped * strength * weights / weights.sum(axis=1, keepdims=True)

    # A wave's orientation is independent of the direction in which it displaces pixels
    orientation = draws.uniform(0, 2 * np.pi, WAVES)
    wavelength = draws.log_uniform(*WAVELENGTHS, WAVES) * side
    wave_vector = 2 * np.pi / wavelength[..., None] * np.stack([np.cos(orientation), np.sin(orientation)], axis=-1)
    amplitude_xy = amplitude * np.stack([np.cos(direction), np.sin(direction)], axis=-1)
    phase = draws.uniform(0, 2 * np.pi, WAVES)
    return Lens(*(to_device(array, device, torch.float32) for array in (amplitude_xy, wave_vector, phase)))


# Ground truth: classes, flow and occlusion


@dataclass(frozen=True)
class Moment:
    """The state of B scenes at one time, from which a frame and its ground truth are computed.

    Attributes:
        to_pixel: (B, K, 3, 3) float64, homographies from layers to pixels.
        looks: Appearance of the layers.
        seen: The inverted homographies, on the device.
        places: Where each pixel's viewing ray meets each layer.
        lens: The non-rigid distortion of the frame, if any.
    """

    to_pixel: np.ndarray
    looks: Appearance
    seen: Camera
    places: LayerPoints
    lens: Lens | None = None

    @cached_property
    def visible(self) -> Tensor:
        """Index (B, H, W) int64 of the nearest layer that covers more than half of each pixel."""
        return ((self.places.depth_keys() * (self.places.cover > 0.5)).amax(dim=1) & LAYER_MASK).long()

    def labels(self) -> Tensor:
        """Return the class of each pixel, (B, H, W) uint8."""
        return self.looks.label.gather(1, self.visible.flatten(1)).view(self.visible.shape)


def correspondence(source: Moment, target: Moment) -> tuple[Tensor, Tensor]:
    """Compute the exact flow and occlusion from `source` to `target`.

    Returns:
        Flow (B, 2, H, W) in pixels, x then y, and a mask (B, H, W) of the source pixels that are occluded or out of
        frame in the target.
    """
    grid = pixel_grid(source.visible.shape[1:], source.visible.device)
    x, y = (axis[:, 0].expand(source.visible.shape) for axis in grid)
    (target_x, target_y), occluded = track_points(source, target, source.visible, x, y)
    return torch.stack([target_x - x, target_y - y], dim=1), occluded


def track_points(
    source: Moment, target: Moment, layer: Tensor, x: Tensor, y: Tensor
) -> tuple[tuple[Tensor, Tensor], Tensor]:
    """Map points of the source frame into the target frame.

    Args:
        layer: (B, P, Q) int64, the layer that each point lies on.
        x: (B, P, Q), in pixels; likewise `y`.

    Returns:
        The points' x and y in the target, each (B, P, Q) in pixels and possibly out of frame, and a mask (B, P, Q) of
        the points that are occluded or out of frame.
    """
    height, width = target.visible.shape[1:]
    source_x, source_y = (x, y) if source.lens is None else source.lens.undistort(x, y)

    # Gather the source-to-target homography of each point's layer
    homographies = to_device(target.to_pixel @ np.linalg.inv(source.to_pixel), layer.device, torch.float32)
    scene_offset = torch.arange(len(layer), device=layer.device)[:, None] * homographies.shape[1]
    flat_layer = (scene_offset + layer.flatten(1)).view(-1)
    matrix = homographies.reshape(-1, 9).index_select(0, flat_layer).view(*layer.shape, 9)

    # Apply it
    target_x, target_y, depth = (
        matrix[..., i] * source_x + matrix[..., i + 1] * source_y + matrix[..., i + 2] for i in (0, 3, 6)
    )
    in_front = depth > 0
    depth = depth.clamp_(min=1e-6)
    target_x = target_x / depth
    target_y = target_y / depth

    # Occlusion is tested in the undistorted frame, the frame's bounds in the distorted one
    occluded = _is_occluded(intersect_layers(target.looks, target.seen, target_x[:, None], target_y[:, None]), layer)
    if target.lens is not None:
        target_x, target_y = target.lens.distort(target_x, target_y)
    inside = in_front & (target_x >= -0.5) & (target_x <= width - 0.5) & (target_y >= -0.5) & (target_y <= height - 0.5)
    return (target_x, target_y), occluded | ~inside


def _is_occluded(points: LayerPoints, layer: Tensor) -> Tensor:
    """Return a mask (B, H, W) of the points that are covered by a layer nearer than their own `layer` (B, H, W)."""
    keys = points.depth_keys()
    own_key = keys.gather(1, layer[:, None])
    other_keys = (keys * (points.cover > 0.5)).scatter_(1, layer[:, None], 0)
    return other_keys.amax(dim=1) > own_key[:, 0]


# Colour


def render(moment: Moment, atlas: Atlas) -> Tensor:
    """Render the nearest layer at each pixel, with anti-aliased edges.

    Returns:
        RGB images (3, B, H, W) in [0, 1], without camera effects.
    """
    points = moment.places
    paint = torch.cat([moment.looks.paint, moment.seen.per_pixel[..., None]], dim=-1).flatten(0, 1)

    # Find the two nearest layers at each pixel
    keys = points.depth_keys().mul_(points.cover > 0)
    nearest = keys.amax(dim=1)
    second_nearest = keys.mul_(keys != nearest[:, None]).amax(dim=1)

    # Colour of the nearest layer
    layer_index, point_index = _flat_indices(nearest, points)
    colours = _sample_colours(points, paint, atlas, layer_index, point_index)

    # Where it covers only part of the pixel, blend it with the second nearest
    cover = points.cover.view(-1).index_select(0, point_index)
    edge = (cover < 1).nonzero()[:, 0]
    layer_index, point_index = (indices[edge] for indices in _flat_indices(second_nearest, points))
    behind = _sample_colours(points, paint, atlas, layer_index, point_index)
    colours[:, edge] = torch.lerp(behind, colours[:, edge], cover[edge])
    return colours.clamp_(0, 1).view(3, *nearest.shape)


def _flat_indices(keys: Tensor, points: LayerPoints) -> tuple[Tensor, Tensor]:
    """Convert one depth key per pixel (B, H, W) to flat indices of its layer in (B, K) and point in (B, K, H, W)."""
    num_scenes, num_layers, height, width = points.u.shape
    scene_offset = torch.arange(0, num_scenes * num_layers, num_layers, dtype=torch.int32, device=keys.device)
    pixel = torch.arange(height * width, dtype=torch.int32, device=keys.device)
    layer_index = (keys.flatten(1) & LAYER_MASK).add_(scene_offset[:, None])
    return layer_index.view(-1), torch.add(pixel, layer_index, alpha=height * width).view(-1)


def _sample_colours(
    points: LayerPoints, paint: Tensor, atlas: Atlas, layer_index: Tensor, point_index: Tensor
) -> Tensor:
    """Compute the colours (3, M) of M points.

    Args:
        paint: (B·K, 24), `Appearance.paint` followed by `Camera.per_pixel`.
        layer_index: (M,), from `_flat_indices`; likewise `point_index`.
    """
    u, v, inverse_depth, radius = (
        values.view(-1).index_select(0, point_index) for values in (points.u, points.v, points.near, points.radius)
    )
    params = paint.index_select(0, layer_index)

    # Sample the texture and recolour it
    x, y = (params[:, i] * u + params[:, i + 1] * v + params[:, i + 2] for i in (TEXTURE.start, TEXTURE.start + 3))
    footprint = params[:, -1] / inverse_depth.sqrt().mul_(inverse_depth)
    texture = atlas.sample(params[:, TILE].int(), torch.stack([x, y], dim=1), params[:, DENSITY] * footprint)
    colours = torch.addcmul(params[:, OFFSET].T, params[:, GAIN].T, texture)

    # Add white lane markings, then shading
    if paint[:, MARKINGS.start].any():
        cover = _marking_coverage(params[:, MARKINGS], u, v, footprint)
        colours = torch.lerp(colours, torch.ones_like(colours), cover)
    return colours.mul_(_shading(params[:, LIGHT], u.div_(radius), v.div_(radius)))


def _marking_coverage(markings: Tensor, u: Tensor, v: Tensor, footprint: Tensor) -> Tensor:
    """Return the alpha of the lane markings at each pixel; `footprint` is the pixel's side in units of u and v."""
    opacity, lanes, lane_phase, dashes, dash_phase = markings.unbind(1)
    lane_position = lanes * u + lane_phase
    on_line = _stripe_coverage(lane_position, LINE_WIDTH, lanes * footprint)
    on_dash = _stripe_coverage(dashes * v + dash_phase, DASH_LENGTH, dashes * footprint)
    is_solid = lane_position.round() % SOLID_EVERY == 0
    return opacity * on_line * torch.where(is_solid, 1.0, on_dash)


def _stripe_coverage(position: Tensor, width: float, footprint: Tensor) -> Tensor:
    """Return the fraction of each pixel covered by stripes centred on the integers; all lengths are in periods."""
    footprint = footprint.clamp(EPS, 1)
    distance = (position - position.round()).abs()
    overlap = ((width + footprint) / 2 - distance).clamp(0, width)
    return (overlap / footprint).clamp(max=1)


def _shading(light: Tensor, x: Tensor, y: Tensor) -> Tensor:
    """Return the brightness factor of a bulging layer, which is 1 where the surface faces the camera.

    `x` and `y` are 0 at the layer's centre and 1 at its rim. Both are overwritten.
    """
    light_u, light_v, light_z, bulge = light.unbind(1)

    # Surface normal (x, y, z) of a spherical cap
    x = x.mul_(bulge)
    y = y.mul_(bulge)
    z = torch.addcmul(x * x, y, y).neg_().add_(1).clamp_(min=0).sqrt_()

    # 1 + light · (normal - (0, 0, 1))
    return x.mul_(light_u).addcmul_(light_v, y).addcmul_(light_z, z.sub_(1)).add_(1)


# Camera effects: motion blur, lighting changes, sensor noise and compression

NOISE_SIDE = 512  # pixels; side of the precomputed noise image
TINT_FRACTION = 0.2  # of the lighting strength, sampled per colour channel
GRADIENT_FRACTION = 0.4  # of the lighting strength, varying across the frame


@dataclass(frozen=True)
class Effects:
    """Sampled camera effects of B scenes.

    Attributes:
        shutter: (B,), exposure time in frames; 0 for no motion blur.
        light: (B, 2, 3, 3), the lighting at time 0 and its change by time 1. For each colour channel: the gain at the
            centre, its increase from the left edge to the right, and its increase from top to bottom.
        noise: (B,), standard deviation of the sensor noise.
        noise_start: (B, 2) int64, the first frame's offset into the noise image, and the step from frame to frame.
        quality: (B,) int, JPEG quality; 0 for no compression.
    """

    shutter: np.ndarray
    light: np.ndarray
    noise: np.ndarray
    noise_start: np.ndarray
    quality: np.ndarray


def draw_effects(settings: EffectSettings, draws: Draws, later: Draws) -> Effects:
    """Sample the camera effects from the ranges in `settings`.

    Args:
        draws: The scenes' main random stream.
        later: The stream for features that were added later; here, compression.
    """
    has_blur = draws.bernoulli(settings.blur_probability)
    has_lighting = draws.bernoulli(settings.lighting_probability)
    has_noise = draws.bernoulli(settings.noise_probability)

    # Lighting: overall brightness, tint and a linear gradient, around a gain of 1
    strength = settings.lighting_strength * has_lighting[:, None, None, None]
    brightness = (1 - TINT_FRACTION - GRADIENT_FRACTION) * draws.symmetric(1, 2, 1, 1)
    tint = TINT_FRACTION * draws.symmetric(1, 2, 3, 1)
    gradient = GRADIENT_FRACTION * np.broadcast_to(draws.symmetric(1, 2, 1, 2), (len(has_lighting), 2, 3, 2))
    light = strength * np.concatenate([brightness + tint, gradient], axis=-1)
    light[:, 0, :, 0] += 1

    is_compressed = later.bernoulli(settings.compression_probability)
    quality = later.uniform(*settings.compression_quality).round().astype(int)
    return Effects(
        shutter=has_blur * draws.uniform(*settings.blur_shutter),
        light=light,
        noise=has_noise * draws.uniform(0.1, 1.0) * settings.noise_strength,
        noise_start=draws.integers(0, NOISE_SIDE**2 - 1, 2),
        quality=is_compressed * quality,
    )


def apply_effects(pictures: Tensor, effects: Effects, frame: int, passed: np.ndarray) -> Tensor:
    """Apply lighting, sensor noise, quantisation and compression to rendered images.

    Args:
        pictures: (3, B, H, W) in [0, 1].
        frame: Index of the frame, which selects the noise.
        passed: (B,), progress of the lighting change: 0 at time 0 and 1 at time 1.

    Returns:
        Frames (B, 3, H, W) uint8.
    """
    *_, height, width = pictures.shape
    device = pictures.device

    # Lighting
    light = (effects.light[:, 0] + effects.light[:, 1] * passed[:, None, None]).transpose(2, 1, 0)
    gain = to_device(light, device, torch.float32)[..., None, None]
    x = torch.linspace(-0.5, 0.5, width, device=device)
    y = torch.linspace(-0.5, 0.5, height, device=device)[:, None]
    images = pictures * (gain[1] * x + (gain[2] * y + gain[0]))

    # Sensor noise, which is stronger in bright regions
    if effects.noise.any():
        start = (effects.noise_start[:, 0] + frame * effects.noise_start[:, 1]) % NOISE_SIDE**2
        strength = to_device(effects.noise, device, torch.float32)[:, None, None]
        std = images.add(0.5).mul_(strength)
        images = images.addcmul_(std, _crop_noise(to_device(start, device), height, width))

    # Quantisation and compression
    frames = images.mul_(255).round_().clamp_(0, 255).to(torch.uint8).transpose(0, 1).contiguous()
    for scene in np.flatnonzero(effects.quality):
        frames[scene] = jpeg_compress(frames[scene], int(effects.quality[scene]))
    return frames


def jpeg_compress(frame: Tensor, quality: int) -> Tensor:
    """Encode a frame (3, H, W) uint8 as JPEG with Pillow and decode it again, on the CPU."""
    buffer = io.BytesIO()
    Image.fromarray(frame.permute(1, 2, 0).cpu().numpy()).save(buffer, "JPEG", quality=quality)
    decoded = torch.from_numpy(np.array(Image.open(buffer)))
    return decoded.permute(2, 0, 1).to(frame.device)


def _crop_noise(start: Tensor, height: int, width: int) -> Tensor:
    """Crop Gaussian noise (3, B, H, W) from the noise image at flat offsets `start` (B,), wrapping around."""
    y = (start // NOISE_SIDE)[:, None] + torch.arange(height, device=start.device)
    x = (start % NOISE_SIDE)[:, None] + torch.arange(width, device=start.device)
    index = (y % NOISE_SIDE * NOISE_SIDE)[:, :, None] + (x % NOISE_SIDE)[:, None]
    return _noise_image(start.device)[:, index]


@lru_cache(maxsize=4)
def _noise_image(device: torch.device) -> Tensor:
    generator = np.random.Generator(np.random.Philox(key=11))
    return torch.from_numpy(generator.standard_normal((3, NOISE_SIDE**2), dtype=np.float32)).to(device)
