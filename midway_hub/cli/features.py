"""The `embed`, `features` and `motion` commands."""

from pathlib import Path
from typing import Annotated, Any, Literal

from typer import Argument, Option

from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.results import UNFINISHED, counted, describe_speed, exit_after_failures, show
from midway_hub.media.sources import MOTION, find_clips
from midway_hub.registry import DEFAULT_SIDE


def _size_value(text: str | None) -> int | Literal["original"] | tuple[int, int] | None:
    """Parse the --size of `features` and `motion`."""
    if text is None or "x" not in text.lower():
        return opt.size_value(text)
    return opt.size_of(text, "--size must be a short side or HEIGHTxWIDTH in pixels, such as 224 or 224x224")


Output = Annotated[str, opt.file_or_folder_option("Output folder. For a single input, also a .npy or .npz file.")]
Size = Annotated[str | None, opt.size_option(str(DEFAULT_SIDE))]
SizeOrCrop = Annotated[
    str | None,
    Option(
        help=f"Resize frames to this short side in pixels, or '{opt.ORIGINAL}' for no resizing. HEIGHTxWIDTH, such as "
        "224x224, resizes them and crops their centre, so that all videos have one patch grid.",
        metavar="PIXELS",
        callback=lambda text: opt.checked_size(text, _size_value),
        show_default=str(DEFAULT_SIDE),
        rich_help_panel=opt.INPUT_PANEL,
    ),
]
Gap = Annotated[
    int | None,
    Option(
        min=1,
        max=opt.MAX_COUNT,
        help="Frames from the first of a pair to its second. With --sample-fps, it counts the sampled frames.",
        show_default="--every",
        rich_help_panel=opt.INPUT_PANEL,
    ),
]


def embed(
    inputs: Annotated[
        list[str], Argument(help="Images, videos, folders, .txt lists, http(s) URLs, or a pattern of images.")
    ],
    out: Annotated[
        Path | None,
        opt.out_option(
            "An .npy file; or a .parquet, .npz or .csv table, with the file, frame and time of every row. Several "
            "videos need .parquet.",
            default="embeddings.npy or embeddings.parquet",
        ),
    ] = None,
    model: opt.DefaultEncoder = None,
    size: Size = None,
    batch: opt.Batch = None,
    skip_broken: Annotated[
        bool, Option("--skip-broken", help="Leave out images that cannot be decoded.", rich_help_panel=opt.INPUT_PANEL)
    ] = False,
    overwrite: opt.Overwrite = False,
    shard: opt.Shard = None,
    *,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Compute one embedding per image or frame.

    The embedding is the encoder's CLS token; for patch features, use `midway-hub features`. With a .parquet file as
    output, broken inputs are named and skipped, and running the command again resumes it.

    Examples:
      midway-hub embed clip.mp4
      midway-hub embed photos/ -o photos.csv --skip-broken
      midway-hub embed videos/ -o embeddings.parquet
    """
    from midway_hub.inference.core.array_result import ArrayResult
    from midway_hub.inference.core.feature_table import check_own_columns
    from midway_hub.inference.core.file_guards import keeping_user_files
    from midway_hub.inference.features import function as feature_functions
    from midway_hub.jobs.embeddings import TABLE_SUFFIX, check_table, extract_embeddings, model_of_table
    from midway_hub.media.outputs import check_places

    opt.check_last_input(inputs)
    files = opt.fetched(inputs)
    if shard or (out and out.suffix == TABLE_SUFFIX) or _has_several_videos(files, among_images=out is None):
        out = out or Path(f"embeddings{TABLE_SUFFIX}")
        check_table(out)
        stored = None if model or overwrite else model_of_table(out, files, clips=False)
        name, net = runtime.model_for(model, stored)
        with console.job_bars() as progress:
            result = extract_embeddings(
                net,
                files,
                out,
                size=opt.size_value(size),
                reading=frames.reading(),
                batch=batch,
                overwrite=overwrite,
                progress=progress,
                **opt.share_of(shard),
            )
        _report(result, out, model=name, unit="frame", as_json=as_json, is_table=True)
        return

    path = out or Path("embeddings.npy")
    ArrayResult.check_path(path)
    check_places(files, [path])
    if not overwrite:
        check_own_columns(path)
    name, net = runtime.model_for(model)
    with console.step_bars() as bars:
        options = {"size": opt.size_value(size), "batch": batch, "skip_broken": skip_broken, **vars(frames)}
        embeddings = feature_functions.embed(
            files[0] if len(files) == 1 else files, model=net, progress=bars, **options
        )
    with keeping_user_files(None if out else path):
        embeddings.save(path)
    show({"model": name, "out": str(path), "shape": embeddings.shape}, as_json=as_json)


def _has_several_videos(inputs: list[str], *, among_images: bool) -> bool:
    """Return whether the inputs are more than `midway_hub.embed` takes, which is one clip or a sequence of images.

    With `among_images`, so is a folder that contains videos beside its images, which may be their thumbnails.
    """
    from midway_hub._utils.files.listing import files_below
    from midway_hub.media.finding import files_in, kind_of
    from midway_hub.media.lists.reading import is_clip_list, read_clip_list

    def is_video(path: Path) -> bool:  # among images, a GIF counts as a still image
        return kind_of(path) == "video" and path.suffix.lower() != ".gif"

    paths = [Path(text).expanduser() for text in inputs]
    if len(paths) == 1 and paths[0].is_dir():
        return not files_in(paths[0]) or (among_images and any(map(is_video, files_below(paths[0]))))
    if len(paths) == 1 and is_clip_list(paths[0]) and paths[0].is_file():
        paths = [paths[0].parent / clip.path for clip in read_clip_list(paths[0], give_up=True).clips]

    return len(paths) > 1 and any(path.is_dir() or is_clip_list(path) or is_video(path) for path in paths)


def embed_clip(
    inputs: Annotated[list[str], Argument(help="Videos, folders of videos or frames, .txt lists, or http(s) URLs.")],
    out: Annotated[Path, opt.out_option("A .parquet table, with the file and start time of every row.")] = Path(
        "clips.parquet"
    ),
    model: opt.DefaultModel = None,
    window: Annotated[
        float | None, Option(help="Cut each video into windows of this length.", metavar="SECONDS")
    ] = None,
    part: Annotated[str, Option(help="What the embedding describes: appearance, motion or both.")] = "both",
    size: Size = None,
    batch: opt.Batch = None,
    overwrite: opt.Overwrite = False,
    shard: opt.Shard = None,
    *,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Compute one embedding per video, of its appearance and motion.

    Broken videos are named and skipped. Run the command again to resume.

    Examples:
      midway-hub embed-clip videos/
      midway-hub embed-clip long.mp4 --window 3 -o windows.parquet
    """
    from midway_hub.jobs.clip_embeddings import extract_clip_embeddings
    from midway_hub.jobs.embeddings import check_table, model_of_table

    opt.check_last_input(inputs)
    check_table(out)
    files = opt.fetched(inputs)
    stored = None if model or overwrite else model_of_table(out, files, clips=True)
    name, net = runtime.model_for(model, stored)
    with console.job_bars() as progress:
        result = extract_clip_embeddings(
            net,
            files,
            out,
            window=window,
            part=part,  # type: ignore[arg-type]  # checked by extract_clip_embeddings
            size=opt.size_value(size),
            reading=frames.reading(),
            batch=batch,
            overwrite=overwrite,
            progress=progress,
            **opt.share_of(shard),
        )
    _report(result, out, model=name, unit="row", as_json=as_json, is_table=True)


def features(
    inputs: opt.Inputs,
    out: Output = "features",
    model: opt.DefaultEncoder = None,
    layers: Annotated[str, Option(help="Also store these encoder blocks, such as 2,5,8; -1 is the last.")] = "",
    keep: Annotated[str, Option(help="What to store of the last block: last (patch tokens), cls or last,cls.")] = (
        "last,cls"
    ),
    output_format: Annotated[str, Option(help="Shape of patch tokens: grid (T, D, h, w) or tokens (T, 1+N, D).")] = (
        "grid"
    ),
    network: Annotated[str, Option(help="Which encoder to run: teacher or student.")] = "teacher",
    motion: Annotated[
        bool, Option("--motion", help="Also store the motion latents, from the same pass of the encoder.")
    ] = False,
    gap: Gap = None,
    format: Annotated[
        str,
        Option(
            help="File format: safetensors, npz or parquet. lerobot copies a LeRobot dataset (v3.0) and adds features "
            "and latent actions.",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = "safetensors",
    table: Annotated[
        Path | None,
        Option(
            help="Also write all CLS tokens to one .csv or .npz file, one row per frame.",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = None,
    overwrite: opt.Overwrite = False,
    size: SizeOrCrop = None,
    batch: opt.Batch = None,
    shard: opt.Shard = None,
    *,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Extract encoder features from images and videos.

    Writes one file per input, such as features/clip.mp4.safetensors; midway_hub.FeatureDataset(FOLDER) reads them for
    training, and midway_hub.load_features(FOLDER) as one table. Run the command again to resume: finished files are
    skipped. Under torchrun or srun, the inputs are split between the processes.

    A folder of numbered frames is one clip if a list names it, or if an option concerns time: --motion, --every,
    --sample-fps, --frame-rate, --start or --end. Otherwise its frames are single images.

    Examples:
      midway-hub features clip.mp4
      midway-hub features frames/ --frame-rate 30
      midway-hub features videos/ --motion --every 10 --gap 2
      midway-hub features videos/ --motion --sample-fps 5 --size 224x224
      midway-hub features photos/ --table photos.csv
    """
    from midway_hub.inference.core.feature_table import check_own_columns, table_path
    from midway_hub.inference.core.file_guards import model_files
    from midway_hub.inference.core.stored_models import model_of_files
    from midway_hub.inference.features.stages import feature_processor
    from midway_hub.inference.features.tables import save_table
    from midway_hub.jobs.feature_inputs import accepted_inputs
    from midway_hub.jobs.features import extract_features
    from midway_hub.jobs.file_job import model_of_folder
    from midway_hub.jobs.lerobot import extract_lerobot
    from midway_hub.media.outputs import check_not_inputs, output_suffix

    # Check the options before anything is loaded.
    path = Path(out)
    plain = (layers, keep, output_format, network, table) == ("", "last,cls", "grid", "teacher", None)
    if format == "lerobot" and not (plain and len(inputs) == 1):
        raise ValueError(
            "--format lerobot takes one dataset and cannot be combined with --layers, --keep, --output-format, "
            "--network or --table"
        )
    if format == "lerobot" and (frames.stretch or frames.start or frames.end or frames.sample_fps is not None):
        raise ValueError("--stretch, --start, --end and --sample-fps do not apply to --format lerobot; remove them")
    if table is not None and output_suffix(out) == ".npy":
        raise ValueError(f"--table needs timestamps, which {out} cannot store; use -o {path.stem}.npz")
    if table is not None and table_path(table).resolve().is_relative_to(path.resolve()):
        raise ValueError(f"--table {table} is inside the output folder {out}; choose a path outside it")
    check_not_inputs([*inputs, *model_files(model)], [path if path.is_file() else None, table])
    if table is not None and not overwrite:
        check_own_columns(table)
    try:
        blocks = [int(number) for number in layers.split(",") if number.strip()]
    except ValueError:
        raise ValueError(f"--layers must be block numbers such as 2,5,8 or -1, got {layers!r}") from None

    if format != "lerobot":
        inputs = opt.fetched(inputs)
    stored = None
    if path.is_dir() and not overwrite:
        if format == "lerobot":
            stored = model_of_files(path.glob("data/*/*.parquet"))
        else:
            sources = find_clips(inputs, accepted_inputs(frames.reading(), motion=motion))
            stored = model_of_folder(path, sources, format)
    name, net = runtime.model_for(model, stored)
    processor = feature_processor(net, _size_value(size), stored)

    with console.job_bars() as progress:
        common: dict[str, Any] = {"processor": processor, "batch": batch, "overwrite": overwrite, "progress": progress}
        common |= opt.share_of(shard)
        if format == "lerobot":
            result = extract_lerobot(net, inputs[0], out, gap=gap or frames.every, reader=frames.reader, **common)
        else:
            result = extract_features(
                net,
                inputs,
                out,
                layers=blocks,
                motion=motion,
                gap=gap,
                keep=tuple(filter(None, keep.split(","))),
                network=network,  # type: ignore[arg-type]  # checked by extract_features
                output_format=output_format,  # type: ignore[arg-type]
                format=format,  # type: ignore[arg-type]
                **vars(frames),
                **common,
            )
    if table is not None:
        save_table(path, table)
    _report(result, path, model=name, unit="frame", as_json=as_json)


def motion(
    inputs: opt.Inputs,
    out: Output = "motion",
    model: opt.DefaultModel = None,
    gap: Gap = None,
    format: Annotated[
        str, Option(help="File format: safetensors, npz or parquet.", rich_help_panel=opt.OUTPUT_PANEL)
    ] = "safetensors",
    overwrite: opt.Overwrite = False,
    size: SizeOrCrop = None,
    batch: opt.Batch = None,
    shard: opt.Shard = None,
    *,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Extract motion latents from videos or image pairs.

    Writes one file per input, with the latents of each pair of consecutive frames; midway_hub.FeatureDataset(FOLDER)
    reads them for training, and midway_hub.load_motion(FOLDER) as one table. Run the command again to resume: finished
    files are skipped.

    Examples:
      midway-hub motion clip.mp4
      midway-hub motion videos/ --every 10 --gap 2
      midway-hub motion a.png b.png -o motion.npz
    """
    from midway_hub.inference.core.file_guards import model_files
    from midway_hub.inference.features.stages import feature_processor
    from midway_hub.jobs.features import extract_motion
    from midway_hub.jobs.file_job import model_of_folder
    from midway_hub.media.outputs import check_not_inputs

    inputs = opt.fetched(inputs)
    path = Path(out)
    check_not_inputs(model_files(model), [path])
    resumes = path.is_dir() and not overwrite
    stored = model_of_folder(path, find_clips(inputs, MOTION), format) if resumes else None
    name, net = runtime.model_for(model, stored)
    with console.job_bars() as progress:
        result = extract_motion(
            net,
            inputs,
            out,
            gap=gap,
            processor=feature_processor(net, _size_value(size), stored),
            format=format,  # type: ignore[arg-type]  # checked by extract_motion
            batch=batch,
            overwrite=overwrite,
            progress=progress,
            **vars(frames),
            **opt.share_of(shard),
        )
    _report(result, path, model=name, unit="pair", as_json=as_json)


def _report(result: Any, out: Path, *, model: str, unit: str, as_json: bool, is_table: bool = False) -> None:
    """Print what was extracted; `unit` is what the items of `result` count, and `is_table` what `out` is."""
    if as_json:
        console.print_json(
            {
                "model": model,
                "out": str(out),
                "share": result.share,
                **({"complete": result.table is not None} if is_table else {}),
                "done": [
                    {"source": item.source.name, "file": str(item.output), f"{unit}s": item.count, "note": item.note}
                    for item in result.done
                ],
                "skipped": [str(item.output) for item in result.skipped],
                "failed": [{"source": item.source.name, "reason": item.reason} for item in result.failed],
                "ignored_files": sum(result.left_out.files.values()),
                "ignored_extensions": dict(result.left_out.files),
                "comment_lines": result.left_out.comments,
                **result.speed,
            }
        )
    else:
        total = counted(sum(item.count for item in result.done), unit)
        line = f"{out}: {len(result.done)} done ({total}), {len(result.skipped)} skipped, {len(result.failed)} failed"
        pending = UNFINISHED if is_table and result.share and result.table is None else ""
        parts = (line, result.share, pending, str(result.left_out), f"model {model}", describe_speed(result))
        console.say("; ".join(filter(None, parts)))
        for item in (*result.done, *result.skipped):
            if item.note:
                console.warning(f"{item.source.name}: {item.note}")
        for failure in result.failed:
            console.error(f"{failure.source.name}: {failure.reason}")
    exit_after_failures(len(result.failed), result.shares)
