"""Loading an encoder of any architecture, without naming its class."""

from pathlib import Path
from typing import Any

import torch

from midway_hub.hub.weight_files import SEGMENTER_TYPE, stored_type
from midway_hub.models.auto.global_state import TRANSFORMERS_LOCK
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import is_name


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
        normalised with ImageNet's mean and standard deviation.

    Raises:
        ValueError: The name is unknown, or the weights do not fit the architecture.
        OSError: The files could not be found, downloaded or read.
    """
    model_type = None if is_name(name) else stored_type(name)
    if model_type == ConvConfig.model_type:
        model_class: Any = ConvNetwork
    elif model_type == SEGMENTER_TYPE:
        model_class = MotionSegmenter
    else:
        return MidwayNetwork.from_pretrained(name, device=device, **kwargs)

    with TRANSFORMERS_LOCK:
        network = model_class.from_pretrained(name, **kwargs).eval()
    return network if device is None else network.to(device)
