"""Flow datasets that need no download: a stereo pair of scikit-image, and synthetic scenes."""

from collections.abc import Mapping
from typing import Any

import numpy as np

from midway_hub.training.data.flow.files import FlowSample
from midway_hub.training.data.synthetic import WorldSource, render_pairs
from midway_hub.training.data.synthetic.source import SceneSet


class PhotographedFlow:
    """A `FlowDataset` with one pair: the motorcycle of the Middlebury 2014 stereo benchmark (Scharstein et al.).

    scikit-image includes it at quarter resolution, 500x741, with disparities of 7 to 60 pixels measured by structured
    light. It is a static scene seen from two viewpoints. Use it to check that a network trained on synthetic scenes
    transfers to photographs when no dataset is available.
    """

    name = "motorcycle"
    sparse = False

    def __len__(self) -> int:
        return 1

    def __getitem__(self, index: int) -> FlowSample:
        if index != 0:
            raise IndexError(f"index {index} is out of range for a dataset with one pair")
        from skimage.data import stereo_motorcycle

        left, right, disparity = stereo_motorcycle()
        valid = np.isfinite(disparity) & (disparity > 0)
        flow = np.zeros((*disparity.shape, 2), np.float32)
        flow[..., 0] = np.where(valid, -disparity, 0)
        return FlowSample(first=left, second=right, flow=flow, valid=valid, name=self.name)

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> Mapping[str, Any]:
        return {"name": self.name, "pairs": 1}


class WorldFlow(SceneSet):
    """A `FlowDataset` of synthetic scenes, whose flow is valid everywhere, including occluded pixels."""

    sparse = False

    def __getitem__(self, index: int) -> FlowSample:
        if not 0 <= index < len(self):
            raise IndexError(f"index {index} is out of range for {len(self)} pairs")
        seed = int(self.seeds[index])
        pairs = render_pairs(self.settings, [seed])
        first, second, flow = (
            np.ascontiguousarray(batch[0].permute(1, 2, 0).numpy()) for batch in (pairs.first, pairs.second, pairs.flow)
        )
        occluded = pairs.occluded[0].numpy()
        return FlowSample(
            first=first, second=second, flow=flow, valid=np.ones_like(occluded), name=f"world {seed}", occluded=occluded
        )

    def fingerprint(self) -> Mapping[str, Any]:
        seeds: Any = [int(seed) for seed in self.seeds]
        if isinstance(self.seeds, range):
            seeds = {name: getattr(self.seeds, name) for name in ("start", "stop", "step")}
        source = WorldSource(self.settings, length=len(self)).fingerprint()
        return {**source, "name": self.name, "pairs": len(self), "seeds": seeds}
