"""Whether input files are the ones that a result was made from."""

import hashlib
import json
import stat
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from midway_hub._utils.reuse import HASH_DIGITS
from midway_hub.media.finding import files_in

BLOCK_BYTES = 4096
SAMPLED_BLOCKS = 16  # per file; editing a compressed file changes its size or nearly all later bytes
RAW_SAMPLED_BLOCKS = 128  # per uncompressed array, which an edit changes only locally
RAW_SUFFIXES = (".bmp", ".flo", ".flo5", ".npy", ".pfm", ".pgm", ".ppm", ".tif", ".tiff")
RAW_VIDEO_SUFFIXES = (".avi", ".y4m")  # often uncompressed
UNSAMPLED_SUFFIXES = (".csv", ".json", ".mat", ".pkl", ".safetensors", ".txt", ".xml")
"""Annotations and weights, which are read in full because a single number may change."""


def files_identity(files: Iterable[str | Path]) -> str:
    """Return a hash of the names, sizes and sampled contents of files; a folder stands for its images.

    Moving, copying or touching the files does not change it. Files of up to 64 KiB, annotations and weights are read in
    full. Of other files it reads evenly spaced blocks, so it can miss a small edit that keeps the size.
    """
    paths = [file for path in map(Path, files) for file in (files_in(path) if path.is_dir() else [path])]
    digest = hashlib.sha256()
    for path in paths:
        digest.update(json.dumps(path.name).encode())
        with suppress(OSError):  # the code that reads the file reports this
            digest.update(_hash_contents(path))
    return digest.hexdigest()[:HASH_DIGITS]


def is_sample_proof(path: Path) -> bool:
    """Return whether `files_identity` notices any ordinary edit of a file, since that is compressed or read in full."""
    suffix = path.suffix.lower()
    if suffix not in (*RAW_SUFFIXES, *RAW_VIDEO_SUFFIXES):
        return True
    return path.stat().st_size <= (RAW_SAMPLED_BLOCKS if suffix in RAW_SUFFIXES else SAMPLED_BLOCKS) * BLOCK_BYTES


def _hash_contents(path: Path) -> bytes:
    status = path.stat()
    if not stat.S_ISREG(status.st_mode):  # opening a pipe would block
        return b""

    suffix = path.suffix.lower()
    blocks = RAW_SAMPLED_BLOCKS if suffix in RAW_SUFFIXES else SAMPLED_BLOCKS
    checksum = 0  # CRC-32 is enough to notice an edit, and much faster than SHA-256
    with path.open("rb", buffering=0) as file:
        if suffix in UNSAMPLED_SUFFIXES or status.st_size <= blocks * BLOCK_BYTES:
            while chunk := file.read(RAW_SAMPLED_BLOCKS * BLOCK_BYTES):
                checksum = zlib.crc32(chunk, checksum)
        else:
            for block in range(blocks):
                file.seek(block * (status.st_size - BLOCK_BYTES) // (blocks - 1))
                checksum = zlib.crc32(file.read(BLOCK_BYTES), checksum)
    return f"{status.st_size} {checksum}".encode()


def fingerprint_files(files: Iterable[Path]) -> str:
    """Return a hash of the names, sizes and modification times of files."""
    digest = hashlib.sha256()
    for path in files:
        seen = path.stat()
        digest.update(f"{path.name}\0{seen.st_size}\0{seen.st_mtime_ns}\n".encode(errors="surrogateescape"))
    return digest.hexdigest()
