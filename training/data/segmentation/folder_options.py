"""How a user's folder of labelled images is read by training, `check-labels` and `evaluate`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.listing import files_below
from midway_hub._utils.messages import some_of
from midway_hub.segmentation.labels.class_files import VOID_NAMES, is_class
from midway_hub.segmentation.labels.folder import folder_class_file
from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.segmentation.datasets import AUTO, is_export, read_label_map


def folder_options(name: str, root: Path, options: Mapping[str, Any]) -> dict[str, Any]:
    """Complete the options that a user gave a dataset.

    A `folder` is read as `fit_examples` reads it, unless the options describe its label maps.

    Args:
        name: The dataset's name.
        root: Its folder.
        options: Keys of `FolderLayout`.

    Raises:
        ValueError: The folder's class file is malformed, or contradicts the option `classes`.
    """
    if name != "folder" or is_export(name, root, options) or not root.is_dir():
        return dict(options)
    has_layout = bool(options.keys() - {"classes", "palette"})

    # Given classes name the values of label maps, unless the class file or the masks say otherwise
    if "classes" in options:
        classes = options["classes"]
        if has_layout or isinstance(classes, str):
            return dict(options)
        return {**options, "encoding": AUTO} if _matches_by_name(tuple(classes), root) else dict(options)

    names = listed_names(root)
    if has_layout:
        return _numbered_options(root) | dict(options) if names else dict(options)
    has_void = any(each.name.lower() in VOID_NAMES for each in folder_class_file(root).classes)
    return {**options, "encoding": AUTO, **({"classes": names} if has_void else {})}


def listed_names(root: Path) -> tuple[str, ...]:
    """Return the classes to learn of a folder's class file; empty if it has none."""
    return tuple(each.name for each in folder_class_file(root).classes if _is_learned(each.name))


def _matches_by_name(classes: tuple[str, ...], root: Path) -> bool:
    """Return whether given classes select among those of a folder, instead of naming the values of its label maps."""
    names = listed_names(root)
    if set(classes) <= set(names):
        return True
    is_binary = len(classes) == 2 and _is_black_and_white(root)
    is_reordered = any(name in names and names.index(name) != index for index, name in enumerate(classes))
    if names and (is_binary or is_reordered):
        raise ValueError(
            f"the class file of {root} lists {some_of(names)}, but the option classes has {some_of(classes)}; rename "
            "the classes in that file, and remove the option"
        )
    return is_binary


def _numbered_options(root: Path) -> dict[str, Any]:
    """Return the options that the class file stands for, for label maps in a layout that the user describes."""
    listed = folder_class_file(root)
    values = [each.value for each in listed.classes if _is_learned(each.name)]
    ignore = tuple(each.value for each in listed.classes if not _is_learned(each.name))
    for first, encoding in enumerate(("train_ids", "zero_is_ignored")):
        if values == list(range(first, first + len(values))):
            return {"classes": listed_names(root), "encoding": encoding, "ignore": ignore}
    raise ValueError(
        f"{listed.source} of {root} gives its classes the values {values}, which cannot be combined with options for "
        "the layout; remove the options, or add the option classes"
    )


def _is_learned(name: str) -> bool:
    return is_class(name) and name.lower() not in VOID_NAMES


def _is_black_and_white(root: Path) -> bool:
    """Return whether the masks of a folder contain 255, and otherwise only 0."""
    values: set[int] = set()
    for path in files_below(root / "labels"):
        if path.suffix.lower() == ".png":
            try:
                values.update(np.unique(read_label_map(path)).tolist())
            except SampleError:  # reading the sample reports it
                return False
            if values - {0, 255}:
                return False
    return values == {0, 255}
