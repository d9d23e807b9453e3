"""Features and motion of images and videos, one output file for each."""

from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Unpack

import numpy as np

from midway_hub.batching import Pairing
from midway_hub.inference.core.array_files import Format
from midway_hub.inference.features.folders import LATENTS, PAIR_TIMES
from midway_hub.inference.features.stages import (
    FeatureOptions,
    FrameRows,
    Rows,
    by_source,
    feature_processor,
    features_of_frames,
    motion_of_frames,
)
from midway_hub.jobs.disk_forecast import SAMPLE_FPS
from midway_hub.jobs.extractors import Extractor, Frames, Settings
from midway_hub.jobs.feature_folders import FeatureJob
from midway_hub.jobs.feature_inputs import find_inputs
from midway_hub.jobs.file_job import names_a_file
from midway_hub.jobs.job import JobResult, RunOptions
from midway_hub.jobs.pair_spans import PairSpans
from midway_hub.media.clip import Clip, Frame, Reading
from midway_hub.media.inputs import open_source
from midway_hub.media.sources import Inputs, Source, StrPath
from midway_hub.models.network import MidwayNetwork, Network, OutputFormat
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.rules import normalise_layers

KEEPABLE = ("last", "cls")


def extract_features(
    net: MidwayNetwork,
    inputs: Inputs,
    output: StrPath,
    *,
    layers: Sequence[int] = (),
    keep: Sequence[str] = KEEPABLE,
    network: Network = "teacher",
    output_format: OutputFormat = "grid",
    motion: bool = False,
    gap: int | None = None,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    start: int = 0,
    end: int | None = None,
    batch: int | None = None,
    processor: MidwayImageProcessor | None = None,
    format: Format = "safetensors",
    reader: str = "auto",
    stretch: bool = False,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Write the features of every image and video to its own file, `OUTPUT/clip.mp4.safetensors`.

    A file of T frames contains `last` (T, D, h, w), or (T, 1+N, D) as tokens; `cls` (T, D); `layer_{i}` shaped like
    `last`; `frame_indices` (T,) int64; and `timestamps` (T,) float64 in seconds since the first frame. Features are
    float32 for a float32 network, else float16. `read_metadata` says how the file was made.

    Finished outputs are skipped, so the same call resumes an interrupted run. Several processes share the
    sources. A batch may span several of them. Only a few batches are in memory, however long a video is.

    A source fails if the folder already has its frames in an output that belongs to none of the inputs, as after a
    video was moved or renamed. Otherwise a dataset would have that video twice. A warning counts such outputs.

    Args:
        net: The network, in eval mode, in the precision and on the device to compute with.
        inputs: Images, videos, folders and lists, as for `find_clips`. A folder of numbered frames is one clip if a
            list names it, or if any of `motion`, `every`, `sample_fps`, `frame_rate`, `start` and `end` is set.
        output: A folder. For one source it may be a file, which is replaced: .safetensors, .npz, .parquet, or .npy,
            which contains only the first of `last`, `cls` and the layers that is stored.
        layers: Further blocks to store, from 0; negatives count from the last.
        keep: What to store of the last block: `"last"`, `"cls"`, both or neither.
        network: `"teacher"` (plain features) or `"student"`.
        output_format: `"grid"` or `"tokens"`.
        motion: Also store the arrays of `extract_motion`, from the same pass of the encoder. The inputs are then found
            as there, and the times of the pairs are called `pair_timestamps`. For a clip that is too short for a pair,
            these arrays have no rows.
        gap: With `motion`, as for `extract_motion`.
        every: Keep every k-th frame of a clip.
        sample_fps: Instead of `every`, keep the frames that are nearest to so many regular times per second.
        frame_rate: Frames per second of folders of frames and TIFF stacks. Without it, their stored times are NaN.
        start: Number of the first frame of a clip.
        end: Number of the frame before which a clip stops.
        batch: Frames per forward pass; default: as many as suit the device.
        processor: Turns frames into model input; default: that of `midway_hub.features`.
        format: Of the files in a folder: `"safetensors"`, `"npz"` or `"parquet"`.
        reader: The video reader, as for `open_video`.
        stretch: Map the range of values of each source to the full scale, as for `open_video`.
        overwrite: Replace outputs that were made with other settings, instead of raising an error.
        **running: As for `run_job`.

    Returns:
        What this process did. A source that cannot be read, or whose results are not finite, is in `failed` with the
        reason, and the others continue.

    Raises:
        ValueError: An option is out of range, or as `find_inputs`.
        OutputExistsError: The folder has outputs that were made with other settings; raised before any work.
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
    if gap is not None and not motion:
        raise ValueError(f"gap={gap!r} (--gap) applies to motion latents; add motion=True (--motion)")
    if motion and (Path(output).suffix.lower()[1:] if names_a_file(output) else format) in ("npy", "parquet"):
        raise ValueError(
            f"features and latents differ in their number of rows, so {output} cannot store both as .npy or .parquet; "
            "use safetensors or npz"
        )

    reading = Reading(every, start, end, reader, stretch, sample_fps=sample_fps, frame_rate=frame_rate)
    settings = Settings(net, reading, batch, processor or feature_processor(net, None), format)
    options = FeatureOptions(tuple(name for name in KEEPABLE if name in keep), wanted, network, output_format)
    job = MotionExtractor(settings, gap, options) if motion else EncoderExtractor(settings, options)
    sources = find_inputs(inputs, reading, motion=motion)
    return FeatureJob(job, settings, sources, output, overwrite=overwrite).run(**running)


def extract_motion(
    net: MidwayNetwork,
    inputs: Inputs,
    output: StrPath,
    *,
    gap: int | None = None,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    start: int = 0,
    end: int | None = None,
    batch: int | None = None,
    processor: MidwayImageProcessor | None = None,
    format: Format = "safetensors",
    reader: str = "auto",
    stretch: bool = False,
    overwrite: bool = False,
    **running: Unpack[RunOptions],
) -> JobResult:
    """Write the motion latents of every clip, or of a pair of images, to its own file; `load_motion` reads them.

    A file of P pairs of frames contains `latents_level_{l}` (P, M, Dm) per level; `pairs` (P, 2)
    int64, the source and the target frame; and `timestamps` (P, 2) float64 in seconds since the first frame. Two images
    are one pair with times of 0, in `OUTPUT/A--B.safetensors`. Runs resume and share work as in `extract_features`.

    Args:
        net: A network with dynamics, in eval mode.
        inputs: Clips, or folders and lists of them; or exactly two images of one size. See `find_clips`.
        output: A folder. For one source it may be a file, which is replaced: .safetensors, .npz, .parquet, or .npy,
            which contains only the latents of the finest level.
        gap: Frames from the first of a pair to its second; default: `every`.
        every: Start a pair in every k-th frame of a clip.
        sample_fps: Instead of `every`, use the frames that are nearest to so many regular times per second. `gap`
            then counts these.
        frame_rate: Frames per second of folders of frames and TIFF stacks. Without it, their stored times are NaN.
        start: Number of the first frame of a clip.
        end: Number of the frame before which a clip stops.
        batch: Frames per forward pass; default: as many as suit the device.
        processor: Turns frames into model input; default: that of `midway_hub.features`.
        format: Of the files in a folder: `"safetensors"`, `"npz"` or `"parquet"`.
        reader: The video reader, as for `open_video`.
        stretch: Map the range of values of each source to the full scale, as for `open_video`.
        overwrite: Replace outputs that were made with other settings, instead of raising an error.
        **running: As for `run_job`.

    Returns:
        What this process did. A source that cannot be read, or whose results are not finite, is in `failed` with the
        reason, and the others continue.

    Raises:
        ValueError: An option is out of range, the network has no dynamics, or as `find_inputs`.
        OutputExistsError: The folder has outputs that were made with other settings; raised before any work.
        StorageError: An output cannot be written, as on a full disk.
    """
    reading = Reading(every, start, end, reader, stretch, sample_fps=sample_fps, frame_rate=frame_rate)
    settings = Settings(net, reading, batch, processor or feature_processor(net, None), format)
    job = MotionExtractor(settings, gap)
    sources = find_inputs(inputs, reading, motion=True)
    return FeatureJob(job, settings, sources, output, overwrite=overwrite).run(**running)


@dataclass(frozen=True)
class EncoderExtractor(Extractor):
    """The `Extractor` of features."""

    settings: Settings
    options: FeatureOptions

    @property
    def request(self) -> dict[str, Any]:
        options = self.options
        return {"kind": "features", **vars(options), "layers": list(options.layers), "keep": list(options.keep)}

    @property
    def smaller_with(self) -> Sequence[str]:
        return _smaller_with(self.settings, self.options)

    def count(self, frames: Frames) -> int:
        return len(frames)

    def compute(self, sources: Iterable[Iterable[Frame]]) -> Generator[Iterator[tuple[Frame, Rows]]]:
        settings = self.settings
        batcher = settings.batcher()
        encode = partial(features_of_frames, settings.net, settings.processor, self.options, batcher)
        return batcher.map_clips(encode, sources)

    def rows(self, frames: Frames, results: Iterator[tuple[Frame, Rows]]) -> Iterator[Rows]:
        for position, (_, features) in enumerate(results):
            yield _stored(features, self.settings) | _frame_columns(frames, position)


class MotionExtractor(Extractor):
    """The `Extractor` of motion latents, and of the `features` of the frames in which their pairs start."""

    def __init__(self, settings: Settings, gap: int | None, features: FeatureOptions | None = None) -> None:
        settings.net.dynamics_layers()
        self.settings = settings
        self.features = features
        self.pairing, self.reading = Pairing.of(settings.reading, gap)
        self.gap = settings.reading.every if gap is None else gap
        self.spans = PairSpans()

    @property
    def request(self) -> dict[str, Any]:
        gap = {} if self.gap == self.settings.reading.every else {"gap": self.gap}
        if self.features is None:
            return {"kind": "motion", **gap}
        return {**EncoderExtractor(self.settings, self.features).request, "motion": True, **gap}

    @property
    def smaller_with(self) -> Sequence[str]:
        return _smaller_with(self.settings, self.features)

    def open(self, source: Source, reading: Reading) -> Clip:
        return open_source(source, self.reading)

    def count(self, frames: Frames) -> int:
        if self.features is not None:
            return len(range(0, len(frames), self.pairing.stride))
        pairs = len(self.pairing.sources(frames.clip).numbers)
        if not pairs:
            advice = "a higher --sample-fps or a smaller" if self.reading.sample_fps else "a smaller --every or"
            raise ValueError(f"motion needs two frames that are {self.gap} apart; use a longer clip, or {advice} --gap")
        return pairs

    def read(self, frames: Frames) -> Iterable[Frame]:
        return frames.read(self.pairing)

    def compute(self, sources: Iterable[Iterable[Frame]]) -> Generator[Iterator[tuple[Frame, FrameRows]]]:
        settings = self.settings
        batcher = settings.batcher()
        options: dict[str, Any] = {"pairing": self.pairing, "features": self.features}
        compute = partial(motion_of_frames, settings.net, settings.processor, batcher, **options)
        return batcher.map_clips(compute, sources)

    def rows(self, frames: Frames, results: Iterator[tuple[Frame, FrameRows]]) -> Iterator[Rows]:
        times = "timestamps" if self.features is None else PAIR_TIMES
        self.spans.add(frames.clip, self.pairing)
        for index, (_, (features, latents, _)) in enumerate(by_source(results, self.pairing)):
            position = index * self.pairing.stride
            rows: dict[str, np.ndarray] = {}
            if features:
                rows |= _stored(features, self.settings) | _frame_columns(frames, position)
            if latents is not None:
                pair = np.array([[position, position + self.pairing.offset]])
                rows |= _stored(latents, self.settings) | {
                    times: frames.timestamps[pair],
                    "pairs": frames.numbers[pair],
                }
            elif index == 0:
                rows |= self._no_pairs()
            if rows:
                yield rows

    def _no_pairs(self) -> Rows:
        """Return the arrays of pairs without any rows, for a clip that is too short for a pair."""
        config = self.settings.net.config
        latents = np.empty((0, config.num_motion_tokens, config.motion_dim), self.settings.stored_dtype)
        rows = {f"{LATENTS}{level}": latents for level in config.levels}
        return rows | {PAIR_TIMES: np.empty((0, 2), np.float64), "pairs": np.empty((0, 2), np.int64)}


def _smaller_with(settings: Settings, features: FeatureOptions | None) -> list[str]:
    keep = ["--keep cls"] if features and "last" in features.keep else []
    dtype = ["--dtype float16"] if settings.stored_dtype is np.float32 else []
    return [SAMPLE_FPS, *keep, *dtype]


def _frame_columns(frames: Frames, position: int) -> dict[str, np.ndarray]:
    return {"timestamps": frames.timestamps[[position]], "frame_indices": frames.numbers[[position]]}


def _stored(rows: Rows, settings: Settings) -> dict[str, np.ndarray]:
    """Convert arrays to the stored precision."""
    with np.errstate(over="ignore"):  # what float16 cannot hold is refused when it is stored
        return {name: values.astype(settings.stored_dtype, copy=False) for name, values in rows.items()}
