"""A clip whose motion is known exactly, and a flow estimator that knows it."""

import numpy as np

SPEED = 2  # pixels per frame, to the left


def moving(count=6, size=(48, 64)):
    """Frames of a texture that moves by two pixels a frame."""
    draw = np.random.default_rng(0)
    texture = draw.random((size[0] // 4 + 4, size[1] // 4 + 8, 3)).repeat(4, 0).repeat(4, 1)
    offsets = range(0, SPEED * count, SPEED)
    return [(255 * texture[: size[0], offset : offset + size[1]]).astype(np.uint8) for offset in offsets]


class ShiftFlow:
    """Finds the horizontal shift between two frames, and counts its calls."""

    def __init__(self):
        self.settings = {"kind": "shift"}
        self.calls = 0

    def __call__(self, first, second):
        self.calls += 1
        shift = max(range(-8, 9), key=lambda shift: (np.roll(first, shift, 1) == second).sum())
        return np.float32([shift, 0])[:, None, None] * np.ones(first.shape[:2], np.float32)
