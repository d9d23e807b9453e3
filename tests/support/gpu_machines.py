"""Imitations of what torch reports on machines with GPUs. Unlike `pretend_gpu`, these cannot compute."""

from types import SimpleNamespace

import torch

from midway_hub.models.running import devices

ARCHITECTURES = ["sm_75", "sm_80", "sm_86", "sm_90", "sm_100", "sm_120"]  # of the build for CUDA 13
CAPABILITIES = {"P100": (6, 0), "V100": (7, 0), "T4": (7, 5), "A100": (8, 0), "L4": (8, 9), "Future": (15, 0)}
OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 12040). Please update your GPU driver."
FULL = "CUDA error: out of memory\nCUDA kernel errors might be asynchronously reported"


def imitate_gpus(
    monkeypatch, *cards: str, start_error: str | None = None, context_error: str | None = None
) -> list[int]:
    """Give this machine GPUs.

    Args:
        cards: Keys of `CAPABILITIES`.
        start_error: Why CUDA cannot start, although the cards can be counted.
        context_error: Why the first card admits no further process.

    Returns:
        A list that records the index of each card whose properties are read, which starts CUDA.
    """
    examined = []

    def get_device_properties(index=None):
        examined.append(index)
        if start_error:
            raise RuntimeError(start_error)
        name = cards[index if isinstance(index, int) else 0]
        major, minor = CAPABILITIES[name]
        return SimpleNamespace(name=name, major=major, minor=minor, total_memory=2**34)

    def mem_get_info(index):
        if context_error and index == 0:
            raise torch.AcceleratorError(context_error)
        return 2**34, 2**34

    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(cards))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: bool(cards) and not start_error)
    monkeypatch.setattr(torch.cuda, "is_initialized", lambda: False)
    monkeypatch.setattr(torch.cuda, "current_device", lambda: 0)
    monkeypatch.setattr(torch.cuda, "set_device", lambda device: None)
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: ARCHITECTURES)
    monkeypatch.setattr(torch.cuda, "get_device_properties", get_device_properties)
    monkeypatch.setattr(torch.cuda, "mem_get_info", mem_get_info)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    devices._warn_once.cache_clear()
    return examined
