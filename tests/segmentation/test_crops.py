"""Reducing labels to cells loses no stroke."""

import numpy as np
import pytest

from midway_hub.segmentation.crops import reduce_labels


@pytest.mark.parametrize("around", [255, 0], ids=["scribble", "dense"])
def test_thin_stroke(around):
    labels = np.full((480, 480), around, dtype=np.uint8)
    labels[41, 100:200] = 1
    expected = np.full((24, 24), around)
    expected[2, 5:10] = 1
    np.testing.assert_array_equal(reduce_labels(labels, (6, 6)), expected)


def test_small_labels_are_enlarged():
    labels = np.uint8([[0, 1], [255, 2]])
    np.testing.assert_array_equal(reduce_labels(labels, (1, 1)), labels.repeat(12, 0).repeat(12, 1))
