"""Copies between the host and a device that do not synchronise with the device."""

from functools import cache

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


def send_batch(batch: Tensor, device: torch.device) -> Tensor:
    """Copy a large tensor to a device; on CUDA in a second stream, beside the queued work if the tensor is pinned."""
    if device.type != "cuda" or not batch.is_cpu:
        return batch.to(device)
    computing = torch.cuda.current_stream(device)
    index = torch.cuda.current_device() if device.index is None else device.index
    copying = _copy_stream(index, "to the device")
    with torch.cuda.device(index), torch.cuda.stream(copying):  # leaving a stream alone creates a context on GPU 0
        copy = batch.to(device, non_blocking=True)
    computing.wait_stream(copying)
    copy.record_stream(computing)  # or a later copy could reuse its memory while it is still being read
    return copy


@cache
def _copy_stream(index: int, direction: str) -> torch.cuda.Stream:
    """Return the stream of a device for one direction, since both can copy at once."""
    return torch.cuda.Stream(index)


class Download:
    """A copy to the host of values that no longer change. On CUDA it runs beside the work that is queued later."""

    def __init__(self, values: Tensor) -> None:
        self._arrival = None
        if not values.is_cuda:
            self._copy = values.cpu()
            return
        self._copy = torch.empty(values.shape, dtype=values.dtype, device="cpu", pin_memory=True)
        copying = _copy_stream(values.device.index, "to the host")
        copying.wait_stream(torch.cuda.current_stream(values.device))
        values.record_stream(copying)  # or later work could reuse their memory while it is being copied
        with torch.cuda.device(values.device), torch.cuda.stream(copying):  # as in `send_batch`
            self._copy.copy_(values, non_blocking=True)
        self._arrival = copying.record_event()

    def wait(self) -> Tensor:
        """Return the values on the CPU, once they have arrived."""
        if self._arrival is not None:
            self._arrival.synchronize()
            self._arrival = None
        return self._copy
