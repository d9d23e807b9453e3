"""Recognising that an allocation failed, and returning freed memory to the system."""

import ctypes
import sys

_SIGNS = (
    "out of memory",  # CUDA and MPS
    "_ALLOC_FAILED",  # cuBLAS, cuDNN, cuFFT, cuSOLVER and cuSPARSE
    "_ALLOCATION_FAILED",  # cuDNN 9
    "DefaultCPUAllocator",
    "Invalid buffer size",  # MPS
)


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error says that there is not enough memory."""
    if isinstance(error, RuntimeError):
        return any(sign in str(error) for sign in _SIGNS)
    return isinstance(error, MemoryError)


def release_free_memory() -> None:
    """Return freed memory to the system; glibc keeps hundreds of MB where large arrays of many sizes alternate."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):  # musl has none
        trim(0)
