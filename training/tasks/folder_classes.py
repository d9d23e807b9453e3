"""The classes of a user's folder, which take precedence over those that a segmentation recipe brings along."""

import logging
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from midway_hub._utils.messages import some_of
from midway_hub.segmentation.labels.class_files import CLASS_FILE
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.segmentation.datasets import AUTO, is_export
from midway_hub.training.data.segmentation.folder_options import folder_options, listed_names
from midway_hub.training.tasks.config import SegmentationConfig

logger = logging.getLogger("midway_hub")


def with_folder_classes(config: SegmentationConfig) -> SegmentationConfig:
    """Return the configuration of a new run, with the options that read its `folder` dataset.

    Options that the user has set always stay. So do the classes of a recipe that merges labels or mixes datasets.

    Raises:
        ConfigError: The folder's classes are unknown, or are not those that the recipe needs.
        ValueError: The folder's class file is malformed.
    """
    data = config.data
    root = data.root
    if data.dataset != "folder" or root is None or not root.is_dir():
        return config
    typed = _typed_options(config)

    if "classes" in typed:
        options = folder_options("folder", root, typed)
        if options != typed:
            return _with_options(config, options)
        if "ignore" in typed or "ignore" not in data.options:
            return config
        # The value that is void in the recipe's dataset may be one of the user's classes
        ignore = tuple(value for value in data.options["ignore"] if value >= len(data.classes()[0]))
        return _with_options(config, data.options | {"ignore": ignore})

    if "classes" in data.options and _keeps_recipe_classes(config, root):
        return config

    options = folder_options("folder", root, typed)
    is_named = "classes" in options or options.get("encoding") in (AUTO, "cityscapes_label_ids", "colours")
    if not is_named and not is_export("folder", root, options):
        raise ConfigError(f"the classes of {root} are unknown; list them in {CLASS_FILE}, or set data.options.classes")
    if "classes" in data.options:
        config = _with_own_evaluation(config, root)
    return _with_options(config, options)


def with_stored_classes(config: SegmentationConfig, stored: SegmentationConfig) -> SegmentationConfig:
    """Return the configuration of an existing run, which reads its folder as it did when it began."""
    root = config.data.root
    requested = config.to_dict()["data"]["options"]
    recorded = stored.to_dict()["data"]["options"]
    if config.data.dataset != "folder" or root is None:
        return config
    typed = _typed_options(config)
    changed = {key: value for key, value in typed.items() if requested[key] != recorded.get(key)}
    if changed.keys() - {"images", "labels"}:  # these two may be moved
        return with_folder_classes(config)

    # Given classes are completed by nothing but detection, so the user has removed any other option
    if "classes" in typed and any(value != AUTO for key, value in recorded.items() if key not in requested):
        return with_folder_classes(config)

    if not typed and (names := listed_names(root)) and names != (classes := stored.data.classes()[0]):
        logger.warning("the class file of %s lists %s, but this run keeps %s", root, some_of(names), some_of(classes))
    if "classes" in config.data.options and requested["classes"] != recorded.get("classes"):
        config = _with_own_evaluation(config, root)
    return _with_options(config, stored.data.options | changed)


def _typed_options(config: SegmentationConfig) -> dict[str, Any]:
    return {key: value for key, value in config.data.options.items() if f"data.options.{key}" in config.typed_keys}


def _keeps_recipe_classes(config: SegmentationConfig, root: Path) -> bool:
    """Return whether a folder is the dataset whose classes the recipe names."""
    data = config.data
    is_fixed = "encoding" in data.options or (data.cache is not None and data.cache.partial is not None)
    is_fixed = is_fixed and "encoding" not in _typed_options(config)
    if not is_fixed and is_export("folder", root, _typed_options(config)):
        return False

    names = listed_names(root)
    classes, _ = data.classes()
    if not names:  # the datasets with a named class list, such as COCO, come without a class file
        return is_fixed or isinstance(data.options["classes"], str) or "data.root" not in config.typed_keys
    if is_fixed and names != classes:
        raise ConfigError(
            f"the class file of {root} lists {some_of(names)}, but {config.recipe} learns {some_of(classes)}; use the "
            "recipe segmentation_finetune, or set data.options.classes and data.options.encoding"
        )
    return names == classes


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
