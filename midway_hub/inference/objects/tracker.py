"""The object tracker that a program drives frame by frame. Its algorithm is in `midway_hub.tracking.objects`."""

import logging
from typing import Any

import numpy as np
import torch

from midway_hub.inference.core.models import Device, Dtype, Model, get_model, model_for
from midway_hub.inference.core.sizes import Size, check_size, short_side
from midway_hub.inference.masks.drawing import Objects
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.masks.soft_edges import object_uncertainty
from midway_hub.media.bars import NO_BARS, Bars, first_bars
from midway_hub.media.clip import Pixels, size_of
from midway_hub.media.image_clips import read_frame
from midway_hub.media.labels import IGNORE
from midway_hub.media.transitions import TransitionFinder
from midway_hub.media.video.depth import StreamScale
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.segmentation.labels.prompts import MAX_OBJECTS
from midway_hub.tracking.objects.flow import ObjectFlow
from midway_hub.tracking.objects.prompts import Prompt, PromptSegmenter, in_picture, is_in_picture, load_sam
from midway_hub.tracking.objects.refiner import can_refine
from midway_hub.tracking.objects.scene import Scene
from midway_hub.tracking.objects.track import ObjectTrack, resolve_overlaps, without_others
from midway_hub.tracking.regions import as_image

logger = logging.getLogger("midway_hub")


class ObjectTracker:
    """Follows objects through frames that arrive one by one, at constant memory.

    The arguments are those of `propagate`. The time per frame grows with the number of objects.

    Black bars on two sides are cropped if the frame of the first prompts has them, and none of these is on a bar. A
    later prompt on them is refused.

    Examples:
        >>> tracker = mh.ObjectTracker()
        >>> dog = tracker.add(box=(40, 30, 180, 160))
        >>> for frame in camera:
        ...     print(tracker.step(frame).mask(dog).sum())
    """

    _bars = NO_BARS

    def __init__(
        self,
        model: Model = None,
        *,
        size: Size = None,
        device: Device = None,
        dtype: Dtype = None,
        offline: bool = False,
        bgr: bool = False,
    ) -> None:
        short_side(size)
        self._net, self._model = model_for(model, device=device, dtype=dtype, offline=offline)
        self._flow = ObjectFlow(get_model(auxiliary_of(self._net).flow_model, self._net.device)[0])
        self._transitions = TransitionFinder()
        self._can_refine = can_refine(self._net)
        self._size = size
        self._offline = offline
        self._bgr = bgr
        self._scale = StreamScale()
        self._tracks: dict[int, ObjectTrack] = {}
        self._pending: dict[int, Prompt] = {}
        self._names: dict[int, str] = {}
        self._last_id = 0
        self._number = 0
        self._frame_size: tuple[int, int] | None = None

    @property
    def ids(self) -> list[int]:
        """The ids of all objects, in ascending order."""
        return sorted({*self._tracks, *self._pending})

    def add(
        self,
        *,
        box: Any = None,
        points: Any = None,
        exclude: Any = None,
        mask: Any = None,
        id: int | None = None,
        name: str | None = None,
    ) -> int:
        """Add or correct one object, as it appears in the frame of the next `step`.

        Args:
            box: x0, y0, x1, y1 in pixels.
            points: x and y of a click on the object, or (K, 2) of several.
            exclude: The same for clicks on what does not belong to it.
            mask: Instead of these, any mask that `propagate` takes; all that it marks is one object.
            id: From 1 to 254; that of an existing object corrects it. Default: the next free one.
            name: What the results call it; default: `object ID`.

        Returns:
            The id, which is the object's value in the results' `labels`.

        Raises:
            OSError: SAM 2.1, which turns boxes and clicks into masks, could not be loaded.
            ValueError: The prompt is malformed or outside the picture, or there are 254 objects already.
        """
        prompt = Prompt(box=box, points=points, exclude=exclude, mask=mask, id=id, name=name)
        prompt.check_complete()
        if self._frame_size is not None:
            prompt.check_inside(self._frame_size)
            if self._tracks:
                self._check_in_picture(prompt, self._frame_size)
        if mask is None:
            load_sam(self._net.device, self._offline)
        object_id = self._next_id() if id is None else int(id)
        self._pending[object_id] = prompt
        if name is not None:
            self._names[object_id] = name
        return object_id

    def remove(self, id: int) -> None:
        """Stop following an object.

        Args:
            id: As `add` returned it.

        Raises:
            ValueError: There is no such object.
        """
        if id not in self.ids:
            raise ValueError(f"there is no object {id!r}; the ids are {self.ids}")
        self._tracks.pop(id, None)
        self._pending.pop(id, None)
        self._names.pop(id, None)

    def step(self, frame: Any) -> SegmentationResult:
        """Advance to the next frame: any image that `midway_hub.flow` takes.

        Returns:
            The result of this frame. A hidden object has no pixels in it.

        Raises:
            ValueError: The frame's size has changed, or a new prompt does not fit it. The tracker stays as it was.
        """
        loaded = read_frame(frame, self._number, self._scale, bgr=self._bgr)
        size = size_of(loaded.pixels)
        check_size(self._number, size, self._frame_size or size)
        for prompt in self._pending.values():
            prompt.check_inside(size)
        if self._pending and not self._tracks and (bars := self._choose_bars(loaded.pixels)) != self._bars:
            self._bars = bars
            self._flow.restart()

        picture = as_image(self._bars.crop(loaded.pixels))
        side = None if self._size is None else short_side(self._size) or min(size_of(picture))
        with torch.autocast(self._net.device.type, enabled=False), torch.autocast("cpu", enabled=False):
            labels, uncertainty = map(self._bars.pad, self._label(Scene(picture, self._net, self._flow, side)))
        self._frame_size = size
        self._number += 1
        objects = Objects.of(self.ids, self._names)
        return SegmentationResult(
            labels=labels,
            model=self._model,
            _head=objects,
            _uncertainty=uncertainty,
            _source=loaded,
            _has_time_axis=False,
        )

    def _choose_bars(self, pixels: Pixels) -> Bars:
        """Return the bars of the frame in which the first objects start, unless one of them is on a bar."""
        bars = first_bars(pixels)
        return bars if all(is_in_picture(each, bars, size_of(pixels)) for each in self._pending.values()) else NO_BARS

    def _check_in_picture(self, prompt: Prompt, size: tuple[int, int]) -> None:
        """Refuse a prompt for something on the bars that are being cropped. A mask may reach into them."""
        if prompt.mask is None:
            is_on_bars = any(self._bars) and not is_in_picture(prompt, self._bars, size)
        else:
            is_on_bars = not self._bars.crop(prompt.mask.foreground).any()
        if is_on_bars:
            raise ValueError(
                f"the prompt is on the black bars of the video, {self._bars}, which are cropped; use another tracker"
            )

    @torch.inference_mode()
    def _label(self, scene: Scene) -> tuple[np.ndarray, np.ndarray]:
        """Return the label map of a frame and its uncertainty, and learn from it."""
        segment = PromptSegmenter(scene.frame, self._net.device, offline=self._offline)
        prompts = {object_id: in_picture(prompt, self._bars) for object_id, prompt in self._pending.items()}
        prompted = {object_id: segment(prompt) for object_id, prompt in prompts.items()}
        previous = self._flow.advance(scene.frame)
        if self._tracks and self._transitions.update(scene.frame):
            for track in self._tracks.values():
                track.dissolve(scene)
        elif self._tracks and previous is not None and not scene.continues(previous):
            for track in self._tracks.values():
                track.cut(scene, previous)
        claims = {key: track.detect(scene) for key, track in self._tracks.items() if key not in prompted}
        for key, claim in claims.items():
            rivals = [each for other, each in claims.items() if other != key and each is not None]
            if claim is not None and self._tracks[key].is_behind(rivals):
                claims[key] = None

        # A pixel belongs to one object. Prompts come first, and small ones before those that may contain them.
        visible = {key: each for key, each in claims.items() if each is not None}
        labels, foreground = resolve_overlaps(visible, scene.size)
        areas = {key: np.count_nonzero(labels == key) for key in claims if prompted}
        areas |= {key: np.count_nonzero(mask) for key, mask in prompted.items()}
        for object_id in sorted(prompted, key=lambda key: -prompted[key].sum()):
            labels[prompted[object_id]] = object_id
            foreground[prompted[object_id]] = 255
        for object_id, area in areas.items():
            if np.count_nonzero(labels == object_id) < area / 2:
                logger.warning(
                    "Another prompt takes most of object %d. If it is the same object, pass id=%d (%d=...).",
                    *[object_id] * 3,
                )

        for object_id, claim in claims.items():
            self._tracks[object_id].update(scene, None if claim is None else without_others(claim, labels, object_id))
        for object_id, prompt in prompts.items():
            mask = labels == object_id if object_id in labels else prompted[object_id]
            unknown = None if prompt.mask is None else prompt.mask.labels == IGNORE
            track = self._tracks.setdefault(object_id, ObjectTrack())
            track.prompt(scene, mask, unknown, is_one_thing=prompt.mask is None)
            if self._can_refine:
                track.try_refiner(scene, others=(labels != 0) & ~mask)
        self._pending.clear()
        return labels, object_uncertainty(foreground)

    def _next_id(self) -> int:
        """Return a free id. That of a removed object is reused as late as possible."""
        free = set(range(1, MAX_OBJECTS + 1)) - set(self.ids)
        if not free:
            raise ValueError(f"a tracker follows at most {MAX_OBJECTS} objects; remove one first")
        self._last_id = min(free, key=lambda object_id: (object_id <= self._last_id, object_id))
        return self._last_id
