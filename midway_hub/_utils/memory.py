"""Recognising that an allocation failed, and returning freed memory to the system."""

import ctypes
import sys

_SIGNS = ("out of memory", "DefaultCPUAllocator", "Invalid buffer size")  # CUDA and MPS; CPU; MPS


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error says that there is not enough memory."""
    if isinstance(error, RuntimeError):
        return any(sign in str(error) for sign in _SIGNS)
    return isinstance(error, MemoryError)


def release_free_memory() -> None:
    """Return freed memory to the system; glibc keeps hundreds of MB where large arrays of many sizes alternate."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):  # musl has none
        trim(0)
