"""What folders, tables, heads and classifiers record about the model that made them, so that they continue with it.

A damaged file counts as one that records nothing. The code that goes on to use it reports the damage.
"""

import os
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from midway_hub._utils.files.json import load_json, read_json
from midway_hub._utils.files.reuse import IDENTITY
from midway_hub._utils.files.shared_paths import located
from midway_hub.migrations.records import model_of_unnamed_head, model_of_unnamed_index, upgrade_model_path
from midway_hub.models.running.auxiliary import release_of_config
from midway_hub.registry import TOY_MODEL

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

MODEL = "model"  # key of the model's name, in records, heads and the metadata of files
DAMAGE = (OSError, ValueError)  # what reading a damaged record may raise


@dataclass(frozen=True)
class StoredModel:
    """The model that made a stored result.

    Attributes:
        name: Its name or path, if that was recorded.
        matches: Tells whether a network has the recorded digest, if there is one.
        processor: The settings of its image processor, if they were recorded.
    """

    name: str | None = None
    matches: Callable[[MidwayNetwork], bool] | None = None
    processor: Mapping[str, Any] | None = None


def name_to_store(net: Any) -> str | None:
    """Return the name or the absolute path that a network was loaded from; None for any other estimator."""
    report = getattr(net, "load_report", None)
    if report is None:
        return None
    return str(Path(report.name).resolve()) if report.is_local else report.name


def split_source(source: str) -> dict[str, str]:
    """Return the `kind` and the `name` in the `source` of a `LoadReport`; empty for any other text."""
    parts = re.match(r"(?P<kind>registry name|Hub repo|directory|file|encoder) (?P<name>.*)", source, re.DOTALL)
    return parts.groupdict() if parts else {}


def located_model(name: str, folder: Path) -> str:
    """Return what to load for a model's name or path, as a file in a folder has stored it."""
    return upgrade_model_path(name, located(name, folder))


def model_of_record(file: Path, *, has_other_head: bool = False) -> StoredModel | None:
    """Read the record of an output folder. With `has_other_head`, no checkpoint has the recorded digest."""
    try:
        record = read_json(file)
    except DAMAGE:
        return None
    name = located_model(text_at(record, MODEL) or model_of_unnamed_index(file.parent), file.parent)
    if not has_other_head:
        return _with_digest(name, object_at(record, "request"))
    if name:
        return StoredModel(name)

    # Without a name, the configuration tells the defaults apart.
    config = object_at(record, IDENTITY, "network", "config")
    return StoredModel(TOY_MODEL if "encoder" in config and config["encoder"] is None else _default_of(config))


def model_of_files(files: Iterable[Path]) -> StoredModel | None:
    """Read the metadata of the first that exists of some files of arrays, or tables."""
    from midway_hub.inference.core.array_files import read_metadata

    for file in filter(Path.is_file, files):
        try:
            metadata = object_at(read_metadata(file))
            request = object_at(load_json(text_at(metadata, "request")))
        except DAMAGE:
            continue
        name = split_source(text_at(metadata, MODEL)).get("name", "")
        if stored := _with_digest(located_model(name, file.parent), request):
            return stored
    return None


def model_of_head(head: str | os.PathLike[str] | None, *, offline: bool) -> StoredModel | None:
    """Read a saved head, or a checkpoint whose head is used. The errors are those of `attach_head`."""
    if head is None:
        return None
    from midway_hub.hub.credits import read_credits
    from midway_hub.hub.weight_files import CONFIG, read_object
    from midway_hub.models.storage.resolving import resolve_part

    folder = resolve_part(head, local_files_only=offline).directory
    config = read_object(folder / CONFIG)
    if isinstance(config.get(MODEL), str):
        return StoredModel(config[MODEL])
    return StoredModel(model_of_unnamed_head(origin.name for origin in read_credits(folder)) or _default_of(config))


def object_at(data: object, *keys: str) -> Mapping[str, Any]:
    """Return the JSON object below some nested keys; an empty one if the data has another shape."""
    if not isinstance(data, Mapping):
        return {}
    return object_at(data.get(keys[0]), *keys[1:]) if keys else data


def text_at(data: object, key: str) -> str:
    """Return a string of a JSON object; an empty one if the data has another shape."""
    value = object_at(data).get(key)
    return value if isinstance(value, str) else ""


def _default_of(config: Mapping[str, Any]) -> str:
    names_release = text_at(config.get("flow_head"), "auxiliary")
    return release_of_config(config if names_release else {}).full_model


def _with_digest(name: str, request: Mapping[str, Any]) -> StoredModel | None:
    if "network_sha256" not in request:
        return None
    return StoredModel(
        name=name or None,
        matches=partial(_has_digest, request["network_sha256"]),
        processor=object_at(request, "processor") or None,
    )


def _has_digest(digest: str, net: MidwayNetwork) -> bool:
    from midway_hub.models.storage.identity import network_digest

    return network_digest(net) == digest
