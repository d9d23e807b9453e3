"""The report of an audit: a self-contained HTML page with a verdict, tables and figures for every level."""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from midway_hub import MidwayNetwork
from midway_hub._utils.files.atomic import need_empty, no_empty_folder
from midway_hub._utils.files.json import write_json
from midway_hub._utils.files.redaction import without_folders
from midway_hub._utils.progress import Progress, no_progress
from midway_hub.training.evaluation.audit import measure
from midway_hub.training.evaluation.audit.figures import draw_level
from midway_hub.training.evaluation.loop import RESULTS, Rows, plain, shown
from midway_hub.training.report.templating import write_page

PAGE = "index.html"


# -- verdicts ----------------------------------------------------------------------------------------------------------

MOTION_THRESHOLD = 0.25  # latents carry motion if the motion probe or the motion transfer reaches this score
APPEARANCE_THRESHOLD = 0.25  # they carry appearance if the appearance probe or the leakage reaches it
WEAK_THRESHOLD = 0.25  # R² below which a motion component or a subset is reported as poorly predicted
CONSISTENCY_THRESHOLD = 0.5  # cosine or R² at which the reversal test and the half-step test pass
IMPROVEMENT_THRESHOLD = 0.05  # relative error reduction at which a prediction counts as better than no motion


@dataclass(frozen=True)
class Verdict:
    """What the latents of one level encode, with the evidence."""

    level: int
    motion: bool  # whether they encode motion
    picture: bool  # whether they encode the appearance of the target
    reasons: tuple[str, ...]  # one sentence per finding
    weak: dict[str, float]  # R² of the poorly predicted components and subsets; empty if `motion` is False

    def __str__(self) -> str:
        """Return `carries motion`, `carries a picture`, `carries motion and a picture` or `says nothing`."""
        carried = [name for name, present in (("motion", self.motion), ("a picture", self.picture)) if present]
        return f"carries {' and '.join(carried)}" if carried else "says nothing"


def judge(found: measure.LevelAudit, ungated: measure.LevelAudit | None = None) -> Verdict:
    """Interpret the results of one level.

    Args:
        found: The results of the unmodified network, on which the verdict is based.
        ungated: The results of the same level without gates, which are only mentioned in the reasons.
    """
    has_motion = max(found.told, found.followed) >= MOTION_THRESHOLD
    has_appearance = max(found.picture, found.worlds.pull) >= APPEARANCE_THRESHOLD

    component_r2 = {name: scores.latents for name, scores in found.motion.items()}
    weak: dict[str, float] = {}
    if has_motion:
        weak = {name: r2 for name, r2 in (component_r2 | found.sizes | found.looks).items() if r2 < WEAK_THRESHOLD}
    return Verdict(
        level=found.level, motion=has_motion, picture=has_appearance, reasons=tuple(_explain(found, ungated)), weak=weak
    )


def _explain(result: measure.LevelAudit, ungated: measure.LevelAudit | None) -> Iterator[str]:
    """Yield one sentence per finding."""
    scores = result.worlds

    # Linear probes
    yield f"A linear probe of the latents explains {_percent(result.told)} of the motion in held-out synthetic scenes."
    yield f"It explains {_percent(result.picture)} of the colour layout of the target frame."

    # Consistency tests
    if scores.still_spread >= APPEARANCE_THRESHOLD:
        yield (
            "Latents carry more than motion: for pairs of identical frames, their variance across images is "
            f"{_percent(scores.still_spread)} of that for moving pairs."
        )
    if result.told >= MOTION_THRESHOLD:
        maybe_not_reversed = "" if scores.reversed_motion >= CONSISTENCY_THRESHOLD else "not "
        maybe_not_additive = "" if scores.composed_motion >= CONSISTENCY_THRESHOLD else "not "
        yield (
            f"The probed motion is {maybe_not_reversed}reversed for reversed pairs (cosine "
            f"{scores.reversed_motion:.2f}), and {maybe_not_additive}the sum over two half steps (R² "
            f"{scores.composed_motion:.2f})."
        )

    # Transfer test
    if result.followed >= MOTION_THRESHOLD:
        yield (
            "Transferred to another image with the same motion, latents reduce the prediction error by "
            f"{_percent(result.followed)}, compared with latents of another motion."
        )
    else:
        yield (
            "Transferred to another image with the same motion, latents hardly help: the prediction error is "
            f"{_percent(result.followed)} lower than with latents of another motion."
        )
    if scores.pull >= APPEARANCE_THRESHOLD:
        yield (
            "They transfer the appearance of the frame that they were inferred from: the prediction moves "
            f"{_percent(scores.pull)} closer to it."
        )

    # Prediction error
    yield f"On synthetic scenes, predictions {_compare_with_no_motion(scores)}."
    if ungated is not None:
        yield f"Without gates they {_compare_with_no_motion(ungated.worlds)}."
    if result.videos is not None:
        yield f"On the videos, predictions {_compare_with_no_motion(result.videos)}."


def _compare_with_no_motion(scores: measure.ConsistencyScores) -> str:
    if math.isnan(scores.better):
        return "cannot be judged, because nothing moves"
    if scores.better >= IMPROVEMENT_THRESHOLD:
        return f"have {_percent(scores.better)} less error than assuming no motion"
    return "are no better than assuming no motion"


def _percent(value: float) -> str:
    """Format a fraction as a percentage, and negative values as 0%."""
    return f"{100 * max(0.0, value):.0f}%"


def weak_words(verdict: Verdict) -> str:
    """List the poorly predicted components and subsets with their R², such as `zoom (3%), turn (0%)`."""
    return ", ".join(f"{name} ({_percent(value)})" for name, value in verdict.weak.items())


# -- tables ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Metric:
    """One row of the table that distinguishes motion from appearance."""

    attribute: str  # of `LevelAudit`, or of `ConsistencyScores`, which are computed on videos too
    name: str
    motion: str  # expected value for latents that encode only motion
    picture: str  # expected value for latents that encode only the appearance of the target

    def of(self, found: measure.LevelAudit) -> float:
        """Return the metric's value on the synthetic scenes."""
        return getattr(found if hasattr(found, self.attribute) else found.worlds, self.attribute)


LINES = (
    Metric("told", "motion decoded from latents", motion="1", picture="0"),
    Metric("followed", "motion transfers to another image", motion="near 1", picture="0"),
    Metric("picture", "target appearance decoded from latents", motion="0", picture="near 1"),
    Metric("pull", "target appearance leaks into another image", motion="0", picture="near 1"),
    Metric("still_spread", "latents of static pairs vary with the image", motion="0", picture="near 1"),
    Metric("reversed_latents", "reversed pairs give opposite latents", motion="1", picture="-1"),
    Metric("reversed_motion", "reversed pairs give opposite motion", motion="1", picture="-1"),
    Metric("composed_motion", "two half steps add up to the full step", motion="1", picture="0"),
    Metric("better", "prediction beats zero motion", motion="above 0", picture="above 0"),
)
DEFINITIONS = (
    "R² of a linear probe for known motion, mean of the components below",
    "reduction of the prediction error by latents of another image with the same motion, compared with wrong ones",
    "R² of a linear probe for the colour layout of the target",
    "how much closer latents move another frame's prediction to the frame that they were inferred from",
    "variance of the latents for pairs of identical frames, relative to that for moving pairs",
    "cosine between the latents of a pair and the negated ones of the reversed pair, relative to still pairs",
    "the same for the probed motion",
    "R² of the summed motion of two half steps, as an estimate of the full step's",
    "reduction of the prediction error, compared with the source frame as prediction",
)
"""Definitions of the metrics in `LINES`, in the same order."""


def motion_table(audit: measure.Audit, level: int) -> Rows:
    """Return the R² of one level's motion probes: by component, for half steps, by magnitude and by contrast."""
    variants = versions(audit, level)
    main, *ungated = variants
    header = ["R² of motion", "latents", *(["without gates"] if ungated else []), "shuffled pairs", "source only"]

    rows = []
    for name, scores in main.motion.items():
        r2 = [variant.motion[name].latents for variant in variants]
        rows.append([name, *map(shown, (*r2, scores.shuffled, scores.source_alone))])
    for breakdown in ("halves", "sizes", "looks"):
        for name in getattr(main, breakdown):
            rows.append([name, *(shown(getattr(variant, breakdown)[name]) for variant in variants), "", ""])
    return Rows(f"Level {level}: R² of a linear probe of the latents, on held-out synthetic scenes", header, rows)


def carried_table(audit: measure.Audit, level: int) -> Rows:
    """Return the metrics of `LINES` for one level, next to their expected values for pure motion or appearance."""
    variants = versions(audit, level)
    main, *ungated = variants
    columns = ["scenes"]
    if ungated:
        columns.append("without gates")
    if main.videos is not None:
        columns.append("videos")

    rows = []
    for metric in LINES:
        cells = [shown(metric.of(variant)) for variant in variants]
        if main.videos is not None:
            applies_to_videos = hasattr(main.videos, metric.attribute)
            cells.append(shown(getattr(main.videos, metric.attribute)) if applies_to_videos else "")
        rows.append([metric.name, *cells, metric.motion, metric.picture])
    return Rows(f"Level {level}: motion or appearance?", ["", *columns, "if motion only", "if appearance only"], rows)


def versions(audit: measure.Audit, level: int) -> list[measure.LevelAudit]:
    """Return the results of one level: for the unmodified network and, if it has gates, then without them."""
    return [result for result in audit.levels if result.level == level]


# -- page --------------------------------------------------------------------------------------------------------------


def write_audit(
    net: MidwayNetwork, out: Path, *, progress: Progress = no_progress, **options: Any
) -> tuple[measure.Audit, tuple[Verdict, ...]]:
    """Audit a network, and write index.html and results.json.

    Args:
        out: A new or empty folder.
        options: Passed to `audit_network`.

    Returns:
        The results, and the verdict of every level.

    Raises:
        FileExistsError: The folder is not empty.
    """
    need_empty(out)
    with no_empty_folder(out):
        out.mkdir(parents=True, exist_ok=True)
        audit, samples = measure.audit_network(net, progress=progress, **options)
        verdicts = tuple(judge(*versions(audit, level)) for level in net.config.levels)

        figures = []
        for index in range(len(verdicts)):
            progress("drawing", index, len(verdicts))
            figures.append(draw_level(net, audit, samples, index))
        progress("drawing", len(verdicts), len(verdicts))

        write_json(out / RESULTS, without_folders(results(audit, verdicts, points=True)))
        write_page(
            out / PAGE,
            "audit.html",
            title=f"Audit of {audit.model}",
            audit=audit,
            verdicts=verdicts,
            figures=figures,
            videos=[Path(name).name for name in audit.videos["names"]],
            definitions=[(metric.name, definition) for metric, definition in zip(LINES, DEFINITIONS, strict=True)],
            carried_table=carried_table,
            motion_table=motion_table,
            weak_words=weak_words,
        )
    return audit, verdicts


def results(audit: measure.Audit, verdicts: Sequence[Verdict], *, points: bool = False) -> dict[str, Any]:
    """Return an audit and its verdicts as JSON-serialisable data.

    Args:
        points: Whether to include the points of the scatter plots.
    """
    data = plain(audit)
    if not points:
        for level in data["levels"]:
            del level["points"]
    summaries = {str(verdict.level): str(verdict) for verdict in verdicts}
    return {"verdicts": summaries, "said": plain(list(verdicts)), **data}
