"""DenseCL: two views of a picture contrasted as a whole and place by place (Wang et al., CVPR 2021)."""

import copy
from collections.abc import Callable, Mapping
from typing import ClassVar

import torch
import torch.distributed as dist
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import (
    ColorRecipe,
    Crops,
    Frames,
    Needs,
    Palette,
    Probability,
    ShareRange,
    Views,
    ViewSize,
)
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.backbone import Backbone, BackboneMethod, ConvBackbone, make_backbone
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.losses import at_least_float32, exactly
from midway_hub.training.methods.optimization import ConstantTeacherSettings, SgdSettings


class FeatureQueue(nn.Module):
    """The last keys of all processes, the same in each; they start as unit vectors of noise."""

    keys: Tensor
    next: Tensor

    def __init__(self, length: int, width: int) -> None:
        super().__init__()
        self.register_buffer("keys", F.normalize(torch.randn(length, width), dim=1))
        self.register_buffer("next", torch.zeros((), dtype=torch.int64))
        self._gathered: list[Tensor] = []

    @torch.no_grad()
    def gather(self, keys: Tensor) -> None:
        """Remember keys (n, width) of a micro-batch until the step is done."""
        self._gathered.append(keys.detach().to(self.keys.dtype))

    @torch.no_grad()
    def push(self) -> None:
        """Let this step's keys take the places of the oldest: micro-batch by micro-batch, in each all processes'."""
        if not self._gathered:
            return
        keys = torch.cat([of_all_processes(part) for part in self._gathered])
        self.forget()
        if len(self.keys) % len(keys):
            raise ValueError(f"the queue size ({len(self.keys)}) must be a multiple of the batch size ({len(keys)})")
        places = (self.next + torch.arange(len(keys), device=keys.device)) % len(self.keys)
        self.keys[places] = keys
        self.next.copy_((self.next + len(keys)) % len(self.keys))

    def forget(self) -> None:
        self._gathered.clear()


def of_all_processes(values: Tensor) -> Tensor:
    """Join tensors (n, ...) of all processes, as long in each, to (processes * n, ...); without gradient."""
    if not (dist.is_available() and dist.is_initialized()):
        return values
    found = [torch.empty_like(values) for _ in range(dist.get_world_size())]
    dist.all_gather(found, values.contiguous())
    return torch.cat(found)


@torch.no_grad()
def encode_shuffled(encode: Callable[[Tensor], Tensor], images: Tensor) -> Tensor:
    """Encode images (B, ...) in batches that are shuffled between processes (He et al. 2020, section 3.3).

    A picture's query and key are then normalised beside different pictures, so that statistics do not tell which belong
    together. A single process has no others to shuffle with.

    Returns:
        What `encode` makes of this process's images, in their order.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return encode(images)
    everyone = of_all_processes(images)
    order = torch.randperm(len(everyone), device=images.device)
    dist.broadcast(order, 0)
    rank, processes = dist.get_rank(), dist.get_world_size()
    encoded = of_all_processes(encode(everyone[order.chunk(processes)[rank]]))
    return encoded[order.argsort().chunk(processes)[rank]]


class DenseclViews(Views):
    """Two views of one frame."""

    size: ViewSize = 224
    """Side of a view in pixels."""

    area: ShareRange = (0.2, 1.0)
    """Area of a view as a fraction of the frame."""

    flip_probability: Probability = 0.5
    blur_probability: Probability = 0.5

    def needs(self) -> Needs:
        palette = Palette((0.4, 0.4, 0.4, 0.1), 0.8, 0.2)
        recipe = ColorRecipe(blur=self.blur_probability, solarize=0.0)
        size = (self.size, self.size)
        views = Crops(size, 2, area=self.area, flip=self.flip_probability, color=(recipe,), palette=palette)
        return Needs(Frames("single", 1), {"views": views})


class NeckSettings(Settings):
    """Sizes of the two branches of the neck."""

    hidden: int = Field(2048, ge=1)
    out: int = Field(128, ge=1)
    """Output dimension of the projection heads."""


class DenseclSettings(SgdSettings, ConstantTeacherSettings):
    """Numbers of DenseCL. The defaults are those of 800 epochs on COCO."""

    lr_rule: ClassVar = "absolute"
    name: str = "densecl"
    base_lr: float = Field(0.3, gt=0)
    """Peak learning rate for the paper's batch of 256; 0.03 on ImageNet."""

    min_lr: float = Field(0.0, ge=0)
    warmup_epochs: int | float = Field(0, ge=0)
    weight_decay: float = Field(1e-4, ge=0)
    teacher_momentum: float = Field(0.999, ge=0, le=1)
    """EMA momentum of the key encoder."""

    temperature: float = Field(0.2, gt=0)
    queue: int = Field(65536, ge=1)
    """Size of each of the two key queues; must be a multiple of the batch size."""

    dense_weight: float = Field(0.5, ge=0, le=1)
    """Weight of the dense loss; the global loss gets 1 minus this."""

    dense_warmup_steps: int = Field(0, ge=0)
    """Number of initial steps without the dense loss."""

    neck: NeckSettings = NeckSettings()


class DenseclNeck(nn.Module):
    """A branch for the pooled map and one for its cells, each without BatchNorm."""

    def __init__(self, width: int, settings: NeckSettings) -> None:
        super().__init__()
        self.whole = nn.Sequential(
            nn.Linear(width, settings.hidden), nn.ReLU(inplace=True), nn.Linear(settings.hidden, settings.out)
        )
        self.cells = nn.Sequential(
            nn.Conv2d(width, settings.hidden, 1), nn.ReLU(inplace=True), nn.Conv2d(settings.hidden, settings.out, 1)
        )
        for module in self.modules():
            if isinstance(module, nn.Linear):
                nn.init.kaiming_normal_(module.weight)
                nn.init.zeros_(module.bias)

    def forward(self, features: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Map features (B, D, h, w) to unit vectors: whole (B, C), cells (B, C, h·w), mean of cells (B, C)."""
        whole = at_least_float32(self.whole(features.mean(dim=(2, 3))))
        cells = at_least_float32(self.cells(features)).flatten(2)
        return F.normalize(whole, dim=1), F.normalize(cells, dim=1), F.normalize(cells.mean(dim=2), dim=1)


class DenseclNetwork(nn.Module):
    """Query and key encoder with their necks, and a queue for each contrast."""

    averages_buffers = False
    of_the_run = ("whole_queue.", "cells_queue.", "steps")
    steps: Tensor

    def __init__(self, backbone: Backbone, settings: DenseclSettings) -> None:
        super().__init__()
        self.settings = settings
        self.backbone, self.neck = backbone, DenseclNeck(backbone.dims[-1], settings.neck)
        self.teacher_backbone = copy.deepcopy(self.backbone).requires_grad_(False)
        self.teacher_neck = copy.deepcopy(self.neck).requires_grad_(False)
        self.whole_queue = FeatureQueue(settings.queue, settings.neck.out)
        self.cells_queue = FeatureQueue(settings.queue, settings.neck.out)
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def follows(self) -> dict[nn.Module, nn.Module]:
        return {self.teacher_backbone: self.backbone, self.teacher_neck: self.neck}

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Contrast two views of every picture.

        Args:
            batch: `views` (B, 2, 3, H, W). Normalised.

        Returns:
            The losses `whole` and `cells`; as a diagnostic the mean similarity of matched cells.
        """
        (one, two), settings = batch["views"].unbind(1), self.settings
        features = self.backbone.maps(one)[-1]
        whole, cells, _ = self.neck(features)
        with torch.no_grad():
            key_features = self._key_features(two)
            key_whole, key_cells, key_mean = self.teacher_neck(key_features)
            match = matched_cells(features, key_features)  # (B, h·w)
            positives = key_cells.gather(2, match[:, None].expand(-1, key_cells.shape[1], -1))
            negatives = self.whole_queue.keys.clone(), self.cells_queue.keys.clone()
            if self.training:
                self.whole_queue.gather(key_whole)
                self.cells_queue.gather(key_mean)
        share = settings.dense_weight * (self.steps >= settings.dense_warmup_steps)
        of_whole = contrast_loss(whole, key_whole, negatives[0], settings.temperature)
        of_cells = contrast_loss(cells.mT.flatten(0, 1), positives.mT.flatten(0, 1), negatives[1], settings.temperature)
        similar = (cells * positives).sum(dim=1).mean()
        losses = {"whole": (1 - share) * of_whole, "cells": share * of_cells}
        return StepOutput(losses, {"cell_similarity": similar.detach()})

    def _key_features(self, images: Tensor) -> Tensor:
        def encode(images: Tensor) -> Tensor:
            return self.teacher_backbone.maps(images)[-1]

        return encode_shuffled(encode, images) if isinstance(self.backbone, ConvBackbone) else encode(images)

    def after_update(self) -> None:
        self.whole_queue.push()
        self.cells_queue.push()
        self.steps += 1

    def after_rejection(self) -> None:
        self.whole_queue.forget()
        self.cells_queue.forget()


@torch.no_grad()
def matched_cells(features: Tensor, key_features: Tensor) -> Tensor:
    """Return, for every cell of a map (B, D, h, w), the most similar one of another, (B, h·w) (section 3.3)."""
    ours, theirs = (F.normalize(at_least_float32(maps).flatten(2), dim=1) for maps in (features, key_features))
    with exactly(ours):
        return (ours.mT @ theirs).argmax(dim=2)


def contrast_loss(query: Tensor, positive: Tensor, negatives: Tensor, temperature: float) -> Tensor:
    """Mean cross-entropy of telling the positive key from negatives (van den Oord et al. 2018; He et al. 2020).

    Args:
        query: (n, C) unit vectors.
        positive: (n, C).
        negatives: (Q, C).
    """
    with exactly(query):
        first = (query * positive).sum(dim=1, keepdim=True)
        logits = torch.cat([first, query @ negatives.to(query.dtype).mT], dim=1) / temperature
    return F.cross_entropy(logits, logits.new_zeros(len(logits), dtype=torch.int64))


@register
class Densecl(BackboneMethod):
    """MoCo with a contrast of cells, which features match."""

    name = "densecl"
    settings = DenseclSettings
    views = DenseclViews
    unit = "images"
    shares_batch_norm = False
    formulas: ClassVar = {"whole": contrast_loss, "cells": contrast_loss}
    numbers: DenseclSettings

    def make_network(self, model: Architecture) -> DenseclNetwork:
        if self.numbers.queue % self.run_length.batch_size:
            raise ValueError(
                f"method.queue={self.numbers.queue} must be a multiple of the batch size "
                f"({self.run_length.batch_size} images); change one of them"
            )
        return DenseclNetwork(make_backbone(model, self.name), self.numbers)
