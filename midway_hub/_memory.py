"""Recognising that an allocation failed, which every device reports differently."""

_SIGNS = ("out of memory", "DefaultCPUAllocator", "Invalid buffer size")  # CUDA and MPS; CPU; MPS


def is_out_of_memory(error: BaseException) -> bool:
    """Return whether an error says that there is not enough memory."""
    if isinstance(error, RuntimeError):
        return any(sign in str(error) for sign in _SIGNS)
    return isinstance(error, MemoryError)
