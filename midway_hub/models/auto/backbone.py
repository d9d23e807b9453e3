"""`MidwayBackbone`: the encoder of a checkpoint as a transformers backbone."""

from typing import Any

import torch
from torch import Tensor, nn
from transformers.backbone_utils import BackboneMixin
from transformers.modeling_outputs import BackboneOutput

from midway_hub._utils.warnings import warn_user
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.frozen import AnyEncoder
from midway_hub.models.encoders.importing import is_importable, with_builtin_encoder
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.heads.base import patch_map
from midway_hub.models.layers.sampling import differs_from_sample, sample_weights
from midway_hub.models.pretrained import MidwayPreTrainedModel
from midway_hub.models.storage.weight_checks import NETWORK_PARTS


class MidwayBackbone(BackboneMixin, MidwayPreTrainedModel):
    """Feature maps of chosen encoder blocks: `config.out_features` ("stage1" is the first block) or `out_indices`.

    As in transformers' DINOv2, "stem" gives the embeddings, `config.apply_layernorm=False` omits the final norm, and
    `config.reshape_hidden_states=False` gives tokens (B, 1+N, D), which DPT and Depth Anything take.

    It contains one encoder: the teacher, or the student if the target network is shared. Parameter names match those of
    `MidwayNetwork`, so it loads the same checkpoints.

    Its `from_pretrained` also takes a local folder, unlike that of `AutoBackbone`. A model that is built from its
    `config` starts with random weights, as any in transformers, so load its `state_dict()` into `model.backbone`. The
    first forward pass warns if no weights were loaded.

    Args:
        config: The architecture, with the blocks to return.

    Raises:
        ValueError: The checkpoint uses an external encoder other than DINO ViT-S/16 and DINOv2-small.
    """

    _keys_to_ignore_on_load_unexpected = [rf"^({'|'.join(NETWORK_PARTS)})\."]  # noqa: RUF012
    _random_sample: Tensor | None = None  # of the weights that it was built with, until the first forward pass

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
        if config.encoder is not None:
            raise ValueError(
                f"this checkpoint uses the external encoder {config.encoder['source']}; load the backbone with that "
                "library instead"
            )
        self.num_features = [config.embed_dim] * (config.depth + 1)
        encoder = MidwayEncoder(config, drop_path_rate=config.drop_path_rate)
        setattr(self, "student" if config.target_network == "shared" else "teacher", encoder)
        self.post_init()
        if self.device.type != "meta":  # where weights are about to be loaded
            self._random_sample = sample_weights(encoder.blocks)

    def _warn_if_random(self) -> None:
        """Warn once if the encoder still has the weights that it was built with."""
        sample, self._random_sample = self._random_sample, None
        if sample is None or any(type(each) is not nn.Parameter for each in self.encoder.parameters()):  # sharded
            return
        if not differs_from_sample(self.encoder.blocks, sample):
            name = repr(self.config.name_or_path) if self.config.name_or_path else "NAME"
            warn_user(
                "This backbone was built from a configuration, so its weights are random. Unless you train from "
                "scratch, load them with "
                f"model.backbone.load_state_dict(MidwayBackbone.from_pretrained({name}).state_dict())"
            )

    def _weights_loaded(self, encoder: AnyEncoder | None) -> None:
        if encoder is not None:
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
        output_attentions: bool | None = None,
        return_dict: bool | None = None,
        **_: object,
    ) -> BackboneOutput:
        """Compute feature maps of images.

        Args:
            pixel_values: (B, 3, H, W), normalised; H and W are multiples of the patch size.
            output_hidden_states: As for `MidwayNetwork.forward`.
            output_attentions: As for `MidwayNetwork.forward`.
            return_dict: If False, return the output as a tuple; default: as the configuration says.

        Returns:
            `feature_maps`: one (B, D, h, w) per entry of `out_features`; and `hidden_states` and `attentions`.

        Raises:
            ValueError: The images have the wrong shape or device, or are not normalised.
        """
        if not torch.compiler.is_compiling():
            self._warn_if_random()
        config = self.config
        frames = self.checked_frames(pixel_values, "pixel_values")
        grid = (frames.shape[-2] // config.patch_size, frames.shape[-1] // config.patch_size)
        trace = self.encoder.trace(frames, attentions=self._requested("output_attentions", output_attentions))
        maps = [trace.hidden_states[index] for index in self.out_indices]
        if config.apply_layernorm:
            maps = [self.encoder.norm(tokens) for tokens in maps]
        if config.reshape_hidden_states:
            maps = [patch_map(tokens, grid) for tokens in maps]
        output = BackboneOutput(
            feature_maps=tuple(maps),
            hidden_states=trace.hidden_states
            if self._requested("output_hidden_states", output_hidden_states)
            else None,
            attentions=trace.attentions,
        )
        return self._as_requested(output, return_dict)
