"""Shards and the videos in them: tar files by WebDataset's convention, Parquet files of the Hub, or single videos.

A member's key is its path up to the first dot of the name: `day/0007.mp4` and `day/0007.json` are sample `day/0007`.
"""

from __future__ import annotations

import io
import json
import logging
import os
import re
import tarfile
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import starmap
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from midway_hub.media.finding import IMAGE_SUFFIXES, VIDEO_SUFFIXES, is_hidden, natural_key, series_of
from midway_hub.training.data.shards.addresses import PARQUET, is_url, redacted, short_name
from midway_hub.training.data.shards.remote import (
    BLOCK,
    Facts,
    Reserve,
    ShardCache,
    ShardError,
    copy,
    facts_of,
    key_of,
    seekable,
    with_retries,
)

if TYPE_CHECKING:
    from pyarrow import DataType, Schema
    from pyarrow.parquet import ParquetFile

logger = logging.getLogger("midway_hub")

_KEY = re.compile(r"^((?:.*/)?[^/.]+)\.[^/]*$")
_GZIP = b"\x1f\x8b"
_APART = 2**16  # bytes of a request for headers that are far apart


class Member(NamedTuple):
    """A file in a shard."""

    name: str
    offset: int
    size: int


class Sample(NamedTuple):
    """A video in a shard: one member, or decoded frames in order."""

    name: str
    members: tuple[Member, ...]

    @property
    def is_frames(self) -> bool:
        """Whether it is decoded to images."""
        return _suffix(self.members[0].name) in IMAGE_SUFFIXES


class Listing(NamedTuple):
    """The videos of a shard; why there are no more (`damage`); and the extensions of all other members."""

    samples: tuple[Sample, ...]
    damage: str = ""
    others: tuple[str, ...] = ()


def list_tar(file: IO[bytes], size: int) -> Listing:
    """Read the headers of a tar file of `size` bytes."""
    members: list[Member] = []
    damage, ends = "", [0]
    try:
        with tarfile.open(fileobj=file, mode="r:") as tar:
            tar.ignore_zeros = True  # else a damaged header counts as the end, and nothing is said
            while (found := tar.next()) is not None:
                if found.isreg():
                    members.append(Member(found.name, found.offset_data, found.size))
                if found.offset == ends[-1]:
                    ends.pop()
                ends.append(tar.offset)
    except tarfile.TarError as error:
        damage, ends = str(error) or type(error).__name__, []
    file.seek(0)
    if not members and file.read(2) == _GZIP:
        damage = "it is compressed; unpack it to .tar"
    for end in ends:  # where no header follows there are zeros, or a damaged header
        file.seek(min(end, size))
        if any(file.read(tarfile.BLOCKSIZE)):
            damage = damage or f"its header at byte {end} is damaged"
    whole = [member for member in members if member.offset + member.size <= size]
    if len(whole) < len(members):
        damage = f"it is truncated: its last member ends at byte {members[-1].offset + members[-1].size} of {size}"
    others = {_suffix(member.name) or "without extension" for member in whole} - {*IMAGE_SUFFIXES, *VIDEO_SUFFIXES}
    return Listing(tuple(samples_of(whole)), damage, tuple(sorted(others)))


def samples_of(members: Iterable[Member]) -> list[Sample]:
    """Group members into videos, in the order in which these begin.

    A video file is one. So are the images of one key (`0007.00.jpg`, `0007.01.jpg`); and where every key has a single
    image, those of a folder whose names differ in numbers (`0007/00.jpg`, `0007/01.jpg`), as in packs.
    """
    videos: dict[str, list[Member]] = {}
    images: dict[str, list[Member]] = {}
    for member in members:
        if _name(member).startswith("__") or any(map(is_hidden, PurePosixPath(member.name).parts)):
            continue
        found = _KEY.match(member.name)
        for suffixes, kind in ((VIDEO_SUFFIXES, videos), (IMAGE_SUFFIXES, images)):
            if _suffix(member.name) in suffixes:
                kind.setdefault(found[1] if found else member.name, []).append(member)
                break
    samples = [Sample(member.name, (member,)) for its in videos.values() for member in its]
    folders: dict[str, list[Member]] = {}
    for key, its in images.items():
        if len(its) > 1 and key not in videos:  # else they are its thumbnails
            samples.append(Sample(key, tuple(sorted(its, key=lambda member: natural_key(_name(member))))))
        elif key not in videos:
            folders.setdefault(its[0].name.rpartition("/")[0], []).append(its[0])
    for folder, its in folders.items():
        by_name = {_name(member): member for member in its}
        with suppress(ValueError):  # without an order they are not a video
            series = [one for one in series_of(by_name)[0] if len(one.names) > 1]
            for one in series:
                name = folder if folder and len(series) == 1 else f"{folder}/{one.form}".lstrip("/")
                samples.append(Sample(name, tuple(by_name[frame] for frame in one.names)))
    return sorted(samples, key=lambda sample: sample.members[0].offset)


def _name(member: Member) -> str:
    return member.name.rpartition("/")[2]


def _suffix(name: str) -> str:
    return PurePosixPath(name).suffix.lower()


def read_member(file: IO[bytes], member: Member) -> bytes:
    """Return the bytes of a member; fewer where the file has changed."""
    return os.pread(file.fileno(), member.size, member.offset)


@contextmanager
def as_file(file: IO[bytes], member: Member) -> Iterator[Path]:
    """Copy a member to a temporary file, for readers that need a path; on Linux it has no name that could stay."""
    nameless = Path("/proc/self/fd").is_dir()
    with (tempfile.TemporaryFile if nameless else tempfile.NamedTemporaryFile)(prefix="midway-hub-") as own:
        end = member.offset + member.size
        for start in range(member.offset, end, BLOCK):
            own.write(os.pread(file.fileno(), min(BLOCK, end - start), start))
        own.flush()
        yield Path(f"/proc/self/fd/{own.fileno()}" if nameless else own.name)


class Shard(NamedTuple):
    """A shard: its address (path, fsspec URL, or `pipe:` and a command), metadata, number of videos, and damage."""

    address: str
    facts: Facts
    samples: int
    damage: str = ""

    @property
    def name(self) -> str:
        """Its address without secrets."""
        return redacted(self.address)

    @property
    def is_parquet(self) -> bool:
        return self.address.lower().endswith(PARQUET)


class ShardReader:
    """Reads shards: local tar files in place, all others from the cache. `column` holds the videos of Parquet files."""

    def __init__(self, cache: ShardCache, retries: int = 4, column: str | None = None) -> None:
        self.cache, self.retries, self.column = cache, retries, column

    def inspect(self, address: str) -> Shard:
        """Count the videos of a shard, by the headers of a remote tar file; a ShardError says that it holds none."""
        if is_url(address):
            shard = Shard(address, facts_of(address, self.retries), 0)
        else:
            with _readable(address):
                seen = Path(address).stat()
            shard = Shard(address, Facts(seen.st_size, str(seen.st_mtime_ns)), 0)
        if shard.is_parquet:
            return shard._replace(samples=with_retries(address, lambda: self._count_rows(shard), self.retries))
        listing = self.listing(shard)
        if not listing.samples:
            seen_there = f"it contains {', '.join(listing.others)}" if listing.others else "it is empty"
            raise ShardError(shard.name, f"has no videos and no frames: {listing.damage or seen_there}", always=True)
        return shard._replace(samples=len(listing.samples), damage=listing.damage)

    def listing(self, shard: Shard) -> Listing:
        """List the videos of a shard; a ShardError says that it cannot be read."""
        if shard.address.lower().endswith(VIDEO_SUFFIXES):
            name = short_name(shard.address)
            return Listing((Sample(name, (Member(name, 0, shard.facts.size or 0),)),))
        key = self._listing_key(shard)
        if (kept := self.cache.found(key)) is not None:
            with kept:
                samples, *rest = json.load(kept)
            listing = Listing(tuple(Sample(name, tuple(starmap(Member, its))) for name, its in samples), *rest)
        else:
            listing = self._list(shard)
            data = json.dumps(listing).encode()
            with suppress(ShardError):  # no room: it is remade
                self.cache.opened(key, shard.name, len(data), lambda file, _: file.write(data)).close()
        if shard.samples not in (0, len(listing.samples)):
            held = f"it now has {len(listing.samples)} videos instead of {shard.samples}"
            raise ShardError(shard.name, f"has changed: {held}")
        return listing

    def opened(self, shard: Shard) -> IO[bytes]:
        """Open a shard, downloaded if need be; of a Parquet file, a tar file of its videos."""
        if not shard.is_parquet:
            return self._as_stored(shard)
        key = key_of(shard.address, shard.facts, self.column)
        if (made := self.cache.found(key)) is None:
            with self._as_stored(shard) as stored:
                made = self.cache.opened(key, shard.name, None, partial(write_tar, stored, self.column, shard.name))
            self.cache.drop(key_of(shard.address, shard.facts))
        return made

    def _as_stored(self, shard: Shard) -> IO[bytes]:
        if not is_url(shard.address):
            with _readable(shard.address):
                return Path(shard.address).open("rb")
        key = key_of(shard.address, shard.facts)
        return self.cache.opened(key, shard.name, shard.facts.size, partial(self._download, shard))

    def _download(self, shard: Shard, file: IO[bytes], reserve: Reserve) -> None:
        then, now = shard.facts, facts_of(shard.address, self.retries)
        if now.size != then.size or (now.digest != then.digest and now.digest and then.digest):
            raise ShardError(shard.name, f"has changed since it was listed: {now.size} bytes instead of {then.size}")
        copy(shard.address, file, now, self.retries, reserve)
        if now.tag != then.tag:
            logger.info("%s has a different version than when it was listed", shard.name)
            self.cache.drop(self._listing_key(shard))

    def _listing_key(self, shard: Shard) -> str:
        return key_of("listing 1", shard.address, shard.facts, self.column)

    def _list(self, shard: Shard) -> Listing:
        size, file = shard.facts.size, None
        if is_url(shard.address) and not shard.is_parquet:
            file = self.cache.found(key_of(shard.address, shard.facts))
            if file is None and size is not None:
                found = with_retries(shard.address, lambda: _list_remote(shard.address, size), self.retries)
                if found is not None:
                    return found
        with file or self.opened(shard) as tar:
            return list_tar(tar, os.fstat(tar.fileno()).st_size)

    def _count_rows(self, shard: Shard) -> int:
        """Count the rows of a Parquet file, of which only the end is read."""
        with seekable(shard.address, BLOCK // 8) if is_url(shard.address) else self._as_stored(shard) as file:
            opened = _parquet(file, shard.name)
            video_column(opened.schema_arrow, self.column, shard.name)
            return opened.metadata.num_rows


@contextmanager
def _readable(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ShardError(path, f"cannot be read: {error.strerror}") from None


def _list_remote(address: str, size: int) -> Listing | None:
    """Read the headers of a tar file by range requests, many at a time if its members are small; None: no ranges."""
    try:
        block = BLOCK
        if size > BLOCK:
            with (
                seekable(address, _APART) as file,
                suppress(tarfile.TarError),
                tarfile.open(fileobj=file, mode="r:") as tar,
            ):
                seen = sum(tar.next() is not None for _ in range(8))
                block = BLOCK if tar.offset / max(1, seen) < BLOCK // 16 else _APART
        with seekable(address, block) as file:
            return list_tar(file, size)
    except ValueError:
        return None


# Parquet


def video_column(schema: Schema, column: str | None, name: str) -> str:
    """Return the column of videos: the one asked for, the first that the features call a video, or of bytes."""
    features = json.loads((schema.metadata or {}).get(b"huggingface", b"{}")).get("info", {}).get("features") or {}
    videos = [key for key, feature in features.items() if isinstance(feature, dict) and feature.get("_type") == "Video"]
    of_bytes = [field.name for field in schema if _holds_bytes(field.type)]
    found = [column] if column is not None else [*videos, *of_bytes]
    if found and found[0] in of_bytes:
        return found[0]
    wanted = "no video column" if column is None else f"no video column {column!r}"
    columns = ", ".join(f"{field.name} ({field.type})" for field in schema)
    raise ShardError(name, f"has {wanted}; set data.column to one of: {columns}", always=True)


def write_tar(file: IO[bytes], column: str | None, name: str, tar: IO[bytes], reserve: Reserve) -> None:
    """Write the video of every row as a member `ROW.mp4`, an empty one where a row has none."""
    opened = _parquet(file, name)
    chosen = video_column(opened.schema_arrow, column, name)
    with tarfile.open(fileobj=tar, mode="w:") as writer:
        for row, batch in enumerate(opened.iter_batches(batch_size=1, columns=[chosen])):
            value: Any = batch.column(0)[0].as_py()  # bytes, or {"bytes": ..., "path": ...}
            held = value if isinstance(value, dict) else {"bytes": value}
            data, suffix = held.get("bytes") or b"", _suffix(held.get("path") or "")
            member = tarfile.TarInfo(f"{row:09d}{suffix if suffix in VIDEO_SUFFIXES else '.mp4'}")
            member.size = len(data)
            reserve(writer.offset + len(data) + 2 * tarfile.RECORDSIZE)
            writer.addfile(member, io.BytesIO(data))


def _holds_bytes(kind: DataType) -> bool:
    from pyarrow import types

    if types.is_struct(kind):
        return any(field.name == "bytes" for field in kind)
    return types.is_binary(kind) or types.is_large_binary(kind)


def _parquet(file: IO[bytes], name: str) -> ParquetFile:
    from pyarrow import ArrowInvalid
    from pyarrow.parquet import ParquetFile

    try:
        return ParquetFile(file)
    except ArrowInvalid as error:
        raise ShardError(name, f"is not a Parquet file: {error}", always=True) from None
