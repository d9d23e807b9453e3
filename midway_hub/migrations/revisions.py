"""Which outputs of jobs were made from pixels or times that a later release has corrected.

Outputs record the revision of the decoding since 0.6. Releases 0.6 and 0.7 had revision 2, 0.5 had 1, and all before
it 0.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from PIL import Image

from midway_hub.migrations.corrected_pixels import was_misread_by_0_5
from midway_hub.migrations.corrected_times import was_mistimed_by_0_7

_HDR_TRANSFERS = (16, 18)  # PQ and HLG, as numbered in ITU-T H.273
_SAMPLES_PER_PIXEL = 277  # TIFF 6.0, section 8


def revision_of_arrays(metadata: Mapping[str, str]) -> int:
    """Return the revision of a file of arrays with this metadata."""
    if (revision := metadata.get("revision", "")).isdecimal():
        return int(revision)
    return int(metadata.get("package_version", "").startswith("0.5."))


def revision_of_folder(record: Mapping[str, Any]) -> int:
    """Return the revision of the outputs in a folder with this record whose receipts state none."""
    return int("sources" not in record and "overwritten" not in record)


def was_misread(paths: Iterable[Path], revision: int) -> bool:
    """Return whether any image or clip may have had other pixels or times in a revision. It errs towards True."""
    corrections = (_was_misread_by_0_4, was_misread_by_0_5, was_mistimed_by_0_7)[revision:]
    return any(is_corrected(path) for path in paths for is_corrected in corrections)


def _was_misread_by_0_4(path: Path) -> bool:
    """Recognise deep images, TIFFs with a fourth band, and HDR video. Of a folder, it reads the first image."""
    import av

    if path.is_dir():
        images = (file for file in path.iterdir() if file.suffix.lower() in Image.registered_extensions())
        path = min((file for file in images if not file.name.startswith(".")), default=path)
    with suppress(Exception), Image.open(path) as image:  # Pillow raises anything for other files
        if image.format != "MPEG":
            is_deep = image.mode.startswith(("I", "F")) or any(";16" in str(tile.args) for tile in image.tile)
            return is_deep or getattr(image, "tag_v2", {}).get(_SAMPLES_PER_PIXEL, 1) > 3
    with (
        suppress(av.FFmpegError, OSError, ValueError),
        av.open(str(path.absolute()), container_options={"protocol_whitelist": "file"}) as container,
    ):
        contexts = (stream.codec_context for stream in container.streams.video)
        return any(context and context.color_trc in _HDR_TRANSFERS for context in contexts)
    return False
