"""Reading back the .npz files that results are saved as."""

import os
import zipfile
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.json import load_json
from midway_hub.inference.core.array_result import ArrayResult
from midway_hub.inference.core.inputs import open_clip
from midway_hub.inference.core.result import HEADER, Result
from midway_hub.inference.features.result import FeatureResult
from midway_hub.inference.flow.result import FlowResult
from midway_hub.inference.masks.drawing import MOVING, Classes, Objects
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.points.result import TrackResult
from midway_hub.media.clip import Clip, FrameOrigin, Pixels
from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.migrations.pickles import upgrade_converted
from midway_hub.tracking.objects.protocols import object_palette
from midway_hub.tracking.points.tracks import Tracks

Arrays = Mapping[str, np.ndarray]
Header = Mapping[str, Any]

FRAME_DIMENSIONS = {
    "flow": 3,
    "labels": 2,
    "features": 3,
    "positions": 2,
    "tracks": 2,
}  # of each kind's main array, for one frame


def load_result(path: str | os.PathLike[str], source: Any = None) -> Any:
    """Read flow, a segmentation, tracks, features or embeddings that `result.save` wrote as .npz.

    Args:
        path: The file.
        source: The image or the whole clip that the result was computed from. The file has no frames, so only drawing
            and cut-outs need it.

    Returns:
        A result of the class that was saved.

    Raises:
        FileNotFoundError: There is no such file.
        ValueError: It is not such a file, or `source` lacks its frames.

    Examples:
        >>> mh.load_result("dog.npz", "clip.mp4").save("dog.webm", cutout=True)
    """
    file = Path(path).expanduser()
    refuse_irregular(file)
    try:
        with file.open("rb") as opened, np.lib.npyio.NpzFile(opened) as stored:
            arrays = dict(stored)
        arrays = upgrade_converted(arrays)
        if "sources" in arrays:
            return _embeddings(arrays)
        kind, fields, header = _read_fields(file, arrays)
    except (ValueError, KeyError, TypeError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(f"{file} is not an .npz of flow, labels, tracks, features or embeddings: {error}") from error

    clip = _frames(header, source, is_flow=kind is FlowResult)
    has_time_axis = header["has_time_axis"]
    return kind(
        **fields,
        model=header.get("model", ""),
        _source=clip if has_time_axis else clip.frame(0),
        _has_time_axis=has_time_axis,
    )


def _read_fields(file: Path, arrays: Arrays) -> tuple[type[Result], dict[str, Any], Header]:
    """Return the class of a file's result, its own fields, and the header with what the arrays imply."""
    name = next((name for name in FRAME_DIMENSIONS if name in arrays), None)
    if name is None:
        raise ValueError(f"its arrays are {', '.join(arrays) or 'none'}")
    has_time_axis = arrays[name].ndim > FRAME_DIMENSIONS[name]
    header: dict[str, Any] = {"has_time_axis": has_time_axis, "count": len(arrays[name]) if has_time_axis else 1}
    header["model"] = str(arrays.get("model", ""))
    header |= load_json(arrays[HEADER].tobytes().decode()) if HEADER in arrays else {}

    if name == "flow":
        fields = {key: arrays.get(key) for key in FlowResult._ARRAYS} | {"reliable": arrays["reliable"]}
        return FlowResult, {**fields, "max_displacement": header.get("max_displacement")}, header
    if name == "labels":
        fields = {key: arrays.get(key.lstrip("_")) for key in SegmentationResult._ARRAYS}
        return SegmentationResult, {**fields, "_head": _classes(arrays, header)}, header
    if name == "features":
        return FeatureResult, _feature_fields(arrays, header), header
    if name == "tracks":
        return TrackResult, {key: arrays[key] for key in TrackResult._ARRAYS}, header
    tracks = Tracks.load(file)
    header |= {"frames": tracks.frames.tolist(), "times": tracks.about.get("seconds")}
    header["model"] = tracks.about.get("model", "")
    columns = {"tracks": tracks.positions, "visible": ~tracks.lost, "confidence": tracks.confidence}
    return TrackResult, {**columns, "_about": tracks.about}, header


def _classes(arrays: Arrays, header: Header) -> Classes:
    names = tuple(arrays["names"].tolist())
    colours = header.get("palette") or np.asarray(arrays.get("palette", object_palette())).tolist()
    palette = tuple((red, green, blue) for red, green, blue in colours)
    if names == MOVING.classes:
        return MOVING
    ids = header.get("ids", range(1, len(names)) if names[:2] == ("background", "object 1") else None)
    if ids is not None:
        return Objects(names, palette, [*ids])
    other = header.get("other", len(names) - 1 if names[-1] == "other" else None)
    return Classes(names, palette, other=other, is_semantic=True)


def _feature_fields(arrays: Arrays, header: Header) -> dict[str, Any]:
    fit, size = header.get("fit") or ("resize", arrays["features"].shape[-2:])
    has_latents = header.get("has_latents")
    return {
        "features": arrays["features"],
        "layers": arrays.get("layers"),
        "latents": ArrayResult.of(arrays["latents"], (), header.get("model", "")) if "latents" in arrays else None,
        "_has_latents": None if has_latents is None else np.array(has_latents),
        "_patch_size": header.get("patch_size", 1),
        "_fit": (fit, size and tuple(size)),
    }


def _embeddings(arrays: Arrays) -> ArrayResult:
    rows = zip(*(arrays[name].tolist() for name in ("sources", "frames", "timestamps")), strict=True)
    origins = [FrameOrigin(Path(name) if name else None, frame, time) for name, frame, time in rows]
    return ArrayResult.of(arrays["features"], origins, str(arrays.get("model", "")))


def _frames(header: Header, source: Any, *, is_flow: bool) -> Clip:
    """Return the frames of a result. One that does not record their numbers must be of the whole source."""
    numbers = header.get("frames") or range(header["count"])
    if source is None:
        return _MissingFrames(numbers, header.get("times"), header.get("images"))

    with open_clip(source, collection=True) as clip:
        count = len(clip.numbers)
        if count == 1 == len(numbers):
            return clip
        if numbers[-1] >= count or ("frames" not in header and len(numbers) + is_flow != count):
            raise ValueError(f"the result has frames {numbers[0]} to {numbers[-1]}, but the source has {count} frames")
        step = max(1, numbers[1] - numbers[0]) if len(numbers) > 1 else 1
        part = clip.part(slice(numbers[0], numbers[-1] + 1, step))
        return part if [*part.numbers] == [*numbers] else clip.at(numbers)


class _MissingFrames(Clip):
    """The numbers, times and names of frames whose pixels are not at hand. It counts them from 0."""

    every = 1
    fps = FOLDER_FPS

    def __init__(
        self, frames: Sequence[int], times: Sequence[float] | None, images: Sequence[str | None] | None
    ) -> None:
        self.numbers = range(len(frames))
        self._frames = frames
        self._times = times or [frame / FOLDER_FPS for frame in frames]
        self._files = [Path(name) if name else None for name in images or [None] * len(frames)]

    def read(self, numbers: Sequence[int]) -> Sequence[Pixels]:
        raise ValueError("a saved result has no frames; pass its image or video too: load_result(PATH, SOURCE)")

    def origin(self, number: int) -> FrameOrigin:
        return FrameOrigin(self._files[number], self._frames[number], self._times[number])

    def stem(self, number: int) -> str | None:
        file = self._files[number]
        return file.stem if file else None
