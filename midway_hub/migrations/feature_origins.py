"""How stored features were compared with a network up to 0.7, which recorded no fingerprint of the encoder.

Two encoders count as the same if they share a checksum: of their published weights, or of the files of their network.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from midway_hub._utils.files.json import load_json


def checksums_of_file(metadata: Mapping[str, str]) -> list[str]:
    """Return the checksums of the encoder that wrote a file of the command `features` or `motion`."""
    identity = load_json(metadata.get("request", "{}")).get("identity", {}).get("network", {})
    published = identity.get("config", {}).get("encoder")
    files = load_json(metadata.get("weights_sha256", "{}"))
    return _checksums(published, files, has_adapter=bool(identity.get("adapters")))


def has_recorded_checksum(net: Any, recorded: Iterable[str]) -> bool:
    """Return whether a network's encoder has one of the checksums that a file records."""
    published = None if net.config.encoder_unfrozen else net.config.encoder
    files = net.load_report.sha256 if net.load_report else {}
    return not set(recorded).isdisjoint(_checksums(published, files, has_adapter=hasattr(net, "peft_config")))


def _checksums(published: Mapping[str, Any] | None, files: Mapping[str, str], *, has_adapter: bool) -> list[str]:
    weights = " ".join(sorted(checksum for name, checksum in files.items() if " head" not in name))
    known = [each for each in (published["sha256"] if published else "", weights) if each] or ["unknown"]
    return [f"{each} with an adapter" if has_adapter else each for each in known]
