"""The wrappers that earlier releases put around a published encoder, for their imports and pickles."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from midway_hub._utils.warnings import warn_user
from midway_hub.config import MidwayConfig
from midway_hub.models.encoders.external import ExternalEncoder, check_same_weights
from midway_hub.models.encoders.frozen import AnyEncoder, load_published, published_encoder
from midway_hub.models.encoders.importing import empty_encoder, imported, is_importable, published_weights
from midway_hub.models.encoders.published import PublishedMixin, PublishedWeights
from midway_hub.models.encoders.vit import MidwayEncoder, timm_keys


class FrozenEncoder(PublishedMixin):
    """Turns into the plain encoder when it is built or unpickled, wherever a user's model refers to it."""

    def __init__(self, config: MidwayConfig) -> None:
        self._become(published_encoder(config))

    def __setstate__(self, state: dict[str, Any]) -> None:
        config = state["_network"]
        held = state.get("_held") or [state["_modules"].get("external")]
        if held[0] is None:  # it was never used
            token = state["_buffers"]["cls_token"]
            self._become(published_encoder(config).to(token.device, token.dtype))
        else:
            self._become(published_encoder(config, _plain(held[0], config)))

    def _become(self, encoder: AnyEncoder) -> None:
        object.__setattr__(self, "__dict__", encoder.__dict__)
        object.__setattr__(self, "__class__", type(encoder))

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`."""
        return self.tokens(images, layers)  # that of the class which it has become


class ImportedEncoder(nn.Module):
    """A `MidwayEncoder` with the attributes of an `ExternalEncoder`."""

    span = 1

    def __init__(self, module: MidwayEncoder) -> None:
        super().__init__()
        self.module = module

    def __getattr__(self, name: str) -> Any:
        if name in ("config", "blocks", "norm", "embed_dim", "patch_size", "tokens"):
            return getattr(self.module, name)
        return len(self.module.blocks) if name == "depth" else super().__getattr__(name)


def builtin_encoder(encoder: nn.Module | None) -> MidwayEncoder | None:
    """Return an encoder unless it is another library's model."""
    return encoder if isinstance(encoder, MidwayEncoder) else None


def as_external(encoder: nn.Module) -> nn.Module:
    """Return what `FrozenEncoder.loaded` did: an encoder whose model is its `module`."""
    return ImportedEncoder(encoder) if isinstance(encoder, MidwayEncoder) else encoder


def hold(encoder: PublishedMixin, other: Any) -> None:
    """Do what `FrozenEncoder.hold` did: take the weights of a loaded encoder of the same origin."""
    check_same_weights(encoder.config, other.config)
    encoder.load_state_dict(other.state_dict(prefix="external.module." if builtin_encoder(other) else "external."))


def _plain(external: Any, config: MidwayConfig) -> AnyEncoder:
    """Convert the encoder inside a pickled wrapper, whose weights may have been trained."""
    source = external.config
    if isinstance(external, ImportedEncoder):
        vit = external.module
        vit.config = source
        vit.published = published_weights(source)
        return vit

    if is_importable(MidwayConfig.from_dict({**config.to_dict(), "encoder": source.to_dict()})):
        return _as_builtin(external)

    # Only the publisher's weights show whether these are the same; without them, these are saved.
    external.published = PublishedWeights(source, ())
    with suppress(OSError):
        external.published = load_published(source).published
    parameter = next(external.parameters())
    external.register_buffer("cls_token", parameter.new_zeros(1, 1, 0), persistent=False)
    vars(external).setdefault("span", 1)
    return imported(external)


def _as_builtin(external: ExternalEncoder) -> MidwayEncoder:
    """Move the parameters of DINO or DINOv2 from their library's model to a `MidwayEncoder`."""
    with torch.enable_grad():  # so that joined weights inherit `requires_grad`
        weights = timm_keys(dict(external.named_parameters()))
    vit = empty_encoder(external.config)
    for name, weight in weights.items():
        owner, _, attribute = name.rpartition(".")
        parameter = weight if isinstance(weight, nn.Parameter) else nn.Parameter(weight.detach(), weight.requires_grad)
        setattr(vit.get_submodule(owner), attribute, parameter)

    if any(weight.requires_grad and not isinstance(weight, nn.Parameter) for weight in weights.values()):
        warn_user(
            f"The queries, keys and values of the encoder {external.config.source} are now one parameter per block. "
            "Create the optimizer again, and load its state with midway_hub.migrate_optimizer_state."
        )
    return vit
