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
OUT_OF_MEMORY = "out of memory; use a smaller input size, a smaller batch or fewer points"


class TooLargeError(MemoryError, ValueError):
    """An input is refused before memory is allocated for it; the message says how much it needs, and what to do."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error says that an allocation failed."""
    if isinstance(error, RuntimeError):
        return any(sign in str(error) for sign in _SIGNS)
    return isinstance(error, MemoryError) and not isinstance(error, TooLargeError)


def release_free_memory() -> None:
    """Return freed memory to the system; glibc keeps hundreds of MB where large arrays of many sizes alternate."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):  # musl has none
        trim(0)
