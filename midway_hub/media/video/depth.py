"""Frames of more than 8 bits: their range of values, and conversion between them and 8-bit frames."""

from collections.abc import Callable, Iterable

import numpy as np

from midway_hub.media.alpha import composite

NARROW_RANGE = 0.25  # share of the full scale below which a clip's range of values counts as narrow
OUTLIERS = 1e-4  # share of the pixels at each end that does not count for the range: hot and dead pixels

_FULL_SCALE = {np.dtype(np.uint8): 255, np.dtype(np.uint16): 65535}
_TOLERANCE = 1e-4  # by which floats may leave [0, 1], as in `load_frame`
RANGE_SAMPLES = 16  # frames, spread over a clip, on which its range of values is measured
SENSOR_DEPTHS = (8, 10, 12, 14, 16)  # bits of the counts that cameras store in 16-bit pixels
HEADROOM = 0.25  # share of a stream's scale by which later frames may exceed it, and are clipped

Range = tuple[float, float]
"""A lowest and a highest value, on the scale of `as_float`."""


def as_float(pixels: np.ndarray) -> np.ndarray:
    """Return pixels as float32: uint8 and uint16 scaled to [0, 1], other types as stored."""
    return pixels.astype(np.float32) / np.float32(_FULL_SCALE.get(pixels.dtype, 1))


def as_uint8(frames: np.ndarray) -> np.ndarray:
    """Round frames of floats in [0, 1] to uint8, for drawing; uint8 frames are returned unchanged."""
    return frames if frames.dtype == np.uint8 else np.rint(frames * 255).astype(np.uint8)


def value_range(frames: Iterable[np.ndarray]) -> Range:
    """Return the lowest and highest value of some frames on the scale of `as_float`, ignoring outliers."""
    finite = (values[np.isfinite(values)] for values in map(as_float, map(_without_alpha, frames)))
    bounds = [np.quantile(values, [OUTLIERS, 1 - OUTLIERS], method="nearest") for values in finite if values.size]
    if not bounds:
        return 0.0, 1.0
    return float(np.min(bounds)), float(np.max(bounds))


def evenly_spaced(length: int, count: int) -> list[int]:
    """Return at most `count` numbers of frames that are spread over a clip of `length` frames, from first to last."""
    return np.unique(np.linspace(0, length - 1, count).round().astype(int)).tolist()


def default_range(pixels: np.ndarray, clip_range: Callable[[], Range] | None = None) -> Range | None:
    """Return the values of a frame of more than 8 bits that become black and white.

    For uint16, these are the limits of the smallest of `SENSOR_DEPTHS` that contains the clip's values. If the clip
    uses only a narrow part of that scale, as thermal footage does, they are the limits of that part.

    Args:
        pixels: The frame.
        clip_range: Returns the `whole_range` of its clip, so that all frames are scaled alike; None for a single image.

    Returns:
        The range for `to_unit_range`; None for floats that stay as they are.
    """
    if pixels.dtype == np.uint8:
        return None
    is_integer = pixels.dtype == np.uint16
    low, high = value_range([pixels])
    if high - low >= NARROW_RANGE or low < 0 or high > 1:
        return (0.0, 1.0) if is_integer else None

    if clip_range is not None:
        low, high = clip_range()
    if not is_integer:
        return (low, high) if 0 < high - low < NARROW_RANGE else None

    white = _white_above(high)
    return (low, high) if 0 < high - low < NARROW_RANGE * white else (0.0, white)


def whole_range(sampled: Range, frames: Iterable[np.ndarray]) -> Range:
    """Widen the range of some frames of a clip by that of every frame that needs a larger scale.

    Args:
        sampled: The `value_range` of frames that are spread over the clip.
        frames: All of its frames. They are not read if the scale is already the largest.
    """
    low, high = sampled
    if high - low >= NARROW_RANGE:
        return sampled

    def outgrows(darkest: float, brightest: float, dtype: np.dtype) -> bool:
        is_deeper = dtype == np.uint16 and _white_above(brightest) > _white_above(sampled[1])
        return is_deeper or brightest - darkest >= NARROW_RANGE

    for frame in frames:
        if frame.dtype == np.uint8:
            continue
        extremes = as_float(np.array([frame.min(), frame.max()]))  # much quicker than quantiles
        if not outgrows(extremes[0], extremes[1], frame.dtype):
            continue
        darkest, brightest = value_range([frame])
        if outgrows(darkest, brightest, frame.dtype):
            low = min(low, darkest)
            high = max(high, brightest)
    return low, high


class StreamScale:
    """The one scale of the deep frames of a stream, which is set by the first of them that is not black."""

    def __init__(self) -> None:
        self._is_set = False
        self._range: Range | None = None

    def range_for(self, pixels: np.ndarray, name: str) -> Range | None:
        """Do as `default_range` for the next frame, which errors call `name`.

        Raises:
            ValueError: Its values lie beyond the scale by more than `HEADROOM`.
        """
        if pixels.dtype == np.uint8:
            return None
        low, high = value_range([pixels])
        if not self._is_set:
            self._range = default_range(pixels)
            self._is_set = bool(low or high)
        if self._range is None:
            return None

        black, white = self._range
        margin = HEADROOM * (white - black)
        if low < black - margin or high > white + margin:
            full = _FULL_SCALE.get(pixels.dtype, 1)
            raise ValueError(
                f"{name} has values from {low * full:.5g} to {high * full:.5g}, but the first frame of this stream set "
                f"its scale to {black * full:.5g} to {white * full:.5g}. Pass arrays of floats in [0, 1], such as "
                "frame / 4095 for a 12-bit camera, or pass the whole clip at once"
            )
        return self._range


def _without_alpha(pixels: np.ndarray) -> np.ndarray:
    """Return the colours of a 16-bit frame (H, W, 4), and any other array as it is."""
    return pixels[..., :3] if pixels.dtype == np.uint16 and pixels.shape[2:] == (4,) else pixels


def _white_above(value: float) -> float:
    """Return white in the smallest of `SENSOR_DEPTHS` that contains a value, both on the scale of `as_float`."""
    return next(((2**bits - 1) / 65535 for bits in SENSOR_DEPTHS if round(value * 65535) < 2**bits), 1.0)


def to_unit_range(pixels: np.ndarray, stretch: Range | None = None) -> np.ndarray:
    """Convert pixels to float32 in [0, 1].

    Args:
        pixels: An array of any shape. A 16-bit frame (H, W, 4) is composited over mid-grey, to (H, W, 3).
        stretch: The values, on the scale of `as_float`, that become 0 and 1; values beyond them are clipped.

    Raises:
        ValueError: Values are not finite, or they lie outside [0, 1] and are not stretched.
    """
    if (colours := _without_alpha(pixels)) is not pixels:
        return composite(to_unit_range(colours, stretch), as_float(pixels[..., 3]))

    values = as_float(pixels)
    if not np.isfinite(values).all():
        raise ValueError("it contains values that are NaN or infinite")
    if stretch is not None:
        low, high = stretch
        values = (values - low) / (high - low or 1.0)
    elif values.min() < -_TOLERANCE or values.max() > 1 + _TOLERANCE:
        raise ValueError(
            f"its {pixels.dtype} values range from {values.min():.4g} to {values.max():.4g}, outside [0, 1]; "
            "use --stretch (stretch=True in Python)"
        )
    return values.clip(0, 1)
