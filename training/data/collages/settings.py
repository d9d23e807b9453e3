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
    other than 255 is an object.
    """

    size: tuple[Annotated[int, Field(ge=32)], Annotated[int, Field(ge=32)]] = (128, 224)
    """Height and width of the frames."""

    displacement: Annotated[Range, within(0.1, 1000)] = (2.0, 80.0)
    """Range of a scene's typical displacement; half of the scenes draw it uniformly, and half log-uniformly."""

    objects: Annotated[tuple[int, int], within(0, 32)] = (2, 7)
    """[min, max] number of objects."""

    radius: Annotated[Range, within(2, 1000)] = (8.0, 80.0)
    """Range of an object's radius; sampled log-uniformly."""
