"""Training clips of the tracker: rendered once, and stored with their optical flow and features."""

from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Self

import torch
from safetensors.torch import load_file
from torch import Tensor

from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import IMAGENET
from midway_hub.tracking.points.descriptors import FeatureMap
from midway_hub.tracking.points.flow_tracker import FLOW_SCALE, StreamingFlow
from midway_hub.training.data.collages.clips import draw_clip
from midway_hub.training.data.collages.materials import Materials
from midway_hub.training.data.sampler import generator
from midway_hub.training.tasks.small_networks import save_tensors

SIZE = (168, 252)  # height and width in pixels
FRAMES = 24
POINTS = 384


@dataclass(frozen=True)
class StoredClip:
    """A clip of T frames with P tracks, and all that the tracker reads of it."""

    frames: Tensor  # (T, 3, H, W) uint8
    flow: Tensor  # (T - 1, 2, h, w) float16, from each frame to the next, as estimated
    tracks: Tensor  # (T, P, 2) in pixels
    visible: Tensor  # (T, P) bool
    features: Tensor | None = None  # (T, D, h', w') float16; None: the clip is tracked without an encoder

    @classmethod
    def load(cls, file: Path) -> Self:
        return cls(**load_file(file))

    def frame(self, time: int) -> Tensor:
        """Return a frame (1, 3, H, W), normalised."""
        return IMAGENET(self.frames[time, None] / 255)

    def feature_map(self, time: int) -> FeatureMap:
        if self.features is None:
            return FeatureMap.of_pixels(self.frame(time))
        return FeatureMap(self.features[time, None].float(), SIZE)


@torch.inference_mode()
def write_clip(
    file: Path, number: int, materials: Materials, flow_net: MidwayNetwork, encoder: MidwayNetwork | None
) -> None:
    """Render the clip with a number, and store it with the flow of one network and the features of another, if any."""
    clip = draw_clip(materials, generator(0, "tracked clip", number), size=SIZE, frames=FRAMES, points=POINTS)
    tensors = {name: torch.from_numpy(values) for name, values in vars(clip).items()}
    frames = IMAGENET(tensors["frames"] / 255).split(1)

    stream = StreamingFlow(flow_net, scale=FLOW_SCALE, polished=False)
    tensors["flow"] = torch.cat([stream.advance(*pair) for pair in pairwise(frames)]).half()
    if encoder is not None:
        tensors["features"] = torch.cat([FeatureMap.of_encoder(encoder, frame).features for frame in frames]).half()

    save_tensors(tensors, file)
