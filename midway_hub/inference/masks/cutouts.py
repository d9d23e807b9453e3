"""Masks for other tools: cut-outs, boxes, and COCO's JSON with its images. Each is written as the results pass by."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image

from midway_hub._utils.files.atomic import no_empty_folder
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.warnings import warn_user
from midway_hub.inference.masks.boxes import ObjectFile
from midway_hub.inference.masks.drawing import Classes, Objects
from midway_hub.inference.masks.soft_edges import cut_out
from midway_hub.media.checksums import can_replace_label_map, save_label_map
from midway_hub.media.clip import Clip
from midway_hub.media.outputs import check_places, numbered_files, output_suffix, save_picture
from midway_hub.media.video.writer import TRANSPARENT_ENDINGS, video_writer

if TYPE_CHECKING:
    from midway_hub.inference.masks.result import SegmentationResult

Results = Iterable["SegmentationResult"]
Chosen = bool | str | int | Sequence[str | int]
"""What to cut out: True for all but the background, or the names or numbers of classes or objects."""

DIGITS = Objects.digits  # of the frame numbers in file names
JPEG_QUALITY = 95


@dataclass(frozen=True)
class MaskOutputs:
    """What a command writes besides its overlay.

    Attributes:
        cutout: As `path` of `with_cutouts`.
        tracks: Each an `ObjectFile`.
        images: A folder for the frames that COCO's JSON names.
    """

    cutout: Path | None = None
    tracks: Sequence[Path] = ()
    images: Path | None = None

    def __post_init__(self) -> None:
        if self.cutout is not None:
            cutout_suffix(self.cutout)
        if self.images is not None and not any(path.suffix.lower() == ".json" for path in self.tracks):
            raise ValueError(f"--images {self.images} holds the frames of COCO's JSON; add --tracks FILE.json")

    def __bool__(self) -> bool:
        return bool(self.cutout or self.tracks)

    def check(self, inputs: Iterable[Path], others: Iterable[str | Path | None]) -> None:
        """Raise the errors of `check_places`, given the other outputs of the command."""
        check_places(inputs, [*others, self.cutout, *self.tracks, self.images])

    def writing(self, results: Results, clip: Clip) -> Results:
        """Pass on the results of a clip, and write the outputs. Their paths are checked before the first result."""
        files = [ObjectFile(path, has_images=self.images is not None) for path in self.tracks]
        results = _with_frames(results, clip, self.images) if self.images else results
        results = with_object_files(results, files) if files else results
        return _with_cutout_of_clip(results, clip, self.cutout) if self.cutout else results

    def facts(self) -> dict[str, Any]:
        """Return what to tell the user."""
        paths = {"cutout": self.cutout and str(self.cutout), "images": self.images and str(self.images)}
        return {name: value for name, value in {**paths, "tracks": [*map(str, self.tracks)]}.items() if value}


NO_OUTPUTS = MaskOutputs()


def _with_frames(results: Results, clip: Clip, folder: Path) -> Results:
    with no_empty_folder(folder):
        yield from with_images(results, numbered_files(folder, clip.names(DIGITS), ".jpg", clip.files))


def _with_cutout_of_clip(results: Results, clip: Clip, path: Path) -> Results:
    if cutout_suffix(path):
        yield from with_cutouts(results, clip, [path])
        return
    with no_empty_folder(path):
        yield from with_cutouts(results, clip, numbered_files(path, clip.names(DIGITS), ".png", clip.files), path)


def with_object_files(results: Results, files: Sequence[ObjectFile]) -> Iterator[SegmentationResult]:
    """Pass results on, and write their objects to some files after the last."""
    for position, result in enumerate(results):
        if position == 0 and result._head.is_semantic:
            warn_user(
                f"{files[0].path} has one region for all objects of a class, since segmentation finds no instances. To "
                "follow single objects, use propagate."
            )
        ids = [number for number in result.ids if number != result._head.other]
        for file in files:
            file.add(result._frame(0), np.asarray(result.labels), ids, result.names, result._frame_uncertainty)
        yield result
    for file in files:
        file.write()


def with_images(results: Results, files: Sequence[Path]) -> Iterator[SegmentationResult]:
    """Pass results on, and write their frames as JPEG files. Other images of these names go to a backup."""
    with Backup(files[0].parent) as backup:
        for result, file in zip(results, files, strict=True):
            backup.move(file)
            save_picture(Image.fromarray(result.frame), file, quality=JPEG_QUALITY)
            yield result


def cutout_suffix(path: str | Path) -> str:
    """Return the extension of a cut-out, which is empty for a folder; a ValueError refuses one without transparency."""
    suffix = output_suffix(path)
    if suffix not in ("", ".png", *TRANSPARENT_ENDINGS):
        raise ValueError(
            f"{path} cannot have a transparent background; use .webm, .mov, .png or a folder. Create a folder first if "
            "its name has a dot"
        )
    return suffix


def with_cutouts(
    results: Results, clip: Clip | None, files: Sequence[Path], folder: Path | None = None, chosen: Chosen = True
) -> Iterator[SegmentationResult]:
    """Pass results on, and write their objects on a transparent background.

    Args:
        clip: Their frames, whose timing a video gets.
        files: One video, or a PNG for each of the first frames.
        folder: That of the PNGs if they have their own. Those that may have been corrected then go to a backup.
    """

    def cut(result: SegmentationResult) -> np.ndarray:
        mask = np.isin(result.labels, chosen_labels(result._head, chosen))
        return cut_out(result.frame, mask, result._frame_uncertainty)

    if files[0].suffix.lower() in TRANSPARENT_ENDINGS:
        if clip is None:
            raise ValueError(f"{files[0]} is a video, but this is one image; use .png")
        timing: dict[str, Any] = {"fps": clip.fps, "shown_at": clip.times, "pixel_aspect": clip.pixel_aspect}
        with video_writer(files[0], transparent=True, **timing) as add:
            for result in results:
                add(cut(result))
                yield result
        return

    with Backup(folder or files[0], overwrite=folder is None) as backup:
        for position, result in enumerate(results):
            if position < len(files):
                image = Image.fromarray(cut(result))
                if not can_replace_label_map(files[position], image):
                    backup.move(files[position])
                save_label_map(image, files[position])
            yield result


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
