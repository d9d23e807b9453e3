"""Tracking any point (TAP-Vid, Doersch et al. 2022): videos with true tracks, queries, scores and the evaluation."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Literal, Protocol, Unpack, get_args

import numpy as np
from PIL import Image

from midway_hub.analysis.tracks import TrackedFrame
from midway_hub.apply import TrackLook
from midway_hub.media.drawing import strip
from midway_hub.training.data.clip import SampleError
from midway_hub.training.evaluation.loop import Dataset, Lines, Options, Rows, by_name, evaluate, part, shown

Mode = Literal["first", "strided"]
MODES: tuple[Mode, ...] = get_args(Mode)
STRIDE = 5  # frames from one query of a point to the next in the mode `strided`
SIDE = 256  # all distances are measured in frames of 256×256 pixels, whatever size the trackers saw
THRESHOLDS = (1, 2, 4, 8, 16)
FAILED = 50
MOST_DRAWN = 16  # tracks per picture
WIDTH = 320


# -- videos and queries ------------------------------------------------------------------------------------------------


class Frames(Sequence[np.ndarray]):
    """Some frames of a video, (H, W, 3) uint8 RGB, by number; resized when they are asked for."""

    def __init__(self, source: Sequence[np.ndarray], numbers: range, size: tuple[int, int] | None = None) -> None:
        self.source, self.numbers, self.size = source, numbers, size

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: Any) -> Any:
        frame = self.source[self.numbers[index]]
        if self.size is None or frame.shape[:2] == self.size:
            return frame
        return np.asarray(Image.fromarray(frame).resize(self.size[::-1], Image.Resampling.LANCZOS))


@dataclass(frozen=True)
class PointVideo:
    """A video of T frames and N points that are known in it.

    Raises:
        SampleError: The arrays do not fit each other, or there is nothing to track.
    """

    name: str  # such as `bike-packing`
    frames: Sequence[np.ndarray]  # (H, W, 3) uint8 RGB each
    # (N, T, 2), x and y in shares of the width and the height: (0, 0) is the corner of the top left pixel, (1, 1) that
    # of the lower right one. Where a point is occluded they say nothing
    points: np.ndarray
    occluded: np.ndarray  # (N, T) bool, whether the point is hidden or outside

    def __post_init__(self) -> None:
        tracks, count = self.occluded.shape[:1], len(self.frames)
        if self.points.shape != (*tracks, count, 2) or self.occluded.shape != (*tracks, count):
            raise self._refusal(
                f"points are {self.points.shape} and occluded {self.occluded.shape}; expected (N, {count}, 2) and "
                f"(N, {count}) for its {count} frames"
            )
        if count < 2:
            raise self._refusal(f"has {count} frame; a track needs at least 2")
        if self.occluded.all():
            raise self._refusal("no point is ever visible, so there is nothing to track")
        seen = self.points[~self.occluded]
        inside = ((seen >= 0) & (seen <= 1)).all(axis=1)
        if not np.isfinite(seen).all() or inside.mean() < 0.5:  # a few overshoot at the edge, pixels nearly all
            raise self._refusal(
                f"visible points lie outside the frame, x and y from {np.min(seen):.4g} to {np.max(seen):.4g}; "
                "expected coordinates normalised to [0, 1]"
            )

    def every(self, step: int) -> PointVideo | None:
        """Return the video with every `step`-th frame alone; None if then there is nothing left to track."""
        numbers = range(0, len(self.frames), step)
        occluded = self.occluded[:, ::step]
        if len(numbers) < 2 or occluded[:, :-1].all():
            return None
        return replace(self, frames=Frames(self.frames, numbers), points=self.points[:, ::step], occluded=occluded)

    def resized(self, size: tuple[int, int] | None) -> PointVideo:
        return replace(self, frames=Frames(self.frames, range(len(self.frames)), size))

    def _refusal(self, reason: str) -> SampleError:
        return SampleError(self.name, reason, always=True)


class PointVideos(Dataset[PointVideo], Protocol):
    """A dataset of videos with true tracks."""

    @property
    def fps(self) -> float | None:
        """Frames per second; None where the dataset does not say."""

    @property
    def size(self) -> tuple[int, int] | None:
        """Height and width that its protocol resizes frames to; None: as they are."""


@dataclass(frozen=True)
class Queries:
    """Points that a tracker is given, each in one frame, to find them in the others."""

    frames: np.ndarray  # (Q,) int64, where they are given
    points: np.ndarray  # (Q, 2) float64, x and y in pixels from the top left one's centre; maybe a little outside
    both_ways: bool  # whether they are wanted in the frames before, too


Found = tuple[np.ndarray, np.ndarray]
"""x and y in pixels of the frames (Q, T, 2), and whether a point is occluded (Q, T) bool, of Q queries in T frames."""


class PointTracker(Protocol):
    """A point tracker."""

    name: str  # in tables
    settings: dict[str, Any]  # everything that its tracks depend on, JSON-serialisable

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:
        """Track every query through all frames (H, W, 3) uint8 RGB that it asks for; no track depends on the others."""
        ...


def ask(video: PointVideo, mode: Mode) -> tuple[Queries, np.ndarray]:
    """Choose queries as TAP-Vid does (Doersch et al. 2022, appendix H).

    In the mode `first` each point is asked once, where it is first visible, to be followed from there; in `strided` in
    every fifth frame that shows it, to be followed both ways.

    Returns:
        The queries, and (Q,) int64, which point each of them is.
    """
    check_mode(mode)
    seen = ~video.occluded
    if mode == "first":
        tracks = np.flatnonzero(seen.any(axis=1))
        frames = seen[tracks].argmax(axis=1)
    else:
        frames, tracks = np.nonzero(seen[:, ::STRIDE].T)
        frames = frames * STRIDE
    points = to_pixels(video.points[tracks, frames], video.frames[0].shape[:2])
    return Queries(frames, points, mode == "strided"), tracks


def check_mode(mode: str) -> None:
    """Raise a ValueError for an unknown query mode."""
    if mode not in MODES:
        raise ValueError(f"queries must be {' or '.join(MODES)}, got {mode!r}")


def to_pixels(shares: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Turn shares of width and height into pixels of frames of a height and width, counted from the first's centre."""
    return shares.astype(np.float64) * size[::-1] - 0.5


def to_shares(pixels: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Undo `to_pixels`."""
    return (pixels + 0.5) / size[::-1]


# -- scores ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class TrackScores:
    """Tracking metrics in percent; NaN where nothing counts."""

    aj: float  # average Jaccard: true positives over visible points plus false positives, at the five thresholds
    delta_avg: float  # mean over the distances of the share of visible points found within 1, 2, 4, 8 and 16 pixels
    oa: float  # occlusion accuracy: the share of correct visibility predictions
    # mean share of the frames to be tracked that pass before a track is first off by over 50 pixels (PointOdyssey,
    # Zheng et al. 2023)
    survival: float


def score_video(video: PointVideo, found: np.ndarray, hidden: np.ndarray, queries: Mode = "first") -> TrackScores:
    """Score the tracks of a video, from any tracker.

    Args:
        found: (Q, T, 2), x and y in pixels of its frames in every one of them, for the queries that `ask` gives, in
            their order; the centre of the top left pixel is (0, 0). Where a point is hidden: the best guess.
        hidden: (Q, T) bool, whether it is occluded or outside.
    """
    asked, tracks = ask(video, queries)
    wanted = (len(tracks), len(video.frames))
    if found.shape != (*wanted, 2) or hidden.shape != wanted:
        raise ValueError(
            f"{video.name}: got positions {found.shape} and hidden {hidden.shape}; expected {(*wanted, 2)} and "
            f"{wanted} for its {wanted[0]} queries (mode {queries}) and {wanted[1]} frames"
        )
    if not np.isfinite(found).all():
        raise ValueError(f"tracks of {video.name} contain NaN or infinity; occluded points need a finite position too")
    return track_scores(
        to_shares(found, video.frames[0].shape[:2]) * SIDE,
        hidden.astype(bool),
        video.points[tracks] * SIDE,
        video.occluded[tracks],
        asked.frames,
        both_ways=asked.both_ways,
    )


def track_scores(
    found: np.ndarray,
    found_occluded: np.ndarray,
    truth: np.ndarray,
    occluded: np.ndarray,
    queried: np.ndarray,
    *,
    both_ways: bool,
) -> TrackScores:
    """Score the tracks of one video; all its queries and frames count alike.

    The frame of the query never counts. Where a point is truly occluded, its position does not count.

    Args:
        found: (Q, T, 2) x and y in pixels of 256×256.
        found_occluded: (Q, T) bool.
        truth: (Q, T, 2) likewise.
        occluded: (Q, T) bool.
        queried: (Q,) frame of each query.
        both_ways: Whether the frames before the query count, as in the mode `strided`, or those after it alone.
    """
    after = np.arange(truth.shape[1]) - queried[:, None]
    counts = after != 0 if both_ways else after > 0
    seen, said = ~occluded & counts, ~found_occluded & counts
    error = np.where(seen, np.linalg.norm(found.astype(np.float64) - np.where(seen[..., None], truth, 0), axis=-1), 0)
    within, jaccard = [], []
    for threshold in THRESHOLDS:
        hit = seen & (error < threshold)
        within.append(_percent(hit.sum(), seen.sum()))
        jaccard.append(_percent((hit & said).sum(), seen.sum() + (said & ~hit).sum()))
    agree = (found_occluded == occluded) & counts
    return TrackScores(
        aj=float(np.mean(jaccard)),
        delta_avg=float(np.mean(within)),
        oa=_percent(agree.sum(), counts.sum()),
        survival=_survival(error > FAILED, after, counts),
    )


def mean_scores(scores: Sequence[TrackScores]) -> TrackScores:
    """Average over videos, as TAP-Vid does; a video in which nothing counts is left out."""
    columns = {item.name: np.array([getattr(score, item.name) for score in scores]) for item in fields(TrackScores)}
    return TrackScores(
        **{name: float(np.nanmean(values)) if (~np.isnan(values)).any() else np.nan for name, values in columns.items()}
    )


def _survival(failed: np.ndarray, after: np.ndarray, counts: np.ndarray) -> float:
    """Share of each query's frames that lie before the first failure on their side of the query; their mean."""
    onward = np.logical_or.accumulate(failed & (after > 0), axis=1)
    back = np.logical_or.accumulate((failed & (after < 0))[:, ::-1], axis=1)[:, ::-1]
    alive = counts & ~np.where(after > 0, onward, back)
    asked = counts.sum(axis=1)
    shares = alive.sum(axis=1)[asked > 0] / asked[asked > 0]
    return 100 * float(shares.mean()) if len(shares) else np.nan


def _percent(part: int, whole: int) -> float:
    return 100 * float(part) / float(whole) if whole else np.nan


# -- evaluations -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Gap:
    """Time between the frames that trackers see."""

    step: int  # every so many frames are taken
    seconds: float | None  # how long that is; None: the dataset does not say
    asked: float | None  # what was asked for; None: every frame


@dataclass(frozen=True)
class TrackerResult:
    """Results of one tracker at one gap."""

    tracker: str
    gap: Gap
    scores: TrackScores  # mean over the videos
    videos: int  # that are long enough for the gap
    queries: int  # tracks that were asked for in them
    seconds: float  # median time per frame
    settings: dict[str, Any]  # what the numbers depend on


@dataclass(frozen=True)
class TapVidEvaluation:
    """Results of an evaluation of trackers."""

    dataset: str
    queries: Mode
    videos: int  # that were measured
    of: int  # that the dataset has
    size: tuple[int, int] | None  # height and width that frames were resized to; None: they were seen as they are
    results: list[TrackerResult]  # one per tracker and gap


def evaluate_tapvid(
    dataset: PointVideos,
    trackers: Sequence[PointTracker],
    *,
    queries: Mode = "first",
    size: tuple[int, int] | None = None,
    gaps: Sequence[float] = (),
    fps: float | None = None,
    **options: Unpack[Options],
) -> TapVidEvaluation:
    """Evaluate trackers by TAP-Vid's protocol.

    Args:
        size: Height and width that frames are resized to, 256×256 in the benchmark; None: as they are. Errors are
            always measured at 256×256, and results at different sizes are not comparable.
        gaps: Seconds between frames; videos are subsampled to each of them. Default: every frame.
        fps: Frames per second; default: as the dataset says.
    """
    check_mode(queries)
    named = by_name(trackers, "tracker")
    steps = _steps(gaps, dataset.fps if fps is None else fps, dataset.name)
    methods = {
        name if gap.asked is None else f"{name}, {gap.asked:g} s": (tracker, gap)
        for gap in steps
        for name, tracker in named.items()
    }

    def measure(method: str, item: PointVideo, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        """Track what is asked of a video and score it; where nothing can be tracked there are no scores."""
        tracker, gap = methods[method]
        video = item.resized(size).every(gap.step)
        if video is None:
            return {"scores": None}, None
        asked, tracks = ask(video, queries)
        if not len(tracks):
            return {"scores": None}, None
        started = time.perf_counter()
        found, hidden = tracker(video.frames, asked)
        seconds = (time.perf_counter() - started) / len(video.frames)
        try:
            scores = score_video(video, found, hidden, queries)
        except ValueError as error:
            raise ValueError(f"{tracker.name}: {error}") from error
        numbers = {"scores": scores, "queries": len(tracks), "frames": len(video.frames), "seconds": seconds}
        caption = f"{tracker.name}, AJ {scores.aj:.0f}"
        return numbers, tracks_strip(video, asked, tracks, (found, hidden), caption) if drawn else None

    def gather(lines: Lines) -> TapVidEvaluation:
        results = [_gathered(some, *methods[method]) for method, some in lines.items()]
        count = len(next(iter(lines.values())))
        return TapVidEvaluation(dataset.name, queries, count, len(dataset), size, results)

    settings = {name: {**tracker.settings, "step": gap.step} for name, (tracker, gap) in methods.items()}
    shared = {"queries": queries, "size": size}
    return evaluate("tapvid", dataset, settings, measure, gather, protocol=shared, **options)


def _steps(gaps: Sequence[float], fps: float | None, name: str) -> list[Gap]:
    if fps is None:
        if gaps:
            raise ValueError(f"{name} has no frame rate, which gaps in seconds need; pass --fps (fps=)")
        return [Gap(1, None, None)]
    if not all(0 < number < math.inf for number in (fps, *gaps)):
        raise ValueError(f"gaps and frames per second must be finite and above 0, got {list(gaps)} and {fps:g}")
    if not gaps:
        return [Gap(1, 1 / fps, None)]
    steps = [max(1, round(gap * fps)) for gap in gaps]
    return [Gap(step, step / fps, gap) for gap, step in zip(gaps, steps, strict=True)]


def _gathered(lines: Sequence[Mapping[str, Any]], tracker: PointTracker, gap: Gap) -> TrackerResult:
    kept = [line for line in lines if line["scores"] is not None]
    if not kept:
        raise ValueError(
            f"no video is long enough for steps of {gap.step} frames with a point to track; use a shorter gap"
        )
    known = [{name: np.nan if n is None else n for name, n in line["scores"].items()} for line in kept]
    scores, queries = mean_scores([TrackScores(**each) for each in known]), sum(line["queries"] for line in kept)
    seconds = float(np.median([line["seconds"] for line in kept]))
    return TrackerResult(tracker.name, gap, scores, len(kept), queries, seconds, dict(tracker.settings))


def tracks_strip(
    video: PointVideo, queries: Queries, tracks: np.ndarray, found: tuple[np.ndarray, np.ndarray], caption: str
) -> Image.Image:
    """Draw a frame half way and the last one, each with the true tracks and those that were found.

    Points have the same colour and number in all four panels, and are crosses where they are occluded.

    Args:
        tracks: (Q,) which of its points each query is.
        found: Places (Q, T, 2) in pixels of the frames and whether they are occluded (Q, T).
    """
    size = video.frames[0].shape[:2]
    scale = max(1, round(WIDTH / size[1]))  # marks are drawn finer than a small frame's pixels
    chosen = np.unique(np.linspace(0, len(tracks) - 1, MOST_DRAWN).round().astype(int))
    asked = queries.frames[chosen]
    truth = to_pixels(np.nan_to_num(video.points[tracks]), size), video.occluded[tracks]
    panels = []
    for number in sorted({len(video.frames) // 2, len(video.frames) - 1}):
        frame = Image.fromarray(video.frames[number])
        larger = np.asarray(frame.resize((size[1] * scale, size[0] * scale), Image.Resampling.BICUBIC))
        for text, (places, hidden) in ((f"{video.name}, truth", truth), (caption, found)):
            inside = places[chosen].clip(0, [size[1] - 1, size[0] - 1])
            lost = hidden[chosen] | ((np.arange(len(video.frames)) < asked[:, None]) & (not queries.both_ways))
            drawn, sure = (inside + 0.5) * scale - 0.5, np.ones(len(chosen), np.float32)
            ways = [TrackedFrame(at, drawn[:, at], sure, lost[:, at]) for at in range(number + 1)]
            panels.append((text, TrackLook().picture(larger, ways, [f"frame {number}"])))
    return strip(panels, width=WIDTH)


def tapvid_table(result: TapVidEvaluation) -> Rows:
    """Return one row per tracker and gap, in percent."""
    rows = []
    for found in result.results:
        scores, gap = found.scores, found.gap.seconds
        numbers = map(shown, (scores.aj, scores.delta_avg, scores.oa, scores.survival))
        counts = str(found.videos), str(found.queries), f"{found.seconds:.2g}"
        rows.append(["1 frame" if gap is None else f"{gap:.2f} s", found.tracker, *numbers, *counts])
    size = "original size" if result.size is None else f"{result.size[0]}x{result.size[1]}"
    title = f"{result.dataset}, {part(result.videos, result.of, 'videos')}, queries {result.queries}, {size}"
    header = ["gap", "tracker", "AJ", "<delta_avg", "OA", "survival", "videos", "tracks", "s/frame"]
    return Rows(title, header, rows)
