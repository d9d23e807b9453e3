"""The settings of collages."""

from pathlib import Path
from typing import Annotated

from pydantic import Field

from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import Range, within


class CollageSettings(Settings):
    """Photographs as backgrounds, behind cut-out objects that move, turn and deform. Lengths are in pixels."""

    photographs: Path | None = None
    """Folder of photographs, for backgrounds and textures."""

    things: Path | None = None
    """Folder with `images/` and `labels/`, such as COCO's with only things labelled. Every connected region of a label
    below `thing_classes` is an object.
    """

    thing_classes: int = Field(255, ge=1, le=255)
    """Number of labels that are objects; 80 for the classes of COCO's panoptic task, whose other labels are stuff."""

    held_out: Path | None = None
    """A folder like `things`, whose images alone make the collages of the evaluation; null: the training images."""

    size: tuple[Annotated[int, Field(ge=32)], Annotated[int, Field(ge=32)]] = (128, 224)
    """Height and width of the frames."""

    displacement: Annotated[Range, within(0.1, 1000)] = (2.0, 80.0)
    """Range of a scene's typical displacement; half of the scenes draw it uniformly, and half log-uniformly."""

    objects: Annotated[tuple[int, int], within(0, 32)] = (2, 7)
    """[min, max] number of objects."""

    radius: Annotated[Range, within(2, 1000)] = (8.0, 80.0)
    """Range of an object's radius; sampled log-uniformly."""

    strands: float = Field(0.0, ge=0, le=1)
    """Probability that a subject has long parts that are a few pixels wide, like legs, a tail or ropes."""

    longest_blur: float = Field(16.0, ge=0)
    """Length of the strongest motion blur, at the scene's typical displacement."""

    haze: float = Field(0.0, ge=0, le=1)
    """Probability of drifting fog, which hides the background more than the objects in front of it."""
