"""The keys of rows and cameras in the tables of earlier releases: those of embeddings, and of LeRobot datasets."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from midway_hub._utils.files.json import load_json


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
