"""The keyframes and the frame size that earlier releases recorded in the folders of `segment`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any


def upgrade_request(request: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the bounds of the adaptive keyframes of 0.6 by the lower one, which is the fixed default."""
    keyframes = request.get("keyframes")
    return {**request, "keyframes": keyframes[0]} if isinstance(keyframes, list) else {**request}


def ignores_processor_size(request: Mapping[str, Any]) -> bool:
    """Return whether a folder of `segment` was begun without the processor's size, as all were up to 0.5."""
    return bool(request) and request.get("size") is None and "processor" not in request


def adaptive_videos(record: Mapping[str, Any], folder: Path) -> dict[str, Any]:
    """Return the entry of a record that names the videos which were finished before `upgrade_request` applied."""
    bounds = record["request"].get("keyframes")
    if not isinstance(bounds, list):
        return {}
    overlays = [Path(name).with_suffix(".mp4").as_posix() for name in record.get("inputs", ())]
    finished = [name for name in overlays if (folder / name).is_file()]
    return {"finished with adaptive keyframes": {"keyframes": bounds, "files": finished}}
