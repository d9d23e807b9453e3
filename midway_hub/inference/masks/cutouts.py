"""Cut-outs: objects on a transparent background, which are written as the results pass by."""

import io
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image, ImageCms

from midway_hub._utils.files.backups import Backup
from midway_hub.inference.masks.drawing import Classes
from midway_hub.inference.masks.soft_edges import cut_out
from midway_hub.media.checksums import can_replace_label_map, save_label_map
from midway_hub.media.clip import Clip, VideoClip
from midway_hub.media.finding import IMAGE_SUFFIXES
from midway_hub.media.outputs import output_suffix
from midway_hub.media.video.images import ImageReader
from midway_hub.media.video.sound import Sound
from midway_hub.media.video.writer import TRANSPARENT_ENDINGS, video_writer

if TYPE_CHECKING:
    from midway_hub.inference.masks.result import SegmentationResult

Results = Iterable["SegmentationResult"]
Chosen = bool | str | int | Sequence[str | int]
"""What to cut out: True for all but the background, or the names or numbers of classes or objects."""

ICC_COLOUR_SPACE = slice(16, 20)  # bytes of a profile's header (ICC.1, 7.2.6)
MIN_ENCLOSURE = 0.8  # share of an accessory's outline that has to touch a person for it to be cut out with them


def cutout_suffix(path: str | Path) -> str:
    """Return the extension of a cut-out, which is empty for a folder; a ValueError refuses one without transparency."""
    suffix = output_suffix(path)
    if suffix not in ("", ".png", *TRANSPARENT_ENDINGS):
        raise ValueError(
            f"{path} cannot have a transparent background; use .webm, .mov, .png or a folder. If a folder's name has a "
            "dot, end it with a slash"
        )
    return suffix


def with_cutouts(
    results: Results,
    clip: Clip | None,
    files: Sequence[Path],
    folder: Path | None = None,
    chosen: Chosen = True,
    *,
    sound: bool = True,
) -> Iterator[SegmentationResult]:
    """Pass results on, and write their objects on a transparent background.

    Args:
        clip: Their frames, whose timing and sound a video gets.
        files: One video, or a PNG for each of the first frames.
        folder: That of the PNGs if they have their own. Those that may have been corrected then go to a backup.
        sound: Whether a video gets the sound.
    """

    def cut(result: SegmentationResult) -> np.ndarray:
        mask = _chosen_pixels(np.asarray(result.labels), result._head, chosen)
        return cut_out(result.frame, mask, result._frame_uncertainty)

    if files[0].suffix.lower() in TRANSPARENT_ENDINGS:
        if clip is None:
            raise ValueError(f"{files[0]} is a video, but this is one image; use .png")
        timing: dict[str, Any] = {"fps": clip.fps, "shown_at": clip.times, "pixel_aspect": clip.pixel_aspect}
        with (
            _sound_of(clip) if sound else nullcontext() as audio,
            video_writer(files[0], transparent=True, sound=audio, **timing) as add,
        ):
            for result in results:
                add(_in_srgb(cut(result), _colour_profile(result)))
                yield result
        return

    with Backup(folder or files[0], overwrite=folder is None) as backup:
        for position, result in enumerate(results):
            if position < len(files):
                image = Image.fromarray(cut(result))
                image.info["icc_profile"] = _colour_profile(result)
                if not can_replace_label_map(files[position], image):
                    backup.move(files[position])
                save_label_map(image, files[position])
            yield result


def _chosen_pixels(labels: np.ndarray, classes: Classes, chosen: Chosen) -> np.ndarray:
    """Return the mask (H, W) to cut out. Among COCO's groups, a person has the accessories that they enclose."""
    from scipy import ndimage  # every result imports this module, and flow starts without scipy

    numbers = chosen_labels(classes, chosen)
    mask = np.isin(labels, numbers)
    names = classes.classes
    if classes.background is not None or "accessory" not in names or "person" not in map(names.__getitem__, numbers):
        return mask

    # Such as a tie, which would leave a hole
    regions, _ = ndimage.label(labels == names.index("accessory"))
    for number, (rows, columns) in enumerate(ndimage.find_objects(regions), 1):
        box = (slice(max(0, rows.start - 1), rows.stop + 1), slice(max(0, columns.start - 1), columns.stop + 1))
        region = regions[box] == number
        outline = ndimage.binary_dilation(region) & ~region
        if np.count_nonzero(mask[box] & outline) > MIN_ENCLOSURE * np.count_nonzero(outline):
            mask[box] |= region
    return mask


@contextmanager
def _sound_of(clip: Clip) -> Iterator[Sound | None]:
    """Lend the sound of the time that the frames of a video span. Frames keep their times if others are skipped."""
    if not isinstance(clip, VideoClip) or clip.reader == ImageReader.name:
        yield None
        return
    start = clip.start_time + clip.time(clip.numbers[0])
    with clip.opened() as video:
        yield Sound(clip.path or video.path, start=start, duration=float(clip.times[-1]))


def _colour_profile(result: SegmentationResult) -> bytes | None:
    """Return the ICC profile of a result's image if it describes RGB, and otherwise None."""
    frame = result._frame(0)
    profile = frame.profile
    if frame.origin.file is not None and frame.origin.file.suffix.lower() in IMAGE_SUFFIXES:
        with Image.open(frame.origin.file) as image:
            profile = image.info.get("icc_profile")
    return profile if profile and profile[ICC_COLOUR_SPACE] == b"RGB " else None


def _in_srgb(pixels: np.ndarray, profile: bytes | None) -> np.ndarray:
    """Convert a cut-out (H, W, 4) for a video, which cannot have a profile. A damaged one is ignored, as by viewers."""
    if profile is None:
        return pixels
    try:
        image = ImageCms.profileToProfile(Image.fromarray(pixels), io.BytesIO(profile), ImageCms.createProfile("sRGB"))
    except ImageCms.PyCMSError:
        return pixels
    return np.asarray(image)


def chosen_labels(classes: Classes, chosen: Chosen) -> list[int]:
    """Return the labels to cut out; a ValueError refuses unknown names, and True if no class is the background."""
    if chosen is not True:
        names = [chosen] if isinstance(chosen, str | int | np.integer) else chosen
        return [label for name in names for label in classes.labels_of(name)]
    if classes.background is None:
        raise ValueError(
            "none of these classes is the background, so choose what to cut out: --classes person, or in Python "
            f"classes=['person'] or cutout='person'. The classes are: {', '.join(classes.classes)}"
        )
    return [label for label in classes.names if label != classes.background]
