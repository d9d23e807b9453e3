"""Find the cuts of a video, and the moments in which something moves."""

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
from PIL import Image

from midway_hub.media.edits import has_faded, shows_motion
from midway_hub.media.transitions import TransitionFinder
from midway_hub.training.data.clip import TIME_TOLERANCE
from midway_hub.training.data.sources.continuity import MIN_PAIRS, MIN_RELATED, MIN_VIDEO_CORRELATION, are_related

MOTION_SIZE = (128, 96)  # width and height at which frames are searched for motion
CUT_REDUCTION = 4  # cuts are searched at this much lower a resolution, where motion changes little
CUT_RATIO = 1.4  # at a cut, the image changes this many times as much as around it,
CUT_MARGIN = 4.0  # and by this many grey levels more
LOCAL_CUT_RATIO = 4.0  # the same if the background stays, as between a robot's episodes
CUT_NEIGHBOURS = 3  # frames on either side that show how much change is usual, at least
MIN_STEP_CHANGE = 24  # grey levels, between repeated frames; more than a key frame of a still scene changes
MIN_STEP_CORRELATION = 0.4  # of two images of one scene; the slides of a slide show have less


class Scan(NamedTuple):
    """What n frames of a video contain.

    Attributes:
        numbers: (n,) their frame numbers.
        is_cut: (n,) bool, whether a frame starts a new shot.
        is_moving: (n,) bool, whether it is within a pair in which something moves.
        is_photograph: (n,) bool, whether it is within a series of unrelated images.
    """

    numbers: np.ndarray
    is_cut: np.ndarray
    is_moving: np.ndarray
    is_photograph: np.ndarray


def scan_frames(frames: Iterable[tuple[int, float, np.ndarray]], max_gap: float) -> Scan:
    """Find cuts and motion. Each frame of a dissolve counts as a cut, and so do the darkest frames of a fade.

    Args:
        frames: The number, time and pixels (H, W, 3) uint8 of each frame, in order.
        max_gap: The largest gap of a pair, in the unit of the times. Frames that are further apart are not compared.
    """
    numbers = []
    changes = []
    moving_pairs = []
    clear_changes = []
    new_scenes = []
    transitions = TransitionFinder()
    in_transition: list[int] = []
    neighbours = CUT_NEIGHBOURS
    recent: deque[_Frame] = deque()
    for row, (number, time, pixels) in enumerate(frames):
        image = Image.fromarray(pixels).resize(MOTION_SIZE, Image.Resampling.BOX)
        frame = _Frame(time=time, pixels=np.asarray(image), coarse=np.asarray(image.reduce(CUT_REDUCTION), np.int16))
        while recent and time - recent[0].time > max_gap + TIME_TOLERANCE:
            recent.popleft()

        # Slow motion shows only over the largest gap, and periodic motion perhaps only over the smallest
        for distance in {1, len(recent)} if recent else ():
            if shows_motion(recent[-distance].pixels, frame.pixels):
                moving_pairs.append((row - distance, row))
        if recent and _is_clear_change(recent[-1], frame):
            clear_changes.append(row)
        if recent and not are_related(recent[-1].pixels, frame.pixels, min_correlation=MIN_VIDEO_CORRELATION):
            new_scenes.append(row)
        change = np.abs(frame.coarse - recent[-1].coarse) if recent else np.array(np.nan)
        changes.append((change.mean(), np.median(change)))
        in_transition += range(row + 1 - transitions.update(pixels), row + 1)
        if recent and has_faded(recent[0].coarse, frame.coarse):
            in_transition.append(row)
        numbers.append(number)
        neighbours = max(neighbours, len(recent))
        recent.append(frame)

    differences = np.reshape(changes, (-1, 2))
    changed = np.zeros(len(numbers), bool)
    changed[[last for first, last in moving_pairs if last == first + 1]] = True
    is_cut = _find_cuts(differences, neighbours)
    is_jump = is_cut | _find_lone_changes(changed, 2 * neighbours)

    # Where frames are repeated, every new one stands out from its neighbours, so compare the new ones with each other
    steps = _find_steps(changed, clear_changes)
    is_jump[steps] = is_cut[steps] = is_cut[steps] & _find_cuts(differences[steps], CUT_NEIGHBOURS)
    is_jump[in_transition] = is_cut[in_transition] = True
    is_photograph = _find_photographs(changed, new_scenes)
    is_jump[is_photograph] = is_cut[is_photograph] = True

    is_moving = np.zeros(len(numbers), bool)
    for first, last in moving_pairs:
        if not is_jump[first + 1 : last + 1].any():
            is_moving[first : last + 1] = True
    return Scan(numbers=np.array(numbers, np.int64), is_cut=is_cut, is_moving=is_moving, is_photograph=is_photograph)


class _Frame(NamedTuple):
    time: float
    pixels: np.ndarray
    coarse: np.ndarray


def _is_clear_change(first: _Frame, second: _Frame) -> bool:
    """Return whether two frames show the same scene, and differ by more than compression explains."""
    if not shows_motion(first.pixels, second.pixels, MIN_STEP_CHANGE):
        return False
    before, after = (frame.coarse - frame.coarse.mean(axis=(0, 1)) for frame in (first, second))
    return bool(np.vdot(before, after) > MIN_STEP_CORRELATION * np.linalg.norm(before) * np.linalg.norm(after))


def _find_steps(changed: np.ndarray, clear_changes: list[int]) -> np.ndarray:
    """Return the rows at which video with repeated frames moves on: clear changes between still frames, in a series."""
    rows = np.flatnonzero(changed)
    is_step = np.isin(rows, clear_changes) & ~np.isin(rows - 1, rows) & ~np.isin(rows + 1, rows)
    padded = np.pad(is_step, 1)
    return rows[is_step & (padded[:-2] | padded[2:])]


def _find_photographs(changed: np.ndarray, new_scenes: list[int]) -> np.ndarray:
    """Mark the spans whose changes are mostly new scenes. No cut stands out where every frame has one."""
    rows = np.flatnonzero(changed)
    is_new = np.isin(rows, new_scenes)
    is_photograph = np.zeros_like(changed)
    for start in range(len(rows) - MIN_PAIRS + 1):
        window = slice(start, start + MIN_PAIRS)
        if (~is_new[window]).mean() < MIN_RELATED:
            first, *_, last = rows[window][is_new[window]]
            is_photograph[first : last + 1] = True

    # Some photographs happen to look alike
    if is_photograph.any() and (~is_new).mean() < MIN_RELATED:
        is_photograph[:] = True
    return is_photograph


def _find_lone_changes(changed: np.ndarray, radius: int) -> np.ndarray:
    """Mark the frames that change while none within `radius` does, like the key frames of a compressed still scene."""
    if len(changed) <= radius:
        return np.zeros_like(changed)
    return changed & (np.convolve(changed, np.ones(2 * radius + 1))[radius:-radius] == 1)


def _find_cuts(changes: np.ndarray, neighbours: int) -> np.ndarray:
    """Mark the peaks in the mean and median changes (n, 2) from the previous frame; NaN if there is none."""
    is_cut = np.zeros(len(changes), bool)
    for row in np.flatnonzero(changes[:, 0] > CUT_MARGIN).tolist():
        nearby = np.concatenate([changes[max(0, row - neighbours) : row], changes[row + 1 : row + 1 + neighbours]])
        nearby = np.sort(nearby[~np.isnan(nearby[:, 0])], axis=0)
        if len(nearby) < 2:
            continue
        mean, median = changes[row]
        usual_mean, usual_median = nearby[-2]  # the largest may be another cut
        is_global = median > CUT_RATIO * usual_median + CUT_MARGIN / 2
        is_cut[row] = mean > (CUT_RATIO if is_global else LOCAL_CUT_RATIO) * usual_mean + CUT_MARGIN
    return is_cut
