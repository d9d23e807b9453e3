"""Fit the devices and nodes of a run to the processes that torchrun or srun started, and connect these processes."""

import os
import time
import uuid
from datetime import timedelta

import torch
import torch.distributed as dist
from lightning_fabric.plugins.environments import (
    ClusterEnvironment,
    LightningEnvironment,
    LSFEnvironment,
    MPIEnvironment,
    SLURMEnvironment,
)

from midway_hub._utils.files.atomic import IS_WINDOWS
from midway_hub._utils.launch import Launch, current_allocation, current_launch, whole_number
from midway_hub.training.engine.settings import EngineSettings

# Importing Lightning sets this variable. With it, CUDA looks available under a driver that is too old, and torch's
# optimizers then fail even on the CPU.
os.environ.pop("PYTORCH_NVML_BASED_CUDA_CHECK", None)

_FIRST_PORT = 15000  # of those that Slurm jobs use, unless MASTER_PORT is set
_NUM_PORTS = 10000
_PORTS_BETWEEN_STEPS = 1009  # so that the steps of a job do not take the ports of the next jobs


class LaunchError(ValueError):
    """The processes that were started do not match the settings of the run.

    Attributes:
        launcher: The beginning of a command that works, up to `-m`; None if the run has to be submitted to a cluster.
        devices: Processes per node of that command.
        nodes: Nodes of that command.
    """

    def __init__(self, message: str, *, launcher: str | None, devices: int, nodes: int) -> None:
        super().__init__(message)
        self.launcher = launcher
        self.devices = devices
        self.nodes = nodes


def external_launch() -> Launch | None:
    """Return the launch if torchrun or srun started all processes of the run; None if the run starts its own.

    A single task of srun is like a shell: it uses every GPU that it was given.
    """
    launch = current_launch()
    is_external = launch.launcher == "torchrun" or (launch.launcher == "srun" and launch.world_size > 1)
    return launch if is_external else None


def devices_and_nodes(settings: EngineSettings, accelerator: str) -> tuple[int, int]:
    """Return the number of devices per node and the number of nodes.

    Explicit settings take precedence, then what torchrun or srun started, then the tasks of a Slurm job. The default is
    every GPU of this node.
    """
    devices = torch.cuda.device_count() if accelerator == "cuda" else 1
    nodes = 1
    if launch := external_launch():
        nodes = launch.nodes
        devices = launch.world_size // nodes
    elif allocation := current_allocation():
        nodes = allocation.nodes
        if allocation.tasks > 1:
            devices = allocation.tasks // nodes
    return (
        devices if settings.devices == "auto" else settings.devices,
        nodes if settings.nodes == "auto" else settings.nodes,
    )


def check_launch(devices: int, nodes: int, accelerator: str, *, distributed: bool = False) -> None:
    """Refuse a launch with too many processes, or one that would wait for processes that never start.

    A run of one process is allowed among other tasks, as in a sweep, unless it is `distributed` and so would join them.
    The lock of its directory refuses a second run there.

    Raises:
        LaunchError: Another number of processes was started, or nothing starts those on the other nodes.
        ValueError: The platform or the GPUs of this node do not allow that many processes.
    """
    required = devices * nodes
    if IS_WINDOWS and required > 1:
        raise ValueError(
            f"training in {required} processes is not supported on Windows; set engine.devices=1, or use WSL"
        )

    request = f"engine.devices={devices} and engine.nodes={nodes} need {required} process{'es' * (required > 1)}"
    if launch := external_launch():
        is_sweep = required == 1 and not distributed
        if launch.world_size != required and not is_sweep:
            raise mismatch_error(request, launch)
        _check_gpus(launch, devices, accelerator)
    elif nodes > 1 and (current_allocation() or not _started_on_every_node()):
        in_slurm = current_allocation() is not None or "SLURM_JOB_ID" in os.environ
        raise LaunchError(
            f"{request}, but this command started 1, and cannot start processes on other nodes; start them with "
            "srun, torchrun or the `submit` command, or add engine.nodes=1 to train on this node alone",
            launcher=srun_command(devices, nodes) if in_slurm else None,
            devices=devices,
            nodes=nodes,
        )
    elif nodes > 1 and _is_pod():
        started = whole_number("WORLD_SIZE", nodes)
        if started != (required if "LOCAL_RANK" in os.environ else nodes):
            raise ValueError(
                f"{request}, but WORLD_SIZE is {started}; start one process on each node, or one for each device with "
                "its LOCAL_RANK"
            )


def mismatch_error(request: str, launch: Launch) -> LaunchError:
    """Return the error for a wrong number of processes, with the settings that use those that were started."""
    nodes = launch.nodes
    devices = launch.world_size // nodes
    if launch.launcher == "srun":
        launcher = srun_command(devices, nodes)
    else:
        launcher = f"torchrun {f'--nnodes {nodes} ... ' if nodes > 1 else ''}--nproc-per-node {devices}"

    remedy = f"add engine.devices={devices} engine.nodes={nodes}, or start as many processes as the settings need"
    if launch.world_size % nodes:
        remedy = f"start the same number on each of the {nodes} nodes"
    message = f"{request}, but {launch.launcher} started {launch.world_size}; {remedy}"
    message += ". For an independent run in each process, use engine.devices=1 engine.nodes=1 and separate directories"
    return LaunchError(message, launcher=launcher, devices=devices, nodes=nodes)


def srun_command(devices: int, nodes: int) -> str:
    """Return the beginning of the srun command for that many processes per node, up to `-m`."""
    return f"srun --nodes={nodes} --ntasks={devices * nodes} --ntasks-per-node={devices} python"


def _check_gpus(launch: Launch, devices: int, accelerator: str) -> None:
    if accelerator != "cuda":
        return
    visible = torch.cuda.device_count()
    sees_only_its_own = launch.launcher == "srun" and visible == 1  # as with --gpus-per-task=1
    if visible < devices and not sees_only_its_own:
        raise ValueError(
            f"{launch.launcher} started {devices} processes per node, but this node has {visible} GPUs for them; start "
            "one process per GPU"
        )


def _started_on_every_node() -> bool:
    """Return whether another scheduler, or the user, starts a process on each node in a way that Lightning knows."""
    by_hand = not {"MASTER_ADDR", "MASTER_PORT", "NODE_RANK"}.isdisjoint(os.environ)
    return by_hand or not isinstance(cluster_environment(), LightningEnvironment)


def _is_pod() -> bool:
    """Return whether a scheduler has numbered this process by RANK alone, which Lightning does not read."""
    return "RANK" in os.environ and {"NODE_RANK", "GROUP_RANK"}.isdisjoint(os.environ)


def cluster_environment(nodes: int = 1) -> ClusterEnvironment:
    """Return Lightning's description of the processes. Its own detection of Slurm goes by the name of the job."""
    if launch := external_launch():
        return _LaunchedEnvironment(launch)
    for other_scheduler in (LSFEnvironment, MPIEnvironment):
        if other_scheduler.detect():
            return other_scheduler()
    if nodes > 1 and _is_pod():
        return _PodEnvironment(whole_number("RANK", 0) * nodes // whole_number("WORLD_SIZE", nodes))
    return LightningEnvironment()


class _PodEnvironment(LightningEnvironment):
    """Processes whose node follows from RANK and WORLD_SIZE."""

    def __init__(self, node: int) -> None:
        super().__init__()
        self._node = node

    def node_rank(self) -> int:
        return self._node


class _LaunchedEnvironment(ClusterEnvironment):
    """The processes that torchrun or srun started."""

    def __init__(self, launch: Launch) -> None:
        self._launch = launch

    @property
    def creates_processes_externally(self) -> bool:
        return True

    @property
    def main_address(self) -> str:
        nodes = os.environ.get("SLURM_STEP_NODELIST") or os.environ.get("SLURM_NODELIST", "127.0.0.1")
        return os.environ.get("MASTER_ADDR") or SLURMEnvironment.resolve_root_node_address(nodes)

    @property
    def main_port(self) -> int:
        offset = whole_number("SLURM_JOB_ID", 0) + _PORTS_BETWEEN_STEPS * whole_number("SLURM_STEP_ID", 0)
        return whole_number("MASTER_PORT", _FIRST_PORT + offset % _NUM_PORTS)

    @staticmethod
    def detect() -> bool:
        return external_launch() is not None

    def world_size(self) -> int:
        return self._launch.world_size

    def global_rank(self) -> int:
        return self._launch.rank

    def local_rank(self) -> int:
        return self._launch.local_rank

    def node_rank(self) -> int:
        return self._launch.rank * self._launch.nodes // self._launch.world_size

    def set_world_size(self, size: int) -> None:
        """Do nothing: the launcher has decided."""

    def set_global_rank(self, rank: int) -> None:
        """Do nothing: the launcher has decided."""


def connect_restartable_workers(device: torch.device, timeout: timedelta) -> None:
    """Under `torchrun --max-restarts`, initialize the process group with keys that no earlier attempt has used.

    torchrun's store outlives its workers, so restarted ones would read the addresses of dead ones. Its count of
    restarts cannot tell the attempts apart, because each node counts only its own failures.
    """
    launch = current_launch()
    if launch.launcher != "torchrun" or not whole_number("TORCHELASTIC_MAX_RESTARTS", 0) or dist.is_initialized():
        return
    store, rank, world_size = next(dist.rendezvous("env://", timeout=timeout))
    attempt = _agree_on_attempt(dist.PrefixStore("midway_hub", store), rank, world_size)
    dist.init_process_group(
        "nccl" if device.type == "cuda" else "gloo",
        store=dist.PrefixStore(f"attempt_{attempt}", store),
        rank=rank,
        world_size=world_size,
        timeout=timeout,
        device_id=device if device.type == "cuda" else None,
    )


def _agree_on_attempt(store: dist.Store, rank: int, world_size: int) -> int:
    """Return a number that is the same on all ranks, and new to the store."""
    # Rank 0 draws the number, and confirms it to each rank that asks under it.
    if rank == 0:
        attempt = store.add("attempt", 1)
        for other in range(1, world_size):
            store.set(store.get(f"{attempt}/{other}").decode(), str(attempt))
        return attempt

    # The others may still read the previous number, so they ask until they get an answer.
    answer_key = uuid.uuid4().hex
    while not store.check([answer_key]):
        store.set(f"{store.add('attempt', 0)}/{rank}", answer_key)
        time.sleep(0.1)
    return int(store.get(answer_key))
