"""Checkpoints that are complete, verified and never the only ones at risk.

`checkpoints/step_N/` holds a run after N optimizer steps:

    network.safetensors    the state dict of the trainable's network
    optimizer.pt           the optimizer's state dict: tensors and plain values, read without running any pickle code
    engine.json            loss scale, counts of rejected steps, and of the best weights so far which they are
    best.safetensors       the best weights so far, where the run keeps them
    rank_R.safetensors     random state and running means of process R
    manifest.json          step, configuration, size and sha256 of each of the above
"""

import hashlib
import io
import json
import logging
import math
import re
import shutil
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn

from midway_hub.media.files import differences, read_json, remove_partials, whole_folder
from midway_hub.training.engine.protocol import Keep, Run
from midway_hub.training.engine.settings import refuse_changes

_log = logging.getLogger("midway_hub")
_NAME = re.compile(r"step_(\d+)")
MANIFEST = "manifest.json"
BEST = "best.safetensors"


class CheckpointError(RuntimeError):
    """A checkpoint is damaged."""


@dataclass(frozen=True)
class Checkpoint:
    """The state of a run after `step` optimizer steps, on the CPU."""

    step: int  # optimizer steps done
    network: dict[str, Tensor]  # state dict of the network
    optimizer: dict[str, Any]  # state dict of the optimizer
    engine: dict[str, Any]  # plain values of the loop
    ranks: list[dict[str, Tensor]]  # one dict of tensors per process
    # state dict of the best weights so far; empty where none are kept
    best: dict[str, Tensor] = field(default_factory=dict)


def checkpoint_steps(run_dir: str | Path) -> list[int]:
    """Return the steps that a run has a checkpoint of, in order."""
    folder = Path(run_dir, "checkpoints")
    names = (_NAME.fullmatch(path.name) for path in folder.iterdir()) if folder.is_dir() else ()
    return sorted(int(name[1]) for name in names if name)


class Checkpoints:
    """The folder of a run's checkpoints; one process writes it. `config` is the run's configuration as plain values."""

    def __init__(self, run: Run, config: Mapping[str, Any]) -> None:
        self.folder, self._run, self._config = run.directory / "checkpoints", run, config

    def path(self, step: int) -> Path:
        return self.folder / f"step_{step}"

    def steps(self) -> list[int]:
        return checkpoint_steps(self._run.directory)

    def save(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint atomically, verify it, then prune older ones.

        Where it does not fit, what was written of it is gone and the checkpoints before are untouched.
        """
        with whole_folder(self.path(checkpoint.step)) as folder:
            files = {}
            for name, data in _serialised(checkpoint):
                (folder / name).write_bytes(data)
                files[name] = {"bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}
            manifest = {"format": 1, "step": checkpoint.step, "config": self._config, "files": files}
            (folder / MANIFEST).write_bytes(json.dumps(manifest, indent=2).encode())
            verify(folder)
        keep_last, keep_every = self._run.engine.keep_last, self._run.engine.keep_every_steps
        for step in self.steps()[:-keep_last]:
            if not (keep_every and step % keep_every == 0):
                # Renamed first: a crash midway must not leave something that looks like a checkpoint.
                shutil.rmtree(self.path(step).rename(self.folder / f".step_{step}.partial"), ignore_errors=True)

    def find_last(self) -> tuple[int | None, list[str]]:
        """Return the newest step whose checkpoint is whole, and what was found wrong with newer ones.

        Damaged ones are renamed to `step_N.damaged`, for someone to look at, once it is known that the run resumes.
        Where there are checkpoints and none is whole, that is a `CheckpointError`.
        """
        wrong: list[str] = []
        for step in reversed(self.steps()):
            try:
                manifest = verify(self.path(step))
            except CheckpointError as error:
                wrong.append(str(error))
                _log.error("%s; falling back to the previous checkpoint", error)
                continue
            differing = differences(self._run.complete(manifest["config"]), self._config)
            refuse_changes(differing, self._run.may_change, what="configuration", where=self.path(step))
            for newer in [newer for newer in self.steps() if newer > step]:
                aside = self.path(newer).with_name(f"step_{newer}.damaged")
                shutil.rmtree(aside, ignore_errors=True)
                self.path(newer).rename(aside)
            break
        else:
            step = None
            if wrong:
                raise CheckpointError(
                    f"every checkpoint in {self.folder} is damaged: {'; '.join(wrong)}. Restore one from a backup, or "
                    "remove the folder to start over"
                )
        remove_partials(self.folder)
        return step, wrong

    def load(self, step: int) -> Checkpoint:
        """Return the checkpoint after `step` steps, which `find_last` has verified."""
        place = self.path(step)
        best = place / BEST
        ranks = sorted(place.glob("rank_*.safetensors"), key=lambda path: int(path.stem.removeprefix("rank_")))
        return Checkpoint(
            step=step,
            network=safetensors.torch.load_file(place / "network.safetensors"),
            optimizer=torch.load(place / "optimizer.pt", map_location="cpu", weights_only=True),
            engine=read_json(place / "engine.json", "remove this checkpoint to resume from the previous one"),
            ranks=[safetensors.torch.load_file(path) for path in ranks],
            best=safetensors.torch.load_file(best) if best.exists() else {},
        )


def verify(folder: Path) -> dict[str, Any]:
    """Return a checkpoint's manifest, every file of it read and compared.

    Raises:
        CheckpointError: The manifest or a file is missing, too short, or has changed.
    """
    try:
        remedy = "the run resumes from the previous checkpoint, if there is one"
        manifest = read_json(folder / MANIFEST, remedy, keys=("files", "config"))
        files = {name: (int(wanted["bytes"]), str(wanted["sha256"])) for name, wanted in manifest["files"].items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise CheckpointError(f"{folder} is damaged: {MANIFEST} cannot be read ({error})") from error
    for name, (size, digest) in files.items():
        path = folder / name
        if not path.is_file():
            raise CheckpointError(f"{folder} is damaged: {name} is missing")
        if path.stat().st_size != size:
            raise CheckpointError(f"{path} is damaged: {path.stat().st_size} bytes instead of {size}")
        with path.open("rb") as file:
            if hashlib.file_digest(file, "sha256").hexdigest() != digest:
                raise CheckpointError(f"{path} is damaged: sha256 mismatch")
    return manifest


def _serialised(checkpoint: Checkpoint) -> Iterator[tuple[str, bytes | memoryview]]:
    """Yield names and contents of the files. Plain Python writes them, so that a full disk is an `OSError`."""
    yield "network.safetensors", safetensors.torch.save(_apart(checkpoint.network))
    buffer = io.BytesIO()
    torch.save(checkpoint.optimizer, buffer)
    yield "optimizer.pt", buffer.getbuffer()
    yield "engine.json", json.dumps(checkpoint.engine, indent=2).encode()
    if checkpoint.best:
        yield BEST, safetensors.torch.save(_apart(checkpoint.best))
    for rank, state in enumerate(checkpoint.ranks):
        yield f"rank_{rank}.safetensors", safetensors.torch.save(_apart(state))


def _apart(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return CPU copies that share no memory, as safetensors wants them (tied weights are written twice)."""
    return {name: tensor.detach().to("cpu", copy=True).contiguous() for name, tensor in tensors.items()}


# The best weights so far, by a number that one of the run's probes measures: every checkpoint holds them


class Best:
    """The best weights so far: they are state of the run, as its last ones are, and resume with it.

    Attributes:
        network: State dict of the best weights on the CPU; empty before the first measurement.
        facts: Step, value and what they are kept by, as plain values for a checkpoint; None without any.
    """

    def __init__(self, keep: Keep) -> None:
        self._keep = keep
        self.facts: dict[str, Any] | None = None
        self.network: dict[str, Tensor] = {}

    def observe(self, step: int, values: Mapping[str, float], network: nn.Module) -> None:
        """Take the weights after `step` steps if what was just measured of them is better; of equals the first stays.

        Without the number in `values`, or where it is not finite, nothing happens.
        """
        value = values.get(self._keep.name, math.nan)
        if not math.isfinite(value):
            return
        if self.facts and not (value < self.facts["value"] if self._keep.lowest else value > self.facts["value"]):
            return
        self.facts = {"step": step, "value": value, **self._rule()}
        self.network = {name: tensor.detach().to("cpu", copy=True) for name, tensor in network.state_dict().items()}
        _log.info("step %d is the best so far: %s %.5g", step, self._keep.name, value)

    def load(self, facts: Mapping[str, Any] | None, network: dict[str, Tensor]) -> None:
        """Take up those of a checkpoint, unless they were kept by another number or measured on something else."""
        if facts is None:
            return
        before, now = {key: facts.get(key) for key in self._rule()}, self._rule()
        if before == now:
            self.facts, self.network = dict(facts), network
        else:
            _log.warning(
                "discarding the best weights so far (step %d): they were selected by %s, and the metric is now %s",
                facts["step"],
                before,
                now,
            )

    def _rule(self) -> dict[str, Any]:
        return {"name": self._keep.name, "lowest": self._keep.lowest, "measured_on": dict(self._keep.measured_on)}
