"""The model card of exported weights: how and on what data they were trained, and the command to reproduce them."""

import hashlib
import json
import math
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from midway_hub._utils.files.changes import differences, flatten
from midway_hub._utils.files.json import load_json
from midway_hub._utils.files.redaction import without_folders
from midway_hub.hub.credits import merged, read_credits
from midway_hub.models.storage.sharing.cards import CARD, card_header, credit_lines, encoder_note
from midway_hub.models.storage.sharing.markdown import markdown_block, markdown_code, markdown_table, markdown_text
from midway_hub.training.recipes import command_of
from midway_hub.training.recipes.configuration import Configuration
from midway_hub.training.report.record import RunRecord

LoadRecipe = Callable[[str, Sequence[str]], Configuration]
"""Loads the configuration for one kind of run from a recipe name and dotted overrides."""

_TAGS = ["midway", "video", "self-supervised-learning", "vision-transformer"]

_ARCHITECTURE_KEYS = (
    "timm",
    "output_stride",
    "embed_dim",
    "depth",
    "num_heads",
    "dynamics",
    "motion_dim",
    "num_motion_tokens",
    "levels",
    "patch_size",
    "image_size",
    "positions",
    "num_registers",
)
"""The keys of config.json that the card lists."""

_BUILTIN_ENCODER_KEYS = ("num_heads", "positions", "num_registers")
"""Keys that are omitted for a network with an external encoder, because they do not apply to it."""

_COUNTED_KEYS = ("photographs", "mixture", "mixture_photographs")
"""Entries of the data fingerprint that are too long to print, so that only their length is shown."""

_EXCLUDED_METRICS = (
    "epoch",
    "time",
    "seconds",
    "per_second",
    "wait",
    "memory",
    "grad",
    "learning_rate",
    "decay",
    "momentum",
)
"""A metric whose name contains one of these is not a result, and is left out of the card."""


@dataclass(frozen=True)
class StageFacts:
    """The description of one stage of a chain, for the model card."""

    name: str
    recipe: str
    description: str
    start: str  # the stage or checkpoint whose weights it starts from
    record: RunRecord | None  # None for a stage that only generates data


@dataclass(frozen=True)
class ChainFacts:
    """The description of the chain of training stages that produced a checkpoint, for the model card."""

    recipe: str
    description: str
    stages: Sequence[StageFacts]
    inputs: Sequence[tuple[str, str, str]]  # name, path and description of each data folder
    notes: str = ""  # Markdown


def write_card(
    folder: Path,
    record: RunRecord,
    *,
    step: int,
    licence: str | None,
    name: str,
    command: str,
    best: Mapping[str, Any] | None = None,
    chain: ChainFacts | None = None,
) -> Path:
    """Write the model card of an exported network.

    Args:
        folder: The exported network, which must contain its config.json.
        record: The run that trained it.
        step: The optimizer step of the weights.
        name: The card's title.
        command: The command that reproduces the weights.
        best: If these are the run's best weights, the `name` and `value` of the metric that selected them.
        chain: The chain whose last stage is `record`. The card then describes every stage.

    Returns:
        The path of the card.
    """
    config = load_json((folder / "config.json").read_text(encoding="utf-8"))

    # Credit the weights from which the run, or any stage of the chain, started
    records = [record] if chain is None else [stage.record for stage in chain.stages if stage.record]
    origins = merged(*(run.origins for run in records), read_credits(folder))
    base_model = next(filter(None, (run.origin.get("repo_id") for run in records)), None)

    omitted = _BUILTIN_ENCODER_KEYS if config.get("encoder") else ()
    architecture = [(key, config[key]) for key in _ARCHITECTURE_KEYS if key in config and key not in omitted]
    versions = [(package, version) for package, version in record.versions.items() if version is not None]

    sections = [
        card_header(license=licence, base_model=base_model, tags=_TAGS),
        f"# {markdown_text(name)}",
        _run_summary(record, step, best) if chain is None else _chain_summary(chain),
        _loading_section(config.get("model_type")),
        encoder_note(config, folder),
        "## Architecture\n\n" + markdown_table(("property", "value"), architecture),
        f"## Reproducing\n\n{markdown_block(command)}",
        *(_run_sections(record, step, "##") if chain is None else _chain_sections(chain)),
        "## Versions\n\n" + markdown_table(("package", "version"), versions or [("all", "unknown")]),
        "## Licence",
        f"Weights: {markdown_text(licence)}." if licence else "No licence was stated for these weights.",
        *dict.fromkeys(credit_lines(origins)),
        "## Not measured\n\nThese weights have not been evaluated beyond the metrics above. They are not intended "
        "for decisions that affect people's safety or rights, or for identifying people.",
    ]
    card = folder / CARD
    card.write_text("\n\n".join(filter(None, sections)) + "\n", encoding="utf-8")
    return card


def _run_sections(record: RunRecord, step: int, heading: str) -> list[str]:
    """Return the sections on training, data and metrics; `heading` is their Markdown prefix, such as `##`."""
    return [
        f"{heading} Training\n\n" + markdown_table(("property", "value"), record.facts(step).items()),
        f"{heading} Data\n\n" + markdown_table(("property", "value"), _data_rows(record.data)),
        f"{heading} Measured\n\n" + _format_metrics(record, step),
    ]


def _chain_summary(chain: ChainFacts) -> str:
    description = f": {markdown_text(chain.description)}" if chain.description else ""
    summary = f"A network made by the stages of the recipe {markdown_code(chain.recipe)}{description}."
    return f"{summary}\n\n{chain.notes}".strip()


def _chain_sections(chain: ChainFacts) -> Iterator[str]:
    if chain.inputs:
        yield "## Inputs\n\n" + markdown_table(("name", "path", "contents"), chain.inputs)
    rows = [(stage.name, stage.recipe, stage.start, stage.description) for stage in chain.stages]
    yield "## Stages\n\n" + markdown_table(("stage", "recipe", "starts from", "makes"), rows)
    for stage in chain.stages:
        if stage.record is not None:
            yield f"## Stage {markdown_code(stage.name)}"
            yield from _run_sections(stage.record, stage.record.step, "###")


def _run_summary(record: RunRecord, step: int, best: Mapping[str, Any] | None) -> str:
    """Return the opening paragraph, with a note if the weights are not those at the end of the run."""
    text = f"{_describe_training(record)}, using the recipe {markdown_code(record.recipe)}."
    total = f" of {record.length:,} steps" if record.length else " steps"
    progress = f"These are the weights after {step:,}{total}"
    if best is not None:
        return (
            f"{text}\n\n> **Best weights of the run, not the last.** {progress}, selected for their "
            f"{markdown_code(best['name'])} of {best['value']:.5g}, which makes that figure optimistic."
        )
    if record.length and step < record.length:
        return f"{text}\n\n> **Intermediate checkpoint.** {progress}."
    return text


def _describe_training(record: RunRecord) -> str:
    """Describe the task and the initial weights in one clause."""
    kind = record.config.get("kind", "pretrain")
    weights = record.setting("start", "weights")
    weights_name = markdown_code(Path(weights).name or weights) if weights else None

    if kind == "pretrain":
        continued = f", continuing from {weights_name}" if weights_name else ""
        method = markdown_code(record.setting("method", "name"))
        return f"A network pretrained on video without labels, with {method}{continued}"
    if kind == "segment_motion":
        start = weights_name or "an untrained encoder"
        return f"A moving-object segmenter, trained on the optical flow of unlabelled videos, starting from {start}"
    if kind == "moving_objects":
        return (
            f"{weights_name} with a segmentation head that marks moving things in single images, trained on the "
            "optical flow of unlabelled videos"
        )
    head = {"flow": "an optical flow head", "segmentation": "a segmentation head"}[kind]
    trained = "only the head" if record.setting("start", "freeze") else "the whole network"
    return f"A network with {head}, finetuned ({trained}) from {weights_name or 'an untrained network'}"


def _loading_section(model_type: str) -> str:
    if model_type == "midway_motion_segmenter":
        return "## Loading\n\n```bash\nmidway-hub segment-motion VIDEO --model path/to/this/folder\n```"
    name = "MidwayNetwork" if model_type == "midway" else "load_encoder"
    call = "MidwayNetwork.from_pretrained" if model_type == "midway" else "load_encoder"
    return f'## Loading\n\n```python\nfrom midway_hub import {name}\n\nnet = {call}("path/to/this/folder")\n```'


def _data_rows(data: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the table rows that summarise a run's data.json."""
    fingerprint = data.get("fingerprint", {})
    for name, value in fingerprint.items():
        if name in _COUNTED_KEYS:
            yield name, len(value)
        elif value != "" and not isinstance(value, Mapping):
            yield name, value
    canonical = json.dumps(fingerprint, sort_keys=True).encode()
    yield "fingerprint sha256", hashlib.sha256(canonical).hexdigest() if fingerprint else "unknown"
    yield "rejected files", len(data.get("rejected", ()))


def _format_metrics(record: RunRecord, step: int) -> str:
    """Tabulate the last finite value of each metric that was logged up to `step`."""
    rows = []
    for metric, values in record.series.items():
        logged = [
            (logged_step, value)
            for logged_step, value in zip(record.steps, values, strict=True)
            if logged_step <= step and math.isfinite(value)
        ]
        if logged and not any(word in metric for word in _EXCLUDED_METRICS):
            last_step, last_value = logged[-1]
            rows.append((metric, f"{last_value:.5g}", f"{last_step:,}"))
    if not rows:
        return "Nothing was logged up to this step."
    text = "The last values logged up to the exported step; training losses are averaged over the logging interval."
    return f"{text}\n\n" + markdown_table(("metric", "value", "step"), rows)


def reproduction_command(record: RunRecord, load: LoadRecipe | None = None) -> str:
    """Build the command that reproduces a run: its recipe, and an override for every setting that differs from it.

    Data paths are replaced by the placeholder `PATH`. Without `load`, or if the recipe can no longer be loaded, the
    command refers to the run's `config.yaml` instead.
    """
    command = ["python", "-m", "midway_hub.training", command_of(record.kind)]
    try:
        recipe_config = load(record.config.get("recipe") or record.recipe, ()).to_dict() if load else None
    except ValueError, OSError:
        recipe_config = None
    if recipe_config is None:
        return f"{shlex.join(command)} config.yaml  # from the run directory"

    settings = flatten(record.config)
    overridable = settings.keys() - {"recipe", "description"}
    changed = [key for key in differences(recipe_config, record.config) if key in overridable]
    overrides = [f"{key}={_format_override(key, settings[key], record.class_names)}" for key in changed]
    return shlex.join([*command, record.recipe, *overrides])


def _format_override(key: str, value: Any, class_names: set[str]) -> str:
    if not isinstance(value, str):
        return json.dumps(without_folders(value, keep=class_names))
    is_path = key.endswith(("path", "images", "labels", "root")) or ".roots." in key
    return "PATH" if is_path else without_folders(value)
