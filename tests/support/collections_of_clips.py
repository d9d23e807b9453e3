"""Tiny collections of clips and their tables. Tests tell the clips apart by their numbers of frames."""

from pathlib import Path

import numpy as np
from extraction import make_video
from PIL import Image

from midway_hub import MidwayImageProcessor
from midway_hub.inference.core.array_files import Spool, read_arrays, read_metadata
from midway_hub.media.lists.locations import LOCATION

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
    for file in [*Path(folder).rglob("*.safetensors")]:
        metadata = {key: text for key, text in read_metadata(file).items() if key not in (LOCATION, "duration")}
        listed = {"listed_path": listed_paths[file.stem]} if listed_paths else {}
        with Spool(file.parent) as spool:
            for name, rows in read_arrays(file, lambda _: True).items():
                spool.append(name, rows)
            spool.save(file, metadata | listed, "safetensors")
