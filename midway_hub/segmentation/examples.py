"""Labelled examples in memory, and a summary of their classes."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from midway_hub._utils.messages import some_of
from midway_hub.media.labels import IGNORE
from midway_hub.segmentation.labels.class_files import Colour
from midway_hub.segmentation.labels.folder import open_training_folder


@dataclass(frozen=True)
class Examples:
    """Labelled images in memory.

    Attributes:
        images: Each (H, W, 3) uint8.
        labels: Each (H, W) uint8, class ids; 255 is unlabelled.
        classes: The name of each class.
        palette: The colour of each class.
        pixels: (256,) how many pixels have each id.
        description: How the label files were interpreted.
    """

    images: Sequence[np.ndarray]
    labels: Sequence[np.ndarray]
    classes: tuple[str, ...]
    palette: tuple[Colour, ...]
    pixels: np.ndarray
    description: str

    def summary(self) -> str:
        """Return how the labels were read, and a line per class with its id and its share of the pixels."""
        count = len(self.images)
        lines = [f"Read {count} example{'s' * (count > 1)} as {self.description}."]
        for index in np.flatnonzero(self.pixels):
            share = self.pixels[index] / self.pixels.sum()
            percent = f"{share:.1%}" if share >= 0.001 else "<0.1%"
            name = "(unlabelled)" if index == IGNORE else _printable(self.classes[index])
            lines.append(f"  {index:>3}  {percent:>6}  {name}")

        absent = [_printable(name) for index, name in enumerate(self.classes) if not self.pixels[index]]
        if absent:
            lines.append(f"Without examples, and never predicted: {some_of(absent, 8)}")
        return "\n".join(lines)


def read_examples(folder: Path) -> Examples:
    """Read the labelled images of a folder, without those that are held out.

    Args:
        folder: As for `open_training_folder`.

    Returns:
        The images and their labels.

    Raises:
        OSError: The folder, its labels or their images are missing.
        ValueError: A file is unreadable or does not match its image, or fewer than two classes are labelled.
    """
    labelled = open_training_folder(folder)
    images, labels = zip(*map(labelled.read, range(len(labelled.samples))), strict=True)
    pixels = np.sum([np.bincount(each.ravel(), minlength=IGNORE + 1) for each in labels], axis=0)

    present = [name for index, name in enumerate(labelled.classes) if pixels[index]]
    if len(present) < 2:
        contents = f"only the class {present[0]!r}" if present else "no class"
        raise ValueError(
            f"The labels in {folder} contain {contents}, read as {labelled.description}. "
            "Label at least two classes, such as an object and its background."
        )
    return Examples(
        images=images,
        labels=labels,
        classes=labelled.classes,
        palette=labelled.palette,
        pixels=pixels,
        description=labelled.description,
    )


def _printable(name: str) -> str:
    return name if name.isprintable() else repr(name)
