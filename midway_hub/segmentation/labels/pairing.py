"""Telling images from masks by their paths, and finding the image that a label file refers to."""

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath

from midway_hub._utils.messages import some_of
from midway_hub.media.finding import IMAGE_SUFFIXES
from midway_hub.media.splits import SPLITS

MASK_SUFFIXES = (*IMAGE_SUFFIXES, ".npy")
LABEL_STUDIO_LAYER = re.compile(r"task-\d+-annotation-\d+-.*")

_IMAGE_WORDS = {"image", "images", "img", "imgs", "jpegimages", "leftimg8bit"}
_LABEL_WORDS = {"label", "labels", "mask", "masks", "annotations", "segmentationclass", "gtfine", "gtcoarse"}
_OTHER_FOLDERS = re.compile(r"Segmentation(Object.*|Class.+)|ImageSets|Visualization")  # of VOC, CVAT and labelme
_OTHER_MASKS = re.compile(r".*_gt(Fine|Coarse)_(color|instanceIds|instanceTrainIds)")  # of Cityscapes
_MASK_ENDING = re.compile(r"([ _.-](masks?|labels?)|_gt(Fine|Coarse)_label(Train)?Ids)$", re.IGNORECASE)
_UPLOAD_PREFIX = re.compile(r"^[0-9a-f]{8}(-|__)")  # Label Studio puts it before the names of uploaded files


class ImageIndex:
    """The images below a folder, by name."""

    def __init__(self, root: Path, paths: Iterable[Path]) -> None:
        self.root = root
        self.paths = list(paths)
        self._by_name: dict[str, list[Path]] = defaultdict(list)
        self._by_upload_name: dict[str, list[Path]] = defaultdict(list)
        for path in self.paths:
            self._by_upload_name[_upload_name(path.stem)].append(path)
            self._by_name[_normalise(path.stem)].append(path)

    def find(self, annotation: Path, reference: str | None = None) -> Path | None:
        """Find the image that some labels belong to. Of several with the same name, the closest path is taken.

        Args:
            annotation: The label file.
            reference: The path that this file gives for the image, perhaps on another machine. Default: the image is
                named like the label file.

        Returns:
            The image, or None if there is none.

        Raises:
            ValueError: Several images match equally well.
        """
        folders = annotation.parent.relative_to(self.root).parts
        target = PurePosixPath((reference or annotation.name).replace("\\", "/"))
        context = _words([*folders, *target.parent.parts, annotation.stem if reference else ""])
        stem = target.stem
        names = (stem, _MASK_ENDING.sub("", stem), _UPLOAD_PREFIX.sub("", stem), PurePosixPath(stem).stem)

        def closeness(path: Path) -> tuple[int, int, bool, bool]:
            words = self._folder_words(path)
            same_name = reference is not None and path.name == target.name
            return len(words & context), -len(words - context), same_name, path.stem in names

        candidates = [self._by_name.get(_normalise(name), []) for name in names]
        candidates.append(self._by_name.get(_normalise(target.name), []))  # the reference may lack its extension
        if _UPLOAD_PREFIX.match(stem):
            candidates.append(self._by_upload_name.get(_upload_name(_UPLOAD_PREFIX.sub("", stem)), []))
        for paths in candidates:
            paths = [
                path for path in paths if path != annotation and _same_split(self._folder_words(path), _words(folders))
            ]
            if not paths:
                continue
            best = max(map(closeness, paths))
            paths = [path for path in paths if closeness(path) == best]
            if len(paths) > 1:
                raise ValueError(
                    f"The labels in {annotation} could belong to {some_of([*map(str, paths)], separator=' or ')}. "
                    "Rename or remove all but one of these images."
                )
            return paths[0]
        return None

    def _folder_words(self, path: Path) -> set[str]:
        return _words(path.parent.relative_to(self.root).parts)


def is_relevant(root: Path, path: Path) -> bool:
    """Return False for what exports contain besides images and class labels: instance masks, previews and lists."""
    folders = path.parent.relative_to(root).parts
    return not any(map(_OTHER_FOLDERS.fullmatch, folders)) and not _OTHER_MASKS.fullmatch(path.stem)


def in_label_folder(root: Path, path: Path) -> bool:
    """Return whether the innermost folder around a file that is named for images or labels is one for labels."""
    for folder in reversed(path.parent.relative_to(root).parts):
        words = set(re.split(r"[\W_]+", folder.lower()))
        if words & (_LABEL_WORDS | _IMAGE_WORDS):
            return bool(words & _LABEL_WORDS)
    return False


def split_masks(root: Path, files: Sequence[Path]) -> tuple[ImageIndex, list[Path]]:
    """Separate images and masks.

    Masks are in a folder such as `masks/`. Without one, they are named like an image, with an ending such as `_mask`.

    Args:
        root: The folder that contains the files.
        files: Files of any type.

    Returns:
        The images and the masks.
    """
    rasters = [path for path in files if path.suffix.lower() in MASK_SUFFIXES]
    rasters = [path for path in rasters if not LABEL_STUDIO_LAYER.fullmatch(path.stem)]
    outside = [path for path in rasters if path.suffix.lower() != ".npy" and not in_label_folder(root, path)]
    names = {_normalise(path.stem) for path in outside}

    def is_named_as_mask(path: Path) -> bool:
        return bool(_MASK_ENDING.search(path.stem)) and _normalise(_MASK_ENDING.sub("", path.stem)) in names

    masks = {path for path in rasters if in_label_folder(root, path)} or set(filter(is_named_as_mask, rasters))
    images = ImageIndex(root, [path for path in outside if path not in masks])

    # Cityscapes' scripts add train ids beside the label ids, which say the same
    label_ids = [path for path in masks if path.name.endswith("_labelIds.png")]
    masks -= {path.with_name(path.name.replace("_labelIds.", "_labelTrainIds.")) for path in label_ids}
    return images, [path for path in rasters if path in masks]


def splits_of(root: Path, paths: Iterable[Path]) -> list[str]:
    """Return which of `train`, `val` and `test` the folders of some files are named for."""
    folders = {folder for path in paths for folder in path.parent.relative_to(root).parts}
    return sorted(_words(folders) & SPLITS.keys())


def _normalise(stem: str) -> str:
    return unicodedata.normalize("NFC", stem).replace(" ", "_").removesuffix("_leftImg8bit")


def _upload_name(stem: str) -> str:
    """Return what is left of a name in Label Studio's storage, which drops punctuation and combining accents."""
    return re.sub(r"[^-\w.]", "", unicodedata.normalize("NFD", _normalise(stem)))


def _words(names: Iterable[str]) -> set[str]:
    """Return the words in some folder names, without those that only say `images` or `labels`."""
    words = {SPLITS.get(word, word) for name in names for word in re.split(r"[\W_]+", name.lower()) if word}
    return words - _IMAGE_WORDS - _LABEL_WORDS


def _same_split(first: set[str], second: set[str]) -> bool:
    first = first & SPLITS.keys()
    second = second & SPLITS.keys()
    return not first or not second or bool(first & second)
