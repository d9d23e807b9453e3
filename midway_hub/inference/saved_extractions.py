"""The .npz files of the commands `features` and `motion` in the form of a saved result."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.json import load_json
from midway_hub.inference.features.motion_files import LATENTS
from midway_hub.media.checksums import INPUT_CHECKSUM
from midway_hub.media.finding import kind_of
from midway_hub.models.config import WARP_PREDICTORS

REGISTERED = "registry name "  # begins the metadata's `model`


def as_saved_result(stored: Mapping[str, np.ndarray]) -> tuple[dict[str, np.ndarray], dict[str, Any]]:
    """Return the arrays and the header of a file: of its patch features, or else of its CLS tokens or its latents."""
    metadata = load_json(str(stored["metadata"]))
    names = load_json(metadata["source_name"])
    processor = load_json(metadata["processor"])
    stretch = metadata.get("stretch") == "true"
    is_single = all(kind_of(Path(name)) == "image" for name in names) and len(stored["timestamps"]) == 1
    header: dict[str, Any] = {
        "model": metadata["model"].removeprefix(REGISTERED),
        "has_time_axis": not is_single,
        "reading": {"stretch": stretch},
        "checksum": metadata.get(INPUT_CHECKSUM),
    }

    arrays = {}
    if levels := [int(name.removeprefix(LATENTS)) for name in stored if name.startswith(LATENTS)]:
        arrays["latents"] = stored[f"{LATENTS}{min(levels)}"]
        header["layout"] = {"level": min(levels), "patch_share": _patch_share(metadata), "stretch": stretch}

    if metadata["kind"] == "motion":
        frames, times = stored["pairs"][:, 0], stored["timestamps"][:, 0]
    else:
        frames, times = stored["frame_indices"], stored["timestamps"]
        blocks = [f"layer_{block}" for block in load_json(metadata["layers"])]
        maps = [_as_grid(stored[name], metadata) for name in ("last", *blocks) if name in stored]
        if maps:
            arrays["features"] = maps[0]
            arrays |= {"layers": np.stack(maps[-len(blocks) :], axis=1)} if blocks else {}
            size = processor["size"]
            header["fit"] = processor["fit"], (size, size) if isinstance(size, int) else size
            header["patch_size"] = processor["multiple"]
            header["has_latents"] = np.isin(frames, stored["pairs"][:, 0]).tolist() if levels else None
        else:
            arrays = {"embeddings": stored["cls"]}

    header |= {"frames": frames.tolist(), "times": times.tolist(), "files": names[:1] * len(frames)}
    return {name: (array[0] if is_single else array).astype(np.float32) for name, array in arrays.items()}, header


def _as_grid(features: np.ndarray, metadata: Mapping[str, str]) -> np.ndarray:
    """Return features as (T, D, h, w), also those that were stored as tokens (T, 1+N, D)."""
    if metadata["output_format"] == "grid":
        return features
    height, width = load_json(metadata["input_size"])
    rows = round(((features.shape[1] - 1) * height / width) ** 0.5)
    return features[:, 1:].swapaxes(1, 2).reshape(len(features), features.shape[2], rows, -1)


def _patch_share(metadata: Mapping[str, str]) -> float | None:
    """Return `LatentLayout.patch_share`, if the file records the network's configuration."""
    config = load_json(metadata.get("request", "{}")).get("identity", {}).get("network", {}).get("config", {})
    if config.get("predictor") not in WARP_PREDICTORS:
        return None
    size = load_json(metadata["processor"])["size"] or load_json(metadata["frame_size"])
    return float(config["patch_size"] / np.min(size))
