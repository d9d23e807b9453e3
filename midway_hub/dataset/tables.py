"""A table whose rows are matched with files of features. The videos need not exist."""

import os
import shlex
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from midway_hub._utils.messages import some_of
from midway_hub._utils.warnings import warn_user
from midway_hub.dataset.matching import Candidate, FileIndex, best_of
from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.media.lists.locations import Reference, ReferenceMaker
from midway_hub.media.lists.parsing import parse_data_frame, parse_lines
from midway_hub.media.lists.rows import ListedClip, trimmed_name
from midway_hub.media.splits import SPLITS, split_in_name
from midway_hub.media.text import read_lines

type Part = tuple[float, float] | None


class MatchedTable:
    """The rows of a table, each with its file.

    Args:
        table: The path of a list, or a data frame.
        files: Those of a folder of features.
        folder: That folder, for messages.

    Attributes:
        listed: The parsed table.
        references: How each of its clips is named.
        files: The file of each clip: that of its part, or else that of its whole video; None if it has neither.

    Raises:
        OSError: The list cannot be read.
        TypeError: `table` is neither a path nor a data frame.
        ValueError: The list is malformed or empty, several files fit a row, two different paths fit one file, or one
            clip is in two splits.
    """

    def __init__(self, table: Any, files: Sequence[ExtractedFile], folder: Path) -> None:
        self._folder = folder
        self._stored = files
        self._index = FileIndex(files)
        if isinstance(table, str | os.PathLike):
            path = Path(table).expanduser()
            self.listed = parse_lines(read_lines(path), path, self._index.has_path)
        elif hasattr(table, "columns"):
            self.listed = parse_data_frame(table)
        else:
            raise TypeError(f"table must be the path of a list or a data frame, got {type(table).__name__}")
        clips = self.listed.clips
        if not clips:
            raise ValueError(f"{self.listed.name} lists no clips; expected one path per line, which a label may follow")

        # A video may have many rows, and is looked up once.
        make_reference = ReferenceMaker(self.listed.file)
        references = {names: make_reference(*names) for names in dict.fromkeys((row.path, row.split) for row in clips)}
        videos = {names: self._parts_of(reference) for names, reference in references.items()}
        self.references = [references[row.path, row.split] for row in clips]
        self._matches = [
            self._choose(row, reference, videos[row.path, row.split])
            for row, reference in zip(clips, self.references, strict=True)
        ]
        self.files = [None if match is None else match.file for match in self._matches]
        self._refuse_shared_files()

    def place_of(self, position: int) -> str:
        """Return what messages call one of the clips."""
        return self.listed.place_of(self.listed.clips[position])

    def interval_of(self, position: int) -> Part:
        """Return the seconds that a clip selects within its file; None if that file has only these seconds."""
        clip, file = self.listed.clips[position], self.files[position]
        if clip.seconds is None or file is None or file.part:
            return None
        is_trimmed = self.listed.has_youtube_ids and trimmed_name(clip.path, clip.seconds) in file.source
        return None if is_trimmed else clip.seconds

    def select(self, split: str | None, *, skip_missing: bool) -> list[tuple[int, ExtractedFile]]:
        """Return the position among the clips and the file of each row of a split.

        Raises:
            ValueError: The table has no such split.
            FileNotFoundError: One of its rows has no file; with `skip_missing`, none has one.
        """
        positions = range(len(self.files)) if split is None else self._positions_of(split)
        matches = {position: match for position in positions if (match := self._matches[position])}
        if len(matches) < len(positions) and not (skip_missing and matches):
            first = next(position for position in positions if position not in matches)
            hint = " To leave such rows out, pass skip_missing=True." if matches else ""
            raise FileNotFoundError(
                f"{len(positions) - len(matches)} of {len(positions)} rows have no file in {self._folder}, such as "
                f"{_describe(self.listed.clips[first])} in {self.place_of(first)}. {self._remedy(first)}.{hint}"
            )

        doubtful = (each for each, match in matches.items() if not match.location.confirms(self.references[each]))
        if not self.listed.has_youtube_ids and (position := next(doubtful, None)) is not None:
            warn_user(
                f"files such as {matches[position].file.path} do not record whether their video is of the split that "
                f"{self.place_of(position)} means. If the videos of different splits share names, extract this table "
                "into a new folder"
            )
        return [(position, match.file) for position, match in matches.items()]

    def _positions_of(self, split: str) -> list[int]:
        clips, name = self.listed.clips, self.listed.name
        splits = dict.fromkeys(row.split for row in clips)
        if spellings := {each for each in splits if _split_name(each) == _split_name(str(split))}:
            return [position for position, row in enumerate(clips) if row.split in spellings]
        if known := [repr(each) for each in splits if each]:
            raise ValueError(f"{name} has the splits {some_of(known)}, got split={split!r}; choose one of them")
        raise ValueError(f"{name} has no splits, got split={split!r}; add a column 'split', or leave split= out")

    def _parts_of(self, reference: Reference) -> dict[Part, list[Candidate]]:
        """Return the files of a row's video, by their parts. A YouTube id is unique, so its folders do not count."""
        index = self._index
        parts = defaultdict(list)
        for each in index.with_name(reference.name) if self.listed.has_youtube_ids else index.find(reference):
            parts[each.file.part].append(each)
        return parts

    def _choose(self, row: ListedClip, reference: Reference, parts: Mapping[Part, list[Candidate]]) -> Candidate | None:
        of_part = parts.get(row.seconds, []) if row.seconds else []
        if self.listed.has_youtube_ids and row.seconds:
            of_part = [*of_part, *self._index.with_name(trimmed_name(row.path, row.seconds))]
        if not (candidates := best_of(reference, of_part, parts.get(None, []))):
            return None
        if len(candidates) > 1:
            raise ValueError(
                f"{self.listed.place_of(row)}: several files fit {_describe(row)}: "
                f"{some_of([str(each.file.path) for each in candidates])}; write its path with more folders or with "
                "its extension, or delete the files that are out of date"
            )
        self.listed.check_frame_count(row, candidates[0].file.source)
        return candidates[0]

    def _refuse_shared_files(self) -> None:
        """Raise a ValueError if two paths have one file, or if two splits have the same part of one."""
        clips, references = self.listed.clips, self.references
        first_of_file: dict[int, int] = {}  # positions, by the id of their file
        first_of_part: dict[tuple[int, Part], int] = {}
        for position, (row, file) in enumerate(zip(clips, self.files, strict=True)):
            if file is None:
                continue
            first = first_of_file.setdefault(id(file), position)
            if references[first].path != references[position].path:
                raise ValueError(
                    f"{file.path} fits both {clips[first].path} in {self.place_of(first)} and {row.path} in "
                    f"{self.place_of(position)}; spell one clip in one way, or extract this table into a new folder"
                )
            if not (split := split_in_name(row.split)):
                continue
            first = first_of_part.setdefault((id(file), row.seconds), position)
            if split_in_name(clips[first].split) != split:
                raise ValueError(
                    f"{file.path} fits {_describe(row)} both for the split {clips[first].split} in "
                    f"{self.place_of(first)} and for {row.split} in {self.place_of(position)}; if these are two "
                    "videos, write their folders in the paths, and otherwise delete one row"
                )

    def _remedy(self, position: int) -> str:
        """Say how a row can get a file."""
        reference = self.references[position]
        words = ["midway-hub", self._stored[0].settings["kind"], self.listed.file or "TABLE.csv", "-o", self._folder]
        extract = f"run `{shlex.join(map(str, words))}` with the options that made that folder"
        namesakes = self._index.with_name(reference.name)
        if not namesakes or self._parts_of(reference):
            return f"The folder has sources such as {self._stored[0].source}. To add the row's, {extract}"

        file, location = namesakes[0]
        origin = f"a folder whose name mentions the split {location.split}" if location.split else "another folder"
        return (
            f"{file.path} has that name, but is from {origin}. If it is the same video, write that folder in the "
            f"table's paths, as it was called then. Otherwise {extract}, or with another -o if the names clash"
        )


def _split_name(text: str) -> str:
    """Return one name for spellings such as `Train` and `training`."""
    return SPLITS.get(text.lower(), text.lower())


def _describe(row: ListedClip) -> str:
    return row.path if row.seconds is None else "{} from {:g} to {:g} seconds".format(row.path, *row.seconds)
