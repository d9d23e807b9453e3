"""Train a `TrackField` to predict each of its tracks from the others, with exact resume."""

import io
import math
from dataclasses import dataclass
from pathlib import Path

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub._utils.console import stop_signals
from midway_hub._utils.files.atomic import whole_file
from midway_hub._utils.files.json import damaged
from midway_hub._utils.progress import Progress
from midway_hub.experimental.fitting.field import TrackField

REFIT_ADVICE = "delete the folder and fit the video again"
NUM_SAVES = 20  # how often the state is saved during a fit
ERROR_SCALE = 2.0  # pixels; the loss grows only logarithmically with larger errors


@dataclass(frozen=True)
class FitSettings:
    """Hyperparameters of a fit."""

    steps: int = 150  # steps of Adam
    pairs: int = 8  # source frames per step; each is paired with all other frames
    points: int = 32  # points per source frame
    hidden: int = 64  # width of the attention's network
    lr: float = 1e-2  # learning rate; it falls linearly to 0
    seed: int = 0

    def __post_init__(self) -> None:
        for name in ("steps", "pairs", "points", "hidden"):
            value = getattr(self, name)
            if type(value) is not int or value < 1:
                raise ValueError(f"{name} must be an integer of at least 1, got {value!r}")
        if not self.lr > 0:
            raise ValueError(f"lr must be positive, got {self.lr!r}")


DEFAULT_SETTINGS = FitSettings()


def objective(field: TrackField, frames: Tensor, indices: Tensor) -> tuple[Tensor, Tensor]:
    """Predict some tracks from their positions in one frame, without the tracks themselves.

    Args:
        frames: (B,) int64, the source frames.
        indices: (B, P) int64, the tracks of each.

    Returns:
        The loss, and the mean error in pixels.
    """
    positions, logits = field(field.tracks[indices, frames[:, None], :2], frames, excluded=indices)
    targets = field.tracks[indices]
    confidence = targets[..., 2]

    errors = (positions - targets[..., :2]).norm(dim=-1)
    position_loss = (confidence * (errors / ERROR_SCALE).log1p()).mean()
    visibility_loss = F.binary_cross_entropy_with_logits(logits, confidence.sign())
    return position_loss + visibility_loss, (confidence * errors.detach()).sum() / confidence.sum()


class Fit:
    """Optimises a field. It saves its state in a file, and resumes from there.

    Attributes:
        step: The number of completed steps.
        error: Moving average of the error in pixels on tracks that are left out.
    """

    def __init__(self, field: TrackField, settings: FitSettings, state_path: Path) -> None:
        self.field = field
        self.settings = settings
        self._state_path = state_path
        self._optimizer = torch.optim.Adam(field.parameters(), lr=settings.lr)
        self._generator = torch.Generator().manual_seed(settings.seed)
        self._weights = field.tracks[..., 2].T.square().cpu()  # (T, N), for sampling the tracks of a frame

        self.step = 0
        self.error = math.nan
        if state_path.is_file():
            self._resume()

    def run(self, progress: Progress) -> bool:
        """Train until the last step.

        Returns:
            True if the fit is finished; False if Ctrl+C interrupted it. The state is saved in both cases.
        """
        steps = self.settings.steps
        with stop_signals() as stopped:
            while self.step < steps and not stopped.is_set():
                self._train_step()
                self.step += 1
                if self.step % max(1, steps // NUM_SAVES) == 0:
                    self._save()
                progress("fitting", self.step, steps)
            self._save()
        return self.step == steps

    @torch.enable_grad()
    def _train_step(self) -> None:
        settings = self.settings

        # Sample source frames, and tracks that are confident in them.
        frames = torch.multinomial(self._weights.sum(1), settings.pairs, replacement=True, generator=self._generator)
        indices = torch.multinomial(self._weights[frames], settings.points, replacement=True, generator=self._generator)

        device = self.field.tracks.device
        loss, error = objective(self.field, frames.to(device), indices.to(device))
        for group in self._optimizer.param_groups:
            group["lr"] = settings.lr * (1 - self.step / settings.steps)
        self._optimizer.zero_grad(set_to_none=True)
        loss.backward()
        self._optimizer.step()

        latest = float(error)
        self.error = latest if self.step == 0 else 0.95 * self.error + 0.05 * latest

    def _save(self) -> None:
        state = {
            "parameters": dict(self.field.named_parameters()),
            "optimizer": self._optimizer.state_dict(),
            "generator": self._generator.get_state(),
            "step": self.step,
            "error": self.error,
        }
        buffer = io.BytesIO()  # torch's own writer does not report a full disk
        torch.save(state, buffer)
        with whole_file(self._state_path) as partial:
            partial.write_bytes(buffer.getbuffer())

    def _resume(self) -> None:
        try:
            state = torch.load(self._state_path, map_location="cpu", weights_only=True)
            self.field.load_state_dict(self.field.state_dict() | state["parameters"])
            self._optimizer.load_state_dict(state["optimizer"])
            self._generator.set_state(state["generator"])
            self.step = state["step"]
            self.error = state["error"]
        except OSError:
            raise
        except Exception as error:  # torch's unpickler raises errors of many kinds
            raise damaged(self._state_path, str(error)[:200] or type(error).__name__, REFIT_ADVICE) from error
