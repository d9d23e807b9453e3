"""The page of a run, written from its directory alone."""

import io
import math
import re
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Any

import numpy as np
from markupsafe import Markup, escape

from midway_hub.app.pages import Picture, embed, facts, folded, html, page, table
from midway_hub.media.files import write_text
from midway_hub.media.finding import natural_key
from midway_hub.training.report.record import RunRecord, flatten, read_run

REPORT, SAMPLES = "report.html", "samples"
SILENT_AFTER = 600.0  # seconds without a heartbeat after which a run that is marked as running counts as silent

_LOOKS = {"finished": "good", "running": "", "interrupted": ""}
_TOP = """
<h1>{{ name }}<span class="state {{ look }}">{{ state }}</span></h1>
<progress value="{{ record.step }}" max="{{ record.length or 1 }}"></progress>
<p class="soft">step {{ "{:,}".format(record.step) }}
{%- if record.length %} of {{ "{:,} ({:.1%})".format(record.length, record.step / record.length) }}{% endif %}</p>
{{ facts }}
{% for warning in warnings %}<p class="warning">{{ warning }}</p>{% endfor %}
"""
_PLOTS = """
<div class="plots">{% for plot in plots %}
<figure class="plot"><h3>{{ plot.title }}{% if plot.logarithmic %} <span class="soft">(log scale)</span>{% endif %}</h3>
{{ draw(plot, steps) }}
<ul class="legend">{% for curve in plot.curves %}
<li title="{{ curve.name }}"><span style="color: {{ colours[loop.index0] }}">■</span> {{ curve.label }}
<b>{{ "%.4g" | format(curve.values[-1]) }}</b></li>
{% endfor %}</ul></figure>
{% endfor %}</div>
"""


def write_report(
    run_dir: str | Path, *, sheets: Mapping[str, Picture] | None = None, out: str | Path | None = None
) -> Path:
    """Write the page of a run; it may still be running, have crashed, or have logged nothing yet.

    Args:
        sheets: Pictures by caption, shown before those under `samples/` of the run directory.
        out: Where to; by default `report.html` in the run directory.

    Returns:
        The page. Everything is inside it, so it can be sent by mail.
    """
    record = read_run(run_dir)
    events, steps = list(_events(record)), defaultdict(list)
    for step, kind, _ in events:
        steps[kind].append(step)
    pictures = [*(sheets or {}).items(), *_samples(record.directory / SAMPLES)]
    reasons = [(number.get("name"), number.get("value"), number.get("reason")) for number in record.derived]
    settings, versions = (table(("name", "value"), flatten(each).items()) for each in (record.config, record.versions))
    how = {"steps": steps, "draw": draw, "colours": COLOURS}
    sections = {
        "Incidents": table(("step", "event", "detail"), events),
        **{title: html(_PLOTS, plots=plots, **how) for title, plots in plots_of(record).items()},
        "Samples": embed(pictures),
        "Data": _data(record.data) if record.data else Markup(),
        "Training plan": table(("quantity", "value", "derived from"), reasons),
        "Settings": folded("All settings", settings) + folded("Versions", versions),
    }
    path = Path(out) if out is not None else record.directory / REPORT
    name, state = record.directory.resolve().name, record.run.get("state", "unknown")
    about = {"name": name, "state": state, "look": _LOOKS.get(state, "bad"), "record": record}
    top = html(_TOP, facts=facts(_facts(record)), warnings=_warnings(record), **about)
    write_text(path, page(name, top, sections, made=f"from {record.directory}"))
    return path


def _facts(record: RunRecord) -> dict[str, Any]:
    run, found = record.run, record.facts(record.step)
    if losses := [loss for loss in record.series.get("loss", ()) if math.isfinite(loss)]:
        found["last loss"] = f"{losses[-1]:.4g}"
    if "started" in run:
        found |= {"started": _moment(run["started"]), "last heartbeat": _moment(run["heartbeat"]["time"])}
    return found


def _warnings(record: RunRecord) -> Iterator[str]:
    run = record.run
    if "error" in run:
        yield run["error"]
    if run.get("state") == "running" and "heartbeat" in run:
        silent = time.time() - datetime.fromisoformat(run["heartbeat"]["time"]).timestamp()
        if silent > SILENT_AFTER:
            yield (
                f"The run is marked as running, but its last heartbeat was {silent / 60:.0f} minutes before this "
                "report was written. If the process has died, use `resume` to continue from the last checkpoint."
            )
    if count := run.get("incident_count", len(run.get("incidents", ()))):
        yield f"Incidents: {count}. See below."
    if not record.steps:
        yield "Nothing has been logged yet, so there are no curves."
    yield from record.unreadable


def _events(record: RunRecord) -> Iterator[tuple[int, str, str]]:
    """Yield step, kind and details of what happened to the run: resumes, signals, steps that were not taken."""
    happened = [{**resume, "kind": "resumed"} for resume in record.run.get("resumes", ())]
    for event in sorted([*happened, *record.run.get("incidents", ())], key=lambda event: event["step"]):
        details = [f"time {_moment(event['time'])}"] if "time" in event else []
        details += [f"{name} {_said(value)}" for name, value in event.items() if name not in ("step", "kind", "time")]
        yield event["step"], event["kind"], "; ".join(details)


def _said(value: Any) -> str:
    if isinstance(value, Mapping):
        return ", ".join(f"{name.replace('_', ' ')} {_said(item)}" for name, item in value.items())
    return " | ".join(map(_said, value)) if isinstance(value, list) else str(value)


def _moment(text: str) -> str:
    return datetime.fromisoformat(text).astimezone().strftime("%Y-%m-%d %H:%M:%S")


def _samples(folder: Path) -> Iterator[tuple[str, Path]]:
    for path in sorted(folder.glob("*"), key=lambda path: natural_key(path.name)):
        if path.suffix.lower() in (".png", ".jpg", ".jpeg"):
            yield f"sample {path.stem}" if path.stem.isdigit() else path.stem.replace("_", " "), path


def _data(data: Mapping[str, Any]) -> Markup:
    rejected = [(each["file"], each["reason"]) for each in data.get("rejected", ())]
    return table(("fingerprint", ""), flatten(data.get("fingerprint", {})).items()) + (
        folded(f"{len(rejected)} files were rejected", table(("file", "reason"), rejected))
        or Markup("<p>No files were rejected.</p>")
    )


# -- curves ------------------------------------------------------------------------------------------------------------


GROUPS = (  # the first pattern that fits a metric's whole name decides
    ("clock", r"time|timestamp|epoch"),
    ("speed", r"(?:.*/)?(.*per_second|seconds.*|.*wait|.*memory.*)"),
    ("probes", r".+/.+"),
    ("schedules", r"(learning_rate|weight_decay|.*momentum|.*temperature|loss_scale).*"),
    ("clipped", r".*clip.*"),
    ("gradients", r".*grad.*"),
    ("dynamics", r".*(dynamics|copy_error).*"),
    ("teacher", r".*(kl|divergence).*"),
    ("dino", r".*(dino|entropy).*"),
    ("features", r".*(centre|spread|rank).*"),
    ("error", r"epe.*"),
    ("task", r"(flow|segmentation|auxiliary|accuracy)"),
    ("total", r".*loss.*"),
    ("others", r".*"),
)
SECTIONS = {
    "Losses": ("total", "dino", "dynamics", "teacher", "task", "error"),
    "Probes": ("probes",),
    "Features and gradients": ("features", "gradients", "clipped"),
    "Schedules": ("schedules",),
    "Speed and data wait": ("speed",),
    "Others": ("others",),
}
TITLES = {
    "total": "Total",
    "dino": "DINO",
    "error": "End-point error",
    "gradients": "Gradient norms",
    "clipped": "Fraction of gradients clipped",
}
LOGARITHMIC = {"total", "dynamics", "gradients", "others"}
WIDEST_LINEAR = 30.0
"""From this ratio of the largest to the smallest value on, plots of these groups have a logarithmic axis."""

EXACT = {"schedules", "probes"}
SMOOTHED_OVER = 0.02  # share of the run that the running mean of every other group's metrics is taken over

MOST_NAMED = 20
COLOURS = ("#2866c4", "#d9822b", "#1a8f6b", "#b8479b", "#7a5fd0", "#a8882a", "#2a96b5", "#8d6a52")

_LOOK: Any = {
    "svg.fonttype": "none",
    "path.simplify_threshold": 1.0,
    "font.size": 9,
    "axes.formatter.useoffset": False,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "grid.alpha": 0.3,
    **{f"axes.spines.{side}": False for side in ("left", "right", "top", "bottom")},
    **{f"{axis}tick.{ends}.size": 0 for axis in "xy" for ends in ("major", "minor")},
}


@dataclass(frozen=True)
class Curve:
    """A metric where it is finite."""

    name: str
    label: str  # what tells it apart from the others of its plot
    steps: np.ndarray
    values: np.ndarray
    smooth: np.ndarray | None  # the running mean; None for a metric that is not noisy


@dataclass(frozen=True)
class Plot:
    """Curves that share axes."""

    title: str
    curves: list[Curve]
    logarithmic: bool
    reference: tuple[str, float] | None = None


def plots_of(record: RunRecord) -> dict[str, list[Plot]]:
    """Sort a run's metrics into plots by the title of their section; each metric is in exactly one."""
    grouped: dict[str, dict[str, list[Curve]]] = defaultdict(lambda: defaultdict(list))
    for name, logged in record.series.items():
        values = np.array(logged)
        finite = np.isfinite(values)
        if finite.any():
            group, title, label = _place(name)
            steps, values = np.array(record.steps)[finite], values[finite]
            window = 0 if group in EXACT else round(SMOOTHED_OVER * len(values))
            smooth = running_mean(values, window) if window > 1 else None
            grouped[group][title].append(Curve(name, label, steps, values, smooth))
    sections: dict[str, list[Plot]] = defaultdict(list)
    for section, groups in SECTIONS.items():
        for group in groups:
            for title, curves in grouped[group].items():
                parts = [curves[start : start + len(COLOURS)] for start in range(0, len(curves), len(COLOURS))]
                sections[section] += [_plot(record, group, title, part) for part in parts]
    return sections


def _place(name: str) -> tuple[str, str, str]:
    """Return a metric's group, the title of its plot, and its label there."""
    group = next(group for group, pattern in GROUPS if re.fullmatch(pattern, name, re.IGNORECASE))
    if group == "dynamics":
        level = re.search(r"\d+", name)
        return group, f"Dynamics, level {level[0]}" if level else "Dynamics", name
    words = re.sub("^probe/(?=.+/)", "", name).split("/")
    if len(words) == 1:
        return group, TITLES.get(group, name.replace("_", " ")), name
    if group == "speed":
        return group, "Probe time (seconds)", "/".join(words[:-1])
    title = f"{words[0]}: {words[-1]}".replace("_", " ")  # all ways to get a number share a plot, baselines included
    return group, title, "/".join(words[1:-1]) or words[-1]


def _plot(record: RunRecord, group: str, title: str, curves: list[Curve]) -> Plot:
    values = np.concatenate([curve.values for curve in curves])
    wide = values.min() > 0 and values.max() / values.min() > WIDEST_LINEAR
    return Plot(title, curves, wide and group in LOGARITHMIC, _collapse(record) if group == "dino" else None)


def _collapse(record: RunRecord) -> tuple[str, float] | None:
    """ln(prototypes): where the DINO loss stays when every view gets the same answer."""
    for name, value in flatten(record.config).items():
        if name.endswith("prototypes") and isinstance(value, int) and value > 1:
            return f"collapse: ln({value})", math.log(value)
    return None


def running_mean(values: Sequence[float] | np.ndarray, window: int) -> np.ndarray:
    """Average every value with those before it, weighted by `exp(-distance / window)`."""
    decay, total, weight, means = math.exp(-1 / window), 0.0, 0.0, []
    for value in values:
        total, weight = decay * total + value, decay * weight + 1
        means.append(total / weight)
    return np.array(means)


def draw(plot: Plot, events: Mapping[str, Sequence[int]] | None = None) -> Markup:
    """Draw a plot as SVG in the page's own colour of text.

    Events, by what happened to the run and at which steps, are lines across it, named to who points at them.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.ticker import EngFormatter, MaxNLocator

    events = events or {}
    with rc_context(_LOOK):
        figure = Figure(figsize=(4.8, 2.4), layout="constrained")
        axes = figure.subplots()
        for number, curve in enumerate(plot.curves):
            marker = "o" if len(curve.values) == 1 else None
            (line,) = axes.plot(curve.steps, curve.values, marker=marker, color=COLOURS[number])
            if curve.smooth is not None:
                line.set(alpha=0.3, linewidth=0.8)
                axes.plot(curve.steps, curve.smooth, color=COLOURS[number])
        if plot.reference is not None:
            text, value = plot.reference
            axes.axhline(value, color="gray", linestyle="--", linewidth=1)
            axes.annotate(text, (1, value), (0, 2), ("axes fraction", "data"), "offset points", ha="right")
        for number, (kind, steps) in enumerate(events.items()):
            colour, height = "gray" if kind == "resumed" else "tab:red", axes.get_xaxis_transform()
            axes.vlines(steps, 0, 1, colour, linewidths=1, transform=height, gid=f"event{number}")
        if plot.logarithmic:
            axes.set_yscale("log")
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))
        axes.xaxis.set_major_locator(MaxNLocator("auto", steps=[1, 2, 5, 10], integer=True))
        file = io.StringIO()
        unwanted = dict.fromkeys(("Creator", "Date", "Format", "Type"))
        figure.savefig(file, format="svg", transparent=True, metadata=unwanted)
    svg = file.getvalue().replace("#000000", "currentColor")
    for number, (kind, steps) in enumerate(events.items()):
        hint = escape(f"{kind}: step {', '.join(map(str, steps[:MOST_NAMED]))}")
        svg = svg.replace(f'<g id="event{number}">', f"<g><title>{hint}</title>")
    return Markup(svg[svg.index("<svg") :])
