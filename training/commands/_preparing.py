"""Getting public training data, for the commands `prepare-data` and `complete`."""

import shlex
from collections import Counter
from collections.abc import Iterable
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from midway_hub._utils import console
from midway_hub._utils.progress import watched_downloads

Coco = Annotated[
    Path | None,
    typer.Option(help="A local copy of COCO 2017, with or without COCO-Stuff's label maps. Default: download."),
]


def prepare_manifests(names: Iterable[str], out: Path, coco: Path | None) -> int:
    """Prepare manifests with progress, print their licences and what is missing, and count the missing files."""
    from midway_hub.training.data.manifests import read_manifest
    from midway_hub.training.data.manifests.prepare import prepare_manifest

    missing = 0
    for name in dict.fromkeys(names):
        with console.step_bars() as bars, watched_downloads(bars):
            failures = prepare_manifest(name, out, coco=coco, progress=partial(bars, name))
        licences = Counter(row["licence"] for row in read_manifest(name) if row["name"] not in failures)
        counts = ", ".join(f"{count} {licence}" for licence, count in licences.most_common())
        console.say(f"{out / name}: {counts or 'no files'}")
        for file, reason in failures.items():
            console.warning(f"{name}/{file} is missing: {reason}")
        missing += len(failures)
    return missing


def prepare_nano(out: Path) -> int:
    """Prepare the data of the `nano` recipes, print its origins and the next commands, and count the missing files."""
    from midway_hub.media.download import reused_connections
    from midway_hub.training.data.manifests.nano import CREDITS

    for name, credit in CREDITS.items():
        console.say(f"{name}: {credit}")
    with reused_connections():
        missing = prepare_manifests(CREDITS, out, coco=None)
    streets = shlex.quote(f"data.path={(out / 'streets').as_posix()}")
    console.say(f"To train: midway-hub train pretrain nano/midway {streets} -o runs/a")
    console.say(f"To score: midway-hub train compare runs/a --labels {shlex.quote((out / 'camvid').as_posix())}")
    return missing
