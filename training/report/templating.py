"""Writing the self-contained pages of runs, comparisons and audits, from the files in `templates/`."""

import base64
import io
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
from jinja2 import FileSystemLoader
from markupsafe import Markup
from PIL import Image

from midway_hub._utils.files.atomic import write_text
from midway_hub._utils.files.changes import flatten
from midway_hub.app import pages
from midway_hub.media.picture_files import read_picture
from midway_hub.training.report.plots import COLOURS

Picture = Image.Image | np.ndarray | Path | str

MAX_SIZE = (2000, 8000)  # pixels of an embedded image, width and height


def data_url(picture: Picture) -> Markup | Exception:
    """Encode an image, an array (H, W, 3) uint8 or a file as a JPEG in a URL. A broken file gives its error."""
    try:
        pixels = read_picture(picture) if isinstance(picture, str | Path) else picture
    except (OSError, ValueError) as error:
        return error
    image = (pixels if isinstance(pixels, Image.Image) else Image.fromarray(pixels)).convert("RGB")
    image.thumbnail(MAX_SIZE)
    file = io.BytesIO()
    image.save(file, "JPEG", quality=88)
    return Markup(f"data:image/jpeg;base64,{base64.b64encode(file.getvalue()).decode()}")


_JINJA = pages.JINJA.overlay(
    loader=FileSystemLoader([Path(__file__).with_name("templates"), pages.TEMPLATES]), extensions=["jinja2.ext.do"]
)
_JINJA.globals = {
    "colours": COLOURS,
    "data_url": data_url,
    "flatten": flatten,
    "now": datetime.now,
    "table": pages.table,
}


def write_page(file: Path, template: str, *, title: str, **values: Any) -> None:
    """Render a template into a file. Text is escaped, and the folders of absolute paths in it are hidden."""
    write_text(file, _JINJA.get_template(template).render(values, title=title))
