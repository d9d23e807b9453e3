"""A run of kind `moving_objects`: sample frames, cache their features and flow, and train the head."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from midway_hub import MidwayNetwork
from midway_hub._utils.progress import told
from midway_hub.media.drawing import strip
from midway_hub.media.outputs import save_picture
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.flow_provider.providers import MidwayFlow
from midway_hub.training.data.supervised import LoadingSettings, SupervisedBatches
from midway_hub.training.engine.processes import processes_wanted
from midway_hub.training.engine.protocol import Derived, Plan
from midway_hub.training.experimental.guess_what_moves import validation
from midway_hub.training.experimental.guess_what_moves.cache import CachedExamples, CachedFrame, FrameCache
from midway_hub.training.experimental.guess_what_moves.sampling import Sample, Selection, Videos, evenly_spaced
from midway_hub.training.experimental.guess_what_moves.settings import MovingObjectsConfig
from midway_hub.training.experimental.guess_what_moves.task import MovingObjectsTask, network_with_head
from midway_hub.training.recipes.configuration import validate
from midway_hub.training.runs.finetuning import FEATURES, read_architecture, write_architecture
from midway_hub.training.runs.run import TrainingRun, last_values
from midway_hub.training.runs.verdict import Finding
from midway_hub.training.tasks.config import plan_batches

logger = logging.getLogger("midway_hub")

NUM_PREVIEWS = 3  # training samples that a run saves as images
MIN_MOVING_FRAMES = 0.1  # share of the training frames in which something has to move by itself


class _Batches(SupervisedBatches):
    """Batches that report the videos which were left out before training."""

    def __init__(self, examples: CachedExamples, selection: Selection, **options: Any) -> None:
        super().__init__(examples, LoadingSettings(workers=0), **options)
        self._left_out = selection.footage.left_out

    def rejected(self) -> list[dict[str, str]]:
        return [{"file": name, "reason": reason} for name, reason in self._left_out]


class MovingObjectsRun(TrainingRun[MovingObjectsConfig]):
    """Trains a segmentation head with the classes `background` and `moving` on unlabelled videos.

    Attributes:
        selection: The sampled frames; set by `open`.
        files: The cached features and flow of each.
    """

    kind = "moving_objects"
    settings = MovingObjectsConfig
    changeable = ()

    selection: Selection
    files: dict[Sample, Path]
    trainable: MovingObjectsTask

    def open(self) -> None:
        config = self.config
        videos = Videos(config.data)
        make_plan(config, items=1, world_size=self.fabric.world_size)  # its errors should precede the slow part

        # The first process fills the cache. A resumed run finds it filled, and chooses the same frames.
        model = network_with_head(config).to(self.fabric.device)
        self.selection, self.files = self.collectives.on_rank_zero(lambda: self._prepare(videos, model), slow=True)
        training = {sample: self.files[sample] for sample in self.selection.training}
        held_out = {sample: self.files[sample] for sample in self.selection.held_out}

        self.plan = make_plan(config, items=len(training), world_size=self.fabric.world_size)
        self.trainable = MovingObjectsTask(model, config.task, self.plan.run_length)
        examples = CachedExamples([*training.values()], videos.fingerprint())
        self.trainable.network.scale_features(examples.mean_square())
        self.batches = _Batches(examples, self.selection, **self.batch_options())
        self.probes = [validation.HeadMonitor(model, training, held_out, self.directory, self.plan.run_length.steps)]

    def _prepare(self, videos: Videos, model: MidwayNetwork) -> tuple[Selection, dict[Sample, Path]]:
        """Sample the frames, and cache those that are not cached yet.

        Raises:
            ConfigError: The footage is unusable, or only the camera moves in it.
        """
        data = self.config.data
        flow = MidwayFlow(data.flow_model, device=self.fabric.device)
        with told(logger.info) as progress:
            selection = videos.select(scan=True, progress=progress.update)

        files = {}
        cache = FrameCache(data.cache or self.directory / FEATURES, model, flow, data.size)
        with told(logger.info) as progress:
            for sample, file in cache.fill(videos, selection):
                files[sample] = file
                progress.update("caching features and flow", len(files), len(selection.training + selection.held_out))

        total = len(selection.training)
        moving = validation.count_moving([files[sample] for sample in selection.training])
        if moving < MIN_MOVING_FRAMES * total:
            raise ConfigError(
                f"things move against their background in only {moving} of the {total} frames sampled from "
                f"{data.path}, and a moving camera is not enough; use other footage, or for slow motion raise "
                f"data.gap, which is {data.gap}"
            )
        logger.info("things move in %d of %d training frames; %d more are held out", moving, total, len(files) - total)
        return selection, files

    def inspect_data(self) -> dict[str, Any]:
        self.forecast(self.config)
        return Videos(self.config.data).fingerprint()

    def on_open(self) -> None:
        super().on_open()
        write_architecture(self.trainable.network.model, self.directory, self.config.start.weights)

    def save_samples(self, folder: Path) -> None:
        for index, sample in enumerate(evenly_spaced(self.selection.training, NUM_PREVIEWS)):
            panels = validation.panels_of(sample, CachedFrame.load(self.files[sample]))
            save_picture(strip(panels), folder / f"{index}.jpg")

    def findings(self) -> list[Finding]:
        marked = last_values(self.directory, f"{validation.FlowAgreement.name}/").get(validation.MARKED)
        collapse = None if marked is None else validation.describe_collapse(marked)
        return super().findings() + ([Finding(collapse, failures=["collapse"])] if collapse else [])

    @classmethod
    def forecast(cls, config: MovingObjectsConfig) -> Plan:
        items = len(Videos(config.data).select(scan=False).training)
        return make_plan(config, items=items, world_size=processes_wanted(config.engine))

    @classmethod
    def rebuild(cls, values: Mapping[str, Any], directory: Path) -> MovingObjectsTask:
        config = validate(MovingObjectsConfig, values)
        run_length = make_plan(config, items=1, world_size=1).run_length
        return MovingObjectsTask(read_architecture(directory), config.task, run_length)


def make_plan(config: MovingObjectsConfig, *, items: int, world_size: int) -> Plan:
    """Compute the run length and batch sizes for `items` training frames.

    Raises:
        ConfigError: A batch cannot be divided among processes and micro-batches.
    """
    data = config.data
    plan = plan_batches(
        config, data.batch_size, config.task.optimization, examples_per_epoch=items, world_size=world_size
    )
    derived = (
        Derived("processes", world_size, "as launched"),
        Derived("training frames", items, f"data.max_frames={data.max_frames} at most, less the held-out ones"),
        Derived("frames per step", data.batch_size, "data.batch_size"),
        Derived("steps", plan.run_length.steps, config.told_steps(plan.run_length.steps_per_epoch)),
        Derived("size of a frame", "x".join(map(str, data.size)), "data.size"),
        Derived("flow by", data.flow_model, "data.flow_model"),
        Derived("peak learning rate", config.task.optimization.lr, "task.optimization.lr, not scaled by batch size"),
        Derived("frozen encoder", config.start.weights, "start.weights"),
    )
    return replace(plan, derived=derived)
