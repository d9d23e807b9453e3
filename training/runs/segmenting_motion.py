"""Runs that learn to segment from motion: configuration, derived numbers, the run, measurements during it."""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from statistics import fmean
from typing import Any, ClassVar, Literal, cast

import numpy as np
import torch
from PIL import Image
from pydantic import Field

from midway_hub.media.drawing import strip
from midway_hub.media.files import read_json, write_text
from midway_hub.media.flow import flow_picture
from midway_hub.models.motion_segmenter import ENCODER, MotionSegmenter, MotionSegmenterConfig, is_segmenter
from midway_hub.motion_masks import segmenter_folder
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.clip import ClipSource, SampleError
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.synthetic import held_out_seeds
from midway_hub.training.engine.processes import processes_wanted
from midway_hub.training.engine.protocol import Derived, Plan, RunLength, share_of_step
from midway_hub.training.evaluation import motion
from midway_hub.training.recipes.configuration import Configuration, validate
from midway_hub.training.runs.finetuning import ARCHITECTURE, Evaluating
from midway_hub.training.runs.run import READING_CLIPS, SHARDS, VIDEO_INDEX, TrainingRun
from midway_hub.training.tasks.base import Architecture, WeightsSettings
from midway_hub.training.tasks.config import EvaluationSettings
from midway_hub.training.tasks.motion import FRAMES, MotionBatches, MotionData, MotionSettings, MotionTask

SAMPLES = 3
TAKEN = 4  # frames of a held-out synthetic scene's clip


class MotionStart(WeightsSettings):
    """What the weights are before the run: `weights` may also name an encoder of timm's, `timm:NAME`, or a segmenter
    that such a run exported (`motion_segmenter_pico`: the one in the package), which is then trained on."""

    model: Architecture = Field(default_factory=dict)
    """Encoder architecture if `weights` is null: keyword arguments of `MidwayConfig`."""

    freeze: bool = False
    """Freeze the encoder and train only the decoder."""


class MotionEvaluation(EvaluationSettings):
    """Measurements of masks while training."""

    lowest: ClassVar[dict[str, bool]] = {"motion/j": False}

    dataset: str | tuple[str, ...] = "world"
    """Videos with ground-truth masks: `davis2016/val`, `stv2`, `fbms`, `folder`, or `world` (held-out synthetic
    scenes).
    """

    limit: int = Field(default=16, ge=1)
    """Evaluate only the first this many videos of each dataset."""


class MotionConfig(Configuration):
    """Everything that decides what such a run does. An epoch is a pass over the videos."""

    kind: Literal["segment_motion"] = "segment_motion"

    start: MotionStart = MotionStart()
    """Initial weights, and which of them are trained."""

    task: MotionSettings = MotionSettings()
    """Decoder, loss and optimization."""

    data: MotionData = MotionData()
    """Source of the frames and of their optical flow."""

    evaluation: MotionEvaluation = MotionEvaluation()
    """Evaluation during training."""


def make_motion_plan(config: MotionConfig, *, items: int, world_size: int) -> Plan:
    """Work out steps, epochs and batch for a data source of so many videos or synthetic scenes.

    Raises:
        ConfigError: The visits of a step cannot be divided among processes and micro-batches.
    """
    data, accumulate = config.data, config.engine.accumulate
    share = share_of_step(data.visits_per_step, "data.visits_per_step", world_size=world_size, accumulate=accumulate)
    clips = data.visits_per_step * data.pairs_per_visit
    per_epoch = max(1, round((data.epoch_pairs or items) / clips))
    run_length = RunLength(config.total_steps(per_epoch), per_epoch, clips, data.visits_per_step)
    return Plan(run_length, clips, share, tuple(_reasons(config, run_length, items, world_size)))


def _reasons(config: MotionConfig, run_length: RunLength, items: int, world_size: int) -> Iterator[Derived]:
    data, task, start = config.data, config.task, config.start
    each = f"{data.visits_per_step} videos x {data.pairs_per_visit} clips (data.pairs_per_visit)"
    yield Derived("processes", world_size, "as launched")
    yield Derived("items in the data", items, f"data.source={data.source}")
    yield Derived("clips per step", run_length.batch_size, each)
    told = f"{data.frames} per clip (data.frames), each with flow to the other{'s' * (data.frames > 2)}"
    yield Derived("frames per step", data.frames * run_length.batch_size, told)
    yield Derived("steps", run_length.steps, config.told_steps(run_length.steps_per_epoch))
    yield Derived("size of a frame", "x".join(map(str, data.size)), "data.size")
    yield Derived("flow by", data.flow.provider, "data.flow.provider")
    yield Derived("peak learning rate", task.optimization.lr, "task.optimization.lr, not scaled by batch size")
    yield Derived(
        "warm-up steps", task.optimization.rising_steps(run_length), "task.optimization, capped at the run length"
    )
    yield Derived("starts from", start.weights or "an untrained encoder", "start.weights")
    yield Derived("trains", "the decoder" if start.freeze else "everything", f"start.freeze={start.freeze}")


class SegmentingMotion(TrainingRun[MotionConfig]):
    """A run that learns to segment from motion."""

    kind, settings = "segment_motion", MotionConfig
    changeable = (*READING_CLIPS, "evaluation")

    def open(self) -> None:
        config, fabric, directory = self.config, self.fabric, self.directory
        source = open_clips(config, index_cache=directory / VIDEO_INDEX, shards=directory / SHARDS)
        self.plan = make_motion_plan(config, items=len(source), world_size=fabric.world_size)
        restored = self.resumes and (directory / ARCHITECTURE).is_file()
        model = _restored(directory) if restored else starting_segmenter(config)
        self.trainable = MotionTask(model, config.task, self.plan.run_length, freeze=config.start.freeze)
        normalisation = model.image_processor.normalisation
        self.batches = MotionBatches(
            source, data=config.data, device=fabric.device, normalisation=normalisation, **self.share()
        )
        self.probes = [Evaluating(config.evaluation, self._open)] if config.evaluation.every_steps else []
        self.keep = config.evaluation.best_by()

    def inspect_data(self) -> dict[str, Any]:
        config = self.config
        source = open_clips(config)
        make_motion_plan(config, items=len(source), world_size=processes_wanted(config.engine))
        for name in config.evaluation.names() if config.evaluation.every_steps else ():
            self._open(name)
        return source.fingerprint()

    def on_open(self) -> None:
        super().on_open()
        model = cast(MotionTask, self.trainable).network.model
        write_text(self.directory / ARCHITECTURE, model.config.to_json_string(use_diff=False))

    def save_samples(self, folder: Path) -> None:
        """Write the second frame of a few clips, and the flow that leads out of it."""
        batches, draw = cast(MotionBatches, self.batches), np.random.default_rng(0)
        for index in range(min(SAMPLES, len(batches.source))):
            try:
                seen = batches.sample(index, draw)
            except SampleError:
                continue  # the run itself says what cannot be read
            frame = Image.fromarray(seen[FRAMES][1].permute(1, 2, 0).numpy())
            others = [j for j in range(len(seen[FRAMES])) if j != 1]
            flows = [(f"to frame {j}", flow_picture(seen[f"flow/1/{j}"].permute(1, 2, 0).numpy())) for j in others]
            strip([("frame 1", frame), *flows]).save(folder / f"{index}.jpg", quality=85)

    def _open(self, name: str) -> Callable[[Any], dict[str, float]]:
        """Return what measures J, from 0 to 1, on a dataset of videos with masks."""
        evaluation, size = self.config.evaluation, min(self.config.data.size)
        videos: motion.MovingVideos
        if name == "world":
            videos = motion.WorldVideos(self.config.data.world, held_out_seeds(evaluation.limit), frames=TAKEN)
        elif evaluation.root is None:
            raise ConfigError(f"evaluation.dataset={name} is read from files; set evaluation.root=FOLDER")
        else:
            videos = motion.open_moving_videos(name, evaluation.root)

        def measure(model: Any) -> dict[str, float]:
            masks = motion.SegmenterMasks(model, short_side=size, merge="motion" if name == "world" else "looks")
            chosen = range(min(evaluation.limit, len(videos)))
            return {"motion/j": fmean(motion.measure_video(videos[number], masks)[0]["j"] for number in chosen)}

        return measure

    @classmethod
    def forecast(cls, config: MotionConfig) -> Plan:
        return make_motion_plan(config, items=len(open_clips(config)), world_size=processes_wanted(config.engine))

    @classmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path) -> MotionTask:
        config = validate(MotionConfig, values, stored=True)
        run_length = make_motion_plan(config, items=1, world_size=1).run_length
        return MotionTask(_restored(directory), config.task, run_length, freeze=config.start.freeze)


def open_clips(config: MotionConfig, **kept: Path | None) -> ClipSource:
    return build_source(config.data, frames=config.data.needs().frames, flow=True, seed=config.seed, **kept)


def starting_segmenter(config: MotionConfig) -> MotionSegmenter:
    """Make the network that a run trains: new parts are drawn from the run's seed."""
    start, decoder = config.start, config.task.decoder.model_dump()
    torch.manual_seed(config.seed)
    if start.weights is None:
        encoder = {name: value for name, value in start.model.items() if name in ENCODER}
        model = MotionSegmenter(MotionSegmenterConfig(vit=encoder, **decoder))
    elif is_segmenter(segmenter_folder(start.weights)):
        model = MotionSegmenter.from_pretrained(segmenter_folder(start.weights))
    else:
        model = MotionSegmenter.standing_on(start.weights, revision=start.revision, **decoder)
    height, width = config.data.size
    if height % model.patch_size or width % model.patch_size:
        raise ConfigError(
            f"data.size is {height}x{width}; both sides must be multiples of the encoder's patch size, "
            f"{model.patch_size}"
        )
    return model


def _restored(run_dir: Path) -> MotionSegmenter:
    architecture = read_json(run_dir / ARCHITECTURE, "resume the run to rewrite it")
    return MotionSegmenter(MotionSegmenterConfig.from_dict(architecture))
