"""Correspondence by forward feature perturbation: `midway_hub.perturb` and its command."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.inference.collecting import reporter
from midway_hub.inference.inputs import read_one_pair
from midway_hub.inference.loading import (
    Device,
    Model,
    model_for,
)
from midway_hub.inference.patch_queries import Point, perturbation_picture, query_patches
from midway_hub.inference.patch_results import CorrespondenceResult
from midway_hub.inference.queries import query_points
from midway_hub.inference.sizes import DEFAULT_SIDE, Size, of_one_clip, short_side
from midway_hub.media.clip import Frame, Reading, size_of
from midway_hub.media.outputs import check_places, checked_picture, save_picture
from midway_hub.models.network import MidwayNetwork

PERTURBED_GRID = 6  # points per row that `perturb` takes by default


def perturb(
    source: Any,
    target: Any = None,
    *,
    at: Any = None,
    pair: tuple[int, int] | None = None,
    model: Model = None,
    size: Size = None,
    level: int | None = None,
    draws: int = 16,
    exact: bool = False,
    device: Device = None,
    offline: bool = False,
    reader: str = "auto",
    stretch: bool = False,
    bgr: bool = False,
    progress: bool | Progress = True,
) -> CorrespondenceResult:
    """Find where patches of one frame are in another, by forward feature perturbation (paper section 4.4).

    Further arguments are those of `flow`.

    Args:
        source: The first image, or a clip.
        target: The second image.
        at: x and y in pixels of a point in the first frame, or (N, 2) of several; default: a grid of 6 per row.
        pair: For a clip, the numbers of the two frames; default: (0, 1).
        model: A checkpoint with dynamics, or a loaded `MidwayNetwork`; default: as for `segment`.
        size: Short side of the network's input in pixels, or `"original"`; default: at most 224.
        level: The level of the dynamics, named by its encoder block; default: the finest.
        draws: Random perturbations per point.
        exact: Use the full Jacobian instead of random perturbations.

    Returns:
        A result with `peaks` (N, 2) in pixels of the second frame, and their `heatmaps` (N, H, W).

    Raises:
        ValueError: A point is outside the frame, there is no such pair or level, or the model has no dynamics.

    Examples:
        >>> mh.perturb("a.png", "b.png", at=[(120, 60), (40, 80)]).peaks.shape
        (2, 2)
    """
    first, second = of_one_clip(read_one_pair(source, target, pair, Reading(reader=reader, stretch=stretch, bgr=bgr)))
    frame_size = size_of(first.pixels)
    side = short_side(size, default=min(DEFAULT_SIDE, *frame_size))
    points, frames = query_points(PERTURBED_GRID if at is None else at, frame_size)
    if frames.any():
        raise ValueError(f"at takes only x and y, got a point in frame {frames.max()}; choose the frames with pair=")
    net, name = model_for(model, device=device, offline=offline)

    level = min(net.config.levels, default=None) if level is None else level
    with reporter(progress) as report:
        options: dict[str, Any] = {"level": level, "draws": draws, "exact": exact, "size": side, "progress": report}
        answered = query_patches(net, [first.pixels, second.pixels], points.tolist(), **options)
    responses = [query.answers[0] for query in answered]
    return CorrespondenceResult(
        points=points.astype(np.float32),
        peaks=np.array([each.peak for each in responses], np.float32),
        displacement=np.array([each.displacement for each in responses], np.float32),
        confidence=np.array([each.confidence for each in responses], np.float32),
        heatmaps=np.stack([each.heatmap for each in responses]),
        model=name,
        _source=first,
        _target=second.rgb,
        _queries=tuple(answered),
        _has_time_axis=False,
    )


def write_perturbation(
    net: MidwayNetwork,
    frames: Sequence[Frame],
    points: Sequence[Point],
    out: str | Path,
    *,
    names: Sequence[str] = ("source", "target"),
    level: int | None = None,
    draws: int = 16,
    exact: bool = False,
    size: int | None = None,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Write where every level responds in one frame to patches of another; other arguments are as for `query_patches`.

    Args:
        frames: Source and target of one size.
        out: An image (.png .jpg .webp): a row per point, the heatmaps of all levels side by side on one scale.
        names: What captions call the frames.

    Returns:
        What was written, and per point and level the peak, the displacement in pixels, score and confidence.
    """
    destination = checked_picture(out)
    check_places([], [out])
    queries = query_patches(
        net,
        [frame.pixels for frame in frames],
        points,
        level=level,
        draws=draws,
        exact=exact,
        size=size,
        progress=progress,
    )
    how = "full Jacobian" if exact else f"{draws} random directions"
    score = f"cosine alignment, {how}"
    if net.config.has_warp_dynamics:
        how = score = "share of the patch warped there"
    elif net.config.projection_dim is not None and not exact:
        score = f"share of the perturbation that arrives, {how}"
    shown = [Image.fromarray(frame.rgb) for frame in frames]
    save_picture(perturbation_picture(shown, queries, names=names, how=score), destination)
    summaries = [
        {
            "at": list(query.at),
            "patch": [round(side, 2) for side in query.box],
            "levels": [
                {
                    "level": answer.level,
                    "peak": [round(value, 2) for value in answer.peak],
                    "displacement": [round(value, 2) for value in answer.displacement],
                    "score": round(answer.score, 5),
                    "confidence": round(answer.confidence, 4),
                }
                for answer in query.answers
            ],
        }
        for query in queries
    ]
    width, height = shown[0].size
    return {"out": str(out), "width": width, "height": height, "measured_by": how, "points": summaries}
