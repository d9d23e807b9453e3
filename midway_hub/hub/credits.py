"""Licences and credit for the weights that a checkpoint contains or was derived from.

A loaded network keeps them as `origins` and saves them in `credits.json`, so that its card can always give the credit
that a licence such as CC-BY requires.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any

from huggingface_hub import metadata_load
from yaml import YAMLError

from midway_hub._utils.files import write_json
from midway_hub._utils.shared_paths import without_folders
from midway_hub.hub.connection import WeightsError
from midway_hub.hub.registered import Registered
from midway_hub.hub.repository import Repository
from midway_hub.hub.resolution import locate
from midway_hub.hub.resolved import Resolved
from midway_hub.hub.weight_files import CARD, CONVERSION, CREDITS, read_note
from midway_hub.registry import ENCODERS, get_entry, is_encoder, of_file, of_repository

OUR_LICENCE = "apache-2.0"


@dataclass(frozen=True)
class Origin:
    """Weights that a checkpoint contains or was derived from."""

    name: str
    repo_id: str | None = None  # Hub repository, if they are published
    licence: str | None = None  # SPDX identifier, if known
    citation: str | None = None  # whom to credit, if known


ENCODER_ORIGINS = {
    "timm:vit_small_patch16_224.dino": Origin(
        name="DINO ViT-S/16",
        repo_id="timm/vit_small_patch16_224.dino",
        licence="Apache-2.0",
        citation="Caron et al., Emerging Properties in Self-Supervised Vision Transformers, ICCV 2021.",
    ),
    "transformers:facebook/dinov2-small": Origin(
        name="DINOv2-small",
        repo_id="facebook/dinov2-small",
        licence="Apache-2.0",
        citation="Oquab et al., DINOv2: Learning Robust Visual Features without Supervision, 2023.",
    ),
}


def encoder_origin(source: str) -> Origin:
    """Return the origin of an external encoder such as `timm:NAME`; of most, only the name is known."""
    return ENCODER_ORIGINS.get(ENCODERS.get(source, source), Origin(without_folders(source)))


def origin_of(
    name_or_path: str | os.PathLike[str],
    *,
    revision: str | None = None,
    cache_dir: str | os.PathLike[str] | None = None,
    token: str | bool | None = None,
) -> Origin:
    """Return the origin of a checkpoint: the registered checkpoint that it derives from, or else itself.

    Arguments are those of `resolve`.
    """
    if is_encoder(name_or_path):
        return encoder_origin(str(name_or_path))
    location = locate(name_or_path, revision, cache_dir, token=token)
    if isinstance(location, Registered):
        return registered_origin(location.entry.name)
    if isinstance(location, Path):
        folder = location if location.is_dir() else location.parent
        return next(iter(folder_origins(folder, location.name)), Origin(location.name))
    return origin_of_repository(location)


def origin_of_repository(repository: Repository) -> Origin:
    """Return the origin of a Hub repository's weights, from its card. They need not be a Midway Network's."""
    try:
        card = repository.fetch_if_published(CARD)
    except WeightsError:  # the weights are in the cache, and the Hub is unreachable
        card = None
    return _origin_from_card(card, repository.repo_id, repo_id=repository.repo_id)


def registered_origin(name: str) -> Origin:
    """Return the origin of a registered checkpoint; a composition has the repository of its base."""
    entry = get_entry(name)
    repo_id = entry.repo_id if entry.base is None else registered_origin(entry.base).repo_id
    return Origin(entry.name, repo_id, entry.licence, entry.citation)


def origins_of(resolved: Resolved, name_or_path: str | os.PathLike[str]) -> tuple[Origin, ...]:
    """List the licensed weights that a checkpoint contains or was made from, without asking the Hub.

    Args:
        resolved: The checkpoint's files.
        name_or_path: What they were resolved from.
    """
    if resolved.kind == "registry name":
        entry = get_entry(resolved.name)
        own = registered_origin(entry.name)
        parts = [entry.base, *(str(head.name) for head in entry.heads)] if entry.base else []
        part_origins = map(registered_origin, parts)
        others = [part for part in part_origins if part.citation != own.citation or part.licence != own.licence]
        return merged([own], others)
    if resolved.commit is not None:
        return folder_origins(resolved.directory, resolved.name, repo_id=resolved.name)
    file = Path(name_or_path).expanduser()
    return folder_origins(file.parent if file.is_file() else resolved.directory, resolved.name)


def folder_origins(folder: Path, name: str, *, repo_id: str | None = None) -> tuple[Origin, ...]:
    """List the licensed weights that a folder names: in its conversion record, its card and its credits."""
    released = of_file(str(read_note(folder / CONVERSION).get("source", {}).get("file")))
    recorded = merged([registered_origin(released)] if released else [], read_credits(folder))

    # A card that merely repeats a recorded licence adds nobody to credit, unless its repository does.
    stated = _origin_from_card(folder / CARD, name, repo_id)
    is_repeated = any(str(origin.licence).lower() == str(stated.licence).lower() for origin in recorded)
    if stated.licence is None or (is_repeated and (repo_id is None or stated.name != repo_id)):
        return recorded
    return merged([stated], recorded)


def merged(*groups: Iterable[Origin]) -> tuple[Origin, ...]:
    """Join lists of origins, in order and without repetitions."""
    return tuple(dict.fromkeys(origin for group in groups for origin in group))


def licence_of(origins: Sequence[Origin]) -> str | None:
    """Return the licence for the header of a card: the first that is not this package's own, if there is one."""
    licences = [origin.licence.lower() for origin in origins if origin.licence]
    return min(licences, key=lambda licence: licence == OUR_LICENCE, default=None)


def read_credits(folder: Path) -> tuple[Origin, ...]:
    """Read the origins that were saved in a folder; damaged entries are left out."""
    entries = read_note(folder / CREDITS).get("origins")
    origins = []
    for entry in entries if isinstance(entries, list) else ():
        values: Any = {field.name: entry.get(field.name) for field in fields(Origin)} if isinstance(entry, dict) else {}
        if values.get("name") and all(isinstance(value, str | None) for value in values.values()):
            origins.append(Origin(**values))
    return tuple(origins)


def write_credits(folder: Path, origins: Sequence[Origin]) -> None:
    """Save origins in a folder, replacing those of the weights that were there before."""
    if origins:
        write_json(folder / CREDITS, {"origins": [asdict(origin) for origin in origins]})
    else:
        (folder / CREDITS).unlink(missing_ok=True)


def _origin_from_card(card: Path | None, name: str, repo_id: str | None = None) -> Origin:
    if card is None or not card.is_file():
        return Origin(name, repo_id)
    try:
        header = metadata_load(card) or {}
    except (OSError, ValueError, YAMLError):  # a broken card must not prevent loading the weights
        header = {}

    bases = header.get("base_model")
    for base in bases if isinstance(bases, list) else [bases]:
        for known in of_repository(str(base)):
            return replace(registered_origin(known), name=str(base))
    licence = header.get("license")
    return Origin(name, repo_id, licence if isinstance(licence, str) else None)
