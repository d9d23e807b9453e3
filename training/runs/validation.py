"""Validation during pretraining: the monitor of a run's held-out frame pairs, and the engine's other probes."""

import logging
import math
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor

from midway_hub._utils.files.json import read_json, write_json
from midway_hub.media.outputs import save_picture
from midway_hub.media.samples import sample_clip
from midway_hub.training.data.clip import ClipSource, SampleError
from midway_hub.training.data.examples import MovingPairs, example_batches
from midway_hub.training.data.needs import PAIR, Crops, Needs
from midway_hub.training.data.settings import GapSettings
from midway_hub.training.data.sources.videos import VideoSource
from midway_hub.training.data.synthetic import WorldSettings, held_out_seeds, render_pairs
from midway_hub.training.data.views.draw import ViewSettings
from midway_hub.training.engine.protocol import Review, Trainable
from midway_hub.training.evaluation.probes.labels import ProbeLabels
from midway_hub.training.evaluation.probes.learning import (
    ERROR,
    SPREAD,
    TRANSFER,
    describe_learning,
    find_failures,
    measure_learning,
    measure_transfer,
)
from midway_hub.training.evaluation.probes.recognition import LinearProbe
from midway_hub.training.evaluation.probes.scenes import (
    HeldOutPairs,
    ProbeSettings,
    held_out_pairs,
    measure_scenes,
    read_labelled_folder,
)
from midway_hub.training.evaluation.probes.tokens import normalisation_of
from midway_hub.training.methods import Method
from midway_hub.training.methods.latent_dynamics import FRAMES, WholeFrameViews
from midway_hub.training.migrations import validates_still_pairs
from midway_hub.training.report.learning import draw_learning
from midway_hub.training.runs.pretraining_config import RunConfig
from midway_hub.training.runs.scores import MIN_MIOU_GAIN, Score
from midway_hub.training.runs.verdict import WARMUP_MULTIPLE

_log = logging.getLogger("midway_hub")

INITIAL_METRICS = "held_out.json"  # file in the run directory with the metrics before training
CACHED_PAIRS = 96  # held-out pairs of cached features
ENCODED_PAIRS = 32  # held-out pairs of frames, which cost more
TRANSFER_PIXELS = 4 * 224**2  # of all images that the transfer of motion is measured on
DRAWN_PAIRS = 6
MAX_DRAWN_PATCHES = 144  # per frame; the peaks cost a pass of the predictor for each
CROP_AREA = (0.4, 1.0)  # of a frame; crops differ so that the features of a fixed camera have a spread too
PROBE_STEPS = 500  # the shortest interval of the linear probe, unless the run validates more often
NUM_PROBES = 5  # after the one before training; a long run has more
MAX_PROBE_STEPS = 5000  # the longest interval of the linear probe; three hours of the paper's pretraining


class HeldOutFootage(NamedTuple):
    """The parts of a run's videos that it does not train on.

    Attributes:
        source: Yields their clips.
        ends: Number of videos whose end is held out.
        whole: Number of videos that are held out entirely.
    """

    source: ClipSource
    ends: int
    whole: int

    def __str__(self) -> str:
        parts = []
        if self.ends:
            parts.append(f"the ends of {self.ends} videos" if self.ends > 1 else "the end of 1 video")
        if self.whole:
            parts.append(f"{self.whole} whole videos" if self.whole > 1 else "1 whole video")
        return " and ".join(parts)


class Validation:
    """The engine's `Monitor` of a pretraining run: it reports the metrics of `measure_learning`, and warns of failures.

    Args:
        config: The run's configuration.
        method: The method that is trained.
        directory: The run directory.
        footage: What the run holds out. Without it, or if nothing moves in it, synthetic scenes are measured.
    """

    name = "held_out"

    def __init__(self, config: RunConfig, method: Method, directory: Path, footage: HeldOutFootage | None) -> None:
        self.every = config.validation.every_steps or method.run_length.steps
        self._config = config
        self._method = method
        self._file = directory / INITIAL_METRICS
        self._footage = footage

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        _, batches = self._pairs
        method = cast(Method, trainable)
        metrics = measure_learning(method, batches)
        if ERROR in metrics:
            metrics[TRANSFER] = measure_transfer(method, self._images)
        return metrics

    def draw(self, file: Path) -> None:
        """Save what the network makes of the held-out pairs that change most, if it has dynamics and is small."""
        model = cast(Any, self._method.readable)
        frames = [batch[FRAMES] for batch in self._pairs[1] if FRAMES in batch] if self._footage else []
        if (
            not (frames and model.config.dynamics)
            or frames[0].shape[-2:].numel() > MAX_DRAWN_PATCHES * model.patch_size**2
        ):
            return
        frames.sort(key=lambda pair: -float(pair.diff(dim=1).abs().mean()))
        with torch.random.fork_rng(devices=()):
            save_picture(draw_learning(self._method.export(), torch.cat(frames[: 2 * DRAWN_PAIRS : 2])), file)

    def review(self, step: int, metrics: Mapping[str, float]) -> Review:
        """Describe the metrics of a step, and warn of failures. Those of step 0 are saved for later comparisons."""
        if step == 0:
            with_still = validates_still_pairs(self._read_record())
            record = {"before": metrics.get(ERROR), "spread": metrics[SPREAD], "with_still": with_still}
            write_json(self._file, record | {"transfer": metrics.get(TRANSFER)})

        initial = self.initial_metrics() if step else {}
        warmup_steps = total_warmup_steps(self._method)
        warmed_up = step >= max(WARMUP_MULTIPLE * warmup_steps, self._config.validation.every_steps, 1)

        warnings = find_failures(metrics, initial, warmed_up=warmed_up, collapsed_spread=self._method.collapsed_spread)
        description, _ = self._pairs
        return Review(summary=f"on {description}: {describe_learning(metrics, initial)}", warnings=warnings)

    def initial_metrics(self) -> dict[str, float]:
        """Return the metrics before training, as far as they were recorded."""
        record = self._read_record()
        stored = {ERROR: record.get("before"), SPREAD: record.get("spread"), TRANSFER: record.get("transfer")}
        return {name: value for name, value in stored.items() if value is not None}

    def _read_record(self) -> dict[str, Any]:
        return read_json(self._file, keys=("before",)) if self._file.is_file() else {}

    @cached_property
    def _images(self) -> Tensor:
        """Held-out frames (B, 3, H, W). Cached features cannot be shifted, so the sample clip stands in for them."""
        needs = _frame_needs(self._config)
        height, width = needs.crops[FRAMES].size
        batches = self._pairs[1]
        count = max(2, min(len(batches), TRANSFER_PIXELS // (height * width)))
        if FRAMES not in batches[0] or len(batches) < count:
            batches = [
                *example_batches(VideoSource(Path(sample_clip()), GapSettings(frames=(1, 1))), needs, min(count, 4))
            ]
        return torch.cat([batch[FRAMES][:, 0] for batch in batches[:: max(1, len(batches) // count)][:count]])

    @property
    def _num_pairs(self) -> int:
        run_length = self._method.run_length
        return min(ENCODED_PAIRS, max(2, run_length.steps * run_length.batch_size))  # a trial stays quick

    @cached_property
    def _pairs(self) -> tuple[str, list[dict[str, Tensor]]]:
        """A description of the held-out pairs, and their batches."""
        config = self._config
        needs = _frame_needs(config)
        count = self._num_pairs

        if self._footage is not None:
            source = self._footage.source
            if not validates_still_pairs(self._read_record()):  # which copying predicts without error
                source = MovingPairs(source)
            try:
                batches = list(example_batches(source, needs, count if config.feature_cache is None else CACHED_PAIRS))
            except SampleError as error:
                _log.warning("validating on synthetic scenes instead of the held-out footage: %s", error)
            else:
                return f"held-out footage ({self._footage})", batches

        scenes = held_out_pairs(
            render_pairs(config.data.world, held_out_seeds(count)),
            size=max(needs.crops[FRAMES].size),
            patch_size=cast(Any, self._method.readable).config.patch_size,
        )
        pairs = torch.stack([scenes.source, scenes.target], dim=1)
        return "held-out synthetic scenes", [{FRAMES: pair} for pair in pairs.split(1)]


class LabelProbe:
    """The engine's `Probe` of `validation.labels`. It reads only the encoder, so it suits any method and data source.

    Args:
        labels: The labelled images.
        steps: The length of the run.
        every_steps: The interval of the run's validation, or 0. The probe's is a multiple of it.
    """

    name = "linear_probe"
    score = Score("miou", "linear probe mIoU", min_gain=MIN_MIOU_GAIN)

    def __init__(self, labels: ProbeLabels, steps: int, every_steps: int) -> None:
        unit = every_steps or PROBE_STEPS
        self.every = unit * math.ceil(min(steps / NUM_PROBES, MAX_PROBE_STEPS) / unit)
        self._probe = LinearProbe(labels)

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        result = self._probe(cast(Method, trainable).readable)
        return {"miou": result.miou, "accuracy": result.accuracy}


class SceneProbe:
    """The engine's `Probe` of the `probes` section, on held-out scenes that are rendered at the first call."""

    name = "probe"

    def __init__(self, settings: ProbeSettings, world: WorldSettings) -> None:
        self.every = settings.every_steps
        self._settings = settings
        self._world = world
        self._pairs: HeldOutPairs | None = None
        self._images: tuple[Tensor, Tensor] | None = None

    def __call__(self, trainable: Trainable) -> dict[str, float]:
        network = cast(Any, cast(Method, trainable).readable)
        settings = self._settings
        if self._pairs is None:
            crop = {
                "size": settings.size,
                "patch_size": network.config.patch_size,
                "normalisation": normalisation_of(network),
            }
            if settings.dense and settings.images and settings.labels:
                self._images = read_labelled_folder(settings.images, settings.labels, **crop)
            self._pairs = held_out_pairs(render_pairs(self._world, held_out_seeds(settings.worlds)), **crop)
        return measure_scenes(network, self._pairs, settings, self._images)


def total_warmup_steps(method: Method) -> int:
    """Return the steps until all weights train on all losses. Loaded weights start their warm-up after the new ones."""
    return max(method.continued.alone + method.warmup_steps, method.detached_steps)


def _frame_needs(config: RunConfig) -> Needs:
    """Return the views to validate on: the same crop of both frames, as large as in training, in its own colours."""
    if isinstance(config.views, WholeFrameViews):
        return config.needs
    crops = config.needs.crops
    size = crops["dense"].size if "dense" in crops else max(group.size for group in crops.values())
    if isinstance(config.views, ViewSettings):
        size = (config.views.dense_size,) * 2  # without the margin for its shift
    return Needs(PAIR, {FRAMES: Crops(size, area=CROP_AREA, same_box=True)})
