"""Read clips from the videos in shards. A run records its shards when it starts, so that resuming uses the same."""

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

from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.listing import files_below
from midway_hub.hub.cache import own_cache
from midway_hub.media import finding
from midway_hub.media.lists.paths import read_list
from midway_hub.media.natural_order import natural_path_key
from midway_hub.media.series import one_series
from midway_hub.media.splits import SPLITS, find_splits
from midway_hub.training.data.clip import Clip, SampleError
from midway_hub.training.data.needs import PAIR, Frames
from midway_hub.training.data.rejections import exceeds
from midway_hub.training.data.sampler import mixed_order
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.shards.addresses import (
    PARQUET,
    PIPE,
    TAR,
    expanded,
    is_url,
    redacted,
    short_name,
    url_path,
)
from midway_hub.training.data.shards.reader import Listing, Sample, Shard, ShardReader, member_as_file, read_member
from midway_hub.training.data.shards.remote import Facts, ShardCache, ShardError, list_folder
from midway_hub.training.data.sources.continuity import FRAME_RATE_ADVICE, check_continuity
from midway_hub.training.data.sources.frames import Clock, clips_of_frames, places_of, read_frame
from midway_hub.training.data.sources.videos import clips_of_video

logger = logging.getLogger("midway_hub")

CATALOGUE_FILE = "shards.json"  # in the run directory
MAX_THREADS = 16  # shards inspected concurrently
COMPRESSED = (".tar.gz", ".tgz", ".tar.bz2", ".tar.xz", ".tar.zst")
_REPO = re.compile(r"[\w.-]+(/[\w.-]+)?(@[\w./-]+)?")  # org/name@revision
_MAX_LISTED = 5  # shards named in an error message


def open_cache(settings: DataSettings) -> ShardCache:
    """Open the cache of remote data. By default it is in the Hugging Face assets cache."""
    folder = settings.cache or own_cache(None) / "shards"
    cache = ShardCache(folder, int(settings.cache_gib * 2**30))
    cache.forget_failures()
    return cache


def open_shards(settings: DataSettings, frames: Frames = PAIR, run: Path | None = None) -> ShardSource:
    """Find and inspect the shards at `settings.path`.

    Args:
        frames: How many frames a clip has, and how they are arranged.
        run: Folder in which the list of shards is recorded; see `inspect_shards`.

    Raises:
        FileNotFoundError: `data.path` does not exist.
        ValueError: It has no shards, or too many of them are missing.
        ImportError: A package of the `remote` extra is not installed.
    """
    # Find the shards
    path = str(settings.path)
    column = None
    if settings.source == "huggingface":
        addresses = find_dataset_files(path, settings.split, settings.subset)
        column = settings.column
    else:
        addresses = find_shards(path)
    names = [short_name(address) for address in addresses]
    addresses = [address for address, name in zip(addresses, names, strict=True) if fnmatch(name, settings.pattern)]
    if not addresses:
        raise ValueError(f"no shard matches data.pattern={settings.pattern!r}; found {', '.join(names[:3])}, ...")
    for address in filter(is_url, addresses):
        expanded(address)  # reports missing secrets before anything is read

    # Count their videos
    reader = ShardReader(open_cache(settings), settings.retries, column)
    catalogue = inspect_shards(addresses, reader, settings.max_rejected, run)

    # Warn if the shards that are in use at the same time may not fit in the cache
    sizes = sorted((shard.facts.size or 0 for shard in catalogue.shards if is_url(shard.address)), reverse=True)
    needed_gib = sum(sizes[: settings.mixed_shards + 2]) / 2**30
    if needed_gib > settings.cache_gib:
        logger.warning(
            "data.cache_gib=%.3g is less than the %.3g GiB of shards in use at once, so they will be downloaded "
            "repeatedly; raise it, or lower data.mixed_shards (%d)",
            settings.cache_gib,
            needed_gib,
            settings.mixed_shards,
        )
    return ShardSource(catalogue, reader, settings, frames)


class ShardSource:
    """A `ShardedSource` whose items are the videos in a list of shards."""

    def __init__(
        self, catalogue: Catalogue, reader: ShardReader, settings: DataSettings, frames: Frames = PAIR
    ) -> None:
        self.shards = catalogue.shards
        self.reader = reader
        self.frames = frames
        self.left_out: Sequence[tuple[str, str]] = catalogue.missing
        self._settings = settings
        self._clock = Clock(settings.gap, settings.frame_rate, settings.frame_times)
        self._ends = np.cumsum([shard.samples for shard in self.shards])  # item index after each shard's last video

    def __len__(self) -> int:
        return int(self._ends[-1])

    def clips(self, index: int, count: int, generator: np.random.Generator) -> list[Clip]:
        """Draw `count` clips from one video, downloading its shard if necessary; see `ClipSource`."""
        number = self.shard_of(index)
        shard = self.shards[number]
        with self.reader.open(shard) as file:
            index_in_shard = index - int(self._ends[number]) + shard.samples
            sample = _cached_listing(self.reader, shard).samples[index_in_shard]
            read_clips = self._clips_from_frames if sample.is_frames else self._clips_from_video
            return read_clips(file, sample, f"{short_name(shard.address)}/{sample.name}", count, generator)

    def check_continuity(self) -> None:
        """Raise a ValueError if the image sequences of the first shard are unrelated photographs."""
        shard = self.shards[0]
        with suppress(ShardError), self.reader.open(shard) as file:  # training reports a shard that it cannot read
            videos = [sample.members for sample in self.reader.listing(shard).samples if sample.is_frames]
            check_continuity(
                videos, lambda member, name: read_frame(read_member(file, member), name), shard.name, FRAME_RATE_ADVICE
            )

    def fingerprint(self) -> dict[str, Any]:
        """Return what identifies the data, including a hash of each shard's name, size and number of videos."""
        digest = hashlib.sha256()
        for shard in self.shards:
            digest.update(f"{short_name(shard.address)}\0{shard.facts.size}\0{shard.samples}\n".encode())
        kind = self._settings.source
        return {"kind": kind, "items": len(self), "shards": len(self.shards), "hash": digest.hexdigest()}

    def order(self, generator: np.random.Generator) -> np.ndarray:
        """Draw a random order of the videos in which only a few shards are needed at a time."""
        return mixed_order([shard.samples for shard in self.shards], self._settings.mixed_shards, generator)

    def shard_of(self, index: int) -> int:
        return int(np.searchsorted(self._ends, index, side="right"))

    def fetch(self, number: int) -> None:
        """Prefetch a shard. Errors are ignored here and raised when the shard is read."""
        with suppress(ShardError):
            self.reader.open(self.shards[number]).close()

    def _clips_from_video(
        self, file: IO[bytes], sample: Sample, name: str, count: int, generator: np.random.Generator
    ) -> list[Clip]:
        (member,) = sample.members
        if not member.size:
            raise SampleError(name, "is empty: the shard has no video at that position", always=True)
        gap = self._settings.gap
        reader = self._settings.reader
        with member_as_file(file, member) as path:
            return clips_of_video(str(path), name, gap, count, generator, frames=self.frames, reader=reader)

    def _clips_from_frames(
        self, file: IO[bytes], sample: Sample, name: str, count: int, generator: np.random.Generator
    ) -> list[Clip]:
        files = [member.name.rpartition("/")[2] for member in sample.members]
        try:
            positions = places_of(one_series(files), self._clock.frame_times)
        except ValueError as error:
            raise SampleError(name, str(error), always=True) from None

        def read(number: int) -> np.ndarray:
            return read_frame(read_member(file, sample.members[number]), f"{name}/{files[number]}")

        return clips_of_frames(name, files, positions, self._clock, self.frames, count, generator, read)


@functools.lru_cache(maxsize=32)
def _cached_listing(reader: ShardReader, shard: Shard) -> Listing:
    return reader.listing(shard)


class Catalogue(NamedTuple):
    """The shards of a run, as they were when it started."""

    shards: tuple[Shard, ...]
    missing: tuple[tuple[str, str], ...] = ()  # name and reason of each shard that was missing or damaged


def inspect_shards(
    addresses: Sequence[str], reader: ShardReader, max_missing: float, run: Path | None = None
) -> Catalogue:
    """Inspect every shard, or load the result that was recorded when the run started.

    Args:
        max_missing: Fraction of the shards that may be missing or contain no videos.
        run: Folder in which the result is recorded. None records nothing.

    Raises:
        ValueError: Too many shards are missing or contain no videos, or the run started with different shards.
    """
    if run is None:
        return _inspect_all(addresses, reader, max_missing)

    # A new run records its shards by index, because their addresses may change or contain secrets
    run.mkdir(parents=True, exist_ok=True)
    path = run / CATALOGUE_FILE
    names = [short_name(address) for address in addresses]
    with FileLock(run / f".{CATALOGUE_FILE}.lock"):  # several processes may share the folder
        if not path.exists():
            catalogue = _inspect_all(addresses, reader, max_missing)
            indices = {address: index for index, address in enumerate(addresses)}
            shards = [[indices[shard.address], *shard[1:]] for shard in catalogue.shards]
            write_json(path, {"names": names, "shards": shards, "missing": catalogue.missing})
            return catalogue

    # A resumed run must have the same shards
    remedy = "remove it to continue with the current shards"
    record = read_json(path, remedy, keys=("names", "shards", "missing"))
    if names != record["names"]:
        differing = sorted(set(names) ^ set(record["names"])) or names
        raise ValueError(
            f"the shards in data.path ({len(names)}) differ from those that the run in {run} started with "
            f"({len(record['names'])}), first at {differing[0]}; use the same shards in the same order, or start a "
            "new run"
        )
    recorded = (Shard(addresses[index], Facts(*metadata), *rest) for index, metadata, *rest in record["shards"])
    return Catalogue(shards=tuple(recorded), missing=tuple((name, reason) for name, reason in record["missing"]))


def _inspect_all(addresses: Sequence[str], reader: ShardReader, max_missing: float) -> Catalogue:
    # Inspect the shards concurrently, and stop as soon as too many are missing
    inspected: dict[str, Shard] = {}
    missing: dict[str, ShardError] = {}
    with ThreadPoolExecutor(MAX_THREADS) as pool:
        futures = {pool.submit(reader.inspect, address): address for address in addresses}
        for future in as_completed(futures):
            try:
                inspected[futures[future]] = future.result()
            except ShardError as error:
                missing[futures[future]] = error
                logger.warning("%s", error)
                if exceeds(len(missing), len(addresses), max_missing):
                    pool.shutdown(wait=False, cancel_futures=True)
                    if len(addresses) == 1:
                        raise ValueError(f"shard {error}") from None
                    listed = "".join(f"\n  {failure}" for failure in [*missing.values()][:_MAX_LISTED])
                    raise ValueError(
                        f"at least {len(missing)} of {len(addresses)} shards are missing or contain no videos, more "
                        f"than data.max_rejected={max_missing:g} allows; fix or remove them, or raise the "
                        f"limit:{listed}"
                    ) from None

    # Restore the order of the addresses. Damaged shards are used, but also reported.
    shards = tuple(inspected[address] for address in addresses if address in inspected)
    reasons = [(missing[address].file, missing[address].reason) for address in addresses if address in missing]
    for shard in shards:
        if shard.damage:
            reasons.append((shard.name, f"only {shard.samples} of its videos are used: {shard.damage}"))
            logger.warning("%s: %s", *reasons[-1])
    return Catalogue(shards=shards, missing=tuple(reasons))


# Addresses of tar shards


def find_shards(given: str) -> list[str]:
    """List the addresses of the tar shards in `data.path`, without duplicates.

    Args:
        given: A shard, a pattern with braces (`{000..031}`, `{train,val}`), several of these joined by `::`, a `.txt`
            file that lists them, or a folder, whose shards are sorted in natural order. A shard is a path, an fsspec
            URL, or `pipe:` followed by a command that writes it to stdout.

    Raises:
        FileNotFoundError: `given` is a single local path that does not exist.
        ValueError: There are no shards, or one is compressed.
    """
    patterns = [given] if given.startswith(PIPE) else given.split("::")
    addresses = [address for pattern in patterns for address in _expand_braces(pattern)]
    shards = [shard for address in addresses for shard in _list_shards(address, must_exist=len(addresses) == 1)]
    if not shards:
        raise ValueError(f"no shards found at {redacted(given)}; data.path must be tar files or a folder of them")

    for shard in shards:
        if not shard.startswith(PIPE) and url_path(shard).lower().endswith(COMPRESSED):
            raise ValueError(f"{redacted(shard)} is compressed, which prevents random access; decompress it to .tar")
    return list(dict.fromkeys(shards))


def _expand_braces(pattern: str) -> Iterator[str]:
    """Expand braces as a shell does. Variables (`${NAME}`) and existing local paths are left unchanged."""
    if "{" not in re.sub(r"\$\{\w+\}", "", pattern) or (not is_url(pattern) and Path(pattern).exists()):
        yield pattern
        return
    from braceexpand import braceexpand

    try:
        # Hide the braces of variables during the expansion: ${NAME} becomes $NAME followed by a NUL character
        for address in braceexpand(re.sub(r"\$\{(\w+)\}", r"$\1\0", pattern), escape=False):
            yield re.sub(r"\$(\w+)\0", r"${\1}", address)
    except ValueError:
        raise ValueError(f"unbalanced braces in {redacted(pattern)}; write a range as {{000..031}}") from None


def _list_shards(address: str, *, must_exist: bool = False) -> list[str]:
    """List the shards at one address. Without `must_exist`, a missing file is only reported when it is read."""
    if address.startswith(PIPE):
        return [address]

    # A URL is a folder if it has neither an extension nor a query
    if is_url(address):
        if PurePosixPath(url_path(address)).suffix.strip(".") or urlsplit(address).query:
            return [address]
        return _select_tar_files(list_folder(address), redacted(address))

    path = Path(address).expanduser()
    if path.is_dir():
        return _select_tar_files([str(file.absolute()) for file in files_below(path)], str(path))
    if must_exist and not path.exists():
        raise FileNotFoundError(f"data.path: {path} not found (resolved to {path.absolute()}); check the path")
    if path.suffix.lower() != finding.LIST_SUFFIX:
        return [str(path.absolute())]

    # A list has one pattern per line, with paths relative to the list's folder
    lines, _ = read_list(path)
    patterns = [line if is_url(line) else str(path.parent / line) for _, (line,) in lines]
    shards: list[str] = []
    for pattern in patterns:
        for entry in _expand_braces(pattern):
            shards += _list_shards(entry)
    return shards


def _select_tar_files(files: Iterable[str], folder: str) -> list[str]:
    """Return the tar files among a folder's files, in natural order."""
    files = list(files)
    shards = [file for file in files if url_path(file).lower().endswith((TAR, *COMPRESSED))]
    if not shards:
        suffixes = sorted({PurePosixPath(url_path(file)).suffix or "without extension" for file in files})
        raise ValueError(
            f"folder {folder} contains no .tar shards (found {', '.join(suffixes[:6]) or 'nothing'}); check data.path "
            "and data.source"
        )
    return sorted(shards, key=natural_path_key)


# Datasets of the Hugging Face Hub


def find_dataset_files(place: str, split: str, subset: str | None = None) -> list[str]:
    """List the Parquet files, tar shards and videos of a dataset's split, as the `datasets` library resolves them.

    Args:
        place: `org/name`, `org/name@revision`, or a local folder.
        subset: The dataset's configuration, or None if it has only one.

    Raises:
        FileNotFoundError: The dataset does not exist.
        ValueError: The split or subset does not exist, or the split has no files of a supported type.
    """
    from datasets import load_dataset_builder
    from datasets.exceptions import DatasetNotFoundError

    # Resolve the dataset
    is_folder = Path(place).is_dir()
    if not is_folder and not _REPO.fullmatch(place):
        raise FileNotFoundError(f"data.path: folder {place} not found; for a dataset on the Hub, use org/name")
    name, _, revision = (place, "", "") if is_folder else place.partition("@")
    try:
        builder = load_dataset_builder(name, subset, revision=revision or None)
    except (DatasetNotFoundError, FileNotFoundError) as error:
        raise FileNotFoundError(f"data.path: dataset {redacted(place)} not found: {_first_line(error)}") from None
    except ValueError as error:
        raise ValueError(f"dataset {redacted(place)}: {_first_line(error)}; choose one with data.subset") from None

    # Find the split under its own name or a synonym
    files = {str(name): [str(file) for file in paths] for name, paths in (builder.config.data_files or {}).items()}
    split = split if split in files else find_splits(files).get(SPLITS.get(split.lower(), ""), split)
    if split not in files:
        raise ValueError(
            f"dataset {place} has no split {split!r}; set data.split to one of: {', '.join(files) or 'none'}"
        )

    # Keep the files that can contain videos
    readable = (PARQUET, TAR, *finding.VIDEO_SUFFIXES)
    shards = [
        file for file in files[split] if file.lower().endswith(readable) and not file.lower().endswith(COMPRESSED)
    ]
    if not shards:
        suffixes = sorted({Path(file).suffix or "without extension" for file in files[split]})
        expected = " ".join(readable[:3])
        raise ValueError(f"dataset {place} has no videos in split {split}; expected {expected}, ..., found {suffixes}")
    return shards


def _first_line(error: Exception) -> str:
    return redacted(str(error).strip().partition("\n")[0].rstrip("."))
