"""Which file of features belongs to each row of a table. The videos need not exist."""

import os
import shlex
from collections import defaultdict
from collections.abc import Iterable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from midway_hub._utils.messages import some_of
from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.media.finding import IMAGE_SUFFIXES, VIDEO_SUFFIXES
from midway_hub.media.list_parsing import ListedClip, parse_data_frame, parse_lines, trimmed_name
from midway_hub.media.listed_paths import endings, normal_path, with_hashed_folders, with_split_folder
from midway_hub.media.path_lists import spellings
from midway_hub.media.splits import SPLITS
from midway_hub.media.text import read_lines

EXTENSIONS = frozenset((*VIDEO_SUFFIXES, *IMAGE_SUFFIXES))

type Part = tuple[float, float] | None
type FilesByPath = dict[tuple[str, Part], list[ExtractedFile]]


class MatchedTable:
    """The rows of a table, each with its file.

    Args:
        table: The path of a list, or a data frame.
        files: Those of a folder of features.
        folder: That folder, for messages.

    Attributes:
        rows: The rows that name a clip.
        has_labels: Whether the table has a column of labels.
        paths: The normal path of each row.
        files: The file of each row; None if it has none.

    Raises:
        OSError: The list cannot be read.
        TypeError: `table` is neither a path nor a data frame.
        ValueError: The list is malformed or empty, several files fit a row, or two different paths fit one file.
    """

    def __init__(self, table: Any, files: Sequence[ExtractedFile], folder: Path) -> None:
        self._folder = folder
        self._stored = files
        self._index = _FileIndex(files)
        if isinstance(table, str | os.PathLike):
            self._path: Path | None = Path(table).expanduser()
            parsed = parse_lines(read_lines(self._path), self._path, self._index.has_path)
        elif hasattr(table, "columns"):
            self._path = None
            parsed = parse_data_frame(table)
        else:
            raise TypeError(f"table must be the path of a list or a data frame, got {type(table).__name__}")
        if not parsed.clips:
            raise ValueError(f"{self.name} lists no clips; expected one path per line, which a label may follow")

        self.rows = parsed.clips
        self.has_labels = parsed.has_labels
        self.paths = [normal_path(row.path) for row in self.rows]
        self.files = self._match(has_youtube_ids=parsed.has_youtube_ids)

    @property
    def name(self) -> str:
        return str(self._path or "the table")

    def place_of(self, position: int) -> str:
        """Return what messages call one of `rows`."""
        row = self.rows[position]
        return f"{self._path}, line {row.line}" if self._path else f"row {row.row} of the table"

    def select(self, split: str | None, *, skip_missing: bool) -> list[tuple[int, ExtractedFile]]:
        """Return the position in `rows` and the file of each row of a split.

        Raises:
            ValueError: The table has no such split.
            FileNotFoundError: One of its rows has no file; with `skip_missing`, none has one.
        """
        positions = range(len(self.rows)) if split is None else self._positions_of(split)
        selected = [(position, file) for position in positions if (file := self.files[position]) is not None]
        if len(selected) < len(positions) and not (skip_missing and selected):
            first = next(position for position in positions if self.files[position] is None)
            kind = self._stored[0].settings["kind"]
            command = shlex.join(["midway-hub", kind, str(self._path or "TABLE.csv"), "-o", str(self._folder)])
            hint = ", or pass skip_missing=True" if selected else f". It has sources such as {self._stored[0].source}"
            raise FileNotFoundError(
                f"{len(positions) - len(selected)} of {len(positions)} rows have no file in {self._folder}, such as "
                f"{_describe(self.rows[first])} in {self.place_of(first)}; run `{command}` with the options that made "
                f"that folder{hint}"
            )
        return selected

    def _positions_of(self, split: str) -> list[int]:
        name = _split_name(str(split))
        if positions := [position for position, row in enumerate(self.rows) if _split_name(row.split) == name]:
            return positions
        if splits := [repr(each) for each in dict.fromkeys(row.split for row in self.rows) if each]:
            raise ValueError(f"{self.name} has the splits {some_of(splits)}, got split={split!r}; choose one of them")
        raise ValueError(f"{self.name} has no splits, got split={split!r}; add a column 'split', or leave split= out")

    def _match(self, *, has_youtube_ids: bool) -> list[ExtractedFile | None]:
        matches: list[ExtractedFile | None] = []
        first_rows: dict[int, int] = {}  # by the id of their file
        paths = self.paths if has_youtube_ids or not self._path else with_split_folder(self.paths, self._path)
        for position, (row, path) in enumerate(zip(self.rows, paths, strict=True)):
            candidates = self._index.find(path, row.seconds)
            if has_youtube_ids and row.seconds:
                candidates = [*candidates, *self._index.find(trimmed_name(path, row.seconds), None)]
            if len(candidates) > 1:
                raise ValueError(
                    f"{self.place_of(position)}: several files fit {_describe(row)}: "
                    f"{some_of([str(file.path) for file in candidates])}; write its path with more folders or with its "
                    "extension, or delete the files that are out of date"
                )
            if candidates and paths[first := first_rows.setdefault(id(candidates[0]), position)] != path:
                raise ValueError(
                    f"{candidates[0].path} fits both {paths[first]} in {self.place_of(first)} and {path} in "
                    f"{self.place_of(position)}; spell one clip in one way, or extract this table into a new folder"
                )
            matches.append(candidates[0] if candidates else None)
        return matches


class _FileIndex:
    """Finds files by a path and a part. A file's path is the one that its list wrote, or else its source."""

    def __init__(self, files: Sequence[ExtractedFile]) -> None:
        self._files = files
        self._paths = [*map(_path_of, files)]
        self._by_path = _by_paths(zip(self._paths, files, strict=True))

    def has_path(self, text: str) -> bool:
        """Return whether a text of a list is the path of a file, or the end of one in whole components."""
        return any(each in self._known_paths for each in spellings(text))

    def find(self, path: str, part: Part) -> list[ExtractedFile]:
        """Return the files with an equal path or source. Failing that, those where one path ends with the other."""
        if equal := self._by_path.get((path, part)) or self._by_source.get((path, part)):
            # A folder of frames may have the name of a video beside it, without the extension.
            return equal if len(equal) == 1 else [file for file in equal if _path_of(file) == path] or equal
        candidates: list[ExtractedFile] = []
        for spelling in {path, with_hashed_folders(path)} if self._has_listed_paths else {path}:
            whole, *shorter = endings(spelling)
            candidates += self._by_ending.get((whole, part), ())
            candidates += (file for ending in shorter for file in self._by_whole_path.get((ending, part), ()))
        return [*{id(file): file for file in candidates}.values()]

    @cached_property
    def _known_paths(self) -> set[str]:
        return {ending for path, _ in self._by_path for ending in (path, *endings(path))}

    @cached_property
    def _has_listed_paths(self) -> bool:
        return any(file.listed_path for file in self._files)

    @cached_property
    def _by_source(self) -> FilesByPath:
        return _by_paths((normal_path(file.source), file) for file in self._files if file.listed_path)

    @cached_property
    def _by_whole_path(self) -> FilesByPath:
        return _by_paths((endings(path)[0], file) for path, file in zip(self._paths, self._files, strict=True))

    @cached_property
    def _by_ending(self) -> FilesByPath:
        files = zip(self._paths, self._files, strict=True)
        return _by_paths((ending, file) for path, file in files for ending in endings(path))


def _path_of(file: ExtractedFile) -> str:
    return file.listed_path or normal_path(file.source)


def _by_paths(files: Iterable[tuple[str, ExtractedFile]]) -> FilesByPath:
    """Index files by their paths, with and without an extension."""
    index: FilesByPath = defaultdict(list)
    for path, file in files:
        index[path, file.part].append(file)
        stem, dot, extension = path.rpartition(".")
        if (dot + extension).lower() in EXTENSIONS:
            index[stem, file.part].append(file)
    return index


def _split_name(text: str) -> str:
    """Return one name for spellings such as `Train` and `training`."""
    return SPLITS.get(text.lower(), text.lower())


def _describe(row: ListedClip) -> str:
    return row.path if row.seconds is None else "{} from {:g} to {:g} seconds".format(row.path, *row.seconds)
