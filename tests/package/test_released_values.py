"""With a checkpoint named, every task gives the values that a release gave."""

import numpy as np
import pytest
from locations import TESTS
from task_values import RECORDED, VALUES

from midway_hub.inference.moving import function as moving
from midway_hub.inference.objects import tracker as trackers

MAX_ERROR = 0.01  # relative to the norm of the stored values
MIN_OVERLAP = 0.98  # in every frame
CORRECTED = {("7fe6ccca", "segment_motion.features")}  # these masks lost the slow parts of a body


def overlap(labels, expected):
    """The intersection over union of everything but class 0, or `False`."""
    union = (labels != 0) | (expected != 0)
    return (labels == expected)[union].mean() if union.any() else 1.0


@pytest.mark.whole
@pytest.mark.parametrize(
    ("release", "task"), [(release, task) for release, tasks in RECORDED.items() for task in tasks]
)
def test_values_are_the_released_ones(release, task, monkeypatch):
    # These releases had no mask refiner. All that comes before it, and that other encoders end with, must stay.
    for module in (moving, trackers):
        monkeypatch.setattr(module, "can_refine", lambda net: False)
    folder = TESTS / "data/values" / release
    values = {f"{task.__name__}.{name}": np.asarray(array) for name, array in task(folder).items()}
    with np.load(folder / VALUES) as file:
        stored = {name: file[name] for name in file if name.startswith(f"{task.__name__}.")}
    assert values.keys() == stored.keys()

    for name, expected in stored.items():
        assert (values[name].shape, values[name].dtype) == (expected.shape, expected.dtype), name
        if (release, name) in CORRECTED:
            assert values[name][expected != 0].mean() > MIN_OVERLAP, name
        elif expected.dtype.kind == "f":
            assert np.linalg.norm(values[name] - expected) < MAX_ERROR * np.linalg.norm(expected), name
        else:
            assert min(map(overlap, values[name], expected, strict=True)) > MIN_OVERLAP, name
