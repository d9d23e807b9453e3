"""The training loop of the tracker's network, which alternates between rollouts and gradient steps.

A decision changes all later candidates, so the network must learn on the states that it leads to itself, as in DAgger
(Ross et al. 2011). Its data therefore depend on its weights, which the engine's data loaders do not allow.
"""

import logging
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Self

import torch
from safetensors.torch import load_file, save_file

from midway_hub._utils.files import read_json, whole_file
from midway_hub._utils.progress import Progress, no_progress
from midway_hub._utils.reuse import IDENTITY, claim, files_identity, network_identity
from midway_hub.media.clip import check_integer
from midway_hub.media.outputs import refuse_existing
from midway_hub.models.auxiliary import auxiliary_of
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.tracking.point_network import PointNetwork
from midway_hub.training.data.collages.materials import Materials
from midway_hub.training.data.sampler import generator
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.tracker.clips import StoredClip, write_clip
from midway_hub.training.tracker.rollouts import Rollout, losses, roll_out

logger = logging.getLogger("midway_hub")

# Contents of the output folder
RECORD = "tracker.json"
CLIPS = "clips"
STATE = "state.pt"
WEIGHTS = "model.safetensors"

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


def train_tracker(
    materials: Materials, out: Path, settings: TrackerSettings, *, progress: Progress = no_progress
) -> Path:
    """Render clips, train the network on the CPU, and return the file of its weights. The same call resumes.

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
    if not (out / RECORD).exists():
        refuse_existing([out / STATE])  # existing weights are never replaced
    claim(out / RECORD, request, error=ConfigurationChangedError, advice="restore them, or choose another --out")
    if (out / WEIGHTS).is_file():
        return out / WEIGHTS
    files = _write_clips(materials, flow_net, encoder, out / CLIPS, settings.clips, progress)

    with torch.random.fork_rng(devices=()):
        torch.manual_seed(0)
        network = PointNetwork()
    optimizer = torch.optim.AdamW(network.parameters(), settings.lr, betas=(0.9, 0.98), weight_decay=0.01)
    done = 0
    if (out / STATE).is_file():
        state = torch.load(out / STATE, weights_only=True)
        network.load_state_dict(state["network"])
        optimizer.load_state_dict(state["optimizer"])
        done = state["rounds"]

    for number in range(done, settings.rounds):
        progress("training", number, settings.rounds)
        _save(vars(_record(network, files, settings, number)), _rollout_file(out, number))
        kept = range(max(min(1, number), number + 1 - KEPT_ROUNDS), number + 1)
        rollouts = Rollout.concatenate([Rollout(**load_file(_rollout_file(out, each))) for each in kept])
        means = _optimise(network, optimizer, rollouts, settings, number)
        logger.info("round %d: %s", number + 1, ", ".join(f"{name} loss {mean:.3f}" for name, mean in means.items()))

        with whole_file(out / STATE) as partial:
            state = {"network": network.state_dict(), "optimizer": optimizer.state_dict(), "rounds": number + 1}
            torch.save(state, partial)
        _rollout_file(out, number + 1 - KEPT_ROUNDS).unlink(missing_ok=True)
    progress("training", settings.rounds, settings.rounds)

    _save(network.state_dict(), out / WEIGHTS)
    return out / WEIGHTS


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


def _optimise(
    network: PointNetwork, optimizer: torch.optim.Optimizer, rollouts: Rollout, settings: TrackerSettings, number: int
) -> dict[str, float]:
    """Take the gradient steps of a round, and return its mean losses."""
    draws = generator(0, "batches", number)
    means: dict[str, float] = {}
    for step in range(number * settings.steps, (number + 1) * settings.steps):
        remaining = 1 - step / (settings.rounds * settings.steps)
        optimizer.param_groups[0]["lr"] = settings.lr * min(1, (step + 1) / WARMUP_STEPS, 2 * remaining)

        terms = losses(network, rollouts[torch.from_numpy(draws.integers(len(rollouts), size=settings.batch_size))])
        optimizer.zero_grad()
        torch.stack(list(terms.values())).sum().backward()
        torch.nn.utils.clip_grad_norm_(network.parameters(), 1.0, error_if_nonfinite=True)
        optimizer.step()
        means = {name: means.get(name, 0.0) + term.item() / settings.steps for name, term in terms.items()}
    return means


def _rollout_file(out: Path, number: int) -> Path:
    return out / f"rollouts_{number}.safetensors"


def _save(tensors: dict[str, torch.Tensor], file: Path) -> None:
    with whole_file(file) as partial:
        save_file({name: values.contiguous() for name, values in tensors.items()}, partial)
