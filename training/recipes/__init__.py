"""Recipes: YAML files that say how weights are made, by name."""

import copy
import difflib
import functools
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from midway_hub.media.files import refuse_irregular
from midway_hub.training.configuration.settings import respelled
from midway_hub.training.configuration.text import merged, parse_yaml, read_yaml

# Other kinds are run by a command of their name
_COMMANDS = {"chain": "reproduce", "clips": "reproduce", "segment_motion": "segment-motion"}


def list_recipes(kind: str | None = None) -> list[str]:
    """Return the names of all recipes, sorted, or those of a kind: `init`, `pretrain`, `flow`, `chain`, ..."""
    names = sorted(_found())
    return [name for name in names if kind is None or load_recipe(name).get("kind", "pretrain") == kind]


def load_recipe(name: str) -> dict[str, Any]:
    """Read a recipe of the package as it is written; raises a ValueError for an unknown name."""
    if name not in _found():
        raise ValueError(f"unknown recipe {name!r}; {_advice(name)}")
    return copy.deepcopy(_parsed(name))


def read_recipe(recipe: str | Path, *, kind: str = "pretrain") -> dict[str, Any]:
    """Read a recipe by name or path (an existing file wins), with what it is based on (`base: NAME`) filled in."""
    values = _read(recipe)
    found = values.pop("kind", "pretrain")
    if found != kind:
        command = _COMMANDS.get(found, found)
        raise ValueError(
            f"{recipe} is a recipe of kind {found!r}, expected {kind!r}; run it with the `{command}` command, or "
            "choose another from `recipes`"
        )
    base = values.pop("base", None)
    values.setdefault("recipe", str(recipe))
    return merged(giving_way(read_recipe(base, kind=kind), values), values) if base else values


def giving_way(under: Mapping[str, Any], over: Mapping[str, Any]) -> dict[str, Any]:
    """Return what lies under other values, without its architecture where those name weights: they bring their own."""
    start = over.get("start")
    weights = isinstance(start, Mapping) and start.get("weights")
    return {key: value for key, value in under.items() if not weights or key != "model"}


def kind_of(recipe: str | Path) -> str:
    """Return the kind of a recipe, by name or path: `pretrain` where it does not say."""
    return str(_read(recipe).get("kind", "pretrain"))


def _advice(name: str) -> str:
    """Say what to give instead of an unknown recipe."""
    path = Path(name)
    if path.suffix in (".yaml", ".yml"):
        return f"the file {path.absolute()} does not exist"
    if path.is_dir():
        return f"it is a folder. Name a recipe first, e.g. `pretrain continue_pico data.path={name}`"
    close = difflib.get_close_matches(name, _found(), n=2)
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
    return dict(respelled(values))


@functools.cache
def _parsed(name: str) -> dict[str, Any]:
    return parse_yaml(_found()[name].read_text(encoding="utf-8"), f"recipe {name}")


@functools.cache
def _found() -> dict[str, Path]:
    folder = Path(__file__).parent
    return {file.relative_to(folder).with_suffix("").as_posix(): file for file in folder.rglob("*.yaml")}
