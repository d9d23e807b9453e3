"""Checking that the flow of a user's dataset has our convention, by warping its frames."""

import math
from collections import Counter
from collections.abc import Iterator

import numpy as np

from midway_hub.training.data.clip import SampleError
from midway_hub.training.data.flow.files import FlowDataset, FlowSample

CHECKED_PAIRS = 12
CHECKED_PIXELS = 4096  # per pair
MIN_INSIDE = 0.5  # fraction of the pixels that a flow must keep in the frame to be judged
ERROR_RATIO = 0.6  # another reading wins a pair if its warping error is below this fraction of the labels',
ERROR_MARGIN = 1.0  # less this many grey levels
SCALE_ERROR_RATIO = 0.8  # for another scale, which gains less because the direction is right already
ENLARGEMENTS = 2 ** (np.arange(1, 25) / 4)  # factors by which the flow may be too long or too short
AXIS_ENLARGEMENTS = ENLARGEMENTS[:8]  # the same along one axis


def check_flow_convention(dataset: FlowDataset) -> None:
    """Refuse a `folder` dataset if another reading of its flow explains most of its pairs much better.

    Raises:
        ValueError: It names that reading.
    """
    if dataset.name.split("/")[0] != "folder":
        return

    wins = Counter[str]()
    moving_pairs = 0
    for index in np.unique(np.linspace(0, len(dataset) - 1, CHECKED_PAIRS).astype(int)).tolist():
        try:
            sample = dataset[index]
        except SampleError:  # training reports it
            continue
        moving_pairs += bool(sample.flow.any())
        wins.update(_better_readings(sample))

    for cause, count in wins.most_common(1):
        if count > moving_pairs / 2:
            raise ValueError(
                f"{dataset.name}: the flow does not match the frames. In {count} of {moving_pairs} pairs checked, it "
                f"seems that {cause}. Save it in pixels from the first frame to the second, as (x to the right, y down)"
            )


def _better_readings(sample: FlowSample) -> list[str]:
    """Return the mistakes whose correction clearly lowers the warping error, the best first."""
    rows, columns = np.nonzero(sample.valid)
    chosen = np.random.default_rng(0).integers(len(rows), size=CHECKED_PIXELS)
    points = np.stack([columns[chosen], rows[chosen]], axis=1)
    flow = sample.flow[rows[chosen], columns[chosen]]
    size = np.array(sample.valid.shape[::-1])

    readings = {
        "x is negated": flow * (-1, 1),
        "y is negated": flow * (1, -1),
        "it points from the second frame to the first": -flow,
        "y comes before x": flow[:, ::-1],
        "y comes before x, and both are negated": -flow[:, ::-1],
        "it is in fractions of the frame": flow * size,
        "it is in the coordinates of grid_sample": flow * size / 2,
    }
    errors = {cause: _warping_error(sample, points, reading) for cause, reading in readings.items()}
    error = _warping_error(sample, points, flow)
    if math.isinf(error):  # it leaves the frame, rightly or because it is far too long
        limit = ERROR_RATIO * _warping_error(sample, points, np.zeros_like(flow)) - ERROR_MARGIN
    elif causes := [cause for cause in errors if errors[cause] < ERROR_RATIO * error - ERROR_MARGIN]:
        return sorted(causes, key=errors.__getitem__)
    else:
        limit = SCALE_ERROR_RATIO * (error - ERROR_MARGIN)

    is_rescaled = any(_warping_error(sample, points, flow * factors) < limit for factors in _rescalings())
    return ["it has another scale than the frames, as if only these were resized"] if is_rescaled else []


def _rescalings() -> Iterator[tuple[float, float]]:
    """Yield the factors of x and y that may correct the scale of flow."""
    for factor in (*ENLARGEMENTS, *(1 / ENLARGEMENTS)):
        yield factor, factor
    for factor in (*AXIS_ENLARGEMENTS, *(1 / AXIS_ENLARGEMENTS)):
        yield factor, 1
        yield 1, factor


def _warping_error(sample: FlowSample, points: np.ndarray, flow: np.ndarray) -> float:
    """Return the mean difference in grey levels between points (N, 2) of the first frame and their targets."""
    targets = np.rint(points + flow)
    inside = ((targets >= 0) & (targets < sample.valid.shape[::-1])).all(axis=1)
    if inside.mean() < MIN_INSIDE:
        return math.inf
    x, y = targets[inside].astype(int).T
    difference = sample.first[points[inside, 1], points[inside, 0]].astype(np.float32) - sample.second[y, x]
    return float(np.abs(difference - np.median(difference, axis=0)).mean())  # the exposure may change
