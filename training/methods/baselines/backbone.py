"""Backbones that return feature maps (this package's ViT or a timm ConvNet), and BatchNorm across processes."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn
from transformers import PreTrainedModel

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.training.methods.base import Architecture, Method, copy_for_export, hub_network
from midway_hub.training.methods.initial import BaselineInitial, initialise_encoder

TIMM = "timm"  # key of the `model` section that selects a convolutional encoder


class VitBackbone(nn.Module):
    """This package's ViT as a backbone. All its feature maps have the same stride, the patch size.

    Args:
        config: Architecture of the ViT.
        count: Number of feature maps. They come from evenly spaced blocks, ending with the last.

    Attributes:
        dims: Number of channels of each map.
        strides: Stride of each map, in pixels.
    """

    def __init__(self, config: MidwayConfig, count: int = 1) -> None:
        super().__init__()
        self.model = MidwayNetwork(config)
        self.blocks = tuple(max(1, round((index + 1) * config.depth / count)) - 1 for index in range(count))
        self.dims = (config.embed_dim,) * count
        self.strides = (config.patch_size,) * count

    def maps(self, images: Tensor) -> list[Tensor]:
        """Encode images (B, 3, H, W) into feature maps (B, D, h, w), from the earliest block to the last."""
        patch_size = self.strides[0]
        grid = (images.shape[-2] // patch_size, images.shape[-1] // patch_size)
        return [tokens[:, 1:].mT.unflatten(2, grid) for tokens in self.model.student.tokens(images, self.blocks)]


class ConvBackbone(nn.Module):
    """A convolutional encoder from timm as a backbone, with the attributes of `VitBackbone`.

    Args:
        config: Architecture of the encoder.
        count: Number of feature maps. They come from the last stages.
    """

    def __init__(self, config: ConvConfig, count: int = 1) -> None:
        super().__init__()
        self.model = ConvNetwork(config)

        # timm initialises residual branches to zero through their BatchNorm scale; the methods' papers do not.
        for module in self.model.modules():
            if isinstance(module, nn.BatchNorm2d):
                nn.init.ones_(module.weight)

        self.count = count
        self.dims = self.model.dims[-count:]
        self.strides = self.model.strides[-count:]

    def maps(self, images: Tensor) -> list[Tensor]:
        """Encode images (B, 3, H, W) into feature maps (B, D, h, w), fine to coarse."""
        return self.model.maps(images)[-self.count :]


Backbone = VitBackbone | ConvBackbone


def make_backbone(
    model: Architecture, method: str, *, count: int = 1, initial: BaselineInitial | None = None
) -> Backbone:
    """Build a convolutional backbone if the architecture has the key `timm`, and a ViT otherwise.

    Args:
        model: Architecture, or keywords for it.
        method: Name of the method, for error messages.
        count: Number of feature maps that the backbone returns.
        initial: Initialisation of a ViT.

    Raises:
        ValueError: `initial` is set for a convolutional encoder.
    """
    initial = initial or BaselineInitial()
    if isinstance(model, Mapping) and TIMM in model:
        if initial.model_dump(exclude_defaults=True):
            raise ValueError(f"method.initial applies to a ViT, but model.timm is {model[TIMM]!r}; add ~method.initial")
        return ConvBackbone(ConvConfig(**model), count)

    backbone = VitBackbone(hub_network(model, method, target_network="shared"), count)
    initialise_encoder(backbone.model, initial)
    return backbone


class BackboneMethod(Method):
    """Base class of methods that train a ViT or a ConvNet as `network.backbone`, which is probed and exported."""

    trains_conv_encoder = True

    @classmethod
    def check_architecture(cls, model: Mapping[str, Any]) -> None:
        if TIMM in model:
            extra_keys = sorted(set(model) - {TIMM, "output_stride"})
            if extra_keys:
                raise ValueError(
                    f"with model.timm, the only other key allowed is output_stride; remove {', '.join(extra_keys)}"
                )
            ConvConfig(**model)  # raises if the keywords are invalid
        else:
            super().check_architecture(model)

    @property
    def readable(self) -> PreTrainedModel:
        return self.network.backbone.model

    def export(self) -> PreTrainedModel:
        """Return the trained encoder, in eval mode, on the CPU in fp32."""
        trained: Any = self.network.backbone.model
        if isinstance(trained, MidwayNetwork):
            return copy_for_export(trained)
        exported = ConvNetwork(ConvConfig.from_dict(trained.config.to_dict()))
        exported.load_state_dict(trained.state_dict())
        return exported.eval()
