"""The objects that a user of the web app selects by clicks in one frame."""

from dataclasses import dataclass, replace

import numpy as np
import torch
from PIL import Image

from midway_hub._utils.device_lock import device_lock
from midway_hub.app.excerpts import Place, to_pixels
from midway_hub.app.history import History
from midway_hub.tracking.objects.prompts import Prompt, PromptSegmenter
from midway_hub.tracking.objects.protocols import overlay_objects
from midway_hub.tracking.regions import as_image

MAX_OBJECTS = 4
SAME_OBJECT = 0.5  # intersection over union above which two masks are of one object

# What a click does
NEW_OBJECT = "selects a new object"
ADD_PART = "adds to the chosen object"
REMOVE_PART = "removes from it"


@dataclass(frozen=True, eq=False)
class SelectedObject:
    """The clicks on an object, and the mask (H, W) bool that they select."""

    prompt: Prompt
    mask: np.ndarray


@dataclass(frozen=True)
class _State:
    objects: tuple[SelectedObject, ...] = ()
    chosen: int | None = None


class Selection:
    """The objects in a frame, which are numbered from 1. After an error, the selection is as it was."""

    def __init__(self, frame: Image.Image, device: torch.device, *, offline: bool) -> None:
        self._history = History(_State())
        self._frame = frame
        self._device = device
        self._segmenter = PromptSegmenter(as_image(np.asarray(frame)), device, offline=offline)

    @property
    def objects(self) -> tuple[SelectedObject, ...]:
        return self._history.current.objects

    @property
    def chosen(self) -> int | None:
        """The number of the object that a click corrects: the newest, until another is chosen."""
        return self._history.current.chosen

    def choose(self, number: int | None) -> None:
        """Choose the object that a click corrects. A number that no longer exists changes nothing."""
        if number in range(1, len(self.objects) + 1):
            self._history.current = _State(self.objects, number)

    def click(self, position: Place, action: str) -> None:
        """Select a new object, or correct the chosen one.

        Raises:
            ValueError: The click cannot do that.
        """
        point = to_pixels([position], self._frame.size)
        self._history.change(self._with_new(point) if action == NEW_OBJECT else self._corrected(point, action))

    def clear(self) -> None:
        self._history.change(_State())

    def undo(self) -> None:
        """Take back the last `click` or `clear`."""
        self._history.undo()

    def draw(self) -> Image.Image:
        """Draw the masks over the frame, small ones on top."""
        labels = np.zeros(self._frame.size[::-1], np.uint8)
        for number, each in sorted(enumerate(self.objects, start=1), key=lambda item: -item[1].mask.sum()):
            labels[each.mask] = number
        return overlay_objects(np.asarray(self._frame), labels)

    def _with_new(self, point: np.ndarray) -> _State:
        new = self._segment(Prompt(points=point))
        for number, other in enumerate(self.objects, start=1):
            if (new.mask & other.mask).sum() > SAME_OBJECT * (new.mask | other.mask).sum():
                raise ValueError(f"That is object {number}, which is selected already.")
        if len(self.objects) == MAX_OBJECTS:
            raise ValueError(f"You can select up to {MAX_OBJECTS} objects. Undo or clear them to select others.")
        return _State((*self.objects, new), chosen=len(self.objects) + 1)

    def _corrected(self, point: np.ndarray, action: str) -> _State:
        if self.chosen is None:
            raise ValueError(f"There is no object to correct yet. Choose “{NEW_OBJECT}”, and click one first.")

        objects = list(self.objects)
        prompt = objects[self.chosen - 1].prompt
        if action == ADD_PART:
            prompt = replace(prompt, points=np.vstack([prompt.points, point]))
        else:
            prompt = replace(prompt, exclude=point if prompt.exclude is None else np.vstack([prompt.exclude, point]))
        objects[self.chosen - 1] = self._segment(prompt)
        return _State(tuple(objects), self.chosen)

    def _segment(self, prompt: Prompt) -> SelectedObject:
        with device_lock(self._device):
            return SelectedObject(prompt, self._segmenter(prompt))
