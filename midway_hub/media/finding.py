"""Find the images and videos in a user's folders, by one rule for the whole package.

Hidden files are skipped, as are the files of operating systems, network drives and archivers (`@eaDir`, `__MACOSX`,
`Thumbs.db`). Links to folders are followed. An unreadable folder is skipped with a warning.
"""

import logging
import os
from collections.abc import Mapping, Sequence
from errno import EACCES
from importlib.util import find_spec
from pathlib import Path, PurePath
from typing import Literal

from midway_hub._utils.backups import BACKUP_SUFFIX
from midway_hub.media.natural_order import natural_key
from midway_hub.media.tiff import TIFF_SUFFIXES, is_tiff_stack

logger = logging.getLogger("midway_hub")
Kind = Literal["image", "video"]
HEIF_SUFFIXES = (".heic", ".heif", ".hif")  # image extensions that Pillow opens with the package pillow-heif

IMAGE_SUFFIXES = (
    *(".bmp", ".jpeg", ".jpg", ".png", ".tif", ".tiff", ".webp", ".dib", ".j2c", ".j2k", ".jfif", ".jp2", ".jpc"),
    *(".jpe", ".jpf", ".jpx", ".mpo", ".pbm", ".pcx", ".pgm", ".pnm", ".ppm", ".qoi", ".sgi", ".tga"),
    *((".avif",) if find_spec("PIL._avif") else ()),
    *(HEIF_SUFFIXES if find_spec("pillow_heif") else ()),
)
"""The image extensions that Pillow can open on this machine, the common ones first."""

VIDEO_SUFFIXES = (
    *(".avi", ".gif", ".mkv", ".mov", ".mp4", ".webm", ".3g2", ".3gp", ".264", ".265", ".amv", ".apng", ".asf"),
    *(".avifs", ".dav", ".divx", ".dv", ".f4v", ".flv", ".h264", ".h265", ".hevc", ".ivf", ".m1v", ".m2t", ".m2ts"),
    *(".m2v", ".m4v", ".mj2", ".mjpeg", ".mjpg", ".mk3d", ".mpe", ".mpeg", ".mpg", ".mpv", ".mts", ".mxf", ".nut"),
    *(".obu", ".ogm", ".ogv", ".qt", ".rm", ".rmvb", ".ts", ".vob", ".wmv", ".wtv", ".y4m"),
)
"""The video extensions that FFmpeg opens, the common ones first. Those mostly used for audio are left out."""
LIST_SUFFIX = ".txt"
ANIMATION_FORMATS = ("PNG", "WEBP")  # whose extension does not say whether a file is a still image

_SYSTEM_FILES = {
    *("@eadir", "#recycle", "#snapshot", "@recycle", "@recently-snapshot", "@tmp"),  # Synology, QNAP
    *("$recycle.bin", "recycler", "system volume information", "desktop.ini", "thumbs.db", "ehthumbs.db"),
    *("__macosx", "icon\r", "network trash folder", "temporary items", "lost+found", "__pycache__"),
}

_MAX_LISTED_LINKS = 10  # in a warning
_MAX_LISTED_EXTENSIONS = 6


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
    """Format the number of files of each extension, the most common first: `6 .srt, 3 .txt`."""
    kinds = sorted(endings.items(), key=lambda kind: (-kind[1], kind[0] or "~"))
    shown = [f"{count} {ending or 'without extension'}" for ending, count in kinds[:_MAX_LISTED_EXTENSIONS]]
    return ", ".join([*shown, "..."] if len(kinds) > len(shown) else shown)


def is_hidden(name: str) -> bool:
    """Return whether a file or folder of that name is hidden, belongs to the system, or contains our backups."""
    return name.startswith(".") or name.endswith(BACKUP_SUFFIX) or name.casefold() in _SYSTEM_FILES


def entries(folder: Path) -> list[os.DirEntry[str]]:
    """Return the visible entries of a folder, sorted by name; none if the folder does not exist.

    Broken links and an unreadable folder are skipped with a warning.
    """
    try:
        with os.scandir(folder) as scan:
            visible = sorted((entry for entry in scan if not is_hidden(entry.name)), key=lambda entry: entry.name)
        if not os.access(folder, os.X_OK):  # its names can be read, and nothing else
            raise PermissionError(EACCES, os.strerror(EACCES))
    except (FileNotFoundError, NotADirectoryError):
        return []
    except OSError as error:
        logger.warning("skipped folder %s: %s", folder, error.strerror)
        return []
    broken = dict.fromkeys(entry.name for entry in visible if entry.is_symlink() and not os.access(entry, os.F_OK))
    if broken:
        logger.warning("%s: skipped %d broken links: %s", folder, len(broken), ", ".join([*broken][:_MAX_LISTED_LINKS]))
    return [entry for entry in visible if entry.name not in broken]


def folders(folder: Path) -> list[str]:
    """Return the sorted names of the subfolders; none if the folder does not exist."""
    return [entry.name for entry in entries(folder) if entry.is_dir()]


def files_in(folder: Path, suffixes: Sequence[str] = IMAGE_SUFFIXES) -> tuple[Path, ...]:
    """Return the files in a folder, by default its images, in natural order; none if the folder does not exist.

    Args:
        folder: Its subfolders are not searched.
        suffixes: Extensions in lower case; the case of the file names is ignored.
    """
    files = (folder / entry.name for entry in entries(folder) if not entry.is_dir())
    matching = [path for path in files if path.suffix.lower() in suffixes]
    return tuple(sorted(matching, key=lambda path: natural_key(path.name)))


def files_below(folder: Path, *, links_last: bool = False) -> list[Path]:
    """Return all files in a folder and those below it; a folder that is reached twice counts once.

    Args:
        links_last: Follow links last, so that a folder that also has a link to it is listed under its own name.
    """
    files: list[Path] = []
    visited: set[str] = set()
    pending = [folder]
    linked: list[Path] = []
    while pending or linked:
        current = (pending or linked).pop()
        real = os.path.realpath(current)
        if real in visited:
            continue
        visited.add(real)
        for entry in reversed(entries(current)):
            if not entry.is_dir():
                files.append(current / entry.name)
            elif links_last and entry.is_symlink():
                linked.append(current / entry.name)
            else:
                pending.append(current / entry.name)
    return files
