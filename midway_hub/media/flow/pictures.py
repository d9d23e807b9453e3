"""Pictures of optical flow: colours and their wheel, arrows, errors."""

import math
from collections.abc import Sequence

import numpy as np
from PIL import Image, ImageDraw, ImageFont

from midway_hub.media.drawing import INK, PAPER, heat_colours
from midway_hub.media.flow.formats import FlowField

UNKNOWN_GREY = 128
ARROW = (255, 255, 255)
SMOOTH = 3  # arrows are drawn this much larger and then reduced, which smooths their edges

# The wheel goes from red by yellow, green, cyan, blue and magenta to red. A table is far quicker than torchvision.
HUES = 54 * 128
_INKS = [
    np.interp(np.linspace(0, 54, HUES + 1), (0, 15, 21, 25, 36, 49, 55), 255 - 255 * np.array(full)).astype(np.float32)
    for full in ((1, 1, 0, 0, 0, 1, 1), (0, 1, 1, 1, 0, 0, 0), (0, 0, 0, 1, 1, 1, 0))
]

Point = tuple[float, float]
Arrow = tuple[Point, Point]


def flow_picture(flow: np.ndarray, *, valid: np.ndarray | None = None, largest: float | None = None) -> Image.Image:
    """Colour flow (H, W, 2) by direction and length (Baker et al. 2011), as torchvision does, under a fixed maximum.

    Flow that is not `valid` (H, W), or not finite, is grey. `largest` is the length in pixels of the full colours,
    which longer flow gets too; default: the longest there is.
    """
    field = FlowField.of(flow, valid)
    lengths = vector_lengths(field.flow)
    largest = (float(lengths.max()) or 1.0) if largest is None else _positive("largest", largest)
    strength = (np.minimum(lengths, largest) / largest).astype(np.float32)
    hue = ((np.arctan2(-field.flow[..., 1], -field.flow[..., 0]) / np.pi + 1) * (HUES / 2) + 0.5).astype(np.intp)
    channels = (np.where(field.valid, 255 - strength * ink.take(hue), UNKNOWN_GREY) for ink in _INKS)
    return Image.merge("RGB", [Image.fromarray(channel.astype(np.uint8)) for channel in channels])


def flow_wheel(largest: float, *, size: int = 160) -> Image.Image:
    """Draw the legend of `flow_picture`: a disc whose colours are those of flow from its centre to there.

    `largest` is the length in pixels of the flow at the rim; a second circle is at half of it.
    """
    largest = _positive("largest", largest)
    if size < 48:
        raise ValueError(f"the colour wheel's size must be at least 48 pixels, got {size}")
    font_size = max(10, size // 11)
    centre, radius = (size - 1) / 2, (size - 1) / 2 - font_size - 4
    steps = (np.arange(size) - centre) / radius
    flow = np.stack(np.meshgrid(steps, steps), axis=-1)
    wheel = np.asarray(flow_picture(flow, largest=1)).copy()
    wheel[np.linalg.norm(flow, axis=2) > 1] = PAPER
    picture = Image.fromarray(wheel)
    draw, font = ImageDraw.Draw(picture), ImageFont.load_default(size=font_size)
    for share in (0.5, 1.0):
        reach = radius * share
        draw.ellipse([centre - reach, centre - reach, centre + reach, centre + reach], outline=INK)
    if font_size < radius / 2:  # on a small wheel, the number would cross the rim
        draw.text((centre, centre - radius / 2 - 3), f"{largest / 2:.3g}", fill=INK, font=font, anchor="mb")
    draw.text((centre, size - 2), f"rim: {largest:.3g} px", fill=INK, font=font, anchor="mb")
    return picture


def draw_arrows(
    image: Image.Image,
    flow: np.ndarray,
    *,
    valid: np.ndarray | None = None,
    step: int | None = None,
    largest: float | None = None,
    colour: tuple[int, int, int] = ARROW,
) -> Image.Image:
    """Draw flow (H, W, 2) as arrows on a grid over an image of W×H pixels; none where it is not `valid`.

    Args:
        step: Pixels between arrows; default: a 24th of the longer side, at least 8.
        largest: Length in pixels of the flow whose arrow spans `step`; default: arrows end where the pixels go.
        colour: Of the arrows, which have a dark edge.
    """
    field = FlowField.of(flow, valid)
    height, width = field.valid.shape
    if image.size != (width, height):
        raise ValueError(
            f"the flow is {width}×{height} pixels (width×height) but the image is {image.size}; resize one to match"
        )
    step = max(8, max(image.size) // 24) if step is None else int(_positive("step", step))
    magnify = 1.0 if largest is None else step / _positive("largest", largest)
    line = max(1.0, step / 16)
    drawn = image.convert("RGB")
    # No arrow is longer than the picture is wide and high together: Pillow cannot draw to far away.
    shown = field.flow * np.minimum(magnify, (width + height) / vector_lengths(field.flow).clip(1e-12))[..., None]
    arrows = [
        ((x, y), (x + float(shown[y, x, 0]), y + float(shown[y, x, 1])))
        for y in range(step // 2, height, step)
        for x in range(step // 2, width, step)
        if field.valid[y, x]
    ]
    for ink, thickness in ((INK, line + 2), (colour, line)):
        drawn.paste(ink, mask=_arrows_mask(drawn.size, arrows, thickness, head=3 + 2 * line))
    return drawn


def error_picture(error: np.ndarray, *, valid: np.ndarray | None = None, largest: float) -> Image.Image:
    """Colour the error of flow (H, W) from dark (0) to bright (`largest` pixels and more); unknown pixels are grey."""
    error = np.asarray(error)
    if error.ndim != 2:
        raise ValueError(f"error must have shape (height, width), got {error.shape}")
    field = FlowField.of(np.stack([error, np.zeros_like(error)], axis=-1), valid)
    colours = heat_colours(field.flow[..., 0], top=_positive("largest", largest))
    return Image.fromarray(np.where(field.valid[..., None], colours, np.uint8(UNKNOWN_GREY)))


def vector_lengths(flow: np.ndarray) -> np.ndarray:
    """Return the length in pixels of every vector of a flow (H, W, 2), as float64: squares of float32 can overflow."""
    return np.sqrt(np.square(flow[..., 0], dtype=np.float64) + np.square(flow[..., 1], dtype=np.float64))


def _arrows_mask(size: tuple[int, int], arrows: Sequence[Arrow], thickness: float, *, head: float) -> Image.Image:
    """Draw arrows with smooth edges, dots where they would be shorter than two pixels."""
    mask = Image.new("L", (size[0] * SMOOTH, size[1] * SMOOTH))
    draw, width = ImageDraw.Draw(mask), round(thickness * SMOOTH)
    for start, end in arrows:
        length = math.dist(start, end)
        if length < 2:
            _stroke(draw, start, start, width)
            continue
        _stroke(draw, start, end, width)
        angle, reach = math.atan2(end[1] - start[1], end[0] - start[0]), min(0.6 * length, head)
        for turn in (-2.6, 2.6):
            tip = (end[0] + reach * math.cos(angle + turn), end[1] + reach * math.sin(angle + turn))
            _stroke(draw, end, tip, width)
    return mask.reduce(SMOOTH)


def _stroke(draw: ImageDraw.ImageDraw, start: Point, end: Point, width: int) -> None:
    ends = [((x + 0.5) * SMOOTH, (y + 0.5) * SMOOTH) for x, y in (start, end)]
    draw.line(ends, fill=255, width=width)
    for x, y in ends:
        draw.ellipse([x - width / 2, y - width / 2, x + width / 2, y + width / 2], fill=255)


def _positive(name: str, value: float) -> float:
    if not (math.isfinite(value) and value > 0):
        raise ValueError(f"{name} must be a positive number, got {value}")
    return value
