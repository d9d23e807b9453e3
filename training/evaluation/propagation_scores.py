"""Label propagation metrics: J and F for object masks (DAVIS, Perazzi et al. 2016) and PCK for keypoints (JHMDB)."""

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np

BOUNDARY_TOLERANCE = 0.008  # largest distance between matching boundary pixels, as a fraction of the image diagonal
DECAY_BINS = 4  # a video is split into this many parts; decay compares the first with the last
PCK_THRESHOLDS = (0.1, 0.2, 0.3, 0.4, 0.5)  # normalised distances
PCK_BOX_SCALE = 0.6  # distances are normalised by this fraction of the diagonal of the joints' bounding box
EMPTY_BOX_DISTANCE = 1e9  # normalised distance if the bounding box has no extent: above every threshold


# -- masks -------------------------------------------------------------------------------------------------------------


def region_similarity(found: np.ndarray, truth: np.ndarray) -> float:
    """Compute J, the intersection over union of a predicted and a ground-truth mask, both (H, W) bool.

    Returns:
        A value from 0 to 1; 1 if both masks are empty.
    """
    found, truth = _check_masks(found, truth)
    union = np.count_nonzero(found | truth)
    return np.count_nonzero(found & truth) / union if union else 1.0


def boundary_accuracy(found: np.ndarray, truth: np.ndarray) -> float:
    """Compute F, the boundary F-measure of a predicted and a ground-truth mask, both (H, W) bool.

    A boundary pixel matches if the other mask's boundary is at most `tolerance_pixels` away.

    Returns:
        A value from 0 to 1; 1 if neither mask has a boundary (an empty mask has none), and 0 if only one has.
    """
    predicted_boundary, true_boundary = (boundary(mask) for mask in _check_masks(found, truth))
    predicted_length = np.count_nonzero(predicted_boundary)
    true_length = np.count_nonzero(true_boundary)
    if not predicted_length or not true_length:
        return 0.0 if predicted_length or true_length else 1.0

    # Match each boundary against the other one, dilated by the tolerance
    radius = tolerance_pixels(*truth.shape)
    near_predicted = dilate(predicted_boundary, radius)
    near_true = dilate(true_boundary, radius)
    precision = np.count_nonzero(predicted_boundary & near_true) / predicted_length
    recall = np.count_nonzero(true_boundary & near_predicted) / true_length
    return 2 * precision * recall / (precision + recall) if precision + recall else 0.0


def tolerance_pixels(height: int, width: int) -> int:
    """Return the boundary tolerance in pixels for an image of this size."""
    return math.ceil(BOUNDARY_TOLERANCE * math.hypot(height, width))


def boundary(mask: np.ndarray) -> np.ndarray:
    """Mark the pixels (H, W) bool that differ from their right, lower or lower right neighbour inside the image."""
    padded = np.pad(mask, ((0, 1), (0, 1)), mode="edge")
    return (mask ^ padded[:-1, 1:]) | (mask ^ padded[1:, :-1]) | (mask ^ padded[1:, 1:])


def dilate(mask: np.ndarray, radius: int) -> np.ndarray:
    """Dilate a mask (H, W) bool with a disk of `radius` pixels."""
    height, width = mask.shape
    dilated = np.zeros((height + 2 * radius, width + 2 * radius), dtype=bool)
    rows, columns = np.nonzero(mask)  # a boundary has few pixels, so shifting them is faster than a filter
    for dy, dx in product(range(-radius, radius + 1), repeat=2):
        if dy**2 + dx**2 <= radius**2:
            dilated[rows + radius + dy, columns + radius + dx] = True
    return dilated[radius : radius + height, radius : radius + width]


def _check_masks(predicted: np.ndarray, truth: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Check that two masks have the same shape (H, W), and convert them to bool."""
    if np.shape(predicted) != np.shape(truth) or np.ndim(predicted) != 2:
        raise ValueError(
            f"masks must have the same shape (height, width), got {np.shape(predicted)} and {np.shape(truth)}"
        )
    return np.asarray(predicted, dtype=bool), np.asarray(truth, dtype=bool)


# -- DAVIS-2017 --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Statistics:
    """Statistics of J or F over time: from 0 to 1 for one object, and in percent when averaged over objects."""

    mean: float  # over frames
    recall: float  # fraction of the frames with a score above 0.5
    decay: float  # mean of the first quarter of the frames minus the mean of the last quarter


@dataclass(frozen=True)
class DavisScores:
    """The metrics of DAVIS-2017, in percent."""

    jf_mean: float  # J&F, the average of `j.mean` and `f.mean`
    j: Statistics  # region similarity
    f: Statistics  # boundary accuracy
    objects: int  # number of objects averaged over


def score_frame(found: np.ndarray, truth: np.ndarray, ids: Sequence[int]) -> tuple[list[float], list[float]]:
    """Compute J and F of each object in one frame.

    As in the official semi-supervised evaluation, unlabelled pixels (255) belong to no object: predicting one there
    counts as an error.

    Args:
        found: (H, W), the predicted label map.
        truth: (H, W), the ground-truth label map.
        ids: Labels of the objects to score.

    Returns:
        The J values and the F values, in the order of `ids`.
    """
    masks = [(found == label, truth == label) for label in ids]
    j = [region_similarity(predicted, target) for predicted, target in masks]
    f = [boundary_accuracy(predicted, target) for predicted, target in masks]
    return j, f


def statistics(values: Sequence[float]) -> Statistics:
    """Summarise J or F of one object over time.

    Args:
        values: One score per frame, without the first and the last frame of the sequence.

    Raises:
        ValueError: There are no values.
    """
    if not len(values):
        raise ValueError("no frames to score; at least 3 are needed, because the first and last are not scored")
    scores = np.asarray(values, dtype=np.float64)

    # The edges of the bins are rounded half up. Neighbouring bins share the frame at their edge.
    edges = np.floor(np.linspace(1, len(scores), DECAY_BINS + 1) + 0.5 + 1e-10).astype(int) - 1
    first_bin = scores[edges[0] : edges[1] + 1]
    last_bin = scores[edges[-2] : edges[-1] + 1]
    return Statistics(
        mean=float(scores.mean()),
        recall=float((scores > 0.5).mean()),
        decay=float(first_bin.mean() - last_bin.mean()),
    )


def davis_scores(objects: Iterable[Mapping[str, Sequence[float]]]) -> DavisScores:
    """Average J and F over all objects of a dataset.

    Args:
        objects: For each object of each sequence, its per-frame scores under the keys `j` and `f`; see `statistics`.

    Raises:
        ValueError: There are no objects.
    """
    objects = list(objects)
    if not objects:
        raise ValueError("no objects to score; the first label map of a sequence must mark them with values above 0")
    j = _average_in_percent([statistics(scores["j"]) for scores in objects])
    f = _average_in_percent([statistics(scores["f"]) for scores in objects])
    return DavisScores(jf_mean=(j.mean + f.mean) / 2, j=j, f=f, objects=len(objects))


def _average_in_percent(per_object: Sequence[Statistics]) -> Statistics:
    return Statistics(
        mean=100 * float(np.mean([stats.mean for stats in per_object])),
        recall=100 * float(np.mean([stats.recall for stats in per_object])),
        decay=100 * float(np.mean([stats.decay for stats in per_object])),
    )


# -- JHMDB -------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PoseScores:
    """The metrics of JHMDB."""

    pck: dict[str, float]  # by threshold: percentage of correct keypoints, computed per joint and then averaged
    keypoints: int  # number of keypoints scored


def normalised_distances(found: np.ndarray, truth: np.ndarray) -> list[list[float]]:
    """Compute the joint errors of a video, divided by 0.6 times the diagonal of the ground-truth bounding box.

    The first frame is skipped, and so are joints without a prediction. The bounding box of a frame covers only the
    joints that have a prediction in that frame.

    Args:
        found: (T, J, 2), predicted x and y in pixels; NaN where there is no prediction.
        truth: (T, J, 2), ground-truth x and y in pixels.

    Returns:
        For each of the J joints, one distance per scored frame; `EMPTY_BOX_DISTANCE` if the box has no extent.

    Raises:
        ValueError: The shapes differ, or are not (T, J, 2).
    """
    found = np.asarray(found, dtype=np.float64)
    truth = np.asarray(truth, dtype=np.float64)
    if found.shape != truth.shape or found.ndim != 3 or found.shape[2] != 2:
        raise ValueError(
            f"predicted and true joints must both have shape (frames, joints, 2), got {found.shape} and {truth.shape}"
        )

    valid = np.isfinite(found).all(axis=2)
    distances: list[list[float]] = [[] for _ in range(truth.shape[1])]
    for frame in range(1, len(truth)):
        if not valid[frame].any():
            continue
        box_size = np.ptp(truth[frame, valid[frame]], axis=0)
        scale = PCK_BOX_SCALE * np.hypot(*box_size)
        errors = np.linalg.norm(found[frame] - truth[frame], axis=1)
        for joint in np.flatnonzero(valid[frame]):
            distances[joint].append(float(errors[joint] / scale) if scale else EMPTY_BOX_DISTANCE)
    return distances


def pose_scores(distances: Sequence[Sequence[float]]) -> PoseScores:
    """Compute the PCK of a dataset.

    Args:
        distances: For each joint, its normalised distances in all videos.

    Raises:
        ValueError: No joint has a distance.
    """
    per_joint = [np.asarray(joint_distances) for joint_distances in distances if len(joint_distances)]
    if not per_joint:
        raise ValueError("no joints to score after the first frame")

    pck = {}
    for threshold in PCK_THRESHOLDS:
        pck[f"{threshold:g}"] = 100 * float(np.mean([(errors <= threshold).mean() for errors in per_joint]))
    return PoseScores(pck=pck, keypoints=sum(map(len, per_joint)))
