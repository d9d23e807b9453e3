"""Point trackers for evaluation: the package's trackers, and baselines that match features, chain flow or stay put."""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict, replace
from functools import lru_cache, partial
from typing import Any

import numpy as np
import torch
from scipy.ndimage import map_coordinates

from midway_hub import MidwayNetwork
from midway_hub._utils.plugins import import_extra
from midway_hub.inference.flow.function import FlowOptions, estimate_flow
from midway_hub.models.layers.flow import occluded
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.running.flow_baselines import make_peer
from midway_hub.tracking.points import flow_tracker as flow_tracking
from midway_hub.tracking.points.backend import PointQueries, track_points, track_queries
from midway_hub.tracking.points.descriptors import FeatureMap
from midway_hub.tracking.points.options import TrackOptions
from midway_hub.tracking.points.tracks import TrackedFrame, Tracks
from midway_hub.training.evaluation.loop import network_settings
from midway_hub.training.evaluation.tapvid import PredictedTracks, Queries

MovePoints = Callable[[int, int, np.ndarray], tuple[np.ndarray, np.ndarray]]
"""Moves points (P, 2) from a source frame to an adjacent target frame, both given by number.

It returns the new positions (P, 2), and whether each point passed the forward-backward check, (P,) bool.
"""


class ChainedMotion:
    """A `PointBackend` that chains frame-to-frame motion; its `step` takes frame numbers.

    A point that fails the forward-backward check or leaves the frame stays occluded for the rest of the pass.

    Args:
        size: Height and width of the frames.
    """

    def __init__(self, move: MovePoints, size: tuple[int, ...]) -> None:
        self._move = move
        self._max_xy = np.array([size[1], size[0]]) - 0.5
        self._number = 0
        self._positions = np.empty((0, 2))
        self._occluded = np.zeros(0, dtype=bool)

    def step(self, number: int) -> None:
        if len(self._positions):
            self._positions, consistent = self._move(self._number, number, self._positions)
            inside = ((self._positions >= -0.5) & (self._positions <= self._max_xy)).all(axis=1)
            self._occluded = self._occluded | ~consistent | ~inside
        self._number = number

    def join(self, points: np.ndarray) -> None:
        self._positions = np.concatenate([self._positions, points])
        self._occluded = np.concatenate([self._occluded, np.zeros(len(points), dtype=bool)])

    def keep(self, kept: torch.Tensor) -> None:
        self._positions = self._positions[kept.numpy()]
        self._occluded = self._occluded[kept.numpy()]

    def report(self) -> TrackedFrame:
        return TrackedFrame(self._number, self._positions, (~self._occluded).astype(np.float32), self._occluded)


def _track_chained(move: MovePoints, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
    """Track the queries by `ChainedMotion`."""
    backend = partial(ChainedMotion, move, frames[0].shape[:2])
    starts = PointQueries(queries.points, queries.frames)
    tracks = Tracks.collect(track_queries(backend, range(len(frames)), starts, backward=queries.both_ways, check=False))
    return tracks.positions.swapaxes(0, 1), tracks.lost.T


def _track_by_network(
    network: MidwayNetwork, frames: Sequence[np.ndarray], queries: Queries, **options: Any
) -> PredictedTracks:
    """Track the queries by `track_points`; those outside the frame are moved to its edge."""
    points = queries.points.clip(0, np.array(frames[0].shape[1::-1]) - 1)
    steps = track_points(network, frames, points, query_frames=queries.frames, backward=queries.both_ways, **options)
    tracks = Tracks.collect(steps)
    return tracks.positions.swapaxes(0, 1), tracks.lost.T


class NetworkTracker:
    """Tracks points on the patch grid with a network's dynamics or features, as `track_points` does.

    Args:
        short_side: Size in pixels to which frames are resized. Default: the original size.
        name: Shown in tables.
    """

    def __init__(
        self, network: MidwayNetwork, options: TrackOptions, *, short_side: int | None = None, name: str
    ) -> None:
        self.network = network
        self.options = replace(options, method=options.method or "dynamics")
        self.name = name
        self._short_side = short_side
        self.settings: dict[str, Any] = {
            "kind": "tracks by " + ("features" if options.method == "similarity" else "dynamics"),
            "short_side": short_side,
            **{key: value for key, value in asdict(options).items() if key != "keyframes"},  # only flow has them
            **network_settings(network),
        }

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""
        return _track_by_network(self.network, frames, queries, size=self._short_side, **asdict(self.options))


class PointTracks:
    """The default tracker of `midway-hub track`, which combines flow, pixel alignment and features.

    Args:
        network: A network with a flow head.
        short_side: Size in pixels at which frames are tracked. Default: the original size.
        encoder: See `track_points`.
        keyframes: See `midway_hub.track`.
        name: Shown in tables.
    """

    def __init__(
        self,
        network: MidwayNetwork,
        *,
        short_side: int | None = None,
        encoder: MidwayNetwork | None = None,
        keyframes: int | None = None,
        name: str,
    ) -> None:
        network.require_head("flow")
        self.network = network
        self.name = name
        self._short_side = short_side
        self._encoder = encoder
        self._keyframes = keyframes
        interval = flow_tracking.FlowTracker(network, encoder=encoder, keyframes=keyframes).interval
        self.settings: dict[str, Any] = {
            "kind": "flow, alignment and features, weighted by a network",
            "short_side": short_side,
            "features": None if encoder is None else network_settings(encoder),
            **({"keyframes": interval} if interval > 1 else {}),
            **network_settings(network),
        }

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""
        return _track_by_network(
            self.network,
            frames,
            queries,
            size=self._short_side,
            encoder=self._encoder,
            method="flow",
            keyframes=self._keyframes,
        )


class FeatureMatching:
    """Locates each point at the nearest neighbour of its query feature in every frame. Points are always visible."""

    def __init__(self, encoder: MidwayNetwork, *, name: str) -> None:
        self.encoder = encoder
        self.name = name
        self.settings: dict[str, Any] = {"kind": "nearest feature of the query", **network_settings(encoder)}

    @torch.inference_mode()
    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""
        processor = MidwayImageProcessor(multiple=1)

        def encode(number: int) -> FeatureMap:
            return FeatureMap.of_encoder(self.encoder, processor([frames[number]])["pixel_values"])

        # Sample the feature of each query in its own frame
        points = torch.from_numpy(queries.points).float()
        by_frame = {number: encode(number).at(points) for number in np.unique(queries.frames).tolist()}
        query_features = torch.stack([by_frame[number][query] for query, number in enumerate(queries.frames.tolist())])

        # Match them in every frame independently
        tracks = []
        for number in range(len(frames)):
            features = encode(number)
            tracks.append(features.locate(query_features, features.best_match(query_features)))
        return torch.stack(tracks, 1).numpy(), np.zeros((len(points), len(frames)), dtype=bool)


class FlowTracker:
    """Chains a network's flow; a point is occluded from the first failed forward-backward check onward.

    A correlation head is warm-started with the previous flow. For bidirectional queries, all flows of a video are kept
    in memory, which takes 16 bytes per pixel and frame.
    """

    def __init__(self, network: MidwayNetwork, *, name: str) -> None:
        network.require_head("flow")
        self.network = network
        self.name = name
        self.settings: dict[str, Any] = {"kind": "chained flow", **network_settings(network)}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""
        flows = _FlowCache(estimate_flow(self.network, frames, FlowOptions(bidirectional=True)), keep=queries.both_ways)

        def move(source: int, target: int, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            flow, occlusion = flows(source, target)
            nearest = points.round().astype(int).clip(0, np.array(occlusion.shape)[::-1] - 1)
            return points + _sample_flow(flow, points), ~occlusion[nearest[:, 1], nearest[:, 0]]

        return _track_chained(move, frames, queries)


class _FlowCache:
    """Provides the flow between adjacent frames, in either direction, from a single pass through a clip.

    Args:
        estimates: The bidirectional flow of each consecutive pair, in order.
        keep: Whether to keep all estimates, as a backward pass needs, or only the latest.
    """

    def __init__(self, estimates: Iterator[Any], *, keep: bool) -> None:
        self._estimates = estimates
        self._keep = keep
        self._cache: dict[int, Any] = {}
        self._next_index = 0

    def __call__(self, source: int, target: int) -> tuple[np.ndarray, np.ndarray]:
        """Return the flow (H, W, 2) from frame `source` to frame `target`, and its occlusion mask (H, W) bool."""
        index = min(source, target)
        while self._next_index <= index:
            if not self._keep:
                self._cache.clear()
            self._cache[self._next_index] = next(self._estimates)
            self._next_index += 1

        pair = self._cache[index]
        if source < target:
            return pair.flow, pair.occluded
        backward, forward = (torch.from_numpy(flow).movedim(-1, 0)[None] for flow in (pair.backward, pair.flow))
        return pair.backward, occluded(backward, forward)[0].numpy()


def _sample_flow(flow: np.ndarray, points: np.ndarray) -> np.ndarray:
    """Sample flow (H, W, 2) bilinearly at points (P, 2). Points outside the frame get the flow at its edge."""
    rows_and_columns = points.T[::-1]
    planes = np.moveaxis(flow, -1, 0)
    return np.stack([map_coordinates(plane, rows_and_columns, float, order=1, mode="nearest") for plane in planes], 1)


class ChainedDIS:
    """OpenCV's DIS flow (Kroeger et al. 2016), chained; occluded once the forward-backward error exceeds 1 pixel."""

    name = "dis"

    def __init__(self) -> None:
        self._dis = make_peer("dis")
        self.settings: dict[str, Any] = {"kind": "chained flow", "flow": self._dis.settings, "back_within": 1.0}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""

        def move(source: int, target: int, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            forward = np.moveaxis(self._dis(frames[source], frames[target]), 0, -1)
            moved = points + _sample_flow(forward, points)

            # Forward-backward check
            backward = np.moveaxis(self._dis(frames[target], frames[source]), 0, -1)
            returned = moved + _sample_flow(backward, moved)
            return moved, np.linalg.norm(returned - points, axis=1) < self.settings["back_within"]

        return _track_chained(move, frames, queries)


class LucasKanade:
    """OpenCV's pyramidal Lucas-Kanade (Bouguet 2000); occluded once the forward-backward error exceeds 1 pixel."""

    name = "lk"
    settings: dict[str, Any]

    def __init__(self) -> None:
        self._cv2 = import_extra("cv2", "the Lucas-Kanade baseline (lk) needs OpenCV")
        hyperparameters = {"window": 21, "levels": 3, "back_within": 1.0}
        self.settings = {"kind": "OpenCV Lucas-Kanade", **hyperparameters, "version": self._cv2.__version__}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""

        @lru_cache(maxsize=2)
        def grey(number: int) -> np.ndarray:
            return np.asarray(self._cv2.cvtColor(np.ascontiguousarray(frames[number]), self._cv2.COLOR_RGB2GRAY))

        def move(source: int, target: int, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            moved, forward_ok = self._track_pair(grey(source), grey(target), points)
            returned, backward_ok = self._track_pair(grey(target), grey(source), moved)
            consistent = np.linalg.norm(returned - points, axis=1) < self.settings["back_within"]

            # A point that OpenCV loses keeps its last position
            return np.where(forward_ok[:, None], moved, points), forward_ok & backward_ok & consistent

        return _track_chained(move, frames, queries)

    def _track_pair(self, source: np.ndarray, target: np.ndarray, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the positions (P, 2) of points in the target frame, and whether OpenCV tracked each, (P,) bool."""
        window = (self.settings["window"],) * 2
        levels = self.settings["levels"]
        start = points.astype(np.float32)[:, None]
        moved, status, _ = self._cv2.calcOpticalFlowPyrLK(source, target, start, None, winSize=window, maxLevel=levels)
        return moved[:, 0].astype(np.float64), status[:, 0] == 1


class StandStill:
    """The static baseline: points stay at their query positions and are always visible."""

    name = "still"

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {"kind": "standing still"}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> PredictedTracks:
        """Track the queries; see `PointTracker`."""
        positions = np.repeat(queries.points[:, None], len(frames), axis=1)
        return positions, np.zeros(positions.shape[:2], dtype=bool)
