"""The `live` command."""

from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

from typer import Argument, Option

from midway_hub._utils import console
from midway_hub._utils.urls import is_url, server_of
from midway_hub.cli import options as opt
from midway_hub.cli.results import show
from midway_hub.cli.web import OpenBrowser, Port, serve_app
from midway_hub.registry import FLOW_MODEL

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from midway_hub.app.live import FrameSource, Pipeline

HEADLESS_PANEL = "Without a browser"


def live(
    video: Annotated[str | None, Argument(help="A video or http(s) URL to play in real time.")] = None,
    camera: Annotated[str | None, Option(help="A camera (0, /dev/video2) or a stream (rtsp://...).")] = None,
    loop: Annotated[bool | None, Option(help="Loop the video.", show_default="in the browser")] = None,
    model: opt.Model = FLOW_MODEL,
    compare: Annotated[str | None, Option(help="Show a second estimator: a checkpoint, dis or raft_small.")] = None,
    method: Annotated[
        str | None,
        Option(
            help="Track by flow, similarity (feature matching) or dynamics (the paper's method; slow).",
            show_default="flow",
        ),
    ] = None,
    flow: Annotated[bool, Option("--flow/--no-flow", help="Colour moving regions by their flow.")] = True,
    port: Port = 7860,
    open_: OpenBrowser = True,
    headless: Annotated[
        bool,
        Option("--headless", help="Write files until the source ends or Ctrl+C.", rich_help_panel=HEADLESS_PANEL),
    ] = False,
    out: Annotated[
        Path | None,
        Option(
            "--out",
            "-o",
            help="Annotated video: .mp4 or .webm.",
            show_default="live.mp4, unless --tracks is given",
            rich_help_panel=HEADLESS_PANEL,
        ),
    ] = None,
    tracks: Annotated[
        Path | None, Option(help="Write the coordinates: .npz or .json.", rich_help_panel=HEADLESS_PANEL)
    ] = None,
    points: Annotated[
        str | None, Option(help="Points to track in the first frame: 'X,Y;X,Y'.", rich_help_panel=HEADLESS_PANEL)
    ] = None,
    seconds: Annotated[
        float | None, Option(help="Stop after this many seconds.", rich_help_panel=HEADLESS_PANEL)
    ] = None,
    size: Annotated[str, opt.size_option()] = "128",
    reader: opt.Reader = "auto",
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Track points and show optical flow in real time.

    Click in the browser to add points. Without a video or --camera, the browser's camera is used. Frames that arrive
    during processing are dropped, which keeps the latency at one frame. Frames are first reduced to a short side of at
    most 360 pixels. Only you can open the web app, at the address that is printed. An earlier recording is moved
    to OUT.replaced.

    Examples:
      midway-hub live --camera 0
      midway-hub live clip.mp4 --headless --points '120,80'
    """
    import numpy as np

    from midway_hub.app.live import Pipeline, SharedSource, open_camera, play_video
    from midway_hub.app.live.recording import check_outputs
    from midway_hub.app.live.scaling import DISPLAY_SIDE
    from midway_hub.app.live.sources import camera_name
    from midway_hub.inference.core.file_guards import model_files
    from midway_hub.media.outputs import check_not_inputs
    from midway_hub.tracking.points.tracks import check_not_fractions

    if video is not None and camera is not None:
        raise ValueError(f"give a video or a camera, not both; got {video} and --{camera_name(camera)}")
    if video is not None and is_url(video) and not video.lower().startswith("http"):
        raise ValueError(f"{server_of(video)} is a stream; pass it as --camera URL")
    side = opt.short_side(size) or DISPLAY_SIDE
    source: Callable[[], FrameSource] | None = None
    name = ""
    if camera is not None:
        source = SharedSource(partial(open_camera, camera))
        name = camera_name(camera)
    elif video is not None:
        (path,) = opt.fetched([video])
        source = partial(play_video, path, loop=not headless if loop is None else loop, reader=reader)
        name = Path(path).name

    if headless:
        if source is None:
            raise ValueError("--headless needs a source; give a video or --camera 0")
        if seconds is not None and not seconds > 0:
            raise ValueError(f"--seconds must be above 0, got {seconds:g}")
        if out is None and tracks is None:
            out = Path("live.mp4")
        check_outputs(out, tracks, video)
        check_not_inputs(model_files(model, compare), [tracks])
        queries = [] if points is None else opt.points_of(points)
        check_not_fractions(np.array(queries))
        if tracks is not None and not queries:
            raise ValueError("--tracks needs points to follow; add --points 'X,Y;X,Y'")
        pipelines = [Pipeline(runtime.estimator(model), model, method=method, size=side)]  # type: ignore[arg-type]
        if compare:
            pipelines.append(Pipeline(runtime.estimator(compare), compare, size=side))
        summary = _record(source, pipelines, out=out, tracks=tracks, points=queries, seconds=seconds, flow=flow)
        show({"model": model, **summary}, as_json=as_json)
        return

    from midway_hub.app.session import LiveOptions, PageOptions
    from midway_hub.models.running.devices import choose_device

    headless_options = {"-o": out, "--tracks": tracks, "--points": points, "--seconds": seconds}
    if given := [name for name, value in headless_options.items() if value is not None]:
        raise ValueError(f"add --headless to use {' and '.join(given)}, or add points and save them in the browser")
    if source is not None:
        source().close()  # report errors here, not in the browser
    view = LiveOptions(True, name, source, (compare,) if compare else (), method, side, flow)  # type: ignore[arg-type]
    options = PageOptions(model, choose_device(runtime.device), offline=runtime.offline, any_model=True, live=view)
    serve_app(options, port=port, open_browser=open_)


def _record(
    source: Callable[[], FrameSource],
    pipelines: Sequence[Pipeline],
    *,
    out: Path | None,
    tracks: Path | None,
    points: Sequence[tuple[float, float]],
    seconds: float | None,
    flow: bool,
) -> dict[str, Any]:
    """Write a live view to files until it ends or the user stops it."""
    from midway_hub.app.live import Live, write_live

    with console.stop_signals() as stopped, console.step_bars() as bars:
        running = Live(source(), pipelines, points=points, flow=flow)
        summary = write_live(
            running, out, tracks_out=tracks, seconds=seconds, should_stop=stopped.is_set, progress=bars
        )
    if stopped.is_set():
        console.warning("stopped; the frames so far were saved")
    return summary
