"""The small network that turns a rough mask into the whole object, from DINOv2's features and the pixels of a window.

It works in two stages. On patches, it spreads the mask to what resembles it, and removes what resembles the background.
On cells, the pixels then place the outline inside each patch.
"""

from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.layers.flow import doubled
from midway_hub.models.processing import IMAGENET
from midway_hub.tracking.objects.appearance import CELLS

BLOCKS = 3  # of the encoder, as in a `View`
FEATURE_DIM = 384
PATCH_WIDTH = 64
MIDDLE_WIDTH = 32  # at two cells per patch
FINE_WIDTH = 16  # at four
HEADS = 2  # of the learned attention
KEY_DIM = 16
ROUNDS = 2  # on patches
SHARPNESS = 10.0  # logits per unit of cosine similarity
FEATURE_DROPOUT = 0.15


class Refinement(NamedTuple):
    """The logits of B masks."""

    cells: Tensor  # (B, 1, CELLS * h, CELLS * w)
    patches: Tensor  # (B, ROUNDS, h, w), after each round; for training


class Residual(nn.Module):
    """A residual block of a 3×3 and a 1×1 convolution, which starts as the identity."""

    def __init__(self, width: int, dilation: int = 1) -> None:
        super().__init__()
        self.spatial = nn.Conv2d(width, width, 3, padding=dilation, dilation=dilation)
        self.mix = nn.Conv2d(width, width, 1)
        nn.init.zeros_(self.mix.weight)

    def forward(self, maps: Tensor) -> Tensor:
        return maps + self.mix(self.spatial(maps.relu()).relu_())


class RefinerNetwork(nn.Module):
    """Refines rough masks. It knows no classes, and sees one frame at a time."""

    def __init__(self) -> None:
        super().__init__()
        self.embed = nn.Linear(BLOCKS * FEATURE_DIM, PATCH_WIDTH + HEADS * KEY_DIM)
        self.distance_costs = nn.Parameter(torch.linspace(1.0, 0.2, HEADS))
        self.context = nn.Conv2d(2 * BLOCKS + 5, PATCH_WIDTH, 3, padding=1)
        self.cues = nn.Conv2d(4 * BLOCKS + HEADS + 1, PATCH_WIDTH, 3, padding=1)
        self.patches = nn.Sequential(Residual(PATCH_WIDTH), Residual(PATCH_WIDTH, 2), Residual(PATCH_WIDTH))
        self.patch_logits = nn.Conv2d(PATCH_WIDTH, 1, 1)

        self.fine_stem = nn.Conv2d(4, FINE_WIDTH, 4, 2, 1)
        self.middle_stem = nn.Conv2d(FINE_WIDTH, MIDDLE_WIDTH, 4, 2, 1)
        self.to_middle = nn.Conv2d(PATCH_WIDTH, MIDDLE_WIDTH, 1)
        self.middle = nn.Sequential(Residual(MIDDLE_WIDTH), Residual(MIDDLE_WIDTH, 2))
        self.middle_logits = nn.Conv2d(MIDDLE_WIDTH, 1, 1)
        self.to_fine = nn.Conv2d(MIDDLE_WIDTH, FINE_WIDTH, 1)
        self.colour_cues = nn.Conv2d(3, FINE_WIDTH, 1)
        self.fine = nn.Sequential(Residual(FINE_WIDTH, 2), Residual(FINE_WIDTH))
        self.cell_logits = nn.Conv2d(FINE_WIDTH, 4, 1)

    def forward(self, features: Tensor, pixels: Tensor, masks: Tensor, is_tracked: Tensor) -> Refinement:
        """Refine one mask in each of B windows of h × w patches.

        Args:
            features: (B, h * w, BLOCKS, FEATURE_DIM), each of unit length.
            pixels: (B, 3, CELLS * h, CELLS * w) in [0, 1].
            masks: (B, 1, CELLS * h, CELLS * w) from 0 to 1.
            is_tracked: (B,) 1 for a tracker's mask, which is nearly right and may be a part of something. 0 for a mask
                from motion, which may lack whole limbs.
        """
        hidden, patch_logits = self._on_patches(features, masks, is_tracked)
        return Refinement(self._on_cells(hidden, patch_logits[:, -1:], IMAGENET(pixels), masks), patch_logits)

    def _on_patches(self, features: Tensor, masks: Tensor, is_tracked: Tensor) -> tuple[Tensor, Tensor]:
        """Return the hidden state (B, PATCH_WIDTH, h, w), and the logits (B, ROUNDS, h, w) of each round."""
        shares = F.avg_pool2d(masks, CELLS)
        grid = (shares.shape[2], shares.shape[3])

        # Relate all patches to each other: by their features as they are, and by learned attention
        affinities = Affinities(features, grid)
        kept = F.dropout(torch.ones_like(features[:, :1]), FEATURE_DROPOUT, self.training) * FEATURE_DIM**0.5
        embedded, keys = self.embed((kept * features).flatten(2)).split([PATCH_WIDTH, HEADS * KEY_DIM], 2)
        keys = F.normalize(keys.unflatten(2, (HEADS, KEY_DIM)), dim=3).transpose(1, 2)
        costs = self.distance_costs[:, None, None] * _log_distances(grid, keys.device)
        attention = (SHARPNESS * keys @ keys.mT - costs).softmax(3)

        quarters = F.pixel_unshuffle(F.avg_pool2d(masks, CELLS // 2), 2)
        context = torch.cat([affinities.edges(), 2 * quarters, is_tracked.view(-1, 1, 1, 1).expand_as(shares)], 1)
        hidden = 0.3 * embedded.mT.unflatten(2, grid) + self.context(_channels_last(context))

        # Every round starts from the mask of the one before
        logits = []
        for _ in range(ROUNDS):
            spread = (attention * shares.flatten(2)[:, :, None]).sum(3).unflatten(2, grid)
            cues = torch.cat([shares, spread, affinities.cues(shares)], 1)
            hidden = self.patches(hidden + self.cues(_channels_last(3 * cues)))
            logits.append(self.patch_logits(hidden))
            shares = logits[-1].detach().sigmoid()
        return hidden, torch.cat(logits, 1)

    def _on_cells(self, hidden: Tensor, logits: Tensor, colours: Tensor, masks: Tensor) -> Tensor:
        """Double the resolution of the patches' logits three times, and correct them each time."""
        fine = self.fine_stem(_channels_last(torch.cat([colours, 2 * masks - 1], 1)))
        middle = self.middle(self.middle_stem(fine.relu()) + doubled(self.to_middle(hidden)))
        logits = doubled(doubled(logits) + self.middle_logits(middle))

        cues = _colour_cues(F.avg_pool2d(colours, 2), logits.detach().sigmoid())
        fine = self.fine(fine + doubled(self.to_fine(middle)) + self.colour_cues(_channels_last(cues)))
        return doubled(logits) + F.pixel_shuffle(self.cell_logits(fine), 2)


class Affinities:
    """The cosine similarities between all patches of B windows, for each block of the encoder. Nothing is learned."""

    def __init__(self, features: Tensor, grid: tuple[int, int]) -> None:
        self._grid = grid
        centred = F.normalize(features - features.mean(1, keepdim=True), dim=3).transpose(1, 2)
        self._cosines = centred @ centred.mT  # (B, BLOCKS, N, N)
        self._cosines.diagonal(dim1=2, dim2=3).zero_()  # a patch does not vote for itself
        self._votes = (SHARPNESS * self._cosines).softmax(3)

    def edges(self) -> Tensor:
        """Return the similarities (B, 2 * BLOCKS, h, w) of each patch to the next in its row and in its column."""
        steps = (1, self._grid[1])
        to_next = [F.pad(self._cosines.diagonal(step, 2, 3), (0, step)) for step in steps]
        return 2 * torch.cat(to_next, 1).unflatten(2, self._grid)

    def cues(self, shares: Tensor) -> Tensor:
        """Return how much each patch resembles a mask (B, 1, h, w) and its background: (B, 4 * BLOCKS, h, w)."""
        inside = shares.flatten(2)[:, :, None]
        outside = 1 - F.max_pool2d(shares, 3, stride=1, padding=1).flatten(2)[:, :, None]
        regions = torch.cat([inside, outside], 2)
        means = (regions @ self._cosines) / (regions.sum(3, keepdim=True) + 1e-3)
        nearest_inside, nearest_outside = ((self._cosines + 2 * (each - 1)).amax(3) for each in (inside, outside))
        margin = (nearest_inside - nearest_outside).clamp(-1, 1)
        votes = (inside @ self._votes.mT)[:, :, 0]
        return torch.cat([means.flatten(1, 2), margin, votes], 1).unflatten(2, self._grid)


def _colour_cues(colours: Tensor, masks: Tensor) -> Tensor:
    """Return how much nearer a cell's colour is to that of the nearby object than to that of the nearby background."""
    distances = []
    for weights in (masks**3, (1 - masks) ** 3):
        sums = F.avg_pool2d(_channels_last(torch.cat([colours * weights, weights], 1)), 2)
        sums = doubled(F.avg_pool2d(sums, 7, stride=1, padding=3))
        distances.append((colours - sums[:, :3] / (sums[:, 3:] + 1e-4)).square().sum(1, keepdim=True).sqrt())
    inside, outside = distances
    lead = outside - inside
    return torch.cat([2 * lead / (inside + outside + 0.1), lead.clamp(-2, 2), 2 * masks - 1], 1)


def _log_distances(grid: tuple[int, int], device: torch.device) -> Tensor:
    """Return log(1 + distance) (N, N) between all patches."""
    rows, columns = (torch.arange(side, dtype=torch.float32, device=device) for side in grid)
    squares = (rows[:, None] - rows).square()[:, None, :, None] + (columns[:, None] - columns).square()[:, None]
    return squares.sqrt().log1p().flatten(2).flatten(0, 1)


def _channels_last(maps: Tensor) -> Tensor:
    return maps.contiguous(memory_format=torch.channels_last)
