"""Convert pickled results to .npz, and a pickled network to a checkpoint's folder.

A pickle names private modules, which change between releases. So it is read as data: nothing that it names is imported
or run, and its objects are recognised by their class names and attributes.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
from torch import Tensor

from midway_hub._utils.files import whole_file
from midway_hub.config import MidwayConfig
from midway_hub.hub.credits import Origin
from midway_hub.hub.pickles import ConversionError, Inert, load_objects
from midway_hub.models.backbone import MidwayBackbone
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.storage.convert import check_source, staged_folder
from midway_hub.processing import MidwayImageProcessor

Key = tuple[str, ...]  # the keys and indices that lead to an object within a pickle

PROCESSOR_SETTINGS = ("fit", "size", "multiple", "image_mean", "image_std", "resample")
MAX_DEPTH = 32  # of nested containers and modules


def convert_pickle(file: Path, out: Path | None = None, *, overwrite: bool = False) -> dict[str, Any] | None:
    """Convert the results or the network that any release has pickled, alone or within lists and dictionaries.

    Args:
        file: Written by `pickle` or `torch.save`. It is not changed.
        out: An .npz file for results, or a folder for a network; default: named after `file`.
        overwrite: Replace an existing file, or the checkpoint in a folder.

    Returns:
        A summary of what was written; None if the file contains neither results nor a network.

    Raises:
        ConversionError: The file is damaged, its objects do not fit one output, or the output exists.
    """
    check_source(file)
    objects = dict(_find_objects(load_objects(file), (), set()))
    networks = [each for each in objects.values() if _is_network(each)]
    if not objects:
        return None
    if networks and len(objects) > 1:
        raise ConversionError(f"{file} contains {len(objects)} networks and results; expected one network, or results")

    try:
        if networks:
            return _write_network(networks[0], out or Path(file.stem), overwrite=overwrite)
        return _write_results(objects, out or Path(f"{file.stem}.npz"), overwrite=overwrite)
    except (AttributeError, KeyError, TypeError, RuntimeError) as error:
        raise ConversionError(f"{file} has unexpected contents, and nothing was written: {error}") from error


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


def _write_results(results: dict[Key, Inert], out: Path, *, overwrite: bool) -> dict[str, Any]:
    if out.suffix != ".npz":
        raise ConversionError(f"results are converted to an .npz file, got {out}")
    if out.exists() and not overwrite:
        raise ConversionError(f"{out} exists; choose another file, or use --overwrite to replace it")

    arrays = {
        "/".join([*key, name]): array for key, result in results.items() for name, array in _arrays_of(result).items()
    }
    if any(array.dtype.hasobject for array in arrays.values()):
        raise TypeError("an array contains objects")
    with whole_file(out) as partial, partial.open("wb") as stream:
        np.savez_compressed(stream, **arrays)  # type: ignore[arg-type]
    return {"file": str(out), "results": len(results), "arrays": len(arrays)}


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


def _write_network(pickled: Inert, out: Path, *, overwrite: bool) -> dict[str, Any]:
    state = _attributes(pickled)
    settings = _attributes(state["config"])
    public = {name: value for name, value in settings.items() if not name.startswith("_")}
    config = MidwayConfig.from_dict({**public, "out_indices": settings.get("_out_indices")})
    weights = _state_dict(pickled, "")

    with staged_folder(out, overwrite=overwrite) as folder:
        net = MidwayBackbone(config) if _class_name(pickled) == "MidwayBackbone" else MidwayNetwork(config)
        dtypes = {tensor.dtype for tensor in weights.values() if tensor.is_floating_point()}
        if len(dtypes) == 1:  # float32 represents a mixture exactly
            net.to(dtypes.pop())
        net.load_state_dict(weights)

        if processor := _attributes(state.get("_image_processor")):
            net.image_processor = MidwayImageProcessor(
                **{name: processor[name] for name in PROCESSOR_SETTINGS if name in processor}
            )
        net.origins = tuple(Origin(**_attributes(origin)) for origin in state.get("origins", ()))
        net.save_pretrained(folder)
    return {"folder": str(out), "parameters": sum(parameter.numel() for parameter in net.parameters())}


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
