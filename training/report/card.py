"""The model card of exported weights: how they were trained, on what, and the command that repeats it."""

import hashlib
import json
import math
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from midway_hub.hub.cards import CARD, card_header, encoder_note, made_from
from midway_hub.hub.markdown import markdown_block, markdown_code, markdown_table, markdown_text
from midway_hub.media.files import differences
from midway_hub.training.recipes.configuration import Configuration
from midway_hub.training.report.record import RunRecord, flatten

LoadRecipe = Callable[[str, Sequence[str]], Configuration]
"""From a recipe and dotted overrides to the configuration of a run of one kind."""

_TAGS = ["midway", "video", "self-supervised-learning", "vision-transformer"]
_ARCHITECTURE = (
    *("timm", "output_stride", "embed_dim", "depth", "num_heads", "dynamics", "motion_dim", "num_motion_tokens"),
    *("levels", "patch_size", "image_size", "positions", "num_registers"),
)
_OF_OWN_ENCODERS = ("num_heads", "positions", "num_registers")
"""What says nothing of a network on somebody else's encoder."""

_LISTS = ("photographs", "mixture", "mixture_photographs")  # of a fingerprint; too long to print, so they are counted

_NO_RESULTS = ("epoch", "time", "seconds", "per_second", "wait", "memory", "grad", "learning_rate", "decay", "momentum")


@dataclass(frozen=True)
class StageFacts:
    """What a card says about one stage of a chain."""

    name: str
    recipe: str
    description: str
    start: str  # the stage or checkpoint whose weights it starts from
    record: RunRecord | None  # None for a stage that only makes data


@dataclass(frozen=True)
class ChainFacts:
    """What a card says about the chain that made a checkpoint."""

    recipe: str
    description: str
    stages: Sequence[StageFacts]
    inputs: Sequence[tuple[str, str, str]]  # name, path and description of each folder of data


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
    """Write the model card of the network that a run made and that is saved in `folder`.

    `step` is that of the weights. Where they are the best of the run, `best` has the `name` of the number that says so
    and its `value`. With `chain`, the card describes every stage, of which `record` is the last.
    """
    config = json.loads((folder / "config.json").read_text(encoding="utf-8"))
    records = [record] if chain is None else [stage.record for stage in chain.stages if stage.record]
    origins = [each.origin for each in records if each.origin.get("licence")]
    base_model = next(filter(None, (each.origin.get("repo_id") for each in records)), None)
    omitted = _OF_OWN_ENCODERS if config.get("encoder") else ()
    architecture = [(name, config[name]) for name in _ARCHITECTURE if name in config and name not in omitted]
    versions = [(package, version) for package, version in record.versions.items() if version is not None]
    sections = [
        card_header(license=licence, base_model=base_model, tags=_TAGS),
        f"# {markdown_text(name)}",
        _summary(record, step, best) if chain is None else _chain_summary(chain),
        _loading(config.get("model_type")),
        encoder_note(config),
        "## Architecture\n\n" + markdown_table(("property", "value"), architecture),
        f"## Reproducing\n\n{markdown_block(command)}",
        *(_run_sections(record, step, "##") if chain is None else _chain_sections(chain)),
        "## Versions\n\n" + markdown_table(("package", "version"), versions or [("all", "unknown")]),
        "## Licence",
        f"Weights: {markdown_text(licence)}." if licence else "No licence was stated for these weights.",
        *dict.fromkeys(made_from(origin["name"], origin["licence"], origin.get("citation")) for origin in origins),
        "## Not measured\n\nThese weights have not been evaluated beyond the metrics above. They are not intended "
        "for decisions that affect people's safety or rights, or for identifying people.",
    ]
    card = folder / CARD
    card.write_text("\n\n".join(filter(None, sections)) + "\n", encoding="utf-8")
    return card


def _run_sections(record: RunRecord, step: int, heading: str) -> list[str]:
    return [
        f"{heading} Training\n\n" + markdown_table(("property", "value"), record.facts(step).items()),
        f"{heading} Data\n\n" + markdown_table(("property", "value"), _data(record.data)),
        f"{heading} Measured\n\n" + _measured(record, step),
    ]


def _chain_summary(chain: ChainFacts) -> str:
    description = f": {markdown_text(chain.description)}" if chain.description else ""
    return f"A network made by the stages of the recipe {markdown_code(chain.recipe)}{description}."


def _chain_sections(chain: ChainFacts) -> Iterator[str]:
    if chain.inputs:
        yield "## Inputs\n\n" + markdown_table(("name", "path", "contents"), chain.inputs)
    rows = [(stage.name, stage.recipe, stage.start, stage.description) for stage in chain.stages]
    yield "## Stages\n\n" + markdown_table(("stage", "recipe", "starts from", "makes"), rows)
    for stage in chain.stages:
        if stage.record is not None:
            yield f"## Stage {markdown_code(stage.name)}"
            yield from _run_sections(stage.record, stage.record.step, "###")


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
    for name, value in fingerprint.items():
        if name in _LISTS:
            yield name, len(value)
        elif value != "" and not isinstance(value, Mapping):
            yield name, value
    canonical = json.dumps(fingerprint, sort_keys=True).encode()
    yield "fingerprint sha256", hashlib.sha256(canonical).hexdigest() if fingerprint else "unknown"
    yield "rejected files", len(data.get("rejected", ()))


def _measured(record: RunRecord, step: int) -> str:
    rows = []
    for metric, values in record.series.items():
        logged = [(v, at) for at, v in zip(record.steps, values, strict=True) if at <= step and math.isfinite(v)]
        if logged and not any(word in metric for word in _NO_RESULTS):
            rows.append((metric, f"{logged[-1][0]:.5g}", f"{logged[-1][1]:,}"))
    if not rows:
        return "Nothing was logged up to this step."
    text = "The last values logged up to the exported step; training losses are averaged over the logging interval."
    return f"{text}\n\n" + markdown_table(("metric", "value", "step"), rows)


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
