"""Files of extracted features: arrays that grow on disk and are saved atomically, and reading them back."""

import contextlib
import io
import json
import math
import os
import shutil
import zipfile
import zlib
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Literal, NamedTuple, Self, get_args

import numpy as np

from midway_hub._utils.files.arrays import safetensors_header, write_npy
from midway_hub._utils.files.atomic import publish, refuse_irregular
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.scratch import scratch_folder
from midway_hub.media.checksums import BLANK, CHECKSUM, INPUT_CHECKSUM, fill_checksum

Format = Literal["safetensors", "npz", "parquet"]
FORMATS: tuple[Format, ...] = get_args(Format)
FileFormat = Format | Literal["npy"]  # a .npy file has one array and no metadata, so folders cannot use it

_BLOCK = 1 << 22
MAX_HEADER_BYTES = 100_000_000  # the limit of the safetensors format
ROW_GROUP_BYTES = 1 << 26  # about as much as readers of a parquet file take at a time
_CODES = {  # of the safetensors format, for all types that NumPy has too
    **{"bool": "BOOL", "float16": "F16", "float32": "F32", "float64": "F64", "complex64": "C64"},
    **{f"int{bits}": f"I{bits}" for bits in (8, 16, 32, 64)},
    **{f"uint{bits}": f"U{bits}" for bits in (8, 16, 32, 64)},
}
_DTYPES = {code: np.dtype(name) for name, code in _CODES.items()}

# -- writing -----------------------------------------------------------------------------------------------------------


class StorageError(OSError):
    """An output could not be written: the disk is full, or the folder cannot be written to."""


class Spool:
    """Arrays that grow along their first axis in a `scratch_folder` beside the outputs."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._scratch = contextlib.ExitStack()
        self._files: dict[str, IO[bytes]] = {}
        self._rows: dict[str, int] = {}
        self._row: dict[str, tuple[tuple[int, ...], np.dtype]] = {}

    def __enter__(self) -> Self:
        with _storage(self._folder):
            self._working = self._scratch.enter_context(scratch_folder(self._folder / "spool"))
        return self

    def __exit__(self, *error: object) -> None:
        for file in self._files.values():
            with contextlib.suppress(OSError):  # a full disk shows again when what is buffered is written out
                file.close()
        self._scratch.close()

    def append(self, name: str, rows: np.ndarray) -> None:
        """Add rows to the array `name`; a ValueError refuses rows of another shape or dtype than its first."""
        row = (rows.shape[1:], rows.dtype)
        if self._row.setdefault(name, row) != row:
            (shape, dtype), (seen, seen_dtype) = self._row[name], row
            raise ValueError(f"{name} began with rows {shape} {dtype}, now got {seen} {seen_dtype}")
        with _storage(self._folder):
            if name not in self._files:
                self._files[name] = (self._working / name).open("w+b")
            self._files[name].write(np.ascontiguousarray(rows).data)
        self._rows[name] = self._rows.get(name, 0) + len(rows)

    def save(self, path: Path, metadata: Mapping[str, str], format: FileFormat) -> None:
        """Write all arrays to one file, which appears under its name whole or not at all, and replaces one there.

        Metadata are in the header of a safetensors file, in the schema of a parquet file, and in an npz file JSON in
        the array `metadata`. An npy file contains only the first array. If the metadata have an `INPUT_CHECKSUM`, the
        file also gets a checksum of its own.
        """
        if not self._files:
            raise ValueError("there is nothing to save: no frames were read")
        with _storage(self._folder):
            assembled = self._working / "assembled"
            with assembled.open("x+b") as file:
                getattr(self, f"_write_{format}")(file, metadata)
            if INPUT_CHECKSUM in metadata:
                fill_checksum(assembled, f".{format}")
            path.parent.mkdir(parents=True, exist_ok=True)
            publish(assembled, path)

    def _shape(self, name: str) -> tuple[int, ...]:
        return (self._rows[name], *self._row[name][0])

    def _copy(self, name: str, out: IO[bytes]) -> None:
        """Copy one array out, then let go of its space."""
        file = self._files[name]
        file.seek(0)
        shutil.copyfileobj(file, out, _BLOCK)
        file.truncate(0)

    def _write_safetensors(self, file: IO[bytes], metadata: Mapping[str, str]) -> None:
        # Widest numbers first keeps every array aligned, as the library's own writer does.
        names = sorted(self._files, key=lambda name: (-self._row[name][1].itemsize, name))
        arrays = {}
        for name in names:
            shape, dtype = self._shape(name), self._row[name][1]
            arrays[name] = (_CODES[dtype.name], shape, math.prod(shape) * dtype.itemsize)
        if INPUT_CHECKSUM in metadata:
            metadata = {CHECKSUM: BLANK, **metadata}
        file.write(safetensors_header(arrays, metadata))
        for name in names:
            self._copy(name, file)

    def _write_npz(self, file: IO[bytes], metadata: Mapping[str, str]) -> None:
        text = np.array(json.dumps(dict(metadata), ensure_ascii=False))
        arrays: dict[str, Any] = {name: self._mapped(name) for name in sorted(self._files)}
        np.savez(file, metadata=text, **arrays)
        if INPUT_CHECKSUM in metadata:
            with zipfile.ZipFile(file, "a") as archive:
                archive.comment = BLANK.encode()

    def _write_npy(self, file: IO[bytes], metadata: Mapping[str, str]) -> None:
        write_npy(file, self._mapped(next(iter(self._files))))

    def _write_parquet(self, file: IO[bytes], metadata: Mapping[str, str]) -> None:
        """Write a column per array; its rows are numbers, or lists of them whose `shape` the field's metadata tell."""
        import pyarrow as pa
        from pyarrow import parquet

        columns = {name: self._mapped(name) for name in sorted(self._files)}
        fields = [
            pa.field(name, _arrow(rows[:0]).type, metadata={"shape": json.dumps(rows.shape[1:])})
            for name, rows in columns.items()
        ]
        schema = pa.schema(fields, metadata=dict(metadata))
        total = len(next(iter(columns.values())))
        step = max(1, ROW_GROUP_BYTES * total // max(1, sum(rows.nbytes for rows in columns.values())))
        with parquet.ParquetWriter(file, schema, use_dictionary=False) as writer:
            for start in range(0, total, step):
                parts = [_arrow(rows[start : start + step]) for rows in columns.values()]
                writer.write_table(pa.Table.from_arrays(parts, schema=schema))
            if INPUT_CHECKSUM in metadata:
                writer.add_key_value_metadata({CHECKSUM: BLANK})

    def _mapped(self, name: str) -> np.ndarray:
        file = self._files[name]
        file.flush()
        if not self._rows[name]:  # an empty file cannot be mapped
            return np.empty(self._shape(name), self._row[name][1])
        return np.memmap(file, self._row[name][1], "r", shape=self._shape(name))


def _arrow(rows: np.ndarray) -> Any:
    """Turn rows into an Arrow array: of numbers, or of lists of one length."""
    import pyarrow as pa

    values = pa.array(np.ascontiguousarray(rows).reshape(-1))
    return values if rows.ndim == 1 else pa.FixedSizeListArray.from_arrays(values, math.prod(rows.shape[1:]))


@contextlib.contextmanager
def _storage(folder: Path) -> Iterator[None]:
    """Say where writing failed, and that what is finished is safe."""
    try:
        yield
    except OSError as error:
        raise StorageError(
            error.errno,
            f"could not write to {folder}: {error.strerror or error}. Finished files are intact; "
            f"free some space or choose another folder, and run again to resume",
        ) from error


# -- reading -----------------------------------------------------------------------------------------------------------


class StoredArray(NamedTuple):
    """An array in a file. Only safetensors give its `code`, such as `F32`, and the `offset` of its first byte."""

    shape: tuple[int, ...]
    code: str = ""
    offset: int = 0


type Layout = Mapping[str, StoredArray]


def read_metadata(path: str | os.PathLike[str]) -> dict[str, str]:
    """Read the metadata of a feature or motion file, checking cheaply that it is complete; no array is read.

    Args:
        path: A .safetensors, .npz or .parquet file from `extract_features` or `extract_motion`.

    Returns:
        Text by name; values other than strings are JSON. `start_time` is the seconds by which the first frame follows
        the start of the source file, as where the sound starts earlier: add it to `timestamps` for a player's times.

    Raises:
        ValueError: The file is truncated, damaged, or has no such metadata.
    """
    path = Path(path)
    if path.suffix == ".parquet":
        from pyarrow import ArrowInvalid, parquet

        try:
            stored = parquet.read_schema(path.absolute()).metadata or {}
        except ArrowInvalid as error:
            raise ValueError(f"{path} is truncated, damaged, or not a Parquet file: {error}") from error
        return {name.decode(errors="replace"): text.decode(errors="replace") for name, text in stored.items()}
    if path.suffix != ".npz":
        return _read_header(path)[0]
    if metadata := _npz_metadata(path):
        return metadata
    raise ValueError(f"{path} is not a feature or motion file: it has no metadata")


def read_layout(path: Path) -> tuple[dict[str, str], Layout]:
    """Return a file's metadata and its arrays by name, without reading them. Another program's file may give neither.

    Raises:
        ValueError: The file is truncated or damaged.
    """
    if path.suffix == ".npz":
        metadata = _npz_metadata(path)
        return metadata, _npz_layout(path) if metadata else {}
    if path.suffix == ".parquet":
        return read_metadata(path), _parquet_layout(path)
    return _read_header(path)


def read_arrays(path: Path, is_wanted: Callable[[str], bool]) -> dict[str, np.ndarray]:
    """Read the arrays of a feature or motion file whose names are wanted."""
    if path.suffix == ".npz":
        with np.load(path, allow_pickle=False) as archive:
            return {name: archive[name] for name in archive.files if is_wanted(name)}
    layout = {name: array for name, array in read_layout(path)[1].items() if is_wanted(name)}
    if path.suffix != ".parquet":
        return read_rows(path, layout, dict.fromkeys(layout, slice(None)))

    from pyarrow import parquet

    table = parquet.read_table(path, columns=[*layout])
    arrays = {}
    for name, array in layout.items():
        column = table[name].combine_chunks()
        values = column.flatten() if len(array.shape) > 1 else column
        arrays[name] = values.to_numpy(zero_copy_only=False).reshape(array.shape)
    return arrays


def read_rows(path: Path, layout: Layout, rows: Mapping[str, slice]) -> dict[str, np.ndarray]:
    """Read consecutive rows of some arrays, by name. Formats other than safetensors read these arrays whole."""
    if path.suffix in (".npz", ".parquet"):
        return {name: array[rows[name]].copy() for name, array in read_arrays(path, rows.__contains__).items()}

    # The library would map the whole file, which a limit on virtual memory forbids, and read far ahead.
    arrays = {}
    with io.BufferedReader(io.FileIO(path), buffer_size=1) as file:  # a raw read would stop after 2 GiB
        for name, selection in rows.items():
            (length, *row_shape), code, offset = layout[name]
            if code not in _DTYPES:
                raise ValueError(f"the array {name!r} in {path} has the type {code}, which NumPy lacks; use float32")
            start, stop, _ = selection.indices(length)
            array = arrays[name] = np.empty((stop - start, *row_shape), _DTYPES[code])
            file.seek(offset + start * math.prod(row_shape) * array.itemsize)
            if file.readinto(array) < array.nbytes:  # type: ignore[arg-type]
                raise ValueError(f"{path} was truncated while it was being read")
    return arrays


def _read_header(path: Path) -> tuple[dict[str, str], Layout]:
    """Read the header of a safetensors file, and check that it matches the file's size."""
    refuse_irregular(path)
    with path.open("rb") as file:
        size = os.fstat(file.fileno()).st_size
        prefix = file.read(8)
        if prefix == b"version ":
            raise ValueError(f"{path} is a Git LFS pointer. Run `git lfs pull` to get the file.")
        start = 8 + int.from_bytes(prefix, "little")
        text = file.read(start - 8) if start <= min(size, MAX_HEADER_BYTES) else b""

    try:
        header = json.loads(text)
        metadata = header.pop("__metadata__", None) or {}
        metadata.pop(CHECKSUM, None)
        layout = {
            name: StoredArray(tuple(each["shape"]), each["dtype"], start + each["data_offsets"][0])
            for name, each in header.items()
        }
        end = start + max((each["data_offsets"][1] for each in header.values()), default=0)
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError) as error:
        raise ValueError(f"{path} ({size} bytes) is truncated, damaged or not a safetensors file") from error
    if end != size:
        raise ValueError(f"{path} is truncated or damaged: it has {size} bytes, and its header describes {end}")
    return metadata, layout


def _npz_metadata(path: Path) -> dict[str, str]:
    """Return the metadata of an .npz file; none if another program wrote it."""
    try:
        with zipfile.ZipFile(path) as archive:
            stored = archive.read("metadata.npy") if "metadata.npy" in archive.namelist() else b""
    except (zipfile.BadZipFile, zlib.error, EOFError) as error:
        raise ValueError(f"{path} is truncated, damaged, or not an .npz file: {error}") from error
    with contextlib.suppress(ValueError):
        metadata = load_json(str(np.lib.format.read_array(io.BytesIO(stored), allow_pickle=False)))
        if isinstance(metadata, dict) and all(isinstance(text, str) for text in metadata.values()):
            return metadata
    return {}


def _npz_layout(path: Path) -> Layout:
    layout = {}
    with zipfile.ZipFile(path) as archive:
        for name in archive.namelist():
            with archive.open(name) as entry:
                np.lib.format.read_magic(entry)
                layout[name.removesuffix(".npy")] = StoredArray(np.lib.format.read_array_header_1_0(entry)[0])
    return layout


def _parquet_layout(path: Path) -> Layout:
    from pyarrow import parquet

    with parquet.ParquetFile(path.absolute()) as table:
        rows = {column.name: load_json((column.metadata or {}).get(b"shape", b"[]")) for column in table.schema_arrow}
        return {name: StoredArray((table.metadata.num_rows, *row)) for name, row in rows.items()}
