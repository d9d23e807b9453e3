"""How a run is executed: hardware, precision, checkpoints, logs and when to give up; what resuming may change."""

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Literal, Self

from pydantic import NonNegativeInt, PositiveFloat, PositiveInt, model_validator

from midway_hub.media.files import differences
from midway_hub.training.configuration.settings import Settings

CUDA_GRAPH_MODES = ("reduce-overhead", "max-autotune")
"""Modes of `torch.compile` that replay CUDA graphs."""


class EngineSettings(Settings):
    """Everything about carrying out a run that does not say what is learned."""

    accelerator: Literal["auto", "cpu", "cuda", "mps"] = "auto"
    """Where tensors live; `auto` takes CUDA, then MPS, then the CPU."""

    devices: PositiveInt | Literal["auto"] = "auto"
    """Processes per node, one device each; `auto` is what torchrun or Slurm started, else every GPU, else one."""

    nodes: PositiveInt | Literal["auto"] = "auto"
    """Machines; `auto` is what torchrun or Slurm started, else one."""

    strategy: Literal["auto", "ddp"] = "auto"
    """`ddp` wraps the network for several processes even where there is one."""

    precision: Literal["fp32", "bf16", "fp16", "auto"] = "fp32"
    """Arithmetic of the forward pass (autocast); weights stay fp32, and fp16 scales its loss. `auto` is bf16 where the
    device has commands for it, else fp32: a CPU without them takes many times as long in bf16."""

    tf32: bool = False
    """Compute float32 matrix products in TF32 on the tensor cores of NVIDIA GPUs (Ampere and later). false leaves
    torch's setting unchanged: by default only convolutions use TF32."""

    accumulate: PositiveInt = 1
    """Micro-batches per optimizer step and process. Their gradients' mean is that of the whole batch where nothing is
    drawn or measured per micro-batch: drop path and dropout are drawn again for each, and BatchNorm (in UperNet) takes
    each one's own mean and variance."""

    compile: bool | Literal["default", "reduce-overhead", "max-autotune", "max-autotune-no-cudagraphs"] = False
    """Compile the network's forward pass with torch.compile, in its default or in the named mode. On CUDA,
    `reduce-overhead` and `max-autotune` need `accumulate` 1."""

    deterministic: bool = False
    """Use torch's deterministic algorithms. On a GPU this is slower and needed for bit-exact resume; a warning names
    each operation that has no deterministic form there, such as the backward pass of `grid_sample`."""

    checkpoint_every_steps: PositiveInt | None = None
    """Save whenever this many optimizer steps are done."""

    checkpoint_every_minutes: PositiveFloat | None = 30.0
    """Save when this much time went by since the last checkpoint."""

    keep_last: PositiveInt = 2
    """Newest checkpoints that stay; with two or more there is one to fall back to."""

    keep_every_steps: PositiveInt | None = None
    """Checkpoints at multiples of this many steps stay for good."""

    log_every: PositiveInt = 50
    """Optimizer steps between two lines of `metrics.jsonl`, each the mean over the steps between."""

    heartbeat_seconds: PositiveFloat = 30.0
    """How often `run.json` says that the run is alive, and at which step."""

    process_timeout_minutes: PositiveFloat = 30.0
    """How long a process waits for another one in a collective operation before it gives up."""

    max_bad_steps: PositiveInt = 10
    """Stop after this many steps in a row with a loss or gradient that is not finite."""

    max_bad_total: PositiveInt = 1000
    """Stop after this many such steps in the whole run."""

    saved_incidents: NonNegativeInt = 3
    """Steps that were not finite whose batch and random state are kept under `incidents/`."""

    collapse_patience_steps: PositiveInt = 2000
    """Warn when a loss sat at its value of collapse for this many steps."""

    progress: bool = True
    """Show a progress bar on a terminal, or lines in the log elsewhere."""

    tensorboard: bool = False
    """Write TensorBoard events under `tensorboard/` too."""

    wandb: str | None = None
    """Weights & Biases project to log to as well; none by default."""

    @model_validator(mode="after")
    def _suits_the_accelerator(self) -> Self:
        self.check_accelerator(self.accelerator)
        return self

    def check_accelerator(self, accelerator: str) -> None:
        """Raise a ValueError if these settings do not work on a kind of device."""
        if accelerator == "cuda" and self.compile in CUDA_GRAPH_MODES and self.accumulate > 1:
            raise ValueError(
                f"engine.compile={self.compile} uses CUDA graphs, which overwrite the gradients of earlier "
                f"micro-batches, and engine.accumulate is {self.accumulate}; use engine.compile=true or "
                "max-autotune-no-cudagraphs"
            )


MAY_CHANGE = tuple(
    f"engine.{name}" for name in EngineSettings.model_fields if name not in ("precision", "tf32", "deterministic")
)
"""Keys of the configuration that a resumed run may change: they do not say what is computed. With another hardware or
number of processes a run resumes from the same weights and samples, but sums round differently."""


class ConfigurationChangedError(ValueError):
    """A run directory is asked to resume with another configuration, or with other data."""


def refuse_changes(
    differing: Mapping[str, tuple[Any, Any]], may_change: Iterable[str] = (), *, what: str, where: Path
) -> None:
    """Raise a `ConfigurationChangedError` that lists what changed, but for what is at or below a key that may.

    The engine's keys that do not say what is computed may always.
    An item of a list is found at its number: `data.parts.0.root`.
    """
    changed = _essential(differing, (*MAY_CHANGE, *may_change))
    if not changed:
        return
    lines = "\n".join(f"  {key}: {_shown(old)} -> {_shown(new)}" for key, (old, new) in changed.items())
    raise ConfigurationChangedError(
        f"{where} holds a run of another {what} (there -> asked for now):\n{lines}\n"
        "Take these values back to resume it, or give the new ones a run directory of their own"
    )


def _essential(differing: Mapping[str, tuple[Any, Any]], free: tuple[str, ...]) -> dict[str, tuple[Any, Any]]:
    def may_change(key: str, old: Any, new: Any) -> bool:
        if any(key == name or key.startswith(f"{name}.") for name in free):
            return True
        if not (isinstance(old, list) and isinstance(new, list) and len(old) == len(new)):
            return False
        return not _essential(differences(dict(enumerate(old)), dict(enumerate(new)), key), free)

    return {key: values for key, values in differing.items() if not may_change(key, *values)}


def _shown(value: Any) -> str:
    text = json.dumps(value)
    return text if len(text) <= 200 else f"{text[:200]}..."
