"""The state of tracked points, and its update from flow, pixels and features.

Every point has two hypotheses: `followed` goes where flow and pixels lead, and `expected` keeps moving with the point's
surface, also behind an occluder. They coincide while the point is visible. Aligning a template decides between them
and gives sub-pixel precision. Each step that no template confirms adds to a variance, and features correct the position
by a Kalman gain of that variance: not at all on a rigid surface, and fully on a deforming one.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Self

import torch
from torch import Tensor

from midway_hub.analysis.frame_motion import FrameMotion
from midway_hub.analysis.patch_matching import (
    CORE_RADIUS,
    RADIUS,
    Match,
    align,
    compare,
    crop,
    inside,
    is_corner,
    patches,
    search,
)
from midway_hub.analysis.point_features import FeatureMap

# Levels of patch similarity, which is 1 for equal patches and 0 for unrelated ones.
UNRELATED = 0.25  # below it, a patch shows something else
SIMILAR = 0.6  # the same surface, deformed
RECOGNISABLE = 0.7  # enough to find a point again where nothing covers it
SAME = 0.85  # the same surface, rigid
UNMISTAKABLE = 0.95  # enough to find a point anywhere in the frame

# Levels of a feature filter's response, which is 1 at the query and 0 elsewhere in its frame.
PRESENT = 0.2
RECOGNISED = 0.5

SURPRISE = 1.5  # pixels between the two hypotheses from which they are tested separately
RIGID = 0.6  # rigidity above which a sudden mismatch means occlusion, not deformation
SURELY_RIGID = 0.85  # above it, a hidden point is reported behind its occluder
RIGIDITY_RATE = 0.3  # weight of a frame in the running mean
RIGIDITY_DECAY = 0.95  # per frame in which a lost point is neither covered nor found
MAX_DISTORTION = 0.6  # distance of a warp from the identity at which its template is renewed
COLOUR_CHANGE = 0.7  # root mean square of normalised pixels, some 40 grey levels, that makes a point another one
DRIFT = 20.0  # variance in square pixels of a step between unrelated patches
FEATURE_VARIANCE = 0.2  # square cells, of a position that features give; no less, since their errors persist
MAX_GAIN = 0.5  # so that features alone never decide a visible point's position
SEARCH_PERIOD = 4  # frames between searches for a point's query


@dataclass
class Points:
    """What is known of P points in the current frame; positions are x and y in pixels of the frames as tracked."""

    followed: Tensor  # (P, 2), where flow, pixels and features lead
    expected: Tensor  # (P, 2), where it is if it moved with its surface since it was last visible
    velocity: Tensor  # (P, 2), pixels per frame
    variance: Tensor  # (P,) square pixels of drift since it last matched its query
    rigidity: Tensor  # (P,) running share of the frames in which its template matched
    age: Tensor  # (P,) int64, frames since its query
    lost: Tensor  # (P,) bool
    covered: Tensor  # (P,) bool, whether `expected` is outside the frame, or something else moves there
    adrift: Tensor  # (P,) bool, lost at a cut, so that neither hypothesis means anything
    confidence: Tensor  # (P,) from 0 to 1, its resemblance to its query; 0 if it is lost
    template: Tensor  # (P, C, n, n), its latest appearance, kept for as long as it matches
    warp: Tensor  # (P, 2, 2) from the template to the frame
    query: Tensor  # (P, C, n, n), its appearance in its query frame
    query_warp: Tensor  # (P, 2, 2) from the query to the template
    descriptor: Tensor  # (P, D), a filter on the frames' features

    @classmethod
    def start(cls, frame: Tensor, positions: Tensor, descriptor: Tensor) -> Self:
        """Return the state of points in their query frame."""
        count = len(positions)
        patch = patches(frame, positions, RADIUS + 1)
        return cls(
            followed=positions,
            expected=positions.clone(),
            velocity=torch.zeros_like(positions),
            variance=frame.new_zeros(count),
            rigidity=frame.new_full((count,), 0.5),
            age=frame.new_zeros(count, dtype=torch.long),
            lost=frame.new_zeros(count, dtype=torch.bool),
            covered=frame.new_zeros(count, dtype=torch.bool),
            adrift=frame.new_zeros(count, dtype=torch.bool),
            confidence=frame.new_ones(count),
            template=patch,
            warp=_identity(positions),
            query=patch.clone(),
            query_warp=_identity(positions),
            descriptor=descriptor,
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

    @property
    def positions(self) -> Tensor:
        """The better hypothesis (P, 2)."""
        behind = self.adrift | (self.lost & self.covered & (self.rigidity > SURELY_RIGID))
        return torch.where(behind[:, None], self.expected, self.followed)

    def set_adrift(self) -> Self:
        """Return the points lost where they are, as at a cut."""
        return replace(
            self,
            followed=self.positions,
            expected=self.positions,
            variance=self.variance + DRIFT,
            rigidity=torch.zeros_like(self.rigidity),
            lost=torch.ones_like(self.lost),
            adrift=torch.ones_like(self.adrift),
        )


def advance(points: Points, motion: FrameMotion, features: FeatureMap | None) -> Points:
    """Return the state of points in the target frame of a motion.

    Args:
        points: Their state in the source frame, which is left unchanged.
        motion: The flow and both frames.
        features: Of the target frame, if there is a pretrained encoder.
    """
    frame, moving = motion.target, ~points.adrift
    if motion.exposure is not None and not motion.is_cut:
        points = replace(points, template=motion.exposure(points.template), query=motion.exposure(points.query))

    # Predict: follow the pixels, and continue the motion of the surface.
    followed, step_similarity = _follow(points.followed, motion)
    surface_motion, covered = motion.of_surface(points.expected, points.velocity)
    expected = points.expected + surface_motion * moving[:, None]
    covered |= ~inside(expected, motion.size)

    # Measure: align the template, and judge the match by what is normal for this point.
    match, blocked = _match_template(points, frame, followed, expected)
    as_expected = (match.positions - expected).norm(dim=1) < SURPRISE
    locked = torch.where(as_expected, match.half, match.whole) > SAME
    aligned = locked | (match.whole > SIMILAR)
    rigid = points.rigidity > RIGID
    kept = torch.where(rigid, aligned & ~blocked, aligned | (step_similarity > UNRELATED))
    uncovered = ~covered & ((as_expected & locked & (match.whole > SIMILAR)) | (match.distinctive > RECOGNISABLE))
    found = uncovered | (match.distinctive > SAME)
    visible = moving & torch.where(points.lost, found, kept)
    aligned &= visible
    locked &= visible
    positions = torch.where(aligned[:, None], match.positions, followed)
    warp = torch.where(aligned[:, None, None], match.warp, points.warp)
    velocity = torch.where((visible & ~points.lost)[:, None], positions - points.followed, surface_motion)

    # Compare with the query, since templates that are renewed can turn into anything.
    patch = patches(frame, positions, RADIUS, warp @ points.query_warp)
    to_query = compare(crop(points.query, RADIUS), patch)
    colour_change = (crop(patch, 1) - crop(points.query, 1)).mean((2, 3)).square().mean(1).sqrt()
    plausible = (colour_change < COLOUR_CHANGE) | (to_query.whole > SIMILAR)
    confidence = to_query.half.clamp(0, 1)
    variance = points.variance + DRIFT * (1 - step_similarity).clamp(0, 1) * ~locked
    variance = variance * ~(locked & (to_query.whole > SAME))
    stale = ~locked | ((warp - _identity(positions)).flatten(1).norm(dim=1) > MAX_DISTORTION)

    # Correct the drift, and recognise points that were lost.
    if features is None:
        visible |= moving & ~rigid & (to_query.distinctive > SIMILAR)
        plausible &= confidence > UNRELATED
    else:
        corrected, response = _correct(features, points.descriptor, positions, variance, visible)
        stale |= (corrected - positions).norm(dim=1) > 1
        positions = corrected
        # Pixels find a rigid point more precisely, so features have to be the surer the more rigid it is.
        recognised = response > RECOGNISED + (1 - RECOGNISED) * points.rigidity.square()
        visible |= recognised
        plausible = (plausible & ((response > PRESENT) | (confidence > SAME))) | recognised
        confidence = torch.maximum(confidence, response.clamp(0, 1))
    visible &= plausible & inside(positions, motion.size)

    renewed = stale & visible
    template = points.template.clone()
    if renewed.any():
        template[renewed] = patches(frame, positions[renewed], RADIUS + 1)
    rigidity_if_lost = torch.where(covered, points.rigidity, RIGIDITY_DECAY * points.rigidity)
    return Points(
        followed=positions,
        expected=torch.where(visible[:, None], positions, expected),
        velocity=velocity,
        variance=variance,
        rigidity=torch.where(visible, points.rigidity.lerp(locked.float(), RIGIDITY_RATE), rigidity_if_lost),
        age=points.age + 1,
        lost=~visible,
        covered=covered,
        adrift=points.adrift & ~visible,
        confidence=confidence * visible,
        template=template,
        warp=torch.where(renewed[:, None, None], _identity(positions), warp),
        query=points.query,
        query_warp=torch.where(renewed[:, None, None], warp @ points.query_warp, points.query_warp),
        descriptor=points.descriptor,
    )


def find_queries(points: Points, frame: Tensor, features: Callable[[], FeatureMap]) -> None:
    """Search for the queries of points that are lost or have drifted, and reset those that are found, in place.

    Each point takes its turn every few frames: near its position, and, if it is lost, in the whole frame.
    """
    phase = points.age % SEARCH_PERIOD
    size = (frame.shape[-2], frame.shape[-1])
    near = (phase == 0) & (points.lost | (points.variance > 0)) & ~points.adrift & inside(points.expected, size)
    anywhere = (phase == SEARCH_PERIOD // 2) & points.lost
    chosen = (near | anywhere).nonzero()[:, 0]
    if not len(chosen):
        return
    # An edge matches all along its length, which is good enough only for a lost point near its expected position.
    chosen = chosen[is_corner(points.query[chosen]) | (near & points.lost)[chosen]]
    if not len(chosen):
        return

    start = points.expected[chosen]
    anywhere = anywhere[chosen]
    if anywhere.any():
        start[anywhere] = features().best_match(points.descriptor[chosen[anywhere]])
    query = points.query[chosen]
    warp = torch.where(anywhere[:, None, None], _identity(start), points.warp[chosen] @ points.query_warp[chosen])
    match = align(frame, query, search(frame, crop(query, RADIUS - 1), start, warp), warp)
    found = torch.where(anywhere, match.distinctive > UNMISTAKABLE, match.distinctive > SAME)
    found &= inside(match.positions, size)

    chosen = chosen[found]
    points.followed[chosen] = points.expected[chosen] = match.positions[found]
    points.template[chosen] = query[found]
    points.warp[chosen] = match.warp[found]
    points.query_warp[chosen] = _identity(start)[found]
    points.confidence[chosen] = match.half[found].clamp(0, 1)
    points.variance[chosen] = 0
    points.lost[chosen] = points.adrift[chosen] = False


def _follow(positions: Tensor, motion: FrameMotion) -> tuple[Tensor, Tensor]:
    """Move positions (P, 2) by the flow and on to the best match of their pixels; also return its similarity (P,)."""
    followed = positions + motion.at(positions)
    previous = patches(motion.source, positions, CORE_RADIUS)
    similarity = compare(previous, patches(motion.target, followed, CORE_RADIUS)).whole

    in_view = inside(positions, motion.size) & inside(followed, motion.size)
    chosen = (in_view & (similarity < UNMISTAKABLE)).nonzero()[:, 0]
    if len(chosen):
        followed[chosen] = search(motion.target, previous[chosen], followed[chosen])
        similarity[chosen] = compare(previous[chosen], patches(motion.target, followed[chosen], CORE_RADIUS)).whole
    return followed, similarity


def _match_template(points: Points, frame: Tensor, followed: Tensor, expected: Tensor) -> tuple[Match, Tensor]:
    """Align the templates at both hypotheses.

    Returns:
        The better match, and (P,) whether a point only seems to go on: something else is where it is expected, and the
        match has too little texture to show that it moved away. That is how an occluder pushes a point along.
    """
    match = align(frame, points.template, followed, points.warp)
    blocked = torch.zeros_like(points.lost)
    doubtful = ((match.positions - expected).norm(dim=1) > SURPRISE) & (match.distinctive < UNMISTAKABLE)
    in_view = inside(expected, (frame.shape[-2], frame.shape[-1]))
    chosen = ((points.lost | doubtful) & in_view & ~points.adrift).nonzero()[:, 0]
    if not len(chosen):
        return match, blocked

    template, warp, start, lost = points.template[chosen], points.warp[chosen], expected[chosen], points.lost[chosen]
    if lost.any():
        start[lost] = search(frame, crop(template[lost], RADIUS - 1), start[lost], warp[lost])
    other = align(frame, template, start, warp)
    better = other.whole + other.half > (match.whole + match.half)[chosen]
    blocked[chosen] = ~better & (other.half < SIMILAR) & (match.distinctive[chosen] < SIMILAR)
    for field in fields(match):
        getattr(match, field.name)[chosen[better]] = getattr(other, field.name)[better]
    return match, blocked


def _correct(
    features: FeatureMap, filters: Tensor, positions: Tensor, variance: Tensor, visible: Tensor
) -> tuple[Tensor, Tensor]:
    """Move positions towards where features locate the points; also return the filters' responses (P,) there."""
    located, peak = features.locate(filters, positions)
    gain = variance / (variance + FEATURE_VARIANCE * features.cell_size**2)
    # Halfway between two separate candidates there is nothing.
    separate = (located - positions).norm(dim=1) > 2 * features.cell_size
    gain = torch.where(separate & ((gain > 0.5) | ~visible), 1, MAX_GAIN * gain) * (peak > PRESENT)
    corrected = positions.lerp(located, gain[:, None])
    return corrected, (filters * features.at(corrected)).sum(1)


def _identity(positions: Tensor) -> Tensor:
    return torch.eye(2, device=positions.device).repeat(len(positions), 1, 1)
