"""The data of the `nano` recipes: small street clips to train on, and CamVid's labelled frames to score with."""

import hashlib
import io
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import numpy as np
from PIL import Image

from midway_hub._utils.files.deletion import delete_tree
from midway_hub.media.download import fetch
from midway_hub.media.outputs import save_picture
from midway_hub.media.picture_files import read_picture
from midway_hub.media.video import VideoError, open_video
from midway_hub.media.video.writer import write_video
from midway_hub.training.data.manifests import Row
from midway_hub.training.data.manifests.fetching import download_row, write_file
from midway_hub.training.data.manifests.fingerprints import check_fingerprint

CREDITS = {
    "streets": "Udacity's Challenge 2 drive and DroNet's Zurich bicycle dataset, which have the MIT licence; and clips "
    "whose mirror states neither their origin nor their licence. These appear to be from the PIE dataset.",
    "camvid": "CamVid (Brostow, Fauqueur and Cipolla), with SegNet's 11 classes. It is for non-commercial use only.",
}
"""The origins of the data, by manifest."""

CAMVID_CLASSES = (
    *("sky", "building", "pole", "road", "pavement", "tree"),
    *("sign", "fence", "car", "pedestrian", "bicyclist", "_unlabelled_"),
)
"""By their values in the label maps."""

DOWNLOAD_TIMEOUT = 600.0  # seconds per file
JPEG_QUALITY = 95


def write_street_clip(row: Row, folder: Path) -> None:
    """Write a row's `frames` as one small clip, unless that exists. An interrupted call keeps its downloads."""
    path = folder / f"{row['name']}.mp4"
    downloads = folder / f".midway-hub-{row['name']}"
    if not path.is_file():
        frames = [np.asarray(_resize(frame, row)) for frame in _source_frames(row, downloads)]
        delete_tree(downloads)  # also if they turn out to be wrong
        check_fingerprint(frames, row["fingerprint"])
        write_video(path, frames, fps=float(row["fps"]))


def write_camvid_frame(row: Row, folder: Path) -> None:
    """Write whichever of a row's image, its label map and the list of classes is missing."""
    split, name = row["name"].split("/")
    image_path = folder / split / "images" / f"{name}.jpg"
    if not image_path.is_file():
        pixels = read_picture(download_row(row, fetch), name)
        check_fingerprint([pixels], row["fingerprint"])
        encoded = io.BytesIO()
        _resize(pixels, row).save(encoded, "JPEG", quality=JPEG_QUALITY)
        write_file(image_path, encoded.getvalue())

    labels_path = folder / split / "labels" / f"{name}.png"
    if not labels_path.is_file():
        labels = read_picture(download_row(row | {"path": row["labels"]}, fetch), "its label map")[..., 0]
        if labels.max() >= len(CAMVID_CLASSES):
            raise ValueError(f"its label map has the value {labels.max()}, expected less than {len(CAMVID_CLASSES)}")
        labels_path.parent.mkdir(exist_ok=True)
        save_picture(_resize(labels, row, Image.Resampling.NEAREST), labels_path)

    classes_path = folder / "classes.txt"
    if not classes_path.is_file():
        write_file(classes_path, "".join(f"{each}\n" for each in CAMVID_CLASSES).encode())


def _source_frames(row: Row, downloads: Path) -> Iterator[np.ndarray]:
    """Yield the frames (H, W, 3) uint8 of a row, from a folder of images or from a slice of a video."""
    is_folder = row["path"].endswith("/")
    for name in row["frames"].split() if is_folder else [""]:
        source = row["path"] + name
        file = downloads / (hashlib.sha256(source.encode()).hexdigest()[:32] + Path(source).suffix)
        if not file.is_file():
            get = partial(fetch, timeout=DOWNLOAD_TIMEOUT, accept=("image/", "video/"))
            write_file(file, download_row(row | {"path": source}, get))
        try:
            yield from [read_picture(file.read_bytes(), name)] if is_folder else _read_slice(file, row["frames"])
        except ValueError, VideoError:
            file.unlink()  # so that the next call downloads it again
            raise


def _read_slice(file: Path, frames: str) -> Iterator[np.ndarray]:
    numbers = range(*map(int, frames.split(":")))
    with open_video(file) as video:
        if numbers[-1] >= len(video):
            raise ValueError(f"its source has {len(video)} frames, expected more than {numbers[-1]}")
        for number in numbers:
            yield video.get_frames([number])[0]


def _resize(pixels: np.ndarray, row: Row, resample: Image.Resampling = Image.Resampling.LANCZOS) -> Image.Image:
    return Image.fromarray(pixels).resize((int(row["width"]), int(row["height"])), resample)
