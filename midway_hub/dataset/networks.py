"""What a dataset needs a network for: comparing it with the files, and extracting a new video as they were."""

import json
from collections import defaultdict
from collections.abc import Sequence
from contextlib import closing
from typing import Any

import numpy as np
import torch

from midway_hub._utils.files.json import load_json
from midway_hub.dataset.arrays import LAYER, ItemArrays
from midway_hub.inference.core.models import get_model, model_for
from midway_hub.inference.core.stored_models import model_of_files
from midway_hub.inference.features.folders import ExtractedFile, grid_of
from midway_hub.inference.features.patch_table import PatchTable
from midway_hub.inference.features.stages import FeatureOptions
from midway_hub.jobs.extractors import Extractor, Frames, Settings
from midway_hub.jobs.features import KEEPABLE, FeatureExtractor, MotionExtractor
from midway_hub.media.clip import Reading
from midway_hub.media.image_clips import SingleImage
from midway_hub.media.inputs import open_clip
from midway_hub.media.sources import Source
from midway_hub.models.fingerprints import has_short_fingerprint
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.provenance import DYNAMICS_FINGERPRINT, FeatureOrigin, other_weights_error
from midway_hub.models.running.precision import avoid_emulated_precision
from midway_hub.models.running.rollouts import tokens_of_features


def check_weights(files: Sequence[ExtractedFile], arrays: ItemArrays, net: MidwayNetwork) -> None:
    """Raise a ValueError unless a network has the encoder, and for latents the dynamics, that computed some files."""
    for file in _one_per_settings(files):
        origin = FeatureOrigin.of_file(file.settings)
        origin.check_encoder(net)
        if arrays.has_latents:
            net.dynamics_layers()
            dynamics = file.settings.get(DYNAMICS_FINGERPRINT)
            if dynamics and not has_short_fingerprint(net.dynamics, dynamics):
                raise other_weights_error("latents", origin.encoder["model"])


def check_rollouts(files: Sequence[ExtractedFile], arrays: ItemArrays, net: MidwayNetwork) -> None:
    """Raise a ValueError that names what the files or the keys lack to start a network's rollouts."""
    net.dynamics_layers()
    for file in _one_per_settings(files):
        tokens_of_features(net, PatchTable.read(file, slice(0, 1))._block_features())

    layers = [f"{LAYER}{level}" for level in net.config.levels if level != net.config.depth - 1]
    if missing := [key for key in ("last", *layers) if key not in arrays.keys]:
        raise ValueError(f"a rollout also needs {missing}; add them to keys={[*arrays.keys]}")


def extract_arrays(
    files: Sequence[ExtractedFile], arrays: ItemArrays, video: Any, net: MidwayNetwork | None, frame_rate: float | None
) -> tuple[str, dict[str, np.ndarray]]:
    """Run the command's extractor on a video, with the settings of some files; see `FeatureDataset.extract`.

    Returns:
        The video's name, which is empty for frames in memory, and the arrays that its file would have.
    """
    files = _one_per_settings(files)
    stored = files[0].settings
    reading = _reading(files, frame_rate)
    gap = _shared_setting(files, "gap") if arrays.has_pairs else None
    net, _ = model_for(None, model_of_files([files[0].path]), dtype=stored["dtype"]) if net is None else get_model(net)
    check_weights(files, arrays, net)

    processor = MidwayImageProcessor.from_dict(load_json(stored["processor"]))
    settings = Settings(net, reading, batch=None, processor=processor, format="safetensors")
    options = _feature_options(files[0], arrays)
    extractor: Extractor
    if options is None or arrays.has_pairs:
        extractor = MotionExtractor(settings, gap, options)
        reading = extractor.reading
    else:
        extractor = FeatureExtractor(settings, options)

    with open_clip(video, reading) as clip, avoid_emulated_precision(net):
        name = clip.files[0].name if clip.files else ""
        frames = Frames(Source((), name, "image" if isinstance(clip, SingleImage) else "video"), settings, clip)
        computed = _run(extractor, frames)

    if arrays.grid is not None:
        input_size = processor._geometry([frames.frame_size], "images").model_size
        if (grid := grid_of({**stored, "input_size": json.dumps(input_size)})) != arrays.grid:
            raise ValueError(
                f"{name or 'the video'} gives a patch grid of {grid}, but the dataset has {arrays.grid}; crop it to "
                "the shape of the other videos, or extract the folder with --size HEIGHTxWIDTH"
            )

    # The caller's network may have another precision than the files.
    dtypes = {key: rows.dtype for key, rows in files[0].read(arrays.rows(0, 1)).items()}
    return name, {key: computed[key].astype(dtype, copy=False) for key, dtype in dtypes.items()}


@torch.inference_mode()
def _run(extractor: Extractor, frames: Frames) -> dict[str, np.ndarray]:
    extractor.count(frames)  # which refuses too few
    parts = defaultdict(list)
    with closing(extractor.compute([extractor.read(frames)])) as results:
        for rows in extractor.rows(frames, next(results)):
            for name, values in rows.items():
                parts[name].append(values)
    computed = {name: np.concatenate(values) for name, values in parts.items()}
    for name, values in computed.items():
        if not name.endswith("timestamps"):
            need_finite(values, name)
    return computed


def _reading(files: Sequence[ExtractedFile], frame_rate: float | None) -> Reading:
    """Return how the files' frames were selected. Their frame rate counts only if they agree on it."""
    rates = {file.settings["frame_rate"] for file in files if "frame_rate" in file.settings}
    return Reading(
        every=_shared_setting(files, "every") or 1,
        start=_shared_setting(files, "start") or 0,
        end=_shared_setting(files, "end"),
        stretch=bool(_shared_setting(files, "stretch")),
        sample_fps=_shared_setting(files, "sample_fps"),
        frame_rate=float(*rates) if frame_rate is None and len(rates) == 1 else frame_rate,
    )


def _shared_setting(files: Sequence[ExtractedFile], key: str) -> Any:
    """Return the value of an option in the metadata of all files; None if it was not set."""
    first, *others = {file.settings.get(key): file for file in files}.values()
    if others:
        values = [file.settings.get(key, "none") for file in (first, others[0])]
        raise ValueError(
            f"{first.path} was extracted with --{key.replace('_', '-')} {values[0]}, but {others[0].path} with "
            f"{values[1]}, so it is unclear how to read a new video; open a dataset of the files with one setting"
        )
    return load_json(first.settings.get(key, "null"))


def _feature_options(file: ExtractedFile, arrays: ItemArrays) -> FeatureOptions | None:
    """Return the options that give the features of an item; None for a folder of `motion`."""
    if not arrays.is_of_frames:
        return None
    keep = tuple(key for key in KEEPABLE if key in arrays.keys) or ("cls",)  # the frames' times come with features
    layers = tuple(int(key.removeprefix(LAYER)) for key in arrays.keys if key.startswith(LAYER))
    return FeatureOptions(keep, layers, file.settings["network"], file.settings["output_format"])  # type: ignore[arg-type]


def _one_per_settings(files: Sequence[ExtractedFile]) -> list[ExtractedFile]:
    return [*{id(file.settings): file for file in files}.values()]
