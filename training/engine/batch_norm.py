"""BatchNorm whose statistics are shared by all processes."""

from typing import Any

import torch
import torch.distributed as dist
from timm.layers import convert_sync_batchnorm
from torch import Tensor, nn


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
            # Unlike a new module, this keeps the parameters, hooks and mode, and all references to the layer.
            module.__class__ = SharedBatchNorm2d


class SharedBatchNorm2d(nn.BatchNorm2d):
    """Synchronised BatchNorm that works on any device, for layers with the default `affine` and a `momentum`."""

    def forward(self, input: Tensor) -> Tensor:
        """Normalise features (B, C, h, w). In training mode, the batch statistics cover all processes."""
        if not self.training or not dist.is_initialized() or dist.get_world_size() == 1:
            return super().forward(input)

        with torch.autocast(input.device.type, enabled=False):
            # Per-channel mean and variance; the processes may have different batch sizes.
            values = input.to(torch.promote_types(input.dtype, torch.float32))
            count = _AllReduceSum.apply(values.new_tensor([values.numel() / values.shape[1]]))
            mean = _AllReduceSum.apply(values.sum(dim=(0, 2, 3))) / count
            centred = values - mean[:, None, None]
            variance = _AllReduceSum.apply(centred.square().sum(dim=(0, 2, 3))) / count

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
