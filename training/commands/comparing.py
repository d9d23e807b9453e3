"""The command that compares runs."""

from pathlib import Path
from typing import Annotated

import typer

from midway_hub._utils import console
from midway_hub.cli.options import Device
from midway_hub.training.commands._common import Json, command

app = typer.Typer()


@command(app, panel="Results")
def compare(
    runs: Annotated[list[str], typer.Argument(help="Run directories, exports or checkpoints.", show_default=False)],
    labels: Annotated[
        Path | None,
        typer.Option(
            help="Labelled images as for `segment --examples`, in train/ and val/. Default: the default segmenter "
            "labels held-out frames of the first run."
        ),
    ] = None,
    masks: Annotated[
        Path | None, typer.Option(help="Also score how well features carry masks, on videos in the layout of DAVIS.")
    ] = None,
    out: Annotated[Path, typer.Option("--out", "-o", help="The page to write.")] = Path("comparison.html"),
    device: Device = None,
    as_json: Json = False,
) -> None:
    """Compare runs and checkpoints with linear probes for recognition and for motion.

    Prints a table, and writes a page with charts, predictions and curves. Motion is scored on the footage of the first
    run, whose untrained start and fixed colour and edge filters are added as references. Runs that differ only in their
    seed share a row.

    Examples: compare runs/a runs/b --labels data/camvid

    compare runs/a midway_dino_s16 --labels data/camvid --masks DAVIS --json
    """
    from midway_hub.training.comparison import page, scoring

    page.check_replaceable(out)
    with console.download_lines(), console.step_bars() as bars:
        comparison = scoring.compare(runs, labels=labels, masks=masks, device=device, progress=bars)

    # Print first, so that the scores are not lost if the page cannot be written
    if as_json:
        console.print_json({**comparison.to_dict(), "page": str(out)})
    else:
        console.table("Comparison", *comparison.table())
        console.say("\n".join(comparison.notes()))
    page.write_comparison(comparison, out)
    if not as_json:
        console.say(f"Page: {out}")
