"""Video datasets with labelled frames, in their published layouts: DAVIS, VIP, JHMDB, SegTrack v2 and FBMS-59."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.listing import folders
from midway_hub._utils.messages import some_of
from midway_hub.media.finding import files_in
from midway_hub.media.labels import mask_values
from midway_hub.media.picture_files import opened_picture
from midway_hub.media.text import read_lines
from midway_hub.segmentation.labels.mask_files import MIN_PIXELS, WHITE, Histogram, Mask, histogram_of
from midway_hub.segmentation.labels.prompts import MAX_SMALL_ID, MIN_VISIBLE_GREY
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.segmentation.datasets import read_image, read_label_map, read_mask
from midway_hub.training.data.sources.videos import hash_files

# Number of videos in the published datasets
DAVIS_VIDEOS = {"2016": {"val": 20, "train": 30}, "2017": {"val": 30, "train": 60}}
VIP_VIDEOS = 50
JHMDB_VIDEOS = 268
STV2_VIDEOS = 14
FBMS_VIDEOS = 30

VIP_CLASSES = (
    "background",
    "hat",
    "hair",
    "sun-glasses",
    "upper-clothes",
    "dress",
    "coat",
    "socks",
    "pants",
    "gloves",
    "scarf",
    "skirt",
    "torso-skin",
    "face",
    "right-arm",
    "left-arm",
    "right-leg",
    "left-leg",
    "right-shoe",
    "left-shoe",
)
JHMDB_JOINTS = 15
MIN_LIGHT_GREY = 128  # from which a mask of one object counts a pixel as the object's
IMAGE_EXTENSIONS = (".jpg", ".jpeg", ".png", ".bmp")
FBMS_LABEL_EXTENSIONS = (".ppm", ".pgm", ".png")
"""In order of preference: the greyscale label files of FBMS-59 lose objects that the colour files show."""


@dataclass(frozen=True)
class LabelledSequence:
    """A video with label files for some of its frames. Frames are numbered from 0."""

    name: str
    frames: tuple[Path, ...]
    labels: Mapping[int, Path]  # by frame number; a single file that covers all frames has the key 0
    binary: bool = False  # whether the label files are masks of one object, white on black

    def __len__(self) -> int:
        return len(self.frames)

    @property
    def numbers(self) -> list[int]:
        """The numbers of the labelled frames, ascending."""
        return sorted(self.labels)

    def frame(self, number: int) -> np.ndarray:
        """Read a frame, (H, W, 3) uint8 RGB."""
        return read_image(self.frames[number])

    def label_map(self, number: int) -> np.ndarray:
        """Read the labels (H, W) uint8 of a frame: 0 is the background, 255 is unlabelled.

        Raises:
            SampleError: The file is missing or corrupt, or does not contain exact 8-bit labels.
        """
        read = read_mask if self.binary else read_label_map
        return read(self.labels[number])

    def mask(self, number: int) -> np.ndarray:
        """Read the foreground mask (H, W) uint8 of a frame: 1 for any object, 0 for the background, 255 to ignore."""
        labels = self.label_map(number)
        return np.where(labels == 255, 255, labels > 0).astype(np.uint8)


@dataclass(frozen=True)
class SequenceSet:
    """A `Dataset` of labelled videos."""

    name: str  # such as `davis2017/val`
    task: str  # selects the metrics: `davis`, `vip`, `jhmdb` or `motion`
    sequences: tuple[LabelledSequence, ...]
    expected: int  # number of videos in the published dataset
    wanted: tuple[str, ...] = ()  # files and folders that were found to be missing while the videos were listed

    def __len__(self) -> int:
        return len(self.sequences)

    def __getitem__(self, index: int) -> LabelledSequence:
        return self.sequences[index]

    def item_files(self, index: int) -> list[Path]:
        """Return the files that an item is read from."""
        video = self.sequences[index]
        return [*video.frames, *video.labels.values()]

    def missing(self) -> list[str]:
        """List the missing files and folders, without opening any file."""
        missing_labels = [str(path) for video in self.sequences for path in video.labels.values() if not path.is_file()]
        return [*self.wanted, *missing_labels]

    def fingerprint(self) -> dict[str, Any]:
        """Identify the data by its name, the number of videos and a hash of the file list."""
        files = [(video.name, path) for video in self.sequences for path in (*video.frames, *video.labels.values())]
        digest = hash_files((f"{name}/{path.name}", str(path)) for name, path in files)
        masks = {"masks": "binary"} if any(video.binary for video in self.sequences) else {}
        return {"name": self.name, "sequences": len(self), "files": digest, **masks}


# -- label propagation datasets ----------------------------------------------------------------------------------------


def davis_sequences(root: Path, *, split: str = "val", binary: bool = False) -> SequenceSet:
    """List the videos of DAVIS-2017 or DAVIS-2016.

    Args:
        root: Contains JPEGImages/480p/SEQUENCE/00000.jpg, Annotations/480p/SEQUENCE/00000.png and
            ImageSets/2017/SPLIT.txt.
        binary: Read the labels as masks of one object, white on black. The videos are then those of DAVIS-2016 if its
            list exists: ImageSets/2016/SPLIT.txt or ImageSets/480p/SPLIT.txt.

    Raises:
        FileNotFoundError: The list of videos is missing.
    """
    lists_2016 = [root / "ImageSets" / folder / f"{split}.txt" for folder in ("2016", "480p")]
    list_2017 = root / "ImageSets" / "2017" / f"{split}.txt"
    video_list = next((file for file in lists_2016 if binary and file.is_file()), list_2017)
    year = "2017" if video_list == list_2017 else "2016"

    # A line is the name of a video, or, in DAVIS-2016, /JPEGImages/480p/SEQUENCE/00000.jpg and its mask
    entries = [line.split()[0].split("/") for line in read_names(video_list)]
    names = dict.fromkeys(parts[-2] if len(parts) > 1 else parts[0] for parts in entries)

    videos = [(name, root / "JPEGImages/480p" / name, root / "Annotations/480p" / name) for name in names]
    expected = DAVIS_VIDEOS[year].get(split, len(names))
    return _make_mask_dataset("davis", f"davis{year}/{split}", videos, expected, all_labelled=True, binary=binary)


def folder_sequences(root: Path, *, binary_only: bool = False) -> SequenceSet:
    """List all videos in the layout of DAVIS. A mask contains object ids, or one white object on black.

    Args:
        root: Contains JPEGImages/480p/SEQUENCE/00000.jpg and Annotations/480p/SEQUENCE/00000.png.
        binary_only: Leave out the videos with object ids. In DAVIS, their objects need not move.

    Raises:
        FileNotFoundError: There are no such videos.
        ValueError: A video's greyscale masks could be of either kind.
    """
    frame_dirs = _list_video_folders(root / "JPEGImages/480p", "DAVIS")
    videos = [(folder.name, folder, root / "Annotations/480p" / folder.name) for folder in frame_dirs]
    dataset = _make_mask_dataset("davis", "folder", videos, len(videos), all_labelled=True)
    sequences = [replace(video, binary=not _has_object_ids(video.labels.values())) for video in dataset.sequences]
    sequences = [video for video in sequences if video.binary or not binary_only]
    if not sequences:
        raise FileNotFoundError(f"no video in {root} has black-and-white masks; save them as 0 and 255")
    return replace(dataset, sequences=tuple(sequences), expected=len(sequences))


def _has_object_ids(masks: Iterable[Path]) -> bool:
    """Return whether the masks of a video contain object ids, and not one object on black.

    Indexed masks do. Other masks do if they have an id above 1, more pixels with ids than with 255 (unlabelled), and
    none of the light greys of a soft edge.

    Raises:
        ValueError: The masks have regions that may be objects, and that this reading would lose or merge.
    """
    counts = np.zeros(WHITE + 1, dtype=np.int64)  # of the pixels with each value
    largest = Histogram(pixels=Counter(), interior=Counter(), transitions=Counter())  # the counts of any one mask
    for path in filter(Path.is_file, masks):  # `SequenceSet.missing` reports the others
        with opened_picture(path, "mask") as (image, name):
            if image.mode == "P":
                return True
            histogram = histogram_of(Mask(mask_values(image, name).clip(0, WHITE)))
        counts[[*histogram.pixels]] += [*histogram.pixels.values()]
        largest = replace(
            largest, pixels=largest.pixels | histogram.pixels, interior=largest.interior | histogram.interior
        )

    ids, light_greys = counts[1:MIN_LIGHT_GREY], counts[MIN_LIGHT_GREY:WHITE]
    are_ids = bool(ids[1:].any() and ids.sum() > counts[WHITE] and not light_greys.any())
    if regions := _ambiguous_regions(largest, are_ids=are_ids):
        raise ValueError(
            f"cannot tell the objects in the masks of {path.parent}: they have regions with the values "
            f"{some_of([*map(str, regions)])}. Save them as indexed PNGs of object ids, in which {WHITE} is "
            f"unlabelled, or as one object with only the values 0 and {WHITE}"
        )
    return are_ids


def _ambiguous_regions(histogram: Histogram, *, are_ids: bool) -> list[int]:
    """Return the values of the regions in greyscale masks, if the chosen reading may lose or merge an object."""
    brightest_grey = max(histogram.pixels.keys() - {WHITE}, default=0)
    if brightest_grey < MIN_VISIBLE_GREY:  # too dark for soft edges, so thin regions count too
        regions = sorted(value for value, count in histogram.pixels.items() if value and count >= MIN_PIXELS)
    else:
        regions = [value for value in histogram.painted(coloured=False) if value]
        if histogram.is_soft():  # a wide blur has flat bands
            regions = [value for value in regions if not histogram.is_narrow(value)]

    if are_ids:  # beside large values, white may be an object too
        is_ambiguous = brightest_grey > MAX_SMALL_ID and histogram.is_solid(WHITE)
    else:  # the threshold merges all light regions, and drops the dark ones unless the masks have only 0 and 1
        drops_dark = max(histogram.pixels, default=0) > 1
        is_ambiguous = len(regions) > 1 or (drops_dark and any(value < MIN_LIGHT_GREY for value in regions))
    return regions if is_ambiguous else []


def vip_sequences(root: Path) -> SequenceSet:
    """List the validation videos of VIP.

    Args:
        root: Contains Images/VIDEO/*.jpg, Annotations/Category_ids/VIDEO/*.png and lists/val_videos.txt, directly or in
            a folder VIP_Fine.

    Raises:
        FileNotFoundError: The list of videos is missing.
    """
    root = root / "VIP_Fine" if (root / "VIP_Fine").is_dir() else root
    names = read_names(root / "lists/val_videos.txt")
    videos = [(name, root / "Images" / name, root / "Annotations/Category_ids" / name) for name in names]
    return _make_mask_dataset("vip", "vip/val", videos, VIP_VIDEOS, all_labelled=False)


def jhmdb_sequences(root: Path) -> SequenceSet:
    """List the test videos of split 1 of JHMDB.

    They are marked with a 2 in splits/ACTION_test_split1.txt. Without the folder `splits`, all videos are listed.

    Args:
        root: Contains Rename_Images/ACTION/VIDEO/00001.png and joint_positions/ACTION/VIDEO/joint_positions.mat.

    Raises:
        FileNotFoundError: The folder of frames is missing.
    """
    frame_dir = root / "Rename_Images"
    joint_dir = root / "joint_positions"
    split_dir = root / "splits"
    if not frame_dir.is_dir():
        raise FileNotFoundError(f"folder {frame_dir} not found; --root must be the JHMDB folder")

    if split_dir.is_dir():
        lists = [file for file in files_in(split_dir, (".txt",)) if file.name.endswith("_test_split1.txt")]
        names = [name for file in lists for name in _read_test_videos(file)]
    else:
        names = sorted(f"{action}/{name}" for action in folders(frame_dir) for name in folders(frame_dir / action))

    sequences = [
        LabelledSequence(name, files_in(frame_dir / name), labels={0: joint_dir / name / "joint_positions.mat"})
        for name in names
    ]
    missing = tuple(f"{frame_dir / video.name}/00001.png" for video in sequences if not video.frames)
    return SequenceSet(
        name="jhmdb/split1", task="jhmdb", sequences=tuple(sequences), expected=JHMDB_VIDEOS, wanted=missing
    )


def _read_test_videos(file: Path) -> list[str]:
    """Return `action/video` for the lines `video.avi 2` of a list such as `brush_hair_test_split1.txt`."""
    action = file.name.removesuffix("_test_split1.txt")
    rows = [line.rsplit(maxsplit=1) for line in read_names(file)]
    return [f"{action}/{row[0].removesuffix('.avi')}" for row in rows if len(row) == 2 and row[1] == "2"]


def _make_mask_dataset(
    task: str,
    name: str,
    videos: list[tuple[str, Path, Path]],
    expected: int,
    *,
    all_labelled: bool,
    binary: bool = False,
) -> SequenceSet:
    """Build a dataset whose label files are PNGs with the same names as the frames.

    Args:
        videos: Name, folder of frames and folder of label files of each video.
        all_labelled: Whether every frame must have a label file, or only the first.
    """
    sequences = []
    missing = []
    for video_name, frame_dir, label_dir in videos:
        frames = files_in(frame_dir)
        if not frames:
            missing.append(f"{frame_dir}/*.jpg")

        # Required label files are listed even if they do not exist, so that `SequenceSet.missing` reports them
        files = [label_dir / f"{frame.stem}.png" for frame in frames]
        labels = {number: file for number, file in enumerate(files) if all_labelled or number == 0 or file.is_file()}
        sequences.append(LabelledSequence(video_name, frames, labels, binary))
    return SequenceSet(name=name, task=task, sequences=tuple(sequences), expected=expected, wanted=tuple(missing))


def read_names(file: Path) -> list[str]:
    """Read the non-empty lines of a list of videos.

    Raises:
        FileNotFoundError: The file does not exist.
    """
    if not file.is_file():
        raise FileNotFoundError(f"video list {file} not found; --root must be the folder of the unpacked dataset")
    return [line.strip() for line in read_lines(file) if line.strip()]


# -- JHMDB joints ------------------------------------------------------------------------------------------------------


def joint_positions(file: Path) -> np.ndarray:
    """Read the joints (T, 15, 2) of a JHMDB video, as zero-based x and y in pixels.

    Raises:
        SampleError: The file cannot be read, or its array `pos_img` has the wrong shape.
    """
    joints = read_mat_array(file, "pos_img")
    if joints.ndim == 2:  # MATLAB drops the last axis if the video has one frame
        joints = joints[..., None]
    if joints.ndim != 3 or joints.shape[:2] != (2, JHMDB_JOINTS):
        raise SampleError(str(file), f"pos_img must have shape (2, {JHMDB_JOINTS}, T), got {joints.shape}", always=True)
    return joints.transpose(2, 1, 0) - 1  # MATLAB counts from 1


def read_mat_array(path: str | Path, name: str) -> np.ndarray:
    """Read the array called `name` from a version 5 MATLAB file.

    Raises:
        SampleError: The file is missing, corrupt or of another version, or contains no such array of real numbers.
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
        array = loadmat(path, variable_names=[name]).get(name)
        variables = [] if _is_real_array(array) else [variable for variable, _, _ in whosmat(path)]
    except (matlab.MatReadError, ValueError, TypeError, KeyError, OSError) as error:
        raise SampleError(str(path), f"is damaged ({error})", always=True) from error
    if not _is_real_array(array):
        available = ", ".join(variables) or "nothing"
        raise SampleError(str(path), f"contains no numeric array {name!r}, only {available}", always=True)
    return array


def _is_real_array(value: object) -> bool:
    return isinstance(value, np.ndarray) and value.dtype.kind in "iuf"


# -- motion segmentation datasets --------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MultiObjectSequence(LabelledSequence):
    """A SegTrack v2 video with one folder of masks per object: GroundTruth/VIDEO/1/, GroundTruth/VIDEO/2/, ..."""

    def label_map(self, number: int) -> np.ndarray:
        """Read the union (H, W) uint8 of all objects' masks in a frame."""
        first_mask = self.labels[number]
        video_dir = first_mask.parent.parent
        return np.maximum.reduce([read_mask(video_dir / name / first_mask.name) for name in folders(video_dir)])


@dataclass(frozen=True)
class ColourCodedSequence(LabelledSequence):
    """An FBMS-59 video, whose label files give each object its own colour or grey level."""

    def label_map(self, number: int) -> np.ndarray:
        """Read the foreground mask (H, W) uint8 of a frame."""
        path = self.labels[number]
        pixels = read_label_map(path, coloured=path.suffix.lower() == ".ppm")

        # Pack the channels of each pixel into one integer
        channels = pixels.reshape(*pixels.shape[:2], -1).astype(np.int64)
        colours = (channels * (1, 256, 65536)[: channels.shape[-1]]).sum(axis=-1)

        # The background is the most frequent colour on the image border
        border = np.concatenate([colours[0], colours[-1], colours[:, 0], colours[:, -1]])
        values, counts = np.unique(border, return_counts=True)
        return (colours != values[counts.argmax()]).astype(np.uint8)


def stv2_sequences(root: Path) -> SequenceSet:
    """List the videos of SegTrack v2.

    Args:
        root: Contains JPEGImages/VIDEO/*.png, and GroundTruth/VIDEO/*.png or GroundTruth/VIDEO/OBJECT/*.png.

    Raises:
        FileNotFoundError: There are no folders of frames.
    """
    sequences = []
    for folder in _list_video_folders(root / "JPEGImages", "SegTrack v2"):
        frames = files_in(folder, IMAGE_EXTENSIONS)
        label_dir = root / "GroundTruth" / folder.name

        # If there are several objects, the masks of the first one are listed
        objects = folders(label_dir)
        mask_dir = label_dir / objects[0] if objects else label_dir
        masks = {path.stem: path for path in files_in(mask_dir, IMAGE_EXTENSIONS)}
        labels = {number: masks.get(frame.stem, label_dir / f"{frame.stem}.png") for number, frame in enumerate(frames)}

        sequence_class = MultiObjectSequence if objects else LabelledSequence
        sequences.append(sequence_class(folder.name, frames, labels, binary=True))
    return SequenceSet(name="stv2", task="motion", sequences=tuple(sequences), expected=STV2_VIDEOS)


def fbms_sequences(root: Path) -> SequenceSet:
    """List the test videos of FBMS-59.

    Args:
        root: The folder Testset or its parent. Testset contains VIDEO/*.jpg and, for some frames,
            VIDEO/GroundTruth/*.ppm or *.pgm.

    Raises:
        FileNotFoundError: There are no folders of frames.
    """
    test_dir = root / "Testset" if (root / "Testset").is_dir() else root
    sequences = []
    missing = []
    for folder in _list_video_folders(test_dir, "FBMS-59"):
        frames = files_in(folder, IMAGE_EXTENSIONS)

        # The preferred format comes last, so that it replaces the others
        label_files: dict[str, Path] = {}
        for extension in reversed(FBMS_LABEL_EXTENSIONS):
            paths = [path for path in files_in(folder / "GroundTruth", (extension,)) if "PROB" not in path.name]
            label_files |= {path.stem.removesuffix("_gt"): path for path in paths}

        labels = {number: label_files[frame.stem] for number, frame in enumerate(frames) if frame.stem in label_files}
        if not labels:
            missing.append(f"{folder}/GroundTruth/*.ppm, named as the frames")
        sequences.append(ColourCodedSequence(folder.name, frames, labels))
    return SequenceSet(
        name="fbms", task="motion", sequences=tuple(sequences), expected=FBMS_VIDEOS, wanted=tuple(missing)
    )


def _list_video_folders(root: Path, dataset_name: str) -> list[Path]:
    video_dirs = [root / name for name in folders(root)]
    if not video_dirs:
        raise FileNotFoundError(f"no folders of frames in {root}; --root must be the {dataset_name} folder")
    return video_dirs


PROPAGATED: dict[str, Callable[[Path], SequenceSet]] = {
    "davis": davis_sequences,
    "vip": vip_sequences,
    "jhmdb": jhmdb_sequences,
    "folder": folder_sequences,
}
"""Loaders of the label propagation datasets, by name."""

MOVING: dict[str, Callable[[Path], SequenceSet]] = {
    "davis2016/val": lambda root: davis_sequences(root, binary=True),
    "davis2016/train": lambda root: davis_sequences(root, split="train", binary=True),
    "stv2": stv2_sequences,
    "fbms": fbms_sequences,
    "folder": lambda root: folder_sequences(root, binary_only=True),
}
"""Loaders of the motion segmentation datasets, by name."""
