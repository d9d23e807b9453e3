"""Pretraining losses: self-distillation between views (DINO), and dense feature prediction.

The `trace` command prints the first line of a loss function's docstring as its formula.
"""

import torch
import torch.nn.functional as F
from torch import Tensor


def dino_loss(student: Tensor, teacher: Tensor, *, temperature: float, frames: int = 2) -> Tensor:
    """Mean cross-entropy between the views of two frames or of one (DINO on frame pairs; Caron et al. 2021, eq. 3).

    For student logits s and teacher probabilities t, the cross-entropy is logsumexp(s) − ⟨t, s⟩. All pairs of views
    therefore take one logsumexp per student view and one matrix product, and no K-dimensional tensor per pair is kept
    for the backward pass.

    Args:
        student: Logits (B, V, K) of all views over K prototypes, the Q global views first.
        teacher: Probabilities (B, Q, K) of the global views, without gradient.
        temperature: Student temperature.
        frames: Number of frames that the global views are cropped from; each has Q / frames of them, in order.

    Returns:
        The mean over the batch and over the pairs of views: a scalar, at least float32. A global view is compared
        neither with itself nor with the same crop of the other frame.

    Raises:
        ValueError: The global views do not divide evenly among the frames, or are fewer than 2 or more than V, or no
            pair is left to compare.
    """
    with no_autocast(student):
        logits = at_least_float32(student) / temperature
        pair_mask = _pair_mask(teacher.shape[1], logits.shape[1], logits.device, frames)  # (Q, V)

        # Cross-entropy of every teacher view with every student view, (B, Q, V)
        dot_products = teacher.to(logits.dtype) @ logits.transpose(1, 2)
        pair_losses = logits.logsumexp(dim=2).unsqueeze(1) - dot_products

        return (pair_losses * pair_mask).sum() / (pair_mask.sum() * logits.shape[0])


def teacher_probabilities(outputs: Tensor, centre: Tensor, *, temperature: float | Tensor) -> Tensor:
    """Centre and sharpen the teacher's logits (..., K): softmax((outputs − centre) / temperature)."""
    return ((at_least_float32(outputs) - centre) / temperature).softmax(dim=-1)


def cross_entropy(student: Tensor, teacher: Tensor, temperature: float) -> Tensor:
    """Cross-entropy between the teacher's and the student's distributions (Caron et al. 2021, equation 2).

    Args:
        student: Logits (..., K).
        teacher: Probabilities (..., K), without gradient.
        temperature: Student temperature.

    Returns:
        The unreduced losses (...,), at least float32.
    """
    logits = at_least_float32(student) / temperature
    return logits.logsumexp(dim=-1) - (teacher.to(logits.dtype) * logits).sum(dim=-1)


def entropy(probabilities: Tensor) -> Tensor:
    """Return the mean entropy, in nats, of distributions (..., K)."""
    return torch.special.entr(probabilities).sum(dim=-1).mean()


def feature_spread(features: Tensor) -> Tensor:
    """Return how much features (B, ..., D) differ along their first axis: 0 if not at all, 1 if they are isotropic.

    It is the mean standard deviation of the channels of the L2-normalised features, multiplied by √D.
    """
    directions = F.normalize(at_least_float32(features), dim=-1)
    return directions.std(dim=0, correction=0).mean() * directions.shape[-1] ** 0.5


def prediction_loss(predicted: Tensor, target: Tensor) -> Tensor:
    """Squared distance of unit vectors, 2 − 2·cos, averaged over batch and tokens (paper section 3).

    Args:
        predicted: Tokens (B, 1+N, D); they need not be normalised.
        target: Tokens of the same shape.

    Returns:
        A scalar between 0 and 4, at least float32.
    """
    cosine = F.cosine_similarity(at_least_float32(predicted), at_least_float32(target), dim=-1)
    return (2 - 2 * cosine).mean()


def _pair_mask(global_views: int, views: int, device: torch.device, frames: int) -> Tensor:
    """Return a mask (Q, V) that is true where teacher view q is compared with student view v."""
    if global_views % frames or not 2 <= global_views <= views or (frames == 2 and views == 2):
        raise ValueError(
            f"cannot compare {global_views} global views out of {views}; both frames need the same number of global "
            "views, and at least 2 each unless there are local views"
        )

    teacher_view = torch.arange(global_views, device=device)[:, None]
    student_view = torch.arange(views, device=device)
    is_same_crop = (student_view - teacher_view) % (global_views // frames) == 0
    is_local = student_view >= global_views
    return ~is_same_crop | is_local


def no_autocast(tensor: Tensor) -> torch.autocast:
    """Return a context manager that disables autocast on the tensor's device."""
    return torch.autocast(tensor.device.type, enabled=False)


def at_least_float32(tensor: Tensor) -> Tensor:
    """Cast a tensor to float32, unless it is float64."""
    return tensor if tensor.dtype == torch.float64 else tensor.float()


# Sinkhorn-Knopp (Cuturi 2013; as in DoRA, section 4.2)


@torch.no_grad()
def sinkhorn(similarity: Tensor, *, iterations: int = 30, epsilon: float = 0.05) -> Tensor:
    """Softly assign N tokens to K prototypes, so that all prototypes get the same total weight within each sample.

    The rows and columns of exp(similarity / epsilon) are normalised in turn. This is done in log space, so that a
    prototype with a low similarity to every token does not underflow in float32.

    Args:
        similarity: (B, N, K). Positive infinity is replaced by the sample's largest finite value.
        iterations: Number of times that both axes are normalised.
        epsilon: Strength of the entropy regularisation; larger values give softer assignments.

    Returns:
        Assignments (B, N, K) that sum to 1 over the prototypes, at least float32.
    """
    logits = at_least_float32(similarity)
    finite_max = logits.masked_fill(logits.isposinf(), -torch.inf).amax(dim=(1, 2), keepdim=True)
    log_assignment = torch.where(logits.isposinf(), finite_max, logits) / epsilon

    for _ in range(iterations):
        # Each prototype's total should be N / K, not 1, but that factor cancels in the second normalisation.
        log_assignment = log_assignment.log_softmax(dim=1)
        log_assignment = log_assignment.log_softmax(dim=2)
    return log_assignment.exp()
