"""What stored features record of where their video was, and whether a row of a table means that video.

An output is often named after its video's file alone, which does not tell `train/001.mp4` from `test/001.mp4`. So it
also records a `Location`, which a row's `Reference` is compared with. Neither looks at the disk. Folders may name the
user or the project, and are recorded only as digests.
"""

import json
import os
import re
import unicodedata
from collections.abc import Iterable, Sequence
from dataclasses import asdict, dataclass, replace
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple, Self

from midway_hub._utils.files.hashes import hashed_name
from midway_hub.media.finding import IMAGE_SUFFIXES, VIDEO_SUFFIXES
from midway_hub.media.lists.paths import normal_path
from midway_hub.media.splits import is_split_name, split_in_name, split_of_parent

LOCATION = "source_location"  # key of a file's metadata
FOLDER_DIGITS = 8  # of a digest
ROW_DIGITS = 16
EXTENSIONS = frozenset((*VIDEO_SUFFIXES, *IMAGE_SUFFIXES))

_FOLDER_DIGEST = re.compile(f"[0-9a-f]{{{FOLDER_DIGITS}}}")


class Reference(NamedTuple):
    """How a row of a table names its clip.

    Attributes:
        path: Its `normal_path`.
        folders: Those of its path, without `..`.
        name: The rest of its path, which may lack the extension.
        split: `train`, `val` or `test`, by a name in the row's cell, else by the table's name, else by its folder.
            It is empty if none of these tells.
        stated_split: The same, but without a folder that may be a project's, such as `dev` or `test_drive`.
        digest: Identifies the row by its path, its split and the table's name; empty in a data frame.
        absolute: The digests of all folders of its path, taking that as relative to the table; none in a data frame.
        in_split_table: Whether the table or its folder has exactly the name of a split, as `test.csv` has.
    """

    path: str
    folders: tuple[str, ...]
    name: str
    split: str
    stated_split: str
    digest: str
    absolute: tuple[str, ...]
    in_split_table: bool


class ReferenceMaker:
    """Makes the `Reference`s of the rows of a table, given its file; None stands for a data frame."""

    def __init__(self, table: Path | None) -> None:
        self._folders: tuple[str, ...] = ()
        self._name = self._split = self._stated_split = ""
        self._is_split_table = False
        if table is not None:
            *folders, name = _absolute_parts(table)
            *_, outer, folder = "", "", *folders
            self._folders = _digests(folders)
            self._name = f"{split_in_name(folder) or split_in_name(outer)}/{name}"  # which outlasts moving the table
            self._split = split_in_name(table.stem) or split_in_name(folder)
            self._stated_split = split_in_name(table.stem) or (split_of_parent(folder) if is_split_name(folder) else "")
            self._is_split_table = is_split_name(table.stem) or is_split_name(folder)

    def __call__(self, text: str, split_cell: str) -> Reference:
        path = normal_path(text)
        *parts, name = path.split("/")
        folders = tuple([part for part in parts if part not in ("", "..")])
        split, stated_split = self._split, self._stated_split
        if any(map(str.isalpha, split_cell)):  # and not the number of a fold
            split = stated_split = split_in_name(split_cell)
        if not self._name:
            return Reference(path, folders, name, split, stated_split, "", (), in_split_table=False)

        above = self._folders[: max(0, len(self._folders) - parts.count(".."))]
        digest = hashed_name(f"{self._name} {split} {path}")[:ROW_DIGITS]
        return Reference(
            path, folders, name, split, stated_split, digest, above + _digests(folders), self._is_split_table
        )


class Rank(NamedTuple):
    """How well a location fits a row. The largest is the best, and earlier fields count more."""

    folders_from_table: int  # all of the location's, if the row's path leads there from the table's folder; else 0
    is_listed: bool  # whether the video was extracted for this row
    is_equal: bool  # whether the row has its whole path, with or without the root
    is_confirmed: bool
    has_exact_name: bool  # rather than a name without the extension

    @property
    def is_direct(self) -> bool:
        """Whether more speaks for the location than that the ends of the paths agree."""
        return bool(self.folders_from_table or self.is_listed or self.is_equal)


@dataclass(frozen=True, slots=True)
class Location:
    """Where a video was when its features were extracted.

    The *root* is the input folder, or the one in which a list's clips were found.

    Attributes:
        folders: The digests of the root and of the folders below it. The root's parent precedes them if it names a
            split.
        name: That of the video.
        depth: How many of the folders lie below the root.
        split: The split that a folder names; empty if none does.
        split_depth: How many of the folders lie below that one.
        rows: The digests of the rows that named the video, if it was extracted from lists.
    """

    folders: tuple[str, ...]
    name: str
    depth: int
    split: str
    split_depth: int
    rows: tuple[str, ...] = ()

    @classmethod
    def of_video(cls, path: Path, depth: int, rows: Iterable[str]) -> Self:
        """Describe a video that lies `depth` folders below its root."""
        *folders, name = _absolute_parts(path)
        root = max(0, len(folders) - depth - 1)
        folders = folders[root - 1 if root and split_of_parent(folders[root - 1]) else root :]
        return cls(_digests(folders), name, depth, *_split_among(folders), tuple(sorted({*rows})))

    @classmethod
    def from_json(cls, text: str) -> Self:
        """Undo `to_json`."""
        fields = json.loads(text)
        return cls(**fields | {"folders": tuple(fields["folders"]), "rows": tuple(fields["rows"])})

    def to_json(self) -> str:
        return json.dumps(asdict(self))

    @property
    def names(self) -> tuple[str, ...]:
        """The video's name, and the same without its extension."""
        stem, dot, extension = self.name.rpartition(".")
        return (self.name, stem) if (dot + extension).lower() in EXTENSIONS else (self.name,)

    def fits(self, row: Reference) -> bool:
        """Return whether one of this path and a row's ends with the other, and no split is lost between them.

        A row of a list that the video was extracted from always fits.
        """
        is_ending = row.name in self.names and self.ends_like(_digests(row.folders))
        return is_ending and (row.digest in self.rows or self._keeps_split(row))

    def ends_like(self, folders: Sequence[str]) -> bool:
        """Return whether these folders end with the digests of some others, or the reverse."""
        return all(map(str.__eq__, reversed(self.folders), reversed(folders), strict=False))

    def rank(self, row: Reference) -> Rank:
        """Return how well this location fits a row."""
        return Rank(
            folders_from_table=self._folders_at(row),
            is_listed=row.digest in self.rows,
            is_equal=len(row.folders) in (self.depth, len(self.folders)),
            is_confirmed=self.confirms(row),
            has_exact_name=row.name == self.name,
        )

    def may_be(self, other: Location) -> bool:
        """Return whether two locations can be those of one video, as seen from different roots."""
        return self.name == other.name and self.ends_like(other.folders)

    def confirms(self, row: Reference) -> bool:
        """Return whether enough is recorded to be sure of the split of a row that fits."""
        return True

    def with_subfolders(self, folders: Sequence[str]) -> Self:
        """Return a location that also fits the `source` of features that were put into subfolders."""
        return replace(
            self,
            folders=self.folders + _digests(folders),
            depth=len(folders),
            split_depth=self.split_depth + len(folders),
        )

    def _keeps_split(self, row: Reference) -> bool:
        # The root's parent would be recorded if it named a split.
        if len(row.folders) > len(self.folders):
            return bool(self.split) or not split_of_parent(row.folders[-len(self.folders) - 1])
        return self._has_split_of(row)

    def _has_split_of(self, row: Reference) -> bool:
        """Return whether a row includes the folder of this split, is of that split, or leads here from its table."""
        return self.split in ("", row.split) or self.split_depth < len(row.folders) or self._folders_at(row) > 0

    def _folders_at(self, row: Reference) -> int:
        """Return the number of these folders if a row's path leads here from its table's folder, and otherwise 0."""
        return len(self.folders) if self.folders == row.absolute[-len(self.folders) :] else 0


class RootlessLocation(Location):
    """The location of a video whose file records only its path below an unknown root."""

    __slots__ = ()

    @classmethod
    def of_path(cls, path: str) -> list[Self]:
        """Return what a path may mean. If it was an absolute one, its folders are digests already."""
        *folders, name = [part for part in path.split("/") if part != ".."]
        locations = [cls(_digests(folders), name, len(folders), *_split_among(folders))]
        if folders and all(map(_FOLDER_DIGEST.fullmatch, folders)):
            locations.append(cls(tuple(folders), name, len(folders), "", 0))
        return locations

    def confirms(self, row: Reference) -> bool:
        split, split_depth = _split_among(row.folders)
        return (bool(split) and split_depth < len(self.folders)) or self.split == (split or row.split)

    def _keeps_split(self, row: Reference) -> bool:
        return not row.in_split_table or self._has_split_of(row)


def stored_locations(recorded: str, path: str) -> Sequence[Location]:
    """Return the locations of a file's video, given its `LOCATION`; without one, given the path that it records."""
    return [Location.from_json(recorded)] if recorded else RootlessLocation.of_path(path)


@lru_cache(maxsize=4096)
def folder_digest(name: str) -> str:
    return hashed_name(name)[:FOLDER_DIGITS]


def _digests(folders: Iterable[str]) -> tuple[str, ...]:
    return tuple(map(folder_digest, folders))


def _absolute_parts(path: Path) -> list[str]:
    """Return the components of a path below the anchor. A link keeps its name, as in the Hub's cache."""
    return [unicodedata.normalize("NFC", part) for part in Path(os.path.abspath(path)).parts[1:]]  # noqa: PTH100


def _split_among(folders: Sequence[str]) -> tuple[str, int]:
    """Return the split that the innermost of some folders names, and the number of folders below that one.

    A name with no other word comes first, so `test/training dog` is of the split `test`.
    """
    named = [(depth, name) for depth, name in enumerate(reversed(folders)) if split_in_name(name)]
    depth, name = max(named, key=lambda each: is_split_name(each[1]), default=(0, ""))
    return split_in_name(name), depth
