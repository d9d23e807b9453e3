"""The report of an audit: a self-contained HTML page with a verdict, tables and figures for every level."""

import io
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from markupsafe import Markup
from PIL import Image
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub._utils.files import need_empty, no_empty_folder, write_json, write_text
from midway_hub._utils.shared_paths import without_folders
from midway_hub.app.pages import embed, facts, folded, html, page, table
from midway_hub.media.drawing import stacked, strip
from midway_hub.training.evaluation.audit import measure
from midway_hub.training.evaluation.audit.scenes import DynamicsRunner, Scenes
from midway_hub.training.evaluation.loop import Rows, plain, shown

PAGE = "index.html"
RESULTS = "results.json"
PANEL_SIZE = 150  # pixels
NUM_EXAMPLES = 3  # synthetic scenes in the figure of the transfer test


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


# -- figures -----------------------------------------------------------------------------------------------------------


@torch.no_grad()
def _draw_transfer(
    runner: DynamicsRunner, scenes: Scenes, decoded: Tensor | None, level_index: int, scene_index: int
) -> Image.Image:
    """Draw one level's predictions for one scene with its own latents, the donor's and the control's.

    Predicted features are visualised by retrieval: each patch is drawn as the image patch with the most similar
    features, taken from the subject's two frames and the targets of the donor and the control.

    Args:
        decoded: The donors' targets as decoded by the appearance probe, (B, 3, h, w), to draw as the last panel.
    """
    source, _, target = scenes.subjects[scene_index]
    patch_size = runner.net.config.patch_size
    donor, control = (scenes.frames[(scene_index - offset) % len(scenes)] for offset in scenes.donor_offsets)
    gates = runner.net.config.gating

    # Encode the patches to retrieve from.
    bank = torch.stack([source, target, donor[2], control[2]])
    _, bank_tokens = runner.encode(bank)
    bank_tokens = runner.net.prediction_targets(bank_tokens, runner.grid(bank))
    bank_features = bank_tokens[runner.levels[level_index]][:, 1:].flatten(0, 1).float()

    # Infer the latents of subject, donor and control, and apply all three to the subject's source frame.
    pairs = torch.stack([torch.stack([source, target]), donor[[0, 2]], control[[0, 2]]])
    inferred = runner.infer_latents(pairs, [(0, 1)])[gates][0, 1]
    latents = tuple(level.to(runner.net.device, runner.net.dtype) for level in inferred)
    source_tokens, _ = runner.encode(source.expand(3, -1, -1, -1))
    predicted = runner.dynamics[gates].predict(source_tokens, latents, runner.grid(source))[level_index][:, 1:].float()

    # Assemble three images from the patches whose features are nearest to the predicted ones.
    nearest = (F.normalize(predicted, dim=-1) @ F.normalize(bank_features).T).argmax(dim=-1).cpu()
    bank_patches = F.unfold(bank.float(), patch_size, stride=patch_size).transpose(1, 2).flatten(0, 1)
    with_own, with_donor, with_control = F.fold(
        bank_patches[nearest].mT, source.shape[1:], patch_size, stride=patch_size
    )

    frames = {
        "frame": source,
        "target": target,
        "own latents": with_own,
        "donor's latents": with_donor,
        "control's latents": with_control,
        "donor's source": donor[0],
        "donor's target": donor[2],
    }
    if decoded is not None:
        frames["decoded image"] = decoded[scene_index]
    size = (PANEL_SIZE, PANEL_SIZE)
    panels = [(caption, _to_image(frame).resize(size, Image.Resampling.NEAREST)) for caption, frame in frames.items()]
    return strip(panels, width=PANEL_SIZE)


def _to_image(frame: Tensor) -> Image.Image:
    """Convert a frame (3, H, W) with values from 0 to 255 to a PIL image."""
    return Image.fromarray(frame.clamp(0, 255).round().to(torch.uint8).permute(1, 2, 0).contiguous().numpy())


def _choose_examples(scenes: Scenes, patch_size: int, count: int) -> list[int]:
    """Return the indices of the clearest scenes: donor and subject have high contrast, and move by a patch or more."""
    assert scenes.motion is not None
    contrast = torch.minimum(
        measure.patch_contrast(scenes.frames[:, 0], patch_size),
        measure.patch_contrast(scenes.subjects[:, 0], patch_size),
    )
    magnitude = scenes.motion[:, -1].norm(dim=1) / patch_size
    return (contrast * magnitude.clamp(max=1)).argsort(descending=True)[:count].tolist()


def _plot_motion(result: measure.LevelAudit) -> Image.Image:
    """Draw one scatter plot per component, of the probed motion against the true motion."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(2.3 * len(result.points), 2.5), layout="constrained")
    for axes, (name, points) in zip(figure.subplots(1, len(result.points)), result.points.items(), strict=True):
        true, probed = np.array(points).T
        extent = 1.05 * max(np.abs(true).max(), np.abs(probed).max())
        axes.axline((0, 0), slope=1, color="silver", zorder=0)
        axes.scatter(true, probed, s=7)
        limits = (-extent, extent)
        axes.set(title=name, xlabel="true (pixels)", ylabel="probed (pixels)", xlim=limits, ylim=limits, aspect="equal")

    buffer = io.BytesIO()
    figure.savefig(buffer, dpi=110)
    return Image.open(buffer).convert("RGB")


# -- page --------------------------------------------------------------------------------------------------------------

_HEADER_TEMPLATE = """
<h1>What the motion latents of {{ audit.model }} carry</h1>
{% for each in verdicts %}
<p><b>Level {{ each.level }}</b><span class="state {{ "good" if each.motion and not each.picture else "bad" }}">
{{- each }}</span></p>
{% endfor %}
"""
_VERDICT_TEMPLATE = """
<p><b>Level {{ verdict.level }} {{ verdict }}.</b></p>
<ul>{% for reason in verdict.reasons %}<li>{{ reason }}</li>{% endfor %}</ul>
{% if verdict.weak %}<p class="warning">Poorly predicted: {{ weak }}.</p>{% endif %}
"""
_TRANSFER_CAPTION = (
    "Each row shows predictions of a frame's target, drawn with the patches whose features are nearest to the "
    "predicted ones. {donor} If the latents encode motion, the prediction from the donor's latents resembles the "
    "frame's own target; if they encode appearance, it resembles the donor's target."
)
_SYNTHETIC_DONOR = "The donor is another image with exactly the same motion; the control moves differently."
_VIDEO_DONOR = "The donor and the control are other moments in the videos."


def write_audit(
    net: MidwayNetwork, out: Path, *, progress: measure.Progress = lambda what, done, total: None, **options: Any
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

        # One section per level
        sections = {}
        for index, verdict in enumerate(verdicts):
            progress("drawing", index, len(verdicts))
            sections[f"Level {verdict.level}"] = Markup().join(_render_level(net, audit, samples, index, verdict))
        progress("drawing", len(verdicts), len(verdicts))

        # Write both files.
        write_json(out / RESULTS, without_folders(plain(results(audit, verdicts, points=True))))
        metadata = {
            "weights": audit.network["weights"],
            "sha256": audit.network["sha256"][:12],
            "frames": f"{audit.size}×{audit.size}",
            "synthetic scenes per kind": f"{audit.worlds[0]} to fit, {audit.worlds[1]} to test",
            "videos": ", ".join(Path(name).name for name in audit.videos["names"]) or "none",
        }
        header = html(_HEADER_TEMPLATE, audit=audit, verdicts=verdicts) + facts(metadata)
        credit = f"by midway-hub audit {audit.model}"
        write_text(out / PAGE, page(f"Audit of {audit.model}", header, sections, made=credit))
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


def _render_level(
    net: MidwayNetwork, audit: measure.Audit, samples: measure.AuditSamples, level_index: int, verdict: Verdict
) -> Iterator[Markup]:
    """Yield the HTML fragments of one level's section."""
    # Verdict and tables
    yield html(_VERDICT_TEMPLATE, verdict=verdict, weak=weak_words(verdict))
    yield _render_table(carried_table(audit, verdict.level))
    definitions = [(metric.name, definition) for metric, definition in zip(LINES, DEFINITIONS, strict=True)]
    yield folded("How these metrics are computed", table(("metric", "definition"), definitions))
    yield _render_table(motion_table(audit, verdict.level))

    def draw_examples(scenes: Scenes, decoded: Tensor | None, indices: Sequence[int]) -> Image.Image:
        return stacked([_draw_transfer(DynamicsRunner(net), scenes, decoded, level_index, index) for index in indices])

    # Figures
    plots = _plot_motion(versions(audit, verdict.level)[0])
    example_indices = _choose_examples(samples.worlds, net.config.patch_size, NUM_EXAMPLES)
    synthetic_examples = draw_examples(samples.worlds, samples.drawn[level_index], example_indices)
    figures = [
        ("Motion in held-out synthetic scenes: the linear probe's estimate against the ground truth.", plots),
        (f"Synthetic scenes. {_TRANSFER_CAPTION.format(donor=_SYNTHETIC_DONOR)}", synthetic_examples),
    ]
    if samples.videos is not None:
        count = len(samples.videos)
        video_examples = draw_examples(samples.videos, None, sorted({0, count // 3, count // 2}))
        figures.append((f"Videos. {_TRANSFER_CAPTION.format(donor=_VIDEO_DONOR)}", video_examples))
    yield embed(figures)


def _render_table(rows: Rows) -> Markup:
    return html("<h3>{{ title }}</h3>{{ body }}", title=rows.title, body=table(rows.header, rows.rows))
