"""Values that recipes had in earlier releases, so that the command that began a run still resumes it."""

import logging
from collections.abc import Sequence
from typing import Any, NamedTuple, TypeVar

from midway_hub.training.configuration.settings import Settings
from midway_hub.training.recipes import read_recipe
from midway_hub.training.recipes.configuration import Configuration

_log = logging.getLogger("midway_hub")

C = TypeVar("C", bound=Configuration)
S = TypeVar("S", bound=Settings)


class Revision(NamedTuple):
    """A change to the value that some recipes give a dotted key."""

    key: str
    old: Any
    new: Any


REVISIONS = (
    Revision("validation.held_out", 0.0, 0.2),
    Revision("method.base_lr", 1e-4, 5e-4),
    Revision("method.teacher_momentum", 0.996, 0.99),
)
"""Changes that affect what a run learns. Add one whenever such a value of a released recipe changes."""


def with_recipe_as_begun(requested: C, stored: C, *, kind: str) -> C:
    """Return the configuration to resume a run with: values that its recipe has changed since stay as they were.

    Args:
        requested: The present recipe with the user's overrides.
        stored: The configuration that the run began with.
        kind: The kind of run.

    Raises:
        OSError, ValueError: The recipe cannot be read.
    """
    for key, old, new in REVISIONS:
        path = key.split(".")
        is_revised = _value_at(stored.to_dict(), path) == old and _value_at(requested.to_dict(), path) == new
        if is_revised and _value_at(read_recipe(requested.recipe, kind=kind), path) == new:
            _log.info("%s stays %s, as when the run began; new runs of %s use %s", key, old, requested.recipe, new)
            requested = _replaced(requested, path, old)
    return requested


def _value_at(values: Any, path: Sequence[str]) -> Any:
    for name in path:
        values = values.get(name) if isinstance(values, dict) else None
    return values


def _replaced(settings: S, path: Sequence[str], value: Any) -> S:
    name, *rest = path
    return settings.model_copy(update={name: _replaced(getattr(settings, name), rest, value) if rest else value})
