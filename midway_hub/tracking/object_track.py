"""One object from frame to frame: optical flow says where it went, and its appearance gives the outline.

The encoder sees a window around the object, so small objects get as many patches as large ones.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress

import numpy as np
import torch
import torch.nn.functional as F
from scipy import ndimage
from torch import Tensor

from midway_hub.models.heads.guided import smooth_along_edges
from midway_hub.tracking.object_appearance import CELLS, AppearanceModel, Response, Sample, View
from midway_hub.tracking.object_scene import LARGE_WINDOW, WHOLE_FRAME, Scene
from midway_hub.tracking.regions import Region, Window, box_centre, box_extent, box_of

# Windows. An object's scale is the geometric mean of its width and height.
MARGIN = 0.25  # around an object, relative to its scale
FRAME_MARGIN = 0.05  # added to that, relative to the frame's short side
MAX_MARGIN = 0.9  # of both together, relative to the scale
SHRINK_RATE = 0.1  # per frame, at which a window follows an object that gets smaller, as behind an occluder

# Masks
THRESHOLD = 0.45  # of the mask from the features
FLOW_WEIGHT = 0.6  # of the carried mask, beside 1 for the features
COLOUR_WEIGHT = 0.35
SHARPNESS = 10.0  # logits per unit of score
DILATIONS = (2, 1)  # cells; see `smooth_along_edges`

# Identity
MAX_GAP = 0.5  # between the parts of one object, relative to its scale
MAX_PROMPT_GAP = 0.25  # the same in a prompt, relative to the root of its area
MIN_MAIN_PART = 0.85  # share of a prompt that must be within such gaps for it to count as one thing
MIN_CARRIED = 0.3  # share of a further part that the flow must bring from the object
COVERAGE_UNIT = 0.05  # of mean similarity to the prompt, which counts as much as e times the area
MIN_NOVELTY = 0.08  # similarity by which a further part must match its patches of the prompt better than the main one
MIN_LOOK_ALIKE = 0.25  # area relative to the main part
MAX_SPLIT_AREA = 0.85  # of two parts with an occluder between them, relative to the usual area
MAX_LOOK_ALIKES = 4  # that are remembered
MIN_AREA = 0.08  # of a visible object, relative to its usual area
MIN_SCORE = 0.25  # mean score of its features
MIN_FOUND_AREA = 0.25  # the same two for an object that is found again
MIN_FOUND_SCORE = 0.4  # also for one that is mostly hidden
MAX_BACKGROUND = 0.6  # trust with which the flow may trace such an object back to the background
SEARCH_ZOOMS = (2.5, 2.5, 6.0, math.inf)  # windows in which a hidden object is sought in turn, relative to its own
SEARCH_DISTANCE = 3.0  # from its last position, relative to its scale, at which a candidate counts half
MIN_PEAK = 0.1  # score in such a window that is worth a closer look
MAX_PROMPT_SAMPLES = 6  # a prompt gives two
MEMORY_INTERVAL = 12  # frames between the samples that are kept for longer


@dataclass(frozen=True)
class Detection:
    """An object in one frame. The maps are (1, 1, *view.size)."""

    view: View
    mask: Tensor  # from 0 to 1
    response: Response
    look_alikes: Sequence[Sample] = ()  # that were removed from the mask

    @property
    def region(self) -> Region:
        return Region(self.view.window, self.mask)

    def mean(self, maps: Tensor) -> float:
        """Return the mean of a map over the object."""
        return float(maps[self.mask > 0.5].mean())


class ObjectTrack:
    """The state of one object. `prompt` starts it; every later frame needs `detect`, then `update`."""

    def __init__(self) -> None:
        self._prompts: deque[Sample] = deque(maxlen=MAX_PROMPT_SAMPLES)

    def prompt(
        self, scene: Scene, mask: np.ndarray, unknown: np.ndarray | None = None, *, is_one_thing: bool = False
    ) -> None:
        """Start or correct the object.

        Args:
            mask: (H, W) bool, not empty.
            unknown: (H, W) bool, the pixels that may or may not belong to it.
            is_one_thing: Otherwise a mask with parts far apart is followed like a class: by appearance, everywhere.
        """
        box = box_of(mask)
        assert box is not None
        self._centre = box_centre(box)
        self._extent = box_extent(box)  # like the area, it shrinks slowly
        self._area = float(mask.sum())
        self._velocity = np.zeros(2)  # pixels per frame
        self._frames_visible = 0
        self._frames_hidden = 0

        window = self._window(scene, self._centre)
        image = torch.from_numpy(mask)[None].float()
        self._is_scattered = not is_one_thing and is_scattered(mask)
        view = scene.view(scene.whole, WHOLE_FRAME) if self._is_scattered else scene.view(window)

        self._frame = scene.frame  # the last one in which the object was visible
        self._mask = Region(view.window, view.window.crop(image, view.size))
        self._template = view.features_in(self._mask.maps)
        ignored = None if unknown is None else view.window.crop(torch.from_numpy(unknown)[None].float(), view.size)
        self._prompts.append(Sample.of(view, self._mask.maps, is_prompt=True, unknown=ignored))
        self._prompts.extend(self._surroundings(scene))

        # The frames before a correction may show another object
        self._recent: list[Sample] = []
        self._earlier: list[Sample] = []
        self._look_alikes: deque[Sample] = deque(maxlen=MAX_LOOK_ALIKES)

    def detect(self, scene: Scene) -> Detection | None:
        """Find the object in the next frame; None if it is hidden."""
        model = AppearanceModel(self._prompts, [*self._earlier, *self._recent, *self._look_alikes])
        if self._is_scattered:
            carried = scene.carry(self._mask, self._frame, scene.whole, scene.whole)
            return self._segment(model, scene.view(scene.whole, WHOLE_FRAME), carried)
        return (None if self._frames_hidden else self._follow(scene, model)) or self._search(scene, model)

    def update(self, scene: Scene, detection: Detection | None) -> None:
        """Learn from a frame's detection, less the pixels that went to other objects."""
        box = None if detection is None else detection.region.box
        if detection is None or box is None:
            self._frames_hidden += 1
            return

        area = detection.region.area
        is_whole = area > self._area / 2
        self._velocity = (self._velocity + box_centre(box) - self._centre) / 2 * (not self._frames_hidden)
        self._centre = box_centre(box)
        self._extent = np.maximum(box_extent(box), (1 - SHRINK_RATE) * self._extent)
        self._area += SHRINK_RATE * (area - self._area)
        self._frame = scene.frame
        self._mask = detection.region
        self._frames_hidden = 0

        # What remains of a mostly hidden object would teach the model to ignore the rest
        if is_whole:
            self._frames_visible += 1
            self._look_alikes.extend(detection.look_alikes)
            if self._frames_visible % MEMORY_INTERVAL == 0:
                self._earlier = [*self._recent, *self._surroundings(scene)]
            self._recent = [Sample.of(detection.view, detection.mask)]

    @property
    def _scale(self) -> float:
        return math.sqrt(self._extent.prod())

    def _window(self, scene: Scene, centre: np.ndarray, *, margins: float = 1.0, zoom: float = 1.0) -> Window:
        margin = margins * min(MARGIN * self._scale + FRAME_MARGIN * min(scene.size), MAX_MARGIN * self._scale)
        return Window.around(centre, zoom * (self._extent + 2 * margin), scene.size)

    def _surroundings(self, scene: Scene) -> list[Sample]:
        """Label a wide view, which shows the look-alikes."""
        if self._is_scattered:
            return []
        view = scene.view(self._window(scene, self._centre, zoom=SEARCH_ZOOMS[0]), LARGE_WINDOW)
        return [Sample.of(view, self._mask.resampled(view.window, view.size))]

    def _follow(self, scene: Scene, model: AppearanceModel) -> Detection | None:
        """Segment the object where the flow, or else its velocity, has taken it."""
        centre = self._centre + self._velocity
        source = self._window(scene, self._centre, margins=1.5)
        carried = scene.carry(self._mask, self._frame, source, self._window(scene, centre, margins=1.5))
        if (box := carried.box) is not None:
            centre = box_centre(box)

        detection = self._select(
            self._segment(model, scene.view(self._window(scene, centre)), carried), carried, centre
        )

        # After a jump, the window cuts the object off
        if detection is not None and (box := detection.region.box) is not None and _is_cut_off(detection, scene):
            centre = box_centre(box)
            view = scene.view(self._window(scene, centre, margins=1.5))
            detection = self._select(self._segment(model, view, carried), carried, centre)
        if detection is None or detection.region.area < MIN_AREA * self._area:
            return None
        min_score = MIN_SCORE if detection.region.area > self._area / 2 else MIN_FOUND_SCORE
        return detection if detection.mean(detection.response.scores) > min_score else None

    def _search(self, scene: Scene, model: AppearanceModel) -> Detection | None:
        """Look for the object in a wider window, and take a closer look at the best candidate."""
        zoom = SEARCH_ZOOMS[self._frames_hidden % len(SEARCH_ZOOMS)]
        view = scene.view(self._window(scene, self._centre, zoom=zoom), LARGE_WINDOW)
        scores = Region(view.window, F.avg_pool2d(model(view, self._area).scores, CELLS // 2))
        values = scores.maps[0, 0].numpy()
        if values.max() < MIN_PEAK:
            return None
        cells = scores.to_pixels(np.indices(values.shape)[::-1].transpose(1, 2, 0) + 0.5)
        values = values / (1 + np.linalg.norm(cells - self._centre, axis=2) / (SEARCH_DISTANCE * self._scale))
        blobs, _ = ndimage.label(values > values.max() / 2)
        centre = cells[blobs == blobs.flat[values.argmax()]].mean(0)

        window = self._window(scene, centre)
        view = scene.view(window)
        detection = self._select(self._segment(model, view, None), None, centre)
        if detection is None or detection.region.area < MIN_FOUND_AREA * self._area:
            return None
        if detection.mean(detection.response.scores) < MIN_FOUND_SCORE:
            return None

        # What was already there while the object was elsewhere is a look-alike
        mask, trust = scene.carry(self._mask, self._frame, window, window).resampled(window, view.size).split(1, 1)
        return detection if detection.mean(trust * (1 - mask)) < MAX_BACKGROUND else None

    def _select(self, detection: Detection, carried: Region | None, centre: np.ndarray) -> Detection | None:
        """Keep the connected parts of a mask that belong to the object, which is expected at `centre`."""
        view = detection.view
        parts, count = ndimage.label(detection.mask[0, 0].numpy() > 0.5, np.ones((3, 3)))
        if not count:
            return None
        numbers = np.arange(1, count + 1)
        centres = detection.region.to_pixels(np.array(ndimage.center_of_mass(parts > 0, parts, numbers))[:, ::-1] + 0.5)
        offsets = np.abs(centres - centre) / self._extent
        shares = np.zeros(count)
        if carried is not None:
            shares = ndimage.mean(carried.resampled(view.window, view.size)[0, 0].numpy(), parts, numbers)

        masses = ndimage.sum_labels(detection.response.scores[0, 0].numpy(), parts, numbers)
        areas = np.bincount(parts.ravel())[1:] * detection.region.cell_extent.prod()

        # Compare the patches of every part with those of the prompt
        features = [view.features_in(torch.from_numpy(parts == number)[None, None]) for number in numbers]
        similarities = [each.flatten(1) @ self._template.flatten(1).T / each.shape[1] for each in features]
        coverage = np.array([float(each.amax(0).mean()) for each in similarities])

        # The main part is large, shows most of the prompt, and is where the object is expected
        nearness = shares + 1 / (1 + 4 * np.square(offsets).sum(1))
        main = (masses * nearness * np.exp(coverage / COVERAGE_UNIT)).argmax()

        # A part that an occluder splits off shows something else of the prompt; a look-alike shows the same again
        matches = [each.max(1) for each in similarities]
        novelty = np.array([float((best - similarities[main].amax(0)[patches]).mean()) for best, patches in matches])
        is_surplus = (areas > MIN_LOOK_ALIKE * areas[main]) & (areas + areas[main] > MAX_SPLIT_AREA * self._area)
        is_look_alike = is_surplus & (novelty < MIN_NOVELTY) & (numbers != numbers[main])
        is_expected = (shares > MIN_CARRIED) | (offsets < 0.5).all(1) | (novelty >= MIN_NOVELTY)
        candidates = np.isin(parts, [numbers[main], *numbers[is_expected & ~is_look_alike]])

        groups = _group(candidates, MAX_GAP * self._scale / detection.region.cell_extent.mean())
        kept = ndimage.maximum_filter(groups == groups[parts == numbers[main]][0], 3)
        look_alikes = [Sample.of_background(each) for each in compress(features, is_look_alike)]
        return replace(detection, mask=detection.mask * torch.from_numpy(kept), look_alikes=look_alikes)

    def _segment(self, model: AppearanceModel, view: View, carried: Region | None) -> Detection:
        """Combine features, colours and the carried mask, and snap the result to the edges of the image."""
        response = model(view, self._area)
        evidence = response.mask - THRESHOLD + COLOUR_WEIGHT * (response.colour - 0.5)
        if carried is not None:
            mask, trust = carried.resampled(view.window, view.size).split(1, 1)
            evidence += FLOW_WEIGHT * trust * (mask - 0.5)
        smooth = smooth_along_edges((SHARPNESS * evidence).sigmoid(), view.normalised, DILATIONS)
        return Detection(view, (2 * smooth - 0.5).clamp(0, 1), response)


def _is_cut_off(detection: Detection, scene: Scene) -> bool:
    """Return whether a mask touches a side of its window that is inside the frame."""
    mask = detection.mask[0, 0] > 0.5
    touches = np.array([bool(side.any()) for side in (mask[:, 0], mask[0], mask[:, -1], mask[-1])])
    return bool((touches & np.not_equal(detection.view.window, scene.whole)).any())


def _group(mask: np.ndarray, gap: float) -> np.ndarray:
    """Number the parts of a mask from 1; those with at most `gap` cells between them get the same number."""
    return ndimage.label(ndimage.maximum_filter(mask, round(gap) + 1), np.ones((3, 3)))[0] * mask


def is_scattered(mask: np.ndarray) -> bool:
    """Return whether a mask (H, W) bool, which is not empty, covers several separate things."""
    areas = np.bincount(_group(mask, MAX_PROMPT_GAP * math.sqrt(mask.sum()))[mask])
    return bool(areas.max() < MIN_MAIN_PART * areas.sum())


def resolve_overlaps(detections: dict[int, Detection], size: tuple[int, int]) -> np.ndarray:
    """Return the label map (H, W) uint8 in which every pixel goes to the object whose claim is strongest."""
    labels = np.zeros(size, np.uint8)
    strongest = np.full(size, -np.inf, np.float32)
    for object_id, detection in detections.items():
        window = detection.view.window
        maps = torch.cat([detection.mask, detection.mask + detection.response.mask], 1)
        mask, strength = F.interpolate(maps, window.size, mode="bilinear")[0].numpy()
        wins = (mask > 0.5) & (strength > strongest[window.slices])
        labels[window.slices][wins] = object_id
        strongest[window.slices][wins] = strength[wins]
    return labels


def without_others(detection: Detection, labels: np.ndarray, object_id: int) -> Detection:
    """Remove from a detection the pixels that other objects have in a label map."""
    cropped = labels[detection.view.window.slices]
    others = torch.from_numpy((cropped != 0) & (cropped != object_id))[None, None].float()
    mask = detection.mask.minimum(1 - F.interpolate(others, detection.view.size, mode="bilinear"))
    return replace(detection, mask=mask)
