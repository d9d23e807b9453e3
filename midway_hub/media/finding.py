"""Tell images from videos by their names, and list those in a folder."""

from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path, PurePath
from typing import Literal

from midway_hub._utils.files.listing import entries
from midway_hub.media.natural_order import natural_key
from midway_hub.media.tiff import TIFF_SUFFIXES, is_tiff_stack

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


def is_frame_sequence(path: Path) -> bool:
    """Return whether a path names a clip that has no times of its own: a folder of frames, or a multi-page TIFF."""
    return path.is_dir() or (path.suffix.lower() in TIFF_SUFFIXES and is_tiff_stack(path))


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


def files_in(folder: Path, suffixes: Sequence[str] = IMAGE_SUFFIXES) -> tuple[Path, ...]:
    """Return the files in a folder, by default its images, in natural order; none if the folder does not exist.

    Args:
        folder: Its subfolders are not searched.
        suffixes: Extensions in lower case; the case of the file names is ignored.
    """
    files = (folder / entry.name for entry in entries(folder) if not entry.is_dir())
    matching = [path for path in files if path.suffix.lower() in suffixes]
    return tuple(sorted(matching, key=lambda path: natural_key(path.name)))
