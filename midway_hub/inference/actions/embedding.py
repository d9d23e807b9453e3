"""From videos to clip embeddings: opening the clips, cutting windows, and sampling their frames."""

import logging
import math
import os
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import chain
from numbers import Real
from pathlib import Path
from typing import Any, Literal, cast

import numpy as np
from torch import Tensor

from midway_hub.batching import Batcher, Marked, check_batch
from midway_hub.inference.actions.collection import ClipEntry
from midway_hub.inference.actions.descriptor import FrameDescriptor, describe, frame_features
from midway_hub.inference.core.sizes import Size, of_one_clip, short_side
from midway_hub.media.clip import Clip, Frame, Reading, size_of
from midway_hub.media.inputs import cut_segment, open_clip, open_frame_folder
from midway_hub.media.video import VideoError
from midway_hub.media.video.timing import MissingRateError
from midway_hub.models.layers.clip_pooling import join_sections
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.processing.clip_sampling import (
    NUM_FRAMES,
    sample_positions,
    section_slices,
    square_processor,
    window_slices,
)
from midway_hub.models.processing.validation import need_finite

Part = Literal["both", "appearance", "motion"]
WINDOW = "window (--window)"  # as messages name it

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True, kw_only=True)
class _Sample(Frame):
    """A frame that was sampled from a section of a window."""

    window: Clip
    starts_section: bool
    ends_section: bool
    ends_window: bool


@dataclass(frozen=True)
class ClipEncoder:
    """Computes clip embeddings; a ValueError refuses a network without dynamics.

    Attributes:
        net: The network, in eval mode.
        size: Side of the square that frames are resized to, as for `midway_hub.embed_clip`.
        batch: Frames per forward pass; default: as many as suit the device.
        num_frames: Frames that are sampled from each section of a clip.
    """

    net: MidwayNetwork
    size: Size = None
    batch: int | None = None
    num_frames: int = NUM_FRAMES

    def __post_init__(self) -> None:
        self.net.dynamics_layers()
        short_side(self.size)
        check_batch(self.batch)

    @property
    def appearance_dim(self) -> int:
        """Number of leading values of an embedding that describe appearance; the others describe motion."""
        return 2 * self.net.config.embed_dim

    def __call__(self, clip: Clip, part: Part = "both") -> np.ndarray:
        """Return the embedding of one clip, of unit length."""
        (embedding,) = (row for rows in self.embed_videos([[clip]], part, read_ahead=False) for _, row in rows)
        return embedding

    def embed_videos(
        self, videos: Iterable[Iterable[Clip]], part: Part = "both", *, read_ahead: bool = True
    ) -> Generator[Iterator[tuple[Clip, np.ndarray]]]:
        """Embed the windows of many videos, with batches that span them; see `Batcher.map_clips`.

        Args:
            videos: For each, its windows, such as `read_windows` yields them.
            part: As for `midway_hub.embed_clip`.
            read_ahead: As for `Batcher`.

        Yields:
            For every video, an iterator of its windows with their embeddings (C,) of unit length.
        """
        net = self.net
        batcher = Batcher(net.device, self.batch, read_ahead=read_ahead)

        def resize(images: Tensor) -> Tensor:
            side = short_side(self.size) or min(size_of(images))
            return square_processor(side, net.patch_size, net.image_processor.normalisation)(images)["pixel_values"]

        def encode(frames: Iterable[Marked[Frame]]) -> Iterator[FrameDescriptor]:
            sections = ((cast(_Sample, frame).starts_section, frame) for _, frame in frames)
            return frame_features(net, batcher, batcher.load(resize, sections))

        with closing(batcher.map_clips(encode, (_samples_of(each, self.num_frames) for each in videos))) as encoded:
            for frames in encoded:
                yield self._pooled(cast(Iterator[tuple[_Sample, FrameDescriptor]], frames), part)

    def _pooled(
        self, frames: Iterable[tuple[_Sample, FrameDescriptor]], part: Part
    ) -> Iterator[tuple[Clip, np.ndarray]]:
        """Describe every section, and yield the mean of each window."""
        section = []
        sections = []
        for sample, features in frames:
            section.append(features)
            if sample.ends_section:
                appearance, motion = describe(section, with_latents=not self.net.config.has_warp_dynamics)
                sections.append({"both": (appearance, motion), "appearance": (appearance,), "motion": (motion,)}[part])
                section = []
            if sample.ends_window:
                embedding = join_sections(sections).numpy()
                need_finite(embedding, "the embedding")
                yield sample.window, embedding
                sections = []


def _samples_of(windows: Iterable[Clip], num_frames: int) -> Iterator[_Sample]:
    """Divide every window into sections, and read some frames of each."""
    for window in windows:
        sections = [*map(window.part, section_slices(window.times))]
        for section in sections:
            frames = list(of_one_clip(sample_frames(section, num_frames)))
            for frame in frames:
                yield _Sample(
                    frame.origin,
                    frame.content,
                    window=window,
                    starts_section=frame is frames[0],
                    ends_section=frame is frames[-1],
                    ends_window=frame is frames[-1] and section is sections[-1],
                )


def sample_frames(clip: Clip, num_frames: int = NUM_FRAMES) -> list[Frame]:
    """Read the frames at `sample_positions`."""
    chosen = sample_positions(clip.times, num_frames)
    return [*map(clip.frame, chosen, clip.read([clip.numbers[position] for position in chosen]), strict=True)]


def split_windows(clip: Clip, seconds: float | None) -> list[Clip]:
    """Cut a clip at `window_slices`; without `seconds`, it is one window."""
    return [clip] if seconds is None else [*map(clip.part, window_slices(clip.times, seconds))]


def open_video_clip(source: Any, reading: Reading) -> Clip:
    """Do as `open_clip`, but skip a folder's stray images with a warning; a ValueError refuses a still image."""
    is_folder = isinstance(source, str | os.PathLike) and Path(source).expanduser().is_dir()
    clip = open_frame_folder(Path(source).expanduser(), reading) if is_folder else open_clip(source, reading)
    name = clip.files[0] if clip.files else "the input"
    if len(clip.numbers) < 2:
        clip.close()
        raise ValueError(f"{name} gives only one frame, but motion needs a video; for a still image, use embed")
    if clip.note:
        logger.warning("%s: %s", name, clip.note)
    return clip


def read_windows(entry: ClipEntry, reading: Reading, window: float | None) -> Generator[list[Clip]]:
    """Open a clip, yield the list of its windows once, and close it; `map_windows` describes the errors."""
    with open_video_clip(entry.source, reading) as clip:
        check_window_length(window, clip)
        part = cut_segment(clip, entry.seconds, may_be_trimmed=entry.may_be_trimmed)
        if len(part.numbers) < 2:
            raise ValueError(f"{clip.files[0]} gives only one frame in the seconds {entry.seconds}; motion needs two")
        yield split_windows(part, window)


def map_windows(
    encoder: ClipEncoder,
    entries: Sequence[ClipEntry],
    reading: Reading,
    window: float | None,
    report: Callable[[int, int], None],
    *,
    part: Part = "both",
    look_up: Callable[[Clip], np.ndarray | None] = lambda clip: None,
) -> Iterator[tuple[ClipEntry, Clip, np.ndarray]]:
    """Embed every window of every clip. The videos are decoded while the device works.

    Args:
        encoder: Computes the embeddings.
        entries: The clips.
        reading: With `skip_broken`, a clip among several that cannot be read is named in a warning and left out.
        window: Its length in seconds; None for whole clips.
        report: Called with the finished and the total number of clips, or of windows if there is one clip.
        part: As for `midway_hub.embed_clip`.
        look_up: Returns the embedding of a whole clip if it is known already.

    Yields:
        The entry, the window, and its embedding.

    Raises:
        ValueError: `window` is shorter than two frames, or no clip can be read.
    """
    is_single = len(entries) == 1
    total = len(entries)
    known: dict[int, list[tuple[Clip, np.ndarray]]] = {}

    def unknown_windows(number: int) -> Iterator[Clip]:
        nonlocal total
        for windows in read_windows(entries[number], reading, window):
            total = len(windows) if is_single else total
            if window is None and (embedding := look_up(windows[0])) is not None:
                known[number] = [(windows[0], embedding)]
            else:
                yield from windows

    done = 0
    failures = 0
    from_files = all(isinstance(entry.source, str | os.PathLike) for entry in entries)
    videos = encoder.embed_videos(map(unknown_windows, range(len(entries))), part, read_ahead=from_files)
    with closing(videos):
        for number, (entry, embedded) in enumerate(zip(entries, videos, strict=True)):
            try:
                report(done, total)
                for clip, embedding in chain(embedded, known.pop(number, ())):
                    yield entry, clip, embedding
                    if is_single and done + 1 < total:
                        done += 1
                        report(done, total)
            except (OSError, ValueError, VideoError) as error:
                if not reading.skip_broken or is_single or isinstance(error, MissingRateError):
                    raise
                logger.warning("skipped %s: %s", entry.path or f"clip {number}", error)
                failures += 1
            done += 1
    if failures == len(entries):
        raise ValueError(f"none of the {len(entries)} videos could be used")
    report(total, total)


def check_window_length(window: float | None, clip: Clip) -> None:
    """Raise a ValueError if a window, in seconds, is shorter than two frames of a clip, or if that has no times."""
    if window is None:
        return
    clip.need_times(WINDOW)
    if round(window * clip.fps) < 2:
        raise ValueError(f"window={window} is shorter than two frames, {2 / clip.fps:.3g} seconds")


def check_window(window: Any) -> None:
    """Raise a ValueError unless the option `window` is None or a positive number of seconds."""
    if window is not None and (
        isinstance(window, bool) or not isinstance(window, Real) or not 0 < float(window) < math.inf
    ):
        raise ValueError(f"window must be a positive number of seconds, got {window!r}")
