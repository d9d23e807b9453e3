"""Images and clips that releases up to 0.5 misread, whose outputs have to be computed again."""

import re
from contextlib import suppress
from pathlib import Path

import numpy as np
from PIL import Image

_WIDE_GAMUTS = (9, 11, 12)  # BT.2020, DCI-P3 and Display P3, as numbered in ITU-T H.273
_BT2020_OR_UNTAGGED = (2, 9)
_HDR_TRANSFERS = (16, 18)  # PQ and HLG
_IMAGE_DESCRIPTION = 270  # TIFF 6.0, section 8
_SAMPLES_PER_PIXEL = 277
_PLANAR_CONFIGURATION = 284
_SEPARATE_PLANES = 2
_HYPERSTACK = re.compile(r'(?s)channels=|slices=.*frames=|Size[CZ]="(?!1")|"shape": \[\d+(, \d+){3,}(?<!, [134])\]')


def was_misread_by_0_4(path: Path) -> bool:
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


def was_misread_by_0_5(path: Path) -> bool:
    """Return whether an image, a video or a folder of frames may have other pixels than in 0.5.

    It errs towards True, and is False for a file that cannot be read. It reads headers, and the pixels only of a first
    image that has alpha. Of a folder, it reads the first image.
    """
    if path.is_dir():
        images = (file for file in path.iterdir() if file.suffix.lower() in Image.registered_extensions())
        first = min((file for file in images if not file.name.startswith(".")), default=None)
        return first is not None and _is_corrected_image(first, is_frame=True) is True
    is_corrected = _is_corrected_image(path, is_frame=False)
    return _is_corrected_video(path) if is_corrected is None else is_corrected


def _is_corrected_image(path: Path, *, is_frame: bool) -> bool | None:
    """Return None for a file that is not read as an image."""
    try:
        with Image.open(path) as image:
            if image.format == "MPEG":
                return None
            is_frame = is_frame or getattr(image, "is_animated", False)
            layout = str(image.tile[0].args) if image.tile else ""
            tags = getattr(image, "tag_v2", {})

            # Of these, only the scale of a clip has changed
            is_planar = tags.get(_PLANAR_CONFIGURATION) == _SEPARATE_PLANES
            if image.mode.startswith(("I", "F")) or ("RGB;16" in layout and not is_planar):
                return is_frame
            if re.search(r";16|\b65535\b", layout) or _has_16_bits(path, image.format):
                return True
            if is_frame and _HYPERSTACK.search(str(tags.get(_IMAGE_DESCRIPTION))):
                return True
            if not image.has_transparency_data:
                return False

            # 0.5 ignored the alpha of frames without any object, and all alpha in what FFmpeg decodes
            alpha = np.asarray(image.convert("RGBA"))[..., 3]
            return bool(alpha.min() < 255 if is_frame or image.format == "GIF" else not alpha.any())
    except Exception:  # Pillow raises anything for other files
        return None


def _has_16_bits(path: Path, image_format: str | None) -> bool:
    """Read the depth of the formats for which Pillow does not report it."""
    if image_format == "JPEG2000":
        return re.search(rb"(?s)\xff\x4f\xff\x51.{38}\x0f", path.read_bytes()) is not None
    return image_format == "SGI" and path.read_bytes()[3] == 2


def _is_corrected_video(path: Path) -> bool:
    import av

    try:
        with av.open(str(path.absolute()), container_options={"protocol_whitelist": "file"}) as container:
            stream = container.streams.best("video")
            context = stream and stream.codec_context
            if context is None or context.format is None:
                return False
            components = context.format.components
            has_alpha = any(each.is_alpha for each in components) or "alpha_mode" in map(str.lower, stream.metadata)
            is_deep = components[0].bits >= 16 or (components[0].bits > 8 and len(components) == 1)
            if context.color_trc in _HDR_TRANSFERS:
                return has_alpha or is_deep or context.color_primaries not in _BT2020_OR_UNTAGGED
            return has_alpha or is_deep or context.color_primaries in _WIDE_GAMUTS
    except av.FFmpegError, OSError, ValueError:
        return False
