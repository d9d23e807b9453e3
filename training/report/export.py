"""Export of a run's checkpoint to a folder that `MidwayNetwork.from_pretrained` loads, with a model card."""

from __future__ import annotations

import copy
import glob
import hashlib
import json
import logging
import math
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal

import torch
from safetensors.torch import load_file, save_file
from torch import Tensor
from transformers import PreTrainedModel

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.hub.cards import CARD, card_header, encoder_note, made_from
from midway_hub.hub.markdown import markdown_block, markdown_code, markdown_table, markdown_text
from midway_hub.hub.verify import GOLDEN, save_golden
from midway_hub.hub.verify import verify as verify_network
from midway_hub.hub.weight_files import HEADS
from midway_hub.media.files import differences, need_empty, read_json, remove_partials, whole_folder
from midway_hub.models.auto import load_encoder
from midway_hub.models.parts import IncompatibleHeadError
from midway_hub.training.engine.checkpoint import BEST, CheckpointError, checkpoint_steps, verify
from midway_hub.training.engine.protocol import Trainable
from midway_hub.training.recipes.configuration import Configuration
from midway_hub.training.report.record import RunRecord, flatten, read_run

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
        write_card(folder, record, step=step, licence=licence, name=name or out.name, command=command, best=kept)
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


# -- the card ----------------------------------------------------------------------------------------------------------


LoadRecipe = Callable[[str, Sequence[str]], Configuration]
"""From a recipe and dotted overrides to the configuration of a run of one kind."""

_TAGS = ["midway", "video", "self-supervised-learning", "vision-transformer"]
_ARCHITECTURE = (
    *("timm", "output_stride", "embed_dim", "depth", "num_heads", "dynamics", "motion_dim", "num_motion_tokens"),
    *("levels", "patch_size", "image_size", "positions", "num_registers"),
)
_OF_OWN_ENCODERS = ("num_heads", "positions", "num_registers")
"""What says nothing of a network on somebody else's encoder."""

_NO_RESULTS = ("epoch", "time", "seconds", "per_second", "wait", "memory", "grad", "learning_rate", "decay", "momentum")


def write_card(
    folder: Path,
    record: RunRecord,
    *,
    step: int,
    licence: str | None,
    name: str,
    command: str,
    best: Mapping[str, Any] | None = None,
) -> Path:
    """Write the model card of the network that a run made and that is saved in `folder`.

    `step` is that of the weights. Where they are the best of the run, `best` has the `name` of the number that says so
    and its `value`.
    """
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    origin = record.origin
    omitted = _OF_OWN_ENCODERS if config.get("encoder") else ()
    architecture = [(name, config[name]) for name in _ARCHITECTURE if name in config and name not in omitted]
    versions = [(package, version) for package, version in record.versions.items() if version is not None]
    sections = [
        card_header(license=licence, base_model=origin.get("repo_id"), tags=_TAGS),
        f"# {markdown_text(name)}",
        _summary(record, step, best),
        _loading(config.get("model_type")),
        encoder_note(config),
        "## Architecture\n\n" + markdown_table(("property", "value"), architecture),
        "## Training\n\n" + markdown_table(("property", "value"), record.facts(step).items()),
        "## Data\n\n" + markdown_table(("property", "value"), _data(record.data)),
        _measured(record, step, command),
        "## Versions\n\n" + markdown_table(("package", "version"), versions or [("all", "unknown")]),
        "## Licence",
        f"Weights: {markdown_text(licence)}." if licence else "No licence was stated for these weights.",
        made_from(origin["name"], origin["licence"], origin.get("citation")) if origin.get("licence") else "",
        "## Not measured\n\nThese weights have not been evaluated beyond the metrics above. They are not intended "
        "for decisions that affect people's safety or rights, or for identifying people.",
    ]
    card = folder / CARD
    card.write_text("\n\n".join(filter(None, sections)) + "\n", encoding="utf-8")
    return card


def _summary(record: RunRecord, step: int, best: Mapping[str, Any] | None) -> str:
    text = f"{_what_it_is(record)}, using the recipe {markdown_code(record.recipe)}."
    after = f"These are the weights after {step:,}" + (f" of {record.length:,} steps" if record.length else " steps")
    if best is not None:
        return (
            f"{text}\n\n> **Best weights of the run, not the last.** {after}, selected for their "
            f"{markdown_code(best['name'])} of {best['value']:.5g}, which makes that figure optimistic."
        )
    return f"{text}\n\n> **Intermediate checkpoint.** {after}." if record.length and step < record.length else text


def _what_it_is(record: RunRecord) -> str:
    kind, weights = record.config.get("kind", "pretrain"), record.setting("start", "weights")
    name = markdown_code(Path(weights).name or weights) if weights else None
    if kind == "pretrain":
        onwards = f", continuing from {name}" if name else ""
        method = markdown_code(record.setting("method", "name"))
        return f"A network pretrained on video without labels, with {method}{onwards}"
    if kind == "segment_motion":
        start = name or "an untrained encoder"
        return f"A moving-object segmenter, trained on the optical flow of unlabelled videos, starting from {start}"
    head = {"flow": "an optical flow head", "segmentation": "a segmentation head"}[kind]
    trained = "only the head" if record.setting("start", "freeze") else "the whole network"
    return f"A network with {head}, finetuned ({trained}) from {name or 'an untrained network'}"


def _loading(kind: str) -> str:
    if kind == "midway_motion_segmenter":
        return "## Loading\n\n```bash\nmidway-hub segment-motion VIDEO --model path/to/this/folder\n```"
    name, call = ("MidwayNetwork", "MidwayNetwork.from_pretrained") if kind == "midway" else ("load_encoder",) * 2
    return f'## Loading\n\n```python\nfrom midway_hub import {name}\n\nnet = {call}("path/to/this/folder")\n```'


def _data(data: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    fingerprint = data.get("fingerprint", {})
    yield from ((name, value) for name, value in fingerprint.items() if value != "" and not isinstance(value, Mapping))
    canonical = json.dumps(fingerprint, sort_keys=True).encode()
    yield "fingerprint sha256", hashlib.sha256(canonical).hexdigest() if fingerprint else "unknown"
    yield "rejected files", len(data.get("rejected", ()))


def _measured(record: RunRecord, step: int, command: str) -> str:
    rows = []
    for metric, values in record.series.items():
        logged = [(v, at) for at, v in zip(record.steps, values, strict=True) if at <= step and math.isfinite(v)]
        if logged and not any(word in metric for word in _NO_RESULTS):
            rows.append((metric, f"{logged[-1][0]:.5g}", f"{logged[-1][1]:,}"))
    if not rows:
        return "## Measured\n\nNothing was logged up to this step."
    return (
        "## Measured\n\nThe last values logged up to the exported step; training losses are averaged over the "
        f"logging interval. To reproduce:\n\n{markdown_block(command)}\n\n"
        + markdown_table(("metric", "value", "step"), rows)
    )


def command_of(record: RunRecord, load: LoadRecipe | None = None) -> str:
    """Put together the command that makes a run again: its recipe, and every setting in which the run differs.

    The place of the data is left for the reader to fill in. Without `load`, or where there is no such recipe any more,
    the command is that of the run's own `config.yaml`.
    """
    command = ["python", "-m", "midway_hub.training", record.config.get("kind", "pretrain")]
    recipe = record.recipe
    try:
        wanted = load(recipe, ()).to_dict() if load else None
    except (ValueError, OSError):
        wanted = None
    if wanted is None:
        return f"{shlex.join(command)} config.yaml  # from the run directory"
    settings = flatten(record.config)
    changed = [key for key in differences(wanted, record.config) if key in settings.keys() - {"recipe", "description"}]
    return shlex.join([*command, recipe, *(f"{key}={_value(key, settings[key])}" for key in changed)])


def _value(key: str, value: Any) -> str:
    if not isinstance(value, str):
        return json.dumps(value)
    return "PATH" if key.endswith(("path", "images", "labels", "root")) or ".roots." in key else value
