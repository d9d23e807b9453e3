"""The path of a video's motion latents over time: `midway-hub trajectories`."""

from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import numpy as np
import torch

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.analysis.pca import MotionPath, motion_path
from midway_hub.batching import Batcher
from midway_hub.inference.core.collecting import with_progress
from midway_hub.inference.core.latent_drawing import MOST_MOMENTS, plot_trajectories, similar_moments
from midway_hub.inference.core.sizes import Size, of_one_clip
from midway_hub.inference.core.writer import joined_notes
from midway_hub.inference.features.folders import LATENTS
from midway_hub.inference.features.stages import feature_processor, motion_of_frames
from midway_hub.media.clip import Reading, VideoClip
from midway_hub.media.outputs import check_places, checked_picture, save_picture
from midway_hub.models.network import MidwayNetwork


def write_trajectories(
    net: MidwayNetwork,
    video: str | Path,
    out: str | Path,
    *,
    every: int = 1,
    sample_fps: float | None = None,
    frame_rate: float | None = None,
    size: Size = None,
    reader: str = "auto",
    stretch: bool = False,
    progress: Progress = no_progress,
) -> dict[str, Any]:
    """Plot the path of a video's motion latents, level by level, and which of its steps have similar motion.

    A moment is the step from one kept frame to the next. `out` is an image (.png .jpg .webp), a row per level; the
    other arguments are those of `midway_hub.motion`, which returns only the finest of these levels.

    Returns:
        Per moment its frames and seconds; per level the moments' coordinates, each component's share of the variance,
        the nearest moment at least 0.25 s away with its distance, and the distance to the next moment.

    Raises:
        ValueError: An unknown extension, fewer than three frames, too many of them, or no dynamics.
    """
    destination = checked_picture(out)
    reading = Reading(every, reader=reader, stretch=stretch, sample_fps=sample_fps, frame_rate=frame_rate)
    with VideoClip.open(video, reading) as clip:
        check_places(clip.files, [out])
        total = len(clip.numbers) - 1
        if total < 2:
            raise ValueError(f"{video} gives {total + 1} frames; a trajectory needs at least 3")
        if total > MOST_MOMENTS:
            raise ValueError(f"{video} has {total} frame pairs, more than {MOST_MOMENTS}; use --every or --sample-fps")
        batcher = Batcher.for_frames(clip, net.device, None)
        compute = partial(motion_of_frames, net, feature_processor(net, size), batcher)
        pairs = (rows.latents for _, rows in batcher.map_clip(compute, of_one_clip(clip)) if rows.latents is not None)
        latents = [*with_progress(pairs, "motion", total, progress)]
    seconds = clip.times[:-1].tolist()
    paths = {
        level: motion_path(torch.from_numpy(np.concatenate([pair[f"{LATENTS}{level}"] for pair in latents])))
        for level in net.config.levels
    }
    save_picture(plot_trajectories(paths, seconds, clip.fps), destination)
    moments = [
        {"frames": list(pair), "seconds": [round(seconds[number], 9), round(seconds[number + 1], 9)]}
        for number, pair in enumerate(pairwise(clip.numbers))
    ]
    levels = [_path_facts(level, path, similar_moments(path, clip.fps).tolist()) for level, path in paths.items()]
    return {"out": str(out), "moments": moments, "levels": levels, **joined_notes(clip.note)}


def _path_facts(level: int, path: MotionPath, nearest: list[int]) -> dict[str, Any]:
    return {
        "level": level,
        "explained": [round(share, 4) for share in path.explained.tolist()],
        "points": [[round(value, 5) for value in point] for point in path.points.tolist()],
        "nearest": [
            None if other < 0 else {"moment": other, "distance": round(float(path.distances[moment, other]), 5)}
            for moment, other in enumerate(nearest)
        ],
        "to_next": [round(value, 5) for value in path.distances.diagonal(1).tolist()],
    }
