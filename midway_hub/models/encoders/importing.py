"""The weights of DINO and DINOv2 in a `MidwayEncoder`, so that they run the code of the authors' checkpoints."""

import copy
from collections.abc import Container, Mapping
from dataclasses import replace
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import Tensor

from midway_hub.hub.repository import commit_of
from midway_hub.models.auto.global_state import TRANSFORMERS_LOCK
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder, values_digest
from midway_hub.models.encoders.libraries import download_external, load_external
from midway_hub.models.encoders.published import PublishedWeights
from midway_hub.models.encoders.vit import MidwayEncoder, timm_keys
from midway_hub.models.layers.initialisation import SkipMetaInitialisation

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

CHECKSUMS = {
    "timm:vit_small_patch16_224.dino": ("9b5cbe8fe7c04dfb", "6dad00f04d7fae42", "8e894ff233370c6e"),
    "transformers:facebook/dinov2-small": ("6e4cc3b5f380a51f", "703ad27eae5a5214", "e943608d01bbe04e"),
}
"""Their `PublishedWeights.checksums`, so that they are recognised without being downloaded."""


@torch.inference_mode(False)
def load_encoder(source: FrozenEncoderConfig, **access: Any) -> ExternalEncoder | MidwayEncoder:
    """Load an encoder as a network has it; the arguments and errors are those of `load_external`."""
    encoder = _read_known(source, access)
    return imported(load_external(source, **access)) if encoder is None else encoder


def _read_known(source: FrozenEncoderConfig, access: Mapping[str, Any]) -> MidwayEncoder | None:
    """Read an encoder of `ARCHITECTURES` from its file, which saves building the model of its library.

    Returns:
        None for another encoder, or if the file does not contain exactly the pinned weights.
    """
    known = known_source(source.source)
    file = download_external(source, **access) if known and known.sha256 == source.sha256 else None
    if file is None:
        return None
    try:
        weights = load_file(file)
    except OSError, SafetensorError:
        return None
    if values_digest(weights) != source.sha256:
        return None

    revision = commit_of(file) if source.library == "transformers" else source.revision
    try:
        return _with_weights(replace(source, revision=revision), weights)
    except KeyError, RuntimeError:  # the hash does not cover the names
        return None


@torch.inference_mode(False)
def imported(encoder: ExternalEncoder | MidwayEncoder) -> ExternalEncoder | MidwayEncoder:
    """Record a newly loaded encoder's weights as published, and move them to a `MidwayEncoder` if one can run them."""
    if encoder.published is not None:
        return encoder
    if not _is_known(encoder.config):
        encoder.published = PublishedWeights.of(encoder.config, encoder.state_dict(), load_published)
        return encoder
    return _with_weights(encoder.config, encoder.state_dict())


def _with_weights(source: FrozenEncoderConfig, state: Mapping[str, Tensor]) -> MidwayEncoder:
    """Build an encoder of `ARCHITECTURES` with a copy of weights that are named as in its library."""
    vit = empty_encoder(source)
    weights = timm_keys(state)
    vit.load_state_dict({name: tensor.clone() for name, tensor in weights.items()}, assign=True)  # they map a file
    return vit


def empty_encoder(source: FrozenEncoderConfig) -> MidwayEncoder:
    """Build a frozen encoder of `ARCHITECTURES` on the meta device."""
    with torch.device("meta"), SkipMetaInitialisation():
        vit = MidwayEncoder(MidwayConfig(**ARCHITECTURES[source.sha256]))
    vit.config = source
    vit.published = published_weights(source)
    return vit.requires_grad_(False).eval()


def published_weights(source: FrozenEncoderConfig) -> PublishedWeights:
    """Return the record of an encoder of `ARCHITECTURES`."""
    return PublishedWeights(source, CHECKSUMS[ARCHITECTURES[source.sha256]["encoder_source"]], load_published)


def known_source(name: str | None) -> FrozenEncoderConfig | None:
    """Return the encoder of `ARCHITECTURES` that a configuration's `encoder_source` names, if it is one."""
    hashes = {architecture["encoder_source"]: sha256 for sha256, architecture in ARCHITECTURES.items()}
    return FrozenEncoderConfig(source=str(name), sha256=hashes[name]) if name in hashes else None


def is_importable(config: MidwayConfig) -> bool:
    """Return whether a network has an external encoder that the built-in one can replace."""
    return config.encoder is not None and _is_known(FrozenEncoderConfig.of(config.encoder))


def includes_encoder(config: MidwayConfig, keys: Container[str]) -> bool:
    """Return whether a checkpoint with some tensors was saved with `include_encoder`."""
    return is_importable(config) and "student.patch_embed.proj.weight" in keys


def with_builtin_encoder(config: MidwayConfig) -> MidwayConfig:
    """Return a copy of an importable configuration whose encoder is an ordinary part of the checkpoint."""
    assert config.encoder is not None
    builtin = copy.deepcopy(config)
    builtin.update({**ARCHITECTURES[config.encoder["sha256"]], "encoder": None, "target_network": "shared"})
    return builtin


def _is_known(source: FrozenEncoderConfig) -> bool:
    return source.sha256 in ARCHITECTURES and source.library != "midway"


def load_published(source: FrozenEncoderConfig) -> MidwayEncoder | ExternalEncoder:
    """Do as `load_encoder` without affecting the random state, and with it seeded initialisation."""
    with TRANSFORMERS_LOCK, torch.random.fork_rng(devices=()):
        dtype = torch.get_default_dtype()
        torch.set_default_dtype(torch.float32)  # its hash is that of float32 weights
        try:
            return load_encoder(source)
        finally:
            torch.set_default_dtype(dtype)
