"""Exclusive use of devices that are not thread-safe."""

import threading
from contextlib import AbstractContextManager, nullcontext

_MPS_LOCK = threading.RLock()


def device_lock(device: object) -> AbstractContextManager[object]:
    """Return the context in which a thread may compute on a device, given as a `torch.device` or its name.

    PyTorch encodes the MPS work of all threads into one Metal command buffer, which aborts the process if two threads
    write to it at once. CPU and CUDA need no lock.
    """
    return _MPS_LOCK if str(device).startswith("mps") else nullcontext()
