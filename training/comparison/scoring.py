"""Score runs and checkpoints, one encoder at a time."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby, islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from PIL import Image, ImageOps

from midway_hub._utils.progress import Progress, no_progress
from midway_hub.models.running.devices import choose_device
from midway_hub.training.comparison.agreement import label_frames
from midway_hub.training.comparison.candidates import Candidate
from midway_hub.training.comparison.filters import FixedFilters
from midway_hub.training.comparison.motion_pairs import label_pairs
from midway_hub.training.comparison.results import AGREEMENT, MASKS, PROBE, Comparison, Entry, Row
from midway_hub.training.comparison.settings import RunSettings
from midway_hub.training.evaluation.probes.labels import evenly_spaced, open_probe_labels
from midway_hub.training.evaluation.probes.learning import ERROR, TRANSFER
from midway_hub.training.evaluation.probes.masks import MaskProbe
from midway_hub.training.evaluation.probes.motion import MotionProbe, encoder_outputs
from midway_hub.training.evaluation.probes.recognition import LinearProbe, upsampled_argmax
from midway_hub.training.runs.validation import Validation

NUM_PREVIEWS = 4
PREVIEW_SIZE = (300, 300)  # pixels, at most
MAX_SHARING = 4  # networks that are scored together, and so have to fit into memory together


def compare(
    names: Sequence[str],
    *,
    labels: Path | None = None,
    masks: Path | None = None,
    device: str | None = None,
    progress: Progress = no_progress,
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

    probes = _Probes(
        key, linear=probe, motion=motion_probe, masks=mask_probe, preview_sizes=[truth.shape for _, truth in previews]
    )

    run_settings = RunSettings(candidates)
    if run_settings.redraws_encoder():
        caveats.append(
            "Runs with other dynamics also started from other encoders. To change only the dynamics, train them with "
            "method.initial.independent_encoder=true."
        )
    rows = _score_rows(run_settings, probes, chosen_device, progress)
    pairs = motion_probe.pairs if motion_probe else None
    return Comparison(rows, score=key, labels=probe.labels, previews=previews, motion=pairs, caveats=tuple(caveats))


def _score_rows(run_settings: RunSettings, probes: _Probes, device: torch.device, progress: Progress) -> list[Row]:
    """Return a row for each group of seeds in the given order, then the first run's start and the fixed filters."""
    groups = run_settings.group_seeds()
    first = next((group for group in groups if group[0].record), groups[0])
    rows = [Row(_names(group), entries=[]) for group in groups]
    start_row = Row(_names(first), entries=[], is_reference=True)
    filter_row = Row("fixed filters", entries=[], is_reference=True)

    def load() -> Iterator[_Loaded]:
        """Yield the starts just before their runs, with which they may share a frozen encoder."""
        for candidate in first:
            title, network = candidate.load_start()  # such as "untrained start", which only loading tells
            start_row.name = f"{title} of {_names(first)}"
            yield _Loaded(start_row, Candidate(f"{title} of {candidate.name}"), network.to(device))
        for group, row in sorted(zip(groups, rows, strict=True), key=lambda pair: pair[0] is not first):
            yield from (_Loaded(row, candidate, candidate.load().to(device)) for candidate in group)
        yield _Loaded(filter_row, Candidate(filter_row.name), FixedFilters())

    # Consecutive networks with the same encoders are scored together
    done, total = 0, len(first) + sum(map(len, groups)) + 1
    progress("scoring", done, total)
    for _, alike in groupby(load(), key=lambda loaded: encoder_outputs(loaded.network)):
        while together := list(islice(alike, MAX_SHARING)):
            for loaded, entry in zip(together, probes.score(together), strict=True):
                loaded.row.entries.append(entry)
                loaded.row.settings.update(run_settings.differing_values(loaded.candidate, loaded.network))
            done += len(together)
            progress("scoring", done, total)
    return [*rows, start_row, filter_row]


class _Loaded(NamedTuple):
    """A network to score, and the row that gets its results."""

    row: Row
    candidate: Candidate
    network: Any


@dataclass(frozen=True)
class _Probes:
    """The probes of a comparison."""

    key: str  # of the linear probe's score
    linear: LinearProbe
    motion: MotionProbe | None
    masks: MaskProbe | None
    preview_sizes: Sequence[tuple[int, ...]]  # (H, W) of each preview

    def score(self, loaded: Sequence[_Loaded]) -> Iterator[Entry]:
        """Score networks that have the same encoders, and predict the labels of the previews."""
        _, candidates, networks = zip(*loaded, strict=True)
        try:
            result = self.linear(networks[0])
            motion = self.motion(networks) if self.motion else [{}] * len(networks)
        except ValueError as error:
            raise ValueError(f"{_names(candidates)}: {error}") from error
        shared = {self.key: result.miou} | ({MASKS: self.masks(networks[0])} if self.masks else {})
        shown = zip(evenly_spaced(result.logits, NUM_PREVIEWS), self.preview_sizes, strict=True)
        predictions = [upsampled_argmax(logits, *size) for logits, size in shown]

        for candidate, scores in zip(candidates, motion, strict=True):
            values = shared | scores | _training_values(candidate)
            yield Entry(name=candidate.name, values=values, predictions=predictions, record=candidate.record)


def _names(candidates: Sequence[Candidate]) -> str:
    return ", ".join(candidate.name for candidate in candidates)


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
