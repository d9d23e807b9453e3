"""The interface of segmentation heads, their configuration, and the layers that they share."""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar

import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub import registry
from midway_hub.media.labels import IGNORE
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import Head, HeadConfig, head_class, head_config
from midway_hub.models.heads.class_names import coco_order
from midway_hub.models.heads.class_sets import (
    ALL,
    COCO_OFFICIAL,
    WHOLE_SETS,
    ClassSelection,
    ClassSet,
    ListedClasses,
    UnknownClassError,
    checked_selection,
    in_coco_order,
    listed_classes,
)
from midway_hub.models.layers.initialisation import SelfInitialising
from midway_hub.models.rules import LARGEST, WIDTH, Rule, between, is_number, normalise_layers, one_of, several

MOST_SCALES = 64  # of UperNet's pyramid pooling
SHOWN_CLASSES = 8  # class names in a summary


def _are_class_names(value: Any) -> bool:
    are_strings = isinstance(value, tuple) and all(isinstance(name, str) for name in value)
    return are_strings and 2 <= len(set(value)) == len(value) <= IGNORE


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
    # A head may be trained on finer classes than `classes`, which are then its groups.
    fine_classes: tuple[str, ...] = field(default=(), kw_only=True)  # their names, in the order of the head's outputs
    fine_palette: tuple[tuple[int, int, int], ...] = field(default=(), kw_only=True)  # their colours
    fine_groups: tuple[int, ...] = field(default=(), kw_only=True)  # for each, the index of its group in `classes`
    selection: str | tuple[str, ...] | None = field(default=None, kw_only=True)  # the default of `classes=`
    # Largest long and short side in pixels of the images in training. By default, frames are resized to fit them.
    scale: tuple[int, int] | None = field(default=None, kw_only=True)

    omitted: ClassVar[Mapping[str, Any]] = {
        "fine_classes": (),
        "fine_palette": (),
        "fine_groups": (),
        "selection": None,
        "scale": None,
    }
    rules: ClassVar[Mapping[str, Rule]] = {
        "classes": (f"2 to {IGNORE} distinct names", _are_class_names),
        "palette": several(None, several(3, between(0, 255))),
        "fine_classes": (
            f"2 to {IGNORE} distinct names, or none",
            lambda value: value == () or _are_class_names(value),
        ),
        "fine_palette": several(None, several(3, between(0, 255))),
        "fine_groups": several(None, between(0, IGNORE - 1)),
        "selection": (
            f"{ALL!r}, a list of names, or None",
            lambda value: (
                value in (None, *WHOLE_SETS) or (isinstance(value, tuple) and all(type(n) is str for n in value))
            ),
        ),
        "features": one_of("encoder", "backward"),
        "layers": several(None, between(-LARGEST, LARGEST)),
        "dropout": ("at least 0 and below 1", lambda value: is_number(value) and 0 <= value < 1),
        "channels": WIDTH,
        "pool_scales": several(None, WIDTH),
        "neck": one_of("pyramid", "lateral", "spatial_prior", "none"),
        "scale": (
            "(long side, short side) in pixels, or None",
            lambda value: value is None or several(2, between(1, LARGEST**2))[1](value),
        ),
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
        if not len(self.fine_classes) == len(self.fine_palette) == len(self.fine_groups):
            raise ValueError(
                f"{len(self.fine_classes)} fine_classes need as many colours and groups, got {len(self.fine_palette)} "
                f"and {len(self.fine_groups)}"
            )
        if self.fine_classes and set(self.fine_groups) != set(range(len(self.classes))):
            raise ValueError(
                f"fine_groups must use each index from 0 to {len(self.classes) - 1} of classes, got "
                f"{sorted(set(self.fine_groups))}"
            )
        self.class_set()
        self._head_class().check_config(self)

    @property
    def trained_classes(self) -> ClassSet:
        """The classes that the head's last layer predicts."""
        return ClassSet.unmerged(self.fine_classes or self.classes, self.fine_palette or self.palette)

    @property
    def groups(self) -> ClassSet:
        """The groups of `trained_classes`; without `fine_classes`, each class is its own."""
        return ClassSet(self.classes, self.palette, self.fine_groups or tuple(range(len(self.classes))))

    def class_set(self, classes: ClassSelection | ClassSet = None) -> ClassSet:
        """Return the classes that a value of `classes=` stands for; see `MidwayNetwork.segment`.

        Raises:
            TypeError: It is not a string or a list of strings.
            ValueError: A name is unknown or repeated, the list is empty, or the head has only COCO-Stuff's groups and
                is asked for all classes.
        """
        if isinstance(classes, ClassSet):
            return classes
        selection = checked_selection(self.selection if classes is None else classes)
        if selection is None:
            return self.groups
        if selection in WHOLE_SETS:
            if advice := self._advice_on_fine_classes():
                raise ValueError(f"classes={selection!r} needs a head with finer classes than its groups. {advice}")
            return self.trained_classes if selection == ALL else in_coco_order(self.trained_classes)
        try:
            return listed_classes(selection, self.trained_classes, self.groups)
        except UnknownClassError as error:
            raise UnknownClassError(f"{error} {self._advice_on_fine_classes()}".strip()) from None

    def selection_for(self, names: Sequence[str]) -> str | None:
        """Return the value of `classes=` whose labels are those of a dataset with some classes."""
        if len(names) != len(self.fine_classes):
            return None
        return COCO_OFFICIAL if tuple(names) == coco_order(self.fine_classes) else ALL

    def _advice_on_fine_classes(self) -> str:
        """Say where COCO's classes are, if this head has only their groups; otherwise return an empty string."""
        if self.fine_classes:
            return ""
        groups = registry.config_of(registry.get_entry(registry.SEGMENTATION_HEAD))["segmentation_head"]["classes"]
        if list(self.classes) != groups:
            return ""
        return (
            f"This head has only the {len(groups)} groups of COCO-Stuff. For 133 classes, use the checkpoint "
            f"{registry.DEFAULT_CHECKPOINT}, or train a head with `{registry.COMPLETE_COMMAND} CHECKPOINT`."
        )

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
        count = f"{len(self.classes)} classes"
        if self.fine_classes:
            count = f"{len(self.fine_classes)} classes in {len(self.classes)} groups"
        return f"{self.name}, {count}: {', '.join(self.classes[:SHOWN_CLASSES])}{more}"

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
        if "dynamics" in self.config.requires:
            return self.feature_info.dynamics_layers
        return normalise_layers(self.config.layers, self.feature_info.depth)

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

    def forward(
        self, features: Sequence[Tensor], frames: Tensor | None = None, classes: ClassSet | None = None
    ) -> Tensor:
        """Classify every cell.

        Args:
            features: One map (B, D, h, w) per entry of `config.layers`.
            frames: (B, 3, H, W), normalised, for heads that also read pixels.
            classes: From `config.class_set`; default: its default.

        Returns:
            Logits (B, K, h', w') at the head's resolution.
        """
        classes = classes or self.config.class_set()
        decode = partial(self.decode_merged, self.pyramid(features, frames))
        return classes.select(decode) if isinstance(classes, ListedClasses) else decode(classes)

    def pyramid(self, features: Sequence[Tensor], frames: Tensor | None = None) -> tuple[Tensor, ...]:
        """Return the maps that `decode` reads; without a neck, the features."""
        return tuple(features)

    def decode(self, maps: Sequence[Tensor]) -> Tensor:
        """Return the logits (B, K, h', w') of `config.trained_classes` for the result of `pyramid`."""
        raise NotImplementedError

    def decode_merged(self, maps: Sequence[Tensor], classes: ClassSet) -> Tensor:
        """Do as `decode` for a set of classes. A head that upsamples its logits should merge them first."""
        return classes.merge(self.decode(maps))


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
