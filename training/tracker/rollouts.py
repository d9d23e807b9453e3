"""Rollouts: the tracker runs through a clip on its own decisions, and its candidates are recorded with the truth."""

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Self

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.tracking.frame_motion import FrameMotion
from midway_hub.tracking.patch_matching import RADIUS, patches
from midway_hub.tracking.points.candidates import EARLIER, Candidates, Points
from midway_hub.tracking.points.filter import advance
from midway_hub.tracking.points.network import MEMORY_DIM, PointNetwork
from midway_hub.training.data.collages.fields import log_uniform, smooth_noise
from midway_hub.training.tracker.clips import StoredClip

CUT = 0.12  # probability that a rollout cuts to another clip for a while
NOISY = 0.12  # probability that strong noise is added to the frames, as in low light
NOISE_LEVEL = (6.0, 32.0)  # its standard deviation in grey levels
POOR_FLOW = 0.12  # probability that errors are added to the flow of frames without such noise
FLOW_ERROR = (0.15, 2.0)  # their size, in pixels of the flow
SLIP = 0.01  # probability, per frame, that a point is moved aside
SLIP_DISTANCE = (2.0, 24.0)  # pixels
HIDDEN_WEIGHT = 0.3  # of the position error of a hidden point, relative to a visible one's
ERROR_SCALE = 0.3  # pixels; the cost of an error is quadratic below it and logarithmic above
SELECTION_WEIGHT = 0.5  # of the loss on the candidates' probabilities


@dataclass(frozen=True)
class Rollout:
    """The candidates of P tracks in T frames, without the query frame; see `Candidates`."""

    errors: Tensor  # (P, T, K, 2), the candidates' positions relative to the true one
    valid: Tensor  # (P, T, K) bool
    cues: Tensor  # (P, T, K, C) float16
    point_cues: Tensor  # (P, T, C') float16
    visible: Tensor  # (P, T) bool, the truth
    weights: Tensor  # (P, T) of the position in the loss

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        return cls(*(torch.cat([getattr(part, field.name) for part in parts]) for field in fields(cls)))

    def __len__(self) -> int:
        return len(self.visible)

    def __getitem__(self, tracks: Tensor) -> Self:
        return type(self)(*(getattr(self, field.name)[tracks] for field in fields(self)))


@torch.no_grad()
def roll_out(
    network: PointNetwork, clip: StoredClip, other: StoredClip, count: int, generator: np.random.Generator
) -> Rollout:
    """Track `count` random points of a clip, with the disturbances of long videos.

    Args:
        other: A clip to cut to; it has features if `clip` has.
    """
    length = len(clip.frames)
    chosen = torch.from_numpy(generator.permutation(clip.tracks.shape[1])[:count])
    tracks = clip.tracks[:, chosen]
    clip = _degraded(clip, generator)
    shown = [clip] * length
    if generator.random() < CUT:
        start, end = sorted(generator.integers(2, length + 1, 2))
        shown[start:end] = [other] * (end - start)

    points = Points.start(clip.frame(0), tracks[0], clip.feature_map(0).describe(tracks[0]), MEMORY_DIM)
    steps: list[Candidates] = []
    for time in range(1, length):
        source = shown[time - 1].frame(time - 1)
        flow = shown[time].flow[time - 1, None].float() if shown[time] is shown[time - 1] else None
        points = points.set_adrift() if flow is None else _slip(points, source, generator)

        motion = FrameMotion.measure(source, shown[time].frame(time), flow)
        lost = points.lost.nonzero()[:, 0]
        points, candidates = advance(network, points, motion, shown[time].feature_map(time), lost)
        steps.append(candidates)

    in_scene = torch.tensor([each is clip for each in shown[1:]])
    visible = clip.visible[1:, chosen].T & in_scene
    return Rollout(
        errors=torch.stack([step.positions - true[:, None] for step, true in zip(steps, tracks[1:], strict=True)], 1),
        valid=torch.stack([step.valid for step in steps], 1),
        cues=torch.stack([step.cues for step in steps], 1).half(),
        point_cues=torch.stack([step.point_cues for step in steps], 1).half(),
        visible=visible,
        weights=torch.where(visible, 1, HIDDEN_WEIGHT) * in_scene,
    )


def _degraded(clip: StoredClip, generator: np.random.Generator) -> StoredClip:
    """Sometimes add noise to the frames, and errors to the flow. These persist in part, and so add up to a drift."""
    is_noisy = generator.random() < NOISY
    if is_noisy:
        noise = generator.normal(0, log_uniform(*NOISE_LEVEL, generator), clip.frames.shape)
        clip = replace(clip, frames=(clip.frames + torch.from_numpy(noise)).round().clamp(0, 255).byte())
    if is_noisy or generator.random() < POOR_FLOW:
        size = clip.flow.shape[-2:]
        changing = smooth_noise(2 * len(clip.flow), 6, size, generator).reshape(clip.flow.shape)
        persistent = smooth_noise(2, 3, size, generator)
        errors = torch.from_numpy(changing).lerp(torch.from_numpy(persistent), generator.random())
        clip = replace(clip, flow=clip.flow + log_uniform(*FLOW_ERROR, generator) * errors)
    return clip


def _slip(points: Points, frame: Tensor, generator: np.random.Generator) -> Points:
    """Move a few visible points aside, with all templates but the query's. In a short clip they seldom drift so far."""
    count = len(points)
    slips = torch.from_numpy(generator.random(count) < SLIP) & ~points.lost
    distances = np.exp(generator.uniform(np.log(SLIP_DISTANCE[0]), np.log(SLIP_DISTANCE[1]), (count, 1)))
    directions = F.normalize(torch.from_numpy(generator.standard_normal((count, 2))))
    offsets = (directions * torch.from_numpy(distances)).float() * slips[:, None]

    positions = points.positions + offsets
    templates = points.templates.clone()
    templates[slips, EARLIER:] = patches(frame, positions, RADIUS + 1, points.warp)[slips, None]
    return replace(points, positions=positions, expected=points.expected + offsets, templates=templates)


def losses(network: PointNetwork, rollout: Rollout) -> dict[str, Tensor]:
    """Run the network through recorded candidates, and return its weighted losses."""
    memory = torch.zeros(len(rollout), MEMORY_DIM)
    decisions = []
    for time in range(rollout.visible.shape[1]):
        cues, point_cues = rollout.cues[:, time].float(), rollout.point_cues[:, time].float()
        decisions.append(network(rollout.errors[:, time], rollout.valid[:, time], cues, point_cues, memory))
        memory = decisions[-1].memory
    errors = torch.stack([decision.positions for decision in decisions], 1)
    log_weights = torch.stack([decision.log_weights for decision in decisions], 1)
    logits = torch.stack([decision.logits for decision in decisions], 1)

    # The likelihood of the truth under a mixture of the candidates teaches to choose, where their mean is far from all
    selection = -(log_weights - 2 * _cost(rollout.errors)).logsumexp(2) / 2
    is_right = rollout.visible[..., None] & (errors.norm(dim=2, keepdim=True) < torch.tensor(network.tolerances))
    return {
        "position": (rollout.weights * _cost(errors)).mean(),
        "selection": SELECTION_WEIGHT * (rollout.weights * selection).mean(),
        "visibility": F.binary_cross_entropy_with_logits(logits, is_right.float()),
    }


def _cost(errors: Tensor) -> Tensor:
    return (errors.square().sum(-1) / ERROR_SCALE**2).log1p() / 2
