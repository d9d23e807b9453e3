"""Tiny collections of clips and their tables. Tests tell the clips apart by their numbers of frames."""

from pathlib import Path

import numpy as np
from extraction import make_video
from PIL import Image

from midway_hub import MidwayImageProcessor

SMALL = {"processor": MidwayImageProcessor(fit="resize", size=(16, 16)), "keep": ["cls"]}


def write(name, text, encoding="utf-8"):
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_bytes(text.encode(encoding))
    return name


def write_clip(name, length, seed=0):
    """Write a video of 10 frames per second, or a folder of frames if the name has no extension."""
    if Path(name).suffix:
        make_video(Path(name), length, (16, 16), seed)
        return
    Path(name).mkdir(parents=True)
    for number in range(length):
        Image.fromarray(np.full((16, 16, 3), 9 * seed + number, np.uint8)).save(f"{name}/img_{number + 1:05d}.png")


def lengths(data):
    return [len(item["cls"]) for item in data]


def as_earlier_release(folder, listed_paths=None):
    """Remove from a folder's files what releases up to 0.9 did not record, and add the paths of their lists by name."""
    from safetensors.numpy import load_file, save_file

    from midway_hub.inference import read_metadata

    for file in Path(folder).rglob("*.safetensors"):
        new = ("location", "duration", "input_checksum")  # without the last, the file needs no checksum of its own
        metadata = {key: text for key, text in read_metadata(file).items() if key not in new}
        listed = {"listed_path": listed_paths[file.stem]} if listed_paths else {}
        save_file(load_file(file), file, metadata | listed)
