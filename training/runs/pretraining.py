"""Pretraining runs: building the data, the method and the probes from a configuration."""

import dataclasses
import logging
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple, cast

import numpy as np
import torch

from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.listing import files_below
from midway_hub.hub import WeightsNotFoundError
from midway_hub.hub.sources import as_path
from midway_hub.media.clip import size_of
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.clip import ClipSource, SampleError
from midway_hub.training.data.examples import example_batches
from midway_hub.training.data.footage import choose_held_out
from midway_hub.training.data.loader import ClipBatches, ReplayedBatches, part_of, replay_seed
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.shards.source import ShardSource
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.sources.continuity import check_videos
from midway_hub.training.data.sources.frames import FrameSource
from midway_hub.training.data.sources.videos import VideoSource, find_videos
from midway_hub.training.data.views import contact_sheet, draw_views
from midway_hub.training.engine.batch_norm import synchronise_batch_norm
from midway_hub.training.engine.loop import Outcome, run_probes
from midway_hub.training.engine.processes import processes_wanted
from midway_hub.training.engine.protocol import Derived, Plan
from midway_hub.training.engine.protocol import Probe as EngineProbe
from midway_hub.training.evaluation.probes.labels import ProbeLabels, open_probe_labels
from midway_hub.training.evaluation.probes.learning import ERROR, SPREAD, shows_learning
from midway_hub.training.evaluation.probes.scenes import ProbeSettings, read_labelled_folder
from midway_hub.training.methods import Method, make_method
from midway_hub.training.methods.extra_losses import check_losses
from midway_hub.training.recipes.configuration import validate
from midway_hub.training.report.page import LEARNING_IMAGES
from midway_hub.training.runs.cached_videos import cache_frames, cache_videos, cached_sources, with_flow_cache
from midway_hub.training.runs.cmp_validation import CmpValidation
from midway_hub.training.runs.held_out import check_not_learned
from midway_hub.training.runs.pretraining_config import RunConfig, make_plan
from midway_hub.training.runs.probes import LabelProbe, SceneProbe
from midway_hub.training.runs.run import CLIP_LOADING_KEYS, SHARDS, VIDEO_INDEX, TrainingRun, last_values
from midway_hub.training.runs.scores import MIN_MIOU_GAIN, Score, ScoreMonitor
from midway_hub.training.runs.validation import INITIAL_METRICS, HeldOutFootage, Validation, total_warmup_steps
from midway_hub.training.runs.verdict import Finding
from midway_hub.training.runs.warm_start import START, WarmStart, warm_start

_log = logging.getLogger("midway_hub")

NUM_PREVIEWS = 3  # samples that a run saves as images
STATISTICS_PAIRS = 512  # the most that `Method.fit_statistics` gets
FRAME_RATE_TOLERANCE = 0.05  # relative; 29.97 is 30
HELD_OUT_FRAMES = "held_out_frames.json"  # file with the first held-out frame of each video, if no cache has them
MISSES = "misses.jsonl"  # file in the `SHARDS` folder that records what was unreachable
REPLAY = "replay"  # subfolder of the `SHARDS` folder for the replayed data
DENSE_SCORE = Score("dense/linear/miou", "mIoU of patches on probes.images", min_gain=MIN_MIOU_GAIN / 100)


class Pretraining(TrainingRun[RunConfig]):
    """A pretraining run.

    Attributes:
        start_record: The record of the checkpoint that the run started from; None if it started from scratch.
    """

    kind = "pretrain"
    settings = RunConfig
    changeable = (*CLIP_LOADING_KEYS, "data.required_frame_rate", "probes", "validation.every_steps")
    how_to_measure = "`compare` scores the features beside those of the untrained network"

    def __init__(self, config: RunConfig, directory: Path, *, longer: bool = False) -> None:
        super().__init__(config, directory, longer=longer)
        self.start_record: WarmStart | None = None
        self._first_held_out: dict[str, int] | None = None  # of each video, if no cache records it

    def open(self) -> None:
        config = self.config
        fabric = self.fabric

        # Check the inputs
        check_losses(getattr(config.method, "extra_losses", ()))
        labels = _open_labels(config, resumes=self.resumes)  # before the videos are decoded, which takes a while
        if not self.resumes:
            self.collectives.on_rank_zero(lambda: _check_new_data(config, labels), slow=True)
        if config.data.source in ("frames", "webdataset", "huggingface"):
            self._check_frames()
        elif config.data.source == "videos" and not (config.feature_cache or config.frame_cache or self.resumes):
            self.collectives.on_rank_zero(self._check_videos, slow=True)  # a cache scans them all

        # A resumed run reads the record of its warm start instead of loading the initial weights again
        start_record = WarmStart.read(self.directory) if config.start.weights is not None and self.resumes else None

        # Fill the cache, if any, and build the data and the method
        if config.feature_cache is not None:
            self.collectives.on_rank_zero(lambda: self._cache_features(start_record), slow=True)
        elif config.frame_cache is not None:
            self.collectives.on_rank_zero(self._cache_frames, slow=True)
        elif config.validation.held_out and config.data.source == "videos":
            self._first_held_out = self.collectives.on_rank_zero(self._choose_held_out, slow=True)
        parts = build_parts(
            config,
            rank=fabric.global_rank,
            world_size=fabric.world_size,
            device=fabric.device,
            directory=self.directory,
            start_record=start_record,
            first_held_out=self._first_held_out,
        )
        self.plan = parts.plan
        self.trainable = parts.method
        self.batches = parts.batches
        self.start_record = parts.start_record

        # Modules that start from scratch may need statistics of the data
        if not self.resumes and (self.start_record is None or self.start_record.new):
            source = cast(ClipBatches, self.batches).source
            count = min(STATISTICS_PAIRS, self.plan.run_length.steps * self.plan.run_length.batch_size)
            parts.method.fit_statistics(example_batches(source, config.needs, count))

        if self.start_record is not None:
            self.start = self.start_record.identity
            if fabric.is_global_zero:
                for line in self.start_record.told:
                    _log.info("%s: %s", line.name, line.value)

        if fabric.world_size > 1 and parts.method.shares_batch_norm:
            synchronise_batch_norm(parts.method.network, fabric.device)
        self.alike = config.compat.ranks_with_same_seed
        self.probes = [*self._make_probes(labels)]
        self.monitor = self._make_monitor(parts)

    def check_resumable(self) -> None:
        super().check_resumable()
        if self.config.compat.same_seed_on_every_rank:
            self.earlier.check_samples(self.config.compat.authors_ranks, self.config.typed_keys)

    def _check_frames(self) -> None:
        """For images without a frame rate: say which is assumed, and refuse photographs as footage."""
        config = self.config
        data = config.data
        if data.frame_times is not None or "data.frame_rate" in config.typed_keys:
            return
        if self.fabric.is_global_zero and data.source == "frames":
            _log.info("assuming %g frames per second; set data.frame_rate if that is wrong", data.frame_rate)
        if not self.resumes and config.needs.frames.count > 1:
            cast(FrameSource | ShardSource, open_source(config)).check_continuity()

    def _check_videos(self) -> None:
        if self.config.needs.frames.count > 1:
            paths = [path for _, path in cast(VideoSource, open_source(self.config)).files]
            check_videos(paths, reader=self.config.data.reader)

    def _make_probes(self, labels: ProbeLabels | None) -> Iterator[ScoreMonitor | SceneProbe]:
        config = self.config
        steps = self.plan.run_length.steps
        if labels is not None:
            if self.fabric.is_global_zero:
                _log.info("linear probe on %s", labels.description)
            probe = LabelProbe(labels, steps, config.validation.every_steps)
            yield ScoreMonitor(probe, probe.score, self.directory, labels.checksum)

        settings = config.probes
        if settings.images is not None and settings.dense:
            if not settings.every_steps:  # only the images, at the start and the end
                disabled = dict.fromkeys(("coarse_flow", "prediction", "rank"), False)
                settings = settings.model_copy(update={"every_steps": steps, "worlds": 2, **disabled})
            dense = SceneProbe(settings, config.data.world)
            measured_on = settings.model_dump(mode="json", include={"images", "labels", "size"})
            yield ScoreMonitor(dense, DENSE_SCORE, self.directory, measured_on)
        elif settings.every_steps:
            yield SceneProbe(settings, config.data.world)

    def _make_monitor(self, parts: Parts) -> Validation | None:
        config = self.config
        if config.feature_cache is not None:
            key, fraction = "feature_cache.held_out", config.feature_cache.held_out
        else:
            key, fraction = "validation.held_out", config.validation.held_out
        can_hold_out = config.data.source == "videos" or config.frame_cache or config.feature_cache
        if fraction and can_hold_out and parts.held_out is None and self.fabric.is_global_zero:
            _log.warning("no footage is held out: %s=%g needs a longer video, or a second one", key, fraction)

        if parts.held_out is None and not 0 < config.validation.every_steps <= self.plan.run_length.steps:
            return None
        if config.method.name == "cmp" and parts.held_out is not None:
            return CmpValidation(config, parts.method, self.directory, parts.held_out)
        return Validation(config, parts.method, self.directory, parts.held_out)

    def _choose_held_out(self) -> dict[str, int]:
        """Return the first held-out frame of each video that has any; a resumed run reads its earlier choice."""
        file = self.directory / HELD_OUT_FRAMES
        if self.resumes and file.is_file():
            return read_json(file, "remove it to choose the frames again")
        data = self.config.data
        videos = find_videos(Path(str(data.path)), data.pattern)
        return choose_held_out(
            videos,
            data.gap,
            held_out=self.config.validation.held_out,
            reader=data.reader,
            frames=self.config.needs.frames,
        )

    def _cache_features(self, start_record: WarmStart | None) -> None:
        method, _ = make_trainable(
            self.config, _plan_on_data(self.config, self.fabric.world_size), start_record=start_record
        )
        cache_videos(self.config, method, self.directory, self.fabric.device)

    def _cache_frames(self) -> None:
        length = _plan_on_data(self.config, self.fabric.world_size).run_length
        cache_frames(self.config, self.directory, pairs=length.steps * length.batch_size)

    def inspect_data(self) -> dict[str, Any]:
        config = self.config
        labels = _open_labels(config, resumes=self.resumes)
        if not self.resumes:
            _check_new_data(config, labels)
        source = open_source(config)
        plan = make_plan(config, items=len(source), world_size=processes_wanted(config.engine))
        if not plan.replayed_visits:
            return source.fingerprint()
        return {**source.fingerprint(), "replay": open_source(_replay_config(config)).fingerprint()}

    def on_open(self) -> None:
        super().on_open()
        if self.start_record is not None:
            self.start_record.write(self.directory)
        if self._first_held_out is not None:
            write_json(self.directory / HELD_OUT_FRAMES, self._first_held_out)
        if not self.resumes:  # a failed start may have left one, of other videos
            (self.directory / INITIAL_METRICS).unlink(missing_ok=True)
            self._draw("before training")

    def on_finish(self, checkpoint: Path) -> None:
        super().on_finish(checkpoint)
        self._draw("after training")

    def _draw(self, moment: str) -> None:
        if isinstance(self.monitor, Validation):
            self.monitor.draw(self.directory / LEARNING_IMAGES[moment])

    def derived(self) -> Sequence[Derived]:
        return (*self.plan.derived, *(self.start_record.told if self.start_record is not None else ()))

    def save_samples(self, folder: Path) -> None:
        generator = np.random.default_rng(self.seed)
        source = cast(ClipBatches, self.batches).source
        for index in range(min(NUM_PREVIEWS, len(source))):
            try:
                (clip,) = source.clips(index, 1, generator)
            except SampleError:
                continue  # training reports unreadable items
            draw = draw_views(self.config.needs, size_of(clip.first), generator)
            contact_sheet(clip, draw).save(folder / f"{index}.jpg", quality=85)

    def late_probes(self) -> list[EngineProbe]:
        probes = super().late_probes()
        if self.stored is not None and self.stored.probes != self.config.probes:
            probes += [probe for probe in self.probes if probe.name == SceneProbe.name and probe not in probes]
        if self.monitor is not None and not self._last_validation():
            probes.append(self.monitor)
        return probes

    def warmup_steps(self) -> int:
        return total_warmup_steps(cast(Method, self.trainable))

    def findings(self) -> list[Finding]:
        findings = super().findings()
        metrics = self._last_validation()
        if not isinstance(self.monitor, Validation) or SPREAD not in metrics:
            return findings

        initial = self.monitor.initial_metrics()
        review = self.monitor.review(self.run_length.steps, metrics)
        probe_rose = any(finding.is_gain for finding in findings)  # then the features have not collapsed
        failures = [kind for kind in review.warnings if not (kind == "collapse" and probe_rose)]
        if ERROR not in initial or ERROR not in metrics:
            return [*findings, Finding(review.summary, failures=failures)]
        change = f"the prediction error relative to copying went from {initial[ERROR]:.3f} to {metrics[ERROR]:.3f}"
        return [*findings, Finding(review.summary, shows_learning(metrics, initial), change, failures)]

    def learned(self) -> str:
        fallback = None if SPREAD in self._last_validation() else self._describe_scenes()
        return "; ".join(filter(None, [super().learned(), fallback]))

    def _last_validation(self) -> dict[str, float]:
        return last_values(self.directory, f"{Validation.name}/")

    def _describe_scenes(self) -> str | None:
        """Summarise the probes on held-out synthetic scenes, for a run without a validation."""
        metrics = last_values(self.directory, "probe/")

        # If the run did not probe its dynamics, do that now on a few scenes
        if not any("error_over_trivial" in name for name in metrics) and cast(Method, self.trainable).dynamics:
            settings = ProbeSettings(worlds=4, size=self.config.probes.size, coarse_flow=False, dense=False, rank=False)
            probe = SceneProbe(settings, self.config.data.world)
            metrics |= run_probes([probe], self.trainable, self.fabric.device)[0]

        # The dense prediction should beat copying the first frame
        findings = []
        ratios = [value for name, value in metrics.items() if name.endswith("error_over_trivial")]
        if ratios:
            verdict = "the dynamics beat copying" if min(ratios) < 1 else "the dynamics do not predict motion yet"
            findings.append(f"{verdict}: prediction error is {min(ratios):.2f}x that of copying the first frame")

        # The linear probe should beat the majority class
        accuracy = metrics.get("dense/linear/accuracy")
        if accuracy is not None and self.config.probes.images is None:
            baseline = metrics["dense/majority/accuracy"]
            findings.append(f"linear probe accuracy on patches is {accuracy:.0%} (majority class: {baseline:.0%})")
        return f"on synthetic scenes, {'; '.join(findings)}" if findings else None

    @classmethod
    def forecast(cls, config: RunConfig) -> Plan:
        _open_labels(config)
        plan = _plan_on_data(config, processes_wanted(config.engine))
        if config.start.weights is None:
            return plan

        # Add which weights would be loaded, if the checkpoint is available locally
        try:
            _, start_record = make_trainable(config, plan, local_files_only=True)
            summary = start_record.told if start_record is not None else ()
        except WeightsNotFoundError as error:
            if as_path(config.start.weights) is not None:
                raise
            summary = (Derived("taken over", "known after the download", str(error)),)
        return dataclasses.replace(plan, derived=(*plan.derived, *summary))

    @classmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path | None = None) -> Method:
        config = validate(RunConfig, values)
        start_record = WarmStart.read(directory) if directory is not None and (directory / START).is_file() else None
        method, _ = make_trainable(config, make_plan(config, items=1, world_size=1), start_record=start_record)
        return method


def pretrain(config: RunConfig, run_dir: Path, *, longer: bool = False) -> Outcome | None:
    """Pretrain, resuming from the last complete checkpoint in `run_dir` if any, then write the report and export.

    See `TrainingRun` for the arguments and errors.

    Returns:
        How the run ended; None in every process but the first.
    """
    return Pretraining(config, run_dir, longer=longer).run()


class Parts(NamedTuple):
    """The components of a pretraining run in one process.

    `start_record` is None for a run from scratch, and `held_out` for one that trains on all of its data.
    """

    plan: Plan
    method: Method
    batches: ClipBatches | ReplayedBatches
    start_record: WarmStart | None = None
    held_out: HeldOutFootage | None = None


def make_trainable(
    config: RunConfig, plan: Plan, *, start_record: WarmStart | None = None, local_files_only: bool = False
) -> tuple[Method, WarmStart | None]:
    """Build the method, with weights initialised from the run's seed or loaded from `start.weights`.

    `start_record` and `local_files_only` are passed to `warm_start`.

    Returns:
        The method, and the record of its warm start, which is None without `start.weights`.
    """

    def build_method(architecture: Mapping[str, Any]) -> Method:
        torch.manual_seed(config.seed)
        return make_method(
            config.method.name,
            config.method,
            architecture,
            plan.run_length,
            config.compat,
            views=config.views,
            lr_batch_size=plan.lr_batch_size,
        )

    if config.start.weights is None:
        return build_method(config.model), None
    return warm_start(config, build_method, start_record=start_record, local_files_only=local_files_only)


def open_source(config: RunConfig, *, directory: Path | None = None, part: str = "") -> ClipSource:
    """Open the data source, with the frames and flow that the method needs; see `build_source`.

    Args:
        config: The run's configuration.
        directory: The run directory, which stores the frame indexes and the list of shards; None: no run directory.
        part: Subfolder for the list of shards, if a run has a second source.
    """
    needs = config.needs
    return build_source(
        config.data,
        frames=needs.frames,
        flow=bool(needs.flow),
        seed=config.seed,
        index_cache=None if directory is None else directory / VIDEO_INDEX,
        shards=None if directory is None else directory / SHARDS / part,
    )


def _plan_on_data(config: RunConfig, world_size: int) -> Plan:
    """Return the plan of a run, for which the data are opened to count their items."""
    return make_plan(config, items=len(open_source(config)), world_size=world_size)


def build_parts(
    config: RunConfig,
    *,
    rank: int = 0,
    world_size: int = 1,
    device: torch.device | str = "cpu",
    directory: Path | None = None,
    start_record: WarmStart | None = None,
    first_held_out: Mapping[str, int] | None = None,
) -> Parts:
    """Open the data, and build the plan, the method and the batches for one process.

    Args:
        config: The run's configuration.
        rank: Index of this process.
        world_size: Number of processes.
        device: The training device.
        directory: The run directory, which stores the frame indexes, the state of shards, and cached features.
        start_record: For a resumed run, the record of its warm start; `start.weights` is then not loaded.
        first_held_out: For videos that are not cached, the frames not to train on; see `VideoSource.split`.

    Raises:
        ConfigError: The visits of a step cannot be divided among the processes, or `start.weights` does not fit.
        ValueError: The source has no readable data, or the architecture does not suit the method.
    """
    source = open_source(config, directory=directory)
    plan = make_plan(config, items=len(source), world_size=world_size)
    method, start_record = make_trainable(config, plan, start_record=start_record)
    held_out = None
    if (config.feature_cache or config.frame_cache) and directory is not None:
        source, held_out = cached_sources(config, directory, source.fingerprint())
    elif first_held_out:
        source, held_out_videos = cast(VideoSource, source).split(first_held_out)
        whole = list(first_held_out.values()).count(0)
        held_out = HeldOutFootage(held_out_videos, ends=len(first_held_out) - whole, whole=whole)
    if config.data.source == "features":
        if plan.replayed_visits:
            raise ConfigError("replay needs frames, which data.source=features does not provide; set replay.share=0")
        method.check_features(source.fingerprint())

    def build_batches(source: ClipSource, data: DataSettings, visits: int, seed: int, part: str = "") -> ClipBatches:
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
            compiled=bool(config.engine.compile),
        )

    # The visits of a step are divided between the run's own data and the replayed data
    new_visits = plan.run_length.visits_per_step - plan.replayed_visits
    new_batches = build_batches(source, with_flow_cache(config, directory), new_visits, config.seed)
    batches: ClipBatches | ReplayedBatches = new_batches
    if plan.replayed_visits:
        replay = _replay_config(config)
        replay_source = open_source(replay, directory=directory, part=REPLAY)
        batches = ReplayedBatches(
            new_batches, build_batches(replay_source, replay.data, plan.replayed_visits, replay.seed, REPLAY)
        )
    return Parts(plan=plan, method=method, batches=batches, start_record=start_record, held_out=held_out)


def _open_labels(config: RunConfig, *, resumes: bool = False) -> ProbeLabels | None:
    """Check the labelled images of a run, and return those of `validation.labels`.

    Raises:
        ConfigError: They are missing or unusable. `probes.images` is not checked for a run that `resumes`.
    """
    probes = config.probes
    if probes.images and probes.labels and probes.dense and not resumes:
        try:
            read_labelled_folder(probes.images, probes.labels, size=32)
        except (OSError, ValueError) as error:
            raise ConfigError(f"probes.images={probes.images}: {error}") from error

    folder = config.validation.labels
    try:
        return None if folder is None else open_probe_labels(folder)
    except (OSError, ValueError) as error:
        raise ConfigError(f"validation.labels={folder}: {error}") from error


def _check_new_data(config: RunConfig, labels: ProbeLabels | None) -> None:
    """Raise a ConfigError if the footage lacks the required frame rate, or contains images that are scored."""
    _check_frame_rate(config)

    scored: dict[str, Iterable[Path]] = {}
    if labels is not None:
        scored[f"validation.labels={config.validation.labels}"] = labels.val_files
    probes = config.probes
    if probes.images and probes.labels and probes.dense:
        scored[f"probes.images={probes.images}"] = (
            image
            for image in files_below(probes.images, links_last=True)
            if (probes.labels / image.relative_to(probes.images)).with_suffix(".png").is_file()
        )
    check_not_learned(_training_images(config), scored, remedy="exclude them with data.pattern")


def _training_images(config: RunConfig) -> Iterator[Path]:
    for each in (config, *([_replay_config(config)] if config.replay.share else [])):
        if each.data.source == "frames":
            source = cast(FrameSource, open_source(each))
            yield from (source.path / video.folder / name for video in source.folders for name in video.names)


def _check_frame_rate(config: RunConfig) -> None:
    data = config.data
    required = data.required_frame_rate
    has_own_gap = data.gap.unit == "seconds" or "data.gap.frames" in config.typed_keys
    if required is None or has_own_gap or data.source == "synthetic":
        return

    needs = f"this recipe counts its gap of {data.gap} at {required:g} frames per second"
    advice = f"extract the frames with `ffmpeg -i VIDEO -vf fps={required:g} FOLDER/frame_%06d.png`"
    if data.source == "frames" and data.frame_times is None and "data.frame_rate" not in config.typed_keys:
        raise ConfigError(
            f"{needs}, and image files do not state their rate; add data.frame_rate={required:g} if it is that, "
            f"and otherwise {advice}"
        )
    with suppress(SampleError):  # training reports it
        (clip,) = open_source(config).clips(0, 1, np.random.default_rng(0))
        rate = (clip.frames[-1] - clip.frames[0]) / clip.seconds if clip.seconds else required
        if not math.isclose(rate, required, rel_tol=FRAME_RATE_TOLERANCE):
            raise ConfigError(f"{needs}, but {clip.name} has {rate:.3g}; {advice}, or set data.gap yourself")


def _replay_config(config: RunConfig) -> RunConfig:
    """Return the configuration with the replayed data and their seed in place of the run's own."""
    return config.model_copy(update={"data": config.replay.data(config.data), "seed": replay_seed(config.seed)})
