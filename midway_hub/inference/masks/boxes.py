"""Objects in the formats of other tools: CSV, MOTChallenge's text files, and COCO's JSON."""

import io
import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from PIL import Image

from midway_hub._utils.files.atomic import no_empty_folder, whole_file, write_text
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.json import read_json
from midway_hub._utils.warnings import warn_user
from midway_hub.inference.masks.soft_edges import mask_score
from midway_hub.media.clip import Frame
from midway_hub.media.outputs import check_files
from midway_hub.media.tables import write_csv
from midway_hub.tracking.regions import box_extent, box_of

if TYPE_CHECKING:
    from midway_hub.inference.masks.result import SegmentationResult

JPEG_QUALITY = 95
OBJECT_SUFFIXES = (".csv", ".txt", ".json")
CSV_COLUMNS = ("frame", "seconds", "id", "name", "visible", "x0", "y0", "x1", "y1", "area")


class ObjectFile:
    """Gathers objects frame by frame, and writes them in the format that the extension selects.

    Args:
        has_images: The frames are saved by `with_images`, so COCO's JSON names those files.

    Raises:
        OSError: The file cannot be written; see `check_files`.
        ValueError: The extension is unsupported.
    """

    def __init__(self, path: str | Path, *, has_images: bool = False) -> None:
        self._has_images = has_images
        self.path = Path(path)
        self._suffix = self.path.suffix.lower()
        if self._suffix not in OBJECT_SUFFIXES:
            raise ValueError(f"unsupported extension of {path}; use .csv, .txt (MOT) or .json (COCO)")
        check_files([self.path])
        self._records: list[Any] = []
        self._images: list[dict[str, Any]] = []
        self._categories: dict[str, int] = {}  # objects of one name share a category
        self._root: str | None = None

    def add(
        self,
        frame: Frame,
        labels: np.ndarray,
        ids: Sequence[int],
        names: Mapping[int, str],
        uncertainty: np.ndarray | None = None,
    ) -> None:
        """Add the objects of a label map (H, W); their scores come from its uncertainty."""
        origin = frame.origin
        name = self._file_name(frame)
        height, width = labels.shape
        self._images.append({"id": origin.frame + 1, "file_name": name, "height": height, "width": width})

        shift = int(0 in ids)  # other tools take the category 0 for no class
        for object_id in ids:
            category = self._categories.setdefault(names[object_id], object_id + shift)
            mask = labels == object_id
            area = int(mask.sum())
            box = box_of(mask)
            if self._suffix == ".csv":
                corners = [""] * 4 if box is None else map(int, box)
                row = [origin.frame, origin.time, object_id, names[object_id], int(area > 0), *corners, area]
                self._records.append(row)
            elif box is not None and self._suffix == ".txt":  # frames and pixels count from 1
                values = [origin.frame + 1, object_id, *(box[:2] + 1), *box_extent(box), 1, -1, -1, -1]
                self._records.append(",".join(str(int(value)) for value in values) + "\n")
            elif box is not None:
                from midway_hub.segmentation.labels.rle import encode_coco  # its package imports the network

                annotation = {
                    "id": len(self._records) + 1,
                    "image_id": origin.frame + 1,
                    "category_id": category,
                    "track_id": object_id,
                    # Where Datumaro and CVAT look for it. With `keyframe`, CVAT would make a track of the masks, and
                    # it cannot open a job that has one.
                    "attributes": {"track_id": object_id},
                    "segmentation": {"size": [height, width], "counts": encode_coco(mask)},
                    "bbox": [int(value) for value in (*box[:2], *box_extent(box))],
                    "area": area,
                    "iscrowd": 0,
                    "score": mask_score(mask, uncertainty),
                }
                self._records.append(annotation)

    def _file_name(self, frame: Frame) -> str:
        """Return an image's path from the folder that contains all images; for a video's frame, its number."""
        file = frame.origin.file
        if self._has_images:
            return _image_name(frame)
        if file is None or not (frame.stem or len(frame.files) > 1):
            return f"{frame.name()}.jpg"
        if self._root is None:
            try:
                self._root = os.path.commonpath([each.parent for each in (file, *frame.files) if not each.is_dir()])
            except ValueError:  # they are on several drives
                self._root = ""
        return (file.relative_to(self._root) if self._root and file.is_relative_to(self._root) else file).as_posix()

    def write(self) -> None:
        """Write the file atomically."""
        if self._suffix == ".csv":
            write_csv(self.path, CSV_COLUMNS, self._records)
        elif self._suffix == ".txt":
            write_text(self.path, "".join(self._records))
        else:
            document = {
                "info": {"description": "Model-labelled by midway_hub"},
                "images": self._images,
                "categories": [{"id": key, "name": name} for name, key in self._categories.items()],
                "annotations": self._records,
            }
            write_text(self.path, json.dumps(document))


def with_object_files(
    results: Iterable[SegmentationResult], files: Sequence[ObjectFile]
) -> Iterator[SegmentationResult]:
    """Pass results on, and write their objects to some files after the last."""
    for position, result in enumerate(results):
        if position == 0 and result._head.is_semantic:
            warn_user(
                f"{files[0].path} has one region for all objects of a class, since segmentation finds no instances. To "
                "follow single objects, use propagate."
            )
        ids = [number for number in result.ids if number != result._head.other]
        names = dict(enumerate(result._head.current_names))
        uncertainty = None if result._uncertainty is None else np.asarray(result._uncertainty)
        for file in files:
            file.add(result._frame(0), np.asarray(result.labels), ids, names, uncertainty)
        yield result
    for file in files:
        file.write()


def with_images(
    results: Iterable[SegmentationResult], frames: Sequence[Frame], folder: Path, documents: Iterable[Path]
) -> Iterator[SegmentationResult]:
    """Pass results on, and write their frames as JPEG files to a folder that other exports may share.

    Args:
        frames: Those of the results.
        documents: The JSON files that are being written. Images that their earlier versions name go to a backup.

    Raises:
        FileExistsError: Before the first result, if any other image would change.
    """
    files = [folder / _image_name(frame) for frame in frames]
    own = {name for path in documents for name in _named_images(path)}
    for file, frame in zip(files, frames, strict=True):
        if file.name not in own and file.exists() and file.read_bytes() != _as_jpeg(frame.rgb):
            raise FileExistsError(
                f"{file} shows another image, which another dataset may need; choose another folder for the images, "
                "or rename the input"
            )

    with no_empty_folder(folder), Backup(folder) as backup:
        folder.mkdir(exist_ok=True)
        for result, file in zip(results, files, strict=True):
            jpeg = _as_jpeg(result.frame)
            if file.is_file() and file.read_bytes() != jpeg:
                backup.move(file)
            with whole_file(file) as partial:
                partial.write_bytes(jpeg)
            yield result


def _image_name(frame: Frame) -> str:
    """Name a frame after its image, or after its video and number: `clip_00012.jpg`."""
    file = frame.origin.file
    return f"{frame.name()}.jpg" if frame.stem or file is None else f"{file.stem}_{frame.name()}.jpg"


def _named_images(document: Path) -> set[str]:
    """Return the file names in COCO's JSON; none if the file is missing or something else."""
    with suppress(OSError, ValueError, KeyError, TypeError):
        return {image["file_name"] for image in read_json(document)["images"]}
    return set()


def _as_jpeg(pixels: np.ndarray) -> bytes:
    buffer = io.BytesIO()
    Image.fromarray(pixels).save(buffer, "JPEG", quality=JPEG_QUALITY)
    return buffer.getvalue()
