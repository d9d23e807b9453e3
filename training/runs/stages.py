"""The stages of a chain in their folders: whether each is finished, whether it can be kept or run, and running it."""

import logging
from pathlib import Path
from typing import Any, Protocol

from midway_hub import registry
from midway_hub._utils.files.changes import as_json, differences
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.progress import told
from midway_hub.models.storage.resolving import resolve
from midway_hub.training.data import mixed_clips
from midway_hub.training.engine.processes import training_device
from midway_hub.training.engine.run_directory import CONFIG, stored_config
from midway_hub.training.engine.run_log import check_writers
from midway_hub.training.engine.settings import refuse_changes
from midway_hub.training.runs.run import TrainingRun

logger = logging.getLogger("midway_hub")

REMEDY = (
    "Restore these values to keep this stage. To start again, choose another --out, or delete this folder and those "
    "of the later stages"
)

# Keys of the data fingerprint that repeat the configuration, which is compared separately
_SAMPLING_KEYS = tuple(
    f"{data}.{key}" for data in ("data", "data.replay") for key in ("gap", "pairs_per_visit", "flow")
)


class StageFolder(Protocol):
    """A stage of a chain, with the folder that it writes."""

    folder: Path

    @property
    def output(self) -> Path:
        """The folder that later stages read."""

    @property
    def started(self) -> bool:
        """Whether the folder contains work that the stage would keep."""

    @property
    def finished(self) -> bool:
        """Whether the output is complete."""

    def check(self, *, with_data: bool) -> None:
        """Check that the stage can run, and that its folder was made with the same settings and data. Writes nothing.

        Args:
            with_data: Whether to open the data; they may be the output of a stage that has yet to run.

        Raises:
            ConfigurationChangedError: The folder was made with other settings or data.
            OSError: Data or weights are missing.
            ValueError: The data or the installed packages do not suit the stage.
        """

    def run(self) -> str:
        """Run or resume the stage, and return `finished` or `interrupted`."""


class TrainingStage:
    """A stage that trains.

    Args:
        run: The run, in the stage's folder.
        follows: Whether it starts from the weights of an earlier stage.
    """

    def __init__(self, run: TrainingRun[Any], *, follows: bool) -> None:
        self.training = run
        self.folder = run.directory
        self._follows = follows

    @property
    def output(self) -> Path:
        return self.folder / "export"

    @property
    def started(self) -> bool:
        return self.training.resumes or self.finished or (self.folder / CONFIG).is_file()

    @property
    def finished(self) -> bool:
        return self.output.is_dir()

    def check(self, *, with_data: bool) -> None:
        run = self.training
        changed = self._check_settings() if self.started else set()
        run.check_plugins()
        if not self.finished:
            run.check_resumable()
            check_writers(run.engine)
        if not with_data:
            return

        if self.finished and run.kind == "pretrain":  # the images of its probe are no longer needed
            validation = run.config.validation.model_copy(update={"labels": None})
            run = type(run)(run.config.model_copy(update={"validation": validation}), self.folder)
        try:
            fingerprint = run.inspect_data()
        except FileNotFoundError:
            if self.finished and not any(key.startswith("data.") for key in changed):
                return  # the data were deleted after training
            raise
        record = self.folder / "data.json"
        if record.is_file():
            stored = read_json(record, keys=("fingerprint",))["fingerprint"]
            changes = differences(run.comparable(stored), run.comparable(as_json(fingerprint)), "data")
            refuse_changes(changes, _SAMPLING_KEYS, what="dataset", where=self.folder, remedy=REMEDY)

    def check_machine(self) -> None:
        """Check that this machine has the stage's devices, and fetch its initial weights."""
        run = self.training
        training_device(run.engine)
        start = run.config.start
        if start.weights and not (self._follows or run.resumes or registry.is_encoder(start.weights)):
            resolve(start.weights, revision=start.revision)

    def run(self) -> str:
        self.training.run()
        return self.training.outcome.state

    def _check_settings(self) -> set[str]:
        """Refuse changed settings, and return the keys of the changes that are allowed, such as paths."""
        run = self.training
        stored = run.complete(stored_config(self.folder))
        current = as_json(run.values())
        for key in ("weights", "head") if self._follows else ():
            if _stage_of(stored["start"].get(key)) == _stage_of(current["start"].get(key)):
                run.may_change = (*run.may_change, f"start.{key}")  # the chain's folder may have been moved
        changes = differences(stored, current)
        refuse_changes(changes, run.may_change, what="configuration", where=self.folder, remedy=REMEDY)
        return set(changes)


class ClipsStage:
    """A stage that makes training clips from videos; see `write_mixed_clips`."""

    def __init__(self, config: mixed_clips.MixedClipsConfig, folder: Path) -> None:
        self.config = config
        self.folder = folder
        self._record = folder / "data.json"

    @property
    def output(self) -> Path:
        return self.folder / "clips"

    @property
    def started(self) -> bool:
        return self._record.is_file()

    @property
    def finished(self) -> bool:
        return self.started and self._read_record()["finished"]

    def check(self, *, with_data: bool) -> None:
        unchanged = self.finished and self._read_record()["config"] == self.config.model_dump(mode="json")
        if not with_data or (unchanged and not self.config.videos.exists()):  # the videos may be deleted afterwards
            return
        fingerprint = mixed_clips.fingerprint(self.config)
        if self.started:
            changes = differences(self._read_record()["fingerprint"], fingerprint, "data")
            refuse_changes(changes, what="dataset", where=self.folder, remedy=REMEDY)

    def run(self) -> str:
        self.folder.mkdir(parents=True, exist_ok=True)
        record = {"config": self.config.model_dump(mode="json"), "fingerprint": mixed_clips.fingerprint(self.config)}
        write_json(self._record, {**record, "finished": False})
        with told(logger.info) as progress:
            mixed_clips.write_mixed_clips(
                self.config, self.output, lambda done, total: progress.update("making clips", done, total)
            )
        write_json(self._record, {**record, "finished": True})
        return "finished"

    def _read_record(self) -> dict[str, Any]:
        remedy = f"delete {self.folder} to make the clips again"
        return read_json(self._record, remedy, keys=("config", "fingerprint", "finished"))


def _stage_of(weights: str | None) -> tuple[str, ...]:
    """Return the part of a path `OUT/STAGE/export` that does not depend on where the chain's folder is."""
    return Path(weights or "").parts[-2:]
