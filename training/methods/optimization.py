"""Optimizers of pretraining and finetuning: learning rate, weight decay, parameter groups, clipping."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field, field_validator, model_validator
from torch import Tensor, nn
from torch.optim import SGD, AdamW, Optimizer

from midway_hub import MidwayNetwork
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.engine.protocol import RunLength

MATRICES, VECTORS = "matrices", "vectors"
"""Parameters of two or more dimensions, tokens and position embeddings included, which decay; and others."""
NEW = "_new"  # what the names of groups of new parameters hold, beside trained ones
BODY = ("student", "teacher", "dynamics")


def cosine(step: float, *, start: float, end: float, steps: float) -> float:
    """Go from `start` at step 0 to `end` at `steps` along half a cosine, and stay there."""
    progress = min(step / steps, 1.0) if steps else 1.0
    return end + (start - end) * (1 + math.cos(math.pi * progress)) / 2


def warmup_cosine(
    step: float, *, peak: float, end: float, warmup: float, steps: float, reached: float | None = None
) -> float:
    """Rise linearly from 0 to `peak` over `warmup` steps, then follow a cosine to `end` at `steps`.

    `reached` is the step of the straight line that is at `peak`; default: `warmup`, the first step of the cosine.
    """
    if step < warmup:
        return peak * step / (warmup if reached is None else reached) if step else 0.0
    return cosine(step - warmup, start=peak, end=end, steps=steps - warmup)


class MethodSettings(Settings):
    """Optimization of a pretraining method: what every one has."""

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
        share = batch_size / self.reference_batch
        return self.base_lr * {"linear": share, "sqrt": share**0.5, "absolute": 1.0}[self.lr_rule]

    def explained_learning_rate(self, batch_size: int) -> str:
        """Return the formula behind the peak learning rate."""
        share = f"{batch_size}/{self.reference_batch}"
        factor = {"linear": f" x {share}", "sqrt": f" x sqrt({share})", "absolute": ", not scaled by batch size"}
        return f"method.base_lr {self.base_lr:g}{factor[self.lr_rule]}"

    def warmup_steps(self, run_length: RunLength) -> int:
        return min(round(self.warmup_epochs * run_length.steps_per_epoch), run_length.steps)

    def scheduled_steps(self, run_length: RunLength) -> float:
        """Return the optimizer steps after which schedules reach their end."""
        return run_length.steps

    def learning_rate(self, step: float, run_length: RunLength, *, peak: float, reached: float | None = None) -> float:
        """Return the learning rate at a step; see `warmup_cosine`."""
        warmup, steps = self.warmup_steps(run_length), self.scheduled_steps(run_length)
        return warmup_cosine(step, peak=peak, end=self.min_lr, warmup=warmup, steps=steps, reached=reached)

    def decay(self, step: float, run_length: RunLength) -> float:
        return self.weight_decay

    def make_optimizer(self, groups: list[dict[str, Any]], lr: float) -> Optimizer:
        raise NotImplementedError


class AdamWSettings(MethodSettings):
    """Numbers of AdamW with a warm-up and a cosine."""

    betas: tuple[float, float] = (0.9, 0.999)
    """AdamW's betas."""

    eps: float = Field(1e-8, gt=0)
    """AdamW's epsilon."""

    @field_validator("betas")
    @classmethod
    def _betas_are_rates(cls, betas: tuple[float, float]) -> tuple[float, float]:
        if not all(0 <= beta < 1 for beta in betas):
            raise ValueError(f"betas must be at least 0 and below 1, got {betas}")
        return betas

    def make_optimizer(self, groups: list[dict[str, Any]], lr: float) -> Optimizer:
        return AdamW(groups, lr=lr, betas=self.betas, eps=self.eps)


class DecaySchedule(AdamWSettings):
    """AdamW whose weight decay grows along a cosine, as in DINO."""

    weight_decay_end: float = Field(0.4, ge=0)
    """Final weight decay, reached on a cosine schedule."""

    def decay(self, step: float, run_length: RunLength) -> float:
        return cosine(step, start=self.weight_decay, end=self.weight_decay_end, steps=self.scheduled_steps(run_length))


class PlannedLonger(AdamWSettings):
    """AdamW whose schedules are planned for a longer run, and stop before their end."""

    planned: float = Field(1.0, ge=1)
    """Length of all schedules (learning rate, weight decay, teacher momentum), as a multiple of the run length."""

    def scheduled_steps(self, run_length: RunLength) -> float:
        return run_length.steps * self.planned


class SgdSettings(MethodSettings):
    """Numbers of SGD with momentum."""

    momentum: float = Field(0.9, ge=0, lt=1)
    """SGD momentum."""

    milestones: tuple[float, ...] = ()
    """Fractions of the run at which the learning rate is divided by 10; empty: cosine decay to `min_lr`."""

    def learning_rate(self, step: float, run_length: RunLength, *, peak: float, reached: float | None = None) -> float:
        if not self.milestones:
            return super().learning_rate(step, run_length, peak=peak, reached=reached)
        warmup = self.warmup_steps(run_length)
        passed = sum(step >= share * run_length.steps for share in self.milestones)
        return peak * (step / warmup if step < warmup else 0.1**passed)

    def make_optimizer(self, groups: list[dict[str, Any]], lr: float) -> Optimizer:
        return SGD(groups, lr=lr, momentum=self.momentum)


class TeacherSettings(MethodSettings):
    """Numbers of a moving average of the network."""

    teacher_momentum: float = Field(0.996, ge=0, le=1)
    """Initial EMA momentum of the teacher; it rises to 1 on a cosine schedule."""

    def momentum_at(self, step: float, steps: float) -> float:
        """Return the teacher's momentum at a step of a schedule of so many."""
        return cosine(step, start=self.teacher_momentum, end=1.0, steps=steps)


class ConstantTeacherSettings(MethodSettings):
    """Numbers of a moving average that always moves as fast."""

    teacher_momentum: float = Field(0.99, ge=0, le=1)
    """EMA momentum of the teacher."""

    def momentum_at(self, step: float, steps: float) -> float:
        return self.teacher_momentum


class OptimizationSettings(Settings):
    """Optimization of finetuning. The defaults are those of CroCo v2's flow finetuning."""

    optimizer: Literal["adamw", "muon"] = "adamw"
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

    betas: tuple[float, float] = (0.9, 0.95)
    """AdamW's betas."""

    layer_decay: float = Field(1.0, gt=0, le=1)
    """Layer-wise learning rate decay: each block's rate is this factor times the next block's; 1 disables it."""

    body_scale: float = Field(1.0, gt=0)
    """Learning rate multiplier of the encoder and dynamics relative to the head, on top of `layer_decay`."""

    clip: float | None = Field(None, gt=0)
    """Maximum global gradient norm; null disables clipping."""

    @model_validator(mode="after")
    def _one_warmup(self) -> OptimizationSettings:
        if (self.warmup_epochs is None) == (self.warmup_steps is None):
            raise ValueError(
                f"set exactly one of warmup_epochs and warmup_steps, got {self.warmup_epochs} and "
                f"{self.warmup_steps}; set the other to null"
            )
        return self

    def rising_steps(self, run_length: RunLength) -> int:
        """Return the optimizer steps of the warm-up."""
        epochs = round((self.warmup_epochs or 0) * run_length.steps_per_epoch)
        return min(epochs if self.warmup_steps is None else self.warmup_steps, run_length.steps)

    def learning_rate(self, step: int, run_length: RunLength) -> float:
        """Return the learning rate of an optimizer step, counted from 0, before layer decay."""
        rising, steps = self.rising_steps(run_length), run_length.steps * self.planned
        if step < rising:
            return self.lr * (self.warmup_start + (1 - self.warmup_start) * step / rising)
        if self.schedule == "cosine":
            return warmup_cosine(step, peak=self.lr, end=self.min_lr, warmup=rising, steps=steps)
        left = 1 - (step - rising) / max(1, steps - rising)
        return self.min_lr + (self.lr - self.min_lr) * max(0.0, left)


class Muon(AdamW):
    """Muon (Jordan et al., 2024) for matrices and convolutions, scaled to AdamW's rates; AdamW for the rest.

    torch's own takes no convolutions and computes in bfloat16, which most CPUs emulate slowly.
    """

    @torch.no_grad()
    def step(self, closure: Any = None) -> Any:
        taken = {}
        for group in self.param_groups:
            for weight in group["params"]:
                if weight.grad is None or weight.ndim < 2 or min(len(weight), weight[0].numel()) < 8:
                    continue
                state = self.state[weight]
                if not state:
                    state.update(step=torch.tensor(0.0), momentum=torch.zeros_like(weight))  # AdamW loads no less
                momentum = state["momentum"].lerp_(weight.grad, 1 - group["betas"][0])
                x = weight.grad.lerp(momentum, group["betas"][0]).flatten(1)
                x = x / (x.norm() + 1e-12)
                for _ in range(5):  # Newton-Schulz: all singular values towards 1
                    gram = x @ x.T
                    x = 3.4445 * x + (-4.775 * gram + 2.0315 * gram @ gram) @ x
                weight.mul_(1 - group["lr"] * group["weight_decay"])
                weight.sub_(x.view(weight.shape), alpha=0.2 * max(x.shape) ** 0.5 * group["lr"])
                taken[weight], weight.grad = weight.grad, None
        super().step(closure)
        for weight, gradient in taken.items():
            weight.grad = gradient


@dataclass(frozen=True)
class Continued:
    """How the learning rate of pretraining from a checkpoint differs from that of a run from random weights."""

    new: frozenset[str] = frozenset()  # names of the parameters that start from scratch
    alone: int = 0  # optimizer steps in which they alone are trained; 0 where there are none
    rising: int = 0  # steps in which the others' learning rate then rises to theirs
    scales: Mapping[str, float] = field(default_factory=dict)  # factors of the rate by parameter, where they are not 1

    def rests(self, step: int) -> bool:
        """Return whether what was trained before stays as it is in a step."""
        return step < self.alone

    def share(self, group: str, step: int) -> float:
        """Return the share of the learning rate that a group of parameters has in a step."""
        if not self.alone or NEW in group:
            return 1.0
        return min(1.0, max(0, step - self.alone) / self.rising) if self.rising else float(step >= self.alone)


FROM_THE_START = Continued()


def parameter_groups(network: nn.Module, continued: Continued = FROM_THE_START) -> list[dict[str, Any]]:
    """Sort the trainable parameters of a pretraining network into named groups for an optimizer.

    Args:
        network: It may say `owner(name)` and `lr_scale(name)` of a parameter: default `student`, or `dynamics` where
            the name has that part, and 1.

    Returns:
        `OWNER_matrices` and `OWNER_vectors` for every owner, as far as they are not empty, those of another rate apart
        (`OWNER_matrices_x0.81`), and those that start from scratch beside trained ones (`OWNER_matrices_new`); each
        with `name`, `params`, and a `weight_decay` of 0.
    """
    owned, lr_scale = owned_parameters(network), getattr(network, "lr_scale", lambda name: 1.0)
    owners = dict.fromkeys(owner for owner, _, _ in owned)
    groups: dict[str, list[nn.Parameter]] = {f"{owner}_{kind}": [] for owner in owners for kind in (MATRICES, VECTORS)}
    for owner, name, parameter in owned:
        scale = lr_scale(name) * continued.scales.get(name, 1.0)
        group = f"{owner}_{MATRICES if parameter.ndim >= 2 else VECTORS}"
        group += (NEW if name in continued.new else "") + ("" if scale == 1 else f"_x{scale:.6g}")
        groups.setdefault(group, []).append(parameter)
    return [{"name": name, "params": params, "weight_decay": 0.0} for name, params in groups.items() if params]


def scale_of(group: str) -> float:
    """Return the factor of the learning rate in the name of a group."""
    return float(group.rpartition("_x")[2]) if "_x" in group else 1.0


def owned_parameters(network: nn.Module) -> list[tuple[str, str, nn.Parameter]]:
    """Return owner, name and tensor of the trainable parameters."""

    def usual(name: str) -> str:
        return "dynamics" if "dynamics" in name.split(".") else "student"

    owner = getattr(network, "owner", usual)
    return [(owner(name), name, parameter) for name, parameter in network.named_parameters() if parameter.requires_grad]


def layer_groups(model: MidwayNetwork, others: nn.Module | None, settings: OptimizationSettings) -> list[dict]:
    """Sort the trainable parameters of finetuning by layer and by whether they decay.

    A layer's rate is `layer_decay` to the number of layers above it; see `layer_of`.

    Args:
        others: Modules that are trained beside it and not exported; they belong to the last layer.

    Returns:
        Groups for AdamW with `name`, `params`, `weight_decay` and `scale`, the factor of the learning rate.
    """
    groups: dict[str, dict] = {}
    last = model.config.depth + 1
    for name, parameter in [*model.named_parameters(), *(others.named_parameters() if others is not None else ())]:
        if not parameter.requires_grad:
            continue
        layer, decays = layer_of(name, last), parameter.ndim >= 2
        body = settings.body_scale != 1 and name.split(".")[0] in BODY
        key = f"layer_{layer}_{'body_' if body else ''}{MATRICES if decays else VECTORS}"
        scale = settings.layer_decay ** (last - layer) * (settings.body_scale if body else 1.0)
        decay = settings.weight_decay if decays else 0.0
        group = groups.setdefault(key, {"name": key, "params": [], "weight_decay": decay, "scale": scale})
        group["params"].append(parameter)
    return list(groups.values())


def layer_of(name: str, last: int) -> int:
    """Return the layer of a parameter of a `MidwayNetwork` by its name, as mmsegmentation counts.

    Patches, positions and CLS token are 0, encoder block i is i + 1, all else (dynamics, heads) is `last`.
    """
    owner, *rest = name.split(".")
    if owner not in ("student", "teacher") or not rest:
        return last
    if rest[0] in ("patch_embed", "pos_embed", "cls_token"):
        return 0
    return int(rest[1]) + 1 if rest[0] == "blocks" else last


def layer_scales(encoder: nn.Module, decay: float) -> dict[str, float]:
    """Return the factors of the learning rate by which layer decay trains an encoder, by name of the parameter.

    Args:
        encoder: A network of the hub, whose dynamics are left out, or a convolutional one.
        decay: Rate of a block (of a stage, of convolutional ones) as a share of the next one's.
    """
    if isinstance(encoder, MidwayNetwork):
        last = encoder.config.depth + 1
        below = {name: last - layer_of(name, last) for name, _ in encoder.named_parameters()}
    else:  # a stage of timm's ends with the module that gives its map
        names = [name for name, _ in encoder.named_parameters()]
        ends = []
        for module in encoder.body.feature_info.module_name():
            inside = tuple(f"body.{way}." for way in (module, module.replace(".", "_")))
            ends += [place for place, name in enumerate(names) if name.startswith(inside)][-1:]
        below = {name: sum(end >= place for end in ends) for place, name in enumerate(names)}
    return {name: decay**steps for name, steps in below.items() if steps}


@torch.no_grad()
def clip_per_tensor(gradients: Sequence[Tensor], maximum: float | None) -> dict[str, Tensor]:
    """Scale every gradient down to a norm of at most `maximum`, each on its own, without waiting for the device.

    Args:
        gradients: Changed in place.
        maximum: Largest norm allowed; None measures only.

    Returns:
        `norm` of all gradients together, before; `clipped`, the share of tensors that were scaled down.
    """
    norms = torch.stack(torch._foreach_norm(gradients))
    measured = {"norm": torch.linalg.vector_norm(norms)}
    if maximum is not None:
        torch._foreach_mul_(gradients, list((maximum / (norms + 1e-6)).clamp(max=1.0).unbind()))
        measured["clipped"] = (norms > maximum).float().mean()
    return measured


@torch.no_grad()
def clip_together(gradients: Sequence[Tensor], maximum: float | None) -> dict[str, Tensor]:
    """Scale gradients down alike, to a norm of all together of at most `maximum`; see `clip_per_tensor`."""
    norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(gradients)))
    measured = {"norm": norm}
    if maximum is not None:
        torch._foreach_mul_(gradients, (maximum / (norm + 1e-6)).clamp(max=1.0))
        measured["clipped"] = (norm > maximum).float()
    return measured
