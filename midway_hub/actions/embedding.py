"""From videos to clip embeddings: opening the clips, cutting windows, and sampling their frames."""

import logging
import math
import os
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from numbers import Real
from pathlib import Path
from typing import Any, Literal, TypeVar

import numpy as np
import torch

from midway_hub.actions.collection import ClipEntry
from midway_hub.actions.descriptor import PAIRS, describe, extract_frames
from midway_hub.inference.features import Batches
from midway_hub.inference.inputs import open_clip, open_frame_folder
from midway_hub.inference.sizes import Size, of_one_clip, short_side
from midway_hub.media.clip import Clip, Frame, Reading, VideoClip
from midway_hub.media.video import VideoError
from midway_hub.models.network import MidwayNetwork
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.validation import need_finite

MAX_SECONDS = 5.0  # that the sampled frames span; a longer clip is the mean of several sections
TIME_TOLERANCE = 0.5  # seconds by which a trimmed video may differ from its annotation

Part = Literal["both", "appearance", "motion"]
T = TypeVar("T")

logger = logging.getLogger("midway_hub")


@dataclass(frozen=True)
class ClipEncoder:
    """Computes clip embeddings; a ValueError refuses a network without dynamics.

    Attributes:
        net: The network, in eval mode.
        size: Side of the square that frames are resized to, as for `midway_hub.embed_clip`.
    """

    net: MidwayNetwork
    size: Size = None

    def __post_init__(self) -> None:
        self.net._require_dynamics()
        short_side(self.size)

    @property
    def appearance_dim(self) -> int:
        """Number of leading values of an embedding that describe appearance; the others describe motion."""
        return 2 * self.net.config.embed_dim

    def __call__(self, clip: Clip, part: Part = "both") -> np.ndarray:
        """Return the embedding of a clip, of unit length."""
        batches = Batches(square_processor(self.net, short_side(self.size) or min(clip.size)), self.net.device)
        duration = clip.times[-1]
        sections = split_windows(clip, duration / math.ceil(duration / MAX_SECONDS))
        total = 0
        for section in sections:
            frames = extract_frames(self.net, batches.of(of_one_clip(sample_frames(section)), None))
            total = total + torch.cat(describe([*frames], with_latents=not self.net.config.has_warp_dynamics))

        appearance, motion = np.split(np.asarray(total), [self.appearance_dim])
        chosen = {"both": (appearance, motion), "appearance": (appearance,), "motion": (motion,)}[part]
        embedding = np.concatenate([each / max(float(np.linalg.norm(each)), 1e-2) for each in chosen])
        need_finite(embedding, "the embedding")
        return embedding / math.sqrt(len(chosen))


def square_processor(net: MidwayNetwork, side: int) -> MidwayImageProcessor:
    """Return a processor that resizes frames to a square of whole patches, so that all videos cost the same."""
    side = max(1, round(side / net.patch_size)) * net.patch_size
    normalisation: dict[str, Any] = net.image_processor.normalisation.to_dict()
    return MidwayImageProcessor(fit="resize", size=(side, side), multiple=net.patch_size, **normalisation)


def sample_frames(clip: Clip) -> list[Frame]:
    """Read ten frames at equal intervals of time, or all frames of a shorter clip."""
    times = clip.times[:-1]
    positions = np.interp(np.linspace(0, times[-1], PAIRS + 1), times, np.arange(len(times)))
    chosen = sorted({0, *positions.round().astype(int).tolist()})
    return [*map(clip.frame, chosen, clip.read([clip.numbers[position] for position in chosen]))]


def split_windows(clip: Clip, seconds: float | None) -> list[Clip]:
    """Cut a clip into consecutive windows of at least two frames; a rest of less than half a window joins the last."""
    if seconds is None:
        return [clip]
    times = clip.times
    count = len(clip.numbers)
    starts = [0]
    for start in np.searchsorted(times, seconds * np.arange(1, int(times[-1] / seconds + 0.5)) - 1e-6).tolist():
        if starts[-1] + 2 <= start <= count - 2:
            starts.append(start)
    return [clip.part(slice(start, end)) for start, end in pairwise([*starts, count])]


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


def cut_segment(clip: Clip, seconds: tuple[float, float] | None) -> Clip:
    """Return the frames between two times, or all of them if the video was evidently trimmed to these times already.

    Raises:
        ValueError: There are fewer than two frames between them.
    """
    if seconds is None:
        return clip
    start, end = seconds
    duration = clip.time(clip.length if isinstance(clip, VideoClip) else clip.numbers[-1] + 1)
    if duration + TIME_TOLERANCE < end and duration <= end - start + TIME_TOLERANCE:
        return clip
    first, last = np.searchsorted([*map(clip.time, clip.numbers)], np.subtract(seconds, 1e-6)).tolist()
    if last - first < 2:
        raise ValueError(
            f"{clip.files[0]} lasts {duration:.3g} seconds, and has no two frames from {start:g} to {end:g}"
        )
    return clip.part(slice(first, last))


def map_windows(
    function: Callable[[Clip], T],
    entries: Sequence[ClipEntry],
    reading: Reading,
    window: float | None,
    report: Callable[[int, int], None],
) -> Iterator[tuple[ClipEntry, Clip, T]]:
    """Apply a function to every window of every clip; one video is open at a time.

    Args:
        function: Computes the result of a window.
        entries: The clips.
        reading: With `skip_broken`, a clip among several that cannot be read is named in a warning and left out.
        window: Its length in seconds; None for whole clips.
        report: Called with the finished and the total number of clips, or of windows if there is one clip.

    Yields:
        The entry, the window, and its result.

    Raises:
        ValueError: `window` is shorter than two frames, or no clip can be read.
    """
    failures = 0
    for number, entry in enumerate(entries):
        try:
            with open_video_clip(entry.source, reading) as clip:
                if window is not None and round(window * clip.fps) < 2:
                    raise ValueError(f"window={window} is shorter than two frames, {2 / clip.fps:.3g} seconds")
                windows = split_windows(cut_segment(clip, entry.seconds), window)
                for index, each in enumerate(windows):
                    report(*((index, len(windows)) if len(entries) == 1 else (number, len(entries))))
                    yield entry, each, function(each)
        except (OSError, ValueError, VideoError) as error:
            if not reading.skip_broken or len(entries) == 1:
                raise
            logger.warning("skipped %s: %s", entry.path or f"clip {number}", error)
            failures += 1
    if failures == len(entries):
        raise ValueError(f"none of the {len(entries)} videos could be used")
    total = len(windows) if len(entries) == 1 else len(entries)
    report(total, total)


def check_window(window: Any) -> None:
    """Raise a ValueError unless the option `window` is None or a positive number of seconds."""
    if window is not None and (
        isinstance(window, bool) or not isinstance(window, Real) or not 0 < float(window) < math.inf
    ):
        raise ValueError(f"window must be a positive number of seconds, got {window!r}")
