"""Load and credit the external encoder of a checkpoint."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from midway_hub import hub
from midway_hub.config import MidwayConfig
from midway_hub.hub.connection import WeightsError
from midway_hub.hub.credits import Origin, encoder_origin
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.importing import empty_encoder, imported, includes_encoder, is_importable
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.parts import map_tensors
from midway_hub.models.states import below
from midway_hub.models.weight_checks import WeightsMismatchError


def load_stored_encoder(config: MidwayConfig, files: hub.Resolved, access: Mapping[str, Any]) -> AnyEncoder | None:
    """Load the external encoder that a configuration names, with the checkpoint's weights for it if there are any."""
    if config.encoder is None:
        return None
    source = FrozenEncoderConfig.of(config.encoder)
    encoder: AnyEncoder
    if includes_encoder(config, files.shapes):
        with torch.inference_mode(False):
            encoder = empty_encoder(source).to_empty(device="cpu").float()
    else:
        try:
            encoder = imported(load_external(source, **access))
        except WeightsError as error:
            if type(error) is WeightsError and is_importable(config) and files.kind != "registry name":
                error.args = (
                    f"{error} A folder from save_pretrained(FOLDER, include_encoder=True) needs no download.",
                )
            raise

    if any(key.startswith("student.") for key in files.shapes):
        try:
            encoder.load_state_dict(below(map_tensors(files), "student."))
        except RuntimeError as error:
            raise WeightsMismatchError(
                f"the encoder's weights from {files.source} do not fit {encoder.config}. Merge adapters before "
                f"saving, and load with the version of {encoder.config.library} that saved them. {error}"
            ) from error
    return encoder


def encoder_tensors(config: MidwayConfig, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors of a state dict that spare a checkpoint the download of its encoder.

    Raises:
        ValueError: Another library has to build the encoder.
    """
    if config.encoder is None:
        return {}
    if not is_importable(config):
        raise ValueError(
            f"include_encoder supports DINOv2-small and DINO ViT-S/16, not {config.encoder['source']}. Save without "
            "it, and copy the Hugging Face cache (HF_HOME) to the other machine as well"
        )
    return {key: tensor for key, tensor in state.items() if key.startswith("student.")}


def encoder_origins(config: MidwayConfig, tensors: Mapping[str, Tensor]) -> list[Origin]:
    """Credit the publisher of the encoder, if a checkpoint stores weights that derive from it."""
    source = config.encoder_source
    if config.encoder is not None:
        source = config.encoder["source"] if below(tensors, "student.") else None
    return [] if source is None else [encoder_origin(source)]


def encoder_provenance(config: MidwayConfig) -> hub.Resolved:
    """Say where a network came from that is an external encoder alone, and has no files of its own."""
    assert config.encoder is not None
    encoder = FrozenEncoderConfig.of(config.encoder)
    return hub.Resolved(
        directory=Path(),
        source=f"encoder {encoder}",
        kind="encoder",
        location=str(encoder),
        name=encoder.name,
        commit=encoder.revision if encoder.trained else None,
        sha256={"encoder": str(encoder.sha256)},
    )
