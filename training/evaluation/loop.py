"""The resumable evaluation loop that the tasks share, its output folder, and helpers for result tables."""

import hashlib
import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, is_dataclass
from functools import cache, partial
from pathlib import Path
from typing import Any, Protocol, TypedDict, Unpack, runtime_checkable

import numpy as np
from PIL import Image
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub._utils.files.atomic import write_text
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.hashes import HASH_DIGITS
from midway_hub._utils.files.json import damaged, need_keys, write_json
from midway_hub._utils.files.names import name_with_suffix
from midway_hub._utils.files.redaction import with_relative_paths
from midway_hub._utils.files.reuse import IDENTITY, claim, settings_changes
from midway_hub._utils.messages import some_of
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.checkpoints.verify import describe_network
from midway_hub.media.arrays import frame_tensor
from midway_hub.media.identity import files_identity
from midway_hub.media.outputs import refuse_existing
from midway_hub.models.storage.identity import network_identity
from midway_hub.training.data.settings import comparable
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.engine.run_directory import versions
from midway_hub.training.migrations import SupersededMethods, recorded_name, upgrade_evaluation

CONFIGURATION = "configuration.json"
RESULTS = "results.json"
DEFAULT_PREVIEWS = 8  # items for which a preview image is saved
MAX_PREVIEW_NAME = 120  # characters, without the extension
_PREVIEWS = f"pictures/{'[0-9]' * 6}*.png"  # as `picture_file` names them
_RESTART_ADVICE = "remove the folder or choose another one to evaluate again"

Lines = Mapping[str, list[dict[str, Any]]]
"""Per-item results by method name. Each dict is one line of the JSONL file."""
HeadProbe = Callable[[MidwayNetwork], dict[str, float]]
"""Computes validation metrics of a network while its heads are trained."""

logger = logging.getLogger("midway_hub")


class Dataset[T](Protocol):
    """An evaluation dataset. Every item has a `name`, and its files are opened on access.

    It may also implement `FileDataset` and `PublishedDataset`.
    """

    @property
    def name(self) -> str: ...
    def __len__(self) -> int: ...
    def __getitem__(self, index: int) -> T: ...

    def missing(self) -> list[str]:
        """Return the files that the dataset needs but that do not exist."""

    def fingerprint(self) -> Mapping[str, Any]:
        """Return a JSON-serialisable description of the data, which must match when an evaluation is resumed."""


@runtime_checkable
class FileDataset(Protocol):
    """A dataset that reads files. An evaluation is not resumed after their contents have changed."""

    def item_files(self, index: int) -> list[Path]:
        """Return the files and the folders of images that an item depends on."""


@runtime_checkable
class PublishedDataset(Protocol):
    """A copy of a published dataset. An evaluation warns if it is incomplete."""

    expected: int | None  # number of items in the published dataset, if known


class Options(TypedDict, total=False):
    """Options that all evaluations accept."""

    out: Path | None
    """Folder for results.json, the per-item results, and pictures/. An interrupted evaluation resumes from it."""

    limit: int | None
    """Maximum number of items, spread evenly over the dataset."""

    pictures: int
    """Number of items for which a preview image is saved in `out`; default: 8."""

    progress: Progress
    """Called with a description, the number of finished items, and their total."""


@dataclass(frozen=True)
class FolderLayout:
    """Layout of a task's output folder. File names match earlier releases, so that their folders can be resumed.

    Attributes:
        unit: Name of the items in progress reports.
        file: JSONL file with one line per method and item.
        named: The names that follow the item's index in the file name of a preview: `item`, `method`, both or neither.
        redrawn: Whether an item is cheap enough to evaluate again only to draw a missing preview.
        version: Protocol version. Increase it whenever the same prediction would get a different score.
    """

    unit: str
    file: str
    named: tuple[str, ...] = ()
    redrawn: bool = False
    version: int = 1

    def preview_file(self, folder: Path, index: int, *, method: str, item: str = "") -> Path:
        """Return the path of the preview image of one method on one item."""
        names = {"method": method, "item": item}
        return picture_file(folder / "pictures", index, *(names[key] for key in self.named))


LAYOUTS = {
    "flow": FolderLayout(unit="pairs", file="per_pair.jsonl", named=("method",), redrawn=True),
    "point_flow": FolderLayout(unit="videos", file="per_video.jsonl", named=("item", "method")),
    "perturbation": FolderLayout(unit="videos", file="per_video.jsonl", named=("item", "method")),
    "dynamics": FolderLayout(unit="pairs", file="per_pair.jsonl", named=("method",), redrawn=True),
    "segmentation": FolderLayout(unit="pictures", file="per_picture.jsonl", redrawn=True),
    "motion": FolderLayout(unit="videos", file="per_video.jsonl", named=("item",)),
    "objects": FolderLayout(unit="videos", file="per_video.jsonl", named=("item", "method")),
    "tapvid": FolderLayout(unit="videos", file="per_video.jsonl", named=("item", "method")),
    "propagation": FolderLayout(unit="videos", file="per_sequence.jsonl", named=("item",)),
}


def evaluate[T](
    task: str,
    dataset: Dataset[Any],
    methods: Mapping[str, Mapping[str, Any]],
    measure: Callable[[str, Any, bool], tuple[dict[str, Any], Image.Image | None]],
    gather: Callable[[Lines], T],
    *,
    protocol: Mapping[str, Any] | None = None,
    **options: Unpack[Options],
) -> T:
    """Evaluate methods on the items of a dataset, skipping the results that the output folder already contains.

    Args:
        task: A key of `LAYOUTS`.
        methods: For each method's name, all settings that its results depend on. Must be JSON-serialisable.
        measure: Called with a method's name, an item, and whether to draw a preview. Returns JSON-serialisable metrics
            and the preview image or None.
        gather: Aggregates the per-item results.
        protocol: Further settings that all methods share.

    Returns:
        The result of `gather`, which is also written to results.json.

    Raises:
        FileNotFoundError: Files of the dataset are missing.
        ValueError: There is nothing to evaluate, or the folder contains results of other settings or files.
    """
    layout = LAYOUTS[task]
    out = options.get("out")
    progress = options.get("progress", no_progress)
    indices = select_items(dataset, options.get("limit"))

    # Open the output folder, which loads the results of an earlier run.
    shared = {"task": task, "version": layout.version, "dataset": dataset.name, "data": dataset.fingerprint()}
    files = {} if out is None else _item_identities(dataset, indices)
    protocol = {**shared, **(protocol or {})}
    names = {method: recorded_name(method, out) for method in methods}
    settings = {names[method]: methods[method] for method in methods}
    record = EvaluationRecord(out, layout.file, protocol=protocol, methods=settings, files=files, indices=indices)
    folder = out or Path()
    num_previews = 0 if out is None else options.get("pictures", DEFAULT_PREVIEWS)
    preview_indices = {indices[position] for position in spread(len(indices), num_previews)}

    # Evaluate every method on every item. An item is loaded at most once, and only if a method needs it.
    for done, index in enumerate(indices):
        progress(layout.unit, done, len(indices))
        item = None
        for method, name in names.items():
            is_recorded = (name, index) in record
            needs_redraw = (
                layout.redrawn
                and index in preview_indices
                and not layout.preview_file(folder, index, method=name).is_file()
            )
            if is_recorded and not needs_redraw:
                continue

            item = dataset[index] if item is None else item
            metrics, preview = measure(method, item, index in preview_indices)
            if preview is not None:
                preview.save(layout.preview_file(folder, index, method=name, item=item.name), compress_level=1)
            if not is_recorded:
                record.add(name, index, name=item.name, **metrics)
    progress(layout.unit, len(indices), len(indices))

    # Aggregate the stored and the new results.
    result = gather({method: [record[names[method], index] for index in indices] for method in methods})
    record.finish(plain(result))
    return result


def network_settings(network: MidwayNetwork) -> dict[str, Any]:
    """Return a network's part of a method's settings: its description for reports, and its identity for resuming."""
    return {**describe_network(network), IDENTITY: {"network": network_identity(network)}}


def by_name[T](methods: Sequence[T], what: str) -> dict[str, T]:
    """Index methods by their `name` attribute.

    Args:
        what: Noun for a method in error messages, such as `estimator`.

    Raises:
        ValueError: There are no methods, or two have the same name.
    """
    indexed: dict[str, T] = {}
    for method in methods:
        name = method.name  # type: ignore[attr-defined]
        if name in indexed:
            raise ValueError(f"two {what}s are named {name!r}; rename one")
        indexed[name] = method
    if not indexed:
        raise ValueError(f"nothing to evaluate; give at least one {what}")
    return indexed


# -- items -------------------------------------------------------------------------------------------------------------


def select_items(dataset: Dataset[Any], limit: int | None = None) -> list[int]:
    """Check a dataset and return the indices of at most `limit` evenly spaced items.

    Logs a warning if the dataset does not have its published size.

    Raises:
        FileNotFoundError: Files of the dataset are missing.
        ValueError: The dataset is empty, or the limit is below 1.
    """
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1, got {limit}")

    if missing := dataset.missing():
        heading = f"{dataset.name} is missing {len(missing)} file{'s' * (len(missing) > 1)}:"
        raise FileNotFoundError(f"{heading}\n  " + some_of(missing, separator="\n  "))
    if not len(dataset):
        raise ValueError(f"{dataset.name} contains no samples; check --root")

    if isinstance(dataset, PublishedDataset) and dataset.expected not in (None, len(dataset)):
        message = "%s has %d of the %d published samples; results will not be comparable with published ones"
        logger.warning(message, dataset.name, len(dataset), dataset.expected)
    return spread(len(dataset), limit)


def _item_identities(dataset: Dataset[Any], indices: Sequence[int]) -> dict[int, str]:
    """Return a hash of the files of each item, if the dataset lists its files."""
    if not isinstance(dataset, FileDataset):
        return {}
    identify = cache(lambda path: files_identity([path]))  # many items may share one large file
    joined = {index: "".join(map(identify, dataset.item_files(index))) for index in indices}
    return {index: hashlib.sha256(text.encode()).hexdigest()[:HASH_DIGITS] for index, text in joined.items()}


def spread(count: int, wanted: int | None) -> list[int]:
    """Return `wanted` evenly spaced indices from `range(count)`, or all of them if `wanted` is None or too large."""
    if wanted is None or wanted >= count:
        return list(range(count))
    return [int(index) for index in np.linspace(0, count, wanted, endpoint=False)]


def first_items(dataset: Dataset[Any], limit: int | None) -> range:
    """Return the indices of the first `limit` items, or of all items if `limit` is None.

    Raises:
        ValueError: No item would be selected.
    """
    count = len(dataset) if limit is None else min(limit, len(dataset))
    if count < 1:
        raise ValueError(f"{dataset.name} has {count} samples to evaluate; at least 1 is needed")
    return range(count)


def picture_file(folder: Path, index: int, *names: str) -> Path:
    """Return the path `INDEX_NAME_NAME.png` of a preview image, sanitised and shortened for any file system."""
    safe_names = ["".join(char if char.isalnum() or char in "-." else "_" for char in name) for name in names]
    return folder / name_with_suffix("_".join([f"{index:06d}", *safe_names])[:MAX_PREVIEW_NAME], ".png", folder)


def inputs_of(network: MidwayNetwork, *frames: np.ndarray) -> list[Tensor]:
    """Convert frames (H, W, 3) uint8 to network inputs (1, 3, H, W), with the checkpoint's normalisation."""
    normalisation = network.image_processor.normalisation
    return [normalise(frame_tensor(frame, network.device), normalisation) for frame in frames]


# -- output folder -----------------------------------------------------------------------------------------------------


class RecordMismatchError(ValueError):
    """The output folder contains results of another configuration. The message lists the differences."""


class EvaluationRecord:
    """Per-item results, appended to a JSONL file so that they survive an interruption.

    Results are indexed by (method name, item index). In the files, the key for methods is `measured`.

    Args:
        folder: Created if it does not exist. With None, results are only kept in memory.
        file_name: Name of the JSONL file, such as `per_pair.jsonl`.
        protocol: Settings that all results in the folder share: task, data, version, and any names of `classes`.
        methods: Settings by method name. A later run may add other methods to the folder.
        files: A hash of the files of each item to evaluate, by index.
        indices: The items to evaluate.

    Raises:
        RecordMismatchError: The folder has another protocol, other settings for a method of the same name, or results
            of an item whose files have changed.
    """

    def __init__(
        self,
        folder: Path | None,
        file_name: str,
        *,
        protocol: Mapping[str, Any],
        methods: Mapping[str, Mapping[str, Any]],
        files: Mapping[int, str] | None = None,
        indices: Sequence[int] = (),
    ) -> None:
        self.folder = folder
        self.protocol = plain(protocol)
        self.methods = plain(methods)
        self._class_names = self.protocol.get("classes", ())
        if folder is not None:
            self.protocol = with_relative_paths(self.protocol, folder, keep=self._class_names)
            self.methods = {name: with_relative_paths(settings, folder) for name, settings in self.methods.items()}
        self._lines_file = None if folder is None else folder / file_name
        self._lines: dict[tuple[str, int], dict[str, Any]] = {}
        self._superseded = SupersededMethods(folder, self.methods)
        if folder is not None:
            if not (folder / CONFIGURATION).exists():
                refuse_existing([folder / file_name, folder / RESULTS, *sorted(folder.glob(_PREVIEWS))])
            self._lines = self._read_lines(folder / file_name)
            self._claim(folder / CONFIGURATION, files or {})
            self._lines = self._superseded.upgrade_results(folder / file_name, self._lines, indices)
            (folder / "pictures").mkdir(exist_ok=True)

    def __contains__(self, key: tuple[str, int]) -> bool:
        return key in self._lines

    def __getitem__(self, key: tuple[str, int]) -> dict[str, Any]:
        return self._lines[key]

    def add(self, method: str, index: int, /, **values: Any) -> None:
        """Store the JSON-serialisable metrics of one method on one item."""
        line = {"measured": method, "index": index, **plain(values)}
        self._lines[method, index] = line
        if self._lines_file is not None:
            with self._lines_file.open("a", encoding="utf-8") as file:
                file.write(json.dumps(line, allow_nan=False) + "\n")

    def finish(self, results: Mapping[str, Any]) -> None:
        """Write results.json atomically, including the protocol and the package versions."""
        if self.folder is not None:
            document = {"protocol": self.protocol, "versions": versions(), **results}
            write_json(self.folder / RESULTS, with_relative_paths(plain(document), self.folder, keep=self._class_names))

    def _claim(self, file: Path, files: Mapping[int, str]) -> None:
        evaluated = {index for _, index in self._lines}
        identity = {"files": {f"item {index}": digest for index, digest in files.items()}}
        claim(
            file,
            {"protocol": self.protocol, "measured": self.methods | self._superseded.settings, IDENTITY: identity},
            error=RecordMismatchError,
            advice=_RESTART_ADVICE,
            compare=partial(_configuration_changes, file),
            unprocessed=[f"item {index}" for index in files if index not in evaluated],
        )

    @staticmethod
    def _read_lines(file: Path) -> dict[tuple[str, int], dict[str, Any]]:
        """Read the stored results. An incomplete last line, left by an interruption, is removed from the file."""
        text = file.read_text(encoding="utf-8") if file.is_file() else ""
        complete = text[: text.rfind("\n") + 1]
        if complete != text:
            write_text(file, complete)

        entries = {}
        for number, line in enumerate(complete.splitlines(), 1):
            try:
                entry = json.loads(line)
                entries[entry["measured"], entry["index"]] = entry
            except ValueError, KeyError, TypeError, RecursionError:
                raise damaged(file, f"line {number} is not a valid result", _RESTART_ADVICE) from None
        return entries


def write_results(folder: Path, results: Mapping[str, Any]) -> None:
    """Write results.json to a folder that has no record of its evaluation. Other results are moved aside."""
    with Backup(folder) as backup:
        backup.write_json(folder / RESULTS, with_relative_paths(plain(results), folder))


def _configuration_changes(file: Path, stored: dict[str, Any], request: dict[str, Any]) -> str:
    """Compare the protocol, and the methods that occur in both configurations."""
    need_keys(stored, file, _RESTART_ADVICE, ("protocol", "measured"))
    need_keys(stored["measured"], file, _RESTART_ADVICE)
    common = [name for name in request["measured"] if name in stored["measured"]]
    previous = {"protocol": stored["protocol"], **{name: stored["measured"][name] for name in common}}
    current = {"protocol": request["protocol"], **{name: request["measured"][name] for name in common}}
    # Both sides are converted alike, so it does not matter whether a folder stored a value as a path.
    previous, current = with_relative_paths([previous, current], file.parent)
    return settings_changes(comparable(upgrade_evaluation(previous, current)), comparable(current))


def plain(value: Any) -> Any:
    """Convert a value to JSON-serialisable data, recursively.

    Dataclasses become dicts, tuples and arrays become lists, paths become strings, and NaN and infinity become None.
    """
    if is_dataclass(value) and not isinstance(value, type):
        return plain(asdict(value))
    if isinstance(value, Mapping):
        return {str(key): plain(inner) for key, inner in value.items()}
    if isinstance(value, list | tuple | np.ndarray):
        return [plain(inner) for inner in value]
    if isinstance(value, np.generic):
        return plain(value.item())
    if isinstance(value, float) and not math.isfinite(value):
        return None
    return str(value) if isinstance(value, Path) else value


# -- tables ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Rows:
    """A table of formatted results. Every row has as many cells as the header."""

    title: str
    header: list[str]
    rows: list[list[str]]


def part(count: int, total: int, unit: str) -> str:
    """Format how much of a dataset was evaluated: `2 of 4 pairs`, or `4 pairs` for all of it."""
    return f"{count} {unit}" if count == total else f"{count} of {total} {unit}"


def shown(value: float) -> str:
    """Format a number with two decimals, and NaN as `-`."""
    return "-" if math.isnan(value) else f"{value:z.2f}"
