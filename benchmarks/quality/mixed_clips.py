"""Short clips for dynamics on a frozen encoder: rendered scenes, and as many cuts of real footage.

    python benchmarks/quality/mixed_clips.py VIDEOS --out runs/clips

A clip is four frames of 224×224. Scenes have photographic textures and move by half a patch to a third of the frame.
Most footage is of a still camera, so three cuts in four pan and zoom across it. Clips that are there are kept.
"""

import argparse
from pathlib import Path

import numpy as np
from PIL import Image
from rich.progress import track

from midway_hub.media.video import open_video
from midway_hub.media.video.writer import write_video
from midway_hub.training.data.sources.videos import find_videos
from midway_hub.training.data.synthetic import WorldSettings, render_moments

SIDE, FRAMES = 224, 4


def scenes(photographs: Path | str = "scikit-image") -> WorldSettings:
    """Return the family of scenes, with textures cut from a folder of photographs."""
    return WorldSettings(
        size=(SIDE, SIDE),
        objects=(1, 4),
        object_radius=(0.12, 0.45),
        textures={"tiles": 128, "photographs": photographs, "photograph_share": 0.9},
        motion={"displacement": (1 / 32, 1 / 3), "object_shift": 1 / 3, "background_shift": 0.2},
        effects={"blur_probability": 0.1, "blur_samples": 3},
    )


def cut(path: str, generator: np.random.Generator) -> list[np.ndarray]:
    """Take frames over 0.3 to 1 s of a video, through a square window that moves evenly."""
    with open_video(path) as video:
        span = min(len(video) - 1, round(generator.uniform(0.3, 1) * video.fps))
        frames = video.get_frames(generator.integers(len(video) - span) + np.linspace(0, span, FRAMES).astype(int))
    size, moves = np.array(frames.shape[2:0:-1]), generator.random() < 0.75
    side = generator.uniform(0.55, 0.85) * size.min()
    last_side = side * (1 + moves * generator.uniform(-0.15, 0.15))
    corner = generator.uniform(0, size - side)
    last_corner = np.clip(corner + moves * generator.uniform(-side / 3, side / 3, 2), 0, size - last_side - 0.01)
    boxes = np.linspace([*corner, *(corner + side)], [*last_corner, *(last_corner + last_side)], FRAMES)
    return [
        np.asarray(Image.fromarray(frame).resize((SIDE, SIDE), box=tuple(box)))
        for frame, box in zip(frames, boxes, strict=True)
    ]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("videos", type=Path, help="a folder of videos, or a list of them")
    parser.add_argument("--clips", type=int, default=330, help="of each kind")
    parser.add_argument("--out", type=Path, default=Path("runs/clips"))
    arguments = parser.parse_args()
    videos = [path for _, path in find_videos(arguments.videos, "*")]
    arguments.out.mkdir(parents=True, exist_ok=True)
    for number in track(range(arguments.clips), "clips"):
        scene, real = (arguments.out / f"{number:05}_{kind}.mp4" for kind in ("scene", "real"))
        if not real.is_file():
            write_video(scene, render_moments(scenes(), [number], FRAMES).frames[0].movedim(1, -1).numpy(), fps=4)
            write_video(real, cut(videos[number % len(videos)], np.random.default_rng(number)), fps=4)


if __name__ == "__main__":
    main()
