"""Convolutional building blocks of the flow heads."""

from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

SMALL = 1024  # cells of a map below which torch normalises channels one by one


def conv(inputs: int, outputs: int, kernel: int = 3, stride: int = 1) -> nn.Conv2d:
    """Make a convolution that keeps the size up to its stride; it is followed by a ReLU unless weights are redrawn."""
    layer = nn.Conv2d(inputs, outputs, kernel, stride, kernel // 2)
    nn.init.kaiming_normal_(layer.weight, mode="fan_out", nonlinearity="relu")
    nn.init.zeros_(layer.bias)  # type: ignore[arg-type]
    return layer


def output_conv(inputs: int, outputs: int, *, std: float) -> nn.Conv2d:
    """Make a last convolution whose outputs start small."""
    layer = nn.Conv2d(inputs, outputs, 3, padding=1)
    nn.init.normal_(layer.weight, std=std)
    nn.init.zeros_(layer.bias)  # type: ignore[arg-type]
    return layer


def channels_last(maps: Tensor) -> Tensor:
    """Convert maps (B, C, h, w) on a CPU to the channels-last layout, in which convolutions are faster."""
    if maps.device.type != "cpu":
        return maps
    if maps.stride(0) != maps.shape[1:].numel():
        # An image from `permute(2, 0, 1)[None]` passes for channels-last, but convolutions look at this stride.
        return maps.clone(memory_format=torch.channels_last)
    return maps.contiguous(memory_format=torch.channels_last)


class SpaceNorm(nn.Module):
    """Instance normalisation over space: takes brightness and contrast out, whatever the size of the frame."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.weight = nn.Parameter(torch.ones(channels))
        self.bias = nn.Parameter(torch.zeros(channels))

    def forward(self, x: Tensor) -> Tensor:
        weight = self.weight.to(x.dtype)
        bias = self.bias.to(x.dtype)
        # One channel a group is instance normalisation, several times as fast as torch's own on a CPU; small maps only
        # where each channel lies together.
        if x.shape[-2] * x.shape[-1] < SMALL:
            return channels_last(F.group_norm(x.contiguous(), x.shape[1], weight, bias, eps=1e-4))
        return F.group_norm(x, x.shape[1], weight, bias, eps=1e-4)


class Residual(nn.Module):
    """Two 3x3 convolutions, each normalised over space, beside the identity (RAFT's residual unit)."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.conv1 = conv(channels, channels)
        self.norm1 = SpaceNorm(channels)
        self.conv2 = conv(channels, channels)
        self.norm2 = SpaceNorm(channels)

    def forward(self, x: Tensor) -> Tensor:
        inner = F.relu(self.norm1(self.conv1(x)), inplace=True)
        return x + F.relu(self.norm2(self.conv2(inner)), inplace=True)


class PartialConv(NamedTuple):
    """A convolution of inputs of which some stay the same over several steps: what those come to, with the bias, and
    the weights of the others."""

    fixed: Tensor
    weight: Tensor

    @classmethod
    def of(cls, layer: nn.Conv2d, maps: Tensor, first: int) -> PartialConv:
        """Convolve `maps` (B, C, h, w), which are the layer's inputs from number `first` on."""
        last = first + maps.shape[1]
        fixed = F.conv2d(maps, layer.weight[:, first:last], layer.bias, padding=layer.padding)
        return cls(fixed, torch.cat([layer.weight[:, :first], layer.weight[:, last:]], 1))

    def end(self, others: Tensor) -> Tensor:
        """Convolve the other inputs and add all up."""
        return self.fixed + F.conv2d(others, self.weight, padding=self.weight.shape[-1] // 2)
