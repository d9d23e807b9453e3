"""What results were made from: digests of networks, and the metadata of files.

A *request* is everything that a result depends on, as plain data. It is stored with the result, so that a later run
can tell whether it would produce the same.
"""

import hashlib
import json
from collections.abc import Mapping
from typing import Any

from midway_hub._utils.reuse import without_identity
from midway_hub.checkpoints.verify import state_digest
from midway_hub.media.clip import Reading
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.states import stored_form


def network_digest(net: MidwayNetwork) -> str:
    """Return the sha256 of a network's weights in memory, and of the settings that their shapes do not show."""
    config, state = stored_form(net)
    settings = [config.num_heads, config.midway_heads, config.backward_heads, config.predictor_heads]
    if net.has_flow_head and net.flow_head.config_in_digest:
        settings.append(config.flow_head)
    if config.encoder:  # whose weights are not the network's own
        settings.append(config.encoder["sha256"])
    return state_digest(state, json.dumps(settings))


def network_request(net: MidwayNetwork) -> dict[str, str]:
    """Return the network's part of a request: its weights and their precision."""
    return {"network_sha256": network_digest(net), "dtype": net.precision}


def head_request(net: MidwayNetwork, task: str) -> dict[str, Any]:
    """Return the settings that were overridden when the head for a task was attached; the digest may not cover them."""
    attached = net.load_report.heads.get(task, {}) if net.load_report else {}
    return {"head_settings": dict(attached["settings"])} if attached.get("settings") else {}


def reading_request(reading: Reading) -> dict[str, Any]:
    """Return the reading options of a request. Those that earlier releases lack are recorded only if they are set."""
    optional = {"stretch": reading.stretch, "start": reading.start, "end": reading.end}
    return {"every": reading.every, **{name: value for name, value in optional.items() if value}}


def as_metadata(request: Mapping[str, Any], **more: Any) -> dict[str, str]:
    """Turn a request, its fingerprint and further facts into a file's metadata; what is not text becomes JSON."""
    fingerprint = hashlib.sha256(json.dumps(request, sort_keys=True).encode()).hexdigest()
    facts = {**without_identity(request), **more, "fingerprint": fingerprint, "request": dict(request)}
    texts = {name: fact if isinstance(fact, str) else json.dumps(fact) for name, fact in facts.items()}
    # Paths may contain bytes that are not UTF-8.
    return {name: text.encode(errors="backslashreplace").decode() for name, text in texts.items()}
