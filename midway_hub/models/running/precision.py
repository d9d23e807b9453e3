"""The precision that networks run in."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch

CPU_FACTS = Path("/proc/cpuinfo")
CPU_FLAGS = {
    torch.bfloat16: {"avx512_bf16", "amx_bf16", "bf16"},
    torch.float16: {"avx512_fp16", "amx_fp16", "asimdhp"},
}
"""The instructions of x86 and Arm for half precision, as Linux lists them."""
RUN_IN = ("float32", "bfloat16", "float16", "int8", "best")
"""Precisions that commands and evaluations run networks in; `best` is `best_precision`."""


def native_bfloat16(device: torch.device | str = "cpu") -> bool:
    """Return whether a device supports bfloat16 natively, so that it computes faster than in float32."""
    device = torch.device(device)
    if device.type == "cuda":
        return torch.cuda.is_bf16_supported(including_emulation=False)
    return device.type == "cpu" and _is_fast_on_cpu(torch.bfloat16)


def _is_fast_on_cpu(dtype: torch.dtype) -> bool:
    """Return whether this CPU has fast instructions for a half-precision dtype."""
    try:
        flags = CPU_FACTS.read_text(encoding="utf-8", errors="replace").split()
    except OSError:
        return False

    # On Intel's processors, unlike AMD's, bfloat16 with AVX-512 alone is slower than float32.
    if dtype == torch.bfloat16 and "GenuineIntel" in flags:
        return "amx_bf16" in flags
    return not CPU_FLAGS[dtype].isdisjoint(flags)


@contextmanager
def avoid_emulated_precision(net: Any) -> Iterator[None]:
    """Let a network in half precision compute in float32 within the block, if that is faster on its CPU.

    Emulated half precision is several times slower. The weights keep their rounded values.
    """
    is_emulated = net.device.type == "cpu" and net.dtype in CPU_FLAGS and not _is_fast_on_cpu(net.dtype)
    tensors = [each for each in (*net.parameters(), *net.buffers()) if is_emulated and each.dtype == net.dtype]
    with torch.inference_mode(False):  # or the weights could not be trained afterwards
        originals = [tensor.data for tensor in tensors]
        for tensor in tensors:
            tensor.data = tensor.data.float()
    try:
        yield
    finally:
        for tensor, original in zip(tensors, originals, strict=True):
            tensor.data = original


def checked_precision(name: str, called: str = "dtype") -> str:
    """Return the name of a precision that networks run in, one of `RUN_IN`; a ValueError, which calls it `called`,
    refuses others."""
    if name not in RUN_IN:
        raise ValueError(f"{called} must be one of {', '.join(RUN_IN)}, got {name!r}")
    return name


def best_precision(device: torch.device | str = "cpu", task: str | None = None) -> torch.dtype:
    """Return what `dtype="best"` stands for.

    Args:
        device: Where the network runs.
        task: `"flow"` where the result is flow or tracks, for which bfloat16 has too few significant bits.

    Returns:
        float16 for flow on a CUDA device; else bfloat16 where the device supports it; else float32.
    """
    if task == "flow" and torch.device(device).type == "cuda":
        return torch.float16
    return torch.bfloat16 if native_bfloat16(device) else torch.float32


def explain_precision(device: torch.device | str = "cpu", task: str | None = None) -> str:
    """Say what `best_precision` chooses, why, and what it costs."""
    dtype = best_precision(device, task)
    if dtype == torch.float16:
        return f"float16: fast on {device}, and more precise for flow than bfloat16"
    if dtype == torch.bfloat16:
        return f"bfloat16: supported by {device}; it has 2 to 3 significant digits, so results differ from float32"
    return f"float32: {device} has no bfloat16 support, or only a slow one"
