"""The evaluation loop: items, resumable records in a folder, tables."""

import json
import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, is_dataclass
from pathlib import Path
from typing import Any, Protocol, TypedDict, TypeVar, Unpack

import numpy as np
from PIL import Image
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.media.files import changes, damaged, fitting, need_keys, read_json, write_json, write_text
from midway_hub.processing import IMAGENET
from midway_hub.processing.arrays import frame_tensor
from midway_hub.training.data.settings import comparable
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.engine.run_directory import versions

CONFIGURATION, RESULTS = "configuration.json", "results.json"
_AGAIN = "remove the folder or choose another one to evaluate again"

BEFORE = {"image_mean": [*IMAGENET.mean], "image_std": [*IMAGENET.std]}
"""Values of keys that earlier releases did not write."""
UNCHANGED = ("frames", "own_normalisation", "ways")  # newer keys that describe unchanged behaviour

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)
Progress = Callable[[str, int, int], None]
Lines = Mapping[str, list[dict[str, Any]]]
"""Measurements by method, one line per item."""
HeadProbe = Callable[[MidwayNetwork], dict[str, float]]
"""Metrics of a network while its heads train."""

logger = logging.getLogger("midway_hub")


class Dataset(Protocol[T_co]):
    """Indexed items, each with a `name`; files are opened on access."""

    @property
    def name(self) -> str: ...
    def __len__(self) -> int: ...
    def __getitem__(self, index: int) -> T_co: ...

    def missing(self) -> list[str]: ...

    def fingerprint(self) -> Mapping[str, Any]: ...


class Options(TypedDict, total=False):
    """Options of every evaluation."""

    out: Path | None
    """Folder for results.json, a line per measurement, and pictures/. An interrupted evaluation resumes from it."""

    limit: int | None
    """Largest number of items, evenly spread over the dataset."""

    pictures: int
    """Number of items to draw, with `out`; default: 8."""

    progress: Progress
    """Called with a description, the number of finished items, and their total."""


@dataclass(frozen=True)
class Kind:
    """Layout of an evaluation's folder; file names are those of earlier releases, whose folders resume."""

    items: str  # what progress calls them
    file: str  # holds a line per measurement
    named: tuple[str, ...] = ()  # what the name of a picture holds behind the item's number: `item`, `method`
    redrawn: bool = False  # whether measuring is quick enough to do it again for a picture alone
    version: int = 1  # of the protocol: changed whenever the same estimate gives another number

    def picture(self, folder: Path, index: int, *, method: str, item: str = "") -> Path:
        words = {"method": method, "item": item}
        return picture_file(folder / "pictures", index, *(words[word] for word in self.named))


KINDS = {
    "flow": Kind("pairs", "per_pair.jsonl", ("method",), redrawn=True),
    "point_flow": Kind("videos", "per_video.jsonl", ("item", "method")),
    "dynamics": Kind("pairs", "per_pair.jsonl", ("method",), redrawn=True),
    "segmentation": Kind("pictures", "per_picture.jsonl", redrawn=True),
    "motion": Kind("videos", "per_video.jsonl", ("item",)),
    "tapvid": Kind("videos", "per_video.jsonl", ("item", "method")),
    "propagation": Kind("videos", "per_sequence.jsonl", ("item",)),
}


def evaluate(
    task: str,
    dataset: Dataset[Any],
    methods: Mapping[str, Mapping[str, Any]],
    measure: Callable[[str, Any, bool], tuple[dict[str, Any], Image.Image | None]],
    gather: Callable[[Lines], T],
    *,
    protocol: Mapping[str, Any] | None = None,
    **options: Unpack[Options],
) -> T:
    """Evaluate methods on the items of a dataset, except where the folder holds the result.

    Args:
        task: One of `KINDS`.
        methods: By name, all settings that the results depend on; JSON-able.
        measure: Maps a method's name, an item, and whether to draw it to JSON-able metrics and the picture.
        gather: Aggregates all lines into the result, which is also written to results.json.
        protocol: Further settings that all methods share.

    Raises:
        ValueError: There is nothing to measure, or the folder holds numbers of another configuration.
    """
    kind, out = KINDS[task], options.get("out")
    progress = options.get("progress", lambda what, done, total: None)
    indices = chosen_items(dataset, options.get("limit"))
    shared = {"task": task, "version": kind.version, "dataset": dataset.name, "data": dataset.fingerprint()}
    record = EvaluationRecord(out, kind.file, protocol={**shared, **(protocol or {})}, measured=methods)
    folder = out or Path()
    drawn = set() if out is None else {indices[number] for number in spread(len(indices), options.get("pictures", 8))}
    for done, index in enumerate(indices):
        progress(kind.items, done, len(indices))
        item = None
        for method in methods:
            known = (method, index) in record
            again = kind.redrawn and index in drawn and not kind.picture(folder, index, method=method).is_file()
            if known and not again:
                continue
            item = dataset[index] if item is None else item
            numbers, picture = measure(method, item, index in drawn)
            if picture is not None:
                picture.save(kind.picture(folder, index, method=method, item=item.name))
            if not known:
                record.add(method, index, name=item.name, **numbers)
    progress(kind.items, len(indices), len(indices))
    result = gather({method: [record[method, index] for index in indices] for method in methods})
    record.finish(plain(result))
    return result


def by_name(methods: Sequence[T], what: str) -> dict[str, T]:
    """Return methods by their `name`.

    Raises:
        ValueError: There are none, or two of one name.
    """
    found: dict[str, T] = {}
    for method in methods:
        name = method.name  # type: ignore[attr-defined]
        if name in found:
            raise ValueError(f"two {what}s are named {name!r}; rename one")
        found[name] = method
    if not found:
        raise ValueError(f"nothing to evaluate; give at least one {what}")
    return found


# -- which items -------------------------------------------------------------------------------------------------------


def chosen_items(dataset: Dataset[Any], limit: int | None = None) -> list[int]:
    """Return the indices of the items to evaluate, at most `limit`, evenly spread.

    Raises:
        ValueError: The dataset is empty, or the limit is below 1.
    """
    if limit is not None and limit < 1:
        raise ValueError(f"limit must be at least 1, got {limit}")
    missing = dataset.missing()
    if missing:
        more = [f"and {len(missing) - 5} more"] if len(missing) > 5 else []
        heading = f"{dataset.name} is missing {len(missing)} file{'s' * (len(missing) > 1)}:"
        raise FileNotFoundError("\n  ".join([heading, *missing[:5], *more]))
    if not len(dataset):
        raise ValueError(f"{dataset.name} contains no samples; check --root")
    published = getattr(dataset, "expected", None) or getattr(dataset, "published", None)
    if published not in (None, len(dataset)):
        text = "%s has %d of the %d published samples; results will not be comparable with published ones"
        logger.warning(text, dataset.name, len(dataset), published)
    return spread(len(dataset), limit)


def spread(count: int, wanted: int | None) -> list[int]:
    """Return `wanted` evenly spaced indices below `count`; all of them by default."""
    if wanted is None or wanted >= count:
        return list(range(count))
    return [int(number) for number in np.linspace(0, count, wanted, endpoint=False)]


def first_items(dataset: Dataset[Any], limit: int | None) -> range:
    """Return the indices of the first items; default: all."""
    count = len(dataset) if limit is None else min(limit, len(dataset))
    if count < 1:
        raise ValueError(f"{dataset.name} has {count} samples to evaluate; at least 1 is needed")
    return range(count)


def picture_file(folder: Path, index: int, *names: str) -> Path:
    """Return the file of an item's picture: its index, then names, safe for every file system."""
    words = ["".join(letter if letter.isalnum() or letter in "-." else "_" for letter in name) for name in names]
    return folder / fitting("_".join([f"{index:06d}", *words])[:120], ".png", folder)


def inputs_of(network: MidwayNetwork, *frames: np.ndarray) -> list[Tensor]:
    """Convert frames (H, W, 3) uint8 to a network's input (1, 3, H, W), normalised as its checkpoint says."""
    own = network.image_processor.normalisation
    return [normalise(frame_tensor(frame, network.device), own) for frame in frames]


# -- the folder --------------------------------------------------------------------------------------------------------


class RecordMismatchError(ValueError):
    """The folder holds numbers of another configuration; the message lists the differences."""


class EvaluationRecord:
    """Measurements that survive an interruption.

    Args:
        folder: Created if missing; None: nothing is stored.
        items: File with one line per measurement, such as `per_pair.jsonl`.
        protocol: Settings that all measurements in the folder share: task, data, version.
        measured: Settings of the methods by name; others may join a folder later.

    Raises:
        RecordMismatchError: The folder holds numbers of another protocol, or of other settings under the same name.
    """

    def __init__(
        self, folder: Path | None, items: str, *, protocol: Mapping[str, Any], measured: Mapping[str, Mapping[str, Any]]
    ) -> None:
        self.folder, self.protocol, self.measured = folder, plain(protocol), plain(measured)
        self._items = None if folder is None else folder / items
        self._known: dict[tuple[str, int], dict[str, Any]] = {}
        if folder is not None:
            self._agree(folder / CONFIGURATION)
            (folder / "pictures").mkdir(exist_ok=True)
            self._known = {(line["measured"], line["index"]): line for line in self._read(folder / items)}

    def __contains__(self, key: tuple[str, int]) -> bool:
        """Whether the method of a name was already evaluated on the item of an index."""
        return key in self._known

    def __getitem__(self, key: tuple[str, int]) -> dict[str, Any]:
        return self._known[key]

    def add(self, measured: str, index: int, **values: Any) -> None:
        """Store JSON-able metrics of a method on an item."""
        line = {"measured": measured, "index": index, **plain(values)}
        self._known[measured, index] = line
        if self._items is not None:
            with self._items.open("a", encoding="utf-8") as file:
                file.write(json.dumps(line, allow_nan=False) + "\n")

    def finish(self, results: Mapping[str, Any]) -> None:
        """Write results and package versions atomically."""
        if self.folder is not None:
            found = {"protocol": self.protocol, "versions": versions(), **results}
            write_json(self.folder / RESULTS, plain(found))

    def _agree(self, file: Path) -> None:
        """Check the configuration against the folder's, and store the union."""
        before: dict[str, Any] = {"protocol": self.protocol, "measured": {}}
        if file.is_file():
            before = read_json(file, _AGAIN, keys=before)
            need_keys(before["measured"], file, _AGAIN)
        shared = {name: settings for name, settings in self.measured.items() if name in before["measured"]}
        old = {"protocol": before["protocol"], **{name: before["measured"][name] for name in shared}}
        now = {"protocol": self.protocol, **shared}
        if found := changes(comparable(with_newer_keys(old, now)), comparable(now)):
            raise RecordMismatchError(
                f"{file.parent} contains an evaluation with different settings: {found}; use another folder"
            )
        file.parent.mkdir(parents=True, exist_ok=True)
        write_json(file, {"protocol": self.protocol, "measured": {**before["measured"], **self.measured}})

    @staticmethod
    def _read(items: Path) -> Iterator[dict[str, Any]]:
        """Yield the lines; an incomplete last one, left by an interruption, is removed."""
        text = items.read_text(encoding="utf-8") if items.is_file() else ""
        whole = text[: text.rfind("\n") + 1]
        if whole != text:
            write_text(items, whole)
        for number, line in enumerate(whole.splitlines(), 1):
            try:
                found = json.loads(line)
                found["measured"], found["index"]
            except (ValueError, KeyError, TypeError, RecursionError):
                raise damaged(items, f"line {number} is not a valid result", _AGAIN) from None
            yield found


def stored_protocol(folder: Path) -> dict[str, Any]:
    """Return the protocol of a folder's results; empty if there are none."""
    file = folder / CONFIGURATION
    return read_json(file, _AGAIN, keys=("protocol",))["protocol"] if file.is_file() else {}


def with_newer_keys(old: Any, now: Any) -> Any:
    """Fill in the keys that earlier releases did not write."""
    if not isinstance(old, Mapping) or not isinstance(now, Mapping):
        return old
    then = BEFORE | {key: now.get(key) for key in UNCHANGED}
    newer = {key: then[key] for key in now if key in then and key not in old}
    return newer | {key: with_newer_keys(value, now.get(key)) for key, value in old.items()}


def plain(value: Any) -> Any:
    """Return JSON-able data: tuples become lists, dataclasses mappings, NaN None."""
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
    """A table: title, header, and rows of as many cells."""

    title: str
    header: list[str]
    rows: list[list[str]]


def part(measured: int, of: int, what: str) -> str:
    """Format how much of a dataset was evaluated."""
    return f"{measured} {what}" if measured == of else f"{measured} of {of} {what}"


def shown(value: float) -> str:
    """Format a number with two decimals; NaN as `-`."""
    return "-" if math.isnan(value) else f"{value:z.2f}"
