"""Training of optical flow heads, supervised or unsupervised.

Supervised training uses the loss that the head declares: the bounded Laplacian (paper App. B.4), or a loss on the whole
sequence of estimates. Unsupervised training uses UFlow's losses, applied to every estimate as in SMURF.
"""

import logging
import math
from collections.abc import Mapping
from functools import reduce
from typing import Annotated, Any, Literal

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor
from torch.optim import Optimizer

from midway_hub import MidwayNetwork
from midway_hub.models.dynamics.subpatch import MATCH_SHARPNESS
from midway_hub.models.heads.base import head_config
from midway_hub.models.heads.flow import MOST_UPDATES, FlowSequence, Matching
from midway_hub.models.layers.flow import latent_flow, resize_flow
from midway_hub.models.outputs import Motion
from midway_hub.models.processing.validation import lengths
from midway_hub.models.running.flow import flow_sequence
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.engine.protocol import RunLength, StepOutput
from midway_hub.training.engine.whole_batch import batch_draw, batch_share
from midway_hub.training.methods.losses import prediction_loss
from midway_hub.training.methods.optimization import OptimizationSettings
from midway_hub.training.tasks.base import HeadKeywords, Task, TaskNetwork
from midway_hub.training.tasks.supervised_losses import (
    balancing_weights,
    bounded_laplacian,
    masked_mean,
    matching_cross_entropy,
    multiscale_robust,
    sequence_l1,
)
from midway_hub.training.tasks.unsupervised import UnsupervisedLosses, UnsupervisedSettings

LOSSES = ("laplacian", "sequence_l1", "multiscale_robust")  # valid values of a head's `loss` attribute
MATCHING_WEIGHT = 0.5  # weight of the cross-entropy loss on all-pairs matchings

_log = logging.getLogger("midway_hub")


class FlowSettings(Settings):
    """Hyperparameters of flow training."""

    name: Literal["flow"] = "flow"

    head: Annotated[
        dict[str, Any],
        HeadKeywords(
            "flow",
            without={"tile": "it is set by data.crop"},
            check=lambda **keywords: head_config("flow", keywords),
        ),
    ] = Field(default_factory=dict)
    """The head: `kind` selects a registered type (default: `dpt`), and the other keys go to its configuration. Its tile
    size is the training crop. Unset keys come from the checkpoint's head if it is of the same kind.
    """

    frozen: tuple[str, ...] = ()
    """Submodules of the head that are not trained, such as `coarse` of the `affine` head."""

    supervision: Literal["labels", "unsupervised"] = "labels"
    """`unsupervised` trains on the frames alone, with the losses in `unsupervised`; ground-truth flow is then used only
    for evaluation.
    """

    unsupervised: UnsupervisedSettings = UnsupervisedSettings()
    """Losses for unsupervised training."""

    max_flow: float = Field(10_000.0, gt=0)
    """Exclude pixels whose flow exceeds this many pixels from the loss."""

    dynamics_weight: float = Field(0.0, ge=0)
    """Weight of the pretraining prediction loss (all levels), added to the flow loss; it does not train the target's
    features. At 0 (as in the paper) the predictor is trained for flow only, and perturbation peaks soon stop following
    motion.
    """

    latent_weight: float = Field(0.0, ge=0)
    """For a head that reads warping dynamics: weight of the error of the motion latents' displacements (all levels)."""

    updates: int | None = Field(None, ge=1, le=MOST_UPDATES)
    """Iterations of a recurrent head during training; null: the head's default."""

    octaves: int = Field(0, ge=0, le=4)
    """For a correlation head: number of times frames are halved before matching, as large frames are at inference
    (`task.head.first=coarse`), so that refinement learns the rest. Sides must be multiples of 8 * 2^octaves.
    """

    gamma: float = Field(0.8, gt=0, le=1)
    """For a recurrent head: loss weight of each iteration relative to the next one (RAFT, equation 7)."""

    warm_start: float = Field(0.0, ge=0, le=1)
    """For a recurrent head: probability of starting from the true flow scaled by a random factor of 0.5 to 1.5, to
    mimic a warm start from the previous pair of a video.
    """

    occluded_weight: float = Field(1.0, ge=0)
    """For a recurrent head: loss weight of occluded pixels, if the data marks them."""

    balance: bool = False
    """For a recurrent head: weight each pair by the inverse of its error, so that hard pairs do not dominate."""

    scale_weight: float = Field(0.1, ge=0)
    """For a recurrent head: weight of the bounded Laplacian loss, which trains only the predicted uncertainty."""

    optimization: OptimizationSettings = OptimizationSettings()
    """Learning rate, schedule and weight decay."""


class FlowNetwork(TaskNetwork):
    """A network with a flow head, which computes the supervised or unsupervised losses.

    Attributes:
        frame_losses: The unsupervised losses, with their schedules.

    Raises:
        ValueError: The head declares an unknown loss, or `latent_weight` or `frozen` does not apply to it.
    """

    def __init__(self, model: MidwayNetwork, settings: FlowSettings, *, freeze: bool) -> None:
        super().__init__(model, "flow_head", freeze=freeze)

        # Check the settings against the head
        head = model.flow_head
        if head.loss not in LOSSES:
            raise ValueError(f"{type(head).__name__}.loss must be one of {', '.join(LOSSES)}, got {head.loss!r}")
        if settings.latent_weight and not (head.needs_motion and model.config.has_warp_dynamics):
            raise ValueError(
                f"task.latent_weight={settings.latent_weight} needs a head that reads warping dynamics, such as "
                "task.head={kind: all_pairs, dynamics: true}; set it to 0 otherwise"
            )
        if settings.octaves and "octaves" not in head.options:
            _log.warning("task.octaves has no effect on a head of kind %s", head.config.kind)

        # Freeze the parts that are not trained
        submodules = dict(head.named_children())
        for name in settings.frozen:
            if name not in submodules:
                raise ValueError(
                    f"task.frozen: the head has no submodule {name!r}; choose from: {', '.join(submodules)}"
                )
            submodules[name].requires_grad_(False)
        if model.config.has_warp_dynamics:  # pretraining fits these to the encoder, which is frozen
            model.dynamics.positions.requires_grad_(False)

        if hasattr(head, "draw"):  # a random choice of the head, which all passes of a step must share
            head.draw = batch_draw  # type: ignore[assignment]

        self.settings = settings
        self.frame_losses = UnsupervisedLosses(
            settings.unsupervised, settings.gamma, model.image_processor.normalisation
        )

    def dummy_batch(self) -> dict[str, Tensor]:
        """Return one pair of frames with at least 2x2 patches, and at least 2x2 cells of the head's grid."""
        side = 2**self.settings.octaves * math.lcm(2 * self.model.config.patch_size, 2 * self.model.flow_head.multiple)
        device = self.model.device
        frames = torch.zeros(1, 3, side, side, device=device)
        return {
            "source": frames,
            "target": frames,
            "flow": torch.ones(1, 2, side, side, device=device),
            "valid": torch.ones(1, side, side, dtype=torch.bool, device=device),
        }

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Estimate flow and compute the losses.

        Args:
            batch: Normalised `source` and `target` (B, 3, H, W), `flow` (B, 2, H, W) in pixels and `valid` (B, H, W)
                bool; unsupervised training needs only the frames. Optionally `occluded` (B, H, W) bool and, for a
                recurrent head, a per-pixel `weight` (B, H, W).

        Returns:
            The weighted losses: `flow` if supervised, `photometric` and `smoothness` if unsupervised, and those that
            the settings and the head add, such as `dynamics_<block>` for every level. With ground truth, the
            diagnostics include `epe`, the mean end-point error in pixels, and `epe_of_zero`, that of zero flow.
        """
        if self.settings.supervision == "unsupervised":
            return self._unsupervised_step(batch)
        return self._supervised_step(batch)

    def _supervised_step(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare the head's estimates with the ground truth."""
        settings = self.settings
        head = self.model.flow_head
        flow = batch["flow"]
        valid = batch["valid"]

        def laplacian_loss(estimate: Tensor) -> Tensor:
            return bounded_laplacian(estimate, flow, valid, bounds=head.config.scale_bounds, max_flow=settings.max_flow)

        # Estimate flow, optionally from a simulated warm start
        options = self._head_options()
        if self.training and settings.warm_start and "initial" in head.options:
            options["initial"] = sample_initial_flow(flow, settings.warm_start)
        sequence, motion, target_tokens = flow_sequence(self.model, batch["source"], batch["target"], **options)
        final = sequence.fine[-1]

        # The loss that the head declares, and the prediction loss of pretraining
        loss = laplacian_loss(final) if head.loss == "laplacian" else self._sequence_loss(sequence, batch)
        losses = {"flow": loss, **self._dynamics_losses(motion, target_tokens)}

        # The sequence losses ignore the uncertainty channel, so train it separately with the flow detached
        if head.loss != "laplacian" and settings.scale_weight:
            with_detached_flow = torch.cat([final[:, :2].detach(), final[:, 2:]], 1)
            losses["scale"] = settings.scale_weight * laplacian_loss(with_detached_flow)

        # Supervise the displacements of warping dynamics
        if settings.latent_weight:
            assert motion is not None
            losses["latents"] = settings.latent_weight * self._latent_loss(motion, batch)
            if self.model.dynamics.subpatch is not None:
                losses["subpatch_matching"] = settings.latent_weight * self._subpatch_loss(motion, batch)

        # Supervise the head's all-pairs matchings
        if sequence.matchings:
            losses["matching"] = MATCHING_WEIGHT * matching_cross_entropy(
                sequence.matchings, flow, _visible(batch), batch.get("weight")
            )
        return StepOutput(losses, _diagnostics(final, flow, valid))

    def _latent_loss(self, motion: Motion, batch: Mapping[str, Tensor]) -> Tensor:
        """Compare the displacements of every level, upsampled to the frame size, with the ground truth."""
        size = (batch["flow"].shape[-2], batch["flow"].shape[-1])
        estimates = [latent_flow(latents, motion.grid, size) for latents in motion.latents]
        return multiscale_robust(estimates, batch["flow"], batch["valid"], **self._loss_options(estimates[-1], batch))

    def _subpatch_loss(self, motion: Motion, batch: Mapping[str, Tensor]) -> Tensor:
        """Return a matching loss on the sub-patch descriptors, which the displacement error alone trains slowly."""
        source_tokens = dict(zip(motion.levels, motion.source, strict=True))
        target_tokens = dict(zip(motion.levels, motion.target, strict=True))
        queries = self.model.dynamics.subpatch_descriptors(source_tokens, motion.grid)
        keys = self.model.dynamics.subpatch_descriptors(target_tokens, motion.grid)

        # Resample the ground truth to the descriptors' grid, in units of its cells
        size = (keys.shape[-2], keys.shape[-1])
        flow = resize_flow(batch["flow"], size)
        visible = F.interpolate(_visible(batch)[:, None].float(), size, mode="nearest-exact")[:, 0] > 0

        matching = Matching(queries=MATCH_SHARPNESS * queries, keys=keys, stride=1)
        return MATCHING_WEIGHT * matching_cross_entropy([matching], flow, visible)

    def _loss_options(self, final: Tensor, batch: Mapping[str, Tensor]) -> dict[str, Any]:
        """Return the keyword arguments of a sequence loss, given the final estimate (B, 2, H, W)."""
        settings = self.settings

        # A pixel's weight is the product of the data's weight, the occlusion weight and the pair's balancing weight
        factors = [batch["weight"]] if "weight" in batch else []
        if "occluded" in batch:
            factors.append(torch.where(batch["occluded"], settings.occluded_weight, 1.0))
        if settings.balance:
            factors.append(balancing_weights(final, batch["flow"], batch["valid"]))
        weights = reduce(torch.mul, factors) if factors else None
        return {"gamma": settings.gamma, "max_flow": settings.max_flow, "weights": weights}

    def _sequence_loss(self, sequence: FlowSequence, batch: Mapping[str, Tensor]) -> Tensor:
        """Return the `multiscale_robust` or `sequence_l1` loss, whichever the head declares."""
        options = self._loss_options(sequence.fine[-1][:, :2], batch)
        if self.model.flow_head.loss == "multiscale_robust":
            estimates = [*sequence.coarse, sequence.fine[-1][:, :2]]
            return multiscale_robust(estimates, batch["flow"], batch["valid"], **options)
        return sequence_l1(upsample_estimates(sequence), batch["flow"], batch["valid"], **options)

    def _head_options(self) -> dict[str, Any]:
        """Return the settings that the head supports, as keyword arguments of `flow_sequence`."""
        options = {"updates": self.settings.updates, "octaves": self.settings.octaves}
        return {name: value for name, value in options.items() if name in self.model.flow_head.options}

    def _unsupervised_step(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compute the unsupervised losses on forward and backward flow."""
        criterion = self.frame_losses

        # Estimate bidirectional flow; only the network's input is recoloured
        frames = criterion.bidirectional_pairs(batch)
        inputs = criterion.recolor(*frames) if self.training and self.settings.unsupervised.recolor else frames
        estimates, motion, target_tokens = self._estimate_bidirectional(*inputs)

        # Photometric and smoothness losses on the original frames, and the prediction loss of pretraining
        output = criterion.photometric_and_smoothness(frames, estimates)
        losses = {**output.losses, **self._dynamics_losses(motion, target_tokens)}

        # Self-supervision: the flow of the full frames is the teacher for the flow of cropped frames
        if criterion.is_self_supervised:
            cropped, border = criterion.crop_border(inputs)
            student_estimates, _, _ = self._estimate_bidirectional(*cropped)
            losses["self_supervision"] = criterion.self_supervision_loss(student_estimates[-1], estimates[-1], border)

        # Ground truth, if the data have it, is used only for logging
        diagnostics = dict(output.diagnostics)
        if "flow" in batch:
            forward_flow = estimates[-1][: len(batch["flow"])]
            diagnostics |= _diagnostics(forward_flow, batch["flow"], batch["valid"])
        return StepOutput(losses, diagnostics)

    def _estimate_bidirectional(
        self, source: Tensor, target: Tensor
    ) -> tuple[list[Tensor], Motion | None, Mapping[int, Tensor]]:
        """Estimate flow for frames (2B, 3, H, W) from `bidirectional_pairs`.

        Returns:
            All estimates, (2B, 2, H, W) each in pixels; the motion, if the head reads it; and the target's tokens.
        """
        num_pairs = len(source) // 2  # the second half is the first reversed, so its frames need no encoding
        options = self._head_options()
        sequence, motion, target_tokens = flow_sequence(
            self.model, source[:num_pairs], target[:num_pairs], both=True, **options
        )
        return upsample_estimates(sequence), motion, target_tokens

    def _dynamics_losses(self, motion: Motion | None, target_tokens: Mapping[int, Tensor]) -> dict[str, Tensor]:
        """Return the weighted prediction loss of pretraining for every level, or nothing if it is disabled."""
        weight = self.settings.dynamics_weight
        if not weight or motion is None:
            return {}
        return {
            f"dynamics_{level}": weight * prediction_loss(predicted, target_tokens[level].detach())
            for level, predicted in zip(motion.levels, motion.predicted, strict=True)
        }


class FlowTask(Task):
    """Training of a flow head, on a frozen or finetuned backbone."""

    network: FlowNetwork
    counts_pixels = True

    def __init__(
        self, model: MidwayNetwork, settings: FlowSettings, run_length: RunLength, *, freeze: bool = False
    ) -> None:
        super().__init__(FlowNetwork(model, settings, freeze=freeze), settings.optimization, run_length)

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        self.network.frame_losses.schedule(step / self.run_length.steps)
        return super().schedule(optimizer, step)


def _visible(batch: Mapping[str, Tensor]) -> Tensor:
    """Return the mask (B, H, W) of pixels that have valid flow and are not marked as occluded."""
    return batch["valid"] & ~batch["occluded"] if "occluded" in batch else batch["valid"]


def _diagnostics(estimate: Tensor, flow: Tensor, valid: Tensor) -> dict[str, Tensor]:
    """Return the mean end-point error of the estimate and of zero flow, in pixels."""
    with torch.no_grad():
        errors = lengths(estimate[:, :2].float() - flow)
        share = batch_share(valid.sum())
        return {"epe": share * masked_mean(errors, valid), "epe_of_zero": share * masked_mean(lengths(flow), valid)}


def upsample_estimates(sequence: FlowSequence) -> list[Tensor]:
    """Return all estimates of a sequence, bilinearly resized to the frame size: (B, 2, H, W) each, in pixels."""
    size = (sequence.fine[-1].shape[-2], sequence.fine[-1].shape[-1])
    estimates = (*sequence.coarse, *(estimate[:, :2] for estimate in sequence.fine))
    return [resize_flow(flow, size) for flow in estimates]


def sample_initial_flow(flow: Tensor, probability: float) -> Tensor:
    """Simulate a warm start of a recurrent head.

    Args:
        flow: Ground truth (B, 2, H, W) in pixels; non-finite values are treated as 0.
        probability: Probability that a pair gets a warm start.

    Returns:
        (B, 2, H, W): for each pair, either the ground truth times a random factor from 0.5 to 1.5, or zero flow.
    """
    factor = torch.empty(len(flow), 1, 1, 1, device=flow.device).uniform_(0.5, 1.5)
    is_warm = torch.rand(len(flow), 1, 1, 1, device=flow.device) < probability
    return torch.where(flow.isfinite(), flow, 0.0) * factor * is_warm
