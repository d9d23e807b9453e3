"""What every label format is read into: images, their classes, and a function per image that returns its labels."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from midway_hub.segmentation.labels.class_files import Colour

Size = tuple[int, int]  # width and height in pixels


@dataclass(frozen=True)
class Sample:
    """One labelled image, not yet read.

    Attributes:
        image: The file that contains the image.
        annotation: The file that contains its labels.
        read_image: Returns the image, (H, W, 3) uint8.
        read_labels: Takes the size of the image, and returns class ids (H, W) uint8; 255 is unlabelled.
        size: The size that the labels were made for, if their file states it.
    """

    image: Path
    annotation: Path
    read_image: Callable[[], np.ndarray]
    read_labels: Callable[[Size], np.ndarray]
    size: Size | None


@dataclass(frozen=True)
class LabelFolder:
    """The labelled images of a folder.

    Attributes:
        samples: The images, in the natural order of their paths.
        classes: The name of each class. Some may have no labelled pixel.
        palette: The colour of each class.
        description: How the labels are interpreted, for the user to check.
    """

    samples: tuple[Sample, ...]
    classes: tuple[str, ...]
    palette: tuple[Colour, ...]
    description: str

    def read(self, index: int) -> tuple[np.ndarray, np.ndarray]:
        """Read one image and its labels.

        Args:
            index: Position in `samples`.

        Returns:
            The image (H, W, 3) uint8, and class ids (H, W) uint8 in which 255 is unlabelled.

        Raises:
            OSError: A file is missing.
            ValueError: A file is damaged, or the labels were made for another image size.
        """
        sample = self.samples[index]
        image = sample.read_image()
        height, width = image.shape[:2]
        if sample.size is not None and sample.size != (width, height):
            raise ValueError(
                f"The labels in {sample.annotation} are {sample.size[0]}x{sample.size[1]} pixels, but "
                f"{sample.image.name} is {width}x{height}. Save the labels at the size of the image."
            )
        return image, sample.read_labels((width, height))
