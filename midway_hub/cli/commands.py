"""The `midway-hub` command line; this module holds the commands for checkpoints, the pages and training."""

from __future__ import annotations

import atexit
import gc
import os
import re
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer import Argument, Option

from midway_hub import _console as console
from midway_hub._version import __version__
from midway_hub.cli import analysis, exploring, files, tracking
from midway_hub.cli.options import CacheDir, Device, FlowNetwork, Json, Model, Name, Offline, Revision
from midway_hub.registry import FLOW_MODEL, HEAD_TASKS

if TYPE_CHECKING:
    from midway_hub.config import MidwayConfig
    from midway_hub.hub.cards import Description, Weights

app = typer.Typer(
    name="midway-hub",
    no_args_is_help=True,
    help="Features, motion and optical flow of videos with the Midway Network.",
    epilog="Start with: midway-hub demo VIDEO",
)


def _print_version(wanted: bool) -> None:
    if wanted:
        typer.echo(__version__)
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool, Option("--version", help="Print the version and exit.", is_eager=True, callback=_print_version)
    ] = False,
) -> None:
    """Features, motion and optical flow of videos with the Midway Network."""


# -- pages -------------------------------------------------------------------------------------------------------------
_page = console.command(app, panel="Start here")


@_page
def demo(
    video: Annotated[Path | None, Argument(help="A video; default: the sample clip.")] = None,
    out: Annotated[Path, Option("--out", "-o", help="Folder for index.html, videos and pictures.")] = Path(
        "midway-demo"
    ),
    model: Model = FLOW_MODEL,
    device: Device = None,
    frames: Annotated[int, Option(help="Number of frames whose features are shown.")] = 6,
    as_json: Json = False,
) -> None:
    """Write a page about a clip: optical flow, point tracks, correspondence and features."""
    from midway_hub.app.demo import run_demo
    from midway_hub.apply import choose_device

    chosen = str(choose_device(device))
    with console.step_bars() as progress:
        page = run_demo(video, out=out, model=model, device=chosen, frames=frames, progress=progress)
    console.facts({"open": str(page.absolute())}, as_json=as_json)


def app_(
    host: Annotated[str, Option(help="Address to listen on; 0.0.0.0 admits other machines.")] = "127.0.0.1",
    port: Annotated[int, Option(help="Port to listen on.")] = 7860,
    share: Annotated[bool, Option("--share", help="Create a public link through Gradio's tunnel.")] = False,
    max_mb: Annotated[float, Option(help="Maximum size of an upload in megabytes.")] = 100,
    max_seconds: Annotated[float, Option(help="Maximum length of a video in seconds.")] = 60,
    open_: Annotated[bool, Option("--open/--no-open", help="Open the page in the browser.")] = True,
    *,
    net: FlowNetwork,
) -> None:
    """Open an interactive page in the browser: flow, tracks, correspondence and features of your clips.

    It serves this machine only unless told otherwise, and deletes uploads.
    """
    from midway_hub.app.clips import Limits
    from midway_hub.app.server import is_loopback
    from midway_hub.app.session import PageOptions
    from midway_hub.apply import choose_device

    for name, value in (("--max-mb", max_mb), ("--max-seconds", max_seconds)):
        if value <= 0:
            raise ValueError(f"{name} must be above 0, got {value:g}")
    options = PageOptions(
        model=net.model,
        device=choose_device(net.device),
        offline=net.offline,
        any_model=is_loopback(host) and not share,
        limits=Limits(max_mb, max_seconds),
    )
    exploring.serve_page(options, host=host, port=port, share=share, open_browser=open_)


app_.__name__ = "app"
_page(app_)
_page(exploring.live)


@_page
def doctor(as_json: Json = False) -> None:
    """Check this installation: versions, devices, video readers, cache, and advice where something is wrong."""
    from midway_hub.doctor import examine

    found = examine()
    if as_json:
        console.print_json(found)
        return
    for section in ("versions", "devices", "readers", "cache", "would_use"):
        console.facts(found[section], title=section.replace("_", " "))
    for sentence in found["advice"]:
        console.warning(sentence)


# -- commands of other modules -----------------------------------------------------------------------------------------
_PANELS = {
    "Images and videos": (
        *(files.flow, tracking.track, files.features, files.motion, files.segment, files.propagate),
        exploring.segment_motion,
    ),
    "Inside the network": (analysis.perturb, analysis.pca, analysis.trajectories, analysis.audit),
    "Video collections": (exploring.index, exploring.search, exploring.curate),
    "Training on one video": (exploring.adapt_flow, exploring.fit_video),
}
for _panel, _functions in _PANELS.items():
    for _function in _functions:
        console.command(app, panel=_panel)(_function)

# -- checkpoints -------------------------------------------------------------------------------------------------------
_checkpoint = console.command(app, panel="Checkpoints")


def list_(
    pattern: Annotated[str, Argument(help="Shell pattern, such as '*vits*'.")] = "*",
    task: Annotated[str | None, Option(help="features, motion, flow or segmentation.")] = None,
    as_json: Json = False,
) -> None:
    """List the named checkpoints."""
    from midway_hub.registry import ENCODERS, get_entry, list_heads, list_models

    entries = [get_entry(name) for name in list_models(pattern, task=task)]
    if as_json:
        keys = ("name", "summary", "task", "licence", "bundled", "trained")
        console.print_json([{key: getattr(entry, key) for key in keys} for entry in entries])
        return
    rows = [(entry.name, ", ".join(entry.task), entry.licence, entry.summary) for entry in entries]
    console.table("Checkpoints", ("name", "tasks", "licence", "summary"), rows)
    if heads := list_heads(pattern, task=task):
        console.say(f"Heads, for attach_head: {', '.join(heads)}")
    console.say(f"Encoders of other libraries, for features: {', '.join(ENCODERS)}, timm:NAME, transformers:ID")


list_.__name__ = "list"
_checkpoint(list_)


@_checkpoint
def info(
    name: Name, revision: Revision = None, cache_dir: CacheDir = None, offline: Offline = False, as_json: Json = False
) -> None:
    """Show a checkpoint's model card, or the architecture of one without a card; weights are not loaded."""
    from midway_hub.hub.cards import card_of, describe
    from midway_hub.hub.resolution import Registered, locate

    place = locate(name, revision, cache_dir, offline)
    if isinstance(place, Registered):
        if as_json:
            console.print_json(asdict(place.entry))
        else:
            console.markdown(card_of(place.entry.name))
        return
    found = describe(place, cache_dir)
    if as_json:
        config = found.config if isinstance(found.config, dict) else found.config.to_dict()
        console.print_json({**asdict(found), "config": config})
        return
    console.facts(_described(found), title=found.source)
    if found.card:
        console.say("")
        console.markdown(excerpt(found.card))


EXCERPT = 12  # lines of a card that are shown


def _described(found: Description) -> dict[str, Any]:
    from midway_hub.hub.cards import head_facts

    config = found.config
    if isinstance(config, dict):
        return {**head_facts(config), "weights": _weights(found.weights)}

    facts: dict[str, Any] = {
        "encoder": _encoder(config),
        "networks": "one encoder for source and target frames"
        if config.has_one_encoder
        else "student and teacher (EMA)",
        "dynamics": "none: an encoder alone",
        **_heads(config),
        "weights": _weights(found.weights),
        "processor": "does not say how frames are fitted and normalised: the defaults of MidwayImageProcessor",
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
        return "not downloaded: `midway-hub download` fetches them"
    megabytes = sum(weights.files.values()) / 1e6
    return f"{weights.parameters:,} parameters, {' and '.join(weights.dtypes)}, {megabytes:.1f} MB"


def _encoder(config: MidwayConfig) -> str:
    from midway_hub.models.encoders.config import FrozenEncoderConfig

    patches = f"patches of {config.patch_size}×{config.patch_size} pixels"
    if config.encoder is None:
        return (
            f"width {config.embed_dim}, {config.depth} blocks of {config.num_heads} heads, {patches}, positions of "
            f"{config.image_size}×{config.image_size} pixels"
        )
    own = FrozenEncoderConfig.of(config.encoder)
    sizes = f"width {config.embed_dim}, {config.depth} blocks, {patches}"
    return f"{own}, frozen, not in this folder: {sizes}, sha256 {own.sha256}"


def _heads(config: MidwayConfig) -> dict[str, str]:
    from midway_hub.models.heads.base import head_config

    stored = {task: getattr(config, f"{task}_head") for task in HEAD_TASKS}
    return {f"{task} head": head_config(task, head).describe() if head else "none" for task, head in stored.items()}


def excerpt(card: str) -> str:
    """Return the first lines of a model card, without its YAML header and comments."""
    body = card.split("---\n", 2)[-1] if card.startswith("---\n") else card
    lines = re.sub(r"<!--.*?-->\n?", "", body, flags=re.DOTALL).strip().splitlines()
    shown = "\n".join(lines[:EXCERPT])
    if shown.count("```") % 2:  # a block of code that is cut through
        shown = shown[: shown.rindex("```")].rstrip()
    return shown + (f"\n\n({len(lines)} lines in all: README.md)" if len(lines) > EXCERPT else "") + "\n"


@_checkpoint
def download(name: Name, revision: Revision = None, cache_dir: CacheDir = None, as_json: Json = False) -> None:
    """Download and verify all that a model needs for offline use. Takes every name that --model takes."""
    from midway_hub.hub.prefetch import prefetch

    with console.download_lines():
        facts = prefetch(name, revision=revision, cache_dir=cache_dir)
    console.facts(facts, as_json=as_json)


@_checkpoint
def convert(
    file: Annotated[Path, Argument(help="The authors' .pth checkpoint.")],
    out: Annotated[Path, Argument(help="Output folder for config.json, model.safetensors, conversion.json.")],
    overwrite: Annotated[bool, Option("--overwrite", help="Replace an earlier conversion.")] = False,
    keep_heads: Annotated[bool, Option("--keep-heads", help="Keep the DINO head, to continue pretraining.")] = False,
    as_json: Json = False,
) -> None:
    """Convert a released .pth to safetensors, without executing any pickled code."""
    from midway_hub.hub.cards import write_model_card
    from midway_hub.hub.convert import convert_checkpoint

    report = convert_checkpoint(file, out, overwrite=overwrite, keep_heads=keep_heads)
    write_model_card(out)
    facts = {
        "folder": str(out),
        "architecture": f"width {report.config.embed_dim}, motion width {report.config.motion_dim}"
        + ("" if report.config.dynamics else " (encoder alone, no dynamics)"),
        "parameters": report.parameters,
        "tensors converted": len(report.mapped),
        "left out": len(report.dropped),
        "head counts from": report.heads,
    } | ({"heads of pretraining": f"{len(report.kept_heads)} tensors in heads.safetensors"} if keep_heads else {})
    console.facts(facts, as_json=as_json)


@_checkpoint
def verify(
    name: Name,
    revision: Revision = None,
    cache_dir: CacheDir = None,
    offline: Offline = False,
    as_json: Json = False,
    device: Annotated[str, Option(help="Where to run the network: cpu, cuda, cuda:1, mps.")] = "cpu",
) -> None:
    """Test a checkpoint on this machine: checksum, keys, finite weights, any frame size, reference outputs."""
    from midway_hub.hub.verify import verify as run_checks

    checks = run_checks(name, revision=revision, cache_dir=cache_dir, local_files_only=offline, device=device)
    if as_json:
        console.print_json([asdict(check) for check in checks])
    else:
        words = {True: "ok", False: "FAILED", None: "-"}
        rows = [(check.name, words[check.passed], check.detail) for check in checks]
        console.table(name, ("check", "", "detail"), rows)
    if any(check.passed is False for check in checks):
        raise typer.Exit(1)


_checkpoint(exploring.export)

# -- training ----------------------------------------------------------------------------------------------------------
_training = console.command(app, panel="Training (also: python -m midway_hub.training)", passes_on=True)


@_training
def train(context: typer.Context) -> None:
    """Pretrain, finetune, resume and inspect runs. Example: train pretrain smoke"""
    _pass_on(context)


@_training
def evaluate(context: typer.Context) -> None:
    """Evaluate networks by the published protocols. Example: evaluate flow --dataset world -m midway_pico"""
    _pass_on(context, "evaluate")


@_training
def pack(context: typer.Context) -> None:
    """Pack videos into a format that training reads many times faster. Example: pack VIDEOS -o packed"""
    _pass_on(context, "pack")


def _pass_on(context: typer.Context, name: str | None = None) -> None:
    from typer.main import get_command, get_group

    from midway_hub.training.__main__ import app

    wanted = get_command(app) if name is None else get_group(app).commands[name]
    wanted.main(context.args, prog_name=context.command_path)


def main() -> None:
    """Run the command line."""
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # read by torch, which then asks Linux for large pages
    gc.set_threshold(100_000)  # imports make a million objects that stay
    atexit.register(gc.freeze)  # else the collector searches all that torch imported once more, for a second
    console.run(app)
