"""Writing the self-contained pages of runs, comparisons and audits, from the files in `templates/`."""

from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
from jinja2 import FileSystemLoader
from markupsafe import Markup
from PIL import Image

from midway_hub._utils.files.atomic import write_text
from midway_hub._utils.files.changes import flatten
from midway_hub.app import html, pages
from midway_hub.media.picture_files import read_picture
from midway_hub.training.report.plots import COLOURS

Picture = Image.Image | np.ndarray | Path | str

MAX_SIZE = (2000, 8000)  # pixels of an embedded image, width and height
JPEG_QUALITY = 88


def embed_image(source: Picture) -> dict[str, str]:
    """Encode an image, an array (H, W, 3) uint8 or a file for a template.

    Returns:
        The `url` that contains it as a JPEG, or the `error` of a file that cannot be read.
    """
    try:
        pixels = read_picture(source) if isinstance(source, str | Path) else source
    except (OSError, ValueError) as error:
        return {"error": str(error)}
    image = (pixels if isinstance(pixels, Image.Image) else Image.fromarray(pixels)).convert("RGB")
    image.thumbnail(MAX_SIZE)
    return {"url": Markup(html.jpeg_url(html.jpeg(image, JPEG_QUALITY)))}


_JINJA = pages.JINJA.overlay(
    loader=FileSystemLoader([Path(__file__).with_name("templates"), pages.TEMPLATES]), extensions=["jinja2.ext.do"]
)
# An overlay shares its parent's globals, so they are copied rather than updated.
_JINJA.globals = pages.JINJA.globals | {
    "colours": COLOURS,
    "embed_image": embed_image,
    "flatten": flatten,
    "now": datetime.now,
    "table": pages.table,
}


def write_page(file: Path, template: str, *, title: str, **values: Any) -> None:
    """Render a template into a file. Text is escaped, and the folders of absolute paths in it are hidden."""
    write_text(file, _JINJA.get_template(template).render(values, title=title))
