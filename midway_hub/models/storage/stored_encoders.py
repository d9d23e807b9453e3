"""The parts of a checkpoint that transformers does not load: an external encoder, and an encoder's own classifier."""

from collections.abc import Container, Mapping
from typing import Any

import torch
from torch import nn

from midway_hub.hub.errors import NOT_DOWNLOADED
from midway_hub.hub.sources import Resolved
from midway_hub.hub.weight_files import Shape
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.importing import empty_encoder, includes_encoder, is_importable, load_encoder
from midway_hub.models.storage.heads.parts import map_tensors
from midway_hub.models.storage.states import submodule_state, with_mapped_keys
from midway_hub.models.storage.weight_checks import WeightsMismatchError


def load_encoder_of(
    config: MidwayConfig,
    files: Resolved,
    shapes: Mapping[str, Shape],
    key_mapping: Mapping[str, str],
    access: Mapping[str, Any],
) -> AnyEncoder | None:
    """Load the external encoder that a configuration names, with the checkpoint's weights for it if there are any."""
    if config.encoder is None:
        return None
    source = FrozenEncoderConfig.of(config.encoder)
    encoder: AnyEncoder
    if includes_encoder(config, shapes):
        with torch.inference_mode(False):
            encoder = empty_encoder(source).to_empty(device="cpu").float()
    else:
        try:
            encoder = load_encoder(source, **access)
        except NOT_DOWNLOADED as error:
            if is_importable(config) and files.kind != "registry name":
                error.args = (f"{error} A folder from save_pretrained(..., include_encoder=True) needs no download.",)
            raise

    if any(key.startswith("student.") for key in shapes):
        try:
            encoder.load_state_dict(submodule_state(with_mapped_keys(map_tensors(files), key_mapping), "student."))
        except RuntimeError as error:
            raise WeightsMismatchError(
                f"the encoder's weights from {files.source} do not fit {encoder.config}. Merge adapters before "
                f"saving, and load with the version of {encoder.config.library} that saved them. {error}"
            ) from error
    return encoder


def attach_classifiers(model: nn.Module, files: Resolved, keys: Container[str], key_mapping: Mapping[str, str]) -> None:
    """Restore a linear layer that was saved as an encoder's `head`, where timm and DINOv2 keep theirs."""
    for name, encoder in model.named_children():
        if f"{name}.head.weight" in keys:
            state = submodule_state(with_mapped_keys(map_tensors(files), key_mapping), f"{name}.head.")
            encoder.num_classes = len(state["weight"])
            head = nn.Linear(encoder.embed_dim, encoder.num_classes, bias="bias" in state, device="meta")
            encoder.head = head.to_empty(device=model.device).to(model.dtype).eval()
            encoder.head.load_state_dict(state)
