"""Batches of labelled examples for the engine: a pure function of the seed and the step, read by worker processes."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Literal, Protocol

import numpy as np
import torch
from pydantic import Field
from torch import Tensor
from torch.utils.data import Dataset

from midway_hub.processing import IMAGENET, Normalisation
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.dataset import Quarantine, Turns
from midway_hub.training.data.loader import read_micro_batches
from midway_hub.training.data.sampler import Sampler, Visit, generator
from midway_hub.training.data.synthetic.drawing import FIRST_HELD_OUT
from midway_hub.training.data.synthetic.scenes import WorldPairs
from midway_hub.training.data.synthetic.settings import WorldSettings
from midway_hub.training.data.synthetic.source import Mixture, WorldShare, WorldSource
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.engine.protocol import Batch, RunLength

Example = dict[str, np.ndarray]


class Examples(Protocol):
    """Labelled examples by number, augmented: arrays of equal shapes, whichever the number."""

    def __len__(self) -> int: ...

    def example(self, index: int, generator: np.random.Generator, /) -> Example:
        """Read an example, arrays by name, and augment it by the generator alone, or raise a `SampleError`.

        Arrays of uint8 and (3, H, W) are frames, normalised on the device.
        """
        ...

    def fingerprint(self) -> Mapping[str, Any]: ...


class LoadingSettings(Settings):
    """How examples are read."""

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


class SupervisedBatches:
    """Micro-batches of examples, in a new random order in every pass; the engine's `Batches`.

    An example that cannot be read is replaced by another one, and the reason is kept. A ValueError says that the
    examples of a step cannot be shared by the processes and micro-batches.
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
        self.examples, self._loading, self._seed = examples, loading, seed
        self._pin_memory, self._normalisation = pin_memory, normalisation
        self._sampler = Sampler(
            len(examples), seed=seed, run_length=run_length, rank=rank, world_size=world_size, accumulate=accumulate
        )
        self._quarantine = Quarantine(len(examples), loading.max_rejected)

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        """Yield this process's micro-batches `first`, ..., `last - 1`; errors as of `read_micro_batches`."""
        return read_micro_batches(
            _ExampleDataset(self.examples, self._seed, self._loading.max_rejected),
            self._sampler,
            first,
            last,
            join=_join,
            quarantine=self._quarantine,
            workers=self._loading.workers,
            prefetch=self._loading.prefetch,
            pin_memory=self._pin_memory,
        )

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Return the arrays on `device`, frames (B, 3, H, W) normalised."""
        return self._normalised({name: array.to(device, non_blocking=True) for name, array in batch["arrays"].items()})

    def fingerprint(self) -> dict[str, Any]:
        return dict(self.examples.fingerprint())

    def rejected(self) -> list[dict[str, str]]:
        return self._quarantine.records()

    def _normalised(self, arrays: dict[str, Tensor]) -> dict[str, Tensor]:
        def are_frames(array: Tensor) -> bool:
            return array.dtype == torch.uint8 and array.ndim == 4 and array.shape[1] == 3

        return {name: normalise(t, self._normalisation) if are_frames(t) else t for name, t in arrays.items()}


class _ExampleDataset(Dataset[dict[str, Any]]):
    def __init__(self, examples: Examples, seed: int, max_rejected: float) -> None:
        self._examples, self._seed, self._turns = examples, seed, Turns(len(examples), seed, max_rejected)

    def __getitem__(self, visit: Visit) -> dict[str, Any]:
        def read(item: int, attempt: int) -> Example:
            return self._examples.example(item, generator(self._seed, "example", visit.number))

        arrays, rejected = self._turns.take(visit, read)
        return {"arrays": arrays, "rejected": rejected}


def _join(read: Sequence[dict[str, Any]]) -> dict[str, Any]:
    rejected = [rejection for one in read for rejection in one["rejected"]]
    if any(one["arrays"] is None for one in read):
        return {"arrays": None, "rejected": rejected}
    arrays = {name: torch.from_numpy(np.stack([one["arrays"][name] for one in read])) for name in read[0]["arrays"]}
    return {"arrays": arrays, "rejected": rejected}


# -- synthetic scenes as labelled examples: rendered by reading processes, or by batches on the training device --------

Task = Literal["flow", "segmentation"]


def labelled(scenes: WorldPairs, task: Task) -> dict[str, Tensor]:
    """Return what a task learns from: frames in grey levels, and the ground truth.

    Flow: `source` and `target` (B, 3, H, W), `flow` (B, 2, H, W), `valid` and `occluded` (B, H, W); points that become
    occluded are valid too, as in the published datasets. Segmentation: `image` (B, 3, H, W) and `labels` (B, H, W).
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
    """Draw the seed of a scene that is not one of the held-out ones."""
    return int(draw.integers(0, FIRST_HELD_OUT))


class WorldExamples:
    """`Examples` of synthetic scenes: every turn renders a new one, and `length` of them count as one pass.

    `shares` are families of scenes, by what differs from `settings`; a ValueError says that one's are not valid.
    """

    def __init__(
        self, settings: WorldSettings, task: Task, *, length: int = 10_000, shares: Sequence[WorldShare] = ()
    ) -> None:
        self.settings, self.task, self.length, self._shares = settings, task, length, shares
        self.mixture = Mixture.of(settings, shares)

    def __len__(self) -> int:
        return self.length

    def example(self, index: int, generator: np.random.Generator) -> dict[str, np.ndarray]:
        scenes = self.mixture.render([world_seed(generator)])
        return {name: values[0].numpy() for name, values in labelled(scenes, self.task).items()}

    def fingerprint(self) -> dict[str, Any]:
        found = WorldSource(self.settings, length=self.length).fingerprint()
        if not self._shares:
            return found
        pictures = [WorldSource(family).fingerprint()["photographs"] for family in self.mixture.families]
        shares = [share.model_dump(mode="json") for share in self._shares]
        return {**found, "mixture": shares, "mixture_photographs": pictures}


class WorldBatches(SupervisedBatches):
    """The same examples as `SupervisedBatches` gives, rendered a micro-batch at a time on the training device."""

    examples: WorldExamples

    def __init__(self, examples: WorldExamples, **sharing: Any) -> None:
        super().__init__(examples, LoadingSettings(), **sharing)

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        """Yield the seeds of this process's micro-batches."""
        for number in range(first, last):
            visits = self._sampler.micro_batch(number)
            yield {"seeds": [world_seed(generator(self._seed, "example", visit.number)) for visit in visits]}

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        """Render the scenes on `device`, frames normalised."""
        return self._normalised(
            labelled(self.examples.mixture.render(batch["seeds"], device=device), self.examples.task)
        )
