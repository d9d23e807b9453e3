"""Files of extracted features: arrays that grow on disk and are saved atomically, and reading them back."""

import contextlib
import json
import math
import shutil
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import IO, Any, Literal, Self, get_args

import numpy as np
from safetensors import safe_open

from midway_hub._utils.files.arrays import safetensors_header, write_npy
from midway_hub._utils.files.atomic import publish
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.scratch import scratch_folder
from midway_hub.media.checksums import BLANK, CHECKSUM, INPUT_CHECKSUM, fill_checksum
from midway_hub.media.sources import StrPath

Format = Literal["safetensors", "npz", "parquet"]
FORMATS: tuple[Format, ...] = get_args(Format)
FileFormat = Format | Literal["npy"]  # a .npy file has one array and no metadata, so folders cannot use it

_BLOCK = 1 << 22
ROW_GROUP_BYTES = 1 << 26  # about as much as readers of a parquet file take at a time
_CODES = {"float16": "F16", "float32": "F32", "float64": "F64", "int64": "I64", "uint8": "U8"}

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


def read_metadata(path: StrPath) -> dict[str, str]:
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
        return {name.decode(): text.decode() for name, text in stored.items()}
    if path.suffix != ".npz":
        from midway_hub.hub.weight_files import read_header  # imports huggingface_hub, which flow does not need

        return {name: text for name, text in read_header(path).metadata.items() if name != CHECKSUM}
    try:
        with zipfile.ZipFile(path) as archive, archive.open("metadata.npy") as entry:
            return load_json(str(np.lib.format.read_array(entry, allow_pickle=False)))
    except (zipfile.BadZipFile, KeyError, ValueError, EOFError) as error:
        raise ValueError(f"{path} is truncated, damaged, or not a feature or motion file: {error}") from error


def read_layout(path: Path) -> tuple[dict[str, str], dict[str, tuple[int, ...]]]:
    """Return a file's metadata and the shape of each array, without reading them. The errors are `read_metadata`'s."""
    if path.suffix == ".safetensors":
        from midway_hub.hub.weight_files import read_header

        header = read_header(path)
        return dict(header.metadata), dict(header.shapes)

    metadata = read_metadata(path)
    shapes = {}
    if path.suffix == ".parquet":
        from pyarrow import parquet

        with parquet.ParquetFile(path.absolute()) as table:
            for column in table.schema_arrow:
                row = load_json((column.metadata or {}).get(b"shape", b"[]"))
                shapes[column.name] = (table.metadata.num_rows, *row)
        return metadata, shapes
    with zipfile.ZipFile(path) as archive:
        for name in archive.namelist():
            with archive.open(name) as entry:
                np.lib.format.read_magic(entry)
                shapes[name.removesuffix(".npy")] = np.lib.format.read_array_header_1_0(entry)[0]
    return metadata, shapes


def read_arrays(path: Path, is_wanted: Callable[[str], bool]) -> dict[str, np.ndarray]:
    """Read the arrays of a feature or motion file whose names are wanted."""
    if path.suffix == ".npz":
        with np.load(path, allow_pickle=False) as archive:
            return {name: archive[name] for name in archive.files if is_wanted(name)}
    if path.suffix == ".parquet":
        from pyarrow import parquet

        shapes = {name: shape for name, shape in read_layout(path)[1].items() if is_wanted(name)}
        table = parquet.read_table(path, columns=[*shapes])
        arrays = {}
        for name, shape in shapes.items():
            column = table[name].combine_chunks()
            values = column.flatten() if len(shape) > 1 else column
            arrays[name] = values.to_numpy(zero_copy_only=False).reshape(shape)
        return arrays
    with safe_open(path, framework="numpy") as file:
        return {name: file.get_tensor(name) for name in file.keys() if is_wanted(name)}  # noqa: SIM118


def read_rows(path: Path, rows: Mapping[str, slice]) -> dict[str, np.ndarray]:
    """Read some rows of some arrays, by name. Only safetensors can be sliced; other formats read these arrays whole."""
    if path.suffix != ".safetensors":
        return {name: array[rows[name]].copy() for name, array in read_arrays(path, rows.__contains__).items()}
    with safe_open(path, framework="numpy") as file:
        arrays = {}
        for name, selection in rows.items():
            stored = file.get_slice(name)
            if selection.start < selection.stop:
                arrays[name] = stored[selection]
            else:  # safetensors refuses an empty slice at the end of an array
                arrays[name] = stored[:0] if stored.get_shape()[0] else file.get_tensor(name)
        return arrays
