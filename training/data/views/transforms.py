"""Making views: cutting boxes out of frames, resizing them and changing their colours, many views at once.

Grey levels are whole after every operation, cut off or rounded where torchvision's operations on uint8 cut or round.
Values differ from torchvision's by a level where a sum falls on the edge between two.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from itertools import cycle
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw
from torch import Tensor
from torchvision.transforms import InterpolationMode
from torchvision.transforms.v2 import functional

from midway_hub.media.drawing import stacked, strip
from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.training.data.clip import Clip
from midway_hub.training.data.transfer import to_device
from midway_hub.training.data.views.draw import JITTER_OPERATIONS, ColourDraw, CropDraw, ViewDraw
from midway_hub.training.engine.numerics import preserved_matmul_precision

CACHE, MEMORY = 2**22, 2**27
"""Bytes of crops that are worked on at once on a CPU, so that they stay in its cache, and on other devices."""
SUPPORT = 2.0  # reach of the bicubic kernel, in pixels of the coarser of the two grids
BLUR_REACH = 3  # how far the blur reaches to either side, in standard deviations
SOLARISE_FROM = 128
BRIGHTNESS, CONTRAST, SATURATION, HUE = range(len(JITTER_OPERATIONS))


def apply_views(clip: Clip, draw: ViewDraw) -> dict[str, Tensor]:
    """Make the views of one clip on the CPU, without the batch dimension, or return the features that it comes with."""
    if clip.features:
        return {name: torch.from_numpy(values) for name, values in clip.features.items()}
    for frame, number in zip(clip.pictures, clip.frames, strict=True):
        if frame.dtype != np.uint8:
            raise ValueError(f"{clip.name}: frame {number} is {frame.dtype}, expected uint8 values from 0 to 255")
        if frame.shape != (*draw.size, 3):
            raise ValueError(
                f"{clip.name}: frame {number} has shape {frame.shape}, but the views were sampled for "
                f"{(*draw.size, 3)}; sample them for this size"
            )
    frames = torch.from_numpy(np.stack(clip.pictures)).permute(0, 3, 1, 2)[None]
    return {name: made[0] for name, made in apply_views_batched(frames, [draw]).items()}


@torch.no_grad()
def apply_views_batched(frames: Tensor, draws: Sequence[ViewDraw], *, memory: int | None = None) -> dict[str, Tensor]:
    """Make the views of B clips, (B, T, 3, H, W) uint8 RGB, on the device that they are on.

    Returns (B, V, 3, h, w) uint8 by group, and its geometry (`geometry_of`). `memory` is for the crops that are worked
    on at once, in bytes; a small multiple of it is needed.
    """
    _check(frames, draws)
    if memory is None:
        memory = CACHE if frames.device.type == "cpu" else MEMORY
    with _full_precision(frames.device):
        if canvases := [draw.canvas for draw in draws if draw.canvas is not None]:
            frames = _make_group(frames, canvases, memory)
        made = {group: _make_group(frames, [draw.groups[group] for draw in draws], memory) for group in draws[0].groups}
    geometry = [geometry_of(draw) for draw in draws]
    joined = {name: torch.stack([each[name] for each in geometry]) for name in geometry[0]}
    return made | {name: to_device(maps, frames.device) for name, maps in joined.items()}


def geometry_of(draw: ViewDraw) -> dict[str, Tensor]:
    """Return the maps that groups ask for beside pixels, (V, 2, 3) float32: `GROUP/affine` and `GROUP/to_frame`."""
    found = {}
    for group, crops in draw.groups.items():
        if crops.affine is not None:
            found[f"{group}/affine"] = torch.from_numpy(crops.affine)
        if crops.geometry:
            found[f"{group}/to_frame"] = torch.from_numpy(crops.to_frame())
    return found


def normalise_views(views: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Normalise views by ImageNet's mean and standard deviation, on the device they are on.

    Views are (..., 3, h, w) RGB in grey levels 0 to 255, by group; entries with a slash in their name, as
    `GROUP/affine` and `flow/0/1`, are not images and stay as they are.
    """
    return {name: found if "/" in name else normalise(found) for name, found in views.items()}


def normalise(levels: Tensor, normalisation: Normalisation = IMAGENET) -> Tensor:
    """Normalise frames (..., 3, H, W) in grey levels 0 to 255, by ImageNet's numbers or others."""
    mean, std = to_device(torch.tensor([normalisation.mean, normalisation.std]), levels.device).view(2, 3, 1, 1)
    return (levels.to(torch.float32) - 255 * mean).div_(255 * std)


def _check(frames: Tensor, draws: Sequence[ViewDraw]) -> None:
    if frames.dtype != torch.uint8 or frames.ndim != 5 or frames.shape[2] != 3:
        raise ValueError(f"frames are {frames.dtype} {tuple(frames.shape)}, expected uint8 (B, T, 3, H, W)")
    if len(draws) != len(frames) or not len(draws):
        raise ValueError(f"{len(draws)} draws for {len(frames)} clips; expected one draw per clip")
    layouts = [{group: (len(crops), crops.size) for group, crops in draw.groups.items()} for draw in draws]
    for draw, layout in zip(draws, layouts, strict=True):
        if draw.size != tuple(frames.shape[3:]):
            raise ValueError(f"the frames are {tuple(frames.shape[3:])}, but the views were sampled for {draw.size}")
        if layout != layouts[0]:
            raise ValueError(f"all draws of a batch must have the same layout, got {layout} and {layouts[0]}")


@contextmanager
def _full_precision(device: torch.device) -> Iterator[None]:
    """Keep matrix products in float32: TF32 and autocasting would shift many pixels by a grey level."""
    with preserved_matmul_precision(), torch.autocast(device.type, enabled=False):
        torch.set_float32_matmul_precision("highest")
        yield


def _make_group(frames: Tensor, crops: Sequence[CropDraw], memory: int) -> Tensor:
    """Make the views of one group, (B, V, 3, h, w) uint8."""
    count, size, length = len(crops[0]), crops[0].size, frames.shape[1]
    boxes, flips = (np.concatenate([getattr(crop, name) for crop in crops]) for name in ("boxes", "flips"))
    which = np.concatenate([number * length + crop.frames for number, crop in enumerate(crops)])
    colour = ColourDraw.concatenate([crop.colour for crop in crops])
    views = frames.new_empty(len(boxes), 3, *size)
    resize = _resize_one_by_one if frames.device.type == "cpu" else crop_and_resize
    for chunk in _chunks(boxes, size, memory):
        levels = resize(frames.flatten(0, 1), which[chunk], boxes[chunk], flips[chunk], size)
        views[to_device(chunk, frames.device)] = change_colours(levels, colour[chunk]).to(torch.uint8)
    return views.unflatten(0, (len(crops), count))


def _chunks(boxes: np.ndarray, size: tuple[int, int], memory: int) -> Iterator[np.ndarray]:
    """Yield the numbers of boxes to work on together: alike in size, and no more than the memory holds."""
    order = np.argsort(-boxes[:, 2:].max(axis=1), kind="stable")
    while len(order):
        side = max(*size, boxes[order[0], 2:].max())
        count = max(1, memory // (3 * 4 * side * side))
        yield order[:count]
        order = order[count:]


# Resizing: antialiased and bicubic. Torch's own for uint8 is fastest on a CPU, batched matrix products elsewhere.


def _resize_one_by_one(
    images: Tensor, which: np.ndarray, boxes: np.ndarray, flips: np.ndarray, size: tuple[int, int]
) -> Tensor:
    """As `crop_and_resize`."""
    levels = torch.empty(len(boxes), 3, *size)
    for row, (image, box, flip) in enumerate(zip(which.tolist(), boxes.tolist(), flips.tolist(), strict=True)):
        crop = functional.resized_crop(images[image], *box, [*size], InterpolationMode.BICUBIC, antialias=True)
        levels[row] = crop.flip(2) if flip else crop
    return levels


def crop_and_resize(
    images: Tensor, which: np.ndarray, boxes: np.ndarray, flips: np.ndarray, size: tuple[int, int]
) -> Tensor:
    """Crop images (B, 3, H, W) uint8 and resize the crops to (N, 3, h, w) float32 of whole grey levels.

    `which` (N,) is the image of each box (N, 4) of top, left, height and width; `flips` (N,) says which are mirrored.
    """
    height, width = boxes[:, 2:].max(axis=0).tolist()
    index, where, mirrored = (to_device(values, images.device) for values in (which, boxes, flips))
    top, left, heights, widths = where.unbind(1)
    # Past a box's own size come pixels whose weight is 0.
    rows = torch.minimum(torch.arange(height, device=images.device), heights[:, None] - 1) + top[:, None]
    columns = torch.minimum(torch.arange(width, device=images.device), widths[:, None] - 1) + left[:, None]
    pixels = images.permute(0, 2, 3, 1)[index[:, None, None], rows[:, :, None], columns[:, None, :]]
    across, down = resize_weights(widths, size[1], width), resize_weights(heights, size[0], height)
    across = torch.where(mirrored[:, None, None], across.flip(1), across)
    levels = _resample(pixels.permute(0, 3, 1, 2).to(torch.float32).flatten(1, 2), across).unflatten(1, (3, -1))
    return _resample(levels.mT.flatten(1, 2), down).unflatten(1, (3, -1)).mT.contiguous()


def _resample(rows: Tensor, weights: Tensor) -> Tensor:
    """Resize rows of levels (N, R, longest) to (N, R, size)."""
    return (rows @ weights.mT).add_(0.5).floor_().clamp_(0, 255)


def resize_weights(lengths: Tensor, size: int, longest: int) -> Tensor:
    """Return the matrices (N, size, longest) that resize rows of `lengths` (N,) pixels to `size`, on their device.

    They are zero in the columns past each row's length; as `torch.nn.functional.interpolate` does with `mode="bicubic",
    antialias=True` for uint8.
    """
    real = torch.float32 if lengths.device.type == "mps" else torch.float64
    scale = (lengths.to(real) / size).view(-1, 1)
    filter_scale = scale.clamp(min=1)
    centre = scale * (torch.arange(size, device=lengths.device) + 0.5)
    first = (centre - SUPPORT * filter_scale + 0.5).to(torch.int64).clamp_(min=0)
    last = torch.minimum((centre + SUPPORT * filter_scale + 0.5).to(torch.int64), lengths.view(-1, 1))
    taps = int(2 * SUPPORT * max(longest / size, 1)) + 2
    positions = first[..., None] + torch.arange(taps, device=lengths.device)
    inside = positions < last[..., None]
    weights = _bicubic((positions - centre[..., None] + 0.5) / filter_scale[..., None]) * inside
    weights = weights / weights.sum(dim=2, keepdim=True)
    # Multiples of the finest power of two for which all fit into 16 signed bits, as torch has them for uint8.
    bits = torch.log2((2**15 - 0.5) / weights.amax(dim=(1, 2), keepdim=True)).ceil() - 1
    weights = torch.ldexp((torch.ldexp(weights.abs(), bits) + 0.5).floor() * weights.sign(), -bits).to(torch.float32)
    matrices = weights.new_zeros(len(lengths), size, longest + 1)  # taps past the row's end go to the last column
    return matrices.scatter_(2, torch.where(inside, positions, longest), weights)[..., :longest]


def _bicubic(x: Tensor, a: float = -0.5) -> Tensor:
    x = x.abs()
    near = ((a + 2) * x - (a + 3)) * x * x + 1
    far = (((x - 5) * x + 8) * x - 4) * a
    return torch.where(x < 1, near, torch.where(x < 2, far, 0.0))


# Colours: torchvision's operations, each view with its own factors.


def change_colours(views: Tensor, draw: ColourDraw) -> Tensor:
    """Jitter, convert to grayscale, blur and solarize N views (N, 3, S, S) float32 of whole grey levels, in place."""
    _change_some(views, draw.jitter, _jitter, draw)
    _change_some(views, draw.grayscale, lambda some: luma(some).expand_as(some))
    _change_some(views, draw.blur > 0, blur, draw.blur)
    _change_some(views, draw.solarize, lambda some: torch.where(some >= SOLARISE_FROM, 255 - some, some))
    return views


def _change_some(views: Tensor, chosen: np.ndarray, change: Callable[..., Tensor], *drawn: Any) -> None:
    """Replace the chosen views by what `change` makes of them and of their part of what was drawn."""
    index = np.flatnonzero(chosen)
    if len(index):
        where = to_device(index, views.device)
        views.index_copy_(0, where, change(views[where], *(values[index] for values in drawn)))


def _jitter(views: Tensor, draw: ColourDraw) -> Tensor:
    for step in range(len(JITTER_OPERATIONS)):
        operation = draw.order[:, step]
        factors = draw.factors[np.arange(len(draw)), operation]
        views = blend(views, operation, factors)
        _change_some(views, operation == HUE, turn_hue, factors)
    return views


def luma(views: Tensor) -> Tensor:
    """Return the grey of (N, 3, S, S) views, (N, 1, S, S)."""
    red, green, blue = views.unbind(1)
    return (red * 0.2989).add_(green * 0.587).add_(blue * 0.114).floor_()[:, None]


def blend(views: Tensor, operation: np.ndarray, factors: np.ndarray) -> Tensor:
    """Mix each view with black (brightness), its mean grey (contrast) or its own grey (saturation).

    Views (N, 3, S, S) have whole grey levels, and stay as they are where `operation` (N,) is another. `factors` (N,)
    are the view's share; above 1 moves away from what it is mixed with.
    """
    share = np.where(operation == HUE, 1.0, factors)
    grey = luma(views)
    mean = grey.sum(dim=(2, 3), keepdim=True, dtype=torch.int64).to(torch.float32) / grey[0].numel()
    of_view, of_grey, of_mean = (
        _per_view(weight, views)
        for weight in (share, (1 - share) * (operation == SATURATION), (1 - share) * (operation == CONTRAST))
    )
    return (views * of_view).add_(grey * of_grey).add_(mean * of_mean).clamp_(0, 255).floor_()


def turn_hue(views: Tensor, turns: np.ndarray) -> Tensor:
    """Turn the hue of views (N, 3, S, S) of whole grey levels by `turns` (N,), -0.5 to 0.5 full turns."""
    views = views / 255
    red, green, blue = views.unbind(1)
    low, high = torch.aminmax(views, dim=1)
    spread = high - low
    divisor = torch.where(spread == 0, 1.0, spread)
    sextant = torch.where(
        high == red,
        (green - blue) / divisor,
        torch.where(high == green, 2 + (blue - red) / divisor, 4 + (red - green) / divisor),
    )
    sextant = torch.remainder(sextant + _per_view(6 * turns, sextant), 6)
    ramps = ((sextant - 3).abs() - 1, 2 - (sextant - 2).abs(), 2 - (sextant - 4).abs())
    turned = [low + spread * ramp.clamp_(0, 1) for ramp in ramps]
    return torch.stack(turned, dim=1).mul_(256 - 1e-3).floor_().clamp_(0, 255)


def blur(views: Tensor, deviations: np.ndarray) -> Tensor:
    """Blur views (N, 3, S, S) by sampled Gaussians of `deviations` (N,) in pixels, mirrored at the edges.

    torchvision's blur takes one two-dimensional kernel and several times as long. On photographs the result is on
    average within 0.7 grey levels of Pillow's `GaussianBlur` of the same radius, which chains box filters and repeats
    the edge.
    """
    reach = np.ceil(BLUR_REACH * deviations)
    radius = int(reach.max())
    offsets = np.arange(-radius, radius + 1)
    weights = np.exp(-((offsets / deviations[:, None]) ** 2) / 2) * (np.abs(offsets) <= reach[:, None])
    taps = to_device(weights / weights.sum(axis=1, keepdims=True), views.device, torch.float32)
    for dim, margins in ((3, (radius, radius, 0, 0)), (2, (0, 0, radius, radius))):
        padded = F.pad(views, margins, mode="reflect")
        views = torch.zeros_like(views)
        for start, weight in enumerate(taps.unbind(1)):
            views.addcmul_(padded.narrow(dim, start, views.shape[dim]), weight.view(-1, 1, 1, 1))
    return views.round_()


def _per_view(values: np.ndarray, like: Tensor) -> Tensor:
    """Return one number per view, shaped so that it broadcasts over the rest."""
    return to_device(values, like.device, torch.float32).view(-1, *[1] * (like.ndim - 1))


# -- contact sheet -----------------------------------------------------------------------------------------------------

WIDTH, GAP, IN_A_ROW = 1240, 8, 6  # pixels of the sheet's width and between its pictures, and views of a row
INKS = ("orangered", "deepskyblue", "gold", "limegreen", "violet")
NAMES = {"globals": "global", "locals": "local", "dense": "dynamics"}


def contact_sheet(clip: Clip, draw: ViewDraw) -> Image.Image:
    """Lay out a clip's frames with the boxes drawn in, and below them the views that are cut from each."""
    views = apply_views(replace(clip, features={}), draw)
    width = (WIDTH + GAP) // len(clip.pictures) - GAP
    frames, rows = list[tuple[str, Image.Image]](), list[Image.Image]()
    for frame, seconds in enumerate(clip.times):
        picture = Image.fromarray(clip.pictures[frame])
        scale = width / picture.width
        picture = picture.resize((width, round(picture.height * scale)))
        boxes, cut = [(box, "white") for box in draw.outer.values()], []
        for (group, crops), ink in zip(draw.groups.items(), cycle(INKS), strict=False):
            for number, index in enumerate(np.flatnonzero(crops.frames == frame).tolist(), start=1):
                boxes.append((draw.in_frame(crops.boxes[index].tolist()), ink))
                title = " ".join([f"{NAMES.get(group, group)} {number}", *_changes(crops, index)])
                cut.append((title, Image.fromarray(views[group][index].permute(1, 2, 0).numpy())))
        for box, ink in boxes:
            top, left, height, across = (scale * side for side in box)
            ImageDraw.Draw(picture).rectangle((left, top, left + across, top + height), outline=ink, width=2)
        frames.append((f"{clip.name}, frame {clip.frames[frame]}, {seconds:.2f} s", picture))
        side = (WIDTH + GAP) // IN_A_ROW - GAP
        rows += [strip(cut[start : start + IN_A_ROW], width=side) for start in range(0, len(cut), IN_A_ROW)]
    return stacked([strip(frames, width=width), *rows])


def _changes(crops: CropDraw, index: int) -> list[str]:
    colour = crops.colour
    drawn = {
        "jitter": colour.jitter[index],
        "grey": colour.grayscale[index],
        f"blur {colour.blur[index]:.1f}": colour.blur[index] > 0,
        "solarised": colour.solarize[index],
        "mirrored": crops.flips[index],
    }
    return [change for change, happens in drawn.items() if happens]
