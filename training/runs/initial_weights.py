"""Noticing that the files at `start.weights` are no longer those that a run began with."""

import hashlib
from pathlib import Path

from midway_hub._utils.files.json import read_json, write_json
from midway_hub.media.finding import files_in
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.tasks.base import WeightsSettings

INITIAL_WEIGHTS = "initial_weights.json"
WEIGHT_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".ckpt")


def record_initial_weights(run_dir: Path, start: WeightsSettings) -> None:
    """Record the checksums of a new run's initial weights, if they are local files."""
    if checksums := _checksums(start):
        write_json(run_dir / INITIAL_WEIGHTS, {"sha256": checksums})
    else:  # a failed start may have left one
        (run_dir / INITIAL_WEIGHTS).unlink(missing_ok=True)


def check_initial_weights(run_dir: Path, start: WeightsSettings) -> None:
    """Check that `start.weights` has not been replaced. It may have been deleted, since a run loads it only once.

    Raises:
        ConfigError: It contains other weights than the run began with.
    """
    file = run_dir / INITIAL_WEIGHTS
    if not file.is_file():
        return
    recorded = read_json(file, "remove it to resume the run", keys=("sha256",))["sha256"]
    checksums = _checksums(start)
    if checksums and not set(recorded) <= set(checksums):
        raise ConfigError(
            f"start.weights={start.weights} contains other weights than the run in {run_dir} began with; choose "
            f"another --run-dir to train from them, or continue the old run with `resume {run_dir}`"
        )


def _checksums(start: WeightsSettings) -> list[str]:
    if start.weights is None:
        return []
    path = Path(start.weights).expanduser()
    checksums = []
    for file in [path] if path.is_file() else files_in(path, WEIGHT_SUFFIXES):
        with file.open("rb") as stream:
            checksums.append(hashlib.file_digest(stream, "sha256").hexdigest())
    return checksums
