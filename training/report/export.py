"""Export of a run's checkpoint to a folder that `MidwayNetwork.from_pretrained` loads, with a model card."""

import copy
import glob
import logging
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import PreTrainedModel

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub._utils.files.atomic import need_empty, remove_partials, whole_folder
from midway_hub._utils.files.json import read_json
from midway_hub.checkpoints.encoders import load_encoder
from midway_hub.checkpoints.verify import GOLDEN, save_golden
from midway_hub.checkpoints.verify import verify as verify_network
from midway_hub.hub.credits import merged, read_credits, write_credits
from midway_hub.hub.weight_files import HEADS
from midway_hub.models.storage.heads.parts import IncompatibleHeadError
from midway_hub.training.engine.checkpoint import BEST, CheckpointError, checkpoint_steps, verify
from midway_hub.training.engine.protocol import Trainable
from midway_hub.training.report.card import ChainFacts, LoadRecipe, reproduction_command, write_card
from midway_hub.training.report.export_check import check_exportable
from midway_hub.training.report.record import read_run

_log = logging.getLogger("midway_hub")

Dtype = Literal["float32", "float16", "bfloat16"]
DTYPES = ("float32", "float16", "bfloat16")
GOLDEN_IMAGE_SIZE = 64  # pixels; side of the fixed image from which reference features are computed


class ExportError(RuntimeError):
    """A run cannot be exported; the message says what is missing or wrong."""


class JoinError(RuntimeError):
    """Heads cannot be joined: they were trained on different weights, or there is no head to add."""


def export_run(
    run_dir: str | Path,
    out: str | Path,
    *,
    build: Callable[[dict[str, Any]], Trainable],
    step: int | None = None,
    dtype: Dtype = "float32",
    licence: str | None = None,
    name: str | None = None,
    command: str | None = None,
    load: LoadRecipe | None = None,
    best: bool = False,
    finish: Callable[[Any], Any] = lambda network: network,
    chain: ChainFacts | None = None,
) -> Path:
    """Export a run's weights as a loadable network, with its processor, golden outputs and model card.

    The pretraining heads are saved separately, in `heads.safetensors`. Only runs that continue from the weights use it.

    The export is atomic: it is written to a temporary folder, loaded strictly and verified, and only then moved to
    `out`. The run directory is only read, so the run may still be training.

    Args:
        out: The folder to write; it must be empty or not exist.
        build: Builds the method from the run's configuration (`config.yaml` as a dictionary).
        step: The checkpoint to export. Default: the newest complete one.
        licence: SPDX identifier of the weights' licence for the card, such as `"cc-by-4.0"`. Default: none is stated.
        name: The card's title. Default: the name of `out`.
        command: The training command for the card. Default: derived from the configuration.
        load: Loads recipes of the run's kind, so that the derived command can be the recipe plus overrides.
        best: Export the best weights that the run has kept (`evaluation.keep_best`) instead of the last ones.
        finish: Applied to the network before it is written, for example to attach the heads of other runs.
        chain: The chain whose last stage this run is. The card then describes all of its stages.

    Returns:
        `out`.

    Raises:
        ExportError: There is no complete checkpoint; it does not match the configuration, has non-finite weights, or
            lacks the requested best weights; or the exported network fails verification.
        FileExistsError: `out` is not empty.
        ValueError: The dtype is unknown, both `best` and `step` are given, or a plugin has changed the network.
    """
    out = Path(out)
    if dtype not in DTYPES:
        raise ValueError(f"dtype must be one of {', '.join(DTYPES)}, got {dtype!r}")
    if best and step is not None:
        raise ValueError(f"use either --best or --step, not both; got step {step}")
    need_empty(out)

    # Select the weights
    record = read_run(run_dir)
    if not record.config:
        raise ExportError(f"{record.directory} cannot be exported: {'; '.join(record.unreadable)}")
    checkpoint = _find_checkpoint(record.directory, step)
    best_info = _read_best_info(checkpoint) if best else None
    step = best_info["step"] if best_info else int(checkpoint.name.removeprefix("step_"))
    weights = checkpoint / (BEST if best_info else "network.safetensors")

    # Rebuild the network
    trainable = build(record.config)
    trained = finish(_restore_network(trainable, weights, record.directory))

    # Write to a temporary folder, which becomes `out` if the export passes verification
    remove_partials(out.parent, f".{glob.escape(out.name)}.*")
    with whole_folder(out) as folder:
        _save_network(trained, trainable.heads(), folder, getattr(torch, dtype))
        records = [record] if chain is None else [stage.record for stage in chain.stages if stage.record]
        write_credits(folder, merged(*(run.origins for run in records), read_credits(folder)))
        command = command or reproduction_command(record, load)
        name = name or out.name
        write_card(folder, record, step=step, licence=licence, name=name, command=command, best=best_info, chain=chain)
        _verify_export(folder, is_midway=isinstance(trained, MidwayNetwork))
        need_empty(out)
    _log.info("exported step %d of %s to %s", step, record.directory, out)
    return out


def set_export_aside(run_dir: Path) -> None:
    """Rename a run's folder `export` to `export_step_N`, before the run is extended."""
    export = run_dir / "export"
    steps = checkpoint_steps(run_dir)
    if export.exists() and steps:
        renamed = run_dir / f"export_step_{steps[-1]}"
        export.rename(renamed)
        _log.info("the export of step %d was moved to %s", steps[-1], renamed)


def _find_checkpoint(run_dir: Path, step: int | None) -> Path:
    """Return the folder of the checkpoint at `step`, or of the newest complete one if `step` is None."""
    steps = checkpoint_steps(run_dir)
    if step is not None and step not in steps:
        raise ExportError(f"{run_dir} has no checkpoint at step {step}; available steps: {steps or 'none'}")

    errors = []
    for candidate in [step] if step is not None else reversed(steps):
        folder = run_dir / "checkpoints" / f"step_{candidate}"
        try:
            verify(folder)
            return folder
        except CheckpointError as error:
            errors.append(str(error))
            _log.warning("%s", error)
    raise ExportError(
        f"{run_dir} has no complete checkpoint ({'; '.join(errors) or 'none was saved'}); resume the run until it "
        "saves one"
    )


def _read_best_info(checkpoint: Path) -> dict[str, Any]:
    """Return the `step` of the run's best weights, and the `name` and `value` of the metric that selected them."""
    best = read_json(checkpoint / "engine.json", "export another step").get("best")
    if best is None:
        raise ExportError(
            f"{checkpoint} contains no best weights; export without --best, or train with "
            "evaluation.keep_best=flow/epe (or another metric) and evaluation.every_steps=N"
        )
    return best


def _restore_network(trainable: Trainable, weights: Path, run_dir: Path) -> PreTrainedModel:
    """Load the weights into `trainable`, and return the network that it exports."""
    try:
        trainable.network.load_state_dict(load_file(weights))
    except RuntimeError as error:
        raise ExportError(f"the checkpoint of {run_dir} does not match its config.yaml: {error}") from error

    check_exportable(trainable)
    exported = trainable.export()
    non_finite = [key for key, value in exported.state_dict().items() if not torch.isfinite(value).all()]
    if non_finite:
        raise ExportError(
            f"the weights of {run_dir} are not finite: {', '.join(non_finite[:5])}; export an earlier step"
        )
    return exported


def _save_network(network: PreTrainedModel, heads: dict[str, Tensor], folder: Path, dtype: torch.dtype) -> None:
    network.to(dtype).save_pretrained(folder)

    # Golden outputs, computed from the weights after their conversion to `dtype`
    if isinstance(network, MidwayNetwork):
        save_golden(MidwayNetwork.from_pretrained(folder), folder)
    else:
        save_file({"features": _golden_features(network)}, folder / GOLDEN, metadata={"format": "pt"})

    # Pretraining heads; integer tensors keep their dtype
    if heads:
        dtypes = {name: dtype if value.is_floating_point() else None for name, value in heads.items()}
        tensors = {name: value.to("cpu", dtypes[name], copy=True) for name, value in heads.items()}
        save_file(tensors, folder / HEADS, metadata={"format": "pt"})


@torch.no_grad()
def _golden_features(network: Any) -> Tensor:
    """Compute the features of a fixed image, in float32 on the CPU."""
    size = GOLDEN_IMAGE_SIZE
    image = torch.linspace(-2, 2, 3 * size * size).reshape(1, 3, size, size)
    return network.float().encode(image).last.contiguous()


def _verify_export(folder: Path, *, is_midway: bool) -> None:
    """Load an exported network, and raise an ExportError if it fails its checks or differs from its golden outputs."""
    if is_midway:
        failed = [f"{check.name}: {check.detail}" for check in verify_network(folder) if check.passed is False]
        if failed:
            raise ExportError(f"the exported network failed verification: {'; '.join(failed)}")
        return

    features = _golden_features(load_encoder(folder))
    if not torch.allclose(features, load_file(folder / GOLDEN)["features"], rtol=1e-3, atol=1e-4):
        raise ExportError("the exported encoder's features differ from those of the trained one")


def join_heads(
    network: MidwayNetwork, folder: Path, settings: Mapping[str, Mapping[str, Any]] | None = None
) -> MidwayNetwork:
    """Return a copy of a network, extended by the heads that only another checkpoint has.

    Args:
        network: Keeps its own heads.
        folder: The other checkpoint.
        settings: Overrides of the heads' configurations, by task.

    Raises:
        JoinError: A head was trained on a different encoder or dynamics, or the checkpoint has no head to add.
    """
    tasks = [task for task in MidwayConfig.from_pretrained(folder).head_configs if task not in network.heads]
    if not tasks:
        raise JoinError(f"{folder} has no head to add: the network already has all of its heads")

    joined = copy.deepcopy(network).eval()
    for task in tasks:
        try:
            joined.attach_head(folder, task=task, settings=(settings or {}).get(task))
        except IncompatibleHeadError as error:
            raise JoinError(
                f"{folder} has a different encoder or dynamics; heads can be combined only if the weights that they "
                "read are identical, so train with start.freeze=true or start.freeze_encoder=true"
            ) from error
    return joined
