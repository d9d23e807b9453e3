"""What a run logs and shows: `metrics.jsonl`, TensorBoard, Weights & Biases, a progress bar, warnings of a collapse."""

import contextlib
import importlib
import json
import logging
import math
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import torch
from rich.progress import BarColumn, MofNCompleteColumn, Progress, TextColumn, TimeElapsedColumn, TimeRemainingColumn

from midway_hub._console import ERR
from midway_hub._progress import Lines, duration
from midway_hub.media.files import explain_full_disk, sync
from midway_hub.plugins import how_to_install
from midway_hub.training.engine.protocol import Run, RunLength
from midway_hub.training.engine.run_directory import RunDirectory
from midway_hub.training.engine.settings import EngineSettings

_log = logging.getLogger("midway_hub")
_CLOSE = 0.01


class RunLog:
    """What the first process writes and shows during a run; `done` are the optimizer steps done before."""

    def __init__(self, run: Run, directory: RunDirectory, done: int) -> None:
        settings, self._record, self._run_length = run.engine, directory.record, run.run_length
        self._heartbeat_seconds = settings.heartbeat_seconds
        self._collapse = CollapseWatch(run.trainable.collapse_values(), patience=settings.collapse_patience_steps)
        self._lines = JsonLines(directory.metrics)
        self._writers: list[JsonLines | _TensorBoard | _WeightsAndBiases] = [self._lines]
        if settings.tensorboard:
            self._writers.append(_TensorBoard(directory.path / "tensorboard", done))
        if settings.wandb is not None:
            run_id = directory.record.facts["id"]
            self._writers.append(_WeightsAndBiases(settings.wandb, directory.path, run_id, directory.config))
        self._since, self._steps = time.perf_counter(), 0
        self._progress = ProgressReport(run.run_length, done, shown=settings.progress)

    def step(self, done: int) -> None:
        self._steps += 1
        self._progress.step(done)
        with contextlib.suppress(OSError):  # a full disk shows where it matters, at the next log line or checkpoint
            self._record.heartbeat(done, every=self._heartbeat_seconds)

    def means(self, done: int, means: Mapping[str, float], rates: Mapping[str, float], waited: float) -> None:
        """Write the means since the last time, the rates of this step and the speed.

        `waited` are the seconds of that time in which training waited for data; `data_wait` is their share, 0 to 1.
        """
        now = time.perf_counter()
        seconds, steps = max(now - self._since, 1e-9), self._steps
        self._since, self._steps = now, 0
        speed = {
            "pairs_per_second": self._run_length.batch_size * steps / seconds,
            "seconds_per_step": seconds / max(steps, 1),
            "data_wait": min(waited / seconds, 1.0),
        }
        cuda = torch.cuda.is_initialized()
        memory = {"peak_memory_gib": torch.cuda.max_memory_allocated() / 2**30} if cuda else {}
        self.values(done, {**means, **rates, **speed, **memory})
        self._progress.figures(done, {**means, **speed})
        for name, warning in self._collapse.observe(done, means).items():
            _log.warning(warning)
            self._record.incident("collapse", done, {"loss": name, "warning": warning})

    def values(self, done: int, values: Mapping[str, float]) -> None:
        line = {"epoch": self._run_length.epoch(done - 1), "time": time.time(), **values}
        for writer in self._writers:
            writer.write(done, line)

    def sync(self) -> None:
        self._lines.sync()

    def close(self) -> None:
        self._progress.close()
        for writer in self._writers:
            writer.close()


class CollapseWatch:
    """Warns once when a loss stays within 1 % of the value that it has when the network has collapsed.

    `values` are those of `Trainable.collapse_values`, `patience` the optimizer steps that it may stay there; runs start
    there too.
    """

    def __init__(self, values: Mapping[str, tuple[float, str]], *, patience: int) -> None:
        self._values, self._patience = values, patience
        self._since: dict[str, int] = {}
        self._warned: set[str] = set()

    def observe(self, step: int, means: Mapping[str, float]) -> dict[str, str]:
        """Return warnings by name of loss, given the means logged at a step."""
        warnings = {}
        for name, (value, advice) in self._values.items():
            if name not in means or abs(means[name] - value) > _CLOSE * abs(value):
                self._since.pop(name, None)
                self._warned.discard(name)
                continue
            since = self._since.setdefault(name, step)
            if step - since >= self._patience and name not in self._warned:
                self._warned.add(name)
                warnings[name] = (
                    f"the network may have collapsed (same output for every input): {name} has been {means[name]:.4g} "
                    f"since step {since}, and its value at collapse is {value:.4g}. {advice}"
                )
        return warnings


# Writers


class JsonLines:
    """`metrics.jsonl`: one JSON object per line, with its `step`; numbers that are not finite are null."""

    def __init__(self, path: Path) -> None:
        self._path, self._file = path, path.open("ab", buffering=0)

    def write(self, step: int, values: Mapping[str, float]) -> None:
        """Append a line; raises a `DiskFullError` where there is no room for it."""
        line = {"step": step} | {name: value if math.isfinite(value) else None for name, value in values.items()}
        with explain_full_disk(self._path.parent):
            self._file.write(json.dumps(line).encode() + b"\n")

    def sync(self) -> None:
        sync(self._path)

    def close(self) -> None:
        self._file.close()


class _TensorBoard:
    def __init__(self, folder: Path, step: int) -> None:
        from torch.utils.tensorboard import SummaryWriter

        self._writer = SummaryWriter(str(folder), purge_step=step + 1)

    def write(self, step: int, values: Mapping[str, float]) -> None:
        for name, value in values.items():
            self._writer.add_scalar(name, value, step)

    def close(self) -> None:
        self._writer.close()


class _WeightsAndBiases:
    def __init__(self, project: str, folder: Path, run_id: str, config: Mapping[str, Any]) -> None:
        wandb = importlib.import_module("wandb")
        self._run = wandb.init(
            project=project, dir=str(folder), id=run_id, name=folder.name, config=dict(config), resume="allow"
        )

    def write(self, step: int, values: Mapping[str, float]) -> None:
        self._run.log(dict(values), step=step)

    def close(self) -> None:
        self._run.finish()


def check_writers(settings: EngineSettings) -> None:
    """Raise a ValueError where TensorBoard or Weights & Biases is asked for and not installed."""
    wanted = {"tensorboard": settings.tensorboard, "wandb": settings.wandb is not None}
    for package in (package for package, asked in wanted.items() if asked):
        try:
            importlib.import_module(package)
        except ImportError:
            raise ValueError(
                f"engine.{package} is set, but {package} is not installed: {how_to_install(package)}, or remove "
                f"engine.{package} (metrics.jsonl has the same metrics)"
            ) from None


class ProgressReport:
    """Steps done, loss, speed and time left: a bar on a terminal, a line in the log now and then elsewhere."""

    def __init__(self, run_length: RunLength, done: int, *, shown: bool) -> None:
        self._run_length = run_length
        self._bar = Progress(
            TextColumn("{task.description}"),
            BarColumn(),
            MofNCompleteColumn(),
            TimeElapsedColumn(),
            TimeRemainingColumn(),
            TextColumn("{task.fields[figures]}"),
            console=ERR,
            disable=not (shown and ERR.is_terminal),
        )
        self._task = self._bar.add_task("steps", total=run_length.steps, completed=done, figures="")
        self._bar.start()
        self._lines = Lines(_log.info) if shown and not ERR.is_terminal else None
        self.step(done)

    def step(self, done: int) -> None:
        self._bar.update(self._task, completed=done)
        if self._lines:
            self._lines.update("steps", done, self._run_length.steps)

    def figures(self, done: int, values: dict[str, float]) -> None:
        text = (
            f"loss {values.get('loss', float('nan')):.4g}, {values['pairs_per_second']:.4g} pairs/s, "
            f"{values['data_wait']:.0%} waiting for data"
        )
        self._bar.update(self._task, figures=text)
        if self._lines:
            self._lines.postpone()
            steps, epoch = self._run_length.steps, self._run_length.epoch(done - 1)
            left = duration((steps - done) * values["seconds_per_step"])
            _log.info("step %d of %d (epoch %d): %s, %s left", done, steps, epoch, text, left)

    def close(self) -> None:
        self._bar.stop()
