"""Find the images and videos in a user's folders, by one rule for the whole package.

Hidden files do not count, nor what systems, network drives and archivers leave beside the data (`@eaDir`, `__MACOSX`,
`Thumbs.db`). Links to folders are followed. What cannot be read is named in a warning, and the rest continues.
"""

import logging
import os
from collections.abc import Mapping, Sequence
from errno import EACCES
from importlib.util import find_spec
from pathlib import Path, PurePath
from typing import Literal

from midway_hub._utils.moved import moved_names
from midway_hub.media.natural_order import natural_key
from midway_hub.media.tiff import TIFF_SUFFIXES, is_tiff_stack

__getattr__ = moved_names(__name__)

logger = logging.getLogger("midway_hub")
Kind = Literal["image", "video"]
HEIF_SUFFIXES = (".heic", ".heif", ".hif")  # endings of pictures that Pillow opens with the package pillow-heif

IMAGE_SUFFIXES = (
    *(".bmp", ".jpeg", ".jpg", ".png", ".tif", ".tiff", ".webp", ".dib", ".j2c", ".j2k", ".jfif", ".jp2", ".jpc"),
    *(".jpe", ".jpf", ".jpx", ".mpo", ".pbm", ".pcx", ".pgm", ".pnm", ".ppm", ".qoi", ".sgi", ".tga"),
    *((".avif",) if find_spec("PIL._avif") else ()),
    *(HEIF_SUFFIXES if find_spec("pillow_heif") else ()),
)
"""Endings of pictures that Pillow opens here, the usual ones first."""

VIDEO_SUFFIXES = (
    *(".avi", ".gif", ".mkv", ".mov", ".mp4", ".webm", ".3g2", ".3gp", ".264", ".265", ".amv", ".apng", ".asf"),
    *(".avifs", ".dav", ".divx", ".dv", ".f4v", ".flv", ".h264", ".h265", ".hevc", ".ivf", ".m1v", ".m2t", ".m2ts"),
    *(".m2v", ".m4v", ".mj2", ".mjpeg", ".mjpg", ".mk3d", ".mpe", ".mpeg", ".mpg", ".mpv", ".mts", ".mxf", ".nut"),
    *(".obu", ".ogm", ".ogv", ".qt", ".rm", ".rmvb", ".ts", ".vob", ".wmv", ".wtv", ".y4m"),
)
"""Endings of videos that FFmpeg opens, the usual ones first; files of others, such as `.ogg`, mostly hold sound."""
LIST_SUFFIX = ".txt"
ANIMATION_FORMATS = ("PNG", "WEBP")  # whose extension does not say whether a file is a still image

_LEFT_BESIDE = {
    *("@eadir", "#recycle", "#snapshot", "@recycle", "@recently-snapshot", "@tmp"),  # Synology, QNAP
    *("$recycle.bin", "recycler", "system volume information", "desktop.ini", "thumbs.db", "ehthumbs.db"),
    *("__macosx", "icon\r", "network trash folder", "temporary items", "lost+found", "__pycache__"),
}

_SHOWN, _SHOWN_ENDINGS = 10, 6


def kind_of(path: str | PurePath) -> Kind | None:
    """Tell an image from a video by its extension; None for anything else. A multi-page TIFF file is a video."""
    suffix = (path if isinstance(path, PurePath) else PurePath(path)).suffix.lower()
    if suffix in IMAGE_SUFFIXES:
        return "video" if suffix in TIFF_SUFFIXES and is_tiff_stack(Path(path)) else "image"
    return "video" if suffix in VIDEO_SUFFIXES else None


def is_clip(path: str | PurePath) -> bool:
    """Return whether a path names a clip: a video, a folder of frames, a multi-page TIFF or an animation."""
    return Path(path).is_dir() or kind_of(path) == "video" or is_animation(Path(path))


def is_animation(path: Path) -> bool:
    """Return whether a .png or .webp file has several frames. `kind_of` does not ask, so that folders list quickly."""
    from PIL import Image

    if path.suffix[1:].upper() not in ANIMATION_FORMATS or not path.is_file():
        return False
    try:
        with Image.open(path, formats=ANIMATION_FORMATS) as image:
            return getattr(image, "is_animated", False)
    except Exception:  # Pillow raises anything for a damaged file; whoever reads it reports that
        return False


def count_endings(endings: Mapping[str, int]) -> str:
    """Write how many files there are of each ending, the commonest first: `6 .srt, 3 .txt`."""
    kinds = sorted(endings.items(), key=lambda kind: (-kind[1], kind[0] or "~"))
    shown = [f"{count} {ending or 'without extension'}" for ending, count in kinds[:_SHOWN_ENDINGS]]
    return ", ".join([*shown, "..."] if len(kinds) > len(shown) else shown)


def is_hidden(name: str) -> bool:
    """Whether a file or folder of that name is hidden, or none of the user's own."""
    return name.startswith(".") or name.casefold() in _LEFT_BESIDE


def entries(folder: Path) -> list[os.DirEntry[str]]:
    """Return what is visible in a folder, sorted by name; nothing where there is no such folder.

    Links that lead nowhere, and a folder that may not be read, are skipped with a warning.
    """
    try:
        with os.scandir(folder) as held:
            found = sorted((entry for entry in held if not is_hidden(entry.name)), key=lambda entry: entry.name)
        if not os.access(folder, os.X_OK):  # its names can be read, and nothing else
            raise PermissionError(EACCES, os.strerror(EACCES))
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        logger.warning("skipped folder %s: %s", folder, error.strerror)
        return []
    dead = dict.fromkeys(entry.name for entry in found if entry.is_symlink() and not os.access(entry, os.F_OK))
    if dead:
        logger.warning("%s: skipped %d broken links: %s", folder, len(dead), ", ".join([*dead][:_SHOWN]))
    return [entry for entry in found if entry.name not in dead]


def folders(folder: Path) -> list[str]:
    """Return the names of the folders in a folder, sorted; none where there is no such folder."""
    return [entry.name for entry in entries(folder) if entry.is_dir()]


def files_in(folder: Path, suffixes: Sequence[str] = IMAGE_SUFFIXES) -> tuple[Path, ...]:
    """Return the files in a folder, by default its pictures, in natural order; none where there is no such folder.

    Args:
        folder: It alone, not those below it.
        suffixes: Endings in lower case; files have them in any.
    """
    files = (folder / entry.name for entry in entries(folder) if not entry.is_dir())
    found = [path for path in files if path.suffix.lower() in suffixes]
    return tuple(sorted(found, key=lambda path: natural_key(path.name)))


def files_below(folder: Path, *, links_last: bool = False) -> list[Path]:
    """Return all files in a folder and those below it; a folder that is reached twice counts once.

    Args:
        links_last: Whether a folder that is reached by a link, too, keeps its own name, rather than the first of them.
    """
    found: list[Path] = []
    seen: set[str] = set()
    waiting, later = [folder], list[Path]()
    while waiting or later:
        here = (waiting or later).pop()
        real = os.path.realpath(here)
        if real in seen:
            continue
        seen.add(real)
        for entry in reversed(entries(here)):
            put_off = links_last and entry.is_symlink()
            (found if not entry.is_dir() else later if put_off else waiting).append(here / entry.name)
    return found
