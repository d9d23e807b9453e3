"""The small bundled networks that video tasks run beside a checkpoint.

The checkpoint's flow head names them in its configuration. So they follow it when it is saved, finetuned or attached to
another network, and a released checkpoint keeps its results when newer ones are bundled.
"""

from collections.abc import Mapping
from typing import Any

from midway_hub.registry import FIRST_RELEASE, RELEASES, Release


def auxiliary_of(net: Any) -> Release:
    """Return the release of a network's flow head; without one, the first whose licence allows commercial use."""
    head = getattr(net, "flow_head", None)
    return RELEASES["v3"] if head is None else RELEASES.get(getattr(head.config, "auxiliary", ""), FIRST_RELEASE)


def release_of_config(config: Mapping[str, Any]) -> Release:
    """Return the release that the stored configuration of a network names."""
    return RELEASES.get((config.get("flow_head") or {}).get("auxiliary", ""), FIRST_RELEASE)
