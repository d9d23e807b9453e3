"""An external encoder as the frozen encoder of a network, whose checkpoint stores it only if it has changed."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Self

import torch
from torch import Tensor, nn

from midway_hub._warnings import warn_user
from midway_hub.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder, check_same_weights
from midway_hub.models.encoders.importing import ImportedEncoder
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.processing.validation import check_size

SHARES = (0.75, 0.5, 0.25)  # shares of the depth that the paper predicts at: blocks 8, 5 and 2 of 12
FRAME = 224  # side in pixels, or near it, that dynamics have places for where nothing else is said
HEADS = ("backward_heads", "predictor_heads")


class FrozenEncoder(nn.Module):
    """An external encoder as a submodule without gradients; `MidwayNetwork.unfreeze_encoder` makes it trainable.

    Its weights are left out of `state_dict()` while they are the publisher's. In a network that was built from a
    configuration, they are loaded on first use.
    """

    external: ExternalEncoder | None
    cls_token: Tensor

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__()
        assert config.encoder is not None
        self.config = FrozenEncoderConfig.of(config.encoder)
        self._network = config
        # Empty: it tells, as that of other encoders does, where the network is and in which precision.
        self.register_buffer("cls_token", torch.zeros(1, 1, 0), persistent=False)
        self.register_module("external", None)

    def __setstate__(self, state: dict[str, Any]) -> None:
        held = state.pop("_held", None)  # earlier releases kept the encoder in a list
        super().__setstate__(state)
        if held is not None:
            self.register_module("external", None)
            for encoder in held:
                encoder.record_weights()
                self.external = encoder

    def hold(self, encoder: ExternalEncoder) -> None:
        """Take an encoder that is loaded already, if it is the one that the network was trained on."""
        check_same_weights(self.config, encoder.config)
        for name, value in own_numbers(encoder).items():
            if getattr(self._network, name) != value:
                raise ValueError(
                    f"{name} is {getattr(self._network, name)}, but the encoder {encoder.config} has {value}"
                )
        encoder.record_weights()
        with torch.inference_mode(False):
            self.external = encoder.to(self.cls_token.device, self.cls_token.dtype)

    def loaded(self, **access: Any) -> ExternalEncoder:
        """Return the encoder, loaded by now; arguments and errors are those of `load_external`."""
        if self.external is None:
            self.hold(load_external(self.config, **access))
        assert self.external is not None
        return self.external

    @property
    def blocks(self) -> Sequence[nn.Module]:
        """The transformer blocks."""
        return self.loaded().blocks

    @property
    def norm(self) -> nn.Module:
        """The norm after the last block."""
        return self.loaded().norm

    @property
    def num_features(self) -> int:
        """Width D of the tokens."""
        return self._network.embed_dim

    def forward(self, images: Tensor) -> Tensor:
        """Return the CLS token (B, D) of normalised images (B, 3, H, W), like a timm model without a classifier."""
        return self.forward_features(images)[:, 0]

    def forward_features(self, images: Tensor) -> Tensor:
        """Return the last block's tokens (B, 1+N, D), CLS first."""
        return self.tokens(images, (self._network.depth - 1,))[0]

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`."""
        encoder = self.loaded()
        check_size(images.shape[-2], images.shape[-1], name="images", multiple=encoder.patch_size)
        return encoder.tokens(images, layers)

    @property
    def reads_clips(self) -> bool:
        """Whether its tokens span frames, so that a clip (B, T, 3, H, W) is better read whole."""
        return self.loaded().span > 1

    @property
    def is_unfrozen(self) -> bool:
        """Whether `unfreeze_encoder` has been called."""
        return self.external is not None and self.external.is_unfrozen

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        """Switch gradients off; or on, once the encoder has been unfrozen. Until then, warn and change nothing."""
        if requires_grad and not self.is_unfrozen:
            self.warn_if_frozen()
            return self
        return super().requires_grad_(requires_grad)

    def warn_if_frozen(self) -> None:
        """Tell a caller who asked for a trainable network that this part of it is not."""
        if not any(parameter.requires_grad for parameter in self.parameters()):
            warn_user(f"The encoder {self.config.source} stays frozen; call net.unfreeze_encoder() to train it.")

    def is_stored(self) -> bool:
        """Return whether `state_dict()` has the weights: they are being trained, or differ from the publisher's."""
        if self.external is None:
            return False
        is_traced = torch.compiler.is_compiling() or torch.jit.is_tracing()  # a graph needs all of its weights
        is_trained = any(parameter.requires_grad for parameter in self.parameters())
        return is_traced or is_trained or self.external.has_changed()

    def state_dict(self, *args: Any, destination: Any = None, **kwargs: Any) -> dict[str, Any]:
        """Return the weights as torch does if `is_stored`, and otherwise none."""
        if self.is_stored():
            return super().state_dict(*args, destination=destination, **kwargs)
        return {} if destination is None else destination

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        if any(key.startswith(prefix) for key in state_dict):
            if isinstance(self.loaded(), ImportedEncoder):  # it also takes the keys that it has after unfreezing
                for name in self.loaded().module.state_dict():
                    if prefix + name in state_dict:
                        state_dict[f"{prefix}external.module.{name}"] = state_dict.pop(prefix + name)
        elif self.external is not None and not self.external.has_changed():  # then its keys are not missing
            state_dict.update(super().state_dict(prefix=prefix, keep_vars=True))
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)


def builtin_encoder(encoder: nn.Module | None) -> MidwayEncoder | None:
    """Return the `MidwayEncoder` that runs a network's encoder; None if that is another library's model."""
    module = encoder.loaded().module if isinstance(encoder, FrozenEncoder) else encoder
    return module if isinstance(module, MidwayEncoder) else None


def own_numbers(encoder: ExternalEncoder) -> dict[str, int]:
    """Return what an encoder decides of a network's configuration."""
    return {"embed_dim": encoder.embed_dim, "depth": encoder.depth, "patch_size": encoder.patch_size}


def config_for_encoder(encoder: ExternalEncoder, keywords: Mapping[str, Any], *, side: int = FRAME) -> MidwayConfig:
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


standing_on = config_for_encoder  # the name in earlier releases
