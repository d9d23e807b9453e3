"""Which outputs were made from pixels or times that a later release has corrected.

Outputs record the revision of the decoding since 0.6. Releases 0.6 and 0.7 had revision 2, 0.5 had 1, and all before
it 0.
"""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from midway_hub.migrations.corrected_pixels import was_misread_by_0_4, was_misread_by_0_5
from midway_hub.migrations.corrected_times import was_mistimed_by_0_7


def revision_of_arrays(metadata: Mapping[str, str]) -> int:
    """Return the revision of a file of arrays with this metadata."""
    if (revision := metadata.get("revision", "")).isdecimal():
        return int(revision)
    return int(metadata.get("package_version", "").startswith("0.5."))


def revision_of_folder(record: Mapping[str, Any]) -> int:
    """Return the revision of the outputs in a folder with this record whose receipts state none."""
    return int("sources" not in record and "overwritten" not in record)


def revision_of_release(version: str) -> int:
    """Return the revision of an output that states only the version of the package, which is then at most 0.8."""
    release = tuple(map(int, version.split(".")[:2]))
    return sum(release >= first for first in ((0, 5), (0, 6), (0, 8)))


def was_misread(paths: Iterable[Path], revision: int) -> bool:
    """Return whether any image or clip may have had other pixels or times in a revision. It errs towards True."""
    corrections = (was_misread_by_0_4, was_misread_by_0_5, was_mistimed_by_0_7)[revision:]
    return any(is_corrected(path) for path in paths for is_corrected in corrections)
