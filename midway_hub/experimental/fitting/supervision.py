"""The point tracks that supervise a motion field, and the flow that they follow."""

from itertools import pairwise

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.progress import Progress
from midway_hub.media.clip import as_pixels
from midway_hub.models.layers.flow import resize_flow, resized
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import IMAGENET
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.models.running.flow_baselines import FlowPeer
from midway_hub.tracking.points.backend import PointQueries
from midway_hub.tracking.points.descriptors import pretrained_encoder
from midway_hub.tracking.points.flow_tracker import KEYFRAME_INTERVAL, MIN_FLOW_SIDE, SUBSTITUTE_SCALE
from midway_hub.tracking.points.online_tracker import OnlineTracker

MAX_TRACKS = 3200  # they take most of the time of a fit
PIXELS_PER_TRACK = 16  # of one frame, so that small frames get fewer tracks
MIN_TRACKS = 32
START_INTERVAL = 3  # frames between those in which tracks start
CELL = 3  # pixels; in one frame, at most one track starts in a cell of this side
CORNER_WINDOW = 5  # pixels
CORNER_RANGE = (0.25, 3.0)  # limits of a corner's weight, relative to the mean of its frame


def flow_between(estimator: MidwayNetwork | FlowPeer, source: Tensor, target: Tensor) -> Tensor:
    """Return the flow (1, 2, H, W) in pixels between two frames (1, 3, H, W) in [0, 1]."""
    if not isinstance(estimator, MidwayNetwork):
        return torch.from_numpy(estimator(as_pixels(source[0]), as_pixels(target[0])))[None].float()
    normalise = estimator.image_processor.normalisation
    pair = [normalise(frame).to(estimator.device, estimator.dtype) for frame in (source, target)]
    return estimator.flow(*pair, prefer_nearest=True).flow.float()


@torch.no_grad()
def estimate_flows(frames: Tensor, estimator: MidwayNetwork | FlowPeer, progress: Progress) -> np.ndarray:
    """Estimate the flow between consecutive frames (T, 3, H, W) in [0, 1].

    Returns:
        (2, T - 1, 2, h, w), in pixels of a reduced size: from each frame to the next one, and back.

    Raises:
        ValueError: None of the flow is finite.
    """
    flows: list[Tensor] = []
    for first, second in pairwise(frames.split(1)):
        progress("estimating flow", len(flows), len(frames) - 1)
        directions = [_reduced_flow(estimator, first, second), _reduced_flow(estimator, second, first)]
        flows.append(torch.cat(directions).cpu())
    progress("estimating flow", len(flows), len(flows))

    stacked = torch.stack(flows, 1)
    if not stacked.isfinite().any():
        raise ValueError("no reliable flow was found between the frames, since all of it is NaN; use another estimator")
    return stacked.nan_to_num_(0.0, 0.0, 0.0).numpy()


def _reduced_flow(estimator: MidwayNetwork | FlowPeer, source: Tensor, target: Tensor) -> Tensor:
    """Estimate flow on smaller frames, since the tracker gets its precision from the pixels."""
    height, width = source.shape[-2:]
    scale = min(1.0, max(SUBSTITUTE_SCALE, MIN_FLOW_SIDE / min(height, width)))
    size = (round(height * scale), round(width * scale))
    return flow_between(estimator, resized(source, size), resized(target, size))


def choose_points(frames: Tensor, flows: Tensor, seed: int) -> PointQueries:
    """Choose where and when tracks start, preferring corners and things that move unlike the rest of the frame.

    Args:
        frames: (T, 3, H, W) in [0, 1].
        flows: The result of `estimate_flows`.
    """
    count, _, height, width = frames.shape
    total = min(MAX_TRACKS, max(MIN_TRACKS, height * width // PIXELS_PER_TRACK))
    start_frames = np.linspace(0, count - 1, 1 + -(-(count - 1) // START_INTERVAL)).round().astype(int).tolist()
    per_frame = -(-total // (len(start_frames) + 1))
    generator = torch.Generator().manual_seed(seed)

    points = []
    numbers = []
    for number in start_frames:
        # Each cell proposes its strongest corner.
        corners, pixels = F.max_pool2d(_corner_strength(frames[number]), CELL, ceil_mode=True, return_indices=True)
        weights = (corners / corners.mean().clamp_min(1e-6)).clamp(*CORNER_RANGE).flatten()

        # Half of the weight goes to unusual motion.
        flow = torch.stack([flows[0, min(number, count - 2)], flows[1, max(number - 1, 0)]])
        motion = resize_flow(flow, (corners.shape[1], corners.shape[2])).reshape(4, -1)
        unusual = (motion - motion.median(1, keepdim=True).values).norm(dim=0)
        weights *= 1 + unusual / unusual.mean().clamp_min(1e-6)

        # The first frame gets two shares, since most queries are in it.
        share = per_frame * (2 if number == 0 else 1)
        chosen = pixels.flatten()[torch.multinomial(weights, min(share, len(weights)), generator=generator)]
        points.append(torch.stack([chosen % width, chosen // width], 1))
        numbers += [number] * len(chosen)
    return PointQueries(torch.cat(points).double().numpy(), np.array(numbers))


def _corner_strength(frame: Tensor) -> Tensor:
    """Return the root of the structure tensor's smaller eigenvalue (Shi and Tomasi 1994), (1, H, W), of (3, H, W)."""
    grey = F.pad(frame.mean(0, keepdim=True), (1, 1, 1, 1), mode="replicate")[0]
    dx = grey[1:-1, 2:] - grey[1:-1, :-2]
    dy = grey[2:, 1:-1] - grey[:-2, 1:-1]
    xx, xy, yy = F.avg_pool2d(torch.stack([dx * dx, dx * dy, dy * dy]), CORNER_WINDOW, 1, CORNER_WINDOW // 2)
    return ((xx + yy) / 2 - torch.hypot((xx - yy) / 2, xy)).clamp_min(0).sqrt()[None]


@torch.no_grad()
def track_one_way(
    frames: Tensor,
    flows: Tensor,
    starts: PointQueries,
    estimator: MidwayNetwork | FlowPeer,
    *,
    backward: bool,
    progress: Progress,
) -> np.ndarray:
    """Follow points from their frames to one end of the clip, with the tracker of `midway_hub.track`.

    Args:
        frames: (T, 3, H, W) in [0, 1].
        flows: The result of `estimate_flows`.
        estimator: Links the frames around a cut. A network also gives the device, and its features if pretrained.

    Returns:
        (N, T, 3) float32: x and y in pixels, and the confidence, which is 0 for a lost point. All three are 0 in the
        frames on the other side of a point's start.
    """
    count, _, height, width = frames.shape
    device = estimator.device if isinstance(estimator, MidwayNetwork) else frames.device

    def link(source: Tensor, target: Tensor) -> Tensor:
        pair = [IMAGENET.undo(frame).clamp(0, 1) for frame in (source, target)]
        return _reduced_flow(estimator, *pair).nan_to_num(0.0, 0.0, 0.0)

    encoder = pretrained_encoder(estimator) if isinstance(estimator, MidwayNetwork) else None
    tracker = OnlineTracker((height, width), link, encoder=encoder, auxiliary=auxiliary_of(estimator))
    tracks = np.zeros((len(starts.frames), count, 3), np.float32)
    joined = np.empty(0, np.int64)
    for age, number in enumerate(reversed(range(count)) if backward else range(count)):
        flow = None
        if age:
            flow = (flows[1, number] if backward else flows[0, number - 1])[None].to(device)
        is_keyframe = encoder is None or age % KEYFRAME_INTERVAL == 0
        tracker.step(IMAGENET(frames[number, None].to(device)), flow, is_keyframe=is_keyframe)

        new = np.flatnonzero(starts.frames == number)
        tracker.join(starts.points[new])
        joined = np.concatenate([joined, new])
        current = tracker.report()
        tracks[joined, number] = np.column_stack([current.positions, current.confidence])
        progress("tracking backward" if backward else "tracking forward", age + 1, count)
    return tracks
