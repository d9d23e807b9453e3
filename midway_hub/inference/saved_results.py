"""Reading back the .npz files that results are saved as."""

import os
import zipfile
import zlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.atomic import refuse_irregular
from midway_hub._utils.files.json import load_json
from midway_hub.inference.core.array_result import ArrayResult, LatentLayout
from midway_hub.inference.core.result import Result
from midway_hub.inference.core.saved_frames import HEADER, sampled_positions
from midway_hub.inference.correspondence.result import CorrespondenceResult, restore_queries
from midway_hub.inference.features.result import FeatureResult, SharedColours
from midway_hub.inference.flow.result import FlowResult
from midway_hub.inference.masks.drawing import Classes, MovingObjects, Objects
from midway_hub.inference.masks.result import SegmentationResult
from midway_hub.inference.points.result import TrackResult
from midway_hub.inference.saved_extractions import as_saved_result
from midway_hub.inference.saved_sources import frames_of
from midway_hub.migrations.pickles import upgrade_converted
from midway_hub.migrations.saved_results import upgrade_result_header
from midway_hub.models.provenance import FeatureOrigin
from midway_hub.tracking.objects.protocols import object_palette
from midway_hub.tracking.points.tracks import Tracks

Arrays = dict[str, np.ndarray]
Header = dict[str, Any]

# The main array of each kind of result, with its dimensions for one frame
MAIN_ARRAYS = {"flow": 3, "labels": 2, "tracks": 2, "peaks": 2, "features": 3, "embeddings": 1, "latents": 2}


def load_result(path: str | os.PathLike[str], source: Any = None) -> Any:
    """Read an .npz that `result.save` or a command wrote.

    Args:
        path: The file.
        source: What the result was computed from: the image, the whole clip or the folder; for `perturb` of two images,
            a list of both. It is read as it was then. The file has no frames, so only drawing and cut-outs need it.

    Returns:
        A result of the class that was saved.

    Raises:
        FileNotFoundError: There is no such file.
        ValueError: It is not such a file, or `source` has other frames.

    Note:
        A file of the command `features` gives its patch features, or the CLS tokens if it has none. Latents are those
        of the finest level; `load_features` and `load_motion` read the rest. The command `flow` does not store
        `reliable`, which is then True.

        To recognise its source, the file has the names of its inputs, and either their checksum or 8×8 mean colours of
        each image and of 12 frames per video.

    Examples:
        >>> mh.load_result("dog.npz", "clip.mp4").save("dog.webm", cutout=True)
    """
    file = Path(path).expanduser()
    refuse_irregular(file)
    try:
        name, arrays, header = _read(file)
        with_source = _BUILDERS[name](arrays, header)
    except (ValueError, LookupError, TypeError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        raise ValueError(f"{file} is not an .npz of a result: {error}") from error
    return with_source(source)


def _read(file: Path) -> tuple[str, Arrays, Header]:
    """Return the name of a file's main array, its arrays and its header. Other layouts become that of `result.save`."""
    with file.open("rb") as opened, np.lib.npyio.NpzFile(opened) as stored:
        arrays = upgrade_converted(dict(stored))
    header = load_json(arrays[HEADER].tobytes().decode()) if HEADER in arrays else {}

    if "metadata" in arrays:
        arrays, header = as_saved_result(arrays)
    elif "sources" in arrays:  # a table
        columns = {"files": "sources", "frames": "frames", "times": "timestamps"}
        header |= {key: arrays[name].tolist() for key, name in columns.items()}
        if "features" in arrays:
            rows = arrays.pop("features")
            arrays["embeddings"] = rows if header.get("has_time_axis", True) else rows[0]
    elif "positions" in arrays:
        tracks = Tracks.load(file)
        about = tracks.about
        recorded = {"frames": tracks.frames.tolist(), "times": about.get("seconds"), "model": about.get("model", "")}
        header = {**recorded, **header, "about": about}
        arrays = {"tracks": tracks.positions, "visible": ~tracks.lost, "confidence": tracks.confidence}
        arrays = arrays if header.get("has_time_axis", True) else {name: each[0] for name, each in arrays.items()}
    elif arrays.keys() == {"u", "v"}:
        arrays = {"flow": np.stack([arrays["u"], arrays["v"]], axis=-1), "reliable": np.array(True)}

    name = next((name for name in MAIN_ARRAYS if name in arrays), None)
    if name is None:
        raise ValueError(f"its arrays are {', '.join(arrays) or 'none'}")
    header = upgrade_result_header(header, arrays)
    header["has_time_axis"] = arrays[name].ndim > MAIN_ARRAYS[name]
    if "frames" not in header:
        count = len(arrays[name]) if header["has_time_axis"] else 1
        header |= {"frames": range(count), "source_length": count + (name == "flow")}
    return name, arrays, header


# Each of these checks a file's contents, and returns a function from the source to the result.


def _flow(arrays: Arrays, header: Header) -> Callable[[Any], Result]:
    fields = {key: arrays.get(key) for key in FlowResult._ARRAYS} | {"reliable": arrays["reliable"]}
    build = partial(FlowResult, **fields, max_displacement=header.get("max_displacement"))  # type: ignore[arg-type]
    return partial(_with_frames, build, _with_size(header, arrays["flow"].shape[-3:-1]))


def _segmentation(arrays: Arrays, header: Header) -> Callable[[Any], Result]:
    names = tuple(arrays["names"].tolist())
    palette = tuple((red, green, blue) for red, green, blue in header["palette"] or object_palette())
    if header["ids"] is None:
        classes = Classes(names, palette, other=header["other"], is_semantic=True)
    else:
        classes = (Objects if header["ids"] or len(names) == 1 else MovingObjects)(names, palette, header["ids"])
    fields: dict[str, Any] = {key: arrays.get(key.lstrip("_")) for key in SegmentationResult._ARRAYS}
    build = partial(SegmentationResult, **fields, _head=classes)
    return partial(_with_frames, build, _with_size(header, arrays["labels"].shape[-2:]), collection=classes.is_semantic)


def _tracks(arrays: Arrays, header: Header) -> Callable[[Any], Result]:
    about = header.get("about", {})
    fields: dict[str, Any] = {key: arrays[key] for key in TrackResult._ARRAYS}
    header = _with_size(header, (about["height"], about["width"])) if "height" in about else header
    return partial(_with_frames, partial(TrackResult, **fields, _about=about), header)


def _correspondence(arrays: Arrays, header: Header) -> Callable[[Any], Result]:
    fields: dict[str, Any] = {key: arrays[key] for key in CorrespondenceResult._ARRAYS}
    fields["_queries"] = restore_queries(header.get("queries", ()), arrays)
    fields |= {f"_{key}": tuple(header[key]) for key in ("names", "method") if key in header}

    def with_source(source: Any) -> Result:
        if source is not None and "target" not in header:
            raise ValueError("the file does not record its second frame; load it without a source, or perturb again")
        target = frames_of(header.get("target", {"frames": [1]}), source).frame(0)
        return _with_frames(partial(CorrespondenceResult, **fields, _target=target), header, source)

    return with_source


def _features(arrays: Arrays, header: Header) -> Callable[[Any], Result]:
    fit, size = header["fit"]
    has_latents = header.get("has_latents") if header["has_time_axis"] else None
    build = partial(
        FeatureResult,
        features=arrays["features"],
        layers=arrays.get("layers"),
        _has_latents=None if has_latents is None else np.array(has_latents),
        _patch_size=header["patch_size"],
        _fit=(fit, size and tuple(size)),
        _origin=FeatureOrigin.from_dict(header["origin"]) if header.get("origin") else None,
        _inherited_colours=SharedColours.restore(header["colours"]) if header.get("colours") else None,
    )

    def with_source(source: Any) -> Result:
        result = _with_frames(build, header, source, collection="latents" not in arrays)
        if "latents" not in arrays:
            return result
        origins = [result._frame(position).origin for position in range(len(result))]
        origins = [*compress(origins, has_latents or [not header["has_time_axis"]])]
        return replace(result, latents=ArrayResult.of(arrays["latents"], origins, result.model, _layout(header)))

    return with_source


def _rows(arrays: Arrays, header: Header) -> Callable[[Any], ArrayResult]:
    """Embeddings or latents. Only latents can be drawn, so only they look at the source."""
    layout = _layout(header)
    rows = arrays["embeddings" if "embeddings" in arrays else "latents"]

    def with_source(source: Any) -> ArrayResult:
        frames = frames_of(header, None if "embeddings" in arrays else source)
        origins = [frames.origin(number) for number in frames.numbers]
        return ArrayResult.of(rows, origins, header["model"], None if "embeddings" in arrays else layout)

    return with_source


_BUILDERS: Mapping[str, Callable[[Arrays, Header], Callable[[Any], Any]]] = {
    "flow": _flow,
    "labels": _segmentation,
    "tracks": _tracks,
    "peaks": _correspondence,
    "features": _features,
    "embeddings": _rows,
    "latents": _rows,
}


def _with_frames(build: Callable[..., Any], header: Header, source: Any, *, collection: bool = False) -> Any:
    """Complete a result with its model and its frames."""
    clip = frames_of(header, source, collection=collection)
    has_time_axis = header["has_time_axis"]
    return build(model=header["model"], _source=clip if has_time_axis else clip.frame(0), _has_time_axis=has_time_axis)


def _with_size(header: Header, size: tuple[int, ...]) -> Header:
    """Where a header has no samples of its frames, add some that have only their height and width."""
    positions = sampled_positions(header.get("files") or [None] * len(header["frames"]))
    return {**header, "samples": header.get("samples") or [(position, size, None) for position in positions]}


def _layout(header: Header) -> LatentLayout | None:
    if not (layout := header.get("layout")):
        return None
    return LatentLayout(**layout | {name: tuple(each) for name, each in layout.items() if isinstance(each, list)})
