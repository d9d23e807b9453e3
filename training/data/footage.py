"""Choose the frames of a user's videos that a run trains on and holds out, before any of them is encoded."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace

import numpy as np

from midway_hub.media.video import FrameReader, VideoError, open_video
from midway_hub.training.data.clip import TIME_TOLERANCE, DecodedFrame, find_pair_ranges, no_clip_error
from midway_hub.training.data.contrast import needs_stretch
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.packs.layout import PackSettings, frames_to_keep
from midway_hub.training.data.settings import GapSettings
from midway_hub.training.data.shots import Scan, scan_frames

MIN_FRAMES_PER_VIDEO = 32  # if the limit leaves fewer, some videos are left out instead
MAX_HELD_OUT_VIDEOS = 32  # that `choose_held_out` opens, unless they are very short
MIN_RUN_LENGTH = 8  # consecutive frames, where a video has more than its share of the limit
SANDWICH_LENGTH = 32  # consecutive frames that a sandwich takes for its video; its offsets are fractions of that
QUIET_SHARE = 0.5  # if less of a video moves, or of its held-out end, only its moving moments are used
SEARCH_FACTOR = 16  # such a video is searched for motion in up to this many times its share of the frames
STILL = "nothing moves in it"
PHOTOGRAPHS = "its frames are unrelated photographs"

Decode = Callable[[str, list[int]], Iterable[DecodedFrame]]
"""Decodes some frames of the video with a given name. It leaves out those that are damaged."""


@dataclass(frozen=True)
class Footage:
    """The chosen frames, and the videos that are unusable.

    Attributes:
        training: Frame numbers by the name of the video.
        held_out: Likewise. They come after the video's training frames, if it has any.
        rejected: The reason for each unusable video, by its name.
        cuts: By video, the frames that no clip may share with an earlier frame.
        damaged: By video, the chosen frames that could not be decoded.
        quiet: The videos of which only the moments with motion are used.
        stretched: The videos whose range of values is mapped to the full scale.
    """

    training: dict[str, list[int]]
    held_out: dict[str, list[int]]
    rejected: dict[str, str]
    cuts: dict[str, list[int]] = field(default_factory=dict)
    damaged: dict[str, list[int]] = field(default_factory=dict)
    quiet: list[str] = field(default_factory=list)
    stretched: list[str] = field(default_factory=list)

    @property
    def frames(self) -> dict[str, list[int]]:
        """All chosen frame numbers, by the name of the video."""
        names = {**self.training, **self.held_out}
        return {name: self.training.get(name, []) + self.held_out.get(name, []) for name in names}

    @property
    def left_out(self) -> list[tuple[str, str]]:
        """The name of each video that is unusable or damaged, with the reason."""
        damaged = {
            name: f"{len(numbers)} frames from {numbers[0]} to {numbers[-1]} cannot be decoded; the others are used"
            for name, numbers in self.damaged.items()
        }
        return list((damaged | self.rejected).items())


@dataclass(frozen=True)
class _Candidates:
    """The frames of a video, or of a part of it, at the wanted frame rate."""

    numbers: np.ndarray
    times: np.ndarray  # in the unit of the gap
    ranks: np.ndarray  # among all candidates of the video; they jump where frames are left out
    cuts: np.ndarray  # the ascending frame numbers that start a shot
    gap: tuple[float, float]

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, rows: np.ndarray) -> _Candidates:
        return replace(self, numbers=self.numbers[rows], times=self.times[rows], ranks=self.ranks[rows])

    def keep(self, numbers: np.ndarray, scan: Scan) -> _Candidates:
        """Return the frames that have one of these numbers, with the cuts of a scan."""
        return replace(self[np.isin(self.numbers, numbers)], cuts=np.union1d(self.cuts, scan.numbers[scan.is_cut]))

    def shots(self, frames: Frames) -> list[np.ndarray]:
        """Return the rows of each shot that is long enough for a clip."""
        is_start = np.diff(np.searchsorted(self.cuts, self.numbers, side="right")) > 0
        if frames.kind in ("window", "sandwich"):  # unlike pairs, they would reach over frames that are missing
            is_start |= (np.diff(self.ranks) > 1) | (np.diff(self.times) > self.gap[1] + TIME_TOLERANCE)
        shots = np.split(np.arange(len(self)), np.flatnonzero(is_start) + 1)
        shots = [rows for rows in shots if _has_clip(self.times[rows], frames, self.gap)]
        if frames.kind == "sandwich" and shots:
            length = self.run_length(frames)
            return [part for rows in shots for part in np.array_split(rows, max(1, len(rows) // length))]
        return shots

    def usable(self, frames: Frames) -> _Candidates:
        """Return the frames of the shots that are long enough for a clip."""
        return self[np.concatenate([np.arange(0), *self.shots(frames)])]

    def split(self, held_out: float, *, by_count: bool) -> tuple[_Candidates, _Candidates]:
        """Return the frames before the last fraction `held_out` of the duration or of their count, and those in it."""
        positions = np.arange(len(self)) if by_count else self.times
        is_late = positions > positions[-1] - held_out * (positions[-1] - positions[0])
        return self[~is_late], self[is_late]

    def run_length(self, frames: Frames) -> int:
        """Return how many consecutive frames to keep together, so that a clip with the largest gap fits."""
        first_frames, _, ends = find_pair_ranges(self.times, self.gap)
        gap_length = int(np.median(ends[first_frames] - first_frames))
        minimum = SANDWICH_LENGTH if frames.kind == "sandwich" else MIN_RUN_LENGTH
        return max(minimum, _count_gaps(frames) * gap_length + 1)

    def choose(self, count: int, frames: Frames) -> _Candidates:
        """Return about `count` frames in evenly spaced runs, of which at least one contains a clip."""
        run = self.run_length(frames)
        chosen = self[frames_to_keep(self.times, PackSettings(max_frames=max(count, run), run=run)).ravel()]
        if chosen.shots(frames):
            return chosen

        # The runs fell on cuts, or into pauses of a variable frame rate
        shot = self[self.shots(frames)[0]]
        first = find_pair_ranges(shot.times, self.gap)[0][0]
        return shot[np.arange(first, len(shot))[: max(count, run)]]


def _count_gaps(frames: Frames) -> int:
    return max(1, frames.count - 1) if frames.kind == "window" else 1


def _has_clip(times: np.ndarray, frames: Frames, gap: tuple[float, float]) -> bool:
    """Return whether a clip with the largest gap fits. A pair has to fit in any case, since validation reads pairs."""
    if not len(times) or times[0] + _count_gaps(frames) * gap[1] > times[-1] + TIME_TOLERANCE:
        return False
    return len(find_pair_ranges(times, gap)[0]) > 0


class FootageChooser:
    """Reads the indexes of videos, and then chooses their frames.

    The last fraction `held_out` of each video is held out. Of the videos that are too short for a clip to train on and
    a pair to hold out, that fraction is held out whole.

    Args:
        paths: Of the videos, by their names.
        opener: Opens a video by its name.
        gap: The gap between consecutive frames of a clip.
        fps: Frames to keep per second; None: all.
        max_frames: Frames to keep in total. Videos get equal shares, and what short ones leave goes to the others.
        held_out: From 0 to 0.5.
        frames: The kind of clip to train on.
        cuts: By video, frame numbers that are known to start a shot.
        fps_key: What messages call the setting `fps`.
    """

    def __init__(
        self,
        paths: Mapping[str, str],
        opener: Callable[[str], FrameReader],
        gap: GapSettings,
        *,
        fps: float | None,
        max_frames: int | None,
        held_out: float,
        frames: Frames = PAIR,
        cuts: Mapping[str, np.ndarray] | None = None,
        fps_key: str = "fps",
    ) -> None:
        self._gap = gap
        self._held_out = held_out
        self._frames = frames
        self._rejected: dict[str, str] = {}
        self._stretched: set[str] = set()

        # Open videos from all over the list, until each further one would leave too few frames for the others
        names = list(paths)
        usable: dict[str, _Candidates] = {}
        reserved = 0
        for name in (names[index] for index in _spread_order(len(names))):
            try:
                with opener(name) as video:
                    timestamps = video.timestamps
                    if needs_stretch(video):
                        self._stretched.add(name)
            except (VideoError, OSError) as error:
                self._rejected[name] = str(error).removeprefix(f"{paths[name]}: ")
                continue

            known_cuts = (cuts or {}).get(name, np.arange(0))
            candidates = self._subsample(timestamps, fps, known_cuts)
            if not candidates.shots(frames):
                self._rejected[name] = self._explain(self._subsample(timestamps, None, known_cuts), fps_key, fps)
                continue
            minimum = 0 if frames.count <= PAIR.count else candidates.run_length(frames) + MIN_RUN_LENGTH
            reserved += min(len(candidates), max(MIN_FRAMES_PER_VIDEO, minimum))
            if usable and max_frames is not None and reserved > max_frames:
                break
            usable[name] = candidates

        self._usable = {name: usable[name] for name in names if name in usable}
        self._shares = _share_frames({name: len(each) for name, each in self._usable.items()}, max_frames)

    def choose(self, decode: Decode | None = None) -> Footage:
        """Choose the frames by their times. With `decode`, also avoid damage, cuts and long still periods."""
        stretched = [name for name in self._usable if name in self._stretched]
        footage = Footage(training={}, held_out={}, rejected=dict(self._rejected), stretched=stretched)
        for name, candidates in self._usable.items():
            early, late = self._divide(candidates, self._shares[name])
            if decode is not None:
                early, late = self._inspect(name, early, late, decode, footage)
            self._add(name, early, late, footage)

        # Of the videos that could not be split, hold out some whole
        short = [name for name in footage.training if name not in footage.held_out]
        count = round(self._held_out * len(short))
        if self._held_out and not footage.held_out and len(short) > 1:
            count = max(1, count)
        for number in range(count):
            name = short[(number + 1) * len(short) // count - 1]
            footage.held_out[name] = footage.training.pop(name)
        return footage

    def _subsample(self, timestamps: np.ndarray, fps: float | None, cuts: np.ndarray) -> _Candidates:
        numbers = frames_to_keep(timestamps, PackSettings(fps=fps)).ravel()
        times = numbers if self._gap.unit == "frames" else timestamps[numbers]
        return _Candidates(numbers=numbers, times=times, ranks=np.arange(len(numbers)), cuts=cuts, gap=self._gap.range)

    def _explain(self, video: _Candidates, fps_key: str, fps: float | None) -> str:
        """Say why a video has no clip at `fps`, given all its frames."""
        if video.shots(self._frames):
            return f"{fps_key}={fps:g} keeps too few of its frames for a gap of {self._gap}; set {fps_key}=null"
        frames = self._frames if video.shots(PAIR) else PAIR
        return no_clip_error("", f"{len(video)} frames", frames, self._gap, video.times).reason

    def _divide(self, video: _Candidates, count: int, *, by_count: bool = False) -> tuple[_Candidates, _Candidates]:
        """Choose about `count` frames, to train on and to hold out. A video that is too short has none to hold out."""
        early, late = video.split(self._held_out, by_count=by_count)
        if not (early.shots(self._frames) and late.shots(PAIR)):
            return video.choose(count, self._frames), video[np.arange(0)]
        late = late.choose(round(count * len(late) / len(video)), PAIR)
        return early.choose(count - len(late), self._frames), late

    def _inspect(
        self, name: str, early: _Candidates, late: _Candidates, decode: Decode, footage: Footage
    ) -> tuple[_Candidates, _Candidates]:
        """Correct the result of `_divide` by what the frames contain, and note the findings in `footage`."""
        video = self._usable[name]
        share = self._shares[name]
        chosen = np.concatenate([early.numbers, late.numbers])
        scan = self._scan(decode(name, chosen.tolist()))
        if len(scan.numbers) < len(chosen):
            footage.damaged[name] = np.setdiff1d(chosen, scan.numbers).tolist()

        # Most videos only lose their damaged frames
        was_split = len(late) > 0
        early = early.keep(scan.numbers, scan).usable(self._frames)
        late = late.keep(scan.numbers, scan).usable(PAIR)
        moving = scan.numbers[scan.is_moving]
        is_quiet = any(np.isin(part.numbers, moving).sum() < QUIET_SHARE * len(part) for part in (early, late))
        if not is_quiet and len(early) and (len(late) or not was_split):
            return early, late

        # The others are divided again: a quiet one by its moving moments, which may lie between the chosen frames
        if is_quiet and len(chosen) < len(video):
            searched = np.union1d(chosen, video.choose(SEARCH_FACTOR * share, self._frames).numbers)
            scan = self._scan(decode(name, searched.tolist()))
        remaining = video.keep(scan.numbers, scan).usable(self._frames)
        if is_quiet:
            margin = (_count_gaps(self._frames) - 0.5) * video.gap[1]  # so that a clip fits around a short event
            moving_times = video.keep(scan.numbers[scan.is_moving], scan).times
            remaining = remaining[_is_near(remaining.times, moving_times, margin)].usable(self._frames)
            if len(remaining):
                footage.quiet.append(name)
            else:
                footage.rejected[name] = STILL
        if not len(remaining) and scan.is_photograph.any():
            footage.rejected[name] = PHOTOGRAPHS
        return self._divide(remaining, share, by_count=True) if len(remaining) else (remaining, remaining)

    def _scan(self, frames: Iterable[DecodedFrame]) -> Scan:
        if self._gap.unit == "frames":
            frames = ((number, number, pixels) for number, _, pixels in frames)
        return scan_frames(frames, self._gap.range[1])

    def _add(self, name: str, early: _Candidates, late: _Candidates, footage: Footage) -> None:
        """Add the shots of a video to `footage`, or the reason why it has none."""
        training = [early.numbers[rows] for rows in early.shots(self._frames)]
        held_out = [late.numbers[rows] for rows in late.shots(PAIR)]
        if not training:
            reason = f"its shots are too short for {self._frames} with a gap of {self._gap}; lower data.gap"
            if name in footage.damaged:
                reason = f"{len(footage.damaged[name])} of its frames cannot be decoded, which leaves too few"
            footage.rejected.setdefault(name, reason)
            return

        footage.training[name] = np.concatenate(training).tolist()
        if held_out:
            footage.held_out[name] = np.concatenate(held_out).tolist()
        if cuts := [int(shot[0]) for shot in training[1:] + held_out[1:]]:
            footage.cuts[name] = cuts


def _is_near(times: np.ndarray, events: np.ndarray, margin: float) -> np.ndarray:
    """Return for each time whether one of the ascending `events` is at most `margin` away."""
    return np.searchsorted(events, times + margin, side="right") > np.searchsorted(events, times - margin)


def choose_footage(
    videos: Sequence[tuple[str, str]],
    gap: GapSettings,
    *,
    fps: float | None,
    max_frames: int | None,
    held_out: float,
    reader: str = "auto",
    frames: Frames = PAIR,
) -> Footage:
    """Choose frames from the indexes of video files (name, path); see `FootageChooser`."""
    paths = dict(videos)

    def opener(name: str) -> FrameReader:
        return open_video(paths[name], reader=reader)

    return FootageChooser(paths, opener, gap, fps=fps, max_frames=max_frames, held_out=held_out, frames=frames).choose()


def choose_held_out(
    videos: Sequence[tuple[str, str]], gap: GapSettings, *, held_out: float, reader: str = "auto", frames: Frames = PAIR
) -> dict[str, int]:
    """Hold out footage as `choose_footage` does, but only of a few videos from all over the list.

    Returns:
        The number of the first held-out frame, by the name of the video; 0 for one that is held out whole.
    """
    max_frames = MAX_HELD_OUT_VIDEOS * MIN_FRAMES_PER_VIDEO * _count_gaps(frames)
    footage = choose_footage(
        videos, gap, fps=None, max_frames=max_frames, held_out=held_out, reader=reader, frames=frames
    )
    return {name: numbers[0] if name in footage.training else 0 for name, numbers in footage.held_out.items()}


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
