"""A self-contained HTML report of a run, generated from its directory alone."""

import math
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

from midway_hub.media.natural_order import natural_key
from midway_hub.training.report.plots import make_plots
from midway_hub.training.report.record import RunRecord, read_run
from midway_hub.training.report.templating import Picture, write_page

REPORT_FILE = "report.html"
SAMPLES_FOLDER = "samples"
HEARTBEAT_TIMEOUT = 600.0  # seconds without a heartbeat after which the report warns that a running run may have died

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

    Raises:
        ValueError: `out` is not an .html file.
    """
    if out is not None and Path(out).suffix.lower() not in (".html", ".htm"):
        raise ValueError(f"unsupported extension of {out}; the report is written as .html")
    record = read_run(run_dir)

    # Resumes and incidents are listed in a table, and marked in every plot
    events = list(_list_events(record))
    event_steps = defaultdict(list)
    for step, kind, _ in events:
        event_steps[kind].append(step)

    predictions = {f"Held-out frames {moment}": record.directory / name for moment, name in LEARNING_IMAGES.items()}
    predictions["Training images after training"] = record.directory / TRAINING_PREDICTIONS

    path = Path(out) if out is not None else record.directory / REPORT_FILE
    write_page(
        path,
        "run.html",
        title=record.directory.resolve().name,
        record=record,
        summary=_summary_rows(record),
        warnings=_warnings(record),
        events=events,
        event_steps=event_steps,
        predictions=[(caption, file) for caption, file in predictions.items() if file.is_file()],
        plots=make_plots(record),
        samples=[*(sheets or {}).items(), *_find_samples(record.directory / SAMPLES_FOLDER)],
        rejected=[(entry["file"], entry["reason"]) for entry in record.data.get("rejected", ())],
        derived=[[quantity.get(key) for key in ("name", "value", "reason")] for quantity in record.derived],
    )
    return path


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
