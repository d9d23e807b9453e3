"""What results were made from, as their records and metadata state it.

A *request* is everything that a result depends on, as plain data. It is stored with the result, so that a later run
can tell whether it would produce the same.
"""

import json
from collections.abc import Mapping
from typing import Any

from midway_hub._utils.files.reuse import without_identity
from midway_hub.media.clip import Reading
from midway_hub.media.identity import DECODING_REVISION
from midway_hub.media.video.images import FOLDER_FPS


def reading_request(reading: Reading) -> dict[str, Any]:
    """Return the reading options of a request. Most are recorded only if they are set."""
    optional = {
        "stretch": reading.stretch,
        "start": reading.start,
        "end": reading.end,
        "sample_fps": reading.sample_fps,
        "frame_rate": reading.frame_rate,
    }
    return {"every": reading.every, **{name: value for name, value in optional.items() if value}}


def without_default_rate(request: Mapping[str, Any]) -> dict[str, Any]:
    """Leave out a `frame_rate` that is assumed anyway, and therefore selects and shows the same frames as none."""
    return {key: value for key, value in request.items() if (key, value) != ("frame_rate", FOLDER_FPS)}


def as_metadata(request: Mapping[str, Any], **more: Any) -> dict[str, str]:
    """Turn a request and further facts into a file's metadata, with the revision; what is not text becomes JSON."""
    facts = {**without_identity(request), **more, "revision": DECODING_REVISION, "request": dict(request)}
    texts = {name: fact if isinstance(fact, str) else json.dumps(fact) for name, fact in facts.items()}
    # Paths may contain bytes that are not UTF-8.
    return {name: text.encode(errors="backslashreplace").decode() for name, text in texts.items()}
