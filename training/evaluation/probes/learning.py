"""Whether a pretraining run is learning: three metrics on held-out frame pairs, and the warnings that they lead to."""

from collections.abc import Iterable, Mapping

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub.training.evaluation.probes.tokens import Tokens, concatenated
from midway_hub.training.methods import Method
from midway_hub.training.methods.latent_dynamics import FRAMES, FrozenEncoderNetwork
from midway_hub.training.methods.losses import feature_spread
from midway_hub.training.methods.midway import swap_frames

ERROR = "error_over_copying"
SPREAD = "feature_spread"
TRANSFER = "motion_transfer"

COPYING_ERROR = 0.95  # a predictor whose relative error is above this counts as copying
IMPROVED_ERROR = 0.99  # a prediction counts as improved below this fraction of its initial error
BLURRING_TRANSFER = 0.9  # latents whose transfer error is above this count as carrying no motion
SHIFTS = ((1, 0), (-1, 0), (0, 1), (0, -1))  # patches, across and down


@torch.no_grad()
def measure_learning(method: Method, batches: Iterable[Mapping[str, Tensor]]) -> dict[str, float]:
    """Measure a method's network, which must be in eval mode.

    Args:
        method: The method that is being trained.
        batches: Normalised `frames` (B, 2, 3, H, W) or, for a frozen encoder, their cached tokens.

    Returns:
        `error_over_copying`, if the network has dynamics: their prediction error divided by that of copying the source
        frame's features, over all levels and both directions of time.

        `feature_spread`: how much patch features differ between frames at the same position, from 0 to 1. It is 0 if
        they are constant or encode only the position. With dynamics, it is the lowest over the student's blocks that
        they read; without, it is that of the plain features.
    """
    model = method.readable
    patches = []
    errors = []
    for batch in batches:
        inputs = {name: values.to(model.device) for name, values in batch.items()}
        if not model.config.dynamics:
            patches.append({-1: model.encode(inputs[FRAMES].flatten(0, 1)).last.flatten(2).mT})
            continue

        source = _encode(method, inputs)
        target = source.map(swap_frames)
        student = model.prediction_targets(source.student, source.grid)
        patches.append({block: tokens[:, 1:] for block, tokens in student.items()})
        errors.append([target.errors(each).mean() for each in (source.motion_to(target).predicted, source.features)])

    metrics = {SPREAD: min(feature_spread(frames).item() for frames in concatenated(patches).values())}
    if errors:
        prediction, copying = torch.tensor(errors).mean(dim=0).tolist()
        metrics[ERROR] = prediction / max(copying, 1e-12)
    return metrics


@torch.no_grad()
def measure_transfer(method: Method, images: Tensor) -> float:
    """Measure whether motion latents carry motion, which a low prediction error does not show.

    The latents of one image, shifted by a patch, are applied to another image.

    Args:
        method: Its network has dynamics, and is in eval mode.
        images: (B, 3, H, W), normalised; at least two different ones.

    Returns:
        The error of predicting that image's shifted features at the finest level, divided by the error with the latents
        of the opposite shift. It is 1 if the predictor blurs, or if the latents carry only appearance.
    """
    model = method.readable
    patch = model.patch_size
    height, width = images.shape[-2:]
    larger = F.interpolate(images.to(model.device), (height + 2 * patch, width + 2 * patch), mode="bilinear")

    def encode(x: int, y: int) -> Tokens:
        return _encode(method, {FRAMES: larger[:, None, :, (1 + y) * patch :, (1 + x) * patch :][..., :height, :width]})

    source = encode(0, 0)
    targets = {shift: encode(*shift) for shift in SHIFTS}
    predictions = {
        shift: source.predict([latents.roll(1, 0) for latents in source.motion_to(target).latents])
        for shift, target in targets.items()
    }
    right, wrong = (
        sum(targets[x, y].errors(predictions[sign * x, sign * y])[:, -1].mean().item() for x, y in SHIFTS)
        for sign in (1, -1)
    )
    return right / wrong if wrong > 0 else 1.0


def _encode(method: Method, batch: Mapping[str, Tensor]) -> Tokens:
    """Return the tokens of a batch's frames, of which those of a frozen encoder may be cached."""
    model = method.readable
    network = method.network
    if not isinstance(network, FrozenEncoderNetwork):
        return Tokens.encode(model, batch[FRAMES].flatten(0, 1))

    grid = network.grid
    if FRAMES in batch:
        height, width = batch[FRAMES].shape[-2:]
        grid = (height // model.patch_size, width // model.patch_size)
    tokens = network.tokens(batch)
    return Tokens(model, student=tokens, teacher=tokens, grid=grid)


def describe_learning(metrics: Mapping[str, float], initial: Mapping[str, float]) -> str:
    """Put the metrics of `measure_learning` into words, beside their values before training where these are known."""
    labels = {
        ERROR: "prediction error relative to copying",
        SPREAD: "feature spread",
        TRANSFER: "motion transfer error",
    }
    parts = []
    for name, label in labels.items():
        if name in metrics and name in initial:
            parts.append(f"{label} {initial[name]:.3f} before, {metrics[name]:.3f} after")
        elif name in metrics:
            parts.append(f"{label} {metrics[name]:.3f}")
    return "; ".join(parts)


def shows_learning(metrics: Mapping[str, float], initial: Mapping[str, float]) -> bool:
    """Return whether the prediction has improved and passes every check, with no allowance for a warm-up."""
    return (
        TRANSFER in metrics
        and metrics[ERROR] < IMPROVED_ERROR * initial.get(ERROR, 0.0)
        and not find_failures(metrics, initial, warmed_up=True)
    )


def find_failures(
    metrics: Mapping[str, float],
    initial: Mapping[str, float],
    *,
    warmed_up: bool,
    collapsed_spread: float = Method.collapsed_spread,
) -> dict[str, str]:
    """Return a warning for each way in which a run fails to learn, by its kind: `collapse`, `copying` or `blurring`.

    Args:
        metrics: The present result of `measure_learning`.
        initial: Its result before training; it may be empty.
        warmed_up: Whether the run is so far past its warm-up that the predictor should beat copying.
        collapsed_spread: That of the run's `Method`.
    """
    warnings = {}
    if SPREAD in initial and metrics[SPREAD] < collapsed_spread * initial[SPREAD]:
        warnings["collapse"] = (
            f"the features are collapsing: their spread has fallen from {initial[SPREAD]:.3f} to "
            f"{metrics[SPREAD]:.3f}. Start again with a lower method.base_lr or a higher method.teacher_momentum"
        )
    if warmed_up and metrics.get(ERROR, 0.0) > COPYING_ERROR:
        warnings["copying"] = (
            f"the predictor is no better than copying the source frame: its relative error is {metrics[ERROR]:.3f} "
            "well after the warm-up. If the loss has risen or jumps, start again with a lower method.base_lr. If "
            "little moves between the frames of a pair, raise data.gap. New dynamics need thousands of steps; "
            "the recipe continue_dino starts from trained ones"
        )
    elif warmed_up and metrics.get(TRANSFER, 0.0) > BLURRING_TRANSFER:
        warnings["blurring"] = (
            f"the motion latents carry no motion: their transfer error is {metrics[TRANSFER]:.3f} well after the "
            "warm-up, so the predictor beats copying only by blurring. The recipe nano learns motion from random "
            "weights, and the recipe continue_dino starts from trained dynamics"
        )
    return warnings
