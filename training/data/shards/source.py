"""Clips from videos in shards, and which shards a run has: found out once, so that a resumed run has the same."""

from __future__ import annotations

import functools
import hashlib
import logging
import re
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import suppress
from fnmatch import fnmatch
from pathlib import Path, PurePosixPath
from typing import IO, Any, NamedTuple
from urllib.parse import urlsplit

import numpy as np
from filelock import FileLock
from huggingface_hub import constants

from midway_hub.hub.connection import downloads
from midway_hub.media import finding
from midway_hub.media.files import read_json, write_json
from midway_hub.training.data.clip import Clip, SampleError
from midway_hub.training.data.dataset import exceeds
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.sampler import mixed_order
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.shards.addresses import (
    PARQUET,
    PIPE,
    TAR,
    expanded,
    is_url,
    path_of,
    redacted,
    short_name,
)
from midway_hub.training.data.shards.reader import Listing, Sample, Shard, ShardReader, as_file, read_member
from midway_hub.training.data.shards.remote import Facts, ShardCache, ShardError, list_folder
from midway_hub.training.data.sources.frames import Clock, clips_of_frames, places_of, read_frame
from midway_hub.training.data.sources.videos import clips_of_video

logger = logging.getLogger("midway_hub")

RECORD = "shards.json"
AT_ONCE = 16
COMPRESSED = (".tar.gz", ".tgz", ".tar.bz2", ".tar.xz", ".tar.zst")
_REPO = re.compile(r"[\w.-]+(/[\w.-]+)?(@[\w./-]+)?")
_LISTED = 5


def open_cache(settings: DataSettings) -> ShardCache:
    """Open the cache of remote data, by default beside that of the Hugging Face Hub."""
    folder = settings.cache or Path(constants.HF_ASSETS_CACHE) / "midway_hub" / "shards"
    cache = ShardCache(folder, int(settings.cache_gib * 2**30))
    cache.forget_failures()
    return cache


def open_shards(settings: DataSettings, frames: Frames = PAIR, run: Path | None = None) -> ShardSource:
    """Open the shards that a configuration names, and look at what they hold; `run` is the folder that records them.

    Errors say that there is nothing at `data.path`, that too many shards are missing, or a package of the extra
    `remote`.
    """
    place, column = str(settings.path), None
    if settings.source == "huggingface":
        addresses, column = find_dataset_files(place, settings.split, settings.subset), settings.column
    else:
        addresses = find_shards(place)
    names = [short_name(address) for address in addresses]
    addresses = [address for address, name in zip(addresses, names, strict=True) if fnmatch(name, settings.pattern)]
    if not addresses:
        raise ValueError(f"no shard matches data.pattern={settings.pattern!r}; found {', '.join(names[:3])}, ...")
    for address in filter(is_url, addresses):
        expanded(address)  # reports missing secrets before anything is read
    reader = ShardReader(open_cache(settings), settings.retries, column)
    catalogue = inspect_shards(addresses, reader, settings.max_rejected, run)
    remote = sorted((shard.facts.size or 0 for shard in catalogue.shards if is_url(shard.address)), reverse=True)
    needed = sum(remote[: settings.mixed_shards + 2]) / 2**30
    if needed > settings.cache_gib:
        logger.warning(
            "data.cache_gib=%.3g is less than the %.3g GiB of shards in use at once, so they will be downloaded "
            "repeatedly; raise it, or lower data.mixed_shards (%d)",
            *(settings.cache_gib, needed, settings.mixed_shards),
        )
    return ShardSource(catalogue, reader, settings, frames)


class ShardSource:
    """Clips from the videos in shards; an item is a video. See `ShardedSource`."""

    def __init__(
        self, catalogue: Catalogue, reader: ShardReader, settings: DataSettings, frames: Frames = PAIR
    ) -> None:
        self.shards, self.reader, self.frames = catalogue.shards, reader, frames
        self.left_out: Sequence[tuple[str, str]] = catalogue.missing
        self._settings = settings
        self._clock = Clock(settings.gap, settings.frame_rate, settings.frame_times)
        self._ends = np.cumsum([shard.samples for shard in self.shards])

    def __len__(self) -> int:
        return int(self._ends[-1])

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Take `count` clips of one video, whose shard is downloaded if need be; see `ClipSource`."""
        number = self.shard_of(index)
        shard = self.shards[number]
        with self.reader.opened(shard) as file:
            sample = _listing(self.reader, shard).samples[index - int(self._ends[number]) + shard.samples]
            take = self._from_frames if sample.is_frames else self._from_video
            return take(file, sample, f"{short_name(shard.address)}/{sample.name}", count, generator)

    def fingerprint(self) -> dict[str, Any]:
        """Return kind, number of videos and shards, and a hash of the shards' names, sizes and numbers of videos."""
        digest = hashlib.sha256()
        for shard in self.shards:
            digest.update(f"{short_name(shard.address)}\0{shard.facts.size}\0{shard.samples}\n".encode())
        kind = self._settings.source
        return {"kind": kind, "items": len(self), "shards": len(self.shards), "hash": digest.hexdigest()}

    def order(self, generator: np.random.Generator) -> np.ndarray:
        """Draw the order of a pass that reads few shards at a time."""
        return mixed_order([shard.samples for shard in self.shards], self._settings.mixed_shards, generator)

    def shard_of(self, index: int) -> int:
        return int(np.searchsorted(self._ends, index, side="right"))

    def fetch(self, number: int) -> None:
        """Download a shard before it is needed; errors are raised when it is read."""
        with suppress(ShardError):
            self.reader.opened(self.shards[number]).close()

    def _from_video(
        self, file: IO[bytes], sample: Sample, name: str, count: int, generator: np.random.Generator
    ) -> list[Clip]:
        (member,) = sample.members
        if not member.size:
            raise SampleError(name, "is empty: the shard has no video at that position", always=True)
        gap, reader = self._settings.gap, self._settings.reader
        with as_file(file, member) as path:
            return clips_of_video(str(path), name, gap, count, generator, frames=self.frames, reader=reader)

    def _from_frames(
        self, file: IO[bytes], sample: Sample, name: str, count: int, generator: np.random.Generator
    ) -> list[Clip]:
        files = [member.name.rpartition("/")[2] for member in sample.members]
        try:
            places = places_of(finding.one_series(files), self._clock.frame_times)
        except ValueError as error:
            raise SampleError(name, str(error), always=True) from None

        def read(number: int) -> np.ndarray:
            return read_frame(read_member(file, sample.members[number]), f"{name}/{files[number]}")

        return clips_of_frames(name, files, places, self._clock, self.frames, count, generator, read)


@functools.lru_cache(maxsize=32)
def _listing(reader: ShardReader, shard: Shard) -> Listing:
    return reader.listing(shard)


class Catalogue(NamedTuple):
    """The shards of a run, and (name, reason) of those that were missing or cut off when it began."""

    shards: tuple[Shard, ...]
    missing: tuple[tuple[str, str], ...] = ()


def inspect_shards(
    addresses: Sequence[str], reader: ShardReader, max_missing: float, run: Path | None = None
) -> Catalogue:
    """Look at every shard, or read what a run recorded in its folder `run` when it began.

    A ValueError says that more than `max_missing` are missing, none holds a video, or the run began with others.
    """
    if run is None:
        return _inspect_all(addresses, reader, max_missing)
    run.mkdir(parents=True, exist_ok=True)
    record, names = run / RECORD, [short_name(address) for address in addresses]
    with FileLock(run / f".{RECORD}.lock"):  # several processes may share the folder
        if not record.exists():
            found = _inspect_all(addresses, reader, max_missing)
            places = {address: place for place, address in enumerate(addresses)}  # addresses may change, or be secret
            shards = [[places[shard.address], *shard[1:]] for shard in found.shards]
            write_json(record, {"names": names, "shards": shards, "missing": found.missing})
            return found
    remedy = "remove it to continue with the current shards"
    said = read_json(record, remedy, keys=("names", "shards", "missing"))
    if names != said["names"]:
        others = sorted(set(names) ^ set(said["names"])) or names
        raise ValueError(
            f"the shards in data.path ({len(names)}) differ from those that the run in {run} started with "
            f"({len(said['names'])}), first at {others[0]}; use the same shards in the same order, or start a new run"
        )
    known = (Shard(addresses[place], Facts(*facts), *rest) for place, facts, *rest in said["shards"])
    return Catalogue(tuple(known), tuple((name, reason) for name, reason in said["missing"]))


def _inspect_all(addresses: Sequence[str], reader: ShardReader, max_missing: float) -> Catalogue:
    found: dict[str, Shard] = {}
    missing: dict[str, ShardError] = {}
    with ThreadPoolExecutor(AT_ONCE) as pool:
        tasks = {pool.submit(reader.inspect, address): address for address in addresses}
        for task in as_completed(tasks):
            try:
                found[tasks[task]] = task.result()
            except ShardError as error:
                missing[tasks[task]] = error
                logger.warning("%s", error)
                if exceeds(len(missing), len(addresses), max_missing):
                    pool.shutdown(wait=False, cancel_futures=True)
                    if len(addresses) == 1:
                        raise ValueError(f"shard {error}") from None
                    shown = "".join(f"\n  {each}" for each in [*missing.values()][:_LISTED])
                    raise ValueError(
                        f"at least {len(missing)} of {len(addresses)} shards are missing or contain no videos, more "
                        f"than data.max_rejected={max_missing:g} allows; fix or remove them, or raise the "
                        f"limit:{shown}"
                    ) from None
    shards = tuple(found[address] for address in addresses if address in found)
    reasons = [(missing[address].file, missing[address].reason) for address in addresses if address in missing]
    for shard in shards:
        if shard.damage:
            reasons.append((shard.name, f"only {shard.samples} of its videos are used: {shard.damage}"))
            logger.warning("%s: %s", *reasons[-1])
    return Catalogue(shards, tuple(reasons))


# Addresses of tar shards


def find_shards(given: str) -> list[str]:
    """List the tar shards that `data.path` names, each once; those of a folder in natural order.

    It is a shard, a pattern with braces (`{000..031}`, `{train,val}`), several of these joined by `::`, a `.txt` list
    of them, or a folder. Each is a path, an fsspec URL, or `pipe:` and a command that prints a shard. Errors say that
    there are none, or that they are compressed.
    """
    parts = [one for part in ([given] if given.startswith(PIPE) else given.split("::")) for one in _expand_braces(part)]
    found = [shard for part in parts for shard in _shards_at(part, must_exist=len(parts) == 1)]
    if not found:
        raise ValueError(f"no shards found at {redacted(given)}; data.path must be tar files or a folder of them")
    for shard in found:
        if not shard.startswith(PIPE) and path_of(shard).lower().endswith(COMPRESSED):
            raise ValueError(f"{redacted(shard)} is compressed, which prevents random access; decompress it to .tar")
    return list(dict.fromkeys(found))


def _expand_braces(pattern: str) -> Iterator[str]:
    """Expand braces as shells do, except those of variables (`${NAME}`)."""
    if "{" not in re.sub(r"\$\{\w+\}", "", pattern) or (not is_url(pattern) and Path(pattern).exists()):
        yield pattern
        return
    from braceexpand import braceexpand

    try:
        for one in braceexpand(re.sub(r"\$\{(\w+)\}", r"$\1\0", pattern), escape=False):
            yield re.sub(r"\$(\w+)\0", r"${\1}", one)
    except ValueError:
        raise ValueError(f"unbalanced braces in {redacted(pattern)}; write a range as {{000..031}}") from None


def _shards_at(place: str, *, must_exist: bool = False) -> list[str]:
    """List the shards of one path or URL; of several, a missing one is reported when it is read."""
    if place.startswith(PIPE):
        return [place]
    if is_url(place):
        if PurePosixPath(path_of(place)).suffix or urlsplit(place).query:
            return [place]
        return _shards_among(list_folder(place), redacted(place))
    path = Path(place).expanduser()
    if path.is_dir():
        return _shards_among([str(file.absolute()) for file in finding.files_below(path)], str(path))
    if must_exist and not path.exists():
        raise FileNotFoundError(f"data.path: {path} not found (resolved to {path.absolute()}); check the path")
    if path.suffix.lower() != finding.LIST_SUFFIX:
        return [str(path.absolute())]
    lines, _ = finding.read_list(path)
    listed = [line if is_url(line) else str(path.parent / line) for _, (line,) in lines]
    return [shard for pattern in listed for one in _expand_braces(pattern) for shard in _shards_at(one)]


def _shards_among(files: Iterable[str], folder: str) -> list[str]:
    files = list(files)
    shards = [file for file in files if path_of(file).lower().endswith((TAR, *COMPRESSED))]
    if not shards:
        seen = sorted({PurePosixPath(path_of(file)).suffix or "without extension" for file in files})
        raise ValueError(
            f"folder {folder} contains no .tar shards (found {', '.join(seen[:6]) or 'nothing'}); check data.path and "
            "data.source"
        )
    return sorted(shards, key=finding.natural_path_key)


# Datasets of the Hugging Face Hub


def find_dataset_files(place: str, split: str, subset: str | None = None) -> list[str]:
    """List the files of a split that hold videos, as `datasets` finds them: Parquet, tar shards, or single videos.

    The dataset is `org/name`, `org/name@revision`, or a folder; `subset` is None for its only one. Errors say that
    there is no such dataset, split or subset, or no file that can be read.
    """
    from datasets import load_dataset_builder
    from datasets.exceptions import DatasetNotFoundError

    is_folder = Path(place).is_dir()
    if not is_folder and not _REPO.fullmatch(place):
        raise FileNotFoundError(f"data.path: folder {place} not found; for a dataset on the Hub, use org/name")
    name, _, revision = (place, "", "") if is_folder else place.partition("@")
    try:
        with downloads(f"dataset {redacted(place)}"):
            builder = load_dataset_builder(name, subset, revision=revision or None)
    except (DatasetNotFoundError, FileNotFoundError) as error:
        raise FileNotFoundError(f"data.path: dataset {redacted(place)} not found: {_line(error)}") from None
    except ValueError as error:
        raise ValueError(f"dataset {redacted(place)}: {_line(error)}; choose one with data.subset") from None
    files = {str(name): [str(file) for file in found] for name, found in (builder.config.data_files or {}).items()}
    split = split if split in files else finding.find_splits(files).get(finding.SPLITS.get(split.lower(), ""), split)
    if split not in files:
        raise ValueError(
            f"dataset {place} has no split {split!r}; set data.split to one of: {', '.join(files) or 'none'}"
        )
    readable = (PARQUET, TAR, *finding.VIDEO_SUFFIXES)
    found = [file for file in files[split] if file.lower().endswith(readable) and not file.lower().endswith(COMPRESSED)]
    if not found:
        seen = sorted({Path(file).suffix or "without extension" for file in files[split]})
        wanted = " ".join(readable[:3])
        raise ValueError(f"dataset {place} has no videos in split {split}; expected {wanted}, ..., found {seen}")
    return found


def _line(error: Exception) -> str:
    return redacted(str(error).strip().partition("\n")[0].rstrip("."))
