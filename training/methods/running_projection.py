"""A projection for the dynamics that follows the teacher, for an encoder that changes much during training."""

import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.dynamics.projected import FeatureProjection
from midway_hub.training.methods.losses import no_autocast

MIN_VARIANCE = 1e-3  # default floor, so that noise is not amplified without bound


class RunningStatistics(nn.Module):
    """The mean per position and the covariance of one encoder block's tokens, as moving averages over the steps.

    Args:
        tokens: Number 1+N of tokens per frame.
        dim: Their width D.
    """

    mean: Tensor
    covariance: Tensor
    updates: Tensor

    def __init__(self, tokens: int, dim: int) -> None:
        super().__init__()
        self.register_buffer("mean", torch.zeros(tokens, dim))
        self.register_buffer("covariance", torch.zeros(dim, dim))
        self.register_buffer("updates", torch.zeros(()))
        self._sums: list[Tensor] = []  # of this process's micro-batches in the current step

    @torch.no_grad()
    def observe(self, tokens: Tensor) -> None:
        """Add the tokens (B, 1+N, D) of a micro-batch. The result does not depend on how a batch is divided."""
        with no_autocast(tokens):
            tokens = tokens.to(self.mean.dtype)
            patches = (tokens - self.mean)[:, 1:]
            patches = (patches - patches.mean(dim=1, keepdim=True)).flatten(0, 1)
            products = patches.T @ patches / (tokens.shape[1] - 1)
        self._sums.append(
            torch.cat([tokens.sum(dim=0).flatten(), products.flatten(), tokens.new_full((1,), len(tokens))])
        )

    def discard(self) -> None:
        """Forget the micro-batches of the current step."""
        self._sums.clear()

    @torch.no_grad()
    def update(self, projection: FeatureProjection, momentum: float, floor: float = MIN_VARIANCE) -> None:
        """End a step, and make a projection centre and whiten the tokens.

        The whitening is symmetric (ZCA), so its channels keep their meaning from step to step, which principal
        components would not. A narrower projection takes the first channels. `floor` times the mean variance is added
        to each variance.
        """
        sums = torch.stack(self._sums).sum(dim=0)
        self.discard()
        if dist.is_available() and dist.is_initialized():
            dist.all_reduce(sums)
        mean, covariance = (sums[:-1] / sums[-1]).split([self.mean.numel(), self.covariance.numel()])

        self.updates += 1
        rate = self.updates.reciprocal().clamp(min=1 - momentum)  # a plain average of the first steps
        self.mean.lerp_(mean.view_as(self.mean), rate)
        self.covariance.lerp_(covariance.view_as(self.covariance), rate)

        # MPS lacks `eigh` in some versions of torch
        variances, axes = torch.linalg.eigh(self.covariance.cpu() if self.covariance.is_mps else self.covariance)
        scales = (variances.clamp(min=0) + floor * variances.mean() + 1e-12).rsqrt()
        projection.weight.copy_(axes[: len(projection.weight)] * scales @ axes.T)
        projection.position_mean.copy_(F.linear(self.mean, projection.weight))
