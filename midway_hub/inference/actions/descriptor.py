"""Pooling the features and motion latents of a few frames into one vector for appearance, and one for motion.

Classifiers and search indexes store these vectors, so a change to them needs a new `DESCRIPTOR` name.

Shapes: T frames, P = T - 1 pairs, a grid of h × w = N patches, and D channels.
"""

import math
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from typing import cast

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub.inference.features.stages import input_sizes
from midway_hub.inference.features.stream import MotionEncoder, MotionFrames
from midway_hub.models.batching import Batcher, Marked, Row
from midway_hub.models.layers.rope import grid_places
from midway_hub.models.network import MidwayNetwork

DESCRIPTOR = "clip-1"
PAIRS = 9  # displacements are scaled to a clip of this many pairs,
GRID = 16  # and of this many patches along the short side
MATCH_SHARPNESS = 20  # inverse temperature of feature matching
MATCH_INERTIA = 0.5  # logit per patch of distance
SUBJECT_RIDGE = 0.013  # per patch, in the regression from features to speed
NOISE = 0.05  # patches; slower motion counts for less
FAST_CAMERA = 0.5  # patches; faster camera motion counts little more
BODY_PARTS = (-1.2, 0.0, 1.2)  # top, middle and bottom of the subject, in standard deviations of its height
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


@dataclass(frozen=True)
class FrameDescriptor:
    """A frame's features, and the motion from the frame before it, if any; in float32 on the CPU."""

    cls: Tensor  # (D,)
    patches: Tensor  # (h, w, D)
    displacements: Tensor | None = None  # (N, 2), x and y in patches
    latents: Tensor | None = None  # (M, Dm), the part of the finest latents that changes sign if time is reversed


def frame_features(
    net: MidwayNetwork, batcher: Batcher, images: Iterable[Marked[Tensor]], *, with_latents: bool = False
) -> Iterator[FrameDescriptor]:
    """Encode the frames of clips, given as model inputs (3, H, W).

    The latents of warping dynamics are displacements, and are returned as `latents` only on request. Learned tokens
    have no coordinates, so their displacements come from matching the encoder's features.
    """
    warps = net.config.has_warp_dynamics
    encoder = MotionEncoder(net, both_ways=with_latents or not warps, latents_only=True)

    @torch.inference_mode()
    def encode(batch: list[Tensor]) -> tuple[list[FrameDescriptor], MotionFrames | None]:
        pixels = torch.stack(batch)
        features, encoded = encoder.encode(pixels) if net.config.dynamics else (net.encode(pixels), None)
        return [*map(FrameDescriptor, features.cls.float().cpu(), features.last.float().cpu().movedim(1, -1))], encoded

    @torch.inference_mode()
    def infer(sources: MotionFrames, targets: MotionFrames) -> Iterable[tuple[Tensor, Tensor | None]]:
        motion = encoder.motion(sources, targets)

        # Latents also contain appearance, which is the same for the reversed pair
        forward = motion.latents[-1].float().cpu()
        latents: Iterable[Tensor | None] = repeat(None)
        if encoder.both_ways:
            forward, backward = forward.chunk(2)
            latents = (forward - backward) / (forward + backward).norm(dim=(1, 2), keepdim=True).clamp_min(1e-6)

        if warps:
            lattice = forward[..., :2].mT.unflatten(2, net.dynamics.lattice)
            displacements = F.interpolate(lattice, motion.grid, mode="bilinear").flatten(2).mT
        else:
            level = motion.levels[len(motion.levels) // 2]
            first, second = (each.target[level][:, 1:].float() for each in (sources, targets))
            displacements = _match(first, second, motion.grid).float().cpu()
        return list(zip(displacements, latents, strict=False))

    encoded = (
        (row.batch[0][row.position], (is_first, cast("Row[MotionFrames]", row._replace(batch=row.batch[1]))))
        for is_first, row in batcher.map_rows(encode, images, input_sizes)
    )
    if not net.config.dynamics:
        return (frame for frame, _ in encoded)
    return (
        frame if pair is None else replace(frame, displacements=pair[0], latents=pair[1])
        for frame, pair in with_keys(encoded, partial(batcher.map_pairs, infer))
    )


@torch.autocast("cpu", enabled=False)
def describe(
    frames: Sequence[FrameDescriptor], *, with_latents: bool, camera_emphasis: float = 1.0
) -> tuple[Tensor, Tensor]:
    """Pool at least two consecutive frames.

    Args:
        frames: From `frame_features`.
        with_latents: Append statistics of the latents to the motion, for dynamics with learned tokens.
        camera_emphasis: A further factor on the motion of the camera.

    Returns:
        The appearance (2·D,) of the scene and of what moves in it, and the motion; both of unit length.
    """
    height, width, _ = frames[0].patches.shape
    patches = torch.stack([frame.patches for frame in frames]).flatten(1, 2)
    flow = torch.stack([frame.displacements for frame in frames[1:]])
    flow = flow * len(flow) / PAIRS * GRID / min(height, width)

    # Separate the subject from the camera and the scene
    camera = _camera_motion(flow, (height, width))
    flow = flow - flow.median(1, keepdim=True).values
    weights = _subject_weights(patches, flow)
    subject = (weights * (patches - patches.mean(1, keepdim=True))).sum(1)
    scene = torch.stack([frame.cls for frame in frames]).mean(0)

    blocks = flow_statistics(flow, weights[:-1], (height, width)) | _pose_statistics(subject)
    blocks["camera"] = camera_emphasis * (camera / FAST_CAMERA).tanh()

    # Which of the subject's parts move sideways, down and up
    typical = (weights * patches).sum((0, 1)) / weights.sum()
    blocks["movers"] = _unit(torch.einsum("pnk,pnd->kd", weights[:-1] * _speeds(flow), patches[:-1] - typical))
    if with_latents:
        latents = torch.stack([frame.latents for frame in frames[1:]])
        blocks["latents"] = _unit(latents.mean((0, 1)))

    motion = torch.cat([WEIGHTS[name] * block for name, block in blocks.items()])
    return _unit(torch.cat([_unit(scene), _unit(subject.mean(0))])), _unit(motion)


def flow_statistics(flow: Tensor, weights: Tensor, grid: tuple[int, int]) -> dict[str, Tensor]:
    """Pool displacements (P, N, 2), given the subject's share (P, N, 1) of each patch; the keys are in `WEIGHTS`."""
    speeds = _speeds(flow)

    # Assign patches to parts of the subject by their height
    rows = grid_places(grid, flow.device)[:, :1].to(flow)
    offsets = rows - (weights * rows).sum(1, keepdim=True) / weights.sum(1, keepdim=True)
    offsets = offsets / (weights * offsets.square()).sum(1).mean().sqrt().clamp_min(NOISE)
    parts = (-1.5 * (offsets - flow.new_tensor(BODY_PARTS)).square()).softmax(2)

    # Sorting over time ignores when an action starts, and square roots keep fast motion from dominating
    part_speeds = torch.einsum("pnr,pnk->prk", weights * parts, speeds).flatten(1)
    directions = torch.cat([flow, -flow], 2).relu().mean(0).T.unflatten(1, grid)
    shapes = {
        "parts": _resample(part_speeds.sort(0).values, PAIRS),
        "heights": _resample(speeds.unflatten(1, grid).amax(2).mean(0), GRID),
        "directions": F.adaptive_avg_pool2d(directions, 4),
    }
    speed = _resample((weights * speeds).sum(1).sort(0).values, PAIRS).sqrt().flatten()
    return {"speed": speed} | {name: _profile(values.sqrt()) for name, values in shapes.items()}


def _camera_motion(flow: Tensor, grid: tuple[int, int]) -> Tensor:
    """Return the mean shift in x and y, zoom and roll (4,), from medians that ignore a small subject."""
    shift = flow.median(1, keepdim=True).values
    positions = grid_places(grid, flow.device).flip(1).to(flow)
    positions = torch.complex(*(positions - positions.mean(0)).unbind(1))
    radii = positions.abs().clamp_min(0.5)
    turns = torch.complex(*(flow - shift).unbind(2)) * positions.conj() * radii.max() / radii.square()
    return torch.cat([shift[:, 0], torch.view_as_real(turns).median(1).values], 1).mean(0)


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
    weights = (features @ torch.linalg.solve(gram, inputs.T @ (targets - targets.mean()))).relu().square() + 1e-8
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


def _unit(values: Tensor) -> Tensor:
    return F.normalize(values.flatten(), dim=0, eps=1e-2)  # rounding errors of a still clip stay small


def _profile(values: Tensor) -> Tensor:
    """Keep the shape of non-negative values, without their scale and the mean that all clips share."""
    unit = _unit(values)
    return unit - unit.mean()
