"""Motion segmentation runs: configuration, plan, training and evaluation."""

from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from statistics import fmean
from typing import Any, ClassVar, Literal, cast

import numpy as np
import torch
from PIL import Image
from pydantic import Field

from midway_hub.experimental.motion_segmenter import ENCODER, MotionSegmenter, MotionSegmenterConfig
from midway_hub.hub.local_files import is_segmenter, segmenter_folder
from midway_hub.media.drawing import strip
from midway_hub.media.files import read_json, write_text
from midway_hub.media.flow import flow_picture
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.clip import ClipSource, SampleError
from midway_hub.training.data.sources import build_source
from midway_hub.training.data.synthetic import held_out_seeds
from midway_hub.training.engine.processes import processes_wanted
from midway_hub.training.engine.protocol import Derived, Plan, RunLength, share_of_step
from midway_hub.training.evaluation import motion
from midway_hub.training.experimental.motion import FRAMES, MotionBatches, MotionData, MotionSettings, MotionTask
from midway_hub.training.experimental.segmenter_masks import SegmenterMasks
from midway_hub.training.recipes.configuration import Configuration, validate
from midway_hub.training.runs.finetuning import ARCHITECTURE, evaluation_probes
from midway_hub.training.runs.run import CLIP_LOADING_KEYS, SHARDS, VIDEO_INDEX, TrainingRun
from midway_hub.training.runs.scores import MIN_MIOU_GAIN, Score
from midway_hub.training.tasks.base import Architecture, WeightsSettings
from midway_hub.training.tasks.config import EvaluationSettings

NUM_PREVIEWS = 3  # samples that a run saves as images
SCORE = Score("motion/j", "held-out J", min_gain=MIN_MIOU_GAIN / 100, threshold=0.5)  # as in the recall of DAVIS
HELD_OUT_FRAMES = 4  # frames per synthetic evaluation clip


class MotionStart(WeightsSettings):
    """The `start` section of a motion segmentation run.

    `weights` may also name a timm encoder (`timm:NAME`), or an exported segmenter to train further, such as the bundled
    `motion_segmenter_pico`.
    """

    model: Architecture = Field(default_factory=dict)
    """Encoder architecture if `weights` is null: keyword arguments of `MidwayConfig`."""

    freeze: bool = False
    """Freeze the encoder and train only the decoder."""


class MotionEvaluation(EvaluationSettings):
    """Evaluation of the masks during training."""

    lowest: ClassVar[dict[str, bool]] = {"motion/j": False}

    dataset: str | tuple[str, ...] = "world"
    """Videos with ground-truth masks: `davis2016/val`, `stv2`, `fbms`, `folder`, or `world` (held-out synthetic
    scenes).
    """

    limit: int = Field(default=16, ge=1)
    """Evaluate only the first this many videos of each dataset."""


class MotionConfig(Configuration):
    """Configuration of a motion segmentation run. An epoch is one pass over the videos."""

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
    """Compute the run length and batch sizes of a motion segmentation run.

    Args:
        config: The run's configuration.
        items: Number of videos or synthetic scenes in the data source.
        world_size: Number of processes.

    Raises:
        ConfigError: The visits of a step cannot be divided among processes and micro-batches.
    """
    data = config.data
    visits_per_micro_batch = share_of_step(
        data.visits_per_step, "data.visits_per_step", world_size=world_size, accumulate=config.engine.accumulate
    )

    clips_per_step = data.visits_per_step * data.pairs_per_visit
    steps_per_epoch = max(1, round((data.epoch_pairs or items) / clips_per_step))
    run_length = RunLength(
        steps=config.total_steps(steps_per_epoch),
        steps_per_epoch=steps_per_epoch,
        batch_size=clips_per_step,
        visits_per_step=data.visits_per_step,
    )
    return Plan(
        run_length=run_length,
        lr_batch_size=clips_per_step,
        visits_per_micro_batch=visits_per_micro_batch,
        derived=tuple(_explain_plan(config, run_length, items, world_size)),
    )


def _explain_plan(config: MotionConfig, run_length: RunLength, items: int, world_size: int) -> Iterator[Derived]:
    """Yield the plan's values for display, each with the reason for it."""
    data = config.data
    optimization = config.task.optimization
    start = config.start

    # Batch size and run length
    yield Derived("processes", world_size, "as launched")
    yield Derived("items in the data", items, f"data.source={data.source}")
    reason = f"{data.visits_per_step} videos x {data.pairs_per_visit} clips (data.pairs_per_visit)"
    yield Derived("clips per step", run_length.batch_size, reason)
    others = "others" if data.frames > 2 else "other"
    reason = f"{data.frames} per clip (data.frames), each with flow to the {others}"
    yield Derived("frames per step", data.frames * run_length.batch_size, reason)
    yield Derived("steps", run_length.steps, config.told_steps(run_length.steps_per_epoch))

    # Input
    yield Derived("size of a frame", "x".join(map(str, data.size)), "data.size")
    yield Derived("flow by", data.flow.provider, "data.flow.provider")

    # Learning rate
    yield Derived("peak learning rate", optimization.lr, "task.optimization.lr, not scaled by batch size")
    yield Derived("warm-up steps", optimization.rising_steps(run_length), "task.optimization, capped at the run length")

    # Weights
    yield Derived("starts from", start.weights or "an untrained encoder", "start.weights")
    yield Derived("trains", "the decoder" if start.freeze else "everything", f"start.freeze={start.freeze}")


class SegmentingMotion(TrainingRun[MotionConfig]):
    """A run of kind `segment_motion`, which trains a segmenter from optical flow."""

    kind = "segment_motion"
    settings = MotionConfig
    changeable = (*CLIP_LOADING_KEYS, "evaluation")

    def open(self) -> None:
        config = self.config
        fabric = self.fabric
        directory = self.directory
        source = open_clips(config, index_cache=directory / VIDEO_INDEX, shards=directory / SHARDS)
        self.plan = make_motion_plan(config, items=len(source), world_size=fabric.world_size)

        # Build the task; a resumed run does not load its initial weights again
        can_restore = self.resumes and (directory / ARCHITECTURE).is_file()
        model = _rebuild_segmenter(directory) if can_restore else starting_segmenter(config)
        self.trainable = MotionTask(model, config.task, self.plan.run_length, freeze=config.start.freeze)

        normalisation = model.image_processor.normalisation
        self.batches = MotionBatches(
            source, data=config.data, device=fabric.device, normalisation=normalisation, **self.batch_options()
        )
        self.probes = evaluation_probes(self, self._make_evaluator, SCORE)
        self.keep = config.evaluation.best_by()

    def inspect_data(self) -> dict[str, Any]:
        config = self.config
        source = open_clips(config)
        make_motion_plan(config, items=len(source), world_size=processes_wanted(config.engine))

        if config.evaluation.every_steps:
            for name in config.evaluation.names():
                self._make_evaluator(name)
        return source.fingerprint()

    def on_open(self) -> None:
        super().on_open()
        model = cast(MotionTask, self.trainable).network.model
        write_text(self.directory / ARCHITECTURE, model.config.to_json_string(use_diff=False))

    def save_samples(self, folder: Path) -> None:
        """Save the second frame of a few clips, with its flow to the other frames."""
        batches = cast(MotionBatches, self.batches)
        generator = np.random.default_rng(0)
        for index in range(min(NUM_PREVIEWS, len(batches.source))):
            try:
                clip = batches.sample(index, generator)
            except SampleError:
                continue  # training reports unreadable items

            frame = Image.fromarray(clip[FRAMES][1].permute(1, 2, 0).numpy())
            others = [j for j in range(len(clip[FRAMES])) if j != 1]
            flows = [(f"to frame {j}", flow_picture(clip[f"flow/1/{j}"].permute(1, 2, 0).numpy())) for j in others]
            strip([("frame 1", frame), *flows]).save(folder / f"{index}.jpg", quality=85)

    def _make_evaluator(self, name: str) -> Callable[[Any], dict[str, float]]:
        """Open the dataset `name`, and return a function that computes a segmenter's mean J (0 to 1) on it."""
        evaluation = self.config.evaluation
        short_side = min(self.config.data.size)

        videos: motion.MovingVideos
        if name == "world":
            videos = motion.WorldVideos(
                self.config.data.world, held_out_seeds(evaluation.limit), frames=HELD_OUT_FRAMES
            )
        elif evaluation.root is None:
            raise ConfigError(f"evaluation.dataset={name} is read from files; set evaluation.root=FOLDER")
        else:
            videos = motion.open_moving_videos(name, evaluation.root)

        def evaluate(model: Any) -> dict[str, float]:
            masks = SegmenterMasks(model, short_side=short_side, merge="motion" if name == "world" else "looks")
            indices = range(min(evaluation.limit, len(videos)))
            return {"motion/j": fmean(motion.measure_video(videos[index], masks)[0]["j"] for index in indices)}

        return evaluate

    @classmethod
    def forecast(cls, config: MotionConfig) -> Plan:
        return make_motion_plan(config, items=len(open_clips(config)), world_size=processes_wanted(config.engine))

    @classmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path) -> MotionTask:
        config = validate(MotionConfig, values, stored=True)
        run_length = make_motion_plan(config, items=1, world_size=1).run_length
        return MotionTask(_rebuild_segmenter(directory), config.task, run_length, freeze=config.start.freeze)


def open_clips(config: MotionConfig, **folders: Path | None) -> ClipSource:
    """Open the data source, with flow; `folders` are the `index_cache` and `shards` of `build_source`."""
    return build_source(config.data, frames=config.data.needs().frames, flow=True, seed=config.seed, **folders)


def starting_segmenter(config: MotionConfig) -> MotionSegmenter:
    """Build the segmenter that a run trains; new weights are initialised from the run's seed.

    Raises:
        ConfigError: `data.size` is not a multiple of the encoder's patch size.
    """
    start = config.start
    decoder = config.task.decoder.model_dump()

    # Start from scratch, from a trained segmenter, or from a pretrained encoder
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


def _rebuild_segmenter(run_dir: Path) -> MotionSegmenter:
    """Build the segmenter of an existing run from its saved architecture, to load a checkpoint into."""
    architecture = read_json(run_dir / ARCHITECTURE, "resume the run to rewrite it")
    return MotionSegmenter(MotionSegmenterConfig.from_dict(architecture))
