"""Static HTML pages without scripts and external files; text is escaped, only `Markup` is inserted as it is."""

import base64
import io
from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup
from PIL import Image

from midway_hub._utils.shared_paths import without_folders
from midway_hub.media.picture_files import read_picture

Picture = Image.Image | np.ndarray | Path | str
MAX_WIDTH = 2000


def _shown(value: Any) -> Any:
    """Hide the folders of absolute paths in what a template inserts, because pages are passed on."""
    return without_folders(str(value)) if isinstance(value, str | Path) and not isinstance(value, Markup) else value


_JINJA = Environment(
    loader=FileSystemLoader(Path(__file__).parent),
    autoescape=True,
    trim_blocks=True,
    undefined=StrictUndefined,
    finalize=_shown,
)
_TABLE = """
<div class="wide"><table>
<thead><tr>{% for name in header %}<th scope="col">{{ name }}</th>{% endfor %}</tr></thead>
<tbody>{% for row in rows %}
<tr><th scope="row">{{ row[0] }}</th>{% for cell in row[1:] %}<td>{{ cell }}</td>{% endfor %}</tr>
{% endfor %}</tbody></table></div>
"""


def html(template: str, **values: Any) -> Markup:
    return Markup(_JINJA.from_string(template).render(values))


def render(file: str, **values: Any) -> str:
    """Render a template of this folder."""
    return _JINJA.get_template(file).render(values)


def page(title: str, top: Markup, sections: Mapping[str, Markup], *, made: str) -> str:
    """Render a page.

    Args:
        top: First element, with the heading.
        sections: Sections by heading; empty ones are skipped.
        made: How the page was made, for its last line.
    """
    sections = {name: body for name, body in sections.items() if body}
    written = datetime.now().astimezone().strftime("%Y-%m-%d %H:%M %Z")
    return render("page.html", title=title, top=top, sections=sections, written=written, made=made)


def table(header: Sequence[str], rows: Iterable[Sequence[Any]]) -> Markup:
    """Render a table whose first column names the rows; empty without rows."""
    cells = [[_text(value) for value in row] for row in rows]
    return html(_TABLE, header=header, rows=cells) if cells else Markup()


def _text(value: Any) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(_text, value)) or "none"
    return "-" if value is None else str(value)


def facts(values: Mapping[str, Any]) -> Markup:
    template = (
        '<dl class="facts">{% for name, value in values.items() %}<div><dt>{{ name }}</dt><dd>{{ value }}</dd></div>'
        "{% endfor %}</dl>"
    )
    return html(template, values=values)


def folded(title: str, body: Markup) -> Markup:
    """Render a collapsed section; empty without a body."""
    template = "<details><summary>{{ title }}</summary>{{ body }}</details>"
    return html(template, title=title, body=body) if body else Markup()


def embed(pictures: Iterable[tuple[str, Picture]]) -> Markup:
    """Embed captioned pictures, arrays (H, W, 3) uint8 or files; the error of a broken file is shown instead."""
    shown = Markup().join(_embedded(caption, picture) for caption, picture in pictures)
    return html('<div class="sheets">{{ shown }}</div>', shown=shown) if shown else shown


def _embedded(caption: str, picture: Picture) -> Markup:
    try:
        if isinstance(picture, str | Path):
            picture = read_picture(picture)
    except (OSError, ValueError) as error:
        return html('<p class="warning">{{ caption }}: {{ error }}</p>', caption=caption, error=error)
    image = (picture if isinstance(picture, Image.Image) else Image.fromarray(picture)).convert("RGB")
    image.thumbnail((MAX_WIDTH, 4 * MAX_WIDTH))
    file = io.BytesIO()
    image.save(file, "JPEG", quality=88)
    return html(
        "<figure><figcaption>{{ caption }}</figcaption>"
        '<img src="data:image/jpeg;base64,{{ data }}" alt="{{ caption }}"></figure>',
        caption=caption,
        data=Markup(base64.b64encode(file.getvalue()).decode()),
    )
