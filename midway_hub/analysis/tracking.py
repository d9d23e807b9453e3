"""Point tracking: `track_points`, and the patch-level methods (the paper's rule of section 4.4, and feature matching).

The default method, which uses optical flow, is in `flow_tracking`.
"""

from __future__ import annotations

import copy
import os
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cached_property
from itertools import chain, islice
from typing import Any, Literal, get_args

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.analysis.flow_tracking import FlowTracker
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.analysis.tracks import TrackedFrame, checked_inside
from midway_hub.media.clip import FrameSequence, VideoClip
from midway_hub.media.files import shown
from midway_hub.models.flow_inference import Encode
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import load_frame
from midway_hub.processing.geometry import Geometry, Placement
from midway_hub.processing.validation import need_finite

Method = Literal["flow", "dynamics", "similarity"]
WhenLost = Literal["search", "stop", "ignore"]

MAX_POINTS = 250_000  # each takes about 10 kB
MAX_SIZE = 8192  # pixels of the short side
NO_FRAMES = "there are no frames to track points in"


@dataclass(frozen=True)
class TrackOptions:
    """How points are tracked. Only `method` and `when_lost` apply to flow; the rest are for the patch-level methods.

    Attributes:
        method: `"flow"`: optical flow, see `flow_tracking`. `"dynamics"`, the paper's rule: of the `top` target patches
            of highest heatmap score, the one whose feature is most similar. `"similarity"`: of all target patches, the
            one whose feature is most similar. Default: flow if the network has a flow head and no patch-level option
            is set, otherwise dynamics.
        when_lost: `"search"`: look for a lost point in the following frames, and resume its track once it is found.
            `"stop"`: it stays lost. `"ignore"`: always report points as visible.
        level: Encoder block whose prediction the heatmaps use; default: the finest.
        top: Number of candidate patches.
        draws: Random directions per heatmap.
        seed: Seed of the directions; each pair of frames has its own.
        refine: Estimate sub-patch motion from the similarities around both ends. Otherwise points move by whole
            patches, as in the paper.
        lost_below: Confidence below which a point is lost and stays at its last position.
        found_above: Confidence at which a lost point counts as found.
        occluded_beyond: Forward-backward error in patches above which a point is occluded. It replaces `lost_below`,
            and doubles the time of `"dynamics"`. Default: off.
        chunk: Directions pushed through the predictor at once; bounds memory. Default: chosen for speed.
    """

    method: Method | None = None
    level: int | None = None
    top: int = 5
    draws: int = 8
    seed: int = 0
    refine: bool = False
    lost_below: float = 0.3
    when_lost: WhenLost = "search"
    found_above: float = 0.6
    occluded_beyond: float | None = None
    chunk: int | None = None

    def __post_init__(self) -> None:
        if self.method not in (None, *get_args(Method)):
            raise ValueError(f"method must be 'flow', 'dynamics' or 'similarity', got {self.method!r}")
        if self.when_lost not in get_args(WhenLost):
            raise ValueError(f"when_lost must be 'search', 'stop' or 'ignore', got {self.when_lost!r}")
        for name in ("top", "draws"):
            if getattr(self, name) < 1:
                raise ValueError(f"{name} must be at least 1, got {getattr(self, name)}")
        for name in ("lost_below", "found_above"):
            if not 0 <= getattr(self, name) <= 1:
                raise ValueError(f"{name} must be from 0 to 1, got {getattr(self, name)}")
        if self.occluded_beyond is not None and not self.occluded_beyond >= 0:
            raise ValueError(f"occluded_beyond must be at least 0 patches, got {self.occluded_beyond}")

    def for_network(self, net: MidwayNetwork) -> TrackOptions:
        """Return the options with `method` resolved for a network.

        Raises:
            MissingHeadError: The method is flow, and the network has no flow head.
            ValueError: An option does not apply to the method, or the network has no dynamics or no such level.
        """
        general = ("method", "when_lost")
        patch_options = [
            field.name
            for field in fields(self)
            if field.name not in general and getattr(self, field.name) != field.default
        ]
        method = self.method or ("flow" if net.has_flow_head and not patch_options else "dynamics")

        if method == "flow":
            net.require_flow_head()
            if patch_options:
                raise ValueError(
                    f"{patch_options[0]} applies only to the methods 'dynamics' and 'similarity', not to 'flow'"
                )
        if method == "dynamics" and not net.config.dynamics:
            raise ValueError(
                "this checkpoint has only an encoder and no dynamics; track points with method='similarity'"
            )
        if method == "dynamics" and self.level is not None and self.level not in net.config.levels:
            raise ValueError(f"level {self.level} is not one of the network's levels {tuple(net.config.levels)}")
        return replace(self, method=method)


@dataclass(frozen=True)
class PatchPlaces:
    """Converts between pixel and patch coordinates. Both are (x, y), with 0 at the centre of the first cell.

    Attributes:
        placement: Position of the frames in the network's input; they are never cropped.
        grid: Patch grid (h, w).
        patch_size: Side of a patch in pixels of the network's input.
    """

    placement: Placement
    grid: tuple[int, int]
    patch_size: int

    @classmethod
    def of(cls, geometry: Geometry, patch_size: int) -> PatchPlaces:
        """Create it from the processor's geometry of a single frame."""
        height, width = geometry.model_size
        return cls(geometry.placements[0], (height // patch_size, width // patch_size), patch_size)

    @property
    def size(self) -> tuple[int, int]:
        """Height and width of the video in pixels."""
        return self.placement.source

    def of_points(self, points: np.ndarray) -> Tensor:
        """Convert pixels (P, 2) to patch coordinates.

        Raises:
            ValueError: A point is outside the frame.
        """
        checked_inside(points, self.size)
        return (torch.from_numpy(points) + 0.5) * self._patches_per_pixel() - 0.5

    def to_points(self, places: Tensor) -> np.ndarray:
        """Convert patch coordinates (P, 2) to pixels, float32, clamped to the frame."""
        height, width = self.size
        points = (places + 0.5) / self._patches_per_pixel() - 0.5
        return points.clamp_min(0).minimum(torch.tensor([width - 1, height - 1])).float().numpy()

    def within(self, places: Tensor) -> Tensor:
        """Clamp patch coordinates (P, 2) to the grid."""
        height, width = self.grid
        return places.clamp_min(-0.5).minimum(torch.tensor([width - 0.5, height - 0.5], dtype=places.dtype))

    def tokens(self, places: Tensor) -> Tensor:
        """Return the row-major indices (P,) int64 of the patches that contain patch coordinates (P, 2)."""
        height, width = self.grid
        column, row = (places + 0.5).floor().long().unbind(1)
        return row.clamp(0, height - 1) * width + column.clamp(0, width - 1)

    def centres(self, tokens: Tensor) -> Tensor:
        """Return the coordinates (P, 2) float64 of the centres of patches (P,)."""
        width = self.grid[1]
        return torch.stack([tokens % width, tokens // width], dim=1).double()

    def boxes(self, tokens: Sequence[int]) -> list[tuple[float, float, float, float]]:
        """Return left, top, right and bottom of patches in pixels of the video."""
        centres = self.centres(torch.tensor(tokens))
        top_left, bottom_right = (self.to_points(centres + offset).tolist() for offset in (-0.5, 0.5))
        return [(left, top, right, bottom) for (left, top), (right, bottom) in zip(top_left, bottom_right, strict=True)]

    def _patches_per_pixel(self) -> Tensor:
        """Return the number of patches per pixel of the video, along x and y."""
        height, width = self.placement.source
        resized_height, resized_width = self.placement.resized
        return torch.tensor([resized_width / width, resized_height / height], dtype=torch.float64) / self.patch_size


def checked_points(points: Sequence[Sequence[float]] | np.ndarray | Tensor) -> np.ndarray:
    """Return points as an array (P, 2) float64.

    Raises:
        ValueError: They are not one or more pairs of finite numbers.
    """
    try:
        array = np.array(points.detach().cpu().double().numpy() if isinstance(points, Tensor) else points, np.float64)
    except (TypeError, ValueError):
        array = np.empty(0)
    if array.ndim != 2 or array.shape[1] != 2 or not len(array):
        raise ValueError(f"points must be one or more (x, y) pairs in pixels of the video, got {shown(points)}")
    if not np.isfinite(array).all():
        raise ValueError(f"points must be finite numbers, got {array.tolist()}")
    return array


def grid_points(size: tuple[int, int], across: int) -> np.ndarray:
    """Spread a regular grid of points over a frame.

    Args:
        size: Height and width of the frame.
        across: Points per row; rows have about the same spacing.

    Returns:
        (P, 2) float64, x and y in pixels, row by row.

    Raises:
        ValueError: `across` is not between 1 and the frame's width.
    """
    height, width = size
    if not 1 <= across <= width:
        raise ValueError(f"the grid must have from 1 to {width} points per row (the frame's width), got {across}")
    down = max(1, round(across * height / width))
    x = (np.arange(across) + 0.5) * width / across - 0.5
    y = (np.arange(down) + 0.5) * height / down - 0.5
    return np.stack(np.meshgrid(x, y), axis=-1).reshape(-1, 2)


# Matching patches


def choose(similarity: Tensor, heatmaps: Tensor | None = None, *, top: int = 5) -> Tensor:
    """Choose the target patch of each tracked patch (paper, section 4.4).

    Args:
        similarity: (P, N), between the tracked patches and all target patches.
        heatmaps: (P, N) scores; if given, only the `top` highest are candidates.
        top: The number of candidates.

    Returns:
        (P,) int64, the most similar candidates.
    """
    if heatmaps is None:
        return similarity.argmax(dim=1)
    highest = heatmaps.topk(min(top, heatmaps.shape[1]), dim=1).indices
    return highest.gather(1, similarity.gather(1, highest).argmax(dim=1, keepdim=True)).squeeze(1)


def agreement(features: Tensor, target: Tensor, back_to: Tensor, grid: tuple[int, int]) -> Tensor:
    """Measure the forward-backward consistency of matches.

    Args:
        features: (N, D) unit features of the source frame.
        target: (P, D) unit features of the matched target patches.
        back_to: (P,) source patches that the matches started from.
        grid: Patch grid (h, w).

    Returns:
        (P,) exp(-e), where e is the distance in patches from `back_to` to the target's most similar source patch.
    """
    return (-apart((target @ features.T).argmax(dim=1), back_to, grid)).exp()


def apart(patches: Tensor, others: Tensor, grid: tuple[int, int]) -> Tensor:
    """Measure distances between patches, pair by pair.

    Args:
        patches: (P,) indices.
        others: (P,) indices.
        grid: Patch grid (h, w).

    Returns:
        (P,) distances in patches.
    """
    across = patches % grid[1] - others % grid[1]
    down = patches // grid[1] - others // grid[1]
    return torch.hypot(across.float(), down.float())


def sub_patch_shift(here: Tensor, there: Tensor, origins: Tensor, chosen: Tensor, grid: tuple[int, int]) -> Tensor:
    """Estimate the sub-patch part of a displacement from the similarities around both of its ends.

    Along each axis, a parabola is fitted to the similarities at the target patch and its two neighbours. The peak of
    the same fit in the source frame is subtracted, so that a static point does not move.

    Args:
        here: (P, N), similarity of each tracked patch's feature with all patches of its own frame.
        there: (P, N), its similarity with all patches of the target frame.
        origins: (P,) int64, the tracked patches.
        chosen: (P,) int64, the target patches.

    Returns:
        (P, 2) in patches, x then y, each at most 1. It is 0 along an axis where either patch is at the grid's edge.
    """
    start, start_inside = _parabola_peak(here, origins, grid)
    end, end_inside = _parabola_peak(there, chosen, grid)
    return (end - start) * (start_inside & end_inside)


def _parabola_peak(scores: Tensor, patches: Tensor, grid: tuple[int, int]) -> tuple[Tensor, Tensor]:
    """Fit a parabola to the scores of each patch and its two neighbours, along x and along y.

    Returns:
        The offsets (P, 2) of the peaks, from -0.5 to 0.5, and a mask (P, 2) of where both neighbours exist.
    """
    height, width = grid
    peaks = []
    inside = []
    for coordinate, length, step in ((patches % width, width, 1), (patches // width, height, width)):  # x, then y
        has_both = (coordinate > 0) & (coordinate < length - 1)
        neighbours = patches[:, None] + step * torch.tensor([-1, 0, 1])
        before, centre, after = scores.gather(1, neighbours.where(has_both[:, None], 0)).unbind(1)
        curvature = 2 * centre - before - after
        peaks.append(torch.where(curvature > 0, (after - before) / (2 * curvature), 0).clamp(-0.5, 0.5))
        inside.append(has_both)
    return torch.stack(peaks, dim=1), torch.stack(inside, dim=1)


# Patch-level trackers


class EncodedFrame:
    """A frame that is encoded once for all pairs that it is part of.

    Args:
        pixels: (1, 3, H, W), normalised.
        method: With `"similarity"`, the tokens that only the dynamics need are not computed.
        encode: Replaces `MidwayNetwork.dynamics_tokens`, for example with a cache.

    Attributes:
        features: (N, D) unit-length features of the teacher's last block, on the CPU.
    """

    def __init__(
        self, net: MidwayNetwork, pixels: Tensor, method: Method | None, *, encode: Encode | None = None
    ) -> None:
        self._net = net
        self._pixels = pixels
        self._encode = encode or net.dynamics_tokens
        with torch.no_grad():
            if method != "similarity":
                self.as_target = self._encode(pixels, "teacher")
                last = self.as_target[net.config.depth - 1][0, 1:]
            else:
                last = net.encode(pixels, output_format="tokens").last[0, 1:]
        need_finite(last, "a frame's feature map")
        self.features = F.normalize(last.float().cpu(), dim=1)

    @cached_property
    def as_source(self) -> Mapping[int, Tensor]:
        """The student's tokens by encoder block, for pairs in which this frame is the source."""
        if self._net.config.has_one_encoder:
            return self.as_target
        return self._encode(self._pixels, "student")


class Tracker:
    """Tracks points (P, 2), given in pixels of the first frame, from patch to patch."""

    def __init__(
        self, net: MidwayNetwork, first: EncodedFrame, places: PatchPlaces, points: np.ndarray, options: TrackOptions
    ) -> None:
        self.net = net
        self.options = options
        self.places = places
        self.positions = places.of_points(points)  # (P, 2) in patch coordinates
        self.number = 0  # index of the current frame
        self.previous = first
        self.confidence = torch.ones(len(points))
        self.lost = torch.zeros(len(points), dtype=torch.bool)
        self.last_seen = torch.zeros(len(points), dtype=torch.long)  # last frame in which each point was visible
        self.last_seen_features: dict[int, Tensor] = {}  # by frame number, for the lost points

    def join(self, points: np.ndarray) -> None:
        """Append points (P, 2), in pixels of the current frame."""
        count = len(points)
        self.positions = torch.cat([self.positions, self.places.of_points(points)])
        self.confidence = torch.cat([self.confidence, torch.ones(count)])
        self.lost = torch.cat([self.lost, torch.zeros(count, dtype=torch.bool)])
        self.last_seen = torch.cat([self.last_seen, torch.full((count,), self.number)])

    def report(self) -> TrackedFrame:
        """Return where the points are in the current frame."""
        return TrackedFrame(
            number=self.number,
            positions=self.places.to_points(self.positions),
            confidence=self.confidence.numpy().copy(),
            lost=self.lost.numpy().copy(),
        )

    @torch.no_grad()
    def step(self, frame: EncodedFrame, places: PatchPlaces) -> None:
        """Advance to the next frame.

        Raises:
            ValueError: Its size differs from that of the first frame.
        """
        if places != self.places:
            height, width = places.size
            first_height, first_width = self.places.size
            raise ValueError(
                f"frame {self.number + 1} is {height}×{width} pixels (height×width), the first {first_height}×"
                f"{first_width}; all frames must have the same size"
            )
        self.number += 1

        # Follow the visible points, and search for those that were lost before this frame.
        visible = self._indices(~self.lost)
        lost = self._indices(self.lost)
        if len(visible):
            self._follow(frame, visible)
        if self.options.when_lost == "search":
            for number_seen in self.last_seen[lost].unique().tolist():
                self._search(frame, lost[self.last_seen[lost] == number_seen], self.last_seen_features[number_seen])

        # Keep only the features that lost points still need.
        needed = self.last_seen[self.lost].tolist()
        self.last_seen_features = {number: self.last_seen_features[number] for number in needed}
        self.previous = frame

    def _follow(self, frame: EncodedFrame, points: Tensor) -> None:
        """Track the points with the indices `points` from the previous frame to this one."""
        # Match each occupied patch once, however many points it contains.
        patches, inverse = self.places.tokens(self.positions[points]).unique(return_inverse=True)
        similarity = self.previous.features[patches] @ frame.features.T
        matches = self._match(self.previous, frame, patches, similarity)
        confidence = self._confidence(similarity, patches, matches, self.previous.features, frame.features)
        displacement = self.places.centres(matches) - self.places.centres(patches)
        if self.options.refine:
            self_similarity = self.previous.features[patches] @ self.previous.features.T
            displacement += sub_patch_shift(self_similarity, similarity, patches, matches, self.places.grid)

        # Move the points that are still visible, and mark the others as lost.
        visible = self._is_visible(frame, patches, matches, confidence)[inverse]
        self._move(points[visible], displacement[inverse][visible], confidence[inverse][visible])
        newly_lost = points[~visible]
        self.lost[newly_lost] = True
        self.confidence[newly_lost] = 0
        self.last_seen_features[self.number - 1] = self.previous.features

    def _match(self, source: EncodedFrame, target: EncodedFrame, patches: Tensor, similarity: Tensor) -> Tensor:
        """Return the target patch of each source patch."""
        heatmaps = None if self.options.method == "similarity" else self._heatmaps(source, target, patches)
        return choose(similarity, heatmaps, top=self.options.top)

    def _is_visible(self, frame: EncodedFrame, patches: Tensor, matches: Tensor, confidence: Tensor) -> Tensor:
        """Return which matches are visible: by confidence, or with `occluded_beyond` by forward-backward error."""
        if self.options.when_lost == "ignore":
            return torch.ones_like(confidence, dtype=torch.bool)
        if self.options.occluded_beyond is None:
            return confidence >= self.options.lost_below
        targets, inverse = matches.unique(return_inverse=True)
        returned = self._match(frame, self.previous, targets, frame.features[targets] @ self.previous.features.T)
        return apart(returned[inverse], patches, self.places.grid) <= self.options.occluded_beyond

    def _search(self, frame: EncodedFrame, points: Tensor, features: Tensor) -> None:
        """Search the whole frame for lost points, using the `features` of the frame they were last visible in."""
        patches = self.places.tokens(self.positions[points])
        similarity = features[patches] @ frame.features.T
        matches = choose(similarity)
        confidence = self._confidence(similarity, patches, matches, features, frame.features)
        displacement = self.places.centres(matches) - self.places.centres(patches)
        recovered = confidence >= self.options.found_above
        self._move(points[recovered], displacement[recovered], confidence[recovered])

    def _move(self, points: Tensor, displacement: Tensor, confidence: Tensor) -> None:
        """Move points by a displacement in patches, and mark them as visible in the current frame."""
        self.positions[points] = self.places.within(self.positions[points] + displacement)
        self.confidence[points] = confidence
        self.last_seen[points] = self.number
        self.lost[points] = False

    def _confidence(
        self, similarity: Tensor, patches: Tensor, matches: Tensor, source: Tensor, target: Tensor
    ) -> Tensor:
        """Return the cosine similarity of each match times its forward-backward consistency."""
        match_similarity = similarity.gather(1, matches[:, None]).squeeze(1).clamp(0, 1)
        return match_similarity * agreement(source, target[matches], patches, self.places.grid)

    @staticmethod
    def _indices(mask: Tensor) -> Tensor:
        return mask.nonzero().squeeze(1)

    def _heatmaps(self, source: EncodedFrame, target: EncodedFrame, patches: Tensor) -> Tensor:
        """Return the perturbation heatmaps (P, N) of source patches over the target's patches."""
        motion = self.net.dynamics(source.as_source, target.as_target, self.places.grid)
        options = self.options
        seed = self.options.seed + self.number - 1
        maps = perturbation_heatmaps(
            self.net, motion, patches.tolist(), level=options.level, draws=options.draws, seed=seed, chunk=options.chunk
        )
        return maps.flatten(1).float().cpu()


class PatchTracker:
    """Wraps `Tracker` in the interface of `FlowTracker`: it preprocesses and encodes the frames itself."""

    def __init__(self, net: MidwayNetwork, options: TrackOptions, size: int | None) -> None:
        self._net = net
        self._options = options
        self._processor = net.image_processor.with_short_side(size, multiple=net.config.patch_size)
        self._tracker: Tracker | None = None

    def step(self, frame: Any) -> None:
        """Advance to the next frame."""
        inputs = self._processor([frame])
        places = PatchPlaces.of(inputs.geometry, self._net.config.patch_size)
        # Features are compared on the CPU, wherever the network is.
        with torch.autocast(self._net.device.type, enabled=False), torch.autocast("cpu", enabled=False):
            encoded = EncodedFrame(self._net, inputs["pixel_values"].to(self._net.device), self._options.method)
            if self._tracker is None:
                self._tracker = Tracker(self._net, encoded, places, np.empty((0, 2)), self._options)
            else:
                self._tracker.step(encoded, places)

    def join(self, points: np.ndarray) -> None:
        """Add points (P, 2) in pixels of the current frame."""
        assert self._tracker is not None
        self._tracker.join(points)

    def report(self) -> TrackedFrame:
        """Return where the points are."""
        assert self._tracker is not None
        return self._tracker.report()


# The entry point for all methods


def track_points(
    net: MidwayNetwork,
    frames: str | os.PathLike[str] | Iterable[Any],
    points: Sequence[Sequence[float]] | np.ndarray | Tensor,
    *,
    query_frames: int | Sequence[int] | np.ndarray | Tensor = 0,
    backward: bool = False,
    size: int | None = 224,
    encoder: MidwayNetwork | None = None,
    **options: Any,
) -> Iterator[TrackedFrame]:
    """Track points through a video; yields one `TrackedFrame` per frame, in order.

    Tracking is online: frames are read one by one, and memory does not grow with the length of the video.

    With the method `"flow"`, the confidence is the probability that a point is visible and within 2 pixels of its
    true position, at the size that it is tracked at.

    The patch-level methods move a point with its patch, so they miss motion of less than half a patch per frame; skip
    frames or pass `refine=True` in that case. Their confidence is s · exp(-e), where s is the cosine similarity of the
    matched features (teacher, last block), at least 0, and e is the forward-backward error in patches.

    Args:
        net: The network.
        frames: The path of a clip (video, folder of frames, multi-page TIFF), or frames of one size in order, each as
            for `MidwayImageProcessor`; may be endless.
        points: (P, 2) x and y in pixels.
        query_frames: The frame, from 0, in which the points are given: one for all, or (P,). Before its frame a point
            is reported as lost, unless `backward` is set.
        backward: Also track each point from its frame back to the first. If `frames` is an iterator, the frames up to
            the last query are kept in memory for that.
        size: Short side in pixels that points are tracked at; None: the original size.
        encoder: A pretrained encoder whose features identify the points; default: the network's own, if it has one.
        **options: As for `TrackOptions`.

    Returns:
        An iterator over the frames' results; `Tracks.collect` stacks them.

    Raises:
        ValueError: An option is invalid, a point is outside the frame, a query frame is past the end of the video,
            there are no frames, or their size changes.
    """
    resolved = TrackOptions(**options).for_network(net)
    if encoder is not None and resolved.method != "flow":
        raise ValueError(f"a separate encoder applies only to the method 'flow', got {resolved.method!r}")
    if size is not None and not 1 <= size <= MAX_SIZE:
        raise ValueError(f"size must be from 1 to {MAX_SIZE} pixels, got {size}")
    query_points = checked_points(points)
    if len(query_points) > MAX_POINTS:
        raise ValueError(
            f"at most {MAX_POINTS} points can be tracked at once, got {len(query_points)}; use a coarser grid"
        )
    queries = _Queries(query_points, checked_query_frames(query_frames, len(query_points)))

    def new_tracker() -> FlowTracker | PatchTracker:
        if resolved.method == "flow":
            return FlowTracker(net, size=size, encoder=encoder, when_lost=resolved.when_lost)
        return PatchTracker(net, resolved, size)

    return _track(new_tracker, frames, queries, backward=backward)


def checked_query_frames(frames: int | Sequence[int] | np.ndarray | Tensor, count: int) -> np.ndarray:
    """Return the query frame of each of `count` points, (P,) int64.

    Raises:
        ValueError: `frames` is neither one non-negative integer nor one per point.
    """
    array = np.asarray(frames.cpu() if isinstance(frames, Tensor) else frames)
    is_numeric = array.dtype.kind in "iuf" and array.shape in ((), (count,))
    if not (is_numeric and ((array >= 0) & (array < 2**53) & (array == array.round())).all()):
        raise ValueError(
            f"query frames must be a frame number, from 0, or one per point ({count}), got {shown(frames)}"
        )
    return np.broadcast_to(array.astype(np.int64), (count,))


@dataclass(frozen=True)
class _Queries:
    """The points to track, and the frame in which each is given."""

    points: np.ndarray  # (P, 2) float64 in pixels
    frames: np.ndarray  # (P,) int64

    def check_length(self, length: int) -> None:
        if not length:
            raise ValueError(NO_FRAMES)
        if self.frames.max() >= length:
            raise ValueError(f"query frame {self.frames.max()} is past the end: the clip has frames 0 to {length - 1}")


def _track(
    new_tracker: Callable[[], FlowTracker | PatchTracker],
    frames: str | os.PathLike[str] | Iterable[Any],
    queries: _Queries,
    *,
    backward: bool,
) -> Iterator[TrackedFrame]:
    """Track backward if requested, then forward, and merge both passes."""
    if isinstance(frames, str | os.PathLike):
        with VideoClip.open(os.fspath(frames)) as clip:
            yield from _track(new_tracker, FrameSequence(clip), queries, backward=backward)
        return

    # The backward pass needs random access to the frames up to the last query.
    last_query = int(queries.frames.max())
    leading_frames: Any = frames
    if isinstance(frames, Sequence | np.ndarray | Tensor):
        queries.check_length(len(frames))
    elif backward and last_query:
        frames = iter(frames)
        # Copy the frames, since a camera may reuse its buffer.
        leading_frames = [copy.deepcopy(frame) for frame in islice(frames, last_query + 1)]
        queries.check_length(len(leading_frames))
        frames = chain(leading_frames, frames)

    backward_steps: list[TrackedFrame] = []
    if backward and last_query:
        reversed_frames = ((number, leading_frames[number]) for number in range(last_query, -1, -1))
        backward_steps = list(_track_one_direction(new_tracker(), reversed_frames, queries))

    # Track forward. Before its query frame, a point takes its result from the backward pass.
    length = 0
    for step in _track_one_direction(new_tracker(), enumerate(frames), queries):
        if backward_steps:
            backward_step = backward_steps.pop()
            before_query = step.number < queries.frames
            step.positions[before_query] = backward_step.positions[before_query]
            step.confidence[before_query] = backward_step.confidence[before_query]
            step.lost[before_query] = backward_step.lost[before_query]
        length += 1
        yield step
    queries.check_length(length)


def _track_one_direction(
    tracker: FlowTracker | PatchTracker, frames: Iterable[tuple[int, Any]], queries: _Queries
) -> Iterator[TrackedFrame]:
    """Track through numbered frames in one direction; each point joins at its frame and is lost until then."""
    joined = np.empty(0, dtype=np.int64)
    for index, (number, frame) in enumerate(frames):
        if index == 0:
            height, width = load_frame(frame).shape[-2:]
            checked_inside(queries.points, (height, width))

        positions = queries.points.astype(np.float32)
        confidence = np.zeros(len(positions), dtype=np.float32)
        lost = np.ones(len(positions), dtype=bool)

        new = np.flatnonzero(queries.frames == number)
        joined = np.concatenate([joined, new])
        if len(joined):
            tracker.step(frame)
            if len(new):
                tracker.join(queries.points[new])
            current = tracker.report()
            positions[joined] = current.positions
            confidence[joined] = current.confidence
            lost[joined] = current.lost
        yield TrackedFrame(number, positions, confidence, lost)
