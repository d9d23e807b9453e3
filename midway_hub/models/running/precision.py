"""The precision that networks run in."""

from pathlib import Path

import torch

CPU_FACTS = Path("/proc/cpuinfo")
CPU_BFLOAT16 = {"avx512_bf16", "amx_bf16", "bf16"}  # x86's and Arm's bfloat16 instructions, as Linux lists them
RUN_IN = ("float32", "bfloat16", "float16", "int8", "best")
"""Precisions that commands and evaluations run networks in; `best` is `best_precision`."""


def native_bfloat16(device: torch.device | str = "cpu") -> bool:
    """Return whether a device supports bfloat16 natively, so that it computes faster than in float32."""
    device = torch.device(device)
    if device.type == "cuda":
        return torch.cuda.is_bf16_supported(including_emulation=False)
    try:
        flags = CPU_FACTS.read_text(encoding="utf-8", errors="replace").split() if device.type == "cpu" else []
    except OSError:
        return False
    return not CPU_BFLOAT16.isdisjoint(flags)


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
    return f"float32: {device} has no bfloat16 support"
