"""Whether the outputs of an earlier release's job were made from the inputs that are there today.

Those releases identified an input by its size and time, and later also by samples of its contents. That is compared
here, once: the job then gives the source a receipt, with a checksum of its input. Outputs that have no checksum either
are kept if they are readable, which misses some damage.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any, Literal

from midway_hub._utils.files.hashes import BLOCK_BYTES, RAW_SUFFIXES, fingerprint_files, sampled_blocks, sampled_hash

BY_PAIR = "pairs"  # stands for the fingerprint of a list in a flow record that has one for each of its pairs
UNCOMPRESSED_SUFFIXES = (*RAW_SUFFIXES, ".avi", ".y4m")

InputState = Literal["same", "changed", "unknown"]
"""A job keeps the outputs of the same input, refuses those of a changed one, and computes the others again."""


class EarlierInputs:
    """The inputs that a folder's record lists under `sources`.

    Args:
        record: That of `flow` or `segment`.
        pairs: The images of every pair of a list, by its name. A record may identify a list only as a whole.
    """

    def __init__(self, record: Mapping[str, Any], pairs: Mapping[str, Sequence[Path]]) -> None:
        self._times = record.get("sources", {})
        self._samples = record.get("identity", {}).get("files", {})
        self._is_overwritten = record.get("overwritten", False)  # so its files may be those of another request
        self._pairs = pairs
        self._state_of_list = cache(self._compare_list)

    def __contains__(self, name: str) -> bool:
        """Return whether the folder may have outputs of a source. Overwriting dropped the names of the others."""
        return self._is_overwritten or name in self._times or self._is_in_whole_list(name)

    def compare(self, name: str, files: Sequence[Path]) -> InputState:
        """Compare the files of a source with those that its outputs were made from."""
        if self._is_overwritten or name not in self:
            return "unknown"
        if name in self._times:
            return self._compare_entry(name, files)
        return self._state_of_list(_list_of(name))

    def _is_in_whole_list(self, name: str) -> bool:
        return name in self._pairs and self._times.get(_list_of(name), BY_PAIR) != BY_PAIR

    def _compare_list(self, name: str) -> InputState:
        files = [file for pair, images in self._pairs.items() if _list_of(pair) == name for file in images]
        return self._compare_entry(name, files)

    def _compare_entry(self, name: str, files: Sequence[Path]) -> InputState:
        has_same_times = self._times[name] == fingerprint_files(files)
        return _compare_files(files, self._samples.get(name), has_same_times=has_same_times)


def kept_by_overwriting(record: Mapping[str, Any]) -> dict[str, Any]:
    """Return what still holds of a folder's record when the folder gets another request."""
    return {"overwritten": True} if "sources" in record or "overwritten" in record else {}


def compare_array_input(request: Mapping[str, Any], paths: Sequence[Path], files: Sequence[Path]) -> InputState:
    """Compare a source with the one that a file of arrays was made from, if the file has no checksum of its input.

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
    return _compare_files(files, sample, has_same_times=request.get("source") == described)


def _compare_files(files: Sequence[Path], sample: str | None, *, has_same_times: bool) -> InputState:
    """Compare files with the hash of their samples, if the release recorded one, and with their sizes and times."""
    if sample is None:
        return "same" if has_same_times else "changed"
    if sample != sampled_hash(files):
        return "changed"

    # With other times, equal samples count only where they would show any ordinary edit.
    if not has_same_times and any(map(_may_hide_edits, files)):
        return "unknown"
    return "same"


def _may_hide_edits(file: Path) -> bool:
    return file.suffix.lower() in UNCOMPRESSED_SUFFIXES and file.stat().st_size > sampled_blocks(file) * BLOCK_BYTES


def _list_of(pair: str) -> str:
    return pair.rpartition("/")[0]
