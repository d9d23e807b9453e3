"""Optical flow in files: .flo, .pfm, .flo5, .npy, .npz and KITTI's 16-bit .png."""

import io
import lzma
import math
import os
import re
import struct
import zipfile
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fractions import Fraction
from pathlib import Path
from types import ModuleType
from typing import IO, Any, Self

import av
import numpy as np

from midway_hub._utils.files.atomic import refuse_irregular, whole_file
from midway_hub._utils.plugins import import_extra


class FlowFileError(ValueError):
    """A flow file is broken or of another kind, or cannot hold the flow; the message names the file."""


@dataclass(frozen=True)
class FlowField:
    """Optical flow of a frame."""

    flow: np.ndarray  # (H, W, 2) float32 in pixels, x to the right, then y downwards; 0 where it is not valid
    valid: np.ndarray  # (H, W) bool, where the flow is known

    @classmethod
    def of(cls, flow: np.ndarray, valid: np.ndarray | None = None) -> Self:
        """Make a field of numbers (H, W, 2) of any type, of which those that are not finite are not known.

        Where `valid` (H, W) is 0 they are not, either. A ValueError refuses other shapes, and what is not a number.
        """
        flow = np.asarray(flow)
        if flow.ndim != 3 or flow.shape[2] != 2 or 0 in flow.shape:
            advice = "; move the channel axis to the end" if flow.ndim == 3 and flow.shape[0] == 2 else ""
            raise ValueError(f"flow must have shape (height, width, 2), got {flow.shape}{advice}")
        if flow.dtype.kind not in "fiu":
            raise ValueError(f"flow must have an integer or floating-point dtype, got {flow.dtype}")
        with np.errstate(over="ignore"):  # what float32 cannot hold becomes infinite, and so unknown
            flow = flow.astype(np.float32)
        known = np.isfinite(flow[..., 0]) & np.isfinite(flow[..., 1])
        if valid is not None:
            valid = np.asarray(valid)
            if valid.shape != known.shape:
                raise ValueError(f"valid has shape {valid.shape}; expected the flow's height and width, {known.shape}")
            known &= valid != 0
        return cls(flow if known.all() else np.where(known[..., None], flow, np.float32(0)), known)

    def with_unknown(self, value: float) -> np.ndarray:
        """Return the flow, (H, W, 2) float32, with `value` where it is not known."""
        flow = self.flow.astype(np.float32)
        flow[~self.valid.astype(bool)] = value
        return flow


# Whether a file can hold what its header announces, found out before memory is asked for.

DEFLATE = 1032
"""Bytes that one byte of zlib's stands for at most (https://zlib.net/zlib_tech.html); other packings reach less."""


def check_claim(shape: Sequence[int], item_bytes: int, held: int, *, packed: bool = False) -> int:
    """Return the bytes of an array that a header announces.

    Raises:
        ValueError: The bytes that are there for it, compressed ones where they are `packed`, cannot hold it.
    """
    wanted = math.prod(shape) * item_bytes
    most = held * DEFLATE if packed else held
    if min(shape, default=0) < 0 or wanted > most:
        room = f"{held:,} compressed bytes can expand to at most {most:,}" if packed else f"only {held:,} are present"
        raise ValueError(
            f"the header declares an array of {'×'.join(map(str, shape))} ({wanted:,} bytes), but {room}. The file is "
            "damaged or truncated: copy it again"
        )
    return wanted


# Middlebury's .flo: a magic number, width and height, then x and y of every pixel, little endian.

FLO_MAGIC = b"PIEH"  # the float 202021.25
FLO_HEADER = struct.Struct("<4sii")
UNKNOWN, UNKNOWN_FROM = 1e10, 1e9  # Middlebury's own conventions


def decode_flo(data: bytes) -> FlowField:
    """Read flow; numbers above 1e9 mean that it is not known."""
    if len(data) < FLO_HEADER.size or data[:4] != FLO_MAGIC:
        raise ValueError(f"not a .flo file: it starts with {data[:4]!r}; expected {FLO_MAGIC!r}, width and height")
    _, width, height = FLO_HEADER.unpack_from(data)
    if width < 1 or height < 1:
        raise ValueError(f"the header declares an invalid size, {width}×{height} pixels (width×height)")
    wanted = FLO_HEADER.size + 8 * width * height
    if len(data) != wanted:
        raise ValueError(
            f"expected {wanted} bytes for {width}×{height} pixels of flow, got {len(data)}; copy the file again"
        )
    flow = np.frombuffer(data, "<f4", offset=FLO_HEADER.size).reshape(height, width, 2)
    return FlowField.of(flow, (np.abs(flow) <= UNKNOWN_FROM).all(axis=2))


def encode_flo(field: FlowField) -> bytes:
    """Write flow, 1e10 where it is not known; flow so large that it would mean "not known" is refused."""
    largest = float(np.abs(field.flow).max())
    if largest > UNKNOWN_FROM:
        raise ValueError(
            f".flo treats values above {UNKNOWN_FROM:g} pixels as unknown, got {largest:g}; mark those pixels as "
            "invalid, or write .npz"
        )
    height, width = field.valid.shape
    return FLO_HEADER.pack(FLO_MAGIC, width, height) + field.with_unknown(UNKNOWN).astype("<f4").tobytes()


# Spring's .flo5: an HDF5 file with one data set, `flow`.

DATASET = "flow"
COMPRESSION = 5  # Spring's own


def decode_flo5(data: bytes) -> FlowField:
    """Read flow of shape (H, W, 2) from the file's own data set; NaN means that it is not known."""
    h5py = import_extra("h5py", ".flo5 files need h5py")
    try:
        with h5py.File(io.BytesIO(data), "r") as file:
            if DATASET not in list(file):
                raise ValueError(f"no dataset named {DATASET!r}; the file contains: {', '.join(file) or 'nothing'}")
            return FlowField.of(_dataset(file, h5py)[()])
    except (OSError, RuntimeError, TypeError, KeyError) as error:
        raise ValueError(f"not a valid HDF5 file: {error}") from None


def _dataset(file: Any, h5py: ModuleType) -> Any:
    """Return the data set, once it is sure that it is one, that this file holds it, and all of it."""
    link = file.get(DATASET, getlink=True)
    if isinstance(link, h5py.ExternalLink):
        raise ValueError(f"{DATASET!r} is a link to {link.path!r} in another file, {link.filename}; pass that file")
    try:
        found = file[DATASET]
    except KeyError, OSError, RuntimeError:  # h5py's versions differ in what links that lead nowhere raise
        if not isinstance(link, h5py.SoftLink):
            raise
        raise ValueError(
            f"{DATASET!r} is a broken link to {link.path!r}; save the file again with the data included"
        ) from None
    if not isinstance(found, h5py.Dataset) or not found.shape:
        raise ValueError(f"{DATASET!r} must be a numeric dataset, got {found}")
    if found.is_virtual or found.external:
        raise ValueError(
            f"the data of {DATASET!r} is stored in other files; save the file again with the data included"
        )
    if found.dtype.kind not in "fiu":
        raise ValueError(f"{DATASET!r} has dtype {found.dtype}; expected real numbers")
    _check_written(found)
    return found


def _check_written(found: Any) -> None:
    """Refuse numbers that were announced and never written: HDF5 reads them as zeros, which would be a flow."""
    parts = found.chunks or found.shape
    counts = [-(-side // part) for side, part in zip(found.shape, parts, strict=True)]
    stored = [count * part for count, part in zip(counts, parts, strict=True)]
    if found.chunks and 0 < found.id.get_num_chunks() < math.prod(counts):
        seen = f"{found.id.get_num_chunks()} of {math.prod(counts)} chunks"
        raise ValueError(f"{DATASET!r} contains only {seen}; the file is truncated: copy or save it again")
    check_claim(stored, found.dtype.itemsize, found.id.get_storage_size(), packed=bool(found.chunks))


def encode_flo5(field: FlowField) -> bytes:
    """Write flow, NaN where it is not known."""
    file = io.BytesIO()
    with import_extra("h5py", ".flo5 files need h5py").File(file, "w") as written:
        written.create_dataset(
            DATASET, data=field.with_unknown(np.nan), compression="gzip", compression_opts=COMPRESSION
        )
    return file.getvalue()


# KITTI's flow: 16-bit RGB PNG with x and y in 1/64 pixel around 2^15, and in blue whether they are known.
# FFmpeg (PyAV) reads and writes it; Pillow would read it as 8 bit, without a word.

PNG_SIGNATURE = b"\x89PNG\r\n\x1a\n"
IHDR = struct.Struct(">4x4sIIBBBBB")
CHUNK = struct.Struct(">I4s")
PIXEL_BYTES = 6
ADAM7 = ((0, 0, 8, 8), (4, 0, 8, 8), (0, 4, 4, 8), (2, 0, 4, 4), (0, 2, 2, 4), (1, 0, 2, 2), (0, 1, 1, 2))
"""First column and row, and the steps between them, of the seven passes of an interlaced PNG."""
ZERO, STEPS = 2**15, 64
LEAST, LARGEST = -ZERO / STEPS, (ZERO - 1) / STEPS
FORMAT, TRANSPARENT = "rgb48be", "rgba64be"
COLOURS = {0: "grey", 2: "RGB", 3: "palette", 4: "grey and alpha", 6: "RGB and alpha"}


def decode_kitti(data: bytes) -> FlowField:
    """Read flow, exact to the bit."""
    height, width, interlaced = _checked_header(data)
    _check_rows(data, height, width, interlaced)
    try:
        decoder = av.CodecContext.create("png", "r")
        decoder.options, decoder.thread_count = {"err_detect": "crccheck+explode"}, 1
        frames = [*decoder.decode(av.Packet(data)), *decoder.decode(None)]
    except av.error.FFmpegError as error:
        raise ValueError(f"the PNG is damaged or truncated: {error.strerror}") from None
    # A colour that tRNS names as transparent adds an alpha channel to the same numbers.
    if (
        len(frames) != 1
        or frames[0].format.name not in (FORMAT, TRANSPARENT)
        or (frames[0].height, frames[0].width) != (height, width)
    ):
        raise ValueError("the PNG is damaged: its pixel data does not match its header")
    raw = frames[0].to_ndarray()[..., :3]
    return FlowField.of((raw[..., :2].astype(np.float32) - ZERO) / STEPS, raw[..., 2])


def encode_kitti(field: FlowField) -> bytes:
    """Write flow, rounded to 1/64 pixel, and 0 in all channels where it is not known."""
    steps = np.rint(field.flow.astype(np.float64) * STEPS) + ZERO
    if steps.min() < 0 or steps.max() > 2 * ZERO - 1:
        low, high = field.flow.min(), field.flow.max()
        raise ValueError(
            f"KITTI PNG files store flow from {LEAST:g} to {LARGEST:g} pixels, got {low:g} to {high:g}; mark "
            "out-of-range pixels as invalid, or write .flo"
        )
    raw = np.concatenate([steps, np.ones_like(steps[..., :1])], axis=2) * field.valid[..., None]
    encoder = av.CodecContext.create("png", "w")
    encoder.height, encoder.width = field.valid.shape
    encoder.pix_fmt, encoder.time_base, encoder.thread_count = FORMAT, Fraction(1), 1
    frame = av.VideoFrame.from_ndarray(np.ascontiguousarray(raw.astype(np.uint16)), format=FORMAT)
    return b"".join(map(bytes, [*encoder.encode(frame), *encoder.encode(None)]))


def _checked_header(data: bytes) -> tuple[int, int, bool]:
    """Height, width, and whether it is interlaced, of a 16-bit RGB PNG."""
    if not data.startswith(PNG_SIGNATURE) or len(data) < len(PNG_SIGNATURE) + IHDR.size:
        raise ValueError(f"not a PNG file: it starts with {data[:8]!r}")
    _, width, height, depth, colour, _, _, interlaced = IHDR.unpack_from(data, len(PNG_SIGNATURE))
    if (depth, colour) != (16, 2):
        raise ValueError(
            f"the PNG is {depth}-bit {COLOURS.get(colour, 'of unknown colour type')}, but KITTI flow is 16-bit RGB. "
            "It may be a visualisation or a re-saved copy; use the original flow file"
        )
    return height, width, bool(interlaced)


def _check_rows(data: bytes, height: int, width: int, interlaced: bool) -> None:
    """Refuse a picture of other than the rows that its header announces: FFmpeg leaves missing ones empty."""
    passes = ADAM7 if interlaced else ((0, 0, 1, 1),)
    sides = [(-(-(width - x) // across), -(-(height - y) // down)) for x, y, across, down in passes]
    wanted = sum(rows * (1 + PIXEL_BYTES * columns) for columns, rows in sides if columns > 0 and rows > 0)
    stream, place, held = zlib.decompressobj(), len(PNG_SIGNATURE), 0
    while place + CHUNK.size <= len(data) and held <= wanted:
        length, kind = CHUNK.unpack_from(data, place)
        start, place = place + CHUNK.size, place + CHUNK.size + length + 4
        try:
            held += len(stream.decompress(data[start : start + length], wanted + 1 - held)) if kind == b"IDAT" else 0
        except zlib.error as error:
            raise ValueError(f"the PNG is damaged: {error}") from None
    if held != wanted:
        seen = f"more than {wanted:,}" if held > wanted else f"{held:,} of {wanted:,}"
        raise ValueError(
            f"the PNG is damaged or truncated: its header declares {height}×{width} pixels (height×width), and it "
            f"contains {seen} bytes of pixel data"
        )


# Flow in numpy's files: .npy with (H, W, 2), as TartanAir has it, and .npz with `u` and `v` (VIPER) or `flow`.

NAMES = ("flow", "u", "v", "valid")
ENCRYPTED = 1  # bit of a zip member's flags
NUMBERS = "fiub"


def array_of(data: bytes) -> np.ndarray:
    """Read a .npy of numbers; a ValueError says that it is damaged, holds fewer than it announces, or other things."""
    try:
        return _read_array(io.BytesIO(data), len(data))
    except ValueError as error:
        raise ValueError(f"not a valid .npy file: {error}") from None


def encode_npy(field: FlowField) -> bytes:
    """Write an array (H, W, 2) float32, NaN where the flow is not known."""
    file = io.BytesIO()
    np.save(file, field.with_unknown(np.nan))
    return file.getvalue()


def decode_npz(data: bytes) -> FlowField:
    """Read `u` and `v` (H, W), or `flow` (H, W, 2), and `valid` (H, W) if there is one."""
    arrays, names = _arrays(data)
    if "flow" in arrays:
        flow = arrays["flow"]
    elif "u" in arrays and "v" in arrays:
        if arrays["u"].shape != arrays["v"].shape:
            raise ValueError(f"u has shape {arrays['u'].shape} and v has shape {arrays['v'].shape}; they must match")
        flow = np.stack([arrays["u"], arrays["v"]], axis=-1)
    else:
        raise ValueError(f"expected arrays named u and v, or flow; the file contains: {', '.join(names) or 'nothing'}")
    return FlowField.of(flow, arrays.get("valid"))


def encode_npz(field: FlowField) -> bytes:
    """Write `u` and `v`, (H, W) float32, NaN where the flow is not known."""
    file, flow = io.BytesIO(), field.with_unknown(np.nan)
    np.savez_compressed(file, u=flow[..., 0], v=flow[..., 1])
    return file.getvalue()


def _arrays(data: bytes) -> tuple[dict[str, np.ndarray], list[str]]:
    """Read the arrays that flow is made of, and list the names of all."""
    if data.startswith(np.lib.format.MAGIC_PREFIX):
        raise ValueError("not an .npz archive but a single array; rename the file to .npy")
    try:
        with zipfile.ZipFile(io.BytesIO(data)) as archive:
            members = {info.filename.removesuffix(".npy"): info for info in archive.infolist()}
            return {name: _member(archive, members[name]) for name in NAMES if name in members}, list(members)
    except (zipfile.BadZipFile, zlib.error, lzma.LZMAError, OSError, EOFError, NotImplementedError) as error:
        raise ValueError(f"not a valid .npz file: {error}") from None


def _member(archive: zipfile.ZipFile, info: zipfile.ZipInfo) -> np.ndarray:
    if info.flag_bits & ENCRYPTED:
        raise ValueError(f"the entry {info.filename} is encrypted; save the file again without a password")
    packed = info.compress_type != zipfile.ZIP_STORED
    with archive.open(info) as file:
        try:
            return _read_array(file, info.compress_size, packed=packed)
        except ValueError as error:
            raise ValueError(f"the entry {info.filename} is not a valid array: {error}") from None


def _read_array(file: IO[bytes], held: int, *, packed: bool = False) -> np.ndarray:
    """Read a .npy of numbers, of which `held` bytes are there; memory is allocated once its header has been checked."""
    shape, in_columns, dtype = _read_header(file)
    if dtype.kind not in NUMBERS:
        kind = "Python objects" if dtype.hasobject else f"{dtype}"
        raise ValueError(f"the array contains {kind}; expected real numbers")
    wanted = check_claim(shape, dtype.itemsize, held if packed else held - file.tell(), packed=packed)
    body = file.read(wanted)
    file.read(1)  # at its end, an archive compares a member with its checksum
    if len(body) != wanted:
        raise ValueError(f"the header declares {shape} {dtype} ({wanted:,} bytes), but {len(body):,} bytes are present")
    return np.frombuffer(body, dtype).reshape(shape, order="F" if in_columns else "C")


def _read_header(file: IO[bytes]) -> tuple[tuple[int, ...], bool, np.dtype]:
    """Read shape, whether it is stored column by column, and type."""
    start = file.read(len(np.lib.format.MAGIC_PREFIX) + 2)
    if not start.startswith(np.lib.format.MAGIC_PREFIX):
        raise ValueError(f"it starts with {start!r}; expected {np.lib.format.MAGIC_PREFIX!r}")
    readers = {b"\1\0": np.lib.format.read_array_header_1_0, b"\2\0": np.lib.format.read_array_header_2_0}
    version = start[-2:]
    if version not in readers:
        raise ValueError(f"unsupported format version {list(version)}; expected 1.0 or 2.0")
    try:
        return readers[version](file)
    except Exception as error:  # numpy reads the header as Python's literals, which fail in all of the language's ways
        raise ValueError(f"its header cannot be read: {error or type(error).__name__}") from None


# Portable float maps (FlyingThings3D): three channels of which the third is unused, rows from the bottom up.

_BETWEEN = rb"(?:\s|#[^\n]*\n)+"  # comments, as Netpbm's other forms have them
PFM_HEADER = re.compile(rb"(P[Ff])" + _BETWEEN + rb"(\d{1,9})" + _BETWEEN + rb"(\d{1,9})" + _BETWEEN + rb"([-+.\deE]+)")
AFTER = re.compile(rb"\r?\s|[ \t]*(?:#[^\n]*)?\r?\n(?:#[^\n]*\n)*")


def decode_pfm(data: bytes) -> FlowField:
    """Read flow from the first two channels, of either byte order; what is not finite is not known."""
    header = PFM_HEADER.match(data)
    if header is None:
        raise ValueError(f"not a .pfm file: it starts with {data[:16]!r}; expected PF, width, height and scale")
    kind, width, height, scale = header[1], int(header[2]), int(header[3]), _scale(header[4])
    if kind == b"Pf":
        raise ValueError("the file has one channel (Pf), like a disparity map; flow needs three channels (PF)")
    # The numbers are the end of the file: so a comment after the scale is told from numbers that look like one.
    start = len(data) - 12 * width * height
    if width < 1 or height < 1 or start < header.end() or not AFTER.fullmatch(data, header.end(), start):
        wanted = header.end() + 1 + 12 * width * height
        raise ValueError(
            f"expected {wanted} bytes for {width}×{height} pixels (width×height), got {len(data)}; copy the file again"
        )
    order = "<" if scale < 0 else ">"
    rows = np.frombuffer(data, f"{order}f4", offset=start).reshape(height, width, 3)
    return FlowField.of(rows[::-1, :, :2])


def encode_pfm(field: FlowField) -> bytes:
    """Write flow, little endian, with 0 in the third channel and NaN where it is not known."""
    height, width = field.valid.shape
    rows = np.zeros((height, width, 3), "<f4")
    rows[..., :2] = field.with_unknown(np.nan)
    return f"PF\n{width} {height}\n-1\n".encode() + rows[::-1].tobytes()


def _scale(text: bytes) -> float:
    try:
        scale = float(text)
    except ValueError:
        scale = 0.0
    if scale == 0:
        raise ValueError(
            f"invalid scale {text!r} in the header; expected a number such as -1.0, whose sign gives the byte order"
        )
    return scale


# Reading and writing flow; the form follows the file's ending.


_FORMATS: dict[str, tuple[Callable[[bytes], FlowField], Callable[[FlowField], bytes]]] = {
    ".flo": (decode_flo, encode_flo),
    ".pfm": (decode_pfm, encode_pfm),
    ".flo5": (decode_flo5, encode_flo5),
    ".npy": (lambda data: FlowField.of(array_of(data)), encode_npy),
    ".npz": (decode_npz, encode_npz),
    ".png": (decode_kitti, encode_kitti),
}
"""How each reads and writes; what one refuses with a ValueError is told with the file's name."""


FLOW_SUFFIXES = tuple(_FORMATS)  # the endings of the files that hold flow; `.png` is KITTI's 16-bit form


def read_flow(path: str | os.PathLike[str]) -> FlowField:
    """Read optical flow in pixels, and where it is known, exactly as the file has it.

    The file is a .flo, .pfm, .flo5 (needs h5py), .npy, .npz or KITTI's 16-bit .png.

    Raises:
        FlowFileError: An unknown ending; a broken file, or one of another kind.
        ImportError: h5py is missing.
    """
    path = Path(path)
    decode, _ = _format_of(path)
    refuse_irregular(path)
    data = path.read_bytes()
    try:
        return decode(data)
    except ValueError as error:
        raise FlowFileError(f"{path}: {error}") from error


def write_flow(path: str | os.PathLike[str], flow: np.ndarray, valid: np.ndarray | None = None) -> None:
    """Write optical flow (H, W, 2) in pixels, x to the right, then y downwards; the file appears whole or not at all.

    What is not finite, or not `valid` (H, W), is written as not valid. All forms keep float32 to the bit, but .png,
    which holds 1/64 pixel from -512 to 511.98.

    Raises:
        FlowFileError: An unknown ending, arrays that do not fit, or flow that the form cannot hold.
        ImportError: h5py is missing.
    """
    path = Path(path)
    _, encode = _format_of(path)
    try:
        data = encode(FlowField.of(flow, valid))
    except ValueError as error:
        raise FlowFileError(f"{path}: {error}") from error
    with whole_file(path) as partial:
        partial.write_bytes(data)


def _format_of(path: Path) -> tuple[Callable[[bytes], FlowField], Callable[[FlowField], bytes]]:
    if path.suffix.lower() not in _FORMATS:
        known = " ".join(FLOW_SUFFIXES)
        raise FlowFileError(f"{path}: unsupported extension {path.suffix!r} for a flow file; use one of {known}")
    return _FORMATS[path.suffix.lower()]
