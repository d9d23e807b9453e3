"""Training of optical flow heads, supervised or unsupervised.

Supervised training uses the loss that the head declares: the bounded Laplacian (paper App. B.4), or a loss on the whole
sequence of estimates. Unsupervised training uses UFlow's losses, applied to every estimate as in SMURF.
"""

import logging
import math
from collections.abc import Mapping, Sequence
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
from midway_hub.models.heads.flow import MOST_UPDATES, FlowSequence, Matching, bounded_scale
from midway_hub.models.layers.flow import latent_flow, resize_flow, warp
from midway_hub.models.layers.flow_losses import cut_border, estimate_losses, self_supervision, visibility
from midway_hub.models.windows import pad_to, round_up
from midway_hub.outputs import Motion
from midway_hub.processing import Normalisation
from midway_hub.processing.validation import lengths
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.transfer import to_device
from midway_hub.training.data.views.transforms import normalise, turn_hue
from midway_hub.training.engine.protocol import RunLength, StepOutput
from midway_hub.training.methods.losses import at_least_float32, prediction_loss
from midway_hub.training.methods.optimization import OptimizationSettings
from midway_hub.training.tasks.base import HeadKeywords, Task, TaskNetwork

MAX_FLOW = 10_000.0  # pixels; larger ground-truth flow is excluded from the losses
LOSSES = ("laplacian", "sequence_l1", "multiscale_robust")  # valid values of a head's `loss` attribute
MATCHING_WEIGHT = 0.5  # weight of the cross-entropy loss on all-pairs matchings
BALANCE_OFFSET = 0.3  # added to a pair's robust error before it is inverted; limits the weight of the easiest pairs

_log = logging.getLogger("midway_hub")


class UnsupervisedSettings(Settings):
    """Weights and schedules of the unsupervised losses."""

    photometric: float = Field(1.0, ge=0)
    """Weight of the census loss between the source and the target warped back by the flow."""

    scales: int = Field(1, ge=1, le=4)
    """Number of scales for the photometric loss, each half the size of the previous one. Coarse scales help short runs
    find displacements beyond a pixel or two; runs as long as UFlow's do not need them.
    """

    smoothness: float = Field(2.0, ge=0)
    """Weight of the edge-aware smoothness loss; UFlow uses 2 (second order) on KITTI and 4 (first order) on Sintel."""

    smoothness_order: Literal[1, 2] = 2
    """1 penalises everything but translation; 2 allows affine flow."""

    occlusion: Literal["none", "brox", "wang"] = "brox"
    """How occluded pixels are masked: `brox` (forward-backward consistency) or `wang` (range map of the backward flow).
    """

    occlusion_from: float = Field(0.2, ge=0, le=1)
    """Fraction of the run after which occlusion masking starts; early flow would mask everything."""

    ignore_large_occlusion: bool = Field(False, json_schema_extra={"before": True})
    """Ignore an occlusion mask that covers more than half of a frame, which keeps short runs from collapsing to fully
    occluded flow. UFlow has no such rule.
    """

    self_supervision: float = Field(0.6, ge=0)
    """Weight of the self-supervision loss: flow of cropped frames should match flow of the full frames."""

    self_supervision_from: float = Field(0.5, ge=0, le=1)
    """Fraction of the run after which self-supervision starts; it ramps up over the next tenth of the run."""

    cut: float = Field(0.1, gt=0, lt=0.4)
    """Border cropped from each side for self-supervision, as a fraction of the short side (UFlow: 64 of 640 pixels on
    KITTI).
    """

    recolor: bool = True
    """Swap the channels and shift the hue of the network's input, identically for both frames; the losses use the
    original frames.
    """

    divide_by_all_pixels: bool = False
    """Average the self-supervision loss over all pixels instead of valid ones, as UFlow's released code does."""

    def ramp(self, done: float) -> float:
        """Return the weight of the self-supervision loss when the fraction `done` of the run is complete."""
        return self.self_supervision * min(1.0, max(0.0, 10 * (done - self.self_supervision_from)))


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
        done: Fraction of the run that is complete; it schedules the unsupervised losses.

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

        self.settings = settings
        self.done = 0.0
        self._frame_losses = UnsupervisedLosses(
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
        sequence, motion, target_tokens = self.model.flow_sequence(batch["source"], batch["target"], **options)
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
        criterion = self._frame_losses

        # Estimate bidirectional flow; only the network's input is recoloured
        frames = criterion.bidirectional_pairs(batch)
        inputs = criterion.recolor(*frames) if self.training and self.settings.unsupervised.recolor else frames
        estimates, motion, target_tokens = self._estimate_bidirectional(*inputs)

        # Photometric and smoothness losses on the original frames, and the prediction loss of pretraining
        output = criterion.photometric_and_smoothness(frames, estimates, self.done)
        losses = {**output.losses, **self._dynamics_losses(motion, target_tokens)}

        # Self-supervision: the flow of the full frames is the teacher for the flow of cropped frames
        if self.settings.unsupervised.ramp(self.done):
            cropped, border = criterion.crop_border(inputs)
            student_estimates, _, _ = self._estimate_bidirectional(*cropped)
            losses["self_supervision"] = criterion.self_supervision_loss(
                student_estimates[-1], estimates[-1], border, self.done
            )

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
        sequence, motion, target_tokens = self.model.flow_sequence(
            source[:num_pairs], target[:num_pairs], both=True, **options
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

    def __init__(
        self, model: MidwayNetwork, settings: FlowSettings, run_length: RunLength, *, freeze: bool = False
    ) -> None:
        super().__init__(FlowNetwork(model, settings, freeze=freeze), settings.optimization, run_length)

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        self.network.done = step / self.run_length.steps
        return super().schedule(optimizer, step)


def _visible(batch: Mapping[str, Tensor]) -> Tensor:
    """Return the mask (B, H, W) of pixels that have valid flow and are not marked as occluded."""
    return batch["valid"] & ~batch["occluded"] if "occluded" in batch else batch["valid"]


def _diagnostics(estimate: Tensor, flow: Tensor, valid: Tensor) -> dict[str, Tensor]:
    """Return the mean end-point error of the estimate and of zero flow, in pixels."""
    with torch.no_grad():
        errors = lengths(estimate[:, :2].float() - flow)
        return {"epe": _masked_mean(errors, valid), "epe_of_zero": _masked_mean(lengths(flow), valid)}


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


# Supervised losses (CroCo v2, RAFT)
#
# Each loss is a mean, in fp32, over the pixels of the batch whose ground-truth flow is valid, finite and shorter than
# `max_flow` pixels. It is 0 if there are no such pixels. Below, e is the estimated minus the ground-truth flow.


def bounded_laplacian(
    estimate: Tensor,
    flow: Tensor,
    valid: Tensor,
    *,
    max_flow: float = MAX_FLOW,
    bounds: tuple[float, float] = (0.25, 4.0),
) -> Tensor:
    """Return CroCo v2's flow loss: the mean of |e|₁ / d + log d, with the scale d = (b - a) · sigmoid(s) + a.

    Args:
        estimate: (B, 3, H, W): flow in pixels, and the raw scale s.
        flow: Ground truth (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        bounds: a and b in pixels.

    Raises:
        ValueError: The shapes do not match, or `valid` is not bool.
    """
    error, raw_scale, mask = _l1_error(estimate, flow, valid, max_flow, channels=3)
    scale = bounded_scale(raw_scale, bounds)
    return _masked_mean(error / scale + scale.log(), mask)


def sequence_l1(
    estimates: Sequence[Tensor],
    flow: Tensor,
    valid: Tensor,
    *,
    gamma: float = 0.8,
    max_flow: float = MAX_FLOW,
    weights: Tensor | None = None,
) -> Tensor:
    """Return the sum over N estimates of gamma^(N - i) times the mean |e|₁ of estimate i (RAFT, equation 7).

    Args:
        estimates: (B, 2, H, W) each in pixels, first to last.
        flow: Ground truth (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        gamma: Weight of each estimate relative to the next one.
        weights: Per-pixel weights (B, H, W); default: uniform.

    Raises:
        ValueError: The shapes do not match, or `valid` is not bool.
    """
    total = flow.new_zeros(())
    for index, estimate in enumerate(estimates):
        error, _, mask = _l1_error(estimate, flow, valid, max_flow, channels=2)
        if weights is not None:
            error = error * weights
        total = total + gamma ** (len(estimates) - 1 - index) * _masked_mean(error, mask)
    return total


def multiscale_robust(
    estimates: Sequence[Tensor], flow: Tensor, valid: Tensor, *, gamma: float, max_flow: float, weights: Tensor | None
) -> Tensor:
    """Return a sequence loss over pyramid levels with the robust penalty (|e|₁ + 0.05)^0.7, which rewards precision.

    Each estimate is (B, 2, h, w), in cells of its own grid. It is compared at its own resolution, with e in pixels of
    the frame. The other arguments are those of `sequence_l1`.
    """
    # Stack flow, mask and weight into (B, 4, H, W), and sample that once per resolution
    mask = (valid & (lengths(flow) < max_flow))[:, None]
    pixel_weights = mask if weights is None else weights[:, None]
    ground_truth = torch.cat([torch.where(mask, flow, 0.0), mask, pixel_weights], 1)
    estimates_by_size = {estimate.shape[-2:]: estimate for estimate in estimates}
    samples_by_size = {size: _sample_at_cells(ground_truth, estimate) for size, estimate in estimates_by_size.items()}

    total = flow.new_zeros(())
    for estimate in estimates:
        samples, cell_size = samples_by_size[estimate.shape[-2:]]
        error = _robust_penalty((cell_size * estimate - samples[:, :2]).abs().sum(1))
        cell_weights = samples[:, 3]
        cell_mask = samples[:, 2] == 1  # all interpolated pixels are valid
        total = gamma * total + _masked_mean(error * cell_weights, cell_mask)
    return total


def matching_cross_entropy(
    matchings: Sequence[Matching], flow: Tensor, visible: Tensor, weights: Tensor | None = None
) -> Tensor:
    """Return the mean negative log-probability of the true match, summed over the matchings.

    Args:
        matchings: Query and key descriptors, whose dot products are the logits.
        flow: Ground truth (B, 2, H, W) in pixels.
        visible: (B, H, W) bool, the pixels that have a match in the target frame.
        weights: Per-pixel weights (B, H, W); default: uniform.
    """
    # Stack flow, mask and weight into (B, 4, H, W), to sample them together
    mask = (visible & flow.isfinite().all(1))[:, None]
    pixel_weights = mask if weights is None else weights[:, None]
    ground_truth = torch.cat([torch.where(mask, flow, 0.0), mask, pixel_weights], 1)

    total = flow.new_zeros(())
    for matching in matchings:
        # Interpolate the key at each query's true match
        samples, cell_size = _sample_at_cells(ground_truth, matching.keys)
        true_keys = warp(matching.keys, samples[:, :2] / cell_size, outside="border")

        # Logits of the true matches, for every `stride`-th query
        subset = (..., slice(None, None, matching.stride), slice(None, None, matching.stride))
        queries = matching.queries[subset].flatten(2)
        true_logits = (queries * true_keys[subset].flatten(2)).sum(1)
        has_match, weight = samples[subset][:, 2:].flatten(2).unbind(1)

        # Cross-entropy of the softmax over all keys
        logits = queries.mT @ matching.keys.flatten(2)
        total = total + _masked_mean(weight * (logits.float().logsumexp(2) - true_logits), has_match == 1)
    return total


@torch.no_grad()
def balancing_weights(estimate: Tensor, flow: Tensor, valid: Tensor) -> Tensor:
    """Return loss weights (B, H, W) that are constant within a pair and decrease with its mean robust error."""
    error, _, mask = _l1_error(estimate, flow, valid, MAX_FLOW, channels=2)
    pair_errors = (_robust_penalty(error) * mask).sum((1, 2)) / mask.sum((1, 2)).clamp(min=1)
    return (1 / (pair_errors + BALANCE_OFFSET))[:, None, None].expand_as(error)


def _robust_penalty(error: Tensor) -> Tensor:
    return (error + 0.05) ** 0.7


def _sample_at_cells(maps: Tensor, level: Tensor) -> tuple[Tensor, int]:
    """Sample maps (B, C, H, W) at the cell centres of a pyramid level (B, C', h, w).

    Returns:
        The samples (B, C, h, w), and the side of a cell in pixels.
    """
    cell_size = 2 ** round(math.log2(maps.shape[-1] / level.shape[-1]))
    padded = pad_to(maps, round_up((maps.shape[-2], maps.shape[-1]), cell_size))
    return F.interpolate(padded, size=level.shape[-2:], mode="bilinear"), cell_size


def _l1_error(
    estimate: Tensor, flow: Tensor, valid: Tensor, max_flow: float, channels: int
) -> tuple[Tensor, Tensor, Tensor]:
    """Compare an estimate (B, `channels`, H, W) with the ground truth.

    Returns:
        |du| + |dv|, the estimate's last channel, and the mask of pixels that enter the loss, each (B, H, W). The first
        two are 0 outside the mask.
    """
    batch_size, _, *size = estimate.shape
    if (
        estimate.shape[1] != channels
        or flow.shape != (batch_size, 2, *size)
        or valid.shape != (batch_size, *size)
        or valid.dtype != torch.bool
    ):
        raise ValueError(
            f"expected an estimate (B, {channels}, H, W), flow (B, 2, H, W) and valid (B, H, W) bool, got "
            f"{tuple(estimate.shape)}, {tuple(flow.shape)} and {tuple(valid.shape)} {valid.dtype}"
        )

    estimate = at_least_float32(estimate)
    flow = at_least_float32(flow)
    mask = valid & flow.isfinite().all(1) & (lengths(flow) < max_flow)

    # Mask the inputs rather than the error: the gradient of 0 · NaN would be NaN
    estimate = torch.where(mask[:, None], estimate, 0.0)
    flow = torch.where(mask[:, None], flow, 0.0)
    return (estimate[:, :2] - flow).abs().sum(1), estimate[:, -1], mask


def _masked_mean(values: Tensor, mask: Tensor) -> Tensor:
    return torch.where(mask, values, 0.0).sum() / mask.sum().clamp(min=1)


# Unsupervised losses (UFlow, SMURF)


class UnsupervisedLosses:
    """Augmentation and losses of unsupervised training.

    Batches are bidirectional: B frame pairs, followed by the same pairs with source and target swapped.

    Args:
        settings: Weights and schedules of the losses.
        gamma: Weight of each estimate relative to the next one, as in `sequence_l1`.
        normalisation: The normalisation of the frames.
    """

    def __init__(self, settings: UnsupervisedSettings, gamma: float, normalisation: Normalisation) -> None:
        self.settings = settings
        self.gamma = gamma
        self.normalisation = normalisation

    def bidirectional_pairs(self, batch: Mapping[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Append the reversed pairs to a batch; returns source and target, (2B, 3, H, W) each."""
        source = batch["source"]
        target = batch["target"]
        return torch.cat([source, target]), torch.cat([target, source])

    def recolor(self, source: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
        """Permute the channels and shift the hue of normalised frames (2B, 3, H, W), using torch's global generator.

        Both frames of a pair get the same change, in both directions.
        """
        num_pairs = len(source) // 2
        hue_shifts = (torch.rand(num_pairs) - 0.5).repeat(2).numpy()
        channel_order = torch.rand(num_pairs, 3).argsort(1).repeat(2, 1)
        channel_order = to_device(channel_order, source.device)[:, :, None, None]

        def transform(frames: Tensor) -> Tensor:
            pixels = (255 * self.denormalise(frames)).round()
            permuted = torch.gather(pixels, 1, channel_order.expand_as(frames))
            return normalise(turn_hue(permuted, hue_shifts), self.normalisation)

        return transform(source), transform(target)

    def denormalise(self, frames: Tensor) -> Tensor:
        """Map normalised frames (B, 3, H, W) back to [0, 1]."""
        return self.normalisation.undo(frames).clamp(0, 1)

    def photometric_and_smoothness(
        self, frames: tuple[Tensor, Tensor], estimates: list[Tensor], done: float
    ) -> StepOutput:
        """Compute the photometric and smoothness losses over all estimates.

        Args:
            frames: Normalised source and target, (2B, 3, H, W) each.
            estimates: Flow between them, (2B, 2, H, W) each in pixels, first to last.
            done: Fraction of the run that is complete.

        Returns:
            The weighted losses `photometric` and `smoothness`, and the diagnostic `visible`, the fraction of pixels
            that are not masked.
        """
        settings = self.settings
        final = estimates[-1].detach()
        source, target = (self.denormalise(frame.float()) for frame in frames)

        # Mask occlusions by the final estimate; early in the run, only pixels that leave the frame
        occlusion = settings.occlusion if done >= settings.occlusion_from else "none"
        visible = visibility(final, _swap_directions(final), occlusion, ignore_large=settings.ignore_large_occlusion)

        photometric, smoothness = estimate_losses(
            source,
            target,
            [estimate.float() for estimate in estimates],
            visible,
            gamma=self.gamma,
            order=settings.smoothness_order,
            scales=settings.scales,
        )
        losses = {"photometric": settings.photometric * photometric, "smoothness": settings.smoothness * smoothness}
        return StepOutput(losses, {"visible": visible.mean()})

    def crop_border(self, frames: tuple[Tensor, Tensor]) -> tuple[tuple[Tensor, Tensor], int]:
        """Make the student's input for self-supervision.

        Returns:
            Source and target, cropped and resized back to their size; and the width of the removed border in pixels.
        """
        source, border = cut_border(frames[0], self.settings.cut)
        target, _ = cut_border(frames[1], self.settings.cut)
        return (source, target), border

    def self_supervision_loss(self, student: Tensor, teacher: Tensor, border: int, done: float) -> Tensor:
        """Return the weighted self-supervision loss.

        Args:
            student: Flow (2B, 2, H, W) between the frames from `crop_border`.
            teacher: Flow (2B, 2, H, W) between the full frames; it gets no gradient.
            border: Width of the removed border in pixels.
            done: Fraction of the run that is complete.
        """
        student = student.float()
        teacher = teacher.detach().float()
        error = self_supervision(
            (student, _swap_directions(student.detach())),
            (teacher, _swap_directions(teacher)),
            border,
            over_all=self.settings.divide_by_all_pixels,
        )
        return self.settings.ramp(done) * error


def _swap_directions(flow: Tensor) -> Tensor:
    """Swap the halves of a bidirectional batch (2B, ...), which gives each pair its backward flow."""
    return flow.roll(len(flow) // 2, 0)
