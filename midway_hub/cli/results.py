"""Printing a command's result as text or JSON."""

import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from midway_hub._utils import console

if TYPE_CHECKING:
    from midway_hub.jobs.job import JobResult
    from midway_hub.jobs.sharing import Shares

UNFINISHED = "the last shard to finish writes the table"

# Programs read the JSON keys, so they are fixed. Text shows these labels, and for other keys the key with spaces.
LABELS = {
    "by_one_motion_percent": "explained by a single motion (%)",
    "classes": "classes (share of pixels)",
    "colours_full_at": "colours saturate at (px)",
    "differs_from_torch_by": "difference from PyTorch",
    "explained": "explained variance",
    "fell_by_percent": "error reduction (%)",
    "finished_before": "skipped (already done)",
    "fitted_at": "input size",
    "flow_explained_percent": "flow explained (%)",
    "free_gib": "free space (GiB)",
    "gives": "outputs",
    "hidden_at_the_end": "occluded in the last frame",
    "holds": "contents",
    "keyframes": "keyframe interval",
    "longest_flow": "max flow (px)",
    "lost_at_the_end": "lost in the last frame",
    "mean_flow": "mean flow (px)",
    "meaning": "about the classes",
    "megabytes": "size (MB)",
    "moving_percent": "moving pixels (%)",
    "off_the_flow_by_pixels": "track error (px)",
    "on_pairs_held_back": "held-out pairs",
    "out": "output",
    "picture": "preview",
    "reach": "largest trackable motion (px)",
    "share": "shard",
    "share_of_last_frame": "area in the last frame",
    "takes": "inputs",
}


def show(facts: Mapping[str, Any], *, as_json: bool, shares: Shares | None = None) -> None:
    """Print a result to stdout, and its `note` and `failed` inputs to stderr; failures set the exit status."""
    failed = facts.get("failed", {})
    if as_json:
        console.print_json(facts)
    else:
        shown = {key: value for key, value in facts.items() if key not in ("note", "failed") and value is not None}
        if steps := shown.pop("colours_grew", None):
            shown["colours_full_at"] = [f"{pixels:g} {start}" for start, pixels in steps.items()]
        console.facts(labelled(shown))
        if note := facts.get("note"):
            console.warning(note)
        for name, reason in failed.items():
            console.error(f"{name}: {reason}")
    exit_after_failures(len(failed), shares)


def show_job(facts: Mapping[str, Any], out: Path, result: JobResult, *, as_json: bool) -> None:
    """Do as `show` for a job that wrote to a folder, after some facts of its command."""
    failed = {failure.source.title: failure.reason for failure in result.failed}
    share = {"share": result.share} if result.share else {}
    shown = {**facts, "out": str(out), **share, **result.facts, **result.speed, "failed": failed}
    show(shown, as_json=as_json, shares=result.shares)


def describe_speed(result: JobResult) -> str:
    """Return a job's speed as a part of its summary line; empty if it computed nothing."""
    speed = result.speed
    return "{frames_per_second:g} frames/s, limited by: {limited_by}".format(**speed) if speed else ""


def labelled(facts: Mapping[str, Any]) -> dict[str, Any]:
    """Replace the keys of a result by their labels."""
    return {LABELS.get(key, key.replace("_", " ")): value for key, value in facts.items()}


def exit_after_failures(failures: int, shares: Shares | None) -> None:
    """Exit with status 1 if inputs have failed. Of the processes that have `shares`, the last one does so for all."""
    sys.stdout.flush()  # the launcher may stop this process once its share has ended
    total = failures if shares is None else shares.end(failures)
    if total > failures:
        console.error(f"{counted(total, 'input')} failed in all processes together; their errors are above")
    if total:
        raise typer.Exit(1)


def counted(count: int, noun: str) -> str:
    """Return a count with its noun in the singular or plural: "1 frame", "2 frames"."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"
