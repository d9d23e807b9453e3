"""The interface of segmentation heads, their configuration, and the layers that they share."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.config import normalise_layers
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads import IGNORE
from midway_hub.models.heads.base import Head, HeadConfig, head_class, head_config
from midway_hub.models.layers.initialisation import SelfInitialising
from midway_hub.models.rules import LARGEST, WIDTH, Rule, between, is_number, one_of, several

MOST_SCALES = 64  # of UperNet's pyramid pooling
SHOWN_CLASSES = 8  # class names in a summary


@dataclass(frozen=True)
class SegmentationHeadConfig(HeadConfig):
    """Configuration of the segmentation heads; `name` selects `linear`, `upernet` or `guided`."""

    name: str = "linear"
    classes: tuple[str, ...] = ()  # their names, in the order of the labels
    palette: tuple[tuple[int, int, int], ...] = ()  # red, green and blue of every class, 0 to 255
    features: str = "encoder"  # or the `backward` features of the dynamics' levels, coarse to fine (linear only)
    layers: tuple[int, ...] = (-1,)  # encoder blocks, or levels; the linear head joins them, UperNet wants four
    batch_norm: bool = False  # whether the linear head normalises its inputs (DINOv2's readout); the paper's does not
    dropout: float = 0.0  # share of the channels that the classifier does not see in training
    channels: int = 512  # width of UperNet
    pool_scales: tuple[int, ...] = (1, 2, 3, 6)  # grids that UperNet's pyramid pooling reduces the coarsest map to
    # What makes UperNet's four scales of maps that are all at 1/16: `pyramid` (Feature2Pyramid of MAE, BEiT and iBOT),
    # `lateral` (mmsegmentation's MultiLevelNeck), `spatial_prior` (convolutions over the frame itself beside them,
    # after ViT-Adapter), or `none`.
    neck: str = "pyramid"
    slide: tuple[int, int] | None = None  # side of the window and step between windows in pixels; None: whole frames

    rules: ClassVar[Mapping[str, Rule]] = {
        "classes": (
            f"2 to {IGNORE} distinct names",
            lambda value: (
                isinstance(value, tuple)
                and all(isinstance(name, str) for name in value)
                and 2 <= len(set(value)) == len(value) <= IGNORE
            ),
        ),
        "palette": several(None, several(3, between(0, 255))),
        "features": one_of("encoder", "backward"),
        "layers": several(None, between(-LARGEST, LARGEST)),
        "dropout": ("at least 0 and below 1", lambda value: is_number(value) and 0 <= value < 1),
        "channels": WIDTH,
        "pool_scales": several(None, WIDTH),
        "neck": one_of("pyramid", "lateral", "spatial_prior", "none"),
        "slide": (
            "(window size, step) in pixels with step <= window size, or None",
            lambda value: value is None or (several(2, WIDTH)[1](value) and value[1] <= value[0]),
        ),
    }

    def _check(self) -> None:
        if len(self.palette) != len(self.classes):
            raise ValueError(f"palette has {len(self.palette)} colours for {len(self.classes)} classes")
        if not 0 < len(self.layers) <= LARGEST or len(self.pool_scales) > MOST_SCALES:
            raise ValueError(
                f"a segmentation head supports 1 to {LARGEST} layers and at most {MOST_SCALES} pool_scales, got "
                f"{len(self.layers)} and {len(self.pool_scales)}"
            )
        self._head_class().check_config(self)

    @classmethod
    def of(cls, values: Any) -> Any:
        """Return the configuration of a segmentation head of any kind, selected by `name`."""
        return head_config("segmentation", values)

    @property
    def kind(self) -> str:
        """The head's name in the registry."""
        return self.name

    @property
    def requires(self) -> frozenset[str]:
        return frozenset({"encoder"} if self.features == "encoder" else {"encoder", "dynamics"})

    @property
    def min_batch_size(self) -> int:
        return self._head_class().min_batch_size(self)

    def describe(self) -> str:
        more = ", ..." if len(self.classes) > SHOWN_CLASSES else ""
        return f"{self.name}, {len(self.classes)} classes: {', '.join(self.classes[:SHOWN_CLASSES])}{more}"

    def check_network(self, network: FeatureInfo) -> None:
        if self.features == "encoder":
            normalise_layers(self.layers, network.depth)
            return
        if not network.levels or not network.backward:
            missing = "backward layers" if network.levels else "dynamics"
            raise ValueError(
                f"the segmentation head needs backward features, but this network has no {missing}; set "
                "features='encoder' to use the encoder's blocks"
            )
        wrong = [level for level in self.layers if level not in (*network.levels, -1)]
        if wrong:
            raise ValueError(
                f"the segmentation head needs backward features of levels {wrong}, but the dynamics have levels "
                f"{', '.join(map(str, network.levels))} (or -1 for the last)"
            )

    def _head_class(self) -> Any:
        return head_class("segmentation", self)


class KaimingInitialised(SelfInitialising):
    """A module whose plain convolutions start as mmcv's do: Kaiming normal by fan-out."""

    def initialise_module(self, module: nn.Module) -> None:
        """Draw the weights of one module: classifiers and necks know their own, norms and the rest are torch's."""
        super().initialise_module(module)
        if type(module) is nn.Conv2d:
            nn.init.kaiming_normal_(module.weight, mode="fan_out", nonlinearity="relu")
            if module.bias is not None:
                nn.init.zeros_(module.bias)


class SegmentationHead(KaimingInitialised, Head):
    """Base of the segmentation heads (paper App. B.4). A subclass implements `decode`, and `pyramid` if it has a neck.

    Attributes:
        min_grid: Patches along each side that frames are padded to at least.
        has_auxiliary_loss: Whether training adds an `AuxiliaryHead` on one of the maps of `pyramid`.
    """

    task = "segmentation"
    config: SegmentationHeadConfig
    config_class = SegmentationHeadConfig
    min_grid: ClassVar[int] = 1
    has_auxiliary_loss: ClassVar[bool] = False

    @classmethod
    def check_config(cls, config: SegmentationHeadConfig) -> None:
        """Raise a ValueError for a configuration that this kind of head does not support."""

    @classmethod
    def min_batch_size(cls, config: SegmentationHeadConfig) -> int:
        """Return the smallest batch that the head can be trained on."""
        return 1

    @property
    def layers(self) -> tuple[int, ...]:
        if self.config.requires == {"encoder"}:
            return normalise_layers(self.config.layers, self.feature_info.depth)
        return super().layers

    @property
    def max_patches(self) -> int | None:
        """Frames with more patches than this are scaled down for the encoder; None: never."""
        return None

    def patch_grid(self, size: tuple[int, int]) -> tuple[int, int]:
        """Return the height and width in patches at which the encoder sees a frame of that size in pixels."""
        height, width = (max(math.ceil(side / self.feature_info.patch_size), self.min_grid) for side in size)
        if self.max_patches is None or height * width <= self.max_patches:
            return height, width
        scale = math.sqrt(self.max_patches / (height * width))
        rows = min(max(1, round(scale * height)), self.max_patches)
        return rows, min(max(1, round(scale * width)), self.max_patches // rows)

    def forward(self, features: Sequence[Tensor], frames: Tensor | None = None) -> Tensor:
        """Classify every cell.

        Args:
            features: One map (B, D, h, w) per entry of `config.layers`.
            frames: (B, 3, H, W), normalised, for heads that also read pixels.

        Returns:
            Logits (B, K, h', w') at the head's resolution.
        """
        return self.decode(self.pyramid(features, frames))

    def pyramid(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        """Return the maps that `decode` reads; without a neck, the features."""
        return tuple(features)

    def decode(self, maps: Sequence[Tensor]) -> Tensor:
        """Return the logits (B, K, h', w') for the result of `pyramid`."""
        raise NotImplementedError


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


class AuxiliaryHead(KaimingInitialised):
    """A second, shallow classifier on one of UperNet's maps, for deep supervision (FCN); never exported."""

    def __init__(self, in_channels: int, classes: int, channels: int = 256, dropout: float = 0.1) -> None:
        super().__init__()
        self.conv = nn.Conv2d(in_channels, channels, kernel_size=3, padding=1, bias=False)
        self.batch_norm = nn.BatchNorm2d(channels)
        self.classifier = Classifier(channels, classes, dropout)
        self.initialise()

    def forward(self, features: Tensor) -> Tensor:
        """Map features (B, D, h, w) to logits (B, K, h, w)."""
        return self.classifier(F.relu(self.batch_norm(self.conv(features))))
