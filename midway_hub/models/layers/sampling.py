"""A sample of a module's weights, which shows cheaply that they have changed."""

import torch
from torch import Tensor, nn


@torch.no_grad()
def sample_weights(module: nn.Module, count: int) -> Tensor:
    """Return about `count` evenly spaced values of each parameter that has any, as one float32 vector on the CPU."""
    # An odd step reaches every column of a matrix whose width is a power of two.
    samples = [each.flatten()[:: each.numel() // count | 1] for each in module.parameters() if not each.is_meta]
    if not samples:
        return torch.empty(0)
    return torch.cat([sample.to(samples[0].device) for sample in samples]).float().cpu()
