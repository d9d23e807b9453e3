"""What all probes fit to frozen features: a linear map, or a vote of nearest neighbours."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
import torch.nn.functional as F
from torch import Tensor

MIN_STD = 1e-6  # of a feature, so that a constant one is not divided by zero
KNN_TEMPERATURE = 0.07  # of the votes, as in DINO's protocol
KNN_CHUNK_SIZE = 4096  # test features that are compared with the training set at once


@dataclass(frozen=True)
class LinearMap:
    """An affine map from features (..., D), which it standardises first, to outputs (..., K)."""

    mean: Tensor  # (D,)
    std: Tensor  # (D,), or one for all features
    weight: Tensor  # (D, K)
    bias: Tensor  # (K,)
    penalty: float  # that it was fitted with

    def __call__(self, features: Tensor) -> Tensor:
        return (features.to(self.weight.dtype) - self.mean) / self.std @ self.weight + self.bias


@dataclass(frozen=True)
class LeastSquares:
    """Ridge regression on centred inputs. It needs float64, which MPS lacks."""

    has_bias: bool = True

    def solve(self, inputs: Tensor, targets: Tensor, penalty: float) -> tuple[Tensor, Tensor]:
        """Return the weight (D, K) and the bias (K,) that minimise the mean squared error + penalty·‖weight‖²."""
        bias = targets.mean(0) * self.has_bias
        diagonal = penalty * len(inputs) * torch.eye(min(inputs.shape), dtype=inputs.dtype)

        # The normal equations, over the rows if there are fewer of them than features
        if len(inputs) < inputs.shape[1]:
            return inputs.T @ torch.linalg.solve(inputs @ inputs.T + diagonal, targets - bias), bias
        return torch.linalg.solve(inputs.T @ inputs + diagonal, inputs.T @ (targets - bias)), bias

    def error(self, outputs: Tensor, targets: Tensor) -> float:
        """Return the sum of the squared errors."""
        return (outputs - targets).square().sum().item()


@dataclass(frozen=True)
class CrossEntropy:
    """Multinomial logistic regression. A target (K,) has the weight of each class."""

    iterations: int  # of L-BFGS

    def solve(self, inputs: Tensor, targets: Tensor, penalty: float) -> tuple[Tensor, Tensor]:
        """Return the weight (D, K) and the bias (K,) that minimise the mean cross-entropy + penalty·‖weight‖²."""
        shares = targets.T.contiguous()  # a softmax over a short last axis is several times slower
        weight = inputs.new_zeros(len(shares), inputs.shape[1], requires_grad=True)
        bias = inputs.new_zeros(len(shares), 1, requires_grad=True)
        optimizer = torch.optim.LBFGS([weight, bias], max_iter=self.iterations, line_search_fn="strong_wolfe")

        def closure() -> Tensor:
            optimizer.zero_grad()
            log_probabilities = torch.addmm(bias, weight, inputs.T).log_softmax(0)
            loss = penalty * weight.square().sum() - (shares * log_probabilities).sum() / len(inputs)
            loss.backward()
            return loss

        optimizer.step(closure)
        return weight.detach().T, bias.detach()[:, 0]

    def error(self, outputs: Tensor, targets: Tensor) -> float:
        """Return the number of misclassified rows."""
        return (outputs.argmax(1) != targets.argmax(1)).sum().item()


def fit_linear(
    loss: LeastSquares | CrossEntropy,
    features: Tensor,
    targets: Tensor,
    penalties: Sequence[float],
    *,
    held_out: Tensor | None = None,
    shared_std: bool = False,
) -> LinearMap:
    """Fit a linear map to standardised features, in their precision. This draws no random numbers.

    Args:
        loss: What the map minimises.
        features: (N, D).
        targets: (N, K).
        penalties: Candidate weights of the squared coefficients. Of equally good ones, the largest wins.
        held_out: (N,) bool, the rows on which the penalty is chosen; the map is then refitted to all rows.
        shared_std: Scale all features by one factor, to a total variance of 1, so that weak ones stay weak.
    """

    def fit(rows: Tensor | slice, penalty: float) -> LinearMap:
        mean = features[rows].mean(0)
        variance = features[rows].var(0, correction=0)
        std = (variance.sum() if shared_std else variance).sqrt().clamp_min(MIN_STD)
        weight, bias = loss.solve((features[rows] - mean).div_(std), targets[rows].to(features.dtype), penalty)
        return LinearMap(mean=mean, std=std, weight=weight, bias=bias, penalty=penalty)

    def held_out_error(penalty: float) -> float:
        return 0.0 if held_out is None else loss.error(fit(~held_out, penalty)(features[held_out]), targets[held_out])

    return fit(slice(None), min(sorted(penalties, reverse=True), key=held_out_error))


def r_squared(estimates: Tensor, truth: Tensor, baseline: Tensor | float = 0.0) -> float:
    """Return R² relative to a constant estimate: negative if that is better, and 0 if it is already exact."""
    baseline_error = (truth - baseline).square().sum().item()
    return 1 - (estimates - truth).square().sum().item() / baseline_error if baseline_error > 1e-20 else 0.0


def knn_predict(train: Tensor, labels: Tensor, test: Tensor, *, k: int = 10, classes: int) -> Tensor:
    """Classify by a weighted vote of the k most similar training features, as in DINO's protocol.

    Args:
        train: Training features (n, D).
        labels: Training labels (n,), int64 from 0.
        test: Test features (m, D).
        k: Number of neighbours, capped at n. Each votes with the weight exp(cosine / 0.07).
        classes: Number of classes.

    Returns:
        Predicted labels (m,), int64.
    """
    bank = F.normalize(train, dim=1)
    predictions = []
    for queries in F.normalize(test, dim=1).split(KNN_CHUNK_SIZE):
        similarity, neighbours = (queries @ bank.T).topk(min(k, len(bank)), dim=1)
        weight = (similarity / KNN_TEMPERATURE).softmax(dim=1)
        votes = weight.new_zeros(len(queries), classes).scatter_add_(1, labels[neighbours], weight)
        predictions.append(votes.argmax(dim=1))
    return torch.cat(predictions)
