"""Segmentation heads, linear and UperNet, and what they say of whole frames or in a sliding window."""

from collections.abc import Callable, Sequence
from itertools import pairwise
from types import SimpleNamespace

import torch
import torch.nn.functional as F
import transformers
from torch import Tensor, nn

from midway_hub.config import MidwayConfig, normalise_layers
from midway_hub.models.heads import SegmentationHeadConfig
from midway_hub.models.layers import Head
from midway_hub.models.tiling import pad_to, predict_in_windows, round_up, stepped_windows
from midway_hub.outputs import SegmentationOutput
from midway_hub.processing.validation import need_finite

FRAMES_AT_ONCE = 8  # windows, over all frames of a batch, that go through the network together in sliding inference
LEAST_GRID = 2  # patches that a frame needs along each side before a neck can halve its grid


class ConvolutionalHead(Head):
    """A head whose plain convolutions start as mmcv's do: Kaiming normal by fan-out."""

    def initialise_module(self, module: nn.Module) -> None:
        """Draw the weights of one module: classifiers and necks know their own, norms and the rest are torch's."""
        super().initialise_module(module)
        if type(module) is nn.Conv2d:
            nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
            if module.bias is not None:
                nn.init.zeros_(module.bias)


class SegmentationHead(ConvolutionalHead):
    """Reads classes off encoder blocks or backward features: one linear layer, or UperNet (paper App. B.4).

    Raises:
        ValueError: The network has no such features.
        ImportError: UperNet is wanted, and the installed transformers has moved its module.
    """

    def __init__(self, config: SegmentationHeadConfig, network: MidwayConfig) -> None:
        super().__init__()
        _check_features(config, network)
        self.config = config
        width, classes = network.embed_dim, len(config.classes)
        if config.name == "linear":
            self.decoder: nn.Module = LinearReadout(
                width * len(config.layers), classes, batch_norm=config.batch_norm, dropout=config.dropout
            )
        else:
            self.neck = NECKS[config.neck](width)
            self.decoder = build_upernet(
                width, classes, channels=config.channels, pool_scales=config.pool_scales, dropout=config.dropout
            )

    def forward(self, features: Sequence[Tensor], frames: Tensor | None = None) -> Tensor:
        """Map grids (B, D, h, w) of every layer of the configuration to logits (B, K, h', w').

        These are on the patch grid, or as fine as the finest map of UperNet's neck. The neck `spatial_prior` reads the
        frames (B, 3, H, W), normalised, too.
        """
        return self.decode(self.pyramid(features, frames))

    def pyramid(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        """Return UperNet's four maps (B, D, ., .), fine to coarse; the linear head's features as they are.

        The third is what an `AuxiliaryHead` reads in training.
        """
        return self.neck(features, frames) if self.config.name == "upernet" else tuple(features)

    def decode(self, maps: Sequence[Tensor]) -> Tensor:
        """Return the logits (B, K, h', w') of what `pyramid` returned."""
        if self.config.name == "upernet":
            check_pooled_batch(self.decoder, maps[-1].shape[0])
        return self.decoder(list(maps))


def segment_frames(
    predict: Callable[[Tensor], Tensor],
    head: SegmentationHeadConfig,
    network: MidwayConfig,
    images: Tensor,
    slide: tuple[int, int] | None,
) -> SegmentationOutput:
    """Segment frames (B, 3, H, W) of any size, whole or in a sliding window (mmsegmentation's rule).

    `predict` maps frames whose sides are multiples of the patch size to logits of any resolution; `slide` is that of
    `MidwayNetwork.segment`. Logits are in fp32; those of overlapping windows are averaged.
    """
    least = LEAST_GRID * network.patch_size if head.name == "upernet" else network.patch_size

    def at_pixels(frames: Tensor) -> Tensor:
        height, width = frames.shape[-2:]
        padded = pad_to(frames, round_up((max(height, least), max(width, least)), network.patch_size))
        logits = F.interpolate(predict(padded).float(), size=padded.shape[-2:], mode="bilinear", align_corners=False)
        return logits[..., :height, :width]

    if slide is None:
        logits = at_pixels(images)
    else:
        side, step = _checked_slide(slide)
        frame = (images.shape[-2], images.shape[-1])
        window = (min(side, frame[0]), min(side, frame[1]))
        offsets = stepped_windows(frame, window, (min(step, window[0]), min(step, window[1])))
        logits = predict_in_windows(at_pixels, [images], offsets, window, at_once=FRAMES_AT_ONCE)
    need_finite(logits, "the segmentation")  # argmax would hide it
    return SegmentationOutput(logits=logits, labels=logits.argmax(dim=1), classes=head.classes, palette=head.palette)


def _checked_slide(slide: object) -> tuple[int, int]:
    pair = tuple(slide) if isinstance(slide, tuple | list) else ()
    if len(pair) != 2 or not all(type(number) is int for number in pair):
        raise ValueError(
            "slide must be the side of the window and the step between windows in pixels, such as (512, 341), or None "
            f"for whole frames; got {slide!r}"
        )
    side, step = pair
    if side < 1:
        raise ValueError(f"slide needs windows of at least 1 pixel, got {side}")
    if not 1 <= step <= side:
        raise ValueError(
            f"slide must step by 1 to {side} pixels, the side of its window, got {step}; larger steps miss pixels"
        )
    return side, step


def _check_features(config: SegmentationHeadConfig, network: MidwayConfig) -> None:
    """Refuse a head that reads what the network does not have."""
    if config.features == "encoder":
        normalise_layers(config.layers, network.depth)
        return
    if not network.dynamics or not network.backward:
        missing = "dynamics" if not network.dynamics else "backward layers"
        raise ValueError(
            f"the segmentation head reads backward features, and this network has no {missing}; "
            "read the encoder's blocks: features='encoder'"
        )
    wrong = [level for level in config.layers if level not in (*network.levels, -1)]
    if wrong:
        raise ValueError(
            f"the segmentation head reads backward features of levels {wrong}; the dynamics have levels "
            f"{', '.join(map(str, network.levels))} (or -1 for the last of them)"
        )


# Readouts


class Classifier(nn.Conv2d):
    """Dropout of whole channels and a 1×1 convolution to classes, drawn from N(0, 0.01) without bias."""

    def __init__(self, in_channels: int, classes: int, dropout: float = 0.0) -> None:
        super().__init__(in_channels, classes, kernel_size=1)
        self.dropout = dropout

    def reset_parameters(self) -> None:
        """Draw the weights."""
        nn.init.normal_(self.weight, std=0.01)
        nn.init.zeros_(self.bias)

    def forward(self, features: Tensor) -> Tensor:
        """Map features (B, D, h, w) to logits (B, K, h, w)."""
        return super().forward(F.dropout2d(features, self.dropout, self.training))


class LinearReadout(nn.Module):
    """One linear layer on the layers' joint channels: optional BatchNorm (DINOv2's), dropout, classifier (App. B.4)."""

    def __init__(self, width: int, classes: int, *, batch_norm: bool, dropout: float) -> None:
        super().__init__()
        self.batch_norm = nn.BatchNorm2d(width) if batch_norm else nn.Identity()
        self.classifier = Classifier(width, classes, dropout)

    def forward(self, features: Sequence[Tensor]) -> Tensor:
        """Map grids, each (B, D, h, w), to logits (B, K, h, w)."""
        return self.classifier(self.batch_norm(torch.cat(list(features), dim=1)))


class AuxiliaryHead(ConvolutionalHead):
    """A second, shallow classifier that keeps UperNet's third map honest in training (FCN); never exported."""

    def __init__(self, in_channels: int, classes: int, channels: int = 256, dropout: float = 0.1) -> None:
        super().__init__()
        self.conv = nn.Conv2d(in_channels, channels, kernel_size=3, padding=1, bias=False)
        self.batch_norm = nn.BatchNorm2d(channels)
        self.classifier = Classifier(channels, classes, dropout)
        self.initialise()

    def forward(self, features: Tensor) -> Tensor:
        """Map features (B, D, h, w) to logits (B, K, h, w)."""
        return self.classifier(F.relu(self.batch_norm(self.conv(features))))


# UperNet (arXiv 1807.10221): a neck that makes four scales of one, and transformers' head as mmsegmentation starts it.
# Every neck maps four (B, D, h, w), and their frames (B, 3, H, W), to maps at 4, 2, 1 and 1/2 times the patch grid.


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
            raise ValueError("this segmentation head has a neck that reads frames beside patches; hand it both")
        maps, seen = [], frames
        for grid, stage, project, norm in zip(features, self.stages, self.projections, self.norms, strict=True):
            seen = stage(seen)
            patches = F.interpolate(grid, size=seen.shape[-2:], mode="bilinear", align_corners=False)
            maps.append(norm(project(seen) + patches))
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
    try:
        from transformers.models.upernet.modeling_upernet import UperNetHead
    except ImportError as error:
        raise ImportError(
            f"UperNet is made of UperNetHead in transformers.models.upernet.modeling_upernet, which transformers "
            f"{transformers.__version__} does not have; install transformers 5.23, or use the linear head"
        ) from error
    numbers = SimpleNamespace(pool_scales=tuple(pool_scales), hidden_size=channels, num_labels=classes)
    head = UperNetHead(numbers, in_channels=[width] * 4)
    head.classifier = Classifier(channels, classes, dropout)
    return head


def check_pooled_batch(head: nn.Module, batch: int) -> None:
    """Refuse to train UperNet on single frames: its pooling to one position leaves BatchNorm one value per channel,
    unless that is synchronised over devices."""
    pooled = (block for scale, block in zip(head.pool_scales, head.psp_modules.children(), strict=True) if scale == 1)
    alone = any(type(norm) is nn.BatchNorm2d and norm.training for block in pooled for norm in block.modules())
    if batch == 1 and alone:
        raise ValueError(
            "UperNet trains on at least 2 frames at a time, got 1: its pooling to one position leaves BatchNorm a "
            "single value per channel. Take batches of 2 or more, or call eval() on the head; in a run raise "
            "data.batch_size, lower engine.accumulate, or take several processes, whose BatchNorm is synchronised"
        )


def _unit(inputs: int, outputs: int, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, kernel_size=3, stride=stride, padding=1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs), nn.ReLU())


def _double(width: int) -> nn.Module:
    return nn.ConvTranspose2d(width, width, kernel_size=2, stride=2)


def _check_grid(features: Tensor) -> None:
    if min(features.shape[-2:]) < LEAST_GRID:
        raise ValueError(
            f"UperNet's neck halves the patch grid, and this one is {features.shape[-2]}×{features.shape[-1]}; frames "
            f"need at least {LEAST_GRID} patches along each side: segment() pads smaller ones"
        )
