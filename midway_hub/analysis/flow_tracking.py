"""Point tracks by optical flow, aligned with how each point looked, and found again by features once it is lost.

A frame takes the same steps for all points at once. Flow from the frame before carries them; the flow back and a small
patch of pixels around each tell which are visible. The patches also align visible points to a fraction of a pixel, so
that errors of the flow do not add up. Lost points are looked for where the flow leads, and where features are alike.
"""

from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass, fields
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.analysis.tracks import TrackedFrame, checked_inside
from midway_hub.models.correlation.estimation import resized
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing.geometry import Placement

RADIUS = 5  # pixels to each side of a point that its patch shows
REACH = 8  # pixels around a candidate in which a lost point is looked for
AROUND = 8  # pixels between places whose flow a lost point may share
CANDIDATES = 3  # places of the most similar features that are looked at
EVERY = 5  # frames from one search in the whole frame to the next
SHRUNK, LEAST = 2, 64
"""How much smaller frames are for flow, whose errors alignment repairs, and their least short side in pixels."""
SLOPE, OFFSET = 0.01, 1.0  # flows agree whose difference is at most 1 pixel, and a tenth of their own length
STEPS, RIDGE, FARTHEST = 3, 2e-3, 3.0
"""Gauss-Newton steps of an alignment, what keeps patches without texture in place, and how many pixels it may go."""
ALIGNED, VISIBLE = 0.6, 0.3
"""Correlations of patches that are aligned, and visible; these and the next were chosen on synthetic scenes that
`evaluate tapvid` does not use."""
NEAR, FAR = (0.4, 1e-4), (0.9, 0.02)
"""Correlation and variance of normalised pixels to be found where the flow leads, and anywhere else, where what has
hardly any texture is alike everywhere."""
NOISE = 0.01  # variance of normalised pixels that says nothing
AT_ONCE = 64  # points searched at a time; bounds memory


@dataclass
class PointState:
    """What is known of P points in the frame at hand; places are x and y in pixels of the frames as tracked."""

    at: Tensor  # (P, 2), where they are; of a lost point: a guess
    motion: Tensor  # (P, 2), their last step
    lost: Tensor  # (P,) bool
    confidence: Tensor  # (P,) from 0 to 1, how much each looks as it did; 0 of a lost one
    query: Tensor  # (P, 3, n, n), the patch around each in the frame in which it was given
    patch: Tensor  # (P, 3, n, n), the patch that it is aligned with
    features: Tensor  # (P, D), of the frame in which it was given


class FlowTracker:
    """Tracks points through frames that come one by one; every frame is kept until the next alone.

    Args:
        size: Short side in pixels that frames are tracked at, flow at half of it unless the head is a fast one
            (`pyramid`); None: their own, for flow, too, which is most accurate.
        encoder: Its features find lost points; default: the network's own.
        when_lost: As for `TrackOptions`.
    """

    def __init__(
        self,
        net: MidwayNetwork,
        *,
        size: int | None = 224,
        encoder: MidwayNetwork | None = None,
        when_lost: str = "search",
    ) -> None:
        net.require_flow_head()
        self.net, self.encoder, self.when_lost, self.number = net, encoder or net, when_lost, -1
        self.state: PointState | None = None
        self._processor = net.image_processor.with_short_side(size, multiple=1)
        self._shrunk = 1 if size is None or net.flow_head.config.kind == "pyramid" else SHRUNK
        self._placement: Placement | None = None
        self._flows: Iterator[Any] | None = None
        self._waiting: deque[Tensor] = deque()
        self._pixels = torch.empty(0)

    @torch.inference_mode()
    def step(self, frame: Any) -> None:
        """Advance to the next frame, given as for `MidwayImageProcessor`.

        Raises:
            ValueError: It is of another size than those before.
        """
        inputs = self._processor([frame])
        (placement,), before = inputs.geometry.placements, self._placement
        if before not in (None, placement):
            now, first = (f"{height}×{width}" for height, width in (placement.source, before.source))
            raise ValueError(
                f"frame {self.number + 1} is {now} pixels (height×width), the first {first}; points are tracked "
                "through frames of one size"
            )
        self.number, self._placement, self._frame, self._maps = self.number + 1, placement, frame, None
        last = self._pixels if before else None
        self._pixels = inputs["pixel_values"].to(self.net.device)
        if last is None or self.state is None:
            return
        if self._flows is None:
            self._waiting.append(self._small(last))
            self._flows = self.net.flow_of_clip(self._coming())
        self._waiting.append(self._small(self._pixels))
        self._move(self.state, last.float(), next(self._flows).flow.float())

    @torch.inference_mode()
    def join(self, points: np.ndarray) -> None:
        """Take up more points (P, 2), in pixels of the frame at hand; they come after those before."""
        assert self._placement is not None
        checked_inside(points, self._placement.source)
        at = ((torch.from_numpy(points) + 0.5) * self._scale() - 0.5).float().to(self.net.device)
        patch = patches(self._pixels.float(), at, RADIUS + 1)
        features = F.normalize(_fetched(self._features(), at, self._pixels), dim=1)
        lost = torch.zeros(len(at), dtype=torch.bool, device=at.device)
        new = PointState(at, torch.zeros_like(at), lost, torch.ones_like(at[:, 0]), patch, patch.clone(), features)
        if self.state is not None:
            pairs = ((getattr(self.state, field.name), getattr(new, field.name)) for field in fields(new))
            new = PointState(*map(torch.cat, pairs))
        self.state = new

    def report(self) -> TrackedFrame:
        """Return where the points are."""
        if self.state is None or self._placement is None:
            return TrackedFrame(self.number, np.empty((0, 2), np.float32), np.empty(0, np.float32), np.empty(0, bool))
        height, width = self._placement.source
        points = ((self.state.at.cpu().double() + 0.5) / self._scale() - 0.5).clamp_min(0)
        points = points.minimum(torch.tensor([width - 1, height - 1]))
        lost, confidence = self.state.lost.cpu().numpy().copy(), self.state.confidence.cpu().numpy().copy()
        return TrackedFrame(self.number, points.float().numpy(), confidence, lost)

    def _move(self, state: PointState, before: Tensor, forward: Tensor) -> None:
        """Bring the points from the frame `before` to the one at hand, by the flow between them."""
        now = self._pixels.float()
        flow, uncovered, bounded = _led(forward, state, now)
        ends = state.at + flow
        _, close = align(now, patches(before, state.at, RADIUS + 1), ends)
        at, alike = align(now, state.patch, ends)
        fits = alike > ALIGNED
        renewed = ~fits & ~state.lost & ~bounded & (torch.maximum(alike, close) > VISIBLE)
        visible = uncovered & (fits | renewed | (~state.lost & (alike > VISIBLE)))
        # A patch that has turned or grown aligns worse than flow leads: the less alike it is, the less it corrects.
        trust = torch.where(state.lost, 1.0, ((alike - ALIGNED) / (1 - ALIGNED)) ** 4)
        at = torch.where((visible & fits)[:, None], torch.lerp(ends, at, trust[:, None]), ends)
        if self.when_lost == "stop":
            visible &= ~state.lost
        elif self.when_lost == "search":
            missing = state.lost & ~visible
            self._find(state, missing & uncovered & _inside(ends, now), (at, alike, visible), ends[:, None], NEAR)
            if self.number % EVERY == 0 and (missing := missing & ~visible).any():
                self._find(state, missing, (at, alike, visible), self._similar(state), FAR)
        visible = (visible & _inside(at, now)) | (self.when_lost == "ignore")
        state.patch[renewed] = patches(now, at[renewed], RADIUS + 1)
        state.motion = torch.where((visible & ~state.lost)[:, None], at - state.at, flow)
        state.confidence = torch.where(renewed, close, alike).clamp(0, 1) * visible
        state.at, state.lost = at, ~visible

    def _find(
        self,
        state: PointState,
        missing: Tensor,
        found: tuple[Tensor, Tensor, Tensor],
        around: Tensor,
        least: tuple[float, float],
    ) -> None:
        """Look for missing points (P,) around candidates (P, K, 2), and put places, scores and True into `found`."""
        now = self._pixels.float()
        for some in missing.nonzero()[:, 0].split(AT_ONCE):
            looks = torch.stack([state.patch[some], state.query[some]], 1)[..., 1:-1, 1:-1]
            places, scores = match(now, looks, around[some], least[1])
            places, _ = align(now, state.patch[some], places)
            taken = (scores > least[0]) & _inside(places, now)
            for tensor, values in zip(found, (places[taken], scores[taken], True), strict=True):
                tensor[some[taken]] = values

    def _similar(self, state: PointState) -> Tensor:
        """Return the places (P, K, 2) of the frame at hand whose features are most like those of the points."""
        maps = self._features()
        cells = F.normalize(maps[0].flatten(1), dim=0)
        chosen = (state.features @ cells).topk(min(CANDIDATES, cells.shape[1]), dim=1).indices
        columns = maps.shape[-1]
        return (torch.stack([chosen % columns, chosen // columns], -1) + 0.5) * _scale_of(maps, self._pixels) - 0.5

    def _features(self) -> Tensor:
        """Encode the frame at hand once, if anyone asks: (1, D, h, w), less their mean, which all places share."""
        if self._maps is None:
            side = min(self._pixels.shape[-2:]) // (2 if self.encoder is self.net else 1)
            images = self.encoder.image_processor.with_short_side(side)([self._frame])["pixel_values"]
            maps = self.encoder.encode(images.to(self.net.device)).last.float()
            self._maps = maps - maps.mean((2, 3), keepdim=True)
        return self._maps

    def _small(self, pixels: Tensor) -> Tensor:
        height, width = pixels.shape[-2:]
        share = min(1.0, max(1 / self._shrunk, LEAST / min(height, width)))
        return resized(pixels, (round(height * share), round(width * share)))

    def _coming(self) -> Iterator[Tensor]:
        while self._waiting:
            yield self._waiting.popleft()

    def _scale(self) -> Tensor:
        """Pixels of the frames as they are tracked per pixel of the video, across and down."""
        assert self._placement is not None
        (height, width), (rows, columns) = self._placement.source, self._placement.resized
        return torch.tensor([columns / width, rows / height], dtype=torch.float64)


def _led(forward: Tensor, state: PointState, frame: Tensor) -> tuple[Tensor, Tensor, Tensor]:
    """Read where flow leads points.

    Returns:
        The flow (P, 2): of lost points, the one around them that is most like their last motion, as what covers them
        moves otherwise. Then (P,) whether it is that of their own place, and (P,) whether it is another beside them.
    """
    span = torch.tensor([0.0, -AROUND, AROUND, -3 * AROUND, 3 * AROUND], device=frame.device)
    places = state.at[:, None] + torch.cartesian_prod(span, span)
    flows = (_fetched(forward, places.flatten(0, 1), frame) * _scale_of(forward, frame)).unflatten(0, places.shape[:2])
    own, beside = flows[:, 0], flows[:, [1, 2, 5, 10]]
    leaves = state.lost & ~_agree(own, state.motion)
    nearest = (flows - state.motion[:, None]).norm(dim=2).argmin(1) * leaves
    flow = flows[torch.arange(len(flows), device=frame.device), nearest]
    return flow, _agree(own, flow), ~_agree(own[:, None], beside).all(1)


def _agree(flow: Tensor, other: Tensor) -> Tensor:
    """Tell where flow (..., 2) differs by no more than errors (Sundaram, Brox and Keutzer 2010, section 3)."""
    return (flow - other).square().sum(-1) <= SLOPE * (flow.square().sum(-1) + other.square().sum(-1)) + OFFSET


# Patches of pixels around points: taken, compared, aligned, and looked for.


def patches(pixels: Tensor, at: Tensor, radius: int) -> Tensor:
    """Cut squares (P, C, n, n) of 2 * radius + 1 pixels out of a frame (1, C, H, W) around places (P, 2)."""
    span = torch.arange(-radius, radius + 1, device=at.device, dtype=at.dtype)
    places = at[:, None, None] + torch.stack(torch.meshgrid(span, span, indexing="xy"), -1)
    return _fetched(pixels, places.flatten(0, 2), pixels).unflatten(0, places.shape[:3]).movedim(-1, 1)


def similarity(ours: Tensor, theirs: Tensor) -> Tensor:
    """Return the correlation coefficients (P,) of patches (P, C, n, n); 1 where both are flat but for noise."""
    ours, theirs = _centred(ours), _centred(theirs)
    noise = NOISE * ours.shape[1]
    lengths = (ours.square().sum(1) + noise) * (theirs.square().sum(1) + noise)
    return ((ours * theirs).sum(1) + noise) / lengths.sqrt()


def align(pixels: Tensor, patch: Tensor, at: Tensor) -> tuple[Tensor, Tensor]:
    """Move places (P, 2) to where a frame looks most like patches, by Gauss-Newton steps (Baker and Matthews 2004).

    Args:
        pixels: (1, C, H, W).
        patch: (P, C, n, n), one pixel wider on each side than what is compared.
        at: Where to start, at most a few pixels off.

    Returns:
        The places, and how alike they are (P,). Where that would lead too far away, they stay.
    """
    inner = patch[..., 1:-1, 1:-1]
    right, down = patch[..., 1:-1, 2:] - patch[..., 1:-1, :-2], patch[..., 2:, 1:-1] - patch[..., :-2, 1:-1]
    slopes = torch.stack([_centred(right), _centred(down)], 1) / 2
    squares = slopes @ slopes.mT + RIDGE * slopes.shape[2] * torch.eye(2, device=at.device)
    solve = torch.linalg.inv(squares) @ slopes
    moved = at
    for _ in range(STEPS):
        left = _centred(patches(pixels, moved, RADIUS)) - _centred(inner)
        moved = moved - (solve @ left[..., None])[..., 0]
    moved = torch.where(((moved - at).norm(dim=1) < FARTHEST)[:, None], moved, at)
    return moved, similarity(patches(pixels, moved, RADIUS), inner)


def match(pixels: Tensor, looks: Tensor, at: Tensor, texture: float = 1e-4) -> tuple[Tensor, Tensor]:
    """Look for patches everywhere within `REACH` of some candidates.

    Args:
        pixels: (1, C, H, W).
        looks: (P, L, C, n, n), how each point has looked.
        at: (P, K, 2), the candidates.
        texture: Variance below which patches count as less alike than they are.

    Returns:
        The best places (P, 2), to a pixel, and how alike they are (P,) to the one of its looks that is most so.
    """
    count, side = at.shape[1], 2 * REACH + 1
    around = patches(pixels, at.flatten(0, 1), RADIUS + REACH)
    windows = F.unfold(around, 2 * RADIUS + 1).unflatten(1, (around.shape[1], -1))
    windows = _unit((windows - windows.mean(2, keepdim=True)).flatten(1, 2), texture).unflatten(0, (-1, count))
    wanted = _unit(_centred(looks.flatten(0, 1)), texture).unflatten(0, looks.shape[:2])
    scores, best = torch.einsum("pld,pkds->pksl", wanted, windows).amax(-1).flatten(1).max(1)
    candidate, place = best // side**2, best % side**2
    shift = torch.stack([place % side, place // side], 1) - REACH
    return at[torch.arange(len(at), device=at.device), candidate] + shift, scores


def _centred(patch: Tensor) -> Tensor:
    return (patch - patch.mean((-2, -1), keepdim=True)).flatten(1)


def _unit(values: Tensor, floor: float) -> Tensor:
    """Scale vectors (P, D, ...) to length 1, those whose variance is near a floor to less."""
    return values / (values.square().sum(1, keepdim=True) + floor * values.shape[1]).sqrt()


def _fetched(maps: Tensor, at: Tensor, frame: Tensor) -> Tensor:
    """Read maps (1, C, h, w) over a whole frame at places (P, 2) in its pixels, bilinearly; beside it, at its edge."""
    size = torch.tensor([frame.shape[-1], frame.shape[-2]], device=at.device)
    where = (2 * (at + 0.5) / size - 1)[None, None]
    return F.grid_sample(maps, where, align_corners=False, padding_mode="border")[0, :, 0].T


def _scale_of(maps: Tensor, frame: Tensor) -> Tensor:
    """Pixels of a frame per cell of maps over it, across and down."""
    return torch.tensor([frame.shape[-1] / maps.shape[-1], frame.shape[-2] / maps.shape[-2]], device=maps.device)


def _inside(at: Tensor, frame: Tensor) -> Tensor:
    return ((at >= -0.5) & (at <= torch.tensor([frame.shape[-1], frame.shape[-2]], device=at.device) - 0.5)).all(1)
