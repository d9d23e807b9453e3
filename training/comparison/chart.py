"""The chart of a comparison that plots recognition against motion."""

from collections.abc import Iterable
from itertools import product
from typing import NamedTuple

from markupsafe import Markup
from matplotlib.ticker import MaxNLocator

from midway_hub.app.pages import html
from midway_hub.training.comparison.motion import LATENTS, MATCHING
from midway_hub.training.comparison.results import COLUMNS, Comparison
from midway_hub.training.report.page import COLOURS

X_RANGE = (52, 484)  # of the plot area in the SVG's units, from the lowest value to the highest
Y_RANGE = (270, 12)
MARGIN = 0.04  # around the values, as a share of their range
REFERENCE_COLOUR = "#7d8590"

_CHART = """
<figure class="plot scatter"><h3>Recognition and motion <span class="soft">(higher is better)</span></h3>
<div class="pairs">{% for title, points in panels.items() %}
<svg viewBox="0 0 500 316" font-size="12" text-anchor="middle" role="img" aria-label="{{ score }} against {{ title }}">
{% for tick in x.ticks %}
<path d="M{{ x.position(tick) }} {{ y.start }}V{{ y.end }}" stroke="var(--line)"/>
<text x="{{ x.position(tick) }}" y="{{ y.start + 18 }}">{{ "%g" % tick }}</text>
{% endfor %}{% for tick in y.ticks %}
<path d="M{{ x.start }} {{ y.position(tick) }}H{{ x.end }}" stroke="var(--line)"/>
<text x="{{ x.start - 8 }}" y="{{ y.position(tick) + 4 }}" text-anchor="end">{{ "%g" % tick }}</text>
{% endfor %}
<text x="{{ (x.start + x.end) / 2 }}" y="{{ y.start + 40 }}">motion: {{ title }}</text>
<text transform="translate(14 {{ (y.start + y.end) / 2 }}) rotate(-90)">recognition: {{ score }}</text>
{% for point in points | reverse %}
<g transform="translate({{ x.position(point.motion) }} {{ y.position(point.recognition) }})">
<title>{{ point.name }}</title><circle r="7" fill="{{ point.colour }}" stroke="var(--card)"/>
<text y="3.5" fill="#fff" font-size="10">{{ point.row }}</text></g>
{% endfor %}</svg>
{% endfor %}</div>
<ul class="legend">{% for name, colour in rows %}
<li><b style="color: {{ colour }}">{{ loop.index }}</b> {{ name }}</li>
{% endfor %}</ul>
<figcaption>Each seed has its own point. Only networks with dynamics have motion latents.</figcaption></figure>
"""


class Point(NamedTuple):
    name: str
    row: int  # from 1
    colour: str
    motion: float
    recognition: float


class Axis:
    """Round ticks that enclose some values, and their positions between `start` and `end`."""

    def __init__(self, values: Iterable[float], start: float, end: float) -> None:
        values = list(values)
        margin = MARGIN * (max(values) - min(values)) or MARGIN
        ticks = MaxNLocator(7, steps=[1, 2, 5, 10]).tick_values(min(values) - margin, max(values) + margin)
        self.ticks = [round(float(tick), 10) for tick in ticks]
        self.start = start
        self.end = end

    def position(self, value: float) -> float:
        share = (value - self.ticks[0]) / (self.ticks[-1] - self.ticks[0])
        return round(self.start + share * (self.end - self.start), 1)


def recognition_and_motion(comparison: Comparison) -> Markup:
    """Plot each network's score for recognition against its scores for motion; empty without the latter."""
    rows = []
    panels: dict[str, list[Point]] = {}
    for index, row in enumerate(comparison.rows):
        colour = REFERENCE_COLOUR if row.is_reference else COLOURS[index % len(COLOURS)]
        method = row.settings.get("method.name")
        rows.append((row.name if method is None else f"{method}: {row.name}", colour))
        for entry, key in product(row.entries, (MATCHING, LATENTS)):
            if key in entry.values:
                point = Point(entry.name, index + 1, colour, entry.values[key], entry.values[comparison.score])
                panels.setdefault(COLUMNS[key][0], []).append(point)
    if not panels:
        return Markup()

    points = [point for panel in panels.values() for point in panel]
    x = Axis((point.motion for point in points), *X_RANGE)
    y = Axis((point.recognition for point in points), *Y_RANGE)
    return html(_CHART, panels=panels, rows=rows, x=x, y=y, score=COLUMNS[comparison.score][0])
