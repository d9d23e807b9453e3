"""A self-contained HTML report of a run, generated from its directory alone."""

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

from midway_hub._utils.files import flatten, write_text
from midway_hub.app.pages import Picture, embed, facts, folded, html, page, table
from midway_hub.media.natural_order import natural_key
from midway_hub.training.report.record import RunRecord, read_run

REPORT_FILE = "report.html"
SAMPLES_FOLDER = "samples"
HEARTBEAT_TIMEOUT = 600.0  # seconds without a heartbeat after which the report warns that a running run may have died

_STATE_CSS_CLASSES = {"finished": "", "running": "", "interrupted": ""}  # any other state is "bad"
_VERDICT_CSS_CLASSES = {"learned": "good", "FAILED": "bad"}
_HEADER_TEMPLATE = """
<h1>{{ name }}<span class="state {{ look }}">{{ state }}</span></h1>
{% if verdict %}
<div class="verdict {{ verdict_look }}"><p><b>{{ verdict.outcome | capitalize }}:</b> {{ verdict.reason }}.</p>
{% for finding in verdict.findings %}<p class="soft">{{ finding }}</p>{% endfor %}</div>
{% endif %}
{% for warning in warnings %}<p class="warning">{{ warning }}</p>{% endfor %}
<progress value="{{ record.step }}" max="{{ record.length or 1 }}"></progress>
<p class="soft">step {{ "{:,}".format(record.step) }}
{%- if record.length %} of {{ "{:,} ({:.1%})".format(record.length, record.step / record.length) }}{% endif %}</p>
{{ facts }}
"""
_PLOTS_TEMPLATE = """
<div class="plots">{% for plot in plots %}
<figure class="plot"><h3>{{ plot.title }}{% if plot.logarithmic %} <span class="soft">(log scale)</span>{% endif %}</h3>
{{ draw(plot, steps) }}
<ul class="legend">{% for curve in plot.curves %}
<li title="{{ curve.name }}"><span style="color: {{ curve.colour or colours[loop.index0] }}">■</span> {{ curve.label }}
<b>{{ "%.4g" | format(curve.values[-1]) }}</b></li>
{% endfor %}</ul></figure>
{% endfor %}</div>
"""

LEARNING_IMAGES = {"before training": "held_out_before.png", "after training": "held_out_after.png"}  # in a run
TRAINING_PREDICTIONS = "training_predictions.png"  # takes their place in a segmentation run that holds nothing out


def write_report(
    run_dir: str | Path, *, sheets: Mapping[str, Picture] | None = None, out: str | Path | None = None
) -> Path:
    """Write the HTML report of a run, which may still be running, have crashed, or have logged nothing yet.

    Args:
        sheets: Images by caption, shown before those in `samples/` of the run directory.
        out: The file to write. Default: `report.html` in the run directory.

    Returns:
        The path of the report. The file is self-contained, so it can be sent by email.
    """
    record = read_run(run_dir)

    # Resumes and incidents are listed in a table, and marked in every plot
    events = list(_list_events(record))
    event_steps = defaultdict(list)
    for step, kind, _ in events:
        event_steps[kind].append(step)

    # Sections
    images = [*(sheets or {}).items(), *_find_samples(record.directory / SAMPLES_FOLDER)]
    held_out = {f"Held-out frames {moment}": record.directory / name for moment, name in LEARNING_IMAGES.items()}
    predictions = held_out | {"Training images after training": record.directory / TRAINING_PREDICTIONS}
    derived = [(quantity.get("name"), quantity.get("value"), quantity.get("reason")) for quantity in record.derived]
    settings = table(("name", "value"), flatten(record.config).items())
    versions = table(("name", "value"), flatten(record.versions).items())
    sections = {
        "Incidents": table(("step", "event", "detail"), events),
        "Predictions": embed([(caption, file) for caption, file in predictions.items() if file.is_file()]),
        **{title: draw_plots(plots, event_steps) for title, plots in make_plots(record).items()},
        "Samples": embed(images),
        "Data": _data_section(record.data) if record.data else Markup(),
        "Training plan": table(("quantity", "value", "derived from"), derived),
        "Settings": folded("All settings", settings) + folded("Versions", versions),
    }

    # Header
    name = record.directory.resolve().name
    state = record.run.get("state", "unknown")
    header_context = {"name": name, "state": state, "look": _STATE_CSS_CLASSES.get(state, "bad"), "record": record}
    verdict = _verdict(record)
    header_context |= {"verdict": verdict, "verdict_look": _VERDICT_CSS_CLASSES.get(verdict.get("outcome", ""), "")}
    header = html(_HEADER_TEMPLATE, facts=facts(_summary_rows(record)), warnings=_warnings(record), **header_context)

    path = Path(out) if out is not None else record.directory / REPORT_FILE
    write_text(path, page(name, header, sections, made=f"from {record.directory}"))
    return path


def _verdict(record: RunRecord) -> dict[str, Any]:
    """Return the fields of a finished run's `Verdict`; nothing for any other run."""
    if record.run.get("state") != "finished":
        return {}
    reason = "an earlier release finished this run. `resume` adds the verdict, and trains nothing"
    return record.run.get("verdict") or {"outcome": "no verdict yet", "reason": reason, "findings": ()}


def _summary_rows(record: RunRecord) -> dict[str, Any]:
    run = record.run
    rows = record.facts(record.step)
    losses = [loss for loss in record.series.get("loss", ()) if math.isfinite(loss)]
    if losses:
        rows["last loss"] = f"{losses[-1]:.4g}"
    if "started" in run:
        rows |= {"started": _format_time(run["started"]), "last heartbeat": _format_time(run["heartbeat"]["time"])}
    return rows


def _warnings(record: RunRecord) -> Iterator[str]:
    run = record.run
    if "error" in run:
        yield run["error"]
    if run.get("state") == "running" and "heartbeat" in run:
        elapsed = time.time() - datetime.fromisoformat(run["heartbeat"]["time"]).timestamp()
        if elapsed > HEARTBEAT_TIMEOUT:
            yield (
                f"The run is marked as running, but its last heartbeat was {elapsed / 60:.0f} minutes before this "
                "report was written. If the process has died, use `resume` to continue from the last checkpoint."
            )
    for incident in run.get("incidents", ()):
        if "warning" in incident:
            yield f"At step {incident['step']:,}, {incident['warning']}."
    if count := run.get("incident_count", len(run.get("incidents", ()))):
        yield f"Incidents: {count}. See below."
    if not record.steps:
        yield "Nothing has been logged yet, so there are no curves."
    yield from record.unreadable


def _list_events(record: RunRecord) -> Iterator[tuple[int, str, str]]:
    """Yield the step, kind and details of each resume and incident (such as a signal or a skipped step), by step."""
    resumes = [{**resume, "kind": "resumed"} for resume in record.run.get("resumes", ())]
    for event in sorted([*resumes, *record.run.get("incidents", ())], key=lambda event: event["step"]):
        details = [f"time {_format_time(event['time'])}"] if "time" in event else []
        details += [
            f"{name} {_format_value(value)}" for name, value in event.items() if name not in ("step", "kind", "time")
        ]
        yield event["step"], event["kind"], "; ".join(details)


def _format_value(value: Any) -> str:
    """Format nested mappings and lists on one line."""
    if isinstance(value, Mapping):
        return ", ".join(f"{name.replace('_', ' ')} {_format_value(item)}" for name, item in value.items())
    return " | ".join(map(_format_value, value)) if isinstance(value, list) else str(value)


def _format_time(timestamp: str) -> str:
    """Format an ISO timestamp in local time."""
    return datetime.fromisoformat(timestamp).astimezone().strftime("%Y-%m-%d %H:%M:%S")


def _find_samples(folder: Path) -> Iterator[tuple[str, Path]]:
    """Yield a caption and the path of each image in a folder."""
    for path in sorted(folder.glob("*"), key=lambda path: natural_key(path.name)):
        if path.suffix.lower() in (".png", ".jpg", ".jpeg"):
            caption = f"sample {path.stem}" if path.stem.isdigit() else path.stem.replace("_", " ")
            yield caption, path


def _data_section(data: Mapping[str, Any]) -> Markup:
    rejected = [(entry["file"], entry["reason"]) for entry in data.get("rejected", ())]
    fingerprint = table(("fingerprint", ""), flatten(data.get("fingerprint", {})).items())
    rejected_files = folded(f"{len(rejected)} files were rejected", table(("file", "reason"), rejected))
    return fingerprint + (rejected_files or Markup("<p>No files were rejected.</p>"))


# -- plots -------------------------------------------------------------------------------------------------------------


# A metric belongs to the first group whose pattern matches its entire name
METRIC_GROUPS = (
    ("clock", r"time|timestamp|epoch"),
    ("speed", r"(?:.*/)?(.*per_second|seconds.*|.*wait|.*memory.*)"),
    ("held_out", r"(held_out|linear_probe)/.+"),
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
# The groups in each section of the report; `clock` is not plotted
SECTIONS = {
    "Is the run learning?": ("held_out",),
    "Losses": ("total", "dino", "dynamics", "teacher", "task", "error"),
    "Probes": ("probes",),
    "Features and gradients": ("features", "gradients", "clipped"),
    "Schedules": ("schedules",),
    "Speed and data wait": ("speed",),
    "Others": ("others",),
}
# Groups whose metrics share one plot, with its title
GROUP_TITLES = {
    "total": "Total",
    "dino": "DINO",
    "error": "End-point error",
    "gradients": "Gradient norms",
    "clipped": "Fraction of gradients clipped",
}

# Label and value of a horizontal line in the plot of a metric
REFERENCES = {"held_out/error_over_copying": ("copying", 1.0), "held_out/feature_spread": ("collapse", 0.0)}

LOG_SCALE_GROUPS = {"total", "dynamics", "gradients", "others"}
MAX_LINEAR_RATIO = 30.0  # these groups get a log scale if the ratio of the largest to the smallest value exceeds this

UNSMOOTHED_GROUPS = {"schedules", "probes", "held_out"}
SMOOTHING_FRACTION = 0.02  # window of the running mean for all other groups, as a fraction of the logged values

MAX_TOOLTIP_STEPS = 20  # steps listed in the tooltip of an event marker
COLOURS = ("#2866c4", "#d9822b", "#1a8f6b", "#b8479b", "#7a5fd0", "#a8882a", "#2a96b5", "#8d6a52")

_MATPLOTLIB_STYLE: Any = {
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
    """The finite values of one metric."""

    name: str
    label: str  # shown in the legend
    steps: np.ndarray
    values: np.ndarray
    smooth: np.ndarray | None  # the running mean; None if the metric is not smoothed
    colour: str | None = None  # default: by its position in the plot


@dataclass(frozen=True)
class Plot:
    """Curves that share axes."""

    title: str
    curves: list[Curve]
    logarithmic: bool
    reference: tuple[str, float] | None = None  # label and value of a horizontal line


def make_plots(record: RunRecord) -> dict[str, list[Plot]]:
    """Arrange a run's metrics in plots, by section title. Each metric but time and epoch is in exactly one plot."""
    # Build one curve per metric, and collect the curves by group and plot title
    grouped: dict[str, dict[str, list[Curve]]] = defaultdict(lambda: defaultdict(list))
    for name, logged in record.series.items():
        values = np.array(logged)
        finite = np.isfinite(values)
        if finite.any():
            group, title, label = _classify_metric(name)
            if _dino_scale(record, name) != 1:  # it cannot share an axis with the teacher's entropy
                title += ", weighted"
            steps = np.array(record.steps)[finite]
            values = values[finite]
            window = 0 if group in UNSMOOTHED_GROUPS else round(SMOOTHING_FRACTION * len(values))
            smooth = running_mean(values, window) if window > 1 else None
            grouped[group][title].append(Curve(name=name, label=label, steps=steps, values=values, smooth=smooth))

    # A plot with more curves than there are colours is split into several
    sections: dict[str, list[Plot]] = defaultdict(list)
    for section, groups in SECTIONS.items():
        for group in groups:
            for title, curves in grouped[group].items():
                chunks = [curves[start : start + len(COLOURS)] for start in range(0, len(curves), len(COLOURS))]
                sections[section] += [_make_plot(record, group, title, chunk) for chunk in chunks]
    return sections


def _classify_metric(name: str) -> tuple[str, str, str]:
    """Return a metric's group, the title of its plot, and its label in the legend."""
    group = next(group for group, pattern in METRIC_GROUPS if re.fullmatch(pattern, name, re.IGNORECASE))
    if group == "dynamics":
        level = re.search(r"\d+", name)
        return group, f"Dynamics, level {level[0]}" if level else "Dynamics", name

    parts = re.sub("^probe/(?=.+/)", "", name).split("/")
    if len(parts) == 1:
        return group, GROUP_TITLES.get(group, name.replace("_", " ")), name
    if group == "speed":
        return group, "Probe time (seconds)", "/".join(parts[:-1])

    # `PROBE/VARIANT/METRIC`: all variants of a probe's metric share a plot, including the baselines
    title = f"{parts[0]}: {parts[-1]}".replace("_", " ")
    return group, title, "/".join(parts[1:-1]) or parts[-1]


def _make_plot(record: RunRecord, group: str, title: str, curves: list[Curve]) -> Plot:
    values = np.concatenate([curve.values for curve in curves])
    wide_range = values.min() > 0 and values.max() / values.min() > MAX_LINEAR_RATIO
    first_metric = curves[0].name
    return Plot(
        title=title,
        curves=curves,
        logarithmic=wide_range and group in LOG_SCALE_GROUPS,
        reference=_collapse_reference(record, first_metric) if group == "dino" else REFERENCES.get(first_metric),
    )


def _dino_scale(record: RunRecord, metric: str) -> float:
    """Return the weight that DINO's loss is logged with, and 1 for any other metric."""
    return (record.setting("method", "dino_weight") or 1) if metric == "dino" else 1


def _collapse_reference(record: RunRecord, metric: str) -> tuple[str, float] | None:
    """Return a reference line at ln(prototypes), the DINO loss of a network that has collapsed to a uniform output."""
    scale = _dino_scale(record, metric)
    factor = "" if scale == 1 else f"{scale:g} × "
    for name, value in flatten(record.config).items():
        if name.endswith("prototypes") and isinstance(value, int) and value > 1:
            return f"collapse: {factor}ln({value})", scale * math.log(value)
    return None


def running_mean(values: Sequence[float] | np.ndarray, window: int) -> np.ndarray:
    """Average every value with those before it, weighted by `exp(-distance / window)`."""
    decay = math.exp(-1 / window)
    total = 0.0
    weight = 0.0
    means = []
    for value in values:
        total = decay * total + value
        weight = decay * weight + 1
        means.append(total / weight)
    return np.array(means)


def draw_plots(plots: Sequence[Plot], events: Mapping[str, Sequence[int]] | None = None) -> Markup:
    """Render plots in a grid, with their titles and legends; `events` are those of `draw`."""
    return html(_PLOTS_TEMPLATE, plots=plots, steps=events, draw=draw, colours=COLOURS) if plots else Markup()


def draw(plot: Plot, events: Mapping[str, Sequence[int]] | None = None) -> Markup:
    """Render a plot as inline SVG that inherits the text colour of the page.

    Args:
        events: The steps at which each kind of event occurred. They are drawn as vertical lines with a tooltip.
    """
    from matplotlib import rc_context
    from matplotlib.figure import Figure
    from matplotlib.ticker import EngFormatter, MaxNLocator

    events = events or {}
    with rc_context(_MATPLOTLIB_STYLE):
        figure = Figure(figsize=(4.8, 2.4), layout="constrained")
        axes = figure.subplots()

        # Curves; a smoothed one is drawn on top of its faded raw values
        for number, curve in enumerate(plot.curves):
            marker = "o" if len(curve.values) == 1 else None
            (line,) = axes.plot(curve.steps, curve.values, marker=marker, color=curve.colour or COLOURS[number])
            if curve.smooth is not None:
                line.set(alpha=0.3, linewidth=0.8)
                axes.plot(curve.steps, curve.smooth, color=curve.colour or COLOURS[number])

        # Reference line and event markers
        if plot.reference is not None:
            text, value = plot.reference
            axes.axhline(value, color="gray", linestyle="--", linewidth=1)
            axes.annotate(text, (1, value), (0, 2), ("axes fraction", "data"), "offset points", ha="right")
        for number, (kind, steps) in enumerate(events.items()):
            colour = "gray" if kind == "resumed" else "tab:red"
            transform = axes.get_xaxis_transform()
            axes.vlines(steps, 0, 1, colour, linewidths=1, transform=transform, gid=f"event{number}")

        # Axes
        if plot.logarithmic:
            axes.set_yscale("log")
        axes.xaxis.set_major_formatter(EngFormatter(sep=""))
        axes.xaxis.set_major_locator(MaxNLocator("auto", steps=[1, 2, 5, 10], integer=True))

        file = io.StringIO()
        no_metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
        figure.savefig(file, format="svg", transparent=True, metadata=no_metadata)

    # Adapt the SVG to the page: inherit the text colour, add the tooltips, and drop the XML header
    svg = file.getvalue().replace("#000000", "currentColor")
    for number, (kind, steps) in enumerate(events.items()):
        tooltip = escape(f"{kind}: step {', '.join(map(str, steps[:MAX_TOOLTIP_STEPS]))}")
        svg = svg.replace(f'<g id="event{number}">', f"<g><title>{tooltip}</title>")
    return Markup(svg[svg.index("<svg") :])
