"""Videos with labelled frames, as the archives of DAVIS, VIP, JHMDB, SegTrack v2 and FBMS-59 unpack."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub.media.files import refuse_irregular
from midway_hub.media.finding import files_in, folders, read_lines
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.segmentation.datasets import read_image, read_label_map, read_mask
from midway_hub.training.data.sources.videos import hash_files

DAVIS_VIDEOS = {"2016": {"val": 20, "train": 30}, "2017": {"val": 30, "train": 60}}
VIP_CLASSES = (
    *("background", "hat", "hair", "sun-glasses", "upper-clothes", "dress", "coat", "socks", "pants", "gloves"),
    *("scarf", "skirt", "torso-skin", "face", "right-arm", "left-arm", "right-leg", "left-leg", "right-shoe"),
    "left-shoe",
)
VIP_VIDEOS = 50
JHMDB_VIDEOS = 268
JHMDB_JOINTS = 15
STV2_VIDEOS = 14
FBMS_VIDEOS = 30
PICTURES = (".jpg", ".jpeg", ".png", ".bmp")
MASKS = (".ppm", ".pgm", ".png")
"""Kinds of FBMS-59's label files, the first that there is of a frame: its grey ones lose objects that colours show."""


@dataclass(frozen=True)
class LabelledSequence:
    """A video with label files for some of its frames, from 0."""

    name: str
    frames: tuple[Path, ...]
    labels: Mapping[int, Path]  # by the number of the frame; or one file for all frames under 0
    binary: bool = False  # whether the label files are masks of one object, white on black

    def __len__(self) -> int:
        return len(self.frames)

    @property
    def numbers(self) -> list[int]:
        return sorted(self.labels)

    def frame(self, number: int) -> np.ndarray:
        """Read a frame, (H, W, 3) uint8 RGB."""
        return read_image(self.frames[number])

    def label_map(self, number: int) -> np.ndarray:
        """Read the labels (H, W) uint8 of a frame: 0 is the background, 255 unknown.

        Raises:
            SampleError: The file is missing or broken, or does not hold exact 8-bit labels.
        """
        return (read_mask if self.binary else read_label_map)(self.labels[number])

    def mask(self, number: int) -> np.ndarray:
        """Read the labels of a frame with all objects as one: 1, 0, and 255 where that does not count."""
        labels = self.label_map(number)
        return np.where(labels == 255, 255, labels > 0).astype(np.uint8)


@dataclass(frozen=True)
class SequenceSet:
    """A dataset of labelled videos; see `Dataset`."""

    name: str  # such as `davis2017/val`
    task: str  # what is measured: `davis`, `vip`, `jhmdb` or `motion`
    sequences: tuple[LabelledSequence, ...]
    expected: int  # videos of the dataset as it is published
    wanted: tuple[str, ...] = ()  # files and folders that should be there and are not, found while listing

    def __len__(self) -> int:
        return len(self.sequences)

    def __getitem__(self, index: int) -> LabelledSequence:
        return self.sequences[index]

    def missing(self) -> list[str]:
        """Return what should be there and is not, without opening any file."""
        lost = [str(path) for item in self.sequences for path in item.labels.values() if not path.is_file()]
        return [*self.wanted, *lost]

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the data: name, number of videos, a hash of the list of files."""
        files = [(item.name, path) for item in self.sequences for path in (*item.frames, *item.labels.values())]
        hashed = hash_files((f"{name}/{path.name}", str(path)) for name, path in files)
        masks = {"masks": "binary"} if any(item.binary for item in self.sequences) else {}
        return {"name": self.name, "sequences": len(self), "files": hashed, **masks}


# -- labels that are followed ------------------------------------------------------------------------------------------


def davis_sequences(root: Path, *, split: str = "val", binary: bool = False) -> SequenceSet:
    """DAVIS-2017: JPEGImages/480p/SEQUENCE/00000.jpg, Annotations/480p/SEQUENCE/00000.png, ImageSets/2017/val.txt.

    With `binary`, masks are of one object, white on black, and the videos are DAVIS-2016's where its list is there:
    ImageSets/2016/val.txt or ImageSets/480p/val.txt.
    """
    lists = [root / "ImageSets" / folder / f"{split}.txt" for folder in ("2016", "480p", "2017")]
    listing = next((file for file in lists[:2] if binary and file.is_file()), lists[2])
    year = "2017" if listing == lists[2] else "2016"
    # A line is the name of a video, or, in DAVIS-2016, /JPEGImages/480p/SEQUENCE/00000.jpg and its mask
    lines = [line.split()[0].split("/") for line in read_names(listing)]
    names = dict.fromkeys(parts[-2] if len(parts) > 1 else parts[0] for parts in lines)
    videos = [(name, root / "JPEGImages/480p" / name, root / "Annotations/480p" / name) for name in names]
    expected = DAVIS_VIDEOS[year].get(split, len(names))
    return _with_masks("davis", f"davis{year}/{split}", videos, expected, every=True, binary=binary)


def vip_sequences(root: Path) -> SequenceSet:
    """VIP: Images/VIDEO/*.jpg, Annotations/Category_ids/VIDEO/*.png, lists/val_videos.txt, in VIP_Fine or in `root`."""
    root = root / "VIP_Fine" if (root / "VIP_Fine").is_dir() else root
    names = read_names(root / "lists/val_videos.txt")
    videos = [(name, root / "Images" / name, root / "Annotations/Category_ids" / name) for name in names]
    return _with_masks("vip", "vip/val", videos, VIP_VIDEOS, every=False)


def jhmdb_sequences(root: Path) -> SequenceSet:
    """JHMDB: Rename_Images/ACTION/VIDEO/00001.png, joint_positions/ACTION/VIDEO/joint_positions.mat.

    The test videos of split 1 are those with a 2 in splits/ACTION_test_split1.txt; without that folder, all videos.
    """
    frames, joints, splits = (root / name for name in ("Rename_Images", "joint_positions", "splits"))
    if not frames.is_dir():
        raise FileNotFoundError(f"folder {frames} not found; --root must be the JHMDB folder")
    if splits.is_dir():
        names = [name for file in files_in(splits, (".txt",)) for name in _test_videos(file)]
    else:
        names = sorted(f"{action}/{name}" for action in folders(frames) for name in folders(frames / action))
    sequences = [
        LabelledSequence(name, files_in(frames / name), {0: joints / name / "joint_positions.mat"}) for name in names
    ]
    wanted = tuple(f"{frames / item.name}/00001.png" for item in sequences if not item.frames)
    return SequenceSet("jhmdb/split1", "jhmdb", tuple(sequences), JHMDB_VIDEOS, wanted)


def _test_videos(file: Path) -> list[str]:
    """Return `action/video` for the lines `video.avi 2` of a list such as `brush_hair_test_split1.txt`."""
    action = file.name.removesuffix("_test_split1.txt")
    rows = [line.rsplit(maxsplit=1) for line in read_names(file)]
    return [f"{action}/{row[0].removesuffix('.avi')}" for row in rows if len(row) == 2 and row[1] == "2"]


def _with_masks(
    task: str, name: str, videos: list[tuple[str, Path, Path]], expected: int, *, every: bool, binary: bool = False
) -> SequenceSet:
    """List videos whose label files are called as the frames; the first frame, or every one, must have one."""
    sequences, wanted = [], []
    for title, pictures, masks in videos:
        frames = files_in(pictures)
        if not frames:
            wanted.append(f"{pictures}/*.jpg")
        files = [masks / f"{frame.stem}.png" for frame in frames]
        needed = {number: file for number, file in enumerate(files) if every or number == 0 or file.is_file()}
        sequences.append(LabelledSequence(title, frames, needed, binary))
    return SequenceSet(name, task, tuple(sequences), expected, tuple(wanted))


def read_names(file: Path) -> list[str]:
    """Return the lines of a list, empty ones left out; where there is none, a FileNotFoundError says what is wanted."""
    if not file.is_file():
        raise FileNotFoundError(f"video list {file} not found; --root must be the folder of the unpacked dataset")
    return [line.strip() for line in read_lines(file) if line.strip()]


# -- joints ------------------------------------------------------------------------------------------------------------


def joint_positions(file: Path) -> np.ndarray:
    """Return the joints (T, 15, 2) of a video of JHMDB, x and y in pixels from 0."""
    stored = read_mat_array(file, "pos_img")
    if stored.ndim == 2:  # MATLAB drops the last axis of a video of one frame
        stored = stored[..., None]
    if stored.ndim != 3 or stored.shape[:2] != (2, JHMDB_JOINTS):
        raise SampleError(str(file), f"pos_img must have shape (2, {JHMDB_JOINTS}, T), got {stored.shape}", always=True)
    return stored.transpose(2, 1, 0) - 1


def read_mat_array(path: str | Path, name: str) -> np.ndarray:
    """Return the array called `name` of a MATLAB file of version 5.

    Raises:
        SampleError: The file is missing, broken or of another version, or holds no such array of real numbers.
    """
    from scipy.io import loadmat, matlab, whosmat

    refuse_irregular(path)
    if not Path(path).exists():
        raise SampleError(str(path), "file not found", always=True)
    with Path(path).open("rb") as file:
        if not file.read(128).startswith(b"MATLAB 5.0"):
            reason = "is not a version 5 MATLAB file; save it again in MATLAB with save(..., '-v7')"
            raise SampleError(str(path), reason, always=True)
    try:
        found = loadmat(path, variable_names=[name]).get(name)
        others = [] if _is_numbers(found) else [title for title, _, _ in whosmat(path)]
    except (matlab.MatReadError, ValueError, TypeError, KeyError, OSError) as error:
        raise SampleError(str(path), f"is damaged ({error})", always=True) from error
    if not _is_numbers(found):
        there = ", ".join(others) or "nothing"
        raise SampleError(str(path), f"contains no numeric array {name!r}, only {there}", always=True)
    return found


def _is_numbers(found: object) -> bool:
    return isinstance(found, np.ndarray) and found.dtype.kind in "iuf"


# -- things that move --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ObjectFolders(LabelledSequence):
    """A video of SegTrack v2 with several objects: GroundTruth/VIDEO/1/, /2/, ..., a mask of each."""

    def label_map(self, number: int) -> np.ndarray:
        first = self.labels[number]
        objects = first.parent.parent
        return np.maximum.reduce([read_mask(objects / name / first.name) for name in folders(objects)])


@dataclass(frozen=True)
class ColouredObjects(LabelledSequence):
    """A video of FBMS-59, whose objects have a colour or grey each; the background's is that of most of the border."""

    def label_map(self, number: int) -> np.ndarray:
        path = self.labels[number]
        found = read_label_map(path, coloured=path.suffix.lower() == ".ppm")
        channels = found.reshape(*found.shape[:2], -1).astype(np.int64)
        colours = (channels * (1, 256, 65536)[: channels.shape[-1]]).sum(axis=-1)
        border = np.concatenate([colours[0], colours[-1], colours[:, 0], colours[:, -1]])
        values, counts = np.unique(border, return_counts=True)
        return (colours != values[counts.argmax()]).astype(np.uint8)


def stv2_sequences(root: Path) -> SequenceSet:
    """SegTrack v2: JPEGImages/VIDEO/*.png and GroundTruth/VIDEO/*.png, or GroundTruth/VIDEO/OBJECT/*.png."""
    sequences = []
    for folder in _folders(root / "JPEGImages", "SegTrack v2"):
        frames, truth = files_in(folder, PICTURES), root / "GroundTruth" / folder.name
        objects = folders(truth)
        files = {path.stem: path for path in files_in(truth / objects[0] if objects else truth, PICTURES)}
        labels = {number: files.get(f.stem, truth / f"{f.stem}.png") for number, f in enumerate(frames)}
        sequences.append((ObjectFolders if objects else LabelledSequence)(folder.name, frames, labels, True))
    return SequenceSet("stv2", "motion", tuple(sequences), STV2_VIDEOS)


def fbms_sequences(root: Path) -> SequenceSet:
    """FBMS-59's test set: Testset/VIDEO/*.jpg, and for some frames Testset/VIDEO/GroundTruth/*.ppm or *.pgm."""
    sequences, wanted = [], []
    for folder in _folders(root / "Testset" if (root / "Testset").is_dir() else root, "FBMS-59"):
        frames = files_in(folder, PICTURES)
        files: dict[str, Path] = {}
        for suffix in reversed(MASKS):
            found = [path for path in files_in(folder / "GroundTruth", (suffix,)) if "PROB" not in path.name]
            files |= {path.stem.removesuffix("_gt"): path for path in found}
        labels = {number: files[frame.stem] for number, frame in enumerate(frames) if frame.stem in files}
        if not labels:
            wanted.append(f"{folder}/GroundTruth/*.ppm, named as the frames")
        sequences.append(ColouredObjects(folder.name, frames, labels))
    return SequenceSet("fbms", "motion", tuple(sequences), FBMS_VIDEOS, tuple(wanted))


def _folders(root: Path, name: str) -> list[Path]:
    found = [root / name for name in folders(root)]
    if not found:
        raise FileNotFoundError(f"no folders of frames in {root}; --root must be the {name} folder")
    return found


PROPAGATED: dict[str, Callable[[Path], SequenceSet]] = {
    "davis": davis_sequences,
    "vip": vip_sequences,
    "jhmdb": jhmdb_sequences,
}
"""Datasets whose labels are followed, by name."""
MOVING: dict[str, Callable[[Path], SequenceSet]] = {
    "davis2016/val": lambda root: davis_sequences(root, binary=True),
    "davis2016/train": lambda root: davis_sequences(root, split="train", binary=True),
    "stv2": stv2_sequences,
    "fbms": fbms_sequences,
}
"""Datasets of which it is known what moves, by name."""
