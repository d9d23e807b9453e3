"""Drawing the classes of clips: captions, and probabilities over time."""

from collections.abc import Sequence

import numpy as np
from matplotlib.ticker import MaxNLocator
from PIL import Image, ImageDraw, ImageOps

from midway_hub.media.drawing import FONT_SIZE, INK, MARGIN, PAPER, font_for

WIDTH = 900  # pixels of the chart, without the names
ROW = 30  # pixels per class
MAX_CLASSES = 12  # the most probable ones are drawn
MIN_LABELLED = 44  # pixels that a cell needs for its percentage
CERTAIN = (21, 96, 189)  # colour of probability 1


def draw_caption(frame: np.ndarray, text: str) -> np.ndarray:
    """Write a text into the top left corner of a frame (H, W, 3) uint8."""
    image = Image.fromarray(frame)
    size = max(10, min(image.height // 14, 3 * image.width // (2 * len(text))))
    font = font_for([text], size)
    draw = ImageDraw.Draw(image)
    _, _, right, bottom = draw.textbbox((size / 3, size / 4), text, font)
    draw.rectangle((0, 0, right + size / 3, bottom + size / 3), INK)
    draw.text((size / 3, size / 4), text, PAPER, font)
    return np.asarray(image)


def draw_probabilities(
    frames: Sequence[np.ndarray], probabilities: np.ndarray, names: Sequence[str], edges: np.ndarray, unit: str
) -> Image.Image:
    """Draw frames above a chart with one row per class.

    Args:
        frames: (H, W, 3) uint8 each, at equal intervals along the axis.
        probabilities: (R, K).
        names: Of the K classes.
        edges: (R + 1,), where the columns begin and end.
        unit: Name of that axis.
    """
    classes = np.sort(np.argsort(-probabilities.max(0))[:MAX_CLASSES])
    font = font_for(names, FONT_SIZE)
    left = round(max(font.getlength(text) for text in (unit, *(names[each] for each in classes)))) + 3 * MARGIN
    side = WIDTH // len(frames)
    top = round(side * min(1.5, frames[0].shape[0] / frames[0].shape[1])) + MARGIN
    image = Image.new("RGB", (left + WIDTH + 3 * MARGIN, top + ROW * (len(classes) + 1)), PAPER)
    for index, frame in enumerate(frames):
        image.paste(ImageOps.pad(Image.fromarray(frame), (side, top - MARGIN), color=PAPER), (left + index * side, 0))

    draw = ImageDraw.Draw(image)
    columns = np.interp(edges, edges[[0, -1]], [left, left + WIDTH])
    for row, label in enumerate(classes):
        y = top + row * ROW
        draw.text((MARGIN, y + ROW / 2), names[label], INK, font, anchor="lm")
        for start, end, value in zip(columns, columns[1:], probabilities[:, label], strict=False):
            colour = tuple(round(245 + value * (channel - 245)) for channel in CERTAIN)
            draw.rectangle((start, y, end, y + ROW - 3), colour)
            if end - start >= MIN_LABELLED:
                draw.text(((start + end) / 2, y + ROW / 2), f"{value:.0%}", PAPER if value > 0.6 else INK, font, "mm")

    y = image.height - ROW // 2
    draw.text((MARGIN, y), unit, INK, font, anchor="lm")
    for tick in MaxNLocator(integer=True).tick_values(edges[0], edges[-1]):
        if edges[0] <= tick <= edges[-1]:
            draw.text((float(np.interp(tick, edges, columns)), y), f"{tick:g}", INK, font, anchor="mm")
    return image
