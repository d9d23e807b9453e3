"""Export of a run's checkpoint to a folder that `MidwayNetwork.from_pretrained` loads, with a model card."""

from __future__ import annotations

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
from midway_hub.hub.verify import GOLDEN, save_golden
from midway_hub.hub.verify import verify as verify_network
from midway_hub.hub.weight_files import HEADS
from midway_hub.media.files import need_empty, read_json, remove_partials, whole_folder
from midway_hub.models.auto import load_encoder
from midway_hub.models.parts import IncompatibleHeadError
from midway_hub.training.engine.checkpoint import BEST, CheckpointError, checkpoint_steps, verify
from midway_hub.training.engine.protocol import Trainable
from midway_hub.training.report.card import ChainFacts, LoadRecipe, command_of, write_card
from midway_hub.training.report.record import read_run

_log = logging.getLogger("midway_hub")

Dtype = Literal["float32", "float16", "bfloat16"]
DTYPES = ("float32", "float16", "bfloat16")
SIDE = 64


class ExportError(RuntimeError):
    """A run cannot be exported; the message says what is missing or wrong."""


class JoinError(RuntimeError):
    """Two networks cannot be joined: what their heads read differs."""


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
    """Write a run's weights as a network of the hub, with processor, golden outputs and a card.

    What pretraining trained beside the network is written into a file of its own, `heads.safetensors`: runs that
    continue from the weights take it up, and nothing else needs it.

    The folder is made beside its place, loaded strictly, its outputs compared, and only then moved there. The run may
    still be training: nothing of it is changed.

    Args:
        out: Folder to write; it must not hold anything yet.
        build: Makes the method from the run's configuration (`config.yaml` as plain values).
        step: Which checkpoint; by default the newest whole one.
        licence: SPDX name of the weights' licence, such as `"cc-by-4.0"`, for the card; by default none is stated.
        command: The command that the run was made with, for the card; by default put together from the configuration.
        load: Reads recipes of the run's kind, so that the command says in what the run differs from its recipe.
        best: Take the best weights that the run has kept (`evaluation.keep_best`) instead of the last ones.
        finish: What is done to the network before it is written, such as giving it heads of other runs.
        chain: The chain whose last stage the run is; the card then describes all of its stages.

    Raises:
        ExportError: There is no whole checkpoint, it does not fit the configuration or holds no best weights where
            those are wanted, or the written network does not do what the trained one does.
    """
    out = Path(out)
    if dtype not in DTYPES:
        raise ValueError(f"dtype must be one of {', '.join(DTYPES)}, got {dtype!r}")
    if best and step is not None:
        raise ValueError(f"use either --best or --step, not both; got step {step}")
    need_empty(out)
    record = read_run(run_dir)
    if not record.config:
        raise ExportError(f"{record.directory} cannot be exported: {'; '.join(record.unreadable)}")
    checkpoint = _newest_whole(record.directory, step)
    kept = _kept_best(checkpoint) if best else None
    step = kept["step"] if kept else int(checkpoint.name.removeprefix("step_"))
    trainable = build(record.config)
    trained = finish(_restored(trainable, checkpoint / (BEST if kept else "network.safetensors"), record.directory))
    remove_partials(out.parent, f".{glob.escape(out.name)}.*")
    with whole_folder(out) as folder:
        _write(trained, trainable.heads(), folder, getattr(torch, dtype))
        command = command or command_of(record, load)
        name = name or out.name
        write_card(folder, record, step=step, licence=licence, name=name, command=command, best=kept, chain=chain)
        _check(folder)
        need_empty(out)
    _log.info("exported step %d of %s to %s", step, record.directory, out)
    return out


def set_export_aside(run_dir: Path) -> None:
    """Give what a run exported the name of its step, `export_step_N`, before the run continues for longer."""
    export, steps = run_dir / "export", checkpoint_steps(run_dir)
    if export.exists() and steps:
        aside = run_dir / f"export_step_{steps[-1]}"
        export.rename(aside)
        _log.info("the export of step %d was moved to %s", steps[-1], aside)


def _newest_whole(run_dir: Path, step: int | None) -> Path:
    """Return the folder of the checkpoint asked for, or of the newest whole one."""
    steps, wrong = checkpoint_steps(run_dir), []
    if step is not None and step not in steps:
        raise ExportError(f"{run_dir} has no checkpoint at step {step}; available steps: {steps or 'none'}")
    for candidate in [step] if step is not None else reversed(steps):
        folder = run_dir / "checkpoints" / f"step_{candidate}"
        try:
            verify(folder)
            return folder
        except CheckpointError as error:
            wrong.append(str(error))
            _log.warning("%s", error)
    raise ExportError(
        f"{run_dir} has no complete checkpoint ({'; '.join(wrong) or 'none was saved'}); resume the run until it "
        "saves one"
    )


def _kept_best(checkpoint: Path) -> dict[str, Any]:
    """Return which weights the run has found best: step, name of the number, and its value."""
    best = read_json(checkpoint / "engine.json", "export another step").get("best")
    if best is None:
        raise ExportError(
            f"{checkpoint} contains no best weights; export without --best, or train with "
            "evaluation.keep_best=flow/epe (or another metric) and evaluation.every_steps=N"
        )
    return best


def _restored(trainable: Trainable, weights: Path, run_dir: Path) -> PreTrainedModel:
    try:
        trainable.network.load_state_dict(load_file(weights))
    except RuntimeError as error:
        raise ExportError(f"the checkpoint of {run_dir} does not match its config.yaml: {error}") from error
    exported = trainable.export()
    broken = [key for key, value in exported.state_dict().items() if not torch.isfinite(value).all()]
    if broken:
        raise ExportError(f"the weights of {run_dir} are not finite: {', '.join(broken[:5])}; export an earlier step")
    return exported


def _write(network: PreTrainedModel, heads: dict[str, Tensor], folder: Path, dtype: torch.dtype) -> None:
    network.to(dtype).save_pretrained(folder)
    if isinstance(network, MidwayNetwork):
        save_golden(MidwayNetwork.from_pretrained(folder), folder)
    else:
        save_file({"features": _features(network)}, folder / GOLDEN, metadata={"format": "pt"})
    if heads:
        dtypes = {name: dtype if value.is_floating_point() else None for name, value in heads.items()}
        stored = {name: value.to("cpu", dtypes[name], copy=True) for name, value in heads.items()}
        save_file(stored, folder / HEADS, metadata={"format": "pt"})


@torch.no_grad()
def _features(network: Any) -> Tensor:
    """Features of a fixed image, float32 on the CPU."""
    picture = torch.linspace(-2, 2, 3 * SIDE * SIDE).reshape(1, 3, SIDE, SIDE)
    return network.float().encode(picture).last.contiguous()


def _check(folder: Path) -> None:
    loaded = load_encoder(folder)
    if isinstance(loaded, MidwayNetwork):
        failed = [f"{check.name}: {check.detail}" for check in verify_network(folder) if check.passed is False]
        if failed:
            raise ExportError(f"the exported network failed verification: {'; '.join(failed)}")
    elif not torch.allclose(_features(loaded), load_file(folder / GOLDEN)["features"], rtol=1e-3, atol=1e-4):
        raise ExportError("the exported encoder's features differ from those of the trained one")


def join_heads(
    network: MidwayNetwork, folder: Path, settings: Mapping[str, Mapping[str, Any]] | None = None
) -> MidwayNetwork:
    """Return a copy of a network with the heads that it lacks taken from another checkpoint.

    Args:
        network: The network. It keeps its own heads.
        folder: The other checkpoint.
        settings: Values of the heads' configurations to override, by task.

    Raises:
        JoinError: A head reads features of other weights, or the other checkpoint has no head to add.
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
