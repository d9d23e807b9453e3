"""Flow by several estimators side by side: the frame, then every one's colours under one scale, named and timed."""

import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from midway_hub.apply.estimates import clip_flow, drained
from midway_hub.apply.flow_files import ColourScale, common_scale, count_pairs, motion_notes, vector_lengths
from midway_hub.apply.frames import as_pixels, load_pair, open_frames
from midway_hub.apply.writing import Progress, check_places, checked_picture, no_progress, save_picture
from midway_hub.media.drawing import strip
from midway_hub.media.flow import flow_picture
from midway_hub.media.video.writer import check_video_ending
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.network import MidwayNetwork

Estimators = Mapping[str, tuple[MidwayNetwork | FlowPeer, Mapping[str, Any]]]
"""By name: what estimates flow, and the options of `clip_flow` that it takes."""

TAKEN = {"dpt": ("size", "tile", "overlap"), "correlation": ("size", "updates")}
"""Options of `clip_flow` by the kind of flow head that takes them."""


def options_by_kind(nets: Mapping[str, MidwayNetwork | FlowPeer], asked: Mapping[str, Any]) -> Estimators:
    """Give every estimator of a comparison those of the options of `clip_flow` that are for its kind.

    Raises:
        ValueError: An option that none of them takes.
        MissingHeadError: A network has no flow head.
    """
    taken: dict[str, tuple[MidwayNetwork | FlowPeer, dict[str, Any]]] = {}
    for name, net in nets.items():
        known: Sequence[str] = ()
        if isinstance(net, MidwayNetwork):
            net.require_flow_head()
            known = TAKEN[net.flow_head.config.kind]
        taken[name] = (net, {option: value for option, value in asked.items() if option in known})
    given = (option for option, value in asked.items() if value not in ("default", None))
    if left := [option for option in given if all(option not in options for _, options in taken.values())]:
        raise ValueError(f"none of {', '.join(nets)} takes {' and '.join(left)}; leave it out")
    return taken


class _Compared:
    """The flow of a clip by one estimator, its time (neither the others nor reading frames count) and its figures."""

    def __init__(self, estimator: MidwayNetwork | FlowPeer, options: Mapping[str, Any]) -> None:
        self._waiting: deque[Any] = deque()
        self._flows = clip_flow(estimator, drained(self._waiting), **options)
        self._beyond, self._reach = 0, 0.0
        self.seconds: list[float] = []
        self.lengths: list[float] = []
        self.distances: list[float] = []

    def between(self, *frames: Any) -> np.ndarray:
        """Estimate the flow (H, W, 2) to the last of the frames: two at first, then the one that follows."""
        self._waiting.extend(frames)
        started = time.perf_counter()
        estimate = next(self._flows)
        self.seconds.append(time.perf_counter() - started)
        self._beyond, self._reach = self._beyond + estimate.out_of_reach, estimate.reach or 0.0
        return estimate.flow

    @property
    def note(self) -> str:
        """Say where motion was probably too large; usually empty."""
        return motion_notes(self._beyond, len(self.seconds), self._reach).get("note", "")

    def facts(self) -> dict[str, float]:
        """Return the median seconds of a pair, and the mean length of its flow and its mean distance to the first's."""
        return {
            "seconds": round(float(np.median(self.seconds)), 4),
            "mean_flow": round(float(np.mean(self.lengths)), 3),
            "distance_to_first": round(float(np.mean(self.distances)), 3),
        }


def _estimate(compared: Mapping[str, _Compared], frames: Sequence[Any]) -> dict[str, np.ndarray]:
    """Estimate the flow to the last of the frames by every estimator."""
    flows = {name: each.between(*frames) for name, each in compared.items()}
    first = next(iter(flows.values()))
    for name, flow in flows.items():
        compared[name].lengths.append(float(vector_lengths(flow).mean()))
        compared[name].distances.append(float(vector_lengths(flow - first).mean()))
    return flows


def _drawn(
    flows: Mapping[str, np.ndarray], compared: Mapping[str, _Compared], largest: float
) -> list[tuple[str, Image.Image]]:
    return [
        (f"{name}, {np.median(compared[name].seconds):.2f} s", flow_picture(flow, largest=largest))
        for name, flow in flows.items()
    ]


def _facts(compared: Mapping[str, _Compared], note: str = "") -> dict[str, Any]:
    notes = [note, *(f"{name}: {each.note}" for name, each in compared.items() if each.note)]
    return {"compared": {name: each.facts() for name, each in compared.items()}, **motion_notes(0, 0, 0.0, *notes)}


def compare_pair(
    estimators: Estimators, images: Sequence[str | Path], out: str | Path, *, largest: float | None = None
) -> dict[str, Any]:
    """Write one picture (.png .jpg .webp) of two images of one size and of the flow between them by every estimator.

    `largest` is the motion in pixels that gets the full colours; default: what 99% of all the estimates stay below.

    Returns:
        What was written, and of every estimator its median seconds a pair, mean flow and mean distance to the first
        one's; a `note` where motion was probably too large for one.
    """
    picture = checked_picture(out)
    check_places(images, (out,))
    frames = load_pair(images)
    compared = {name: _Compared(net, options) for name, (net, options) in estimators.items()}
    flows = _estimate(compared, frames)
    full = common_scale(list(flows.values())) if largest is None else largest
    panels = [(f"image {index + 1}", Image.fromarray(as_pixels(frame))) for index, frame in enumerate(frames)]
    save_picture(strip([*panels, *_drawn(flows, compared, full)]), picture)
    return {"out": str(out), "colours_full_at": float(f"{full:.4g}"), **_facts(compared)}


def compare_video(
    estimators: Estimators,
    video: str | Path,
    out: str | Path,
    *,
    every: int = 1,
    reader: str = "auto",
    largest: float | None = None,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Write a video of a clip's frames beside its flow by every estimator, in one pass.

    Arguments and what is returned are those of `compare_pair` and `write_video_flow`.
    """
    check_video_ending(Path(out))
    check_places([video], [out])
    with open_frames(video, every=every, reader=reader) as clip:
        total = count_pairs(clip, video, every)
        compared = {name: _Compared(net, options) for name, (net, options) in estimators.items()}
        scale = ColourScale(largest)

        def pictures() -> Iterator[np.ndarray]:
            for number, (frame, following) in enumerate(pairwise(clip.frames())):
                flows = _estimate(compared, (following,) if number else (frame, following))
                full = scale.of(np.concatenate(list(flows.values())))
                yield np.asarray(strip([("frame", Image.fromarray(frame)), *_drawn(flows, compared, full)]))

        done = clip.write(out, pictures(), lambda done: progress("flow", done, total))
    return {"out": str(out), "pairs": done, **scale.facts(), **_facts(compared, clip.note)}
