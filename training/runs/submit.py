"""Training as a Slurm job, through submitit. Before its time limit, a job saves a checkpoint and is requeued."""

import math
import os
import shlex
import sys
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from midway_hub._utils.files.atomic import IS_WINDOWS
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.plugins import import_extra
from midway_hub.training.engine.requeue import EXIT_CODE

if TYPE_CHECKING:
    from submitit import Job

Cluster = Literal["slurm", "local"]

RESOURCES = "slurm/resources.json"  # file in the run directory with what its last job requested
_KILLED_BY_SIGUSR1 = 138  # the exit code that srun reports for it, on Linux


class SubmitError(RuntimeError):
    """The job cannot be submitted from this machine; the message says what to do instead."""


@dataclass(frozen=True)
class Resources:
    """The resources that a job requests.

    Attributes:
        nodes: Number of machines.
        processes: Training processes per node.
        gpus: Whether each process gets its own GPU.
        cpus: CPU cores per process.
        hours: Time limit of one submission; the run is saved and requeued before it expires.
        memory_gb: Memory per node; None: the cluster's default.
        partition, account, qos, constraint: The Slurm options of the same names.
        save_seconds: How long before the time limit the run is signalled to save a checkpoint.
        name: Name of the job.

    Raises:
        ValueError: A number is out of range, or a string contains control characters.
    """

    nodes: int = 1
    processes: int = 1
    gpus: bool = True
    cpus: int = 1
    hours: float = 24.0
    memory_gb: float | None = None
    partition: str | None = None
    account: str | None = None
    qos: str | None = None
    constraint: str | None = None
    save_seconds: int = 180
    name: str = "midway"

    def __post_init__(self) -> None:
        for field in ("nodes", "processes", "cpus"):
            if getattr(self, field) < 1:
                raise ValueError(f"{field} must be at least 1, got {getattr(self, field)}")
        for field in ("hours", "memory_gb"):
            value = getattr(self, field)
            if value is not None and not 0 < value < math.inf:
                raise ValueError(f"{field} must be a positive number, got {value}")
        for field in ("partition", "account", "qos", "constraint", "name"):
            _check_one_line(field, getattr(self, field) or "")

        seconds = 3600 * self.hours
        if not 0 < self.save_seconds < seconds:
            raise ValueError(
                f"save_seconds must be between 0 and the job's time limit of {seconds:g} s, got {self.save_seconds}"
            )


@dataclass(frozen=True)
class TrainingJob:
    """The callable that every task of a job runs: it executes `python -m midway_hub.training` with `arguments`.

    The process is replaced, so signals reach the training itself and its exit code is the job's.
    """

    arguments: tuple[str, ...]

    def __call__(self) -> None:
        sys.stdout.flush()
        os.execv(sys.executable, [sys.executable, "-u", "-m", "midway_hub.training", *self.arguments])


def submit(
    arguments: Sequence[str], *, run_dir: str | Path, resources: Resources, cluster: Cluster = "slurm"
) -> Job[None]:
    """Submit a training run.

    Args:
        arguments: Arguments of `python -m midway_hub.training`, such as `("pretrain", "smoke", "--run-dir", ...)`. A
            requeued job repeats the command, so it must resume an existing run. It must request `resources.nodes`
            nodes with `resources.processes` devices each.
        run_dir: The run directory, which all nodes must be able to access. Logs and the script go to `slurm/` in it.
        resources: The resources to request.
        cluster: `"slurm"`, or `"local"` for processes on this machine, which outlive the calling process.

    Returns:
        submitit's job, with `.job_id` and `.paths.stdout`.

    Raises:
        ImportError: submitit is not installed.
        SubmitError: Slurm is not installed.
        ValueError: The cluster is unknown, or Slurm would misread the path of the run directory.
    """
    if IS_WINDOWS:
        raise SubmitError("jobs cannot be submitted from Windows; run this on a login node of the cluster")
    submitit = import_extra("submitit", "`submit` requires submitit")
    if cluster not in ("slurm", "local"):
        raise ValueError(f"cluster must be 'slurm' or 'local', got {cluster!r}")
    try:
        executor = submitit.AutoExecutor(_log_folder(run_dir), cluster=cluster)
    except RuntimeError as error:
        raise SubmitError(
            f"Slurm was not found ({error}); run this on a login node, print the script with --dry-run, or run on "
            "this machine with --cluster local"
        ) from error
    executor.update_parameters(**executor_parameters(resources))
    job = executor.submit(TrainingJob(tuple(arguments)))
    write_json(Path(run_dir, RESOURCES), asdict(resources))
    return job


def submit_options(run_dir: Path, *, nodes: int, processes: int, gpus: bool) -> str:
    """Return the options of the `submit` command for a run, with the other resources of its last job, if any."""
    resources = Resources(gpus=gpus)
    with suppress(OSError, ValueError, TypeError):
        resources = Resources(**read_json(run_dir / RESOURCES))

    options = ["--run-dir", str(run_dir)]
    defaults = asdict(Resources())
    for name, value in asdict(replace(resources, nodes=nodes, processes=processes)).items():
        if name != "name" and value != defaults[name]:
            options += ["--no-gpus"] if name == "gpus" else [f"--{name.replace('_', '-')}", str(value)]
    return shlex.join(options)


def sbatch_script(run_dir: str | Path, resources: Resources) -> str:
    """Return the script that `submit` would pass to `sbatch`; this needs submitit, but not Slurm."""
    import_extra("submitit", "`submit` requires submitit")
    from submitit.slurm.slurm import SlurmExecutor

    class DryRunExecutor(SlurmExecutor):
        @classmethod
        def affinity(cls) -> int:
            return 1  # otherwise submitit refuses to create the executor if srun is missing

    executor = DryRunExecutor(_log_folder(run_dir))
    parameters = executor_parameters(resources)

    # As in `AutoExecutor`: pass Slurm's parameters without their prefix, and convert the generic ones
    slurm = {name.removeprefix("slurm_"): value for name, value in parameters.items() if name.startswith("slurm_")}
    generic = {name: value for name, value in parameters.items() if not name.startswith(("slurm_", "local_"))}
    executor._internal_update_parameters(**executor._convert_parameters(generic), **slurm)
    return executor._make_submission_file_text(executor._submitit_command_str, "")


def executor_parameters(resources: Resources) -> dict[str, Any]:
    """Return the parameters for submitit's `AutoExecutor`.

    On Slurm, there is one task per process. Each task sees all GPUs of its node and uses the one of its local rank.
    Locally, there is a single task, which launches the other processes.

    SIGUSR1 makes the run save a checkpoint and exit with `EXIT_CODE`, on which the script requeues the job. It also
    does so if the signal killed a task that had yet to install its handler.
    """
    interrupted = f'[ "$code" -eq {EXIT_CODE} ] || [ "$code" -eq {_KILLED_BY_SIGUSR1} ]'
    requeue_command = f'if {interrupted}; then scontrol requeue "$SLURM_JOB_ID"; fi'
    parameters = {
        "name": resources.name,
        "nodes": resources.nodes,
        "tasks_per_node": resources.processes,
        "gpus_per_node": resources.processes if resources.gpus else None,
        "cpus_per_task": resources.cpus,
        "timeout_min": max(1, round(60 * resources.hours)),
        "mem_gb": resources.memory_gb,
        **{f"slurm_{name}": getattr(resources, name) for name in ("partition", "account", "qos", "constraint")},
        "slurm_additional_parameters": {"signal": f"USR1@{resources.save_seconds}", "requeue": True},
        "slurm_srun_args": [f"--cpus-per-task={resources.cpus}"],  # srun no longer inherits this from sbatch
        "slurm_teardown": ["code=$?", requeue_command, 'exit "$code"'],
        "local_tasks_per_node": 1,
        "local_setup": ["export SUBMITIT_PREEMPT_SIGNAL=USR1"],  # the default is USR2, 30 s before the time limit
    }
    given = {name: value for name, value in parameters.items() if value is not None}
    return given | {"slurm_wckey": None}  # the default is `submitit`, which a cluster that enforces these keys refuses


def _log_folder(run_dir: str | Path) -> str:
    """Return the pattern of the job's log folder, in which `%j` stands for the job ID."""
    folder = Path(run_dir).absolute()
    _check_one_line("the run directory", str(folder))
    if "%" in str(folder) or "\\" in str(folder):
        raise ValueError(
            f"Slurm treats % and \\ in file names as patterns; choose a run directory without them, not {folder}"
        )
    return str(folder / "slurm" / "%j")


def _check_one_line(label: str, text: str) -> None:
    """Reject control characters: text after a line break in an `#SBATCH` line is executed, however it is quoted."""
    if any(character < " " for character in text):
        raise ValueError(f"{label} must not contain line breaks or control characters, got {text!r}")
