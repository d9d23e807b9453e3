"""What the web app and the demo can show with a network and its default heads."""

from weakref import WeakKeyDictionary

from midway_hub.media.labels import are_of_worlds
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.class_sets import ALL
from midway_hub.models.heads.segmentation import SegmentationHeadConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.heads.default_heads import with_default_head
from midway_hub.models.storage.heads.head_hint import default_head_name
from midway_hub.registry import DEFAULT_CHECKPOINT, offline_flow_models

_default_configs: WeakKeyDictionary[MidwayNetwork, SegmentationHeadConfig | None] = WeakKeyDictionary()


def has_flow(net: MidwayNetwork) -> bool:
    """Return whether a network has a flow head, or a default one."""
    return net.has_flow_head or default_head_name(net, "flow") is not None


def segmentation_config(net: MidwayNetwork) -> SegmentationHeadConfig | None:
    """Return the configuration of a network's own or default segmentation head. The Hub is asked at most once."""
    if default_head_name(net, "segmentation") is None:
        return net.segmentation_head.config if net.has_segmentation_head else None
    if net not in _default_configs:
        try:
            _default_configs[net] = with_default_head(net, "segmentation").segmentation_head.config
        except MissingHeadError:
            _default_configs[net] = None
    return _default_configs[net]


def has_real_classes(net: MidwayNetwork) -> bool:
    """Return whether a network segments real scenes; the classes of synthetic ones mean nothing elsewhere."""
    config = segmentation_config(net)
    return config is not None and not are_of_worlds(config.classes)


def finest_classes(net: MidwayNetwork) -> str | None:
    """Return the value of `classes=` that gives the finest classes of a network's segmentation head."""
    config = segmentation_config(net)
    return ALL if config is not None and config.fine_classes else None


def synthetic_note(model: str) -> str:
    """Return a sentence of warning for the features and correspondence of a toy encoder, or else an empty string."""
    note = f"This model's encoder was trained on synthetic scenes only; use {DEFAULT_CHECKPOINT} for real footage."
    return note if model in offline_flow_models() else ""
