"""What pictures for people are made of: a heat scale, captions, panels in strips and on sheets, marks, legends."""

import textwrap
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from PIL import Image, ImageDraw, ImageFont

if TYPE_CHECKING:
    from matplotlib.figure import Figure

# Dark to bright and even in lightness: nine points of the "inferno" scale, so that grey prints keep their order.
HEAT = np.array(
    [
        *([0, 0, 4], [31, 12, 72], [85, 15, 109], [136, 34, 106], [186, 54, 85]),
        *([227, 89, 51], [249, 140, 10], [249, 201, 50], [252, 255, 164]),
    ]
)

CAPTION_HEIGHT = 26
INK, PAPER = (32, 33, 36), (255, 255, 255)
BACKGROUND = 128  # grey level behind transparent pixels, against which both black and white drawings are visible


def font_for(texts: Iterable[str], size: float) -> ImageFont.ImageFont | ImageFont.FreeTypeFont:
    """Return a font that has the letters of `texts`, such as class or file names. Pillow's own covers only ASCII."""
    text = "".join(texts)
    if text.isascii():
        return ImageFont.load_default(size=size)
    return ImageFont.truetype(_find_font(frozenset(map(ord, text))), size)


@lru_cache(maxsize=64)
def _find_font(characters: frozenset[int]) -> str:
    """Return the file of matplotlib's DejaVu Sans or, if that lacks characters, of the system font that has most."""
    from matplotlib import font_manager

    def count_missing(file: str) -> int:
        return len(characters - font_manager.get_font(file).get_charmap().keys())

    dejavu = str(font_manager.findfont("DejaVu Sans"))
    if not count_missing(dejavu):
        return dejavu
    # "Last Resort" maps every character to a placeholder.
    fonts = [
        font for font in font_manager.fontManager.ttflist if "lastresort" not in font.name.replace(" ", "").lower()
    ]
    fonts.sort(key=lambda font: (font.style != "normal", font.weight != 400, font.fname))
    return min([dejavu, *(font.fname for font in fonts if Path(font.fname).is_file())], key=count_missing)


def heat_colours(values: np.ndarray, *, top: float) -> np.ndarray:
    """Colour values (H, W) from 0 to `top` on the heat scale; returns (H, W, 3) uint8."""
    position = np.clip(values / max(top, 1e-12), 0, 1) * (len(HEAT) - 1)
    channels = [np.interp(position, np.arange(len(HEAT)), HEAT[:, channel]) for channel in range(3)]
    return np.stack(channels, axis=-1).round().astype(np.uint8)


def strip(panels: Sequence[tuple[str, Image.Image]], *, width: int = 400, gap: int = 8) -> Image.Image:
    """Set captioned panels side by side, each `width` pixels wide.

    A caption runs on above panels without one; what there is no room for is taken out of its middle.
    """
    scaled = [(text, image.resize((width, round(image.height * width / image.width)))) for text, image in panels]
    height = max(image.height for _, image in scaled) + CAPTION_HEIGHT
    sheet = Image.new("RGB", (len(scaled) * (width + gap) - gap, height), PAPER)
    draw, font = ImageDraw.Draw(sheet), font_for((text for text, _ in panels), 15)
    end = sheet.width
    for index, (text, image) in reversed([*enumerate(scaled)]):
        left = index * (width + gap)
        sheet.paste(image, (left, CAPTION_HEIGHT))
        if text:
            draw.text((left + 2, 4), _shortened(text, end - left - gap, font), fill=INK, font=font)
            end = left
    return sheet


def _shortened(text: str, room: int, font: ImageFont.ImageFont | ImageFont.FreeTypeFont) -> str:
    """Take as much out of the middle of a text as makes it fit into a width in pixels."""
    shown, kept = text, len(text)
    while font.getlength(shown) > room and kept > 2:
        kept -= 1
        shown = f"{text[: kept - kept // 2]}...{text[-(kept // 2) :]}"
    return shown


def scale_bar(end: str, *, width: int = 240, height: int = 14) -> Image.Image:
    """Draw the heat scale, labelled 0 on the left and `end` on the right."""
    bar = Image.new("RGB", (width, height + CAPTION_HEIGHT), PAPER)
    values = np.linspace(0, 1, width)[None].repeat(height, axis=0)
    bar.paste(Image.fromarray(heat_colours(values, top=1)), (0, 0))
    draw, font = ImageDraw.Draw(bar), ImageFont.load_default(size=13)
    draw.text((2, height + 4), "0", fill=INK, font=font)
    draw.text((width - 2, height + 4), end, fill=INK, font=font, anchor="ra")
    return bar


def inset(picture: Image.Image, legend: Image.Image, *, share: float = 0.5) -> Image.Image:
    """Lay a legend into the lower right corner; a picture that it would take more than a `share` of stays as it is."""
    if legend.width > share * picture.width or legend.height > share * picture.height:
        return picture
    marked = picture.copy()
    marked.paste(legend, (picture.width - legend.width, picture.height - legend.height))
    return marked


FONT_SIZE, LINE, MARGIN = 15, 21, 8
MARK = (0, 229, 255)


def stacked(rows: Sequence[Image.Image], *, gap: int = 8) -> Image.Image:
    """Set pictures below each other, on the left."""
    height = sum(row.height + gap for row in rows) - gap
    sheet = Image.new("RGB", (max(row.width for row in rows), height), PAPER)
    top = 0
    for row in rows:
        sheet.paste(row, (0, top))
        top += row.height + gap
    return sheet


def captioned_sheet(
    picture: Image.Image, sentences: Sequence[str], *, legend: Image.Image | None = None
) -> Image.Image:
    """Set a picture on a sheet, below it a legend, if any, and sentences, each from a new line on."""
    font = font_for(sentences, FONT_SIZE)
    least = max((font.getlength(word) for sentence in sentences for word in sentence.split()), default=0)
    width = max(picture.width, legend.width if legend else 0, round(least), 320) + 2 * MARGIN
    letters = max(1, int((width - 2 * MARGIN) / (0.52 * FONT_SIZE)))
    lines = [line for sentence in sentences for line in textwrap.wrap(sentence, letters)]
    legend_height = legend.height + MARGIN if legend else 0
    sheet = Image.new("RGB", (width, picture.height + 3 * MARGIN + legend_height + LINE * len(lines)), PAPER)
    sheet.paste(picture, (MARGIN, MARGIN))
    top = picture.height + 2 * MARGIN
    if legend is not None:
        sheet.paste(legend, (MARGIN, top))
    draw = ImageDraw.Draw(sheet)
    for number, line in enumerate(lines):
        draw.text((MARGIN, top + legend_height + LINE * number), line, fill=INK, font=font)
    return sheet


def plotted(figure: Figure) -> Image.Image:
    from matplotlib.backends.backend_agg import FigureCanvasAgg

    canvas = FigureCanvasAgg(figure)
    canvas.draw()
    return Image.fromarray(np.asarray(canvas.buffer_rgba())).convert("RGB")


# -- over a frame ------------------------------------------------------------------------------------------------------
def overlay_heat(frame: Image.Image, heatmap: np.ndarray, *, top: float) -> Image.Image:
    """Lay a heatmap (H, W) over a frame of its size: the nearer to `top`, the less of the frame shows through."""
    amount = np.clip(heatmap / max(top, 1e-12), 0, 1)[..., None] ** 0.7 * 0.85
    grey = np.asarray(frame.convert("L").convert("RGB"), dtype=float)
    return Image.fromarray((grey * (1 - amount) + heat_colours(heatmap, top=top) * amount).round().astype(np.uint8))


def mark_box(frame: Image.Image, box: tuple[float, float, float, float]) -> Image.Image:
    """Draw a box (left, top, right, bottom, in pixels) around a part of a frame."""
    marked, width = frame.copy(), _line(frame)
    around = [box[0] - width, box[1] - width, box[2] + width, box[3] + width]
    for colour, line in ((INK, 2 * width), (MARK, width)):
        ImageDraw.Draw(marked).rectangle(around, outline=colour, width=line)
    return marked


def mark_ring(frame: Image.Image, centre: tuple[float, float], radius: float) -> Image.Image:
    marked, width, (x, y) = frame.copy(), _line(frame), centre
    for colour, reach, line in ((INK, radius + width / 2, 2 * width), (MARK, radius, width)):
        ImageDraw.Draw(marked).ellipse([x - reach, y - reach, x + reach, y + reach], outline=colour, width=line)
    return marked


def _line(frame: Image.Image) -> int:
    return max(2, frame.width // 200)
