"""Launch the processes of a run, communicate between them, and handle signals.

Exit code 75 (`EX_TEMPFAIL`, "try again") means that the run was interrupted and saved. To requeue it under Slurm:

    #SBATCH --signal=USR1@180
    srun python -m midway_hub.training pretrain ... || { [ $? -eq 75 ] && scontrol requeue $SLURM_JOB_ID; }

torchrun exits with code 1 whenever a worker's code is not 0. There, check for `state: interrupted` in `run.json`.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from types import FrameType
from typing import Any, Literal, TypeVar

import torch
import torch.distributed as dist
from lightning_fabric import Fabric
from lightning_fabric.plugins import MixedPrecision
from lightning_fabric.plugins.environments import LightningEnvironment, SLURMEnvironment
from lightning_fabric.strategies import DDPStrategy

from midway_hub.media.files import IS_WINDOWS
from midway_hub.models.devices import checked_device
from midway_hub.models.precision import native_bfloat16
from midway_hub.training.engine.numerics import configure_numerics
from midway_hub.training.engine.settings import EngineSettings

T = TypeVar("T")

EXIT_CODE = 75  # of an interrupted run that can be resumed
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.Signals["SIGBREAK" if IS_WINDOWS else "SIGUSR1"])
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
        ValueError: The device is unavailable or incompatible with the settings, or torchrun or srun started a different
            number of processes than the settings require.
    """
    # Choose and check the hardware.
    accelerator = choose_accelerator(settings)
    checked_device(accelerator)
    devices, nodes = _devices_and_nodes(settings, accelerator)
    _check_launch(devices, nodes)
    settings.check_accelerator(accelerator)
    configure_numerics(settings, accelerator)

    precision = choose_precision(settings, accelerator)
    if precision == "bf16" and accelerator == "cpu" and not native_bfloat16():
        _log.warning(
            "this CPU has no bfloat16 support, so bf16 is many times slower than fp32; use engine.precision=auto"
        )

    strategy: Any = "auto"
    if settings.strategy == "ddp" or devices * nodes > 1:
        # Methods accumulate statistics in buffers over micro-batches and reduce them themselves, so do not broadcast.
        strategy = DDPStrategy(timeout=timedelta(minutes=settings.process_timeout_minutes), broadcast_buffers=False)

    plugins: list[Any] = []
    mixed_precision = {"fp16": "16-mixed", "bf16": "bf16-mixed"}.get(precision)
    if mixed_precision:
        plugins.append(Autocast(mixed_precision, accelerator))  # type: ignore[arg-type]
    if _under_slurm() and _started_processes() == 1:
        plugins.append(LightningEnvironment())  # otherwise Fabric assumes that Slurm starts the other processes

    fabric = Fabric(
        accelerator=accelerator,
        devices=devices,
        num_nodes=nodes,
        strategy=strategy,
        plugins=plugins or None,
    )
    fabric.launch()
    return fabric


def choose_accelerator(settings: EngineSettings) -> str:
    """Return the device type of a run; `auto` prefers CUDA, then MPS, then the CPU."""
    if settings.accelerator != "auto":
        return settings.accelerator
    if torch.cuda.is_available():
        return "cuda"
    return "mps" if torch.backends.mps.is_available() else "cpu"


def choose_precision(settings: EngineSettings, accelerator: str) -> Literal["fp32", "bf16", "fp16"]:
    """Return the precision of a run; `auto` is bf16 if the accelerator supports it natively, otherwise fp32."""
    if settings.precision != "auto":
        return settings.precision
    return "bf16" if native_bfloat16(accelerator) else "fp32"


def processes_wanted(settings: EngineSettings) -> int:
    """Return the world size of a run: the number of processes on all nodes."""
    devices, nodes = _devices_and_nodes(settings, choose_accelerator(settings))
    return devices * nodes


def _devices_and_nodes(settings: EngineSettings, accelerator: str) -> tuple[int, int]:
    """Return the number of devices per node and the number of nodes.

    Explicit settings take precedence, then what torchrun or Slurm started. The default is every GPU of this node.
    """
    devices = torch.cuda.device_count() if accelerator == "cuda" else 1
    nodes = 1
    if _under_torchrun():
        devices = int(os.environ["LOCAL_WORLD_SIZE"])
        nodes = int(os.environ["WORLD_SIZE"]) // devices
    elif _under_slurm():
        nodes = int(os.environ.get("SLURM_NNODES", "1"))
        tasks = int(os.environ["SLURM_NTASKS"])
        if tasks > 1:  # a single task uses every GPU that it was given
            devices = tasks // nodes
    return (
        devices if settings.devices == "auto" else settings.devices,
        nodes if settings.nodes == "auto" else settings.nodes,
    )


def _under_torchrun() -> bool:
    return dist.is_available() and dist.is_torchelastic_launched()


def _under_slurm() -> bool:
    return "SLURM_NTASKS" in os.environ and not _under_torchrun() and SLURMEnvironment.detect()


def _started_processes() -> int:
    """Return how many processes torchrun or srun started. A batch script is one, however many tasks its job has."""
    if _under_torchrun():
        return int(os.environ["WORLD_SIZE"])
    if _under_slurm() and not {"SLURM_STEP_ID", "SLURM_STEPID", "SLURM_STEP_NUM_TASKS"}.isdisjoint(os.environ):
        return int(os.environ.get("SLURM_STEP_NUM_TASKS", os.environ["SLURM_NTASKS"]))
    return 1


def _check_launch(devices: int, nodes: int) -> None:
    """Reject a launch that would train on fewer devices than requested, or wait for processes that never start."""
    required = devices * nodes
    if IS_WINDOWS and required > 1:
        raise ValueError(
            f"training in {required} processes is not supported on Windows; set engine.devices=1, or use WSL"
        )
    started = _started_processes()
    if required in (1, started):
        return

    request = f"engine.devices={devices} and engine.nodes={nodes} need {required} processes"
    if _under_torchrun():
        raise ValueError(f"{request}, but torchrun started {started}; use --nnodes {nodes} --nproc-per-node {devices}")
    if _under_slurm() and (started > 1 or nodes > 1):
        raise ValueError(
            f"{request}, but Slurm started {started}; use `srun --nodes={nodes} --ntasks-per-node={devices} python ...`"
        )


def is_first_process(settings: EngineSettings) -> bool:
    """Return whether this process has rank 0, even before the process group is initialized."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank() == 0
    if processes_wanted(settings) == 1:
        return True
    ranks = (os.environ[name] for name in ("RANK", "LOCAL_RANK", "SLURM_PROCID") if name in os.environ)
    return next(ranks, "0") == "0"


class Collectives:
    """Collective operations on Python objects, over the CPU (gloo). With a single process they run locally.

    A process that dies is detected immediately, because its connections close. One that hangs is detected after
    `engine.process_timeout_minutes`.
    """

    def __init__(self, fabric: Fabric, settings: EngineSettings) -> None:
        self.rank = fabric.global_rank
        self.size = fabric.world_size
        timeout = timedelta(minutes=settings.process_timeout_minutes)
        self._group = dist.new_group(backend="gloo", timeout=timeout) if self.size > 1 else None
        self._slow_group = dist.new_group(backend="gloo", timeout=_SLOW_TIMEOUT) if self.size > 1 else None

    def close(self) -> None:
        """Destroy the process groups and their threads.

        A thread that is still releasing a tensor when Python exits would abort the process.
        """
        for group in (self._group, self._slow_group):
            if group is not None:
                dist.destroy_process_group(group)
        self._group = self._slow_group = None

    def on_rank_zero(self, task: Callable[[], T], *, slow: bool = False) -> T:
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

    def gather(self, value: T) -> list[T]:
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
