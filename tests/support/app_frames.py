"""Frames for the tests of the web app."""

import numpy as np
from PIL import Image

SIZE = (96, 64)


def make_frames(count, size=SIZE):
    steps = np.linspace(0, 255, size[0])[None, :, None]
    return [np.broadcast_to((steps + 20 * n) % 256, (size[1], size[0], 3)).astype(np.uint8) for n in range(count)]


def textures(shifts, size=(96, 128)):
    """Frames of a texture at some places, x in pixels."""
    noise = np.random.default_rng(0).integers(0, 255, (12, 80, 3), dtype=np.uint8)
    picture = np.asarray(Image.fromarray(noise).resize((640, size[0]), Image.Resampling.BICUBIC))
    return [picture[:, 200 + x : 200 + x + size[1]] for x in shifts]
