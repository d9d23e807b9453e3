"""Score runs and checkpoints, one network at a time."""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from PIL import Image, ImageOps

from midway_hub.models.devices import choose_device
from midway_hub.training.comparison.agreement import label_frames
from midway_hub.training.comparison.candidates import Candidate
from midway_hub.training.comparison.filters import FixedFilters
from midway_hub.training.comparison.masks import MaskProbe
from midway_hub.training.comparison.motion import MotionProbe
from midway_hub.training.comparison.motion_pairs import label_pairs
from midway_hub.training.comparison.results import AGREEMENT, MASKS, PROBE, Comparison, Entry, Row
from midway_hub.training.comparison.settings import RunSettings
from midway_hub.training.evaluation.learning import ERROR, TRANSFER
from midway_hub.training.evaluation.linear_probe import LinearProbe, upsampled_argmax
from midway_hub.training.evaluation.probe_labels import evenly_spaced, open_probe_labels
from midway_hub.training.runs.validation import Validation

NUM_PREVIEWS = 4
PREVIEW_SIZE = (300, 300)  # pixels, at most


def compare(
    names: Sequence[str],
    *,
    labels: Path | None = None,
    masks: Path | None = None,
    device: str | None = None,
    progress: Callable[[str, int, int], None] = lambda *_: None,
) -> Comparison:
    """Score networks for recognition and for motion, beside the start of the first run and fixed filters.

    Motion is scored on the footage of the first pretraining run. If that cannot be done, `caveats` says why.

    Args:
        names: Run directories, their exports and checkpoints, and names of checkpoints; at least one.
        labels: A folder of labelled images. Default: model-labelled frames of the first pretraining run.
        masks: Videos in the layout of DAVIS, for a further score.
        device: Where the encoders run. Default: the fastest available.
        progress: Called with the name of a step, how much of it is done, and its total.

    Raises:
        OSError: A network or a folder is missing.
        ValueError: A network or the labels are unusable, or there are neither labels nor a run.
    """
    chosen_device = choose_device(device)
    candidates = [Candidate.open(name) for name in dict.fromkeys(names)]
    mask_probe = None if masks is None else MaskProbe(masks)

    # Labels
    runs = [each.record for each in candidates if each.record and each.record.kind == "pretrain"]
    if labels is not None:
        probe = LinearProbe(open_probe_labels(labels))
    elif runs:
        probe = LinearProbe(label_frames(runs[0], chosen_device, progress))
    else:
        raise ValueError(f"there is no pretraining run to take frames from in {', '.join(names)}; pass --labels FOLDER")
    key = AGREEMENT if labels is None else PROBE
    previews = [_shrink(*read()) for read in evenly_spaced(probe.labels.val, NUM_PREVIEWS)]

    # Pairs of frames
    caveats = []
    motion_probe = None
    try:
        if runs:
            motion_probe = MotionProbe(label_pairs(runs[0], progress))
        else:
            caveats.append("Motion is not scored, because there is no pretraining run to take footage from.")
    except (ImportError, OSError, RuntimeError, ValueError) as error:  # the other scores need no footage
        caveats.append(f"Motion is not scored on {runs[0].directory}: {str(error).rstrip('.')}.")

    run_settings = RunSettings(candidates)
    if run_settings.redraws_encoder():
        caveats.append(
            "Runs with other dynamics also started from other encoders. To change only the dynamics, train them with "
            "method.initial.independent_encoder=true."
        )
    groups = run_settings.group_seeds()
    first = next((group for group in groups if group[0].record), groups[0])
    total = len(candidates) + len(first) + 1
    done = iter(range(1, total + 1))

    def score(candidate: Candidate, network: Any) -> Entry:
        try:
            result = probe(network)
            motion = motion_probe(network) if motion_probe else {}
        except ValueError as error:
            raise ValueError(f"{candidate.name}: {error}") from error
        values = {key: result.miou, **motion, **_training_values(candidate)}
        if mask_probe is not None:
            values[MASKS] = mask_probe(network)
        shown = zip(evenly_spaced(result.logits, NUM_PREVIEWS), previews, strict=True)
        predictions = [upsampled_argmax(logits, *truth.shape) for logits, (_, truth) in shown]
        progress("scoring", next(done), total)
        return Entry(name=candidate.name, values=values, predictions=predictions, record=candidate.record)

    # The candidates
    progress("scoring", 0, total)
    rows = []
    for group in groups:
        entries = []
        for candidate in group:
            network = candidate.load().to(chosen_device)
            entries.append(score(candidate, network))
        settings = run_settings.differing_values(group[-1], network)
        rows.append(Row(name=", ".join(entry.name for entry in entries), entries=entries, settings=settings))

    # The references
    starts = []
    for candidate in first:
        title, network = candidate.load_start()
        starts.append(score(Candidate(f"{title} of {candidate.name}"), network.to(chosen_device)))
    rows.append(Row(name=f"{title} of {', '.join(each.name for each in first)}", entries=starts, is_reference=True))
    filters = score(Candidate("fixed filters"), FixedFilters())
    rows.append(Row(name=filters.name, entries=[filters], is_reference=True))
    pairs = motion_probe.pairs if motion_probe else None
    return Comparison(rows, score=key, labels=probe.labels, previews=previews, motion=pairs, caveats=tuple(caveats))


def _training_values(candidate: Candidate) -> dict[str, float]:
    """Return what a run has logged up to the scored step: its motion checks, its samples and its time."""
    record = candidate.record
    if record is None or candidate.step is None:
        return {}

    values = {}
    for key in (ERROR, TRANSFER):
        if logged := record.logged(f"{Validation.name}/{key}", until=candidate.step):
            values[key] = logged[max(logged)]
    if record.batch_size:
        values["samples"] = candidate.step * record.batch_size
    if hours := record.training_hours(candidate.step):
        values["minutes"] = 60 * hours
    return values


def _shrink(image: np.ndarray, labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    small = ImageOps.contain(Image.fromarray(image), PREVIEW_SIZE)
    return np.array(small), np.array(Image.fromarray(labels).resize(small.size, Image.Resampling.NEAREST))
