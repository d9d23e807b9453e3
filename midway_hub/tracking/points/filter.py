"""One step of the tracker: propose candidates, let the network choose, and update the state of the points."""

from dataclasses import replace

import torch
from torch import Tensor

from midway_hub.tracking.frame_motion import FrameMotion
from midway_hub.tracking.patch_matching import RADIUS, cached_constant, inside, patches
from midway_hub.tracking.points.candidates import CANDIDATES, Candidates, Points, propose
from midway_hub.tracking.points.descriptors import FeatureMap
from midway_hub.tracking.points.network import PointNetwork

TEMPLATE_PERIOD = 6  # frames between renewals of the earlier template
MAX_SCALE = 2.0  # by which a warp enlarges or reduces the templates
MAX_STRETCH = 0.35  # of a warp, relative to its scale


def advance(
    network: PointNetwork, points: Points, motion: FrameMotion, features: FeatureMap, lost: Tensor
) -> tuple[Points, Candidates]:
    """Return the state of points in the target frame of a motion, and the candidates that it was chosen from.

    Args:
        network: Chooses among the candidates.
        points: Their state in the source frame, which is left unchanged.
        motion: The flow and both frames.
        features: Of the target frame.
        lost: (L,) int64, the indices of the lost points. Finding them here would wait for a GPU.
    """
    if motion.exposure is not None and not motion.is_cut:
        points = points.exposed(motion.exposure)
    if motion.roll is not None and not motion.is_cut:
        points = replace(points, warp=motion.roll @ points.warp)
    candidates = propose(points, motion, features, lost)
    decision = network(candidates.positions, candidates.valid, candidates.cues, candidates.point_cues, points.memory)

    # A point that was lost at a cut waits where it is
    confidence, presence = decision.logits.sigmoid().unbind(1)
    visible = (presence > 0.5) & inside(decision.positions, motion.size)
    adrift = points.adrift & ~visible
    positions = torch.where(adrift[:, None], points.positions, decision.positions)
    warp = _limited((decision.weights[..., None, None] * candidates.warps).sum(1))
    warp = torch.where(visible[:, None, None], warp, points.warp)

    # Renew the templates of visible points
    age = points.age + 1
    is_due = visible & (age % TEMPLATE_PERIOD == 0)
    current = patches(motion.target, positions, RADIUS + 1, warp)
    query, earlier, latest = points.templates.unbind(1)
    earlier = torch.where(is_due[:, None, None, None], current, earlier)
    latest = torch.where(visible[:, None, None, None], current, latest)

    # A hidden point keeps moving with its surface
    expected = candidates.positions[:, CANDIDATES.index("surface")]
    velocity = torch.where((visible & ~points.lost)[:, None], positions - points.positions, expected - points.expected)
    updated = Points(
        positions=positions,
        expected=torch.where(visible[:, None], positions, expected),
        velocity=velocity,
        age=age,
        lost=~visible,
        adrift=adrift,
        confidence=confidence * visible,
        templates=torch.stack([query, earlier, latest], 1),
        warp=warp,
        descriptor=points.descriptor,
        memory=decision.memory,
    )
    return updated, candidates


def _limited(warp: Tensor) -> Tensor:
    """Limit the scale and the stretch of warps (P, 2, 2), so that errors of the alignment cannot collapse them."""
    mirrored = warp.flip(1, 2) * cached_constant(((1, -1), (-1, 1)), warp.device)
    turn, stretch = (warp + mirrored) / 2, (warp - mirrored) / 2
    scale, amount = (part[:, :1].norm(dim=2, keepdim=True).clamp_min(1e-6) for part in (turn, stretch))
    limited = turn + stretch * (MAX_STRETCH * scale / amount).clamp_max(1)
    return limited * scale.clamp(1 / MAX_SCALE, MAX_SCALE) / scale
