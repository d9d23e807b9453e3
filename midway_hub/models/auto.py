"""Loading an encoder by name or folder, whatever its architecture."""

from pathlib import Path
from typing import Any

import torch

from midway_hub.hub.weight_files import stored_type
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.models.motion_segmenter import MotionSegmenter, MotionSegmenterConfig
from midway_hub.models.network import MidwayNetwork


def load_encoder(
    name: str | Path, *, device: torch.device | str | None = None, **kwargs: Any
) -> MidwayNetwork | ConvNetwork | MotionSegmenter:
    """Load an encoder that a method of the training package exported, or a network of the hub, in eval mode.

    Args:
        name: As for `MidwayNetwork.from_pretrained`; for a convolutional encoder or a motion segmenter, its folder.
        device: Where to put the network; default: CPU.
        **kwargs: Passed on to `from_pretrained`.

    Returns:
        A network with `encode(images)`, whose `last` is (B, D, h, w) and `cls` (B, D); images are (B, 3, H, W),
        normalised by ImageNet's numbers.

    Raises:
        ValueError: The name is unknown, or the weights do not fit the architecture.
        OSError: The files could not be found, downloaded or read.
    """
    others: dict[str | None, type[ConvNetwork | MotionSegmenter]] = {
        ConvConfig.model_type: ConvNetwork,
        MotionSegmenterConfig.model_type: MotionSegmenter,
    }
    if kind := others.get(stored_type(name)):
        network = kind.from_pretrained(name, **kwargs).eval()
        return network if device is None else network.to(device)
    return MidwayNetwork.from_pretrained(name, device=device, **kwargs)
