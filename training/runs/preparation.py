"""Before pretraining: one step as a reading map, what a run will cost, and the features of a frozen encoder."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import cast, get_args

import torch
from torch import Tensor

from midway_hub.apply.jobs import this_process
from midway_hub.media.video import available_readers
from midway_hub.models.devices import checked_device, choose_device
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data import features
from midway_hub.training.data.clip import ClipSource
from midway_hub.training.data.flow_provider import FlowAsked
from midway_hub.training.data.loader import ReplaySettings
from midway_hub.training.data.sources.videos import find_videos
from midway_hub.training.data.views import normalise_views
from midway_hub.training.engine.processes import choose_accelerator, choose_precision, processes_wanted
from midway_hub.training.methods.latent_dynamics import FRAMES, LatentDynamicsNetwork
from midway_hub.training.report.doctor import Diagnosis, Examination, RunPlan, diagnose, examine, summarise
from midway_hub.training.report.trace import trace_step
from midway_hub.training.runs.pretraining import build_parts, make_trainable, open_source
from midway_hub.training.runs.pretraining_config import RunConfig, make_plan


def trace_run(config: RunConfig) -> str:
    """Take the first step of a run on the CPU, one micro-batch of it, and describe it as a reading map."""
    small = config.data.model_copy(update={"workers": 0, "visits_per_step": config.engine.accumulate})
    parts = build_parts(config.model_copy(update={"data": small, "replay": ReplaySettings()}))
    batch = next(iter(parts.batches.iterate(0, 1)))
    return trace_step(parts.method, parts.batches.finish(batch, torch.device("cpu")))


@dataclass(frozen=True)
class RunExamination:
    """What the doctor found about a run: the run as it sees it, what was measured, and what follows."""

    plan: RunPlan
    examination: Examination
    diagnosis: Diagnosis

    def text(self) -> str:
        return summarise(self.diagnosis, self.examination.measured, self.plan, readers=self.examination.readers)


def examine_run(config: RunConfig, *, run_dir: Path, seconds: float, progress: Callable[[str], None]) -> RunExamination:
    """Measure a configuration on its data and this machine, for about so many seconds each; see `examine`."""
    data, engine, needs = config.data, config.engine, config.needs
    processes, source = processes_wanted(engine), open_source(config)
    plan = make_plan(config, items=len(source), world_size=processes)
    device = checked_device(choose_accelerator(engine))
    run = RunPlan(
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
    )

    def with_reader(reader: str) -> ClipSource:
        return open_source(config.model_copy(update={"data": data.model_copy(update={"reader": reader})}))

    videos = data.source == "videos"
    examination = examine(
        source,
        lambda: make_trainable(config, plan)[0],
        run,
        needs=needs,
        flow=FlowAsked.by(needs, data.flow),
        pairs_per_visit=data.pairs_per_visit,
        device=device,
        run_dir=run_dir,
        source_with_reader=with_reader if videos else None,
        readers=available_readers() if videos else (),
        can_pack=videos,
        seconds=seconds,
        progress=progress,
    )
    return RunExamination(run, examination, diagnose(examination.measured, run))


class FeatureCache:
    """The features that a run on a frozen encoder reads, of the videos at its `data.path`.

    Args:
        every: Of a video, keep every k-th frame.
        fps: Or about as many frames a second.
        batch: Frames that the encoder sees at a time.
        device: Where it runs; default: the best there is.
        processes: All processes that share the work; default: as torchrun says.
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
        network = make_trainable(config, make_plan(config, items=1, world_size=1))[0].network
        if not isinstance(network, LatentDynamicsNetwork):
            raise ConfigError(
                f"method {config.method.name} trains its encoder, so its features cannot be cached; use a "
                "latent_dynamics recipe"
            )
        place = choose_device(device)
        self.folder, self.videos = folder, find_videos(Path(config.data.path), config.data.pattern)
        self.rank, self.processes = this_process(world_size=processes)
        network = cast(LatentDynamicsNetwork, network.to(place))
        model, size = network.model.config, config.needs.crops[FRAMES].size

        def encode(views: Tensor) -> dict[int, Tensor]:
            return network.see(normalise_views({FRAMES: views.to(place)})[FRAMES])

        assert model.encoder is not None
        encoder = FrozenEncoderConfig.of(model.encoder)
        facts = features.FeatureFacts(
            encoder=str(encoder),
            encoder_sha256=str(encoder.sha256),
            blocks=tuple(sorted(network.blocks)),
            size=size,
            grid=network.grid,
            width=model.embed_dim,
            dtype=dtype,
            every=every,
            fps=fps,
        )
        self.writer = features.Writer(facts, config.needs, encode, batch, config.data.reader)

    def forecast(self) -> features.Forecast:
        return features.forecast_features(self.videos, self.folder, self.writer, processes=self.processes)

    def write(
        self, forecast: features.Forecast, progress: Callable[[int], None] = lambda frames: None
    ) -> features.Written:
        """Compute what is missing of this process's share; see `write_features`.

        Raises:
            FeaturesError: The folder holds something else, or the disk has no room for the features.
        """
        features.need_room(forecast, self.folder)
        return features.write_features(
            self.videos, self.folder, self.writer, rank=self.rank, world_size=self.processes, progress=progress
        )
