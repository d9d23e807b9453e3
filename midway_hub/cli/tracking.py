"""The `track` command."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated

from typer import Option

import midway_hub
from midway_hub._utils import console
from midway_hub._utils.console import PAPER_PANEL
from midway_hub.cli import options as opt
from midway_hub.cli.results import show
from midway_hub.registry import DEFAULT_SIDE, FLOW_MODEL

METHOD_PANEL = "Tracking method"
COORDINATE_SUFFIXES = (".csv", ".npz", ".json")


def track(
    video: opt.Video,
    points: Annotated[
        list[str] | None,
        Option(
            help="Points to track, in pixels: 'X,Y;X,Y', 'X,Y@FRAME', or a CSV file with the columns x, y and "
            "optionally frame. Can be repeated.",
            show_default="a grid",
        ),
    ] = None,
    grid: Annotated[
        int | None, Option(max=opt.MAX_GRID, help="Track a grid with this many points per row.", show_default="10")
    ] = None,
    mask: Annotated[
        list[Path] | None,
        Option(help="Track a grid inside this mask; about 64 points unless --grid is given. Can be repeated."),
    ] = None,
    query_frame: Annotated[
        int | None,
        Option(min=0, help="The frame of the grid, the mask and points without @FRAME.", show_default="--start"),
    ] = None,
    backward: Annotated[bool, Option("--backward", help="Also track backward from the query frames.")] = False,
    out: Annotated[
        Path | None, opt.out_option("Video of the tracks: .mp4.", default="tracks.mp4, unless --tracks is given")
    ] = None,
    tracks: Annotated[
        Path | None, Option(help="Write the coordinates: .csv, .npz or .json.", rich_help_panel=opt.OUTPUT_PANEL)
    ] = None,
    trail: Annotated[
        int, Option(max=opt.MAX_COUNT, help="Length of the drawn trails in frames.", rich_help_panel=opt.OUTPUT_PANEL)
    ] = 24,
    model: opt.DefaultEncoder = None,
    size: Annotated[str, opt.size_option()] = str(DEFAULT_SIDE),
    method: Annotated[
        str | None,
        Option(
            help="flow, dynamics (the paper's method) or similarity (feature matching).",
            show_default="flow, if the model has a flow head",
            rich_help_panel=METHOD_PANEL,
        ),
    ] = None,
    features: Annotated[
        str | None,
        Option(
            help="Pretrained encoder that re-identifies points, such as dinov2_small.", rich_help_panel=METHOD_PANEL
        ),
    ] = None,
    keyframes: Annotated[
        int | None,
        Option(
            min=1,
            max=opt.MAX_COUNT,
            help="Run the encoder on every N-th frame, and carry its features to the others by optical flow. 1 is "
            "slowest.",
            show_default="8",
            rich_help_panel=METHOD_PANEL,
        ),
    ] = None,
    fitted: Annotated[
        Path | None,
        Option(
            "--from",
            help="Experimental: look the tracks up in this folder of `fit-video`.",
            rich_help_panel=METHOD_PANEL,
        ),
    ] = None,
    when_lost: Annotated[
        str, Option(help="What to do with a lost point: search, stop or ignore.", rich_help_panel=METHOD_PANEL)
    ] = "search",
    occlusion_threshold: Annotated[
        float | None,
        Option(
            "--occlusion-threshold",
            help="Forward-backward error, in patches, above which a point is occluded.",
            rich_help_panel=METHOD_PANEL,
        ),
    ] = None,
    refine: Annotated[
        bool, Option("--refine", help="Refine patch matches to sub-patch accuracy.", rich_help_panel=PAPER_PANEL)
    ] = False,
    level: Annotated[
        int | None,
        Option(help="Level of the heatmaps.", show_default="the finest", rich_help_panel=PAPER_PANEL),
    ] = None,
    top_k: Annotated[
        int,
        Option(
            "--top-k",
            max=opt.MAX_COUNT,
            help="Heatmap peaks to compare by feature similarity.",
            rich_help_panel=PAPER_PANEL,
        ),
    ] = 5,
    draws: Annotated[
        int,
        Option(max=opt.MAX_DRAWS, help="Random perturbations per heatmap.", rich_help_panel=PAPER_PANEL),
    ] = 8,
    seed: Annotated[int, Option(help="Seed of the perturbations.", rich_help_panel=PAPER_PANEL)] = 0,
    batch: opt.Batch = None,
    *,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Track points through a video.

    Writes a video with their trails, or their coordinates with --tracks. Coordinates are in pixels of the original
    frames, with x to the right and y down.

    Examples:
      midway-hub track clip.mp4 --points '120,80;300,95'
      midway-hub track clip.mp4 --grid 20 --tracks tracks.csv
      midway-hub track clip.mp4 --mask dog.png --query-frame 30 --backward
    """
    from midway_hub.inference.core.file_guards import keeping_user_files, model_files
    from midway_hub.inference.core.models import prepared_for
    from midway_hub.inference.points.drawing import TrackStyle
    from midway_hub.inference.points.function import TrackingOptions
    from midway_hub.inference.points.writer import write_tracks
    from midway_hub.media.clip import VideoClip
    from midway_hub.media.outputs import check_places
    from midway_hub.media.own_outputs import FIT_RECORD
    from midway_hub.tracking.points.queries import is_points_file, parse_queries

    default = None
    if out is None and tracks is None:
        out = default = Path("tracks.mp4")
    if out is not None and out.suffix.lower() in COORDINATE_SUFFIXES:
        raise ValueError(f"-o is the video of the tracks; to write coordinates, use --tracks {out}")
    inputs = [video, *filter(is_points_file, points or ()), *(mask or ()), *model_files(model, features)]
    if fitted is not None:
        inputs.append(fitted / FIT_RECORD)
    check_places(inputs, (out, tracks))
    default_frame = frames.start if query_frame is None else query_frame
    queries = parse_queries(points, default_frame=default_frame) if points else None
    options = TrackingOptions(
        points=queries,
        size=opt.size_value(size),
        grid=grid,
        mask=mask,
        query_frame=query_frame,
        backward=backward,
        method=method,  # type: ignore[arg-type]  # checked by TrackingOptions
        keyframes=keyframes,
        when_lost=when_lost,  # type: ignore[arg-type]
        occlusion_threshold=occlusion_threshold,
        refine=refine,
        level=level,
        top_k=top_k,
        draws=draws,
        seed=seed,
        batch=batch,
    )
    look = TrackStyle(trail=trail)
    (source,) = opt.fetched([video])

    if fitted is not None:
        from midway_hub.experimental.fitting import write_fitted_tracks

        if frames.start or frames.end:
            raise ValueError("--from tracks through all fitted frames; pass --start and --frames to fit-video instead")
        with keeping_user_files(default):
            facts = write_fitted_tracks(
                fitted,
                source,
                out,
                points=queries,
                grid=grid,
                mask=mask,
                query_frame=default_frame,
                tracks_out=tracks,
                reader=frames.reader,
                look=look,
            )
        show({"model": str(fitted), **facts}, as_json=as_json)
        return

    if runtime.dtype == "best":
        runtime = replace(runtime, dtype=opt.best_dtype(runtime.device, task="flow"))
    name, net = runtime.model_for(model, fallback=FLOW_MODEL)
    if method == "flow":
        net, name = prepared_for("flow", net, name, warn=console.warning)
    encoder = None if features is None else runtime.load(features)
    with VideoClip.open(source, frames.reading()) as clip, keeping_user_files(default), console.step_bars() as bars:
        results = midway_hub.track(clip, model=net, features=encoder, progress=bars, **opt.keywords(options))
        facts = write_tracks(results, clip, out, look, tracks_out=tracks)
    show({"model": name, **facts}, as_json=as_json)
