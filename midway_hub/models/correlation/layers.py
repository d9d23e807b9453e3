"""Convolutions as the correlation head uses them, and a pyramid of a frame's own details."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.correlation.sampling import upsample_convex, warp
from midway_hub.models.heads import CorrelationHeadConfig
from midway_hub.models.tiling import round_up

SMALL = 1024  # places of a map below which torch normalises channels one by one


def conv(inputs: int, outputs: int, kernel: int = 3, stride: int = 1) -> nn.Conv2d:
    """Make a convolution that keeps the size up to its stride; it is followed by a ReLU unless weights are redrawn."""
    layer = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2)
    nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
    nn.init.zeros_(layer.bias)  # type: ignore[arg-type]
    return layer


def output(inputs: int, outputs: int, *, std: float) -> nn.Conv2d:
    """Make a last convolution whose outputs start small."""
    layer = nn.Conv2d(inputs, outputs, 3, padding=1)
    nn.init.normal_(layer.weight, std=std)
    nn.init.zeros_(layer.bias)  # type: ignore[arg-type]
    return layer


def by_place(maps: Tensor) -> Tensor:
    """Lay maps (B, C, h, w) out place by place, the channels of each together, on a CPU: convolutions, which hand the
    layout on, are faster so."""
    if maps.device.type != "cpu":
        return maps
    if maps.stride(0) != maps.shape[1:].numel():
        # One picture made by `permute(2, 0, 1)[None]` counts as laid out so, but convolutions tell it by this stride.
        return maps.clone(memory_format=torch.channels_last)
    return maps.contiguous(memory_format=torch.channels_last)


class SpaceNorm(nn.Module):
    """Instance normalisation over space: takes brightness and contrast out, whatever the size of the frame."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(channels))
        self.bias = nn.Parameter(torch.zeros(channels))

    def forward(self, x: Tensor) -> Tensor:
        weight, bias = self.weight.to(x.dtype), self.bias.to(x.dtype)
        # One channel a group is instance normalisation, several times as fast as torch's own on a CPU; small maps only
        # where each channel lies together.
        if x.shape[-2] * x.shape[-1] < SMALL:
            return by_place(F.group_norm(x.contiguous(), x.shape[1], weight, bias, eps=1e-4))
        return F.group_norm(x, x.shape[1], weight, bias, eps=1e-4)


class Residual(nn.Module):
    """Two 3x3 convolutions, each normalised over space, beside the identity (RAFT's residual unit)."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.conv1, self.norm1 = conv(channels, channels), SpaceNorm(channels)
        self.conv2, self.norm2 = conv(channels, channels), SpaceNorm(channels)

    def forward(self, x: Tensor) -> Tensor:
        inner = F.relu(self.norm1(self.conv1(x)), inplace=True)
        return x + F.relu(self.norm2(self.conv2(inner)), inplace=True)


class DetailPyramid(nn.Module):
    """A light convolutional stem that sees what a patch embedding does not: features at 1/4 and 1/8 of a frame.

    `dims` are its widths at 1/2, 1/4 and 1/8, `depth` counts residual units at 1/8.
    """

    def __init__(self, channels: int, dims: Sequence[int], depth: int) -> None:
        super().__init__()
        half, quarter, eighth = dims
        self.at_half = nn.Sequential(conv(channels, half, 5, 2), SpaceNorm(half), nn.ReLU(inplace=True))
        self.at_quarter = nn.Sequential(
            conv(half, quarter, 3, 2), SpaceNorm(quarter), nn.ReLU(inplace=True), Residual(quarter)
        )
        self.at_eighth = nn.Sequential(
            conv(quarter, eighth, 3, 2),
            SpaceNorm(eighth),
            nn.ReLU(inplace=True),
            *(Residual(eighth) for _ in range(depth)),
        )

    def forward(self, frames: Tensor) -> tuple[Tensor, Tensor]:
        """Map frames (B, C, H, W), sides multiples of 8, to features at 1/4 and at 1/8."""
        quarter = self.quarter(frames)
        return quarter, self.at_eighth(quarter)

    def quarter(self, frames: Tensor) -> Tensor:
        """Map frames (B, C, H, W) to features at 1/4 alone."""
        return self.at_quarter(self.at_half(by_place(frames)))


LARGEST_VOLUME = 2**26
"""Correlations of one level that are kept in memory, 256 MiB; level 0 of frames above half a megapixel has more."""

GATHERED = 2**20  # numbers that windows looked up on demand take at a time: few enough to stay in a CPU's cache


class Correlations:
    """Correlations of every place of (B, C, h, w) with a window of others, at every level of a pyramid over the target.

    As correlations are linear, means over squares of the target's cells are correlations with means of its features.
    What a level keeps depends on how much it would be: both kinds give the same numbers.
    """

    def __init__(self, source: Tensor, target: Tensor, *, levels: int, radius: int) -> None:
        self.radius = radius
        ours = source.flatten(2).transpose(1, 2)
        kept = len(source) * ours.shape[1]
        self.levels = [
            (KeptLevel if kept * level.shape[-2] * level.shape[-1] <= LARGEST_VOLUME else LevelOnDemand)(ours, level)
            for level in pooled(target, levels)
        ]

    def __call__(self, places: Tensor) -> Tensor:
        """Map places (B, 2, h, w), x then y in cells, to (B, levels * (2r + 1)^2, h, w)."""
        batch, _, height, width = places.shape
        points = places.permute(0, 2, 3, 1).reshape(-1, 2)
        found = [level.windows(points, index, self.radius) for index, level in enumerate(self.levels)]
        return torch.cat(found, 1).view(batch, height, width, -1).permute(0, 3, 1, 2)


class KeptLevel:
    """Keeps the correlations of all places (B, N, C) with all cells: fast, and memory grows as the square of the
    frame."""

    def __init__(self, source: Tensor, target: Tensor) -> None:
        self.size = (target.shape[-2], target.shape[-1])
        self.volume = (source @ target.flatten(2)).float().flatten(0, 1)

    def windows(self, points: Tensor, level: int, radius: int) -> Tensor:
        """Map points (B N, 2) in cells of level 0 to (B N, (2r + 1)^2)."""
        window = Window(points, level, radius, *self.size)
        return window.interpolated(self.volume.gather(1, window.cells))


class LevelOnDemand:
    """Keeps the features alone and correlates them when asked: slower, and memory grows as the frame does."""

    def __init__(self, source: Tensor, target: Tensor) -> None:
        self.size = (target.shape[-2], target.shape[-1])
        self.source = source.float()
        self.target = target.float().flatten(2).transpose(1, 2).contiguous()

    def windows(self, points: Tensor, level: int, radius: int) -> Tensor:
        """Map points (B N, 2) in cells of level 0 to (B N, (2r + 1)^2)."""
        at_once = max(1, GATHERED // ((2 * radius + 2) ** 2 * self.source.shape[-1]))
        found = []
        for ours, theirs, all_points in zip(self.source, self.target, points.chunk(len(self.source)), strict=True):
            for own, some in zip(ours.split(at_once), all_points.split(at_once), strict=True):
                window = Window(some, level, radius, *self.size)
                features = theirs.index_select(0, window.cells.flatten()).view(*window.cells.shape, -1)
                found.append(window.interpolated(torch.bmm(features, own[:, :, None])[..., 0]))
        return torch.cat(found)


class Window:
    """Cells around points (N, 2), x then y, that a bilinear window of (2r + 1)^2 needs: one more to each side than it
    has.

    All cells of a window lie at the same place between cells, so that two interpolations serve all of them.
    """

    def __init__(self, points: Tensor, level: int, radius: int, rows: int, columns: int) -> None:
        self.side = 2 * radius + 2
        span = torch.arange(-radius, radius + 2, device=points.device)
        place = (points + 0.5) / 2**level - 0.5
        corner = place.floor()
        self.fraction = (place - corner).unbind(1)
        corner = corner.clamp(-1e4, 1e4).long()
        x, y = corner[:, :1] + span, corner[:, 1:] + span
        self.inside = ((y >= 0) & (y < rows))[:, :, None] & ((x >= 0) & (x < columns))[:, None, :]
        cells = y.clamp(0, rows - 1)[:, :, None] * columns + x.clamp(0, columns - 1)[:, None, :]
        self.cells = cells.flatten(1)
        """(N, (2r + 2)^2) int64, row by row; those outside are at the border, and count as 0."""

    def interpolated(self, values: Tensor) -> Tensor:
        """Map values of the cells, (N, (2r + 2)^2), to those of the window, (N, (2r + 1)^2)."""
        square = values.view(-1, self.side, self.side) * self.inside
        x, y = (part.to(square.dtype)[:, None, None] for part in self.fraction)
        across = torch.lerp(square[:, :, :-1], square[:, :, 1:], x)
        return torch.lerp(across[:, :-1], across[:, 1:], y).flatten(1)


def pooled(maps: Tensor, levels: int) -> list[Tensor]:
    """Return maps (N, C, h, w) and their means over squares of 2, 4, ... cells, as many as `levels`."""
    found = [maps]
    for _ in range(levels - 1):
        square = (min(2, maps.shape[-2]), min(2, maps.shape[-1]))
        maps = F.avg_pool2d(maps, square, ceil_mode=True, count_include_pad=False)
        found.append(maps)
    return found


TILE = 4  # side of the squares of places that one matrix product serves


def local_correlation(source: Tensor, target: Tensor, radius: int, *, scaled: bool = True) -> Tensor:
    """Correlate every place of (B, C, h, w) with a window of the target, warped to the source, at the same place
    (PWC-Net's cost volume): (B, (2r + 1)^2, h, w), scaled by 1 / sqrt(C)."""
    batch, channels, height, width = source.shape
    rows, columns = round_up((height, width), TILE)

    def squares(down: int, across: int, side: int, step: int) -> Tensor:
        cells = torch.arange(down * across, device=source.device).view(down, across)
        return cells.unfold(0, side, step).unfold(1, side, step).reshape(-1, side**2)

    def tiles(maps: Tensor, margin: int) -> Tensor:
        maps = F.pad(maps.permute(0, 2, 3, 1), (0, 0, margin, margin + columns - width, margin, margin + rows - height))
        cells = squares(maps.shape[1], maps.shape[2], TILE + 2 * margin, TILE)
        return maps.flatten(1, 2).index_select(1, cells.flatten()).view(-1, cells.shape[1], channels)

    products = tiles(source, 0) @ tiles(target, radius).mT.to(source.dtype)
    windows = squares(TILE + 2 * radius, TILE + 2 * radius, 2 * radius + 1, 1).expand(len(products), -1, -1)
    found = products.gather(2, windows).view(batch, rows // TILE, columns // TILE, TILE, TILE, -1).transpose(2, 3)
    found = found * channels**-0.5 if scaled else found
    return found.reshape(batch, rows, columns, -1)[:, :height, :width].permute(0, 3, 1, 2)


MASK_SCALE = 0.25  # of upsampling weights, which otherwise learn too fast (RAFT)


class Begun(NamedTuple):
    """A convolution of inputs of which some stay the same over several steps: what those come to, with the bias, and
    the weights of the others."""

    fixed: Tensor
    weight: Tensor

    @classmethod
    def of(cls, layer: nn.Conv2d, maps: Tensor, first: int) -> Begun:
        """Convolve `maps` (B, C, h, w), which are the layer's inputs from number `first` on."""
        last = first + maps.shape[1]
        fixed = F.conv2d(maps, layer.weight[:, first:last], layer.bias, padding=layer.padding)
        return cls(fixed, torch.cat([layer.weight[:, :first], layer.weight[:, last:]], 1))

    def end(self, others: Tensor) -> Tensor:
        """Convolve the other inputs and add all up."""
        return self.fixed + F.conv2d(others, self.weight, padding=self.weight.shape[-1] // 2)


class Update(nn.Module):
    """One step: correlations around the estimate, the estimate and the context go through a convolutional GRU."""

    def __init__(self, config: CorrelationHeadConfig) -> None:
        super().__init__()
        windows = config.levels * (2 * config.radius + 1) ** 2
        self.correlation1, self.correlation2 = conv(windows, 96, 1), conv(96, 64)
        self.flow1, self.flow2 = conv(2, 32, 7), conv(32, 32)
        self.motion = conv(96, config.motion_dim - 2)
        inputs = config.hidden_dim + config.context_dim + config.motion_dim
        self.gates = nn.Conv2d(inputs, 2 * config.hidden_dim, 3, padding=1)
        self.candidate = nn.Conv2d(inputs, config.hidden_dim, 3, padding=1)
        self.inner = conv(config.hidden_dim, 96)
        self.change = output(96, 2, std=5e-3)

    def prepare(self, hidden: Tensor, context: Tensor) -> tuple[Begun, Begun]:
        """Read the context (B, C, h, w), which is the same for all steps, for gates and candidate."""
        width = hidden.shape[1]
        return Begun.of(self.gates, context, width), Begun.of(self.candidate, context, width)

    def forward(
        self, hidden: Tensor, context: tuple[Begun, Begun], correlations: Tensor, flow: Tensor
    ) -> tuple[Tensor, Tensor]:
        """Return the next hidden state, and what is to be added to flow (B, 2, h, w), in fp32."""
        flow = by_place(flow)
        seen = torch.relu_(self.correlation2(torch.relu_(self.correlation1(correlations.to(hidden.dtype)))))
        moved = torch.relu_(self.flow2(torch.relu_(self.flow1(flow.to(hidden.dtype)))))
        motion = torch.relu_(self.motion(torch.cat([seen, moved], 1)))
        moving = flow.to(motion.dtype)
        gates, candidate = context
        update, reset = gates.end(torch.cat([hidden, motion, moving], 1)).sigmoid().chunk(2, 1)
        proposed = candidate.end(torch.cat([reset * hidden, motion, moving], 1)).tanh()
        hidden = torch.lerp(hidden, proposed, update)
        return hidden, self.change(torch.relu_(self.inner(hidden))).float()


class FineState(NamedTuple):
    """What refinement reads of a pair at 1/4: features of both frames, and context of the source and the update."""

    source: Tensor
    target: Tensor
    context: Begun


class FineFlow(NamedTuple):
    """What a step at 1/4 finds: flow (B, 2, h, w) in cells, its raw scale (B, 1, h, w), and what both were read off."""

    flow: Tensor
    scale: Tensor
    inner: Tensor


class Refinement(nn.Module):
    """One step at 1/4: the target's details warped along the estimate, compared within a small window (PWC-Net)."""

    def __init__(self, config: CorrelationHeadConfig) -> None:
        super().__init__()
        detail, dim = config.pyramid_dims[1], config.refine_dim
        self.radius = config.refine_radius
        self.features, self.context = conv(detail, 32, 1), conv(detail, 32, 1)
        self.hidden = conv(config.hidden_dim, 32 * 4, 1)
        self.join = conv(64 + (2 * self.radius + 1) ** 2 + 1 + 2, dim)
        self.inner1, self.inner2 = conv(dim, dim), conv(dim, dim)
        self.change = output(dim, 3, std=1e-2)
        self.weights = nn.Sequential(conv(dim, dim), nn.ReLU(inplace=True), nn.Conv2d(dim, 9 * 16, 1))

    def prepare(self, source: Tensor, target: Tensor, hidden: Tensor) -> FineState:
        """Read both frames' details (B, C, h, w) at 1/4 and the hidden state at 1/8."""
        context = torch.cat([torch.relu_(self.context(source)), F.relu(F.pixel_shuffle(self.hidden(hidden), 2))], 1)
        return FineState(self.features(source), self.features(target), Begun.of(self.join, context, 0))

    def forward(self, state: FineState, flow: Tensor) -> FineFlow:
        """Map flow (B, 2, h, w) at 1/4 to a better one."""
        warped = by_place(warp(state.target, flow).to(state.source.dtype))
        correlations = local_correlation(state.source, warped, self.radius)
        difference = (state.source - warped).abs().mean(1, keepdim=True)
        seen = torch.cat([part.to(warped.dtype) for part in (correlations, difference, by_place(flow / 8))], 1)
        inner = torch.relu_(state.context.end(seen))
        inner = inner + torch.relu_(self.inner2(torch.relu_(self.inner1(inner))))
        found = self.change(inner).float()
        return FineFlow(flow + found[:, :2], found[:, 2:], inner)

    def upsample(self, found: FineFlow) -> Tensor:
        """Bring what a step found to the frame's size: (B, 3, 4h, 4w) in pixels, in fp32."""
        fine = upsample_convex(found.flow, self.weights(found.inner).mul_(MASK_SCALE), 4)
        scale = F.interpolate(found.scale, scale_factor=4, mode="bilinear", align_corners=False)
        return torch.cat([fine, scale], 1)
