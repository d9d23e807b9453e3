"""The embeddings of many images and videos, as one Parquet table."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from midway_hub.inference.feature_files import ROW_GROUP_BYTES, read_arrays
from midway_hub.inference.features import FeatureOptions, feature_processor
from midway_hub.inference.jobs.arrays import Extractor, Settings, run
from midway_hub.inference.jobs.features import FeatureExtractor
from midway_hub.inference.jobs.merging import STATE, merge_outputs
from midway_hub.inference.jobs.provenance import as_metadata
from midway_hub.inference.jobs.runner import Extraction, Progress
from midway_hub.inference.sizes import Size
from midway_hub.media.clip import ALL_FRAMES, Reading
from midway_hub.media.files import need_folder
from midway_hub.media.sources import Sources, StrPath, find_sources
from midway_hub.models.network import MidwayNetwork

TABLE_SUFFIX = ".parquet"
PARTS_SUFFIX = ".parts"  # of the folder beside the table, with one file per source
VECTORS = "cls"  # the array of these files that becomes the column `vector`
ROW_GROUP_SOURCES = 1024  # per row group at most, since each costs memory however few rows it has


def extract_embeddings(
    net: MidwayNetwork,
    inputs: StrPath | Sequence[StrPath],
    output: StrPath,
    *,
    size: Size = None,
    reading: Reading = ALL_FRAMES,
    batch: int | None = None,
    overwrite: bool = False,
    rank: int | None = None,
    world_size: int | None = None,
    progress: Callable[[Progress], None] | None = None,
) -> Extraction:
    """Write the embedding of every image and frame, as `midway_hub.embed` computes it, to one Parquet table.

    The columns are `file` (its name below the input folder or list), `frame`, `time` in seconds, and `vector` (D,)
    float32. Rows are in the order of the inputs. Each source is first written to the folder `NAME.parts` beside the
    table, so runs resume and share work as in `extract_features`, which describes the other arguments and errors. The
    last process to finish writes the table.

    Args:
        output: A .parquet file.
        size: Short side of the network's input in pixels, or `"original"`; default: 224.
        reading: Which frames of each video are read, and how.

    Returns:
        What this process did. Its `table` is None while other processes have work left, or if all sources failed.
    """
    settings = Settings(net, reading, batch, feature_processor(net, size), "safetensors")
    return run_embedding_job(
        FeatureExtractor(settings, FeatureOptions(keep=(VECTORS,))),
        settings,
        find_sources(inputs),
        Path(output),
        overwrite=overwrite,
        rank=rank,
        world_size=world_size,
        progress=progress,
    )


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


def run_embedding_job(
    extractor: Extractor, settings: Settings, sources: Sources, table: Path, **options: Any
) -> Extraction:
    """Store an extractor's `VECTORS`, `frame_indices` and `timestamps`, and merge them; `options` are as for `run`."""
    check_table(table)
    parts = table.with_suffix(PARTS_SUFFIX)
    result = run(extractor, settings, sources, parts, **options)

    names = dict.fromkeys(source.name for source in sources.items)
    request = {**settings.request, **extractor.request}
    write = partial(_write_table, metadata=as_metadata(request))
    result.table = merge_outputs(table, parts, result, names=names, awaited=names, request=request, write=write)
    return result


def _write_table(path: Path, outputs: Mapping[str, Path], state: str, *, metadata: Mapping[str, str]) -> None:
    """Write the Parquet file; a `WriteTable`. Only one row group is in memory."""
    from pyarrow import parquet

    groups = _row_groups(outputs)
    first = next(groups)
    schema = first.schema.with_metadata({**metadata, STATE: state})
    with parquet.ParquetWriter(path, schema, use_dictionary=["file"]) as writer:
        writer.write_table(first)
        for group in groups:
            writer.write_table(group)


def _row_groups(outputs: Mapping[str, Path]) -> Iterator[Any]:
    """Yield the rows of consecutive sources as Arrow tables."""
    group: dict[str, Mapping[str, np.ndarray]] = {}
    size = 0
    for name, path in outputs.items():
        group[name] = read_arrays(path, lambda _: True)
        size += group[name][VECTORS].nbytes
        if size >= ROW_GROUP_BYTES or len(group) == ROW_GROUP_SOURCES:
            yield _as_arrow(group)
            group = {}
            size = 0
    if group:
        yield _as_arrow(group)


def _as_arrow(group: Mapping[str, Mapping[str, np.ndarray]]) -> Any:
    import pyarrow as pa

    def column(name: str) -> np.ndarray:
        return np.concatenate([arrays[name] for arrays in group.values()])

    # File names may contain bytes that are not UTF-8.
    names = [name.encode(errors="surrogateescape").decode(errors="backslashreplace") for name in group]
    counts = [len(arrays[VECTORS]) for arrays in group.values()]
    vectors = column(VECTORS).astype(np.float32, copy=False)
    return pa.table(
        {
            "file": pa.array(names).take(np.arange(len(names)).repeat(counts)),
            "frame": column("frame_indices"),
            "time": column("timestamps"),
            "vector": pa.FixedSizeListArray.from_arrays(vectors.reshape(-1), vectors.shape[1]),
        }
    )
