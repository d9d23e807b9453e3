"""Backbones that return feature maps (this package's ViT or a timm ConvNet), and BatchNorm across processes."""

from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist
from timm.layers import convert_sync_batchnorm
from torch import Tensor, nn
from transformers import PreTrainedModel

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.conv import ConvConfig, ConvNetwork
from midway_hub.training.methods.base import Architecture, Method, copy_for_export, hub_network
from midway_hub.training.methods.losses import at_least_float32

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


def make_backbone(model: Architecture, method: str, *, count: int = 1) -> Backbone:
    """Build a convolutional backbone if the architecture has the key `timm`, and a ViT otherwise.

    Args:
        model: Architecture, or keywords for it.
        method: Name of the method, for error messages.
        count: Number of feature maps that the backbone returns.
    """
    if isinstance(model, Mapping) and TIMM in model:
        return ConvBackbone(ConvConfig(**model), count)
    return VitBackbone(hub_network(model, method, target_network="shared"), count)


class BackboneMethod(Method):
    """Base class of methods that train a ViT or a ConvNet as `network.backbone`, which is probed and exported."""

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
    def readable(self) -> nn.Module:
        return self.network.backbone.model

    def export(self) -> PreTrainedModel:
        """Return the trained encoder, in eval mode, on the CPU in fp32."""
        trained: Any = self.network.backbone.model
        if isinstance(trained, MidwayNetwork):
            return copy_for_export(trained)
        exported = ConvNetwork(ConvConfig.from_dict(trained.config.to_dict()))
        exported.load_state_dict(trained.state_dict())
        return exported.eval()


# BatchNorm across processes


def synchronise_batch_norm(network: nn.Module, device: torch.device) -> None:
    """Make the BatchNorm layers of a network compute their statistics over all processes.

    Parameters, buffers and their names are kept, so checkpoints and exports do not change.

    Args:
        network: Modified in place. Call this before wrapping it in DDP.
        device: The training device. CUDA uses torch's `SyncBatchNorm`, which does not accept CPU tensors. On other
            devices, each plain `nn.BatchNorm2d` becomes a `SharedBatchNorm2d`.
    """
    if device.type == "cuda":
        convert_sync_batchnorm(network)
        return
    for module in network.modules():
        if type(module) is nn.BatchNorm2d:
            module.__class__ = SharedBatchNorm2d


class SharedBatchNorm2d(nn.BatchNorm2d):
    """Synchronised BatchNorm that works on any device."""

    def forward(self, input: Tensor) -> Tensor:
        """Normalise features (B, C, h, w). In training mode, the batch statistics cover all processes."""
        if not self.training or not dist.is_initialized() or dist.get_world_size() == 1:
            return super().forward(input)

        with torch.autocast(input.device.type, enabled=False):
            # Per-channel mean and variance; the processes may have different batch sizes.
            values = at_least_float32(input)
            count = _all_reduce_sum(values.new_tensor([values.numel() / values.shape[1]]))
            mean = _all_reduce_sum(values.sum(dim=(0, 2, 3))) / count
            centred = values - mean[:, None, None]
            variance = _all_reduce_sum(centred.square().sum(dim=(0, 2, 3))) / count

            # As in torch, the normalisation uses the biased variance and the running statistics the unbiased one.
            scale = self.weight * torch.rsqrt(variance + self.eps)
            self._update_running_stats(mean.detach(), (variance * count / (count - 1)).detach())
            return (centred * scale[:, None, None] + self.bias[:, None, None]).to(input.dtype)

    @torch.no_grad()
    def _update_running_stats(self, mean: Tensor, variance: Tensor) -> None:
        self.running_mean.lerp_(mean.to(self.running_mean.dtype), self.momentum)
        self.running_var.lerp_(variance.to(self.running_var.dtype), self.momentum)
        self.num_batches_tracked.add_(1)


class _AllReduceSum(torch.autograd.Function):
    """A differentiable sum over all processes. The backward pass sums the gradients over all processes too."""

    @staticmethod
    def forward(context: Any, value: Tensor) -> Tensor:
        total = value.clone()
        dist.all_reduce(total)
        return total

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:  # type: ignore[override]
        return _AllReduceSum.forward(context, gradient.contiguous())


def _all_reduce_sum(value: Tensor) -> Tensor:
    return _AllReduceSum.apply(value)
