"""What every model of this package shares as a module of transformers: initialisation, precision and input checks."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Self, TypeVar, cast

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel
from transformers.utils import ModelOutput

from midway_hub.config import MidwayConfig
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.published import PublishedMixin
from midway_hub.models.encoders.vit import REGISTER_STD, MidwayEncoder
from midway_hub.models.global_state import TRANSFORMERS_LOCK
from midway_hub.models.layers.initialisation import SelfInitialising, SkipMetaInitialisation
from midway_hub.models.weight_checks import check_against_stored
from midway_hub.processing import MidwayImageProcessor, Normalisation
from midway_hub.processing.validation import check_frames, check_weights

Output = TypeVar("Output", bound=ModelOutput)


class MidwayModule(PreTrainedModel):
    """Base of `MidwayPreTrainedModel`, with everything that does not read or write files."""

    config_class = MidwayConfig
    base_model_prefix = ""
    main_input_name = "pixel_values"
    supports_gradient_checkpointing = True
    _supports_sdpa = True
    _image_processor: MidwayImageProcessor | None = None

    @property
    def device(self) -> torch.device:
        """The network's device."""
        return self._token.device

    @property
    def dtype(self) -> torch.dtype:
        """The dtype of the network's weights."""
        return self._token.dtype

    @property
    def precision(self) -> str:
        """The name of `dtype`, or `"int8"` if the encoder is quantised."""
        is_quantised = any(isinstance(module, MidwayEncoder) and module.int8 for module in self.modules())
        return "int8" if is_quantised else str(self.dtype).removeprefix("torch.")

    @property
    def _token(self) -> Tensor:
        return (self.student if hasattr(self, "student") else self.teacher).cls_token  # type: ignore[return-value, union-attr]

    def _quantise(self) -> None:
        for encoder in (part for part in self.children() if isinstance(part, PublishedMixin)):
            if not isinstance(encoder, MidwayEncoder) or encoder.rope:
                source = self.config.encoder["source"] if self.config.encoder else "one with rotary positions"
                raise ValueError(
                    f"int8 is available for Midway encoders, DINO ViT-S/16 and DINOv2-small, got {source}; use float32"
                )
            encoder.quantise()

    @property
    def image_processor(self) -> MidwayImageProcessor:
        """The checkpoint's image processor, or `default_processor` if it has none.

        `net.image_processor.with_short_side(224)` returns a copy for another frame size. Assign to this property if the
        network was trained with different preprocessing; `save_pretrained` saves it.
        """
        return self._image_processor or default_processor(self.config)

    @image_processor.setter
    def image_processor(self, processor: MidwayImageProcessor) -> None:
        self._image_processor = processor

    @classmethod
    def get_init_context(cls, *args: Any, **kwargs: Any) -> list[Any]:
        """Return the context managers in which transformers builds a network that is about to be loaded."""
        return [*super().get_init_context(*args, **kwargs), SkipMetaInitialisation()]

    @classmethod
    def _from_config(cls, config: MidwayConfig, **kwargs: Any) -> Self:
        with TRANSFORMERS_LOCK:
            return super()._from_config(config, **kwargs)

    def post_init(self) -> None:
        """Initialise weights and choose between fused and eager attention (`attn_implementation="eager"`)."""
        check_against_stored(self)
        with TRANSFORMERS_LOCK:
            super().post_init()
        self._choose_attention()

    def _choose_attention(self) -> None:
        fused = self.config._attn_implementation != "eager"
        for module in self.modules():
            if hasattr(module, "fused_attn"):
                module.fused_attn = fused

    @torch.no_grad()
    def _init_weights(self, module: nn.Module) -> None:
        """Truncated normal weights, zero biases, unit norms, zero motion tokens and dynamics positions (paper 3).

        Heads, warp dynamics and the pair decoder draw their own.
        """
        for part in self.children():
            if isinstance(part, SelfInitialising) and part.holds(module):
                part.initialise_module(module)
                return
        if isinstance(module, PublishedMixin) and module.published is not None:
            # It was built on the meta device, inside a model that is being loaded from a file which may lack it.
            if not any(getattr(parameter, "_is_hf_initialized", False) for parameter in module.parameters()):
                module.load_state_dict(module.published_state())
            return
        std = self.config.initializer_range
        if isinstance(module, nn.Linear | nn.Conv2d):
            nn.init.trunc_normal_(module.weight, std=std)
            if module.bias is not None:
                nn.init.zeros_(module.bias)
        elif isinstance(module, nn.LayerNorm):
            nn.init.ones_(module.weight)
            nn.init.zeros_(module.bias)
        elif isinstance(module, MidwayEncoder):
            if module.pos_embed is not None:
                nn.init.trunc_normal_(module.pos_embed, std=std)
            if module.reg_token is not None:
                nn.init.normal_(module.reg_token, std=REGISTER_STD)
            nn.init.trunc_normal_(module.cls_token, std=std)
        elif isinstance(module, Dynamics):
            nn.init.zeros_(module.motion_tokens)
            nn.init.zeros_(module.position_embedding)

    def _checked(self, frames: Tensor, name: str, *, axes: Sequence[int] = (4,), any_size: bool = False) -> Tensor:
        """Check frames that a user passed, see `check_frames`, and return them in the precision of the weights."""
        weights = self._token
        check_weights(weights)
        check_frames(
            frames,
            name=name,
            axes=axes,
            channels=self.config.num_channels,
            multiple=1 if any_size else self.config.patch_size,
            device=weights.device,
            normalisation=lambda: self.image_processor.normalisation,
        )
        return frames.to(weights.dtype)

    def _hidden_blocks(self, output_hidden_states: bool | None, output_attentions: bool | None) -> tuple[int, ...]:
        """Return the blocks whose tokens `forward` is asked for: all or none."""
        if output_attentions:
            raise ValueError("output_attentions=True is not supported: the encoder does not return attention weights")
        wanted = self.config.output_hidden_states if output_hidden_states is None else output_hidden_states
        return tuple(range(self.config.depth)) if wanted else ()

    def _as_requested(self, output: Output, return_dict: bool | None) -> Output:
        """Return the output of `forward`, as a tuple if the caller or the configuration says so."""
        as_dict = self.config.return_dict if return_dict is None else return_dict
        return output if as_dict else cast(Output, output.to_tuple())

    def head_pixels(self, task: str, frames: Tensor) -> Tensor:
        """Convert frames from the network's normalisation to the one that a head was trained with.

        They differ only where a pixel-only head of another network was attached.

        Args:
            task: `"flow"` or `"segmentation"`.
            frames: (..., 3, H, W), normalised as `image_processor` does.

        Returns:
            Frames of the same shape; the input itself if the two normalisations are the same.
        """
        trained_with = (self.config.head_normalisation or {}).get(task)
        if trained_with is None:
            return frames
        return Normalisation.of_transformers(trained_with)(self.image_processor.normalisation.undo(frames))


def default_processor(config: MidwayConfig) -> MidwayImageProcessor:
    """Return the preprocessing of a checkpoint without its own: a foreign encoder's normalisation, else ImageNet's."""
    if config.encoder is None:
        return MidwayImageProcessor(multiple=config.patch_size)
    own = FrozenEncoderConfig.of(config.encoder)
    return MidwayImageProcessor(multiple=config.patch_size, image_mean=own.image_mean, image_std=own.image_std)
