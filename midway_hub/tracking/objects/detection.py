"""An object's mask in one view, and which of its connected parts are the object rather than look-alikes."""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import compress
from typing import Self

import numpy as np
import torch
from scipy import ndimage
from torch import Tensor

from midway_hub.models.heads.guided import smooth_along_edges
from midway_hub.tracking.objects.appearance import Response, Sample, Template, View
from midway_hub.tracking.regions import Region, Window

# Masks
THRESHOLD = 0.45  # of the mask from the features
FLOW_WEIGHT = 0.6  # of the carried mask, beside 1 for the features
COLOUR_WEIGHT = 0.35
SHARPNESS = 10.0  # logits per unit of score
DILATIONS = (2, 1)  # cells; see `smooth_along_edges`

# Parts
MAX_GAP = 0.5  # between the parts of one object, relative to its scale
MAX_PROMPT_GAP = 0.25  # the same in a prompt, relative to the root of its area
MIN_NEAR = 0.96  # share of a prompt that must be within such gaps for it to count as one thing
MIN_CONNECTED = 0.75  # the same without gaps
MIN_CARRIED = 0.3  # share of a further part that the flow must bring from the object
LIKENESS_UNIT = 0.05  # of likeness, which counts as much as e times the area
MIN_NOVELTY = 0.08  # similarity by which a further part must match its patches of the prompt better than the main one
MIN_LOOK_ALIKE = 0.25  # area relative to the main part
MAX_SPLIT_AREA = 0.85  # of two parts with an occluder between them, relative to the usual area


@dataclass(frozen=True)
class Shape:
    """Where an object is, and its usual size, in pixels."""

    centre: np.ndarray  # x and y
    extent: np.ndarray  # width and height
    area: float

    @property
    def scale(self) -> float:
        """The geometric mean of width and height."""
        return math.sqrt(self.extent.prod())


@dataclass(frozen=True)
class Detection:
    """An object in one view."""

    view: View
    mask: Tensor  # (1, 1, *view.size) from 0 to 1
    response: Response
    look_alikes: Sequence[Sample] = ()  # that were removed from the mask

    @classmethod
    def of(cls, view: View, response: Response, carried: Region | None) -> Self:
        """Combine features, colours and the maps of `Scene.warp_mask`, and snap the result to the image's edges."""
        evidence = response.mask - THRESHOLD + COLOUR_WEIGHT * (response.colour - 0.5)
        if carried is not None:
            mask, confidence = carried.resampled(view.window, view.size).split(1, 1)
            evidence += FLOW_WEIGHT * confidence * (mask - 0.5)
        smooth = smooth_along_edges((SHARPNESS * evidence).sigmoid(), view.normalised, DILATIONS)
        return cls(view, (2 * smooth - 0.5).clamp(0, 1), response)

    @property
    def region(self) -> Region:
        return Region(self.view.window, self.mask)

    @property
    def score(self) -> float:
        return self.mean(self.response.scores)

    def mean(self, maps: Tensor) -> float:
        """Return the mean of a map over the object; 0 if the mask is empty."""
        return float(maps[self.mask > 0.5].mean().nan_to_num())

    def is_cut_off(self, frame: Window) -> bool:
        """Return whether the mask touches a side of its window that is inside the frame."""
        mask = self.mask[0, 0] > 0.5
        touches = np.array([bool(side.any()) for side in (mask[:, 0], mask[0], mask[:, -1], mask[-1])])
        return bool((touches & np.not_equal(self.view.window, frame)).any())

    def one_object(self, expected: Shape, templates: Sequence[Template], carried: Region | None) -> Self:
        """Keep the parts that belong to the object, given templates of its prompt and of later frames."""
        view = self.view
        parts, count = ndimage.label(self.mask[0, 0].numpy() > 0.5, np.ones((3, 3)))
        if not count:
            return self
        numbers = np.arange(1, count + 1)
        centres = self.region.to_pixels(np.array(ndimage.center_of_mass(parts > 0, parts, numbers))[:, ::-1] + 0.5)
        offsets = np.abs(centres - expected.centre) / expected.extent
        masses = ndimage.sum_labels(self.response.scores[0, 0].numpy(), parts, numbers)
        areas = np.bincount(parts.ravel())[1:] * self.region.cell_extent.prod()
        shares = np.zeros(count)
        if carried is not None:
            shares = ndimage.mean(carried.resampled(view.window, view.size)[0, 0].numpy(), parts, numbers)

        # The main part is large, looks most like the object, and is where the object is expected
        pieces = [Template.of(view, torch.from_numpy(parts == number)[None, None].float()) for number in numbers]
        likenesses = np.mean([[template.likeness(piece) for piece in pieces] for template in templates], axis=0)
        nearness = shares + 1 / (1 + 4 * np.square(offsets).sum(1))
        main = (masses * nearness * np.exp(likenesses / LIKENESS_UNIT)).argmax()

        # A part that an occluder splits off shows something else of the prompt; a look-alike shows the same again
        features = [piece.features for piece in pieces]
        similarities = [*map(templates[0].similarities, features)]
        matches = [each.max(1) for each in similarities]
        novelty = np.array([float((best - similarities[main].amax(0)[patches]).mean()) for best, patches in matches])
        is_surplus = (areas > MIN_LOOK_ALIKE * areas[main]) & (areas + areas[main] > MAX_SPLIT_AREA * expected.area)
        is_look_alike = is_surplus & (novelty < MIN_NOVELTY) & (numbers != numbers[main])
        is_expected = (shares > MIN_CARRIED) | (offsets < 0.5).all(1) | (novelty >= MIN_NOVELTY)
        candidates = np.isin(parts, [numbers[main], *numbers[is_expected & ~is_look_alike]])

        groups = _group(candidates, MAX_GAP * expected.scale / self.region.cell_extent.mean())
        kept = ndimage.maximum_filter(groups == groups[parts == numbers[main]][0], 3)
        look_alikes = [Sample.of_background(each) for each in compress(features, is_look_alike)]
        return replace(self, mask=self.mask * torch.from_numpy(kept), look_alikes=look_alikes)


def is_scattered(mask: np.ndarray) -> bool:
    """Return whether a mask (H, W) bool, which is not empty, covers several separate things."""
    connected, near = (np.bincount(parts[mask]).max() / mask.sum() for parts in (_group(mask, 0), nearby_parts(mask)))
    return bool(connected < MIN_CONNECTED or near < MIN_NEAR)


def nearby_parts(mask: np.ndarray) -> np.ndarray:
    """Number the parts of a prompt's mask from 1; those that are close together get the same number."""
    return _group(mask, MAX_PROMPT_GAP * math.sqrt(mask.sum()))


def _group(mask: np.ndarray, gap: float) -> np.ndarray:
    """Number the parts of a mask from 1; those with at most `gap` cells between them get the same number."""
    return ndimage.label(ndimage.maximum_filter(mask, round(gap) + 1), np.ones((3, 3)))[0] * mask
