"""Which stages of a chain an override applies to, and how a card shows it."""

from collections.abc import Container, Mapping, Sequence
from typing import Any, Literal, NamedTuple, get_args, get_origin

from midway_hub._utils.files.redaction import without_folders
from midway_hub.training.configuration.settings import Settings, is_section, type_at, union_members


class StageKeys(NamedTuple):
    """What determines the keys of a stage.

    Attributes:
        settings: The class of its configuration.
        recipe: The values of its recipe, which name the method.
        trains: Whether it trains. A stage that makes data takes only the overrides that name it.
        data_keys: The keys that take the chain's required inputs.
    """

    settings: type[Settings]
    recipe: Mapping[str, Any]
    trains: bool
    data_keys: Container[str]


def shown_override(override: str) -> str:
    """Return `key=value` without the folders of its absolute paths. A list of classes has names, and no paths."""
    key, _, value = override.partition("=")
    is_class_list = key.endswith("classes") and value.startswith("[")
    return override if is_class_list else without_folders(override)


def distribute(overrides: Sequence[str], stages: Mapping[str, StageKeys]) -> dict[str, list[str]]:
    """Return the overrides of each stage, by its name.

    `STAGE.key=value` applies to that stage, and wins over the others. Any other override applies to the training stages
    that have its key. If none has it, it goes to those that come closest, whose validation then reports it.
    """
    general: dict[str, list[str]] = {name: [] for name in stages}
    named: dict[str, list[str]] = {name: [] for name in stages}
    training = {name: stage for name, stage in stages.items() if stage.trains}
    sections = {section for stage in training.values() for section in stage.settings.model_fields}

    for override in overrides:
        prefix = override.removeprefix("~").partition(".")[0]
        if prefix in stages and prefix not in sections:
            named[prefix].append(override.replace(f"{prefix}.", "", 1))
            continue

        scores = {name: _match(override, stage) for name, stage in training.items()}
        for name, score in scores.items():
            if score == max(scores.values()):
                general[name].append(override)
    return {name: general[name] + named[name] for name in stages}


def _match(override: str, stage: StageKeys) -> tuple[int, bool, bool]:
    """Rank a stage for an override: by the parts of the key that it has, by the value's type, and by its inputs.

    Stages use some keys for different things. `data.augment` is a choice in pretraining and a section in flow, and
    `data.path` contains the videos of pretraining, while flow reads its datasets from `data.roots`.
    """
    key, _, text = override.removeprefix("~").partition("=")
    path = key.strip().split(".")
    annotations = [type_at(stage.settings, path[: depth + 1], stage.recipe) for depth in range(len(path))]
    depth = sum(annotation is not None for annotation in annotations)
    return depth, not text or _can_be(annotations[-1], text.strip()), key in stage.data_keys


def _can_be(annotation: Any, text: str) -> bool:
    """Return false for a value that is none of a key's choices, or a scalar where the key is a section."""
    members = union_members(annotation)
    if text == "null" or not members:
        return True
    if all(get_origin(member) is Literal for member in members):
        return any(text.strip("'\"") in map(str, get_args(member)) for member in members)
    return text.startswith("{") or not all(map(is_section, members))
