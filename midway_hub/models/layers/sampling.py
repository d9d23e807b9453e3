"""A sample of a module's weights, which shows cheaply that they have changed."""

import torch
from torch import Tensor, nn

PRECISIONS = (torch.float32, torch.float16, torch.bfloat16)  # rounding weights to one of these does not change them
ROUNDING = 1e-3  # relative error that a moving average of equal weights accumulates in float32, at most


@torch.no_grad()
def sample_weights(module: nn.Module, count: int = 16) -> Tensor:
    """Return about `count` evenly spaced values of each parameter that has any, as one float32 vector on the CPU."""
    # An odd step reaches every column of a matrix whose width is a power of two.
    samples = [each.flatten()[:: each.numel() // count | 1] for each in module.parameters() if not each.is_meta]
    if not samples:
        return torch.empty(0)
    return torch.cat([sample.to(samples[0].device) for sample in samples]).float().cpu()


def is_sharded(module: nn.Module) -> bool:
    """Return whether a module has parameters that one process cannot sample alone, as under FSDP."""
    return any(type(parameter) is not nn.Parameter for parameter in module.parameters())


def differs_from_sample(module: nn.Module, sample: Tensor) -> bool:
    """Return whether a module's weights differ from an earlier `sample_weights` by more than rounding."""
    present = sample_weights(module)
    return present.shape != sample.shape or not is_rounding_of(present, sample)


def is_rounding_of(present: Tensor, sample: Tensor) -> bool:
    """Return whether only rounding separates a sample from an earlier one of the same length."""
    roundings = (sample.to(first).to(second).float() for first in PRECISIONS for second in PRECISIONS)
    return any(torch.allclose(present, rounded, rtol=ROUNDING, atol=0, equal_nan=True) for rounded in roundings)
