"""Select a diverse subset of an index's videos or moments (k-center), and cut moments out."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Literal

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.hashes import file_crc
from midway_hub._utils.files.names import name_with_suffix
from midway_hub._utils.files.shared_paths import stored_name
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.inference.retrieval.index import STILL, MomentIndex
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video

DUPLICATE = 0.95  # cosine similarity from which two videos count as near-duplicates
CUT = 0.1  # tolerance in seconds when a moment is cut at whole frames
OVERLAP_TOLERANCE = 1e-6  # seconds by which consecutive windows may overlap through rounding


@dataclass(frozen=True)
class Candidate:
    """A video, or a moment of one, and whether it was selected."""

    video: str  # its path
    start: float  # in seconds
    end: float  # in seconds
    # Why it was left out, as `--json` prints it: empty if it was selected, and `gone` if its file is missing.
    reason: Literal["", "still", "gone", "near-duplicate", "not needed"] = ""
    nearest: int | None = None  # if left out, the index of the most similar selected one; None if still or missing
    similarity: float = 0.0  # cosine similarity to that one


def curate(
    index: MomentIndex, keep: float, *, moments: bool = False, progress: Progress = no_progress
) -> list[Candidate]:
    """Select a fraction that is as diverse as possible: always the least similar to all selected before (k-center).

    Returns the kept ones first, in the order of selection, then the others. Fewer are kept if the rest are still,
    near-duplicates or missing. With `moments`, selects among windows that do not overlap, instead of whole videos.
    """
    if not 0 < keep <= 1:
        raise ValueError(f"keep must be a fraction above 0 and at most 1, such as 0.2, got {keep:g}")
    vectors, items = _moments(index) if moments else _videos(index)
    exists = {video: Path(video).exists() for video in index.videos}
    usable = (vectors.abs().amax(dim=1) > 0) & torch.tensor([exists[item.video] for item in items])
    if not usable.any():
        raise ValueError(
            "nothing to select: every video in this index is static or missing. Index videos with motion, using a "
            "checkpoint with dynamics"
        )

    rows = usable.nonzero()[:, 0]
    chosen, nearest, similarity = farthest_first(vectors[rows], max(1, round(keep * len(vectors))), progress=progress)
    kept = {row: items[row] for row in rows[chosen].tolist()}
    redundant = [
        replace(
            items[row],
            reason="near-duplicate" if cosine >= DUPLICATE else "not needed",
            nearest=position,
            similarity=cosine,
        )
        for row, position, cosine in zip(rows.tolist(), nearest.tolist(), similarity.tolist(), strict=True)
        if row not in kept
    ]
    unusable = [
        replace(item, reason="still" if exists[item.video] else "gone")
        for item, is_usable in zip(items, usable.tolist(), strict=True)
        if not is_usable
    ]
    return [*kept.values(), *redundant, *unusable]


def farthest_first(
    vectors: Tensor, count: int, *, progress: Progress = no_progress
) -> tuple[list[int], Tensor, Tensor]:
    """Select rows (N, D) of norm 1 by farthest-first traversal (Gonzalez, 1985), from the one nearest to their mean.

    Returns:
        The selected rows, fewer than `count` if all others are near-duplicates; for every row the position among them
        of the most similar one, (N,), and its cosine, (N,).
    """
    chosen = [int((vectors @ vectors.mean(dim=0)).argmax())]
    nearest = torch.zeros(len(vectors), dtype=torch.int64)
    similarity = vectors @ vectors[chosen[0]]
    while len(chosen) < min(count, len(vectors)) and similarity.min() < DUPLICATE:
        farthest = int(similarity.argmin())
        cosines = vectors @ vectors[farthest]
        nearest[cosines > similarity] = len(chosen)
        similarity = torch.maximum(similarity, cosines)
        chosen.append(farthest)
        progress("choosing", len(chosen), count)
    return chosen, nearest, similarity


def cut_out(
    kept: list[Candidate],
    folder: Path,
    *,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> Iterator[Path]:
    """Write moments as videos of their own, at full resolution, and yield the files.

    A clip is named after its video, the video's checksum and its times. An existing clip is not written again.
    """
    folder.mkdir(parents=True, exist_ok=True)
    checksum = cache(file_crc)
    for number, moment in enumerate(sorted(kept, key=lambda each: (each.video, each.start))):
        source = Path(moment.video)
        digits = "08.2f" if moment.end - moment.start >= CUT else "012.6f"  # moments of high-speed footage
        version = f"{checksum(source):08x}{'-stretched' if stretch else ''}"
        suffix = f"-{version}-{moment.start:{digits}}-{moment.end:{digits}}.mp4"
        path = folder / name_with_suffix(source.stem, suffix, folder)
        if not path.exists():
            with open_video(source, reader=reader, stretch=stretch) as video:
                first, times = _frames_within(np.append(video.timestamps, video.duration), moment.start, moment.end)
                frames = (frame for _, some in video.iterate(first, first + len(times) - 1) for frame in some)
                write_video(path, frames, fps=video.fps, shown_at=times, pixel_aspect=video.index.pixel_aspect)
        progress("extracting clips", number + 1, len(kept))
        yield path


def _frames_within(times: np.ndarray, start: float, end: float) -> tuple[int, np.ndarray]:
    """Return the first frame shown between two times, and the times (n + 1,) of it, the others, and the end.

    `times` (frames + 1,) are those of the whole video, in seconds; a start or end within 0.1 s of one is moved to it.
    """
    start, end = _snap(start, times), _snap(end, times)
    first = int(np.searchsorted(times, start, side="right")) - 1
    return first, times[first : int(np.searchsorted(times, end)) + 1].clip(start, end)


def _snap(time: float, frame_times: np.ndarray) -> float:
    """Move a time to that of the nearest frame, if this is within `CUT`."""
    nearest = frame_times[np.abs(frame_times - time).argmin()]
    return nearest if abs(nearest - time) <= CUT else time


def write_list(videos: list[str], path: Path) -> None:
    """Write a .txt list of videos, one path per line, relative to the list."""
    if path.suffix.lower() != ".txt":
        raise ValueError(f"the video list must be a .txt file, got {path}")
    if broken := [video for video in videos if "\n" in video or "\r" in video]:
        raise ValueError(f"{broken[0]!r} has a line break in its name and cannot be written to a list; rename it")
    lines = [stored_name(video, path.parent) for video in videos]
    with whole_file(path) as partial:
        partial.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def _videos(index: MomentIndex) -> tuple[Tensor, list[Candidate]]:
    """Describe whole videos by the mean of their moving windows; zero where more than half of them are still."""
    count = len(index.videos)
    is_moving = index.strength >= STILL
    vectors = torch.zeros(count, index.motion.shape[1] + index.looks.shape[1])
    vectors.index_add_(0, index.video, _joint(index) * is_moving[:, None])
    vectors[2 * index.video[is_moving].bincount(minlength=count) < index.video.bincount(minlength=count)] = 0

    ends = torch.zeros(count, dtype=torch.float64).scatter_reduce_(0, index.video, index.seconds[:, 1], "amax")
    videos = [Candidate(video, 0.0, end) for video, end in zip(index.videos, ends.tolist(), strict=True)]
    return F.normalize(vectors, dim=-1), videos


def _moments(index: MomentIndex) -> tuple[Tensor, list[Candidate]]:
    """Return windows that do not overlap, from the start of every video; zero vectors where nothing moves."""
    moments: dict[int, Candidate] = {}  # by row of the index
    covered_until = [-np.inf] * len(index.videos)  # seconds
    for row, (video, (start, end)) in enumerate(zip(index.video.tolist(), index.seconds.tolist(), strict=True)):
        if start >= covered_until[video] - OVERLAP_TOLERANCE:
            moments[row] = Candidate(index.videos[video], start, end)
            covered_until[video] = end
    vectors = _joint(index) * (index.strength >= STILL)[:, None]
    return vectors[list(moments)], list(moments.values())


def _joint(index: MomentIndex) -> Tensor:
    """Concatenate motion and appearance, so that a cosine is the mean of both."""
    return F.normalize(torch.cat([index.motion, index.looks], dim=1), dim=-1)
