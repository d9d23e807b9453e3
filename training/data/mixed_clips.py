"""Short clips for training dynamics on a frozen encoder: half synthetic scenes, half excerpts of real videos.

Scenes have photographic textures and move by half a patch to a third of the frame. Most real footage comes from a fixed
camera, so three excerpts in four get a synthetic pan and zoom.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image
from pydantic import Field

from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.sources.videos import find_videos, hash_files
from midway_hub.training.data.synthetic import WorldSettings, render_moments
from midway_hub.training.data.synthetic.source import facts_of
from midway_hub.training.data.synthetic.surfaces import SCIKIT_IMAGE

SIDE = 224  # pixels
FRAMES = 4  # per clip
FPS = 4
MOVING_SHARE = 0.75  # fraction of the excerpts that get a pan and zoom


class MixedClipsConfig(Settings):
    """A recipe of kind `clips`."""

    recipe: str
    """Name or file of the recipe that this configuration came from."""

    description: str = ""
    """One-line summary of the clips."""

    videos: Path
    """The real videos: a folder, a `.txt` list, or one video."""

    count: int = Field(330, ge=1)
    """Number of synthetic clips, and of real ones."""

    photographs: Path = SCIKIT_IMAGE
    """Folder of photographs for the scenes' textures; `scikit-image` selects that package's sample images."""


def scene_settings(photographs: Path = SCIKIT_IMAGE) -> WorldSettings:
    """Return the settings of the synthetic scenes, with textures from a folder of photographs."""
    return WorldSettings.model_validate(
        {
            "size": (SIDE, SIDE),
            "objects": (1, 4),
            "object_radius": (0.12, 0.45),
            "textures": {"tiles": 128, "photographs": photographs, "photograph_share": 0.9},
            "motion": {"displacement": (1 / 32, 1 / 3), "object_shift": 1 / 3, "background_shift": 0.2},
            "effects": {"blur_probability": 0.1, "blur_samples": 3},
        }
    )


def fingerprint(config: MixedClipsConfig) -> dict[str, Any]:
    """Return everything that the clips depend on, as plain values.

    Raises:
        FileNotFoundError: There are no videos or no photographs.
    """
    videos = find_videos(config.videos)
    return {
        "count": config.count,
        "videos": len(videos),
        "hash": hash_files(videos),
        "photographs": facts_of(scene_settings(config.photographs))["photographs"],
    }


def write_mixed_clips(
    config: MixedClipsConfig, folder: Path, progress: Callable[[int, int], None] = lambda done, total: None
) -> None:
    """Write clips of four frames of 224×224 pixels. Existing clips in the folder are kept.

    Args:
        config: The videos and the number of clips.
        folder: Output folder; it is created if necessary.
        progress: Called with (done, total), which count one synthetic and one real clip together.
    """
    videos = [path for _, path in find_videos(config.videos)]
    scenes = scene_settings(config.photographs)
    folder.mkdir(parents=True, exist_ok=True)

    for number in range(config.count):
        real_path = folder / f"{number:05}_real.mp4"
        if not real_path.is_file():  # it is written last, so the synthetic clip exists if it does
            scene = render_moments(scenes, [number], FRAMES).frames[0].movedim(1, -1).numpy()
            write_video(folder / f"{number:05}_scene.mp4", scene, fps=FPS)
            excerpt = _sample_excerpt(videos[number % len(videos)], np.random.default_rng(number))
            write_video(real_path, excerpt, fps=FPS)
        progress(number + 1, config.count)


def _sample_excerpt(path: str, generator: np.random.Generator) -> list[np.ndarray]:
    """Sample frames that span 0.3 to 1 second of a video, cropped to a square that moves at a constant speed."""
    with open_video(path) as video:
        span = min(len(video) - 1, round(generator.uniform(0.3, 1) * video.fps))
        start = generator.integers(len(video) - span)
        frames = video.get_frames(start + np.linspace(0, span, FRAMES).astype(int))

    # Draw the crops of the first and the last frame
    size = np.array(frames.shape[2:0:-1])  # (width, height)
    moves = generator.random() < MOVING_SHARE
    side = generator.uniform(0.55, 0.85) * size.min()
    last_side = side * (1 + moves * generator.uniform(-0.15, 0.15))
    corner = generator.uniform(0, size - side)
    last_corner = np.clip(corner + moves * generator.uniform(-side / 3, side / 3, 2), 0, size - last_side - 0.01)

    # Interpolate linearly between them
    boxes = np.linspace([*corner, *(corner + side)], [*last_corner, *(last_corner + last_side)], FRAMES)
    return [
        np.asarray(Image.fromarray(frame).resize((SIDE, SIDE), box=tuple(box)))
        for frame, box in zip(frames, boxes, strict=True)
    ]
