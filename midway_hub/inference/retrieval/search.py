"""Search an index for the moments that are most similar to one of a clip, by motion and appearance."""

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from midway_hub._utils.files.reuse import IDENTITY, describe_mismatch
from midway_hub.inference.retrieval.descriptors import WindowSettings, describe_moment
from midway_hub.inference.retrieval.index import By, Moment, MomentIndex
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.storage.identity import network_digest, network_identity

_TIME = re.compile(r"(?:(?:(\d+):)?(\d+):)?(\d+(?:\.\d*)?|\.\d+)")


@dataclass(frozen=True)
class Found:
    """The result of a search: the query, with score 1, and the moments, the best first."""

    like: Moment
    moments: list[Moment]


def search(
    index: MomentIndex,
    load: Callable[[str], MidwayNetwork],
    clip: str | Path,
    *,
    at: float | None = None,
    by: By = "motion",
    count: int = 10,
    reader: str = "auto",
) -> Found:
    """Find the moments of an index that are most similar to one of a clip.

    Args:
        load: Loads a network by name; called with that of the index.
        clip: A video, in the index or not; windows that overlap with the query are excluded.
        at: Middle of the query in seconds; default: the middle of the clip.
        by: `"motion"`, `"looks"` or `"both"`.
    """
    request = index.metadata["request"]
    net = load(index.metadata["model"])
    if network_digest(net) != request["network_sha256"]:
        raise ValueError(
            f"the index was built with different weights ({index.metadata['model']} at the time); pass the original "
            "checkpoint with --model, or rebuild the index"
        )
    # A query may have another precision, and is normalised by the index's processor
    network = {key: value for key, value in network_identity(net).items() if key in ("config", "adapters")}
    if difference := describe_mismatch({IDENTITY: request.get(IDENTITY, {})}, {IDENTITY: {"network": network}}):
        raise ValueError(f"the index was built with another network: {difference}; pass that one, or rebuild the index")

    windows = WindowSettings(request["length"], request["step"], request["apart"])
    processor = MidwayImageProcessor.from_dict(request["processor"])
    path = Path(clip).resolve()
    query, start, end = describe_moment(
        net, path, at, windows=windows, processor=processor, reader=reader, stretch=index.stretched
    )
    moments = index.nearest(query, by=by, count=count, without=(str(path), start, end))
    return Found(Moment(str(path), start, end, 1.0), moments)


def clip_and_time(text: str) -> tuple[str, float | None]:
    """Parse `CLIP` or `CLIP@TIME`, the time in seconds or as `1:02:03.5`; an existing file of that name wins."""
    clip, sign, time = text.rpartition("@")
    if not sign or Path(text).exists():
        return text, None
    parts = _TIME.fullmatch(time)
    if parts is None:
        raise ValueError(f"{text!r}: expected a time after the @, in seconds or as 1:02.5, got {time!r}")
    hours, minutes, seconds = (float(part or 0) for part in parts.groups())
    return clip, 3600 * hours + 60 * minutes + seconds
