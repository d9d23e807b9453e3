"""Convert pickled results to .npz, and a pickled network to a checkpoint's folder."""

from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.arrays import save_npz
from midway_hub._utils.files.pickles import ConversionError
from midway_hub.hub.credits import Origin
from midway_hub.media.outputs import check_not_inputs
from midway_hub.migrations.pickles import Key, PickledNetwork, read_own_pickle
from midway_hub.models.auto.backbone import MidwayBackbone
from midway_hub.models.config import MidwayConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.storage.conversion.convert import check_source, staged_folder


def convert_pickle(file: Path, out: Path | None = None, *, overwrite: bool = False) -> dict[str, Any]:
    """Convert the results or the network that any release has pickled, alone or within lists and dictionaries.

    Args:
        file: Written by `pickle` or `torch.save`. It is not changed.
        out: An .npz file for results, or a folder for a network; default: named after `file`.
        overwrite: Replace an existing file, or the checkpoint in a folder.

    Returns:
        A summary of what was written.

    Raises:
        ConversionError: The file is damaged, its objects do not fit one output, or the output exists.
    """
    check_source(file)
    try:
        contents = read_own_pickle(file)
        if isinstance(contents, PickledNetwork):
            return _write_network(contents, out or Path(file.stem), overwrite=overwrite)
        out = out or Path(f"{file.stem}.npz")
        if overwrite:  # otherwise any existing file is refused
            check_not_inputs([file], [out])
        return _write_results(contents, out, overwrite=overwrite)
    except (AttributeError, KeyError, TypeError, RuntimeError) as error:
        raise ConversionError(f"{file} has unexpected contents, and nothing was written: {error}") from error


def _write_results(results: dict[Key, dict[str, np.ndarray]], out: Path, *, overwrite: bool) -> dict[str, Any]:
    if out.suffix != ".npz":
        raise ConversionError(f"results are converted to an .npz file, got {out}")
    if out.exists() and not overwrite:
        raise ConversionError(f"{out} exists; choose another file, or use --overwrite to replace it")

    arrays = {"/".join([*key, name]): array for key, result in results.items() for name, array in result.items()}
    if any(array.dtype.hasobject for array in arrays.values()):
        raise TypeError("an array contains objects")
    save_npz(out, **arrays)
    return {"file": str(out), "results": len(results), "arrays": len(arrays)}


def _write_network(pickled: PickledNetwork, out: Path, *, overwrite: bool) -> dict[str, Any]:
    config = MidwayConfig.from_dict(pickled.config)
    with staged_folder(out, overwrite=overwrite) as folder:
        net = MidwayBackbone(config) if pickled.class_name == "MidwayBackbone" else MidwayNetwork(config)
        dtypes = {tensor.dtype for tensor in pickled.weights.values() if tensor.is_floating_point()}
        if len(dtypes) == 1:  # float32 represents a mixture exactly
            net.to(dtypes.pop())
        net.load_state_dict(pickled.weights)

        if pickled.processor:
            net.image_processor = MidwayImageProcessor(**pickled.processor)
        net.origins = tuple(Origin(**origin) for origin in pickled.origins)
        net.save_pretrained(folder)
    return {"folder": str(out), "parameters": sum(parameter.numel() for parameter in net.parameters())}
