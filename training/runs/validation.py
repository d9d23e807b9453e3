"""Validation during pretraining: whether a run learns to predict its held-out frame pairs."""

import logging
from collections.abc import Mapping
from functools import cached_property
from pathlib import Path
from typing import NamedTuple, cast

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
from midway_hub.training.data.synthetic import held_out_seeds, render_pairs
from midway_hub.training.data.views.draw import ViewSettings
from midway_hub.training.engine.protocol import Review, Trainable
from midway_hub.training.evaluation.probes.learning import (
    ERROR,
    SPREAD,
    TRANSFER,
    describe_learning,
    find_failures,
    measure_learning,
    measure_transfer,
)
from midway_hub.training.evaluation.probes.scenes import (
    held_out_pairs,
)
from midway_hub.training.methods import Method
from midway_hub.training.methods.latent_dynamics import FRAMES, WholeFrameViews
from midway_hub.training.migrations import upgrade_initial_record
from midway_hub.training.report.learning import draw_learning
from midway_hub.training.runs.pretraining_config import RunConfig
from midway_hub.training.runs.verdict import WARMUP_MULTIPLE

_log = logging.getLogger("midway_hub")

INITIAL_METRICS = "held_out.json"  # file in the run directory with the metrics before training
CACHED_PAIRS = 96  # held-out pairs of cached features
ENCODED_PAIRS = 32  # held-out pairs of frames, which cost more
TRANSFER_PIXELS = 4 * 224**2  # of all images that the transfer of motion is measured on
DRAWN_PAIRS = 6
MAX_DRAWN_PATCHES = 144  # per frame; the peaks cost a pass of the predictor for each
CROP_AREA = (0.4, 1.0)  # of a frame; crops differ so that the features of a fixed camera have a spread too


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


class InitialRecord(NamedTuple):
    """The contents of `INITIAL_METRICS`. A metric is None if it was not measured.

    Attributes:
        before: The prediction error before training, relative to copying.
        spread: The feature spread before training.
        transfer: The motion transfer error before training.
        with_still: Whether the held-out pairs include those without motion, which copying predicts without error.
    """

    before: float | None = None
    spread: float | None = None
    transfer: float | None = None
    with_still: bool = False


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
        config = self._method.readable.config
        frames = [batch[FRAMES] for batch in self._pairs[1] if FRAMES in batch] if self._footage else []
        if not frames or not config.dynamics:
            return
        if frames[0].shape[-2:].numel() > MAX_DRAWN_PATCHES * config.patch_size**2:
            return

        frames.sort(key=lambda pair: -float(pair.diff(dim=1).abs().mean()))
        with torch.random.fork_rng(devices=()):
            save_picture(draw_learning(self._method.export(), torch.cat(frames[: 2 * DRAWN_PAIRS : 2])), file)

    def review(self, step: int, metrics: Mapping[str, float]) -> Review:
        """Describe the metrics of a step, and warn of failures. Those of step 0 are saved for later comparisons."""
        if step == 0:
            record = self._read_record()._replace(
                before=metrics.get(ERROR), spread=metrics[SPREAD], transfer=metrics.get(TRANSFER)
            )
            write_json(self._file, record._asdict())

        initial = self.initial_metrics() if step else {}
        warmup_steps = total_warmup_steps(self._method)
        warmed_up = step >= max(WARMUP_MULTIPLE * warmup_steps, self._config.validation.every_steps, 1)

        warnings = find_failures(metrics, initial, warmed_up=warmed_up, collapsed_spread=self._method.collapsed_spread)
        description, _ = self._pairs
        return Review(summary=f"on {description}: {describe_learning(metrics, initial)}", warnings=warnings)

    def initial_metrics(self) -> dict[str, float]:
        """Return the metrics before training, as far as they were recorded."""
        record = self._read_record()
        stored = {ERROR: record.before, SPREAD: record.spread, TRANSFER: record.transfer}
        return {name: value for name, value in stored.items() if value is not None}

    def _read_record(self) -> InitialRecord:
        if not self._file.is_file():
            return InitialRecord()
        stored = upgrade_initial_record(read_json(self._file, keys=("before",)))
        return InitialRecord(*(stored[name] for name in InitialRecord._fields))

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
            if not self._read_record().with_still:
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
            patch_size=self._method.readable.config.patch_size,
        )
        pairs = torch.stack([scenes.source, scenes.target], dim=1)
        return "held-out synthetic scenes", [{FRAMES: pair} for pair in pairs.split(1)]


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
