"""Convolutional encoders, which are timm's."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import timm
import torch
from torch import Tensor
from transformers import PreTrainedModel

from midway_hub.hub.weight_files import save_replacing
from midway_hub.models.auto.base_configs import ComparedConfig
from midway_hub.models.encoders.libraries import check_timm_name
from midway_hub.models.outputs import Features
from midway_hub.models.processing import IMAGENET
from midway_hub.models.processing.validation import check_values
from midway_hub.models.storage.wrappers import check_loadable, tensor_shapes

OUTPUT_STRIDES = (8, 16, 32)


class ConvConfig(ComparedConfig):
    """Architecture of a convolutional encoder.

    Args:
        timm: Name of a timm model that gives feature maps, such as `resnet50`.
        output_stride: Stride of the last map, by dilation where it is below 32.
        **kwargs: What every transformers configuration takes.
    """

    model_type = "midway_conv"
    dynamics = False

    def __init__(self, *, timm: str = "resnet50", output_stride: int = 32, **kwargs: Any) -> None:
        check_timm_name(timm)
        if output_stride not in OUTPUT_STRIDES:
            raise ValueError(f"output_stride must be one of {OUTPUT_STRIDES}, got {output_stride!r}")
        self.timm = timm
        self.output_stride = output_stride
        super().__init__(**kwargs)

    @property
    def patch_size(self) -> int:
        """Side in pixels of a cell of the last map."""
        return self.output_stride


class ConvNetwork(PreTrainedModel):
    """A timm encoder without its classifier.

    Attributes:
        dims: Channels of the maps, fine to coarse.
        strides: Their strides in pixels.
    """

    config_class = ConvConfig

    def __init__(self, config: ConvConfig) -> None:
        super().__init__(config)
        self.body = timm.create_model(
            config.timm, pretrained=False, features_only=True, output_stride=config.output_stride
        )
        self.dims = tuple(self.body.feature_info.channels())
        self.strides = tuple(self.body.feature_info.reduction())
        self.all_tied_weights_keys: dict[str, str] = {}

    def save_pretrained(self, save_directory: str | Path, **kwargs: Any) -> None:  # type: ignore[override]
        """Write weights and configuration into a folder, replacing the weights of an earlier save."""
        if kwargs.get("state_dict") is not None:
            check_loadable(kwargs["state_dict"], tensor_shapes(self.state_dict()))
        save_replacing(super().save_pretrained, save_directory, self.config.model_type, self._modules, **kwargs)

    def maps(self, images: Tensor) -> list[Tensor]:
        """Map images (B, 3, H, W), normalised, to maps (B, D, h, w), fine to coarse."""
        if images.device.type == "cpu":  # elsewhere a look at the values would wait for the device
            check_values(images, "images", lambda: IMAGENET)
        return self.body(images)

    def encode(self, images: Tensor, *, layers: Sequence[int] | None = None) -> Features:
        """Encode images (B, 3, H, W), normalised by ImageNet's numbers.

        Returns:
            `last` (B, D, h, w), the coarsest map; `cls` (B, D), its mean; `layers`, maps by number, fine to coarse.
        """
        maps = self.maps(images)
        last = maps[-1]
        chosen = tuple(maps[index] for index in layers or ())
        return Features(last=last, cls=last.mean(dim=(2, 3)), layers=chosen, grid=(last.shape[2], last.shape[3]))

    def forward(self, pixel_values: Tensor) -> Features:
        return self.encode(pixel_values)

    @torch.no_grad()
    def _init_weights(self, module: torch.nn.Module) -> None:
        """Leave weights as timm draws them."""
