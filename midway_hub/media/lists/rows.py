"""A parsed list of clips, and its rows."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from midway_hub.media import finding
from midway_hub.media.lists.locations import Reference


class ListedClip(NamedTuple):
    """One row of a list.

    Attributes:
        line: The number of its line, from 1.
        row: Its position from 0 among the lines below the header that are not blank, as pandas counts them.
        path: As the list writes it. Once the clip is located, it is absolute or relative to the list's folder.
        labels: Its cell in each of the list's `label_columns`.
        seconds: Start and end of the part of the video that is meant, if the list gives them.
        split: The name of its split, such as `train`, if a table gives it.
        has_frame_count: Whether two integers follow the path, which mmaction2 writes after a folder of frames.
        reference: Once the clip is located, how the list wrote it; None for the id of a YouTube video.
        depth: Once the clip is located, how many of its path's folders lie below the root of the list's clips.
    """

    line: int
    row: int
    path: str
    labels: tuple[str, ...] = ()
    seconds: tuple[float, float] | None = None
    split: str = ""
    has_frame_count: bool = False
    reference: Reference | None = None
    depth: int = 0


@dataclass(frozen=True)
class ClipList:
    """A parsed list.

    Attributes:
        file: The list; None for a data frame.
        clips: In the order of their lines, repeated ones too.
        label_columns: The titles of the columns that could be its labels, the preferred one first.
        has_only_paths: Whether it has no other column.
        has_header: Whether its columns have titles.
        has_youtube_ids: Whether the paths are ids of YouTube videos, as in Kinetics.
        comments: The number of comment lines in a list without a header.
        unused_numbers: If the list gives no times, the titles of its numeric columns that have no meaning here.
    """

    file: Path | None
    clips: Sequence[ListedClip]
    label_columns: Sequence[str] = ()
    has_only_paths: bool = False
    has_header: bool = False
    has_youtube_ids: bool = False
    comments: int = 0
    unused_numbers: Sequence[str] = ()

    @property
    def name(self) -> str:
        """What messages call it."""
        return str(self.file or "the table")

    def place_of(self, clip: ListedClip) -> str:
        """Return what messages call one of its rows."""
        return f"{self.file}, line {clip.line}" if self.file else f"row {clip.row} of the table"

    def check_frame_count(self, clip: ListedClip, path: str) -> None:
        """Raise a ValueError if a row with two integers turns out to name a video, whose times they could be."""
        if clip.has_frame_count and finding.kind_of(path):
            raise ValueError(
                f"{self.place_of(clip)}: two numbers follow the name of {path}, which could be a start and an end, or "
                "a number of frames and a label; add a header such as path,time_start,time_end or path,frames,label"
            )


def trimmed_name(youtube_id: str, seconds: tuple[float, float]) -> str:
    """Return what the official download of Kinetics calls a clip, without the extension."""
    return f"{youtube_id}_{int(seconds[0]):06d}_{int(seconds[1]):06d}"
