"""`MidwayBackbone`: the encoder of a checkpoint as a transformers backbone."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor
from transformers.backbone_utils import BackboneMixin
from transformers.modeling_outputs import BackboneOutput

from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.importing import is_importable, with_builtin_encoder
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.pretrained import MidwayPreTrainedModel


class MidwayBackbone(BackboneMixin, MidwayPreTrainedModel):
    """Feature maps of chosen encoder blocks: `config.out_features` ("stage1" is the first block) or `out_indices`.

    It contains one encoder: the teacher, or the student if the target network is shared. Parameter names match those of
    `MidwayNetwork`, so it loads the same checkpoints.

    Its `from_pretrained` also takes a local folder, unlike that of `AutoBackbone`. A model that is built from its
    `config` starts with random weights, so load its `state_dict()` into `model.backbone`.

    Args:
        config: The architecture, with the blocks to return.

    Raises:
        ValueError: The stem is among `out_features`, or the checkpoint uses an external encoder other than
            DINO ViT-S/16 and DINOv2-small.
    """

    has_attentions = False
    _keys_to_ignore_on_load_unexpected = [r"^(student|teacher|dynamics|flow_head|segmentation_head)\."]  # noqa: RUF012

    @classmethod
    def _from_config(cls, config: MidwayConfig, **kwargs: Any) -> MidwayBackbone:
        """Make a backbone in the precision of what it becomes a part of, not in the one that its weights are stored in.

        A head is made in torch's default precision, which transformers sets to that of the whole.
        """
        if "torch_dtype" not in kwargs:
            kwargs.setdefault("dtype", torch.get_default_dtype())
        return super()._from_config(config, **kwargs)

    def __init__(self, config: MidwayConfig) -> None:
        if is_importable(config):
            config = with_builtin_encoder(config)
        super().__init__(config)
        if "stem" in self.out_features:
            raise ValueError("the stem has no feature map; out_features start at 'stage1' and out_indices at 1")
        if config.encoder is not None:
            raise ValueError(
                f"this checkpoint uses the external encoder {config.encoder['source']}; load the backbone with that "
                "library instead"
            )
        self.num_features = [config.embed_dim] * (config.depth + 1)
        encoder = MidwayEncoder(config, drop_path_rate=config.drop_path_rate)
        setattr(self, "student" if config.target_network == "shared" else "teacher", encoder)
        self.post_init()

    def _weights_loaded(self, encoder: AnyEncoder | None) -> None:
        if encoder is not None:
            del self.config.encoder_follows
            self.encoder.load_state_dict(encoder.state_dict())

    @property
    def encoder(self) -> MidwayEncoder:
        """The encoder that the feature maps come from."""
        return self.student if self.config.target_network == "shared" else self.teacher

    def forward(
        self,
        pixel_values: Tensor,
        output_hidden_states: bool | None = None,
        *,
        return_dict: bool | None = None,
        **_: object,
    ) -> BackboneOutput:
        """Compute feature maps of images.

        Args:
            pixel_values: (B, 3, H, W), normalised; H and W are multiples of the patch size.
            output_hidden_states: Return the tokens of every block as well; default: as the configuration says.
            return_dict: If False, return the output as a tuple; default: as the configuration says.

        Returns:
            `feature_maps`: one (B, D, h, w) map per entry of `out_features`, after the final norm; `hidden_states`, if
            requested: the tokens (B, 1+N, D) of every block.

        Raises:
            ValueError: The images have the wrong shape or device, or are not normalised.
        """
        config = self.config
        frames = self._checked(pixel_values, "pixel_values")
        grid = tuple(side // config.patch_size for side in frames.shape[-2:])
        wanted = [index % (config.depth + 1) - 1 for index in self.out_indices]  # stage 1 is block 0
        hidden = self._hidden_blocks(output_hidden_states, None)
        blocks = hidden or wanted
        tokens = dict(zip(blocks, self.encoder.tokens(frames, blocks), strict=True))
        output = BackboneOutput(
            feature_maps=tuple(tokens[block][:, 1:].transpose(1, 2).unflatten(2, grid) for block in wanted),
            hidden_states=tuple(tokens.values()) if hidden else None,
        )
        return self._as_requested(output, return_dict)
