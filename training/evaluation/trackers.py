"""Point trackers: the package's own, features and chained flow alone, a fitted field, OpenCV, and a static baseline."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Iterator, Sequence
from dataclasses import asdict
from functools import cache, lru_cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
import torch

from midway_hub import MidwayNetwork
from midway_hub.analysis.point_features import FeatureMap
from midway_hub.analysis.tracking import EncodedFrame, PatchPlaces, Tracker, TrackOptions, track_points
from midway_hub.analysis.tracks import Tracks
from midway_hub.apply.flow import clip_flow
from midway_hub.fitting import FitSettings, FittedVideo, fit_frames
from midway_hub.hub.verify import describe_network
from midway_hub.models.flow_peers import make_peer
from midway_hub.models.layers.flow import occluded
from midway_hub.plugins import how_to_install
from midway_hub.processing import MidwayImageProcessor
from midway_hub.training.evaluation.tapvid import Found, Queries

Move = Callable[[int, int, np.ndarray], tuple[np.ndarray, np.ndarray]]
"""From a frame to the next, by number, and points (P, 2) there: where they are, and whether the way back leads back."""


def follow(start: Callable[[int], TrackedWay | ChainedWay], frames: int, queries: Queries) -> Found:
    """Track each query from its own frame: forward and, if the queries ask for it, backward.

    Args:
        start: Makes a way that begins in a frame, without points.
    """
    places = np.repeat(queries.points[:, None], frames, axis=1)
    hidden = np.ones((len(queries.frames), frames), dtype=bool)
    for numbers in (range(frames), range(frames - 1, -1, -1))[: 2 if queries.both_ways else 1]:
        way, joined = start(numbers[0]), np.zeros(0, dtype=int)
        for number in numbers:
            if number != numbers[0]:
                way.go_to(number)
            new = np.flatnonzero(queries.frames == number)
            way.join(queries.points[new])
            joined = np.concatenate([joined, new])
            places[joined, number], hidden[joined, number] = way.report()
    return places, hidden


class TrackedWay:
    """A tracker by patches on its way through a video in one direction.

    `step` takes it to a frame by number; `size` are the frames' height and width.
    """

    def __init__(self, tracker: Tracker, step: Callable[[int], None], size: tuple[int, ...]) -> None:
        self._tracker, self.go_to, self._edge = tracker, step, np.array([size[1], size[0]]) - 1

    def join(self, points: np.ndarray) -> None:
        """Add points (P, 2) of the current frame."""
        if len(points):
            self._tracker.join(points.clip(0, self._edge))

    def report(self) -> tuple[np.ndarray, np.ndarray]:
        """Return where all points are, (P, 2), and which are occluded, (P,), in the order in which they joined."""
        now = self._tracker.report()
        return now.positions, now.lost


class ChainedWay:
    """Points moved from frame to frame, as `TrackedWay`; what was hidden or outside cannot be found again."""

    def __init__(self, move: Move, size: tuple[int, ...], number: int) -> None:
        self._move, self._edge, self._number = move, np.array([size[1], size[0]]) - 0.5, number
        self._at, self._hidden = np.empty((0, 2)), np.zeros(0, dtype=bool)

    def go_to(self, number: int) -> None:
        if len(self._at):
            self._at, back = self._move(self._number, number, self._at)
            inside = ((self._at >= -0.5) & (self._at <= self._edge)).all(axis=1)
            self._hidden = self._hidden | ~back | ~inside
        self._number = number

    def join(self, points: np.ndarray) -> None:
        self._at = np.concatenate([self._at, points])
        self._hidden = np.concatenate([self._hidden, np.zeros(len(points), dtype=bool)])

    def report(self) -> tuple[np.ndarray, np.ndarray]:
        return self._at, self._hidden


class NetworkTracker:
    """Points followed patch by patch, as `track_points` does, by a network's dynamics or features.

    Every frame is encoded once; where tracks go both ways the encoded frames of a video are held until its end. Frames
    are seen at `short_side` pixels; default: as they are.
    """

    def __init__(
        self, network: MidwayNetwork, options: TrackOptions, *, short_side: int | None = None, name: str
    ) -> None:
        self.network, self.options, self.name = network, options, name
        patch = network.config.patch_size
        self._processor = network.image_processor.with_short_side(short_side, multiple=patch)
        self.settings: dict[str, Any] = {
            "kind": "tracks by " + ("features" if options.method == "similarity" else "dynamics"),
            "short_side": short_side,
            **asdict(options),
            **describe_network(network),
        }

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:

        def encode(number: int) -> tuple[EncodedFrame, PatchPlaces]:
            inputs = self._processor([frames[number]])
            pixels = inputs["pixel_values"].to(self.network.device)
            places = PatchPlaces.of(inputs.geometry, self.network.config.patch_size)
            return EncodedFrame(self.network, pixels, self.options.method), places

        def start(number: int) -> TrackedWay:
            first, places = seen(number)
            tracker = Tracker(self.network, first, places, np.empty((0, 2)), self.options)
            return TrackedWay(tracker, lambda number: tracker.step(*seen(number)), frames[0].shape)

        seen = cache(encode) if queries.both_ways else encode
        return follow(start, len(frames), queries)


class PointTracks:
    """Flow, pixel alignment and features combined: what `midway-hub track` does by default.

    Args:
        network: A network with a flow head.
        short_side: Size in pixels that frames are tracked at; default: the original size.
        encoder: As for `track_points`.
        name: In tables.
    """

    def __init__(
        self, network: MidwayNetwork, *, short_side: int | None = None, encoder: MidwayNetwork | None = None, name: str
    ) -> None:
        network.require_flow_head()
        self.network, self.name, self._size, self._encoder = network, name, short_side, encoder
        self.settings: dict[str, Any] = {
            "kind": "flow, alignment and features, weighted by their reliability",
            "short_side": short_side,
            "features": None if encoder is None else describe_network(encoder),
            **describe_network(network),
        }

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:
        """Track; see `PointTracker`."""
        points = queries.points.clip(0, np.array(frames[0].shape[1::-1]) - 1)
        steps = track_points(
            self.network,
            frames,
            points,
            query_frames=queries.frames,
            backward=queries.both_ways,
            size=self._size,
            encoder=self._encoder,
            method="flow",
        )
        tracks = Tracks.collect(steps)
        return tracks.positions.swapaxes(0, 1), tracks.lost.T


class FeatureMatching:
    """Each point is where a frame's features are most similar to those of its query, and always visible."""

    def __init__(self, encoder: MidwayNetwork, *, name: str) -> None:
        self.encoder, self.name = encoder, name
        self.settings: dict[str, Any] = {"kind": "nearest feature of the query", **describe_network(encoder)}

    @torch.inference_mode()
    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:
        """Track; see `PointTracker`."""
        processor = MidwayImageProcessor(multiple=1)

        def describe(number: int) -> FeatureMap:
            return FeatureMap.of_encoder(self.encoder, processor([frames[number]])["pixel_values"])

        points = torch.from_numpy(queries.points).float()
        by_frame = {number: describe(number).at(points) for number in np.unique(queries.frames).tolist()}
        wanted = torch.stack([by_frame[number][query] for query, number in enumerate(queries.frames.tolist())])
        tracks = []
        for number in range(len(frames)):
            features = describe(number)
            tracks.append(features.locate(wanted, features.best_match(wanted))[0])
        return torch.stack(tracks, 1).numpy(), np.zeros((len(points), len(frames)), dtype=bool)


class FlowTracker:
    """Chains a network's flow; a point is occluded from the first failed forward-backward check onward.

    A correlation head starts from the flow before. Where tracks go both ways, the flows of a video are held until its
    end: 16 bytes per pixel and frame.
    """

    def __init__(self, network: MidwayNetwork, *, name: str) -> None:
        network.require_flow_head()
        self.network, self.name = network, name
        self.settings: dict[str, Any] = {"kind": "chained flow", **describe_network(network)}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:
        flows = _Flows(clip_flow(self.network, frames, both=True), keep=queries.both_ways)

        def move(source: int, target: int, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            flow, hidden = flows(source, target)
            nearest = points.round().astype(int).clip(0, np.array(hidden.shape)[::-1] - 1)
            return points + _sampled(flow, points), ~hidden[nearest[:, 1], nearest[:, 0]]

        return follow(lambda number: ChainedWay(move, frames[0].shape[:2], number), len(frames), queries)


class _Flows:
    """Flow and occlusion between neighbouring frames, either way, out of one pass through a clip."""

    def __init__(self, estimates: Iterator[Any], *, keep: bool) -> None:
        self._estimates, self._keep = estimates, keep
        self._known: dict[int, Any] = {}
        self._next = 0

    def __call__(self, source: int, target: int) -> tuple[np.ndarray, np.ndarray]:
        first = min(source, target)
        while self._next <= first:
            if not self._keep:
                self._known.clear()
            self._known[self._next] = next(self._estimates)
            self._next += 1
        pair = self._known[first]
        if source < target:
            return pair.flow, pair.occluded
        back, onward = (torch.from_numpy(flow).movedim(-1, 0)[None] for flow in (pair.backward, pair.flow))
        return pair.backward, occluded(back, onward)[0].numpy()


def _sampled(flow: np.ndarray, points: np.ndarray) -> np.ndarray:
    """Read flow (H, W, 2) at points (P, 2), bilinearly; beside the frame, as at its edge."""
    height, width = flow.shape[:2]
    inside = points.clip(0, [width - 1, height - 1])
    left, top = np.minimum(inside.astype(int), [max(width - 2, 0), max(height - 2, 0)]).T
    across, down = (inside - np.stack([left, top], axis=1)).T[..., None]
    right, below = np.minimum(left + 1, width - 1), np.minimum(top + 1, height - 1)
    upper = flow[top, left] * (1 - across) + flow[top, right] * across
    lower = flow[below, left] * (1 - across) + flow[below, right] * across
    return upper * (1 - down) + lower * down


class FitTracker:
    """Points of a field that is fitted to the flow between all frames first, as `midway-hub fit-video` does.

    It takes minutes for a video, and finds points that come back.

    Args:
        size: Short side in pixels that frames are fitted at.
        folder: Where fits are kept, so that one that was interrupted resumes; None: nowhere.
    """

    def __init__(
        self,
        network: MidwayNetwork,
        settings: FitSettings,
        *,
        name: str,
        size: int = 96,
        folder: Path | None = None,
        progress: Callable[[str, int, int], None] = lambda what, done, total: None,
    ) -> None:
        network.require_flow_head()
        self.network, self.fit, self.name, self.size = network, settings, name, size
        self._folder, self._progress = folder, progress
        self.settings: dict[str, Any] = {
            "kind": "a field fitted to the video",
            "size": size,
            **asdict(settings),
            **describe_network(network),
        }

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:
        seen = np.stack([frames[number] for number in range(len(frames))])
        with TemporaryDirectory() as temporary:
            folder = Path(temporary) / "fit" if self._folder is None else self._folder / self._place(seen)
            folder.parent.mkdir(parents=True, exist_ok=True)
            fit_frames(self.network, list(seen), folder, settings=self.fit, size=self.size, progress=self._progress)
            fitted = FittedVideo.load(folder)
        places = np.empty((len(queries.frames), len(frames), 2))
        hidden = np.ones(places.shape[:2], dtype=bool)
        edge = np.array(seen.shape[2:0:-1]) - 1
        for frame in np.unique(queries.frames):
            asked = queries.frames == frame
            tracks = fitted.track(queries.points[asked].clip(0, edge), frame=int(frame))
            places[asked], hidden[asked] = tracks.positions.swapaxes(0, 1), tracks.lost.T
        return places, hidden

    def _place(self, frames: np.ndarray) -> str:
        """Hash everything that a fit depends on."""
        about = json.dumps(self.settings, sort_keys=True, default=str).encode()
        return hashlib.sha256(about + frames.tobytes()).hexdigest()[:16]


class ChainedDIS:
    """OpenCV's DIS flow (Kroeger et al. 2016), chained; occluded once the forward-backward error exceeds 1 pixel."""

    name = "dis"

    def __init__(self) -> None:
        self._dis = make_peer("dis")
        self.settings: dict[str, Any] = {"kind": "chained flow", "flow": self._dis.settings, "back_within": 1.0}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:
        """Track; see `PointTracker`."""

        def move(source: int, target: int, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            there = points + _sampled(np.moveaxis(self._dis(frames[source], frames[target]), 0, -1), points)
            back = there + _sampled(np.moveaxis(self._dis(frames[target], frames[source]), 0, -1), there)
            return there, np.linalg.norm(back - points, axis=1) < self.settings["back_within"]

        return follow(lambda number: ChainedWay(move, frames[0].shape[:2], number), len(frames), queries)


class LucasKanade:
    """OpenCV's pyramidal Lucas-Kanade (Bouguet 2000); occluded once the forward-backward error exceeds 1 pixel."""

    name = "lk"
    settings: dict[str, Any]

    def __init__(self) -> None:
        try:
            import cv2
        except ImportError as error:
            raise ImportError(f"the Lucas-Kanade baseline (lk) needs OpenCV: {how_to_install('cv2')}") from error
        self._cv2: Any = cv2
        rules = {"window": 21, "levels": 3, "back_within": 1.0}
        self.settings = {"kind": "OpenCV Lucas-Kanade", **rules, "version": cv2.__version__}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:

        @lru_cache(maxsize=2)
        def grey(number: int) -> np.ndarray:
            return np.asarray(self._cv2.cvtColor(np.ascontiguousarray(frames[number]), self._cv2.COLOR_RGB2GRAY))

        def move(source: int, target: int, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
            there, found = self._flow(grey(source), grey(target), points)
            back, returned = self._flow(grey(target), grey(source), there)
            near = np.linalg.norm(back - points, axis=1) < self.settings["back_within"]
            return np.where(found[:, None], there, points), found & returned & near

        return follow(lambda number: ChainedWay(move, frames[0].shape[:2], number), len(frames), queries)

    def _flow(self, source: np.ndarray, target: np.ndarray, points: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        size, levels = (self.settings["window"],) * 2, self.settings["levels"]
        start = points.astype(np.float32)[:, None]
        moved, found, _ = self._cv2.calcOpticalFlowPyrLK(source, target, start, None, winSize=size, maxLevel=levels)
        return moved[:, 0].astype(np.float64), found[:, 0] == 1


class StandStill:
    """The static baseline: points stay where they are and are always visible."""

    name = "still"

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {"kind": "standing still"}

    def __call__(self, frames: Sequence[np.ndarray], queries: Queries) -> Found:
        stays = np.repeat(queries.points[:, None], len(frames), axis=1)
        return stays, np.zeros(stays.shape[:2], dtype=bool)
