"""Commands about data: pack, check-pack, cache-features, walking-tours, bdd100k, doctor."""

import dataclasses
from pathlib import Path
from typing import Annotated, Literal

import typer

from midway_hub import _console as console
from midway_hub.training.commands._common import Json, Options, Overrides, Recipe, command, parsed_options

app = typer.Typer()

Settings = Annotated[
    list[str] | None,
    typer.Option("--set", "-s", help="A setting of the pack, e.g. -s short_side=480 -s form=h264.", show_default=False),
]


@command(app, panel="Data")
def pack(
    videos: Annotated[list[str], typer.Argument(help="Videos, folders of them, .txt lists of paths.")],
    out: Annotated[Path, typer.Option("--out", "-o", help="The pack's folder; what is finished in it is kept.")],
    settings: Settings = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Forecast disk, time and reading speed only.")] = False,
) -> None:
    """Turn videos into what training reads many times faster: JPEG tar shards, or short-GOP H.264.

    Settings: form jpeg|h264, short_side, jpeg_quality, crf, gop, every, fps, max_frames, run, shard_bytes, processes.
    Train on it with data.source=pack data.path=OUT.
    """
    from midway_hub.training.data import packs
    from midway_hub.training.recipes.configuration import parse_settings

    wanted = parse_settings(packs.PackSettings, settings or ())
    if dry_run:
        console.say(packs.forecast(videos, out, wanted).text)
        return
    with console.step_bars() as bars:
        report = packs.pack(videos, out, wanted, progress=lambda at: bars("packing", at.files_done, at.files_total))
    console.say(
        f"{report.folder}: {report.videos} videos, {report.frames} frames, {report.bytes / 1e6:.1f} MB, "
        f"{report.shards_made} shards made, {report.shards_kept} kept, {report.seconds:.0f} s"
    )
    for rejected in report.rejected:
        console.warning(f"left out {rejected.file}: {rejected.reason}")


@command(app, panel="Data")
def check_pack(folder: Annotated[Path, typer.Argument(help="A pack's folder.")], processes: int = 1) -> None:
    """Check a pack: every checksum, every index, a sample of the pictures. Exit code 1 if something is broken."""
    from midway_hub.training.data import packs

    with console.step_bars() as bars:
        report = packs.verify(folder, processes=processes, progress=lambda done, total: bars("checking", done, total))
    console.say(report.text)
    if not report.ok:
        raise typer.Exit(1)


@command(app, panel="Data")
def cache_features(
    recipe: Recipe,
    overrides: Overrides = None,
    out: Annotated[Path, typer.Option("--out", "-o", help="Their folder; what is finished in it is kept.")] = Path(
        "features"
    ),
    every: Annotated[int, typer.Option(help="Of a video, keep every k-th frame.", min=1)] = 1,
    fps: Annotated[float | None, typer.Option(help="Or at most so many frames a second.")] = None,
    dtype: Annotated[Literal["float16", "float32"], typer.Option(help="Of the numbers that are kept.")] = "float16",
    batch: Annotated[int, typer.Option(help="Frames that the encoder sees at a time.", min=1)] = 32,
    device: Annotated[str | None, typer.Option(help="Such as cuda:1 or cpu; default: the best there is.")] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Forecast disk and time only.")] = False,
) -> None:
    """Compute a frozen encoder's features of whole videos once, for training that needs neither pixels nor encoder.

    The recipe is one of latent_dynamics, with data.source=videos data.path=VIDEOS. Several processes share the work
    (torchrun), and the same command resumes it. Then train with data.source=features data.path=OUT.
    """
    from midway_hub.training.runs.preparation import FeatureCache
    from midway_hub.training.runs.pretraining_config import load_config

    cache = FeatureCache(
        load_config(recipe, overrides or ()), out, every=every, fps=fps, dtype=dtype, batch=batch, device=device
    )
    forecast = cache.forecast()
    if cache.rank == 0:
        console.say(forecast.text)
    if dry_run:
        return
    done = 0
    with console.step_bars() as bars:

        def count(frames: int) -> None:
            nonlocal done
            done += frames
            bars("frames", done, max(done, forecast.frames // forecast.processes))

        written = cache.write(forecast, progress=count)
    console.say(
        f"{out}: {written.frames} frames computed, {written.bytes / 1e9:.3g} GB; {written.kept} videos were finished"
    )
    for name, reason in written.failed:
        console.warning(f"{name}: {reason}")
    if written.failed:
        console.warning(f"training skips these; to try one again, delete its files in {out} and run this again")


@command(app, panel="Data")
def walking_tours(
    folder: Annotated[Path | None, typer.Argument(help="Where the videos are; without it: what to get.")] = None,
) -> None:
    """Say which Walking Tours videos to get and how to name them, or check those that are there. Downloads nothing."""
    from midway_hub.training.data import walking_tours as tours

    console.say(tours.instructions() if folder is None else str(tours.check_walking_tours(folder)))


@command(app, panel="Data")
def bdd100k(
    folder: Annotated[Path, typer.Argument(help="The flat folder of one split, bdd100k/videos/train.")],
    split: Annotated[str, typer.Option(help="train, val or test.")] = "train",
    samples: Annotated[int, typer.Option(help="Files to open, spread over the list.")] = 20,
) -> None:
    """Check a folder of BDD100K videos: how many there are, and whether some of them can be read. Downloads nothing."""
    from midway_hub.training.data import walking_tours as tours

    console.say(str(tours.check_bdd100k(folder, split=split, samples=samples)))


@command(app, panel="Data")
def doctor(
    recipe: Recipe,
    overrides: Overrides = None,
    seconds: Annotated[float, typer.Option(help="About how long each measurement takes.")] = 3.0,
    run_dir: Annotated[Path, typer.Option(help="Where checkpoints will be: its disk is looked at.")] = Path(),
    as_json: Json = False,
) -> None:
    """Measure a recipe on this data and this machine: what it will cost, and which change helps most."""
    from midway_hub.training.runs.preparation import examine_run
    from midway_hub.training.runs.pretraining_config import load_config

    def tell(what: str) -> None:
        console.ERR.print(f"measuring: {what}", style="dim")

    found = examine_run(load_config(recipe, overrides or ()), run_dir=run_dir, seconds=seconds, progress=tell)
    if as_json:
        console.print_json(dataclasses.asdict(found))
    else:
        console.say(found.text())


# Commands about labelled data: datasets, check-labels, check-flow.

Root = Annotated[Path, typer.Option(help="The data set's own folder, which holds what its archives unpack to.")]
Limit = Annotated[int | None, typer.Option(help="Open at most so many, evenly spread.", show_default=False)]


@command(app, panel="Data")
def datasets(as_json: Json = False) -> None:
    """List the labelled data sets by name: flow and segmentation."""
    from midway_hub.training.data.flow import FLOW_DATASETS
    from midway_hub.training.data.segmentation import SEGMENTATION_DATASETS

    described = {name: layout.description for name, layout in SEGMENTATION_DATASETS.items()}
    if as_json:
        console.print_json({"flow": FLOW_DATASETS, "segmentation": described})
        return
    for title, found in (("flow", FLOW_DATASETS), ("segmentation", described)):
        console.table(title, ["name", "what it is"], list(found.items()))


@command(app, panel="Data")
def check_labels(
    dataset: Annotated[str, typer.Argument(help="Such as bdd100k/train, or folder.")],
    root: Root,
    limit: Limit = None,
    options: Options = None,
    as_json: Json = False,
) -> None:
    """Count what label maps hold, and say what looks wrong: labels off by one, classes that never occur, empty maps.

    Exit code 1 if something does. Of a folder without -s classes=... every number but 255 is counted as a class.

    Example: check-labels folder --root mine -s classes=[road,sky] -s encoding=zero_is_ignored
    """
    from midway_hub.training.data.segmentation import build_segmentation_dataset, label_histogram
    from midway_hub.training.data.segmentation.datasets import FolderLayout

    chosen = parsed_options(options, FolderLayout)
    found = build_segmentation_dataset(dataset, root, **chosen)
    unnamed = dataset == "folder" and not {"classes", "palette", "encoding"} & set(chosen)
    with console.step_bars() as bars:
        report = label_histogram(
            found, limit, by_number=unnamed, progress=lambda done, total: bars("label maps", done, total)
        )
    if as_json:
        console.print_json(report.to_dict())
    else:
        console.say(report.table())
        for warning in report.warnings:
            console.warning(warning)
        if unnamed:
            console.say("numbers are taken for classes; to have them checked, name them in order: -s classes=[...]")
    if report.warnings:
        raise typer.Exit(1)


@command(app, panel="Data")
def check_flow(
    dataset: Annotated[list[str], typer.Argument(help="Such as sintel/train/clean; any number, of one folder.")],
    root: Root,
    options: Options = None,
    as_json: Json = False,
) -> None:
    """Count pairs of flow data sets and name the files that are missing, without opening any. Exit code 1 if there are.

    Example: check-flow sintel/subtrain/clean sintel/subtrain/final --root /data/sintel
    """
    from midway_hub.training.data.flow import build_flow_dataset, check_flow_datasets

    found = [build_flow_dataset(name, root, **parsed_options(options)) for name in dataset]
    checks = check_flow_datasets(found, allowed=float("inf"))
    if as_json:
        console.print_json(
            [{"name": c.name, "pairs": c.pairs, "missing": list(c.missing), "published": c.expected} for c in checks]
        )
    else:
        rows = [(c.name, str(c.pairs), str(c.expected or ""), str(len(c.missing))) for c in checks]
        console.table("flow data sets", ["name", "pairs", "published", "missing files"], rows)
    if any(check.missing for check in checks):
        raise typer.Exit(1)
