"""Flow by several estimators side by side: the frame, then each flow on one colour scale, with name and time."""

import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from midway_hub.apply.flow import FlowEstimate, clip_flow, drained
from midway_hub.apply.flow_colours import ColourScale, common_scale
from midway_hub.apply.flow_outputs import Tally, count_pairs, joined_notes
from midway_hub.apply.frames import open_frames, read_images
from midway_hub.apply.writing import Progress, check_places, checked_picture, no_progress, save_picture
from midway_hub.media.drawing import strip
from midway_hub.media.flow import flow_picture
from midway_hub.media.flow.pictures import vector_lengths
from midway_hub.media.video import as_uint8
from midway_hub.media.video.writer import check_video_ending
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.network import MidwayNetwork

Estimators = Mapping[str, tuple[MidwayNetwork | FlowPeer, Mapping[str, Any]]]
"""By name: what estimates flow, and the options of `clip_flow` that it takes."""


def options_by_kind(nets: Mapping[str, MidwayNetwork | FlowPeer], asked: Mapping[str, Any]) -> Estimators:
    """Give every estimator of a comparison those of the options of `clip_flow` that apply to it.

    Raises:
        ValueError: An option that none of them takes.
        MissingHeadError: A network has no flow head.
    """
    taken: dict[str, tuple[MidwayNetwork | FlowPeer, dict[str, Any]]] = {}
    for name, net in nets.items():
        known: Sequence[str] = ()
        if isinstance(net, MidwayNetwork):
            net.require_flow_head()
            known = ("size", *net.flow_head.options)
        taken[name] = (net, {option: value for option, value in asked.items() if option in known})
    given = (option for option, value in asked.items() if value not in ("default", None))
    if left := [option for option in given if all(option not in options for _, options in taken.values())]:
        raise ValueError(f"none of {', '.join(nets)} takes {' and '.join(left)}; leave it out")
    return taken


class _Contender:
    """One estimator of a comparison with its statistics. Its time excludes reading frames and the other estimators."""

    def __init__(self, estimator: MidwayNetwork | FlowPeer, options: Mapping[str, Any]) -> None:
        self._waiting: deque[np.ndarray] = deque()
        self._flows = clip_flow(estimator, drained(self._waiting), **options)
        self.tally = Tally()
        self.seconds: list[float] = []
        self.lengths: list[float] = []
        self.distances: list[float] = []

    def estimate(self, frames: Sequence[np.ndarray]) -> FlowEstimate:
        """Estimate the flow to the last of the new frames: two at first, then one at a time."""
        self._waiting.extend(frames)
        started = time.perf_counter()
        estimate = next(self._flows)
        self.seconds.append(time.perf_counter() - started)
        self.tally.add(estimate)
        return estimate

    def facts(self) -> dict[str, float]:
        """Return the median seconds per pair, the mean flow, and the mean distance to the first estimator's flow."""
        return {
            "seconds": round(float(np.median(self.seconds)), 4),
            "mean_flow": round(float(np.mean(self.lengths)), 3),
            "distance_to_first": round(float(np.mean(self.distances)), 3),
        }


class _Comparison:
    """Runs all estimators on the same frames."""

    def __init__(self, estimators: Estimators) -> None:
        self._contenders = {name: _Contender(net, options) for name, (net, options) in estimators.items()}

    def estimate(self, frames: Sequence[np.ndarray]) -> list[FlowEstimate]:
        """Return every estimator's flow to the last of the new frames."""
        estimates = [contender.estimate(frames) for contender in self._contenders.values()]
        for contender, estimate in zip(self._contenders.values(), estimates, strict=True):
            contender.lengths.append(float(vector_lengths(estimate.flow).mean()))
            contender.distances.append(float(vector_lengths(estimate.flow - estimates[0].flow).mean()))
        return estimates

    def panels(self, estimates: Sequence[FlowEstimate], largest: float) -> list[tuple[str, Image.Image]]:
        """Draw the estimates, each with a caption."""
        return [
            (f"{name}, {np.median(contender.seconds):.2f} s", flow_picture(estimate.flow, largest=largest))
            for (name, contender), estimate in zip(self._contenders.items(), estimates, strict=True)
        ]

    def facts(self, clip_note: str = "") -> dict[str, Any]:
        notes = [f"{name}: {each.tally.note}" for name, each in self._contenders.items() if each.tally.note]
        compared = {name: contender.facts() for name, contender in self._contenders.items()}
        return {"compared": compared, **joined_notes(clip_note, *notes)}


def _scale_flows(estimates: Sequence[FlowEstimate]) -> list[np.ndarray]:
    """Return the flows that set the colour scale: the reliable ones, or all if there is none."""
    reliable = [estimate for estimate in estimates if not estimate.out_of_reach]
    return [estimate.flow for estimate in reliable or estimates]


def compare_pair(
    estimators: Estimators,
    images: Sequence[str | Path],
    out: str | Path,
    *,
    largest: float | None = None,
    stretch: bool = False,
) -> dict[str, Any]:
    """Write one image that shows two frames and every estimator's flow between them.

    Args:
        estimators: From `options_by_kind`.
        images: Two image files of one size.
        out: A .png, .jpg or .webp.
        largest: Displacement in pixels at which the colours saturate; default: follows the motion.
        stretch: Map the pair's range of values to the full scale, as for `open_video`.

    Returns:
        What was written; for every estimator its median seconds per pair, mean flow and mean distance to the first
        estimator's flow; and a `note` if some flow is probably wrong.
    """
    picture = checked_picture(out)
    check_places(images, (out,))
    frames = read_images(images, stretch=stretch)
    comparison = _Comparison(estimators)
    estimates = comparison.estimate(frames)

    full = common_scale(_scale_flows(estimates)) if largest is None else largest
    panels = [(f"image {number}", Image.fromarray(as_uint8(frame))) for number, frame in enumerate(frames, start=1)]
    save_picture(strip([*panels, *comparison.panels(estimates, full)]), picture)
    return {"out": str(out), "colours_full_at": float(f"{full:.4g}"), **comparison.facts()}


def compare_video(
    estimators: Estimators,
    video: str | Path,
    out: str | Path,
    *,
    every: int = 1,
    reader: str = "auto",
    stretch: bool = False,
    largest: float | None = None,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Write a video of a clip's frames beside its flow by every estimator, in one pass.

    Arguments and what is returned are those of `compare_pair` and `write_video_flow`.
    """
    check_video_ending(Path(out))
    check_places([video], [out])
    with open_frames(video, every=every, reader=reader, stretch=stretch) as clip:
        total = count_pairs(clip, video, every)
        comparison = _Comparison(estimators)
        scale = ColourScale(largest)

        def pictures() -> Iterator[np.ndarray]:
            for number, (frame, following) in enumerate(pairwise(clip.frames(full_depth=True))):
                estimates = comparison.estimate([following] if number else [frame, following])
                reliable = not all(estimate.out_of_reach for estimate in estimates)
                full = scale.of(np.concatenate(_scale_flows(estimates)), reliable=reliable)
                panels = [("frame", Image.fromarray(as_uint8(frame))), *comparison.panels(estimates, full)]
                yield np.asarray(strip(panels))

        done = clip.write(out, pictures(), lambda done: progress("flow", done, total))
    return {"out": str(out), "pairs": done, **scale.facts(), **comparison.facts(clip.note)}
