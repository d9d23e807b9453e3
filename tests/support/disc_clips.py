"""Clips of textured discs on a still background, with their label maps."""

import numpy as np
from PIL import Image

HEIGHT = 96
WIDTH = 160
RADIUS = 14
COLOURS = {1: (160, 0, 0), 2: (0, 20, 160), 3: (160, 0, 0)}  # 3 is the twin of 1


def texture(seed, height, width):
    cells = np.random.default_rng(seed).integers(0, 80, (height // 5, width // 5, 3), np.uint8)
    return np.asarray(Image.fromarray(cells).resize((width, height), Image.Resampling.BILINEAR))


def disc_frames(centres):
    """Draw a frame for each {label: (x, y)}. Returns the frames and their label maps."""
    frames = np.stack([texture(0, HEIGHT, WIDTH) + np.uint8([50, 90, 50])] * len(centres))
    labels = np.zeros(frames.shape[:3], np.uint8)
    rows, columns = np.indices((HEIGHT, WIDTH))
    for number, discs in enumerate(centres):
        for label, (x, y) in discs.items():
            inside = np.hypot(columns - x, rows - y) < RADIUS
            pattern = texture(1, 2 * RADIUS, 2 * RADIUS) + np.uint8(COLOURS[label])
            frames[number, inside] = pattern[rows[inside] - y + RADIUS, columns[inside] - x + RADIUS]
            labels[number, inside] = label
    return frames, labels


def overlap(first, second):
    return (first & second).sum() / (first | second).sum()
