"""Scores of propagated labels: J and F of objects (DAVIS, Perazzi et al. 2016) and PCK of keypoints (JHMDB)."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np

TOLERANCE = 0.008  # how far apart boundaries may be and still match, as a share of the image's diagonal
BINS = 4
THRESHOLDS = (0.1, 0.2, 0.3, 0.4, 0.5)
BOX_SHARE = 0.6
FAR = 1e9  # distance in a frame whose box has no extent: nothing is near


# -- masks -------------------------------------------------------------------------------------------------------------


def region_similarity(found: np.ndarray, truth: np.ndarray) -> float:
    """J: intersection over union of two masks (H, W) bool, between 0 and 1; 1 where both are empty."""
    found, truth = _checked(found, truth)
    union = np.count_nonzero(found | truth)
    return np.count_nonzero(found & truth) / union if union else 1.0


def boundary_accuracy(found: np.ndarray, truth: np.ndarray) -> float:
    """F: harmonic mean of the shares of either mask's boundary that lies near the other one, between 0 and 1.

    Near is up to `tolerance_pixels` away. A mask without a boundary, such as an empty one, finds none of the other's;
    where neither has one, F is 1.
    """
    lines = [boundary(mask) for mask in _checked(found, truth)]
    lengths = [np.count_nonzero(line) for line in lines]
    if not all(lengths):
        return 0.0 if any(lengths) else 1.0
    radius = tolerance_pixels(*truth.shape)
    near_found, near_truth = (dilate(line, radius) for line in lines)
    precision = np.count_nonzero(lines[0] & near_truth) / lengths[0]
    recall = np.count_nonzero(lines[1] & near_found) / lengths[1]
    return 2 * precision * recall / (precision + recall) if precision + recall else 0.0


def tolerance_pixels(height: int, width: int) -> int:
    """Return how many pixels apart boundaries may be in an image of that size."""
    return math.ceil(TOLERANCE * math.hypot(height, width))


def boundary(mask: np.ndarray) -> np.ndarray:
    """Return the pixels (H, W) bool that differ from the one to the right, below, or right below, inside the image."""
    beyond = np.pad(mask, ((0, 1), (0, 1)), mode="edge")
    return (mask ^ beyond[:-1, 1:]) | (mask ^ beyond[1:, :-1]) | (mask ^ beyond[1:, 1:])


def dilate(mask: np.ndarray, radius: int) -> np.ndarray:
    """Return all pixels (H, W) bool whose centre is at most `radius` pixels from one of the mask's."""
    height, width = mask.shape
    grown = np.zeros((height + 2 * radius, width + 2 * radius), dtype=bool)
    rows, columns = np.nonzero(mask)  # boundaries are few pixels, which makes this faster than a filter
    for down, right in product(range(-radius, radius + 1), repeat=2):
        if down**2 + right**2 <= radius**2:
            grown[rows + radius + down, columns + radius + right] = True
    return grown[radius : radius + height, radius : radius + width]


def _checked(found: np.ndarray, truth: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    if np.shape(found) != np.shape(truth) or np.ndim(found) != 2:
        raise ValueError(f"masks must have the same shape (height, width), got {np.shape(found)} and {np.shape(truth)}")
    return np.asarray(found, dtype=bool), np.asarray(truth, dtype=bool)


# -- DAVIS-2017 --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Statistics:
    """What J or F of an object is over time, between 0 and 1; of several objects: the means of it, in percent."""

    mean: float  # over frames
    recall: float  # share of the frames where it is above one half
    decay: float  # mean of the first quarter of the frames minus that of the last


@dataclass(frozen=True)
class DavisScores:
    """DAVIS-2017's numbers, in percent."""

    jf_mean: float  # J&F, the mean of the two means
    j: Statistics  # region similarity
    f: Statistics  # boundary accuracy
    objects: int  # that they are the means of


def score_frame(found: np.ndarray, truth: np.ndarray, ids: Sequence[int]) -> tuple[list[float], list[float]]:
    """Return J and F of each object `ids` in one frame, of label maps (H, W).

    As in the official semi-supervised evaluation, unknown pixels (255) belong to no object: finding one there counts as
    an error.
    """
    masks = [(found == label, truth == label) for label in ids]
    similarity = [region_similarity(mine, true) for mine, true in masks]
    return similarity, [boundary_accuracy(mine, true) for mine, true in masks]


def statistics(values: Sequence[float]) -> Statistics:
    """Sum up J or F of one object, one value per frame, the sequence's first and last frame already left out."""
    if not len(values):
        raise ValueError("no frames to score; at least 3 are needed, because the first and last are not scored")
    over_time = np.asarray(values, dtype=np.float64)
    edges = np.floor(np.linspace(1, len(over_time), BINS + 1) + 0.5 + 1e-10).astype(int) - 1  # halves up
    first, last = over_time[edges[0] : edges[1] + 1], over_time[edges[-2] : edges[-1] + 1]
    return Statistics(
        mean=float(over_time.mean()), recall=float((over_time > 0.5).mean()), decay=float(first.mean() - last.mean())
    )


def davis_scores(objects: Iterable[Mapping[str, Sequence[float]]]) -> DavisScores:
    """Return the numbers of a dataset: of every object of every sequence, values `j` and `f` as for `statistics`."""
    objects = list(objects)
    if not objects:
        raise ValueError("no objects to score; the first label map of a sequence must mark them with values above 0")
    j, f = (_means([statistics(item[key]) for item in objects]) for key in ("j", "f"))
    return DavisScores(jf_mean=(j.mean + f.mean) / 2, j=j, f=f, objects=len(objects))


def _means(found: Sequence[Statistics]) -> Statistics:
    """In percent."""
    return Statistics(
        *(100 * float(np.mean([getattr(each, field) for each in found])) for field in ("mean", "recall", "decay"))
    )


# -- JHMDB -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PoseScores:
    """JHMDB's numbers, in percent."""

    pck: dict[str, float]  # by threshold, the mean over joints of the share that is found within it
    keypoints: int  # that counted


def normalised_distances(found: np.ndarray, truth: np.ndarray) -> list[list[float]]:
    """Return how far off the joints of a video are, in parts of 0.6 times the diagonal of the true joints' box.

    The first frame does not count, nor does a joint where it was not found; the box of a frame is that of the joints
    that were found in it.

    Args:
        found: (T, J, 2) x and y in pixels; NaN for joints that were not found.
        truth: (T, J, 2).

    Returns:
        For each of the J joints, one number per frame in which it counts; `FAR` where the box has no extent.
    """
    found, truth = np.asarray(found, dtype=np.float64), np.asarray(truth, dtype=np.float64)
    if found.shape != truth.shape or found.ndim != 3 or found.shape[2] != 2:
        raise ValueError(
            f"predicted and true joints must both have shape (frames, joints, 2), got {found.shape} and {truth.shape}"
        )
    seen = np.isfinite(found).all(axis=2)
    distances: list[list[float]] = [[] for _ in range(truth.shape[1])]
    for frame in range(1, len(truth)):
        if not seen[frame].any():
            continue
        box = np.ptp(truth[frame, seen[frame]], axis=0)
        unit = BOX_SHARE * np.hypot(*box)
        away = np.linalg.norm(found[frame] - truth[frame], axis=1)
        for joint in np.flatnonzero(seen[frame]):
            distances[joint].append(float(away[joint] / unit) if unit else FAR)
    return distances


def pose_scores(distances: Sequence[Sequence[float]]) -> PoseScores:
    """Return PCK of a dataset, given the distances of each joint in all videos together."""
    counted = [np.asarray(of_joint) for of_joint in distances if len(of_joint)]
    if not counted:
        raise ValueError("no joints to score after the first frame")
    return PoseScores(
        pck={f"{limit:g}": 100 * float(np.mean([(each <= limit).mean() for each in counted])) for limit in THRESHOLDS},
        keypoints=sum(map(len, counted)),
    )
