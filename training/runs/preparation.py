"""Tools to use before pretraining: trace one step, estimate a run's cost, and cache a frozen encoder's features."""

from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import astuple, dataclass
from functools import reduce
from operator import add
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import get_args

import torch

from midway_hub.inference.jobs.runner import this_process
from midway_hub.inference.jobs.sharing import may_be_alone, ranks_to_do
from midway_hub.media.video import available_readers
from midway_hub.models.devices import checked_device, choose_device
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features
from midway_hub.training.data.clip import ClipSource
from midway_hub.training.data.flow_provider import FlowAsked
from midway_hub.training.data.loader import ReplaySettings
from midway_hub.training.data.sources.videos import find_videos
from midway_hub.training.engine.processes import choose_accelerator, choose_precision, processes_wanted
from midway_hub.training.report.doctor import Diagnosis, Examination, RunPlan, diagnose, examine, summarise
from midway_hub.training.report.trace import trace_step
from midway_hub.training.runs.cached_videos import cache_sample, feature_writer, with_flow_cache
from midway_hub.training.runs.pretraining import build_parts, make_trainable, open_source
from midway_hub.training.runs.pretraining_config import RunConfig, make_plan


def trace_run(config: RunConfig) -> str:
    """Run the first micro-batch of a run on the CPU, and return the text of `trace_step` for it."""
    small_data = config.data.model_copy(update={"workers": 0, "visits_per_step": config.engine.accumulate})
    parts = build_parts(config.model_copy(update={"data": small_data, "replay": ReplaySettings()}))
    batch = next(iter(parts.batches.iterate(0, 1)))
    return trace_step(parts.method, parts.batches.finish(batch, torch.device("cpu")))


@dataclass(frozen=True)
class RunExamination:
    """The result of the `doctor` command: the planned run, the measurements, and the conclusions from them."""

    plan: RunPlan
    examination: Examination
    diagnosis: Diagnosis

    def text(self) -> str:
        return summarise(self.diagnosis, self.examination.measured, self.plan, readers=self.examination.readers)


def examine_run(config: RunConfig, *, run_dir: Path, seconds: float, progress: Callable[[str], None]) -> RunExamination:
    """Time a run's data loading and training step on this machine, for about `seconds` each; see `examine`."""
    data = config.data
    engine = config.engine
    needs = config.needs

    # Plan the run
    processes = processes_wanted(engine)
    source = open_source(config)
    plan = make_plan(config, items=len(source), world_size=processes)
    device = checked_device(choose_accelerator(engine))
    run_plan = RunPlan(
        steps=plan.run_length.steps,
        pairs=plan.run_length.batch_size,
        processes=processes,
        accumulate=engine.accumulate,
        workers=data.workers,
        augment=data.augment,
        packed=data.source == "pack",
        precision=choose_precision(engine, device.type),
        checkpoints=engine.keep_last + 1,
        shares_cores=device.type == "cpu",
        cached=config.frame_cache is not None or config.feature_cache is not None,
    )

    def open_with_reader(reader: str) -> ClipSource:
        return open_source(config.model_copy(update={"data": data.model_copy(update={"reader": reader})}))

    # Measure; comparing readers and packing apply only to a run that reads video files at every step
    reads_videos = data.source == "videos" and not run_plan.cached
    flow = data.flow
    with ExitStack() as stack:
        if run_plan.cached:
            progress("caching a sample of the videos")
            folder = Path(stack.enter_context(TemporaryDirectory(ignore_cleanup_errors=True)))
            source = cache_sample(config, make_trainable(config, plan)[0], folder, device)
            flow = with_flow_cache(config, folder).flow
        examination = examine(
            source,
            lambda: make_trainable(config, plan)[0],
            run_plan,
            needs=needs,
            flow=FlowAsked.by(needs, flow),
            pairs_per_visit=data.pairs_per_visit,
            device=device,
            run_dir=run_dir,
            source_with_reader=open_with_reader if reads_videos else None,
            readers=available_readers() if reads_videos else (),
            can_pack=reads_videos,
            seconds=seconds,
            progress=progress,
        )
    return RunExamination(plan=run_plan, examination=examination, diagnosis=diagnose(examination.measured, run_plan))


class FeatureCache:
    """Precomputes the features of the videos at `data.path`, for a run with a frozen encoder.

    Args:
        config: The run's configuration.
        folder: Output folder.
        every: Keep every k-th frame of a video.
        fps: Keep about this many frames per second instead.
        dtype: Precision of the stored features.
        batch: Frames per forward pass of the encoder.
        device: Device of the encoder; default: the best available.
        processes: Number of processes that share the work; default: as set by torchrun.

    Raises:
        ConfigError: The source is not videos, the method trains its encoder, or the options are invalid.
    """

    def __init__(
        self,
        config: RunConfig,
        folder: Path,
        *,
        every: int = 1,
        fps: float | None = None,
        dtype: features.Dtype = "float16",
        batch: int = 32,
        device: str | None = None,
        processes: int | None = None,
    ) -> None:
        if config.data.source != "videos" or not isinstance(config.data.path, Path):
            raise ConfigError(
                f"cache-features reads videos, got data.source={config.data.source}; set data.source=videos and "
                "data.path"
            )
        if dtype not in get_args(features.Dtype):
            raise ConfigError(f"dtype must be {' or '.join(get_args(features.Dtype))}, got {dtype!r}")
        if fps is not None and every != 1:
            raise ConfigError(f"use either --every or --fps, not both; got every={every} and fps={fps:g}")

        # Build the method's network, for its frozen encoder
        method, _ = make_trainable(config, make_plan(config, items=1, world_size=1))
        self.writer = feature_writer(
            config, method, choose_device(device), batch=batch, dtype=dtype, every=every, fps=fps
        )
        self.folder = folder
        self.videos = find_videos(Path(config.data.path), config.data.pattern)
        self.rank, self.processes = this_process(world_size=processes)
        self._may_be_alone = self.processes > 1 and may_be_alone(None, processes)

    def forecast(self) -> features.Forecast:
        """Estimate the cost of writing the features; see `forecast_features`."""
        return features.forecast_features(self.videos, self.folder, self.writer, processes=self.processes)

    def write(
        self, forecast: features.Forecast, progress: Callable[[int], None] = lambda frames: None
    ) -> features.Written:
        """Compute the missing features of this process's share of the videos; see `write_features`.

        Raises:
            FeaturesError: The folder contains other data, or the disk has no room for the features.
        """
        features.need_room(forecast, self.folder)
        ranks: Iterable[int] = [self.rank]
        if self._may_be_alone:
            ranks = ranks_to_do(self.folder, repr(self.videos), self.rank, min(self.processes, len(self.videos)))
        shares = [
            features.write_features(
                self.videos, self.folder, self.writer, rank=rank, world_size=self.processes, progress=progress
            )
            for rank in ranks
        ]
        return features.Written(*(reduce(add, values) for values in zip(*map(astuple, shares), strict=True)))
