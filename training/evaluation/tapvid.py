"""Point tracking by the TAP-Vid protocol (Doersch et al. 2022): query sampling, metrics and the evaluation."""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any, Literal, Protocol, Unpack, get_args

import numpy as np
from PIL import Image

from midway_hub.inference.points.drawing import TrackStyle
from midway_hub.media.drawing import strip
from midway_hub.tracking.points.tracks import TrackedFrame
from midway_hub.training.data.clip import SampleError
from midway_hub.training.evaluation.loop import Dataset, Lines, Options, Rows, by_name, evaluate, part, shown

Mode = Literal["first", "strided"]
MODES: tuple[Mode, ...] = get_args(Mode)
QUERY_STRIDE = 5  # frames between two queries of the same point in the mode `strided`
BENCHMARK_SIZE = 256  # pixels; errors are measured at 256×256, whatever the size at which the trackers ran
THRESHOLDS = (1, 2, 4, 8, 16)  # pixels at the benchmark size
FAILURE_DISTANCE = 50  # pixels at the benchmark size; a larger error ends a track's survival
MAX_PREVIEW_TRACKS = 16
PANEL_WIDTH = 320  # pixels of each panel of a preview


# -- videos and queries ------------------------------------------------------------------------------------------------


class FrameSubset(Sequence[np.ndarray]):
    """A lazy view of some frames (H, W, 3) uint8 RGB of a video, which are resized on access.

    Args:
        numbers: Indices of the frames in `source`.
        size: Height and width to resize to; None keeps the original size.
    """

    def __init__(self, source: Sequence[np.ndarray], numbers: range, size: tuple[int, int] | None = None) -> None:
        self.source = source
        self.numbers = numbers
        self.size = size

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: Any) -> Any:
        frame = self.source[self.numbers[index]]
        if self.size is None or frame.shape[:2] == self.size:
            return frame
        return np.asarray(Image.fromarray(frame).resize(self.size[::-1], Image.Resampling.LANCZOS))


@dataclass(frozen=True)
class PointVideo:
    """A video of T frames with N ground-truth point tracks.

    Raises:
        SampleError: The shapes do not match, the coordinates are not normalised, or there is nothing to track.
    """

    name: str  # such as `bike-packing`
    frames: Sequence[np.ndarray]  # (H, W, 3) uint8 RGB each
    # (N, T, 2), x and y normalised by the width and the height: (0, 0) is the top left corner of the image and (1, 1)
    # the bottom right corner. The values are undefined where a point is occluded.
    points: np.ndarray
    occluded: np.ndarray  # (N, T) bool, whether the point is occluded or outside the frame

    def __post_init__(self) -> None:
        num_frames = len(self.frames)
        expected_shape = (*self.occluded.shape[:1], num_frames)
        if self.points.shape != (*expected_shape, 2) or self.occluded.shape != expected_shape:
            raise self._make_error(
                f"points are {self.points.shape} and occluded {self.occluded.shape}; expected (N, {num_frames}, 2) and "
                f"(N, {num_frames}) for its {num_frames} frames"
            )
        if num_frames < 2:
            raise self._make_error(f"has {num_frames} frame; a track needs at least 2")
        if self.occluded.all():
            raise self._make_error("no point is ever visible, so there is nothing to track")

        # A few annotations may lie just outside the frame, but coordinates in pixels would nearly all be outside [0, 1]
        visible = self.points[~self.occluded]
        inside = ((visible >= 0) & (visible <= 1)).all(axis=1)
        if not np.isfinite(visible).all() or inside.mean() < 0.5:
            raise self._make_error(
                f"visible points lie outside the frame, x and y from {np.min(visible):.4g} to {np.max(visible):.4g}; "
                "expected coordinates normalised to [0, 1]"
            )

    def subsampled(self, step: int) -> PointVideo | None:
        """Return the video with only every `step`-th frame; None if that leaves nothing to track."""
        numbers = range(0, len(self.frames), step)
        occluded = self.occluded[:, ::step]
        if len(numbers) < 2 or occluded[:, :-1].all():
            return None
        return replace(self, frames=FrameSubset(self.frames, numbers), points=self.points[:, ::step], occluded=occluded)

    def resized(self, size: tuple[int, int] | None) -> PointVideo:
        """Return the video with its frames resized to (height, width); None keeps the original size."""
        return replace(self, frames=FrameSubset(self.frames, range(len(self.frames)), size))

    def _make_error(self, reason: str) -> SampleError:
        return SampleError(self.name, reason, always=True)


class PointVideos(Dataset[PointVideo], Protocol):
    """A dataset of videos with ground-truth tracks."""

    @property
    def fps(self) -> float | None:
        """Frames per second; None if unknown."""

    @property
    def size(self) -> tuple[int, int] | None:
        """Height and width to which the dataset's protocol resizes frames; None for the original size."""


@dataclass(frozen=True)
class Queries:
    """The Q query points of a video. A tracker is given each in one frame, and has to locate it in the others."""

    frames: np.ndarray  # (Q,) int64, the frame of each query
    # (Q, 2) float64, x and y in pixels; the centre of the top left pixel is (0, 0). May lie slightly outside the frame.
    points: np.ndarray
    both_ways: bool  # whether to track backward in time as well


PredictedTracks = tuple[np.ndarray, np.ndarray]
"""Positions (Q, T, 2) as x and y in pixels, and occlusion flags (Q, T) bool, of Q queries in T frames."""


class PointTracker(Protocol):
    """The interface of the trackers that are evaluated."""

    name: str  # shown in tables
    settings: dict[str, Any]  # everything that its tracks depend on, JSON-serialisable

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries through frames (H, W, 3) uint8 RGB. No track may depend on the other queries."""
        ...


def sample_queries(video: PointVideo, mode: Mode) -> tuple[Queries, np.ndarray]:
    """Sample queries from the ground-truth tracks as TAP-Vid does (Doersch et al. 2022, appendix H).

    Args:
        mode: `first` queries each point in the first frame in which it is visible, and tracks it forward. `strided`
            queries it in every fifth frame, if it is visible there, and tracks it in both directions.

    Returns:
        The queries, and the index (Q,) int64 of each query's ground-truth track.
    """
    check_mode(mode)
    visible = ~video.occluded
    if mode == "first":
        track_indices = np.flatnonzero(visible.any(axis=1))
        frames = visible[track_indices].argmax(axis=1)
    else:
        frames, track_indices = np.nonzero(visible[:, ::QUERY_STRIDE].T)
        frames = frames * QUERY_STRIDE
    points = to_pixels(video.points[track_indices, frames], video.frames[0].shape[:2])
    return Queries(frames=frames, points=points, both_ways=mode == "strided"), track_indices


def check_mode(mode: str) -> None:
    """Raise a ValueError for an unknown query mode."""
    if mode not in MODES:
        raise ValueError(f"queries must be {' or '.join(MODES)}, got {mode!r}")


def to_pixels(shares: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Convert normalised coordinates to pixels, with (0, 0) at the centre of the top left pixel.

    Args:
        shares: (..., 2), x and y as fractions of the width and the height.
        size: Height and width of the frames.
    """
    return shares.astype(np.float64) * size[::-1] - 0.5


def to_normalised(pixels: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Convert pixels to normalised coordinates; the inverse of `to_pixels`."""
    return (pixels + 0.5) / size[::-1]


# -- metrics -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class TrackScores:
    """Tracking metrics in percent; NaN if there is nothing to score."""

    aj: float  # average Jaccard: true positives / (visible points + false positives), averaged over the thresholds
    delta_avg: float  # fraction of visible points within 1, 2, 4, 8 and 16 pixels, averaged over these thresholds
    oa: float  # occlusion accuracy: fraction of correct visibility predictions
    # Mean fraction of a track's frames that pass before its error first exceeds 50 pixels (PointOdyssey, Zheng et al.
    # 2023)
    survival: float
    within_1: float = np.nan  # fraction of visible points within 1 pixel
    within_16: float = np.nan  # and within 16 pixels


def score_video(video: PointVideo, found: np.ndarray, hidden: np.ndarray, queries: Mode = "first") -> TrackScores:
    """Score any tracker's predictions for one video.

    Args:
        found: (Q, T, 2), predicted x and y in pixels of the video's frames, in the order of `sample_queries`. The
            centre of the top left pixel is (0, 0). Occluded points need a position too: the tracker's best estimate.
        hidden: (Q, T) bool, whether a point is predicted to be occluded or outside the frame.
        queries: The query mode with which the predictions were made.

    Raises:
        ValueError: The shapes do not match the queries, or a position is not finite.
    """
    sampled, track_indices = sample_queries(video, queries)
    shape = (len(track_indices), len(video.frames))
    if found.shape != (*shape, 2) or hidden.shape != shape:
        raise ValueError(
            f"{video.name}: got positions {found.shape} and hidden {hidden.shape}; expected {(*shape, 2)} and "
            f"{shape} for its {shape[0]} queries (mode {queries}) and {shape[1]} frames"
        )
    if not np.isfinite(found).all():
        raise ValueError(f"tracks of {video.name} contain NaN or infinity; occluded points need a finite position too")

    return track_scores(
        to_normalised(found, video.frames[0].shape[:2]) * BENCHMARK_SIZE,
        hidden.astype(bool),
        video.points[track_indices] * BENCHMARK_SIZE,
        video.occluded[track_indices],
        sampled.frames,
        both_ways=sampled.both_ways,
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
    """Compute the metrics of one video, pooled over all its queries and frames.

    The query frame is never scored. Positions are not scored where the ground truth is occluded.

    Args:
        found: (Q, T, 2), predicted x and y in pixels at 256×256.
        found_occluded: (Q, T) bool, predicted occlusion.
        truth: (Q, T, 2), ground-truth x and y in pixels at 256×256.
        occluded: (Q, T) bool, ground-truth occlusion.
        queried: (Q,), the frame of each query.
        both_ways: Whether the frames before the query are scored too, as in the mode `strided`.
    """
    # Select the frames to score
    offsets = np.arange(truth.shape[1]) - queried[:, None]
    scored = offsets != 0 if both_ways else offsets > 0
    visible = ~occluded & scored
    predicted_visible = ~found_occluded & scored

    # Position error, 0 where it is not scored; the ground truth may be NaN there
    target = np.where(visible[..., None], truth, 0)
    error = np.where(visible, np.linalg.norm(found.astype(np.float64) - target, axis=-1), 0)

    # Position accuracy and Jaccard index at each threshold
    accuracy = []
    jaccard = []
    for threshold in THRESHOLDS:
        within = visible & (error < threshold)
        true_positives = (within & predicted_visible).sum()
        false_positives = (predicted_visible & ~within).sum()
        accuracy.append(_percent(within.sum(), visible.sum()))
        jaccard.append(_percent(true_positives, visible.sum() + false_positives))

    correct_occlusion = (found_occluded == occluded) & scored
    return TrackScores(
        aj=float(np.mean(jaccard)),
        delta_avg=float(np.mean(accuracy)),
        oa=_percent(correct_occlusion.sum(), scored.sum()),
        survival=_survival_rate(error > FAILURE_DISTANCE, offsets, scored),
        within_1=accuracy[THRESHOLDS.index(1)],
        within_16=accuracy[THRESHOLDS.index(16)],
    )


def mean_scores(scores: Sequence[TrackScores]) -> TrackScores:
    """Average each metric over videos, as TAP-Vid does, ignoring the videos for which it is NaN."""
    means = {}
    for field in fields(TrackScores):
        values = np.array([getattr(score, field.name) for score in scores])
        means[field.name] = float(np.nanmean(values)) if (~np.isnan(values)).any() else np.nan
    return TrackScores(**means)


def _survival_rate(failed: np.ndarray, offsets: np.ndarray, scored: np.ndarray) -> float:
    """Compute the percentage of a query's scored frames that precede its first failure, averaged over the queries.

    Args:
        failed: (Q, T) bool, whether the error exceeds the failure distance.
        offsets: (Q, T), frame index minus query frame.
        scored: (Q, T) bool.
    """
    # A failure ends the track in its direction of time, starting from the query
    failed_forward = np.logical_or.accumulate(failed & (offsets > 0), axis=1)
    failed_backward = np.logical_or.accumulate((failed & (offsets < 0))[:, ::-1], axis=1)[:, ::-1]
    alive = scored & ~np.where(offsets > 0, failed_forward, failed_backward)

    num_scored = scored.sum(axis=1)
    fractions = alive.sum(axis=1)[num_scored > 0] / num_scored[num_scored > 0]
    return 100 * float(fractions.mean()) if len(fractions) else np.nan


def _percent(count: int, total: int) -> float:
    return 100 * float(count) / float(total) if total else np.nan


# -- evaluation --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Gap:
    """The interval between the frames that the trackers are given."""

    step: int  # in frames of the original video
    seconds: float | None  # duration of `step`; None if the frame rate is unknown
    asked: float | None  # the requested interval in seconds; None for every frame


@dataclass(frozen=True)
class TrackerResult:
    """Results of one tracker at one gap."""

    tracker: str
    gap: Gap
    scores: TrackScores  # mean over the videos
    videos: int  # number of videos that have something to track at this gap
    queries: int  # number of queries in these videos
    seconds: float  # median time per frame
    settings: dict[str, Any]  # the tracker's settings


@dataclass(frozen=True)
class TapVidEvaluation:
    """Results of a point tracking evaluation."""

    dataset: str
    queries: Mode
    videos: int  # number of videos evaluated
    of: int  # number of videos in the dataset
    size: tuple[int, int] | None  # height and width to which frames were resized; None for the original size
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
    """Evaluate trackers by the TAP-Vid protocol.

    Args:
        queries: The query mode; see `sample_queries`.
        size: Height and width to which frames are resized, 256×256 in the benchmark; None keeps the original size.
            Errors are always measured at 256×256, and results at different sizes are not comparable.
        gaps: Seconds between frames; the videos are subsampled to each of them. Default: every frame.
        fps: Frames per second. Default: the dataset's frame rate.
        **options: The options of every evaluation; see `Options`.

    Raises:
        ValueError: An option or a tracker's output is invalid, or a gap leaves nothing to track in any video.
    """
    check_mode(queries)
    trackers_by_name = by_name(trackers, "tracker")

    # Each combination of a tracker and a gap is evaluated as one method
    frame_gaps = _resolve_gaps(gaps, dataset.fps if fps is None else fps, dataset.name)
    methods = {
        name if gap.asked is None else f"{name}, {gap.asked:g} s": (tracker, gap)
        for gap in frame_gaps
        for name, tracker in trackers_by_name.items()
    }

    def measure(method: str, original: PointVideo, preview: bool) -> tuple[dict[str, Any], Image.Image | None]:
        """Track and score the queries of one video. The scores are None if there is nothing to track."""
        tracker, gap = methods[method]
        video = original.resized(size).subsampled(gap.step)
        if video is None:
            return {"scores": None}, None
        sampled, track_indices = sample_queries(video, queries)
        if not len(track_indices):
            return {"scores": None}, None

        started = time.perf_counter()
        positions, occluded = tracker(video.frames, sampled)
        seconds = (time.perf_counter() - started) / len(video.frames)

        try:
            scores = score_video(video, positions, occluded, queries)
        except ValueError as error:
            raise ValueError(f"{tracker.name}: {error}") from error
        metrics = {"scores": scores, "queries": len(track_indices), "frames": len(video.frames), "seconds": seconds}
        caption = f"{tracker.name}, AJ {scores.aj:.0f}"
        image = draw_preview(video, sampled, track_indices, (positions, occluded), caption) if preview else None
        return metrics, image

    def aggregate(records_by_method: Lines) -> TapVidEvaluation:
        results = [_average_videos(records, *methods[method]) for method, records in records_by_method.items()]
        num_videos = len(next(iter(records_by_method.values())))
        return TapVidEvaluation(
            dataset=dataset.name, queries=queries, videos=num_videos, of=len(dataset), size=size, results=results
        )

    settings = {name: {**tracker.settings, "step": gap.step} for name, (tracker, gap) in methods.items()}
    shared = {"queries": queries, "size": size}
    return evaluate("tapvid", dataset, settings, measure, aggregate, protocol=shared, **options)


def _resolve_gaps(gaps: Sequence[float], fps: float | None, dataset_name: str) -> list[Gap]:
    """Round gaps in seconds to whole frames. Without gaps, the result is a single gap of one frame."""
    if fps is None:
        if gaps:
            raise ValueError(f"{dataset_name} has no frame rate, which gaps in seconds need; pass --fps (fps=)")
        return [Gap(step=1, seconds=None, asked=None)]
    if not all(0 < number < math.inf for number in (fps, *gaps)):
        raise ValueError(f"gaps and frames per second must be finite and above 0, got {list(gaps)} and {fps:g}")
    if not gaps:
        return [Gap(step=1, seconds=1 / fps, asked=None)]
    steps = [max(1, round(gap * fps)) for gap in gaps]
    return [Gap(step=step, seconds=step / fps, asked=gap) for gap, step in zip(gaps, steps, strict=True)]


def _average_videos(records: Sequence[Mapping[str, Any]], tracker: PointTracker, gap: Gap) -> TrackerResult:
    """Combine the per-video records of one tracker at one gap."""
    scored = [record for record in records if record["scores"] is not None]
    if not scored:
        raise ValueError(
            f"no video is long enough for steps of {gap.step} frames with a point to track; use a shorter gap"
        )

    # Records of earlier releases lack some metrics, and a mean over the other videos would mislead
    names = set.intersection(*(set(record["scores"]) for record in scored))
    video_scores = []
    for record in scored:
        # The records are JSON, in which NaN is stored as None
        metrics = {name: np.nan if value is None else value for name, value in record["scores"].items()}
        video_scores.append(TrackScores(**{name: metrics[name] for name in names}))
    return TrackerResult(
        tracker=tracker.name,
        gap=gap,
        scores=mean_scores(video_scores),
        videos=len(scored),
        queries=sum(record["queries"] for record in scored),
        seconds=float(np.median([record["seconds"] for record in scored])),
        settings=dict(records[0].get("settings", tracker.settings)),
    )


def draw_preview(
    video: PointVideo, queries: Queries, tracks: np.ndarray, found: PredictedTracks, caption: str
) -> Image.Image:
    """Draw the ground-truth and the predicted tracks side by side, on the middle and on the last frame.

    A point has the same colour and number in all four panels, and is drawn as a cross where it is occluded.

    Args:
        tracks: (Q,), the index of each query's ground-truth track.
        found: The tracker's predictions.
        caption: Shown with the predictions.
    """
    size = video.frames[0].shape[:2]
    height, width = size
    scale = max(1, round(PANEL_WIDTH / width))  # small frames are enlarged, so that the markers stay sharp

    # Draw an evenly spaced subset of the queries
    selected = np.unique(np.linspace(0, len(tracks) - 1, MAX_PREVIEW_TRACKS).round().astype(int))
    query_frames = queries.frames[selected]
    truth = to_pixels(np.nan_to_num(video.points[tracks]), size), video.occluded[tracks]

    panels = []
    for number in sorted({len(video.frames) // 2, len(video.frames) - 1}):
        frame = Image.fromarray(video.frames[number])
        enlarged = np.asarray(frame.resize((width * scale, height * scale), Image.Resampling.BICUBIC))
        for title, (positions, occluded) in ((f"{video.name}, truth", truth), (caption, found)):
            clipped = positions[selected].clip(0, [width - 1, height - 1])
            scaled = (clipped + 0.5) * scale - 0.5
            confidence = np.ones(len(selected), np.float32)

            # A point that is only tracked forward is drawn as occluded before its query frame
            before_query = np.arange(len(video.frames)) < query_frames[:, None]
            lost = occluded[selected] | (before_query & (not queries.both_ways))

            history = [TrackedFrame(t, scaled[:, t], confidence, lost[:, t]) for t in range(number + 1)]
            panels.append((title, TrackStyle().picture(enlarged, history, [f"frame {number}"])))
    return strip(panels, width=PANEL_WIDTH)


def tapvid_table(result: TapVidEvaluation) -> Rows:
    """Tabulate the metrics in percent, with one row per tracker and gap."""
    rows = []
    for entry in result.results:
        scores = entry.scores
        gap = "1 frame" if entry.gap.seconds is None else f"{entry.gap.seconds:.2f} s"
        metrics = map(
            shown, (scores.aj, scores.delta_avg, scores.oa, scores.within_1, scores.within_16, scores.survival)
        )
        rows.append([gap, entry.tracker, *metrics, str(entry.videos), str(entry.queries), f"{entry.seconds:.2g}"])

    size = "original size" if result.size is None else f"{result.size[0]}x{result.size[1]}"
    title = f"{result.dataset}, {part(result.videos, result.of, 'videos')}, queries {result.queries}, {size}"
    header = ["gap", "tracker", "AJ", "<delta_avg", "OA", "<1 px", "<16 px", "survival", "videos", "tracks", "s/frame"]
    return Rows(title, header, rows)
