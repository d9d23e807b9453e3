"""Folders that several runs and processes share: what one is to hold, and files that go when a cache is full."""

import json
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from midway_hub.media.files import read_json, shown, write_json
from midway_hub.media.finding import entries
from midway_hub.training.engine.files import differences

NAMED = 5  # differences


def claim(folder: Path, record: str, request: Mapping[str, Any], error: type[Exception] = ValueError) -> None:
    """Write into a new folder, as the JSON file `record`, what it is to hold; refuse one that holds anything else."""
    place, wanted = folder / record, json.loads(json.dumps(request))
    folder.mkdir(parents=True, exist_ok=True)
    if not place.is_file():
        others = entries(folder)
        if others and not place.is_file():  # by now, another process may have written it
            raise error(f"{folder} holds {others[0].name} and no {record}; choose a new folder")
        write_json(place, wanted)
    if found := changes(read_json(place, "choose another folder, or delete that one"), wanted):
        raise error(f"{folder} was filled otherwise: {found}; choose another folder, or delete that one")


def changes(there: Mapping[str, Any], here: Mapping[str, Any]) -> str:
    """Say how the record of a folder and the present request differ, key by key; empty where they are the same."""
    found = [f"{k} is {shown(old)} there, {shown(new)} here" for k, (old, new) in differences(there, here).items()]
    return "; ".join(found[:NAMED]) + (f"; and {len(found) - NAMED} more" if len(found) > NAMED else "")


def delete_oldest(files: Iterable[Path], room: int, *, spare: Callable[[Path], bool] = lambda path: False) -> int:
    """Delete the least recently used files until all take no more than `room` bytes; return what they take then.

    Those that `spare` names stay.
    """
    seen = []
    for path in files:
        with suppress(OSError):  # another process may have deleted it
            found = path.stat()
            seen.append((found.st_mtime_ns, found.st_size, path))
    held = sum(size for _, size, _ in seen)
    for _, size, path in sorted(seen):
        if held <= room:
            break
        if not spare(path):
            path.unlink(missing_ok=True)
            held -= size
    return held
