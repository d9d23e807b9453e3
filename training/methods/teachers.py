"""Teachers: moving averages, DINO head, centring; and what BYOL compares."""

from collections.abc import Mapping

import torch
import torch.distributed as dist
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn
from torch.nn.utils.parametrizations import weight_norm

from midway_hub import MidwayNetwork
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.methods.losses import at_least_float32, teacher_probabilities


class MovingAverage:
    """Exponential moving averages of modules, updated in one fused operation.

    Args:
        follows: Maps every averaged module to the module of the same architecture that it follows; may be empty.
        buffers: Whether buffers are copied; else those of the averages are their own.
    """

    def __init__(self, follows: Mapping[nn.Module, nn.Module], *, buffers: bool = True) -> None:
        self.averages: list[Tensor] = []
        self.sources: list[Tensor] = []
        self.buffered: list[tuple[nn.Module, nn.Module]] = []
        for average, source in follows.items():
            _check_alike(average, source)
            self.averages += average.parameters()
            self.sources += source.parameters()
            if buffers and any(True for _ in average.buffers()):
                self.buffered.append((average, source))

    @torch.no_grad()
    def update(self, momentum: float) -> None:
        """Set every average to momentum · average + (1 − momentum) · source; buffers are copied."""
        if not self.averages:
            return
        torch._foreach_lerp_(self.averages, self.sources, 1 - momentum)
        for modules in self.buffered:  # modules, as moving one to a device keeps its parameters but not its buffers
            for average, source in zip(*(module.buffers() for module in modules), strict=True):
                average.copy_(source)


def _check_alike(average: nn.Module, source: nn.Module) -> None:
    shapes = [{name: tuple(p.shape) for name, p in module.named_parameters()} for module in (average, source)]
    if shapes[0] != shapes[1]:
        different = sorted(shapes[0].items() ^ shapes[1].items())
        raise ValueError(
            f"a moving average must have the same parameters as the module it follows; these differ: {different[:4]}"
        )


# The head that DINO compares views with (Caron et al. 2021, appendix C).


class HeadSettings(Settings):
    """Sizes of the DINO head."""

    hidden: int = Field(2048, ge=1)
    """Width of the two hidden layers."""

    bottleneck: int = Field(256, ge=1)
    """Dimension of the normalised bottleneck that is compared with the prototypes."""

    prototypes: int = Field(65536, ge=2)
    """Number of prototypes (K), the head's output dimension."""


class DinoHead(nn.Module):
    """MLP to a unit vector, and its similarity to prototypes: a linear layer whose rows have unit norm times a gain."""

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
        nn.init.ones_(self.last_layer.parametrizations.weight.original0)  # the gain

    def forward(self, features: Tensor) -> Tensor:
        """Map features (..., D) to similarities (..., K)."""
        return self.last_layer(F.normalize(self.mlp(features), dim=-1))


# Centring of the teacher's outputs (Caron et al. 2021, section 3.1).


class Centre(nn.Module):
    """A running mean of outputs that moves once per optimizer step, over micro-batches and processes.

    Args:
        kinds: Kinds of outputs, such as those of CLS and of patches: a step moves the mean by each in turn.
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
        """Sharpen and centre outputs (..., width) to probabilities; in training they are gathered for the next move.

        The centre includes this step's outputs of earlier kinds.
        """
        answers = at_least_float32(answers)
        if self.training:
            self.gather(answers, kind)
        return teacher_probabilities(answers, self._moved(kind) if kind else self.value, temperature=temperature)

    @torch.no_grad()
    def gather(self, answers: Tensor, kind: int = 0) -> None:
        """Gather outputs (..., width) of this step."""
        rows = answers.flatten(0, -2).to(self.total.dtype)
        self.total[kind] += rows.sum(dim=0)
        self.count[kind] += len(rows)

    @torch.no_grad()
    def move(self) -> None:
        """Move towards the mean of this step's outputs over all processes, if there are any."""
        self.value.copy_(self._moved(len(self.total)))
        self.forget()

    def _moved(self, kinds: int) -> Tensor:
        """Return the centre moved by this step's outputs of the first `kinds`, in turn."""
        gathered = torch.cat([self.total, self.count], dim=1)[:kinds]
        if dist.is_available() and dist.is_initialized():
            dist.all_reduce(gathered)
        value = self.value
        for row in gathered:
            mean = row[:-1] / row[-1].clamp(min=1)
            value = value.lerp(torch.where(row[-1] > 0, mean, value), 1 - self.momentum)
        return value

    def forget(self) -> None:
        self.total.zero_()
        self.count.zero_()


class CentredNetwork(nn.Module):
    """Student and teacher with a head each; the teacher's outputs are centred."""

    model: MidwayNetwork
    student_head: nn.Module
    teacher_head: nn.Module

    def follows(self) -> dict[nn.Module, nn.Module]:
        return {**self.model.target_side(), self.teacher_head: self.student_head}

    def after_update(self) -> None:
        for centre in self._centres():
            centre.move()

    def after_rejection(self) -> None:
        for centre in self._centres():
            centre.forget()

    def _centres(self) -> list[Centre]:
        return [module for module in self.modules() if isinstance(module, Centre)]


# BYOL: heads of 1x1 convolutions, and the distance of unit vectors (Grill et al. 2020).


class ByolSettings(Settings):
    """Sizes of projector and predictor."""

    hidden: int = Field(4096, ge=1)
    out: int = Field(256, ge=1)
    """Output dimension."""


def byol_head(width: int, settings: ByolSettings, *, first_bias: bool) -> nn.Sequential:
    """Return a projector or predictor for maps (B, width, h, w): convolution, BatchNorm, ReLU, convolution."""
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
    """Mean over samples of the mean of values (B, h, w) where a mask (B, h, w) is true; samples without count 0."""
    mask = mask.to(values.dtype)
    counted = mask.sum(dim=(1, 2))
    sums = torch.where(mask > 0, values, 0.0).sum(dim=(1, 2))
    return (sums / counted.clamp(min=1)).mean()
