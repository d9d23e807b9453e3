"""What earlier releases recorded in the folders, files and tables of jobs."""

from collections.abc import Iterable, Mapping
from typing import Any

BY_PAIR = "pairs"  # stands for the fingerprint of a list in a flow record that has one for each of its pairs


def whole_lists(sources: Mapping[str, str], lists: Iterable[str]) -> list[str]:
    """Return those lists of pairs that a flow record identifies as a whole, instead of pair by pair."""
    return [name for name in lists if sources.get(name, BY_PAIR) != BY_PAIR]


def input_of_arrays(stored: Mapping[str, Any], request: Mapping[str, Any], is_sample_proof: bool) -> tuple[bool, bool]:
    """Compare the input of a file of arrays that has no checksum of it, but only its times, or samples of it too.

    Args:
        stored: The file's request.
        request: The present one.
        is_sample_proof: Whether samples of this input would show any ordinary edit.

    Returns:
        Whether the samples decide instead of the times; and whether the input counts as the same if they agree.
    """
    return "files" in stored.get("identity", {}), stored.get("source") == request["source"] or is_sample_proof


def table_keys(keys: set[tuple[str, str]]) -> set[tuple[str, str | None]]:
    """Add to the values of the columns `file` and `path` how a table without the latter has them."""
    return {*keys, *((file, None) for file, _ in keys)}
