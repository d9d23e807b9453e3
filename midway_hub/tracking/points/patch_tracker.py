"""Point tracking from patch to patch: the paper's rule (section 4.4), and feature matching."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing.geometry import Geometry, Placement
from midway_hub.models.processing.validation import need_finite
from midway_hub.tracking.points.options import Method, TrackOptions
from midway_hub.tracking.points.tracks import TrackedFrame, checked_inside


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
        return points.clamp_min(0).minimum(torch.tensor([width - 1, height - 1], device="cpu")).float().numpy()

    def within(self, places: Tensor) -> Tensor:
        """Clamp patch coordinates (P, 2) to the grid."""
        height, width = self.grid
        return places.clamp_min(-0.5).minimum(
            torch.tensor([width - 0.5, height - 0.5], dtype=places.dtype, device="cpu")
        )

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
        centres = self.centres(torch.tensor(tokens, device="cpu"))
        top_left, bottom_right = (self.to_points(centres + offset).tolist() for offset in (-0.5, 0.5))
        return [(left, top, right, bottom) for (left, top), (right, bottom) in zip(top_left, bottom_right, strict=True)]

    def _patches_per_pixel(self) -> Tensor:
        """Return the number of patches per pixel of the video, along x and y."""
        height, width = self.placement.source
        resized_height, resized_width = self.placement.resized
        return (
            torch.tensor([resized_width / width, resized_height / height], dtype=torch.float64, device="cpu")
            / self.patch_size
        )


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
        neighbours = patches[:, None] + step * torch.tensor([-1, 0, 1], device="cpu")
        before, centre, after = scores.gather(1, neighbours.where(has_both[:, None], 0)).unbind(1)
        curvature = 2 * centre - before - after
        peaks.append(torch.where(curvature > 0, (after - before) / (2 * curvature), 0).clamp(-0.5, 0.5))
        inside.append(has_both)
    return torch.stack(peaks, dim=1), torch.stack(inside, dim=1)


# Patch-level trackers


class PatchFrame:
    """A frame that is encoded when it is first needed, and once for all pairs that it is part of.

    Args:
        pixels: (1, 3, H, W), normalised.
        method: With `"similarity"`, the tokens that only the dynamics need are not computed.
    """

    def __init__(self, net: MidwayNetwork, pixels: Tensor, method: Method | None) -> None:
        self._net = net
        self._pixels = pixels
        self._method = method

    @cached_property
    def features(self) -> Tensor:
        """(N, D) unit-length features of the teacher's last block, on the CPU."""
        if self._method == "similarity":
            last = self._net.encode(self._pixels, output_format="tokens").last[0, 1:]
        else:
            last = self.as_target[self._net.config.depth - 1][0, 1:]
        need_finite(last, "a frame's feature map")
        return F.normalize(last.float().cpu(), dim=1)

    @cached_property
    def as_target(self) -> Mapping[int, Tensor]:
        """The teacher's tokens by encoder block, for pairs in which this frame is the target."""
        return self._net.dynamics_tokens(self._pixels, "teacher")

    @cached_property
    def as_source(self) -> Mapping[int, Tensor]:
        """The student's tokens by encoder block, for pairs in which this frame is the source."""
        if self._net.config.has_one_encoder:
            return self.as_target
        return self._net.dynamics_tokens(self._pixels, "student")


class PatchTracker:
    """Tracks points from patch to patch, through frames of one size that arrive one by one.

    Args:
        size: Short side in pixels that frames are encoded at; None: the original size.
    """

    # Both are set by the first `step`.
    places: PatchPlaces
    previous: PatchFrame

    def __init__(self, net: MidwayNetwork, options: TrackOptions, size: int | None) -> None:
        self.net = net
        self.options = options
        self._processor = net.image_processor.with_short_side(size, multiple=net.config.patch_size, pad=True)
        self.number = -1  # index of the current frame
        self.positions = torch.empty(0, 2, dtype=torch.float64, device="cpu")  # in patch coordinates
        self.confidence = torch.empty(0, dtype=torch.float32, device="cpu")
        self.lost = torch.empty(0, dtype=torch.bool, device="cpu")
        self.last_seen = torch.empty(0, dtype=torch.long, device="cpu")  # last frame in which a point was visible
        self.last_seen_features: dict[int, Tensor] = {}  # by frame number, for the lost points

    def join(self, points: np.ndarray) -> None:
        """Append points (P, 2), in pixels of the current frame."""
        count = len(points)
        self.positions = torch.cat([self.positions, self.places.of_points(points)])
        self.confidence = torch.cat([self.confidence, torch.ones(count, dtype=torch.float32, device="cpu")])
        self.lost = torch.cat([self.lost, torch.zeros(count, dtype=torch.bool, device="cpu")])
        self.last_seen = torch.cat([self.last_seen, torch.full((count,), self.number, device="cpu")])

    def keep(self, kept: Tensor) -> None:
        """Keep only the points where the mask `kept` (P,) is True."""
        self.positions = self.positions[kept]
        self.confidence = self.confidence[kept]
        self.lost = self.lost[kept]
        self.last_seen = self.last_seen[kept]

    def report(self) -> TrackedFrame:
        """Return where the points are in the current frame."""
        return TrackedFrame(
            number=self.number,
            positions=self.places.to_points(self.positions),
            confidence=self.confidence.numpy().copy(),
            lost=self.lost.numpy().copy(),
        )

    @torch.no_grad()
    def step(self, image: Any) -> None:
        """Advance to the next frame, given as for `load_frame`."""
        inputs = self._processor([image])
        frame = PatchFrame(self.net, inputs["pixel_values"].to(self.net.device), self.options.method)
        self.places = PatchPlaces.of(inputs.geometry, self.net.config.patch_size)
        self.number += 1

        # Features are compared on the CPU, wherever the network is.
        with torch.autocast(self.net.device.type, enabled=False), torch.autocast("cpu", enabled=False):
            self._update(frame)
        self.previous = frame

    def _update(self, frame: PatchFrame) -> None:
        """Bring the points from the previous frame to this one."""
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

    def _follow(self, frame: PatchFrame, points: Tensor) -> None:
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

    def _match(self, source: PatchFrame, target: PatchFrame, patches: Tensor, similarity: Tensor) -> Tensor:
        """Return the target patch of each source patch."""
        heatmaps = None if self.options.method == "similarity" else self._heatmaps(source, target, patches)
        return choose(similarity, heatmaps, top=self.options.top)

    def _is_visible(self, frame: PatchFrame, patches: Tensor, matches: Tensor, confidence: Tensor) -> Tensor:
        """Return which matches are visible: by confidence, or with `occluded_beyond` by forward-backward error."""
        if self.options.when_lost == "ignore":
            return torch.ones_like(confidence, dtype=torch.bool)
        if self.options.occluded_beyond is None:
            return confidence >= self.options.lost_below
        targets, inverse = matches.unique(return_inverse=True)
        returned = self._match(frame, self.previous, targets, frame.features[targets] @ self.previous.features.T)
        return apart(returned[inverse], patches, self.places.grid) <= self.options.occluded_beyond

    def _search(self, frame: PatchFrame, points: Tensor, features: Tensor) -> None:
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

    def _heatmaps(self, source: PatchFrame, target: PatchFrame, patches: Tensor) -> Tensor:
        """Return the perturbation heatmaps (P, N) of source patches over the target's patches."""
        motion = self.net.dynamics(source.as_source, target.as_target, self.places.grid)
        options = self.options
        seed = self.options.seed + self.number - 1
        maps = perturbation_heatmaps(
            self.net, motion, patches.tolist(), level=options.level, draws=options.draws, seed=seed, chunk=options.chunk
        )
        return maps.flatten(1).float().cpu()
