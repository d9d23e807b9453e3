"""Recognising that an allocation failed, and returning freed memory to the system."""

import ctypes
import re
import sys

_SIGNS = (
    "out of memory",  # CUDA and MPS
    "_ALLOC_FAILED",  # cuBLAS, cuDNN, cuFFT, cuSOLVER and cuSPARSE
    "_ALLOCATION_FAILED",  # cuDNN 9
    "DefaultCPUAllocator",
    "Invalid buffer size",  # MPS
)
SHARED_GPU_ADVICE = (
    "If another job fills it, as nvidia-smi shows, choose another GPU or the CPU with --device (device= in Python). "
    "For training, set CUDA_VISIBLE_DEVICES to another GPU, or to -1 for the CPU"
)


class TooLargeError(MemoryError, ValueError):
    """An input is refused before memory is allocated for it; the message says how much it needs, and what to do."""


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an allocation failed. An error that only quotes such a failure does not count."""
    if isinstance(error, RuntimeError):
        is_plain = type(error) is RuntimeError and error.__cause__ is None  # as torch's C++ code raises it
        is_from_torch = is_plain or type(error).__module__.partition(".")[0] == "torch"
        return is_from_torch and any(sign in str(error) for sign in _SIGNS)
    return isinstance(error, MemoryError) and not isinstance(error, TooLargeError)


def explain_out_of_memory(error: BaseException) -> str:
    """Return the message for a failed allocation. A GPU's memory may have been taken by another job."""
    remedy = "use a smaller input size, a smaller batch or fewer points"
    if not re.search(r"CUDA|\bCU[A-Z]+_\w*ALLOC", str(error)):
        return f"out of memory; {remedy}"
    usage = re.search(r"GPU \d+ has a total capacity of .*? is free", str(error))  # only torch's allocator says this
    details = f" ({usage[0]})" if usage else ""
    return f"out of memory on the GPU{details}. {SHARED_GPU_ADVICE}. If no other job does, {remedy}"


def release_free_memory() -> None:
    """Return freed memory to the system; glibc keeps hundreds of MB where large arrays of many sizes alternate."""
    if sys.platform == "linux" and (trim := getattr(ctypes.CDLL(None), "malloc_trim", None)):  # musl has none
        trim(0)
