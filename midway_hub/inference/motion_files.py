"""Reading the files of motion latents that `extract_motion` writes."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np

from midway_hub.inference.feature_files import find_extracted, read_arrays
from midway_hub.media.sources import StrPath

LATENTS = "latents_level_"  # begins the name of each level's array


@dataclass(frozen=True)
class MotionTable:
    """Motion latents of pairs of frames, one row each, ordered by file name and pair.

    Attributes:
        sources: For each of the n rows, the name of its clip, or `A--B` for two images.
        pairs: (n, 2) int64, numbers of the source frame and the target frame.
        timestamps: (n, 2) float64, their times in seconds since the first frame; 0 for images.
        latents: (n, M, Dm) by level, coarse to fine.
    """

    sources: tuple[str, ...]
    pairs: np.ndarray
    timestamps: np.ndarray
    latents: dict[int, np.ndarray]

    def __len__(self) -> int:
        return len(self.sources)


def load_motion(folder: StrPath) -> MotionTable:
    """Read what `extract_motion` (`midway-hub motion`) wrote as one table.

    Args:
        folder: Its output folder, or one of its files.

    Returns:
        One row per pair of frames.

    Raises:
        FileNotFoundError: There is no such folder.
        ValueError: It contains no motion latents, or those of different networks or settings.
    """
    files = find_extracted(Path(folder), "motion")
    parts = [read_arrays(file.path, lambda name: name != "metadata") for file in files]
    columns = {name: np.concatenate([part[name] for part in parts]) for name in parts[0]}
    levels = sorted((int(name.removeprefix(LATENTS)) for name in columns if name.startswith(LATENTS)), reverse=True)
    return MotionTable(
        sources=tuple(file.source for file, part in zip(files, parts, strict=True) for _ in part["pairs"]),
        pairs=columns["pairs"],
        timestamps=columns["timestamps"],
        latents={level: columns[f"{LATENTS}{level}"] for level in levels},
    )
