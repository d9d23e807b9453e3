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
from collections.abc import Callable
from datetime import timedelta
from types import FrameType
from typing import Any, Literal, TypeVar

import torch
import torch.distributed as dist
from lightning_fabric import Fabric
from lightning_fabric.plugins import MixedPrecision
from lightning_fabric.plugins.environments import SLURMEnvironment
from lightning_fabric.strategies import DDPStrategy

from midway_hub.models.devices import checked_device, native_bfloat16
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
    """
    accelerator = choose_accelerator(settings)
    checked_device(accelerator)
    devices, nodes = _size(settings, accelerator)
    if settings.deterministic:
        os.environ.setdefault("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
        torch.use_deterministic_algorithms(True)
    precision = choose_precision(settings, accelerator)
    if precision == "bf16" and accelerator == "cpu" and not native_bfloat16():
        _log.warning(
            "this CPU has no commands for bfloat16, and takes many times as long as in fp32: add engine.precision=auto"
        )
    strategy: Any = "auto"
    if settings.strategy == "ddp" or devices * nodes > 1:
        # Buffers that a method gathers in over micro-batches are each process's own until it adds them up itself.
        strategy = DDPStrategy(timeout=timedelta(minutes=settings.process_timeout_minutes), broadcast_buffers=False)
    mixed = {"fp16": "16-mixed", "bf16": "bf16-mixed"}.get(precision)
    fabric = Fabric(
        accelerator=accelerator,
        devices=devices,
        num_nodes=nodes,
        strategy=strategy,
        plugins=[Autocast(mixed, accelerator)] if mixed else None,  # type: ignore[arg-type]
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
    if dist.is_available() and dist.is_torchelastic_launched():
        devices = int(os.environ["LOCAL_WORLD_SIZE"])
        nodes = int(os.environ["WORLD_SIZE"]) // devices
    elif SLURMEnvironment.detect():
        nodes = int(os.environ["SLURM_NNODES"])
        devices = int(os.environ["SLURM_NTASKS"]) // nodes
    return (
        devices if settings.devices == "auto" else settings.devices,
        nodes if settings.nodes == "auto" else settings.nodes,
    )


class Collectives:
    """What processes do in step over the CPU; with a single process each call is just done.

    One that died is noticed at once, as its connections close; one that hangs after the timeout.
    """

    def __init__(self, fabric: Fabric, settings: EngineSettings) -> None:
        self.rank, self.size = fabric.global_rank, fabric.world_size
        timeout = timedelta(minutes=settings.process_timeout_minutes)
        self._group = dist.new_group(backend="gloo", timeout=timeout) if self.size > 1 else None
        self._slow_group = dist.new_group(backend="gloo", timeout=_SLOW_TIMEOUT) if self.size > 1 else None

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
            raise RankZeroError(f"the first process failed: {box[1]}")
        return box[0]

    def gather(self, value: T) -> list[T]:
        """Return every process's value, by rank, in all of them."""
        if self.size == 1:
            return [value]
        values: list[Any] = [None] * self.size
        dist.all_gather_object(values, value, group=self._group)
        return values


class Interrupt:
    """Context in which the first signal is noted in `requested` and the second one ends the process at once."""

    def __init__(self) -> None:
        self.requested: str | None = None
        self._owner = os.getpid()
        self._before: dict[signal.Signals, Any] = {}

    def __enter__(self) -> Interrupt:
        if threading.current_thread() is threading.main_thread():
            self._before = {number: signal.signal(number, self._note) for number in SIGNALS}
        return self

    def __exit__(self, *_: object) -> None:
        for number, handler in self._before.items():
            signal.signal(number, handler)

    def _note(self, number: int, _: FrameType | None) -> None:
        if os.getpid() != self._owner:  # a forked loader worker inherits this handler; its process ends it
            return
        name = signal.Signals(number).name
        if self.requested:
            _log.error("%s again: ending now, without saving", name)
            os._exit(128 + number)
        self.requested = name
        _log.warning("%s: finishing this step, saving, then stopping; once more ends at once", name)
