"""Recognising the format of a folder of labelled images."""

import logging
import re
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import chain
from pathlib import Path
from typing import Any

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.listing import entries, files_below
from midway_hub._utils.messages import some_of
from midway_hub._utils.urls import redact_urls
from midway_hub.media.finding import files_in
from midway_hub.media.natural_order import natural_key
from midway_hub.media.outputs import check_not_inputs, replaced_inputs
from midway_hub.media.splits import SPLITS, splits_of_folders, without_held_out
from midway_hub.media.text import read_lines
from midway_hub.segmentation.labels import coco, label_studio, labelme
from midway_hub.segmentation.labels.cityscapes import cityscapes_classes
from midway_hub.segmentation.labels.class_files import (
    CLASS_FILE,
    TOOL_CLASS_FILES,
    YOLO_CLASS_FILES,
    ClassFile,
    read_classes,
)
from midway_hub.segmentation.labels.mask_classes import open_masks
from midway_hub.segmentation.labels.pairing import (
    LABEL_STUDIO_LAYER,
    ImageIndex,
    in_label_folder,
    is_relevant,
    split_masks,
    splits_of,
)
from midway_hub.segmentation.labels.samples import LabelFolder
from midway_hub.segmentation.labels.shapes import Drawing, open_drawings, parsing
from midway_hub.segmentation.labels.yolo import read_yolo

MASKS = "masks"
YOLO = "YOLO polygons"
JSON_FORMATS: dict[str, tuple[Callable[[Any], bool], Callable[[Path, Any], list[Drawing]]]] = {
    "COCO JSON": (coco.is_coco, coco.read_coco),
    "labelme JSON": (labelme.is_labelme, labelme.read_labelme),
    "Label Studio JSON": (label_studio.is_label_studio, label_studio.read_label_studio),
}
CLASS_FILES = (CLASS_FILE, *TOOL_CLASS_FILES)
CLASS_SUFFIXES = (".txt", ".csv", ".tsv")
UNREAD_SUFFIXES = (".json", ".names", ".ods", ".xls", ".xlsx", ".yaml", ".yml", *CLASS_SUFFIXES)
VOC_LISTS = "ImageSets/Segmentation"  # with the names of the images in train.txt and val.txt

logger = logging.getLogger("midway_hub")


@dataclass
class _Annotations:
    """The label files of one format; for shapes, also what they contain."""

    files: list[Path] = field(default_factory=list)
    drawings: list[Drawing] = field(default_factory=list)
    classes: list[str] = field(default_factory=list)


def open_label_folder(root: Path, *, warn_of_splits: bool = True, classes_from: Path | None = None) -> LabelFolder:
    """Find the labelled images in a folder, and decide what their labels mean. All label files are read once.

    Args:
        root: A folder with images, and with masks or the JSON of COCO, labelme or Label Studio, or YOLO's text files.
        warn_of_splits: Warn if it contains several splits, such as `train` and `val`.
        classes_from: Another folder of the dataset, whose class file applies to masks that have none.

    Returns:
        The images that have labels. The others are left out, with a warning.

    Raises:
        FileNotFoundError: The folder or all labels are missing, or some labels have no image.
        NotADirectoryError: `root` is a file.
        ValueError: A file is malformed, or the layout is ambiguous.
    """
    files = _list_files(root)
    images, masks = split_masks(root, files)
    formats = {MASKS: _Annotations(masks), YOLO: _Annotations(_yolo_files(root, files, images)), **_read_json(files)}
    formats = {kind: annotations for kind, annotations in formats.items() if annotations.files}
    if not formats and (exports := list(filter(labelme.is_labelme_export, files))):
        formats = {"labelme's export": _Annotations(exports, list(map(labelme.read_labelme_export, exports)))}
        images = ImageIndex(root, [path for path in images.paths if path.name == labelme.EXPORTED_IMAGE])
    if not formats:
        raise FileNotFoundError(_explain_missing_labels(root, files))
    if len(formats) > 1:
        kinds = " and ".join(f"{kind} ({each.files[0].relative_to(root)})" for kind, each in formats.items())
        raise ValueError(f"{root} contains {kinds}, so it is unclear which labels to use. Move all but one kind away.")
    ((kind, annotations),) = formats.items()

    names = (*CLASS_FILES, *YOLO_CLASS_FILES) if kind == YOLO else CLASS_FILES
    listed = read_classes(_class_file_candidates(root, files, names), names)
    if kind == MASKS:
        for other in (root, classes_from):
            if other is not None and not listed.classes and not listed.sparse:
                listed = folder_class_file(other)
        if not listed.classes:
            listed = cityscapes_classes(masks[0].name) or listed
        if not listed.classes:
            _warn_of_class_files(root)
        folder = open_masks(_pair_masks(images, masks), listed)
    else:
        if kind == YOLO:
            annotations.drawings, annotations.classes = read_yolo(annotations.files, listed)
        if not annotations.drawings:
            raise ValueError(f"{annotations.files[0]} contains no annotations. Label some images and export again.")
        folder = open_drawings(_pair_drawings(images, annotations.drawings), annotations.classes, listed, kind)

    _warn_of_selection(images, [sample.image for sample in folder.samples], warn_of_splits)
    samples = sorted(folder.samples, key=lambda sample: natural_key(sample.image.relative_to(root).as_posix()))
    return replace(folder, samples=tuple(samples))


def open_training_folder(root: Path, *, classes_from: Path | None = None) -> LabelFolder:
    """Do as `open_label_folder`, without the images that are held out for validation or testing.

    The names of folders tell them, or else those of COCO's files, or VOC's lists.
    """
    folder = open_label_folder(root, warn_of_splits=False, classes_from=classes_from)
    samples = folder.samples
    splits = splits_of_folders([sample.image.parent for sample in samples])
    if not any(splits):
        files = [sample.annotation for sample in samples]
        is_shared = len(set(files)) < len(files)  # the file of a single image is named after it
        splits = splits_of_folders([file.with_suffix("") if is_shared else file.parent for file in files])
    if not any(splits):
        lists = [file for file in files_in(root / VOC_LISTS, (".txt",)) if file.stem.lower() in SPLITS]
        listed = {line.strip(): file.stem for file in lists for line in read_lines(file)}
        splits = [listed.get(sample.image.stem, "") for sample in samples]
    return replace(folder, samples=tuple(without_held_out(samples, splits, root)))


def check_not_examples(root: Path, outputs: Sequence[str | Path | None]) -> None:
    """Raise a ValueError if an output would replace a labelled image, its labels, or a list of classes or splits."""
    files = _list_files(root)
    class_files = [path for path in files if path.name.lower() in (*CLASS_FILES, labelme.EXPORTED_NAMES)]
    shared = (path for folder in _class_folders(root) for path in _class_files_in(folder))
    check_not_inputs(chain(class_files, shared, files_in(root / VOC_LISTS, (".txt",))), outputs)

    if replaced_inputs(files, outputs):  # it may be an earlier output, which only reading all labels can tell
        samples = open_label_folder(root, warn_of_splits=False).samples
        check_not_inputs((path for sample in samples for path in (sample.image, sample.annotation)), outputs)


def folder_class_file(root: Path) -> ClassFile:
    """Read the class file of a folder of masks. A split such as `val` may share that of its parent, or of `train`.

    Raises:
        ValueError: The file is malformed.
    """
    for folder in _class_folders(root):
        if files := _class_files_in(folder):
            return read_classes(files, CLASS_FILES)
    return ClassFile()


def _class_folders(root: Path) -> tuple[Path, ...]:
    parent = root.absolute().parent
    shared = (parent, parent / "train") if root.name.lower() in SPLITS else ()
    return (root, root / "labels", *shared)


def _class_files_in(folder: Path) -> list[Path]:
    return [path for path in files_in(folder, CLASS_SUFFIXES) if path.name.lower() in CLASS_FILES]


def _warn_of_class_files(root: Path) -> None:
    """Name the files that seem to list the classes, but are not read."""
    files = (path for folder in (root, root / "labels") for path in files_in(folder, UNREAD_SUFFIXES))
    for path in files:
        if re.search("class|label", path.stem, re.IGNORECASE) and path.name.lower() not in CLASS_FILES:
            logger.warning("%s is not read; to name the classes, list them in %s", path, CLASS_FILE)


def _list_files(root: Path) -> list[Path]:
    if root.is_file():
        raise NotADirectoryError(f"{root} is a file. Pass the folder that contains the images and labels, unpacked.")
    if not root.is_dir():
        raise FileNotFoundError(redact_urls(f"There is no folder {root}."))

    # Beside images/ and labels/, anything else may be kept
    images = files_in(root / "images")
    labels = files_in(root / "labels")
    if images and labels:
        return [*images, *labels, *_class_files_in(root), *_class_files_in(root / "labels")]
    return sorted(path for path in files_below(root, links_last=True) if is_relevant(root, path))


def _class_file_candidates(root: Path, files: Sequence[Path], names: Sequence[str]) -> list[Path]:
    """Return the class files at the top of a folder, or else further down. YOLO keeps its own above the splits."""
    above = files_in(root.absolute().parent, (".yaml", ".yml")) if root.name.lower() in SPLITS else ()
    candidates = []
    for name in names:
        paths = [path for path in files if path.name.lower() == name] or [path for path in above if path.name == name]
        candidates += [path for path in paths if path.parent == root] or paths
    return candidates


def _yolo_files(root: Path, files: Sequence[Path], images: ImageIndex) -> list[Path]:
    """Return the text files in a folder of labels, or else those that are named like an image beside them."""
    texts = [path for path in files if path.suffix.lower() == ".txt" and path.name.lower() not in CLASS_FILES]
    if texts_in_folder := [path for path in texts if in_label_folder(root, path) and path.stem.lower() != "readme"]:
        return texts_in_folder
    stems = {path.with_suffix("") for path in images.paths}
    return [path for path in texts if path.with_suffix("") in stems]


def _read_json(files: Sequence[Path]) -> dict[str, _Annotations]:
    """Read the JSON files that are annotations, by format."""
    formats: dict[str, _Annotations] = defaultdict(_Annotations)
    for path in files:
        if path.suffix.lower() != ".json":
            continue
        refuse_irregular(path)
        with parsing(path):
            document = load_json(path.read_bytes())
            for kind, (matches, read) in JSON_FORMATS.items():
                if matches(document):
                    formats[kind].files.append(path)
                    formats[kind].drawings += read(path, document)
                    formats[kind].classes += coco.coco_classes(document) if coco.is_coco(document) else []
    return formats


def _pair_masks(images: ImageIndex, masks: Sequence[Path]) -> list[tuple[Path, Path]]:
    paths = _check_pairs(images.root, [(images.find(mask), mask, mask.name) for mask in masks])
    return list(zip(paths, masks, strict=True))


def _pair_drawings(images: ImageIndex, drawings: Sequence[Drawing]) -> list[tuple[Path, Drawing]]:
    matches = []
    for drawing in drawings:
        image = images.find(drawing.annotation, drawing.reference)
        if image is None and drawing.embedded_image is not None:
            image = drawing.annotation
        matches.append((image, drawing.annotation, drawing.reference or drawing.annotation.name))
    return list(zip(_check_pairs(images.root, matches), drawings, strict=True))


def _check_pairs(root: Path, matches: Sequence[tuple[Path | None, Path, str]]) -> list[Path]:
    """Return the images of (image, label file, name), if all labels have an image and none has two."""
    if orphans := [name for image, _, name in matches if image is None]:
        raise FileNotFoundError(
            f"{root} has no image for the labels of {some_of(orphans)}. Add the images under these names; many tools "
            "export them only on request."
        )
    annotations: dict[Path, Path] = {}
    for image, annotation, _ in matches:
        assert image is not None
        if image in annotations:
            raise ValueError(
                f"{image} is labelled twice, in {annotations[image]} and {annotation}. Remove one of them."
            )
        annotations[image] = annotation
    return list(annotations)


def _warn_of_selection(images: ImageIndex, labelled: Sequence[Path], warn_of_splits: bool) -> None:
    if unlabelled := sorted(set(images.paths) - set(labelled)):
        logger.warning("Skipping images without labels: %s", some_of([path.name for path in unlabelled]))
    if warn_of_splits and len(splits := splits_of(images.root, labelled)) > 1:
        logger.warning("%s contains the splits %s, and all are used.", images.root, " and ".join(splits))


def _explain_missing_labels(root: Path, files: Sequence[Path]) -> str:
    if layer := next((path for path in files if LABEL_STUDIO_LAYER.fullmatch(path.stem)), None):
        return f"{layer} does not say which image it belongs to. In Label Studio, export as JSON instead."
    contents = [f"{entry.name}/" if entry.is_dir() else entry.name for entry in entries(root)]
    return (
        f"Found no labels in {root}, which contains {some_of(contents, 8) or 'nothing'}. Expected images/NAME.jpg with "
        "labels/NAME.png, NAME.jpg with NAME_mask.png, a VOC or Cityscapes folder, the JSON of COCO, labelme or Label "
        "Studio, or YOLO's text files."
    )
