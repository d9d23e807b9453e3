"""Convolutional blocks of the all-pairs head. They map (B, C, h, w) in the channels-last layout."""

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.layers.candidates import MEAN_DAMPING, normed
from midway_hub.models.layers.conv import channels_last
from midway_hub.models.layers.flow import doubled


class Stem(nn.Conv2d):
    """Maps an image (B, 3, H, W) to normalised features (B, C, H / 2, W / 2) that mostly ignore its mean colour."""

    def __init__(self, dim: int) -> None:
        super().__init__(3, dim, 4, stride=2, bias=False)

    def forward(self, image: Tensor) -> Tensor:
        weight = self.weight - MEAN_DAMPING * self.weight.mean((2, 3), keepdim=True)
        return normed(F.conv2d(channels_last(F.pad(image, (1,) * 4, mode="replicate")), weight, stride=2))


class LightBlock(nn.Module):
    """A residual 3x3 convolution, for the levels that have many cells."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(dim, dim, 3, padding=1)

    def forward(self, maps: Tensor) -> Tensor:
        return maps + self.conv(maps.relu()).relu_()


class Block(nn.Module):
    """A pre-norm residual block: a 3x3 convolution and a projection."""

    def __init__(self, dim: int) -> None:
        super().__init__()
        self.conv = nn.Conv2d(dim, dim, 3, padding=1)
        self.project = nn.Conv2d(dim, dim, 1)

    def forward(self, maps: Tensor) -> Tensor:
        return maps + self.project(self.conv(normed(maps)).relu_())


class WideBlock(nn.Module):
    """A residual block at half the resolution, which widens the receptive field cheaply."""

    def __init__(self, dim: int, inner_dim: int) -> None:
        super().__init__()
        self.down = nn.Conv2d(dim, inner_dim, 3, stride=2, padding=1)
        self.conv = nn.Conv2d(inner_dim, inner_dim, 3, padding=1)
        self.project = nn.Conv2d(inner_dim, dim, 1)

    def forward(self, maps: Tensor) -> Tensor:
        inner = self.conv(self.down(maps.relu()).relu_()).relu_()
        return maps + doubled_to(self.project(inner), maps)


class CueReader(nn.Conv2d):
    """Projects planes of cues (B, K, h, w) in fp32 to the width, layout and precision of a hidden state."""

    def __init__(self, planes: int, dim: int) -> None:
        super().__init__(planes, dim, 1)

    def forward(self, cues: Tensor) -> Tensor:
        # A matrix product changes the layout for free
        weight = self.weight.flatten(1).T.expand(len(cues), -1, -1)
        cells = torch.baddbmm(self.bias, cues.flatten(2).mT.to(weight.dtype), weight)
        return cells.unflatten(1, cues.shape[2:]).permute(0, 3, 1, 2)


def doubled_to(maps: Tensor, finer: Tensor) -> Tensor:
    """Upsample maps bilinearly to the grid of `finer`, which has twice as many cells, or one less, per side."""
    return doubled(maps)[..., : finer.shape[-2], : finer.shape[-1]]
