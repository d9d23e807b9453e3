"""Read the results and the networks that any release has pickled, as plain data.

A pickle names private modules, which change between releases. So nothing that it names is imported or run, and its
objects are recognised by their class names and attributes.
"""

import io
import mmap
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.files.pickles import ConversionError, Inert, Unpickler, is_archive, read_or_explain

Key = tuple[str, ...]  # the keys and indices that lead to an object within a pickle

PROCESSOR_SETTINGS = ("fit", "size", "multiple", "image_mean", "image_std", "resample")
MAX_DEPTH = 32  # of nested containers and modules


@dataclass(frozen=True)
class PickledNetwork:
    """The contents of a pickled `MidwayNetwork` or `MidwayBackbone`."""

    class_name: str
    config: dict[str, Any]
    weights: dict[str, Tensor]
    processor: dict[str, Any]  # empty if it had the default one
    origins: list[dict[str, Any]]


def is_own_pickle(file: Path) -> bool:
    """Return whether a file names a module of this package, without unpickling it."""
    if not file.is_file() or not file.stat().st_size:
        return False
    with file.open("rb") as stream, mmap.mmap(stream.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(b"midway_hub.") >= 0


def read_own_pickle(file: Path) -> PickledNetwork | dict[Key, dict[str, np.ndarray]]:
    """Read a network, or the arrays of each result, from a file of `pickle` or `torch.save`.

    Raises:
        ConversionError: The file is damaged, or contains neither one network nor only results.
    """
    objects = dict(_find_objects(_load_objects(file), (), set()))
    networks = [each for each in objects.values() if _is_network(each)]
    if not objects or (networks and len(objects) > 1):
        raise ConversionError(
            f"{file} contains {len(objects)} networks and results; expected one MidwayNetwork or MidwayBackbone, or "
            "results. Open any other object with the release that pickled it, and use its save_pretrained"
        )
    return _read_network(networks[0]) if networks else {key: _arrays_of(result) for key, result in objects.items()}


class _ObjectUnpickler(Unpickler):
    """Gives an `Inert` for every other call too. Whole objects need this for their hooks, enumerations and the like."""

    refuses_calls = False

    def find_class(self, module: str, name: str) -> Any:
        if (module, name) == ("torch.storage", "_load_from_bytes"):  # a tensor outside of `torch.save`
            return lambda content: torch.load(io.BytesIO(content), "cpu", _OBJECT_MODULE, weights_only=False)
        if (module, name) == ("torch._tensor", "_rebuild_from_type_v2"):  # a tensor with attributes
            return lambda rebuild, kind, arguments, state: rebuild(*arguments)
        return super().find_class(module, name)


_OBJECT_MODULE = SimpleNamespace(
    __name__=__name__,
    Unpickler=_ObjectUnpickler,
    load=lambda file, **options: _ObjectUnpickler(file, **options).load(),
)


def _load_objects(path: Path) -> Any:
    """Read a file of `pickle` or `torch.save`. Whatever it would call or construct becomes an `Inert`.

    Raises:
        ConversionError: The file is damaged.
    """
    is_zip = is_archive(path)

    def read() -> Any:
        if not is_zip:
            with path.open("rb") as file:
                first = _ObjectUnpickler(file, encoding="latin1").load()
            if not isinstance(first, int):  # the oldest format of torch starts with a magic number
                return first
        return torch.load(path, "cpu", _OBJECT_MODULE, weights_only=False, mmap=is_zip)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # about the source code of pickled modules
        return read_or_explain(path, read)


def _find_objects(value: Any, key: Key, visited: set[int]) -> Iterator[tuple[Key, Inert]]:
    """Yield the results and networks within a value."""
    if id(value) in visited or len(key) > MAX_DEPTH:
        return
    visited.add(id(value))

    if _is_network(value) or _is_result(value):
        yield key, value
    elif isinstance(value, Inert):
        yield from _find_objects(value.items or value.elements or value.state, key or ("object",), visited)
    elif isinstance(value, dict | list | tuple):
        for name, item in value.items() if isinstance(value, dict) else enumerate(value):
            parts = name if isinstance(name, tuple) else (name,)
            yield from _find_objects(item, (*key, *map(str, parts)), visited)


def _class_name(value: Any) -> str:
    """Return the name of an object's class if that is one of this package, else an empty string."""
    origin = type(value).origin if isinstance(value, Inert) else ""
    return origin.rpartition(".")[2] if origin.startswith("midway_hub.") else ""


def _attributes(value: Any) -> dict[str, Any]:
    return value.state if isinstance(value, Inert) and isinstance(value.state, dict) else {}


def _text(value: Any) -> str:
    """Return a string, also of a subclass of `str` or of a path."""
    return "/".join(value.arguments).replace("//", "/", 1) if isinstance(value, Inert) else str(value or "")


# Results


def _is_result(value: Any) -> bool:
    return _class_name(value).endswith("Result") or _is_array_result(value)


def _is_array_result(value: Any) -> bool:
    """Embeddings and latents are pickled as a call with the array, its origins and the model's name."""
    return bool(_class_name(value)) and len(value.arguments) >= 3 and isinstance(value.arguments[0], np.ndarray)


def upgrade_converted(arrays: dict[str, np.ndarray]) -> dict[str, np.ndarray]:
    """Give the arrays of embeddings or latents that `convert` wrote the names that they have in a saved result."""
    names = {"values": "features", "files": "sources", "times": "timestamps"}
    return {names.get(name, name): array for name, array in arrays.items()} if names.keys() <= arrays.keys() else arrays


def _arrays_of(result: Inert) -> dict[str, np.ndarray]:
    """Return the public attributes of a result by name. A list of arrays becomes NAME/0, NAME/1 and so on."""
    if _is_array_result(result):
        values, origins, model = result.arguments[:3]
        rows = [_attributes(origin) for origin in origins]
        return {
            "values": values,
            "files": np.array([_text(row["file"]) for row in rows], dtype=str),
            "frames": np.array([row["frame"] for row in rows]),
            "times": np.array([row["time"] for row in rows]),
            "model": np.array(_text(model)),
        }

    state = _attributes(result)
    arrays = {"model": np.array(_text(state["model"]))}
    for name, value in state.items():
        if name.startswith("_"):
            continue
        if isinstance(value, np.ndarray | np.generic | float):
            arrays[name] = np.asarray(value)
        elif isinstance(value, list):
            arrays |= {f"{name}/{index}": np.asarray(item) for index, item in enumerate(value)}
        elif _is_array_result(value):
            arrays[name] = value.arguments[0]

    # The classes of a segmentation or of a classifier
    if head := _attributes(state.get("_head")):
        arrays["names"] = np.array(head["classes"])
        if head.get("palette") is not None:
            arrays["palette"] = np.array(head["palette"], dtype=np.uint8)
    elif classifier := _attributes(state.get("classifier")):
        arrays["names"] = np.array(classifier["names"])
    return arrays


# Networks


def _is_network(value: Any) -> bool:
    state = _attributes(value)
    return _class_name(state.get("config")) == "MidwayConfig" and "student" in state.get("_modules", ())


def _read_network(pickled: Inert) -> PickledNetwork:
    state = _attributes(pickled)
    settings = _attributes(state["config"])
    public = {name: value for name, value in settings.items() if not name.startswith("_")}
    processor = _attributes(state.get("_image_processor"))
    return PickledNetwork(
        class_name=_class_name(pickled),
        config={**public, "out_indices": settings.get("_out_indices")},
        weights=_state_dict(pickled, ""),
        processor={name: processor[name] for name in PROCESSOR_SETTINGS if name in processor},
        origins=[_attributes(origin) for origin in state.get("origins", ())],
    )


def _state_dict(module: Any, prefix: str) -> dict[str, Tensor]:
    """Return what `state_dict` would for a pickled module."""
    state = _attributes(module)
    transient = state.get("_non_persistent_buffers_set", ())
    tensors = {**state.get("_parameters", {}), **state.get("_buffers", {})}
    weights = {prefix + name: value for name, value in tensors.items() if value is not None and name not in transient}

    # Some releases kept a published encoder in a list, to hide it from torch
    children = dict(state.get("_modules", {}))
    if held := state.get("_held"):
        children["external"] = held[0]
    for name, child in children.items():
        weights |= _state_dict(child, f"{prefix}{name}.")
    return weights
