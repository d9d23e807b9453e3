"""The self-contained HTML page of a comparison."""

from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from statistics import fmean

import numpy as np
from markupsafe import Markup
from PIL import Image

from midway_hub._utils.files import write_text
from midway_hub.app.pages import embed, html, page, table
from midway_hub.media.flow.pictures import draw_arrows
from midway_hub.media.labels import overlay_labels
from midway_hub.models.heads import IGNORE
from midway_hub.training.comparison.chart import recognition_and_motion
from midway_hub.training.comparison.motion import LATENTS, MATCHING
from midway_hub.training.comparison.motion_pairs import CropPair, MotionPairs
from midway_hub.training.comparison.results import AGREEMENT, COLUMNS, MASKS, Comparison, format_setting
from midway_hub.training.evaluation.learning import ERROR, SPREAD, TRANSFER
from midway_hub.training.evaluation.probe_labels import evenly_spaced
from midway_hub.training.report.page import COLOURS, REFERENCES, Curve, Plot, draw_plots
from midway_hub.training.report.record import PROBE_MIOU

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

_HEADER = """
<style>
th, td { overflow-wrap: normal; }
.bars { display: grid; grid-template-columns: fit-content(40%) 1fr auto; gap: .4rem .8rem; align-items: center;
  font-size: .87rem; margin: .5rem 0; }
.plot .bars svg { height: 1.2rem; }
.scatter { margin: 0 0 .75rem; }
.plot.scatter svg { max-width: 42rem; }
.previews { display: grid; grid-template-columns: repeat(auto-fit, minmax(9rem, 1fr)); gap: .5rem; }
.previews .sheets { align-content: end; }
</style>
<h1>Comparison</h1>
{{ table }}
{% for note in notes %}<p class="soft">{{ note }}</p>{% endfor %}
"""
_CHART = """
<figure class="plot"><h3>{{ title }} <span class="soft">(higher is better)</span></h3><div class="bars">
{% for row in rows if row.values(key) %}{% set values = row.values(key) %}
<span>{{ row.name }}</span>
<svg aria-hidden="true"><rect width="{{ scale * [0, mean(values)] | max }}%" height="100%" rx="3"
 style="fill: var({{ '--soft' if row.is_reference else '--accent' }})" opacity=".7"/>
{% for value in values if values | length > 1 %}<circle cx="{{ scale * [0, value] | max }}%" cy="50%" r="3"/>
{% endfor %}</svg>
<b>{{ row.cell(key) }}</b>
{% endfor %}</div></figure>
"""
_PREVIEWS = """
<div class="previews">{% for column in columns %}{{ column }}{% endfor %}</div>
<ul class="legend">{% for name, colour in classes %}
<li><span style="color: rgb({{ colour | join(', ') }})">■</span> {{ name }}</li>
{% endfor %}</ul>
"""
_PAIRS = """
<p>These are crops that the motion probe is scored on. Each shows the two frames, and the mean flow of its quarters as
arrows on the first. <b>The flow is model-labelled</b>, so the scores mean little if the arrows are wrong.</p>
<div class="pairs">{% for pair in pairs %}{{ pair }}{% endfor %}</div>
"""


def check_replaceable(path: Path) -> None:
    """Raise a FileExistsError if there is anything at `path` but the page of an earlier comparison."""
    if path.is_file():
        with path.open("rb") as file:
            file.seek(max(0, path.stat().st_size - 200))
            if f"{SIGNATURE}.</p>".encode() in file.read():
                return
    if path.exists():
        raise FileExistsError(f"{path} exists, and is not the page of a comparison; name another file with --out")


def write_page(comparison: Comparison, path: Path) -> None:
    """Write the table, charts of the scores, a few predictions and pairs, the runs' curves and their settings."""
    comparison = _with_short_names(comparison)
    scores = (comparison.score, MATCHING, LATENTS, MASKS)
    charts = [_chart(comparison, key) for key in scores if key in comparison.columns]
    scatter = recognition_and_motion(comparison)
    sections = {
        "Scores": scatter + html('<div class="pairs">{{ charts }}</div>', charts=Markup().join(charts)),
        "Predictions": _previews(comparison),
        "Pairs": _pairs(comparison.motion) if comparison.motion else Markup(),
        "Curves": draw_plots([*_plots(comparison)]),
        "Settings that differ": _settings(comparison),
    }
    header = html(_HEADER, table=table(*comparison.table()), notes=comparison.notes())
    path.parent.mkdir(parents=True, exist_ok=True)
    write_text(path, page("Comparison", header, sections, made=SIGNATURE))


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


def _chart(comparison: Comparison, key: str) -> Markup:
    highest = max(1, *(value for row in comparison.rows for value in row.values(key)))
    return html(_CHART, title=COLUMNS[key][0], rows=comparison.rows, key=key, scale=98 / highest, mean=fmean)


def _previews(comparison: Comparison) -> Markup:
    """Show a column of images, one of their labels, and one of predictions for the first entry of each row."""
    palette = comparison.labels.palette
    images = [Image.fromarray(image) for image, _ in comparison.previews]
    truth = [labels for _, labels in comparison.previews]
    label_maps = [("model-labelled" if comparison.score == AGREEMENT else "labels", truth)]
    label_maps += [(row.entries[0].name, row.entries[0].predictions) for row in comparison.rows]

    columns = [embed([("images", _stack(images))])]
    shown: set[int] = set()
    for caption, maps in label_maps:
        overlays = [overlay_labels(*pair, palette, opacity=0.75) for pair in zip(images, maps, strict=True)]
        columns.append(embed([(caption, _stack(overlays))]))
        shown.update(*(np.unique(labels).tolist() for labels in maps))
    classes = [(comparison.labels.classes[index], palette[index]) for index in sorted(shown - {IGNORE})]
    return html(_PREVIEWS, columns=columns, classes=classes)


def _stack(images: Sequence[Image.Image]) -> np.ndarray:
    width = max(image.width for image in images)
    return np.vstack([np.pad(np.array(image), ((0, 4), (0, width - image.width), (0, 0))) for image in images])


def _pairs(pairs: MotionPairs) -> Markup:
    by_motion = sorted(pairs.test, key=lambda crop: crop.motion)
    crops = evenly_spaced(by_motion[len(by_motion) // 2 :], NUM_PAIRS + 1)[1:]
    return html(_PAIRS, pairs=[embed([("first frame, second frame, flow", _draw_pair(crop))]) for crop in crops])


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


def _settings(comparison: Comparison) -> Markup:
    rows = [row for row in comparison.rows if row.entries[0].record]
    keys = dict.fromkeys(key for row in rows for key in row.settings)
    lines = [[key, *(format_setting(row.settings.get(key, "not used")) for row in rows)] for key in keys]
    return table(["setting", *(row.name for row in rows)], lines)
