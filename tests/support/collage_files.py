"""Folders of photographs and labelled objects for collages."""

import numpy as np
from PIL import Image, ImageDraw


def write_materials(root):
    """Write smooth random photographs, and images with one labelled ellipse; return the settings that name them."""
    generator = np.random.default_rng(0)
    for folder in ("photographs", "things/images", "things/labels"):
        (root / folder).mkdir(parents=True)
    labels = Image.new("L", (128, 96), 255)
    ImageDraw.Draw(labels).ellipse([20, 10, 100, 70], 3)
    for number in range(2):
        for folder in ("photographs", "things/images"):
            noise = Image.fromarray(generator.integers(0, 256, (8, 10, 3), np.uint8))
            noise.resize(labels.size, Image.Resampling.BICUBIC).save(root / folder / f"{number}.png")
        labels.save(root / "things/labels" / f"{number}.png")
    return {"photographs": root / "photographs", "things": root / "things"}
