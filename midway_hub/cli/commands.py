"""The `midway-hub` command line: its commands, in the groups and the order of `--help-all`."""

import atexit
import gc
import os
import sys
from collections.abc import Callable
from copy import copy
from typing import Annotated, Any, cast

import typer
from typer import Option
from typer.core import TyperGroup

from midway_hub._utils import console
from midway_hub._utils.version import __version__
from midway_hub.cli import (
    actions,
    analysis,
    checkpoints,
    doctor,
    features,
    fitting,
    flow,
    live,
    retrieval,
    segmentation,
    tracking,
    training,
    web,
)

TRAINING_GROUP = "Training (same as python -m midway_hub.training)"
GROUPS: dict[str, tuple[Callable[..., None], ...]] = {
    "Start here": (web.demo, web.app),
    "Main tasks": (flow.flow, segmentation.segment, tracking.track, features.embed, features.motion),
    "More video tasks": (
        features.features,
        segmentation.propagate,
        segmentation.segment_motion,
        actions.classify,
        features.embed_clip,
        live.live,
    ),
    "Video search": (retrieval.index, retrieval.search, retrieval.curate),
    "Model analysis": (analysis.pca, analysis.perturb, analysis.trajectories, analysis.audit),
    "Checkpoints and setup": (
        checkpoints.list_,
        checkpoints.info,
        checkpoints.download,
        checkpoints.verify,
        checkpoints.convert,
        checkpoints.export,
        checkpoints.publish,
        doctor.doctor,
    ),
    TRAINING_GROUP: (training.train, training.evaluate, training.pack),
    "Experimental": (fitting.fit_video,),
}
EVERYDAY = {
    "Tasks": (
        "demo",
        "app",
        "flow",
        "segment",
        "track",
        "propagate",
        "segment-motion",
        "classify",
        "embed",
        "features",
        "motion",
    ),
    "Checkpoints": ("list", "download", "train"),
}
"""The commands that `--help` lists, by panel."""


class ShortHelpGroup(TyperGroup):
    """A group whose `--help` fits one screen: the everyday commands, without their examples."""

    def format_help(self, ctx: Any, formatter: Any) -> None:
        short = copy(self)
        short.params = []
        short.add_help_option = False
        short.epilog = "`midway-hub COMMAND --help` has examples; `midway-hub --help-all` lists more."
        short.commands = {}
        for panel, names in EVERYDAY.items():
            for name in names:
                command: Any = copy(self.commands[name])
                command.short_help = command.get_short_help_str()
                command.rich_help_panel = panel
                short.commands[name] = command
        TyperGroup.format_help(short, ctx, formatter)


app = typer.Typer(
    name="midway-hub",
    cls=ShortHelpGroup,
    no_args_is_help=True,
    help="Optical flow, segmentation, point tracks and features of videos.",
    epilog="Run `midway-hub COMMAND --help` for a command's options and more examples.",
)


def _print_version(requested: bool) -> None:
    if requested:
        typer.echo(__version__)
        raise typer.Exit


def _print_full_help(context: typer.Context, requested: bool) -> None:
    if requested:
        formatter = context.make_formatter()
        TyperGroup.format_help(cast(TyperGroup, context.command), context, formatter)
        typer.echo(formatter.getvalue())
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool, Option("--version", help="Print the version and exit.", is_eager=True, callback=_print_version)
    ] = False,
    help_all: Annotated[
        bool, Option("--help-all", help="List all commands and exit.", is_eager=True, callback=_print_full_help)
    ] = False,
) -> None:
    """Declare the options that come before a command."""


for _group, _functions in GROUPS.items():
    for _function in _functions:
        _name = _function.__name__.rstrip("_").replace("_", "-")
        console.command(app, panel=_group, name=_name, passes_on=_group == TRAINING_GROUP)(_function)


def main() -> None:
    """Run the command line."""
    os.environ.setdefault("THP_MEM_ALLOC_ENABLE", "1")  # read by torch, which then asks Linux for large pages
    gc.set_threshold(100_000)  # imports make a million objects that stay
    atexit.register(_skip_last_collection)
    console.run(app)


def _skip_last_collection() -> None:
    """Keep the collector from searching all that torch imported once more at exit, which takes a second."""
    if "triton" not in sys.modules:  # which would report its uncollected objects as leaks
        gc.freeze()
