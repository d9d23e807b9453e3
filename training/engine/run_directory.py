"""The run directory: its files, its lock, and the checks before a run resumes.

config.yaml       the resolved configuration
run.json          state, versions, plugins, devices, heartbeat, resumes, incidents and the verdict
data.json         fingerprint of the data, and unreadable files with the reason
metrics.jsonl     logged metrics, one line per logging interval
checkpoints/      step_N/
incidents/        step_N/: batch and RNG state of steps with a non-finite loss or gradient
lock              locked while a job is running here
"""

import errno
import json
import logging
import os
import platform
import socket
import subprocess
import time
import uuid
from collections.abc import Mapping, Sequence
from dataclasses import asdict
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Literal

import torch
from filelock import FileLock, Timeout

from midway_hub._utils.files.atomic import IS_WINDOWS, remove_partials, sync, write_text
from midway_hub._utils.files.changes import differences
from midway_hub._utils.files.json import DamagedFileError, damaged, need_keys, read_json, write_json
from midway_hub._utils.installation import versions_of
from midway_hub._utils.plugins import loaded_plugins
from midway_hub.media.outputs import refuse_existing
from midway_hub.training.configuration.text import YamlError, dump_yaml, read_yaml
from midway_hub.training.engine.checkpoint import MANIFEST, Checkpoints, checkpoint_steps
from midway_hub.training.engine.processes import Collectives
from midway_hub.training.engine.protocol import Run, Verdict
from midway_hub.training.engine.settings import refuse_changes
from midway_hub.training.migrations import upgrade_run, with_format

CONFIG = "config.yaml"
LOCK = "lock"
RUN_FILES = ("run.json", "derived.json", "metrics.jsonl", "report.html")  # which a new run would replace
_PACKAGES = ("midway-hub", "torch", "lightning-fabric", "numpy", "transformers", "timm", "safetensors")
_MAX_INCIDENTS = 1000  # listed in `run.json`; further ones are only counted
_LOCK_HELD_ERRNOS = {errno.EACCES, errno.EAGAIN}

_log = logging.getLogger("midway_hub")


class RunDirectoryInUseError(RuntimeError):
    """Another job has locked the run directory."""


class RunDirectoryNotSharedError(RuntimeError):
    """A process cannot read the checkpoint that the run resumes from."""


def check_shared(collectives: Collectives, directory: Path, view: object) -> None:
    """Check that all processes see the same in the run directory. Every process must call this.

    Args:
        collectives: Connects the processes.
        directory: The run directory, for the error message.
        view: What this process has found there.

    Raises:
        RunDirectoryNotSharedError: On every rank, if a view differs from that of rank 0.
    """
    views = collectives.gather((socket.gethostname(), view))
    first_host, first_view = views[0]
    others = [f"rank {rank} on {host}" for rank, (host, other_view) in enumerate(views) if other_view != first_view]
    if others:
        raise RunDirectoryNotSharedError(
            f"the checkpoints in {directory} differ between rank 0 on {first_host} and {', '.join(others[:8])}; put "
            f"the run directory on a file system that all nodes share, or copy it from {first_host} to the others"
        )


class RunDirectory:
    """The files of a run. Only rank 0 opens the directory and writes to it."""

    def __init__(self, run: Run) -> None:
        self.path = run.directory
        self.config = json.loads(json.dumps(run.values()))  # the round trip makes it comparable with a stored one
        self._run = run
        self.incidents = self.path / "incidents"
        self.metrics = self.path / "metrics.jsonl"
        self._config_file = self.path / CONFIG
        self._data_file = self.path / "data.json"
        self._lock = Lock(self.path / LOCK)
        self.checkpoints = Checkpoints(run, self.config)

    def open(self, fingerprint: Mapping[str, Any]) -> int:
        """Lock the directory, check that configuration and data are unchanged, and find the step to resume from.

        If a check fails, the directory is left as it was. See `train` for the exceptions.

        Returns:
            The step of the last intact checkpoint, or 0 if there is none.
        """
        fingerprint = json.loads(json.dumps(fingerprint))
        self.path.mkdir(parents=True, exist_ok=True)
        self._lock.acquire()
        try:
            # Run all checks before writing anything.
            old_config = self._check_config()
            if old_config is None and not checkpoint_steps(self.path):
                refuse_existing(self.path / name for name in RUN_FILES)
            starts_over = self._failed_without_checkpoint()  # for example on a bad file, which may be gone now
            if not starts_over:
                self._check_data(fingerprint)
            step, checkpoint_errors = self.checkpoints.find_last()

            # Take over the directory.
            self._lock.sign()
            remove_partials(self.path)
            if old_config != self.config:
                write_text(self._config_file, dump_yaml(with_format(self.config)))
            if starts_over or not self._data_file.exists():
                write_json(self._data_file, {"fingerprint": fingerprint, "rejected": []})

            # Record damaged checkpoints, and drop the metrics of the steps that will be repeated.
            self.record = RunRecord(self.path / "run.json")
            for reason in checkpoint_errors:
                self.record.incident("damaged checkpoint", step or 0, {"reason": reason, "went_on_from": step or 0})
            drop_lines_after(self.metrics, step or 0)
        except BaseException:
            self.close()
            raise
        return step or 0

    def close(self) -> None:
        self._lock.release()

    def write_rejected(self, rejected: Sequence[Mapping[str, str]]) -> None:
        """Add unreadable files to the list in `data.json`, which spans all jobs of the run and has no duplicates."""
        data = self._read_data()
        recorded = {(entry["file"], entry["reason"]) for entry in data["rejected"]}
        current = {(entry["file"], entry["reason"]) for entry in rejected}
        if not current <= recorded:
            data["rejected"] = [{"file": file, "reason": reason} for file, reason in sorted(current | recorded)]
            write_json(self._data_file, data)

    def _read_data(self) -> dict[str, Any]:
        remedy = "remove it to resume; this skips the check that the dataset is unchanged"
        return read_json(self._data_file, remedy, keys=("fingerprint", "rejected"))

    def _check_config(self) -> dict[str, Any] | None:
        """Check that the stored configuration is compatible with this run's, and return it; None if there is none."""
        if not self._config_file.exists():
            return None
        old_config = read_config(self._config_file)
        changes = differences(self._run.complete(old_config), self.config)
        refuse_changes(changes, self._run.may_change, what="configuration", where=self.path)
        for key, (old, new) in changes.items():
            _log.info("%s changed from %s to %s", key, old, new)
        return old_config

    def _failed_without_checkpoint(self) -> bool:
        return not checkpoint_steps(self.path) and RunRecord(self.path / "run.json").facts.get("state") == "failed"

    def _check_data(self, fingerprint: Mapping[str, Any]) -> None:
        if self._data_file.exists():
            old = self._run.comparable(self._read_data()["fingerprint"])
            new = self._run.comparable(fingerprint)
            refuse_changes(differences(old, new, "data"), what="dataset", where=self.path)


def read_config(file: Path) -> dict[str, Any]:
    """Read the `config.yaml` of a run.

    Raises:
        DamagedFileError: The file is not a valid YAML mapping.
    """
    remedy = "remove it to resume with the configuration stored in the last checkpoint"
    try:
        config = read_yaml(file)
    except YamlError as error:
        raise damaged(file, str(error).removeprefix(str(file)).lstrip(" :"), remedy) from None
    return upgrade_run(need_keys(config, file, remedy))


def stored_config(path: Path) -> dict[str, Any]:
    """Read the configuration of a run from its `config.yaml` or, if that is missing, from its last checkpoint.

    Raises:
        DamagedFileError: The file does not contain a configuration.
        FileNotFoundError: The directory has neither.
    """
    steps = checkpoint_steps(path)
    if (path / CONFIG).exists() or not steps:
        return read_config(path / CONFIG)
    manifest = path / "checkpoints" / f"step_{steps[-1]}" / MANIFEST
    return upgrade_run(read_json(manifest, f"restore {CONFIG} from a backup", keys=("config",))["config"])


def drop_lines_after(path: Path, step: int) -> int:
    """Truncate `metrics.jsonl` at the first line that is incomplete, unreadable or from a step after `step`.

    Returns:
        The number of bytes removed.
    """

    def is_up_to_step(line: bytes) -> bool:
        try:
            return json.loads(line)["step"] <= step
        except ValueError, KeyError, TypeError:
            return False

    content = path.read_bytes() if path.exists() else b""
    kept_bytes = 0
    for line in content.splitlines(keepends=True):
        if not line.endswith(b"\n") or not is_up_to_step(line):
            break
        kept_bytes += len(line)

    lost_lines = sum(map(is_up_to_step, content[kept_bytes:].splitlines()))
    if lost_lines:
        _log.warning("%s is damaged: %d lines after an unreadable one are lost", path, lost_lines)

    if kept_bytes < len(content):
        with path.open("r+b") as file:
            file.truncate(kept_bytes)
        sync(path)
    return len(content) - kept_bytes


# One job per run directory


class Lock:
    """A file lock that is released when its process ends for any reason, so a leftover lock file is harmless.

    It is a POSIX record lock, which child processes do not inherit: loader workers that outlive a killed job do not
    hold it. It works across the nodes of a cluster if the file system supports locks. Windows has neither
    these nor forked workers, and uses filelock.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._descriptor: int | None = None
        self._windows_lock = FileLock(path, blocking=False) if IS_WINDOWS else None

    def acquire(self) -> None:
        """Acquire the lock without waiting. On a file system without locks, only log a warning.

        Raises:
            RunDirectoryInUseError: Another process holds the lock. The message names the process and its host.
        """
        if self._windows_lock is not None:
            try:
                self._windows_lock.acquire()
            except Timeout as error:
                raise RunDirectoryInUseError(self._in_use_message(b"")) from error
            return

        import fcntl

        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT, 0o644)
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            holder = os.pread(descriptor, 4096, 0)
            os.close(descriptor)
            if error.errno in _LOCK_HELD_ERRNOS:
                raise RunDirectoryInUseError(self._in_use_message(holder)) from error
            _log.warning(
                "%s: this file system does not support locks (%s); make sure that only one job uses it at a time",
                self._path,
                error,
            )
            return
        self._descriptor = descriptor

    def sign(self) -> None:
        """Write the process ID, host and time into the lock file."""
        if self._descriptor is not None:
            owner = {"pid": os.getpid(), "host": socket.gethostname(), "since": _now()}
            os.ftruncate(self._descriptor, 0)
            os.pwrite(self._descriptor, json.dumps(owner).encode(), 0)

    def release(self) -> None:
        if self._windows_lock is not None:
            self._windows_lock.release()
        if self._descriptor is not None:
            if not os.fstat(self._descriptor).st_size:  # this process created the file but never signed it
                self._path.unlink()
            os.close(self._descriptor)
            self._descriptor = None

    def _in_use_message(self, lock_content: bytes) -> str:
        try:
            owner = json.loads(lock_content)
            process = f"process {owner['pid']} on {owner['host']} since {owner['since']}"
        except ValueError, KeyError, TypeError:
            process = "another process"
        return f"{self._path.parent} is in use by {process}: wait for it, stop it, or choose another run directory"


# Status and history of a run


class RunRecord:
    """The status and history of a run in `run.json`, which is rewritten atomically on every change.

    Its `state` is `running`, `finished`, `interrupted` (ready to resume) or `failed` (with the reason in `error`). A
    killed run stays `running`, but its heartbeat stops.

    Attributes:
        facts: The content of the file.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._last_heartbeat = 0.0
        self.facts: dict[str, Any] = {"id": uuid.uuid4().hex, "resumes": [], "incidents": []}

        # Continue an existing record, unless it is damaged.
        if path.exists():
            remedy = "starting a new one"
            try:
                stored = read_json(path, remedy, keys=self.facts)
                for name in ("resumes", "incidents"):
                    if not isinstance(stored[name], list):
                        raise damaged(path, f"its {name} are not a list", remedy)
                self.facts = stored
            except DamagedFileError as error:
                _log.warning("%s", error)

    def start(self, *, step: int, **facts: Any) -> None:
        """Record that the run starts or resumes at `step`, with its host, package versions and the entries `facts`."""
        if "started" in self.facts:
            self.facts["resumes"].append({"time": _now(), "step": step, "host": socket.gethostname()})
        else:
            self.facts["started"] = _now()

        # Record a change of the run's length.
        old_steps = self.facts.get("steps")
        new_steps = facts.get("steps")
        if old_steps is not None and new_steps is not None and old_steps != new_steps:
            change = {"time": _now(), "step": step, "from": old_steps, "to": new_steps}
            self.facts.setdefault("lengths", []).append(change)

        # Record the plugins, since the configuration alone does not say what they compute.
        for name, earlier in self.changed_plugins().items() if step else ():
            _log.warning("the plugin %s has changed, so the run may continue differently from step %d", name, step)
            self.incident("changed plugin", step, {"reason": f"{name} had the sha256 {earlier}"})
        if plugins := loaded_plugins():
            self.facts.setdefault("plugins", {}).update(plugins)

        # Replace the status of the previous job.
        for key in ("error", "ended", "verdict"):
            self.facts.pop(key, None)
        self.facts |= {"state": "running", "host": socket.gethostname(), "versions": versions(), **facts}
        self.heartbeat(step)

    def changed_plugins(self) -> dict[str, str | None]:
        """Return the recorded sha256 of each plugin that was edited since, or that another one may have replaced."""
        recorded = self.facts.get("plugins", {})
        loaded = loaded_plugins()
        has_new_plugin = bool(loaded.keys() - recorded.keys())
        return {
            name: digest
            for name, digest in recorded.items()
            if (loaded[name] != digest if name in loaded else has_new_plugin)
        }

    def set_verdict(self, verdict: Verdict | None) -> None:
        """Set the verdict that `end` records."""
        if verdict is not None:
            self.facts["verdict"] = asdict(verdict)

    def heartbeat(self, step: int, *, every: float = 0.0) -> None:
        """Record the time and the number of completed steps, at most once per `every` seconds."""
        if time.monotonic() - self._last_heartbeat < every:
            return
        self._last_heartbeat = time.monotonic()
        self.facts["heartbeat"] = {"time": _now(), "step": step}
        self._write()

    def incident(self, kind: str, step: int, facts: Mapping[str, Any]) -> None:
        """Record a problem, such as a skipped step. After the first 1,000, incidents are only counted."""
        self.facts["incident_count"] = self.facts.get("incident_count", 0) + 1
        if len(self.facts["incidents"]) < _MAX_INCIDENTS:
            self.facts["incidents"].append({"kind": kind, "step": step, "time": _now(), **facts})
        self._write()

    def end(self, state: Literal["finished", "interrupted", "failed"], step: int, error: str | None = None) -> None:
        """Record how the run ended."""
        self.facts.pop("error", None)  # of an earlier job whose export failed
        self.facts |= {"state": state, "ended": _now()} | ({"error": error} if error else {})
        self.heartbeat(step)

    def _write(self) -> None:
        write_json(self._path, self.facts)


def versions() -> dict[str, str | None]:
    """Return the versions of Python and the main packages, and the git commit if this package runs from a clone."""
    return {"python": platform.python_version(), **versions_of(_PACKAGES), "commit": _git_commit(Path(__file__))}


def device_name(device: torch.device) -> str:
    if device.type == "cuda":
        return torch.cuda.get_device_name(device)
    return f"{device.type} ({platform.processor() or platform.machine()})"


def _git_commit(file: Path) -> str | None:
    """Return the commit hash, with `-dirty` if there are uncommitted changes; None if git does not track `file`."""

    def git(*arguments: str) -> str:
        command = ["git", "-C", str(file.parent), *arguments]
        return subprocess.run(command, capture_output=True, encoding="utf-8", check=True, timeout=20).stdout.strip()

    try:
        git("ls-files", "--error-unmatch", file.name)
        return git("describe", "--always", "--dirty", "--abbrev=40", "--exclude=*")
    except OSError, subprocess.SubprocessError, UnicodeDecodeError:
        return None


def _now() -> str:
    return datetime.now(UTC).isoformat("T", "seconds")
