"""Building blocks of student-teacher methods: EMA updates, DINO's head and centring, and BYOL's head and loss."""

from collections.abc import Mapping

import torch
import torch.distributed as dist
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn
from torch.nn.utils.parametrizations import weight_norm

from midway_hub import MidwayNetwork
from midway_hub.models.trainable import target_side
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.methods.losses import at_least_float32, teacher_probabilities


class MovingAverage:
    """Updates exponential moving averages (EMA) of modules, all parameters in one fused operation.

    Args:
        follows: Maps each EMA module to its source, the module of the same architecture that it averages. May be empty.
        buffers: Whether each update copies the source's buffers. If false, the EMA modules keep their own.

    Raises:
        ValueError: The parameters of an EMA module and its source differ in name or shape.
    """

    def __init__(self, follows: Mapping[nn.Module, nn.Module], *, buffers: bool = True) -> None:
        self.averages: list[Tensor] = []
        self.sources: list[Tensor] = []
        self.modules_with_buffers: list[tuple[nn.Module, nn.Module]] = []
        for average, source in follows.items():
            _check_same_parameters(average, source)
            self.averages += average.parameters()
            self.sources += source.parameters()
            if buffers and any(True for _ in average.buffers()):
                self.modules_with_buffers.append((average, source))

    @torch.no_grad()
    def update(self, momentum: float) -> None:
        """Set every EMA parameter to momentum · average + (1 − momentum) · source, and copy the buffers."""
        if not self.averages:
            return
        torch._foreach_lerp_(self.averages, self.sources, 1 - momentum)

        # Buffers are looked up each time: moving a module to a device keeps its parameters but replaces its buffers.
        for average, source in self.modules_with_buffers:
            for average_buffer, source_buffer in zip(average.buffers(), source.buffers(), strict=True):
                average_buffer.copy_(source_buffer)


def _check_same_parameters(average: nn.Module, source: nn.Module) -> None:
    average_shapes = {name: tuple(parameter.shape) for name, parameter in average.named_parameters()}
    source_shapes = {name: tuple(parameter.shape) for name, parameter in source.named_parameters()}
    if average_shapes != source_shapes:
        different = sorted(average_shapes.items() ^ source_shapes.items())
        raise ValueError(
            f"a moving average must have the same parameters as the module it follows; these differ: {different[:4]}"
        )


# DINO's projection head (Caron et al. 2021, appendix C)


class HeadSettings(Settings):
    """Sizes of the DINO head."""

    hidden: int = Field(2048, ge=1)
    """Width of the two hidden layers."""

    bottleneck: int = Field(256, ge=1)
    """Dimension of the normalised bottleneck that is compared with the prototypes."""

    prototypes: int = Field(65536, ge=2)
    """Number of prototypes (K), the head's output dimension."""


class DinoHead(nn.Module):
    """A three-layer MLP, L2 normalisation, and a weight-normalised linear layer whose rows are the prototypes."""

    def __init__(self, width: int, settings: HeadSettings) -> None:
        super().__init__()
        self.mlp = nn.Sequential(
            nn.Linear(width, settings.hidden),
            nn.GELU(),
            nn.Linear(settings.hidden, settings.hidden),
            nn.GELU(),
            nn.Linear(settings.hidden, settings.bottleneck),
        )
        for module in self.mlp:
            if isinstance(module, nn.Linear):
                nn.init.trunc_normal_(module.weight, std=0.02)
                nn.init.zeros_(module.bias)
        self.last_layer = weight_norm(nn.Linear(settings.bottleneck, settings.prototypes, bias=False))
        nn.init.ones_(self.last_layer.parametrizations.weight.original0)  # the gain: each prototype's norm

    def forward(self, features: Tensor) -> Tensor:
        """Map features (..., D) to logits (..., K), one per prototype."""
        return self.last_layer(F.normalize(self.mlp(features), dim=-1))


# Centring of the teacher's outputs (Caron et al. 2021, section 3.1)


class Centre(nn.Module):
    """The centre of a teacher's logits: an EMA of their batch mean.

    Logits are accumulated over micro-batches and processes, and `move` updates the centre once per optimizer step.

    Args:
        width: Number of prototypes, K.
        momentum: EMA momentum of the centre.
        kinds: Number of kinds of logits that share the centre, such as those of CLS and of patch tokens. Each kind has
            its own batch mean, and a step applies one EMA update per kind, in order.
    """

    value: Tensor
    total: Tensor
    count: Tensor

    def __init__(self, width: int, momentum: float = 0.9, kinds: int = 1) -> None:
        super().__init__()
        self.momentum = momentum
        self.register_buffer("value", torch.zeros(width))
        self.register_buffer("total", torch.zeros(kinds, width), persistent=False)
        self.register_buffer("count", torch.zeros(kinds, 1), persistent=False)

    @torch.no_grad()
    def probabilities(self, answers: Tensor, temperature: float | Tensor, kind: int = 0) -> Tensor:
        """Centre and sharpen the teacher's logits. In training mode, also accumulate them for the next update.

        Args:
            answers: Logits (..., K).
            temperature: Teacher temperature.
            kind: Index of their kind. The centre that is subtracted includes this step's updates by all earlier kinds.

        Returns:
            Probabilities (..., K), at least float32.
        """
        logits = at_least_float32(answers)
        if self.training:
            self.gather(logits, kind)
        centre = self._updated_value(kind) if kind else self.value
        return teacher_probabilities(logits, centre, temperature=temperature)

    @torch.no_grad()
    def gather(self, answers: Tensor, kind: int = 0) -> None:
        """Add logits (..., K) to this step's sum and count."""
        rows = answers.flatten(0, -2).to(self.total.dtype)
        self.total[kind] += rows.sum(dim=0)
        self.count[kind] += len(rows)

    @torch.no_grad()
    def move(self) -> None:
        """Update the centre with this step's mean logits, and reset the sums. Without logits, the centre stays."""
        self.value.copy_(self._updated_value(len(self.total)))
        self.forget()

    def _updated_value(self, kinds: int) -> Tensor:
        """Return the centre after the EMA updates by the first `kinds` kinds of logits, without storing it."""
        sums_and_counts = torch.cat([self.total, self.count], dim=1)[:kinds]
        if dist.is_available() and dist.is_initialized():
            dist.all_reduce(sums_and_counts)

        value = self.value
        for row in sums_and_counts:
            count = row[-1]
            mean = row[:-1] / count.clamp(min=1)
            value = value.lerp(torch.where(count > 0, mean, value), 1 - self.momentum)
        return value

    def forget(self) -> None:
        """Discard the logits accumulated during this step."""
        self.total.zero_()
        self.count.zero_()


class CentredNetwork(nn.Module):
    """Base class of networks with a student head and an EMA teacher head. It updates every `Centre` submodule."""

    model: MidwayNetwork
    student_head: nn.Module
    teacher_head: nn.Module

    def follows(self) -> dict[nn.Module, nn.Module]:
        """Map each EMA module to the trained module that it averages."""
        return {**target_side(self.model), self.teacher_head: self.student_head}

    def after_update(self) -> None:
        for centre in self._centres():
            centre.move()

    def after_rejection(self) -> None:
        for centre in self._centres():
            centre.forget()

    def _centres(self) -> list[Centre]:
        return [module for module in self.modules() if isinstance(module, Centre)]


# BYOL's heads and loss (Grill et al. 2020), for feature maps


class ByolSettings(Settings):
    """Sizes of BYOL's projector and predictor."""

    hidden: int = Field(4096, ge=1)
    out: int = Field(256, ge=1)
    """Output dimension."""


def byol_head(width: int, settings: ByolSettings, *, first_bias: bool) -> nn.Sequential:
    """Build a projector or predictor for feature maps: 1x1 convolution, BatchNorm, ReLU, 1x1 convolution.

    Args:
        width: Number of input channels.
        settings: Numbers of hidden and output channels.
        first_bias: Whether the first convolution has a bias.
    """
    return nn.Sequential(
        nn.Conv2d(width, settings.hidden, 1, bias=first_bias),
        nn.BatchNorm2d(settings.hidden),
        nn.ReLU(inplace=True),
        nn.Conv2d(settings.hidden, settings.out, 1),
    )


def byol_distance(predicted: Tensor, target: Tensor) -> Tensor:
    """Squared distance 2 − 2·cos of vectors along the channels of maps (B, C, h, w); (B, h, w), float32 or better."""
    return 2 - 2 * F.cosine_similarity(at_least_float32(predicted), at_least_float32(target), dim=1)


def masked_mean(values: Tensor, mask: Tensor) -> Tensor:
    """Average `values` (B, h, w) where `mask` (B, h, w) is true: first within each sample, then over the batch.

    A sample with an empty mask contributes 0.
    """
    mask = mask.to(values.dtype)
    counts = mask.sum(dim=(1, 2))
    sums = torch.where(mask > 0, values, 0.0).sum(dim=(1, 2))
    return (sums / counts.clamp(min=1)).mean()
