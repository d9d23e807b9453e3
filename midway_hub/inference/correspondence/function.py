"""Correspondence by forward feature perturbation: `midway_hub.perturb` and its command."""

from typing import Any, Literal

import numpy as np

from midway_hub._utils.progress import Progress
from midway_hub.inference.core.collecting import reporter
from midway_hub.inference.core.models import Device, Dtype, Model, model_for
from midway_hub.inference.core.pairs import read_one_pair
from midway_hub.inference.core.sizes import DEFAULT_SIDE, Size, of_one_clip, short_side
from midway_hub.inference.correspondence.queries import query_patches
from midway_hub.inference.correspondence.result import CorrespondenceResult
from midway_hub.inference.points.queries import query_points
from midway_hub.media.clip import Frame, Reading, size_of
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
    level: int | Literal["all"] | None = None,
    draws: int = 16,
    exact: bool = False,
    device: Device = None,
    dtype: Dtype = None,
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
        level: The level of the dynamics, named by its encoder block; default: the finest. With `"all"`,
            `plot(heatmaps=True)` shows every level, and the arrays are those of the finest.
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
    net, name = model_for(model, device=device, dtype=dtype, offline=offline)

    level = min(net.config.levels, default=None) if level is None else level
    with reporter(progress) as report:
        options: dict[str, Any] = {"draws": draws, "exact": exact, "size": side, "progress": report}
        options["level"] = None if level == "all" else level
        answered = query_patches(net, [first.pixels, second.pixels], points.tolist(), **options)
    responses = [query.answers[-1] for query in answered]
    return CorrespondenceResult(
        points=points.astype(np.float32),
        peaks=np.array([each.peak for each in responses], np.float32),
        displacement=np.array([each.displacement for each in responses], np.float32),
        confidence=np.array([each.confidence for each in responses], np.float32),
        heatmaps=np.stack([each.heatmap for each in responses]),
        model=name,
        _source=first,
        _target=second,
        _queries=tuple(answered),
        _names=(_caption(first, is_of_clip=target is None), _caption(second, is_of_clip=target is None)),
        _method=_method(net, draws, exact=exact),
        _has_time_axis=False,
    )


def _caption(frame: Frame, *, is_of_clip: bool) -> str:
    file = frame.origin.file
    return f"frame {frame.origin.frame}" if is_of_clip or file is None else file.name


def _method(net: MidwayNetwork, draws: int, *, exact: bool) -> tuple[str, str]:
    """Say what the responses are, and how they were measured."""
    if net.config.has_warp_dynamics:
        return "", "share of the patch warped there"
    if exact:
        return "cosine alignment", "full Jacobian"
    is_projected = net.config.projection_dim is not None
    return (
        "share of the perturbation that arrives" if is_projected else "cosine alignment",
        f"{draws} random directions",
    )
