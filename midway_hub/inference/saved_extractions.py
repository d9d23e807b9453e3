"""The .npz files of the commands `features` and `motion` in the form of a saved result."""

from collections.abc import Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.json import load_json
from midway_hub.inference.features.folders import LATENTS, levels_of
from midway_hub.inference.features.patch_table import as_grid
from midway_hub.inference.features.tables import latent_layout_of
from midway_hub.media.checksums import INPUT_CHECKSUM
from midway_hub.media.finding import kind_of
from midway_hub.models.provenance import REGISTERED, FeatureOrigin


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
    options = ("frame_rate", "sample_fps", "start") if "sample_fps" in metadata else ("frame_rate",)
    header["reading"] |= {name: load_json(metadata[name]) for name in options if name in metadata}

    arrays = {}
    if levels := levels_of(stored):
        arrays["latents"] = stored[f"{LATENTS}{levels[-1]}"]
        header["layout"] = asdict(latent_layout_of(metadata, stored["pairs"], levels[-1]))

    if metadata["kind"] == "motion":
        frames, times = stored["pairs"][:, 0], stored["timestamps"][:, 0]
    else:
        frames, times = stored["frame_indices"], stored["timestamps"]
        blocks = [f"layer_{block}" for block in load_json(metadata["layers"])]
        maps = [as_grid(stored[name], metadata) for name in ("last", *blocks) if name in stored]
        if maps:
            arrays["features"] = maps[0]
            arrays |= {"layers": np.stack(maps[-len(blocks) :], axis=1)} if blocks else {}
            origin = FeatureOrigin.of_file(metadata)
            main = origin.blocks[0 if "last" in stored else 1]
            header["origin"] = replace(origin, blocks=(main, *origin.blocks[1:])).to_dict()
            size = processor["size"]
            header["fit"] = processor["fit"], (size, size) if isinstance(size, int) else size
            header["patch_size"] = processor["multiple"]
            header["has_latents"] = np.isin(frames, stored["pairs"][:, 0]).tolist() if levels else None
        else:
            arrays = {"embeddings": stored["cls"]}

    header |= {"frames": frames.tolist(), "times": times.tolist(), "files": names[:1] * len(frames)}
    return {name: (array[0] if is_single else array).astype(np.float32) for name, array in arrays.items()}, header
