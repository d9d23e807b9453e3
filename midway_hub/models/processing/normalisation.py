"""The mean and standard deviation that frames are normalised with."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD


@dataclass(frozen=True)
class Normalisation:
    """What is subtracted from pixels in [0, 1] and what they are divided by; the default is ImageNet's."""

    mean: tuple[float, float, float] = IMAGENET_MEAN  # mean, per RGB channel
    std: tuple[float, float, float] = IMAGENET_STD  # standard deviation, per RGB channel

    @classmethod
    def of_transformers(cls, said: Mapping[str, Any]) -> Normalisation:
        """Return what an image processor of transformers does to pixels, in terms of pixels in [0, 1].

        `said` is its `to_dict()`: steps that are disabled there are ignored, whatever their values. A
        ValueError refuses a mean or standard deviation that is neither one number nor three.
        """
        rescaled = said.get("do_rescale", True)
        white = 255 * said.get("rescale_factor", 1 / 255) if rescaled else 255.0
        normalised = said.get("do_normalize", True) and said.get("image_mean") is not None
        mean, std = (said["image_mean"], said["image_std"]) if normalised else (0.0, 1.0)
        if rescaled and (said.get("offset") or said.get("rescale_offset")):  # 0..2 becomes -1..1
            mean = np.add(mean, 1)
        both = ((np.broadcast_to(values, 3) / white).round(9).tolist() for values in (mean, std))
        (red, green, blue), (red_std, green_std, blue_std) = both
        return cls((red, green, blue), (red_std, green_std, blue_std))

    def __call__(self, pixels: Tensor) -> Tensor:
        """Normalise frames (..., 3, H, W) in [0, 1], on the device and in the precision that they have."""
        mean, std = self._statistics(pixels)
        return (pixels - mean).div_(std)

    def undo(self, frames: Tensor) -> Tensor:
        """Undo the normalisation of frames (..., 3, H, W); the result is roughly in [0, 1]."""
        mean, std = self._statistics(frames)
        return frames * std + mean

    def _statistics(self, like: Tensor) -> Tensor:
        """Return mean and standard deviation, (2, 3, 1, 1); `new_tensor` would make the host wait for a GPU."""
        values = torch.tensor([self.mean, self.std], dtype=like.dtype, device="cpu")
        return values.to(like.device, non_blocking=like.is_cuda).view(2, 3, 1, 1)

    @property
    def largest(self) -> float:
        """The largest absolute value that a normalised frame can have."""
        return max(max(abs(mean), abs(1 - mean)) / std for mean, std in zip(self.mean, self.std, strict=True))

    def to_dict(self) -> dict[str, list[float]]:
        """Return mean and standard deviation under the keys of `preprocessor_config.json`."""
        return {"image_mean": list(self.mean), "image_std": list(self.std)}


IMAGENET = Normalisation()
