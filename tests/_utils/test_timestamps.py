"""Repair of frame times."""

import pytest

from midway_hub._utils.timestamps import repair_times


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        pytest.param([None, None], [0, 7, 14], id="no times"),
        pytest.param([0, 0, 0], [0, 7, 14, 21], id="one time"),
        pytest.param([50, 60, 60, 80, 90], [0, 10, 20, 30, 40, 50], id="repeated"),
        pytest.param([0, 10, 20, 20, 500, 510], [0, 10, 20, 30, 500, 510, 520], id="repeated before a pause"),
        pytest.param([0, 10, 10, 10, 40, 50], [0, 10, 15, 20, 40, 50, 60], id="repeated twice"),
        pytest.param([0, 10, 20, 20], [0, 10, 20, 25, 30], id="repeated at the end"),
        pytest.param([0, 0, 10, 10, 20, 20], [0, 5, 10, 15, 20, 25, 30], id="coarse clock"),
        pytest.param([None, 10, 20, None, 500, 510, None], [0, 10, 20, 30, 500, 510, 520, 530], id="missing"),
        pytest.param([0, None, None, 14, None], [0, 7, 14, 21, 28, 35], id="few inexact times"),
        pytest.param([0, None, None, 99, None], [0, 7, 14, 99, 106, 113], id="pause between the only times"),
        pytest.param([100, 110, 120, 0, 140, 150], [0, 10, 20, 30, 40, 50, 60], id="early outlier"),
        pytest.param([0, 10, 999, 30, 40, 50], [0, 10, 20, 30, 40, 50, 60], id="late outlier"),
        pytest.param([0, 10, 90, 100, 0, 10, 20], [0, 10, 90, 100, 110, 120, 130, 140], id="restarted clock"),
    ],
)
def test_repair(times, expected):
    assert repair_times(times, 7).tolist() == pytest.approx(expected)


def test_decode_times_replace_unordered_times():
    assert repair_times([1, 3, 4, 2, 6], 1, [2, 3, 9, 10, None]).tolist() == [0, 1, 7, 8, 9, 10]
