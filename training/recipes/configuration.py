"""From a recipe and dotted overrides to typed settings, with errors that name every key; and back to a recipe."""

from __future__ import annotations

import textwrap
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

from pydantic import Field, ValidationError, model_validator
from pydantic.fields import FieldInfo
from pydantic_core import to_jsonable_python

from midway_hub.training.configuration.settings import (
    STORED,
    Settings,
    arms,
    did_you_mean,
    extra,
    is_path,
    is_section,
    keywords_in,
    respelled,
    section_at,
    type_at,
)
from midway_hub.training.configuration.text import ConfigError, flow_yaml, overridden
from midway_hub.training.engine.settings import EngineSettings
from midway_hub.training.recipes import giving_way, read_recipe

S = TypeVar("S", bound=Settings)
LENGTH = ("epochs", "steps")  # keys that say how long a run is
WIDTH = 100


class Configuration(Settings):
    """What every kind of run has in common; each kind adds sections of its own."""

    recipe: str
    """Name or file of the recipe that this configuration came from."""

    description: str = ""
    """One-line summary of the run."""

    seed: int = Field(default=0, ge=0)
    """Random seed for weights, sampling and augmentation."""

    epochs: int | None = Field(default=None, ge=1)
    """Length of the run in epochs. Set exactly one of `epochs` and `steps`."""

    steps: int | None = Field(default=None, ge=1)
    """Length of the run in optimizer steps."""

    engine: EngineSettings = EngineSettings()
    """Devices, precision, checkpoints, logging."""

    @model_validator(mode="after")
    def _one_length(self) -> Configuration:
        if (self.epochs is None) == (self.steps is None):
            raise ValueError(
                f"set exactly one of epochs and steps, got epochs={self.epochs} and steps={self.steps}; set the other "
                "to null, e.g. steps=null"
            )
        return self

    def to_dict(self) -> dict[str, Any]:
        """Return every resolved value as plain data, as `config.yaml` holds it."""
        return self.model_dump(mode="json")

    def total_steps(self, per_epoch: int) -> int:
        """Return the optimizer steps of the run, of so many in an epoch."""
        return self.steps if self.steps is not None else (self.epochs or 1) * per_epoch

    def told_steps(self, per_epoch: int) -> str:
        return "steps" if self.steps is not None else f"{self.epochs} epochs x {per_epoch}"


def read_values(
    recipe: str | Path, overrides: Sequence[str], *, kind: str, root: type[Configuration]
) -> dict[str, Any]:
    """Read a recipe of a kind, by name or path (a saved `config.yaml` too), and apply dotted overrides.

    `~section.key` takes a key of the recipe out, as in Hydra: the other method that a run names may not know it. `root`
    is what the values will become. Errors say that there is no such recipe, or that overrides cannot be read.
    """
    values = read_recipe(recipe, kind=kind)
    if values["recipe"] != str(recipe):  # it names another: a run's own `config.yaml`
        values = completed(values, root)
    changed = overridden(values, overrides, root)
    if changed.get("start") == values.get("start"):
        return changed
    return overridden(giving_way(values, changed), overrides, root)


def validate(
    section: type[S],
    values: Mapping[str, Any],
    complaint: str = "invalid configuration",
    *,
    stored: bool = False,
) -> S:
    """Make settings of plain data, or raise a ConfigError that begins with `complaint` and lists all that is wrong.

    Where an earlier release may have `stored` the values, keys that it did not know mean what it did.
    """
    try:
        return section.model_validate(respelled(values), context=STORED if stored else None)
    except ValidationError as error:
        places = {_place(detail["loc"], values): detail for detail in reversed(error.errors())}
        found = "\n".join(f"  {_explain(path, places[path], values, section)}" for path in reversed(places))
        raise ConfigError(f"{complaint}:\n{found}") from None


def completed(values: Mapping[str, Any], root: type[Configuration]) -> dict[str, Any]:
    """Return a stored configuration with the keys that came after it; one that is none any more stays as it is."""
    try:
        return validate(root, values, stored=True).to_dict()
    except ConfigError:
        return dict(values)


def as_begun(now: S, then: S) -> S:
    """Return what is asked of a run that resumes, but for defaults that were others when it began: those stay."""
    changed = {}
    for name, field in type(now).model_fields.items():
        asked, before = getattr(now, name), getattr(then, name)
        if isinstance(asked, Settings) and type(asked) is type(before):
            changed[name] = as_begun(asked, before)
        elif asked == field.default and before == extra(field).get("before", asked):
            changed[name] = before
    return now.model_copy(update=changed)


def places(value: Any, key: str = "") -> Iterator[str]:
    """Yield the dotted keys of settings that are paths: where something is, not what it is."""
    inner: Iterable[tuple[Any, Any]] = ()
    if isinstance(value, Settings):
        fields = type(value).model_fields
        paths = {name for name in fields if is_path(fields[name].annotation)}
        yield from (f"{key}{name}" for name in paths)
        inner = ((name, part) for name, part in value if name not in paths)
    elif isinstance(value, tuple):
        inner = enumerate(value)
    for name, part in inner:
        yield from places(part, f"{key}{name}.")


def lengthened(old: Configuration, new: Configuration) -> str | None:
    """Say how a run that resumes becomes longer, None where its length stays; a ConfigError refuses any other."""
    for key in LENGTH:
        before, now = getattr(old, key), getattr(new, key)
        if before == now:
            continue
        if before is None or now is None:
            counted = "epochs" if old.steps is None else "steps"
            raise ConfigError(f"this run's length is set in {counted}; extend it with {counted}=N")
        if now < before:
            raise ConfigError(
                f"a resumed run can be extended but not shortened; got {key}={now}, expected at least {before}"
            )
        return (
            f"{key}: {before} -> {now}. Schedules now end at the new length, so the result will differ from a run "
            f"that had {key}={now} from the start."
        )
    return None


def parse_settings(section: type[S], assignments: Sequence[str], *, over: Mapping[str, Any] | None = None) -> S:
    """Make one section of settings from `key=value` strings, read as overrides are and laid over the values `over`."""
    return validate(section, overridden(over or {}, assignments, section), "invalid settings")


def _place(location: Sequence[str | int], values: Any) -> tuple[str, ...]:
    """Return where an error lies: below a plain value pydantic names the types that it was tried as, one by one."""
    for depth, part in enumerate(location):
        if isinstance(values, Mapping):
            values = values.get(part)
        elif isinstance(values, list | tuple) and isinstance(part, int):
            values = values[part]
        elif values is not None:
            return tuple(map(str, location[:depth]))
    return tuple(map(str, location))


def _explain(path: Sequence[str], detail: Mapping[str, Any], values: Any, root: type[Settings]) -> str:
    """Say where in the configuration something is wrong, what is there, and what was meant or wanted."""
    where, message, seen = ".".join(path), detail["msg"].removeprefix("Value error, "), detail["input"]
    if detail["type"] == "extra_forbidden":
        known = list(section_at(root, path[:-1], values).model_fields)
        advice = did_you_mean(path[-1], known, prefix=path[:-1])
        if issubclass(root, Configuration) and not advice.endswith("?"):
            advice += " (`recipes --show RECIPE` explains every key)"
        return f"unknown key {where!r}{advice}"
    if detail["type"] == "missing":
        return f"{where}: missing; {message}"
    if not where or isinstance(seen, Mapping):
        return f"{where}: {message}" if where else message
    number = detail["type"] in ("string_type", "path_type") and isinstance(seen, bool | int | float)
    remedy = "; put it in quotes to make it a YAML string" if number else ""
    return f"{where}: {message}, got {seen!r}{remedy}"


# A recipe as it will run


def shown(root: type[Settings], values: Mapping[str, Any]) -> str:
    """Write what a recipe says, and the defaults of what it does not, as YAML with comments: a recipe itself.

    Every key has its value and what it means; what the recipe sets itself is marked. The values are not validated.
    """
    return "\n".join(_lines(root, values, values, {}, ())) + "\n"


def _lines(
    root: type[Settings],
    whole: Mapping[str, Any],
    values: Mapping[str, Any],
    defaults: Mapping[str, Any],
    path: Sequence[str],
) -> Iterator[str]:
    """Yield the lines of a section: `values` are the recipe's, `defaults` are for what it says nothing of."""
    margin = "  " * len(path)
    for name, field in section_at(root, path, whole).model_fields.items():
        text, keywords = " ".join((field.description or "").split()), keywords_in(field)
        text += f" Keys: {', '.join(keywords.section.model_fields)}." if keywords else ""
        yield from textwrap.wrap(text, WIDTH, initial_indent=f"{margin}# ", subsequent_indent=f"{margin}# ")
        if name not in values and name not in defaults and field.is_required():
            yield f"{margin}# {name} is required"
            continue
        value = values[name] if name in values else defaults.get(name, _default(field))
        below = not keywords and any(map(is_section, arms(type_at(root, [*path, name], whole))))
        if below and isinstance(value, Mapping):
            yield f"{margin}{name}:"
            yield from _lines(root, whole, values.get(name) or {}, {} if name in values else value, [*path, name])
        else:
            yield f"{margin}{name}: {flow_yaml(value)}{'  # set by the recipe' if name in values else ''}"


def _default(field: FieldInfo) -> Any:
    return None if field.is_required() else to_jsonable_python(field.get_default(call_default_factory=True))
