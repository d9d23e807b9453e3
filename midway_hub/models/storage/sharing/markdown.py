"""Markdown for model cards, in which names and values that users chose stay text."""

import re
from collections.abc import Iterable, Sequence

# Markup that not every renderer lets a backslash escape.
_ENTITIES = {"&": "&amp;", "<": "&lt;", ">": "&gt;", "~": "&#126;", "$": "&#36;"}
# An underscore inside a word is no markup, nor is an ampersand before a space.
_MARKUP = re.compile(r"[<>~$\\`*\[\]#{}]|&(?! )|(?<![^\W_])_|_(?![^\W_])")
_CONTROLS = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028\u2029\ud800-\udfff]")  # surrogates: file names that are not UTF-8
FENCE = 3  # backticks around a code block, at least


class Markdown(str):
    """Text that is Markdown already, which `markdown_table` does not escape."""


def markdown_text(value: object) -> Markdown:
    """Escape a value so that it is rendered literally, on one line."""
    return Markdown(_MARKUP.sub(lambda match: _ENTITIES.get(match[0], f"\\{match[0]}"), _one_line(value)))


def markdown_code(value: object) -> Markdown:
    """Format a value as inline code, whatever backticks it contains."""
    text = _one_line(value)
    ticks = "`" * (_longest_backticks(text) + 1)
    space = " " if "`" in text or not text else ""
    return Markdown(f"{ticks}{space}{text}{space}{ticks}")


def markdown_block(text: str, language: str = "") -> Markdown:
    """Format text as a code block that no line of it can close."""
    fence = "`" * max(FENCE, _longest_backticks(text) + 1)
    return Markdown(f"{fence}{language}\n{text}\n{fence}")


def markdown_table(header: Sequence[str], rows: Iterable[Sequence[object]]) -> str:
    """Format a table. Cells are escaped unless they are `Markdown`; lists are joined by commas."""
    lines = (header, ["---"] * len(header), *rows)
    return "\n".join(f"| {' | '.join(map(_cell, line))} |" for line in lines)


def _cell(value: object) -> str:
    if isinstance(value, list):
        value = ", ".join(map(str, value))
    text = value if isinstance(value, Markdown) else markdown_text(value)
    return text.replace("|", "\\|")


def _one_line(value: object) -> str:
    return _CONTROLS.sub(" ", str(value))


def _longest_backticks(text: str) -> int:
    return max(map(len, re.findall("`+", text)), default=0)
