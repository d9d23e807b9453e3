"""UperNet (arXiv 1807.10221): a neck that makes four scales of one, and transformers' head as mmsegmentation starts it.

Every neck maps four (B, D, h, w), and their frames (B, 3, H, W), to maps at 4, 2, 1 and 1/2 times the patch grid.
"""

from collections.abc import Sequence
from itertools import pairwise
from types import SimpleNamespace

import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import register_head
from midway_hub.models.heads.segmentation import Classifier, SegmentationHead, SegmentationHeadConfig
from midway_hub.models.layers.pooling import AdaptiveAveragePool

LEAST_GRID = 2  # patches that a frame needs along each side before a neck can halve its grid


@register_head("segmentation", "upernet")
class UperNet(SegmentationHead):
    """UperNet on four encoder blocks; its logits are as fine as the finest map of its neck."""

    min_grid = LEAST_GRID
    has_auxiliary_loss = True

    def __init__(self, config: SegmentationHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        self.neck = NECKS[config.neck](network.embed_dim)
        self.decoder = build_upernet(
            network.embed_dim,
            len(config.trained_classes.names),
            channels=config.channels,
            pool_scales=config.pool_scales,
            dropout=config.dropout,
        )

    @classmethod
    def check_config(cls, config: SegmentationHeadConfig) -> None:
        if len(config.layers) != 4 or config.features != "encoder":
            raise ValueError(
                f"upernet needs four encoder blocks, got {len(config.layers)} layers with "
                f"features={config.features!r}; for backward features, use the linear head"
            )

    @classmethod
    def min_batch_size(cls, config: SegmentationHeadConfig) -> int:
        return 2 if 1 in config.pool_scales else 1  # a BatchNorm then sees one value per image and channel

    def pyramid(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        return self.neck(features, frames)

    def decode(self, maps: Sequence[Tensor]) -> Tensor:
        check_pooled_batch(self.decoder, maps[-1].shape[0])
        return self.decoder(list(maps))

    def exports_any_size(self, file_format: str) -> bool:
        return file_format == "torch-export"


class PyramidNeck(nn.Module):
    """Learned upsampling: Feature2Pyramid of MAE, BEiT and iBOT."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.upsample_4x = nn.Sequential(_double(width), nn.BatchNorm2d(width), nn.GELU(), _double(width))
        self.upsample_2x = _double(width)
        self.downsample_2x = nn.MaxPool2d(kernel_size=2, stride=2)

    def forward(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        _check_grid(features[-1])
        first, second, third, fourth = features
        return self.upsample_4x(first), self.upsample_2x(second), third, self.downsample_2x(fourth)


class LateralNeck(nn.Module):
    """Interpolation between convolutions: mmseg's MultiLevelNeck."""

    scales = (4.0, 2.0, 1.0, 0.5)

    def __init__(self, width: int) -> None:
        super().__init__()
        self.lateral_convs = nn.ModuleList(XavierConv2d(width, width, kernel_size=1) for _ in self.scales)
        self.convs = nn.ModuleList(XavierConv2d(width, width, kernel_size=3, padding=1) for _ in self.scales)

    def forward(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        _check_grid(features[-1])
        return tuple(
            conv(F.interpolate(lateral(grid), scale_factor=scale, mode="bilinear", align_corners=False))
            for grid, scale, lateral, conv in zip(features, self.scales, self.lateral_convs, self.convs, strict=True)
        )


class SpatialPriorNeck(nn.Module):
    """Convolutions over the frame itself, to which patches are added; sizes are rounded up.

    For encoders whose patches are too coarse for outlines, or too few blocks deep to keep them: the spatial prior of
    ViT-Adapter (arXiv 2205.08534, section 3.2), with its sum at the end and without its attention between the two.
    """

    def __init__(self, width: int) -> None:
        super().__init__()
        channels = min(64, width // 2)
        widths = (channels, 2 * channels, 4 * channels, 4 * channels)
        inner = (_unit(channels, channels), _unit(channels, channels))
        stem = nn.Sequential(_unit(3, channels, stride=2), *inner, _unit(channels, channels, stride=2))
        self.stages = nn.ModuleList([stem])
        self.stages.extend(
            nn.Sequential(_unit(before, after, stride=2), _unit(after, after)) for before, after in pairwise(widths)
        )
        self.projections = nn.ModuleList(nn.Conv2d(own, width, kernel_size=1) for own in widths)
        self.norms = nn.ModuleList(nn.BatchNorm2d(width) for _ in widths)

    def forward(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        _check_grid(features[-1])
        if frames is None:
            raise ValueError("this segmentation head needs the frames as well as the patch features; pass both")
        maps = []
        prior = frames
        for grid, stage, project, norm in zip(features, self.stages, self.projections, self.norms, strict=True):
            prior = stage(prior)
            patches = F.interpolate(grid, size=prior.shape[-2:], mode="bilinear", align_corners=False)
            maps.append(norm(project(prior) + patches))
        return tuple(maps)


class NoNeck(nn.Module):
    """All maps stay at the patch grid, as in some of mmsegmentation's ViT configurations."""

    def __init__(self, width: int) -> None:
        super().__init__()

    def forward(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        return tuple(features)


class XavierConv2d(nn.Conv2d):
    """A convolution that starts as mmsegmentation's MultiLevelNeck starts its own: Xavier uniform, no bias."""

    def reset_parameters(self) -> None:
        """Draw the weights."""
        nn.init.xavier_uniform_(self.weight)
        nn.init.zeros_(self.bias)


NECKS: dict[str, type[nn.Module]] = {
    "pyramid": PyramidNeck,
    "lateral": LateralNeck,
    "spatial_prior": SpatialPriorNeck,
    "none": NoNeck,
}


def build_upernet(width: int, classes: int, *, channels: int, pool_scales: Sequence[int], dropout: float) -> nn.Module:
    """Build the module that maps four maps (B, width, ., .), fine to coarse, to logits at the finest map's size.

    It is transformers', which has mmsegmentation's layout, with dropout; sizes are those of `SegmentationHeadConfig`.
    """
    from transformers.models.upernet.modeling_upernet import UperNetHead

    config = SimpleNamespace(pool_scales=tuple(pool_scales), hidden_size=channels, num_labels=classes)
    head = UperNetHead(config, in_channels=[width] * 4)
    head.classifier = Classifier(channels, classes, dropout)
    for scale, block in zip(pool_scales, head.psp_modules.children(), strict=True):
        block.layers[0] = AdaptiveAveragePool(scale)  # the block runs this list, and registers its entries by index
        block.add_module("0", block.layers[0])
    return head


def check_pooled_batch(head: nn.Module, batch: int) -> None:
    """Refuse to train UperNet on single frames: its pooling to one position leaves BatchNorm one value per channel,
    unless that is synchronised over devices."""
    pooled = (block for scale, block in zip(head.pool_scales, head.psp_modules.children(), strict=True) if scale == 1)
    alone = any(type(norm) is nn.BatchNorm2d and norm.training for block in pooled for norm in block.modules())
    if batch == 1 and alone:
        raise ValueError(
            "UperNet needs a training batch of at least 2 frames for BatchNorm, got 1. Use a larger batch, or call "
            "eval() on the head; in a training run, raise data.batch_size, lower engine.accumulate, or use several "
            "processes (BatchNorm is synchronised)"
        )


def _unit(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, kernel_size=3, stride=stride, padding=1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())


def _double(width: int) -> nn.Module:
    return nn.ConvTranspose2d(width, width, kernel_size=2, stride=2)


def _check_grid(features: Tensor) -> None:
    if min(features.shape[-2:]) < LEAST_GRID:
        raise ValueError(
            f"UperNet needs at least {LEAST_GRID} patches along each side, got a grid of "
            f"{features.shape[-2]}×{features.shape[-1]}; use segment(), which pads small frames"
        )
