"""Launch the processes of a run, communicate between them, and handle signals.

A run that was interrupted and saved exits with code 75, on which a batch script requeues it; see docs/clusters.md.
torchrun exits with code 1 whenever a worker's code is not 0. There, check for `state: interrupted` in `run.json`.
"""

import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from datetime import timedelta
from types import FrameType
from typing import Any, Literal

import torch
import torch.distributed as dist
from lightning_fabric import Fabric
from lightning_fabric.plugins import MixedPrecision
from lightning_fabric.strategies import DDPStrategy

from midway_hub._utils.launch import current_allocation, current_launch, whole_number
from midway_hub.models.running.devices import checked_device, default_device, gpu_problem, own_gpu
from midway_hub.models.running.precision import native_bfloat16
from midway_hub.training.engine import cluster
from midway_hub.training.engine.numerics import configure_numerics, preserved_numerics
from midway_hub.training.engine.requeue import SCHEDULER_SIGNALS, exit_while_blocked
from midway_hub.training.engine.settings import EngineSettings

SIGNALS = (signal.SIGINT, *SCHEDULER_SIGNALS)
_SLOW_TIMEOUT = timedelta(days=2)

_log = logging.getLogger("midway_hub")


class RankZeroError(RuntimeError):
    """Raised on the other ranks when a task that runs only on rank 0 fails."""


class Autocast(MixedPrecision):
    """Mixed precision that does not cast the inputs.

    Fabric's plugin casts all floating-point inputs to 16 bits, which rounds large flow targets by whole pixels.
    """

    def convert_input(self, data: Any) -> Any:
        """Return the inputs unchanged; autocast casts the arguments of each operation."""
        return data


def make_fabric(settings: EngineSettings) -> Fabric:
    """Choose devices and precision, and start the processes.

    Under torchrun or srun, the processes already exist. Otherwise, with several devices, this starts the other
    processes. They run the same command line and also return from this function, each with its `fabric.global_rank`.

    Raises:
        LaunchError: The processes that were started do not match the settings.
        ValueError: The device is unavailable or incompatible with the settings.
        RuntimeError: Another job has filled the GPU.
    """
    # Choose and check the hardware.
    own_device = training_device(settings)
    accelerator = own_device.type
    devices, nodes = cluster.devices_and_nodes(settings, accelerator)
    cluster.check_launch(devices, nodes, accelerator, distributed=settings.strategy == "ddp")
    settings.check_accelerator(accelerator)
    configure_numerics(settings, accelerator)

    precision = choose_precision(settings, accelerator)
    if precision == "bf16" and accelerator == "cpu" and not native_bfloat16():
        _log.warning(
            "this CPU has no bfloat16 support, or only a slow one, so fp32 is faster; use engine.precision=auto"
        )

    if current_allocation() is not None and current_launch().launcher == "none":
        _log.warning(
            "this batch script runs without srun, so Slurm may end the run before it has saved a checkpoint; put "
            "`srun` before the command"
        )

    plugins: list[Any] = [cluster.cluster_environment(nodes)]
    mixed_precision = {"fp16": "16-mixed", "bf16": "bf16-mixed"}.get(precision)
    if mixed_precision:
        plugins.append(Autocast(mixed_precision, accelerator))  # type: ignore[arg-type]
    if settings.strategy != "ddp" and devices * nodes == 1:
        index = own_device.index  # the tasks of a sweep may all see every GPU
        fabric = Fabric(accelerator=accelerator, devices=[index] if index else 1, plugins=plugins)
        fabric.launch()
        return fabric

    # A process of torchrun or srun may see no GPU but its own, so Lightning must not look for those of the others.
    own_devices = None
    if launch := cluster.external_launch():
        own_devices = [own_device] * max(devices, launch.local_rank + 1)  # Lightning indexes them by local rank

    # Connect the processes. DDP leaves buffers alone: methods accumulate statistics in them, and reduce those.
    timeout = timedelta(minutes=settings.process_timeout_minutes)
    fabric = Fabric(
        accelerator=accelerator,
        devices=1 if launch else devices,
        num_nodes=nodes,
        strategy=DDPStrategy(parallel_devices=own_devices, timeout=timeout, forward_sync_buffers=False),
        plugins=plugins,
    )
    with exit_while_blocked():
        cluster.connect_restartable_workers(fabric.device, timeout)
        fabric.launch()
    return fabric


def training_device(settings: EngineSettings) -> torch.device:
    """Return the device that this process trains on, after checking that this machine has the devices of the run.

    Raises:
        ValueError: There are too few devices, or this build of torch cannot use one of them.
        RuntimeError: Another job has filled the GPU.
    """
    if shortage := gpu_shortage(settings):
        raise ValueError(shortage)
    accelerator = choose_accelerator(settings)
    if accelerator != "cuda":
        return checked_device(accelerator)

    own_device = checked_device(own_gpu())
    devices, _ = cluster.devices_and_nodes(settings, accelerator)
    for index in range(1, min(devices, torch.cuda.device_count())):  # a node may have cards of several kinds
        if problem := gpu_problem(index):
            raise ValueError(f"{problem}. Or leave this GPU out of CUDA_VISIBLE_DEVICES")
    return own_device


def gpu_shortage(settings: EngineSettings) -> str | None:
    """Say so if this machine has GPUs, but fewer than the run would start processes for."""
    devices, _ = cluster.devices_and_nodes(settings, "cuda")
    visible = torch.cuda.device_count()
    if cluster.external_launch() or not 0 < visible < devices or choose_accelerator(settings) != "cuda":
        return None
    return (
        f"the run is set up for {devices} GPUs, but this machine has {visible}; add engine.devices={visible}, which "
        "keeps the batch size"
    )


def choose_accelerator(settings: EngineSettings) -> str:
    """Return the device type of a run; `auto` prefers a usable CUDA GPU, then MPS, then the CPU."""
    return default_device().type if settings.accelerator == "auto" else settings.accelerator


def choose_precision(settings: EngineSettings, accelerator: str) -> Literal["fp32", "bf16", "fp16"]:
    """Return the precision of a run; `auto` is bf16 if the accelerator supports it natively, otherwise fp32."""
    if settings.precision != "auto":
        return settings.precision
    return "bf16" if native_bfloat16(accelerator) else "fp32"


def processes_wanted(settings: EngineSettings) -> int:
    """Return the world size of a run: the number of processes on all nodes."""
    counts_gpus = settings.devices == "auto"  # or they need not be examined, as on the login node of a cluster
    devices, nodes = cluster.devices_and_nodes(settings, choose_accelerator(settings) if counts_gpus else "cpu")
    return devices * nodes


def is_first_process(settings: EngineSettings) -> bool:
    """Return whether this process has rank 0, even before the process group is initialized."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank() == 0
    if processes_wanted(settings) == 1:
        return True
    if launch := cluster.external_launch():
        return launch.rank == 0
    return whole_number("RANK", 0) == current_launch().local_rank == 0  # Lightning sets only the local rank


def on_first_process[T](settings: EngineSettings, task: Callable[[], T]) -> T | None:
    """Run a task outside a training run, on rank 0 only. The other processes wait for it, and fail if it does.

    Returns:
        Its result; None in a process that rank 0 started after it had run the task.
    """
    if cluster.external_launch() or (dist.is_available() and dist.is_initialized()):
        with preserved_numerics():
            fabric = make_fabric(settings)
        with closing(Collectives(fabric, settings)) as collectives:
            return collectives.on_rank_zero(task, slow=True)
    return task() if is_first_process(settings) else None


class Collectives:
    """Collective operations on Python objects, over the CPU (gloo). With a single process they run locally.

    A process that dies is detected immediately, because its connections close. One that hangs is detected after
    `engine.process_timeout_minutes`.
    """

    def __init__(self, fabric: Fabric, settings: EngineSettings) -> None:
        self.rank = fabric.global_rank
        self.size = fabric.world_size
        timeout = timedelta(minutes=settings.process_timeout_minutes)
        self._group = self._slow_group = None
        if self.size > 1:
            with exit_while_blocked():
                self._group = dist.new_group(backend="gloo", timeout=timeout)
                self._slow_group = dist.new_group(backend="gloo", timeout=_SLOW_TIMEOUT)

    def close(self) -> None:
        """Destroy the process groups and their threads.

        A thread that is still releasing a tensor when Python exits would abort the process.
        """
        for group in (self._group, self._slow_group):
            if group is not None:
                dist.destroy_process_group(group)
        self._group = self._slow_group = None

    def on_rank_zero[T](self, task: Callable[[], T], *, slow: bool = False) -> T:
        """Run a task on rank 0 only, and return its result on every rank.

        Args:
            task: Its result is broadcast, so it should be small.
            slow: Wait up to two days for the task, instead of the usual timeout.

        Raises:
            RankZeroError: On the other ranks, if the task failed. Rank 0 raises the original exception.
        """
        if self.size == 1:
            return task()

        payload: list[Any] = [None, None]  # result, error message
        failure: Exception | None = None
        if self.rank == 0:
            try:
                payload[0] = task()
            except Exception as error:
                failure = error
                payload[1] = f"{type(error).__name__}: {error}"
        dist.broadcast_object_list(payload, src=0, group=self._slow_group if slow else self._group)

        result, error_message = payload
        if failure is not None:
            raise failure
        if error_message is not None:
            raise RankZeroError(f"rank 0 failed: {error_message}")
        return result

    def barrier(self) -> None:
        """Wait for all processes."""
        self.gather(None)

    def gather[T](self, value: T) -> list[T]:
        """All-gather: return the values of all processes, ordered by rank, on every rank."""
        if self.size == 1:
            return [value]
        values: list[Any] = [None] * self.size
        dist.all_gather_object(values, value, group=self._group)
        return values


class Cancelled(BaseException):
    """A signal cancelled an `Interrupt.cancellable` block. Like KeyboardInterrupt, it is not an `Exception`."""


class Interrupt:
    """Context manager for graceful shutdown: the first signal is only recorded, and a second one exits immediately.

    Attributes:
        requested: Name of the first signal, or None if there was none.
    """

    def __init__(self) -> None:
        self.requested: str | None = None
        self._cancellable = False
        self._owner_pid = os.getpid()
        self._previous_handlers: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Interrupt:
        if threading.current_thread() is threading.main_thread():
            self._previous_handlers = {number: signal.signal(number, self._handle_signal) for number in SIGNALS}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._previous_handlers.items():
            signal.signal(number, handler)

    @contextmanager
    def cancellable(self) -> Iterator[None]:
        """Raise `Cancelled` inside the block when a signal arrives, or on entry if one has already arrived."""
        self._cancellable = True
        try:
            if self.requested:
                raise Cancelled
            yield
        finally:
            self._cancellable = False

    def _handle_signal(self, number: int, _: FrameType | None) -> None:
        if os.getpid() != self._owner_pid:  # a forked loader worker inherits this handler, but its parent stops it
            return
        name = signal.Signals(number).name
        if self.requested:
            _log.error("second %s: exiting now without saving", name)
            os._exit(128 + number)
        self.requested = name
        _log.warning("%s: saving and stopping after this step; send it again to exit immediately", name)
        if self._cancellable:
            raise Cancelled
