"""Pretraining runs: data, method and probes of a configuration; the run, and what can be seen of it beforehand."""

import dataclasses
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from midway_hub.hub import WeightsNotFoundError
from midway_hub.hub.resolution import as_path
from midway_hub.processing import IMAGENET
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.clip import ClipSource, SampleError
from midway_hub.training.data.loader import ClipBatches, ReplayedBatches, part_of, replay_seed
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.synthetic import held_out_seeds, render_pairs
from midway_hub.training.data.views import contact_sheet, draw_views
from midway_hub.training.engine.loop import Outcome, run_probes
from midway_hub.training.engine.processes import processes_wanted
from midway_hub.training.engine.protocol import Derived, Plan, Trainable
from midway_hub.training.evaluation.pretraining import Probe, ProbeSettings, held_out_pairs, make_probes
from midway_hub.training.evaluation.pretraining import run_probes as measure
from midway_hub.training.methods import Method, make_method
from midway_hub.training.methods.backbone import synchronise_batch_norm
from midway_hub.training.runs.pretraining_config import RunConfig, make_plan, parse_config
from midway_hub.training.runs.run import READING_CLIPS, SHARDS, VIDEO_INDEX, TrainingRun, last_values
from midway_hub.training.runs.warm_start import START, WarmStart, warm_start

_log = logging.getLogger("midway_hub")

SAMPLES = 3
MISSES = "misses.jsonl"
REPLAY = "replay"  # folder, below that of the shards, for those that are replayed


class Pretraining(TrainingRun[RunConfig]):
    """A pretraining run; `begun` is what it started from, None where all of its weights are drawn."""

    kind, settings = "pretrain", RunConfig
    changeable = (*READING_CLIPS, "probes")
    begun: WarmStart | None

    def open(self) -> None:
        config, fabric = self.config, self.fabric
        begun = WarmStart.read(self.directory) if config.start.weights is not None and self.resumes else None
        parts = build_parts(
            config,
            rank=fabric.global_rank,
            world_size=fabric.world_size,
            device=fabric.device,
            directory=self.directory,
            begun=begun,
        )
        self.plan, self.trainable, self.batches, self.begun = parts
        if self.begun is not None:
            self.start = self.begun.identity
            for line in self.begun.told if fabric.is_global_zero else ():
                _log.info("%s: %s", line.name, line.value)
        if fabric.world_size > 1 and parts.method.shares_batch_norm:
            synchronise_batch_norm(parts.method.network, fabric.device)
        self.alike = config.compat.same_seed_on_every_rank
        self.probes = [Probing(config)] if config.probes.every_steps else []

    def inspect_data(self) -> dict[str, Any]:
        config = self.config
        source = open_source(config)
        plan = make_plan(config, items=len(source), world_size=processes_wanted(config.engine))
        if not plan.replayed_visits:
            return source.fingerprint()
        return {**source.fingerprint(), "replay": open_source(_replay_config(config)).fingerprint()}

    def on_open(self) -> None:
        super().on_open()
        if self.begun is not None:
            self.begun.write(self.directory)

    def derived(self) -> Sequence[Derived]:
        return (*self.plan.derived, *(self.begun.told if self.begun is not None else ()))

    def save_samples(self, folder: Path) -> None:
        generator = np.random.default_rng(self.seed)
        source = cast(ClipBatches, self.batches).source
        for index in range(min(SAMPLES, len(source))):
            try:
                (clip,) = source.clips(index, 1, generator)
            except SampleError:
                continue  # the run itself says what cannot be read
            height, width = clip.first.shape[:2]
            draw = draw_views(self.config.needs, (height, width), generator)
            contact_sheet(clip, draw).save(folder / f"{index}.jpg", quality=85)

    def learned(self) -> str | None:
        """Compare the error of the dense prediction with that of copying the first frame, on held-out scenes."""
        found = last_values(self.directory, "probe/")
        told = []
        if not any("error_over_trivial" in name for name in found) and cast(Method, self.trainable).dynamics:
            few = ProbeSettings(worlds=4, size=self.config.probes.size, coarse_flow=False, dense=False, rank=False)
            probe = Probing(self.config.model_copy(update={"probes": few}))
            found |= run_probes([probe], self.trainable, self.fabric.device)[0]
        ratios = [value for name, value in found.items() if name.endswith("error_over_trivial")]
        if ratios:
            verdict = "the dynamics predict motion" if min(ratios) < 1 else "the dynamics do not predict motion yet"
            told.append(f"{verdict}: prediction error is {min(ratios):.2f}x that of copying the first frame")
        if (right := found.get("dense/linear/accuracy")) is not None:
            guess = found["dense/majority/accuracy"]
            told.append(f"linear probe accuracy on patches is {right:.0%} (majority class: {guess:.0%})")
        return "; ".join(told) or None

    @classmethod
    def forecast(cls, config: RunConfig) -> Plan:
        plan = make_plan(config, items=len(open_source(config)), world_size=processes_wanted(config.engine))
        if config.start.weights is None:
            return plan
        try:
            begun = make_trainable(config, plan, local_files_only=True)[1]
        except WeightsNotFoundError as error:
            if as_path(config.start.weights) is not None:
                raise
            told: tuple[Derived, ...] = (Derived("taken over", "known after the download", str(error)),)
        else:
            told = begun.told if begun is not None else ()
        return dataclasses.replace(plan, derived=(*plan.derived, *told))

    @classmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path | None = None) -> Method:
        config = parse_config(values)
        begun = WarmStart.read(directory) if directory is not None and (directory / START).is_file() else None
        return make_trainable(config, make_plan(config, items=1, world_size=1), begun=begun)[0]


def pretrain(config: RunConfig, run_dir: Path, *, longer: bool = False) -> Outcome | None:
    """Pretrain from the start or from the last whole checkpoint, then write report and weights; see `TrainingRun`.

    Returns how the run ended; None in every process but the first.
    """
    return Pretraining(config, run_dir, longer=longer).run()


class Parts(NamedTuple):
    """What a run is made of, on one process: derived numbers, what is trained, what feeds it, what it starts from."""

    plan: Plan
    method: Method
    batches: ClipBatches | ReplayedBatches
    begun: WarmStart | None = None


def make_trainable(
    config: RunConfig, plan: Plan, *, begun: WarmStart | None = None, local_files_only: bool = False
) -> tuple[Method, WarmStart | None]:
    """Make the method of a configuration, its weights drawn from the run's seed, or those of `start.weights`.

    Returns the method, and what it starts from; the other arguments are those of `warm_start`.
    """

    def make(model: Mapping[str, Any]) -> Method:
        torch.manual_seed(config.seed)
        return make_method(
            config.method.name,
            config.method,
            model,
            plan.run_length,
            config.compat,
            views=config.views,
            lr_batch_size=plan.lr_batch_size,
        )

    if config.start.weights is None:
        return make(config.model), None
    return warm_start(config, make, begun=begun, local_files_only=local_files_only)


def open_source(config: RunConfig, *, directory: Path | None = None, part: str = "") -> ClipSource:
    """Open the source that gives what the method asks for; see `build_source`. `directory` is the run's."""
    needs = config.needs
    kept = {} if directory is None else {"index_cache": directory / VIDEO_INDEX, "shards": directory / SHARDS / part}
    return build_source(config.data, frames=needs.frames, flow=bool(needs.flow), seed=config.seed, **kept)


def build_parts(
    config: RunConfig,
    *,
    rank: int = 0,
    world_size: int = 1,
    device: torch.device | str = "cpu",
    directory: Path | None = None,
    begun: WarmStart | None = None,
) -> Parts:
    """Open the data and make everything that a run needs, for this process of all.

    The run's `directory` keeps lists of frames and of shards, and what was unreachable; `begun` is what it started
    from, where it has a checkpoint of its own.

    Raises:
        ConfigError: The visits of a step cannot be shared by the processes, or the run cannot start from its weights.
        ValueError: There is nothing there that can be read, or the architecture does not suit the method.
    """
    source = open_source(config, directory=directory)
    plan = make_plan(config, items=len(source), world_size=world_size)
    method, begun = make_trainable(config, plan, begun=begun)
    if config.data.source == "features":
        if plan.replayed_visits:
            raise ConfigError("replay needs frames, which data.source=features does not provide; set replay.share=0")
        method.check_features(source.fingerprint())

    def batches(source: ClipSource, data: DataSettings, visits: int, seed: int, part: str = "") -> ClipBatches:
        return ClipBatches(
            source,
            data=data,
            needs=config.needs,
            seed=seed,
            run_length=part_of(plan.run_length, visits),
            rank=rank,
            world_size=world_size,
            accumulate=config.engine.accumulate,
            compat=config.compat,
            pin_memory=torch.device(device).type == "cuda",
            device=device,
            misses=directory and directory / SHARDS / part / MISSES,
        )

    replayed, visits = plan.replayed_visits, plan.run_length.visits_per_step
    new = batches(source, config.data, visits - replayed, config.seed)
    if not replayed:
        return Parts(plan, method, new, begun)
    replay = _replay_config(config)
    again = open_source(replay, directory=directory, part=REPLAY)
    return Parts(plan, method, ReplayedBatches(new, batches(again, replay.data, replayed, replay.seed, REPLAY)), begun)


def _replay_config(config: RunConfig) -> RunConfig:
    """Return the configuration with the replayed data and their seed in place of the run's own."""
    return config.model_copy(update={"data": config.replay.data(config.data), "seed": replay_seed(config.seed)})


class Probing:
    """The configuration's probes as one of the engine's: held-out data is made when it is first needed."""

    name = "probe"

    def __init__(self, config: RunConfig) -> None:
        self.every, self._config = config.probes.every_steps, config
        self._probes: dict[str, Probe] | None = None

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        network = cast(Any, cast(Method, trainable).readable)
        if self._probes is None:
            settings, patch_size = self._config.probes, network.config.patch_size
            processor = getattr(network, "image_processor", None)
            seen = {"patch_size": patch_size, "normalisation": processor.normalisation if processor else IMAGENET}
            rendered = render_pairs(self._config.data.world, held_out_seeds(settings.worlds))
            self._probes = make_probes(settings, held_out_pairs(rendered, size=settings.size, **seen), **seen)
        return measure(self._probes, network)
