"""A run directory: what is in it, who works in it, and what a run that resumes must agree with.

config.yaml       every resolved value of the configuration
run.json          state, versions, devices, heartbeat, resumes, incidents
data.json         fingerprint of the data, rejected files with reasons
metrics.jsonl     logged values, a line per interval
checkpoints/      step_N/
incidents/        step_N/: batch and random state of steps that were not finite
lock              held while a job runs here
"""

import errno
import fcntl
import json
import logging
import os
import platform
import socket
import subprocess
import time
import uuid
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

import torch

from midway_hub.doctor import versions_of
from midway_hub.media.files import (
    DamagedFileError,
    damaged,
    differences,
    need_keys,
    read_json,
    remove_partials,
    sync,
    write_json,
    write_text,
)
from midway_hub.training.configuration.text import YamlError, dump_yaml, read_yaml
from midway_hub.training.engine.checkpoint import MANIFEST, Checkpoints, checkpoint_steps
from midway_hub.training.engine.protocol import Run
from midway_hub.training.engine.settings import refuse_changes

CONFIG = "config.yaml"
_PACKAGES = ("midway-hub", "torch", "lightning-fabric", "numpy", "transformers", "timm", "safetensors")
_MOST_INCIDENTS = 1000
_HELD = {errno.EACCES, errno.EAGAIN}

_log = logging.getLogger("midway_hub")


class RunDirectoryInUseError(RuntimeError):
    """Another job holds the run directory."""


class RunDirectory:
    """The files of a run; the first process alone opens and writes it."""

    def __init__(self, run: Run) -> None:
        self.path, self.config, self._run = run.directory, json.loads(json.dumps(run.values())), run
        self.incidents, self.metrics = self.path / "incidents", self.path / "metrics.jsonl"
        self._config, self._data, self._lock = self.path / CONFIG, self.path / "data.json", Lock(self.path / "lock")
        self.checkpoints = Checkpoints(run, self.config)

    def open(self, fingerprint: Mapping[str, Any]) -> int:
        """Lock the directory, check that configuration and data are those it was made with, and find the last step.

        Nothing is written before all of that is known: a directory that is refused stays as it was. Returns the
        optimizer steps done: those of the last whole checkpoint, or 0. For the errors see `train`.
        """
        fingerprint = json.loads(json.dumps(fingerprint))
        self.path.mkdir(parents=True, exist_ok=True)
        self._lock.acquire()
        try:
            before = self._check_config()
            self._check_data(fingerprint)
            step, wrong = self.checkpoints.find_last()
            self._lock.sign()
            remove_partials(self.path)
            if before != self.config:
                write_text(self._config, dump_yaml(self.config))
            if not self._data.exists():
                write_json(self._data, {"fingerprint": fingerprint, "rejected": []})
            self.record = RunRecord(self.path / "run.json")
            for reason in wrong:
                self.record.incident("damaged checkpoint", step or 0, {"reason": reason, "went_on_from": step or 0})
            drop_lines_after(self.metrics, step or 0)
        except BaseException:
            self.close()
            raise
        return step or 0

    def close(self) -> None:
        self._lock.release()

    def write_rejected(self, rejected: Sequence[Mapping[str, str]]) -> None:
        """Write which files could not be read so far, each once, beside what earlier jobs of this run found."""
        data = self._read_data()
        known, found = ({(e["file"], e["reason"]) for e in entries} for entries in (data["rejected"], rejected))
        if not found <= known:
            data["rejected"] = [{"file": file, "reason": reason} for file, reason in sorted(found | known)]
            write_json(self._data, data)

    def _read_data(self) -> dict[str, Any]:
        remedy = "remove it to resume; this skips the check that the dataset is unchanged"
        return read_json(self._data, remedy, keys=("fingerprint", "rejected"))

    def _check_config(self) -> dict[str, Any] | None:
        """Return the configuration that is there, once it is known to be that of this run."""
        if not self._config.exists():
            return None
        old = read_config(self._config)
        differing = differences(self._run.complete(old), self.config)
        refuse_changes(differing, self._run.may_change, what="configuration", where=self.path)
        for key, (before, now) in differing.items():
            _log.info("%s changed from %s to %s", key, before, now)
        return old

    def _check_data(self, fingerprint: Mapping[str, Any]) -> None:
        if self._data.exists():
            old, new = (self._run.comparable(found) for found in (self._read_data()["fingerprint"], fingerprint))
            refuse_changes(differences(old, new, "data"), what="dataset", where=self.path)


def read_config(file: Path) -> dict[str, Any]:
    """Read the `config.yaml` of a run; raises a `DamagedFileError` where it is not a configuration."""
    remedy = "remove it to resume with the configuration stored in the last checkpoint"
    try:
        found = read_yaml(file)
    except YamlError as error:
        raise damaged(file, str(error).removeprefix(str(file)).lstrip(" :"), remedy) from None
    return need_keys(found, file, remedy)


def stored_config(path: Path) -> dict[str, Any]:
    """Read the configuration of a run: its `config.yaml` or, where that is gone, that of its last checkpoint.

    Raises:
        DamagedFileError: It is not a configuration.
        FileNotFoundError: The directory has neither.
    """
    steps = checkpoint_steps(path)
    if (path / CONFIG).exists() or not steps:
        return read_config(path / CONFIG)
    manifest = path / "checkpoints" / f"step_{steps[-1]}" / MANIFEST
    return read_json(manifest, f"restore {CONFIG} from a backup", keys=("config",))["config"]


def drop_lines_after(path: Path, step: int) -> int:
    """Cut `metrics.jsonl` off before the first line of a later step, or the first one that is not whole.

    Returns:
        How many bytes were cut off.
    """

    def belongs(line: bytes) -> bool:
        try:
            return json.loads(line)["step"] <= step
        except (ValueError, KeyError, TypeError):
            return False

    content = path.read_bytes() if path.exists() else b""
    kept = 0
    for line in content.splitlines(keepends=True):
        if not line.endswith(b"\n") or not belongs(line):
            break
        kept += len(line)
    if later := sum(map(belongs, content[kept:].splitlines())):
        _log.warning("%s is damaged: %d lines after an unreadable one are lost", path, later)
    if kept < len(content):
        with path.open("r+b") as file:
            file.truncate(kept)
        sync(path)
    return len(content) - kept


# One job per run directory


class Lock:
    """A lock that ends with its process, however that ends: what a dead one left behind is no obstacle.

    POSIX record locks belong to a process, so that loader workers which outlive a killed one do not hold on to it; they
    work between the machines of a cluster where its file system has locks.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None

    def acquire(self) -> None:
        """Take the lock; raises a `RunDirectoryInUseError` that says which process has it, and where."""
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(descriptor, 4096, 0)
            os.close(descriptor)
            if error.errno in _HELD:
                raise RunDirectoryInUseError(self._in_use(holder)) from error
            _log.warning(
                "%s: this file system does not support locks (%s); make sure that only one job uses it at a time",
                self._path,
                error,
            )
            return
        self._descriptor = descriptor

    def sign(self) -> None:
        """Write who holds the lock."""
        if self._descriptor is not None:
            facts = {"pid": os.getpid(), "host": socket.gethostname(), "since": _now()}
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, json.dumps(facts).encode(), 0)

    def release(self) -> None:
        if self._descriptor is not None:
            if not os.fstat(self._descriptor).st_size:  # made by this process, which did not sign it
                self._path.unlink()
            os.close(self._descriptor)
            self._descriptor = None

    def _in_use(self, holder: bytes) -> str:
        try:
            facts = json.loads(holder)
            who = f"process {facts['pid']} on {facts['host']} since {facts['since']}"
        except (ValueError, KeyError, TypeError):
            who = "another process"
        return f"{self._path.parent} is in use by {who}: wait for it, stop it, or choose another run directory"


# What a run is doing, on what, and what happened to it


class RunRecord:
    """The content of `run.json`, rewritten, whole, with every change.

    `state` is running, finished, interrupted (it will be resumed) or failed (`error` says why); a run whose process was
    killed says running, with a heartbeat that has stopped.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._beat = 0.0
        self.facts: dict[str, Any] = {"id": uuid.uuid4().hex, "resumes": [], "incidents": []}
        if path.exists():
            anew = "starting a new one"
            try:
                facts = read_json(path, anew, keys=self.facts)
                for name in ("resumes", "incidents"):
                    if not isinstance(facts[name], list):
                        raise damaged(path, f"its {name} are not a list", anew)
                self.facts = facts
            except DamagedFileError as error:
                _log.warning("%s", error)

    def start(self, *, step: int, **facts: Any) -> None:
        """Note that the run goes from `step` on, with what it runs on now."""
        if "started" in self.facts:
            self.facts["resumes"].append({"time": _now(), "step": step, "host": socket.gethostname()})
        else:
            self.facts["started"] = _now()
        before, now = self.facts.get("steps"), facts.get("steps")
        if before is not None and now is not None and before != now:
            self.facts.setdefault("lengths", []).append({"time": _now(), "step": step, "from": before, "to": now})
        for old in ("error", "ended"):
            self.facts.pop(old, None)
        self.facts |= {"state": "running", "host": socket.gethostname(), "versions": versions(), **facts}
        self.heartbeat(step)

    def heartbeat(self, step: int, *, every: float = 0.0) -> None:
        """Note that `step` steps are done, unless that was noted less than `every` seconds ago."""
        if time.monotonic() - self._beat < every:
            return
        self._beat = time.monotonic()
        self.facts["heartbeat"] = {"time": _now(), "step": step}
        self._write()

    def incident(self, kind: str, step: int, facts: Mapping[str, Any]) -> None:
        """Note something that should not have happened; beyond a thousand they are only counted."""
        self.facts["incident_count"] = self.facts.get("incident_count", 0) + 1
        if len(self.facts["incidents"]) < _MOST_INCIDENTS:
            self.facts["incidents"].append({"kind": kind, "step": step, "time": _now(), **facts})
        self._write()

    def end(self, state: Literal["finished", "interrupted", "failed"], step: int, error: str | None = None) -> None:
        """Note how the run ended."""
        self.facts |= {"state": state, "ended": _now()} | ({"error": error} if error else {})
        self.heartbeat(step)

    def _write(self) -> None:
        write_json(self._path, self.facts)


def versions() -> dict[str, str | None]:
    """Return the versions of Python and packages, and the commit where the package runs from a clone."""
    return {"python": platform.python_version(), **versions_of(_PACKAGES), "commit": _commit(Path(__file__))}


def device_name(device: torch.device) -> str:
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    return f"{device.type} ({platform.processor() or platform.machine()})"


def _commit(file: Path) -> str | None:
    """Return the commit, with `-dirty` if files differ from it; None where git does not follow `file`."""

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(file.parent), *arguments]
        return subprocess.run(command, capture_output=True, encoding="utf-8", check=True, timeout=20).stdout.strip()

    try:
        git("ls-files", "--error-unmatch", file.name)
        return git("describe", "--always", "--dirty", "--abbrev=40", "--exclude=*")
    except (OSError, subprocess.SubprocessError, UnicodeDecodeError):
        return None


def _now() -> str:
    return datetime.now(UTC).isoformat("T", "seconds")
