"""The page of an audit: what the numbers mean in words, the numbers, and pictures; everything is inside it."""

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
from midway_hub.app.pages import embed, facts, folded, html, page, table
from midway_hub.media.drawing import stacked, strip
from midway_hub.media.files import need_empty, no_empty_folder, write_json, write_text
from midway_hub.training.evaluation.audit import measure
from midway_hub.training.evaluation.audit.scenes import Observer, Scenes
from midway_hub.training.evaluation.loop import Rows, plain, shown

PAGE, RESULTS = "index.html", "results.json"
PANEL, ROWS = 150, 3


# -- in words ----------------------------------------------------------------------------------------------------------

MOTION = 0.25
"""Latents carry motion from this share on: of what a linear map reads off them, or of the error that they spare another
frame which moves alike."""
PICTURE = 0.25
"""Latents carry a picture from this share on: of the target that is read off them, or that turns up elsewhere."""
WEAK = 0.25  # a kind of motion, a length or a look is told badly below this R²
ALIKE = 0.5  # motions are the same from this cosine or R² on
HELPS = 0.05  # predictions are better than predicting that nothing moves from this share of the error on


@dataclass(frozen=True)
class Verdict:
    """What the latents of a level carry, and why."""

    level: int
    motion: bool
    picture: bool  # of the target
    reasons: tuple[str, ...]  # sentences
    weak: dict[str, float]  # what is told badly, with its R²; empty where no motion is carried

    def __str__(self) -> str:
        """In words: `carries motion`, `carries a picture`, `carries motion and a picture` or `says nothing`."""
        carried = [name for name, there in (("motion", self.motion), ("a picture", self.picture)) if there]
        return f"carries {' and '.join(carried)}" if carried else "says nothing"


def judge(found: measure.LevelAudit, ungated: measure.LevelAudit | None = None) -> Verdict:
    """Say what the numbers of a level mean; `ungated` are those of the same level without gates."""
    motion = max(found.told, found.followed) >= MOTION
    picture = max(found.picture, found.worlds.pull) >= PICTURE
    told = {name: each.latents for name, each in found.motion.items()}
    weak = {name: r2 for name, r2 in (told | found.sizes | found.looks).items() if r2 < WEAK} if motion else {}
    return Verdict(found.level, motion, picture, tuple(_reasons(found, ungated)), weak)


def _reasons(found: measure.LevelAudit, ungated: measure.LevelAudit | None) -> Iterator[str]:
    worlds = found.worlds
    yield f"A linear probe of the latents explains {share(found.told)} of the motion in held-out synthetic scenes."
    yield f"It explains {share(found.picture)} of the colour layout of the target frame."
    if worlds.still_spread >= PICTURE:
        yield (
            "Latents carry more than motion: for pairs of identical frames, their variance across images is "
            f"{share(worlds.still_spread)} of that for moving pairs."
        )
    if found.told >= MOTION:
        opposite, added = ("" if r >= ALIKE else "not " for r in (worlds.reversed_motion, worlds.composed_motion))
        yield (
            f"The probed motion is {opposite}reversed for reversed pairs (cosine {worlds.reversed_motion:.2f}), and "
            f"{added}the sum over two half steps (R² {worlds.composed_motion:.2f})."
        )
    if found.followed >= MOTION:
        yield (
            "Transferred to another image with the same motion, latents reduce the prediction error by "
            f"{share(found.followed)}, compared with latents of another motion."
        )
    else:
        yield (
            "Transferred to another image with the same motion, latents hardly help: the prediction error is "
            f"{share(found.followed)} lower than with latents of another motion."
        )
    if worlds.pull >= PICTURE:
        yield (
            "They transfer the appearance of the frame that they were inferred from: the prediction moves "
            f"{share(worlds.pull)} closer to it."
        )
    yield f"On synthetic scenes, predictions {_beside_no_motion(worlds)}."
    if ungated is not None:
        yield f"Without gates they {_beside_no_motion(ungated.worlds)}."
    if found.videos is not None:
        yield f"On the videos, predictions {_beside_no_motion(found.videos)}."


def _beside_no_motion(behaviour: measure.Behaviour) -> str:
    if math.isnan(behaviour.better):
        return "cannot be judged, because nothing moves"
    if behaviour.better >= HELPS:
        return f"have {share(behaviour.better)} less error than assuming no motion"
    return "are no better than assuming no motion"


def share(value: float) -> str:
    """Write a share in percent; what is below 0 is none."""
    return f"{100 * max(0.0, value):.0f}%"


def weak_words(verdict: Verdict) -> str:
    return ", ".join(f"{name} ({share(value)})" for name, value in verdict.weak.items())


# -- tables ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Line:
    """A measurement: an attribute of `LevelAudit`, or of `Behaviour`, which is measured on videos, too."""

    attribute: str
    name: str
    motion: str  # what it would be of latents that carry motion alone
    picture: str  # what it would be of those that carry a picture of the target alone

    def of(self, found: measure.LevelAudit) -> float:
        return getattr(found if hasattr(found, self.attribute) else found.worlds, self.attribute)


LINES = (
    Line("told", "motion decoded from latents", "1", "0"),
    Line("followed", "motion transfers to another image", "near 1", "0"),
    Line("picture", "target appearance decoded from latents", "0", "near 1"),
    Line("pull", "target appearance leaks into another image", "0", "near 1"),
    Line("still_spread", "latents of static pairs vary with the image", "0", "near 1"),
    Line("reversed_latents", "reversed pairs give opposite latents", "1", "-1"),
    Line("reversed_motion", "reversed pairs give opposite motion", "1", "-1"),
    Line("composed_motion", "two half steps add up to the full step", "1", "0"),
    Line("better", "prediction beats zero motion", "above 0", "above 0"),
)
TAKEN = (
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
"""How the numbers of `LINES` are taken."""


def motion_table(audit: measure.Audit, level: int) -> Rows:
    """Return how much of every component of motion, length and look is read off the latents of a level."""
    gated, *others = versions(audit, level)
    header = ["R² of motion", "latents", *(["without gates"] if others else []), "shuffled pairs", "source only"]
    rows = []
    for name, told in gated.motion.items():
        latents = [each.motion[name].latents for each in (gated, *others)]
        rows.append([name, *map(shown, (*latents, told.shuffled, told.source_alone))])
    for part in ("halves", "sizes", "looks"):
        for name in getattr(gated, part):
            rows.append([name, *(shown(getattr(each, part)[name]) for each in (gated, *others)), "", ""])
    return Rows(f"Level {level}: R² of a linear probe of the latents, on held-out synthetic scenes", header, rows)


def carried_table(audit: measure.Audit, level: int) -> Rows:
    """Return what tells motion from a picture, beside what either alone would give."""
    gated, *others = versions(audit, level)
    films = [] if gated.videos is None else [gated.videos]
    columns = ["scenes", *(["without gates"] if others else []), *(["videos"] if films else [])]
    rows = [
        [
            line.name,
            *(shown(line.of(found)) for found in (gated, *others)),
            *(shown(getattr(film, line.attribute)) if hasattr(film, line.attribute) else "" for film in films),
            line.motion,
            line.picture,
        ]
        for line in LINES
    ]
    return Rows(f"Level {level}: motion or appearance?", ["", *columns, "if motion only", "if appearance only"], rows)


def versions(audit: measure.Audit, level: int) -> list[measure.LevelAudit]:
    """Return the numbers of a level, with gates first where it has any."""
    return [found for found in audit.levels if found.level == level]


# -- pictures ----------------------------------------------------------------------------------------------------------


@torch.no_grad()
def lent_row(observer: Observer, scenes: Scenes, drawn: Tensor | None, level: int, row: int) -> Image.Image:
    """Draw what a level predicts of a scene with its own latents, with lent ones and with a stranger's.

    Predicted features are shown as the patches that have the features most like them, out of the frame, its target, and
    the targets that the other latents were inferred from. `drawn` are the lenders' targets as they were read off the
    latents alone, (B, 3, h, w).
    """
    (source, _, target), patch = scenes.subjects[row], observer.net.config.patch_size
    lent, strange = (scenes.frames[(row - by) % len(scenes)] for by in scenes.lenders)
    gates = observer.net.config.gating
    bank = torch.stack([source, target, lent[2], strange[2]])
    features = observer.encoded(bank)[1][observer.levels[level]][:, 1:].flatten(0, 1).float()
    pairs = torch.stack([torch.stack([source, target]), lent[[0, 2]], strange[[0, 2]]])
    latents = [
        each.to(observer.net.device, observer.net.dtype) for each in observer.latents(pairs, [(0, 1)])[gates][0, 1]
    ]
    seen = observer.encoded(source.expand(3, -1, -1, -1))[0]
    predicted = observer.dynamics[gates].predict(seen, tuple(latents), observer.grid(source))[level][:, 1:].float()
    nearest = (F.normalize(predicted, dim=-1) @ F.normalize(features).T).argmax(dim=-1).cpu()
    cut = F.unfold(bank.float(), patch, stride=patch).transpose(1, 2).flatten(0, 1)
    own, with_lent, with_strange = F.fold(cut[nearest].mT, source.shape[1:], patch, stride=patch)
    panels = {
        "frame": source,
        "target": target,
        "own latents": own,
        "donor's latents": with_lent,
        "control's latents": with_strange,
        "donor's source": lent[0],
        "donor's target": lent[2],
        **({} if drawn is None else {"decoded image": drawn[row]}),
    }
    size = (PANEL, PANEL)
    return strip([(n, picture(f).resize(size, Image.Resampling.NEAREST)) for n, f in panels.items()], width=PANEL)


def picture(frame: Tensor) -> Image.Image:
    """Turn a frame (3, H, W), from 0 to 255, into a picture."""
    return Image.fromarray(frame.clamp(0, 255).round().to(torch.uint8).permute(1, 2, 0).contiguous().numpy())


def most_telling(scenes: Scenes, patch_size: int, count: int) -> list[int]:
    """Return the numbers of scenes that show most: both pictures have much to see, and move by a patch or more."""
    assert scenes.motion is not None
    least = torch.minimum(
        *(measure.contrast_of(frames[:, 0], patch_size) for frames in (scenes.frames, scenes.subjects))
    )
    length = scenes.motion[:, -1].norm(dim=1) / patch_size
    return (least * length.clamp(max=1)).argsort(descending=True)[:count].tolist()


def motion_plots(found: measure.LevelAudit) -> Image.Image:
    """Plot the motion that was read off the latents of a level against the true one, a plot per component."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(2.3 * len(found.points), 2.5), layout="constrained")
    for axes, (name, pairs) in zip(figure.subplots(1, len(found.points)), found.points.items(), strict=True):
        true, read = np.array(pairs).T
        largest = 1.05 * max(np.abs(true).max(), np.abs(read).max())
        axes.axline((0, 0), slope=1, color="silver", zorder=0)
        axes.scatter(true, read, s=7)
        limits = (-largest, largest)
        axes.set(title=name, xlabel="true (pixels)", ylabel="probed (pixels)", xlim=limits, ylim=limits, aspect="equal")
    file = io.BytesIO()
    figure.savefig(file, dpi=110)
    return Image.open(file).convert("RGB")


# -- the page ----------------------------------------------------------------------------------------------------------

_TOP = """
<h1>What the motion latents of {{ audit.model }} carry</h1>
{% for each in verdicts %}
<p><b>Level {{ each.level }}</b><span class="state {{ "good" if each.motion and not each.picture else "bad" }}">
{{- each }}</span></p>
{% endfor %}
"""
_LEVEL = """
<p><b>Level {{ verdict.level }} {{ verdict }}.</b></p>
<ul>{% for reason in verdict.reasons %}<li>{{ reason }}</li>{% endfor %}</ul>
{% if verdict.weak %}<p class="warning">Poorly predicted: {{ weak }}.</p>{% endif %}
"""
LENT = (
    "Each row shows predictions of a frame's target, drawn with the patches whose features are nearest to the "
    "predicted ones. {lender} If the latents encode motion, the prediction from the donor's latents resembles the "
    "frame's own target; if they encode appearance, it resembles the donor's target."
)
ALIKE_LENDER = "The donor is another image with exactly the same motion; the control moves differently."
OTHER_MOMENTS = "The donor and the control are other moments in the videos."


def write_audit(
    net: MidwayNetwork, out: Path, *, progress: measure.Progress = lambda what, done, total: None, **options: Any
) -> tuple[measure.Audit, tuple[Verdict, ...]]:
    """Audit a network as `audit_network` does, and write index.html and results.json into a new or empty folder."""
    need_empty(out)
    with no_empty_folder(out):
        out.mkdir(parents=True, exist_ok=True)
        audit, seen = measure.audit_network(net, progress=progress, **options)
        verdicts = tuple(judge(*versions(audit, level)) for level in net.config.levels)
        sections = {}
        for number, verdict in enumerate(verdicts):
            progress("drawing", number, len(verdicts))
            sections[f"Level {verdict.level}"] = Markup().join(_level(net, audit, seen, number, verdict))
        progress("drawing", len(verdicts), len(verdicts))
        write_json(out / RESULTS, plain(results(audit, verdicts, points=True)))
        about = {
            "weights": audit.network["weights"],
            "sha256": audit.network["sha256"][:12],
            "frames": f"{audit.size}×{audit.size}",
            "synthetic scenes per kind": f"{audit.worlds[0]} to fit, {audit.worlds[1]} to test",
            "videos": ", ".join(Path(name).name for name in audit.videos["names"]) or "none",
        }
        top, made = html(_TOP, audit=audit, verdicts=verdicts) + facts(about), f"by midway-hub audit {audit.model}"
        write_text(out / PAGE, page(f"Audit of {audit.model}", top, sections, made=made))
    return audit, verdicts


def results(audit: measure.Audit, verdicts: Sequence[Verdict], *, points: bool = False) -> dict[str, Any]:
    """Return an audit as JSON-able data, with or without the points of its plots."""
    found = plain(audit)
    for level in () if points else found["levels"]:
        del level["points"]
    return {"verdicts": {str(each.level): str(each) for each in verdicts}, "said": plain(list(verdicts)), **found}


def _level(
    net: MidwayNetwork, audit: measure.Audit, seen: measure.Seen, number: int, verdict: Verdict
) -> Iterator[Markup]:
    yield html(_LEVEL, verdict=verdict, weak=weak_words(verdict))
    yield _table(carried_table(audit, verdict.level))
    taken = [(line.name, how) for line, how in zip(LINES, TAKEN, strict=True)]
    yield folded("How these metrics are computed", table(("metric", "definition"), taken))
    yield _table(motion_table(audit, verdict.level))

    def sheet(scenes: Scenes, drawn: Tensor | None, rows: Sequence[int]) -> Image.Image:
        return stacked([lent_row(Observer(net), scenes, drawn, number, row) for row in rows])

    plots = motion_plots(versions(audit, verdict.level)[0])
    worlds = sheet(seen.worlds, seen.drawn[number], most_telling(seen.worlds, net.config.patch_size, ROWS))
    pictures = [
        ("Motion in held-out synthetic scenes: the linear probe's estimate against the ground truth.", plots),
        (f"Synthetic scenes. {LENT.format(lender=ALIKE_LENDER)}", worlds),
    ]
    if seen.videos is not None:
        count = len(seen.videos)
        films = sheet(seen.videos, None, sorted({0, count // 3, count // 2}))
        pictures.append((f"Videos. {LENT.format(lender=OTHER_MOMENTS)}", films))
    yield embed(pictures)


def _table(rows: Rows) -> Markup:
    return html("<h3>{{ title }}</h3>{{ body }}", title=rows.title, body=table(rows.header, rows.rows))
