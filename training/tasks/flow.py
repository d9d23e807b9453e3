"""Optical flow as a task, with labels or from frames alone.

With labels a head learns by the loss that it declares: the bounded Laplacian (paper App. B.4), or one on all estimates.
Without labels flow is judged by how well it explains the frames (UFlow; on every update, as SMURF does).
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

MAX_FLOW = 10_000.0  # pixels; larger true flow does not count
LOSSES = ("laplacian", "sequence_l1", "multiscale_robust")  # what a head may declare as its `loss`
MATCHING_WEIGHT = 0.5  # of the cross-entropy of a head's all-pairs matchings
BALANCE_OFFSET = 0.3  # added to a pair's robust error before it is inverted; limits the weight of the easiest pairs

_log = logging.getLogger("midway_hub")


class UnsupervisedSettings(Settings):
    """What frames alone teach, and how much each of it counts."""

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
        """Return the weight of self-supervision after a share of the run."""
        return self.self_supervision * min(1.0, max(0.0, 10 * (done - self.self_supervision_from)))


class FlowSettings(Settings):
    """Numbers of the task."""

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
    """A network with a flow head, and its loss."""

    def __init__(self, model: MidwayNetwork, settings: FlowSettings, *, freeze: bool) -> None:
        super().__init__(model, "flow_head", freeze=freeze)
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
        parts = dict(head.named_children())
        for name in settings.frozen:
            if name not in parts:
                raise ValueError(f"task.frozen: the head has no submodule {name!r}; choose from: {', '.join(parts)}")
            parts[name].requires_grad_(False)
        if model.config.has_warp_dynamics:  # pretraining fits these to the encoder, which is frozen
            model.dynamics.positions.requires_grad_(False)
        self.settings = settings
        self.done = 0.0
        self._frame_losses = FrameLosses(settings.unsupervised, settings.gamma, model.image_processor.normalisation)

    def small_batch(self) -> dict[str, Tensor]:
        """Return a pair of four patches, or of as many as a correlation head needs for four cells."""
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
        """Estimate flow and compare it with the truth.

        Args:
            batch: `source` and `target` (B, 3, H, W) normalised, `flow` (B, 2, H, W) in pixels, `valid` (B, H, W) bool;
                optionally `occluded` (B, H, W) bool, and each pixel's `weight` (B, H, W) for a recurrent head.

        Returns:
            The loss `flow` and, where it has a weight, `dynamics_<block>` of every level; as diagnostics `epe`, the
            mean end-point error in pixels, and `epe_of_zero`, that of saying that nothing moves.
        """
        if self.settings.supervision == "unsupervised":
            return self._by_frames(batch)
        return self._by_labels(batch)

    def _by_labels(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare the head's estimates with the truth, by the loss that the head declares."""
        settings = self.settings
        head = self.model.flow_head
        flow = batch["flow"]
        valid = batch["valid"]

        options = self._head_options()
        if self.training and settings.warm_start and "initial" in head.options:
            options["initial"] = started(flow, settings.warm_start)
        sequence, motion, target = self.model.flow_sequence(batch["source"], batch["target"], **options)
        last = sequence.fine[-1]

        def likelihood(estimate: Tensor) -> Tensor:
            return bounded_laplacian(estimate, flow, valid, bounds=head.config.scale_bounds, max_flow=settings.max_flow)

        loss = likelihood(last) if head.loss == "laplacian" else self._sequence_loss(sequence, batch)
        losses = {"flow": loss, **self._dynamics_losses(motion, target)}
        if head.loss != "laplacian" and settings.scale_weight:  # the other losses leave the uncertainty untrained
            losses["scale"] = settings.scale_weight * likelihood(torch.cat([last[:, :2].detach(), last[:, 2:]], 1))
        if settings.latent_weight:
            assert motion is not None
            losses["latents"] = settings.latent_weight * self._latent_loss(motion, batch)
            if self.model.dynamics.subpatch is not None:
                losses["subpatch_matching"] = settings.latent_weight * self._subpatch_loss(motion, batch)
        if sequence.matchings:
            losses["matching"] = MATCHING_WEIGHT * matching_cross_entropy(
                sequence.matchings, flow, _visible(batch), batch.get("weight")
            )
        return StepOutput(losses, _diagnostics(last, flow, valid))

    def _latent_loss(self, motion: Motion, batch: Mapping[str, Tensor]) -> Tensor:
        """Compare the displacements of every level, upsampled to the frame's size, with the truth."""
        size = (batch["flow"].shape[-2], batch["flow"].shape[-1])
        estimates = [latent_flow(latents, motion.grid, size) for latents in motion.latents]
        return multiscale_robust(estimates, batch["flow"], batch["valid"], **self._loss_options(estimates[-1], batch))

    def _subpatch_loss(self, motion: Motion, batch: Mapping[str, Tensor]) -> Tensor:
        """Teach the descriptors of the sub-patch refinement to match; the displacements' error alone does so slowly."""
        frames = (dict(zip(motion.levels, tokens, strict=True)) for tokens in (motion.source, motion.target))
        queries, keys = (self.model.dynamics.subpatch_descriptors(tokens, motion.grid) for tokens in frames)

        # The truth at the descriptors' centres, in their cells
        size = (keys.shape[-2], keys.shape[-1])
        flow = resize_flow(batch["flow"], size)
        visible = F.interpolate(_visible(batch)[:, None].float(), size, mode="nearest-exact")[:, 0] > 0
        return MATCHING_WEIGHT * matching_cross_entropy([Matching(MATCH_SHARPNESS * queries, keys, 1)], flow, visible)

    def _loss_options(self, last: Tensor, batch: Mapping[str, Tensor]) -> dict[str, Any]:
        """Return the keywords of a loss on a sequence of estimates, whose last one is (B, 2, H, W)."""
        settings = self.settings
        factors = [batch["weight"]] if "weight" in batch else []
        if "occluded" in batch:
            factors.append(torch.where(batch["occluded"], settings.occluded_weight, 1.0))
        if settings.balance:
            factors.append(balancing_weights(last, batch["flow"], batch["valid"]))
        weights = reduce(torch.mul, factors) if factors else None
        return {"gamma": settings.gamma, "max_flow": settings.max_flow, "weights": weights}

    def _sequence_loss(self, sequence: FlowSequence, batch: Mapping[str, Tensor]) -> Tensor:
        options = self._loss_options(sequence.fine[-1][:, :2], batch)
        if self.model.flow_head.loss == "multiscale_robust":
            estimates = [*sequence.coarse, sequence.fine[-1][:, :2]]
            return multiscale_robust(estimates, batch["flow"], batch["valid"], **options)
        return sequence_l1(full_size(sequence), batch["flow"], batch["valid"], **options)

    def _head_options(self) -> dict[str, Any]:
        """Return the settings that the head supports, as keywords of `flow_sequence`."""
        options = {"updates": self.settings.updates, "octaves": self.settings.octaves}
        return {name: value for name, value in options.items() if name in self.model.flow_head.options}

    def _by_frames(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """See how well flow explains the frames, both ways in time."""
        told = self._frame_losses
        frames = told.both_ways(batch)
        seen = told.recolored(*frames) if self.training and self.settings.unsupervised.recolor else frames
        estimates, motion, target = self._estimates(*seen)
        output = told.of(frames, estimates, self.done)
        losses = {**output.losses, **self._dynamics_losses(motion, target)}
        if self.settings.unsupervised.ramp(self.done):
            inner, cut = told.without_border(seen)
            student = self._estimates(*inner)[0][-1]
            losses["self_supervision"] = told.agreement(student, estimates[-1], cut, self.done)
        diagnostics = dict(output.diagnostics)
        if "flow" in batch:
            diagnostics |= _diagnostics(estimates[-1][: len(batch["flow"])], batch["flow"], batch["valid"])
        return StepOutput(losses, diagnostics)

    def _estimates(self, source: Tensor, target: Tensor) -> tuple[list[Tensor], Motion | None, Mapping[int, Tensor]]:
        """Return all estimates (2B, 2, H, W) in pixels of pairs (2B, 3, H, W) both ways, the motion, target tokens."""
        pairs = len(source) // 2  # the second half is the first reversed, so its frames need no encoding
        options = self._head_options()
        sequence, motion, tokens = self.model.flow_sequence(source[:pairs], target[:pairs], both=True, **options)
        return full_size(sequence), motion, tokens

    def _dynamics_losses(self, motion: Motion | None, target: Mapping[int, Tensor]) -> dict[str, Tensor]:
        weight = self.settings.dynamics_weight
        if not weight or motion is None:
            return {}
        pairs = zip(motion.levels, motion.predicted, strict=True)
        return {
            f"dynamics_{level}": weight * prediction_loss(predicted, target[level].detach())
            for level, predicted in pairs
        }


class FlowTask(Task):
    """Training of a flow head, with or without what it stands on."""

    network: FlowNetwork

    def __init__(
        self, model: MidwayNetwork, settings: FlowSettings, run_length: RunLength, *, freeze: bool = False
    ) -> None:
        super().__init__(FlowNetwork(model, settings, freeze=freeze), settings.optimization, run_length)

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        self.network.done = step / self.run_length.steps
        return super().schedule(optimizer, step)


def _visible(batch: Mapping[str, Tensor]) -> Tensor:
    """Return the pixels (B, H, W) that are known to have a match in the target frame."""
    return batch["valid"] & ~batch["occluded"] if "occluded" in batch else batch["valid"]


def _diagnostics(estimate: Tensor, flow: Tensor, valid: Tensor) -> dict[str, Tensor]:
    with torch.no_grad():
        errors = lengths(estimate[:, :2].float() - flow)
        return {"epe": _mean(errors, valid), "epe_of_zero": _mean(lengths(flow), valid)}


def full_size(sequence: FlowSequence) -> list[Tensor]:
    """Return all estimates (B, 2, H, W) in pixels, smaller ones brought to the frame's size bilinearly."""
    size = (sequence.fine[-1].shape[-2], sequence.fine[-1].shape[-1])
    estimates = (*sequence.coarse, *(estimate[:, :2] for estimate in sequence.fine))
    return [resize_flow(flow, size) for flow in estimates]


def started(flow: Tensor, probability: float) -> Tensor:
    """Draw what updates start from, (B, 2, H, W): nothing, or with a probability true flow times a factor."""
    factor = torch.empty(len(flow), 1, 1, 1, device=flow.device).uniform_(0.5, 1.5)
    warm = torch.rand(len(flow), 1, 1, 1, device=flow.device) < probability
    return torch.where(flow.isfinite(), flow, 0.0) * factor * warm


# Losses with labels (CroCo v2, RAFT)
#
# They compare estimates with the true flow (B, 2, H, W) in pixels where it is known: means, in fp32, over the batch's
# pixels whose true flow is valid, finite and shorter than `max_flow` pixels; without any such pixel they are 0.


def bounded_laplacian(
    estimate: Tensor,
    flow: Tensor,
    valid: Tensor,
    *,
    max_flow: float = MAX_FLOW,
    bounds: tuple[float, float] = (0.25, 4.0),
) -> Tensor:
    """Mean of |e|₁ / d + log d, the scale being d = (b - a) · sigmoid(s) + a: what CroCo v2 trains flow with.

    Args:
        estimate: (B, 3, H, W): flow in pixels, and the raw scale s.
        flow: (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        bounds: a and b in pixels.
    """
    error, raw, counted = _compare(estimate, flow, valid, max_flow, channels=3)
    scale = bounded_scale(raw, bounds)
    return _mean(error / scale + scale.log(), counted)


def sequence_l1(
    estimates: Sequence[Tensor],
    flow: Tensor,
    valid: Tensor,
    *,
    gamma: float = 0.8,
    max_flow: float = MAX_FLOW,
    weights: Tensor | None = None,
) -> Tensor:
    """Sum of |e|_1 of every estimate on the way, each `gamma` times as much as the next one (RAFT, equation 7).

    Args:
        estimates: (B, 2, H, W) each, first to last.
        flow: (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        gamma: How much less an estimate counts than the one that follows it.
        weights: (B, H, W), how much each pixel counts; default: all alike.
    """
    total = flow.new_zeros(())
    for index, estimate in enumerate(estimates):
        error, _, counted = _compare(estimate, flow, valid, max_flow, channels=2)
        error = error if weights is None else error * weights
        total = total + gamma ** (len(estimates) - 1 - index) * _mean(error, counted)
    return total


def multiscale_robust(
    estimates: Sequence[Tensor], flow: Tensor, valid: Tensor, *, gamma: float, max_flow: float, weights: Tensor | None
) -> Tensor:
    """`sequence_l1` with (|e|_1 + 0.05)^0.7, which rewards precision, of estimates in cells of their own grids."""
    counted = (valid & (lengths(flow) < max_flow))[:, None]
    truth = torch.cat([torch.where(counted, flow, 0.0), counted, counted if weights is None else weights[:, None]], 1)
    total = flow.new_zeros(())
    by_size = {estimate.shape[-2:]: estimate for estimate in estimates}
    sampled = {size: _at_cells(truth, estimate) for size, estimate in by_size.items()}
    for estimate in estimates:
        centres, cell = sampled[estimate.shape[-2:]]
        error = _robust((cell * estimate - centres[:, :2]).abs().sum(1))
        total = gamma * total + _mean(error * centres[:, 3], centres[:, 2] == 1)
    return total


def matching_cross_entropy(
    matchings: Sequence[Matching], flow: Tensor, visible: Tensor, weights: Tensor | None = None
) -> Tensor:
    """Sum over matchings of the negative log-probability of the true match.

    Args:
        matchings: Those of a head.
        flow: (B, 2, H, W) in pixels.
        visible: (B, H, W) bool, the pixels that have a match.
        weights: (B, H, W), how much each pixel counts; default: all alike.
    """
    counted = (visible & flow.isfinite().all(1))[:, None]
    truth = torch.cat([torch.where(counted, flow, 0.0), counted, counted if weights is None else weights[:, None]], 1)
    total = flow.new_zeros(())
    for matching in matchings:
        centres, cell = _at_cells(truth, matching.keys)
        true_keys = warp(matching.keys, centres[:, :2] / cell, outside="border")

        subset = (..., slice(None, None, matching.stride), slice(None, None, matching.stride))
        queries = matching.queries[subset].flatten(2)
        true_logits = (queries * true_keys[subset].flatten(2)).sum(1)
        has_match, weight = centres[subset][:, 2:].flatten(2).unbind(1)

        logits = queries.mT @ matching.keys.flatten(2)
        total = total + _mean(weight * (logits.float().logsumexp(2) - true_logits), has_match == 1)
    return total


@torch.no_grad()
def balancing_weights(estimate: Tensor, flow: Tensor, valid: Tensor) -> Tensor:
    """Return loss weights (B, H, W) that are constant within a pair, and fall with its mean error."""
    error, _, counted = _compare(estimate, flow, valid, MAX_FLOW, channels=2)
    means = (_robust(error) * counted).sum((1, 2)) / counted.sum((1, 2)).clamp(min=1)
    return (1 / (means + BALANCE_OFFSET))[:, None, None].expand_as(error)


def _robust(error: Tensor) -> Tensor:
    return (error + 0.05) ** 0.7


def _at_cells(maps: Tensor, grid: Tensor) -> tuple[Tensor, int]:
    """Sample maps (B, C, H, W) at the cell centres of a pyramid level (B, C', h, w); also return a cell's side."""
    cell = 2 ** round(math.log2(maps.shape[-1] / grid.shape[-1]))
    whole = pad_to(maps, round_up((maps.shape[-2], maps.shape[-1]), cell))
    return F.interpolate(whole, size=grid.shape[-2:], mode="bilinear"), cell


def _compare(
    estimate: Tensor, flow: Tensor, valid: Tensor, max_flow: float, channels: int
) -> tuple[Tensor, Tensor, Tensor]:
    """Return |du| + |dv|, the last channel and what counts, each (B, H, W); the first two are constant where not."""
    batch, _, *size = estimate.shape
    if (
        estimate.shape[1] != channels
        or flow.shape != (batch, 2, *size)
        or valid.shape != (batch, *size)
        or valid.dtype != torch.bool
    ):
        raise ValueError(
            f"expected an estimate (B, {channels}, H, W), flow (B, 2, H, W) and valid (B, H, W) bool, got "
            f"{tuple(estimate.shape)}, {tuple(flow.shape)} and {tuple(valid.shape)} {valid.dtype}"
        )
    estimate = at_least_float32(estimate)
    flow = at_least_float32(flow)
    counted = valid & flow.isfinite().all(1) & (lengths(flow) < max_flow)
    # Replaced before anything is computed: the gradient of 0 · NaN would be NaN.
    estimate, flow = (torch.where(counted[:, None], values, 0.0) for values in (estimate, flow))
    return (estimate[:, :2] - flow).abs().sum(1), estimate[:, -1], counted


def _mean(values: Tensor, counted: Tensor) -> Tensor:
    return torch.where(counted, values, 0.0).sum() / counted.sum().clamp(min=1)


# Losses without labels


class FrameLosses:
    """The losses of flow between two frames, both ways at once; `gamma` is that of `sequence_l1`."""

    def __init__(self, settings: UnsupervisedSettings, gamma: float, normalisation: Normalisation) -> None:
        self.settings = settings
        self.gamma = gamma
        self.normalisation = normalisation

    def both_ways(self, batch: Mapping[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Return the pairs of a batch and, behind them, the same back in time: source and target (2B, 3, H, W)."""
        source = batch["source"]
        target = batch["target"]
        return torch.cat([source, target]), torch.cat([target, source])

    def recolored(self, source: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
        """Change the colours of pairs (2B, 3, H, W), a pair's frames alike both ways; drawn by torch's generator."""
        pairs = len(source) // 2
        turns = (torch.rand(pairs) - 0.5).repeat(2).numpy()
        order = torch.rand(pairs, 3).argsort(1).repeat(2, 1)
        order = to_device(order, source.device)[:, :, None, None]
        changed = [
            turn_hue(torch.gather((255 * self.pixels(frames)).round(), 1, order.expand_as(frames)), turns)
            for frames in (source, target)
        ]
        first, second = (normalise(frames, self.normalisation) for frames in changed)
        return first, second

    def pixels(self, frames: Tensor) -> Tensor:
        """Return normalised frames (B, 3, H, W) in [0, 1] again."""
        return self.normalisation.undo(frames).clamp(0, 1)

    def of(self, frames: tuple[Tensor, Tensor], estimates: list[Tensor], done: float) -> StepOutput:
        """Tell how well flow explains frames.

        Args:
            frames: Source and target (2B, 3, H, W) normalised, the second half back in time.
            estimates: Flow between them, (2B, 2, H, W) each, first to last.
            done: Share of the run that is over.

        Returns:
            The losses `photometric` and `smoothness`; as a diagnostic `visible`, the share of pixels that count.
        """
        settings = self.settings
        last = estimates[-1].detach()
        source, target = (self.pixels(each.float()) for each in frames)
        occlusion = settings.occlusion if done >= settings.occlusion_from else "none"
        seen = visibility(last, back(last), occlusion, ignore_large=settings.ignore_large_occlusion)
        errors, changes = estimate_losses(
            source,
            target,
            [estimate.float() for estimate in estimates],
            seen,
            gamma=self.gamma,
            order=settings.smoothness_order,
            scales=settings.scales,
        )
        losses = {"photometric": settings.photometric * errors, "smoothness": settings.smoothness * changes}
        return StepOutput(losses, {"visible": seen.mean()})

    def without_border(self, frames: tuple[Tensor, Tensor]) -> tuple[tuple[Tensor, Tensor], int]:
        """Return both frames as the student of self-supervision sees them, and what was cut."""
        (source, cut), (target, _) = (cut_border(each, self.settings.cut) for each in frames)
        return (source, target), cut

    def agreement(self, student: Tensor, teacher: Tensor, cut: int, done: float) -> Tensor:
        """Return the weighted loss of self-supervision, of flow (2B, 2, H, W) both ways."""
        student = student.float()
        teacher = teacher.detach().float()
        error = self_supervision(
            (student, back(student.detach())),
            (teacher, back(teacher)),
            cut,
            over_all=self.settings.divide_by_all_pixels,
        )
        return self.settings.ramp(done) * error


def back(flow: Tensor) -> Tensor:
    """Return for every pair of a batch both ways (2B, ...) the flow of the other way."""
    return flow.roll(len(flow) // 2, 0)
