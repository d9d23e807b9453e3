"""Noticing that the weights that a run reads, such as `start.weights`, are no longer those that it began with."""

from pathlib import Path

from midway_hub._utils.files.changes import flatten
from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.files.json import read_json, write_json
from midway_hub.media.finding import files_in
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.recipes.configuration import Configuration

INITIAL_WEIGHTS = "initial_weights.json"
WEIGHT_SUFFIXES = (".safetensors", ".bin", ".pt", ".pth", ".ckpt")
START = "start.weights"


def record_initial_weights(run_dir: Path, config: Configuration) -> None:
    """Record the checksums of the weights that a new run reads, if they are local files."""
    checksums = {key: sums for key, path in _weights_of(config).items() if (sums := _checksums(path))}
    if checksums:
        write_json(run_dir / INITIAL_WEIGHTS, {"sha256": checksums.pop(START, []), "others": checksums})
    else:  # a failed start may have left one
        (run_dir / INITIAL_WEIGHTS).unlink(missing_ok=True)


def are_replaced(run_dir: Path, key: str, weights: str | Path) -> bool:
    """Return whether a path has other weights than the run read by that key. Deleted ones are not replaced."""
    file = run_dir / INITIAL_WEIGHTS
    if not file.is_file():
        return False
    record = read_json(file, "remove it to resume the run", keys=("sha256",))
    recorded = record["sha256"] if key == START else record.get("others", {}).get(key)
    if not recorded:
        return False
    checksums = _checksums(weights)
    return bool(checksums) and not set(recorded) <= set(checksums)


def check_initial_weights(run_dir: Path, config: Configuration) -> None:
    """Check the weights that the user's command names.

    Raises:
        ConfigError: They are other weights than the run began with.
    """
    for key, weights in _weights_of(config).items():
        if key in config.typed_keys and are_replaced(run_dir, key, weights):
            raise ConfigError(
                f"{key}={weights} contains other weights than the run in {run_dir} began with; choose "
                f"another --run-dir to train from them, or continue the old run with `resume {run_dir}`"
            )


def _weights_of(config: Configuration) -> dict[str, str]:
    """Return the settings that name weights, by dotted key: also those of a head, a teacher or a flow provider."""
    return {
        key: value
        for key, value in flatten(config.to_dict()).items()
        if isinstance(value, str) and (key.endswith(".weights") or key == "start.head")
    }


def _checksums(weights: str | Path) -> list[str]:
    path = Path(weights).expanduser()
    files = [path] if path.is_file() else files_in(path, WEIGHT_SUFFIXES)
    return [hash_file(file) for file in files]
