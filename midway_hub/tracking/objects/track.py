"""One object from frame to frame: optical flow says where it went, and its appearance gives the outline.

The encoder sees a window around the object, so small objects get as many patches as large ones. The mask refiner then
completes the mask. The tracker takes over only its safe additions, and learns nothing where the two still differ. So a
leg that it has missed does not become background, and neither do the refiner's mistakes add up from frame to frame.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from scipy import ndimage
from torch import Tensor

from midway_hub.tracking.objects.appearance import CELLS, AppearanceModel, Memory, Sample, Template, View
from midway_hub.tracking.objects.detection import Detection, Shape, is_scattered
from midway_hub.tracking.objects.refiner import is_whole, refine_tracked
from midway_hub.tracking.objects.scene import LARGE_WINDOW, WHOLE_FRAME, Scene
from midway_hub.tracking.regions import Region, Window, box_centre, box_extent, box_of, quantised

# Windows
MARGIN = 0.25  # around an object, relative to its scale
FRAME_MARGIN = 0.05  # added to that, relative to the frame's short side
MAX_MARGIN = 0.9  # of both together, relative to the scale
WIDE_MARGINS = 1.5  # times that for the flow, and after a jump
REFINED_DETAIL = 1.16  # times the usual patches for an object whose mask is refined, which gains from them

# Following. Areas and likenesses are relative to the object's usual ones.
ADAPTATION = 0.1  # per frame, of what is usual
MIN_CONFIDENCE = 0.75  # in the flow, from which it alone carries the mask to every other frame
MAX_CARRIED_CHANGE = 0.05  # of the area in that case
MAX_GROWTH = 1.1  # of the area, beyond which the colours of the background count against the mask
FOREIGN_WEIGHT = 0.5  # by so much, beside 1 for the features
COLOUR_ADAPTATION = 0.04  # per frame, of those colours
STEADINESS = 0.4  # weight of the previous refined mask in the next one, where the flow is trusted
MIN_AREA = 0.08
MIN_SCORE = 0.25
MIN_PART_SCORE = 0.4  # of less than half of the object, or after it was hidden
MAX_COVERED = 0.6  # share of its mask that other objects may claim as well
MIN_COVERED_LIKENESS = 0.75  # with which it is visible even so

# Searching
SEARCH_ZOOMS = (2.5, 2.5, 6.0, math.inf)  # windows in which a hidden object is sought in turn, relative to its own
SEARCH_DISTANCE = 3.0  # from its last position, relative to its scale, at which a candidate counts half
MIN_PEAK = 0.1  # score in such a window that is worth a closer look
MIN_FOUND_AREA = 0.25
LEAVING = 0.4  # distance of its centre from the edge of the frame, relative to its extent
MIN_RETURN_LIKENESS = 0.9  # of an object that has left the frame
MIN_ENTRY_LIKENESS = 0.65  # the same at the frame's edge
ENTRY_LEAD = 1.05  # factor by which it must then exceed the look-alikes
MIN_KEPT_LIKENESS = 0.65  # of an object that stays while the scene around it changes, which alters its features
MIN_KEPT_CONFIDENCE = 0.6  # in the flow that carries it across a cut
MAX_BACKGROUND = 0.6  # confidence with which the flow may trace a candidate back to the background
REJECTED_DAMPING = 0.8  # of the scores of such a candidate, so that others get their turn
LIKENESS_DECAY = 0.02  # per frame, at which the usual likeness follows a lower one

# Memory
MAX_PROMPT_SAMPLES = 6  # a prompt gives two
MAX_LOOK_ALIKES = 4
MAX_TEMPLATES = 4  # besides that of the prompt
MEMORY_INTERVAL = 12  # samples between those that are kept for longer


class ObjectTrack:
    """The state of one object. `prompt` starts it; every later frame needs `detect`, then `update`."""

    _own_shot: Tensor | None = None  # while another shot is shown, the last frame of the object's own
    _is_refined = False  # whether the mask refiner completes its masks
    _refined: Region | None = None  # the result of that for its last mask
    _memory: Memory | None = None  # of `_prompts` and `_earlier`, when it was last needed

    def __init__(self) -> None:
        self._prompts: deque[Sample] = deque(maxlen=MAX_PROMPT_SAMPLES)
        self._look_alikes: deque[Sample] = deque(maxlen=MAX_LOOK_ALIKES)
        self._rejected: deque[Region] = deque(maxlen=MAX_LOOK_ALIKES)  # by the current search
        self._templates: deque[Template] = deque(maxlen=MAX_TEMPLATES)
        self._recent: list[Sample] = []
        self._earlier: list[Sample] = []
        self._detection: Detection | None = None  # None if the current frame was not encoded

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_memory": None}  # it is large, and follows from the rest

    def prompt(self, scene: Scene, mask: np.ndarray, unknown: np.ndarray | None, *, is_one_thing: bool) -> None:
        """Start or correct the object.

        Args:
            mask: (H, W) bool, not empty.
            unknown: (H, W) bool, the pixels that may or may not belong to it.
            is_one_thing: Otherwise a mask of several separate things is followed like a class, everywhere.
        """
        box = box_of(mask)
        assert box is not None
        self._shape = Shape(box_centre(box), box_extent(box), float(mask.sum()))
        self._velocity = np.zeros(2)  # pixels per frame
        self._usual_likeness = 0.0
        self._rival_likeness = 0.0  # the highest of any look-alike
        self._num_samples = self._frames_hidden = 0
        self._own_shot = None
        self._refined = None
        self._is_scattered = not is_one_thing and is_scattered(mask)

        self._forget_tracked_frames()  # those before a correction may show another object

        view = scene.view(scene.whole, WHOLE_FRAME) if self._is_scattered else scene.view(self._window(scene))
        self._frame = scene.frame  # the last one in which the object was visible
        self._mask = Region(view.window, view.window.crop(torch.from_numpy(mask)[None].float(), view.size))
        self._last_whole = (self._mask, self._frame)  # the last in which most of it was
        self._template = Template.of(view, self._mask.maps)
        ignored = None if unknown is None else view.window.crop(torch.from_numpy(unknown)[None].float(), view.size)
        self._prompts.append(Sample.of(view, self._mask.maps, is_prompt=True, unknown=ignored))
        self._histograms = self._prompts[-1].histograms
        self._prompts.extend(self._surroundings(scene))

    def try_refiner(self, scene: Scene, others: np.ndarray) -> None:
        """After `prompt`, use the mask refiner if it agrees with the mask; `others` (H, W) are the other objects."""
        self._is_refined = False
        if not self._is_scattered:
            view = scene.view(self._mask.window)
            covered = view.window.crop(torch.from_numpy(others)[None].float(), view.size)
            self._is_refined = is_whole(view, self._mask.maps, covered, scene.device)

    def cut(self, scene: Scene, previous: Tensor) -> None:
        """Note that `scene` begins another shot than the previous frame, before `detect`."""
        if self._carry_into(scene):
            return
        if self._own_shot is None:
            self._own_shot = previous
            self._frames_hidden += 1
        elif scene.continues(self._own_shot):
            if self._frame is self._own_shot:  # it was visible up to the cut
                self._frames_hidden = 0
            self._own_shot = None
        self._detection = None
        self._rejected.clear()

    def dissolve(self, scene: Scene) -> None:
        """Note that its shot has dissolved into that of `scene`, before `detect`. Only its prompts still hold."""
        if self._carry_into(scene):
            return
        self._forget_tracked_frames()
        self._histograms = self._prompts[0].histograms
        self._usual_likeness = 0.0
        self._own_shot = torch.zeros_like(scene.frame)  # no frame that is kept shows that shot alone
        self._frames_hidden += 1
        self._detection = None

    def detect(self, scene: Scene) -> Region | None:
        """Return the object's claim to the next frame; None if it is hidden.

        Its maps are the mask, how strongly the object claims each cell, and the mask that the tracker goes on from.
        """
        carried = self._carry(scene, self._mask)
        refined = self._refined and self._carry(scene, self._refined)
        if carried is not None and self._detection is not None and self._flow_suffices(carried):
            self._detection = None
            own = carried.maps[:, :1]
            return _claim(carried.window, (refined or carried).maps[:, :1], own, own, carried)

        if self._memory is None or not self._memory.is_of([*self._prompts, *self._earlier]):
            self._memory = Memory(self._prompts, self._earlier)
        model = AppearanceModel(self._memory, [*self._recent, *self._look_alikes])
        detection: Detection | None
        if self._is_scattered:
            view = scene.view(scene.whole, WHOLE_FRAME)
            detection = Detection.of(view, model(view, self._shape.area), carried)
        else:
            detection = (carried and self._follow(scene, model, carried)) or self._search(scene, model)

        self._detection = detection
        if detection is None:
            return None
        mask = detection.mask
        if self._is_refined:
            mask = refine_tracked(detection.view, mask, scene.device)
            self._detection = detection = replace(detection, mask=self._with_safe_additions(detection, mask))
            if refined is not None:
                before, confidence = refined.resampled(detection.view.window, detection.view.size).split(1, 1)
                mask = mask.lerp(before, STEADINESS * confidence)
        return _claim(detection.view.window, mask, detection.response.mask, detection.mask, carried)

    def is_behind(self, claims: Sequence[Region]) -> bool:
        """After `detect`, return whether it has only found a piece of another object, which hides it.

        That is known only of a whole object, since a part such as a face may always lie within another mask.
        """
        detection = self._detection
        if detection is None or not self._is_refined or not claims:
            return False
        view = detection.view
        others = torch.cat([claim.resampled(view.window, view.size)[:, :1] for claim in claims]).amax(0, keepdim=True)
        is_unlike = self._likeness(detection) < MIN_COVERED_LIKENESS * self._usual_likeness
        return is_unlike and detection.mean(others) > MAX_COVERED

    def update(self, scene: Scene, masks: tuple[Region, Region] | None) -> None:
        """Learn from the masks of `detect`, as `without_others` returns them."""
        box = None if masks is None else masks[1].box
        if masks is None or box is None:
            self._frames_hidden += 1
            return
        refined, mask = masks

        # The window shrinks slowly, since the rest of the object may be behind an occluder
        usual = self._shape
        extent = np.maximum(box_extent(box), (1 - ADAPTATION) * usual.extent)
        self._shape = Shape(box_centre(box), extent, usual.area + ADAPTATION * (mask.area - usual.area))
        self._velocity = (self._velocity + box_centre(box) - usual.centre) / 2 * (not self._frames_hidden)
        self._frame = scene.frame
        self._mask = mask
        self._refined = refined if self._is_refined else None
        self._frames_hidden = 0
        self._own_shot = None
        self._rejected.clear()

        # What remains of a mostly hidden object would teach the model to ignore the rest
        detection = self._detection
        if detection is None or mask.area < usual.area / 2:
            return
        self._last_whole = (mask, scene.frame)
        likeness = self._likeness(detection)
        self._usual_likeness = max(likeness, self._usual_likeness + LIKENESS_DECAY * (likeness - self._usual_likeness))
        self._num_samples += 1
        if self._num_samples % MEMORY_INTERVAL == 0:
            self._templates.append(Template.of(detection.view, mask.maps))
            self._earlier = [*self._recent, *self._earlier[:1], *self._surroundings(scene)]
        agreed = mask.maps.minimum(refined.maps)
        self._recent = [Sample.of(detection.view, agreed, unknown=mask.maps.maximum(refined.maps) - agreed)]
        self._histograms = self._histograms.lerp(self._recent[0].histograms, COLOUR_ADAPTATION)
        self._look_alikes.extend(detection.look_alikes)

    def _carry_into(self, scene: Scene) -> bool:
        """Go on in a changed scene if the object does, as a speaker in front of the next slide; return whether it does.

        Its pixels must continue those of the last frame, which rules out a look-alike after a cut. In a dissolve they
        always do, so it must also still resemble its prompt.
        """
        if self._frames_hidden:
            return False
        box = self._window(scene, margins=0)
        carried = scene.warp_mask(self._mask, self._frame, box, box, local_flow=True)
        view = scene.view(self._window(scene))
        mask, confidence = carried.resampled(view.window, view.size).split(1, 1)
        likeness = self._template.likeness(Template.of(view, mask))
        is_alike = likeness >= MIN_KEPT_LIKENESS * (self._usual_likeness or MIN_RETURN_LIKENESS)
        if not (is_alike and confidence[mask > 0.5].mean() > MIN_KEPT_CONFIDENCE):
            return False

        # Nothing has shown yet that its new surroundings are background
        self._earlier = [Sample.of(view, mask, is_prompt=True), *self._surroundings(scene)]
        return True

    def _forget_tracked_frames(self) -> None:
        """Discard what was learned from any frame but those of the prompts."""
        for tracked in (self._recent, self._earlier, self._templates, self._look_alikes, self._rejected):
            tracked.clear()

    def _window(self, scene: Scene, centre: np.ndarray | None = None, *, margins: float = 1, zoom: float = 1) -> Window:
        shape = self._shape
        margin = margins * min(MARGIN * shape.scale + FRAME_MARGIN * min(scene.size), MAX_MARGIN * shape.scale)
        return Window.around(shape.centre if centre is None else centre, zoom * (shape.extent + 2 * margin), scene.size)

    def _surroundings(self, scene: Scene) -> list[Sample]:
        """Label a wide view, which shows the look-alikes."""
        if self._is_scattered:
            return []
        view = scene.view(self._window(scene, zoom=SEARCH_ZOOMS[0]), LARGE_WINDOW)
        return [Sample.of(view, self._mask.resampled(view.window, view.size))]

    # Following

    def _carry(self, scene: Scene, mask: Region) -> Region | None:
        """Do as `Scene.warp_mask` from the previous frame, if the object was visible in it."""
        if self._frames_hidden:
            return None
        if self._is_scattered:
            return scene.warp_mask(mask, self._frame, scene.whole, scene.whole)
        target = self._window(scene, self._shape.centre + self._velocity, margins=WIDE_MARGINS)
        return scene.warp_mask(mask, self._frame, self._window(scene, margins=WIDE_MARGINS), target)

    def _flow_suffices(self, carried: Region) -> bool:
        mask, confidence = carried.maps[0]
        is_steady = math.isclose(carried.area, self._mask.area, rel_tol=MAX_CARRIED_CHANGE)
        return is_steady and bool(confidence[mask > 0.1].mean() > MIN_CONFIDENCE)

    def _follow(self, scene: Scene, model: AppearanceModel, carried: Region) -> Detection | None:
        """Segment the object where the flow, or else its velocity, has taken it."""
        box = carried.box
        centre = self._shape.centre + self._velocity if box is None else box_centre(box)
        detection = self._segment(scene, model, centre, carried)
        if (box := detection.region.box) is not None and detection.is_cut_off(scene.whole):
            detection = self._segment(scene, model, box_centre(box), carried, WIDE_MARGINS)

        share = detection.region.area / self._shape.area
        is_visible = share > MIN_AREA and detection.score > (MIN_SCORE if share > 0.5 else MIN_PART_SCORE)
        return detection if is_visible else None

    def _segment(
        self, scene: Scene, model: AppearanceModel, centre: np.ndarray, carried: Region | None, margins: float = 1
    ) -> Detection:
        """Segment the object in a window around the centre at which it is expected."""
        view = scene.view(
            self._window(scene, centre, margins=margins), detail=REFINED_DETAIL if self._is_refined else 1.0
        )
        response = model(view, self._shape.area)
        expected = replace(self._shape, centre=centre)
        templates = [self._template, *self._templates]
        detection = Detection.of(view, response, carried).one_object(expected, templates, carried)
        if carried is None or detection.region.area < MAX_GROWTH * expected.area:
            return detection

        # A mask that grows quickly may be spreading to a neighbour, whose colours have long been background
        response = replace(response, mask=response.mask - FOREIGN_WEIGHT * self._foreign(view))
        strict = Detection.of(view, response, carried).one_object(expected, templates, carried)

        # If the object only comes closer, that removes its own colours
        colours = torch.stack([template.colours for template in templates]).mean(0)
        return max(detection, strict, key=lambda each: float(colours @ Template.of(view, each.mask).colours))

    def _foreign(self, view: View) -> Tensor:
        """Return how much more the colour of each cell belongs to the background than to the object, from 0 to 1."""
        counts = self._histograms + 1
        return (1 - 2 * counts[0] / counts.sum(0)).clamp(min=0)[view.colour_bins].view(1, 1, *view.size)

    def _with_safe_additions(self, detection: Detection, refined: Tensor) -> Tensor:
        """Add a refined mask to the tracker's own, except what may be a neighbour: sudden growth, foreign colours."""
        if Region(detection.view.window, refined).area > MAX_GROWTH * self._shape.area:
            return detection.mask
        is_familiar = 1 - F.avg_pool2d(self._foreign(detection.view), 5, stride=1, padding=2)
        return detection.mask.maximum(refined.minimum(is_familiar))

    # Searching

    def _likeness(self, detection: Detection) -> float:
        return self._template.likeness(Template.of(detection.view, detection.mask))

    def _has_left(self, scene: Scene) -> bool:
        """Return whether the object was partly outside the frame when it was last seen."""
        shape = self._shape
        return bool((np.minimum(shape.centre, scene.size[::-1] - shape.centre) < LEAVING * shape.extent).any())

    def _has_returned(self, scene: Scene, detection: Detection) -> bool:
        """Judge a candidate for an object that has left. One in the middle of the frame is probably a look-alike."""
        likeness = self._likeness(detection)
        if likeness >= MIN_RETURN_LIKENESS * self._usual_likeness:
            return True
        box = detection.region.box
        assert box is not None
        if (np.minimum(box[:2], scene.size[::-1] - box[2:]) < box_extent(box) / 4).any():
            return likeness > max(MIN_ENTRY_LIKENESS * self._usual_likeness, ENTRY_LEAD * self._rival_likeness)
        self._rival_likeness = max(self._rival_likeness, likeness)
        return False

    def _search(self, scene: Scene, model: AppearanceModel) -> Detection | None:
        """Look for the object in a wider window, and take a closer look at the best candidate."""
        shape = self._shape
        view = scene.view(self._window(scene, zoom=SEARCH_ZOOMS[self._frames_hidden % len(SEARCH_ZOOMS)]), LARGE_WINDOW)
        scores = Region(view.window, F.avg_pool2d(model(view, shape.area).scores, CELLS // 2))
        values = scores.maps[0, 0].numpy()
        for rejected in self._rejected:
            values *= 1 - REJECTED_DAMPING * rejected.resampled(view.window, values.shape)[0, 0].numpy()
        if values.max() < MIN_PEAK:
            return None
        cells = scores.to_pixels(np.indices(values.shape)[::-1].transpose(1, 2, 0) + 0.5)
        values = values / (1 + np.linalg.norm(cells - shape.centre, axis=2) / (SEARCH_DISTANCE * shape.scale))
        blobs, _ = ndimage.label(values > values.max() / 2)

        detection = self._segment(scene, model, cells[blobs == blobs.flat[values.argmax()]].mean(0), None)
        if detection.region.area < MIN_FOUND_AREA * shape.area or detection.score < MIN_PART_SCORE:
            return None
        if self._own_shot is not None:  # in another shot, only its appearance identifies it
            if self._likeness(detection) >= MIN_RETURN_LIKENESS * (self._usual_likeness or MIN_RETURN_LIKENESS):
                return detection
            self._rejected.append(detection.region)
            return None
        if self._has_left(scene) and not self._has_returned(scene, detection):
            return None

        # What was already there while the object was elsewhere is a look-alike
        window = detection.view.window
        mask, confidence = (
            scene.warp_mask(*self._last_whole, window, window).resampled(window, detection.view.size).split(1, 1)
        )
        if detection.mean(confidence * (1 - mask)) < MAX_BACKGROUND:
            return detection
        self._rejected.append(detection.region)
        return None


def _claim(window: Window, mask: Tensor, strength: Tensor, own: Tensor, carried: Region | None) -> Region:
    """Return the result of `ObjectTrack.detect`. Between objects that look alike, the flow decides."""
    if carried is not None:
        strength = strength + carried.resampled(window, (mask.shape[2], mask.shape[3])).prod(1, keepdim=True)
    return Region(window, torch.cat([mask, strength, own], 1))


def resolve_overlaps(claims: dict[int, Region], size: tuple[int, int]) -> tuple[np.ndarray, np.ndarray]:
    """Give every pixel to the object whose claim is strongest.

    Returns:
        The label map (H, W) uint8, and the `quantised` probability (H, W) of any object.
    """
    foreground = np.zeros(size, np.uint8)
    labels = np.zeros(size, np.uint8)
    strongest = np.full(size, -np.inf, np.float32)
    for object_id, claim in claims.items():
        window = claim.window
        mask, strength = F.interpolate(claim.maps[:, :2], window.size, mode="bilinear")[0].numpy()
        wins = (mask > 0.5) & (mask + strength > strongest[window.slices])
        labels[window.slices][wins] = object_id
        strongest[window.slices][wins] = (mask + strength)[wins]
        foreground[window.slices] = np.maximum(foreground[window.slices], quantised(mask.clip(0, 1)))
    return labels, foreground


def without_others(claim: Region, labels: np.ndarray, object_id: int) -> tuple[Region, Region]:
    """Return both masks of a claim, less the pixels that other objects have in a label map."""
    cropped = labels[claim.window.slices]
    others = torch.from_numpy((cropped != 0) & (cropped != object_id))[None, None].float()
    free = 1 - F.interpolate(others, claim.maps.shape[2:], mode="bilinear")
    mask, _, own = claim.maps.minimum(free).split(1, 1)
    return Region(claim.window, mask), Region(claim.window, own)
