"""Static HTML pages without scripts and external files; text is escaped, only `Markup` is inserted as it is."""

from collections.abc import Collection, Iterable, Sequence
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined
from markupsafe import Markup, escape

from midway_hub._utils.files.redaction import without_folders

TEMPLATES = Path(__file__).parent


def _shown(value: Any) -> Any:
    """Hide the folders of absolute paths in what a template inserts, because pages are passed on."""
    return without_folders(str(value)) if isinstance(value, str | Path) and not isinstance(value, Markup) else value


JINJA = Environment(
    loader=FileSystemLoader(TEMPLATES),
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


def render(file: str, **values: Any) -> str:
    """Render a template of this folder."""
    return JINJA.get_template(file).render(values)


def table(header: Sequence[str], rows: Iterable[Sequence[Any]], class_names: Collection[str] = ()) -> Markup:
    """Render a table whose first column names the rows; empty without rows. No class name is taken for a path."""
    cells = [[escape(without_folders(_text(value), keep=class_names)) for value in row] for row in rows]
    return Markup(JINJA.from_string(_TABLE).render(header=header, rows=cells)) if cells else Markup()


def _text(value: Any) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(_text, value)) or "none"
    return "-" if value is None else str(value)
