"""Where a network responds in one frame to perturbed patches of another (paper section 4.4), and a picture of it."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import numpy as np
import torch
from PIL import Image

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.analysis.perturbation import jacobian_heatmaps, perturbation_heatmaps
from midway_hub.media import drawing
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.points.backend import checked_points
from midway_hub.tracking.points.patch_tracker import PatchPlaces

PANEL_WIDTH = 360  # pixels

Point = tuple[float, float]


@dataclass(frozen=True)
class Response:
    """Where one level responds to a perturbed patch."""

    level: int  # the encoder block whose features are predicted
    heatmap: np.ndarray  # (H, W) at the original size; alignment, at most 1
    score: float  # the heatmap's highest value on the patch grid
    peak: Point  # centre of the patch with that value, x and y in pixels
    displacement: Point  # from the centre of the query's patch to the peak, in pixels
    confidence: float  # 1 if the response to the peak is where the query was, falling with the distance


@dataclass(frozen=True)
class Query:
    """A point of the source frame and the response to it."""

    at: Point  # x and y in pixels of the source frame
    box: tuple[float, float, float, float]  # left, top, right and bottom of the patch there, in pixels
    answers: tuple[Response, ...]  # A response per level that was asked, coarse to fine

    @property
    def patch_size(self) -> float:
        """The side of a patch in pixels of the source frame. Peaks and displacements are rounded to whole patches."""
        left, top, right, bottom = self.box
        return (right - left + bottom - top) / 2

    def facts(self) -> dict[str, Any]:
        """Return what the command prints of it."""
        levels = [
            {
                "level": answer.level,
                "peak": [round(value, 2) for value in answer.peak],
                "displacement": [round(value, 2) for value in answer.displacement],
                "score": round(answer.score, 5),
                "confidence": round(answer.confidence, 4),
            }
            for answer in self.answers
        ]
        return {"at": list(self.at), "patch": [round(side, 2) for side in self.box], "levels": levels}


@torch.no_grad()
def query_patches(
    net: MidwayNetwork,
    frames: Sequence[Any],
    points: Sequence[Point],
    *,
    level: int | None = None,
    draws: int = 16,
    exact: bool = False,
    size: int | None = None,
    progress: Progress = no_progress,
) -> list[Query]:
    """Perturb patches of the first frame and find where every level responds in the second (paper section 4.4).

    Args:
        net: A network with dynamics.
        frames: Source and target of one size, each as for `MidwayImageProcessor`.
        points: x and y in pixels of the source frame, counted from 0.
        level: Use only this level; default: all.
        draws: Random directions per point.
        exact: Use the full Jacobian instead of random directions.
        size: Short side in pixels of the network's input; default: the original size.
        progress: Called with the step, the chunks that are done, and their total; an exception from it cancels.

    Raises:
        ValueError: Not two frames, a point outside the frame, a level that does not exist, or no dynamics.
    """
    if len(frames) != 2:
        raise ValueError(f"a query needs two frames, got {len(frames)}")
    processor = net.image_processor.with_short_side(size, multiple=net.config.patch_size, pad=True)
    inputs = processor(list(frames))
    places = PatchPlaces.of(inputs.geometry, net.config.patch_size)
    tokens = places.tokens(places.of_points(checked_points(points))).tolist()
    source, target = inputs["pixel_values"].to(net.device).split(1)
    there, back = net.infer_motion(source, target), net.infer_motion(target, source)
    if level is not None and level not in there.levels:
        raise ValueError(f"level {level} is not one of the network's levels; use {' or '.join(map(str, there.levels))}")
    levels = there.levels if level is None else (level,)
    heatmaps = partial(jacobian_heatmaps if exact else partial(perturbation_heatmaps, draws=draws), net)
    calls = 2 * len(levels)  # of equal length: every level is asked there and back

    def told(call: int) -> Callable[[int, int], None]:
        return lambda done, total: progress("directions", call * total + done, calls * total)

    by_point: list[list[Response]] = [[] for _ in points]
    for number, asked in enumerate(levels):
        heat = heatmaps(there, tokens, level=asked, progress=told(2 * number)).float()
        peaks = heat.flatten(1).argmax(dim=1).tolist()
        again = heatmaps(back, peaks, level=asked, progress=told(2 * number + 1))
        returned = again.flatten(1).argmax(dim=1).tolist()
        large = processor.undo(heat.cpu()[None].expand(2, -1, -1, -1), inputs.geometry)[0]
        for answers, token, peak, end, grid, pixels in zip(by_point, tokens, peaks, returned, heat, large, strict=True):
            (x, y), (peak_x, peak_y) = places.to_points(
                places.centres(torch.tensor([token, peak], device="cpu"))
            ).tolist()
            start, stop = places.centres(torch.tensor([token, end], device="cpu"))
            confidence = math.exp(-float(torch.linalg.vector_norm(stop - start)))  # the distance is in patches
            shift = (peak_x - x, peak_y - y)
            answers.append(Response(asked, pixels.numpy(), float(grid.max()), (peak_x, peak_y), shift, confidence))
    return [
        Query((float(point[0]), float(point[1])), box, tuple(answers))
        for point, box, answers in zip(points, places.boxes(tokens), by_point, strict=True)
    ]


def query_panels(
    frames: Sequence[Image.Image], query: Query, *, source: str, top: float
) -> list[tuple[str, Image.Image]]:
    """Return captioned images: a query's patch in the frame `source`, then the heatmap of every level up to `top`."""
    x, y = query.at
    panels = [(f"{source}: query at {x:g}, {y:g}", drawing.mark_box(frames[0], query.box))]
    radius = 2 * query.patch_size / 3
    for answer in query.answers:
        response = drawing.mark_ring(drawing.overlay_heat(frames[1], answer.heatmap, top=top), answer.peak, radius)
        moved = "moved {:+.0f}, {:+.0f} px".format(*answer.displacement)
        panels.append((f"level {answer.level}: {moved}, confidence {answer.confidence:.2f}", response))
    return panels


def perturbation_picture(
    frames: Sequence[Image.Image], queries: Sequence[Query], *, names: Sequence[str], how: str
) -> Image.Image:
    """Draw the `query_panels` of each query as a row, all on one scale."""
    top = max(answer.score for query in queries for answer in query.answers)
    rows = [
        drawing.strip(query_panels(frames, query, source=names[0], top=top), width=PANEL_WIDTH) for query in queries
    ]
    text = [
        f"Response in {names[1]} ({how}); the ring is at the peak.",
        f"Motion is rounded to patches of {queries[0].patch_size:.0f} pixels.",
        "Confidence: 1 if the response to the peak leads back to the patch, 0.37 if it misses by a patch.",
    ]
    return drawing.captioned_sheet(drawing.stacked(rows), text, legend=drawing.scale_bar(f"{top:.2f}"))
