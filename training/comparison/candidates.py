"""What `compare` is given: runs, their exports and checkpoints, and named checkpoints, with their networks."""

import logging
import re
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from midway_hub import MidwayConfig, MidwayNetwork, load_encoder
from midway_hub.hub.weight_files import SEGMENTER_TYPE
from midway_hub.training.engine.checkpoint import checkpoint_steps
from midway_hub.training.report.record import CONFIG, RunRecord, read_run
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.run import kind

_log = logging.getLogger("midway_hub")

HEAD_DIM = 64  # of the untrained ViT that stands in for another library's encoder


@dataclass(frozen=True)
class Candidate:
    """A run, an export, a checkpoint of a run, or a named checkpoint."""

    name: str  # as it was typed
    record: RunRecord | None = None  # of its run, if that is known
    step: int | None = None  # of the run's weights
    is_exported: bool = False  # whether the run's export has these weights, and not only one of its checkpoints

    @classmethod
    def open(cls, name: str) -> Candidate:
        """Find the run that a name belongs to, if any.

        Raises:
            FileNotFoundError: It names something in an existing folder that is not there.
            ValueError: The run's configuration is unreadable, or it has no weights yet.
        """
        path = Path(name).expanduser()
        if not path.exists() and len(path.parts) > 1 and path.parent.is_dir():  # not to be taken for a Hub repo
            raise FileNotFoundError(f"{name} does not exist; give a run directory, an export or a checkpoint's name")
        is_checkpoint = path.parent.name == "checkpoints" and re.fullmatch(r"step_\d+", path.name)
        if is_checkpoint:
            directory = path.parent.parent
        else:
            directory = path.parent if path.name in ("export", "checkpoints") else path
        if not (directory / CONFIG).is_file():
            return cls(name)

        record = read_run(directory)
        if not record.config:
            raise ValueError(f"{name} cannot be compared: {'; '.join(record.unreadable)}")
        if is_checkpoint:
            return cls(name, record, int(path.name.removeprefix("step_")))
        if (directory / "export").is_dir():
            return cls(name, record, record.step, is_exported=True)
        if not (steps := checkpoint_steps(directory)):
            raise ValueError(f"{name} has neither an export nor a checkpoint; resume the run until it saves one")
        _log.warning("%s has no export, so its checkpoint of step %d is scored", name, steps[-1])
        return cls(name, record, steps[-1])

    def load(self) -> Any:
        """Load the network, in eval mode on the CPU."""
        if self.record is None:
            return _load_encoder(self.name)
        directory = self.record.directory
        if self.is_exported:
            return _load_encoder(directory / "export")
        with TemporaryDirectory() as temporary:
            return _load_encoder(kind(self.record.kind).export(directory, Path(temporary, "export"), step=self.step))

    def load_start(self) -> tuple[str, Any]:
        """Return a name for the network before training, and that network. If it is unknown, its weights are random."""
        with torch.random.fork_rng(devices=()):
            try:
                if self.record and (weights := self.record.setting("start", "weights")):
                    revision = self.record.setting("start", "revision")
                    return "pretrained start", _load_encoder(weights, revision=revision)
                if self.record and self.record.kind == Pretraining.kind:
                    name = "pretrained start" if self.record.setting("model", "encoder") else "untrained start"
                    return name, Pretraining.rebuild(self.record.config).export()
            except (OSError, ValueError) as error:  # the weights have moved, or the method's plugin is not loaded
                _log.warning("the start of %s cannot be rebuilt, so random weights stand in: %s", self.name, error)

            trained = self.load()
            torch.default_generator.manual_seed(0)
            return "untrained architecture", _untrained_like(trained).eval()


def _load_encoder(name: str | Path, **options: Any) -> Any:
    network = load_encoder(name, **options)
    if network.config.model_type == SEGMENTER_TYPE:
        raise ValueError(f"{name} is a motion segmenter; score it with `evaluate segment-motion`")
    return network.float()


def _untrained_like(network: Any) -> Any:
    config = network.config
    if not isinstance(network, MidwayNetwork) or config.encoder is None:
        return type(network)(config)

    # An external encoder would be built with its published weights
    size = {key: getattr(config, key) for key in ("image_size", "patch_size", "embed_dim", "depth")}
    heads = 1 if config.embed_dim % HEAD_DIM else config.embed_dim // HEAD_DIM
    return MidwayNetwork(MidwayConfig(**size, num_heads=heads, dynamics=False, target_network="shared"))
