"""The commands to print when a run was started in the wrong way, or has to be started again."""

import contextlib
import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from midway_hub.training.runs.run import TrainingRun

MODULE = "-m midway_hub.training"


def resume_command(run: TrainingRun) -> str:
    """Return the command that resumes an interrupted run with the same number of processes."""
    from midway_hub.training.engine.cluster import devices_and_nodes, external_launch

    devices, nodes = devices_and_nodes(run.engine, run.fabric.device.type)
    launch = external_launch()
    if nodes > 1 and launch is not None and launch.launcher == "srun":
        return _submit_command(run, str(run.directory / "config.yaml"), (), devices=devices, nodes=nodes)
    if nodes > 1:
        return f"the same command, on each of the {nodes} nodes"

    overrides = [f"engine.devices={devices}"] if devices > 1 and run.engine.devices == "auto" else []
    return f"python {MODULE} {shlex.join(['resume', str(run.directory), *overrides])}"


@contextlib.contextmanager
def suggesting_a_command(run: TrainingRun, name: str, target: str, overrides: Sequence[str]) -> Iterator[None]:
    """Add a command that works to the message of a `LaunchError`.

    Args:
        run: The run that is started in the block.
        name: The name of the command that was typed.
        target: Its first argument: a recipe, or the run directory for `resume`.
        overrides: Its overrides.
    """
    from midway_hub.training.data.shards.addresses import redacted
    from midway_hub.training.engine.cluster import LaunchError, srun_command

    try:
        with _explaining_collisions(run):
            yield
    except LaunchError as error:
        kept = [redacted(each) for each in overrides if not each.startswith(("engine.devices=", "engine.nodes="))]
        if error.launcher is None and not run.longer:  # only `resume` extends a run
            recipe = str(run.directory / "config.yaml") if name == "resume" else target
            command = _submit_command(run, recipe, kept, devices=error.devices, nodes=error.nodes)
        else:
            arguments = [name, target, *kept, f"engine.devices={error.devices}", f"engine.nodes={error.nodes}"]
            arguments += [] if name == "resume" else ["--run-dir", str(run.directory)]
            launcher = error.launcher or srun_command(error.devices, error.nodes)
            command = f"{launcher} {MODULE} {shlex.join(arguments)}"
        raise ValueError(f"{error}. For one run on all of them:\n  {command}") from error


@contextlib.contextmanager
def _explaining_collisions(run: TrainingRun) -> Iterator[None]:
    """Turn the error of a directory's lock into a `LaunchError`, if several tasks each train a run of their own."""
    from midway_hub.training.engine.cluster import external_launch, mismatch_error
    from midway_hub.training.engine.processes import processes_wanted
    from midway_hub.training.engine.run_directory import RunDirectoryInUseError

    try:
        yield
    except RunDirectoryInUseError as error:
        launch = external_launch()
        if launch is None or launch.world_size == processes_wanted(run.engine):
            raise
        raise mismatch_error(f"{error}. This run needs 1 process", launch) from error


def fail_with_other_nodes(run_dir: Path) -> None:
    """Tell the other nodes that this one lacks the run directory. They would otherwise wait for it to connect."""
    from midway_hub.training.engine.cluster import external_launch
    from midway_hub.training.engine.processes import Collectives, make_fabric
    from midway_hub.training.engine.run_directory import check_shared
    from midway_hub.training.engine.settings import EngineSettings

    launch = external_launch()
    if launch is not None and launch.nodes > 1:
        settings = EngineSettings()
        with contextlib.closing(Collectives(make_fabric(settings), settings)) as collectives:
            check_shared(collectives, run_dir, None)


def _submit_command(run: TrainingRun, recipe: str, overrides: Sequence[str], *, devices: int, nodes: int) -> str:
    from midway_hub.training.runs.submit import submit_options

    options = submit_options(run.directory, nodes=nodes, processes=devices, gpus=run.engine.accelerator != "cpu")
    return f"python {MODULE} {shlex.join(['submit', recipe, *overrides])} {options}"
