"""How well a checkpoint's dynamics predict the sample clip, beside two controls.

This shows without stored outputs whether the dynamics have learned motion, and were loaded as they were trained.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.media.samples import sample_clip
from midway_hub.media.video import open_video
from midway_hub.models.network import MidwayNetwork

FIRST_FRAMES = (4, 44, 100, 150, 200, 220)  # of the sample clip; no pair spans a cut
GAP = 12  # frames, about half a second; the paper trains on gaps of 0.5 to 1 s
SIDE = 224  # pixels, of the central crop; the paper's training size


class PredictionErrors(NamedTuple):
    """One minus the cosine of predicted and true features, averaged over patches, levels and pairs."""

    predicted: float  # with the latents of the pair
    copied: float  # of the earlier frame's features, unchanged
    reversed: float  # with the latents of the reversed pair


@torch.inference_mode()
def prediction_errors(net: MidwayNetwork) -> PredictionErrors:
    """Predict the features of later frames of the sample clip.

    Raises:
        ValueError: The network has no dynamics.
    """
    with open_video(sample_clip()) as video:
        errors = [_errors(net, _pixels(net, video.get_frames([first, first + GAP]))) for first in FIRST_FRAMES]
    return PredictionErrors(*torch.stack(errors).mean(0).tolist())


def _pixels(net: MidwayNetwork, frames: np.ndarray) -> Tensor:
    """Return the normalised central crops (T, 3, S, S) of some frames."""
    pixels = net.image_processor.with_short_side(SIDE)(clips=frames)["pixel_values"][0]
    side = min(pixels.shape[-2:])
    left = (pixels.shape[-1] - side) // 2
    return pixels[..., left : left + side].to(net.device)


def _errors(net: MidwayNetwork, pair: Tensor) -> Tensor:
    """Return the errors (3,) of the prediction, of copying, and of the prediction with reversed latents."""
    source, target = (net.encode_frame(frame[None], heads=["motion"]) for frame in pair)
    motion = net.infer_motion(source, target)
    earlier, later = (
        net.prediction_targets(net.dynamics_tokens(frame, "teacher"), motion.grid) for frame in (source, target)
    )
    copied = [earlier[level] for level in motion.levels]
    reversed_prediction = net.predict(source, net.infer_motion(target, source))

    truth = torch.stack([later[level] for level in motion.levels])[:, :, 1:].float()
    candidates = torch.stack([torch.stack(list(each)) for each in (motion.predicted, copied, reversed_prediction)])
    return 1 - F.cosine_similarity(candidates[:, :, :, 1:].float(), truth, dim=-1).flatten(1).mean(1)
