"""A motion field that maps any pixel of any frame to its track, by attention over the video's training tracks.

As in OmniMotion (Wang et al. 2023), it is fitted to one video and then answers every query. Instead of a canonical
volume, the frames share a set of tracks. Small networks learn which of these are on a pixel's surface, and when the
pixel is visible.
"""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.layers.flow import resize_flow, resized, warp

NEIGHBOURS = 10  # tracks that a query attends to
GROUP_SIZE = 8  # tracks that the search for them rules out at once
RADIUS = 3.0  # pixels; nearer tracks count about equally
FAR = 1e9  # squared distance in pixels to a track that is lost
ROBUST_ITERATIONS = 2
VISIBILITY_WIDTH = 16  # of the hidden layer; this network runs for every query in every frame
VISIBILITY_OFFSET = 2.0  # added to the logits, because most points that the tracker loses are still visible

CUE_STRIDE = 2  # pixels per cell of the cue maps
CUE_FRAMES = 4  # over which flow is chained
CUE_CHANNELS = (2, 2, 2, 2, 3)  # forward flow over one and several frames, the same backward, and colour
COLOUR_SCALE = 20.0  # makes differences of colour comparable with those of flow in pixels


def cue_maps(frames: Tensor, flows: Tensor) -> Tensor:
    """Describe every pixel by what tells surfaces apart: its flow and its colour.

    Args:
        frames: (T, 3, H, W) in [0, 1].
        flows: The result of `estimate_flows`.

    Returns:
        (T, H / 2, W / 2, 11) float16, with the channels of `CUE_CHANNELS`.
    """
    count, _, height, width = frames.shape
    size = (-(-height // CUE_STRIDE), -(-width // CUE_STRIDE))
    forward, backward = (resize_flow(each, size) for each in flows)

    maps = torch.empty(count, *size, sum(CUE_CHANNELS), dtype=torch.float16)
    for number in range(count):
        cues = []
        for steps in (forward[number : number + CUE_FRAMES], backward[max(0, number - CUE_FRAMES) : number].flip(0)):
            chained = [forward.new_zeros(1, 2, *size)]
            for step in steps:
                chained.append(chained[-1] + warp(step[None], chained[-1], outside="border"))
            cues += [CUE_STRIDE * chained[min(1, len(steps))], CUE_STRIDE * chained[-1]]
        cues.append(COLOUR_SCALE * resized(frames[number, None], size))
        maps[number] = torch.cat(cues, 1)[0].permute(1, 2, 0).clamp(-1e4, 1e4)
    return maps


def _zero_mlp(inputs: int, hidden: int, outputs: int) -> nn.Sequential:
    """Return an MLP whose output is 0 before training."""
    last = nn.Linear(hidden, outputs)
    nn.init.zeros_(last.weight)
    nn.init.zeros_(last.bias)
    return nn.Sequential(nn.Linear(inputs, hidden), nn.ReLU(inplace=True), last)


class TrackField(nn.Module):
    """Moves a pixel with the nearby tracks that resemble it. Coordinates are x and y in pixels of the fitted frames.

    Args:
        tracks: (N, T, 3), the position and the confidence of each training track; a lost point's confidence is 0.
        start_frames: (N,) int64, where each track started.
        cues: The result of `cue_maps`.
        hidden: Width of the attention's network.
    """

    tracks: Tensor
    start_frames: Tensor
    cues: Tensor

    def __init__(self, tracks: Tensor, start_frames: Tensor, cues: Tensor, hidden: int) -> None:
        super().__init__()
        self.register_buffer("tracks", tracks)
        self.register_buffer("start_frames", start_frames)
        self.register_buffer("cues", cues)
        self.attention = _zero_mlp(len(CUE_CHANNELS) + 4, hidden, 2)
        self.visibility = _zero_mlp(6, VISIBILITY_WIDTH, 1)
        self.confidence_power = nn.Parameter(torch.tensor(1.0))
        self.log_tolerance = nn.Parameter(torch.tensor(2.0))  # of a track's squared distance from the consensus

    def forward(self, points: Tensor, frames: Tensor, excluded: Tensor | None = None) -> tuple[Tensor, Tensor]:
        """Track P points of each of B frames.

        Args:
            points: (B, P, 2).
            frames: (B,) int64.
            excluded: (B, P) int64, a track that each point must not use. Training predicts it from the others.

        Returns:
            The positions (B, P, T, 2), and the logits (B, P, T) of the tracker seeing the point.
        """
        neighbours = self._nearest_tracks(points, frames, excluded)
        sources = frames[:, None, None]
        at_source = self.tracks[neighbours, sources]
        x, y, confidence = (F.embedding(neighbours, column) for column in self.tracks.permute(2, 0, 1).contiguous())

        # Attend to tracks that are near the point, and have its flow and colour. Shapes are (B, P, K, ...).
        own_cues = self._cues_at(points[:, :, None], sources)
        differences = (self._cues_at(at_source[..., :2], sources) - own_cues).split(CUE_CHANNELS, -1)
        unlikeness = torch.stack([each.norm(dim=-1) for each in differences], -1).log1p()
        distance = ((at_source[..., :2] - points[:, :, None]) / RADIUS).square().sum(-1).log1p()
        age = _log_frames(self.start_frames[neighbours] - sources)
        features = torch.cat([unlikeness, torch.stack([distance, age, at_source[..., 2], confidence.mean(-1)], -1)], -1)
        prior = -distance - unlikeness.mean(-1) - 10 * (at_source[..., 2] == 0)
        for_position, for_visibility = (self.attention(features) + prior[..., None]).softmax(2).split(1, -1)

        # In each frame, follow the tracks that are confident there.
        weights = for_position * F.embedding(neighbours, self._reliability())
        motion, spread = self._robust_mean(x - at_source[..., :1], y - at_source[..., 1:2], weights)
        positions = points[:, :, None] + motion

        # The point is visible where its tracks are, where they agree, and where it keeps its colour.
        targets = torch.arange(self.tracks.shape[1], device=points.device)
        colour_change = (self._cues_at(positions.detach(), targets)[..., -3:] - own_cues[..., -3:]).norm(dim=-1)
        visible = confidence.sign()
        votes = (for_visibility * visible).sum(2)
        evidence = [
            votes,
            (for_visibility * confidence).sum(2),
            visible.mean(2),
            spread.log1p() / 2,
            colour_change.log1p(),
            _log_frames(targets - sources).expand_as(votes),
        ]
        return positions, self.visibility(torch.stack(evidence, -1))[..., 0] + 6 * (votes - 0.5)

    def look_up(self, points: Tensor, frame: int) -> tuple[Tensor, Tensor]:
        """Return the positions (T, P, 2) and the visibility (T, P), from 0 to 1, of points (P, 2) of a frame."""
        device = self.tracks.device
        positions, logits = self(points[None].to(device), torch.tensor([frame], device=device))
        visibility = (logits[0].T + VISIBILITY_OFFSET).sigmoid()
        visibility[frame] = 1
        return positions[0].transpose(0, 1), visibility

    def _nearest_tracks(self, points: Tensor, frames: Tensor, excluded: Tensor | None) -> Tensor:
        """Return the indices (B, P, K) of the nearest tracks, preferring those that are visible in a point's frame."""
        padding = (0, -len(self.tracks) % GROUP_SIZE)
        candidates = self.tracks[:, frames].permute(1, 2, 0)
        positions = candidates[:, :2]

        # The squared distances, without the term that is the same for all tracks
        offsets = F.pad(
            positions.square().sum(1, keepdim=True) + FAR * (candidates[:, 2:] == 0), padding, value=2 * FAR
        )
        distances = torch.baddbmm(offsets, points, F.pad(positions, padding), alpha=-2)
        if excluded is not None:
            distances.scatter_(2, excluded[..., None], 2 * FAR)

        # The K nearest tracks are in the K groups with the smallest minima, and `amin` is far faster than `topk`.
        minima = distances.unflatten(2, (GROUP_SIZE, -1)).amin(2)
        num_groups = minima.shape[2]
        groups = minima.topk(min(NEIGHBOURS, num_groups), largest=False, sorted=False).indices
        members = (groups[..., None] + num_groups * torch.arange(GROUP_SIZE, device=points.device)).flatten(2)
        nearest = distances.gather(2, members).topk(min(NEIGHBOURS, len(self.tracks) - 1), largest=False, sorted=False)
        return members.gather(2, nearest.indices)

    def _reliability(self) -> Tensor:
        """Return the weight (N, T) of each track in each frame. That of a lost point is small, but is never 0."""
        confidence = self.tracks[..., 2]
        return ((confidence + 0.02 * confidence.sign() + 0.003).log() * self.confidence_power).exp()

    def _robust_mean(self, x: Tensor, y: Tensor, weights: Tensor) -> tuple[Tensor, Tensor]:
        """Average the tracks' displacements (B, P, K, T), with less weight for outliers (iterative reweighting).

        Returns:
            The displacement (B, P, T, 2), and the tracks' mean squared distance (B, P, T) from it.
        """

        def average(shares: Tensor, *values: Tensor) -> list[Tensor]:
            total = shares.sum(2, keepdim=True)
            return [(shares * each).sum(2, keepdim=True) / total for each in values]

        shares = weights
        for _ in range(ROBUST_ITERATIONS):
            with torch.no_grad():
                mean_x, mean_y = average(shares, x, y)
                residuals = (x - mean_x).square_().add_((y - mean_y).square_())
            shares = weights / (residuals + self.log_tolerance.exp())
        mean_x, mean_y, spread = average(shares, x, y, residuals)
        return torch.stack([mean_x, mean_y], -1)[:, :, 0], spread[:, :, 0].detach()

    def _cues_at(self, points: Tensor, frames: Tensor) -> Tensor:
        """Return the cues (..., 11) of the cells that contain points (..., 2) of frames (...)."""
        _, rows, columns, _ = self.cues.shape
        x, y = ((points + 0.5) / CUE_STRIDE).long().unbind(-1)
        cells = (frames * rows + y.clamp(0, rows - 1)) * columns + x.clamp(0, columns - 1)
        return F.embedding(cells, self.cues.flatten(0, 2)).float()


def _log_frames(gaps: Tensor) -> Tensor:
    """Return numbers of frames on a logarithmic scale, as an input of a network."""
    return (gaps.abs() / CUE_FRAMES).log1p()
