"""How a request differs from the record of an earlier one."""

import json
from collections.abc import Mapping
from typing import Any

from midway_hub._utils.messages import shown, some_of


def as_json(values: Any) -> Any:
    """Return values as they are read back from a JSON file, with lists for tuples."""
    return json.loads(json.dumps(values))


def flatten(nested: Mapping[str, Any], separator: str = ".") -> dict[str, Any]:
    """Join the keys of nested mappings: `{"a": {"b": 1}}` becomes `{"a.b": 1}`."""
    flat: dict[str, Any] = {}
    for name, value in nested.items():
        if isinstance(value, Mapping) and value:
            flat.update({f"{name}{separator}{inner}": leaf for inner, leaf in flatten(value, separator).items()})
        else:
            flat[str(name)] = value
    return flat


def differences(old: Any, new: Any, key: str = "") -> dict[str, tuple[Any, Any]]:
    """Return the dotted keys whose values differ, each with the old and the new one (None where there is none)."""
    if isinstance(old, Mapping) and isinstance(new, Mapping):
        differing: dict[str, tuple[Any, Any]] = {}
        for name in [*old, *(name for name in new if name not in old)]:
            differing |= differences(old.get(name), new.get(name), f"{key}.{name}" if key else str(name))
        return differing
    return {} if old == new else {key: (old, new)}


def changes(record: Mapping[str, Any], request: Mapping[str, Any]) -> str:
    """Say how a request differs from the record of an earlier one, key by key; empty where they are the same."""
    differing = differences(record, as_json(request)).items()
    return some_of([f"{key} was {shown(old, 70)}, now {shown(new, 70)}" for key, (old, new) in differing], 8, "; ")
