"""The small bundled networks that video tasks run beside a checkpoint.

The checkpoint's flow head names them in its configuration. So they follow it when it is saved, finetuned or attached to
another network, and a released checkpoint keeps its results when newer ones are bundled.
"""

from collections.abc import Mapping
from typing import Any

from midway_hub.registry import FIRST_RELEASE, RELEASES, Release, get_entry


def auxiliary_of(net: Any) -> Release:
    """Return the release of a network's flow head. With any default head, it is that of the default flow head."""
    if getattr(net, "_default_heads", None):
        head = get_entry(net.load_report.name).default_heads.get("flow")
        return next((release for release in RELEASES.values() if release.flow_head == head), FIRST_RELEASE)
    config = getattr(getattr(net, "flow_head", None), "config", None)
    return RELEASES.get(getattr(config, "auxiliary", ""), FIRST_RELEASE)


def release_of_config(config: Mapping[str, Any]) -> Release:
    """Do as `auxiliary_of` for the stored configuration of a network."""
    return RELEASES.get((config.get("flow_head") or {}).get("auxiliary", ""), FIRST_RELEASE)
