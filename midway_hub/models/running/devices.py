"""The device that networks run on."""

import logging
import os
import re
from functools import cache, partial

import torch

from midway_hub._utils.launch import current_launch
from midway_hub._utils.memory import SHARED_GPU_ADVICE

logger = logging.getLogger("midway_hub")

OLDER_TORCH = (
    "install the build of torch for CUDA 12.6: "
    "pip install --force-reinstall torch torchvision --extra-index-url https://download.pytorch.org/whl/cu126"
)


def choose_device(device: str | torch.device | None = None) -> torch.device:
    """Return the requested device, or else the `default_device`. See `checked_device` for the errors."""
    return checked_device(default_device() if device is None else device)


def default_device(*, warn: bool = True) -> torch.device:
    """Return this process's CUDA GPU if it is usable, else MPS, else the CPU.

    Args:
        warn: Log why a GPU is not used, once per process.
    """
    if torch.cuda.device_count():
        gpu = own_gpu()
        problem = gpu_problem(gpu.index)
        if problem is None:
            return gpu
        if warn:
            _warn_once(f"using the CPU, because {problem}")
    return torch.device("mps" if torch.backends.mps.is_available() else "cpu")


def own_gpu() -> torch.device:
    """Return this process's CUDA device, which has no index if there is no GPU.

    The processes that torchrun or srun started on a node take its GPUs in turn. With `srun --gpus-per-task=1`, each
    sees only its own.
    """
    count = torch.cuda.device_count()
    return torch.device("cuda", current_launch().local_rank % count) if count else torch.device("cuda")


def gpu_problem(index: int) -> str | None:
    """Return why this build of torch cannot use a GPU, with the remedy; None if it can, or if that is unclear.

    This starts CUDA, so call it only for a GPU that exists and would be used. It takes none of the GPU's memory.
    """
    try:
        capability = torch.cuda.get_device_capability(index)
    except RuntimeError as error:
        # `is_available` only counts the cards in a program that has imported Lightning.
        if torch.cuda.is_available() and "too old" not in str(error):
            return None
        reason = str(error).partition(". Please")[0].rstrip(".")
        return f"CUDA {torch.version.cuda} cannot start ({reason}); update the NVIDIA driver, or {OLDER_TORCH}"

    # Kernels may also run on later cards than they were compiled for, but never on earlier ones.
    architectures = re.findall(r"(?:sm|compute)_(\d+)(\d)", " ".join(torch.cuda.get_arch_list()))
    oldest = min(((int(major), int(minor)) for major, minor in architectures), default=capability)
    if capability >= oldest:
        return None
    return (
        f"cuda:{index} ({torch.cuda.get_device_name(index)}) has compute capability {capability[0]}.{capability[1]}, "
        f"and torch {torch.__version__} needs {oldest[0]}.{oldest[1]} or more; {OLDER_TORCH}"
    )


def checked_device(device: str | torch.device | int) -> torch.device:
    """Return a device that networks can run on, such as "cuda:1", "cpu", or the number of a GPU.

    Raises:
        ValueError: torch knows no such device, it is not there, or this build of torch cannot use it.
        RuntimeError: The GPU does not admit this process, as when another job has filled it.
    """
    try:
        chosen = torch.device(device)
    except RuntimeError, TypeError:
        raise ValueError(f"unknown device {str(device)!r}; use {_device_names()}") from None
    if chosen.type == "meta":
        raise ValueError(f"device 'meta' cannot run a model; use {_device_names()}")
    if (chosen.index or 0) >= _count_devices(chosen.type):
        raise ValueError(f"device {str(device)!r} is not available on this machine; use {_device_names()}")
    if chosen.type == "cuda":
        current = torch.cuda.current_device() if torch.cuda.is_initialized() else 0
        _open_gpu(current if chosen.index is None else chosen.index)
    return torch.device("cpu") if chosen.type == "cpu" else chosen


def _open_gpu(index: int) -> None:
    """Create this process's context on a GPU. An error here cannot be the fault of a model or an input."""
    if problem := gpu_problem(index):
        raise ValueError(problem)
    try:
        torch.cuda.mem_get_info(index)
    except RuntimeError as error:
        reason = str(error).partition("\n")[0]
        raise RuntimeError(f"cannot use the GPU cuda:{index} ({reason}). {SHARED_GPU_ADVICE}") from error


def _count_devices(device_type: str) -> int:
    """Count the devices of a type, without starting CUDA."""
    if device_type == "cpu":
        return 1
    if device_type == "cuda":
        return torch.cuda.device_count()
    accelerator = torch.accelerator.current_accelerator()
    is_available = accelerator is not None and accelerator.type == device_type and torch.accelerator.is_available()
    return torch.accelerator.device_count() if is_available else 0


def _device_names() -> str:
    """List this machine's devices for an error message."""
    names = ["cpu"]
    if accelerator := torch.accelerator.current_accelerator():
        count = _count_devices(accelerator.type)
        names += [f"{accelerator.type}:{index}" if count > 1 else accelerator.type for index in range(count)]
    return " or ".join(map(repr, names))


@cache
def _warn_once(message: str) -> None:
    logger.warning(message)


# A forked child lacks the OpenMP threads that loading or a task has started, and torch would wait for them for ever.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=partial(torch.set_num_threads, 1))
