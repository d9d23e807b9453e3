"""The small bundled networks that video tasks run beside a checkpoint.

The checkpoint's flow head names them in its configuration. So they follow it when it is saved, finetuned or attached to
another network, and a released checkpoint keeps its results when newer ones are bundled.
"""

from dataclasses import dataclass
from typing import Any

from midway_hub import registry
from midway_hub.registry import RegisteredName


@dataclass(frozen=True)
class Auxiliary:
    """Networks that were trained on the same images.

    Attributes:
        flow_model: The checkpoint whose flow links keyframes, follows objects and finds moving ones.
        flow_head: Its head, which reads only pixels.
        full_model: The checkpoint whose head is that one, finetuned to read features and latents too.
        point_tracker: The file of the point tracker's weights, in the package.
    """

    flow_model: str
    flow_head: str
    full_model: str
    point_tracker: str


V2 = Auxiliary(
    flow_model=RegisteredName("midway_pico_flow_v2"),
    flow_head=registry.ALL_PAIRS_HEAD,
    full_model=RegisteredName("midway_dinov2_v2"),
    point_tracker="weights/point_tracker/model.safetensors",
)
V3 = Auxiliary(
    flow_model=RegisteredName("midway_pico_flow_v3"),
    flow_head=registry.ALL_PAIRS_HEAD_V3,
    full_model=RegisteredName("midway_dinov2_v3"),
    point_tracker="weights/point_tracker_v3/model.safetensors",
)
VERSIONS = {"v2": V2, "v3": V3}


def auxiliary_of(net: Any) -> Auxiliary:
    """Return those that a network's flow head names, and `V2` if it names none. Default heads go with `V3`."""
    if getattr(net, "_default_heads", None):
        return V3
    config = getattr(getattr(net, "flow_head", None), "config", None)
    return VERSIONS[getattr(config, "auxiliary", "v2")]
