"""Drawing of point tracks: markers, trails and numbers over a frame, with a caption and a legend below it."""

import colorsys
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from PIL import Image, ImageDraw, ImageFont

from midway_hub.media.drawing import INK, PAPER
from midway_hub.tracking.points.tracks import TrackedFrame

Colour = tuple[int, int, int]

# Okabe and Ito's colour-blind-safe palette. Further points get hues in between.
COLOURS = (
    (230, 159, 0),
    (86, 180, 233),
    (0, 158, 115),
    (240, 228, 66),
    (0, 114, 178),
    (213, 94, 0),
    (204, 121, 167),
)
HUE_STEP = 0.618034  # between further colours; the golden ratio spreads any number of hues evenly
LEGEND_COLOUR = (150, 150, 150)
LOST_LABEL = "occluded or lost"
LOST_OPACITY = 0.45
MAX_NUMBERED = 40  # points up to which they are numbered by default
SUPERSAMPLING = 2  # markers are drawn this much larger and then reduced, which smooths their edges
MIN_SEGMENT = 0.25  # supersampled pixels; a shorter segment of a trail is not drawn

# These sizes are in pixels of a frame whose short side is at most `REFERENCE_SIDE`, and grow with larger frames.
REFERENCE_SIDE = 240
TRAIL_WIDTH = 1.6
DISC_RADIUS = 3.5
DISC_OUTLINE = 0.8
CROSS_RADIUS = 3
CROSS_WIDTH = 1.8
CROSS_OUTLINED_WIDTH = 3.2
NUMBER_SIZE = 9
NUMBER_OFFSET = (5, 3)  # x and y, from the point
NUMBER_ROOM = (20, 12)  # width and height that a number needs beside its point

# The caption, in pixels of the image
FONT_SIZES = (10, 16)  # the smallest and the largest
WIDTH_PER_FONT_SIZE = 36
LINE_SPACING = 1.5  # font sizes
MARGIN = 4


def point_colours(count: int) -> list[Colour]:
    """Return one colour per point, red, green and blue from 0 to 255; a point keeps its colour whatever the count."""
    colours = list(COLOURS)
    for number in range(count - len(COLOURS)):
        saturation, value = (0.6, 0.85) if number % 2 else (0.9, 1.0)  # alternately muted and vivid
        red, green, blue = colorsys.hsv_to_rgb(number * HUE_STEP % 1, saturation, value)
        colours.append((round(255 * red), round(255 * green), round(255 * blue)))
    return colours[:count]


@dataclass(frozen=True)
class TrackStyle:
    """How tracks are drawn."""

    trail: int = 24  # length of a point's trail in frames
    numbers: bool | None = None  # whether to label points with their number, from 1; default: up to `MAX_NUMBERED`

    def __post_init__(self) -> None:
        if self.trail < 0:
            raise ValueError(f"trail must be at least 0 frames, got {self.trail}")

    def picture(self, frame: np.ndarray, tracked: Sequence[TrackedFrame], caption: Sequence[str] = ()) -> Image.Image:
        """Draw points over a frame.

        Args:
            frame: (H, W, 3) uint8.
            tracked: The points in consecutive frames, ending with this one. The earlier ones are drawn as trails.
            caption: Parts of the caption; as many are written as fit.

        Returns:
            The image, with the caption and the legend below it.
        """
        height, width = frame.shape[:2]
        current, trail = tracked[-1], tracked[-1 - self.trail :]
        colours = point_colours(len(current.lost))
        is_at_border = ((current.positions <= 0) | (current.positions >= [width - 1, height - 1])).any(axis=1)
        is_shown = ~(current.lost & is_at_border)  # the others have left the frame

        # Draw on a transparent overlay. Lost points come first, so that they lie under the visible ones.
        overlay = Image.new("RGBA", (width * SUPERSAMPLING, height * SUPERSAMPLING))
        draw = ImageDraw.Draw(overlay)
        scale = max(1.0, min(height, width) / REFERENCE_SIDE) * SUPERSAMPLING
        order = np.argsort(~current.lost, kind="stable")
        for point in order[is_shown[order]]:
            _draw_trail(draw, trail, point, colours[point], scale)
            _draw_marker(draw, current, point, colours[point], scale)
        if self.numbers or (self.numbers is None and len(colours) <= MAX_NUMBERED):
            _draw_numbers(draw, current, np.flatnonzero(is_shown).tolist(), colours, scale)

        image = Image.alpha_composite(Image.fromarray(frame).convert("RGBA"), overlay.reduce(SUPERSAMPLING))
        return _with_caption(image.convert("RGB"), caption, visible=int((~current.lost).sum()), total=len(colours))


DEFAULT_LOOK = TrackStyle()


def _draw_trail(
    draw: ImageDraw.ImageDraw, trail: Sequence[TrackedFrame], point: int, colour: Colour, scale: float
) -> None:
    """Draw a point's trail, which fades with age and has gaps where the point was lost."""
    for index, (start, end) in enumerate(pairwise(trail), start=1):
        if start.lost[point] or end.lost[point]:
            continue
        (x0, y0), (x1, y1) = _overlay_position(start, point), _overlay_position(end, point)
        if max(abs(x1 - x0), abs(y1 - y0)) >= MIN_SEGMENT:
            opacity = index / len(trail) * (LOST_OPACITY if trail[-1].lost[point] else 1)
            draw.line([x0, y0, x1, y1], fill=(*colour, round(255 * opacity)), width=round(TRAIL_WIDTH * scale))


def _draw_marker(draw: ImageDraw.ImageDraw, current: TrackedFrame, point: int, colour: Colour, scale: float) -> None:
    """Draw a visible point as a disc, and a lost one as a faint cross where it was last seen."""
    centre = _overlay_position(current, point)
    if current.lost[point]:
        alpha = round(255 * LOST_OPACITY)
        _draw_cross(draw, centre, CROSS_RADIUS * scale, (*INK, alpha), width=round(CROSS_OUTLINED_WIDTH * scale))
        _draw_cross(draw, centre, CROSS_RADIUS * scale, (*colour, alpha), width=round(CROSS_WIDTH * scale))
    else:
        draw.circle(centre, DISC_RADIUS * scale, fill=colour, outline=INK, width=round(DISC_OUTLINE * scale))


def _draw_cross(
    draw: ImageDraw.ImageDraw, centre: tuple[float, float], radius: float, fill: tuple[int, ...], *, width: int
) -> None:
    x, y = centre
    draw.line([x - radius, y + radius, x + radius, y - radius], fill=fill, width=width)
    draw.line([x - radius, y - radius, x + radius, y + radius], fill=fill, width=width)


def _draw_numbers(
    draw: ImageDraw.ImageDraw, current: TrackedFrame, points: Sequence[int], colours: Sequence[Colour], scale: float
) -> None:
    """Write each point's number above it and to its right, or on the other side where the frame has no room."""
    font = ImageFont.load_default(size=NUMBER_SIZE * scale)
    offset_x, offset_y = (length * scale for length in NUMBER_OFFSET)
    room_x, room_y = (length * scale for length in NUMBER_ROOM)
    for point in points:
        x, y = _overlay_position(current, point)
        is_right, is_below = x < draw.im.size[0] - room_x, y < room_y
        alpha = round(255 * (LOST_OPACITY if current.lost[point] else 1))
        lighter = ((channel + 255) // 2 for channel in colours[point])  # a dark colour would be lost in the outline
        draw.text(
            (x + offset_x if is_right else x - offset_x, y + offset_y if is_below else y - offset_y),
            str(point + 1),
            fill=(*lighter, alpha),
            font=font,
            anchor=("l" if is_right else "r") + ("a" if is_below else "d"),
            stroke_width=round(scale),
            stroke_fill=(*INK, alpha),
        )


def _overlay_position(tracked: TrackedFrame, point: int) -> tuple[float, float]:
    """Return x and y of a point on the supersampled overlay. Integer coordinates are the centres of pixels."""
    x, y = tracked.positions[point].tolist()
    return (x + 0.5) * SUPERSAMPLING - 0.5, (y + 0.5) * SUPERSAMPLING - 0.5


def _with_caption(image: Image.Image, caption: Sequence[str], *, visible: int, total: int) -> Image.Image:
    """Add a line for the caption and one for the legend below an image. Their height depends only on its width."""
    font_size = int(np.clip(image.width // WIDTH_PER_FONT_SIZE, *FONT_SIZES))
    font = ImageFont.load_default(size=font_size)
    line_height = round(LINE_SPACING * font_size)
    room = image.width - 2 * MARGIN
    sheet = Image.new("RGB", (image.width, image.height + 2 * line_height), PAPER)
    sheet.paste(image)
    draw = ImageDraw.Draw(sheet)

    # The caption, with as many of its parts as fit
    texts = (" · ".join(caption[:parts]) for parts in range(len(caption), -1, -1))
    text = next(text for text in texts if font.getlength(text) <= room)
    draw.text((MARGIN, image.height + line_height / 2), text, fill=INK, font=font, anchor="lm")

    # The legend of the disc. A marker takes the width of one font size.
    y, radius = image.height + line_height + line_height / 2, font_size / 3
    disc_left, text_left = MARGIN + 1, MARGIN - 1 + font_size
    draw.ellipse([disc_left, y - radius, disc_left + 2 * radius, y + radius], fill=LEGEND_COLOUR, outline=INK)
    draw.text((text_left, y), f"{visible} of {total} visible", fill=INK, font=font, anchor="lm")

    # The legend of the cross, if it fits. It stays in place when the count changes.
    left = text_left + font.getlength(f"{total} of {total} visible") + font_size
    if left + font_size + font.getlength(LOST_LABEL) <= room:
        _draw_cross(draw, (left + radius, y), radius, LEGEND_COLOUR, width=2)
        draw.text((left + font_size, y), LOST_LABEL, fill=INK, font=font, anchor="lm")
    return sheet
