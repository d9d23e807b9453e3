"""Flow on repeating patterns, where many matches are equally good, beside OpenCV's DIS.

    python benchmarks/quality/patterns.py

A seeded pair shows a board, tiles or windows with a period of 12 to 80 pixels, which move by less than half a period.
The pattern fills the frame, or lies on a street that moves with it, or moves over a still street.
The error is the mean end-point error on the pattern, in pixels.
"""

import argparse
from collections import defaultdict
from typing import NamedTuple

import numpy as np
from PIL import Image

import midway_hub as mh

KINDS = ("board", "tiles", "windows")
LAYOUTS = ("whole frame", "panning", "still street")
SIZES = ((360, 640), (240, 320))
PERIODS = (12, 80)  # pixels
MAX_MOTION = 0.45  # periods
NOISE = 2.0  # grey levels


class PatternPair(NamedTuple):
    """Two frames, the pattern's motion in pixels, and where the first frame shows it."""

    frames: list[np.ndarray]
    motion: np.ndarray
    mask: np.ndarray
    layout: str
    period: float


def draw_pattern(kind: str, u: np.ndarray, v: np.ndarray, period: float) -> np.ndarray:
    """Return grey levels at coordinates in periods. Edges are about a pixel wide."""

    def stripes(x: np.ndarray, width: float) -> np.ndarray:
        return 0.5 + 0.5 * np.tanh(1.5 * period * (width / 2 - abs(x % 1 - 0.5)))

    if kind == "board":  # it repeats along its diagonals
        return 125 + 95 * (2 * stripes(u / 2**0.5, 0.5) - 1) * (2 * stripes(v / 2**0.5, 0.5) - 1)
    if kind == "tiles":
        return 80 + 120 * stripes(u, 0.88) * stripes(v, 0.88)
    return 180 - 130 * stripes(u, 0.5) * stripes(v, 0.65)


def make_pair(seed: int, street: Image.Image) -> PatternPair:
    """Draw one pair."""
    random = np.random.default_rng(seed)
    layout = LAYOUTS[seed // len(KINDS) % len(LAYOUTS)]
    height, width = SIZES[seed % len(SIZES)]
    period = float(np.exp(random.uniform(*np.log(PERIODS))))
    direction = random.uniform(0, 2 * np.pi)
    motion = random.uniform(0.05, MAX_MOTION) * period * np.array([np.cos(direction), np.sin(direction)])
    turn = np.exp(1j * random.uniform(-0.15, 0.15))
    margin = PERIODS[1] // 2
    street = street.resize((width + 2 * margin, height + 2 * margin))

    frames = []
    masks = []
    for shift in (0 * motion, motion):
        left, top = margin - shift * (layout == "panning")
        background = np.array(street.resize((width, height), box=(left, top, left + width, top + height)))
        y, x = np.mgrid[:height, :width]
        points = turn * (x - shift[0] - width / 2 + 1j * (y - shift[1] - height / 2))
        masks.append(
            (layout == "whole frame") | ((abs(points.real) < 0.3 * width) & (abs(points.imag) < 0.35 * height))
        )
        pattern = draw_pattern(KINDS[seed % len(KINDS)], points.real / period, points.imag / period, period)
        frame = np.where(masks[-1][..., None], pattern[..., None], background)
        frames.append(random.normal(frame, NOISE).clip(0, 255).astype(np.uint8))
    return PatternPair(frames=frames, motion=motion, mask=masks[0], layout=layout, period=period)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--pairs", type=int, default=90)
    parser.add_argument("--first-seed", type=int, default=1000)
    parser.add_argument("--models", nargs="+", default=["midway_pico_flow_v3", "dis"])
    arguments = parser.parse_args()
    with mh.open_video(mh.sample_clip()) as video:
        street = Image.fromarray(video.get_frames([160])[0])

    errors = defaultdict(list)
    for seed in range(arguments.first_seed, arguments.first_seed + arguments.pairs):
        pair = make_pair(seed, street)
        for model in arguments.models:
            flow = mh.flow(*pair.frames, model=model, progress=False).flow
            for group in ("all", pair.layout):
                errors[group, model].append(np.linalg.norm(flow - pair.motion, axis=-1)[pair.mask].mean())
    for (group, model), values in sorted(errors.items()):
        wrong = sum(value > 2 for value in values)
        print(f"{group:<13} {model:<20} mean {np.mean(values):6.2f}, median {np.median(values):6.2f}, {wrong} above 2")


if __name__ == "__main__":
    main()
