"""Find the files of features that a row of a table means, by the locations that they record."""

import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import NamedTuple

from midway_hub.inference.features.folders import ExtractedFile
from midway_hub.media.lists.locations import Location, Reference, folder_digest, stored_locations
from midway_hub.media.lists.paths import spellings


class Candidate(NamedTuple):
    """A file, and a location of its video."""

    file: ExtractedFile
    location: Location


class FileIndex:
    """The files of a folder, by the ends of their videos' paths."""

    def __init__(self, files: Sequence[ExtractedFile]) -> None:
        self._by_ending: dict[tuple[str, ...], list[Candidate]] = defaultdict(list)  # of folders' digests and a name
        for file in files:
            for location in _locations_of(file):
                candidate = Candidate(file, location)
                for name in location.names:
                    for start in range(len(location.folders) + 1):
                        self._by_ending[*location.folders[start:], name].append(candidate)

    def has_path(self, text: str) -> bool:
        """Return whether a text of a list is the path of a video, or the end of one in whole components."""
        for spelling in spellings(text):
            *folders, name = [part for part in spelling.split("/") if part not in (".", "..")] or [""]
            if (*map(folder_digest, folders), name) in self._by_ending:
                return True
        return False

    def with_name(self, name: str) -> Sequence[Candidate]:
        """Return the videos of a name, which may lack the extension, in whichever folder."""
        return self._by_ending.get((name,), ())

    def find(self, row: Reference) -> list[Candidate]:
        """Return the files that fit a row, of any part. If it names a video directly, those of others are left out."""
        path = (*map(folder_digest, row.folders), row.name)
        candidates = [*self._by_ending.get(path, ())]
        for start in range(1, len(path)):
            candidates += self._by_whole_path.get(path[start:], ())

        fitting = [each for each in candidates if each.location.fits(row)]
        if len(fitting) < 2:
            return fitting
        direct = {each.location.folders for each in fitting if each.location.rank(row).is_direct}
        return [each for each in fitting if not direct or any(map(each.location.ends_like, direct))]

    @cached_property
    def _by_whole_path(self) -> dict[tuple[str, ...], list[Candidate]]:
        index = defaultdict(list)
        for path, candidates in self._by_ending.items():
            for each in candidates:
                if len(each.location.folders) == len(path) - 1:
                    index[path].append(each)
        return index


def best_of(row: Reference, of_part: Sequence[Candidate], whole: Sequence[Candidate]) -> Sequence[Candidate]:
    """Return the best of the files that fit a row. The file of its part comes before that of the same whole video."""
    if len(of_part) + len(whole) < 2:
        return of_part or whole
    best_parts, best_whole = _best(row, of_part), _best(row, whole)
    if not (best_parts and best_whole):
        return best_parts or best_whole
    part, video = best_parts[0].location, best_whole[0].location
    return best_parts if part.may_be(video) or part.rank(row) >= video.rank(row) else best_whole


def _best(row: Reference, candidates: Sequence[Candidate]) -> list[Candidate]:
    ranks = [each.location.rank(row) for each in candidates]
    best = max(ranks, default=None)
    return [*{each.file.path: each for each, rank in zip(candidates, ranks, strict=True) if rank == best}.values()]


def _locations_of(file: ExtractedFile) -> Iterator[Location]:
    """Yield the locations that a file records, and its `source` if that has other folders."""
    *folders, _ = unicodedata.normalize("NFC", file.source).split("/")
    for location in stored_locations(file.location, file.rootless_path):
        yield location
        if len(folders) > location.depth or not location.ends_like([*map(folder_digest, folders)]):
            yield location.with_subfolders(folders)
