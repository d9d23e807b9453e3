"""Choose the frames of a user's videos that a run trains on and holds out, before any of them is encoded."""

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from midway_hub.media.video import VideoError, open_video
from midway_hub.training.data.clip import find_pair_ranges, no_clip_error
from midway_hub.training.data.needs import PAIR
from midway_hub.training.data.packs.layout import PackSettings, frames_to_keep
from midway_hub.training.data.settings import GapSettings

MIN_FRAMES_PER_VIDEO = 32  # if the limit leaves fewer, some videos are left out instead
MAX_HELD_OUT_VIDEOS = 32  # that `choose_held_out` opens, unless they are very short
MIN_RUN_LENGTH = 8  # consecutive frames, where a video has more than its share of the limit


@dataclass(frozen=True)
class Footage:
    """The chosen frames, and the videos that are unusable.

    Attributes:
        training: Frame numbers by the name of the video.
        held_out: Likewise. They come after the video's training frames, if it has any.
        rejected: The reason for each unusable video, by its name.
    """

    training: dict[str, list[int]]
    held_out: dict[str, list[int]]
    rejected: dict[str, str]

    @property
    def frames(self) -> dict[str, list[int]]:
        """All chosen frame numbers, by the name of the video."""
        names = {**self.training, **self.held_out}
        return {name: self.training.get(name, []) + self.held_out.get(name, []) for name in names}


@dataclass(frozen=True)
class _Candidates:
    """The frames of a video, or of a part of it, at the wanted frame rate."""

    numbers: np.ndarray
    times: np.ndarray  # in the unit of the gap
    gap: tuple[float, float]

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, rows: np.ndarray) -> "_Candidates":
        return _Candidates(self.numbers[rows], self.times[rows], self.gap)

    @property
    def has_pair(self) -> bool:
        return len(self) > 0 and len(find_pair_ranges(self.times, self.gap)[0]) > 0

    def split(self, held_out: float) -> tuple["_Candidates", "_Candidates"]:
        """Return the frames before the last fraction `held_out` of the duration, and those in it."""
        is_late = self.times > self.times[-1] - held_out * (self.times[-1] - self.times[0])
        return self[~is_late], self[is_late]

    def choose(self, count: int) -> list[int]:
        """Return about `count` frame numbers in evenly spaced runs, of which at least one contains a pair."""
        first_frames, _, ends = find_pair_ranges(self.times, self.gap)
        run = max(MIN_RUN_LENGTH, int(np.median(ends[first_frames] - first_frames)) + 1)
        chosen = self[frames_to_keep(self.times, PackSettings(max_frames=max(count, run), run=run)).ravel()]
        if not chosen.has_pair:  # the runs fell into pauses of a variable frame rate
            chosen = self[np.arange(first_frames[0], len(self))[: max(count, run)]]
        return chosen.numbers.tolist()


def choose_footage(
    videos: Sequence[tuple[str, str]],
    gap: GapSettings,
    *,
    fps: float | None,
    max_frames: int | None,
    held_out: float,
    reader: str = "auto",
) -> Footage:
    """Choose frames from the videos' indexes.

    The last fraction `held_out` of each video is held out. Of the videos that are too short for a pair in both parts,
    that fraction is held out whole.

    Args:
        videos: (name, path) of each video.
        gap: The gap between the frames of a pair.
        fps: Frames to keep per second; None: all.
        max_frames: Frames to keep in total. Videos get equal shares, and what short ones leave goes to the others.
        held_out: From 0 to 0.5.
        reader: Name of the video reader.
    """
    # Open videos from all over the list, until each further one would leave too few frames for the others
    usable: dict[str, _Candidates] = {}
    rejected = {}
    reserved = 0
    for index in _spread_order(len(videos)):
        name, path = videos[index]
        try:
            candidates = _read_candidates(path, gap, fps, reader)
        except (VideoError, OSError) as error:
            rejected[name] = str(error).removeprefix(f"{path}: ")
            continue
        if not candidates.has_pair:
            length = f"{len(candidates)} frames" + (f" at {fps:g} fps or less" if fps else "")
            rejected[name] = no_clip_error(name, length, PAIR, gap, candidates.times).reason
            continue
        reserved += min(len(candidates), MIN_FRAMES_PER_VIDEO)
        if max_frames is not None and reserved > max_frames:
            break
        usable[name] = candidates

    # Split each video that is long enough
    usable = {name: usable[name] for name, _ in videos if name in usable}
    shares = _share_frames({name: len(candidates) for name, candidates in usable.items()}, max_frames)
    footage = Footage(training={}, held_out={}, rejected=rejected)
    short = []
    for name, candidates in usable.items():
        early, late = candidates.split(held_out)
        if early.has_pair and late.has_pair:
            footage.held_out[name] = late.choose(round(shares[name] * len(late) / len(candidates)))
            footage.training[name] = early.choose(shares[name] - len(footage.held_out[name]))
        else:
            footage.training[name] = candidates.choose(shares[name])
            short.append(name)

    # Hold out some of the others whole
    count = round(held_out * len(short))
    if held_out and not footage.held_out and len(short) > 1:
        count = max(1, count)
    for number in range(count):
        name = short[(number + 1) * len(short) // count - 1]
        footage.held_out[name] = footage.training.pop(name)
    return footage


def choose_held_out(
    videos: Sequence[tuple[str, str]], gap: GapSettings, *, held_out: float, reader: str = "auto"
) -> dict[str, int]:
    """Hold out footage as `choose_footage` does, but only of a few videos from all over the list.

    Returns:
        The number of the first held-out frame, by the name of the video; 0 for one that is held out whole.
    """
    max_frames = MAX_HELD_OUT_VIDEOS * MIN_FRAMES_PER_VIDEO
    footage = choose_footage(videos, gap, fps=None, max_frames=max_frames, held_out=held_out, reader=reader)
    return {name: frames[0] if name in footage.training else 0 for name, frames in footage.held_out.items()}


def _read_candidates(path: str, gap: GapSettings, fps: float | None, reader: str) -> _Candidates:
    with open_video(path, reader=reader) as video:
        numbers = frames_to_keep(video.timestamps, PackSettings(fps=fps)).ravel()
        return _Candidates(numbers, numbers if gap.unit == "frames" else video.timestamps[numbers], gap.range)


def _spread_order(count: int) -> list[int]:
    """Return the indices below `count` in bit-reversed order, in which every prefix is spread over the range."""
    return sorted(range(count), key=lambda index: f"{index:032b}"[::-1])


def _share_frames(lengths: dict[str, int], total: int | None) -> dict[str, int]:
    """Divide `total` equally, except that no video gets more than its length."""
    if total is None:
        return lengths
    shares: dict[str, int] = {}
    for name in sorted(lengths, key=lengths.__getitem__):
        shares[name] = min(lengths[name], total // (len(lengths) - len(shares)))
        total -= shares[name]
    return shares


def footage_of_earlier_release(
    videos: Sequence[tuple[str, str]], *, fps: float | None, max_frames: int | None, held_out: float, reader: str
) -> Footage:
    """Return the frames that a run which recorded none was started with: equal shares, split by their count.

    Unusable videos stay in the list, since the order of training depends on its length.
    """
    share = None
    if max_frames is not None:
        count = min(len(videos), max(1, max_frames // MIN_FRAMES_PER_VIDEO))
        videos = [videos[number * len(videos) // count] for number in range(count)]
        share = max_frames // count

    footage = Footage(training={}, held_out={}, rejected={})
    for name, path in videos:
        try:
            with open_video(path, reader=reader) as video:
                settings = PackSettings(fps=fps, max_frames=share, run=MIN_RUN_LENGTH)
                numbers = frames_to_keep(video.timestamps, settings).ravel().tolist()
        except (VideoError, OSError):
            numbers = []
        split = round((1 - held_out) * len(numbers))
        footage.training[name] = numbers[:split]
        if held_out:
            footage.held_out[name] = numbers[split:]
    return footage
