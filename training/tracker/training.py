"""The training of the tracker's network, which alternates between rollouts and gradient steps.

A decision changes all later candidates, so the network must learn on the states that it leads to itself, as in DAgger
(Ross et al. 2011).
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Self

import torch
from safetensors.torch import load_file
from torch import Tensor, nn

from midway_hub._utils.files.json import read_json
from midway_hub._utils.files.reuse import IDENTITY
from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.validation import check_integer
from midway_hub.media.identity import files_identity
from midway_hub.models.network import MidwayNetwork
from midway_hub.models.running.auxiliary import auxiliary_of
from midway_hub.models.storage.identity import network_identity
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.tracking.points.network import PointNetwork
from midway_hub.training.data.collages.materials import Materials
from midway_hub.training.data.sampler import generator
from midway_hub.training.engine.loop import Outcome, train
from midway_hub.training.engine.protocol import Batch, RunLength, StepOutput
from midway_hub.training.engine.settings import EngineSettings
from midway_hub.training.migrations import TRACKER_STATE, load_tracker_state
from midway_hub.training.tasks.small_networks import WEIGHTS, SmallRun, SmallTask, claim_folder, save_tensors
from midway_hub.training.tracker.clips import StoredClip, write_clip
from midway_hub.training.tracker.rollouts import Rollout, losses, roll_out

# Contents of the output folder, besides those of any run directory
RECORD = "tracker.json"
CLIPS = "clips"

KEPT_ROUNDS = 3  # whose rollouts are trained on
WARMUP_STEPS = 20


@dataclass(frozen=True)
class TrackerSettings:
    """Hyperparameters of the training. The defaults made the bundled weights."""

    clips: int = 560  # every other one has features
    rounds: int = 28
    rollouts: int = 56  # per round; a quarter as many in the first, whose network is untrained
    points: int = 80  # per rollout
    steps: int = 250  # per round
    batch_size: int = 96  # tracks
    lr: float = 5e-3  # it decays linearly in the second half
    encoder: str = DEFAULT_CHECKPOINT  # the flow is that of its `Release`

    def __post_init__(self) -> None:
        for name in ("clips", "rounds", "rollouts", "points", "steps", "batch_size"):
            check_integer(name, getattr(self, name), minimum=4 if name == "clips" else 1)

    @classmethod
    def for_folder(cls, out: Path) -> Self:
        """Return the settings that a folder was started with, or else the defaults."""
        with suppress(OSError, ValueError, KeyError, TypeError):  # `train_tracker` reports a damaged record
            return cls(**read_json(out / RECORD)["settings"])
        return cls()


class TrackerLoss(nn.Module):
    """The tracker's network with its losses, on batches of `RolloutBatches`."""

    def __init__(self, tracker: PointNetwork) -> None:
        super().__init__()
        self.tracker = tracker

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        return StepOutput(losses(self.tracker, Rollout(**batch)))


@dataclass(frozen=True)
class RolloutBatches:
    """Batches of tracks from the last rounds. Each round begins with rollouts of the network as it is then.

    Attributes:
        out: Keeps the rollouts, so that a run can resume within a round.
        first_round: The round of step 0.
    """

    network: PointNetwork
    clips: list[Path]
    settings: TrackerSettings
    out: Path
    first_round: int

    def iterate(self, first: int, last: int) -> Iterator[Batch]:
        steps = self.settings.steps
        for start in range(first - first % steps, last, steps):
            number = self.first_round + start // steps
            if start >= first:
                save_tensors(vars(_record(self.network, self.clips, self.settings, number)), self._file(number))
                self._file(number - KEPT_ROUNDS - 1).unlink(missing_ok=True)  # the previous checkpoint needs the next

            kept = range(max(min(1, number), number + 1 - KEPT_ROUNDS), number + 1)
            rollouts = Rollout.concatenate([Rollout(**load_file(self._file(each))) for each in kept])
            draws = generator(0, "batches", number)
            for step in range(start, start + steps):
                tracks = draws.integers(len(rollouts), size=self.settings.batch_size)
                if step >= first:
                    yield vars(rollouts[torch.from_numpy(tracks)])

    def finish(self, batch: Batch, device: torch.device) -> dict[str, Tensor]:
        return dict(batch)

    def fingerprint(self) -> dict[str, Any]:
        return {"clips": len(self.clips), "first_round": self.first_round}

    def rejected(self) -> list[dict[str, str]]:
        return []

    def _file(self, number: int) -> Path:
        return self.out / f"rollouts_{number}.safetensors"


def train_tracker(
    materials: Materials, out: Path, settings: TrackerSettings, *, progress: Progress = no_progress
) -> Outcome | None:
    """Render clips, train the network on the CPU, and write its weights to `out / WEIGHTS`. The same call resumes.

    Returns:
        How the run ended; None if it had nothing left to train.

    Raises:
        ConfigurationChangedError: `out` was made with other settings, photographs or networks.
    """
    encoder = MidwayNetwork.from_pretrained(settings.encoder)
    flow_net = MidwayNetwork.from_pretrained(auxiliary_of(encoder).flow_model)
    identity = {
        "network": {"flow": network_identity(flow_net), "encoder": network_identity(encoder)},
        "files": {name: files_identity(files) for name, files in materials.files.items()},
    }
    request = {"settings": asdict(settings), "data": materials.fingerprint(), IDENTITY: identity}
    claim_folder(out / RECORD, request, [TRACKER_STATE])
    if (out / WEIGHTS).is_file():  # existing weights are never replaced
        return None
    files = _write_clips(materials, flow_net, encoder, out / CLIPS, settings.clips, progress)

    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(0)
        network = PointNetwork()
    optimizer = torch.optim.AdamW(network.parameters(), settings.lr, betas=(0.9, 0.98), weight_decay=0.01)
    first_round = load_tracker_state(out, network, optimizer)
    if first_round == settings.rounds:
        save_tensors(network.state_dict(), out / WEIGHTS)
        return None

    def learning_rate(step: int) -> float:
        step += first_round * settings.steps
        remaining = 1 - step / (settings.rounds * settings.steps)
        return settings.lr * min(1, (step + 1) / WARMUP_STEPS, 2 * remaining)

    run = SmallRun(
        directory=out,
        config={"kind": "point_tracker", **asdict(settings)},
        engine=EngineSettings(accelerator="cpu", devices=1, checkpoint_every_steps=settings.steps),
        trainable=SmallTask(TrackerLoss(network), optimizer, learning_rate),
        batches=RolloutBatches(network, files, settings, out, first_round),
        run_length=RunLength(
            steps=(settings.rounds - first_round) * settings.steps,
            steps_per_epoch=settings.steps,
            batch_size=settings.batch_size,
            visits_per_step=settings.batch_size,
        ),
        weights=network.state_dict,
    )
    return train(run)


def _write_clips(
    materials: Materials, flow_net: MidwayNetwork, encoder: MidwayNetwork, folder: Path, count: int, progress: Progress
) -> list[Path]:
    """Write the clips that are missing, and return the files of all."""
    folder.mkdir(exist_ok=True)
    files = [folder / f"{number}.safetensors" for number in range(count)]
    for number, file in enumerate(files):
        if not file.is_file():
            write_clip(file, number, materials, flow_net, None if number % 2 else encoder)
            progress("rendering clips", number + 1, len(files))
    return files


def _record(network: PointNetwork, files: list[Path], settings: TrackerSettings, number: int) -> Rollout:
    """Roll out the clips of a round; the rounds take them in turn."""
    draws = generator(0, "rollouts", number)
    first = number * settings.rollouts
    rollouts = []
    for index in range(first, first + (settings.rollouts if number else max(1, settings.rollouts // 4))):
        index %= len(files)
        other = index - 2 if index >= 2 else index + 2  # it has features if this one has
        clips = StoredClip.load(files[index]), StoredClip.load(files[other])
        rollouts.append(roll_out(network, *clips, settings.points, draws))
    return Rollout.concatenate(rollouts)
