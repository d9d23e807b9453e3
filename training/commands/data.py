"""Commands about data: pack, check-pack, cache-features, prepare-data, walking-tours, bdd100k, doctor."""

import dataclasses
from pathlib import Path
from typing import Annotated, Literal

import typer

from midway_hub._utils import console
from midway_hub.training.commands._common import Json, Options, Overrides, Recipe, command, parsed_options
from midway_hub.training.commands._preparing import Coco, prepare_manifests, prepare_nano
from midway_hub.training.engine.requeue import exit_on_signal

app = typer.Typer()

Settings = Annotated[
    list[str] | None,
    typer.Option("--set", "-s", help="A packing option, e.g. -s short_side=480 -s form=h264.", show_default=False),
]


@command(app, panel="Data")
def pack(
    videos: Annotated[list[str], typer.Argument(help="Video files, folders of videos, or .txt lists of paths.")],
    out: Annotated[Path, typer.Option("--out", "-o", help="Output folder. Finished shards in it are kept.")] = Path(
        "pack"
    ),
    settings: Settings = None,
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="Only estimate disk space, time and reading speed.")
    ] = False,
) -> None:
    """Pack videos into JPEG tar shards or short-GOP H.264, which load many times faster.

    Options for --set: form (jpeg or h264), short_side, jpeg_quality, crf, gop, every, fps, max_frames, run,
    shard_bytes, processes.

    To train on the pack: data.source=pack data.path=OUT
    """
    from midway_hub.training.data import packs
    from midway_hub.training.recipes.configuration import parse_settings

    wanted = parse_settings(packs.PackSettings, settings or ())
    if dry_run:
        console.say(packs.forecast(videos, out, wanted).text)
        return
    with console.step_bars() as bars:
        report = packs.pack(videos, out, wanted, progress=lambda done, total: bars("packing frames", done, total))
    console.say(
        f"{report.folder}: {report.videos} videos, {report.frames} frames, {report.bytes / 1e6:.1f} MB, "
        f"{report.shards_made} shards written, {report.shards_kept} reused, {report.seconds:.0f} s"
    )
    for rejected in report.rejected:
        console.warning(f"skipped {rejected.file}: {rejected.reason}")


@command(app, panel="Data")
def check_pack(
    folder: Annotated[Path, typer.Argument(help="The pack's folder.")],
    processes: Annotated[int, typer.Option(help="Number of worker processes.")] = 1,
) -> None:
    """Verify a pack's checksums, its indexes and a sample of its frames.

    Exits with 1 if anything is damaged.
    """
    from midway_hub.training.data.packs.source import verify

    with console.step_bars() as bars:
        report = verify(folder, processes=processes, progress=lambda done, total: bars("checking", done, total))
    console.say(report.text)
    if not report.ok:
        raise typer.Exit(1)


@command(app, panel="Data")
@exit_on_signal()
def cache_features(
    recipe: Recipe,
    overrides: Overrides = None,
    out: Annotated[Path, typer.Option("--out", "-o", help="Output folder. Finished videos in it are kept.")] = Path(
        "features"
    ),
    every: Annotated[int, typer.Option(help="Frame stride: take every k-th frame of a video.", min=1)] = 1,
    fps: Annotated[
        float | None, typer.Option(help="Take at most this many frames per second, instead of --every.")
    ] = None,
    dtype: Annotated[Literal["float16", "float32"], typer.Option(help="Storage dtype.")] = "float16",
    batch: Annotated[int, typer.Option(help="Batch size in frames.", min=1)] = 32,
    device: Annotated[
        str | None, typer.Option(help="cpu, cuda, cuda:1 or mps. Default: the fastest available.")
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only estimate disk space and time.")] = False,
) -> None:
    """Precompute a frozen encoder's features, to train dynamics without decoding videos.

    The recipe must use the method latent_dynamics or projected_dynamics. torchrun and srun split the work among
    processes, and running the command again resumes it.

    Example: cache-features latent_dynamics data.source=videos data.path=VIDEOS -o features

    To train on the features: data.source=features data.path=OUT
    """
    from midway_hub.training.runs.feature_cache import FeatureCache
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
        f"{out}: {written.frames} frames computed, {written.bytes / 1e9:.3g} GB; {written.kept} videos were "
        "already cached"
    )
    for name, reason in written.failed:
        console.warning(f"{name}: {reason}")
    if written.failed:
        console.warning(
            f"training will skip these videos; to retry one, delete its files in {out} and run this command again"
        )


@command(app, panel="Data")
def prepare_data(
    name: Annotated[
        str, typer.Argument(help="nano, a checkpoint such as midway_dinov2_v3, or a YAML file of kind chain.")
    ],
    out: Annotated[Path, typer.Option("--out", "-o", help="Output folder. Finished files in it are kept.")] = Path(
        "data"
    ),
    coco: Coco = None,
) -> None:
    """Get public data for the nano recipes, or the data that a released checkpoint was trained on.

    `prepare-data nano` downloads about 210 MB: street clips to train on, and labelled CamVid frames for `compare`.

    Prints the licences of the files, and the command that trains on them. Exits with 1 if a file could not be
    prepared; running the command again retries only those.

    Example: prepare-data midway_dinov2_v3 --coco /datasets/coco
    """
    from midway_hub.training.runs.chain import command_line
    from midway_hub.training.runs.chain_config import read_chain

    if name.partition("/")[0] in ("nano", "nano_long", "nano_from_dino") and not Path(name).is_file():
        raise typer.Exit(1 if prepare_nano(out) else 0)

    chain = read_chain(name)
    inputs = {key: each.prepared for key, each in chain.inputs.items() if each.prepared is not None}
    if not inputs:
        console.say(f"{name} lists no data to prepare.")

    failed = prepare_manifests([path.parts[0] for path in inputs.values()], out, coco)

    scale = "cpu" if "cpu" in chain.scales() else None
    arguments = [f"{key}={out / path}" for key, path in inputs.items()]
    console.say(f"To train: {command_line(chain.recipe, scale, arguments)}")
    if failed:
        raise typer.Exit(1)


@command(app, panel="Data")
def walking_tours(
    folder: Annotated[
        Path | None, typer.Argument(help="Folder of videos to check. Omit it to print download instructions.")
    ] = None,
) -> None:
    """Explain how to get the Walking Tours videos, or check a folder of them.

    Downloads nothing.
    """
    from midway_hub.training.data import walking_tours as tours

    console.say(tours.instructions() if folder is None else str(tours.check_walking_tours(folder)))


@command(app, panel="Data")
def bdd100k(
    folder: Annotated[Path, typer.Argument(help="Folder with the videos of one split, e.g. bdd100k/videos/train.")],
    split: Annotated[str, typer.Option(help="train, val or test.")] = "train",
    samples: Annotated[int, typer.Option(help="Number of videos to open, evenly spaced.")] = 20,
) -> None:
    """Count the videos in a BDD100K folder and check that a sample of them can be read.

    Downloads nothing.
    """
    from midway_hub.training.data import walking_tours as tours

    console.say(str(tours.check_bdd100k(folder, split=split, samples=samples)))


@command(app, panel="Train")
def doctor(
    recipe: Recipe,
    overrides: Overrides = None,
    seconds: Annotated[float, typer.Option(help="Approximate duration of each measurement.")] = 3.0,
    run_dir: Annotated[
        Path, typer.Option(help="Folder that will contain the checkpoints, to check its free space.")
    ] = Path(),
    as_json: Json = False,
) -> None:
    """Estimate a pretraining run's time, memory and disk use here, and suggest speed-ups."""
    from midway_hub.training.runs.doctor import examine_run
    from midway_hub.training.runs.pretraining_config import load_config

    def tell(what: str) -> None:
        console.ERR.print(f"measuring: {what}", style="dim")

    found = examine_run(load_config(recipe, overrides or ()), run_dir=run_dir, seconds=seconds, progress=tell)
    if as_json:
        console.print_json(dataclasses.asdict(found))
    else:
        console.say(found.text())


# Commands about labelled data: datasets, check-labels, check-flow.

Root = Annotated[Path, typer.Option(help="Folder of the unpacked dataset.")]
Limit = Annotated[
    int | None, typer.Option(help="Check at most this many label maps, evenly spaced.", show_default=False)
]


@command(app, panel="Data")
def datasets(as_json: Json = False) -> None:
    """List the supported flow and segmentation datasets."""
    from midway_hub.training.data.flow import FLOW_DATASETS
    from midway_hub.training.data.segmentation import SEGMENTATION_DATASETS

    described = {name: layout.description for name, layout in SEGMENTATION_DATASETS.items()}
    if as_json:
        console.print_json({"flow": FLOW_DATASETS, "segmentation": described})
        return
    for title, found in (("flow", FLOW_DATASETS), ("segmentation", described)):
        console.table(title, ["name", "description"], list(found.items()))


@command(app, panel="Data")
def check_labels(
    dataset: Annotated[str, typer.Argument(help="Dataset name, e.g. bdd100k/train, or folder for your own.")],
    root: Root,
    limit: Limit = None,
    options: Options = None,
    as_json: Json = False,
) -> None:
    """Check segmentation labels for off-by-one values, unused classes and empty maps.

    Exits with 1 if there is a problem. A folder is read as in training, with the classes of its classes.txt.

    Example: check-labels folder --root mine -s "classes=['road','sky']" -s encoding=zero_is_ignored
    """
    from midway_hub.training.data.segmentation import build_segmentation_dataset, label_histogram
    from midway_hub.training.data.segmentation.datasets import FolderLayout, is_export
    from midway_hub.training.data.segmentation.folder_options import folder_options

    chosen = folder_options(dataset, root, parsed_options(options, FolderLayout))
    found = build_segmentation_dataset(dataset, root, **chosen)
    is_default = dataset == "folder" and not {"classes", "palette", "encoding"} & set(chosen)
    has_numbers = found.classes == tuple(f"class {value}" for value in range(len(found.classes)))
    unnamed = has_numbers or (is_default and not is_export(dataset, root, chosen))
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
            console.say(
                "every label value was counted as a class; to check the values, name the classes in order: -s "
                "classes=[...]"
            )
    if report.warnings:
        raise typer.Exit(1)


@command(app, panel="Data")
def check_flow(
    dataset: Annotated[
        list[str], typer.Argument(help="One or more dataset names under the same --root, e.g. sintel/train/clean.")
    ],
    root: Root,
    options: Options = None,
    as_json: Json = False,
) -> None:
    """Count the pairs of flow datasets and check for missing files.

    For a folder of your own, also checks that the flow matches the frames. Exits with 1 if there is a problem.

    Example: check-flow sintel/subtrain/clean sintel/subtrain/final --root /data/sintel
    """
    from midway_hub.training.data.flow import build_flow_dataset, check_flow_datasets
    from midway_hub.training.data.flow.conventions import check_flow_convention

    found = [build_flow_dataset(name, root, **parsed_options(options)) for name in dataset]
    checks = check_flow_datasets(found, allowed=float("inf"))
    if as_json:
        console.print_json(
            [{"name": c.name, "pairs": c.pairs, "missing": list(c.missing), "published": c.expected} for c in checks]
        )
    else:
        rows = [(c.name, str(c.pairs), str(c.expected or ""), str(len(c.missing))) for c in checks]
        console.table("Flow datasets", ["name", "pairs found", "pairs expected", "missing files"], rows)
    if any(check.missing for check in checks):
        raise typer.Exit(1)
    for each in found:
        check_flow_convention(each)
