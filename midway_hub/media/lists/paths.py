"""The spellings of a path in a list, and plain lists of files, as people and other programs write them."""

import os
import posixpath
import re
import unicodedata
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from midway_hub.media.text import read_lines

COMMENT = "#"
_QUOTES = ('""', "''", "“”", "‘’")
_WORD = re.compile(r"""(?:"[^"]+"|'[^']+'|“[^”]+”|‘[^’]+’)(?!\S)|["'“‘].+|\S+""")
_REMARK = re.compile(r"\s+#")
_COMMENT_AFTER_EXTENSION = re.compile(r"(\.\w+\W?)\s+#[^/\\]*$")
_ESCAPE = re.compile(r"\\(?=[\s()&'])")
_PLAIN = re.compile(r"[\w./-]+", re.ASCII)  # has only one spelling
Line = tuple[int, list[str]]  # the line number from 1, and the paths in the line without quotes


def read_list(
    listing: Path, *, columns: int = 1, root: Path | None = None, until_missing: bool = False
) -> tuple[list[Line], int]:
    """Read a list of files, with one or several paths per line.

    A path that exists is taken literally. Otherwise surrounding quotes and spaces and a trailing comment are removed,
    and a backslash separates folders or escapes a space. Empty lines and `#` comments are skipped.

    Args:
        columns: Expected paths per line. Several are separated by tabs, or by spaces outside of quotes.
        root: What the paths are relative to; default: the list's own folder. `~` is the home folder.
        until_missing: Stop after the first line with a path that does not exist, for callers that refuse such a list.

    Returns:
        The lines in order, and how many comments were skipped. Paths may not exist.
    """
    folder = listing.parent if root is None else root
    lines: list[Line] = []
    comments = 0
    for number, text in enumerate(read_lines(listing), start=1):
        if not text.strip():
            continue
        paths = [*_paths_of(folder, text, columns)]
        if paths:
            lines.append((number, paths))
        else:
            comments += 1
        if until_missing and not all(os.access(folder / path, os.F_OK) for path in paths):
            break
    return lines, comments


def _paths_of(folder: Path, text: str, columns: int) -> Iterator[str]:
    """Split a line into paths, each in the spelling that exists; a comment yields none."""
    parts = [text]
    if columns > 1 and existing_path(folder, text) is None:
        parts = text.split("\t") if "\t" in text.strip() else _words(folder, text, columns)
    for part in filter(str.strip, parts):
        existing = existing_path(folder, part)
        if existing is None and part.lstrip().startswith(COMMENT):
            return
        yield _bare(part) if existing is None else existing


def _words(folder: Path, text: str, columns: int) -> list[str]:
    """Split a line at spaces outside of quotes. If that gives too many parts, look for names with spaces."""
    spans = [match.span() for match in _WORD.finditer(text)]
    words: list[str] = []
    while spans:
        start, end = spans[0]
        if len(words) + len(spans) > columns:
            end = next(
                (last for _, last in reversed(spans) if existing_path(folder, text[start:last]) is not None), end
            )
        words.append(text[start:end])
        spans = [span for span in spans if span[0] >= end]
    return words


def existing_path(folder: Path, text: str) -> str | None:
    """Return the first spelling of a list's path that exists in a folder, starting with the literal one."""
    return next((each for each in spellings(text) if each and os.access(folder / each, os.F_OK)), None)


def spellings(text: str) -> list[str]:
    """Return the paths that a list's text may mean: as it is, and without quotes, escapes and a trailing comment."""
    if _PLAIN.fullmatch(text):
        return [text]
    path = _bare(_REMARK.split(unescaped(text))[0])
    forms = (unicodedata.normalize(form, path) for form in ("NFC", "NFD"))
    return [*dict.fromkeys((text, _bare(text), unescaped(text), path, *forms))]


def unescaped(text: str) -> str:
    """Return a list's path without quotes and a shell's escapes, and with `/` for Windows' separators."""
    return text if _PLAIN.fullmatch(text) else _bare(_ESCAPE.sub("", _bare(text)).replace("\\", "/"))


def normal_path(text: str) -> str:
    """Return a list's path with `/` and composed accents, and without quotes, `./` or a comment after its extension."""
    if not _PLAIN.fullmatch(text):
        text = unicodedata.normalize("NFC", unescaped(_COMMENT_AFTER_EXTENSION.sub(r"\1", text)))
    return posixpath.normpath(text)


def folder_name(path: str) -> str:
    """Return the name of the folder that contains a normal path; empty if the path does not say."""
    name = posixpath.basename(posixpath.dirname(path))
    return "" if name == ".." else name


def listed_path(folder: Path, text: str) -> str:
    """Do as `existing_path`, but return a path that does not exist without its quotes and spaces."""
    return existing_path(folder, text) or _bare(text)


def _bare(text: str) -> str:
    """Return a path without the spaces and quotes around it, and with the home folder for `~`."""
    text = text.strip()
    text = text[1:-1] if len(text) > 2 and text[0] + text[-1] in _QUOTES else text
    with suppress(RuntimeError):  # there is no such user
        return str(Path(text).expanduser()) if text.startswith("~") else text
    return text
