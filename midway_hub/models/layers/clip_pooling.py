"""Pooling the features and motion latents of a few frames into one vector for appearance, and one for motion.

The functions are differentiable, and compute in at least float32 on the device of their inputs, also under autocast.
Saved classifiers and search indexes depend on their values; see `DESCRIPTOR` in inference/actions/descriptor.py.

Shapes: T frames, P = T - 1 pairs, a grid of h × w = N patches, and D channels.
"""

import math
from collections.abc import Mapping, Sequence

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.config import MidwayConfig
from midway_hub.models.layers.modes import full_precision
from midway_hub.models.layers.pooling import adaptive_average_pool
from midway_hub.models.layers.rope import grid_places
from midway_hub.models.outputs import Motion

PAIRS = 9  # displacements are scaled to a clip of this many pairs,
GRID = 16  # and of this many patches along the short side
MATCH_SHARPNESS = 20  # inverse temperature of feature matching
MATCH_INERTIA = 0.5  # logit per patch of distance
SUBJECT_RIDGE = 0.013  # per patch, in the regression from features to speed
NOISE = 0.05  # patches; slower motion counts for less
FAST_CAMERA = 0.5  # patches; faster camera motion counts little more
BODY_PARTS = (-1.2, 0.0, 1.2)  # top, middle and bottom of the subject, in standard deviations of its height
DIRECTION_CELLS = 4  # along each side of the frame
ROOT_EPSILON = 1e-6  # patches; limits the gradient of square roots
WEIGHTS = {
    "speed": 0.8,
    "parts": 3.4,
    "heights": 3.5,
    "directions": 2.5,
    "camera": 2.0,
    "rhythm": 10.0,
    "pose": 1.4,
    "movers": 1.4,
    "latents": 1.0,
}
"""Factors that give the blocks of the motion vector similar variances between clips."""


def pair_descriptors(
    config: MidwayConfig, motion: Motion, source: Mapping[int, Tensor], target: Mapping[int, Tensor], *, both_ways: bool
) -> tuple[Tensor, Tensor | None]:
    """Reduce the motion of pairs of frames to what `pool_frames` reads.

    The latents of warping dynamics are displacements. Learned tokens have no coordinates, so their displacements come
    from matching the encoder's features.

    Args:
        config: That of the network.
        motion: Of the P pairs; with `both_ways`, followed by that of the same pairs reversed.
        source: The teacher's tokens (P, 1+N, D) of the first frames by block; not read for warping dynamics.
        target: The same of the second frames.

    Returns:
        The displacements (P, N, 2), x and y in patches. With `both_ways`, also the part (P, M, Dm) of the finest
        latents that changes sign if time is reversed.
    """
    forward = _precise(motion.latents[-1])
    latents = None
    with full_precision(forward.device):
        if both_ways:  # latents also contain appearance, which is the same for the reversed pair
            forward, backward = forward.chunk(2)
            latents = (forward - backward) / (forward + backward).norm(dim=(1, 2), keepdim=True).clamp_min(1e-6)

        if config.has_warp_dynamics:
            lattice = forward[..., :2].mT.unflatten(2, (math.isqrt(config.num_motion_tokens), -1))
            return F.interpolate(lattice, motion.grid, mode="bilinear").flatten(2).mT, latents
        level = motion.levels[len(motion.levels) // 2]
        return _match(_precise(source[level][:, 1:]), _precise(target[level][:, 1:]), motion.grid), latents


def pool_frames(
    cls: Tensor, patches: Tensor, displacements: Tensor, latents: Tensor | None, *, camera_emphasis: float = 1.0
) -> tuple[Tensor, Tensor]:
    """Pool at least two consecutive frames.

    Args:
        cls: The last block's CLS tokens (T, D).
        patches: Its other tokens (T, h, w, D).
        displacements: (P, N, 2), from `pair_descriptors`.
        latents: (P, M, Dm), from `pair_descriptors` for dynamics with learned tokens; None for warping dynamics.
        camera_emphasis: A further factor on the motion of the camera.

    Returns:
        The appearance (2·D,) of the scene and of what moves in it, and the motion; both of unit length.
    """
    _, height, width, _ = patches.shape
    patches = _precise(patches).flatten(1, 2)
    flow = displacements * len(displacements) / PAIRS * GRID / min(height, width)

    with full_precision(patches.device):
        # Separate the subject from the camera and the scene
        camera = _camera_motion(flow, (height, width))
        flow = flow - flow.median(1, keepdim=True).values
        weights = _subject_weights(patches, flow)
        subject = (weights * (patches - patches.mean(1, keepdim=True))).sum(1)
        scene = _precise(cls).mean(0)

        blocks = flow_statistics(flow, weights[:-1], (height, width)) | _pose_statistics(subject)
        blocks["camera"] = camera_emphasis * (camera / FAST_CAMERA).tanh()

        # Which of the subject's parts move sideways, down and up
        typical = (weights * patches).sum((0, 1)) / weights.sum()
        blocks["movers"] = _unit(torch.einsum("pnk,pnd->kd", weights[:-1] * _speeds(flow), patches[:-1] - typical))
        if latents is not None:
            blocks["latents"] = _unit(latents.mean((0, 1)))

        motion = torch.cat([WEIGHTS[name] * block for name, block in blocks.items()])
        return _unit(torch.cat([_unit(scene), _unit(subject.mean(0))])), _unit(motion)


def join_sections(sections: Sequence[Sequence[Tensor]]) -> Tensor:
    """Return a clip's embedding (C,) of unit length, from the parts that `pool_frames` gives for each section."""
    parts = [_unit(torch.stack(part).sum(0)) for part in zip(*sections, strict=True)]
    return torch.cat(parts) / math.sqrt(len(parts))


def embedding_dim(config: MidwayConfig) -> int:
    """Return the length C of an embedding with both parts."""
    speeds = 3  # sideways, down and up
    flow = speeds * (PAIRS + len(BODY_PARTS) * PAIRS + GRID) + 4 * DIRECTION_CELLS**2
    camera = 4
    pose = 2 * config.embed_dim + PAIRS
    latents = 0 if config.has_warp_dynamics else config.motion_dim
    return 2 * config.embed_dim + flow + camera + pose + speeds * config.embed_dim + latents


def flow_statistics(flow: Tensor, weights: Tensor, grid: tuple[int, int]) -> dict[str, Tensor]:
    """Pool displacements (P, N, 2), given the subject's share (P, N, 1) of each patch; the keys are in `WEIGHTS`."""
    speeds = _speeds(flow)

    # Assign patches to parts of the subject by their height
    rows = grid_places(grid, flow.device)[:, :1].to(flow)
    offsets = rows - (weights * rows).sum(1, keepdim=True) / weights.sum(1, keepdim=True)
    offsets = offsets / (weights * offsets.square()).sum(1).mean().clamp_min(NOISE**2).sqrt()
    parts = (-1.5 * (offsets - flow.new_tensor(BODY_PARTS)).square()).softmax(2)

    # Sorting over time ignores when an action starts, and square roots keep fast motion from dominating
    part_speeds = torch.einsum("pnr,pnk->prk", weights * parts, speeds).flatten(1)
    directions = torch.cat([flow, -flow], 2).relu().mean(0).T.unflatten(1, grid)
    shapes = {
        "parts": _resample(part_speeds.sort(0).values, PAIRS),
        "heights": _resample(speeds.unflatten(1, grid).amax(2).mean(0), GRID),
        "directions": adaptive_average_pool(directions, (DIRECTION_CELLS, DIRECTION_CELLS)),
    }
    speed = _root(_resample((weights * speeds).sum(1).sort(0).values, PAIRS)).flatten()
    return {"speed": speed} | {name: _profile(_root(values)) for name, values in shapes.items()}


def _camera_motion(flow: Tensor, grid: tuple[int, int]) -> Tensor:
    """Return the mean shift in x and y, zoom and roll (4,), from medians that ignore a small subject."""
    shift = flow.median(1, keepdim=True).values
    positions = grid_places(grid, flow.device).flip(1).to(flow)
    positions = positions - positions.mean(0)
    radii = positions.norm(dim=1, keepdim=True).clamp_min(0.5)

    # The flow along and across the direction from the centre
    (x, y), (u, v) = positions.unbind(1), (flow - shift).unbind(2)
    turns = torch.stack([u * x + v * y, v * x - u * y], 2) * radii.max() / radii.square()
    return torch.cat([shift[:, 0], turns.median(1).values], 1).mean(0)


def _pose_statistics(subject: Tensor) -> dict[str, Tensor]:
    """Describe how the subject's features (T, D) change: steadily or there and back, and how soon they repeat."""
    poses = F.normalize(subject, dim=1)
    phases = math.pi * (torch.arange(len(poses), dtype=poses.dtype, device=poses.device) + 0.5) / len(poses)
    distances = torch.stack([(poses[lag:] - poses[:-lag]).norm(dim=1).mean() for lag in range(1, len(poses))])
    return {
        "pose": _unit(torch.stack([phases.cos(), (2 * phases).cos()]) @ poses),
        "rhythm": _profile(_resample(distances[:, None], PAIRS)),
    }


def _subject_weights(patches: Tensor, flow: Tensor) -> Tensor:
    """Weigh patches (T, N, D) by how much they resemble those that move; (T, N, 1), summing to about 1 per frame."""
    features = F.normalize(patches - patches.mean((0, 1)), dim=2)
    speed = flow.norm(dim=2)
    targets = (speed / (speed.mean(1, keepdim=True) + NOISE)).flatten()

    inputs = features[:-1].flatten(0, 1)
    gram = inputs.T @ inputs
    gram.diagonal().add_(SUBJECT_RIDGE * len(inputs))
    direction, _ = torch.linalg.solve_ex(gram, inputs.T @ (targets - targets.mean()))  # `solve` waits for the device
    weights = (features @ direction).relu().square() + 1e-8
    totals = weights.sum(1, keepdim=True)
    return (weights / (totals + totals.mean() / 10))[..., None]  # a frame without the subject counts for little


def _match(sources: Tensor, targets: Tensor, grid: tuple[int, int]) -> Tensor:
    """Return the displacements (P, N, 2) of the source frames' patches (P, N, D) to their soft matches."""
    queries, keys = (F.normalize(patches - patches.mean(1, keepdim=True), dim=2) for patches in (sources, targets))
    coordinates = grid_places(grid, sources.device).flip(1).to(sources)
    prior = -MATCH_INERTIA * torch.cdist(coordinates, coordinates)

    def matches(features: Tensor) -> Tensor:
        return (MATCH_SHARPNESS * queries @ features.mT + prior).softmax(2) @ coordinates

    return matches(keys) - matches(queries)  # the latter is the bias of soft matching


def _speeds(flow: Tensor) -> Tensor:
    """Split displacements (..., 2) into sideways, downward and upward speed: mirroring an action changes none."""
    x, y = flow.unbind(-1)
    return torch.stack([x.abs(), y.relu(), (-y).relu()], -1)


def _resample(rows: Tensor, count: int) -> Tensor:
    return F.interpolate(rows.T[None], count, mode="linear")[0].T


def _precise(values: Tensor) -> Tensor:
    return values.to(torch.promote_types(values.dtype, torch.float32))


def _root(values: Tensor) -> Tensor:
    """Return the square root, with a finite gradient where nothing moves."""
    smooth = (values + ROOT_EPSILON).sqrt()
    return values.detach().sqrt() + (smooth - smooth.detach())


def _unit(values: Tensor) -> Tensor:
    return F.normalize(values.flatten(), dim=0, eps=1e-2)  # rounding errors of a still clip stay small


def _profile(values: Tensor) -> Tensor:
    """Keep the shape of non-negative values, without their scale and the mean that all clips share."""
    unit = _unit(values)
    return unit - unit.mean()
