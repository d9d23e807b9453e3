"""Hashes of text and of files. Records and caches store their values, so these must never change."""

import hashlib
import json
import stat
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import IO, Any

HASH_DIGITS = 16  # of a hash in a record
NAME_DIGITS = 32  # of one that names a file
CHUNK_BYTES = 2**20
BLOCK_BYTES = 4096
SAMPLED_BLOCKS = 16  # per file; editing a compressed file changes its size or nearly all later bytes
RAW_SAMPLED_BLOCKS = 128  # per uncompressed array, which an edit changes only locally
RAW_SUFFIXES = (".bmp", ".flo", ".flo5", ".npy", ".pfm", ".pgm", ".ppm", ".tif", ".tiff")
UNSAMPLED_SUFFIXES = (".csv", ".json", ".mat", ".pkl", ".safetensors", ".txt", ".xml")
"""Annotations and weights, which are read in full because a single number may change."""


def hashed_name(text: str) -> str:
    """Return a file name that stands for any text."""
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:NAME_DIGITS]


def short_hash(value: Any) -> str:
    """Return a hash of a JSON value."""
    return hashed_name(json.dumps(value, sort_keys=True))[:HASH_DIGITS]


def hash_file(path: Path, *, git: bool = False) -> str:
    """Compute a file's sha256 or git blob id."""
    with path.open("rb") as file:
        if not git:
            return hashlib.file_digest(file, "sha256").hexdigest()
        content = file.read()
    return hashlib.sha1(f"blob {len(content)}\0".encode() + content, usedforsecurity=False).hexdigest()


def file_crc(path: Path) -> int:
    """Return the CRC-32 of a whole file. It is enough to notice an edit, and much faster than SHA-256."""
    with path.open("rb", buffering=0) as file:
        return crc_of_rest(file, 0)


def crc_of_rest(file: IO[bytes], crc: int) -> int:
    """Continue a CRC-32 from the position of a file to its end."""
    while chunk := file.read(CHUNK_BYTES):
        crc = zlib.crc32(chunk, crc)
    return crc


def fingerprint_files(files: Iterable[Path]) -> str:
    """Return a hash of the names, sizes and modification times of files, as the key of a cache."""
    digest = hashlib.sha256()
    for path in files:
        status = path.stat()
        digest.update(f"{path.name}\0{status.st_size}\0{status.st_mtime_ns}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()


def sampled_hash(files: Iterable[Path]) -> str:
    """Return a hash of the names, sizes and sampled contents of files.

    Moving, copying or touching the files does not change it. Files of up to 64 KiB, annotations and weights are read in
    full. Of other files it reads evenly spaced blocks, so it can miss a small edit that keeps the size.
    """
    digest = hashlib.sha256()
    for path in files:
        digest.update(json.dumps(path.name).encode())
        with suppress(OSError):  # the code that reads the file reports this
            digest.update(_sample(path))
    return digest.hexdigest()[:HASH_DIGITS]


def sampled_blocks(path: Path) -> int:
    """Return how many blocks `sampled_hash` reads of a large file."""
    return RAW_SAMPLED_BLOCKS if path.suffix.lower() in RAW_SUFFIXES else SAMPLED_BLOCKS


def _sample(path: Path) -> bytes:
    status = path.stat()
    if not stat.S_ISREG(status.st_mode):  # opening a pipe would block
        return b""

    blocks = sampled_blocks(path)
    if path.suffix.lower() in UNSAMPLED_SUFFIXES or status.st_size <= blocks * BLOCK_BYTES:
        return f"{status.st_size} {file_crc(path)}".encode()
    crc = 0
    with path.open("rb", buffering=0) as file:
        for block in range(blocks):
            file.seek(block * (status.st_size - BLOCK_BYTES) // (blocks - 1))
            crc = zlib.crc32(file.read(BLOCK_BYTES), crc)
    return f"{status.st_size} {crc}".encode()
