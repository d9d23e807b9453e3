"""The device that networks run on."""

import os
from functools import partial

import torch

from midway_hub._utils.launch import current_launch


def choose_device(device: str | torch.device | None = None) -> torch.device:
    """Return the requested device, see `checked_device`. The default is a CUDA GPU, else MPS, else the CPU.

    The processes that torchrun or srun started on a node take its GPUs in turn. With `srun --gpus-per-task=1`, each
    sees only its own.
    """
    if device is not None:
        return checked_device(device)
    if torch.cuda.is_available():
        return torch.device("cuda", current_launch().local_rank % torch.cuda.device_count())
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
    except RuntimeError, TypeError:
        raise ValueError(f"unknown device {str(device)!r}; {advice}") from None
    if chosen.type == "meta":
        raise ValueError(f"device 'meta' cannot run a model; {advice}")
    if (chosen.index or 0) >= counts.get(chosen.type, 0):
        raise ValueError(f"device {str(device)!r} is not available on this machine; {advice}")
    return torch.device("cpu") if chosen.type == "cpu" else chosen


# A forked child lacks the OpenMP threads that loading or a task has started, and torch would wait for them for ever.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=partial(torch.set_num_threads, 1))
