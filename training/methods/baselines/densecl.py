"""DenseCL, Dense Contrastive Learning (Wang et al., CVPR 2021).

MoCo v2 with a second contrastive loss between the cells of two views' feature maps. In the names of modules and
losses, `whole` is the global branch and `cells` is the dense branch.

Differences from the paper: A CNN's BatchNorm is shuffled between processes, as in the paper. In a single process, batch
statistics can leak which query and key match: use several processes or a ViT.
"""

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
    Jitter,
    JitteredViews,
    Needs,
    Probability,
    ShareRange,
    ViewSize,
)
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.baselines.backbone import Backbone, BackboneMethod, ConvBackbone, make_backbone
from midway_hub.training.methods.initial import BaselineInitial
from midway_hub.training.methods.losses import at_least_float32, no_autocast
from midway_hub.training.methods.optimization import ConstantTeacherSettings, SgdSettings


class FeatureQueue(nn.Module):
    """A first-in, first-out queue of negative keys, initialised with random unit vectors.

    It receives the keys of all processes, so every process has the same queue.

    Attributes:
        keys: (length, width).
        next: Index of the oldest key, which is overwritten next.
    """

    keys: Tensor
    next: Tensor

    def __init__(self, length: int, width: int) -> None:
        super().__init__()
        self.register_buffer("keys", F.normalize(torch.randn(length, width), dim=1))
        self.register_buffer("next", torch.zeros((), dtype=torch.int64))
        self._gathered: list[Tensor] = []

    @torch.no_grad()
    def gather(self, keys: Tensor) -> None:
        """Store a micro-batch's keys (n, width) until `push` or `forget` is called at the end of the step."""
        self._gathered.append(keys.detach().to(self.keys.dtype))

    @torch.no_grad()
    def push(self) -> None:
        """Replace the oldest keys with this step's, ordered by micro-batch and then by process.

        Raises:
            ValueError: The queue length is not a multiple of the number of new keys.
        """
        if not self._gathered:
            return
        keys = torch.cat([concat_all_gather(micro_batch) for micro_batch in self._gathered])
        self.forget()
        if len(self.keys) % len(keys):
            raise ValueError(f"the queue size ({len(self.keys)}) must be a multiple of the batch size ({len(keys)})")

        indices = (self.next + torch.arange(len(keys), device=keys.device)) % len(self.keys)
        self.keys[indices] = keys
        self.next.copy_((self.next + len(keys)) % len(self.keys))

    def forget(self) -> None:
        """Discard the keys that were stored during this step."""
        self._gathered.clear()


def concat_all_gather(values: Tensor) -> Tensor:
    """Concatenate equally shaped tensors (n, ...) from all processes to (processes · n, ...), without gradient."""
    if not (dist.is_available() and dist.is_initialized()):
        return values
    gathered = [torch.empty_like(values) for _ in range(dist.get_world_size())]
    dist.all_gather(gathered, values.contiguous())
    return torch.cat(gathered)


@torch.no_grad()
def encode_shuffled(encode: Callable[[Tensor], Tensor], images: Tensor) -> Tensor:
    """Encode images (B, ...) with MoCo's shuffling BatchNorm (He et al. 2020, section 3.3).

    The images are shuffled between processes. An image's query and key are then normalised in different batches, so
    batch statistics do not reveal which of them match. In a single process, nothing is shuffled.

    Returns:
        The output of `encode` for this process's images, in their original order.
    """
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return encode(images)

    # Shuffle the global batch, with the same permutation in every process
    all_images = concat_all_gather(images)
    permutation = torch.randperm(len(all_images), device=images.device)
    dist.broadcast(permutation, 0)

    # Encode this process's chunk, then undo the shuffle
    rank = dist.get_rank()
    world_size = dist.get_world_size()
    encoded = concat_all_gather(encode(all_images[permutation.chunk(world_size)[rank]]))
    return encoded[permutation.argsort().chunk(world_size)[rank]]


class DenseclViews(JitteredViews):
    """Two views of one frame."""

    size: ViewSize = 224
    """Side of a view in pixels."""

    area: ShareRange = (0.2, 1.0)
    """Area of a view as a fraction of the frame."""

    jitter: Jitter = (0.4, 0.4, 0.4, 0.1)
    """Colour jitter strength: brightness, contrast, saturation and hue."""

    flip_probability: Probability = 0.5
    blur_probability: Probability = 0.5

    def needs(self) -> Needs:
        """Return the group `views`: two independently augmented crops."""
        palette = self.palette()
        recipe = ColorRecipe(blur=self.blur_probability, solarize=0.0)
        size = (self.size, self.size)
        views = Crops(size, count=2, area=self.area, flip=self.flip_probability, color=(recipe,), palette=palette)
        return Needs(Frames("single", 1), {"views": views})


class NeckSettings(Settings):
    """Sizes of the global and the dense projection head."""

    hidden: int = Field(2048, ge=1)
    out: int = Field(128, ge=1)
    """Output dimension of the projection heads."""


class DenseclSettings(SgdSettings, ConstantTeacherSettings):
    """Hyperparameters of DenseCL. The defaults are those for 800 epochs on COCO."""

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
    initial: BaselineInitial = BaselineInitial()


class DenseclNeck(nn.Module):
    """The global (`whole`) and the dense (`cells`) projection head, both without BatchNorm."""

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
        """Project a feature map (B, D, h, w).

        Returns:
            The global embedding (B, C), the dense embeddings (B, C, h·w) and their mean (B, C), all L2-normalised. The
            mean is taken before normalisation.
        """
        pooled = at_least_float32(self.whole(features.mean(dim=(2, 3))))
        dense = at_least_float32(self.cells(features)).flatten(2)
        return F.normalize(pooled, dim=1), F.normalize(dense, dim=1), F.normalize(dense.mean(dim=2), dim=1)


class DenseclNetwork(nn.Module):
    """The query encoder, the key encoder (its moving average), their projection heads, and one queue per loss."""

    averages_buffers = False
    of_the_run = ("whole_queue.", "cells_queue.", "steps")
    steps: Tensor

    def __init__(self, backbone: Backbone, settings: DenseclSettings) -> None:
        super().__init__()
        self.settings = settings
        self.backbone = backbone
        self.neck = DenseclNeck(backbone.dims[-1], settings.neck)
        self.teacher_backbone = copy.deepcopy(self.backbone).requires_grad_(False)
        self.teacher_neck = copy.deepcopy(self.neck).requires_grad_(False)
        self.whole_queue = FeatureQueue(settings.queue, settings.neck.out)
        self.cells_queue = FeatureQueue(settings.queue, settings.neck.out)
        self.register_buffer("steps", torch.zeros((), dtype=torch.int64))

    def follows(self) -> dict[nn.Module, nn.Module]:
        return {self.teacher_backbone: self.backbone, self.teacher_neck: self.neck}

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compute the global and the dense contrastive loss between two views of each image.

        Args:
            batch: `views` (B, 2, 3, H, W), normalised.

        Returns:
            The losses `whole` (global) and `cells` (dense). Diagnostic: `cell_similarity`, the mean cosine similarity
            of matched cells.
        """
        settings = self.settings
        query_view, key_view = batch["views"].unbind(1)

        # Encode the queries
        features = self.backbone.maps(query_view)[-1]
        global_query, dense_queries, _ = self.neck(features)

        with torch.no_grad():
            # Encode the keys
            key_features = self._encode_keys(key_view)
            global_key, dense_keys, mean_dense_key = self.teacher_neck(key_features)

            # A query cell's positive is the key cell with the most similar backbone feature
            matches = match_cells(features, key_features)  # (B, h·w)
            dense_positives = dense_keys.gather(2, matches[:, None].expand(-1, dense_keys.shape[1], -1))

            # Negatives come from the queues, which receive this step's keys after the update
            global_negatives = self.whole_queue.keys.clone()
            dense_negatives = self.cells_queue.keys.clone()
            if self.training:
                self.whole_queue.gather(global_key)
                self.cells_queue.gather(mean_dense_key)

        # Weight the two losses; every cell is one sample of the dense loss
        dense_weight = settings.dense_weight * (self.steps >= settings.dense_warmup_steps)
        global_loss = contrast_loss(global_query, global_key, global_negatives, settings.temperature)
        dense_loss = contrast_loss(
            dense_queries.mT.flatten(0, 1), dense_positives.mT.flatten(0, 1), dense_negatives, settings.temperature
        )
        similarity = (dense_queries * dense_positives).sum(dim=1).mean()
        losses = {"whole": (1 - dense_weight) * global_loss, "cells": dense_weight * dense_loss}
        return StepOutput(losses, {"cell_similarity": similarity.detach()})

    def _encode_keys(self, images: Tensor) -> Tensor:
        """Return the key encoder's last feature map. Only a CNN has BatchNorm and needs the shuffle."""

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
def match_cells(features: Tensor, key_features: Tensor) -> Tensor:
    """Match each query cell to the key cell with the highest cosine similarity (section 3.3).

    Args:
        features: (B, D, h, w), the backbone's feature map of the query view.
        key_features: (B, D, h, w), that of the key view.

    Returns:
        (B, h·w) indices into the flattened key map.
    """
    queries = F.normalize(at_least_float32(features).flatten(2), dim=1)
    keys = F.normalize(at_least_float32(key_features).flatten(2), dim=1)
    with no_autocast(queries):
        return (queries.mT @ keys).argmax(dim=2)


def contrast_loss(query: Tensor, positive: Tensor, negatives: Tensor, temperature: float) -> Tensor:
    """InfoNCE: cross-entropy of the positive key against the negatives (van den Oord et al. 2018; He et al. 2020).

    Args:
        query: (n, C) unit vectors.
        positive: (n, C), one key per query.
        negatives: (Q, C), shared by all queries.
    """
    with no_autocast(query):
        positive_logits = (query * positive).sum(dim=1, keepdim=True)
        negative_logits = query @ negatives.to(query.dtype).mT
        logits = torch.cat([positive_logits, negative_logits], dim=1) / temperature

    # The positive is class 0
    return F.cross_entropy(logits, logits.new_zeros(len(logits), dtype=torch.int64))


@register
class Densecl(BackboneMethod):
    """DenseCL: MoCo with an additional contrastive loss between matched cells of the feature maps."""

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
        return DenseclNetwork(make_backbone(model, self.name, initial=self.numbers.initial), self.numbers)
