"""Licences and credit for the weights that a checkpoint contains or was derived from.

A loaded network keeps them as `origins` and saves them in `credits.json`, so that its card can always give the credit
that a licence such as CC-BY requires. Derived weights have no licence until their owner chooses one.
"""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, fields, replace
from pathlib import Path
from typing import Any

from huggingface_hub import metadata_load
from yaml import YAMLError

from midway_hub._utils.files.json import write_json
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub.hub.cache import read_note
from midway_hub.hub.errors import WeightsError
from midway_hub.hub.repository import Repository
from midway_hub.hub.sources import Resolved, locate
from midway_hub.hub.weight_files import CARD, CONVERSION, CREDITS
from midway_hub.registry import ENCODERS, RegistryEntry, get_entry, is_encoder, of_file, of_repository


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
    return ENCODER_ORIGINS.get(ENCODERS.get(source, source), Origin(shown_name(source)))


def find_origins(name_or_path: str | os.PathLike[str], *, revision: str | None = None) -> tuple[Origin, ...]:
    """List the origins of a checkpoint or head without downloading its weights.

    The first is the registered checkpoint that it derives from, or else itself.
    """
    if is_encoder(name_or_path):
        return (encoder_origin(str(name_or_path)),)
    source = locate(name_or_path, revision)
    if isinstance(source, RegistryEntry):
        return _registered_origins(source)
    if isinstance(source, Repository):
        credited: tuple[Origin, ...] = ()
        with suppress(WeightsError):  # it has no such file, or the Hub is unreachable
            credited = read_credits(source.fetch(CREDITS).parent)
        return merged([origin_of_repository(source)], credited)
    folder = source if source.is_dir() else source.parent
    return _folder_origins(folder, source.name) or (Origin(source.name),)


def origin_of_repository(repository: Repository) -> Origin:
    """Return the origin of a Hub repository's weights, from its card. They need not be a Midway Network's."""
    with suppress(WeightsError):  # it has no card, or the Hub is unreachable
        return _origin_from_card(repository.fetch(CARD), repository.repo_id, repository.repo_id)
    return Origin(repository.repo_id, repository.repo_id)


def registered_origin(name: str) -> Origin:
    """Return the origin of a registered checkpoint; a composition has the repository of its base."""
    entry = get_entry(name)
    repo_id = entry.repo_id if entry.base is None else registered_origin(entry.base).repo_id
    return Origin(entry.name, repo_id, entry.licence, entry.citation)


def origins_of(files: Resolved) -> tuple[Origin, ...]:
    """List the licensed weights that a checkpoint contains or was made from, without asking the Hub."""
    if files.is_local:
        return _folder_origins(files.directory, Path(files.name).name)
    if files.kind == "Hub repo":
        return _folder_origins(files.directory, files.name, repo_id=files.name)
    return _registered_origins(get_entry(files.name))


def _registered_origins(entry: RegistryEntry) -> tuple[Origin, ...]:
    """List a registered checkpoint, and those of its parts that need a credit of their own."""
    own = registered_origin(entry.name)
    parts = map(registered_origin, [entry.base, *(str(head.name) for head in entry.heads)] if entry.base else [])
    return merged([own], (part for part in parts if (part.citation, part.licence) != (own.citation, own.licence)))


def _folder_origins(folder: Path, name: str, *, repo_id: str | None = None) -> tuple[Origin, ...]:
    """List the licensed weights that a folder names: in its conversion record, its card and its credits."""
    released = _converted_release(folder)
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


def recorded_licence(folder: Path) -> str | None:
    """Return the licence of a folder's weights if they are a licensed checkpoint's, converted or saved unchanged."""
    released = _converted_release(folder)
    licence = read_note(folder / CREDITS).get("licence", released and get_entry(released).licence.lower())
    return licence if isinstance(licence, str) else None


def stated_licence(card: Path) -> str | None:
    """Return the licence in the header of a model card, if there is one."""
    licence = _card_header(card).get("license")
    return licence if isinstance(licence, str) else None


def read_credits(folder: Path) -> tuple[Origin, ...]:
    """Read the origins that were saved in a folder."""
    return parse_origins(read_note(folder / CREDITS).get("origins"))


def parse_origins(entries: object) -> tuple[Origin, ...]:
    """Return the origins in a JSON list; damaged entries are left out."""
    origins = []
    for entry in entries if isinstance(entries, list) else ():
        values: Any = {field.name: entry.get(field.name) for field in fields(Origin)} if isinstance(entry, dict) else {}
        if values.get("name") and all(isinstance(value, str | None) for value in values.values()):
            origins.append(Origin(**values))
    return tuple(origins)


def write_credits(folder: Path, origins: Sequence[Origin], *, licence: str | None = None) -> None:
    """Save the origins and the licence of a folder's weights, replacing those of the weights that were there before."""
    if origins:
        write_json(folder / CREDITS, {"origins": [asdict(origin) for origin in origins], "licence": licence})
    else:
        (folder / CREDITS).unlink(missing_ok=True)


def _converted_release(folder: Path) -> str | None:
    """Return the name of the registered checkpoint whose released file a folder was converted from, if any."""
    return of_file(str(read_note(folder / CONVERSION).get("source", {}).get("file")))


def _card_header(card: Path) -> dict[str, Any]:
    with suppress(OSError, ValueError, YAMLError):  # a missing or broken card must not prevent loading the weights
        return metadata_load(card) or {}
    return {}


def _origin_from_card(card: Path, name: str, repo_id: str | None) -> Origin:
    bases = _card_header(card).get("base_model")
    for base in bases if isinstance(bases, list) else [bases]:
        for known in of_repository(str(base)):
            return replace(registered_origin(known), name=str(base))
    return Origin(name, repo_id, stated_licence(card))
