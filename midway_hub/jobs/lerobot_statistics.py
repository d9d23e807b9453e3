"""Statistics of the columns that are added to a LeRobot dataset, in the form that LeRobot's tools need.

`meta/stats.json` has those of the dataset. Splitting or deleting episodes rebuilds it from those of each episode,
which are the columns `stats/NAME/STATISTIC` of `meta/episodes`.
"""

from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

QUANTILES = {"q01": 0.01, "q10": 0.1, "q50": 0.5, "q90": 0.9, "q99": 0.99}

Statistics = dict[str, np.ndarray]
"""`min`, `max`, `mean`, `std` and the `QUANTILES` of a column, each (D,), and its `count` of rows, (1,)."""


def episode_statistics(files: Iterable[Path], name: str) -> dict[int, Statistics]:
    """Return the statistics of a column of vectors in some parquet files, by episode."""
    from pyarrow import parquet

    statistics = {}
    for file in files:
        table = parquet.read_table(file.absolute(), columns=["episode_index", name])
        episodes = table["episode_index"].to_numpy()
        vectors = table[name].combine_chunks().flatten().to_numpy().reshape(len(table), -1)
        for episode in np.unique(episodes).tolist():
            rows = vectors[episodes == episode].astype(np.float64)
            quantiles = np.quantile(rows, [*QUANTILES.values()], axis=0, method="inverted_cdf")  # as from a histogram
            statistics[episode] = {
                "min": rows.min(axis=0),
                "max": rows.max(axis=0),
                "mean": rows.mean(axis=0),
                "std": rows.std(axis=0),
                "count": np.array([len(rows)]),
                **dict(zip(QUANTILES, quantiles, strict=True)),
            }
    return statistics


def aggregate(episodes: Sequence[Statistics]) -> dict[str, list[float]]:
    """Return a column's entry in `meta/stats.json`.

    As in LeRobot 0.7.1, the quantiles enclose those of all episodes: up to the median the lowest, above it the highest.
    """
    values = {key: np.stack([episode[key] for episode in episodes]) for key in episodes[0]}
    counts = values["count"][:, 0]
    mean = np.average(values["mean"], axis=0, weights=counts)
    variance = np.average(values["std"] ** 2 + (values["mean"] - mean) ** 2, axis=0, weights=counts)
    statistics = {
        "min": values["min"].min(axis=0),
        "max": values["max"].max(axis=0),
        "mean": mean,
        "std": np.sqrt(variance),
        "count": counts.sum(keepdims=True),
        **{key: (np.min if level <= 0.5 else np.max)(values[key], axis=0) for key, level in QUANTILES.items()},
    }
    return {key: statistic.tolist() for key, statistic in statistics.items()}


def with_statistics(table: Any, columns: Mapping[str, Mapping[int, Statistics]]) -> Any:
    """Add the `episode_statistics` of some columns, by name, to an Arrow table of `meta/episodes`."""
    import pyarrow as pa

    episodes = table["episode_index"].to_pylist()
    for name, statistics in columns.items():
        for key in next(iter(statistics.values())):
            cells = [statistics[episode][key] if episode in statistics else None for episode in episodes]
            table = table.append_column(f"stats/{name}/{key}", pa.array(cells))
    return table
