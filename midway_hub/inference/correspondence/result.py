"""The result of `perturb`."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageDraw

from midway_hub.inference.core.result import Result
from midway_hub.inference.core.saved_frames import describe_frames
from midway_hub.inference.correspondence.queries import Query, Response, perturbation_picture
from midway_hub.media.clip import Frame
from midway_hub.media.drawing import MARK, mark_box, mark_ring


@dataclass(frozen=True, eq=False, repr=False, kw_only=True)
class CorrespondenceResult(Result):
    """Where N patches of one frame are in another. Coordinates are x and y in pixels of the input.

    `save` writes `peaks` as .npy, or all arrays as .npz. `plot` blends both frames, and joins each patch to its peak.
    With the drawing option `heatmaps`, it shows each point's heatmap instead, as the command does.

    Attributes:
        points: (N, 2) float32, the points whose patches were perturbed.
        peaks: (N, 2) float32, the centre of the target's patch that responds most.
        displacement: (N, 2) float32, from the centre of the perturbed patch to the peak.
        confidence: (N,) float32: 1 if perturbing the peak leads back to the patch, and 0.37 if it misses by one patch.
        heatmaps: (N, H, W) float32, the response of the whole target frame; at most 1.
        model: The name of the model that ran.
    """

    points: np.ndarray
    peaks: np.ndarray
    displacement: np.ndarray
    confidence: np.ndarray
    heatmaps: np.ndarray
    _target: Frame
    _queries: tuple[Query, ...]
    _names: tuple[str, str] = ("source", "target")  # of the frames, for captions
    _method: tuple[str, str] = ("", "perturbation")  # the quantity in the heatmaps, and how it was measured

    _ARRAYS = ("peaks", "points", "displacement", "confidence", "heatmaps")

    @staticmethod
    def _look(*, heatmaps: bool = False) -> bool:
        return heatmaps

    def _save_arrays(self, out: Path, suffix: str, _show_heatmaps: bool) -> None:
        coarser = np.array([[answer.heatmap for answer in query.answers[:-1]] for query in self._queries])
        self._save_npz(out, **({"coarser_heatmaps": coarser} if coarser.size else {}))

    def _header(self) -> dict[str, Any]:
        return {
            "queries": [_describe_query(query) for query in self._queries],
            "target": describe_frames(self._target),
            "names": self._names,
            "method": self._method,
        }

    def _draw(self, position: int, show_heatmaps: bool) -> Image.Image:
        source = Image.fromarray(self.frame)
        target = Image.fromarray(self._target.rgb)
        if show_heatmaps:
            method = ", ".join(filter(None, self._method))
            return perturbation_picture([source, target], self._queries, names=self._names, how=method)

        image = Image.blend(source, target, 0.5)
        for query, (x, y) in zip(self._queries, self.peaks.tolist(), strict=True):
            left, top, right, bottom = query.box
            centre = ((left + right) / 2, (top + bottom) / 2)
            ImageDraw.Draw(image).line([centre, (x, y)], fill=MARK, width=max(2, image.width // 400))
            image = mark_ring(mark_box(image, query.box), (x, y), (right - left) / 2)
        return image


def _describe_query(query: Query) -> dict[str, Any]:
    """Return a query for the header of an .npz, without its heatmaps, which are stored as arrays."""
    answers = [vars(answer) | {"heatmap": None} for answer in query.answers]
    return {"at": query.at, "box": query.box, "answers": answers}


def restore_queries(saved: Iterable[Mapping[str, Any]], arrays: Mapping[str, np.ndarray]) -> tuple[Query, ...]:
    """Return the queries in the header of an .npz, with their heatmaps from its arrays."""
    queries = []
    for index, query in enumerate(saved):
        coarser = arrays["coarser_heatmaps"][index] if "coarser_heatmaps" in arrays else ()
        levels = zip(query["answers"], [*coarser, arrays["heatmaps"][index]], strict=True)
        answers = tuple(Response(**{**answer, "heatmap": heatmap}) for answer, heatmap in levels)
        queries.append(Query(at=tuple(query["at"]), box=tuple(query["box"]), answers=answers))
    return tuple(queries)
