"""A segmentation head for frozen encoders: an MLP classifies patches, and the image's edges guide the upsampling."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import register_head
from midway_hub.models.heads.class_sets import ClassSet, Colour
from midway_hub.models.heads.segmentation import SegmentationHead, SegmentationHeadConfig
from midway_hub.models.layers.products import fast_products
from midway_hub.models.layers.regions import region
from midway_hub.models.rules import LARGEST, WIDTH, Rule, between, several

UPSAMPLING = 4  # cells per patch side at which probabilities are refined
BANDWIDTH = 0.3  # of the affinities, relative to a cell's mean colour difference from its neighbours
NOISE = 0.01  # colour difference, in normalised units, below which a region counts as flat
LEAST_PROBABILITY = 1e-8  # keeps logits finite


@dataclass(frozen=True)
class GuidedHeadConfig(SegmentationHeadConfig):
    """Configuration of the guided head."""

    name: str = "guided"
    hidden_dim: int = 256  # width of the MLP
    dilations: tuple[int, ...] = (4, 2, 1)  # of each round of edge-aware smoothing, in quarters of a patch
    max_patches: int = 1024  # frames with more patches are scaled down for the encoder

    rules: ClassVar[Mapping[str, Rule]] = {
        "hidden_dim": WIDTH,
        "dilations": several(None, between(1, 64)),
        "max_patches": between(1, LARGEST**2),
    }


def small_head_config(classes: tuple[str, ...], palette: tuple[Colour, ...], *, depth: int) -> GuidedHeadConfig:
    """Return a head that learns a user's classes from few images, on an encoder with `depth` blocks."""
    return GuidedHeadConfig(
        classes=classes,
        palette=palette,
        layers=tuple(sorted({max(3 * depth // 4 - 1, 0), depth - 1})),  # the earlier block locates boundaries better
        hidden_dim=64,
        dropout=0.3,
        dilations=(2, 1, 1),  # little smoothing, which keeps thin objects
    )


@register_head("segmentation", "guided")
class GuidedHead(SegmentationHead):
    """A linear layer plus an MLP on standardised patch features, followed by `refine`."""

    config: GuidedHeadConfig
    config_class = GuidedHeadConfig

    def __init__(self, config: GuidedHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        self.classifier = PatchClassifier(network.embed_dim * len(config.layers), config)

    @property
    def max_patches(self) -> int:
        return self.config.max_patches

    def pyramid(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        """Return the joint features, and the frames if they are given."""
        joint = torch.cat(list(features), dim=1) if len(features) > 1 else features[0]
        return (joint,) if frames is None else (joint, frames)

    def decode(self, maps: Sequence[Tensor]) -> Tensor:
        return self.decode_merged(maps, self.config.trained_classes)

    @region
    def decode_merged(self, maps: Sequence[Tensor], classes: ClassSet) -> Tensor:
        features, *frames = maps
        logits = self.classifier(features.flatten(2).transpose(1, 2).flatten(0, 1))
        logits = classes.merge(logits.unflatten(0, (features.shape[0], *features.shape[2:])).permute(0, 3, 1, 2))
        if not frames or not self.config.dilations:
            return logits
        return refine(logits.float(), frames[0].float(), self.config.dilations)


class PatchClassifier(nn.Module):
    """Maps patch features (N, D) to logits (N, K)."""

    def __init__(self, width: int, config: GuidedHeadConfig) -> None:
        super().__init__()
        count = len(config.trained_classes.names)
        self.norm = nn.BatchNorm1d(width, affine=False)
        self.linear = nn.Linear(width, count)
        self.hidden = nn.Linear(width, config.hidden_dim)
        self.dropout = nn.Dropout(config.dropout)
        self.output = nn.Linear(config.hidden_dim, count, bias=False)

    def forward(self, features: Tensor) -> Tensor:
        features = self.norm(features)
        with fast_products(features):
            return self.linear(features) + self.output(self.dropout(F.gelu(self.hidden(features))))


def refine(logits: Tensor, frames: Tensor, dilations: Sequence[int]) -> Tensor:
    """Upsample logits so that class boundaries follow the edges of the image.

    Every cell repeatedly takes the mean of its neighbours' probabilities, weighted by how alike their colours are
    (pixel-adaptive mask refinement; Araslanov and Roth, 2020). Nothing is learned, so it serves any classes.

    Args:
        logits: (B, K, h, w), on the patch grid.
        frames: (B, 3, H, W), normalised.
        dilations: The distance to the eight neighbours in each round, in cells.

    Returns:
        Log-probabilities (B, K, 4h, 4w).
    """
    size = (UPSAMPLING * logits.shape[2], UPSAMPLING * logits.shape[3])
    probabilities = F.interpolate(logits, size, mode="bilinear").softmax(1).contiguous()

    # Resizing to twice the size and pooling approximates area interpolation, which cannot be exported.
    colours = F.avg_pool2d(F.interpolate(frames, (2 * size[0], 2 * size[1]), mode="bilinear"), 2)
    return smooth_along_edges(probabilities, colours, dilations).clamp(min=LEAST_PROBABILITY).log()


def smooth_along_edges(probabilities: Tensor, colours: Tensor, dilations: Sequence[int]) -> Tensor:
    """Run the rounds of `refine` on probabilities (B, K, h, w), given normalised colours (B, 3, h, w)."""
    affinities = {dilation: _affinities(colours, dilation) for dilation in sorted(set(dilations))}
    for dilation in dilations:
        total = torch.zeros_like(probabilities)
        for neighbour, affinity in zip(_neighbours(probabilities, dilation), affinities[dilation], strict=True):
            total.addcmul_(neighbour, affinity)
        probabilities = total
    return probabilities


def _affinities(colours: Tensor, dilation: int) -> tuple[Tensor, ...]:
    """Return the weight (B, 1, h, w) of each of `_neighbours`; they sum to 1."""
    differences = torch.stack([(other - colours).abs().mean(1) for other in _neighbours(colours, dilation)], dim=1)
    bandwidth = BANDWIDTH * differences.mean(1, keepdim=True) + NOISE
    return (-differences / bandwidth).softmax(1).split(1, dim=1)


def _neighbours(maps: Tensor, dilation: int) -> list[Tensor]:
    """Return maps (B, C, h, w) shifted to each position of a dilated 3x3 window."""
    height, width = maps.shape[2:]
    padded = F.pad(maps, (dilation,) * 4, mode="replicate")
    offsets = (0, dilation, 2 * dilation)
    return [padded[..., top : top + height, left : left + width] for top in offsets for left in offsets]
