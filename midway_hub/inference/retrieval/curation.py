"""Select a diverse subset of an index's videos or moments (k-center), and cut moments out."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import Literal

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.hashes import file_crc
from midway_hub._utils.files.shared_paths import with_relative_paths
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.inference.retrieval.index import STILL, MomentIndex, unit
from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.migrations.cut_clips import earlier_clip_prefixes

DUPLICATE = 0.95  # cosine similarity from which two videos count as near-duplicates
CUT = 0.1  # tolerance in seconds when a moment is cut at whole frames

Why = Literal["", "still", "gone", "near-duplicate", "not needed"]


@dataclass(frozen=True)
class Judged:
    """A video, or a moment of one, that was kept or left out."""

    video: str  # its path
    start: float  # in seconds
    end: float  # in seconds
    why: Why = ""  # why it was left out; empty for what is kept
    like: int | None = None  # if left out, the index of the most similar kept one; None for still and missing ones
    likeness: float = 0.0  # cosine similarity to it


def curate(index: MomentIndex, keep: float, *, moments: bool = False, progress: Progress = no_progress) -> list[Judged]:
    """Select a share that is as diverse as possible: always the least similar to all selected before (k-center).

    Returns the kept ones first, in the order of selection, then the others. Fewer are kept if the rest are still,
    near-duplicates or missing. With `moments`, selects among windows that do not overlap, instead of whole videos.
    """
    if not 0 < keep <= 1:
        raise ValueError(f"keep must be a fraction above 0 and at most 1, such as 0.2, got {keep:g}")
    vectors, items = _moments(index) if moments else _videos(index)
    there = {video: Path(video).exists() for video in index.videos}
    usable = (vectors.abs().amax(dim=1) > 0) & torch.tensor([there[item.video] for item in items])
    if not usable.any():
        raise ValueError(
            "nothing to select: every video in this index is static or missing. Index videos with motion, using a "
            "checkpoint with dynamics"
        )
    rows = usable.nonzero()[:, 0]
    chosen, like, likeness = farthest_first(vectors[rows], max(1, round(keep * len(vectors))), progress=progress)
    kept = [int(rows[row]) for row in chosen]
    selected = set(kept)
    left = [
        replace(items[row], why="near-duplicate" if near >= DUPLICATE else "not needed", like=nearest, likeness=near)
        for row, nearest, near in zip(rows.tolist(), like.tolist(), likeness.tolist(), strict=True)
        if row not in selected
    ]
    for row in (~usable).nonzero()[:, 0].tolist():
        left.append(replace(items[row], why="still" if there[items[row].video] else "gone"))
    return [items[row] for row in kept] + left


def farthest_first(
    vectors: Tensor, count: int, *, progress: Progress = no_progress
) -> tuple[list[int], Tensor, Tensor]:
    """Select rows (N, D) of norm 1 by farthest-first traversal (Gonzalez, 1985), from the one nearest to their mean.

    Returns:
        The selected rows, fewer than `count` if all others are near-duplicates; for every row the position among them
        of the most similar one, (N,), and its cosine, (N,).
    """
    chosen = [int((vectors @ vectors.mean(dim=0)).argmax())]
    likeness, like = vectors @ vectors[chosen[0]], torch.zeros(len(vectors), dtype=torch.int64)
    while len(chosen) < min(count, len(vectors)):
        farthest = int(likeness.argmin())
        if likeness[farthest] >= DUPLICATE:
            break
        near = vectors @ vectors[farthest]
        like[near > likeness] = len(chosen)
        likeness = torch.maximum(likeness, near)
        chosen.append(farthest)
        progress("choosing", len(chosen), count)
    return chosen, like, likeness


def cut_out(
    kept: list[Judged],
    folder: Path,
    *,
    indexed: Iterable[str] = (),
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> Iterator[Path]:
    """Write moments as videos of their own, at full resolution, and yield the files.

    A clip is named after its video, the video's checksum and its times. An existing clip is not written again.

    Args:
        indexed: All videos of the index, to recognise the clips that earlier releases cut from them.
    """
    folder.mkdir(parents=True, exist_ok=True)
    earlier_prefixes = earlier_clip_prefixes(indexed)
    checksum = cache(file_crc)
    for number, moment in enumerate(sorted(kept, key=lambda each: (each.video, each.start))):
        source = Path(moment.video)
        digits = "08.2f" if moment.end - moment.start >= CUT else "012.6f"  # moments of high-speed footage
        suffix = f"-{moment.start:{digits}}-{moment.end:{digits}}.mp4"
        path = folder / f"{earlier_prefixes.get(moment.video)}{suffix}"
        if moment.video not in earlier_prefixes or not path.exists():
            path = folder / f"{source.stem}-{checksum(source):08x}{'-stretched' if stretch else ''}{suffix}"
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
    nearest = [times[np.abs(times - each).argmin()] for each in (start, end)]
    start, end = (near if abs(near - each) <= CUT else each for near, each in zip(nearest, (start, end), strict=True))
    first = int(np.searchsorted(times, start, side="right")) - 1
    return first, times[first : int(np.searchsorted(times, end)) + 1].clip(start, end)


def write_list(videos: list[str], path: Path) -> None:
    """Write a .txt list of videos, one path per line, relative to the list."""
    if path.suffix.lower() != ".txt":
        raise ValueError(f"the video list must be a .txt file, got {path}")
    if broken := [video for video in videos if "\n" in video or "\r" in video]:
        raise ValueError(f"{broken[0]!r} has a line break in its name and cannot be written to a list; rename it")
    lines = with_relative_paths(videos, path.parent)
    with whole_file(path) as partial:
        partial.write_text("".join(f"{line}\n" for line in lines), encoding="utf-8")


def _videos(index: MomentIndex) -> tuple[Tensor, list[Judged]]:
    """Describe whole videos by the mean of their moving windows; zero where more than half of them are still."""
    count, moving = len(index.videos), (index.strength >= STILL).float()
    vectors = torch.zeros(count, index.motion.shape[1] + index.looks.shape[1])
    vectors.index_add_(0, index.video, _joint(index) * moving[:, None])
    windows, moved = (torch.zeros(count).index_add_(0, index.video, each) for each in (torch.ones_like(moving), moving))
    vectors[moved * 2 < windows] = 0
    ends = torch.zeros(count, dtype=torch.float64).scatter_reduce_(0, index.video, index.seconds[:, 1], "amax")
    return unit(vectors), [Judged(video, 0.0, end) for video, end in zip(index.videos, ends.tolist(), strict=True)]


def _moments(index: MomentIndex) -> tuple[Tensor, list[Judged]]:
    """Return windows that do not overlap, from the start of every video; zero vectors where nothing moves."""
    rows, last = list[int](), (-1, 0.0)
    for row, (video, (start, end)) in enumerate(zip(index.video.tolist(), index.seconds.tolist(), strict=True)):
        if video != last[0] or start >= last[1] - 1e-6:
            rows.append(row)
            last = (video, end)
    vectors = _joint(index)[rows] * (index.strength[rows] >= STILL)[:, None]
    return vectors, [Judged(index.videos[int(index.video[row])], *index.seconds[row].tolist()) for row in rows]


def _joint(index: MomentIndex) -> Tensor:
    """Concatenate motion and appearance, so that a cosine is the mean of both."""
    return unit(torch.cat([index.motion, index.looks], dim=1))
