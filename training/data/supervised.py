"""The data loader for labelled examples. Each micro-batch is a pure function of the seed and its number."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, Protocol

import numpy as np
import torch
from pydantic import Field
from torch import Tensor

from midway_hub.models.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.dataset import VisitDataset, VisitResult
from midway_hub.training.data.loader import Loader
from midway_hub.training.data.sampler import Sampler, Visit, generator
from midway_hub.training.data.synthetic.drawing import FIRST_HELD_OUT
from midway_hub.training.data.synthetic.scenes import WorldPairs
from midway_hub.training.data.synthetic.settings import WorldSettings
from midway_hub.training.data.synthetic.source import Mixture, WorldShare, WorldSource
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.engine.protocol import Batch, RunLength

Example = dict[str, np.ndarray]


class Examples(Protocol):
    """An indexed dataset of augmented, labelled examples. The arrays have the same shapes in every example."""

    def __len__(self) -> int: ...

    def example(self, index: int, generator: np.random.Generator, /) -> Example:
        """Read an example and augment it, using no randomness other than `generator`.

        Returns:
            Arrays by name. Those that are (3, H, W) uint8 are treated as frames, and normalised on the device.

        Raises:
            SampleError: The example cannot be read.
        """
        ...

    def fingerprint(self) -> Mapping[str, Any]: ...


class LoadingSettings(Settings):
    """How labelled examples are batched and loaded."""

    batch_size: int = Field(8, ge=1)
    """Examples per optimizer step, across all processes and micro-batches."""

    epoch_examples: int | None = Field(None, ge=1)
    """Examples per epoch; defaults to the whole dataset."""

    workers: int = Field(2, ge=0)
    """Data loader workers per training process; 0 loads in the training process."""

    prefetch: int = Field(2, ge=1)
    """Micro-batches prefetched by each worker."""

    max_rejected: float = Field(0.01, ge=0, le=1)
    """Fraction of the examples that may be unreadable before the run stops."""


class SupervisedBatches(Loader):
    """Micro-batches of labelled examples, reshuffled in every pass; implements the engine's `Batches`.

    An unreadable example is replaced by another one, and reported by `rejected`.

    Raises:
        ValueError: The examples of a step cannot be split evenly over the processes and micro-batches.
    """

    def __init__(
        self,
        examples: Examples,
        loading: LoadingSettings,
        *,
        seed: int,
        run_length: RunLength,
        rank: int = 0,
        world_size: int = 1,
        accumulate: int = 1,
        pin_memory: bool = False,
        normalisation: Normalisation = IMAGENET,
    ) -> None:
        self.examples = examples
        self._normalisation = normalisation
        sampler = Sampler(
            len(examples), seed=seed, run_length=run_length, rank=rank, world_size=world_size, accumulate=accumulate
        )
        dataset = _ExampleDataset(examples, sampler, loading.max_rejected)
        super().__init__(dataset, workers=loading.workers, prefetch=loading.prefetch, pin_memory=pin_memory)

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Copy the arrays to `device`, and normalise those that are frames (B, 3, H, W)."""
        return self._normalise_frames(batch["payload"].views_on(device))

    def fingerprint(self) -> dict[str, Any]:
        return dict(self.examples.fingerprint())

    def _normalise_frames(self, arrays: dict[str, Tensor]) -> dict[str, Tensor]:
        def are_frames(array: Tensor) -> bool:
            return array.dtype == torch.uint8 and array.ndim == 4 and array.shape[1] == 3

        return {
            name: normalise(array, self._normalisation) if are_frames(array) else array
            for name, array in arrays.items()
        }


class _ExampleDataset(VisitDataset):
    """Reads one labelled example per visit."""

    def __init__(self, examples: Examples, sampler: Sampler, max_rejected: float) -> None:
        super().__init__(sampler, max_rejected)
        self._examples = examples

    def read(self, visit: Visit, item: int, attempt: int) -> VisitResult:
        return VisitResult([self._examples.example(item, generator(self.sampler.seed, "example", visit.number))])


# Synthetic scenes as labelled examples, rendered either by the workers or in batches on the training device

Task = Literal["flow", "segmentation"]


def select_task_tensors(scenes: WorldPairs, task: Task) -> dict[str, Tensor]:
    """Select a task's input frames (values from 0 to 255) and ground truth from rendered scenes.

    Returns:
        For segmentation, `image` (B, 3, H, W) and `labels` (B, H, W). For flow, `source` and `target` (B, 3, H, W),
        `flow` (B, 2, H, W), and `valid` and `occluded` (B, H, W). As in the published datasets, points that become
        occluded are valid too.
    """
    if task == "segmentation":
        return {"image": scenes.first, "labels": scenes.labels}
    return {
        "source": scenes.first,
        "target": scenes.second,
        "flow": scenes.flow,
        "valid": torch.isfinite(scenes.flow).all(dim=1),
        "occluded": scenes.occluded,
    }


def world_seed(draw: np.random.Generator) -> int:
    """Draw the seed of a training scene; it is never that of a held-out scene."""
    return int(draw.integers(0, FIRST_HELD_OUT))


class WorldExamples:
    """Synthetic scenes as `Examples`. Every read renders a new scene, whatever the index.

    Args:
        settings: Settings of the scenes.
        task: Determines the arrays of an example; see `select_task_tensors`.
        length: Number of examples that count as one pass.
        shares: A mixture of scene families, each defined by how it differs from `settings`.

    Raises:
        ValueError: The settings of a family are invalid.
    """

    def __init__(
        self, settings: WorldSettings, task: Task, *, length: int = 10_000, shares: Sequence[WorldShare] = ()
    ) -> None:
        self.settings = settings
        self.task = task
        self.length = length
        self._shares = shares
        self.mixture = Mixture.of(settings, shares)

    def __len__(self) -> int:
        return self.length

    def example(self, index: int, generator: np.random.Generator) -> dict[str, np.ndarray]:
        scenes = self.mixture.render([world_seed(generator)])
        return {name: values[0].numpy() for name, values in select_task_tensors(scenes, self.task).items()}

    def fingerprint(self) -> dict[str, Any]:
        fingerprint = WorldSource(self.settings, length=self.length).fingerprint()
        if not self._shares:
            return fingerprint

        photographs = [WorldSource(family).fingerprint()["photographs"] for family in self.mixture.families]
        shares = [share.model_dump(mode="json") for share in self._shares]
        return {**fingerprint, "mixture": shares, "mixture_photographs": photographs}


class WorldBatches(SupervisedBatches):
    """Yields the same examples as `SupervisedBatches`, but renders each micro-batch on the training device."""

    examples: WorldExamples

    def __init__(self, examples: WorldExamples, **sharing: Any) -> None:
        super().__init__(examples, LoadingSettings(), **sharing)

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        """Yield the scene seeds of this process's micro-batches `first`, ..., `last - 1`."""
        for number in range(first, last):
            visits = self._sampler.micro_batch(number)
            yield {"seeds": [world_seed(generator(self._sampler.seed, "example", visit.number)) for visit in visits]}

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Render the scenes on `device`, and normalise their frames."""
        scenes = self.examples.mixture.render(batch["seeds"], device=device)
        return self._normalise_frames(select_task_tensors(scenes, self.examples.task))
