"""Where networks run, in which precision, and whether `torch.compile` translates them."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

if TYPE_CHECKING:
    from midway_hub.models.network import MidwayNetwork

CPU_FACTS = Path("/proc/cpuinfo")
CPU_BFLOAT16 = {"avx512_bf16", "amx_bf16", "bf16"}  # names of x86's and Arm's commands for it, as Linux lists them
RUN_IN = ("float32", "bfloat16", "float16", "best")
"""Precisions that commands and evaluations run networks in; `best` is `best_precision`."""
BFLOAT16_KEEPS = 0.9999
"""Least cosine similarity of a ViT-S's patch tokens in bfloat16 to those in float32."""


def choose_device(device: str | torch.device | None = None) -> torch.device:
    """Return a device that was asked for, see `checked_device`; by default with CUDA the GPU numbered LOCAL_RANK, which
    torchrun sets, else MPS, else the CPU."""
    if device is not None:
        return checked_device(device)
    if torch.cuda.is_available():
        return torch.device("cuda", whole_number("LOCAL_RANK", 0) % torch.cuda.device_count())
    return torch.device("mps" if torch.backends.mps.is_available() else "cpu")


def checked_device(device: str | torch.device | int) -> torch.device:
    """Return a device that networks can run on, such as "cuda:1", "cpu", or the number of a GPU.

    Raises:
        ValueError: torch knows no such device, or it is not there; the message says what is.
    """
    kind = torch.accelerator.current_accelerator()
    found = 0 if kind is None or not torch.accelerator.is_available() else torch.accelerator.device_count()
    counts = {"cpu": 1, **({kind.type: found} if kind is not None and found else {})}
    names = [f"{name}:{i}" if count > 1 else name for name, count in counts.items() for i in range(count)]
    advice = f"use {' or '.join(map(repr, names))}"
    try:
        chosen = torch.device(device)
    except (RuntimeError, TypeError):
        raise ValueError(f"device {str(device)!r} is unknown to torch; {advice}") from None
    if chosen.type == "meta":
        raise ValueError(f"device 'meta' holds no numbers; {advice}")
    if (chosen.index or 0) >= counts.get(chosen.type, 0):
        raise ValueError(f"device {str(device)!r} is not available here; {advice}")
    return torch.device("cpu") if chosen.type == "cpu" else chosen


def native_bfloat16(device: torch.device | str = "cpu") -> bool:
    """Return whether a device has commands for bfloat16, with which it computes faster than in float32."""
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
    name = "best" if name == "auto" else name  # an older word for it, of commands alone
    if name not in RUN_IN:
        raise ValueError(f"{called} must be one of {', '.join(RUN_IN)}, got {name!r}")
    return name


def best_precision(device: torch.device | str = "cpu") -> torch.dtype:
    """Return what `dtype="best"` stands for: bfloat16 where a device has commands for it, else float32."""
    return torch.bfloat16 if native_bfloat16(device) else torch.float32


def explain_precision(device: torch.device | str = "cpu") -> str:
    """Say in words what `dtype="best"` stands for on a device, why, and what it costs."""
    if native_bfloat16(device):
        return f"bfloat16: {device} has commands for it; tokens keep a cosine of {BFLOAT16_KEEPS} to float32's"
    return f"float32: {device} has no commands for bfloat16"


def whole_number(variable: str, default: int) -> int:
    """Read an environment variable that holds a whole number."""
    text = os.environ.get(variable, str(default))
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"environment variable {variable} must be a whole number, got {text!r}") from None


# Compiled blocks


def compile_blocks(net: MidwayNetwork, **options: Any) -> None:
    """Have the blocks of encoders and dynamics translated when they first run; see `MidwayNetwork.compile`.

    Blocks of one shape share a translation, which takes a fraction of the time that the whole network would.
    """
    for block in blocks(net):
        block.compile(**options)


def blocks(net: MidwayNetwork) -> Iterator[nn.Module]:
    """Yield the transformer blocks of encoders and dynamics; not those of another library's encoder."""
    for name in ("student", "teacher"):
        yield from getattr(getattr(net, name, None), "blocks", ())
    if net.config.dynamics and net.config.predictor == "attention":
        for level in net.dynamics.levels.values():
            yield from chain(level.midway, level.backward, level.backward_ema, level.predictor, level.gates)


@contextmanager
def as_written() -> Iterator[None]:
    """Run compiled blocks as they are written: translations know no hooks and no forward-mode derivatives."""
    if "torch._dynamo" not in sys.modules:  # nothing was compiled; it takes a second to import
        yield
        return
    with torch.compiler.set_stance("force_eager"):
        yield
