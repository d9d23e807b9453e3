"""Flow by several estimators side by side: the frame, then each flow on one colour scale, with name and time."""

import time
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path

import numpy as np
from PIL import Image

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.inference.core.models import Estimator, is_network
from midway_hub.inference.core.pairs import first_frames
from midway_hub.inference.core.writer import Facts, joined_notes
from midway_hub.inference.flow.drawing import ColourScale, common_scale
from midway_hub.inference.flow.function import CHECKPOINT_OPTIONS, DEFAULT_OPTIONS, FlowOptions, predict
from midway_hub.inference.flow.result import FlowResult
from midway_hub.inference.flow.writer import Tally
from midway_hub.media.bars import uncropped, without_bars
from midway_hub.media.clip import Clip, Frame
from midway_hub.media.drawing import strip
from midway_hub.media.flow import flow_picture
from midway_hub.media.flow.pictures import vector_lengths
from midway_hub.media.outputs import check_places, checked_picture, save_picture
from midway_hub.media.video.writer import check_video_ending


def supported_options(net: Estimator) -> Sequence[str]:
    """Return the options that an estimator has, by their names in the flow heads."""
    if not is_network(net):
        return ()
    net.require_head("flow")
    return ("size", *net.flow_head.options)


class _Contender:
    """One estimator of a comparison with its statistics. Its time excludes reading frames and the other estimators."""

    def __init__(self, net: Estimator, options: FlowOptions) -> None:
        self._waiting: deque[Frame] = deque()
        self._results = predict(net, iter(self._waiting.popleft, None), options)
        self.tally = Tally()
        self.seconds: list[float] = []
        self.lengths: list[float] = []
        self.distances: list[float] = []

    def estimate(self, frames: Sequence[Frame]) -> FlowResult:
        """Estimate the flow to the last of the new frames: two at first, then one at a time."""
        self._waiting.extend(frames)
        started = time.perf_counter()
        result = next(self._results)
        self.seconds.append(time.perf_counter() - started)
        self.tally.add(result)
        return result

    def facts(self) -> dict[str, float]:
        """Return the median seconds per pair, the mean flow, and the mean distance to the first estimator's flow."""
        return {
            "seconds": round(float(np.median(self.seconds)), 4),
            "mean_flow": round(float(np.mean(self.lengths)), 3),
            "distance_to_first": round(float(np.mean(self.distances)), 3),
        }


class Comparison:
    """Runs several estimators on the frames of one clip.

    Args:
        nets: The estimators by name.
        options: Each gets those that apply to it.

    Raises:
        ValueError: None of them takes an option.
        MissingHeadError: A network has no flow head.
    """

    def __init__(self, nets: Mapping[str, Estimator], options: FlowOptions = DEFAULT_OPTIONS) -> None:
        self._contenders: dict[str, _Contender] = {}
        unused = set(options.given)
        for name, net in nets.items():
            supported = supported_options(net)
            taken = {each: getattr(options, each) for each, key in CHECKPOINT_OPTIONS.items() if key in supported}
            self._contenders[name] = _Contender(net, FlowOptions(**taken))
            unused -= taken.keys()
        if unused:
            raise ValueError(f"none of {', '.join(nets)} takes {' and '.join(sorted(unused))}; leave it out")

    def write_pair(self, pair: Clip, out: str | Path, *, largest: float | None = None) -> Facts:
        """Write one image that shows two frames and every estimator's flow between them.

        Args:
            pair: Two frames of one size.
            out: A .png, .jpg or .webp.
            largest: Displacement in pixels at which the colours saturate; default: follows the motion.

        Returns:
            What was written; for every estimator its median seconds per pair, mean flow and mean distance to the first
            estimator's flow; and a `note` if some flow is probably wrong.
        """
        check_places(pair.files, [checked_picture(out)])
        frames = list(without_bars(pair))
        results = self._estimate(frames)

        largest = largest or common_scale(_scale_flows(results))
        panels = [(f"image {number}", _shown(frame)) for number, frame in enumerate(frames, start=1)]
        save_picture(strip([*panels, *self._panels(results, largest)]), Path(out))
        return {"out": str(out), "colours_full_at": float(f"{largest:.4g}"), **self._facts()}

    def write_video(
        self, clip: Clip, out: str | Path, *, largest: float | None = None, progress: Progress = no_progress
    ) -> Facts:
        """Write a video of a clip's frames beside every estimator's flow, in one pass; see `write_pair`."""
        check_video_ending(Path(out))
        check_places(clip.files, [out])
        firsts = first_frames(clip, "flow")
        scale = ColourScale(largest)

        def images() -> Iterator[np.ndarray]:
            for position, (frame, following) in enumerate(pairwise(without_bars(clip, separate=True))):
                results = self._estimate([following] if position else [frame, following])
                reliable = any(result.reliable for result in results)
                full = scale.of(np.concatenate(_scale_flows(results)), reliable=reliable)
                yield np.asarray(strip([("frame", _shown(frame)), *self._panels(results, full)]))

        done = firsts.write_video(out, images(), lambda done: progress("flow", done, len(firsts.numbers)))
        return {"out": str(out), "pairs": done, **scale.facts(), **self._facts(clip.note)}

    def _estimate(self, frames: Sequence[Frame]) -> list[FlowResult]:
        """Return every estimator's flow to the last of the new frames."""
        results = [contender.estimate(frames) for contender in self._contenders.values()]
        for contender, result in zip(self._contenders.values(), results, strict=True):
            contender.lengths.append(float(vector_lengths(result.flow).mean()))
            contender.distances.append(float(vector_lengths(result.flow - results[0].flow).mean()))
        return results

    def _panels(self, results: Sequence[FlowResult], largest: float) -> list[tuple[str, Image.Image]]:
        return [
            (f"{name}, {np.median(contender.seconds):.2f} s", flow_picture(result.flow, largest=largest))
            for (name, contender), result in zip(self._contenders.items(), results, strict=True)
        ]

    def _facts(self, clip_note: str = "") -> Facts:
        notes = [f"{name}: {each.tally.note}" for name, each in self._contenders.items() if each.tally.note]
        compared = {name: contender.facts() for name, contender in self._contenders.items()}
        return {"compared": compared, **joined_notes(clip_note, *notes)}


def _shown(frame: Frame) -> Image.Image:
    return Image.fromarray(uncropped(frame)[0].rgb)


def _scale_flows(results: Sequence[FlowResult]) -> list[np.ndarray]:
    """Return the flows that set the colour scale: the reliable ones, or all if there is none."""
    reliable = [result for result in results if result.reliable]
    return [result.flow for result in reliable or results]
