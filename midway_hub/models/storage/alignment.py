"""Align the memory of weights that were mapped from a file."""

from __future__ import annotations

import torch
from transformers import PreTrainedModel

from midway_hub._utils.files import IS_WINDOWS

ALIGNMENT = 64  # bytes that the start of a tensor's memory is a multiple of, as torch's own allocator has it


@torch.no_grad()
def align(model: PreTrainedModel) -> None:
    """Move weights that start anywhere in memory, as safetensors maps a file, to where torch's allocator puts tensors.

    The bits stay. Kernels for vectors take the ends of a row that starts askew one by one and round them differently,
    so that the same weights would give other results when loaded than when made.

    On Windows all are moved, because a mapped file could not be saved over.
    """
    for tensor in (*model.parameters(), *model.buffers()):
        if tensor.device.type == "cpu" and (IS_WINDOWS or tensor.data_ptr() % ALIGNMENT):
            tensor.data = tensor.data.clone()
