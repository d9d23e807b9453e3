"""What earlier releases recorded in the folders, files and tables of jobs.

They identified an input by its size and time, and later also by samples of its contents. That is compared here, once:
the job then gives the source a receipt, with a checksum of its input. Outputs that have no checksum either are kept if
they are readable, which misses some damage.
"""

import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

from midway_hub._utils.files.hashes import BLOCK_BYTES, RAW_SUFFIXES, fingerprint_files, sampled_blocks, sampled_hash
from midway_hub._utils.files.json import load_json

BY_PAIR = "pairs"  # stands for the fingerprint of a list in a flow record that has one for each of its pairs
UNCOMPRESSED_SUFFIXES = (*RAW_SUFFIXES, ".avi", ".y4m")

Record = Mapping[str, Any]


# Folders with a record


class EarlierInputs:
    """The inputs that a folder's record lists under `sources`.

    Args:
        record: That of `flow` or `segment`.
        pairs: The images of every pair of a list, by its name. A record may identify a list only as a whole.
    """

    def __init__(self, record: Record, pairs: Mapping[str, Sequence[Path]]) -> None:
        self._times = record.get("sources", {})
        self._samples = record.get("identity", {}).get("files", {})
        self._is_overwritten = record.get("overwritten", False)  # so its files may be those of another request
        self._pairs = pairs
        self._is_same_list = cache(self._compare_list)

    def __contains__(self, name: str) -> bool:
        """Return whether the folder may have outputs of a source. Overwriting dropped the names of the others."""
        return self._is_overwritten or name in self._times or self._is_in_whole_list(name)

    def is_same(self, name: str, files: Sequence[Path]) -> bool | None:
        """Return whether the outputs of a source were made from these files; None if the record does not tell."""
        if self._is_overwritten or name not in self:
            return None
        return self._compare(name, files) if name in self._times else self._is_same_list(_list_of(name))

    def _is_in_whole_list(self, name: str) -> bool:
        return name in self._pairs and self._times.get(_list_of(name), BY_PAIR) != BY_PAIR

    def _compare_list(self, name: str) -> bool | None:
        files = [file for pair, images in self._pairs.items() if _list_of(pair) == name for file in images]
        return self._compare(name, files)

    def _compare(self, name: str, files: Sequence[Path]) -> bool | None:
        return _is_same(files, self._samples.get(name), has_same_times=self._times[name] == fingerprint_files(files))


def kept_by_overwriting(record: Record) -> dict[str, Any]:
    """Return what still holds of such a record when its folder gets another request."""
    return {"overwritten": True} if "sources" in record or "overwritten" in record else {}


def upgrade_request(request: Record) -> dict[str, Any]:
    """Replace the bounds of the adaptive keyframes of 0.6 by the lower one, which is the fixed default."""
    keyframes = request.get("keyframes")
    return {**request, "keyframes": keyframes[0]} if isinstance(keyframes, list) else {**request}


def ignores_processor_size(request: Record) -> bool:
    """Return whether a folder of `segment` was begun without the processor's size, as all were up to 0.5."""
    return bool(request) and request.get("size") is None and "processor" not in request


def adaptive_videos(record: Record, folder: Path) -> dict[str, Any]:
    """Return the entry of a record that names the videos which were finished before `upgrade_request` applied."""
    bounds = record["request"].get("keyframes")
    if not isinstance(bounds, list):
        return {}
    overlays = [Path(name).with_suffix(".mp4").as_posix() for name in record.get("inputs", ())]
    finished = [name for name in overlays if (folder / name).is_file()]
    return {"finished with adaptive keyframes": {"keyframes": bounds, "files": finished}}


def _list_of(pair: str) -> str:
    return pair.rpartition("/")[0]


# Files of arrays


def upgrade_array_request(request: Record) -> dict[str, Any]:
    """Remove from the request of a file of arrays what it says about the input."""
    return {key: value for key, value in request.items() if key != "source"}


def is_input_of_arrays(request: Record, paths: Sequence[Path], files: Sequence[Path]) -> bool | None:
    """Do as `EarlierInputs.is_same` for a file of arrays without a checksum of its input.

    Args:
        request: The one in the file.
        paths: Those of the source.
        files: The same, with the images in place of a folder.
    """
    described: list[dict[str, Any]]
    if paths[0].is_dir():
        described = [{"frames": fingerprint_files(files)}]
    else:
        files = paths
        described = [{"bytes": status.st_size, "modified_ns": status.st_mtime_ns} for status in map(Path.stat, files)]
    sample = None
    with suppress(KeyError, TypeError):
        sample = request["identity"]["files"][""]
    return _is_same(files, sample, has_same_times=request.get("source") == described)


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


def table_keys(sources: Iterable[tuple[str, str, str]]) -> set[tuple[str, str | None]]:
    """Return the values of the columns `file` and `path` that tables of any release have for some sources.

    Args:
        sources: The `file` and the `path` of each, and its path as it was opened. The first tables had no `path`.
    """
    return {(file, each) for file, path, opened in sources for each in (path, opened, None)}


def started_cameras(files: Iterable[Path], cameras: Mapping[str, str]) -> Mapping[str, str]:
    """Return a LeRobot dataset's cameras by the suffixes that its written files use, which may contain `image`."""
    from pyarrow import parquet

    for file in files:
        with suppress(OSError, ValueError, KeyError, TypeError):
            stored = dict(load_json(parquet.read_schema(file.absolute()).metadata[b"request"])["cameras"])
            if [*stored.values()] == [*cameras.values()]:
                return stored
    return cameras


def _is_same(files: Sequence[Path], sample: str | None, *, has_same_times: bool) -> bool | None:
    """With other times, equal samples count only where they would show any ordinary edit."""
    if sample is None:
        return has_same_times
    if sample != sampled_hash(files):
        return False
    return True if has_same_times or not any(map(_may_hide_edits, files)) else None


def _may_hide_edits(file: Path) -> bool:
    return file.suffix.lower() in UNCOMPRESSED_SUFFIXES and file.stat().st_size > sampled_blocks(file) * BLOCK_BYTES
