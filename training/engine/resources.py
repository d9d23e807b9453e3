"""The memory and the cores that a run needs and has, and the largest micro-batch that fits on its GPU."""

import math
import weakref
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import psutil
import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from midway_hub._utils.launch import cores_per_process, whole_number
from midway_hub.inference.core.collecting import total_memory

GIB = 2**30  # bytes
USABLE_FRACTION = 0.85  # of a GPU's free memory; the rest is for workspaces, fragmentation and the backward pass
TRIAL_SIZES = (2, 4)  # samples of the two forward passes that are measured; BatchNorm needs two
COPIES_OF_TRAINED_WEIGHTS = 4  # the gradient, its copy in DDP's buckets, and AdamW's two moments


class NotEnoughMemoryError(RuntimeError):
    """A training step cannot fit on the GPU."""


@dataclass(frozen=True)
class StepMemory:
    """The memory that a training step needs on its device.

    Attributes:
        fixed: Bytes of the weights, their gradients, the optimizer's state and the inputs.
        per_sample: Bytes of activations that each sample of a forward pass adds.
        samples: Samples in a micro-batch of the data loader.
        divisible: Whether these can go through the network in parts. BatchNorm, for one, needs them together.
    """

    fixed: int
    per_sample: int
    samples: int
    divisible: bool

    def needed(self, limit: int | None = None) -> int:
        """Return the bytes for forward passes of at most `limit` samples; default: the whole micro-batch."""
        return self.fixed + self.per_sample * min(limit or self.samples, self.samples)

    def fits(self, limit: int | None, capacity: int) -> bool:
        """Return whether passes of at most `limit` samples leave the margin that `limit_for` leaves."""
        return self.needed(limit) <= USABLE_FRACTION * capacity

    def limit_for(self, capacity: int) -> int | None:
        """Return the samples per pass that divide a micro-batch into the fewest parts that fit; None for one part.

        Raises:
            NotEnoughMemoryError: Even the smallest part needs more than `capacity` bytes.
        """
        smallest = 1 if self.divisible else self.samples
        if self.needed(smallest) > capacity:
            raise NotEnoughMemoryError(
                f"a micro-batch of {smallest} needs {format_gib(self.needed(smallest))}, but the GPU has "
                f"{format_gib(capacity)} free; {how_to_save_memory(divisible=self.divisible)}"
            )

        fitting = max(smallest, int((USABLE_FRACTION * capacity - self.fixed) // max(1, self.per_sample)))
        parts = math.ceil(self.samples / fitting)
        return math.ceil(self.samples / parts) if parts > 1 else None


def how_to_save_memory(*, divisible: bool) -> str:
    """Say what to do if the smallest pass does not fit."""
    if_shared = "If another job fills the GPU, choose another with CUDA_VISIBLE_DEVICES"
    if divisible:
        return f"use a smaller network or smaller crops. {if_shared}"
    return (
        "it is not divided automatically with BatchNorm, CUDA graphs, or losses that relate its samples. Use more "
        f"GPUs, or set engine.accumulate, which computes such statistics on fewer samples. {if_shared}"
    )


def count_samples(inputs: Mapping[str, Tensor]) -> int | None:
    """Return the samples of a micro-batch; None unless they are the first axis of all its tensors."""
    samples = len(next(iter(inputs.values())))
    return samples if all(tensor.shape[:1] == (samples,) for tensor in inputs.values()) else None


def has_batch_norm(network: nn.Module) -> bool:
    """Return whether a network normalizes by the statistics of its batch."""
    return any(isinstance(each, nn.modules.batchnorm._BatchNorm) and each.training for each in network.modules())


def estimate_memory(
    network: nn.Module, forward: Callable[[dict[str, Tensor]], object], inputs: Mapping[str, Tensor]
) -> StepMemory:
    """Estimate the memory of a step from two small forward passes, whose peak is linear in the number of samples.

    Args:
        network: The network, on its device.
        forward: Runs it as a step does.
        inputs: A micro-batch, on that device.
    """
    samples = len(next(iter(inputs.values())))
    has_samples_first = count_samples(inputs) is not None

    def peak_of(size: int) -> int:
        with PeakMemory(next(network.parameters()).device) as memory:
            forward({name: tensor[:size] for name, tensor in inputs.items()} if has_samples_first else dict(inputs))
        return memory.peak

    small, large = (min(size, samples) for size in TRIAL_SIZES)
    peak = peak_of(large)
    per_sample = max(0, peak - peak_of(small)) // (large - small) if large > small else peak // large

    held = sum(tensor.nbytes for tensor in (*network.parameters(), *network.buffers(), *inputs.values()))
    trained = sum(parameter.nbytes for parameter in network.parameters() if parameter.requires_grad)
    return StepMemory(
        fixed=held + COPIES_OF_TRAINED_WEIGHTS * trained + max(0, peak - large * per_sample),
        per_sample=per_sample,
        samples=samples,
        divisible=has_samples_first and not has_batch_norm(network),
    )


class PeakMemory(TorchDispatchMode):
    """Counts the bytes of the tensors that are allocated on a device while it is entered.

    Unlike the statistics of CUDA's allocator, this works on any device, and with fake tensors.

    Attributes:
        peak: The most bytes that were in use at a time.
    """

    def __init__(self, device: torch.device) -> None:
        super().__init__()
        self.peak = 0
        self._device_type = device.type
        self._in_use = 0

    def __torch_dispatch__(self, operation: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        result = operation(*args, **(kwargs or {}))

        # Views and in-place operations return the storage of an argument.
        for storage in self._storages(result) - self._storages((args, kwargs)):
            self._in_use += storage.nbytes()
            weakref.finalize(storage, self._release, storage.nbytes())
        self.peak = max(self.peak, self._in_use)
        return result

    def _storages(self, values: Any) -> set[torch.UntypedStorage]:
        tensors = (value for value in tree_leaves(values) if isinstance(value, Tensor))
        return {tensor.untyped_storage() for tensor in tensors if tensor.device.type == self._device_type}

    def _release(self, size: int) -> None:
        self._in_use -= size


def device_memory(device: torch.device) -> int:
    """Return the bytes of a GPU that are free or in this process's tensors; for other devices, the main memory."""
    if device.type != "cuda":
        return node_memory()
    torch.cuda.empty_cache()
    return torch.cuda.mem_get_info(device)[0] + torch.cuda.memory_allocated(device)


def node_memory() -> int:
    """Return the bytes of main memory that the machine, its container or the Slurm job has."""
    megabytes = whole_number("SLURM_MEM_PER_NODE", 0)
    megabytes = megabytes or whole_number("SLURM_MEM_PER_CPU", 0) * whole_number("SLURM_CPUS_ON_NODE", 0)
    return min(total_memory(), megabytes * 2**20 or total_memory())


def describe_gpu(memory: StepMemory, limit: int | None, capacity: int) -> str:
    """Say how much of a GPU's memory a step needs, in passes of at most `limit` samples."""
    size = min(limit or memory.samples, memory.samples)
    text = f"GPU memory: needs {format_gib(memory.needed(limit))}, has {format_gib(capacity)}"
    if size == memory.samples:
        return f"{text}; {size} samples per pass"
    return (
        f"{text}; accumulating {math.ceil(memory.samples / size)} passes of {size} samples, since all "
        f"{memory.samples} would need {format_gib(memory.needed())}"
    )


def batch_memory(batch: object, *, pinned: bool) -> int:
    """Return the bytes of main memory that a micro-batch takes. Torch rounds a pinned tensor up to a power of two."""
    total = 0
    for value in tree_leaves(batch):
        if pinned and isinstance(value, Tensor) and value.nbytes:
            total += 1 << (value.nbytes - 1).bit_length()
        elif isinstance(value, Tensor | np.ndarray):
            total += value.nbytes
    return total


def describe_host(
    batch: object, *, workers: int, prefetch: int, processes: int, accumulate: int = 1, pinned: bool = False
) -> list[str]:
    """Say how many cores and how much main memory the processes of this node need to load their data.

    Args:
        batch: A micro-batch, as the data loader returns it.
        workers: Data loader workers per process.
        prefetch: Micro-batches that each worker reads ahead.
        processes: Training processes on this node.
        accumulate: Micro-batches of a step, which are kept until it ends.
        pinned: Whether the data loader pins them, as it does for CUDA.
    """
    queued = processes * (workers * prefetch + accumulate) * batch_memory(batch, pinned=pinned)
    needed = queued + processes * psutil.Process().memory_info().rss
    return [
        f"CPU cores per process: needs {workers + 1} (data.workers + 1), has {cores_per_process(processes)}",
        f"main memory: needs at least {format_gib(needed)} ({format_gib(queued)} for prefetched batches), has "
        f"{format_gib(node_memory())}",
    ]


def how_to_load_faster(config: Mapping[str, Any], cores: int, device: torch.device) -> str:
    """Say what a run can do if it waits for its data; nothing if it has no data loader.

    Args:
        config: The run's configuration, as plain data.
        cores: CPU cores of each training process.
        device: Where it trains.
    """
    data = config.get("data", {})
    if "workers" not in data:
        return ""
    has_free_cores = data["workers"] < cores - 1
    remedies = [f"raise data.workers to up to {cores - 1}" if has_free_cores else "give the run more CPU cores"]
    if data.get("source") == "videos" and not (config.get("frame_cache") or config.get("feature_cache")):
        remedies.append("train on a pack of the videos (`midway-hub train pack`)")
    if data.get("augment") == "cpu" and device.type == "cuda":
        remedies.append("set data.augment=device")
    return ", or ".join(remedies)


def format_gib(size: float) -> str:
    """Format bytes as GiB."""
    return f"{size / GIB:.1f} GiB" if size >= GIB else f"{size / GIB:.2f} GiB"
