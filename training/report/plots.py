"""The curves of a run's metrics: which of them share a plot, and their SVG."""

import io
import math
import re
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from markupsafe import Markup, escape

from midway_hub._utils.files.changes import flatten
from midway_hub.training.report.record import RunRecord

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

    def draw(self, events: Mapping[str, Sequence[int]]) -> Markup:
        """Render the plot as inline SVG that inherits the text colour of the page.

        Args:
            events: The steps at which each kind of event occurred. They are drawn as vertical lines with a tooltip.
        """
        from matplotlib import rc_context
        from matplotlib.figure import Figure
        from matplotlib.ticker import EngFormatter, MaxNLocator

        with rc_context(_MATPLOTLIB_STYLE):
            figure = Figure(figsize=(4.8, 2.4), layout="constrained")
            axes = figure.subplots()

            # Curves; a smoothed one is drawn on top of its faded raw values
            for number, curve in enumerate(self.curves):
                marker = "o" if len(curve.values) == 1 else None
                (line,) = axes.plot(curve.steps, curve.values, marker=marker, color=curve.colour or COLOURS[number])
                if curve.smooth is not None:
                    line.set(alpha=0.3, linewidth=0.8)
                    axes.plot(curve.steps, curve.smooth, color=curve.colour or COLOURS[number])

            # Reference line and event markers
            if self.reference is not None:
                text, value = self.reference
                axes.axhline(value, color="gray", linestyle="--", linewidth=1)
                axes.annotate(text, (1, value), (0, 2), ("axes fraction", "data"), "offset points", ha="right")
            for number, (kind, steps) in enumerate(events.items()):
                colour = "gray" if kind == "resumed" else "tab:red"
                transform = axes.get_xaxis_transform()
                axes.vlines(steps, 0, 1, colour, linewidths=1, transform=transform, gid=f"event{number}")

            # Axes
            if self.logarithmic:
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


def make_plots(record: RunRecord) -> dict[str, list[Plot]]:
    """Arrange a run's metrics in plots, by section title. Each metric but time and epoch is in exactly one plot."""
    # Build one curve per metric, and collect the curves by group and plot title
    grouped: dict[str, dict[str, list[Curve]]] = defaultdict(lambda: defaultdict(list))
    for name in filter(record.logged, record.series):
        group, title, label = _classify_metric(name)
        if _dino_scale(record, name) != 1:  # it cannot share an axis with the teacher's entropy
            title += ", weighted"
        steps, values = np.array([*record.logged(name).items()]).T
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
