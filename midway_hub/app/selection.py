"""The objects that a user of the web app selects by clicks in one frame."""

import threading
from dataclasses import replace

import numpy as np
import torch
from PIL import Image

from midway_hub._utils.device_lock import device_lock
from midway_hub.app.excerpts import Place, to_pixels
from midway_hub.tracking.objects.prompts import Prompt, PromptSegmenter
from midway_hub.tracking.objects.protocols import overlay_objects
from midway_hub.tracking.regions import as_image

MAX_OBJECTS = 4
SAME_OBJECT = 0.5  # intersection over union above which two masks are of one object

# What a click does
NEW_OBJECT = "selects a new object"
ADD_PART = "adds to the last one"
REMOVE_PART = "removes from it"


class Selection:
    """Clicks in a frame, as one of the `prompts` per object, and the `masks` (H, W) bool that they select."""

    def __init__(self, frame: Image.Image, device: torch.device, *, offline: bool) -> None:
        self.masks: list[np.ndarray] = []
        self.prompts: list[Prompt] = []
        self._frame = frame
        self._device = device
        self._segment = PromptSegmenter(as_image(np.asarray(frame)), device, offline=offline)
        self._lock = threading.Lock()

    def click(self, position: Place, action: str) -> None:
        """Select an object that is new, or change the last one. After an error, the selection is as it was."""
        point = to_pixels([position], self._frame.size)
        with self._lock, device_lock(self._device):
            if action == NEW_OBJECT or not self.prompts:
                prompt = Prompt(points=point)
                mask = self._segment(prompt)
                if any((mask & other).sum() > SAME_OBJECT * (mask | other).sum() for other in self.masks):
                    return
                if len(self.masks) == MAX_OBJECTS:
                    raise ValueError(f"You can select up to {MAX_OBJECTS} objects. Clear them to select others.")
                self.masks.append(mask)
                self.prompts.append(prompt)
            else:
                last = self.prompts[-1]
                if action == ADD_PART:
                    prompt = replace(last, points=np.vstack([last.points, point]))
                else:
                    prompt = replace(last, exclude=point if last.exclude is None else np.vstack([last.exclude, point]))
                self.masks[-1] = self._segment(prompt)
                self.prompts[-1] = prompt

    def draw(self) -> Image.Image:
        """Draw the masks over the frame, small ones on top."""
        labels = np.zeros(self._frame.size[::-1], np.uint8)
        for object_id, mask in sorted(enumerate(self.masks, start=1), key=lambda item: -item[1].sum()):
            labels[mask] = object_id
        return overlay_objects(np.asarray(self._frame), labels)
