"""The commands for checkpoints: `list`, `info`, `download`, `convert`, `verify`, `export` and `publish`."""

import re
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer import Argument, Option

from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.options import CacheDir, Json, Name, Offline, Revision
from midway_hub.cli.results import show
from midway_hub.registry import (
    DEFAULT_CHECKPOINT,
    ENCODERS,
    FLOW_MODEL,
    HEAD_TASKS,
    PREDECESSORS,
    RECOMMENDED,
    TOYS,
    RegistryEntry,
    get_entry,
    list_heads,
    list_models,
)
from midway_hub.registry.names import COMPLETED, NON_COMMERCIAL

if TYPE_CHECKING:
    from midway_hub.models.config import MidwayConfig
    from midway_hub.models.storage.sharing.cards import Description, Weights

EXCERPT = 12  # lines of a model card that are shown
DEFAULT_NOTES = {DEFAULT_CHECKPOINT: "The default of all tasks but flow.", FLOW_MODEL: "The default of flow."}


def list_(
    pattern: Annotated[str, Argument(help="Show only names that match this pattern, such as '*vits*'.")] = "*",
    task: Annotated[
        str | None, Option(help="Show only checkpoints for a task: features, motion, flow or segmentation.")
    ] = None,
    as_json: Json = False,
) -> None:
    """List the available checkpoints.

    `midway-hub info NAME` shows the details of one.

    Examples:
      midway-hub list --task flow
      midway-hub list '*vits*'
    """

    entries = [get_entry(name) for name in list_models(pattern, task=task)]
    if as_json:
        keys = ("name", "summary", "task", "licence", "bundled", "trained")
        console.print_json([{key: getattr(entry, key) for key in keys} for entry in entries])
        return

    names = [entry.name for entry in entries]
    in_table = [name for name in dict.fromkeys([*RECOMMENDED, *COMPLETED.values()]) if name in names]
    heading = "Recommended checkpoints, and the authors'"
    if pattern != "*" or task is not None:
        in_table += [name for name in names if name not in in_table]
        heading = "Checkpoints"
    rows = [
        (
            "\n".join(dict.fromkeys([entry.torch_hub or entry.name, entry.name])),
            entry.licence,
            f"{entry.summary} {DEFAULT_NOTES.get(entry.name, '')}".strip(),
        )
        for entry in map(get_entry, in_table)
    ]
    if rows:
        console.table(heading, ("name", "licence", "summary"), rows)
    if not names:
        console.say(f"No checkpoint matches {pattern!r}.")

    groups = {
        "More checkpoints": [name for name in names if name not in (*in_table, *PREDECESSORS, *TOYS)],
        "Predecessors": [name for name in names if name in PREDECESSORS],
        "Toys, for tests": [name for name in names if name in TOYS],
        "Heads (for attach_head)": list_heads(pattern, task=task),
    }
    for title, group in groups.items():
        if group:
            console.say(f"{title}: {', '.join(name + '*' * (name in NON_COMMERCIAL) for name in group)}")
    console.say(f"External encoders (features only): {', '.join(ENCODERS)}, timm:NAME, transformers:ID")

    if any(name in NON_COMMERCIAL for group in groups.values() for name in group):
        console.say("* Some of its training images allow only non-commercial use.")


def info(
    name: Name, revision: Revision = None, cache_dir: CacheDir = None, offline: Offline = False, as_json: Json = False
) -> None:
    """Show a checkpoint's model card or architecture.

    The weights are not loaded.

    Examples:
      midway-hub info midway_dinov2_v3
      midway-hub info path/to/checkpoint
    """
    from midway_hub.hub.sources import locate
    from midway_hub.models.storage.sharing.cards import card_of, describe

    location = locate(name, revision, cache_dir=cache_dir, local_files_only=offline)
    if isinstance(location, RegistryEntry):
        if as_json:
            console.print_json(asdict(location))
        else:
            console.markdown(card_of(location.name))
        return
    description = describe(location, cache_dir)
    if as_json:
        config = description.config if isinstance(description.config, dict) else description.config.to_dict()
        console.print_json({**asdict(description), "config": config})
        return
    console.facts(_described(description), title=description.source)
    if description.card:
        console.say("")
        console.markdown(excerpt(description.card))


def _described(found: Description) -> dict[str, Any]:
    from midway_hub.models.storage.sharing.cards import head_facts

    config = found.config
    if isinstance(config, dict):
        return {**head_facts(config), "weights": _weights(found.weights)}

    facts: dict[str, Any] = {
        "encoder": _encoder(config),
        "networks": "one encoder for source and target frames"
        if config.has_one_encoder
        else "student and teacher (EMA)",
        "dynamics": "none (encoder only)",
        **_heads(config),
        "weights": _weights(found.weights),
        "processor": "not specified; the defaults of MidwayImageProcessor apply",
        "files": sorted(path.name for path in found.directory.iterdir() if path.is_file()),
    }
    if config.dynamics:
        levels = ", ".join(map(str, config.levels))
        facts["dynamics"] = f"levels {levels}; {config.num_motion_tokens} motion tokens of width {config.motion_dim}"
    if found.processor is not None:
        shown = ("fit", "size", "multiple", "image_mean", "image_std", "resample")
        values = {name: found.processor.get(name) for name in shown}
        facts["processor"] = ", ".join(f"{name} {value}" for name, value in values.items() if value is not None)
    history = {"converted from": found.origin, "commit": found.commit}
    return facts | {name: value for name, value in history.items() if value}


def _weights(weights: Weights | None) -> str:
    if weights is None:
        return "not downloaded; run `midway-hub download` to fetch them"
    megabytes = sum(weights.files.values()) / 1e6
    return f"{weights.parameters:,} parameters, {' and '.join(weights.dtypes)}, {megabytes:.1f} MB"


def _encoder(config: MidwayConfig) -> str:
    from midway_hub.models.encoders.config import FrozenEncoderConfig

    patches = f"patches of {config.patch_size}×{config.patch_size} pixels"
    if config.encoder is None:
        side = config.encoder_grid_size * config.patch_size
        return (
            f"width {config.embed_dim}, {config.depth} blocks of {config.num_heads} heads, {patches}, "
            f"position embeddings for {side}×{side} pixels"
        )
    frozen = FrozenEncoderConfig.of(config.encoder)
    sizes = f"width {config.embed_dim}, {config.depth} blocks, {patches}"
    return f"{frozen}, frozen, not in this folder unless it was finetuned: {sizes}, sha256 {frozen.sha256}"


def _heads(config: MidwayConfig) -> dict[str, str]:
    heads = {task: head.describe() for task, head in config.head_configs.items()}
    heads |= dict.fromkeys(getattr(config, "stale_heads", ()), "unusable, since the encoder was finetuned without it")
    return {f"{task} head": heads.get(task, "none") for task in HEAD_TASKS}


def excerpt(card: str) -> str:
    """Return the first lines of a model card, without its YAML header and comments."""
    body = card.split("---\n", 2)[-1] if card.startswith("---\n") else card
    lines = re.sub(r"<!--.*?-->\n?", "", body, flags=re.DOTALL).strip().splitlines()
    shown = "\n".join(lines[:EXCERPT])
    if shown.count("```") % 2:  # the excerpt ends inside a code block
        shown = shown[: shown.rindex("```")].rstrip()
    return shown + (f"\n\n(see README.md for all {len(lines)} lines)" if len(lines) > EXCERPT else "") + "\n"


def download(name: Name, revision: Revision = None, cache_dir: CacheDir = None, as_json: Json = False) -> None:
    """Download a model for offline use.

    Accepts every name that --model accepts, and verifies the checksums.

    Examples:
      midway-hub download midway_dinov2_v3
    """
    from midway_hub.cli.prefetch import prefetch

    with console.download_lines():
        facts = prefetch(name, revision=revision, cache_dir=cache_dir)
    console.facts(facts, as_json=as_json)


def convert(
    file: Annotated[Path, Argument(help="A .pth checkpoint of the paper's authors, or a pickled network or result.")],
    folder: Annotated[Path | None, Argument(help="Same as -o.")] = None,
    out: Annotated[
        Path | None,
        opt.out_option("Folder for a checkpoint, or .npz file for results.", default="named after FILE"),
    ] = None,
    overwrite: Annotated[bool, Option("--overwrite", help="Replace an earlier conversion.")] = False,
    keep_heads: Annotated[bool, Option("--keep-heads", help="Keep the DINO head, to continue pretraining.")] = False,
    as_json: Json = False,
) -> None:
    """Convert a pickle to safetensors or .npz.

    It takes the authors' .pth files, and a MidwayNetwork, a MidwayBackbone or results that any release of this package
    has pickled. No pickled code is executed.

    Examples:
      midway-hub convert midway-bdd-vit-s-ep300.pth -o vits
      midway-hub convert flow.pickle -o flow.npz
    """
    from midway_hub.checkpoints.pickles import convert_pickle
    from midway_hub.migrations.pickles import is_own_pickle
    from midway_hub.models.storage.conversion.convert import convert_checkpoint
    from midway_hub.models.storage.sharing.cards import write_model_card

    if folder is not None and out is not None:
        raise ValueError(f"got two output folders, {folder} and -o {out}; give only one")
    if is_own_pickle(file.expanduser()):
        console.facts(convert_pickle(file.expanduser(), out or folder, overwrite=overwrite), as_json=as_json)
        return

    out = out or folder or Path(file.stem)
    report = convert_checkpoint(file, out, overwrite=overwrite, keep_heads=keep_heads)
    write_model_card(out)
    facts = {
        "folder": str(out),
        "architecture": f"width {report.config.embed_dim}, motion width {report.config.motion_dim}"
        + ("" if report.config.dynamics else " (encoder only, no dynamics)"),
        "parameters": report.parameters,
        "tensors converted": len(report.mapped),
        "left out": len(report.dropped),
        "head counts from": report.heads,
    } | ({"heads of pretraining": f"{len(report.kept_heads)} tensors in heads.safetensors"} if keep_heads else {})
    console.facts(facts, as_json=as_json)


def verify(
    name: Name,
    revision: Revision = None,
    cache_dir: CacheDir = None,
    offline: Offline = False,
    as_json: Json = False,
    device: Annotated[str, Option(help="cpu, cuda, cuda:1 or mps.")] = "cpu",
    motion: Annotated[
        bool, Option("--motion", help="Also check on the sample clip that the dynamics predict motion.")
    ] = False,
) -> None:
    """Check that a checkpoint is intact and runs correctly here.

    Checks the checksum, the keys, that the weights are finite, several frame sizes, and the reference outputs.

    Examples:
      midway-hub verify midway_dinov2_v3
      midway-hub verify midway_vits --motion
    """
    from midway_hub.checkpoints.verify import verify as run_checks

    checks = run_checks(
        name, revision=revision, cache_dir=cache_dir, local_files_only=offline, device=device, motion=motion
    )
    if as_json:
        console.print_json([asdict(check) for check in checks])
    else:
        words = {True: "ok", False: "FAILED", None: "skipped"}
        rows = [(check.name, words[check.passed], check.detail) for check in checks]
        console.table(name, ("check", "result", "detail"), rows)
    if any(check.passed is False for check in checks):
        raise typer.Exit(1)


def export(
    model: Annotated[
        str,
        Argument(autocompletion=opt.complete_name, callback=opt.keep_default, help=f"Checkpoint: {opt.CHECKPOINT}."),
    ] = DEFAULT_CHECKPOINT,
    out: Annotated[Path | None, opt.out_option("Output file.", default="MODEL-PART.onnx")] = None,
    part: Annotated[str, Option(help="Part to export: encoder, motion, flow or segmentation.")] = "encoder",
    format: Annotated[
        str | None, Option(help="onnx, openvino or torch-export.", show_default="from the extension of -o")
    ] = None,
    size: Annotated[str | None, Option(help="Size of your frames, as HEIGHTxWIDTH.", show_default="dynamic")] = None,
    int8: Annotated[
        bool, Option("--int8", help="Quantise the weights to 8 bits: smaller, less accurate. ONNX only.")
    ] = False,
    offline: Offline = False,
    as_json: Json = False,
    classes: opt.ClassNames = None,
) -> None:
    """Export a model to ONNX, OpenVINO or torch.export.

    The exported model's outputs are compared with PyTorch's. Run it with midway_hub.export.runtime.load(FILE), which
    needs no torch for ONNX and OpenVINO.

    Examples:
      midway-hub export midway_pico_flow_v3 --part flow --size 480x640
      midway-hub export midway_dinov2_v3 --part segmentation --size 720x1280
      midway-hub export midway_vits_bdd100k -o encoder.onnx --size 480x640
    """
    from midway_hub.export.runtime import FORMATS, format_of

    if format is not None and format not in FORMATS:
        raise ValueError(f"--format must be one of {', '.join(FORMATS)}, got {format!r}")
    path = out or Path(f"{Path(model).name}-{part}{FORMATS[format or 'onnx']}")
    if format not in (None, format_of(path)):
        raise ValueError(f"{path} has the extension of {format_of(path)}, but --format is {format}; change one")
    sides = None if size is None else opt.size_of(size, "--size must be HEIGHTxWIDTH in pixels, such as 480x640")
    selection = opt.classes_of(classes)
    if selection is not None and part != "segmentation":
        raise ValueError(f"--classes applies only to --part segmentation, got --part {part}")
    from midway_hub.export.writing import export_part
    from midway_hub.inference.core.file_guards import keeping_user_files
    from midway_hub.models.storage.heads.default_heads import attach_default_head
    from midway_hub.models.storage.heads.own_classes import select_classes

    net = opt.load_network(model, dtype="float32", device="cpu", offline=offline)
    if part in HEAD_TASKS:
        attach_default_head(net, part, warn=console.warning)
    if selection is not None:
        select_classes(net, selection)
    with keeping_user_files(None if out else path), console.step_bars() as bars:
        facts = export_part(net, path, part=part, size=sides, int8=int8, source=model, progress=bars)
    show({"model": model, **facts}, as_json=as_json)


def publish(
    organisation: Annotated[str, Argument(help="The organisation or user on the Hugging Face Hub.")],
    private: Annotated[bool, Option("--private", help="Make new repositories private.")] = False,
    as_json: Json = False,
    skip_superseded: Annotated[
        bool, Option("--skip-superseded", help="Leave out the toys and the predecessors.")
    ] = False,
) -> None:
    """Upload this project's checkpoints to the Hub (for maintainers).

    Each goes to ORGANISATION/NAME with its card. So do the authors' checkpoints, converted to safetensors and with
    their credit, and those that `midway-hub train complete` has completed here. Repositories that are up to date get
    no commit. Log in first with `hf auth login`, or set HF_TOKEN.

    Examples:
      midway-hub publish my-org --skip-superseded
    """
    from midway_hub.checkpoints.publishing import publish as publish_all

    publications = []
    for publication in publish_all(organisation, private=private or None, superseded=not skip_superseded):
        publications.append(asdict(publication))
        if not as_json:
            console.say(f"{publication.repo_id}: {'uploaded' if publication.changed else 'up to date'}")
    if as_json:
        console.print_json(publications)
