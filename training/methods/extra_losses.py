"""Losses that a plugin adds to Midway's, computed from the tensors of the same forward pass."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from torch import Tensor

from midway_hub._utils.plugins import VARIABLE
from midway_hub.models.outputs import Motion


@dataclass(frozen=True)
class MidwayStep:
    """The tensors of one micro-batch of B pairs. Rows 2i and 2i + 1 have the two frames of pair i as their source.

    Attributes:
        frames: The normalised crops (2B, 3, H, W).
        student_tokens: Their tokens (2B, 1+N, D) by encoder block, CLS first. During `method.shift_only_steps` these
            are the teacher's, so they have no gradient.
        teacher_tokens: The teacher's tokens of the same frames, without gradient.
        motion: The `latents` and the `predicted` features of every level, from each frame to the other of its pair.
        targets: What `motion.predicted` is trained to match, in the same order and shapes, without gradient. With
            `model.projection_dim`, both are projected, and changed by `method.augmentation`.
    """

    frames: Tensor
    student_tokens: Mapping[int, Tensor]
    teacher_tokens: Mapping[int, Tensor]
    motion: Motion
    targets: tuple[Tensor, ...]


Loss = Callable[[MidwayStep], Tensor]

_losses: dict[str, Loss] = {}


def register_loss(loss: Loss) -> Loss:
    """Register a loss under its function's name; a decorator. `method.extra_losses.NAME=WEIGHT` adds it to a run.

    Args:
        loss: Maps a `MidwayStep` to a scalar, which is a mean over the micro-batch.

    Returns:
        The same function.

    Raises:
        ValueError: A loss of another module has that name.
    """
    name = loss.__name__
    if _losses.get(name, loss).__module__ != loss.__module__:
        raise ValueError(f"there is already a loss named {name!r}; rename the function")
    _losses[name] = loss
    return loss


def check_losses(names: Iterable[str]) -> None:
    """Raise a ValueError if a loss is not registered. Only training needs them, so a run exports without its plugin."""
    for name in names:
        if name not in _losses:
            raise ValueError(
                f"method.extra_losses names the unknown loss {name!r} (registered: {', '.join(_losses) or 'none'}); "
                f"set {VARIABLE} to the module that registers it, which a run lists under `plugins` in its run.json"
            )


def compute_losses(weights: Mapping[str, float], step: MidwayStep) -> dict[str, Tensor]:
    """Return the weighted losses as `extra_NAME`, which no other metric is called.

    Raises:
        ValueError: A loss is not registered, or does not return a scalar tensor.
    """
    check_losses(weights)
    losses = {}
    for name, weight in weights.items():
        value = _losses[name](step)
        if not isinstance(value, Tensor) or value.ndim:
            actual = f"shape {tuple(value.shape)}" if isinstance(value, Tensor) else type(value).__name__
            raise ValueError(f"the loss {name} must return a scalar tensor, got {actual}; end it with .mean()")
        losses[f"extra_{name}"] = weight * value
    return losses
