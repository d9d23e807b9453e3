"""Building the encoder of a network whose configuration names a published one."""

from collections.abc import Mapping
from typing import Any

import torch
from torch import nn

from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder, check_same_weights
from midway_hub.models.encoders.importing import empty_encoder, imported, is_importable, load_published
from midway_hub.models.encoders.vit import MidwayEncoder

SHARES = (0.75, 0.5, 0.25)  # shares of the depth that the paper predicts at: blocks 8, 5 and 2 of 12
FRAME = 224  # side in pixels, or near it, that dynamics have places for where nothing else is said
HEADS = ("backward_heads", "predictor_heads")

AnyEncoder = MidwayEncoder | ExternalEncoder


class UnloadedEncoder(nn.Module):
    """Stands in for a published encoder while transformers loads the rest of a checkpoint."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("cls_token", torch.zeros(1, 1, 0), persistent=False)  # takes the device and precision


def published_encoder(config: MidwayConfig, loaded: AnyEncoder | None = None) -> AnyEncoder:
    """Return the encoder that `config.encoder` names, on torch's default device and in its default precision.

    Args:
        config: The network's architecture.
        loaded: That encoder, if it is loaded already. It keeps its weights, device and precision.

    Raises:
        OSError, ValueError: It could not be loaded, or it is not the encoder that the network was trained on.
    """
    assert config.encoder is not None
    source = FrozenEncoderConfig.of(config.encoder)
    if loaded is not None:
        encoder = imported(loaded)
    elif torch.get_default_device().type == "meta" and is_importable(config):
        encoder = empty_encoder(source)
    else:
        encoder = load_published(source).to(torch.get_default_device(), torch.get_default_dtype())

    check_same_weights(source, encoder.config)
    for name, value in own_numbers(encoder).items():
        if getattr(config, name) != value:
            raise ValueError(f"{name} is {getattr(config, name)}, but the encoder {encoder.config} has {value}")
    if isinstance(encoder, MidwayEncoder):
        encoder.set_drop_path(config.drop_path_rate)

    # Else `post_init` of a transformers model that contains it would draw new weights.
    for module in encoder.modules():
        module._is_hf_initialized = module is not encoder or not encoder.cls_token.is_meta
    return encoder


def own_numbers(encoder: AnyEncoder) -> dict[str, int]:
    """Return what an encoder decides of a network's configuration."""
    return {"embed_dim": encoder.embed_dim, "depth": len(encoder.blocks), "patch_size": encoder.patch_size}


def config_for_encoder(encoder: AnyEncoder, keywords: Mapping[str, Any], *, side: int = FRAME) -> MidwayConfig:
    """Return the architecture of dynamics on an encoder.

    Args:
        keywords: Of `MidwayConfig`, for the dynamics. `levels` are 0.75, 0.5 and 0.25 of the depth where it names none.
        side: About the side in pixels of the frames that are trained on, which places are kept for.
    """
    own = own_numbers(encoder)
    for name, value in own.items():
        if keywords.get(name, value) != value:
            raise ValueError(f"{name} is {keywords[name]}, but the encoder {encoder.config} has {value}; omit it")
    width = encoder.embed_dim
    patch = encoder.patch_size
    heads = next(count for count in (6, 16, 8, 4, 2, 1) if width % count == 0 and width // count >= min(16, width))
    defaults = {"image_size": max(1, round(side / patch)) * patch, "levels": SHARES, **dict.fromkeys(HEADS, heads)}
    return MidwayConfig(**{**defaults, **keywords, **own, "num_heads": 1, "encoder": encoder.config.to_dict()})
