"""Whether an external encoder is named by a local path."""

from __future__ import annotations

from pathlib import Path

from midway_hub.hub.paths import looks_like_path
from midway_hub.models.encoders.config import FOLDER_OF_TIMMS, FrozenEncoderConfig


def is_local(encoder: FrozenEncoderConfig) -> bool:
    """Return whether a frozen encoder is given by a local path, which other machines cannot load."""
    if encoder.library == "timm":
        return encoder.name.startswith(FOLDER_OF_TIMMS)
    return looks_like_path(encoder.name) or Path(encoder.name).exists()
