"""Optical flow on real videos, measured at the points that people tracked in them.

Benchmarks with dense ground truth are rendered or rigid, and most of their pixels are background. TAP-Vid's points lie
mostly on people, animals and cars, so their displacements show whether flow keeps a video's subject.
"""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Unpack

import numpy as np
from PIL import Image, ImageDraw
from scipy.ndimage import map_coordinates

from midway_hub.media.drawing import strip
from midway_hub.media.flow import flow_picture
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.training.evaluation.loop import Lines, Options, Rows, by_name, evaluate, part, shown
from midway_hub.training.evaluation.tapvid import PointVideo, PointVideos

SIZE = (256, 456)  # height and width that frames are resized to
STARTS = (0, 7, 14, 21)  # first frames of the pairs
GAPS = (1, 4, 8)  # frames between the two of a pair
BASELINES = ("dis", "zero")  # tables also give errors relative to these
LEAST_ERROR = 1e-3  # pixels; keeps one exact estimate from making a geometric mean zero


@dataclass(frozen=True)
class PointPair:
    """Two frames of a video, and the N points that are visible in both."""

    name: str
    gap: int
    first: np.ndarray  # (H, W, 3) uint8 RGB
    second: np.ndarray
    points: np.ndarray  # (N, 2) in the first frame, x and y in pixels; the first pixel's centre is 0
    displacements: np.ndarray  # (N, 2) in pixels

    def sample(self, flow: np.ndarray) -> np.ndarray:
        """Interpolate flow (2, H, W) bilinearly at the points: (N, 2)."""
        rows_and_columns = self.points.T[::-1]
        return np.stack([map_coordinates(plane, rows_and_columns, order=1, mode="nearest") for plane in flow], 1)

    def error(self, flow: np.ndarray) -> float:
        """Return the mean end-point error in pixels of flow (2, H, W) at the points.

        Raises:
            ValueError: The flow contains NaN or infinity.
        """
        need_finite(flow, f"{self.name}: the estimate")
        return float(np.linalg.norm(self.sample(flow) - self.displacements, axis=1).mean())


def point_pairs(video: PointVideo) -> Iterator[PointPair]:
    """Yield the protocol's pairs of a video, except those beyond its end or without a point that both frames show."""
    height, width = SIZE
    positions = video.points * (width, height) - 0.5

    def frame(number: int) -> np.ndarray:
        return np.array(Image.fromarray(video.frames[number]).resize((width, height), Image.Resampling.BICUBIC))

    for gap in GAPS:
        for start in STARTS:
            end = start + gap
            if end >= len(video.frames):
                break
            visible = ~video.occluded[:, start] & ~video.occluded[:, end]
            if visible.any():
                yield PointPair(
                    name=f"{video.name} {start}-{end}",
                    gap=gap,
                    first=frame(start),
                    second=frame(end),
                    points=positions[visible, start],
                    displacements=positions[visible, end] - positions[visible, start],
                )


@dataclass(frozen=True)
class PointFlowResult:
    """Errors in pixels of one estimator. Lists have one entry per gap, which is NaN where there is no pair."""

    errors: list[float]  # geometric means over the videos
    videos: dict[str, list[float]]  # means over each video's pairs
    settings: dict[str, Any]


@dataclass(frozen=True)
class PointFlowEvaluation:
    """Results of an evaluation of flow at tracked points."""

    dataset: str
    videos: int  # that were measured
    of: int  # that the dataset has
    gaps: tuple[int, ...]
    estimators: dict[str, PointFlowResult]

    def relative(self, estimator: str, baseline: str) -> list[float]:
        """Return an estimator's error divided by another's, for each gap."""
        errors = zip(self.estimators[estimator].errors, self.estimators[baseline].errors, strict=True)
        return [error / reference for error, reference in errors]


def evaluate_point_flow(
    videos: PointVideos, estimators: Sequence[FlowPeer], **options: Unpack[Options]
) -> PointFlowEvaluation:
    """Measure flow estimators at the tracked points of videos.

    Args:
        videos: Videos with ground-truth tracks.
        estimators: What to measure. A preview shows an estimator's worst pair of a video.
        options: Those of every evaluation.
    """
    methods = by_name(estimators, "estimator")

    def measure(name: str, video: PointVideo, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        estimates = [(pair, methods[name](pair.first, pair.second)) for pair in point_pairs(video)]
        errors = [[pair.error(flow) for pair, flow in estimates if pair.gap == gap] for gap in GAPS]
        if not drawn or not estimates:
            return {"errors": errors}, None
        pair, flow = max(estimates, key=lambda estimate: estimate[0].error(estimate[1]))
        return {"errors": errors}, point_flow_strip(pair, {name: flow})

    def gather(lines: Lines) -> PointFlowEvaluation:
        results = {}
        for name, measured in lines.items():
            by_video = {line["name"]: [_mean(errors) for errors in line["errors"]] for line in measured}
            overall = [_geometric_mean(column) for column in zip(*by_video.values(), strict=True)]
            results[name] = PointFlowResult(errors=overall, videos=by_video, settings=dict(methods[name].settings))
        count = len(next(iter(lines.values())))
        return PointFlowEvaluation(dataset=videos.name, videos=count, of=len(videos), gaps=GAPS, estimators=results)

    settings = {name: method.settings for name, method in methods.items()}
    return evaluate("point_flow", videos, settings, measure, gather, **options)


def _mean(errors: Sequence[float]) -> float:
    return statistics.mean(errors) if errors else math.nan


def _geometric_mean(errors: Sequence[float]) -> float:
    known = [max(error, LEAST_ERROR) for error in errors if not math.isnan(error)]
    return statistics.geometric_mean(known) if known else math.nan


def point_flow_strip(pair: PointPair, flows: Mapping[str, np.ndarray]) -> Image.Image:
    """Draw both frames with their points, and each named flow (2, H, W) with a line for the error at each point."""
    targets = pair.points + pair.displacements
    panels = [
        (pair.name, _with_points(Image.fromarray(pair.first), pair.points)),
        ("second frame", _with_points(Image.fromarray(pair.second), targets)),
    ]

    largest = max(1.0, *(float(np.percentile(np.hypot(*flow), 95)) for flow in flows.values()))
    for name, flow in flows.items():
        image = flow_picture(flow.transpose(1, 2, 0), largest=largest)
        draw = ImageDraw.Draw(image)
        for point, error in zip(pair.points, pair.sample(flow) - pair.displacements, strict=True):
            draw.line([*point, *(point + error)], fill="black")
        panels.append((f"{name}, error {pair.error(flow):.2f} px", _with_points(image, pair.points)))
    return strip(panels, width=SIZE[1])


def _with_points(image: Image.Image, points: np.ndarray) -> Image.Image:
    draw = ImageDraw.Draw(image)
    for x, y in points:
        draw.ellipse([x - 2, y - 2, x + 2, y + 2], fill="white", outline="black")
    return image


def point_flow_tables(result: PointFlowEvaluation) -> list[Rows]:
    """Return the errors by gap, also relative to the baselines that were measured, and the errors by video."""
    baselines = [name for name in BASELINES if name in result.estimators]
    gaps = " / ".join(map(str, result.gaps))

    def cell(values: Sequence[float]) -> str:
        return " / ".join(map(shown, values))

    summary = [
        [name, cell(estimator.errors), *(cell(result.relative(name, baseline)) for baseline in baselines)]
        for name, estimator in result.estimators.items()
    ]
    by_video = [
        [video, *(cell(estimator.videos[video]) for estimator in result.estimators.values())]
        for video in next(iter(result.estimators.values())).videos
    ]
    title = f"{result.dataset}, {part(result.videos, result.of, 'videos')}: error at tracked points, gaps {gaps}"
    return [
        Rows(title, ["estimator", "pixels", *(f"relative to {baseline}" for baseline in baselines)], summary),
        Rows(f"Error in pixels by video, gaps {gaps}", ["video", *result.estimators], by_video),
    ]
