"""The verdict on a finished run, from what it has measured."""

from collections.abc import Sequence
from dataclasses import dataclass

from midway_hub.training.engine.protocol import Verdict

MIN_TOTAL_LEARNING_RATE = 1e-3
"""Peak learning rate × steps, below which a gain is put down to running statistics, such as those of BatchNorm."""

WARMUP_MULTIPLE = 3
"""A run should show a gain after this many times the steps of its warm-up."""

MIN_JUDGED_STEPS = 100
"""A shorter run without a gain counts as a trial, even if it has no warm-up."""


@dataclass(frozen=True)
class Finding:
    """One measurement of a finished run.

    Attributes:
        summary: It, in one line.
        is_gain: Whether it counts as better than before training; None if it was not measured then.
        change: Its score before and after training, in words; empty if `is_gain` is None.
        failures: The ways in which it shows the run to have failed, such as `collapse`.
    """

    summary: str
    is_gain: bool | None = None
    change: str = ""
    failures: Sequence[str] = ()

    def __str__(self) -> str:
        return self.summary + "".join(f"; FAILED ({failure})" for failure in self.failures)


def judge(findings: Sequence[Finding], *, steps: int, warmup_steps: int, peak_lr: float, advice: str) -> Verdict:
    """Decide whether a finished run has learned.

    Args:
        findings: What it has measured.
        steps: Its length.
        warmup_steps: The length of its warm-up.
        peak_lr: Its peak learning rate.
        advice: How to measure it, if it has no comparable score.
    """
    lines = [finding.summary for finding in findings]
    if failures := [failure for finding in findings for failure in finding.failures]:
        return Verdict("FAILED", f"it ended with a warning of {' and '.join(failures)}", lines)

    gains = [finding.change for finding in findings if finding.is_gain]
    is_short = steps < max(WARMUP_MULTIPLE * warmup_steps, MIN_JUDGED_STEPS)
    if gains and peak_lr * steps >= MIN_TOTAL_LEARNING_RATE:
        caveat = ", although the run is too short to judge it fully" if is_short else ""
        return Verdict("learned", " and ".join(gains) + caveat, lines)
    if is_short:
        reason = (
            f"it ended at step {steps:,}, during or soon after the warm-up, when scores may still be worse than at "
            "the start; train for more steps"
        )
        return Verdict("too short to judge", reason, lines)
    if gains:
        reason = "the learning rate was near zero, so the gain comes from running statistics"
        return Verdict("no clear gain", reason, lines)
    if changes := [finding.change for finding in findings if finding.is_gain is not None]:
        return Verdict("no clear gain", " and ".join(changes), lines)
    return Verdict("not measured", f"no score can be compared with one before training; {advice}", lines)
