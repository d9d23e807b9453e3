"""The `flow` command."""

from contextlib import closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option

import midway_hub
from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.results import show, show_job
from midway_hub.registry import FLOW_MODEL

COMPARISON_HEADER = ("estimator", "seconds per pair", "mean flow (px)", "distance to the first (px)")


def flow(
    inputs: Annotated[
        list[str],
        Argument(help="Two images, videos, folders of frames or videos, .txt lists of image pairs, or http(s) URLs."),
    ],
    out: Annotated[
        str | None,
        opt.file_or_folder_option(
            "For two images: an array (.flo .pfm .flo5 .npy .npz) or a colour image (.png .jpg). For a video: .mp4, "
            ".webm or .gif. For any input: a folder with one file per pair.",
            default="flow.png, flow.mp4 or flow/",
        ),
    ] = None,
    model: Annotated[
        str | None,
        opt.model_option(
            "Also a baseline: dis (OpenCV), raft_small "
            "or raft_large (torchvision; raft_large was finetuned on Sintel, KITTI and HD1K), raft_small=FILE, or "
            "ptlflow:NAME (weights under their own licences). For a folder with such a name, write ./dis.",
            default=FLOW_MODEL,
        ),
    ] = None,
    bidirectional: Annotated[
        bool,
        Option(
            "--bidirectional",
            help="Also write backward flow and occlusion masks (NAME_backward, NAME_occluded).",
        ),
    ] = False,
    fast: Annotated[bool, Option("--fast", help="Use half resolution, and half precision if supported.")] = False,
    iterations: Annotated[
        int | None,
        Option("--iterations", help="Refinement iterations.", show_default="set by the checkpoint"),
    ] = None,
    compare: Annotated[
        str | None,
        Option(help="Show other estimators beside the model, such as dis,raft_small, and print their timings."),
    ] = None,
    tile: opt.TileText = "default",
    overlap: opt.Overlap = None,
    format: Annotated[
        str,
        Option(
            help="File format in an output folder: flo, pfm, flo5, npy, npz, png (colour image) or kitti. Several: "
            "flo,png.",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = "flo",
    preview: Annotated[
        Path | None,
        Option(
            "--preview",
            help="For two images: also write a colour image.",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = None,
    kitti: Annotated[
        bool, Option("--kitti", help="Write -o FILE.png in KITTI's 16-bit format.", rich_help_panel=opt.OUTPUT_PANEL)
    ] = False,
    overwrite: opt.Overwrite = False,
    arrows: Annotated[
        bool, Option("--arrows", help="Draw arrows over the colours.", rich_help_panel=opt.OUTPUT_PANEL)
    ] = False,
    side_by_side: Annotated[
        bool | None,
        Option(
            "--side-by-side/--no-side-by-side",
            help="Show each frame beside its flow.",
            show_default="in videos",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = None,
    max_flow: Annotated[
        float | None,
        Option(
            "--max-flow",
            help="Displacement in pixels at which the colours saturate.",
            show_default="automatic",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = None,
    legend: opt.Legend = True,
    size: Annotated[
        str | None,
        Option(
            help=f"Resize frames to this short side in pixels, 'half', or '{opt.ORIGINAL}' for no resizing. The flow "
            "always has the original size.",
            metavar="PIXELS",
            show_default="set by the checkpoint",
            rich_help_panel=opt.INPUT_PANEL,
        ),
    ] = None,
    batch: opt.Batch = None,
    shard: opt.Shard = None,
    *,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Estimate optical flow between two images or video frames.

    With a folder as output, run the command again to resume. Without --model, it continues with the model that the
    folder was started with.

    Examples:
      midway-hub flow clip.mp4
      midway-hub flow a.png b.png -o flow.flo -m midway_dinov2_v3
      midway-hub flow videos/ -o flow/ --format npy --bidirectional
    """
    from midway_hub._utils.validation import check_integer
    from midway_hub.inference.core.file_guards import keeping_user_files
    from midway_hub.inference.core.models import get_estimator
    from midway_hub.inference.core.pairs import first_frames
    from midway_hub.inference.core.stored_models import model_of_record
    from midway_hub.inference.flow.comparison import Comparison
    from midway_hub.inference.flow.drawing import FlowStyle
    from midway_hub.inference.flow.function import FlowOptions
    from midway_hub.inference.flow.writer import write_flow_pair, write_flow_video
    from midway_hub.jobs.records import read_record
    from midway_hub.media.inputs import open_source
    from midway_hub.media.outputs import check_places, output_suffix
    from midway_hub.media.own_outputs import FLOW_RECORD
    from midway_hub.media.sources import PAIRS, find_clips
    from midway_hub.models.layers.regions import compiles_forward
    from midway_hub.models.storage.heads.default_heads import name_with_default_heads

    # Decide what is read and written.
    if out is None:
        opt.check_last_input(inputs)
    sources = find_clips(opt.fetched(inputs), PAIRS).items
    source = sources[0]
    is_video = source.kind == "video"
    several = len(sources) > 1
    is_named = out is not None
    if out is None:
        needs_folder = several or shard or format != "flo" or (bidirectional and is_video)
        out = "flow" if needs_folder else "flow.mp4" if is_video else "flow.png"
    to_folder = not output_suffix(out)
    path = Path(out)
    if (kitti or preview) and (to_folder or is_video):
        raise ValueError(
            "--kitti and --preview apply only to two images written to a file; otherwise use -o FOLDER with "
            "--format kitti or --format flo,png"
        )
    if shard and not to_folder:
        raise ValueError(f"-o {out} is one file, but --shard {shard} needs a folder: -o {path.stem}")
    if several and not to_folder:
        raise ValueError(f"-o {out} is one file, but there are several videos or pairs; use a folder: -o {path.stem}")
    if bidirectional and is_video and not to_folder and compare is None:
        raise ValueError(f"backward flow and occlusions are separate files, but {out} is one video; name a folder")
    changes_layout = bidirectional or kitti or preview or arrows or side_by_side is not None or not legend
    if compare is not None and (to_folder or changes_layout):
        raise ValueError(
            "--compare writes one image or video; use -o FILE.png or -o FILE.mp4, without --bidirectional, --kitti, "
            "--preview, --arrows, --side-by-side or --no-legend"
        )
    look = FlowStyle(largest=max_flow, arrows=arrows, legend=legend, beside=side_by_side)

    # Decide how flow is estimated. Options that are not given keep the values that the output folder was started with.
    recorded = read_record(path / FLOW_RECORD).get("request", {}) if to_folder and not overwrite else {}
    name = model or FLOW_MODEL
    others = [] if compare is None else _compared_names(compare, name)
    _check_checkpoint_options([name, *others], runtime, fast=fast)
    if runtime.dtype == "best" or (fast and runtime.dtype == "float32"):
        runtime = replace(runtime, dtype=recorded.get("dtype") or opt.best_dtype(runtime.device, task="flow"))
    if size in (None, "default"):
        size = "half" if fast else "default"
    if fast:
        console.warning(f"--fast uses --size {size} --dtype {runtime.dtype}")
    if iterations is not None:
        check_integer("--iterations", iterations, minimum=1)
    options = FlowOptions(
        size=None if size == "default" else "half" if size == "half" else opt.size_value(size),
        iterations=iterations,
        bidirectional=bidirectional,
        tile=opt.tile_of(tile),
        overlap=overlap,
        batch=batch,
    )
    reading = frames.reading()

    if model is None and recorded and (stored := model_of_record(path / FLOW_RECORD)):
        name, net = runtime.model_for(model, stored, default=FLOW_MODEL)
        net = opt.with_flow_head(net)
    elif model is None and not (to_folder or runtime.compiled) and runtime.dtype == "float32":
        net, name = get_estimator(None, runtime.device)  # the head alone; a folder records the whole checkpoint
    else:
        net = runtime.flow_estimator(name)
    nets = {name: net, **{other: runtime.flow_estimator(other) for other in others}}
    for each, estimator in nets.items():
        head = getattr(estimator, "flow_head", None)
        if runtime.compiled and head is not None and not head.layers and not compiles_forward(head):
            console.warning(
                f"--compile has no effect on the flow of {each}, whose {head.config.kind} head is not compiled"
            )

    used = {"model": name_with_default_heads(net, name)}
    if to_folder:
        from midway_hub.jobs.flow import run_flow_job

        formats = [each.strip() for each in format.split(",")]
        with console.job_bars() as progress:
            job: dict[str, Any] = {"formats": formats, "look": look, "overwrite": overwrite, "progress": progress}
            result = run_flow_job(net, sources, path, options, reading, **job, **opt.share_of(shard))
        show_job(used, path, result, as_json=as_json)
        return

    check_places(source.paths, [path])
    with (
        open_source(source, reading) as clip,
        keeping_user_files(None if is_named else path),
        console.step_bars(enabled=is_video) as bars,
    ):
        if compare is not None:
            comparison = Comparison(nets, options)
            write = partial(comparison.write_video, progress=bars) if is_video else comparison.write_pair
            facts = write(clip, path, largest=max_flow)
        elif is_video:
            with closing(midway_hub.flow(clip, model=net, progress=bars, **opt.keywords(options))) as results:
                facts = write_flow_video(results, first_frames(clip, "flow"), path, look)
        else:
            results = midway_hub.flow(clip, model=net, progress=False, **opt.keywords(options))
            files: dict[str, Any] = {"bidirectional": bidirectional, "kitti": kitti, "preview": preview}
            facts = write_flow_pair(results, clip.files, path, look, **files)

    compared = None if as_json else facts.pop("compared", None)
    show({**used, **facts}, as_json=as_json)
    if compared:
        rows = [[estimator, *map(str, figures.values())] for estimator, figures in compared.items()]
        console.table("Comparison", COMPARISON_HEADER, rows)


def _compared_names(text: str, model: str) -> list[str]:
    """Parse the value of --compare."""
    names = [name.strip() for name in text.split(",") if name.strip()]
    if len({model, *names}) < 1 + len(names):
        raise ValueError(f"--compare {text} with --model {model} names one estimator twice; name each once")
    if not names:
        raise ValueError("--compare needs at least one estimator, such as dis,raft_small")
    return names


def _check_checkpoint_options(names: list[str], runtime: opt.FastRuntime, *, fast: bool) -> None:
    """Refuse options that only checkpoints have if all estimators are baselines."""
    from midway_hub.models.running.flow_baselines import is_peer

    options = {"--fast": fast, "--compile": runtime.compiled, f"--dtype {runtime.dtype}": runtime.dtype != "float32"}
    given = [option for option, is_given in options.items() if is_given]
    if given and all(map(is_peer, names)):
        verb, pronoun = ("applies", "it") if len(given) == 1 else ("apply", "them")
        raise ValueError(
            f"{' and '.join(given)} {verb} only to Midway checkpoints, not to {' or '.join(names)}; remove {pronoun}"
        )
