"""HTML fragments of the web app: images, players, legends, messages and links. All text is escaped."""

import base64
import io
from collections.abc import Iterable, Mapping, Sequence
from html import escape
from pathlib import Path
from urllib.parse import quote

from PIL import Image

from midway_hub.media.video import open_video

FAILURES = (OSError, ValueError, TypeError, RuntimeError, IndexError, ImportError)  # errors that are shown to users


def script(name: str) -> str:
    """Return the JavaScript of a file in this folder."""
    return Path(__file__).with_name(name).read_text(encoding="utf-8")


def image(picture: Image.Image, alt: str) -> str:
    """Return an `<img>` with an embedded JPEG."""
    size = f'width="{picture.width}" height="{picture.height}"'
    return f'<img {size} alt="{escape(alt)}" src="{jpeg_url(jpeg(picture))}">'


def jpeg(picture: Image.Image, quality: int = 90) -> bytes:
    buffer = io.BytesIO()
    picture.save(buffer, "JPEG", quality=quality)
    return buffer.getvalue()


def jpeg_url(encoded: bytes) -> str:
    """Return a data URL that contains a JPEG file."""
    return f"data:image/jpeg;base64,{base64.b64encode(encoded).decode()}"


def video(path: Path, label: str, *, plays: bool = False, seconds: float = 0) -> str:
    """Return a player with controls for a file that the page may serve; muted, since browsers autoplay only that.

    It starts at the time `seconds`.
    """
    start = "autoplay " * plays
    url = _url(path) + (f"#t={seconds:.4f}" if seconds else "")
    with open_video(path) as file:
        # The style sheet adds room for the controls, which would hide legends
        aspect = file.height / float(file.width * file.index.pixel_aspect)
    return (
        f'<div class="mw-player"><video class="mw-video" style="--aspect: {aspect:.4f}" {start}controls loop muted '
        f'playsinline preload="auto" aria-label="{escape(label)}" src="{url}"></video></div>'
    )


def commands(lines: Sequence[str], purpose: str = "For the whole clip") -> str:
    """Return command lines under a heading, with a button that `copy.js` serves; empty if there are none."""
    if not lines:
        return ""
    text = escape("\n".join(lines))
    return (
        f'<p class="mw-soft">{escape(purpose)}, run:</p><div class="mw-command"><pre><code>{text}</code></pre>'
        '<button type="button" class="mw-copy" aria-live="polite">Copy</button></div>'
    )


def downloads(files: Mapping[str, Path]) -> str:
    """Return download links for files that the page may serve, given by what they contain."""
    links = (
        f'<a href="{_url(path)}" download="{escape(path.name)}">{escape(label)}: {escape(path.name)}</a>'
        for label, path in files.items()
    )
    return f'<p class="mw-downloads">Download {"".join(links)}</p>'


def _url(path: Path) -> str:
    # A relative URL also works behind a proxy that serves the page from a subfolder.
    return f"gradio_api/file={quote(str(path))}"


def grid(panels: Iterable[tuple[str, Image.Image]]) -> str:
    """Return captioned pictures side by side, as many as fit."""
    figures = (
        f"<figure {_aspect(picture)}>{image(picture, caption)}"
        f'<figcaption class="mw-caption">{escape(caption)}</figcaption></figure>'
        for caption, picture in panels
    )
    return f'<div class="mw-grid">{"".join(figures)}</div>'


def pairs(rows: Iterable[Iterable[tuple[str, Image.Image]]]) -> str:
    """Return pairs of captioned images, as many side by side as fit. A pair is never split across rows."""
    return f'<div class="mw-pairs">{"".join(map(grid, rows))}</div>'


def _aspect(picture: Image.Image) -> str:
    """Return the attribute from which the style sheet limits the height of a portrait image."""
    return f'style="--aspect: {picture.height / picture.width:.4f}"'


def side_by_side(parts: Iterable[str]) -> str:
    """Return HTML fragments in columns, or below each other on a narrow page."""
    return f'<div class="mw-pair">{"".join(f"<div>{part}</div>" for part in parts)}</div>'


def note(text: str, kind: str = "hint") -> str:
    """Return a message of kind "hint", "warn" or "wrong"; screen readers read out the last one at once."""
    return f'<div class="mw-note mw-{kind}" role="{"alert" if kind == "wrong" else "note"}">{escape(text)}</div>'


def computing() -> str:
    """Return what stands in place of a result until it is there."""
    return '<p class="mw-computing" role="status"><progress aria-hidden="true"></progress> Computing …</p>'


def status(text: str) -> str:
    """Return a line that screen readers read out when it changes."""
    return f'<p class="mw-soft" role="status" aria-live="polite">{escape(text)}</p>'


def facts(values: dict[str, str]) -> str:
    rows = "".join(f"<dt>{escape(name)}</dt><dd>{escape(value)}</dd>" for name, value in values.items())
    return f'<dl class="mw-facts">{rows}</dl>'


def legend(colours: Mapping[str, tuple[int, int, int]]) -> str:
    rows = (
        f'<li><span style="background: rgb{tuple(map(int, colour))}"></span>{escape(name)}</li>'
        for name, colour in colours.items()
    )
    return f'<ul class="mw-legend">{"".join(rows)}</ul>'


def picker(picture: Image.Image, caption: str) -> str:
    """Return a frame to select points in; `picker.js` reports clicks, and Enter after the arrow keys."""
    label = f"{caption}. Click a point, or move the marker with the arrow keys and press Enter."
    box = f'<div class="mw-picker" {_aspect(picture)} tabindex="0" role="application" aria-label="{escape(label)}">'
    return (
        f'{box}{image(picture, caption)}<div class="mw-aim"></div></div>'
        f'<span class="mw-caption">{escape(caption)}</span>'
    )
