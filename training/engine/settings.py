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
    """Device type; `auto` tries CUDA, then MPS, then the CPU."""

    devices: PositiveInt | Literal["auto"] = "auto"
    """Processes per node, one device each. `auto` follows torchrun or Slurm; otherwise it uses every GPU, or one
    process.
    """

    nodes: PositiveInt | Literal["auto"] = "auto"
    """Number of nodes. `auto` follows torchrun or Slurm; otherwise it is 1."""

    strategy: Literal["auto", "ddp"] = "auto"
    """`ddp` uses DistributedDataParallel even with a single process."""

    precision: Literal["fp32", "bf16", "fp16", "auto"] = "fp32"
    """Autocast precision of the forward pass; weights stay in fp32, and fp16 uses loss scaling. `auto` is bf16 if the
    device supports it natively, otherwise fp32.
    """

    tf32: bool = False
    """Compute float32 matrix products in TF32 on the tensor cores of NVIDIA GPUs (Ampere and later). false leaves
    torch's setting unchanged: by default only convolutions use TF32."""

    accumulate: PositiveInt = 1
    """Gradient accumulation: micro-batches per optimizer step and process. Equivalent to one large batch, except that
    drop path, dropout and BatchNorm statistics (in UperNet) are per micro-batch.
    """

    compile: bool | Literal["default", "reduce-overhead", "max-autotune", "max-autotune-no-cudagraphs"] = False
    """Compile the network's forward pass with torch.compile, in its default or in the named mode. On CUDA,
    `reduce-overhead` and `max-autotune` need `accumulate` 1."""

    deterministic: bool = False
    """Use torch's deterministic algorithms. On a GPU this is slower and needed for bit-exact resume; a warning names
    each operation that has no deterministic form there, such as the backward pass of `grid_sample`."""

    checkpoint_every_steps: PositiveInt | None = None
    """Save a checkpoint every this many optimizer steps."""

    checkpoint_every_minutes: PositiveFloat | None = 30.0
    """Save a checkpoint when this many minutes have passed since the last one."""

    keep_last: PositiveInt = 2
    """Number of recent checkpoints to keep; two or more leave a fallback if one is damaged."""

    keep_every_steps: PositiveInt | None = None
    """Permanently keep the checkpoints at multiples of this many steps."""

    log_every: PositiveInt = 50
    """Write a line to `metrics.jsonl` every this many steps, averaged over those steps."""

    heartbeat_seconds: PositiveFloat = 30.0
    """How often `run.json` is updated with the run's status and step."""

    process_timeout_minutes: PositiveFloat = 30.0
    """Timeout of collective operations between processes."""

    max_bad_steps: PositiveInt = 10
    """Stop after this many consecutive steps with a non-finite loss or gradient."""

    max_bad_total: PositiveInt = 1000
    """Stop after this many non-finite steps in total."""

    saved_incidents: NonNegativeInt = 3
    """Number of non-finite steps whose batch and random state are saved under `incidents/`."""

    collapse_patience_steps: PositiveInt = 2000
    """Warn when a loss has stayed at its collapse value for this many steps."""

    progress: bool = True
    """Show a progress bar on a terminal, and log lines otherwise."""

    tensorboard: bool = False
    """Also write TensorBoard events under `tensorboard/`."""

    wandb: str | None = None
    """Name of a Weights & Biases project to also log to."""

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
    differing: Mapping[str, tuple[Any, Any]],
    may_change: Iterable[str] = (),
    *,
    what: str,
    where: Path,
    remedy: str = "Restore these values to resume it, or start a new run with another --run-dir",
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
        f"{where} contains a run with a different {what} (stored -> requested):\n{lines}\n{remedy}"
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
