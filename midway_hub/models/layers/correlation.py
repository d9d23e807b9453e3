"""Correlation volumes: all pairs (RAFT), local windows (PWC-Net), and global matching (GMFlow)."""

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.layers.flow import places, resize_flow
from midway_hub.models.layers.modes import full_precision
from midway_hub.models.layers.windows import round_up

LARGEST_VOLUME = 2**26
"""Correlations of one level that are kept in memory, 256 MiB; level 0 of frames above half a megapixel has more."""

GATHERED = 2**20  # numbers that windows looked up on demand take at a time: few enough to stay in a CPU's cache
ACCELERATOR_VOLUME = 2**28  # in place of `LARGEST_VOLUME`; a default batch of motion latents needs 2**27
ACCELERATOR_GATHERED = 2**26  # in place of `GATHERED`; every part costs as many kernels, however small it is
TILE = 4  # side of the squares of cells that one matrix product serves in `local_correlation`


class Correlations:
    """Correlations of every place of (B, C, h, w) with a window of others, at every level of a pyramid over the target.

    As correlations are linear, means over squares of the target's cells are correlations with means of its features.
    What a level keeps depends on how much it would be: both kinds give the same numbers. With `on_demand`, none keeps
    its volume.
    """

    def __init__(self, source: Tensor, target: Tensor, *, levels: int, radius: int, on_demand: bool = False) -> None:
        self.radius = radius
        queries = source.flatten(2).transpose(1, 2)
        kept = len(source) * queries.shape[1]
        largest = LARGEST_VOLUME if source.is_cpu else ACCELERATOR_VOLUME
        if on_demand:
            largest = 0
        self.levels = [
            (KeptLevel if kept * level.shape[-2] * level.shape[-1] <= largest else LevelOnDemand)(queries, level)
            for level in pooled(target, levels)
        ]

    def __call__(self, places: Tensor) -> Tensor:
        """Map places (B, 2, h, w), x then y in cells, to (B, levels * (2r + 1)^2, h, w)."""
        batch, _, height, width = places.shape
        points = places.permute(0, 2, 3, 1).reshape(-1, 2)
        windows = [level.windows(points, index, self.radius) for index, level in enumerate(self.levels)]
        return torch.cat(windows, 1).view(batch, height, width, -1).permute(0, 3, 1, 2)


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
        gathered = GATHERED if points.is_cpu else ACCELERATOR_GATHERED
        at_once = max(1, gathered // ((2 * radius + 2) ** 2 * self.source.shape[-1]))
        found = []
        for source, target, all_points in zip(self.source, self.target, points.chunk(len(self.source)), strict=True):
            for own, some in zip(source.split(at_once), all_points.split(at_once), strict=True):
                window = Window(some, level, radius, *self.size)
                features = target.index_select(0, window.cells.flatten()).view(*window.cells.shape, -1)
                found.append(window.interpolated(torch.bmm(features, own[:, :, None])[..., 0].float()))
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
        x = corner[:, :1] + span
        y = corner[:, 1:] + span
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


def global_matching(source: Tensor, target: Tensor) -> Tensor:
    """Estimate flow, (B, 2, h, w) in cells, as where each place's best matches lie in the mean, at half the resolution
    (GMFlow, equation 2).

    Maps are (B, C, h, w): the target's of unit length, the source's scaled so that products are the softmax's inputs.
    """
    size = (source.shape[-2], source.shape[-1])
    queries, keys = (F.avg_pool2d(maps, 2, ceil_mode=True, count_include_pad=False) for maps in (source, target))
    here = places(queries)
    where = here.expand(len(queries), -1, -1, -1).flatten(2).transpose(1, 2)
    with full_precision(source.device):  # half precision would round the coordinates
        found = F.scaled_dot_product_attention(queries.flatten(2).mT, keys.flatten(2).mT, where, scale=4.0)
    return resize_flow(found.transpose(1, 2).unflatten(2, (queries.shape[-2], queries.shape[-1])) - here, size)


def unit(maps: Tensor) -> Tensor:
    """Scale the vectors of maps (B, C, h, w) to length 1; those near 0 stay near it."""
    return maps * (maps * maps).sum(1, keepdim=True).clamp_min(1e-12).rsqrt()  # F.normalize is slow over this axis
