"""A column's statistics, against `compute_episode_stats` and `aggregate_stats` of LeRobot 0.7.1 for its rows."""

import numpy as np
import pyarrow as pa
from pyarrow import parquet

from midway_hub.jobs.lerobot_statistics import aggregate, episode_statistics

LENGTHS = (7, 30, 120, 1)
TOLERANCE = 2e-3  # LeRobot takes its quantiles from a histogram of 5,000 bins
FIRST_EPISODE = {
    "min": [-0.9258, -0.9041],
    "max": [0.9917, 1.0],
    "mean": [0.0576, 0.0025],
    "std": [0.6818, 0.7078],
    "count": [7],
    "q01": [-0.9258, -0.9041],
    "q10": [-0.9258, -0.9041],
    "q50": [0.0001, -0.2108],
    "q90": [0.9914, 0.9997],
    "q99": [0.9916, 1.0],
}
DATASET = {
    "min": [-0.9258, -2.9999],
    "max": [9.5645, 1.0],
    "mean": [5.2052, -1.7113],
    "std": [2.5524, 0.888],
    "count": [158],
    "q01": [-0.9258, -2.9994],
    "q10": [-0.9258, -2.9579],
    "q50": [0.0001, -2.0],
    "q90": [9.5645, 0.9997],
    "q99": [9.5645, 1.0],
}


def test_statistics_equal_those_of_lerobot(tmp_path):
    episode = np.arange(len(LENGTHS)).repeat(LENGTHS)
    step = np.concatenate([*map(np.arange, LENGTHS)])
    rows = np.stack(
        [np.sin(1.7 * step + episode) * (episode + 1) + 3 * episode, np.cos(0.9 * step * (episode + 1)) - episode], 1
    )
    features = pa.FixedSizeListArray.from_arrays(rows.astype(np.float32).ravel(), 2)
    parquet.write_table(pa.table({"episode_index": episode, "features": features}), tmp_path / "rows.parquet")

    episodes = episode_statistics([tmp_path / "rows.parquet"], "features")
    for statistics, expected in ((episodes[0], FIRST_EPISODE), (aggregate([*episodes.values()]), DATASET)):
        assert statistics.keys() == expected.keys()
        for key, values in expected.items():
            np.testing.assert_allclose(statistics[key], values, atol=TOLERANCE, err_msg=key)
