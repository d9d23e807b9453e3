"""The record of where an encoder was published, and what follows from it for training and loading."""

import hashlib
import zlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Self

import torch
from torch import Tensor, nn

from midway_hub._utils.warnings import warn_user
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.layers.sampling import PRECISIONS

WRAPPED = "external."  # prefix of the keys under which files store the weights of another library's model

Loader = Callable[[FrozenEncoderConfig], nn.Module]


@dataclass(frozen=True)
class PublishedWeights:
    """Identifies the weights that an encoder was published with.

    Attributes:
        config: Their source, revision and hash.
        checksums: The `checksum` of their state dict in each of `PRECISIONS`.
        load: Loads an encoder with them, given `config`.
    """

    config: FrozenEncoderConfig
    checksums: tuple[str, ...]
    load: Loader

    @classmethod
    def of(cls, config: FrozenEncoderConfig, state: Mapping[str, Tensor], load: Loader) -> Self:
        return cls(config, tuple(checksum(state, dtype) for dtype in PRECISIONS), load)

    def matches(self, state: Mapping[str, Tensor]) -> bool:
        """Return whether a state dict has these weights. Sharded tensors and those without values never match."""
        has_values = all(type(tensor) in (Tensor, nn.Parameter) and not tensor.is_meta for tensor in state.values())
        return has_values and checksum(state) in self.checksums


def checksum(state: Mapping[str, Tensor], dtype: torch.dtype | None = None) -> str:
    """Hash the names and bits of a state dict, as float32, after rounding to `dtype` if that is given."""
    digest = hashlib.sha256()
    for name, tensor in sorted(state.items()):
        values = tensor.detach().to("cpu", dtype).float().contiguous().numpy()
        digest.update(f"{name} {zlib.crc32(values.data)}".encode())  # several times as fast as sha256 of the values
    return digest.hexdigest()[:16]


class PublishedMixin(nn.Module):
    """Base class of encoders, whose weights may be a publisher's. Otherwise it changes nothing.

    Attributes:
        published: The weights that it was downloaded with; None if they are a checkpoint's own.
    """

    published: PublishedWeights | None = None
    config: FrozenEncoderConfig  # that of `published`, if it has one

    def has_published_weights(self) -> bool:
        """Return whether its weights are still the publisher's. This reads all of them."""
        return self.published is not None and self.published.matches(self.state_dict())

    def published_state(self, *, warn: bool = False) -> dict[str, Tensor]:
        """Return the publisher's weights, which are loaded again if it has others; with `warn`, it says so."""
        assert self.published is not None
        if self.has_published_weights():
            return self.state_dict()
        if warn and not self.cls_token.is_meta:
            warn_user(f"The state dict has no encoder, so the weights of {self.config.source} are restored.")
        return self.published.load(self.published.config).state_dict()

    def is_frozen(self) -> bool:
        """Return whether it is a published encoder of which no weight requires gradients, as when it is loaded."""
        return self.published is not None and not any(parameter.requires_grad for parameter in self.parameters())

    def train(self, mode: bool = True) -> Self:
        """Switch the mode as torch does. A frozen published encoder stays in eval mode, so its features are fixed."""
        return super().train(mode and not self.is_frozen())

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """Load a state as torch does. With `strict`, an empty one means the publisher's weights."""
        if strict and not state_dict and self.published is not None:
            state_dict = self.published_state(warn=True)
        return super().load_state_dict(state_dict, strict, assign)

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        """Also accept `WRAPPED` keys, and a state that leaves out an encoder which is unchanged."""
        keys = [key for key in state_dict if key.startswith(prefix)]
        state = {key.removeprefix(prefix): state_dict.pop(key) for key in keys}
        if not state and self.has_published_weights():
            state = self.state_dict()
        elif not state and self.published is not None and self.cls_token.is_meta:
            state = self.published_state()
        elif state and all(key.startswith(WRAPPED) for key in state):
            state = self._unwrapped({key.removeprefix(WRAPPED): value for key, value in state.items()})

        aliases = self._adapter_aliases()
        state_dict.update({prefix + aliases.get(key, key): value for key, value in state.items()})
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)

    def _adapter_aliases(self) -> dict[str, str]:
        """Map `X.weight` to `X.base_layer.weight`, and `X.lora_A.weight` to `X.lora_A.NAME.weight`, in PEFT's layers.

        PEFT inserts an adapter's name only into the keys that it knows. Of several adapters, the newest is loaded.
        """
        aliases = {}
        for name, layer in self.named_modules():
            for key, _ in layer.named_parameters(prefix=name) if hasattr(layer, "base_layer") else ():
                *path, owner, last = key.split(".")
                aliases[".".join([*path, last if last in ("weight", "bias") else owner])] = key
        return aliases

    def _unwrapped(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        """Rename the state of an `ExternalEncoder` with the same weights to this encoder's keys."""
        return state
