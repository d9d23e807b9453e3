"""The embeddings of many whole clips, as one Parquet table."""

from collections.abc import Generator, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Unpack, get_args

import numpy as np

from midway_hub.inference.actions.descriptor import DESCRIPTOR
from midway_hub.inference.actions.embedding import (
    WINDOW,
    ClipEncoder,
    Part,
    check_window,
    check_window_length,
    split_windows,
)
from midway_hub.inference.core.sizes import Size, short_side
from midway_hub.inference.features.stages import Rows
from midway_hub.jobs.embeddings import VECTORS, run_embedding_job
from midway_hub.jobs.extractors import Extractor, Frames, Settings
from midway_hub.jobs.job import JobResult, RunOptions
from midway_hub.media.clip import ALL_FRAMES, Clip, Reading
from midway_hub.media.inputs import check_times
from midway_hub.media.sources import CLIPS, TABLE_ROWS, Inputs, StrPath, find_clips
from midway_hub.models.network import MidwayNetwork


def extract_clip_embeddings(
    net: MidwayNetwork,
    inputs: Inputs,
    output: StrPath,
    *,
    window: float | None = None,
    part: Part = "both",
    size: Size = None,
    reading: Reading = ALL_FRAMES,
    batch: int | None = None,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Write the embedding of every clip, as `midway_hub.embed_clip` computes it, to one Parquet table.

    The table has a row for each clip or window, whose `frame` and `time` are those of its start. Everything else is as
    in `extract_embeddings`.

    Args:
        inputs: Videos, folders of frames, and folders or lists of them.
        window: Cut each video into windows of this many seconds.
        part: `"appearance"`, `"motion"`, or `"both"` in this order.
        size: Side in pixels of the square that frames are resized to; default: 224.

    Raises:
        ValueError: The inputs are still images, or the network has no dynamics; and as `extract_features`.
    """
    if part not in get_args(Part):
        raise ValueError(f"part must be one of {', '.join(get_args(Part))}, got {part!r}")
    check_window(window)
    sources = find_clips(inputs, (*CLIPS, *TABLE_ROWS))
    check_times(sources.items, reading, WINDOW if window else "")
    return run_embedding_job(
        _ClipExtractor(ClipEncoder(net, size, batch), window, part),
        Settings(net, reading, batch, net.image_processor, "safetensors"),
        sources,
        Path(output),
        overwrite=overwrite,
        **running,
    )


@dataclass(frozen=True)
class _ClipExtractor(Extractor):
    """The `Extractor` of clip embeddings."""

    encoder: ClipEncoder
    window: float | None
    part: Part

    @property
    def request(self) -> dict[str, Any]:
        size = short_side(self.encoder.size)
        return {"kind": "clips", "descriptor": DESCRIPTOR, "size": size, "window": self.window, "part": self.part}

    def count(self, frames: Frames) -> int:
        return len(self.read(frames))

    def read(self, frames: Frames) -> list[Clip]:
        clip = frames.clip
        if len(frames) < 2:
            raise ValueError(f"a clip needs at least two frames, got {len(frames)}; for a still image, use embed")
        check_window_length(self.window, clip)
        return split_windows(clip, self.window)

    def compute(self, sources: Iterable[Iterable[Clip]]) -> Generator[Iterator[tuple[Clip, np.ndarray]]]:
        return self.encoder.embed_videos(sources, self.part)

    def rows(self, frames: Frames, results: Iterator[tuple[Clip, np.ndarray]]) -> Iterator[Rows]:
        for window, embedding in results:
            first = window.numbers[0]
            yield {
                VECTORS: embedding[None].astype(np.float32),
                "frame_indices": np.array([first], dtype=np.int64),
                "timestamps": np.array([window.time(first)], dtype=np.float64),
            }
