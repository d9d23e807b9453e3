"""Instructions and checks for the videos that the paper trains on. Downloads nothing."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from midway_hub._console import text_table
from midway_hub.media.finding import SPLITS, VIDEO_SUFFIXES, files_in, split_folder
from midway_hub.media.video import FrameReader, VideoError, open_video

LICENCE = "CC-BY, by the channels that published them"
BDD_FILES = {"train": 70_000, "val": 10_000, "test": 20_000}
_SPOTS = 5
_SLACK = 30.0


class Tour(NamedTuple):
    """A Walking Tours video."""

    name: str  # of its file here, without the suffix
    youtube: str  # its id there


TOURS = (
    Tour("amsterdam", "E07rTPgIvn0"),
    Tour("bangkok", "hUGcHvN4mME"),
    Tour("chiang_mai", "jyxIRzlkO_g"),
    Tour("istanbul", "mA9lYWyXMYU"),
    Tour("kuala_lumpur", "yLTycPjm0nk"),
    Tour("singapore", "aUJl46bEWYo"),
    Tour("stockholm", "Jr9x-RB4E1U"),
    Tour("venice", "fGX0Te6pFvk"),
    Tour("wildlife", "YcI_UXfMTgo"),
    Tour("zurich", "_NmYvuEILw4"),
)


def instructions() -> str:
    """Return what to get and how to name it."""
    lines = "\n".join(f"  {tour.name + '.mp4':<18} https://www.youtube.com/watch?v={tour.youtube}" for tour in TOURS)
    return f"""\
Walking Tours: ten videos on YouTube, {LICENCE}. This command downloads nothing.
Get them with a tool of your choice, subject to its and YouTube's terms, and put them into one folder under these names:

{lines}

- Published at 3840x2160 and 60 frames per second, 59 min (wildlife) to 2 h 55 (bangkok), 1 h 38 on average.
- The paper trains on Venice alone, at 720p and 30 frames per second: that copy is enough, and cheaper to decode.
- List of ids: the dataset `shawshankvkt/Walking_Tours` on the Hugging Face Hub, whose card also names the licence.
- The videos show faces and number plates; decide whether to blur them before training.

Then run this command again with the folder; and `pack` the videos before training:
seeking in hours of video is slow."""


class Wanted(NamedTuple):
    """Expected properties of a video."""

    seconds: tuple[float, float]  # shortest and longest duration
    short_side: int  # pixels
    fps: float | None = None


TOUR = Wanted(seconds=(59 * 60.0, (2 * 60 + 55) * 60.0), short_side=720)
"""The shortest is Wildlife, the longest Bangkok; copies differ in size and rate."""
BDD_CLIP = Wanted(seconds=(40.0, 40.0), short_side=720, fps=30.0)


@dataclass(frozen=True)
class Found:
    """What is known of one video: its file's facts, positions that could be decoded of those asked, and remarks."""

    name: str
    path: Path | None = None
    seconds: float | None = None
    width: int | None = None
    height: int | None = None
    fps: float | None = None
    readable: int = 0
    asked: int = 0
    remarks: tuple[str, ...] = ()

    def cells(self) -> tuple[str, ...]:
        """Return the row of a table: name, minutes, pixels, frames per second, readable positions and remarks."""
        return (
            self.name,
            "-" if self.seconds is None else f"{self.seconds / 60:.1f}",
            "-" if self.width is None else f"{self.width}x{self.height}",
            "-" if self.fps is None else f"{self.fps:.2f}",
            f"{self.readable}/{self.asked}" if self.asked else "-",
            "; ".join(self.remarks) or "fine",
        )


@dataclass(frozen=True)
class FolderCheck:
    """The videos of a folder, missing ones included, and remarks about the folder as a whole."""

    videos: tuple[Found, ...]
    remarks: tuple[str, ...] = ()

    @property
    def complete(self) -> bool:
        return not self.remarks and all(not video.remarks for video in self.videos)

    def __str__(self) -> str:
        rows = [video.cells() for video in self.videos]
        table = text_table(("video", "minutes", "pixels", "fps", "readable", "remarks"), rows)
        return "\n".join([*self.remarks, table])


def check_walking_tours(folder: str | Path, *, progress: Callable[[str], None] | None = None) -> FolderCheck:
    """Check a folder of Walking Tours videos, named as `instructions()` says, or with the YouTube id in the name.

    `progress` is called with a file's name before it is opened. A FileNotFoundError says that there is no folder.
    """
    files, checked = videos_in(Path(folder)), []
    for tour in TOURS:
        path = next((p for p in files if p.stem.lower() == tour.name or tour.youtube in p.name), None)
        if path is not None and progress:
            progress(path.name)
        checked.append(check_video(tour.name, path, TOUR) if path else Found(tour.name, remarks=("missing",)))
    return FolderCheck(tuple(checked))


def check_bdd100k(
    folder: str | Path, *, split: str = "train", samples: int = 20, progress: Callable[[str], None] | None = None
) -> FolderCheck:
    """Check a folder of BDD100K videos: count the files and open some of them, spread evenly over the sorted list.

    `folder` is the flat one of a split (`bdd100k/videos/train`), or the one above it; `split` is train, val or test, by
    any of their usual names. `progress` is called with a file's name before it is opened.

    Raises:
        ValueError: There is no such split, or `samples` is negative.
    """
    known = SPLITS.get(split.lower())
    if known is None:
        raise ValueError(f"split must be one of {', '.join(BDD_FILES)}, got {split!r}")
    if samples < 0:
        raise ValueError(f"samples must be at least 0, got {samples}")
    below = split_folder(Path(folder) / split)
    files, wanted = videos_in(below if below.is_dir() else Path(folder), (".mov",)), BDD_FILES[known]
    remarks = () if len(files) == wanted else (f"found {len(files)} .mov files, but the {known} split has {wanted}",)
    checked = []
    for place in np.unique(np.linspace(0, len(files) - 1, samples if files else 0).astype(int)):
        if progress:
            progress(files[place].name)
        checked.append(check_video(files[place].name, files[place], BDD_CLIP))
    return FolderCheck(tuple(checked), remarks)


def videos_in(folder: Path, suffixes: Sequence[str] = VIDEO_SUFFIXES) -> tuple[Path, ...]:
    """List the videos of a flat folder in natural order; a FileNotFoundError says that there is none."""
    if not folder.is_dir():
        raise FileNotFoundError(f"{folder} is not a folder; give the folder that contains the videos")
    return files_in(folder, suffixes)


def check_video(name: str, path: Path, wanted: Wanted) -> Found:
    """Open a video and decode frames at several positions, from the first to the last."""
    try:
        with open_video(path, num_threads=1) as reader:
            spots = np.unique(np.linspace(0, len(reader) - 1, _SPOTS).astype(int)).tolist()
            broken = [spot for spot in spots if not _readable(reader, spot)]
            facts = (reader.duration, reader.width, reader.height, reader.fps)
    except (VideoError, OSError) as error:
        return Found(name, path, remarks=(f"cannot be opened: {error}",))
    remarks = (*_differences(*facts, wanted), *(f"frame {spot} cannot be decoded" for spot in broken))
    return Found(name, path, *facts, readable=len(spots) - len(broken), asked=len(spots), remarks=remarks)


def _readable(reader: FrameReader, spot: int) -> bool:
    try:
        reader.get_frames([spot])
    except VideoError:
        return False
    return True


def _differences(seconds: float, width: int, height: int, fps: float, wanted: Wanted) -> Iterator[str]:
    shortest, longest = wanted.seconds
    if not shortest - _SLACK <= seconds <= longest + _SLACK:
        yield f"lasts {seconds / 60:.1f} min, expected {shortest / 60:.1f} to {longest / 60:.1f} min"
    if min(width, height) < wanted.short_side:
        yield f"{width}x{height}, expected a short side of at least {wanted.short_side}"
    if wanted.fps is not None and abs(fps - wanted.fps) > 1:
        yield f"{fps:.2f} frames per second, expected about {wanted.fps:g}"
