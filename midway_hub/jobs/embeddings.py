"""The embeddings of many images and videos, as one Parquet table."""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Unpack

import numpy as np

from midway_hub._utils.files.atomic import need_folder
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.reuse import describe_mismatch
from midway_hub._utils.files.shared_paths import stored_path
from midway_hub._utils.messages import some_of
from midway_hub.inference.core.array_files import ROW_GROUP_BYTES, read_arrays, read_metadata
from midway_hub.inference.core.feature_table import PART_COLUMNS
from midway_hub.inference.core.sizes import Size
from midway_hub.inference.core.stored_models import StoredModel, model_of_files
from midway_hub.inference.features.folders import WHOLE_VIDEO
from midway_hub.inference.features.stages import FeatureOptions, feature_processor
from midway_hub.jobs.arrays import ArrayJob
from midway_hub.jobs.extractors import Extractor, Settings
from midway_hub.jobs.features import EncoderExtractor
from midway_hub.jobs.file_job import model_of_folder, output_of
from midway_hub.jobs.job import JobResult, RunOptions
from midway_hub.jobs.merging import PARTS_SUFFIX, STATE, merge_outputs
from midway_hub.jobs.provenance import as_metadata, without_default_rate
from midway_hub.jobs.records import OutputExistsError
from midway_hub.media.checksums import BLANK, CHECKSUM
from midway_hub.media.clip import ALL_FRAMES, Clip, Reading
from midway_hub.media.series import select_frames
from midway_hub.media.sources import CLIPS, FILES, TABLE_ROWS, Inputs, Source, Sources, StrPath, find_clips
from midway_hub.media.video.images import FOLDER_FPS
from midway_hub.media.video.timing import IMAGE_TIMING
from midway_hub.migrations.array_files import predates_checksums
from midway_hub.migrations.tables import table_keys
from midway_hub.models.network import MidwayNetwork

TABLE_SUFFIX = ".parquet"
VECTORS = "cls"  # the array of these files that becomes the column `vector`
COLUMNS = ("file", "frame", "time", "vector", "path")
ADVICE = "choose another name, or replace it with --overwrite (overwrite=True)"
ROW_GROUP_SOURCES = 1024  # per row group at most, since each costs memory however few rows it has

Rows = tuple[tuple[str, str], Mapping[str, np.ndarray]]
"""One source's values of the columns `file` and `path`, and its arrays."""


def extract_embeddings(
    net: MidwayNetwork,
    inputs: Inputs,
    output: StrPath,
    *,
    size: Size = None,
    reading: Reading = ALL_FRAMES,
    batch: int | None = None,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Write the embedding of every image and frame, as `midway_hub.embed` computes it, to one Parquet table.

    The columns are `file` (its name below the input folder or list), `frame`, `time` in seconds, `vector` (D,)
    float32, and `path` (relative to the table's folder). If the inputs are parts of videos, `part_start` and `part_end`
    have their seconds.

    Rows are in the order of the inputs. Each source is first written to the folder `NAME.parts` beside the
    table, so runs resume and share work as in `extract_features`, which describes the other arguments and errors. The
    last process to finish writes the table.

    Args:
        output: A .parquet file.
        size: Short side of the network's input in pixels, or `"original"`; default: that of an existing table, or 224.
        reading: Which frames of each video are read, and how. If all inputs are images, it selects among them.

    Returns:
        What this process did. Its `table` is None while other processes have work left, or if all sources failed.

    Note:
        The table has the inputs of the last run, repeated ones too, without those that failed. Each image has frame 0
        and time 0. A table that was edited, or that has the only copy of some rows, is replaced only with `overwrite`.
    """
    stored = None if overwrite else model_of_table(Path(output), inputs, clips=False)
    settings = Settings(net, reading, batch, feature_processor(net, size, stored), "safetensors")
    sources, frames = _select_images(find_clips(inputs, (*FILES, *TABLE_ROWS)), reading)
    return run_embedding_job(
        _FrameExtractor(settings, FeatureOptions(keep=(VECTORS,))),
        settings,
        sources,
        Path(output),
        frames=frames,
        overwrite=overwrite,
        **running,
    )


class _FrameExtractor(EncoderExtractor):
    """The `Extractor` of embeddings, whose times are those of `midway_hub.embed` also for frames without a rate."""

    def open(self, source: Source, reading: Reading) -> Clip:
        return super().open(source, replace(reading, frame_rate=reading.frame_rate or FOLDER_FPS))


def _select_images(sources: Sources, reading: Reading) -> tuple[Sources, Sequence[int] | None]:
    """Select among inputs that are all images, as `midway_hub.embed` does.

    Returns:
        The sources, and their frame numbers. These are None for videos, and for a whole collection of photographs.
    """
    listed = sources.as_listed
    if any(source.kind != "image" for source in listed):
        return sources, None
    timing = reading.timing("the list of images") if len(listed) > 1 else IMAGE_TIMING
    numbers = reading.select(len(listed), "the list of images", timing.time)
    if len(numbers) == len(listed):
        return sources, numbers if _are_frames([source.paths[0] for source in listed]) else None
    chosen = tuple(listed[number] for number in numbers)
    names = {source.name for source in chosen}
    return replace(
        sources, items=tuple(each for each in sources.items if each.name in names), as_listed=chosen
    ), numbers


def _are_frames(images: list[Path]) -> bool:
    with suppress(OSError, ValueError):
        return images == select_frames(images[0].parent)
    return False


def check_table(path: Path) -> None:
    """Refuse a table that could not be written, before any work.

    Raises:
        ValueError: It is not named as a Parquet file.
        FileNotFoundError: Its folder does not exist.
        ModuleNotFoundError: pyarrow is not installed.
    """
    if path.suffix != TABLE_SUFFIX or path.is_dir():
        raise ValueError(
            f"the embeddings of many inputs are written to one {TABLE_SUFFIX} file, got {path}; "
            f"use -o embeddings{TABLE_SUFFIX}"
        )
    need_folder(path)
    import pyarrow.parquet  # noqa: F401


def model_of_table(table: Path, inputs: Inputs, *, clips: bool) -> StoredModel | None:
    """Return the model that made a table's parts, or without any the table itself."""
    parts = table.with_suffix(PARTS_SUFFIX)
    kinds = (*(CLIPS if clips else FILES), *TABLE_ROWS)
    stored = model_of_folder(parts, find_clips(inputs, kinds), "safetensors") if parts.is_dir() else None
    return stored or model_of_files([table])


def run_embedding_job(
    extractor: Extractor,
    settings: Settings,
    sources: Sources,
    table: Path,
    *,
    frames: Sequence[int] | None = None,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Store an extractor's `VECTORS`, `frame_indices` and `timestamps`, and merge them.

    `frames` numbers the listed sources, if they are the images of one clip.
    """
    check_table(table)
    job = ArrayJob(extractor, settings, sources, table.with_suffix(PARTS_SUFFIX), overwrite=overwrite, root=table)
    job.copies = 2
    if (
        table.exists()
        and table.stat().st_size
        and not overwrite
        and (reason := _what_would_be_lost(table, job, sources))
    ):
        raise OutputExistsError(f"{table} exists, and {reason}; {ADVICE}")
    result = job.run(**running)

    rows = sources.as_listed
    frame_rate = settings.reading.frame_rate or FOLDER_FPS

    def write(path: Path, outputs: Mapping[str, Path], state: Mapping[str, str]) -> None:
        if not overwrite and (lost := _rows_not_rebuilt(table, job)):
            raise OutputExistsError(
                f"{table} stays as it is, since it has the only copy of its rows for {some_of(lost)}, which can no "
                f"longer be read in full; restore these files, {ADVICE}"
            )
        metadata = as_metadata(job.request) | dict(state)
        _write_table(path, outputs, metadata, sources=rows, frames=frames, frame_rate=frame_rate, folder=table.parent)

    label = repr([(source.name, _names_of(source, table.parent)[1]) for source in rows])
    label += "" if frames is None else repr(frames)
    result.table = merge_outputs(table, job, result, sources=sources.items, write=write, label=label)
    return result


def _what_would_be_lost(table: Path, job: ArrayJob, sources: Sources) -> str:
    """Say why an existing table could not be rebuilt after the job has replaced it; empty if it could."""
    from pyarrow import ArrowException, parquet

    try:
        metadata = read_metadata(table)
        if STATE not in metadata:
            return "another program has written or edited it"
        request = load_json(metadata["request"])
        with table.open("rb") as file:
            stored = parquet.ParquetFile(file)
            columns = stored.schema_arrow.names
            keys = [name for name in ("file", "path") if name in columns]
            inputs = stored.read(keys, use_threads=False).group_by(keys, use_threads=False).aggregate([]).to_pylist()
    except ArrowException, OSError, ValueError, KeyError:
        return "" if job.folder.is_dir() else "it is damaged, or not a table of embeddings"

    # With checksums, merging notices any edit
    if predates_checksums(metadata) and (added := [name for name in columns if name not in COLUMNS]):
        return f"it has the further columns {some_of(added)}"

    # A row can be rebuilt from its part, or from the same input with the same request
    is_same_request = not describe_mismatch(without_default_rate(request), without_default_rate(job.request))
    names = {source: _names_of(source, table.parent) for source in sources.items}
    known = table_keys((*names[source], _as_text(str(source))) for source in names if is_same_request)
    others = [row.get("file", "") for row in inputs if (row.get("file"), row.get("path")) not in known]
    parts = {file: source.name for source, (file, _) in names.items()}
    lost = [name for name in others if not output_of(parts.get(name, name), job.folder, "safetensors").exists()]
    return f"it has the only copy of its rows for {some_of(lost)}" if lost else ""


def _rows_not_rebuilt(table: Path, job: ArrayJob) -> list[str]:
    """Return the sources whose parts lack rows that the table has, as when a video is gone, damaged or cut off."""
    from pyarrow import ArrowException, parquet

    try:
        with table.open("rb") as file:
            rows = parquet.ParquetFile(file).read(["file", "time"], use_threads=False)
    except ArrowException, OSError:  # there is no table, or a damaged one, which is moved aside
        return []
    grouped = rows.group_by("file", use_threads=False).aggregate([("time", "distinct")])
    times = dict(zip(grouped["file"].to_pylist(), grouped["time_distinct"], strict=True))
    has_one_row = job.request["kind"] == "clips" and job.request["window"] is None

    lost = []
    for source in job.sources:
        if (name := _as_text(source.file_name)) not in times:
            continue
        start, end = source.seconds or (-np.inf, np.inf)
        stored = times[name].values.to_numpy()
        count = int(np.count_nonzero((start <= stored) & (stored < end)))
        if has_one_row or source.seconds or source.kind == "image":  # its other rows are other parts, or repetitions
            count = min(count, 1)
        part = job.output_of(source)
        if count > (len(read_arrays(part, "timestamps".__eq__)["timestamps"]) if part.exists() else 0):
            lost.append(name)
    return lost


def _names_of(source: Source, folder: Path) -> tuple[str, str]:
    """Return a source's values of the columns `file` and `path`, for a table in a folder."""
    return _as_text(source.file_name), _as_text(stored_path(source.paths[0], folder).removeprefix("./"))


def _as_text(name: str) -> str:
    """Escape the bytes of a file name that are not UTF-8."""
    return name.encode(errors="surrogateescape").decode(errors="backslashreplace")


def _write_table(
    path: Path,
    outputs: Mapping[str, Path],
    metadata: Mapping[str, str],
    *,
    sources: Sequence[Source],
    frames: Sequence[int] | None,
    frame_rate: float,
    folder: Path,
) -> None:
    """Write the Parquet file of a table in a folder, as a `WriteTable` does. Only one row group is in memory."""
    from pyarrow import parquet

    has_parts = any(source.seconds for source in sources)

    def read(position: int, source: Source) -> Rows:
        arrays = read_arrays(outputs[source.name], lambda _: True)
        if frames is not None:
            arrays["frame_indices"] = np.array([frames[position]], dtype=np.int64)
            arrays["timestamps"] = np.array([frames[position] / frame_rate]).round(9)  # as in `origins`
        if has_parts:
            for name, seconds in zip(PART_COLUMNS, source.seconds or WHOLE_VIDEO, strict=True):
                arrays[name] = np.full(len(arrays[VECTORS]), seconds, np.float64)
        return _names_of(source, folder), arrays

    groups = _row_groups(read(position, source) for position, source in enumerate(sources) if source.name in outputs)
    first = next(groups)
    schema = first.schema.with_metadata(metadata)
    with path.open("wb") as file, parquet.ParquetWriter(file, schema, use_dictionary=["file", "path"]) as writer:
        writer.write_table(first)
        for group in groups:
            writer.write_table(group)
        writer.add_key_value_metadata({CHECKSUM: BLANK})


def _row_groups(outputs: Iterable[Rows]) -> Iterator[Any]:
    """Yield the rows of consecutive sources as Arrow tables."""
    group = []
    size = 0
    for names, arrays in outputs:
        group.append((names, arrays))
        size += arrays[VECTORS].nbytes
        if size >= ROW_GROUP_BYTES or len(group) == ROW_GROUP_SOURCES:
            yield _as_arrow(group)
            group = []
            size = 0
    if group:
        yield _as_arrow(group)


def _as_arrow(group: Sequence[Rows]) -> Any:
    import pyarrow as pa

    def column(name: str) -> np.ndarray:
        return np.concatenate([arrays[name] for _, arrays in group])

    files, paths = zip(*(names for names, _ in group), strict=True)
    positions = np.arange(len(group)).repeat([len(arrays[VECTORS]) for _, arrays in group])
    vectors = column(VECTORS).astype(np.float32, copy=False)
    return pa.table(
        {
            "file": pa.array(files).take(positions),
            "frame": column("frame_indices"),
            "time": column("timestamps"),
            "vector": pa.FixedSizeListArray.from_arrays(vectors.reshape(-1), vectors.shape[1]),
            "path": pa.array(paths).take(positions),
            **{name: column(name) for name in PART_COLUMNS if name in group[0][1]},
        }
    )
