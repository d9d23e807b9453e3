"""Segmentation datasets: published benchmarks, custom folders, and synthetic scenes."""

import hashlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple, Protocol

import numpy as np
from pydantic import Field, field_validator

from midway_hub._utils.files.listing import entries, files_below, folders
from midway_hub._utils.messages import some_of
from midway_hub.media import labels as label_files
from midway_hub.media.finding import IMAGE_SUFFIXES
from midway_hub.media.labels import IGNORE
from midway_hub.media.picture_files import read_picture
from midway_hub.media.splits import split_folder, splits_of_folders, warn_of_splits, without_held_out
from midway_hub.segmentation.labels import LabelFolder, open_label_folder
from midway_hub.segmentation.labels.class_files import BACKGROUND, VOID_NAMES, is_background
from midway_hub.segmentation.labels.folder import folder_class_file, open_training_folder
from midway_hub.training.configuration.settings import Settings, did_you_mean
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.segmentation.classes import ENCODINGS, ClassList, Encoding, LabelError, class_list
from midway_hub.training.data.sources.videos import hash_files
from midway_hub.training.data.synthetic import CLASSES, PALETTE, render_pairs
from midway_hub.training.data.synthetic.source import SceneSet, facts_of

AUTO = "auto"  # value of `encoding` that detects the label format, as `fit_examples` does

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class LabelledImage:
    """An image with a class label for every pixel."""

    image: np.ndarray  # (H, W, 3) uint8 RGB
    labels: np.ndarray  # (H, W) uint8 class indices from 0; 255 (`midway_hub.media.labels.IGNORE`) is ignored
    name: str  # shown in tables and contact sheets


class SegmentationDataset(Protocol):
    """An indexable collection of labelled images. Each is read on demand, independently of the others."""

    name: str  # such as `bdd100k/val`
    classes: tuple[str, ...]  # class names in label order
    palette: tuple[tuple[int, int, int], ...]  # one RGB colour per class

    def __len__(self) -> int: ...

    def __getitem__(self, index: int) -> LabelledImage:
        """Read an image and its labels.

        Raises:
            SampleError: A file is missing or damaged, or the label file is not a valid label map.
        """
        ...

    def missing(self) -> list[str]:
        """Return the expected files that do not exist, without opening any."""
        ...

    def fingerprint(self) -> Mapping[str, Any]:
        """Return JSON values that identify the data: the name, the number of images, and a hash of the file list."""
        ...


def check_segmentation_dataset(dataset: SegmentationDataset) -> None:
    """Check that a dataset has all its files, and warn if its number of images differs from the published one.

    Raises:
        FileNotFoundError: Images or label maps are missing.
    """
    missing = dataset.missing()
    if missing:
        raise FileNotFoundError(
            f"{dataset.name}: {len(missing)} file{'s' * (len(missing) > 1)} missing for its {len(dataset)} images: "
            f"{some_of(missing)}; complete the dataset, or remove the incomplete samples"
        )

    published = getattr(dataset, "expected", None)
    if published not in (None, len(dataset)):
        mismatch = f"{len(dataset)} images, but the published dataset has {published}"
        logger.warning("%s has %s: results cannot be compared with published ones", dataset.name, mismatch)


# Reading files

# Appended to the message of a LabelMapError, depending on what the file turned out to contain
_ADVICE = {
    "colours": "; set the folder or suffix of the label maps, or use encoding=colours or auto for colour masks",
    "numbers": ": encoding=colours needs an RGB image; try encoding=train_ids",
    "deep": ". Is it an instance or panoptic map? If not, use encoding=auto",
}


def _read(reader: Callable[[str | Path], np.ndarray], path: str | Path) -> np.ndarray:
    """Call `reader` on a file, and convert its errors to a `SampleError`."""
    try:
        return reader(path)
    except FileNotFoundError:
        reason = "file not found"
    except label_files.LabelMapError as error:
        reason = error.reason + _ADVICE.get(error.seen, "")
    except (OSError, ValueError) as error:
        reason = f"cannot be read as an image ({error})"
    raise SampleError(str(path), reason, always=True)


def read_image(path: str | Path) -> np.ndarray:
    """Read an image as (H, W, 3) uint8 RGB, rotated upright and rounded to 8 bits.

    Raises:
        SampleError: The file is missing or damaged.
    """
    return _read(read_picture, path)


def read_label_map(path: str | Path, *, coloured: bool = False) -> np.ndarray:
    """Read the raw values of a label file: (H, W) uint8, or (H, W, 3) uint8 RGB if `coloured`.

    Raises:
        SampleError: The file is missing, is damaged, or is another kind of image.
    """
    return _read(label_files.read_label_colours if coloured else label_files.read_label_map, path)


def read_mask(path: str | Path) -> np.ndarray:
    """Read the mask of one object as (H, W) uint8 with values 0 and 1; see `read_binary_mask`.

    Raises:
        SampleError: The file is missing or damaged.
    """
    return _read(label_files.read_binary_mask, path)


class LabelledFile(NamedTuple):
    """Paths of an image and its label map, either of which may not exist. `name` is the part that they share."""

    name: str
    image: str
    labels: str


class LabelledFolder:
    """A `SegmentationDataset` of image files and label maps.

    Args:
        encoding: Converts the values in the label maps to class indices.
        expected: Number of images in the complete dataset, if known.
    """

    def __init__(
        self,
        name: str,
        files: Sequence[LabelledFile],
        classes: ClassList,
        encoding: Encoding,
        *,
        expected: int | None = None,
    ) -> None:
        self.name = name
        self.files = tuple(files)
        self.encoding = encoding
        self.expected = expected
        self.classes = classes.names
        self.palette = classes.palette

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> LabelledImage:
        item = self.files[index]
        image = read_image(item.image)
        raw = self.raw_labels(index)
        if image.shape[:2] != raw.shape[:2]:
            sizes = " and ".join(f"{array.shape[1]}x{array.shape[0]}" for array in (raw, image))
            reason = (
                f"the label map and its image differ in size: {sizes} ({item.image}); resize the label map to match"
            )
            raise SampleError(item.labels, reason, always=True)

        try:
            return LabelledImage(image, self.encoding(raw), item.name)
        except LabelError as error:
            raise SampleError(item.labels, str(error), always=True) from error

    def raw_labels(self, index: int) -> np.ndarray:
        """Read a label map without converting or validating its values, (H, W) or (H, W, 3) uint8."""
        return read_label_map(self.files[index].labels, coloured=self.encoding.coloured)

    def item_files(self, index: int) -> list[Path]:
        """Return the files that an item is read from."""
        return [Path(self.files[index].image), Path(self.files[index].labels)]

    def missing(self) -> list[str]:
        return [path for item in self.files for path in (item.image, item.labels) if not Path(path).is_file()]

    def fingerprint(self) -> dict[str, Any]:
        files = [(f"{kind}/{item.name}", getattr(item, kind)) for item in self.files for kind in ("image", "labels")]
        meaning = {self.encoding.show(value): label for value, label in sorted(self.encoding.meaning.items())}
        return {
            "name": self.name,
            "pictures": len(self.files),
            "files": hash_files(files),
            "classes": list(self.classes),
            "encoding": self.encoding.name,
            "ignored": [value for value, label in meaning.items() if label >= len(self.classes)],
        }


class ExportedFolder:
    """A `SegmentationDataset` of a folder in any format that `fit_examples` reads.

    The folder's classes are matched to `classes` by name, so folders that number their classes differently can be
    combined. Classes that are not in `classes` are ignored. Two classes name the black and the white of unnamed masks.

    Raises:
        ValueError: None of the folder's classes is in `classes`.
    """

    def __init__(self, name: str, root: Path, folder: LabelFolder, classes: ClassList) -> None:
        self.name = name
        self.root = root
        self.folder = folder
        self.classes = classes.names
        self.palette = classes.palette

        ids = {_class_key(name): label for label, name in enumerate(classes.names)}
        if folder.classes == (BACKGROUND, "object") and len(ids) == 2 and "object" not in ids:
            ids = {BACKGROUND: 0, "object": 1}
        unlisted = [name for name in folder.classes if _class_key(name) not in ids]
        if len(unlisted) == len(folder.classes):
            raise ValueError(
                f"{root} has the classes {some_of(folder.classes)}, and none of {some_of(classes.names)}; name them "
                "in classes.txt, or remove the option classes"
            )
        if unlisted := [name for name in unlisted if name.lower() not in VOID_NAMES]:
            logger.warning("%s: ignoring classes that are not among those to learn: %s", root, some_of(unlisted))

        # Lookup table from the folder's labels to the indices of `classes`
        self._label_table = np.full(IGNORE + 1, IGNORE, dtype=np.uint8)
        self._label_table[: len(folder.classes)] = [ids.get(_class_key(name), IGNORE) for name in folder.classes]

    def __len__(self) -> int:
        return len(self.folder.samples)

    def __getitem__(self, index: int) -> LabelledImage:
        sample = self.folder.samples[index]
        try:
            image, labels = self.folder.read(index)
        except (OSError, ValueError) as error:
            raise SampleError(str(sample.annotation), str(error), always=True) from error
        return LabelledImage(image, self._label_table[labels], self._relative(sample.image.with_suffix("")))

    def item_files(self, index: int) -> list[Path]:
        """Return the files that an item is read from."""
        sample = self.folder.samples[index]
        return [sample.image, sample.annotation]

    def missing(self) -> list[str]:
        return [str(path) for path in self._files() if not path.is_file()]

    def fingerprint(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "pictures": len(self),
            "files": hash_files((self._relative(path), str(path)) for path in self._files()),
            "classes": list(self.classes),
            "encoding": AUTO,
            "folder_classes": list(self.folder.classes),
        }

    def _files(self) -> list[Path]:
        return sorted({path for sample in self.folder.samples for path in (sample.image, sample.annotation)})

    def _relative(self, path: Path) -> str:
        return path.relative_to(self.root).as_posix()


def _class_key(name: str) -> str:
    """Return the name by which a class is matched: all names of the background count as one."""
    return "background" if is_background(name) else name


def _pair_files(images: Path, labels: Path, image_suffixes: Sequence[str], label_suffix: str) -> list[LabelledFile]:
    """Pair images and label maps whose relative paths differ only in their suffixes, sorted by name.

    A file without a partner is paired with the path at which the partner is expected.
    """
    image_paths = _find_by_name(images, image_suffixes)
    label_paths = _find_by_name(labels, [label_suffix])
    return [
        LabelledFile(
            name=name,
            image=image_paths.get(name) or _expected_path(name, images, image_suffixes),
            labels=label_paths.get(name) or _expected_path(name, labels, [label_suffix]),
        )
        for name in sorted({*image_paths, *label_paths})
    ]


def _find_by_name(folder: Path, suffixes: Sequence[str]) -> dict[str, str]:
    """Find the files with these suffixes below a folder, keyed by their relative path without the suffix."""
    paths = {}
    for path in files_below(folder, links_last=True):
        suffix = next((suffix for suffix in suffixes if path.name.lower().endswith(suffix.lower())), None)
        if suffix is not None:
            paths[path.relative_to(folder).as_posix()[: -len(suffix)]] = str(path)
    return paths


def _expected_path(name: str, folder: Path, suffixes: Sequence[str]) -> str:
    """Return the path of a file that the search did not find.

    The file may still exist, because the search visits a folder only once even if two links lead to it.
    """
    candidates = [folder / f"{name}{suffix}" for suffix in suffixes]
    return str(next((path for path in candidates if path.is_symlink() or path.exists()), candidates[0]))


# Datasets by name


class FolderLayout(Settings):
    """Where a dataset's files are below its root, and what their labels mean."""

    description: str = "your own images and label maps"
    """One-line description, for the `datasets` command."""

    images: str = "images"
    """Image folder, relative to the root."""

    labels: str = "labels"
    """Label map folder, relative to the root."""

    image_suffixes: tuple[str, ...] = IMAGE_SUFFIXES
    """Suffixes of the image files; the rest of the path under `images` is the sample's name."""

    label_suffix: str = ".png"
    """Suffix of the label maps, after the sample's name."""

    classes: str | tuple[str, ...] = "cityscapes"
    """Name of a class list (`CLASS_LISTS`), or the class names in label order."""

    palette: tuple[tuple[int, int, int], ...] | None = None
    """Class colours, to override those of the class list."""

    encoding: str = "train_ids"
    """How the values of label maps encode classes (`ENCODINGS`), or `auto` to read them as `fit_examples` does."""

    ignore: tuple[int, ...] = ()
    """Label values to ignore, in addition to those that the encoding ignores."""

    published: int | None = Field(default=None, ge=1)
    """Number of images in the complete dataset."""

    @field_validator("encoding")
    @classmethod
    def _check_encoding(cls, value: str) -> str:
        if value not in (*ENCODINGS, AUTO):
            raise ValueError(f"unknown encoding {value!r}{did_you_mean(value, ENCODINGS)}")
        return value


_PUBLISHED: dict[str, tuple[FolderLayout, dict[str, tuple[str, int]]]] = {
    "ade20k": (
        FolderLayout(
            description="ADE20K's scene parsing benchmark (ADEChallengeData2016), 150 classes",
            images="images/{}",
            labels="annotations/{}",
            image_suffixes=(".jpg",),
            classes="ade20k",
            encoding="zero_is_ignored",
        ),
        {"train": ("training", 20210), "val": ("validation", 2000)},
    ),
    "bdd100k": (
        FolderLayout(
            description="BDD100K's 10K images, 19 classes (downloaded separately from the videos)",
            images="images/10k/{}",
            labels="labels/sem_seg/masks/{}",
            image_suffixes=(".jpg",),
            classes="bdd100k",
        ),
        {"train": ("train", 7000), "val": ("val", 1000)},
    ),
    "cityscapes": (
        FolderLayout(
            description="Cityscapes' fine annotations, 19 classes",
            images="leftImg8bit/{}",
            labels="gtFine/{}",
            image_suffixes=("_leftImg8bit.png",),
            label_suffix="_gtFine_labelIds.png",
            encoding="cityscapes_label_ids",
        ),
        {"train": ("train", 2975), "val": ("val", 500)},
    ),
    "coco_stuff": (
        FolderLayout(
            description="COCO 2017 with COCO-Stuff's label maps (stuffthingmaps), in 27 groups",
            images="images/{}",
            labels="annotations/{}",
            image_suffixes=(".jpg",),
            classes="coco_stuff",
            encoding="coco_stuff",
        ),
        {"train": ("train2017", 118287), "val": ("val2017", 5000)},
    ),
    "wt_sem": (  # a guess: its files are not documented
        FolderLayout(
            description="WT-Sem, Walking Tours labelled by OpenSeeD, 150 classes (layout and encoding to be checked)",
            images="images/{}",
            labels="annotations/{}",
            classes="ade20k",
            encoding="zero_is_ignored",
        ),
        {"train": ("train", 25910), "val": ("val", 6170)},
    ),
}
"""Published datasets (paper App. B.4): the layout, and for each split its folder, which replaces `{}`, and size."""


SEGMENTATION_DATASETS: dict[str, FolderLayout] = {
    "folder": FolderLayout(),
    **{
        f"{name}/{split}": layout.model_copy(
            update={
                "images": layout.images.format(folder),
                "labels": layout.labels.format(folder),
                "published": published,
            }
        )
        for name, (layout, splits) in _PUBLISHED.items()
        for split, (folder, published) in splits.items()
    },
}


def build_segmentation_dataset(
    name: str, root: str | Path, *, classes_from: Path | None = None, for_training: bool = False, **options: Any
) -> LabelledFolder | ExportedFolder:
    """Find the files of a segmentation dataset below `root`.

    Args:
        name: A key of `SEGMENTATION_DATASETS`. `folder` reads custom data, which may also be the export of an
            annotation tool with its own classes; see `is_export`.
        classes_from: As for `open_label_folder`.
        for_training: Leave out the images that are held out, if there are several splits.
        **options: Overrides of the dataset's `FolderLayout`. For example, Cityscapes' train ids are read with
            `encoding="train_ids"` and `label_suffix="_gtFine_labelTrainIds.png"`.

    Raises:
        FileNotFoundError: No file of the dataset is found.
        ValueError: The name or an option is unknown or invalid.
    """
    if name not in SEGMENTATION_DATASETS:
        hint = did_you_mean(name, SEGMENTATION_DATASETS)
        raise ValueError(f"unknown segmentation dataset {name!r}{hint} ('folder' reads your own images and label maps)")
    for option in options:
        if option == "reduce_zero_label":
            raise ValueError(f"{name} takes encoding='zero_is_ignored' or 'train_ids', not reduce_zero_label")
        if option not in FolderLayout.model_fields:
            raise ValueError(f"{name} has no option {option!r}{did_you_mean(option, FolderLayout.model_fields)}")

    layout = FolderLayout(**{**SEGMENTATION_DATASETS[name].model_dump(), **options})
    root = Path(root)
    if is_export(name, root, options):
        return _open_export(name, root, layout, options, classes_from, for_training)

    classes = class_list(layout.classes, layout.palette)
    encoding = ENCODINGS[layout.encoding](classes, layout.ignore)

    images = split_folder(root / layout.images)
    labels = split_folder(root / layout.labels)
    files = _pair_files(images, labels, layout.image_suffixes, layout.label_suffix)
    if not files:
        raise FileNotFoundError(f"{name}: {_explain_no_files(root, layout)}")
    if for_training:
        files = without_held_out(files, splits_of_folders([Path(file.name).parent for file in files]), images)
    else:
        warn_of_splits(images, f"options images={layout.images}/SPLIT and labels={layout.labels}/SPLIT")
    return LabelledFolder(name, files, classes, encoding, expected=layout.published)


def is_export(name: str, root: Path, options: Mapping[str, Any]) -> bool:
    """Return whether a dataset's format is detected, as in `fit_examples`, instead of given by a `FolderLayout`.

    It is detected with `encoding=auto`, and for a `folder` that has no layout options and no PNG files in `labels/`.
    """
    if "encoding" in options:
        return options["encoding"] == AUTO
    if name != "folder" or options.keys() - {"classes", "palette"} or not root.is_dir() or not entries(root):
        return False
    return not _find_by_name(root / "labels", [".png"])


def _open_export(
    name: str,
    root: Path,
    layout: FolderLayout,
    options: Mapping[str, Any],
    classes_from: Path | None,
    for_training: bool,
) -> ExportedFolder:
    keys = ("images", "labels", "image_suffixes", "label_suffix", "ignore")
    conflicting = [key for key in keys if key in options and getattr(layout, key) != getattr(FolderLayout(), key)]
    if conflicting:
        raise ValueError(f"encoding={AUTO} finds the files and their meaning itself; remove {', '.join(conflicting)}")

    files = tuple((path, path.stat().st_mtime_ns) for path in files_below(root))
    folder = _open_label_folder(root, classes_from, for_training, files, folder_class_file(classes_from or root))
    if "classes" in options:
        return ExportedFolder(name, root, folder, class_list(layout.classes, layout.palette))
    return ExportedFolder(name, root, folder, class_list(folder.classes, layout.palette or folder.palette))


@lru_cache(maxsize=2)
def _open_label_folder(root: Path, classes_from: Path | None, for_training: bool, *contents: object) -> LabelFolder:
    """Open a folder of labels. This reads all of them, and a run asks for its classes often, so the result is cached.

    `contents`, such as the paths with their modification times, only serve as the cache key.
    """
    folder = (open_training_folder if for_training else open_label_folder)(root, classes_from=classes_from)
    logger.info("%s: reading %s", root, folder.description)
    return folder


def _explain_no_files(root: Path, layout: FolderLayout) -> str:
    if not root.is_dir():
        return f"folder {root} not found (resolved to {root.absolute()}); check the path"
    message = (
        f"no files found; looked in {root} for {layout.images}/**/*{{{','.join(layout.image_suffixes)}}} and "
        f"{layout.labels}/**/*{layout.label_suffix}"
    )

    # The dataset may be one level further down
    likely_roots = [root / name for name in folders(root) if (root / name / layout.images.split("/")[0]).is_dir()]
    if likely_roots:
        return f"{message}; is the root {' or '.join(map(str, likely_roots[:3]))}?"
    contents = [f"{entry.name}/" if entry.is_dir() else entry.name for entry in entries(root)]
    return f"{message}; the folder contains {some_of(contents, 8) or 'nothing'}"


# Synthetic scenes


class WorldSegmentation(SceneSet):
    """A `SegmentationDataset` of synthetic scenes: the first frame of each, with its class labels."""

    classes: tuple[str, ...] = CLASSES
    palette: tuple[tuple[int, int, int], ...] = PALETTE

    def __getitem__(self, index: int) -> LabelledImage:
        seed = self.seeds[index]
        rendered = render_pairs(self.settings, [seed])
        image = np.ascontiguousarray(rendered.first[0].permute(1, 2, 0).numpy())
        return LabelledImage(image, rendered.labels[0].numpy(), f"world {seed}")

    def fingerprint(self) -> dict[str, Any]:
        return {
            "name": self.name,
            "pictures": len(self.seeds),
            "seeds": hashlib.sha256(repr([int(seed) for seed in self.seeds]).encode()).hexdigest(),
            **facts_of(self.settings),
        }
