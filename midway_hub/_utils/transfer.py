"""Host-to-device copies that do not synchronise with the device."""

import numpy as np
import torch
from torch import Tensor


def to_device(values: Tensor | np.ndarray, device: torch.device | str, dtype: torch.dtype | None = None) -> Tensor:
    """Copy values to a device; on CUDA without waiting for the work that is queued there.

    `Tensor.to`, `torch.tensor(..., device=...)` and `Tensor.new_tensor` all wait. The values go through a pinned buffer
    that torch keeps alive until the copy is done. Other devices get a blocking copy.

    Args:
        values: A tensor or array.
        device: Where to copy them.
        dtype: The type to convert to; default: unchanged. The host converts, because MPS has no float64.

    Returns:
        The values on the device. On the CPU they may share memory with `values`.
    """
    source_device = values.device if isinstance(values, Tensor) else "cpu"  # whatever torch's default device is
    tensor = torch.as_tensor(values, dtype=dtype, device=source_device)
    if torch.device(device).type == "cuda" and tensor.is_cpu:
        return tensor.pin_memory().to(device, non_blocking=True)
    return tensor.to(device)
