"""An external encoder as the frozen encoder of a network, whose checkpoint names it and does not store it."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Self

import torch
from torch import Tensor, nn

from midway_hub.config import MidwayConfig
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder, check_same_weights
from midway_hub.models.encoders.libraries import load_external
from midway_hub.processing.validation import check_size

SHARES = (0.75, 0.5, 0.25)  # shares of the depth that the paper predicts at: blocks 8, 5 and 2 of 12
FRAME = 224  # side in pixels, or near it, that dynamics have places for where nothing else is said
HEADS = ("backward_heads", "predictor_heads")

logger = logging.getLogger("midway_hub")


class FrozenEncoder(nn.Module):
    """An external encoder that a network reads and never trains.

    It is loaded on first use, and follows the network's device and precision. Its weights are among `parameters()`,
    without gradients, and not in `state_dict()`. It is no submodule, so that modules which wrap the network (EMA,
    DDP, a task's loss) leave it alone.
    """

    cls_token: Tensor

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__()
        assert config.encoder is not None
        self.config = FrozenEncoderConfig.of(config.encoder)
        self._network = config
        # Empty: it tells, as that of other encoders does, where the network is and in which precision.
        self.register_buffer("cls_token", torch.zeros(1, 1, 0), persistent=False)
        self._held: list[ExternalEncoder] = []  # in a list, where torch does not look for weights

    def hold(self, encoder: ExternalEncoder) -> None:
        """Take an encoder that is loaded already, if it is the one that the network was trained on."""
        check_same_weights(self.config, encoder.config)
        for name, value in own_numbers(encoder).items():
            if getattr(self._network, name) != value:
                raise ValueError(
                    f"{name} is {getattr(self._network, name)}, but the encoder {encoder.config} has {value}"
                )
        self._held = [encoder.to(self.cls_token.device, self.cls_token.dtype)]

    def loaded(self, **access: Any) -> ExternalEncoder:
        """Return the encoder, loaded by now; arguments and errors are those of `load_external`."""
        if not self._held:
            self.hold(load_external(self.config, **access))
        return self._held[0]

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images; see `MidwayEncoder.tokens`."""
        encoder = self.loaded()
        check_size(images.shape[-2], images.shape[-1], name="images", multiple=encoder.patch_size)
        return encoder.tokens(images, layers)

    @property
    def reads_clips(self) -> bool:
        """Whether its tokens span frames, so that a clip (B, T, 3, H, W) is better read whole."""
        return self.loaded().span > 1

    def parameters(self, recurse: bool = True) -> Iterator[nn.Parameter]:
        """Yield the encoder's weights, once it is loaded."""
        for encoder in self._held:
            yield from encoder.parameters(recurse)

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        """Stay frozen."""
        for encoder in self._held:
            encoder.requires_grad_(False)
        return self

    def _save_to_state_dict(self, *args: Any, **kwargs: Any) -> None:
        if any(parameter.requires_grad for parameter in self.parameters()):
            logger.warning("%s was unfrozen, but its weights are not saved in the network's state_dict", self.config)
        super()._save_to_state_dict(*args, **kwargs)

    def _apply(self, fn: Callable[[Tensor], Tensor], recurse: bool = True) -> FrozenEncoder:
        for encoder in self._held:
            encoder._apply(fn)
        return super()._apply(fn, recurse)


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
