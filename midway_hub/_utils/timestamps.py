"""Repair of frame times that are missing, repeated or out of order."""

from collections.abc import Sequence

import numpy as np

DEFAULT_FPS = 25  # as in FFmpeg
MAX_STATED_FPS = 1000  # from here on, a codec's header states the resolution of a clock and not a frame rate
MAX_REORDER = 64  # frames by which a decoder can reorder packets
_MAX_MISPLACEMENT = 3  # frames by which FFmpeg may misplace a time that MPEG-PS stores for several frames
_MIN_STEPS = 3  # between times that are several frames apart; of fewer, the median may be a pause

type Times = Sequence[float | None] | np.ndarray
"""One time per frame in display order, in any unit. A missing one is None or NaN."""


def repair_times(times: Times, period: float, decode_times: Times = ()) -> np.ndarray:
    """Return strictly increasing times of frames, which keep the pauses of the stored ones.

    A frame without a time follows the one before it at the usual interval. Frames that repeat a time stay within one
    interval of it. Where the clock jumps back, as in joined recordings, the times continue after one interval.

    Args:
        times: The stored presentation times of n frames.
        period: The nominal interval, which is used if too few times tell another.
        decode_times: The decode times at which the frames came out. They are used if they run backward less often, as
            in AVI, whose presentation times FFmpeg makes up in decode order.

    Returns:
        (n + 1,) float64 times since the first frame: when each frame is shown, and when the last one ends.
    """
    stored = np.array(times, np.float64)
    decoded = np.array(decode_times, np.float64)
    if np.isfinite(decoded).sum() > 1 and _count_reversals(decoded) < _count_reversals(stored):
        stored = decoded

    # The steps from each known time to the next, and how many frames each step covers
    known = _without_outliers(stored)
    steps, counts = np.diff(stored[known]), np.diff(known)
    deviations = (steps - counts * period).cumsum()
    is_sparse_and_even = 2 * len(known) < len(stored) and (np.abs(deviations) <= _MAX_MISPLACEMENT * period).all()
    if is_sparse_and_even or not (steps > 0).any():
        return np.arange(len(stored) + 1.0) * period
    if (steps > 0).sum() >= _MIN_STEPS or (counts == 1).all():
        period = float(np.median((steps / counts)[steps > 0]))
    steps = np.where(steps < 0, counts * period, steps)

    # The interval from each frame to the next. A pause comes after the frames whose times are missing.
    intervals = np.full(len(stored), period)
    for step, start, end in zip(steps.tolist(), known.tolist(), known[1:].tolist(), strict=False):
        intervals[start:end] = min(period, step / (end - start))
        intervals[end - 1] = step - intervals[start : end - 1].sum()

    # Repeated times take a share of the interval that follows them
    for start, end in _runs(intervals == 0):
        following = intervals[end]
        intervals[start:end] = min(following / (end - start + 1), period / (end - start))
        intervals[end] = following - intervals[start:end].sum()
    return np.append(0.0, intervals.cumsum())


def has_early_pauses(format: str, codec: str, times: np.ndarray, decode_times: np.ndarray) -> bool:
    """Return whether the presentation times that FFmpeg gives to packets have each pause one frame too early.

    AVI and ASF store only decode times. For H.264 and HEVC, FFmpeg presents each packet at the time of the next one.
    """
    if format not in ("avi", "asf") or codec not in ("h264", "hevc") or len(times) < 2:
        return False
    steps = np.diff(decode_times)
    is_shifted = np.array_equal(times[:-1], decode_times[1:]) and (steps > 0).all()
    return bool(is_shifted and np.ptp(times - decode_times) > np.median(steps) / 2)


def _count_reversals(times: np.ndarray) -> int:
    return int((np.diff(times[np.isfinite(times)]) < 0).sum())


def _without_outliers(times: np.ndarray) -> np.ndarray:
    """Return the positions of the known times, except for each that lies outside two neighbours that are in order."""
    known = np.flatnonzero(np.isfinite(times))
    before, middle, after = times[known[:-2]], times[known[1:-1]], times[known[2:]]
    is_outlier = (before <= after) & ((middle < before) | (middle > after))
    return np.setdiff1d(known, known[1:-1][is_outlier])


def _runs(mask: np.ndarray) -> list[list[int]]:
    """Return the start and the end (exclusive) of each run of True."""
    return np.flatnonzero(np.diff(mask, prepend=False, append=False)).reshape(-1, 2).tolist()
