"""Example clips: their classes, and their embeddings, which are cached on disk."""

import hashlib
import json
import logging
import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub._utils.files.hashes import fingerprint_files
from midway_hub._utils.files.listing import entries
from midway_hub._utils.files.reuse import load_cached, store_cached
from midway_hub._utils.messages import some_of
from midway_hub._utils.urls import redact_urls
from midway_hub.hub.cache import own_cache
from midway_hub.inference.actions.collection import MAX_NAMED, ClipCollection, ClipEntry, read_collection
from midway_hub.inference.actions.descriptor import DESCRIPTOR
from midway_hub.inference.actions.embedding import ClipEncoder, map_windows
from midway_hub.media.clip import Clip, Reading, VideoClip
from midway_hub.media.finding import kind_of
from midway_hub.media.identity import DECODING_REVISION, files_identity
from midway_hub.media.lists.columns import LABEL_COLUMNS
from midway_hub.media.lists.labels import warn_of_similar_classes
from midway_hub.media.natural_order import natural_path_key
from midway_hub.media.splits import split_of, splits_of_folders, without_held_out
from midway_hub.models.storage.identity import network_identity, network_request

LAYOUT = "one subfolder of clips per class, such as wave/1.mp4 and jump/1.mp4"

logger = logging.getLogger("midway_hub")


def read_examples(source: Any) -> ClipCollection:
    """List labelled clips, from a folder of classes or from anything that `read_collection` takes.

    A path without a label gets the name of its folder. Clips that have no class are named in a warning and left out.
    So are those that a table or the name of a folder holds out for validation or testing.

    Raises:
        FileNotFoundError: There is no such folder or list.
        ValueError: There are fewer than two classes; and as `find_examples` and `read_collection`.
    """
    examples = _read_labelled(source)
    warn_of_similar_classes(examples.classes)
    return examples


def _read_labelled(source: Any) -> ClipCollection:
    path = Path(source).expanduser() if isinstance(source, str | os.PathLike) else None
    if path is not None and path.is_dir():
        examples = [ClipEntry(clip, name) for name, clips in find_examples(path).items() for clip in clips]
        return ClipCollection(_training_clips(examples, str(path)))
    clips = read_collection(source, skip_missing=True, with_labels=True)
    name = "the examples" if path is None else str(path)
    if clips.is_single and path is not None and not path.exists():
        raise FileNotFoundError(
            f"there is no folder or list {redact_urls(name)}; the examples need labels, or {LAYOUT}"
        )

    examples = [replace(entry, label=_class_of(entry)) for entry in clips.entries]
    labelled = ClipCollection(_training_clips([entry for entry in examples if entry.label], name))
    if len(labelled.classes) < 2:
        raise ValueError(
            f"expected at least two classes, but found {labelled.classes} in {name}; write a label after each path, "
            f"name a table's column one of {', '.join(LABEL_COLUMNS)}, or use {LAYOUT}"
        )
    if all(entry.label is None for entry in clips.entries) and _are_splits(labelled.classes):
        raise ValueError(f"the folders {labelled.classes} of {name} are splits, not classes; give each clip a label")
    if unlabelled := [str(entry.path or "a clip in memory") for entry in examples if not entry.label]:
        logger.warning("skipped, because they have no label in %s: %s", name, some_of(unlabelled, MAX_NAMED))
    return labelled


def _training_clips(examples: Sequence[ClipEntry], name: str) -> list[ClipEntry]:
    """Leave out the held-out clips. A class's own folder is no split, even if it is called `train` or `test`."""
    splits = [entry.split for entry in examples]
    if not any(splits):
        folders = [(entry.path or Path()).absolute().parent.parts for entry in examples]
        splits = splits_of_folders(
            [
                Path(*(part for part in parts if part != entry.label))
                for entry, parts in zip(examples, folders, strict=True)
            ]
        )
    return without_held_out(examples, splits, name)


def _class_of(entry: ClipEntry) -> str:
    if entry.label is None:
        return entry.path.absolute().parent.name if entry.path else ""
    return entry.label


def find_examples(folder: Path) -> dict[str, list[Path]]:
    """Return the videos and folders of frames of every class, by the name of its subfolder.

    Raises:
        FileNotFoundError: There is no such folder.
        ValueError: The subfolders are a dataset's splits, there are fewer than two classes, or a class has no clips.
    """
    if not folder.is_dir():
        raise FileNotFoundError(f"there is no folder {folder}; the examples need {LAYOUT}")
    paths = [folder / name for name in sorted((entry.name for entry in entries(folder)), key=natural_path_key)]
    classes = [path for path in paths if path.is_dir()]

    examples = {}
    errors = {}
    for path in classes:
        try:
            examples[path.name] = read_collection(path).paths
        except ValueError as error:
            errors[path.name] = error
    hint = _check_splits(folder, examples)

    if len(classes) < 2:
        advice = (
            f"pass {classes[0]} if it contains the classes, or use" if classes else "pass a list with labels, or use"
        )
        raise ValueError(
            f"expected at least two classes, but {folder} has {[path.name for path in classes]}; {advice} {LAYOUT}"
        )
    for name, reason in errors.items():
        raise ValueError(f"the class {name!r} has no clips; add some, or remove its folder. {reason}\n{hint}".strip())
    for name, clips in examples.items():
        if clips == [folder / name]:
            raise ValueError(f"{folder / name} contains still images; add videos, or one subfolder of frames per clip")
    if hint:
        logger.warning("%s", hint)
    if loose := [path.name for path in paths if path.is_file() and kind_of(path) == "video"]:
        logger.warning("skipped, because they are in no subfolder of %s: %s", folder, some_of(loose, MAX_NAMED))
    return examples


def _check_splits(folder: Path, examples: Mapping[str, Sequence[Path]]) -> str:
    """Raise a ValueError for the root of a dataset. Return a hint if a class, such as `train`, may be a split."""
    splits = sorted(filter(split_of, examples), key=lambda name: split_of(name) != "train")
    nested = [name for name in splits if len({clip.parent for clip in examples[name]} - {folder / name}) > 1]
    if nested and (_are_splits(nested) or _are_splits(examples)):
        raise ValueError(
            f"{folder} contains splits ({', '.join(splits)}), not classes; pass one, such as {folder / nested[0]}"
        )
    if _are_splits(examples):
        raise ValueError(
            f"{folder} contains splits ({', '.join(splits)}), not classes; pass a list with the labels of the clips in "
            f"{folder / splits[0]}, or sort them into {LAYOUT}"
        )
    return (
        f"{folder / nested[0]} is read as one class. If its subfolders are the classes, pass it instead."
        if nested
        else ""
    )


def _are_splits(names: Collection[str]) -> bool:
    """Return whether names differ only in their split, as `train_set` and `test_set` do, or in a number."""
    splits = set(map(split_of, names))
    endings = {tuple(re.findall(r"[^\W\d_]+", name.lower())[1:]) for name in names}
    return len(splits) > 1 and None not in splits and len(endings) == 1


def embed_examples(
    encoder: ClipEncoder, examples: Any, reading: Reading, report: Callable[[int, int], None]
) -> list[tuple[ClipEntry, np.ndarray]]:
    """Return the readable examples with their embeddings (C,); the others are named in warnings.

    Args:
        encoder: Computes the embeddings that are not cached.
        examples: Labelled clips, as for `read_collection`.
        reading: How they are decoded. Its range of frames does not apply to them.
        report: Called with the finished and the total number of clips.

    Raises:
        ValueError: No clip of a class can be read.
    """
    net = encoder.net
    settings = [
        DESCRIPTOR,
        DECODING_REVISION,
        network_request(net),
        net.image_processor.normalisation.to_dict(),
        str(encoder.size),
        reading.stretch,
        *filter(None, [reading.frame_rate]),
    ]
    clips = read_collection(examples)
    whole_clips = replace(reading, every=1, start=0, end=None, sample_fps=None, skip_broken=True)
    cache = _EmbeddingCache(json.dumps(settings), network_identity(net))
    rows = []
    for entry, clip, embedding in map_windows(encoder, clips.entries, whole_clips, None, report, look_up=cache.look_up):
        cache.store(clip, embedding)
        rows.append((entry, embedding))

    if unreadable := set(clips.classes) - {entry.label for entry, _ in rows}:
        raise ValueError(f"no clip of the class {min(unreadable)!r} can be read; add one, or remove the class")
    return rows


class _EmbeddingCache:
    """The embeddings on disk that one network has computed with the same settings."""

    def __init__(self, settings: str, network: dict[str, Any]) -> None:
        self._settings = settings
        self._network = network
        self._missing: dict[Clip, tuple[Path, dict[str, Any]]] = {}

    def look_up(self, clip: Clip) -> np.ndarray | None:
        """Return the embedding of a clip; None if it has to be computed."""
        if not all(clip.origin(number).file for number in clip.numbers):  # frames in memory
            return None
        files = [file for file in clip.files if not file.is_dir()]
        request: list[Any] = [self._settings, str(files[0].resolve()), fingerprint_files(files)]
        length = clip.length if isinstance(clip, VideoClip) else len(files)
        if len(clip.numbers) < length:
            request += [clip.numbers[0], clip.numbers[-1]]

        file = own_cache(None) / "clip_embeddings" / f"{hashlib.sha256(json.dumps(request).encode()).hexdigest()}.npy"
        identity = {"network": self._network, "files": files_identity(files)}
        embedding = load_cached(file, identity)
        if embedding is None:
            self._missing[clip] = (file, identity)
        return embedding

    def store(self, clip: Clip, embedding: np.ndarray) -> None:
        """Keep the embedding of a clip that `look_up` did not find."""
        if clip in self._missing:
            store_cached(*self._missing.pop(clip), embedding)
