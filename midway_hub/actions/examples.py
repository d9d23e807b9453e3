"""Example clips: a folder with one subfolder per class, whose embeddings are cached on disk."""

import hashlib
import json
import logging
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub.actions.descriptor import DESCRIPTOR
from midway_hub.actions.embedding import ClipEncoder, map_windows
from midway_hub.hub.weight_files import own_cache
from midway_hub.inference.jobs.provenance import network_request
from midway_hub.inference.jobs.records import fingerprint_files
from midway_hub.media.clip import Clip, Reading
from midway_hub.media.files import some_of
from midway_hub.media.finding import is_hidden, kind_of, natural_path_key
from midway_hub.media.sources import find_motion_sources
from midway_hub.reuse import cached, files_identity, network_identity

LAYOUT = "one subfolder of clips per class, such as wave/1.mp4 and jump/1.mp4"

logger = logging.getLogger("midway_hub")


def find_examples(folder: Path) -> dict[str, list[Path]]:
    """Return the videos and folders of frames of every class, by its name.

    Raises:
        FileNotFoundError: There is no such folder.
        ValueError: There are fewer than two classes, or a class has no clips.
    """
    if not folder.is_dir():
        raise FileNotFoundError(f"there is no folder {folder}; the examples need {LAYOUT}")
    entries = [
        folder / name
        for name in sorted((path.name for path in folder.iterdir()), key=natural_path_key)
        if not is_hidden(name)
    ]
    classes = [path for path in entries if path.is_dir()]
    if len(classes) < 2:
        raise ValueError(
            f"expected at least two classes, but {folder} has {[path.name for path in classes]}; use {LAYOUT}"
        )
    if loose := [path.name for path in entries if path.is_file() and kind_of(path) == "video"]:
        logger.warning("skipped, because they are in no subfolder of %s: %s", folder, some_of(loose))

    examples = {}
    for path in classes:
        try:
            examples[path.name] = [source.paths[0] for source in find_motion_sources(path).items]
        except (FileNotFoundError, ValueError) as error:
            raise ValueError(
                f"the class {path.name!r} has no clips; add some, or remove its folder. {error}"
            ) from error
        if examples[path.name] == [path]:
            raise ValueError(f"{path} contains still images; add videos, or one subfolder of frames per clip")
    return examples


def embed_examples(
    encoder: ClipEncoder, examples: dict[str, list[Path]], reading: Reading, report: Callable[[int, int], None]
) -> tuple[np.ndarray, np.ndarray]:
    """Return the embeddings (n, C) and class numbers (n,) of the readable examples; the others are named in warnings.

    Raises:
        ValueError: No clip of a class can be read.
    """
    net = encoder.net
    settings = [
        DESCRIPTOR,
        network_request(net),
        net.image_processor.normalisation.to_dict(),
        str(encoder.size),
        reading.stretch,
    ]
    labels = {path.absolute(): label for label, paths in enumerate(examples.values()) for path in paths}
    whole_clips = Reading(reader=reading.reader, stretch=reading.stretch, skip_broken=True)
    embed = partial(_cached, encoder, json.dumps(settings), network_identity(net))
    rows = [*map_windows(embed, [*labels], whole_clips, None, report)]

    # The files of a folder of frames may be its images alone
    row_labels = [labels.get(clip.files[0], labels.get(clip.files[0].parent)) for clip, _ in rows]
    for label, name in enumerate(examples):
        if label not in row_labels:
            raise ValueError(f"no clip of the class {name!r} can be read; add one, or remove its folder")
    return np.stack([embedding for _, embedding in rows]), np.array(row_labels)


def _cached(encoder: ClipEncoder, settings: str, network: dict[str, Any], clip: Clip) -> np.ndarray:
    key = json.dumps([settings, str(clip.files[0].resolve()), fingerprint_files(clip.files)])
    file = own_cache(None) / "clip_embeddings" / f"{hashlib.sha256(key.encode()).hexdigest()}.npy"
    return cached(file, {"network": network, "files": files_identity(clip.files)}, partial(encoder, clip))
