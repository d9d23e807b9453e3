"""Align loaded weights in memory, so that a network computes what it did before it was saved."""

import torch
from torch import nn

from midway_hub._utils.files.atomic import IS_WINDOWS

ALIGNMENT = 64  # bytes, as in torch's own allocator


@torch.no_grad()
def align(model: nn.Module) -> None:
    """Copy the weights that are not aligned in memory, as those of a memory-mapped safetensors file may be.

    Vectorised kernels round differently on unaligned rows, so a loaded network would give other results than the one
    that was saved.

    On Windows all weights are copied, because a mapped file could not be saved over.
    """
    for tensor in (*model.parameters(), *model.buffers()):
        if tensor.device.type == "cpu" and (IS_WINDOWS or tensor.data_ptr() % ALIGNMENT):
            tensor.data = tensor.data.clone()
