"""Find and read recipes, the YAML files that configure a training run.

A recipe's name is its path in this folder without the extension, such as `paper/bdd_vits`. Those in `checkpoints/NAME/`
make the bundled checkpoint NAME, and go by their file name alone.
"""

import copy
import difflib
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub.training import migrations
from midway_hub.training.configuration.text import merged, parse_yaml, read_yaml

CHECKPOINTS = "checkpoints"  # the folder of the bundled checkpoints' recipes

_FOLDER = Path(__file__).parent
LENGTH = ("epochs", "steps")  # the keys that set the length of a run
_COMMANDS = {
    "chain": "reproduce",
    "clips": "reproduce",
    "moving_objects": "segment-motion",
}


def command_of(kind: str) -> str:
    """Return the command that runs recipes of a kind. Most kinds have a command of their own name."""
    return _COMMANDS.get(kind, kind)


def list_recipes(kind: str | None = None) -> list[str]:
    """Return the sorted names of all recipes, or of those of one kind: `init`, `pretrain`, `flow`, `chain`, ..."""
    names = sorted(_recipe_files())
    return [name for name in names if kind is None or load_recipe(name).get("kind", "pretrain") == kind]


def folder_of(name: str) -> str:
    """Return the folder of a recipe of the package, such as `paper` or `checkpoints/midway_pico`; empty at the top."""
    return "/".join(_recipe_files()[name].parent.relative_to(_FOLDER).parts)


def load_recipe(name: str) -> dict[str, Any]:
    """Read a recipe of the package as it is written, without its base.

    Raises:
        ValueError: There is no recipe of that name.
    """
    if name not in _recipe_files():
        raise ValueError(f"unknown recipe {name!r}; {_suggest(name)}")
    return copy.deepcopy(_parse(name))


def read_recipe(recipe: str | Path, *, kind: str = "pretrain") -> dict[str, Any]:
    """Read a recipe, merged over the one that it names as its `base`.

    Args:
        recipe: A name or a path. An existing file takes precedence.
        kind: The kind that it must be of.

    Returns:
        Its values without `kind` and `base`, and with its name as `recipe`.

    Raises:
        ValueError: There is no such recipe, or it is of another kind.
    """
    values = _read(recipe)
    actual_kind = values.pop("kind", "pretrain")
    migrations.refuse_withdrawn(actual_kind)
    if actual_kind != kind:
        command = command_of(actual_kind)
        raise ValueError(
            f"{recipe} is a recipe of kind {actual_kind!r}, expected {kind!r}; run it with the `{command}` command, or "
            "choose another from `recipes`"
        )

    base = values.pop("base", None)
    values.setdefault("recipe", str(recipe))
    return merged(giving_way(read_recipe(base, kind=kind), values), values) if base else values


def own_values(recipe: str | Path) -> dict[str, Any]:
    """Return what a user's recipe file sets, and the files that are its bases; nothing of the package's recipes."""
    if not Path(recipe).is_file():
        return {}
    values = _read(recipe)
    return merged(own_values(values["base"]), values) if values.get("base") else values


def giving_way(under: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Return the base values `under`, without those that `over` replaces under another key.

    Weights bring their own architecture, and a length in steps replaces one in epochs, or the reverse.
    """
    start = over.get("start")
    replaced = {"model"} if isinstance(start, Mapping) and start.get("weights") else set()
    if any(over.get(key) is not None for key in LENGTH):
        replaced.update(LENGTH)
    return {key: value for key, value in under.items() if key not in replaced}


def kind_of(recipe: str | Path) -> str:
    """Return the kind of a recipe, given by name or path. The default is `pretrain`."""
    return str(_read(recipe).get("kind", "pretrain"))


def _suggest(name: str) -> str:
    """Say what to type instead of an unknown recipe."""
    path = Path(name)
    if path.suffix in (".yaml", ".yml"):
        return f"the file {path.absolute()} does not exist"
    if path.is_dir():
        return f"it is a folder. Name a recipe first, e.g. `pretrain continue_dino data.path={name}`"
    close = difflib.get_close_matches(name, _recipe_files(), n=2)
    guess = f"did you mean {' or '.join(map(repr, close))}? " if close else ""
    return f"{guess}`python -m midway_hub.training recipes` lists them all"


def _read(recipe: str | Path) -> dict[str, Any]:
    path = Path(recipe)
    refuse_irregular(path)
    values = read_yaml(path) if path.is_file() else load_recipe(str(recipe))
    if not isinstance(values, dict):
        raise ValueError(
            f"{recipe} must contain a YAML mapping of sections, got {type(values).__name__}; `recipes --show smoke` "
            "prints an example"
        )
    is_run = "recipe" in values and "base" not in values  # its `config.yaml` names the recipe that it came from
    return migrations.upgrade_run(values) if is_run else migrations.upgrade_recipe(values)


@functools.cache
def _parse(name: str) -> dict[str, Any]:
    return parse_yaml(_recipe_files()[name].read_text(encoding="utf-8"), f"recipe {name}")


@functools.cache
def _recipe_files() -> dict[str, Path]:
    files = {}
    for file in _FOLDER.rglob("*.yaml"):
        path = file.relative_to(_FOLDER).with_suffix("")
        files[path.name if path.parts[0] == CHECKPOINTS else path.as_posix()] = file
    return files
