"""What earlier releases recorded about the source of a file of arrays, such as those of `features` and `motion`."""

import re
import unicodedata
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from midway_hub._utils.files.json import load_json


def upgrade_array_request(request: Mapping[str, Any]) -> dict[str, Any]:
    """Remove from the request of a file of arrays what it says about the input."""
    return {key: value for key, value in request.items() if key != "source"}


def seconds_in_name(path: Path, metadata: Mapping[str, str]) -> tuple[float, float] | None:
    """Return the seconds of a part from its output's name, `clip.mp4@2.0-4.0.npz`, which alone had them up to 0.7."""
    match = re.fullmatch(r"(.*)@([\d.]+(?:e[-+]\d+)?)-([\d.]+(?:e[-+]\d+)?|inf)", path.stem)
    if match is None or [match[1]] != load_json(metadata["source_name"]):
        return None
    return float(match[2]), float(match[3])


def source_of_linked_folder(source: str, path: Path, metadata: Mapping[str, str]) -> str:
    """Return the name by which its inputs knew the source of a file of arrays, given the recorded one.

    Up to 0.8, a link to a folder of frames recorded the name of its target. Only the output was named after the link.
    """
    if metadata.get("reader") != "images" or not re.match(r"0\.[0-8]\.", metadata.get("package_version", "0.0.")):
        return source
    folder, slash, _ = source.rpartition("/")
    return folder + slash + re.sub(r"@[\d.]+-[\d.]+$", "", path.stem)


def path_without_root(metadata: Mapping[str, str], source: str) -> str:
    """Return all that a file of arrays knew of its video's place up to 0.9: its path in a list, or else its source."""
    return metadata.get("listed_path") or unicodedata.normalize("NFC", source)


def predates_checksums(metadata: Mapping[str, str]) -> bool:
    """Return whether a file of arrays or a table with this metadata was written without checksums."""
    return "request" in metadata and "input_checksum" not in metadata
