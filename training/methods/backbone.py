"""Backbones that give feature maps: the hub's ViT or a convolutional encoder of timm; and their BatchNorm."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from timm.layers import convert_sync_batchnorm
from torch import Tensor, nn
from transformers import PreTrainedModel

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.training.methods.base import Architecture, Method, exported_network, hub_network
from midway_hub.training.methods.losses import at_least_float32

TIMM = "timm"


class VitBackbone(nn.Module):
    """The hub's ViT as maps of one stride.

    Args:
        count: Maps: of the last block, and of blocks before it that are evenly spaced.

    Attributes:
        dims: Channels of the maps.
    """

    def __init__(self, config: MidwayConfig, count: int = 1) -> None:
        super().__init__()
        self.model = MidwayNetwork(config)
        self.blocks = tuple(max(1, round((number + 1) * config.depth / count)) - 1 for number in range(count))
        self.dims, self.strides = (config.embed_dim,) * count, (config.patch_size,) * count

    def maps(self, images: Tensor) -> list[Tensor]:
        """Map images (B, 3, H, W) to maps (B, D, h, w), early to late."""
        size = self.strides[0]
        grid = (images.shape[-2] // size, images.shape[-1] // size)
        return [tokens[:, 1:].mT.unflatten(2, grid) for tokens in self.model.student.tokens(images, self.blocks)]


class ConvBackbone(nn.Module):
    """A convolutional encoder as its last maps.

    Args:
        count: Maps, from the last one.
    """

    def __init__(self, config: ConvConfig, count: int = 1) -> None:
        super().__init__()
        self.model = ConvNetwork(config)
        for module in self.model.modules():
            if isinstance(module, nn.BatchNorm2d):  # timm begins residual branches at zero, the methods' papers do not
                nn.init.ones_(module.weight)
        self.count = count
        self.dims, self.strides = self.model.dims[-count:], self.model.strides[-count:]

    def maps(self, images: Tensor) -> list[Tensor]:
        """Map images (B, 3, H, W) to maps (B, D, h, w), fine to coarse."""
        return self.model.maps(images)[-self.count :]


Backbone = VitBackbone | ConvBackbone


def make_backbone(model: Architecture, method: str, *, count: int = 1) -> Backbone:
    """Make the encoder of an architecture: of timm where it says `timm`, else the hub's ViT."""
    if isinstance(model, Mapping) and TIMM in model:
        return ConvBackbone(ConvConfig(**model), count)
    return VitBackbone(hub_network(model, method, target_network="shared"), count)


class BackboneMethod(Method):
    """A method whose network has a backbone, `network.backbone`, which is exported."""

    @classmethod
    def check_architecture(cls, model: Mapping[str, Any]) -> None:
        if TIMM in model:
            others = sorted(set(model) - {TIMM, "output_stride"})
            if others:
                raise ValueError(
                    f"with model.timm, the only other key allowed is output_stride; remove {', '.join(others)}"
                )
            ConvConfig(**model)
        else:
            super().check_architecture(model)

    @property
    def readable(self) -> nn.Module:
        return self.network.backbone.model

    def export(self) -> PreTrainedModel:
        """Return the trained encoder, in eval mode, on the CPU in fp32."""
        trained: Any = self.network.backbone.model
        if isinstance(trained, MidwayNetwork):
            return exported_network(trained)
        exported = ConvNetwork(ConvConfig.from_dict(trained.config.to_dict()))
        exported.load_state_dict(trained.state_dict())
        return exported.eval()


# -- BatchNorm over all processes --------------------------------------------------------------------------------------


def synchronise_batch_norm(network: nn.Module, device: torch.device) -> None:
    """Synchronise every BatchNorm of a network over all processes.

    Parameters, buffers and their names stay, so that checkpoints and exports do not change.

    Args:
        network: Changed in place; before it is wrapped for several processes.
        device: Where it will be trained: torch's own SyncBatchNorm takes no tensors on the CPU.
    """
    if device.type == "cuda":
        convert_sync_batchnorm(network)
        return
    for module in network.modules():
        if type(module) is nn.BatchNorm2d:
            module.__class__ = SharedBatchNorm2d


class SharedBatchNorm2d(nn.BatchNorm2d):
    """BatchNorm over the examples of all processes, on any device."""

    def forward(self, input: Tensor) -> Tensor:
        """Normalise features (B, C, h, w), in training by statistics of all processes."""
        if not self.training or not dist.is_initialized() or dist.get_world_size() == 1:
            return super().forward(input)
        with torch.autocast(input.device.type, enabled=False):
            values = at_least_float32(input)
            count = _summed(values.new_tensor([values.numel() / values.shape[1]]))
            mean = _summed(values.sum(dim=(0, 2, 3))) / count
            centred = values - mean[:, None, None]
            variance = _summed(centred.square().sum(dim=(0, 2, 3))) / count
            scale = self.weight * torch.rsqrt(variance + self.eps)
            self._remember(mean.detach(), (variance * count / (count - 1)).detach())
            return (centred * scale[:, None, None] + self.bias[:, None, None]).to(input.dtype)

    @torch.no_grad()
    def _remember(self, mean: Tensor, variance: Tensor) -> None:
        """Move the running statistics, as torch does, towards these."""
        for running, found in ((self.running_mean, mean), (self.running_var, variance)):
            running.lerp_(found.to(running.dtype), self.momentum)
        self.num_batches_tracked.add_(1)


class _Sum(torch.autograd.Function):
    """The sum over all processes; each one's gradient is the sum of all gradients."""

    @staticmethod
    def forward(context: Any, value: Tensor) -> Tensor:
        total = value.clone()
        dist.all_reduce(total)
        return total

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:  # type: ignore[override]
        return _Sum.forward(context, gradient.contiguous())


def _summed(value: Tensor) -> Tensor:
    return _Sum.apply(value)
