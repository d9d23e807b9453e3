"""Frame indexes cached in a folder, so that a video is scanned once and not whenever it is opened."""

import functools
import hashlib
import io
import json
import logging
from fractions import Fraction
from importlib import metadata
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.atomic import whole_file
from midway_hub.media.identity import InputFiles
from midway_hub.media.video.indexing import index_video
from midway_hub.media.video.reader import Packets, VideoIndex

logger = logging.getLogger("midway_hub")

FORMAT = 6  # version of what is written; to be raised with every change of `VideoIndex` or of how it is made

_COLUMNS = ("pts", "dts", "size", "key", "discard")
_PLAIN = (
    *("stream", "is_default_stream", "format", "codec", "pixel_format", "width", "height", "matrix", "end"),
    *("only_idr", "announced", "cut", "start_time", "transfer", "colour_matrix", "primaries"),
)


def cached_index(path: Path, stream: int | None, folder: Path) -> VideoIndex:
    """Return `index_video`'s result, from a folder that threads, processes and machines may share.

    An entry is used only if its hash is right and the file (`InputFiles.stamp`), this format and PyAV are unchanged.
    Where the folder cannot be written, videos are scanned as without one.
    """
    stamp = _stamp(path, stream)
    name = hashlib.sha256(f"{path.absolute()}\n{stream}".encode(errors="surrogateescape")).hexdigest()
    place = folder / name[:2] / name[2:32]
    index = _read(place, path, stamp)
    if index is None:
        index = index_video(path, stream)
        if stamp is not None and _stamp(path, stream) == stamp:  # else it is being written to
            _write(place, index, stamp)
    return index


def _stamp(path: Path, stream: int | None) -> dict[str, Any] | None:
    """What a cached index must have been made of, and by; None where there is no file."""
    file_stamp = InputFiles([path]).stamp
    if not file_stamp:
        return None
    return {"av": metadata.version("av"), "path": str(path.absolute()), "asked": stream, "file": file_stamp}


def _read(place: Path, path: Path, stamp: dict[str, Any] | None) -> VideoIndex | None:
    try:
        data = place.read_bytes()
    except OSError:
        return None
    digest, body = data[:32], data[32:]
    if _digest(body) != digest:
        logger.info("%s: the frame index of %s is damaged or from another version; rebuilding it", place, path)
        return None
    with np.load(io.BytesIO(body), allow_pickle=False) as arrays:
        facts = json.loads(arrays["facts"].tobytes())
        if stamp is None or facts["stamp"] != json.loads(json.dumps(stamp)):
            return None
        columns = {name: _summed(arrays[name]) for name in arrays.files if name != "facts"}
    index = facts["index"]
    packed = {name: columns[f"packets_{name}"] for name in _COLUMNS} if facts["packets"] else None
    return VideoIndex(
        path=path,
        **{**{name: index[name] for name in _PLAIN}, "matrix": tuple(index["matrix"])},
        time_base=Fraction(*index["time_base"]),
        pixel_aspect=Fraction(*index["pixel_aspect"]),
        pts=columns["pts"],
        packets=None if packed is None else Packets(**packed),
    )


def _write(place: Path, index: VideoIndex, stamp: dict[str, Any]) -> None:
    plain = {name: getattr(index, name) for name in _PLAIN}
    plain |= {name: getattr(index, name).as_integer_ratio() for name in ("time_base", "pixel_aspect")}
    facts = {"stamp": stamp, "index": plain, "packets": index.packets is not None}
    columns = {"pts": index.pts}
    if index.packets is not None:
        columns.update({f"packets_{name}": getattr(index.packets, name) for name in _COLUMNS})
    body = io.BytesIO()
    arrays: dict[str, Any] = {name: _differences(column) for name, column in columns.items()}
    np.savez_compressed(body, facts=np.frombuffer(json.dumps(facts).encode(), np.uint8), **arrays)
    try:
        place.parent.mkdir(parents=True, exist_ok=True)
        with whole_file(place) as partial:
            partial.write_bytes(_digest(body.getvalue()) + body.getvalue())
    except OSError as error:
        _say_once(str(place.parent.parent), str(error))


def _digest(body: bytes) -> bytes:
    return hashlib.sha256(f"midway-hub video index {FORMAT}\n".encode() + body).digest()


def _differences(column: np.ndarray) -> np.ndarray:
    """What changes from one row to the next, modulo 2^64: times become almost constant, and pack well."""
    return column if column.dtype == bool else np.diff(column, prepend=np.int64(0))


def _summed(differences: np.ndarray) -> np.ndarray:
    return differences if differences.dtype == bool else np.cumsum(differences, dtype=np.int64)


@functools.cache
def _say_once(folder: str, reason: str) -> None:
    logger.warning(
        "cannot cache frame indexes in %s (%s); videos will be scanned each time they are opened", folder, reason
    )
