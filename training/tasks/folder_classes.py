"""The classes of a user's folder, which take precedence over those that a segmentation recipe brings along."""

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from midway_hub.media.files import some_of
from midway_hub.media.finding import files_in
from midway_hub.media.splits import SPLITS
from midway_hub.segmentation.labels.class_files import CLASS_FILE, VOID_NAMES, ClassFile, is_class, read_classes
from midway_hub.segmentation.labels.folder import CLASS_FILES
from midway_hub.training.data.segmentation.datasets import AUTO, is_export
from midway_hub.training.tasks.config import SegmentationConfig

logger = logging.getLogger("midway_hub")

_OPTION_PREFIX = "data.options."


def with_folder_classes(config: SegmentationConfig) -> SegmentationConfig:
    """Return the configuration of a new run, with the classes that its `folder` dataset names.

    Options that the user has set always stay. So do the classes of a recipe that merges labels or mixes datasets.
    """
    data = config.data
    if data.dataset != "folder" or data.root is None:
        return config
    typed = {key: value for key, value in data.options.items() if _OPTION_PREFIX + key in config.typed_keys}

    # The value that is void in the recipe's dataset may be one of the user's classes
    if "classes" in typed:
        if "ignore" in typed or "ignore" not in data.options:
            return config
        ignore = tuple(value for value in data.options["ignore"] if value >= len(data.classes()[0]))
        return _with_options(config, data.options | {"ignore": ignore})

    is_fixed = "encoding" in data.options or (data.cache is not None and data.cache.partial is not None)
    options = None if is_fixed else _folder_options(config, data.root, typed)
    if options is None:
        warn_of_other_classes(config, "set data.options.classes and data.options.encoding to describe its labels")
        return config
    return _with_own_evaluation(_with_options(config, options), data.root)


def warn_of_other_classes(config: SegmentationConfig, remedy: str) -> None:
    """Warn if the class file of a run's `folder` dataset lists other classes than those that the run learns."""
    data = config.data
    if data.dataset != "folder" or data.root is None or is_export(data.dataset, data.root, data.options):
        return
    listed = _read_class_file(data.root)
    classes, _ = data.classes()
    if listed.classes and _names(listed) != classes:
        logger.warning(
            "%s of %s lists %s, but this run learns %s; %s",
            *(listed.source, data.root, some_of(_names(listed)), some_of(classes), remedy),
        )


def _folder_options(config: SegmentationConfig, root: Path, typed: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the `data.options` that read a folder with its own classes; None if the recipe's have to stay."""
    if is_export("folder", root, typed):
        return None if config.data.options == typed else dict(typed)

    listed = _read_class_file(root)
    classes, _ = config.data.classes()
    if not listed.classes and "data.root" in config.typed_keys and root.is_dir():
        logger.warning("%s has no %s, so its labels are read as %s", root, CLASS_FILE, some_of(classes))
    if not listed.classes or _names(listed) == classes:
        return None
    logger.info("learning the classes of %s: %s", listed.source, some_of(_names(listed)))

    # `auto` reads any kind of mask, but needs a class file in each folder, and finds the files itself
    evaluation_root = config.evaluation.root if "evaluation.root" in config.typed_keys else None
    can_detect = _class_files(root) and not typed.keys() - {"palette"}
    numbered = _numbered_options(listed)
    names_void = any(each.name.lower() in VOID_NAMES for each in listed.classes)  # which `auto` would learn
    can_detect_all = evaluation_root is None or _class_files(evaluation_root)
    if can_detect and (numbered is None or (can_detect_all and not names_void)):
        return {**typed, "encoding": AUTO}
    return None if numbered is None else numbered | dict(typed)


def _numbered_options(listed: ClassFile) -> dict[str, Any] | None:
    """Return the options for label maps whose classes are numbered from 0 or from 1; None for any other class file."""
    values = [each.value for each in listed.classes if _is_learned(each.name)]
    ignore = tuple(each.value for each in listed.classes if not _is_learned(each.name))
    for first, encoding in enumerate(("train_ids", "zero_is_ignored")):
        if values == list(range(first, first + len(values))):
            return {"classes": _names(listed), "encoding": encoding, "ignore": ignore}
    return None


def _with_options(config: SegmentationConfig, options: Mapping[str, Any]) -> SegmentationConfig:
    return config.model_copy(update={"data": config.data.model_copy(update={"options": dict(options)})})


def _with_own_evaluation(config: SegmentationConfig, root: Path) -> SegmentationConfig:
    """Disable the evaluation on the recipe's dataset, which has other classes."""
    evaluation = config.evaluation
    is_typed = "evaluation.root" in config.typed_keys
    if is_typed or not evaluation.every_steps or evaluation.root is None or evaluation.root.parent == root.parent:
        return config
    logger.warning(
        "not evaluating on %s, the recipe's dataset; set evaluation.root to images of yours", evaluation.root
    )
    return config.model_copy(update={"evaluation": evaluation.model_copy(update={"every_steps": 0})})


def _read_class_file(root: Path) -> ClassFile:
    """Read the class file of a folder or, for a split such as `train`, the one that it shares with the others."""
    files = _class_files(root)
    if not files and root.name.lower() in SPLITS:
        files = _class_files(root.absolute().parent)
    try:
        return read_classes(files, CLASS_FILES)
    except ValueError as error:
        logger.warning("ignoring the class file of %s: %s", root, error)
        return ClassFile()


def _class_files(root: Path) -> list[Path]:
    for folder in (root, root / "labels"):
        if files := [path for path in files_in(folder, (".txt", ".csv")) if path.name.lower() in CLASS_FILES]:
            return files
    return []


def _names(listed: ClassFile) -> tuple[str, ...]:
    return tuple(each.name for each in listed.classes if _is_learned(each.name))


def _is_learned(name: str) -> bool:
    return is_class(name) and name.lower() not in VOID_NAMES
