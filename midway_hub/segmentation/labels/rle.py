"""The run-length encoded masks of COCO and of Label Studio's brush."""

from collections.abc import Sequence

import numpy as np

from midway_hub.segmentation.labels.samples import Size


def coco_runs(counts: str | Sequence[int]) -> list[int]:
    """Return the run lengths of a COCO mask, which alternate between outside and inside.

    Args:
        counts: The lengths themselves, or their compressed form. There, each character minus 48 holds five bits of a
            signed number, lowest first, and a sixth bit if more follow. From the fourth on, a number is the difference
            from the last run but one.

    Returns:
        The lengths in pixels, beginning outside.
    """
    if not isinstance(counts, str):
        return [int(count) for count in counts]

    runs: list[int] = []
    number = 0
    bits = 0
    for character in counts:
        continues, digit = divmod(ord(character) - 48, 32)
        number += digit << bits
        bits += 5
        if not continues:
            if digit >= 16:
                number -= 1 << bits
            runs.append(number + runs[-2] if len(runs) > 2 else number)
            number = 0
            bits = 0
    return runs


def encode_coco(mask: np.ndarray) -> str:
    """Return the run lengths of a mask (H, W) bool in the compressed form that `coco_runs` describes."""
    changes = np.flatnonzero(np.diff(mask.T.ravel(), prepend=False))
    runs = np.diff([0, *changes, mask.size]).tolist()
    characters = []
    for index, run in enumerate(runs):
        number = run - runs[index - 2] if index > 2 else run
        while not -16 <= number < 16:
            number, digit = divmod(number, 32)
            characters.append(chr(48 + 32 + digit))
        characters.append(chr(48 + number % 32))
    return "".join(characters)


def decode_coco(runs: Sequence[int], size: Size) -> np.ndarray:
    """Return the mask (H, W) bool of COCO's run lengths, which go down the columns.

    Raises:
        ValueError: The runs do not cover an image of that size.
    """
    width, height = size
    if sum(runs) != width * height or min(runs) < 0:
        raise ValueError(f"a mask's runs cover {sum(runs)} pixels, but the image has {width}x{height}")
    return np.repeat(np.arange(len(runs)) % 2 == 1, runs).reshape(width, height).T


def decode_brush(data: bytes, size: Size) -> np.ndarray:
    """Return the mask (H, W) bool of a Label Studio brush region, which is stored as an RGBA image.

    The bit stream begins with the number of values, their width, and four widths for run lengths. Each run then has
    a bit that says whether it repeats one value, a choice of width, its length, and its values.

    Raises:
        ValueError: The data is truncated, or is not an image of that size.
    """
    width, height = size
    stream = _BitStream(data)
    total = stream.read(32)
    if total != 4 * width * height:
        raise ValueError(f"a brush mask has {total // 4} pixels, but the image has {width}x{height}")
    value_bits = stream.read(5) + 1
    length_bits = [stream.read(4) + 1 for _ in range(4)]

    values: list[int] = []
    lengths: list[int] = []
    decoded = 0
    while decoded < total:
        repeats = stream.read(1)
        length = stream.read(length_bits[stream.read(2)]) + 1
        values += [stream.read(value_bits) for _ in range(1 if repeats else length)]
        lengths += [length] if repeats else [1] * length
        decoded += length

    alpha = np.repeat(np.array(values).astype(np.uint8), lengths)[3:total:4].reshape(height, width)
    return alpha > alpha.max() // 2  # strokes are antialiased, and may be translucent


class _BitStream:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._position = 0

    def read(self, count: int) -> int:
        """Return the next bits as a number, highest bit first."""
        end = self._position + count
        if end > 8 * len(self._data):
            raise ValueError("a brush mask is truncated")
        window = int.from_bytes(self._data[self._position // 8 : (end + 7) // 8])
        self._position = end
        return (window >> (-end % 8)) % (1 << count)
