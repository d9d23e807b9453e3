"""The weights of DINO and DINOv2 in a `MidwayEncoder`, so that they run the code of the authors' checkpoints."""

import copy
import re
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.models.encoders.vit import MidwayEncoder

VIT_SMALL = {
    "num_channels": 3,
    "embed_dim": 384,
    "depth": 12,
    "num_heads": 6,
    "encoder_mlp_ratio": 4.0,
    "positions": "learned",
    "num_registers": 0,
}
ARCHITECTURES: Mapping[str | None, Mapping[str, Any]] = {
    "5445779cac557184aa2ce6fa56e325843e303119836ec43c5a07631c6a3b9118": {
        **VIT_SMALL,
        "encoder_source": "timm:vit_small_patch16_224.dino",
        "patch_size": 16,
        "encoder_image_size": 224,
        "position_resizing": "antialiased",
        "layer_scale": None,
    },
    "8516dc661ca10eec1aab96e38e923da5af1fc08473355de2f5743bff8d730170": {
        **VIT_SMALL,
        "encoder_source": "transformers:facebook/dinov2-small",
        "patch_size": 14,
        "encoder_image_size": 518,
        "position_resizing": "bicubic",
        "layer_scale": 1.0,
    },
}
"""Keywords of `MidwayConfig` that reproduce a published encoder, by the hash of its weights."""

RENAMES = {
    r"^embeddings\.cls_token": "cls_token",
    r"^embeddings\.position_embeddings": "pos_embed",
    r"^embeddings\.patch_embeddings\.projection": "patch_embed.proj",
    r"^encoder\.layer\.": "blocks.",
    r"attention\.(attention\.query|q_proj)": "attn.q",
    r"attention\.(attention\.key|k_proj)": "attn.k",
    r"attention\.(attention\.value|v_proj)": "attn.v",
    r"attention\.(output\.dense|o_proj)": "attn.proj",
    r"layer_scale(\d)\.lambda1": r"ls\1.gamma",
    r"^layernorm": "norm",
}
"""From the names in transformers, which differ between its versions, to timm's."""


class ImportedEncoder(ExternalEncoder):
    """A published encoder whose `module` is a `MidwayEncoder`."""

    module: MidwayEncoder

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`."""
        return self.module.tokens(images, layers)

    def _inspect(self) -> None:
        self.embed_dim = self.module.embed_dim  # the hash stays that of the publisher's tensors


def imported(encoder: ExternalEncoder) -> ExternalEncoder:
    """Return an encoder as an `ImportedEncoder` if it is one of `ARCHITECTURES`, and otherwise unchanged."""
    architecture = ARCHITECTURES.get(encoder.config.sha256)
    if architecture is None or isinstance(encoder, ImportedEncoder) or encoder.config.library == "midway":
        return encoder
    with torch.device("meta"):
        vit = MidwayEncoder(MidwayConfig(**architecture))
    vit.load_state_dict(_timm_weights(encoder.module), assign=True)
    return ImportedEncoder(vit, vit.blocks, vit.norm, patch_size=encoder.patch_size, config=encoder.config)


def is_importable(config: MidwayConfig) -> bool:
    """Return whether a network has an external encoder that the built-in one can replace."""
    encoder = config.encoder and FrozenEncoderConfig.of(config.encoder)
    return bool(encoder and encoder.sha256 in ARCHITECTURES and encoder.library != "midway")


def with_builtin_encoder(config: MidwayConfig) -> MidwayConfig:
    """Return a copy of an importable configuration whose encoder is an ordinary part of the checkpoint."""
    assert config.encoder is not None
    builtin = copy.deepcopy(config)
    builtin.update({**ARCHITECTURES[config.encoder["sha256"]], "encoder": None, "target_network": "shared"})
    return builtin


def _timm_weights(module: nn.Module) -> dict[str, Tensor]:
    weights = {}
    for name, tensor in module.state_dict().items():
        for pattern, replacement in RENAMES.items():
            name = re.sub(pattern, replacement, name)
        weights[name] = tensor.clone()  # the library's tensors map the downloaded file
    weights.pop("embeddings.mask_token", None)

    for name in [name for name in weights if ".attn.q." in name]:
        parts = [weights.pop(name.replace(".q.", f".{part}.")) for part in "qkv"]
        weights[name.replace(".q.", ".qkv.")] = torch.cat(parts)
    return weights
