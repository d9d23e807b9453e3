"""Features and motion of images and videos, one output file for each."""

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
import torch

from midway_hub._utils.batching import Batcher
from midway_hub.config import normalise_layers
from midway_hub.inference.feature_files import Format
from midway_hub.inference.features import FeatureOptions, Rows, features_of_frames, motion_of_frames
from midway_hub.inference.jobs.arrays import Extractor, Frames, Settings, run
from midway_hub.inference.jobs.runner import Extraction, Progress
from midway_hub.media.clip import Frame, Reading, VideoClip
from midway_hub.media.sources import StrPath, find_motion_sources, find_sources
from midway_hub.models.network import MidwayNetwork, Network, OutputFormat
from midway_hub.processing import MidwayImageProcessor

KEEPABLE = ("last", "cls")
MEASURED = 448
"""Short side in pixels up to which it is measured how long frames take; a single one of 4K may take minutes."""


def extract_features(
    net: MidwayNetwork,
    inputs: StrPath | Sequence[StrPath],
    output: StrPath,
    *,
    layers: Sequence[int] = (),
    keep: Sequence[str] = KEEPABLE,
    network: Network = "teacher",
    output_format: OutputFormat = "grid",
    every: int = 1,
    start: int = 0,
    end: int | None = None,
    batch: int | None = None,
    processor: MidwayImageProcessor | None = None,
    format: Format = "safetensors",
    reader: str = "auto",
    stretch: bool = False,
    overwrite: bool = False,
    rank: int | None = None,
    world_size: int | None = None,
    progress: Callable[[Progress], None] | None = None,
) -> Extraction:
    """Write the features of every image and video to its own file, `OUTPUT/clip.mp4.safetensors`.

    A file of T frames contains `last` (T, D, h, w), or (T, 1+N, D) as tokens; `cls` (T, D); `layer_{i}` shaped like
    `last`; `frame_indices` (T,) int64; and `timestamps` (T,) float64 in seconds since the first frame. Features are
    float32 for a float32 network, else float16. `read_metadata` says how the file was made.

    Finished outputs are skipped, so the same call resumes an interrupted run. Several processes share the
    sources. A batch may span several of them. Only a few batches are in memory, however long a video is.

    Args:
        net: The network, in eval mode, in the precision and on the device to compute with.
        inputs: Images, videos, folders and `.txt` lists, as for `find_sources`.
        output: A folder. For one source it may be a file, which is replaced: .safetensors, .npz, .parquet, or .npy,
            which contains only the first of `last`, `cls` and the layers that is stored.
        layers: Further blocks to store, from 0; negatives count from the last.
        keep: What to store of the last block: `"last"`, `"cls"`, both or neither.
        network: `"teacher"` (plain features) or `"student"`.
        output_format: `"grid"` or `"tokens"`.
        every: Keep every k-th frame of a clip.
        start: Number of the first frame of a clip.
        end: Number of the frame before which a clip stops.
        batch: Frames per forward pass; default: as many as suit the device.
        processor: Turns frames into model input; default: the checkpoint's, which usually keeps the original size and
            pads to whole patches.
        format: Of the files in a folder: `"safetensors"`, `"npz"` or `"parquet"`.
        reader: The video reader, as for `open_video`.
        stretch: Map the range of values of each source to the full scale, as for `open_video`.
        overwrite: Replace outputs that were made with other settings, instead of raising an error.
        rank: Number of this process, from 0; default: from torchrun or srun.
        world_size: Number of processes; default: from torchrun or srun.
        progress: Called as the work proceeds.

    Returns:
        What this process did. A source that cannot be read, or whose results are not finite, is in `failed` with the
        reason, and the others continue.

    Raises:
        ValueError: An option is out of range, or as `find_sources`.
        OutputExistsError: Outputs exist that were made with other settings; raised before any work.
        StorageError: An output cannot be written, as on a full disk.
    """
    wanted = tuple(dict.fromkeys(normalise_layers(layers, net.config.depth)))
    if isinstance(keep, str) or any(name not in KEEPABLE for name in keep):
        raise ValueError(f"keep must be a sequence of names from {', '.join(KEEPABLE)}, got {keep!r}")
    if not keep and not wanted:
        raise ValueError("nothing would be stored: keep is empty and no layers are asked for")
    net.encoder(network)
    if output_format not in ("grid", "tokens"):
        raise ValueError(f"output_format must be 'grid' or 'tokens', got {output_format!r}")
    settings = Settings(
        net, Reading(every, start, end, reader, stretch), batch, processor or net.image_processor, format
    )
    kept = tuple(name for name in KEEPABLE if name in keep)
    job = FeatureExtractor(settings, FeatureOptions(kept, wanted, network, output_format))
    sources = find_sources(inputs)
    return run(job, settings, sources, output, overwrite=overwrite, rank=rank, world_size=world_size, progress=progress)


def extract_motion(
    net: MidwayNetwork,
    inputs: StrPath | Sequence[StrPath],
    output: StrPath,
    *,
    every: int = 1,
    start: int = 0,
    end: int | None = None,
    batch: int | None = None,
    processor: MidwayImageProcessor | None = None,
    format: Format = "safetensors",
    reader: str = "auto",
    stretch: bool = False,
    overwrite: bool = False,
    rank: int | None = None,
    world_size: int | None = None,
    progress: Callable[[Progress], None] | None = None,
) -> Extraction:
    """Write the motion latents of every clip, or of a pair of images, to its own file; `load_motion` reads them.

    A file of P pairs of consecutive kept frames contains `latents_level_{l}` (P, M, Dm) per level; `pairs` (P, 2)
    int64, the source and the target frame; and `timestamps` (P, 2) float64 in seconds since the first frame. Two images
    are one pair with times of 0, in `OUTPUT/A--B.safetensors`. Runs resume and share work as in `extract_features`.

    Args:
        net: A network with dynamics, in eval mode.
        inputs: Clips, or folders and lists of them; or exactly two images of one size. See `find_motion_sources`.
        output: A folder. For one source it may be a file, which is replaced: .safetensors, .npz, .parquet, or .npy,
            which contains only the latents of the finest level.
        every: Keep every k-th frame of a clip. A pair is k frames apart.
        start: Number of the first frame of a clip.
        end: Number of the frame before which a clip stops.
        batch: Frames per forward pass; default: as many as suit the device.
        processor: Turns frames into model input; default: the checkpoint's, which usually keeps the original size and
            pads to whole patches.
        format: Of the files in a folder: `"safetensors"`, `"npz"` or `"parquet"`.
        reader: The video reader, as for `open_video`.
        stretch: Map the range of values of each source to the full scale, as for `open_video`.
        overwrite: Replace outputs that were made with other settings, instead of raising an error.
        rank: Number of this process, from 0; default: from torchrun or srun.
        world_size: Number of processes; default: from torchrun or srun.
        progress: Called as the work proceeds.

    Returns:
        What this process did. A source that cannot be read, or whose results are not finite, is in `failed` with the
        reason, and the others continue.

    Raises:
        ValueError: An option is out of range, the network has no dynamics, or as `find_motion_sources`.
        OutputExistsError: Outputs exist that were made with other settings; raised before any work.
        StorageError: An output cannot be written, as on a full disk.
    """
    net._require_dynamics()
    settings = Settings(
        net, Reading(every, start, end, reader, stretch), batch, processor or net.image_processor, format
    )
    job = _Motion(settings)
    sources = find_motion_sources(inputs)
    return run(job, settings, sources, output, overwrite=overwrite, rank=rank, world_size=world_size, progress=progress)


@torch.inference_mode()
def forecast_features(
    net: MidwayNetwork, video: StrPath, *, batch: int | None = None, limit: float = 60, **reading: Any
) -> tuple[float, int | None]:
    """Measure on its first frames how long the features of a video take at the original size.

    `reading` are the fields of `Reading`.

    Returns:
        Seconds, and the largest short side in pixels at which they take no more than `limit` seconds; None if the
        original size is fast enough, or if no size is.
    """
    with VideoClip.open(Path(video), Reading(**reading)) as clip:
        count = len(clip.numbers)
        frames = [frame.array for frame in islice(clip, Batcher(net.device, batch).size(clip.size))]
    own, patch = min(frames[0].shape[:2]), net.config.patch_size

    def seconds(size: int, some: Sequence[np.ndarray]) -> float:
        started = time.perf_counter()
        pixels = net.image_processor.with_short_side(size)(some)["pixel_values"]
        net.encode(pixels.to(net.device)).cls.cpu()
        return (time.perf_counter() - started) / len(some)

    small, large = max(patch, min(own // 2, MEASURED // 2)), min(own, MEASURED)
    seconds(small, frames[:1])  # the first run is slower than any other
    if seconds(small, frames[:1]) > 0.05:  # else a batch may take about as long as one frame
        frames = frames[:1]
    # Layers take time in proportion to the patches, attention to their square: two measurements tell both shares.
    (few, short), (many, long) = ((size**2, seconds(size, frames)) for size in (small, large))
    square = max(0.0, (long / many - short / few) / (many - few)) if many > few else 0.0
    each = long / many - square * many
    lasts = {size: count * size**2 * (each + square * size**2) for size in (own, *range(2 * patch, own, patch))}
    enough = [size for size, needed in lasts.items() if needed <= limit]
    return lasts[own], None if own in enough else max(enough, default=None)


@dataclass(frozen=True)
class FeatureExtractor(Extractor):
    """The `Extractor` of features."""

    settings: Settings
    options: FeatureOptions

    @property
    def request(self) -> dict[str, Any]:
        options = self.options
        return {"kind": "features", **vars(options), "layers": list(options.layers), "keep": list(options.keep)}

    def count(self, frames: Frames) -> int:
        return len(frames)

    def compute(self, sources: Iterable[Iterable[Frame]]) -> Generator[Iterator[tuple[Frame, Rows]]]:
        settings = self.settings
        batcher = settings.batcher()
        encode = partial(features_of_frames, settings.net, settings.processor, self.options, batcher)
        return batcher.map_clips(encode, sources)

    def rows(self, frames: Frames, results: Iterator[tuple[Frame, Rows]]) -> Iterator[Rows]:
        features = (row for _, row in results)
        return _stored(features, self.settings, timestamps=frames.timestamps, frame_indices=frames.numbers)


@dataclass(frozen=True)
class _Motion(Extractor):
    """The `Extractor` of motion latents."""

    settings: Settings

    @property
    def request(self) -> dict[str, Any]:
        return {"kind": "motion"}

    def count(self, frames: Frames) -> int:
        if len(frames) < 2:
            raise ValueError(
                f"motion needs at least two frames, got {len(frames)} (every={self.settings.reading.every})"
            )
        return len(frames) - 1

    def compute(self, sources: Iterable[Iterable[Frame]]) -> Generator[Iterator[tuple[Frame, Rows | None]]]:
        settings = self.settings
        batcher = settings.batcher()
        return batcher.map_clips(partial(motion_of_frames, settings.net, settings.processor, batcher), sources)

    def rows(self, frames: Frames, results: Iterator[tuple[Frame, Rows | None]]) -> Iterator[Rows]:
        times, numbers = (np.stack([each[:-1], each[1:]], axis=1) for each in (frames.timestamps, frames.numbers))
        latents = (row for _, row in results if row is not None)
        return _stored(latents, self.settings, timestamps=times, pairs=numbers)


def _stored(rows: Iterable[Rows], settings: Settings, **columns: np.ndarray) -> Iterator[Rows]:
    """Convert every row to the stored precision, and add its values of further columns."""
    dtype = settings.stored_dtype
    for position, row in enumerate(rows):
        with np.errstate(over="ignore"):  # what float16 cannot hold is refused when it is stored
            arrays = {name: values.astype(dtype, copy=False) for name, values in row.items()}
        yield arrays | {name: column[position : position + 1] for name, column in columns.items()}
