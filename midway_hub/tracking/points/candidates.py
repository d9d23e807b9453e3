"""The state of tracked points, the positions that each may have in the next frame, and the cues that tell them apart.

Nothing is decided here: `PointNetwork` weighs the candidates. Its weights were trained on exactly these cues, so any
change to them needs a new training.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Self

import torch
from torch import Tensor

from midway_hub.tracking.frame_motion import ExposureChange, FrameMotion
from midway_hub.tracking.patch_matching import (
    CORE_RADIUS,
    NOISE,
    RADIUS,
    align,
    cached_constant,
    compare,
    crop,
    gradient_energies,
    identity_warp,
    inside,
    patches,
    search,
)
from midway_hub.tracking.points.descriptors import FeatureMap

CANDIDATES = (
    "flow",  # where the flow leads
    "surface",  # where the point is if it has kept moving with its surface, even behind an occluder
    "step",  # where the flow leads, corrected by the pixels of the previous frame
    "latest",  # the latest template, aligned there
    "latest behind",  # the latest template, searched for around "surface"
    "earlier",  # the earlier template, aligned at the better of the two before
    "query",  # the query's template, aligned there too
    "query nearby",  # the query's template, searched for around there
    "query anywhere",  # of a lost point: the query's template, searched for where its descriptor responds most
    "features",  # with a pretrained encoder: where its features locate the point
)
QUERY, EARLIER, LATEST = range(3)  # the templates of a point
CANDIDATE_CUES = 21 + len(CANDIDATES)
POINT_CUES = 18


@dataclass
class Points:
    """What is known of P points in the current frame; positions are x and y in pixels of the frames as tracked."""

    positions: Tensor  # (P, 2)
    expected: Tensor  # (P, 2), where it is if it has moved with its surface since it was last visible
    velocity: Tensor  # (P, 2), pixels per frame
    age: Tensor  # (P,) int64, frames since its query
    lost: Tensor  # (P,) bool
    adrift: Tensor  # (P,) bool, lost at a cut, so that its position means nothing
    confidence: Tensor  # (P,) from 0 to 1; 0 if it is lost
    templates: Tensor  # (P, 3, C, n, n), its appearance in its query frame, a few frames ago, and when last visible
    warp: Tensor  # (P, 2, 2) from the templates to the frame
    descriptor: Tensor  # (P, D), a filter on the frames' features
    memory: Tensor  # (P, M), the network's recurrent state

    @classmethod
    def start(cls, frame: Tensor, positions: Tensor, descriptor: Tensor, memory_dim: int) -> Self:
        """Return the state of points in their query frame."""
        count = len(positions)
        return cls(
            positions=positions,
            expected=positions.clone(),
            velocity=torch.zeros_like(positions),
            age=frame.new_zeros(count, dtype=torch.long),
            lost=frame.new_zeros(count, dtype=torch.bool),
            adrift=frame.new_zeros(count, dtype=torch.bool),
            confidence=frame.new_ones(count),
            templates=patches(frame, positions, RADIUS + 1)[:, None].repeat(1, 3, 1, 1, 1),
            warp=identity_warp(frame.device).repeat(count, 1, 1),
            descriptor=descriptor,
            memory=frame.new_zeros(count, memory_dim),
        )

    @classmethod
    def concatenate(cls, parts: Sequence[Self]) -> Self:
        """Return a copy of the points of all parts."""
        return cls(*(torch.cat([getattr(part, field.name) for part in parts]) for field in fields(cls)))

    def __len__(self) -> int:
        return len(self.lost)

    def __getitem__(self, index: Tensor | slice) -> Self:
        return type(self)(*(getattr(self, field.name)[index] for field in fields(self)))

    def __setitem__(self, index: Tensor, points: Self) -> None:
        for field in fields(self):
            getattr(self, field.name)[index] = getattr(points, field.name)

    def exposed(self, change: ExposureChange) -> Self:
        """Return the points as they appear after a change of exposure, unless they were lost in another shot."""
        is_kept = self.adrift.view(-1, 1, 1, 1, 1)
        return replace(self, templates=torch.where(is_kept, self.templates, change(self.templates)))

    def without_history(self) -> Self:
        """Return the points where they are, knowing only how they looked in their query frame."""
        return replace(
            self,
            velocity=torch.zeros_like(self.velocity),
            templates=self.templates[:, QUERY, None].repeat(1, 3, 1, 1, 1),
            warp=identity_warp(self.warp.device).repeat(len(self), 1, 1),
            memory=torch.zeros_like(self.memory),
        )

    def set_adrift(self) -> Self:
        """Return the points lost where they are, as at a cut."""
        lost = torch.ones_like(self.lost)
        confidence = torch.zeros_like(self.confidence)
        return replace(self, expected=self.positions, lost=lost, adrift=lost.clone(), confidence=confidence)


@dataclass(frozen=True)
class Candidates:
    """The K positions that each of P points may have, in the order of `CANDIDATES`."""

    positions: Tensor  # (P, K, 2)
    warps: Tensor  # (P, K, 2, 2) from the templates to the frame
    valid: Tensor  # (P, K) bool
    cues: Tensor  # (P, K, CANDIDATE_CUES)
    point_cues: Tensor  # (P, POINT_CUES)


def propose(points: Points, motion: FrameMotion, features: FeatureMap, lost: Tensor) -> Candidates:
    """Find the candidates for points in the target frame of a motion; the arguments are those of `advance`."""
    frame, count = motion.target, len(points)
    query, earlier, latest = points.templates.unbind(1)
    moving = ~points.adrift[:, None]

    # Predict from the flow
    followed = points.positions + motion.at(points.positions) * moving
    surface_motion, covered = motion.of_surface(points.expected, points.velocity)
    expected = points.expected + surface_motion * moving

    # Search around both predictions, and align the latest template there
    previous = patches(motion.source, points.positions, CORE_RADIUS)
    stepped = search(frame, previous, followed)
    behind = search(frame, crop(latest, RADIUS - 1), expected, points.warp)
    templates = latest.repeat(2, 1, 1, 1)
    recent = align(frame, templates, torch.cat([stepped, behind]), points.warp.repeat(2, 1, 1))

    # Continue from the better match
    similarity = compare(crop(templates, RADIUS), patches(frame, recent.positions, RADIUS, recent.warp))
    scores = (similarity.whole + similarity.half).view(2, count)
    is_behind = scores[1] > scores[0]
    start = torch.where(is_behind[:, None], recent.positions[count:], recent.positions[:count])
    warp = torch.where(is_behind[:, None, None], recent.warp[count:], recent.warp[:count])

    # Search for the query's template around there, and for that of a lost point in the whole frame too
    sought, centres, search_warps = query, start, warp
    if len(lost):
        sought = torch.cat([query, query[lost]])
        centres = torch.cat([start, features.best_match(points.descriptor[lost])])
        search_warps = torch.cat([warp, identity_warp(frame.device).expand(len(lost), 2, 2)])
    guesses = search(frame, crop(sought, RADIUS - 1), centres, search_warps)

    # Align the older templates, which have not drifted, at the better match and at the results of that search
    templates = torch.cat([earlier, query, sought])
    older = align(frame, templates, torch.cat([start, start, guesses]), torch.cat([warp, warp, search_warps]))
    *older_positions, found = older.positions.split([count, count, count, len(lost)])
    *older_warps, found_warp = older.warp.split([count, count, count, len(lost)])
    anywhere = start.index_put((lost,), found)
    anywhere_warp = warp.index_put((lost,), found_warp)
    located = features.locate(points.descriptor, start) if features.is_pretrained else start

    aligned = (*recent.positions.split(count), *older_positions)
    positions = torch.stack([followed, expected, stepped, *aligned, anywhere, located], 1)
    aligned_warps = (*recent.warp.split(count), *older_warps)
    warps = torch.stack([points.warp, points.warp, points.warp, *aligned_warps, anywhere_warp, warp], 1)
    valid = torch.ones_like(positions[..., 0], dtype=torch.bool)
    valid[:, CANDIDATES.index("query anywhere")] = points.lost
    valid[:, CANDIDATES.index("features")].fill_(features.is_pretrained)

    cues = _candidate_cues(points, motion, features, positions, warps, valid)
    point_cues = _point_cues(points, motion, features, previous, torch.stack([followed, stepped], 1), covered)
    return Candidates(positions, warps, valid, cues, point_cues)


def _candidate_cues(
    points: Points, motion: FrameMotion, features: FeatureMap, positions: Tensor, warps: Tensor, valid: Tensor
) -> Tensor:
    """Describe candidates (P, K, 2) by their resemblance to the templates and by their distances to each other."""
    count, candidates = valid.shape
    flat = positions.flatten(0, 1)
    sampled = patches(motion.target, flat, RADIUS, warps.flatten(0, 1)).unflatten(0, (count, candidates))

    templates = crop(points.templates, RADIUS)
    similarity = compare(sampled[:, :, None], templates[:, None])
    centres = crop(sampled, 1).flatten(2)[:, :, None] - crop(templates, 1).flatten(2)[:, None]
    resemblance = [
        _sharpened(torch.cat([similarity.whole, similarity.half], 2)),
        similarity.distinctive,
        _sharpened(similarity.correlation),
        (centres.square().mean(3) + NOISE).log() / 3 + 1,
    ]

    response = features.responses(points.descriptor, positions) if features.is_pretrained else 0 * positions[..., 0]
    steps = positions - points.positions[:, None]
    scalars = [
        response,
        inside(flat, motion.size).view(count, candidates),
        _length(steps),
        _length(steps - points.velocity[:, None]),
        (warps - points.warp[:, None]).flatten(2).norm(dim=2) * 5,
        similarity.texture[..., LATEST],
    ]
    distances = _length(positions[:, :, None] - positions[:, None]) * valid[:, None]
    return torch.cat([*resemblance, torch.stack(scalars, 2), distances], 2)


def _point_cues(
    points: Points, motion: FrameMotion, features: FeatureMap, previous: Tensor, ends: Tensor, covered: Tensor
) -> Tensor:
    """Describe points by their state, their texture, and the flow around them.

    Args:
        previous: (P, C, n, n), their patches in the source frame.
        ends: (P, 2, 2), the candidates "flow" and "step".
    """
    end_patches = patches(motion.target, ends.flatten(0, 1), CORE_RADIUS).unflatten(0, ends.shape[:2])
    step_similarity = _sharpened(compare(previous[:, None], end_patches).whole)

    # Flow that converges on a point announces an occlusion
    cross = cached_constant(((0, 0), (RADIUS, 0), (0, RADIUS), (-RADIUS, 0), (0, -RADIUS)), covered.device)
    flows = motion.at((points.positions[:, None] + cross).flatten(0, 1)).view(len(points), len(cross), 2)
    offsets = cross[1:]
    around = flows[:, 1:] - flows[:, :1]
    divergence = (around * offsets).sum(2) / RADIUS

    scalars = [
        points.lost,
        points.adrift,
        covered,
        torch.full_like(covered, features.is_pretrained),
        points.age == 0,
        inside(points.positions, motion.size),
        _length(points.velocity),
        _length(around).amax(1),
        divergence.mean(1).asinh(),
        divergence.amin(1).asinh(),
        (points.warp - identity_warp(covered.device)).flatten(1).norm(dim=1),
        features.peaks(points.descriptor) if features.is_pretrained else 0 * ends[:, 0, 0],
    ]
    templates = torch.stack([points.templates[:, QUERY], points.templates[:, LATEST]], 1)
    energies = gradient_energies(templates.flatten(0, 1)).view(len(points), 4)
    return torch.cat([torch.stack(scalars, 1), step_similarity, (energies + NOISE / 10).log() / 3 + 1.5], 1)


def _sharpened(similarity: Tensor) -> Tensor:
    """Spread the similarities near 1, where the differences matter."""
    return (1.01 - similarity.clamp_max(1)).log() / -2


def _length(vectors: Tensor) -> Tensor:
    """Return the lengths of vectors (..., 2) in pixels on a logarithmic scale."""
    return (2 * torch.hypot(vectors[..., 0], vectors[..., 1])).log1p() / 2
