"""The self-contained HTML page of a comparison."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path

import numpy as np
from matplotlib.ticker import MaxNLocator
from PIL import Image

from midway_hub.media.drawing import stacked
from midway_hub.media.flow.pictures import draw_arrows
from midway_hub.media.labels import IGNORE, overlay_labels
from midway_hub.training.comparison.motion_pairs import CropPair, MotionPairs
from midway_hub.training.comparison.results import AGREEMENT, COLUMNS, MASKS, Comparison
from midway_hub.training.evaluation.probes.labels import evenly_spaced
from midway_hub.training.evaluation.probes.learning import ERROR, SPREAD, TRANSFER
from midway_hub.training.evaluation.probes.motion import LATENTS, MATCHING
from midway_hub.training.report.plots import COLOURS, REFERENCES, Curve, Plot
from midway_hub.training.report.record import PROBE_MIOU
from midway_hub.training.report.templating import write_page

SIGNATURE = "by midway-hub train compare"  # ends the page, and tells it from other files
NUM_PAIRS = 3  # that the page shows, from the half that moves most
PAIR_SIDE = 160  # pixels of each of their crops
CURVES = {
    PROBE_MIOU: "Linear probe, on each run's validation.labels",
    f"held_out/{ERROR}": "Prediction error relative to copying",
    f"held_out/{TRANSFER}": "Motion transfer error",
    f"held_out/{SPREAD}": "Feature spread",
    "loss": "Training loss of each objective",
}
X_RANGE = (52, 484)  # of the chart's plot area in the SVG's units, from the lowest value to the highest
Y_RANGE = (270, 12)
MARGIN = 0.04  # around the values, as a share of their range


class Axis:
    """Round ticks that enclose some values, and their positions between `start` and `end`."""

    def __init__(self, values: Sequence[float], start: float, end: float) -> None:
        margin = MARGIN * (max(values) - min(values)) or MARGIN
        ticks = MaxNLocator(7, steps=[1, 2, 5, 10]).tick_values(min(values) - margin, max(values) + margin)
        self.ticks = [round(float(tick), 10) for tick in ticks]
        self.start = start
        self.end = end

    def position(self, value: float) -> float:
        share = (value - self.ticks[0]) / (self.ticks[-1] - self.ticks[0])
        return round(self.start + share * (self.end - self.start), 1)


def check_replaceable(path: Path) -> None:
    """Raise a FileExistsError if there is anything at `path` but the page of an earlier comparison."""
    if path.is_file():
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - 200))
            if f"{SIGNATURE}.</p>".encode() in file.read():
                return
    if path.exists():
        raise FileExistsError(f"{path} exists, and is not the page of a comparison; name another file with --out")


def write_comparison(comparison: Comparison, path: Path) -> None:
    """Write the table, charts of the scores, a few predictions and pairs, the runs' curves and their settings."""
    comparison = _with_short_names(comparison)
    motion_scores = [key for key in (MATCHING, LATENTS) if key in comparison.columns]

    # A column of images, one of their labels, and one of predictions for the first entry of each row
    images = [Image.fromarray(image) for image, _ in comparison.previews]
    truth = [labels for _, labels in comparison.previews]
    label_maps = [("model-labelled" if comparison.score == AGREEMENT else "labels", truth)]
    label_maps += [(row.entries[0].name, row.entries[0].predictions) for row in comparison.rows]
    overlay = partial(overlay_labels, palette=comparison.labels.palette, opacity=0.75)
    overlays = [(caption, stacked([*map(overlay, images, maps, strict=True)])) for caption, maps in label_maps]

    path.parent.mkdir(parents=True, exist_ok=True)
    write_page(
        path,
        "comparison.html",
        title="Comparison",
        signature=SIGNATURE,
        comparison=comparison,
        columns=COLUMNS,
        scores=[key for key in (comparison.score, *motion_scores, MASKS) if key in comparison.columns],
        motion_scores=motion_scores,
        x=motion_scores and Axis(comparison.values(MATCHING) + comparison.values(LATENTS), *X_RANGE),
        y=Axis(comparison.values(comparison.score), *Y_RANGE),
        previews=[("images", stacked(images)), *overlays],
        classes=sorted({int(index) for _, maps in label_maps for each in maps for index in np.unique(each)} - {IGNORE}),
        pairs=comparison.motion and _draw_pairs(comparison.motion),
        plots=[*_plots(comparison)],
    )


def _with_short_names(comparison: Comparison) -> Comparison:
    """Cut absolute paths to the last parts that tell them apart. A page would show only the very last."""
    names = {entry.name for row in comparison.rows for entry in row.entries}
    paths = {name: Path(name).parts for name in names if Path(name).is_absolute()}
    length = next(n for n in count(1) if len({parts[-n:] for parts in paths.values()}) == len({*paths.values()}))

    def shorten(text: str) -> str:
        for name in sorted(paths, key=len, reverse=True):
            text = text.replace(name, "/".join(("PATH", *paths[name][1:][-length:])))
        return text

    rows = []
    for row in comparison.rows:
        entries = [replace(entry, name=shorten(entry.name)) for entry in row.entries]
        rows.append(replace(row, name=shorten(row.name), entries=entries))
    return replace(comparison, rows=rows)


def _draw_pairs(pairs: MotionPairs) -> list[np.ndarray]:
    by_motion = sorted(pairs.test, key=lambda crop: crop.motion)
    return [_draw_pair(crop) for crop in evenly_spaced(by_motion[len(by_motion) // 2 :], NUM_PAIRS + 1)[1:]]


def _draw_pair(crop: CropPair) -> np.ndarray:
    source, target = (Image.fromarray(each).resize((PAIR_SIDE, PAIR_SIDE)) for each in (crop.source, crop.target))
    half = PAIR_SIDE // 2
    flow = PAIR_SIDE * crop.flow.repeat(half, axis=1).repeat(half, axis=2).transpose(1, 2, 0)
    images = (source, target, draw_arrows(source, flow, step=half))
    return np.hstack([np.pad(np.array(image), ((0, 0), (0, 2), (0, 0))) for image in images])


def _plots(comparison: Comparison) -> Iterator[Plot]:
    """Yield a plot per metric, or several if there are more runs than colours. A run has one colour in all."""
    runs = [(entry.name, entry.record) for row in comparison.rows for entry in row.entries if entry.record]
    for metric, title in CURVES.items():
        for start in range(0, len(runs), len(COLOURS)):
            curves = []
            for (name, record), colour in zip(runs[start:], COLOURS, strict=False):
                if logged := record.logged(metric):
                    steps, values = np.array([*logged.items()]).T
                    curves.append(Curve(metric, label=name, steps=steps, values=values, smooth=None, colour=colour))
            if curves:
                yield Plot(title=title, curves=curves, logarithmic=False, reference=REFERENCES.get(metric))
