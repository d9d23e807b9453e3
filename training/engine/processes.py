"""The processes of a run: how they start, what they do together besides gradients, and the signals that stop them.

Exit code 75 (`EX_TEMPFAIL`, "try again") means interrupted and saved. In a Slurm batch script:

    #SBATCH --signal=USR1@180
    srun python -m midway_hub.training pretrain ... || { [ $? -eq 75 ] && scontrol requeue $SLURM_JOB_ID; }

torchrun turns every failure of a worker into exit code 1; `state: interrupted` in `run.json` tells the two apart.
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

from midway_hub.models.devices import checked_device
from midway_hub.models.precision import native_bfloat16
from midway_hub.training.engine.numerics import configure_numerics
from midway_hub.training.engine.settings import EngineSettings

T = TypeVar("T")

EXIT_CODE = 75
SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1)
_SLOW_TIMEOUT = timedelta(days=2)

_log = logging.getLogger("midway_hub")


class RankZeroError(RuntimeError):
    """What the first process was asked to do for all failed there."""


class Autocast(MixedPrecision):
    """Mixed precision that leaves the inputs alone.

    Fabric's casts every floating input to 16 bits; flow targets of hundreds of pixels would lose whole pixels.
    """

    def convert_input(self, data: Any) -> Any:
        """Return the inputs as they are: autocast casts what each operation takes."""
        return data


def make_fabric(settings: EngineSettings) -> Fabric:
    """Choose devices and precision, and start the processes.

    Under torchrun or srun the processes are there already. Without either, and with several devices, this starts the
    others: they run the same command line and return from here as well, each with its `fabric.global_rank`.

    Raises:
        ValueError: The device is not available or does not suit the settings, or torchrun or srun started another
            number of processes than the settings ask for.
    """
    accelerator = choose_accelerator(settings)
    checked_device(accelerator)
    devices, nodes = _size(settings, accelerator)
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
        # Buffers that a method gathers in over micro-batches are each process's own until it adds them up itself.
        strategy = DDPStrategy(timeout=timedelta(minutes=settings.process_timeout_minutes), broadcast_buffers=False)

    plugins: list[Any] = []
    if mixed := {"fp16": "16-mixed", "bf16": "bf16-mixed"}.get(precision):
        plugins.append(Autocast(mixed, accelerator))  # type: ignore[arg-type]
    if _under_slurm() and _started_processes() == 1:
        plugins.append(LightningEnvironment())  # Fabric would take it for granted that Slurm starts the others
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
    if settings.accelerator != "auto":
        return settings.accelerator
    if torch.cuda.is_available():
        return "cuda"
    return "mps" if torch.backends.mps.is_available() else "cpu"


def choose_precision(settings: EngineSettings, accelerator: str) -> Literal["fp32", "bf16", "fp16"]:
    """Return the arithmetic of a run: what it asks for, or what `auto` stands for on its kind of device."""
    if settings.precision != "auto":
        return settings.precision
    return "bf16" if native_bfloat16(accelerator) else "fp32"


def processes_wanted(settings: EngineSettings) -> int:
    """Return how many processes a run has, on all nodes."""
    devices, nodes = _size(settings, choose_accelerator(settings))
    return devices * nodes


def _size(settings: EngineSettings, accelerator: str) -> tuple[int, int]:
    """Return devices and nodes: what is asked for, else what torchrun or Slurm started, else every GPU of this node."""
    devices, nodes = torch.cuda.device_count() if accelerator == "cuda" else 1, 1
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
    """Refuse a launch that would train on fewer devices than requested, or wait for processes that never start."""
    wanted = devices * nodes
    started = _started_processes()
    if wanted in (1, started):
        return
    request = f"engine.devices={devices} and engine.nodes={nodes} need {wanted} processes"
    if _under_torchrun():
        raise ValueError(f"{request}, but torchrun started {started}; use --nnodes {nodes} --nproc-per-node {devices}")
    if _under_slurm() and (started > 1 or nodes > 1):
        raise ValueError(
            f"{request}, but Slurm started {started}; use `srun --nodes={nodes} --ntasks-per-node={devices} python ...`"
        )


def is_first_process(settings: EngineSettings) -> bool:
    """Return whether this process has rank 0, also where the processes have not been connected."""
    if dist.is_available() and dist.is_initialized():
        return dist.get_rank() == 0
    if processes_wanted(settings) == 1:
        return True
    ranks = (os.environ[name] for name in ("RANK", "LOCAL_RANK", "SLURM_PROCID") if name in os.environ)
    return next(ranks, "0") == "0"


class Collectives:
    """What processes do in step over the CPU; with a single process each call is just done.

    One that died is noticed at once, as its connections close; one that hangs after the timeout.
    """

    def __init__(self, fabric: Fabric, settings: EngineSettings) -> None:
        self.rank, self.size = fabric.global_rank, fabric.world_size
        timeout = timedelta(minutes=settings.process_timeout_minutes)
        self._group = dist.new_group(backend="gloo", timeout=timeout) if self.size > 1 else None
        self._slow_group = dist.new_group(backend="gloo", timeout=_SLOW_TIMEOUT) if self.size > 1 else None

    def close(self) -> None:
        """End the groups' threads. One that is still releasing a tensor when Python exits aborts the process."""
        for group in (self._group, self._slow_group):
            if group is not None:
                dist.destroy_process_group(group)
        self._group = self._slow_group = None

    def on_rank_zero(self, task: Callable[[], T], *, slow: bool = False) -> T:
        """Run a task in the first process only, and return its (small) result in all.

        A `slow` one may take longer than the timeout: two days. What it raises there is a `RankZeroError` in others.
        """
        if self.size == 1:
            return task()
        box: list[Any] = [None, None]
        failure: Exception | None = None
        if self.rank == 0:
            try:
                box[0] = task()
            except Exception as error:
                failure, box[1] = error, f"{type(error).__name__}: {error}"
        dist.broadcast_object_list(box, src=0, group=self._slow_group if slow else self._group)
        if failure is not None:
            raise failure
        if box[1] is not None:
            raise RankZeroError(f"rank 0 failed: {box[1]}")
        return box[0]

    def gather(self, value: T) -> list[T]:
        """Return every process's value, by rank, in all of them."""
        if self.size == 1:
            return [value]
        values: list[Any] = [None] * self.size
        dist.all_gather_object(values, value, group=self._group)
        return values


class Cancelled(BaseException):
    """A signal ended a block of `Interrupt.cancellable`. Like KeyboardInterrupt, it passes `except Exception`."""


class Interrupt:
    """Context in which the first signal is noted in `requested` and the second one ends the process at once."""

    def __init__(self) -> None:
        self.requested: str | None = None
        self._cancellable = False
        self._owner = os.getpid()
        self._before: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Interrupt:
        if threading.current_thread() is threading.main_thread():
            self._before = {number: signal.signal(number, self._note) for number in SIGNALS}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    @contextmanager
    def cancellable(self) -> Iterator[None]:
        """Run a block that the first signal ends with `Cancelled`; after that signal the block does not start."""
        self._cancellable = True
        try:
            if self.requested:
                raise Cancelled
            yield
        finally:
            self._cancellable = False

    def _note(self, number: int, _: FrameType | None) -> None:
        if os.getpid() != self._owner:  # a forked loader worker inherits this handler; its process ends it
            return
        name = signal.Signals(number).name
        if self.requested:
            _log.error("second %s: exiting now without saving", name)
            os._exit(128 + number)
        self.requested = name
        _log.warning("%s: saving and stopping after this step; send it again to exit immediately", name)
        if self._cancellable:
            raise Cancelled
