"""Turn a manifest into a folder of training data, from a local copy of COCO or from the files' sources.

Our copies were re-encoded, so images and clips are checked by a perceptual fingerprint instead of a checksum; label
maps, which come over plain HTTP like COCO's images, by their size and the archive's CRC. Clips are pinned to a commit.
"""

import io
import logging
import zipfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cached_property, partial
from pathlib import Path

import numpy as np
from PIL import Image

from midway_hub.media.download import FetchError, download_file, fetch, reused_connections
from midway_hub.media.download_cache import cached_download
from midway_hub.media.picture_files import read_picture
from midway_hub.media.video import VideoError, open_video
from midway_hub.media.video.writer import write_video
from midway_hub.training.data.manifests import Row, read_manifest, urls_of
from midway_hub.training.data.manifests.fetching import ServerError, download_row, write_file
from midway_hub.training.data.manifests.fingerprints import check_fingerprint, check_timeline
from midway_hub.training.data.manifests.nano import write_camvid_frame, write_street_clip
from midway_hub.training.data.segmentation.coco_panoptic import CLASSES

logger = logging.getLogger("midway_hub")

LABEL_MAPS_URL = "http://calvin.inf.ed.ac.uk/wp-content/uploads/data/cocostuffdataset/stuffthingmaps_trainval2017.zip"
LABEL_MAPS_MAX_BYTES = 2**30
LABEL_MAPS_TIMEOUT = 7200.0  # seconds
SPLITS = ("train2017", "val2017")
FIRST_STUFF = 91  # smaller values of a COCO-Stuff label map are things
UNLABELLED = 255
MAX_SERVER_ERRORS = 3  # files in a row, after which the server counts as down
MAX_MISSING_SECONDS = 0.5  # of a clip; the lengths in the manifest are rounded, and GIFs have no exact frame rate


@reused_connections()
def prepare_manifest(
    name: str,
    out: Path,
    *,
    coco: Path | None = None,
    progress: Callable[[int, int], None] = lambda done, total: None,
) -> dict[str, str]:
    """Write the files of a manifest into `out / name`. Files that are there already are kept.

    Args:
        name: One of `list_manifests()`.
        out: Folder for the data of all manifests.
        coco: A local copy of COCO 2017. What it lacks is downloaded.
        progress: Called with the number of rows done, and their total.

    Returns:
        The reason for each file that could not be prepared, by its name.

    Raises:
        ValueError: There is no such manifest.
        FileNotFoundError: `coco` contains no part of COCO 2017.
        FetchError: A source does not answer or keeps failing, or the label maps cannot be downloaded.
    """
    rows = read_manifest(name)
    write_row = _writers(CocoFiles(coco, downloads=out))[name]

    failures = {}
    server_errors = 0
    for done, row in enumerate(rows, start=1):
        try:
            write_row(row, out / name)
        except (ValueError, VideoError) as error:  # this file is missing or damaged; the others may be fine
            failures[row["name"]] = str(error)
            server_errors += isinstance(error, ServerError)
            if server_errors == MAX_SERVER_ERRORS:
                raise FetchError(
                    f"the server failed for {server_errors} files in a row: {error}. Run again later to resume"
                ) from error
        else:
            server_errors = 0
        progress(done, len(rows))
    return failures


def _writers(coco: CocoFiles) -> dict[str, Callable[[Row, Path], None]]:
    """Return, for each manifest, the function that writes one of its rows into its folder."""
    labelled = partial(_write_labelled_image, dataset=coco)
    return {
        "camvid": write_camvid_frame,
        "clips": _write_clip,
        "coco_held_out": labelled,
        "coco_stuff": labelled,
        "coco_things": partial(labelled, things_only=True),
        "coco133": partial(labelled, panoptic=True),
        "coco133_held_out": partial(labelled, panoptic=True),
        "coco133_things": partial(labelled, panoptic=True, things_only=True),
        "photographs": _write_photograph,
        "streets": write_street_clip,
    }


class CocoFiles:
    """Images of COCO 2017 and their COCO-Stuff label maps, read from a local copy where it has them.

    Args:
        root: A folder with `SPLIT/` or `images/SPLIT/`, and the label maps in `annotations/SPLIT/` or as their zip
            file; None: download everything.
        downloads: Folder in which the zip file is kept if it has to be downloaded.

    Raises:
        FileNotFoundError: `root` contains none of these.
    """

    IMAGE_FOLDERS = ("images", ".")
    LABEL_FOLDERS = ("annotations", "stuffthingmaps")

    def __init__(self, root: Path | None, *, downloads: Path) -> None:
        self._root = root
        self._downloads = downloads
        if root is not None and not any(self._local((*self.IMAGE_FOLDERS, *self.LABEL_FOLDERS), "")):
            raise FileNotFoundError(
                f"{root} is not a copy of COCO 2017: expected train2017/ or images/train2017/ in it. Correct the "
                "path, or omit it to download the images"
            )

    def image(self, row: Row) -> bytes:
        """Return the JPEG file of a row; raises a ValueError if no source has it."""
        for path in self._local(self.IMAGE_FOLDERS, f"{row['name']}.jpg"):
            return path.read_bytes()
        return download_row(row, fetch)

    def label_map(self, row: Row) -> bytes:
        """Return the PNG file of a row's labels; raises a ValueError if no source has it."""
        file_name = f"{row['name']}.png"
        for path in self._local(self.LABEL_FOLDERS, file_name):
            return path.read_bytes()
        for split in SPLITS:
            member = zipfile.Path(self._archive, f"{split}/{file_name}")
            if member.exists():
                with _reporting_damage(str(self._archive.filename)):
                    return member.read_bytes()  # checks its CRC
        raise ValueError(f"{self._archive.filename} does not contain {file_name}")

    def _local(self, folders: tuple[str, ...], file_name: str) -> Iterator[Path]:
        if self._root is not None:
            paths = (self._root / folder / split / file_name for folder in folders for split in SPLITS)
            yield from filter(Path.exists, paths)

    @cached_property
    def _archive(self) -> zipfile.ZipFile:
        file_name = LABEL_MAPS_URL.rpartition("/")[2]
        path = self._downloads / file_name
        if self._root is not None and (self._root / file_name).is_file():
            path = self._root / file_name
        if not path.is_file():
            logger.info("downloading COCO-Stuff's label maps (about 660 MB) to %s", path)
            download_file(
                LABEL_MAPS_URL,
                path,
                max_bytes=LABEL_MAPS_MAX_BYTES,
                timeout=LABEL_MAPS_TIMEOUT,
                accept=("application/",),
            )
        with _reporting_damage(path):
            return zipfile.ZipFile(path)


@contextmanager
def _reporting_damage(archive: Path | str) -> Iterator[None]:
    try:
        yield
    except (zipfile.BadZipFile, zlib.error) as error:
        raise OSError(f"{archive} is damaged: {error}; delete it to download it again") from error


def _write_labelled_image(
    row: Row, folder: Path, *, dataset: CocoFiles, panoptic: bool = False, things_only: bool = False
) -> None:
    """Write an image of COCO and its label map; the keywords are those of `_relabelled`."""
    image_path = folder / "images" / f"{row['name']}.jpg"
    labels_path = folder / "labels" / f"{row['name']}.png"
    if image_path.is_file() and labels_path.is_file():
        return

    image = dataset.image(row)
    pixels = read_picture(image, row["name"])
    check_fingerprint([pixels], row.get("fingerprint"))
    label_map = dataset.label_map(row)
    label_size = read_picture(label_map, "its label map").shape[:2]
    if label_size != pixels.shape[:2]:
        raise ValueError(f"its label map has the size {label_size}, expected {pixels.shape[:2]}")
    if panoptic or things_only:
        label_map = _relabelled(label_map, panoptic=panoptic, things_only=things_only)
    write_file(labels_path, label_map)
    write_file(image_path, image)


def _relabelled(label_map: bytes, *, panoptic: bool, things_only: bool) -> bytes:
    """Convert the PNG file of a COCO-Stuff label map.

    Args:
        panoptic: Merge its classes into the 133 of COCO's panoptic task.
        things_only: Leave stuff unlabelled.
    """
    values = np.arange(256, dtype=np.uint8)
    if panoptic:
        values[:] = UNLABELLED
        for label, (_, merged) in enumerate(CLASSES.values()):
            values[[*merged]] = label
    if things_only:
        values[FIRST_STUFF:] = UNLABELLED

    labels = values[np.array(Image.open(io.BytesIO(label_map)))]
    file = io.BytesIO()
    Image.fromarray(labels).save(file, "PNG")
    return file.getvalue()


def _write_photograph(row: Row, folder: Path) -> None:
    path = folder / (row["name"] + Path(urls_of(row)[0]).suffix)
    if not path.is_file():
        image = download_row(row, fetch)
        check_fingerprint([read_picture(image, row["name"])], row.get("fingerprint"))
        write_file(path, image)


def _write_clip(row: Row, folder: Path) -> None:
    path = folder / f"{row['name']}.mp4"
    if path.is_file():
        try:  # earlier releases cut some clips at the wrong time
            with open_video(path) as video:
                _check_clip(video.get_frames(range(len(video))), video.fps, row)
        except (ValueError, VideoError) as error:
            raise ValueError(f"{error}; delete {path} to prepare it again") from error
        return

    size = (int(row["width"]), int(row["height"]))
    with open_video(download_row(row, cached_download)) as video:
        first = round(float(row["start"]) * video.fps)
        indices = range(first, min(first + round(float(row["seconds"]) * video.fps), len(video)))
        if not indices:
            raise ValueError(f"{row['path']} ends before second {row['start']}")
        excerpt = video.get_frames(indices)
        _check_clip(excerpt, video.fps, row)
        frames = (Image.fromarray(frame).resize(size, Image.Resampling.LANCZOS) for frame in excerpt)
        folder.mkdir(parents=True, exist_ok=True)
        write_video(path, map(np.asarray, frames), fps=video.fps)


def _check_clip(frames: np.ndarray, fps: float, row: Row) -> None:
    if len(frames) / fps < float(row["seconds"]) - MAX_MISSING_SECONDS:
        raise ValueError(f"it lasts {len(frames) / fps:.2f} seconds, expected {row['seconds']}")
    check_fingerprint(frames, row.get("fingerprint"))
    check_timeline(frames, row.get("timeline"))
