"""How to obtain Walking Tours, and checks of local copies of it and of BDD100K. Nothing is downloaded."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

import numpy as np

from midway_hub._utils.console import text_table
from midway_hub.media.finding import VIDEO_SUFFIXES, files_in
from midway_hub.media.splits import SPLITS, split_folder
from midway_hub.media.video import FrameReader, VideoError, open_video

LICENCE = "CC-BY, by the channels that published them"
BDD_FILES = {"train": 70_000, "val": 10_000, "test": 20_000}  # number of videos in each split
_PROBE_FRAMES = 5  # frames that are decoded to check a video
_DURATION_TOLERANCE = 30.0  # seconds


class Tour(NamedTuple):
    """A Walking Tours video."""

    name: str  # local file name, without the extension
    youtube: str  # YouTube video id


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
    """Return instructions for obtaining the videos and naming their files."""
    lines = "\n".join(f"  {tour.name + '.mp4':<18} https://www.youtube.com/watch?v={tour.youtube}" for tour in TOURS)
    return f"""\
Walking Tours: ten videos on YouTube, {LICENCE}. This command downloads nothing.
Get them with a tool of your choice, subject to its and YouTube's terms, and put them into one folder under these names:

{lines}

- Published at 3840x2160 and 60 frames per second, 59 min (wildlife) to 2 h 55 (bangkok), 1 h 38 on average.
- The paper trains on Venice alone, at 720p and 30 frames per second: a copy at 720p is enough.
- List of ids: the dataset `shawshankvkt/Walking_Tours` on the Hugging Face Hub, whose card also names the licence.
- The videos show faces and number plates; decide whether to blur them before training.

Then run this command again with the folder. The paper's recipe reads frames at 30 per second:

  mkdir -p data/venice
  ffmpeg -i FOLDER/venice.mp4 -vf fps=30,scale=-2:720 data/venice/frame_%06d.png
  midway-hub train pretrain paper/wt_venice_vits data.path=data/venice data.frame_rate=30 -o runs/venice

For recipes that read videos, `pack` them first: seeking in hours of video is slow."""


class ExpectedVideo(NamedTuple):
    """Expected properties of a video."""

    seconds: tuple[float, float]  # shortest and longest duration
    short_side: int  # minimum, in pixels
    fps: float | None = None


# Wildlife is the shortest tour and Bangkok the longest. Copies differ in resolution and frame rate.
EXPECTED_TOUR = ExpectedVideo(seconds=(59 * 60.0, (2 * 60 + 55) * 60.0), short_side=720)
EXPECTED_BDD_CLIP = ExpectedVideo(seconds=(40.0, 40.0), short_side=720, fps=30.0)


@dataclass(frozen=True)
class Found:
    """The result of checking one video. Its properties are None if it is missing or cannot be opened.

    Attributes:
        readable: Number of probed frames that could be decoded.
        asked: Number of frames that were probed.
        remarks: The problems that were found; empty if there are none.
    """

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
        """Return a table row: name, minutes, resolution, frame rate, decodable frames and remarks."""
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
    """The result of checking a folder: one entry per video, even a missing one, and remarks on the folder itself."""

    videos: tuple[Found, ...]
    remarks: tuple[str, ...] = ()

    def __str__(self) -> str:
        rows = [video.cells() for video in self.videos]
        table = text_table(("video", "minutes", "pixels", "fps", "readable", "remarks"), rows)
        return "\n".join([*self.remarks, table])


def check_walking_tours(folder: str | Path) -> FolderCheck:
    """Check a folder of Walking Tours videos.

    Args:
        folder: Contains the videos, either named as in `instructions()` or with their YouTube id in the name.

    Raises:
        FileNotFoundError: The folder does not exist.
    """
    files = videos_in(Path(folder))
    results = []
    for tour in TOURS:
        path = next((file for file in files if file.stem.lower() == tour.name or tour.youtube in file.name), None)
        if path is None:
            results.append(Found(tour.name, remarks=("missing",)))
            continue
        results.append(check_video(tour.name, path, EXPECTED_TOUR))
    return FolderCheck(tuple(results))


def check_bdd100k(folder: str | Path, *, split: str = "train", samples: int = 20) -> FolderCheck:
    """Check a folder of BDD100K videos: count the files, and open a sample of them.

    Args:
        folder: The folder of a split (`bdd100k/videos/train`), or its parent.
        split: train, val or test, or another common name for one of them.
        samples: Number of videos to open, spread evenly over the sorted files.

    Raises:
        ValueError: There is no such split, or `samples` is negative.
        FileNotFoundError: The folder does not exist.
    """
    split_name = SPLITS.get(split.lower())
    if split_name is None:
        raise ValueError(f"split must be one of {', '.join(BDD_FILES)}, got {split!r}")
    if samples < 0:
        raise ValueError(f"samples must be at least 0, got {samples}")

    # Count the files
    subfolder = split_folder(Path(folder) / split)
    files = videos_in(subfolder if subfolder.is_dir() else Path(folder), (".mov",))
    expected_count = BDD_FILES[split_name]
    remarks: tuple[str, ...] = ()
    if len(files) != expected_count:
        remarks = (f"found {len(files)} .mov files, but the {split_name} split has {expected_count}",)

    # Open some of them
    results = []
    for index in np.unique(np.linspace(0, len(files) - 1, samples if files else 0).astype(int)):
        results.append(check_video(files[index].name, files[index], EXPECTED_BDD_CLIP))
    return FolderCheck(tuple(results), remarks)


def videos_in(folder: Path, suffixes: Sequence[str] = VIDEO_SUFFIXES) -> tuple[Path, ...]:
    """List the videos directly in a folder, in natural order.

    Raises:
        FileNotFoundError: The folder does not exist.
    """
    if not folder.is_dir():
        raise FileNotFoundError(f"{folder} is not a folder; give the folder that contains the videos")
    return files_in(folder, suffixes)


def check_video(name: str, path: Path, wanted: ExpectedVideo) -> Found:
    """Compare a video's properties with the expected ones, and decode a few frames from the first to the last."""
    try:
        with open_video(path, num_threads=1) as reader:
            probes = np.unique(np.linspace(0, len(reader) - 1, _PROBE_FRAMES).astype(int)).tolist()
            broken = [index for index in probes if not _can_decode(reader, index)]
            properties = (reader.duration, reader.width, reader.height, reader.fps)
    except (VideoError, OSError) as error:
        return Found(name, path, remarks=(f"cannot be opened: {error}",))

    remarks = (*_describe_mismatches(*properties, wanted), *(f"frame {index} cannot be decoded" for index in broken))
    return Found(name, path, *properties, readable=len(probes) - len(broken), asked=len(probes), remarks=remarks)


def _can_decode(reader: FrameReader, index: int) -> bool:
    try:
        reader.get_frames([index])
    except VideoError:
        return False
    return True


def _describe_mismatches(seconds: float, width: int, height: int, fps: float, expected: ExpectedVideo) -> Iterator[str]:
    shortest, longest = expected.seconds
    if not shortest - _DURATION_TOLERANCE <= seconds <= longest + _DURATION_TOLERANCE:
        yield f"lasts {seconds / 60:.1f} min, expected {shortest / 60:.1f} to {longest / 60:.1f} min"
    if min(width, height) < expected.short_side:
        yield f"{width}x{height}, expected a short side of at least {expected.short_side}"
    if expected.fps is not None and abs(fps - expected.fps) > 1:
        yield f"{fps:.2f} frames per second, expected about {expected.fps:g}"
