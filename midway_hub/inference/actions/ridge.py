"""Ridge regression from clip embeddings to classes, with the weight of appearance chosen by cross-validation.

Examples of one class are often filmed in one place. Leaving out single clips would then reward recognising the place,
so the weight is chosen by leaving out clips that look alike together.

The mean of a class with few examples is noisy, so ridge regression shrinks its scores, and it would rarely be
predicted. The fit therefore treats the means of all classes as being as uncertain as that of the smallest.
"""

from dataclasses import dataclass

import numpy as np
from scipy.cluster.hierarchy import cut_tree, ward
from scipy.special import log_softmax

PENALTY = 0.3  # relative to the mean squared distance of the examples from their mean
APPEARANCE_SHARES = (0.25, 0.0, 0.1, 0.5, 0.75)  # of the variance; the first is used if none can be validated
SPLITS = 8  # ways to combine the classes' halves
SHARPNESSES = np.geomspace(1, 10, 21)  # candidate factors from scores to logits
DEFAULT_SHARPNESS = 5.0


@dataclass(frozen=True)
class RidgeFit:
    """A linear classifier of K classes. Classes with one example have no validation counts."""

    weight: np.ndarray  # (K, C)
    bias: np.ndarray  # (K,)
    confusion: np.ndarray  # (K, K), counts by true and predicted class when one example is left out
    scene_confusion: np.ndarray  # (K, K), the same when those that look alike are left out together

    def logits(self, embeddings: np.ndarray) -> np.ndarray:
        """Map embeddings (..., C) to logits (..., K)."""
        return embeddings @ self.weight.T + self.bias


def fit_ridge(embeddings: np.ndarray, labels: np.ndarray, appearance_dim: int) -> RidgeFit:
    """Fit a classifier in which all classes count equally.

    Args:
        embeddings: (n, C).
        labels: (n,) from 0 to K - 1, each at least once.
        appearance_dim: Number of leading values that describe appearance; 0 treats all values alike.
    """
    targets = np.eye(labels.max() + 1)[labels]
    class_sizes = targets.sum(0)
    mean = np.average(embeddings, axis=0, weights=1 / class_sizes[labels])
    centred = embeddings - mean
    blocks = np.split(centred, [appearance_dim], axis=1)
    variances = np.array([np.square(block).sum(1).mean() + 1e-6 for block in blocks])
    kernels = [block @ block.T / variance for block, variance in zip(blocks, variances, strict=True)]

    def kernel(share: float) -> np.ndarray:
        return share * kernels[0] + (1 - share) * kernels[1] + 1  # the constant is the bias

    # Choose the share of appearance on held-out scenes
    folds = _scene_folds(blocks[0] if appearance_dim else centred, labels)
    fold_labels = np.concatenate([labels[fold] for fold in folds])
    shares = APPEARANCE_SHARES if appearance_dim else (0.0,)
    scores = {share: _held_out(kernel(share), targets, folds) for share in shares}
    share = min(shares, key=lambda share: _calibrate(scores[share], fold_labels)[0])

    # Fit on all examples; leave-one-out scores follow in closed form
    chosen = kernel(share)
    inverse = np.linalg.inv(_regularised(chosen, targets, _mean_uncertainty(chosen, targets)))
    dual = inverse @ targets
    has_others = class_sizes[labels] > 1
    own_influence = np.einsum("ij,ji->i", chosen, inverse) / inverse.diagonal()
    single_scores = (chosen @ dual - own_influence[:, None] * dual)[has_others]

    _, sharpness = _calibrate(scores[share], fold_labels)
    scales = np.repeat([share, 1 - share] / variances, [block.shape[1] for block in blocks])
    weight = sharpness * dual.T @ centred * scales
    return RidgeFit(
        weight=weight.astype(np.float32),
        bias=(sharpness * dual.sum(0) - weight @ mean).astype(np.float32),
        confusion=_confusion(single_scores, labels[has_others]),
        scene_confusion=_confusion(scores[share], fold_labels),
    )


def _scene_folds(appearance: np.ndarray, labels: np.ndarray) -> list[np.ndarray]:
    """Split every class into two clusters, and return masks (n,) that hold out one cluster of each."""
    clusters = np.full(len(labels), -1)
    for label in np.flatnonzero(np.bincount(labels) > 1):
        clusters[labels == label] = cut_tree(ward(appearance[labels == label]), 2)[:, 0]
    choices = np.random.default_rng(0).integers(2, size=(SPLITS, labels.max() + 1))
    return [clusters == choice[labels] for choice in (*choices, *(1 - choices))]


def _mean_uncertainty(kernel: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Return the variance (K,) that each class's mean lacks to be as uncertain as that of the smallest class."""
    sizes = targets.sum(0)
    if sizes.min() == sizes.max():
        return np.zeros(len(sizes))

    # Noise is what the other examples leave unexplained of one, apart from the error of its class's mean
    regularised = _regularised(kernel, targets, np.zeros(len(sizes)))
    penalties = regularised.diagonal() - kernel.diagonal()
    own_sizes = targets @ sizes
    noise = (1 - 1 / own_sizes) / np.linalg.inv(regularised).diagonal() - penalties
    return max(noise[own_sizes > 1].mean(), 0) * (1 / sizes.min() - 1 / sizes)


def _regularised(kernel: np.ndarray, targets: np.ndarray, uncertainty: np.ndarray) -> np.ndarray:
    class_sizes = targets @ targets.sum(0)
    regularised = kernel + targets * uncertainty @ targets.T
    regularised[np.diag_indices(len(kernel))] += PENALTY * class_sizes / class_sizes.mean()
    return regularised


def _held_out(kernel: np.ndarray, targets: np.ndarray, folds: list[np.ndarray]) -> np.ndarray:
    """Return the scores of the examples in each fold, from a fit to the others."""
    uncertainty = _mean_uncertainty(kernel, targets)
    scores = []
    for fold in folds:
        regularised = _regularised(kernel[np.ix_(~fold, ~fold)], targets[~fold], uncertainty)
        scores.append(kernel[np.ix_(fold, ~fold)] @ np.linalg.solve(regularised, targets[~fold]))
    return np.concatenate(scores)


def _calibrate(scores: np.ndarray, labels: np.ndarray) -> tuple[float, float]:
    """Return the lowest cross-entropy that a factor on the scores gives, and that factor."""
    if not len(labels):
        return 0.0, DEFAULT_SHARPNESS
    return min(
        (-log_softmax(factor * scores, axis=1)[range(len(labels)), labels].mean(), factor) for factor in SHARPNESSES
    )


def _confusion(scores: np.ndarray, labels: np.ndarray) -> np.ndarray:
    counts = np.zeros((scores.shape[1],) * 2, np.int64)
    np.add.at(counts, (labels, scores.argmax(1)), 1)
    return counts
