"""The interface of all heads, and their registry."""

import pkgutil
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from functools import cache
from importlib import import_module
from typing import TYPE_CHECKING, Any, ClassVar

from torch import Tensor

from midway_hub._utils.messages import shown
from midway_hub.models import heads
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.layers.initialisation import SelfInitialising
from midway_hub.models.layers.sampling import differs_from_sample, sample_weights
from midway_hub.models.rules import PartConfig
from midway_hub.registry import HEAD_TASKS

KIND_KEYS = {"flow": "kind", "segmentation": "name"}  # the configuration key that selects the class
DEFAULT_KINDS = {"flow": "dpt", "segmentation": "linear"}

_registry: dict[str, dict[str, type[Head]]] = {task: {} for task in HEAD_TASKS}


class MissingHeadError(RuntimeError):
    """The checkpoint does not have the requested head."""


@dataclass(frozen=True)
class HeadConfig(PartConfig):
    """Base of the heads' configurations. It declares what must be known before a head is built."""

    if TYPE_CHECKING:

        @property
        def kind(self) -> str:
            """The head's name in the registry."""

    @property
    def requires(self) -> frozenset[str]:
        """The parts of a network that the head reads, of `encoder`, `dynamics` and `decoder`; empty: pixels only."""
        return frozenset()

    @property
    def reads_projected_dynamics(self) -> bool:
        """Whether a head that requires `dynamics` also accepts those with a `projection_dim`."""
        return False

    @property
    def min_batch_size(self) -> int:
        """The smallest batch that the head can be trained on."""
        return 1

    def describe(self) -> str:
        """Return a summary in one line."""
        raise NotImplementedError

    def check_network(self, network: FeatureInfo) -> None:
        """Raise a ValueError if a network lacks features that the head reads."""


@dataclass(frozen=True)
class HeadInput:
    """One frame as a head receives it.

    Attributes:
        pixels: (B, 3, H, W), normalised and padded as the head declares.
        tokens: Encoder tokens (B, 1+N, D) by block, for the head's `layers`; empty if it reads pixels only.
        grid: Patch grid (h, w) of the tokens.
    """

    pixels: Tensor
    tokens: Mapping[int, Tensor]
    grid: tuple[int, int]

    def feature_map(self, layer: int | None = None) -> Tensor:
        """Return the patch tokens of an encoder block as (B, D, h, w); by default those of the last one read."""
        return patch_map(self.tokens[max(self.tokens) if layer is None else layer], self.grid)


def patch_map(tokens: Tensor, grid: tuple[int, int]) -> Tensor:
    """Arrange tokens (B, 1+N, D), CLS first, as a feature map (B, D, h, w)."""
    return tokens[:, 1:].transpose(1, 2).unflatten(2, grid)


class Head(SelfInitialising):
    """Base of all heads. A new head derives from `FlowHead` or `SegmentationHead`; see docs/extending.md.

    Args:
        config: An instance of `config_class`.
        network: The features that the network offers.

    Attributes:
        task: One of `HEAD_TASKS`.
        config_class: The dataclass of its configuration.
        exports_int8: Whether an export stays accurate with 8-bit weights.

    Raises:
        ValueError: The network lacks features that the head reads.
    """

    task: ClassVar[str]
    config_class: ClassVar[type[HeadConfig]]
    exports_int8: ClassVar[bool] = True
    initial_weights: Tensor | None = None  # a sample of those that `build_head` drew

    def __init__(self, config: Any, network: FeatureInfo) -> None:
        super().__init__()
        config.check_network(network)
        self.config = config
        self.feature_info = network

    @property
    def layers(self) -> tuple[int, ...]:
        """The encoder blocks that the head needs, from 0. If there are none, the encoder is not run."""
        if "dynamics" in self.config.requires:
            return self.feature_info.dynamics_layers
        return (self.feature_info.depth - 1,) if self.config.requires else ()

    def reads_learned_features(self) -> bool:
        """Return whether the head has been trained on a network's features, rather than on pixels or not at all."""
        is_new = self.initial_weights is not None and not differs_from_sample(self, self.initial_weights)
        return bool(self.config.requires) and not is_new

    def bind(self, network: FeatureInfo) -> None:
        """Take on the features of a network that the head becomes a part of.

        Raises:
            ValueError: The network lacks features that the head reads, or has them in other sizes.
        """
        self.config.check_network(network)

        # Sizes of the parts that the head does not read may differ.
        built = self.feature_info
        if "dynamics" not in self.config.requires:
            fields = ("levels", "motion_dim", "backward", "projection_dim", "position_dim")
            built = replace(built, **{name: getattr(network, name) for name in fields})
        if "decoder" not in self.config.requires:
            built = replace(built, decoder_dim=network.decoder_dim)
        if self.config.requires and built != network:
            raise ValueError(
                f"the {self.task} head was built for {built}, but this network has {network}; attach it to a matching "
                "network"
            )
        self.feature_info = network

    def initialised_from(self, key: str) -> str:
        """Return the key of the tensor that finetuning starts from where a checkpoint's head has none under `key`."""
        return key

    def exports_any_size(self, file_format: str) -> bool:
        """Return whether the head can be exported with dynamic sizes to `onnx`, `openvino` or `torch-export`."""
        return False


def register_head[H: Head](task: str, kind: str) -> Callable[[type[H]], type[H]]:
    """Return a class decorator that makes a head available to configurations, training and every command.

    Args:
        task: One of `HEAD_TASKS`.
        kind: The head's name in configurations: `kind` of a flow head, `name` of a segmentation head.

    Raises:
        ValueError: The class is not a head for that task, or another module has registered that kind.
    """

    def register(head: type[H]) -> type[H]:
        if task not in HEAD_TASKS or getattr(head, "task", None) != task:
            raise ValueError(f"{head.__name__} is not a {task!r} head; derive it from FlowHead or SegmentationHead")
        if not head.__module__.startswith(f"{heads.__name__}."):
            head_classes(task)  # imports the built-in heads, so that their names are taken
        taken = _registry[task].get(kind, head)
        if taken.__module__ != head.__module__:
            raise ValueError(f"the {task} head {kind!r} is already registered by {taken.__module__}")
        _registry[task][kind] = head
        return head

    return register


def head_classes(task: str) -> dict[str, type[Head]]:
    """Return the registered heads of a task by kind, the default one first."""
    classes = _imported_heads(task)
    kinds = sorted(classes, key=lambda kind: (kind != DEFAULT_KINDS[task], kind))
    return {kind: classes[kind] for kind in kinds}


def head_class(task: str, config: HeadConfig | Mapping[str, Any]) -> type[Head]:
    """Return the class that a configuration selects, or raise a ValueError that lists the known kinds."""
    classes = head_classes(task)
    key = KIND_KEYS[task]
    if isinstance(config, Mapping):
        kind = config.get(key, DEFAULT_KINDS[task])
    else:
        kind = getattr(config, key, DEFAULT_KINDS[task])
    if not isinstance(kind, str) or kind not in classes:
        raise ValueError(
            f"{key} must be one of {', '.join(classes)}, got {shown(kind)}; a plugin's head must be imported first"
        )
    return classes[kind]


def head_config(task: str, values: HeadConfig | Mapping[str, Any]) -> Any:
    """Return the validated configuration of a head of any kind.

    Raises:
        ValueError: An unknown kind or keyword, or an invalid value.
    """
    return head_class(task, values).config_class.from_keywords(values)


def build_head(task: str, config: HeadConfig | Mapping[str, Any], network: FeatureInfo) -> Head:
    """Build an untrained head.

    Args:
        task: One of `HEAD_TASKS`.
        config: Its configuration, or keywords for it.
        network: The features that it may read: `net.config.feature_info`.

    Raises:
        ValueError: The configuration is invalid, or the network lacks features that the head reads.
    """
    head = head_class(task, config)(head_config(task, config), network)
    head.initialise()
    head.initial_weights = sample_weights(head)
    return head


def _imported_heads(task: str) -> dict[str, type[Head]]:
    """Return the live table of a task's heads, which has all built-in ones."""
    if task not in HEAD_TASKS:
        raise ValueError(f"task must be one of {', '.join(HEAD_TASKS)}, got {shown(task)}")
    _import_builtin_heads()
    return _registry[task]


@cache
def _import_builtin_heads() -> None:
    for module in pkgutil.iter_modules(heads.__path__):
        import_module(f"{heads.__name__}.{module.name}")
