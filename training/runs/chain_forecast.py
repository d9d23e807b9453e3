"""Checking a chain without running it, and what its stages need: for `reproduce --dry-run` and `submit`."""

import shutil
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import astuple, dataclass
from pathlib import Path

from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.processes import choose_accelerator, gpu_shortage
from midway_hub.training.engine.resources import format_gib
from midway_hub.training.report.record import read_run
from midway_hub.training.runs.chain import check_export, check_stages, configure
from midway_hub.training.runs.chain_config import Chain, Stage
from midway_hub.training.runs.chain_results import ChainResults, data_differences
from midway_hub.training.runs.forecast import HostNeeds, host_needs, plan_without_data, rehearse
from midway_hub.training.runs.stages import StageFolder, TrainingStage

HEADER = ("stage", "state", "steps", "batch", "processes", "cores per process", "main memory per node", "disk")


@dataclass(frozen=True)
class StageForecast:
    """What a training stage needs."""

    name: str
    state: str  # `new`, `started` or `finished`
    steps: int | None  # None if they depend on data that are not there
    batch_size: int
    needs: HostNeeds
    disk: int | None  # bytes; see `rehearse`
    differences: Sequence[str] = ()  # between its training data and the paper's

    def cells(self) -> tuple[str, ...]:
        """Return its row of the table; see `HEADER`."""
        steps = "-" if self.steps is None else f"{self.steps:,}"
        disk = "-" if self.disk is None else format_gib(self.disk)
        needs = self.needs
        counts = map(str, (self.batch_size, needs.processes, needs.cores))
        return self.name, self.state, steps, *counts, f"{needs.memory_gb} GiB", disk


@dataclass(frozen=True)
class ChainForecast:
    """What the training stages of a chain need."""

    stages: Sequence[StageForecast]
    job: HostNeeds  # for all that remain
    free_disk: int  # bytes, where the chain writes
    differences: Sequence[str]  # from the paper, which will make scores not comparable
    gpu_shortage: str | None  # why this machine cannot run the remaining stages

    def rows(self) -> list[tuple[str, ...]]:
        return [stage.cells() for stage in self.stages]

    def notes(self) -> Iterator[str]:
        disk = sum(stage.disk or 0 for stage in self.stages if stage.state != "finished")
        yield f"Checkpoints and exports need {format_gib(disk)}, without caches; {format_gib(self.free_disk)} are free."
        yield (
            f"For these processes, `submit` requests {self.job.cores} cores each, and {self.job.memory_gb} GiB per "
            "node. Each stage fits its passes to the GPU's memory when it starts."
        )
        yield from (f"Scores will not be comparable: {difference}." for difference in self.differences)
        if self.gpu_shortage:
            yield f"The chain cannot run here as it is: {self.gpu_shortage}. Nothing was trained."
        else:
            yield "The chain can run with these data and settings. Nothing was trained."


def chain_needs(chain: Chain, out: Path, scale: str | None, overrides: Sequence[str], *, gpus: bool) -> HostNeeds:
    """Check a chain as far as that needs neither its data nor its devices, and return what a job needs to finish it.

    Args:
        gpus: Whether the job has GPUs. See `reproduce` for the others, and for the errors.
    """
    chain, folders, _ = configure(chain, out, scale, overrides)
    needs = _job_needs(folders, gpus=gpus)
    _check_folder(chain, out, folders, with_data=False)
    return needs


def forecast_chain(chain: Chain, out: Path, scale: str | None, overrides: Sequence[str]) -> ChainForecast:
    """Check a chain's data and settings, build the network of every stage on the CPU, and return what they need.

    This writes nothing to `out`, and needs no GPU. See `reproduce` for the arguments and the errors.
    """
    chain, folders, _ = configure(chain, out, scale, overrides)
    stages = {name: folder for name, folder in folders.items() if isinstance(folder, TrainingStage)}
    gpus = any(choose_accelerator(stage.training.engine) == "cuda" for stage in stages.values())
    job = _job_needs(folders, gpus=gpus)
    _check_folder(chain, out, folders, with_data=True)
    results = ChainResults(chain, out, folders, scale)
    results.check()

    # A stage whose initial weights are not trained yet is built on untrained ones
    forecasts = []
    with tempfile.TemporaryDirectory() as scratch:
        untrained = {each.output.absolute(): Path(scratch, name) for name, each in stages.items() if not each.finished}
        for stage in (stage for stage in chain.stages if stage.name in stages):
            has_data = all(folders[name].finished for name in stage.inputs if name not in chain.inputs)
            try:
                forecasts.append(_forecast_stage(stage, stages[stage.name], untrained, has_data=has_data, gpus=gpus))
            except ValueError as error:
                raise ConfigError(f"stage {stage.name}: {error}") from error

    differences = results.results().differences()
    if scale is None:
        differences += [difference for forecast in forecasts for difference in forecast.differences]
    existing = next(path for path in (out.absolute(), *out.absolute().parents) if path.exists())
    shortages = (gpu_shortage(stage.training.engine) for stage in stages.values() if not stage.finished)
    shortage = next(filter(None, shortages), None)
    return ChainForecast(forecasts, job, shutil.disk_usage(existing).free, differences, shortage)


def _forecast_stage(
    stage: Stage, folder: TrainingStage, untrained: Mapping[Path, Path], *, has_data: bool, gpus: bool
) -> StageForecast:
    """Plan a stage and build its network. `untrained` has the stand-in of each export that does not exist yet."""
    config = folder.training.config
    plan = plan_without_data(config, gpus=gpus)
    needs = host_needs(config, gpus=gpus)
    batch_size = plan.run_length.batch_size
    if folder.finished:
        return StageForecast(stage.name, "finished", read_run(folder.folder).step, batch_size, needs, disk=None)

    paths = {key: Path(value).absolute() for key, value in config.start if isinstance(value, str)}
    start = {key: str(untrained[path]) for key, path in paths.items() if path in untrained}
    config = config.model_copy(update={"start": config.start.model_copy(update=start)})
    if has_data:
        plan = folder.training.forecast(config)
    return StageForecast(
        name=stage.name,
        state="started" if folder.started else "new",
        steps=plan.run_length.steps if has_data else config.steps,
        batch_size=batch_size,
        needs=needs,
        disk=rehearse(config, plan, untrained[folder.output.absolute()]),
        differences=data_differences(stage, {each.name: each.value for each in plan.derived}) if has_data else (),
    )


def _job_needs(folders: Mapping[str, StageFolder], *, gpus: bool) -> HostNeeds:
    """Return what suffices for every stage that remains, and for the last one, which the export is made from."""
    needs = []
    for name, folder in folders.items():
        if isinstance(folder, TrainingStage) and (not folder.finished or name == [*folders][-1]):
            try:
                needs.append(host_needs(folder.training.config, gpus=gpus))
            except ValueError as error:
                raise ConfigError(f"stage {name}: {error}") from error
    return HostNeeds(*map(max, zip(*map(astuple, needs), strict=True)))


def _check_folder(chain: Chain, out: Path, folders: Mapping[str, StageFolder], *, with_data: bool) -> None:
    check_stages(chain, out, folders, with_data=with_data)
    check_export(chain, out, folders, [stage for stage in chain.stages if not folders[stage.name].finished])
