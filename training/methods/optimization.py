"""Optimization for pretraining and finetuning: schedules, optimizer settings, parameter groups, gradient clipping."""

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Annotated, Any, ClassVar, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

from midway_hub import MidwayNetwork
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.engine.protocol import RunLength

# Parts of the names of parameter groups
MATRICES = "matrices"  # two or more dimensions, including tokens and position embeddings: with weight decay
VECTORS = "vectors"  # all other parameters: without weight decay
NEW = "_new"  # parameters that start from scratch in a run that continues from a checkpoint

BODY = ("student", "teacher", "dynamics")  # submodules of a `MidwayNetwork` that `body_scale` applies to


# Schedules


def cosine(step: float, *, start: float, end: float, steps: float) -> float:
    """Return the value of a cosine schedule from `start` at step 0 to `end` at `steps`; it is constant afterwards."""
    progress = min(step / steps, 1.0) if steps else 1.0
    return end + (start - end) * (1 + math.cos(math.pi * progress)) / 2


def warmup_cosine(
    step: float, *, peak: float, end: float, warmup: float, steps: float, reached: float | None = None
) -> float:
    """Return the value of a schedule with a linear warm-up from 0, followed by cosine decay.

    Args:
        step: Optimizer step, from 0.
        peak: Value at the start of the cosine.
        end: Value at the end of the cosine.
        warmup: Number of warm-up steps.
        steps: Length of the schedule, including the warm-up.
        reached: Step at which the linear ramp reaches `peak`; default: `warmup`, the first step of the cosine.
    """
    if step < warmup:
        peak_step = warmup if reached is None else reached
        return peak * step / peak_step if step else 0.0  # `peak_step` can be 0
    return cosine(step - warmup, start=peak, end=end, steps=steps - warmup)


# Optimizers

OptimizerName = Literal["adamw", "muon"]
Beta = Annotated[float, Field(ge=0, lt=1)]


def adaptive_optimizer(
    name: OptimizerName, groups: list[dict[str, Any]], *, lr: float, betas: tuple[float, float], eps: float = 1e-8
) -> Optimizer:
    """Build AdamW or Muon over parameter groups, which set their own weight decay."""
    if name == "muon":  # without `foreach`, a CPU loops over the many small vectors in Python
        return Muon(groups, lr=lr, betas=betas, eps=eps, foreach=True)
    return AdamW(groups, lr=lr, betas=betas, eps=eps)


# Settings of pretraining; a method's settings inherit from one or more of these classes


class MethodSettings(Settings):
    """Optimization hyperparameters that every pretraining method has."""

    lr_rule: ClassVar[Literal["linear", "sqrt", "absolute"]] = "linear"
    """How the learning rate scales with the batch size."""

    reference_batch: ClassVar[int] = 256
    """Batch size that `base_lr` refers to."""

    clips: ClassVar[Literal["tensor", "owner"]] = "tensor"
    """Whether `clip` applies per tensor or per part of the network (encoder, dynamics, ...)."""

    name: str
    """Name of the method."""

    base_lr: float = Field(5e-4, gt=0)
    """Peak learning rate at the reference batch size (256, unless the method's paper has another rule)."""

    min_lr: float = Field(1e-6, ge=0)
    """Learning rate at the end of the run."""

    warmup_epochs: int | float = Field(10, ge=0)
    """Epochs of learning rate warm-up from 0, capped at the run length."""

    weight_decay: float = Field(0.04, ge=0)
    """Initial weight decay, applied to parameters with two or more dimensions."""

    clip: float | None = Field(None, gt=0)
    """Maximum gradient norm (per tensor or per part, depending on the method); null disables clipping."""

    def peak_learning_rate(self, batch_size: int) -> float:
        """Return `base_lr` scaled to a batch size according to `lr_rule`."""
        ratio = batch_size / self.reference_batch
        return self.base_lr * {"linear": ratio, "sqrt": ratio**0.5, "absolute": 1.0}[self.lr_rule]

    def explained_learning_rate(self, batch_size: int) -> str:
        """Return the formula of `peak_learning_rate` as text, such as `method.base_lr 0.0005 x 200/256`."""
        ratio = f"{batch_size}/{self.reference_batch}"
        factor = {"linear": f" x {ratio}", "sqrt": f" x sqrt({ratio})", "absolute": ", not scaled by batch size"}
        return f"method.base_lr {self.base_lr:g}{factor[self.lr_rule]}"

    def warmup_steps(self, run_length: RunLength) -> int:
        """Return the length of the warm-up in optimizer steps, capped at the run length."""
        return min(round(self.warmup_epochs * run_length.steps_per_epoch), run_length.steps)

    def scheduled_steps(self, run_length: RunLength) -> float:
        """Return the length of the schedules in optimizer steps."""
        return run_length.steps

    def learning_rate(self, step: float, run_length: RunLength, *, peak: float, reached: float | None = None) -> float:
        """Return the learning rate at a step; see `warmup_cosine`."""
        warmup = self.warmup_steps(run_length)
        steps = self.scheduled_steps(run_length)
        return warmup_cosine(step, peak=peak, end=self.min_lr, warmup=warmup, steps=steps, reached=reached)

    def decay(self, step: float, run_length: RunLength) -> float:
        """Return the weight decay at a step; it is constant by default."""
        return self.weight_decay

    def make_optimizer(self, groups: list[dict[str, Any]], lr: float) -> Optimizer:
        """Build the optimizer over the result of `parameter_groups`."""
        raise NotImplementedError


class AdamWSettings(MethodSettings):
    """Hyperparameters of AdamW, with linear warm-up and cosine decay of the learning rate."""

    optimizer: OptimizerName = "adamw"
    """`muon` orthogonalises the updates of weight matrices, with which a small network learns faster."""

    betas: tuple[Beta, Beta] = (0.9, 0.999)
    """AdamW's betas."""

    eps: float = Field(1e-8, gt=0)
    """AdamW's epsilon."""

    def make_optimizer(self, groups: list[dict[str, Any]], lr: float) -> Optimizer:
        return adaptive_optimizer(self.optimizer, groups, lr=lr, betas=self.betas, eps=self.eps)


class DecaySchedule(AdamWSettings):
    """AdamW with a cosine schedule for the weight decay, as in DINO."""

    weight_decay_end: float = Field(0.4, ge=0)
    """Final weight decay, reached on a cosine schedule."""

    def decay(self, step: float, run_length: RunLength) -> float:
        return cosine(step, start=self.weight_decay, end=self.weight_decay_end, steps=self.scheduled_steps(run_length))


class PlannedLonger(AdamWSettings):
    """AdamW with schedules that are longer than the run, so that training stops before they end."""

    planned: float = Field(1.0, ge=1)
    """Length of all schedules (learning rate, weight decay, teacher momentum), as a multiple of the run length."""

    def scheduled_steps(self, run_length: RunLength) -> float:
        return run_length.steps * self.planned


class SgdSettings(MethodSettings):
    """Hyperparameters of SGD with momentum, with cosine or step decay of the learning rate."""

    optimizer: Literal["sgd", "adamw", "muon"] = "sgd"
    """A ViT learns much faster with `adamw` or `muon`, which need a far lower `base_lr`."""

    momentum: float = Field(0.9, ge=0, lt=1)
    """SGD momentum. For the other optimizers it is the first beta, and the second is 0.95."""

    milestones: tuple[float, ...] = ()
    """Fractions of the run at which the learning rate is divided by 10; empty: cosine decay to `min_lr`."""

    def learning_rate(self, step: float, run_length: RunLength, *, peak: float, reached: float | None = None) -> float:
        if not self.milestones:
            return super().learning_rate(step, run_length, peak=peak, reached=reached)

        warmup = self.warmup_steps(run_length)
        milestones_passed = sum(step >= milestone * run_length.steps for milestone in self.milestones)
        return peak * (step / warmup if step < warmup else 0.1**milestones_passed)

    def make_optimizer(self, groups: list[dict[str, Any]], lr: float) -> Optimizer:
        if self.optimizer == "sgd":
            return SGD(groups, lr=lr, momentum=self.momentum)
        return adaptive_optimizer(self.optimizer, groups, lr=lr, betas=(self.momentum, 0.95))


class TeacherSettings(MethodSettings):
    """Hyperparameters of an EMA teacher whose momentum rises to 1."""

    teacher_momentum: float = Field(0.996, ge=0, le=1)
    """Initial EMA momentum of the teacher; it rises to 1 on a cosine schedule."""

    def momentum_at(self, step: float, steps: float) -> float:
        """Return the teacher's momentum at `step` of a schedule of length `steps`."""
        return cosine(step, start=self.teacher_momentum, end=1.0, steps=steps)


class ConstantTeacherSettings(MethodSettings):
    """Hyperparameters of an EMA teacher with constant momentum."""

    teacher_momentum: float = Field(0.99, ge=0, le=1)
    """EMA momentum of the teacher."""

    def momentum_at(self, step: float, steps: float) -> float:
        return self.teacher_momentum


# Settings and optimizer of finetuning


class OptimizationSettings(Settings):
    """Optimization hyperparameters of finetuning. The defaults are those of CroCo v2's flow finetuning."""

    optimizer: OptimizerName = "adamw"
    """`muon` orthogonalises the updates of matrices; for heads that are trained from random weights."""

    lr: float = Field(2e-5, gt=0)
    """Peak learning rate, not scaled by batch size."""

    min_lr: float = Field(0.0, ge=0)
    """Learning rate at the end of the run."""

    schedule: Literal["cosine", "poly"] = "cosine"
    """Decay after the peak: cosine, or linear (mmsegmentation's poly with power 1)."""

    planned: float = Field(1.0, ge=1)
    """Length of the schedule, as a multiple of the run length."""

    warmup_epochs: float | None = Field(1.0, ge=0)
    """Epochs of linear learning rate warm-up. Set exactly one of this and `warmup_steps`."""

    warmup_steps: int | None = Field(None, ge=0)
    """Optimizer steps of linear learning rate warm-up."""

    warmup_start: float = Field(0.0, ge=0, le=1)
    """Learning rate at the start of the warm-up, as a fraction of the peak (mmsegmentation: 1e-6)."""

    weight_decay: float = Field(0.05, ge=0)
    """Weight decay, applied to parameters with two or more dimensions."""

    betas: tuple[Beta, Beta] = (0.9, 0.95)
    """AdamW's betas."""

    layer_decay: float = Field(1.0, gt=0, le=1)
    """Layer-wise learning rate decay: each block's rate is this factor times the next block's; 1 disables it."""

    body_scale: float = Field(1.0, gt=0)
    """Learning rate multiplier of the encoder and dynamics relative to the head, on top of `layer_decay`."""

    clip: float | None = Field(None, gt=0)
    """Maximum global gradient norm; null disables clipping."""

    @model_validator(mode="after")
    def _check_warmup(self) -> OptimizationSettings:
        if (self.warmup_epochs is None) == (self.warmup_steps is None):
            raise ValueError(
                f"set exactly one of warmup_epochs and warmup_steps, got {self.warmup_epochs} and "
                f"{self.warmup_steps}; set the other to null"
            )
        return self

    def make_optimizer(self, groups: list[dict[str, Any]]) -> Optimizer:
        """Build the optimizer over parameter groups, which set their own weight decay."""
        return adaptive_optimizer(self.optimizer, groups, lr=self.lr, betas=self.betas)

    def rising_steps(self, run_length: RunLength) -> int:
        """Return the length of the warm-up in optimizer steps, capped at the run length."""
        steps_from_epochs = round((self.warmup_epochs or 0) * run_length.steps_per_epoch)
        return min(steps_from_epochs if self.warmup_steps is None else self.warmup_steps, run_length.steps)

    def learning_rate(self, step: int, run_length: RunLength) -> float:
        """Return the learning rate of an optimizer step, counted from 0, before layer decay."""
        warmup = self.rising_steps(run_length)
        steps = run_length.steps * self.planned
        if step < warmup:
            return self.lr * (self.warmup_start + (1 - self.warmup_start) * step / warmup)
        if self.schedule == "cosine":
            return warmup_cosine(step, peak=self.lr, end=self.min_lr, warmup=warmup, steps=steps)

        # "poly" with power 1: linear decay
        remaining = 1 - (step - warmup) / max(1, steps - warmup)
        return self.min_lr + (self.lr - self.min_lr) * max(0.0, remaining)


class Muon(AdamW):
    """Muon (Jordan et al., 2024) for weight matrices and convolutions, and AdamW for all other parameters.

    Muon's updates are scaled so that both can share a learning rate. `torch.optim.Muon` is not used because it does not
    accept convolutions, and computes in bfloat16, which most CPUs emulate slowly.
    """

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        muon_gradients = {}
        for group in self.param_groups:
            # Vectors, and matrices with fewer than 8 rows or columns, are left to AdamW.
            weights_by_shape = defaultdict(list)
            for weight in group["params"]:
                if weight.grad is not None and weight.ndim >= 2 and min(len(weight), weight.shape[1:].numel()) >= 8:
                    weights_by_shape[weight.shape].append(weight)
                    muon_gradients[weight] = weight.grad
            for weights in weights_by_shape.values():
                self._update(weights, group)

        # Hide the gradients, so that AdamW skips these weights.
        for weight in muon_gradients:
            weight.grad = None
        super().step(closure)
        for weight, gradient in muon_gradients.items():
            weight.grad = gradient

    def _update(self, weights: list[Tensor], group: Mapping[str, Any]) -> None:
        """Update weights of one shape, as a batch."""
        for weight in weights:
            if not self.state[weight]:
                # `step` is unused, but AdamW cannot load a state without it.
                self.state[weight].update(step=torch.tensor(0.0), momentum=torch.zeros_like(weight))

        beta = group["betas"][0]
        gradients = [weight.grad for weight in weights]
        momenta = [self.state[weight]["momentum"] for weight in weights]
        torch._foreach_lerp_(momenta, gradients, 1 - beta)
        if not group["lr"]:  # pretrained weights rest during a head's warm-up
            return

        # Nesterov momentum; a convolution is flattened to a matrix.
        updates = torch.stack(torch._foreach_lerp(gradients, momenta, beta))
        matrices = _orthogonalise(updates.flatten(2))

        # Decoupled weight decay, then the update, scaled to the size of AdamW's
        step_size = 0.2 * max(matrices.shape[1:]) ** 0.5 * group["lr"]
        torch._foreach_mul_(weights, 1 - group["lr"] * group["weight_decay"])
        torch._foreach_sub_(weights, matrices.reshape(updates.shape).unbind(), alpha=step_size)


def _orthogonalise(matrices: Tensor) -> Tensor:
    """Move all singular values of matrices (N, rows, columns) towards 1, by Newton-Schulz iterations."""
    if matrices.shape[1] > matrices.shape[2]:  # the transpose has a smaller Gram matrix
        return _orthogonalise(matrices.mT).mT

    matrices = matrices / (torch.linalg.matrix_norm(matrices, keepdim=True) + 1e-12)
    for _ in range(5):
        gram = matrices @ matrices.mT
        matrices = matrices.baddbmm(gram.baddbmm(gram, gram, beta=-4.775, alpha=2.0315), matrices, beta=3.4445)
    return matrices


# Parameter groups


@dataclass(frozen=True)
class Continued:
    """Learning rate adjustments for pretraining that continues from a checkpoint.

    Attributes:
        new: Names of the parameters that start from scratch.
        alone: Number of initial optimizer steps that train only the new parameters; 0 if there are none.
        rising: Number of steps after those, over which the loaded parameters warm up to the full learning rate.
        scales: Learning rate multipliers by parameter name; the default is 1.
    """

    new: frozenset[str] = frozenset()
    alone: int = 0
    rising: int = 0
    scales: Mapping[str, float] = field(default_factory=dict)

    def is_frozen(self, step: int) -> bool:
        """Return whether the loaded parameters are still frozen at a step."""
        return step < self.alone

    def share(self, group: str, step: int) -> float:
        """Return the fraction of the scheduled learning rate that the named parameter group gets at a step."""
        if not self.alone or NEW in group:
            return 1.0
        if not self.rising:
            return float(step >= self.alone)
        return min(1.0, max(0, step - self.alone) / self.rising)


FROM_SCRATCH = Continued()


def parameter_groups(network: nn.Module, continued: Continued = FROM_SCRATCH) -> list[dict[str, Any]]:
    """Sort the trainable parameters of a pretraining network into named optimizer groups.

    A group is named `<owner>_matrices` or `<owner>_vectors`; see `owned_parameters`. Parameters that are new in a
    continued run get the suffix `_new`. Those with a learning rate multiplier get it as a suffix, such as `_x0.81`.

    Args:
        network: It may define `lr_scale(name)`, a parameter's learning rate multiplier; the default is 1.
        continued: The new parameters and further multipliers of a run that continues from a checkpoint.

    Returns:
        The non-empty groups, each with `name`, `params` and a `weight_decay` of 0, which `Method.schedule` overwrites
        for matrices.
    """
    parameters = owned_parameters(network)
    lr_scale = getattr(network, "lr_scale", lambda name: 1.0)

    # The groups without a suffix come first, in a fixed order.
    owners = dict.fromkeys(owner for owner, _, _ in parameters)
    groups: dict[str, list[nn.Parameter]] = {f"{owner}_{kind}": [] for owner in owners for kind in (MATRICES, VECTORS)}

    for owner, name, parameter in parameters:
        scale = lr_scale(name) * continued.scales.get(name, 1.0)
        group = f"{owner}_{MATRICES if parameter.ndim >= 2 else VECTORS}"
        if name in continued.new:
            group += NEW
        if scale != 1:
            group += f"_x{scale:.6g}"
        groups.setdefault(group, []).append(parameter)
    return [{"name": name, "params": params, "weight_decay": 0.0} for name, params in groups.items() if params]


def parse_lr_scale(group: str) -> float:
    """Return the learning rate multiplier in a group's name: 0.81 for `student_matrices_x0.81`, 1 if it has none."""
    return float(group.rpartition("_x")[2]) if "_x" in group else 1.0


def owned_parameters(network: nn.Module) -> list[tuple[str, str, nn.Parameter]]:
    """List the trainable parameters of a network as (owner, name, parameter).

    The owner is the part of the network by which parameters are grouped and gradients are clipped. A network may define
    `owner(name)`. By default it is `dynamics` within a submodule of that name, and `student` elsewhere.
    """

    def default_owner(name: str) -> str:
        return "dynamics" if "dynamics" in name.split(".") else "student"

    owner = getattr(network, "owner", default_owner)
    return [(owner(name), name, parameter) for name, parameter in network.named_parameters() if parameter.requires_grad]


def layer_groups(model: MidwayNetwork, others: nn.Module | None, settings: OptimizationSettings) -> list[dict]:
    """Sort the trainable parameters of finetuning into optimizer groups, by layer and by whether weight decay applies.

    A layer's learning rate is multiplied by `layer_decay` once for every layer above it; see `layer_of`.

    Args:
        model: The network that is finetuned.
        others: Auxiliary modules that are trained with it but not exported. They count as the last layer.
        settings: Provides `layer_decay`, `body_scale` and `weight_decay`.

    Returns:
        Groups with `name`, `params`, `weight_decay` and `scale`, the learning rate multiplier.
    """
    named_parameters = list(model.named_parameters())
    if others is not None:
        named_parameters += others.named_parameters()

    groups: dict[str, dict] = {}
    last = model.config.depth + 1
    external_layers = _external_layers(model.student) if isinstance(model.student, ExternalEncoder) else {}
    for name, parameter in named_parameters:
        if not parameter.requires_grad:
            continue
        layer = external_layers.get(parameter, layer_of(name, last))
        is_matrix = parameter.ndim >= 2
        is_scaled_body = settings.body_scale != 1 and name.split(".")[0] in BODY

        key = f"layer_{layer}_{'body_' if is_scaled_body else ''}{MATRICES if is_matrix else VECTORS}"
        scale = settings.layer_decay ** (last - layer) * (settings.body_scale if is_scaled_body else 1.0)
        decay = settings.weight_decay if is_matrix else 0.0
        group = groups.setdefault(key, {"name": key, "params": [], "weight_decay": decay, "scale": scale})
        group["params"].append(parameter)
    return list(groups.values())


def _external_layers(encoder: ExternalEncoder) -> dict[nn.Parameter, int]:
    """Number the parameters of another library's model as `layer_of` does, whatever their names are."""
    layers = {parameter: index + 1 for index, block in enumerate(encoder.blocks) for parameter in block.parameters()}
    embeddings = takewhile(lambda parameter: parameter not in layers, encoder.parameters())
    return dict.fromkeys(embeddings, 0) | layers


def layer_of(name: str, last: int) -> int:
    """Return the layer index of a `MidwayNetwork` parameter for layer-wise decay, numbered as in mmsegmentation.

    The patch embedding, position embedding, CLS token and register tokens are layer 0, and encoder block i is layer
    i + 1. Everything else, including the dynamics and heads, is layer `last`.
    """
    owner, *rest = name.split(".")
    if owner not in ("student", "teacher") or not rest:
        return last
    if rest[0] in ("patch_embed", "pos_embed", "cls_token", "reg_token"):
        return 0
    return int(rest[1]) + 1 if rest[0] == "blocks" else last


def layer_scales(encoder: nn.Module, decay: float) -> dict[str, float]:
    """Compute an encoder's learning rate multipliers for layer-wise decay.

    Args:
        encoder: A `MidwayNetwork`, whose dynamics keep the full learning rate, or a convolutional encoder.
        decay: Learning rate of each ViT block or convolutional stage relative to the next one.

    Returns:
        Multipliers by parameter name. Parameters of the last layer, whose multiplier is 1, are left out.
    """
    names = [name for name, _ in encoder.named_parameters()]
    if isinstance(encoder, MidwayNetwork):
        last = encoder.config.depth + 1
        exponents = {name: last - layer_of(name, last) for name in names}
    else:
        # A timm stage ends with the last parameter of the module that outputs its feature map.
        stage_ends = []
        for module in encoder.body.feature_info.module_name():
            prefixes = (f"body.{module}.", f"body.{module.replace('.', '_')}.")  # timm may flatten nested names
            indices = [index for index, name in enumerate(names) if name.startswith(prefixes)]
            if indices:
                stage_ends.append(indices[-1])
        exponents = {name: sum(end >= index for end in stage_ends) for index, name in enumerate(names)}
    return {name: decay**exponent for name, exponent in exponents.items() if exponent}


# Gradient clipping


@torch.no_grad()
def clip_per_tensor(gradients: Sequence[Tensor], maximum: float | None) -> dict[str, Tensor]:
    """Clip the L2 norm of each gradient separately, without synchronising with the device.

    Args:
        gradients: Modified in place.
        maximum: Largest norm allowed. With None, the gradients are only measured.

    Returns:
        `norm`, the total norm before clipping. Unless `maximum` is None, also `clipped`, the fraction of the tensors
        that were scaled down.
    """
    norms = torch.stack(torch._foreach_norm(gradients))
    statistics = {"norm": torch.linalg.vector_norm(norms)}
    if maximum is not None:
        torch._foreach_mul_(gradients, list((maximum / (norms + 1e-6)).clamp(max=1.0).unbind()))
        statistics["clipped"] = (norms > maximum).float().mean()
    return statistics


@torch.no_grad()
def clip_total_norm(gradients: Sequence[Tensor], maximum: float | None) -> dict[str, Tensor]:
    """Clip the total L2 norm of gradients by one common factor. Arguments and results are as in `clip_per_tensor`."""
    norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(gradients)))
    statistics = {"norm": norm}
    if maximum is not None:
        torch._foreach_mul_(gradients, (maximum / (norm + 1e-6)).clamp(max=1.0))
        statistics["clipped"] = (norm > maximum).float()
    return statistics
