"""Completing a checkpoint with heads for segmentation and flow: the chain `complete`, set up for one network."""

import logging
import os
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from midway_hub import MidwayConfig
from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.files.json import write_json
from midway_hub._utils.files.reuse import IDENTITY, claim
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub.hub.cache import read_note
from midway_hub.hub.completed import TRIAL
from midway_hub.hub.weight_files import CONVERSION, is_pickle
from midway_hub.models.storage.conversion.convert import convert_checkpoint
from midway_hub.models.storage.identity import config_identity
from midway_hub.models.storage.resolving import resolve
from midway_hub.models.storage.sharing.cards import licence_of
from midway_hub.registry import COMPLETED, get_entry, is_name, of_file
from midway_hub.training import migrations
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.runs.chain import reproduce
from midway_hub.training.runs.chain_config import Stage, read_chain
from midway_hub.training.runs.chain_overrides import shown_override

CONVERTED = "converted"  # subfolder for the conversion of a .pth file
SOURCE = "source.json"  # checksums of the weights that the folder was started with
NEUTRAL_KEYS = ("engine.", "data.workers=", "data.prefetch=")  # overrides of how it runs, and not of what it learns
MIDDLE_LAYER = 0.75  # the head reads the block at this fraction of the encoder's depth, and the last

logger = logging.getLogger("midway_hub")


class Completion:
    """Adds heads to a checkpoint, whose own weights stay as they are.

    Args:
        checkpoint: As for `from_pretrained`, or one of the authors' .pth files. It is fetched or converted at once.
        out: Folder for the run; `export` in it is the result.
        overrides: As for `reproduce`.

    Attributes:
        chain: The chain, for this checkpoint.
        name: For one of the authors' checkpoints, the name that its completion goes by; otherwise None.

    Raises:
        ConfigurationChangedError: `out` was started with other weights.
        OSError, ValueError: The checkpoint could not be loaded.
    """

    def __init__(self, checkpoint: str, out: Path, overrides: Sequence[str] = ()) -> None:
        self._checkpoint = checkpoint
        self._overrides = overrides
        self._out = out
        weights = get_entry(checkpoint).name if is_name(checkpoint) else checkpoint
        if is_pickle(weights):
            file = Path(weights).expanduser()
            self._claim_folder({"sha256": [hash_file(file)]})
            if not (out / CONVERTED / CONVERSION).is_file():
                convert_checkpoint(file, out / CONVERTED, overwrite=True)
            weights = os.path.join(os.curdir, out, CONVERTED)  # noqa: PTH118  # without ./, it could be a repository
            resolved = resolve(weights)
        else:
            resolved = resolve(weights)
            identity = {"config": config_identity(MidwayConfig.from_pretrained(resolved.directory))}
            self._claim_folder({"sha256": sorted(resolved.sha256.values()), IDENTITY: identity})

        converted_from = read_note(resolved.directory / CONVERSION).get("source", {}).get("file")
        released = weights if is_name(weights) else of_file(str(converted_from))
        self.name = next((name for name, base in COMPLETED.items() if base == released), None)

        depth = MidwayConfig.from_pretrained(resolved.directory).depth
        layers = sorted({round(MIDDLE_LAYER * depth) - 1, depth - 1})
        self._start = [f"start.weights={weights}", f"task.head.layers={layers}"]
        chain = migrations.chain_as_begun(read_chain("complete"), out, read_chain)
        licence = licence_of(resolved)
        self.chain = chain.model_copy(update={"license": licence and licence.lower()})

    @property
    def started(self) -> bool:
        """Whether training has begun, after which its data must not change."""
        return (self._out / self.chain.stages[0].name / "data.json").is_file()

    def use_earlier_data(self, data: Path) -> bool:
        """Switch to another chain if a folder has the prepared data of that; return whether so."""
        given = {override.partition("=")[0] for override in self._overrides}
        name = migrations.completion_for_data(data)
        if name in (None, self.chain.recipe) or given & self.chain.inputs.keys():
            return False
        self.chain = read_chain(str(name)).model_copy(update={"license": self.chain.license})
        return True

    def run(self, data: Path, progress: Callable[[Stage, str], None]) -> Path | None:
        """Train and export, or resume; `data` is the output of `prepare-data`. See `reproduce` for the rest."""
        inputs = [f"{key}={data / str(entry.prepared)}" for key, entry in self.chain.inputs.items()]
        arguments = [shown_name(self._checkpoint), *map(shown_override, self._overrides)]
        export = reproduce(
            self.chain,
            self._out,
            overrides=[*inputs, *self._start, *self._overrides],
            progress=progress,
            name=self.name or self._out.absolute().name,
            command=shlex.join(["python", "-m", "midway_hub.training", "complete", *arguments]),
        )

        changes = [shown_override(override) for override in self._overrides if not override.startswith(NEUTRAL_KEYS)]
        if export is not None and self.name is not None:
            if changes:
                write_json(export / TRIAL, {"overrides": changes})
                logger.warning(
                    "%s was trained with %s, so it differs from the recipe's result and cannot be published",
                    self.name,
                    " ".join(changes),
                )
            else:  # the stages were found to have the recipe's settings
                (export / TRIAL).unlink(missing_ok=True)
        return export

    def _claim_folder(self, request: dict[str, Any]) -> None:
        record = self._out / SOURCE
        if record.is_file() and not any(path.is_dir() for path in self._out.glob("*")):  # no results to keep
            write_json(record, request)
        claim(record, request, error=ConfigurationChangedError, advice="pass that checkpoint, or choose another --out")
