"""List and open the videos in a shard: a WebDataset tar file, a Hugging Face Parquet file, or a single video.

The key of a tar member is its path up to the first dot of the file name: `day/0007.mp4` and `day/0007.json` both
belong to the sample `day/0007`.
"""

import io
import json
import logging
import os
import re
import tarfile
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import starmap
from pathlib import Path, PurePosixPath
from typing import IO, TYPE_CHECKING, Any, NamedTuple

from midway_hub._utils.files.atomic import read_at
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.listing import is_hidden
from midway_hub.media.finding import IMAGE_SUFFIXES, VIDEO_SUFFIXES
from midway_hub.media.natural_order import natural_key
from midway_hub.media.series import series_of
from midway_hub.training.data.shards.addresses import PARQUET, is_url, redacted, short_name
from midway_hub.training.data.shards.remote import (
    BLOCK,
    Facts,
    Reserve,
    ShardCache,
    ShardError,
    cache_key,
    download,
    fetch_metadata,
    open_seekable,
    with_retries,
)

if TYPE_CHECKING:
    from pyarrow import DataType, Schema
    from pyarrow.parquet import ParquetFile

logger = logging.getLogger("midway_hub")

_KEY = re.compile(r"^((?:.*/)?[^/.]+)\.[^/]*$")
_GZIP_MAGIC = b"\x1f\x8b"
_SMALL_BLOCK = 2**16  # bytes per request when the tar headers are far apart


class Member(NamedTuple):
    """A file in a shard, with the byte range of its data."""

    name: str
    offset: int
    size: int

    def __str__(self) -> str:
        return self.name


class Sample(NamedTuple):
    """A video in a shard: either one video file, or one image file per frame in order."""

    name: str
    members: tuple[Member, ...]

    @property
    def is_frames(self) -> bool:
        """Whether the video is stored as image files."""
        return _suffix(self.members[0].name) in IMAGE_SUFFIXES


class Listing(NamedTuple):
    """The content of a shard."""

    samples: tuple[Sample, ...]  # its videos
    damage: str = ""  # why part of the shard cannot be read; empty if it is intact
    others: tuple[str, ...] = ()  # extensions of the members that are neither videos nor images


def list_tar(file: IO[bytes], size: int) -> Listing:
    """List the videos in a tar file of `size` bytes from its headers. Damage is reported in the result, not raised."""
    # Read the headers, and note each offset at which a member ends and no valid header follows
    members: list[Member] = []
    damage = ""
    gap_offsets = [0]
    try:
        with tarfile.open(fileobj=file, mode="r:") as tar:
            tar.ignore_zeros = True  # otherwise a damaged header silently ends the archive
            while (header := tar.next()) is not None:
                if header.isreg():
                    members.append(Member(name=header.name, offset=header.offset_data, size=header.size))
                if header.offset == gap_offsets[-1]:
                    gap_offsets.pop()
                gap_offsets.append(tar.offset)
    except tarfile.TarError as error:
        damage = str(error) or type(error).__name__
        gap_offsets = []

    file.seek(0)
    if not members and file.read(2) == _GZIP_MAGIC:
        damage = "it is compressed; unpack it to .tar"

    # Zeros at such an offset are padding, and anything else is a damaged header
    for offset in gap_offsets:
        file.seek(min(offset, size))
        if any(file.read(tarfile.BLOCKSIZE)):
            damage = damage or f"its header at byte {offset} is damaged"

    # Drop members that extend past the end of the file
    complete = [member for member in members if member.offset + member.size <= size]
    if len(complete) < len(members):
        damage = f"it is truncated: its last member ends at byte {members[-1].offset + members[-1].size} of {size}"

    others = {_suffix(member.name) or "without extension" for member in complete} - {*IMAGE_SUFFIXES, *VIDEO_SUFFIXES}
    return Listing(samples=tuple(group_samples(complete)), damage=damage, others=tuple(sorted(others)))


def group_samples(members: Iterable[Member]) -> list[Sample]:
    """Group tar members into videos, ordered by their offset in the file.

    A video is one of:

    - a video file;
    - several images with the same key (`0007.00.jpg`, `0007.01.jpg`);
    - images with one key each that share a folder and differ in their numbers (`0007/00.jpg`, `0007/01.jpg`), as in
      packs.
    """
    # Group the video files and the images by key, skipping metadata and hidden files
    videos: dict[str, list[Member]] = {}
    images: dict[str, list[Member]] = {}
    for member in members:
        if _base_name(member).startswith("__") or any(map(is_hidden, PurePosixPath(member.name).parts)):
            continue
        match = _KEY.match(member.name)
        for suffixes, by_key in ((VIDEO_SUFFIXES, videos), (IMAGE_SUFFIXES, images)):
            if _suffix(member.name) in suffixes:
                by_key.setdefault(match[1] if match else member.name, []).append(member)
                break
    samples = [Sample(member.name, (member,)) for group in videos.values() for member in group]

    # Several images with one key are a video. Images that share the key of a video file are its thumbnails.
    folders: dict[str, list[Member]] = {}
    for key, group in images.items():
        if len(group) > 1 and key not in videos:
            samples.append(Sample(key, tuple(sorted(group, key=lambda member: natural_key(_base_name(member))))))
        elif key not in videos:
            folders.setdefault(group[0].name.rpartition("/")[0], []).append(group[0])

    # The remaining images form the numbered sequences of their folder
    for folder, group in folders.items():
        by_name = {_base_name(member): member for member in group}
        with suppress(ValueError):  # images that cannot be ordered are not a video
            sequences = [sequence for sequence in series_of(by_name)[0] if len(sequence.names) > 1]
            for sequence in sequences:
                name = folder if folder and len(sequences) == 1 else f"{folder}/{sequence.form}".lstrip("/")
                samples.append(Sample(name, tuple(by_name[frame] for frame in sequence.names)))

    return sorted(samples, key=lambda sample: sample.members[0].offset)


def _base_name(member: Member) -> str:
    return member.name.rpartition("/")[2]


def _suffix(name: str) -> str:
    return PurePosixPath(name).suffix.lower()


def read_member(file: IO[bytes], member: Member) -> bytes:
    """Return the bytes of a member. The result is shorter if the file was truncated after it was listed."""
    return read_at(file, member.size, member.offset)


@contextmanager
def member_as_file(file: IO[bytes], member: Member) -> Iterator[Path]:
    """Copy a member to a temporary file, for video readers that need a path.

    On Linux the file is anonymous, so a killed process leaves nothing behind.
    """
    anonymous = Path("/proc/self/fd").is_dir()
    with ExitStack() as stack:
        if anonymous:
            temporary = stack.enter_context(tempfile.TemporaryFile(prefix="midway-hub-"))
        else:  # on Windows, nobody else could open a NamedTemporaryFile
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="midway-hub-", ignore_cleanup_errors=True))
            temporary = stack.enter_context(Path(folder, "member").open("w+b"))
        end = member.offset + member.size
        for start in range(member.offset, end, BLOCK):
            temporary.write(read_at(file, min(BLOCK, end - start), start))
        temporary.flush()
        yield Path(f"/proc/self/fd/{temporary.fileno()}" if anonymous else temporary.name)


class Shard(NamedTuple):
    """A shard that has been inspected."""

    address: str  # a path, an fsspec URL, or `pipe:` followed by a command
    facts: Facts  # size, version and hash of the file
    samples: int  # number of videos; 0 until they are counted
    damage: str = ""  # as in `Listing`

    @property
    def name(self) -> str:
        """The address with its secrets removed."""
        return redacted(self.address)

    @property
    def is_parquet(self) -> bool:
        return self.address.lower().endswith(PARQUET)


class ShardReader:
    """Reads shards. Local tar files and videos are read in place; remote and Parquet files go through the cache.

    Args:
        retries: How often a failed request is repeated.
        column: The column of Parquet files that contains the videos. None detects it.
    """

    def __init__(self, cache: ShardCache, retries: int = 4, column: str | None = None) -> None:
        self.cache = cache
        self.retries = retries
        self.column = column

    def inspect(self, address: str) -> Shard:
        """Read a shard's metadata and count its videos. If possible, only the headers of a remote file are fetched.

        Raises:
            ShardError: The shard cannot be read, or contains no videos.
        """
        if is_url(address):
            shard = Shard(address, fetch_metadata(address, self.retries), samples=0)
        else:
            with _reraise_as_shard_error(address):
                stat = Path(address).stat()
            shard = Shard(address, Facts(size=stat.st_size, tag=str(stat.st_mtime_ns)), samples=0)

        if shard.is_parquet:
            return shard._replace(samples=with_retries(address, lambda: self._count_rows(shard), self.retries))

        listing = self.listing(shard)
        if not listing.samples:
            contents = f"it contains {', '.join(listing.others)}" if listing.others else "it is empty"
            raise ShardError(shard.name, f"has no videos and no frames: {listing.damage or contents}", always=True)
        return shard._replace(samples=len(listing.samples), damage=listing.damage)

    def listing(self, shard: Shard) -> Listing:
        """List the videos of a shard. The listing is cached.

        Raises:
            ShardError: The shard cannot be read, or its number of videos has changed since it was inspected.
        """
        # A video file is a shard with one member
        if shard.address.lower().endswith(VIDEO_SUFFIXES):
            name = short_name(shard.address)
            member = Member(name=name, offset=0, size=shard.facts.size or 0)
            return Listing((Sample(name, (member,)),))

        key = self._listing_key(shard)
        cached = self.cache.lookup(key)
        if cached is not None:
            with cached:
                samples, *rest = json.load(cached)
            listing = Listing(tuple(Sample(name, tuple(starmap(Member, members))) for name, members in samples), *rest)
        else:
            listing = self._read_listing(shard)
            data = json.dumps(listing).encode()
            with suppress(ShardError):  # if it cannot be cached, it is read again next time
                self.cache.open(key, shard.name, len(data), lambda file, _: file.write(data)).close()

        if shard.samples not in (0, len(listing.samples)):
            change = f"it now has {len(listing.samples)} videos instead of {shard.samples}"
            raise ShardError(shard.name, f"has changed: {change}")
        return listing

    def open(self, shard: Shard) -> IO[bytes]:
        """Open a shard, downloading it if necessary. A Parquet file is converted to a tar file of its videos."""
        if not shard.is_parquet:
            return self._open_original(shard)

        key = cache_key(shard.address, shard.facts, self.column)
        tar = self.cache.lookup(key)
        if tar is None:
            with self._open_original(shard) as parquet:
                tar = self.cache.open(key, shard.name, None, partial(write_tar, parquet, self.column, shard.name))
            self.cache.drop(cache_key(shard.address, shard.facts))  # the Parquet file is no longer needed
        return tar

    def _open_original(self, shard: Shard) -> IO[bytes]:
        if not is_url(shard.address):
            with _reraise_as_shard_error(shard.address):
                return Path(shard.address).open("rb")
        key = cache_key(shard.address, shard.facts)
        return self.cache.open(key, shard.name, shard.facts.size, partial(self._download, shard))

    def _download(self, shard: Shard, file: IO[bytes], reserve: Reserve) -> None:
        # A different size or hash is an error. A different version tag only invalidates the cached listing.
        old = shard.facts
        new = fetch_metadata(shard.address, self.retries)
        if new.size != old.size or (new.digest != old.digest and new.digest and old.digest):
            raise ShardError(shard.name, f"has changed since it was listed: {new.size} bytes instead of {old.size}")

        download(shard.address, file, new, self.retries, reserve)
        if new.tag != old.tag:
            logger.info("%s has a different version than when it was listed", shard.name)
            self.cache.drop(self._listing_key(shard))

    def _listing_key(self, shard: Shard) -> str:
        return cache_key("listing 1", shard.address, shard.facts, self.column)

    def _read_listing(self, shard: Shard) -> Listing:
        """List a shard from its cached copy, else by range requests, else by opening the whole file."""
        size = shard.facts.size
        file = None
        if is_url(shard.address) and not shard.is_parquet:
            file = self.cache.lookup(cache_key(shard.address, shard.facts))
            if file is None and size is not None:
                listing = with_retries(shard.address, lambda: _list_remote(shard.address, size), self.retries)
                if listing is not None:
                    return listing
        with file or self.open(shard) as tar:
            return list_tar(tar, os.fstat(tar.fileno()).st_size)

    def _count_rows(self, shard: Shard) -> int:
        """Count the rows of a Parquet file from its footer, and check that it has a video column."""
        with open_seekable(shard.address, BLOCK // 8) if is_url(shard.address) else self._open_original(shard) as file:
            parquet = _open_parquet(file, shard.name)
            video_column(parquet.schema_arrow, self.column, shard.name)
            return parquet.metadata.num_rows


@contextmanager
def _reraise_as_shard_error(path: str) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise ShardError(path, f"cannot be read: {error.strerror}") from None


def _list_remote(address: str, size: int) -> Listing | None:
    """List a remote tar file by range requests. Returns None if the server does not support them."""
    try:
        # Choose the request size from the first members. If they are small, one large request covers many headers;
        # if they are large, small requests skip their data.
        block = BLOCK
        if size > BLOCK:
            with (
                open_seekable(address, _SMALL_BLOCK) as file,
                suppress(tarfile.TarError),
                tarfile.open(fileobj=file, mode="r:") as tar,
            ):
                num_headers = sum(tar.next() is not None for _ in range(8))
                block = BLOCK if tar.offset / max(1, num_headers) < BLOCK // 16 else _SMALL_BLOCK

        with open_seekable(address, block) as file:
            return list_tar(file, size)
    except ValueError:
        return None


# Parquet


def video_column(schema: Schema, column: str | None, name: str) -> str:
    """Return the name of the column that contains the videos.

    Args:
        column: The requested column. None selects the first Hugging Face `Video` feature, else the first binary column.
        name: The shard's name, for the error message.

    Raises:
        ShardError: There is no such column, or it does not contain bytes.
    """
    features = load_json((schema.metadata or {}).get(b"huggingface", b"{}")).get("info", {}).get("features") or {}
    videos = [key for key, feature in features.items() if isinstance(feature, dict) and feature.get("_type") == "Video"]
    binary = [field.name for field in schema if _is_binary(field.type)]
    candidates = [column] if column is not None else [*videos, *binary]
    if candidates and candidates[0] in binary:
        return candidates[0]

    problem = "no video column" if column is None else f"no video column {column!r}"
    columns = ", ".join(f"{field.name} ({field.type})" for field in schema)
    raise ShardError(name, f"has {problem}; set data.column to one of: {columns}", always=True)


def write_tar(file: IO[bytes], column: str | None, name: str, tar: IO[bytes], reserve: Reserve) -> None:
    """Convert the Parquet `file` to a tar file with one member per row, named by the row number.

    A row without a video becomes an empty member. `column` and `name` are as in `video_column`.
    """
    parquet = _open_parquet(file, name)
    chosen = video_column(parquet.schema_arrow, column, name)
    with tarfile.open(fileobj=tar, mode="w:") as writer:
        for row, batch in enumerate(parquet.iter_batches(batch_size=1, columns=[chosen])):
            value: Any = batch.column(0)[0].as_py()  # bytes, or {"bytes": ..., "path": ...}
            video = value if isinstance(value, dict) else {"bytes": value}
            data = video.get("bytes") or b""
            suffix = _suffix(video.get("path") or "")

            member = tarfile.TarInfo(f"{row:09d}{suffix if suffix in VIDEO_SUFFIXES else '.mp4'}")
            member.size = len(data)
            reserve(writer.offset + len(data) + 2 * tarfile.RECORDSIZE)
            writer.addfile(member, io.BytesIO(data))


def _is_binary(dtype: DataType) -> bool:
    """Return whether a column contains bytes, either directly or in the `bytes` field of a struct."""
    from pyarrow import types

    if types.is_struct(dtype):
        return any(field.name == "bytes" for field in dtype)
    return types.is_binary(dtype) or types.is_large_binary(dtype)


def _open_parquet(file: IO[bytes], name: str) -> ParquetFile:
    from pyarrow import ArrowInvalid
    from pyarrow.parquet import ParquetFile

    try:
        return ParquetFile(file)
    except ArrowInvalid as error:
        raise ShardError(name, f"is not a Parquet file: {error}", always=True) from None
