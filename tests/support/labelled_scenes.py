"""Tiny folders of labelled images, in which colour tells the class and position does not."""

from pathlib import Path

import numpy as np
from PIL import Image

COLOURS = np.array([(220, 30, 30), (30, 220, 30), (30, 30, 220)], dtype=np.uint8)


def write_labelled(root: Path, counts: dict[str, int]) -> Path:
    """Write so many images with three stripes into each subfolder, and return `root`."""
    for folder, count in counts.items():
        for index in range(count):
            labels = np.tile(np.roll(np.arange(3, dtype=np.uint8), index).repeat(13), (39, 1))
            for kind, pixels in (("images", COLOURS[labels]), ("labels", labels)):
                (root / folder / kind).mkdir(parents=True, exist_ok=True)
                Image.fromarray(pixels).save(root / folder / kind / f"{index}.png")
    return root
