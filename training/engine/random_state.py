"""Seeding, saving and restoring the global random number generators."""

import random
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

_CPU = torch.device("cpu")


def seed_all(seed: int, rank: int) -> None:
    """Seed Python, numpy and torch (on every device) with seeds derived from the run's seed and the rank."""
    seeds = np.random.SeedSequence((seed, rank)).generate_state(3, np.uint32)
    random.seed(int(seeds[0]))
    np.random.seed(int(seeds[1]))
    torch.manual_seed(int(seeds[2]))


@dataclass(frozen=True)
class RandomState:
    """The states of the global RNGs of Python, numpy, torch on the CPU and, optionally, torch on one accelerator."""

    python: tuple[Any, ...]
    numpy: Any
    torch: Tensor
    device: Tensor | None

    @classmethod
    def capture(cls, device: torch.device = _CPU) -> RandomState:
        """Return the current states, without synchronizing with the device."""
        device_state = None if device.type == "cpu" else torch.get_device_module(device).get_rng_state(device)
        return cls(
            python=random.getstate(),
            numpy=np.random.get_state(legacy=True),
            torch=torch.get_rng_state(),
            device=device_state,
        )

    def restore(self, device: torch.device = _CPU) -> None:
        """Restore the states. The accelerator's RNG is left unchanged if it was not captured."""
        random.setstate(self.python)
        np.random.set_state(self.numpy)
        torch.set_rng_state(self.torch)
        if self.device is not None and device.type != "cpu":
            torch.get_device_module(device).set_rng_state(self.device, device)

    def tensors(self) -> dict[str, Tensor]:
        """Encode the states as tensors, for safetensors. NaN means that Python has no cached Gaussian sample."""
        _, python_state, gauss = self.python
        _, keys, position, has_gauss, cached_gauss = self.numpy
        tensors = {
            "python": torch.tensor(python_state, dtype=torch.int64),
            "python_gauss": torch.tensor(float("nan") if gauss is None else gauss, dtype=torch.float64),
            "numpy": torch.from_numpy(np.asarray(keys, dtype=np.int64)),
            "numpy_position": torch.tensor([position, has_gauss], dtype=torch.int64),
            "numpy_gauss": torch.tensor(cached_gauss, dtype=torch.float64),
            "torch": self.torch,
        }
        return tensors if self.device is None else {**tensors, "device": self.device}

    @classmethod
    def from_tensors(cls, tensors: Mapping[str, Tensor]) -> RandomState:
        """Decode the result of `tensors`."""
        # The format of `random.getstate()`: version, Mersenne Twister state, cached Gaussian sample.
        gauss = tensors["python_gauss"].item()
        python = (3, tuple(tensors["python"].tolist()), None if np.isnan(gauss) else gauss)

        # The format of `np.random.get_state(legacy=True)`.
        keys = tensors["numpy"].numpy().astype(np.uint32)
        position, has_gauss = tensors["numpy_position"].tolist()
        numpy = ("MT19937", keys, position, has_gauss, tensors["numpy_gauss"].item())
        return cls(python=python, numpy=numpy, torch=tensors["torch"], device=tensors.get("device"))


@contextmanager
def preserved(device: torch.device = _CPU) -> Iterator[None]:
    """On exit, restore the states of the global RNGs."""
    state = RandomState.capture(device)
    try:
        yield
    finally:
        state.restore(device)
