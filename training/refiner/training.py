"""The run that trains the mask refiner: it encodes windows of labelled images once, and then uses the engine's loop."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.utils.data import default_collate

from midway_hub._utils.files.reuse import IDENTITY
from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.validation import check_integer
from midway_hub.media.identity import files_identity
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.identity import network_identity
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.tracking.objects.appearance import CELLS
from midway_hub.tracking.objects.refiner_network import RefinerNetwork
from midway_hub.training.data.collages.materials import labelled_images
from midway_hub.training.data.sampler import generator
from midway_hub.training.data.supervised import LoadingSettings, SupervisedBatches
from midway_hub.training.engine.loop import Outcome, train
from midway_hub.training.engine.protocol import RunLength, StepOutput, Trainable
from midway_hub.training.engine.settings import EngineSettings
from midway_hub.training.methods.optimization import OptimizationSettings, parameter_groups
from midway_hub.training.refiner.examples import RefinerExamples, overlap
from midway_hub.training.refiner.windows import Things, make_window
from midway_hub.training.tasks.small_networks import WEIGHTS, SmallRun, SmallTask, claim_folder

# Contents of the output folder, besides those of any run directory
RECORD = "refiner.json"
WINDOWS = "windows"

HELD_OUT_INTERVAL = 20  # every so many images are held out
OPTIMIZATION = OptimizationSettings(
    optimizer="muon", lr=6e-3, schedule="poly", warmup_epochs=None, warmup_steps=50, weight_decay=0.1
)


@dataclass(frozen=True)
class RefinerSettings:
    """Hyperparameters of the training. The defaults made the bundled weights."""

    windows: int = 6000
    held_out_windows: int = 192
    steps: int = 12_000
    batch_size: int = 8

    def __post_init__(self) -> None:
        for name, value in asdict(self).items():
            check_integer(name, value, minimum=1)


class RefinerLoss(nn.Module):
    """The refiner with its losses, on batches of `RefinerExamples`."""

    def __init__(self) -> None:
        super().__init__()
        self.refiner = RefinerNetwork()

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        truth = batch["truth"]
        logits, patch_logits = self.refiner(batch["features"], batch["pixels"], batch["masks"], batch["is_tracked"])
        masks = logits.sigmoid()
        intersections = (masks * truth).sum((2, 3))
        patch_truth = F.avg_pool2d(truth, CELLS).expand_as(patch_logits)
        losses = {
            "overlap": 1 - (intersections / ((masks + truth).sum((2, 3)) - intersections + 1)).mean(),
            "cells": 2 * F.binary_cross_entropy_with_logits(logits, truth),
            "patches": F.binary_cross_entropy_with_logits(patch_logits, patch_truth),
        }
        scores = {"rough_j": overlap(batch["masks"], truth).mean(), "refined_j": overlap(masks, truth).mean()}
        return StepOutput(losses, scores)


class HeldOutProbe:
    """Measures the overlap J of the rough and of the refined masks, on windows of images that are not trained on."""

    name = "held_out"

    def __init__(self, examples: RefinerExamples, every: int) -> None:
        self.every = every
        self._examples = examples

    @torch.no_grad()
    def __call__(self, trainable: Trainable) -> dict[str, float]:
        device = next(trainable.network.parameters()).device
        scores: dict[str, float] = {}
        for index in range(len(self._examples)):
            batch = default_collate([self._examples.example(index, generator(0, "held-out errors", index))])
            output = trainable.network({name: values.to(device) for name, values in batch.items()})
            for name, score in output.diagnostics.items():
                scores[name] = scores.get(name, 0.0) + float(score) / len(self._examples)
        return scores


def train_refiner(
    folders: Sequence[Path], out: Path, settings: RefinerSettings, *, progress: Progress = no_progress
) -> Outcome:
    """Encode windows, train the refiner on them, and write its weights to `out / WEIGHTS`. The same call resumes.

    Args:
        folders: Each has `images/` and `labels/`, whose values are COCO's panoptic classes.
        out: The run directory.
        settings: The size of the run.
        progress: Called while windows are encoded.

    Raises:
        ConfigurationChangedError: `out` was made with other settings or images.
        FileNotFoundError: A folder has no images, or an image has no labels.
        ValueError: The training images or the held-out ones show no things.
    """
    files = [pair for folder in folders for pair in labelled_images(folder)]
    held_out_files = files[::HELD_OUT_INTERVAL]
    things = Things([pair for pair in files if pair not in held_out_files])
    held_out_things = Things(held_out_files)

    encoder = MidwayNetwork.from_pretrained(DEFAULT_CHECKPOINT)
    images, labels = zip(*files, strict=True)
    identity = {
        "network": network_identity(encoder),
        "files": {"images": files_identity(images), "labels": files_identity(labels)},
    }
    claim_folder(out / RECORD, {"settings": asdict(settings), IDENTITY: identity}, [WEIGHTS, WINDOWS])

    def encode(split: str, source: Things, count: int) -> RefinerExamples:
        (out / WINDOWS).mkdir(exist_ok=True)
        windows = [out / WINDOWS / f"{split}_{number}.safetensors" for number in range(count)]
        for number, file in enumerate(windows):
            if not file.is_file():
                make_window(source, encoder, generator(0, split, number)).save(file)
                progress(f"encoding {split.replace('_', '-')} windows", number + 1, count)
        return RefinerExamples(windows, {"images": len(files), "things": len(source)})

    held_out = encode("held_out", held_out_things, settings.held_out_windows)
    return train(_make_run(out, settings, encode("training", things, settings.windows), held_out))


def _make_run(out: Path, settings: RefinerSettings, examples: RefinerExamples, held_out: RefinerExamples) -> SmallRun:
    run_length = RunLength(
        steps=settings.steps,
        steps_per_epoch=max(1, len(examples) // settings.batch_size),
        batch_size=settings.batch_size,
        visits_per_step=settings.batch_size,
    )
    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(0)
        network = RefinerLoss()
    groups = [
        group | {"weight_decay": OPTIMIZATION.weight_decay if group["params"][0].ndim > 1 else 0.0}
        for group in parameter_groups(network)
    ]
    optimizer = OPTIMIZATION.make_optimizer(groups)

    return SmallRun(
        directory=out,
        config={"kind": "mask_refiner", **asdict(settings)},
        engine=EngineSettings(devices=1, checkpoint_every_minutes=2, log_every=200),
        trainable=SmallTask(network, optimizer, lambda step: OPTIMIZATION.learning_rate(step, run_length)),
        batches=SupervisedBatches(examples, LoadingSettings(workers=0), seed=0, run_length=run_length),
        run_length=run_length,
        weights=lambda: {name: values.half() for name, values in network.refiner.state_dict().items()},
        probes=[HeldOutProbe(held_out, every=max(1, settings.steps // 4))],
    )
