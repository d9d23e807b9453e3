"""What a job of arrays computes: its settings, the frames of a source, and the interface of the computation."""

from collections.abc import Generator, Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Protocol

import numpy as np

from midway_hub._utils.files.reuse import IDENTITY
from midway_hub.batching import CONSECUTIVE, Batcher, Pairing, check_batch
from midway_hub.inference.core.array_files import FORMATS, Format
from midway_hub.inference.core.sizes import of_one_clip
from midway_hub.inference.features.stages import Rows
from midway_hub.jobs.provenance import reading_request
from midway_hub.media.clip import Clip, Frame, Reading, size_of
from midway_hub.media.inputs import open_source
from midway_hub.media.sources import Source
from midway_hub.media.video import READERS
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.storage.identity import network_identity, network_request

LAYOUT = 1  # goes up when the arrays of an output change their meaning


@dataclass(frozen=True)
class Settings:
    """How frames are read and results stored; `extract_features` describes each field."""

    net: MidwayNetwork
    reading: Reading
    batch: int | None
    processor: MidwayImageProcessor
    format: Format
    apart: float | None = None  # seconds between frames, in place of `reading.every`

    def __post_init__(self) -> None:
        check_batch(self.batch)
        if self.format not in FORMATS:
            raise ValueError(f"format must be one of {', '.join(FORMATS)}, got {self.format!r}")
        if self.reading.reader != "auto" and self.reading.reader not in READERS:
            raise ValueError(f"reader must be one of auto, {', '.join(READERS)}, got {self.reading.reader!r}")
        if self.net.training:
            raise ValueError("the network is in training mode, where results are random; call net.eval() first")

    @cached_property
    def request(self) -> dict[str, Any]:
        """What the result depends on, as plain data; batch size and device change nothing."""
        reading = reading_request(self.reading)
        if self.apart is not None:
            del reading["every"]
            reading["apart"] = self.apart
        return {
            "layout": LAYOUT,
            **network_request(self.net),
            **reading,
            "reader_asked": self.reading.reader,
            "processor": self.processor.to_dict(),
            IDENTITY: {"network": network_identity(self.net)},
        }

    @property
    def stored_dtype(self) -> type[np.floating]:
        return stored_dtype(self.request["dtype"])

    def batcher(self) -> Batcher:
        """Return a batcher that decodes ahead."""
        return Batcher(self.net.device, self.batch, read_ahead=True)


def stored_dtype(precision: str) -> type[np.floating]:
    """Return the type in which the results of a network of some precision are stored."""
    return np.float32 if precision in ("float32", "int8") else np.float16


class Frames:
    """The frames of one source. Iterating decodes them.

    Attributes:
        clip: The open clip.
        numbers: (T,) int64, of the frames in the video.
        timestamps: (T,) float64, their times in seconds since frame 0; 0 for images, and NaN for a clip without times.
        frame_size: (height, width) in pixels of the first frame, once it was read.
    """

    def __init__(self, clip: Clip, settings: Settings, *, is_video: bool) -> None:
        self.frame_size: tuple[int, int] | None = None
        self.clip = clip
        if is_video and settings.apart is not None:
            self.clip = self.clip.part(slice(None, None, max(1, round(settings.apart * self.clip.fps))))
        self.numbers = np.array(self.clip.numbers, dtype=np.int64)
        unknown = np.nan if is_video else 0.0
        self.timestamps = self.clip.timestamps if self.clip.has_times else np.full(len(self), unknown)

    def __len__(self) -> int:
        return len(self.numbers)

    def __iter__(self) -> Iterator[Frame]:
        return self.read(CONSECUTIVE)

    def read(self, pairing: Pairing) -> Iterator[Frame]:
        """Decode the frames in which a pair starts or ends."""
        for frame in of_one_clip(pairing.read(self.clip)):
            self.frame_size = self.frame_size or size_of(frame.pixels)
            yield frame


class Extractor(Protocol):
    """Computes the arrays of sources."""

    @property
    def request(self) -> dict[str, Any]:
        """What the arrays depend on besides the `Settings`, as plain data."""

    @property
    def smaller_with(self) -> Sequence[str]:
        """As `Job.smaller_with`."""
        return ()

    def count(self, frames: Frames) -> int:
        """Return how many rows the frames give; a ValueError refuses too few frames."""

    def compute(self, sources: Iterable[Iterable[Any]]) -> Generator[Iterator[Any]]:
        """Run the network on what `read` returns for each source, and yield an iterator of results for each."""

    def rows(self, frames: Frames, results: Iterator[Any]) -> Iterator[Rows]:
        """Yield the arrays of one source row by row, each with a first axis of length 1."""

    def read(self, frames: Frames) -> Iterable[Any]:
        """Return what the network needs of a source; by default, every frame."""
        return frames

    def open(self, source: Source, reading: Reading) -> Clip:
        """Open a source."""
        return open_source(source, reading)
