"""Save, verify and load checkpoints, and track the best weights of a run.

Checkpoints are written atomically, and old ones are deleted only after the new one has been verified.
`checkpoints/step_N/` contains the state of a run after N optimizer steps:

    network.safetensors    state dict of the network
    optimizer.pt           state dict of the optimizer; loaded with `weights_only`, so it cannot run code
    engine.json            loss scale, counts of skipped steps, step and score of the best weights
    best.safetensors       best weights so far, if the run tracks them
    rank_R.safetensors     RNG state and running metric sums of rank R
    manifest.json          step, configuration, and the size and sha256 of every other file
"""

import hashlib
import io
import itertools
import json
import logging
import math
import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import safetensors.torch
import torch
from torch import Tensor, nn

from midway_hub._utils.files.atomic import remove_partials, whole_folder
from midway_hub._utils.files.changes import differences
from midway_hub._utils.files.deletion import delete_tree
from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.files.json import read_json
from midway_hub._utils.files.listing import entries
from midway_hub.models.storage.states import without_published_weights
from midway_hub.training.engine.protocol import Keep, Run
from midway_hub.training.engine.settings import refuse_changes
from midway_hub.training.migrations import upgrade_engine_state, upgrade_run, with_format

_log = logging.getLogger("midway_hub")
_FOLDER_PATTERN = re.compile(r"step_(\d+)")
_FILE_PATTERN = re.compile(r"(network|best|rank_\d+)\.safetensors|optimizer\.pt|(engine|manifest)\.json")
MANIFEST = "manifest.json"
BEST = "best.safetensors"


class CheckpointError(RuntimeError):
    """A checkpoint is damaged."""


@dataclass(frozen=True)
class Checkpoint:
    """The state of a run after `step` optimizer steps. Loaded checkpoints are on the CPU.

    Attributes:
        step: Number of completed optimizer steps.
        network: State dict of the network, without a published encoder whose weights are unchanged.
        optimizer: State dict of the optimizer.
        engine: JSON-serializable state of the training loop.
        ranks: RNG state and running metric sums, one dict per process.
        best: State dict of the best weights so far; empty if there are none.
    """

    step: int
    network: dict[str, Tensor]
    optimizer: dict[str, Any]
    engine: dict[str, Any]
    ranks: list[dict[str, Tensor]]
    best: dict[str, Tensor] = field(default_factory=dict)


def checkpoint_steps(run_dir: str | Path) -> list[int]:
    """Return the steps of a run's checkpoints in ascending order."""
    folder = Path(run_dir, "checkpoints")
    matches = (_FOLDER_PATTERN.fullmatch(path.name) for path in folder.iterdir()) if folder.is_dir() else ()
    return sorted(int(match[1]) for match in matches if match)


def read_last_network(run_dir: Path) -> dict[str, Tensor]:
    """Read the network's state from a run's newest intact checkpoint.

    Raises:
        CheckpointError: It has none.
    """
    folder = run_dir / "checkpoints"
    errors = []
    for step in reversed(checkpoint_steps(run_dir)):
        try:
            verify(folder / f"step_{step}")
        except CheckpointError as error:
            errors.append(str(error))
        else:
            return safetensors.torch.load((folder / f"step_{step}" / "network.safetensors").read_bytes())
    raise _all_damaged(folder, errors)


def _all_damaged(folder: Path, errors: list[str]) -> CheckpointError:
    return CheckpointError(
        f"every checkpoint in {folder} is damaged: {'; '.join(errors)}. Restore one from a backup, or remove the "
        "folder to start over"
    )


class Checkpoints:
    """The `checkpoints/` folder of a run. Only rank 0 writes to it.

    Args:
        run: Provides the run directory and the retention settings.
        config: The run's configuration as plain data, which is stored in every manifest.
    """

    def __init__(self, run: Run, config: Mapping[str, Any]) -> None:
        self.folder = run.directory / "checkpoints"
        self._run = run
        self._config = config

    def path(self, step: int) -> Path:
        return self.folder / f"step_{step}"

    def steps(self) -> list[int]:
        return checkpoint_steps(self._run.directory)

    def save(self, checkpoint: Checkpoint) -> None:
        """Write a checkpoint atomically, verify it, then prune older ones.

        If the disk is full, the partial checkpoint is removed and the earlier ones are untouched.
        """
        # Write and verify in a temporary folder, which is renamed on success.
        with whole_folder(self.path(checkpoint.step)) as folder:
            files = {}
            for name, data in _serialize(checkpoint):
                (folder / name).write_bytes(data)
                files[name] = {"bytes": len(data), "sha256": hashlib.sha256(data).hexdigest()}
            manifest = {"format": 1, "step": checkpoint.step, "config": with_format(self._config), "files": files}
            (folder / MANIFEST).write_bytes(json.dumps(manifest, indent=2).encode())
            verify(folder)

        # Prune. Each folder is renamed first, so that a crash cannot leave a half-deleted `step_N`.
        keep_last = self._run.engine.keep_last
        keep_every = self._run.engine.keep_every_steps
        for step in self.steps()[:-keep_last]:
            if keep_every and step % keep_every == 0:
                continue
            if all(_FILE_PATTERN.fullmatch(entry.name) for entry in entries(self.path(step))):
                delete_tree(self.path(step).rename(self.folder / f".step_{step}.partial"))
            else:
                _log.info("keeping %s, because files have been added to it", self.path(step))

    def find_last(self) -> tuple[int | None, list[str]]:
        """Find the newest intact checkpoint.

        Newer, damaged ones are renamed to `step_N.damaged` and kept for inspection. Nothing is renamed if this raises.

        Returns:
            Its step, or None if the run has no checkpoints; and an error message for each damaged one.

        Raises:
            CheckpointError: There are checkpoints, and all are damaged.
            ConfigurationChangedError: The checkpoint was written with an incompatible configuration.
        """
        errors: list[str] = []
        for step in reversed(self.steps()):
            try:
                manifest = verify(self.path(step))
            except CheckpointError as error:
                errors.append(str(error))
                _log.error("%s; falling back to the previous checkpoint", error)
                continue

            changes = differences(self._run.complete(upgrade_run(manifest["config"])), self._config)
            refuse_changes(changes, self._run.may_change, what="configuration", where=self.path(step))

            # The run will resume from this step, so move the newer checkpoints out of the way.
            for newer in [newer for newer in self.steps() if newer > step]:
                paths = (self.folder / f"step_{newer}.damaged{number or ''}" for number in itertools.count())
                self.path(newer).rename(next(path for path in paths if not path.exists()))
            break
        else:
            step = None
            if errors:
                raise _all_damaged(self.folder, errors)

        remove_partials(self.folder)
        return step, errors

    def read_manifest(self, step: int) -> dict[str, Any] | None:
        """Return the manifest of a checkpoint that `find_last` has already verified; None if the step has none."""
        return read_json(self.path(step) / MANIFEST) if step in self.steps() else None

    def matches(self, step: int, manifest: Mapping[str, Any]) -> bool:
        """Return whether this node has an intact checkpoint with the files that another node's manifest lists."""
        try:
            return verify(self.path(step))["files"] == manifest["files"]
        except CheckpointError:
            return False

    def load(self, step: int) -> Checkpoint:
        """Load a checkpoint that `find_last` has already verified."""
        folder = self.path(step)
        best_file = folder / BEST
        rank_files = sorted(folder.glob("rank_*.safetensors"), key=lambda path: int(path.stem.removeprefix("rank_")))
        engine = read_json(folder / "engine.json", "remove this checkpoint to resume from the previous one")
        return Checkpoint(
            step=step,
            network=safetensors.torch.load((folder / "network.safetensors").read_bytes()),
            optimizer=torch.load(folder / "optimizer.pt", map_location="cpu", weights_only=True),
            engine=upgrade_engine_state(engine, read_json(folder / MANIFEST)),
            ranks=[safetensors.torch.load(path.read_bytes()) for path in rank_files],
            best=safetensors.torch.load(best_file.read_bytes()) if best_file.exists() else {},
        )


def verify(folder: Path) -> dict[str, Any]:
    """Check the size and sha256 of every file of a checkpoint, and return its manifest.

    Raises:
        CheckpointError: The manifest is unreadable, or a file is missing or does not match it.
    """
    try:
        remedy = "the run resumes from the previous checkpoint, if there is one"
        manifest = read_json(folder / MANIFEST, remedy, keys=("files", "config"))
        files = {name: (int(entry["bytes"]), str(entry["sha256"])) for name, entry in manifest["files"].items()}
    except (OSError, ValueError, KeyError, TypeError, AttributeError) as error:
        raise CheckpointError(f"{folder} is damaged: {MANIFEST} cannot be read ({error})") from error

    for name, (size, digest) in files.items():
        path = folder / name
        if not path.is_file():
            raise CheckpointError(f"{folder} is damaged: {name} is missing")
        if path.stat().st_size != size:
            raise CheckpointError(f"{path} is damaged: {path.stat().st_size} bytes instead of {size}")
        if hash_file(path) != digest:
            raise CheckpointError(f"{path} is damaged: sha256 mismatch")
    return manifest


def _serialize(checkpoint: Checkpoint) -> Iterator[tuple[str, bytes | memoryview]]:
    """Yield the name and content of each file.

    The caller writes the bytes itself instead of torch or safetensors, so that a full disk raises an `OSError`.
    """
    yield "network.safetensors", safetensors.torch.save(_copy_to_cpu(checkpoint.network))
    buffer = io.BytesIO()
    torch.save(checkpoint.optimizer, buffer)
    yield "optimizer.pt", buffer.getbuffer()
    yield "engine.json", json.dumps(checkpoint.engine, indent=2).encode()
    if checkpoint.best:
        yield BEST, safetensors.torch.save(_copy_to_cpu(checkpoint.best))
    for rank, state in enumerate(checkpoint.ranks):
        yield f"rank_{rank}.safetensors", safetensors.torch.save(_copy_to_cpu(state))


def _copy_to_cpu(tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return CPU copies that share no memory, as safetensors requires. Tied weights are therefore written twice."""
    return {name: tensor.detach().to("cpu", copy=True).contiguous() for name, tensor in tensors.items()}


# Best weights


class Best:
    """The best weights so far by a probe's metric. They are saved in every checkpoint and restored on resume.

    Attributes:
        network: State dict of the best weights on the CPU; empty before the first evaluation.
        facts: Their step, metric value and selection criterion as plain data; None before the first evaluation.
    """

    def __init__(self, keep: Keep) -> None:
        self._keep = keep
        self.facts: dict[str, Any] | None = None
        self.network: dict[str, Tensor] = {}

    def observe(self, step: int, values: Mapping[str, float], network: nn.Module) -> None:
        """Copy the network's weights if their metric in `values` is the best so far.

        A tie keeps the earlier weights. A missing or non-finite metric is ignored.
        """
        value = values.get(self._keep.name, math.nan)
        if not math.isfinite(value):
            return
        if self.facts:
            improved = value < self.facts["value"] if self._keep.lowest else value > self.facts["value"]
            if not improved:
                return

        self.facts = {"step": step, "value": value, **self._criterion()}
        state = without_published_weights(network)
        self.network = {name: tensor.detach().to("cpu", copy=True) for name, tensor in state.items()}
        _log.info("step %d is the best so far: %s %.5g", step, self._keep.name, value)

    def load(self, facts: Mapping[str, Any] | None, network: dict[str, Tensor]) -> None:
        """Restore the best weights of a checkpoint, unless the metric or the evaluation settings have changed."""
        if facts is None:
            return
        stored_criterion = {key: facts.get(key) for key in self._criterion()}
        criterion = self._criterion()
        if stored_criterion == criterion:
            self.facts = dict(facts)
            self.network = network
        else:
            _log.warning(
                "discarding the best weights so far (step %d): they were selected by %s, and the metric is now %s",
                facts["step"],
                stored_criterion,
                criterion,
            )

    def _criterion(self) -> dict[str, Any]:
        return {"name": self._keep.name, "lowest": self._keep.lowest, "measured_on": dict(self._keep.measured_on)}
