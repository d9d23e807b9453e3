"""What moves while the camera drives or walks, so that all near things move against their surroundings.

Geometry says which flow a still scene can have. Recognition, if the network has it, says which cells to fit that to.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from statistics import mean, median
from typing import Self

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.models.heads.class_names import find_name
from midway_hub.tracking.moving.by_features import (
    CELL,
    FLOW_NOISE,
    MIN_CONFIRMED_SHARE,
    MotionCues,
    confirmed_cells,
    confirmed_saliency,
    connected_regions,
    photometric_errors,
)
from midway_hub.tracking.moving.parallax import BLEEDING, CameraTravel

SCENERY = {
    *("building", "ceiling", "fence", "floor", "ground", "plant", "rock", "sky", "street furniture", "wall", "window"),
    *("grass", "house", "mountain", "pavement", "pole", "road", "sidewalk", "terrain", "tree", "vegetation", "water"),
}
"""Classes of the background: COCO-Stuff's groups, and their usual names in other heads."""

FULL_TEXTURE = 0.01  # mean gradient of a cell along both axes, of 1 per pixel, from which its flow is measurable
THING_WEIGHT = 0.02  # in the fit of the camera, relative to scenery
CLEAR_GAIN = 1.5  # `CameraTravel.gain` from which a camera that looks ahead counts as travelling
MIN_FORWARD = 0.3  # share of the pairs in which it has to; the epipole of a walking camera sways
SLIGHT_GAIN = 1.0  # the same for any camera, if what seems to move is scenery
MOSTLY_SCENERY = 0.65  # share of the saliency from which it is
FIT_NOISE = 2.0  # times the error of the camera's fit are added to the noise of the flow
PARALLAX_NOISE = 0.15  # of the parallax, likewise
SCENERY_NOISE = 4.0  # times as much noise is allowed on scenery; an unknown object still exceeds it
THING_NOISE = 0.5  # the same on all other classes
BONNET = 0.2  # share of the frame's height, at the bottom, where what stays in place is the camera's own vehicle
MOVING_SHARE = 0.15  # of a recognised thing, from which all of it moves
MAX_FIT_ERROR = 0.3  # pixels, above which the camera's motion is in doubt


@dataclass(frozen=True)
class TravelCues:
    """A frame's `MotionCues`, and the camera's motion along each of their flows."""

    cues: MotionCues
    scenery: Tensor  # (h, w), the probability of a class that does not move; 0 without such classes
    texture: Tensor  # (h, w) from 0 to 1
    cameras: Sequence[CameraTravel]

    @classmethod
    def of(cls, cues: MotionCues, frame: Tensor, classes: Tensor | None = None, names: Sequence[str] = ()) -> Self:
        """Fit the camera, given the frame (3, H, W) in [0, 1], and the probabilities (K, h', w') of some classes."""
        scenery = torch.zeros_like(cues.saliency)
        if classes is not None and (labels := [label for label, name in enumerate(names) if is_scenery(name)]):
            scenery = F.interpolate(classes[labels].sum(0)[None, None].float(), scenery.shape, mode="bilinear")[0, 0]

        grey = F.pad(frame.mean(0)[None], (1, 1, 1, 1), mode="replicate")[0]
        gradients = torch.stack([grey[2:, 1:-1] - grey[:-2, 1:-1], grey[1:-1, 2:] - grey[1:-1, :-2]]).abs() / 2
        texture = (F.avg_pool2d(gradients, CELL, ceil_mode=True).amin(0) / FULL_TEXTURE).clamp(max=1)
        cameras = [CameraTravel.fit(flow, texture * (scenery + THING_WEIGHT)) for flow in cues.flows]
        return cls(cues=cues, scenery=scenery, texture=texture, cameras=cameras)

    @property
    def parallax(self) -> float:
        """The flow in pixels, without the camera's rotation, that the nearest quarter of the frame exceeds."""
        return float(torch.hypot(*(self.cues.flows[0] - self.cameras[0].rotation)).quantile(0.75))

    def saliency(self, frame: Tensor, neighbours: Tensor) -> Tensor:
        """Return how clearly each cell (h, w) moves, from 0 to 1; the arguments are those of `MotionCues.of`."""
        bonnet = round((1 - BONNET) * len(self.scenery))
        still_flows = []
        deviations = []
        for camera, flow in zip(self.cameras, self.cues.flows, strict=True):
            still = camera.still_flow(flow, self.scenery, self.texture)
            noise = FLOW_NOISE + FIT_NOISE * camera.error + PARALLAX_NOISE * torch.hypot(*(still - camera.rotation))
            still_flows.append(still)
            distance = torch.hypot(*(flow - still))
            distance[bonnet:] *= torch.hypot(*flow[:, bonnet:]) > distance[bonnet:] / 2
            deviations.append(distance / noise)
        deviation = torch.stack(deviations).amin(0)
        if self.scenery.any():
            deviation = deviation / (THING_NOISE + (SCENERY_NOISE - THING_NOISE) * self.scenery.square())
        confirmed = confirmed_cells(self.cues.errors, photometric_errors(frame, neighbours, torch.stack(still_flows)))
        saliency = confirmed_saliency(deviation, confirmed)

        # A thing that stands out from the scenery around it moves as a whole, if a part of it does.
        near_things = F.max_pool2d(1 - self.scenery[None], BLEEDING, stride=1, padding=BLEEDING // 2)[0]
        for region in connected_regions(self.cues.saliency > 0) if self.scenery.any() else ():
            if near_things[region].mean() > 0.5 and (deviation[region] > 1).float().mean() > MIN_CONFIRMED_SHARE:
                saliency = torch.maximum(saliency, region * self.cues.saliency * (1 - self.scenery))

        # Flow is measurable only on parts of a thing, and spills over its outline.
        for thing in connected_regions(self.scenery < 0.5) if self.scenery.any() else ():
            if (saliency[thing] > 0).float().mean() > MOVING_SHARE:
                saliency[thing] = 1
        return saliency


def is_scenery(name: str) -> bool:
    """Return whether a class is one of `SCENERY`, in any spelling that `classes=` takes."""
    return find_name(name, sorted(SCENERY)) is not None


def camera_travels(frames: Sequence[TravelCues]) -> bool:
    """Return whether parallax would pass for motion. That of a camera which follows a subject sideways does not."""
    cameras = [camera for frame in frames for camera in frame.cameras]
    gain = median(camera.gain for camera in cameras)
    if gain > CLEAR_GAIN and mean(camera.is_forward for camera in cameras) >= MIN_FORWARD:
        return True
    on_scenery = sum(float((frame.cues.saliency * frame.scenery).sum()) for frame in frames)
    return gain > SLIGHT_GAIN and on_scenery > MOSTLY_SCENERY * sum(
        float(frame.cues.saliency.sum()) for frame in frames
    )


def has_parallax(frames: Sequence[TravelCues]) -> bool:
    """Return whether depth explains the flow of the scene better than a plane."""
    return median(camera.gain for frame in frames for camera in frame.cameras) > SLIGHT_GAIN


def is_ambiguous(frames: Sequence[TravelCues]) -> bool:
    """Return whether a travelling camera's motion fits poorly, or is sideways like that of most things."""
    cameras = [camera for frame in frames for camera in frame.cameras]
    return median(each.error for each in cameras) > MAX_FIT_ERROR or mean(each.is_forward for each in cameras) < 0.5
