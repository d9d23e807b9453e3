"""Switching autocast and gradients off only where they are on.

torch.export records every switch, and takes quadratic time to remove those that change nothing.
"""

from contextlib import AbstractContextManager, nullcontext

import torch


def full_precision(device: torch.device) -> AbstractContextManager[object]:
    """Keep autocast from rounding the matrix products on a device."""
    enabled = torch.amp.is_autocast_available(device.type) and torch.is_autocast_enabled(device.type)
    return torch.autocast(device.type, enabled=False) if enabled else nullcontext()


def without_gradients() -> AbstractContextManager[object]:
    """Do what `torch.no_grad` does."""
    return torch.no_grad() if torch.is_grad_enabled() else nullcontext()
