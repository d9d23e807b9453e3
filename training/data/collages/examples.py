"""Collages as training examples, and as a dataset for evaluation."""

from pathlib import Path
from typing import Any

import numpy as np

from midway_hub.training.data.collages.layout import draw_layout
from midway_hub.training.data.collages.materials import Materials
from midway_hub.training.data.collages.rendering import render
from midway_hub.training.data.collages.settings import CollageSettings
from midway_hub.training.data.flow.files import FlowSample
from midway_hub.training.data.sampler import generator as seeded_generator
from midway_hub.training.data.supervised import Example


class CollageExamples:
    """`Examples` of flow. Every visit renders a new collage, and `length` of them count as an epoch.

    Raises:
        FileNotFoundError: The settings name no folders, or one of them lacks images or labels.
    """

    def __init__(self, settings: CollageSettings, length: int) -> None:
        if settings.photographs is None or settings.things is None:
            raise FileNotFoundError(
                "collages need data.collages.photographs=FOLDER and data.collages.things=FOLDER (in a chain: "
                "photographs=FOLDER things=FOLDER); `prepare-data` gets those of the bundled weights"
            )
        self.settings = settings
        self.length = length
        self.materials = Materials(settings.photographs, settings.things, settings.thing_classes)

    def __len__(self) -> int:
        return self.length

    def example(self, index: int, generator: np.random.Generator) -> Example:
        """Return `source`, `target`, `flow`, `valid`, `occluded`, and each pixel's `weight` in the loss."""
        collage = render(draw_layout(self.settings, generator), self.materials, generator)
        return {
            "source": collage.source,
            "target": collage.target,
            "flow": collage.flow,
            "valid": np.ones_like(collage.occluded),
            "occluded": collage.occluded,
            "weight": collage.weights(),
        }

    def fingerprint(self) -> dict[str, Any]:
        # Stored runs have the first four settings, and no record of the others at their defaults
        settings = self.settings.model_dump(mode="json", include={"size", "displacement", "objects", "radius"})
        folders = {"photographs", "things", "held_out"}
        settings |= self.settings.model_dump(mode="json", exclude=folders, exclude_defaults=True)
        return {"collages": settings, "length": self.length, **self.materials.fingerprint()}


class CollageFlow:
    """A `FlowDataset` of collages that training never draws, made of the images in `held_out` if that is set."""

    name = "collages"
    sparse = False

    def __init__(self, settings: CollageSettings, length: int) -> None:
        if settings.held_out is not None:
            folders = {"photographs": settings.held_out / "images", "things": settings.held_out}
            settings = settings.model_copy(update=folders)
        self._examples = CollageExamples(settings, length)

    def __len__(self) -> int:
        return len(self._examples)

    def __getitem__(self, index: int) -> FlowSample:
        if not 0 <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self)} pairs")
        example = self._examples.example(index, seeded_generator(0, "held-out collage", index))
        first, second, flow = (np.moveaxis(example[name], 0, 2).copy() for name in ("source", "target", "flow"))
        return FlowSample(first, second, flow, example["valid"], name=f"collage {index}", occluded=example["occluded"])

    def item_files(self, index: int) -> list[Path]:
        """Return the photographs and labels that any item may use."""
        return [file for files in self._examples.materials.files.values() for file in files]

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> dict[str, Any]:
        return {"name": self.name, **self._examples.fingerprint()}
