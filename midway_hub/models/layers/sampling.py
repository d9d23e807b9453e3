"""A sample of a module's weights, which shows cheaply that they have changed."""

import torch
from torch import Tensor, nn


@torch.no_grad()
def sample_weights(module: nn.Module, count: int) -> Tensor:
    """Return about `count` evenly spaced values of each parameter, as one float32 vector on the CPU."""
    # An odd step reaches every column of a matrix whose width is a power of two.
    samples = [parameter.flatten()[:: parameter.numel() // count | 1] for parameter in module.parameters()]
    return torch.cat(samples).float().cpu() if samples else torch.empty(0)
