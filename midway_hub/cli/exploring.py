"""Commands for search, the live view, fitted videos, motion masks, adaptation and export."""

from __future__ import annotations

from collections import Counter
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer
from typer import Argument, Option

from midway_hub import _console as console
from midway_hub.cli import options as opt
from midway_hub.registry import DEFAULT_MODEL

if TYPE_CHECKING:
    from collections.abc import Callable

    from midway_hub.app.session import PageOptions
    from midway_hub.live import FrameSource

Video = Annotated[str, Argument(help="A video, a folder of frames, a multi-page TIFF, or an http(s) URL.")]
Seed = Annotated[int, Option(help="Random seed.")]
MAX_PORT = 65535
MAX_RESULTS = 300  # rows of the search's image; a JPEG is at most 65,535 pixels high

# -- search and curation -----------------------------------------------------------------------------------------------
Index = Annotated[Path, Argument(help="Folder that `midway-hub index` made.")]
SHOWN = 12  # rows of the table of videos left out


def index(
    inputs: Annotated[list[str], Argument(help="Videos, folders of videos or frames, .txt lists, or http(s) URLs.")],
    out: Annotated[Path, Option("--out", "-o", help="Folder of the index; new videos are added to it.")],
    length: Annotated[float, Option(help="Length of a moment in seconds.")] = 2.0,
    step: Annotated[float, Option(help="Seconds from the start of one moment to the next.")] = 1.0,
    apart: Annotated[float, Option(help="Seconds between sampled frames; more for slow motion.")] = 0.5,
    batch: opt.Batch = 8,
    size: opt.Size = None,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    overwrite: opt.Overwrite = False,
    *,
    net: opt.FastNetwork,
    as_json: opt.Json = False,
) -> None:
    """Index the moments of videos by motion and appearance, for `search` and `curate`.

    Run it again after an interruption, or with more videos: what is finished is kept.
    """
    from midway_hub.retrieval.search import MomentIndex, WindowSettings, build_index

    options: dict[str, Any] = {"windows": WindowSettings(length, step, apart), "batch": batch, "overwrite": overwrite}
    files, loaded = opt.fetched(inputs), net.load()
    options["model"] = str(Path(net.model).resolve()) if Path(net.model).exists() else net.model
    options["processor"] = None if size is None else loaded.image_processor.with_short_side(size)
    with console.extraction_bars() as progress:
        result = build_index(loaded, files, out, reader=reader, stretch=stretch, progress=progress, **options)
    opened = MomentIndex.open(out) if result.done or result.skipped else None
    failed = [
        {"video": str(item.source), "reason": item.reason.removeprefix(f"{item.source}: ")} for item in result.failed
    ]
    videos, moments = (len(opened.videos), len(opened)) if opened else (0, 0)
    if as_json:
        facts = {"out": str(out), "videos": videos, "moments": moments, "new": len(result.done)}
        console.print_json({**facts, "share": result.share, "failed": failed})
    else:
        line = f"{out}: {moments} moments of {videos} videos, {len(result.done)} of them new, {len(failed)} failed"
        console.say("; ".join(filter(None, (line, result.share, str(result.left_out)))))
        for item in failed:
            console.error(f"{item['video']}: {item['reason']}")
    if failed:
        raise typer.Exit(1)


def search(
    index: Index,
    like: Annotated[str, Option(help="Query: a clip, or a moment: CLIP@12.5, CLIP@1:05.")],
    by: Annotated[str, Option(help="motion, looks (appearance) or both.")] = "motion",
    count: Annotated[int, Option(max=MAX_RESULTS, help="Number of moments to return.")] = 10,
    out: Annotated[Path, Option("--out", "-o", help="Picture of the results, a row of frames per moment.")] = Path(
        "moments.jpg"
    ),
    model: Annotated[str | None, Option("--model", "-m", help="The index's network, if it has moved since.")] = None,
    reader: opt.Reader = "auto",
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Find the moments most similar to a query, by motion or appearance.

    Example: midway-hub search INDEX --like clip.mp4@12.5 --by motion
    """
    from midway_hub.apply.writing import check_places, checked_picture, save_picture
    from midway_hub.retrieval.search import MomentIndex, clip_and_time, moment_name, moment_rows
    from midway_hub.retrieval.search import search as find

    place = checked_picture(out)
    clip, at = clip_and_time(like)
    clip = opt.fetched([clip])[0]
    check_places([clip], [place])
    opened = MomentIndex.open(index)

    def load(name: str) -> Any:
        dtype = opened.about["request"]["dtype"]
        return opt.load_network(model or name, dtype=dtype, device=runtime.device, offline=runtime.offline)

    found = find(opened, load, clip, at=at, by=by, count=count, reader=reader)  # type: ignore[arg-type]
    spans = [(each.video, each.start, each.end) for each in (found.like, *found.moments)]
    titles = [f"like {moment_name(spans[0])}"] + [
        f"{number}. {moment_name(span)}, {each.score:.2f}"
        for number, (span, each) in enumerate(zip(spans[1:], found.moments, strict=True), start=1)
    ]
    sentences = [f"The moments most like the first row, by {'motion and looks' if by == 'both' else by}."]
    save_picture(moment_rows(zip(titles, spans, strict=True), sentences), place)
    if gone := sum(not Path(each.video).exists() for each in found.moments):
        console.warning(f"{gone} of these videos no longer exist; `midway-hub index` again drops them")
    if as_json:
        console.print_json(
            {"like": asdict(found.like), "by": by, "moments": [asdict(each) for each in found.moments], "out": str(out)}
        )
        return
    rows = [(each.video, f"{each.start:.2f}", f"{each.end:.2f}", f"{each.score:.3f}") for each in found.moments]
    console.table(f"like {moment_name(spans[0])}, by {by}", ("video", "from (s)", "to (s)", "similarity"), rows)
    console.say(f"{out}: their frames")


def curate(
    index: Index,
    keep: Annotated[float, Option(help="Share to keep, such as 0.2.")],
    out: Annotated[Path, Option("--out", "-o", help="List of the kept videos, .txt, as training reads it.")],
    cut: Annotated[Path | None, Option(help="Cut selected moments into this folder, instead of whole videos.")] = None,
    picture: Annotated[Path | None, Option(help="Picture of the selection; default: beside the list.")] = None,
    reader: opt.Reader = "auto",
    as_json: opt.Json = False,
) -> None:
    """Select a diverse subset of videos, by motion and appearance, without near-duplicates and still shots.

    Then: python -m midway_hub.training pretrain RECIPE data.source=videos data.path=LIST
    """
    from midway_hub.apply.writing import check_places, checked_picture, save_picture
    from midway_hub.retrieval.curation import curate as select
    from midway_hub.retrieval.curation import cut_out, write_list
    from midway_hub.retrieval.search import MomentIndex, curated_sheet

    place = checked_picture(picture or out.with_suffix(".jpg"))
    check_places([], [out, place])
    with console.step_bars() as bars:
        opened = MomentIndex.open(index)
        judged = select(opened, keep, moments=cut is not None, progress=bars)
        kept = [each for each in judged if not each.why]
        files = [each.video for each in kept]
        if cut is not None:
            clips = cut_out(kept, cut, reader=reader, stretch=opened.stretched, progress=bars)
            files = [str(path.resolve()) for path in clips]
    write_list(files, out)
    others = judged[len(kept) :]
    left_out = [(each.why, (each.video, each.start, each.end)) for each in others]
    save_picture(curated_sheet([(each.video, each.start, each.end) for each in kept], left_out), place)
    nearest = [None if each.like is None else kept[each.like].video for each in others]
    if as_json:
        rest = [{**asdict(each), "like": like} for each, like in zip(others, nearest, strict=True)]
        console.print_json({"out": str(out), "picture": str(place), "kept": files, "left_out": rest})
        return
    rows = [
        (each.video, f"{each.start:.1f}", each.why, like or "-", f"{each.likeness:.2f}")
        for each, like in zip(others[:SHOWN], nearest, strict=False)
    ]
    if rows:
        more = f", the first {SHOWN} (--json lists all)" if len(others) > SHOWN else ""
        console.table(f"left out{more}", ("video", "from (s)", "why", "most similar", "similarity"), rows)
    reasons = ", ".join(f"{count} {why}" for why, count in Counter(each.why for each in others).items())
    what = "moments" if cut else "videos"
    console.say(f"{len(kept)} of {len(judged)} {what} kept" + (f"; left out: {reasons}" if reasons else ""))
    console.say(f"{out}: {len(files)} videos for training; {place}: what was kept and what was not")


# -- live view ---------------------------------------------------------------------------------------------------------
def live(
    video: Annotated[str | None, Argument(help="A video to play like a camera, or its http(s) URL.")] = None,
    camera: Annotated[str | None, Option(help="A camera: 0, /dev/video2; or a stream: rtsp://...")] = None,
    loop: Annotated[bool | None, Option(help="Loop the video. Default: on the page only.")] = None,
    compare: Annotated[str | None, Option(help="A second estimator: a checkpoint, dis, raft_small, ...")] = None,
    method: Annotated[
        str | None,
        Option(help="Track by flow (the default), similarity (of features) or dynamics (the paper's rule, slow)."),
    ] = None,
    size: Annotated[int, Option(max=opt.MAX_SIDE, help="Short side in pixels of the input: smaller is faster.")] = 128,
    flow: Annotated[bool, Option("--flow/--no-flow", help="Colour moving regions by their flow.")] = True,
    headless: Annotated[bool, Option("--headless", help="No browser: write to -o until the end or Ctrl+C.")] = False,
    out: Annotated[Path | None, Option("--out", "-o", help="Headless: an annotated video, .mp4 or .webm.")] = None,
    tracks: Annotated[Path | None, Option(help="Headless: the tracks as numbers, .npz or .json.")] = None,
    points: Annotated[str | None, Option(help="Headless: query points 'X,Y;X,Y' in pixels of the first frame.")] = None,
    seconds: Annotated[float | None, Option(help="Headless: stop after so many seconds.")] = None,
    port: Annotated[int, Option(max=MAX_PORT, help="Port of the page, which only this machine can open.")] = 7860,
    open_: Annotated[bool, Option("--open/--no-open", help="Open the page in the browser.")] = True,
    reader: opt.Reader = "auto",
    *,
    net: opt.FlowNetwork,
    as_json: opt.Json = False,
) -> None:
    """Track points and show optical flow of a camera or a video in real time; click points in the browser.

    Without a video and --camera, the page uses the browser's own camera. Frames that arrive while one is processed are
    dropped, so that the latency stays that of one frame.

    Example: midway-hub live --camera 0
    """
    from midway_hub.live import SharedSource, open_camera, play_video

    if video is not None and camera is not None:
        raise ValueError(f"name a video or a camera, not both: got {video} and --camera {camera}")
    source: Callable[[], FrameSource] | None = None
    if camera is not None:
        source = SharedSource(partial(open_camera, camera))
    elif video is not None:
        source = partial(
            play_video, opt.fetched([video])[0], loop=not headless if loop is None else loop, reader=reader
        )
    if headless:
        written = {"video": video, "out": out, "tracks": tracks, "points": points, "seconds": seconds}
        facts = _headless(source, net, compare, written, method=method, size=size, flow=flow)
        console.facts(facts, as_json=as_json)
        return
    asked = {"-o": out, "--tracks": tracks, "--points": points, "--seconds": seconds}
    if given := [name for name, value in asked.items() if value is not None]:
        raise ValueError(f"{' and '.join(given)} is for --headless; on the page, click points and save what was seen")
    from midway_hub.app.session import LiveOptions, PageOptions
    from midway_hub.apply import choose_device

    if source is not None:
        source().close()  # errors show now, not on the page
    name = f"camera {camera}" if camera is not None else Path(video or "").name
    shown = LiveOptions(True, name, source, (compare,) if compare else (), method, size, flow)  # type: ignore[arg-type]
    options = PageOptions(net.model, choose_device(net.device), offline=net.offline, any_model=True, live=shown)
    serve_page(options, port=port, open_browser=open_)


def serve_page(options: PageOptions, **where: Any) -> None:
    """Serve a page as `app.server.serve` does, and print its address."""
    from midway_hub.app.server import serve

    def ready(address: str, public: str | None) -> None:
        console.say(f"open {address} (Ctrl+C stops it)")
        if public:
            console.say(f"open from anywhere: {public}")

    serve(options, ready=ready, **where)
    console.say("stopped")


def _headless(
    source: Callable[[], FrameSource] | None,
    net: opt.Network,
    compare: str | None,
    written: dict[str, Any],
    **look: Any,
) -> dict[str, Any]:
    from midway_hub.live import Live, Watcher, write_live
    from midway_hub.live.recording import check_written

    if source is None:
        raise ValueError("--headless needs something to look at: a video, or --camera 0")
    out, tracks, seconds = written["out"], written["tracks"], written["seconds"]
    if seconds is not None and not seconds > 0:
        raise ValueError(f"--seconds must be above 0, got {seconds:g}")
    check_written(out, tracks, written["video"])
    points = [] if written["points"] is None else opt.points_of(written["points"])
    if tracks is not None and not points:
        raise ValueError("--tracks needs points to follow: --points 'X,Y;X,Y'")
    load = opt.Runtime(net.device, net.offline).estimator
    watchers = [Watcher(load(net.model), net.model, method=look["method"], size=look["size"])]
    if compare:
        watchers.append(Watcher(load(compare), compare, size=look["size"]))
    with console.stop_signals() as stopped, console.step_bars() as bars:
        running = Live(source(), watchers, points=points, flow=look["flow"])
        goes_on = lambda: not stopped.is_set()  # noqa: E731
        facts = write_live(running, out, tracks_out=tracks, seconds=seconds, goes_on=goes_on, progress=bars)
    if stopped.is_set():
        console.warning("stopped; what was seen until then is written")
    return facts


# -- training on one video ---------------------------------------------------------------------------------------------
def fit_video(
    video: Video,
    out: Annotated[Path, Option("--out", "-o", help="Folder of the fit; the same command resumes it.")],
    frames: Annotated[
        int, Option(max=opt.MAX_COUNT, help="Maximum number of frames; flow is estimated between all pairs.")
    ] = 48,
    start: Annotated[int, Option(help="First frame.")] = 0,
    every: opt.Every = 1,
    size: Annotated[int, Option(max=opt.MAX_SIDE, help="Short side in pixels that frames are fitted at.")] = 96,
    steps: Annotated[int, Option(max=opt.MAX_COUNT, help="Optimization steps.")] = 4000,
    flow: Annotated[str, Option(help="Flow estimator: a checkpoint, dis, raft_small, ...")] = DEFAULT_MODEL,
    seed: Seed = 0,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Fit a motion field to a short video (OmniMotion), to track any point through all frames and occlusions.

    Then: midway-hub track VIDEO --from FOLDER. The folder's preview.mp4 shows the current state.
    """
    from midway_hub import fitting

    net = runtime.estimator(flow)
    settings = fitting.FitSettings(steps=steps, seed=seed)
    options: dict[str, Any] = {"start": start, "every": every, "frames": frames, "size": size, "reader": reader}
    with console.step_bars() as bars:
        facts = fitting.fit_video(
            net, opt.fetched([video])[0], out, settings=settings, stretch=stretch, progress=bars, **options
        )
    console.facts(facts, as_json=as_json)


def segment_motion(
    video: Video,
    out: Annotated[Path, Option("--out", "-o", help="Folder for overlay.mp4, masks/ and explained.png.")] = Path(
        "moving"
    ),
    model: Annotated[
        str,
        Option(
            "--model",
            "-m",
            help="A segmenter trained by `segment_motion`; or any ViT of the hub or timm:NAME, trained here.",
        ),
    ] = "motion_segmenter_pico",
    steps: Annotated[
        int, Option(max=opt.MAX_COUNT, help="Steps of test-time adaptation to this video's flow; 0: none.")
    ] = 100,
    lr: Annotated[float, Option(help="Their learning rate; for large encoders 1e-4.")] = 2e-3,
    flow: Annotated[str, Option(help="Flow estimator: a checkpoint, dis, raft_small, ...")] = DEFAULT_MODEL,
    size: Annotated[int, Option(max=opt.MAX_SIDE, help="Short side in pixels of the segmenter's input.")] = 128,
    every: opt.Every = 1,
    seed: Seed = 0,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Segment moving objects in a video, without classes, clicks or labels (after Guess What Moves).

    Masks are predicted from single frames and trained to explain the optical flow; explained.png shows how much of it.
    """
    from midway_hub.apply import choose_device
    from midway_hub.motion_masks import load_segmenter, write_moving

    (source,) = opt.fetched([video])
    net = load_segmenter(model).to(choose_device(runtime.device))
    estimator = runtime.estimator(flow)
    options: dict[str, Any] = {"steps": steps, "lr": lr, "short_side": size, "every": every, "seed": seed}
    with console.step_bars() as bars:
        facts = write_moving(
            net, source, out, estimator=estimator, reader=reader, stretch=stretch, progress=bars, **options
        )
    note = facts.pop("note", None)
    console.facts(facts, as_json=as_json)
    if note and not as_json:
        console.warning(note)


def adapt_flow(
    video: Video,
    out: Annotated[Path, Option("--out", "-o", help="Output folder, new or empty.")],
    minutes: Annotated[float, Option(help="Training time; Ctrl+C ends it with the best weights so far.")] = 3.0,
    steps: Annotated[int | None, Option(max=opt.MAX_COUNT, help="Number of steps instead of minutes.")] = None,
    every: Annotated[int, Option(max=opt.MAX_COUNT, help="Frames from the first of a pair to the second.")] = 1,
    size: Annotated[
        int | None, Option(max=opt.MAX_SIDE, help="Short side in pixels; default: own, at most 384.")
    ] = None,
    lr: Annotated[float, Option(help="Learning rate.")] = 5e-5,
    smooth: Annotated[float, Option(help="Weight of the smoothness loss.")] = 2.0,
    seed: Seed = 0,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    net: opt.Network,
    as_json: opt.Json = False,
) -> None:
    """Finetune a checkpoint's optical flow on your own video, without ground truth (photometric loss).

    A fifth of the pairs is held out; weights are saved only if the photometric error on these falls.
    """
    from midway_hub import adaptation

    (source,) = opt.fetched([video])
    loaded = net.load()
    options: dict[str, Any] = {"minutes": minutes, "steps": steps, "every": every, "size": size, "lr": lr}
    with console.step_bars() as bars:
        options |= {"smooth": smooth, "seed": seed, "reader": reader, "stretch": stretch, "progress": bars}
        found = adaptation.adapt_flow(loaded, source, out, **options)
    console.facts(
        {
            "out": found.out,
            "photometric_error_before": round(found.before, 4),
            "photometric_error_after": round(found.after, 4),
            "fell_by_percent": round(100 * found.fell_by, 1),
            "on_pairs_held_back": found.held_back,
            "steps": found.steps,
            "best_step": found.best_step,
            "seconds": found.seconds,
            **({"note": "stopped early"} if found.interrupted else {}),
            "picture": str(Path(found.out) / adaptation.PICTURE),
        },
        as_json=as_json,
    )


# -- export ------------------------------------------------------------------------------------------------------------
def export(
    model: Annotated[
        str, Argument(autocompletion=opt.complete_name, help="Registry name, Hub repo, folder or file.")
    ] = DEFAULT_MODEL,
    out: Annotated[Path | None, Option("--out", "-o", help="The output file; default: MODEL-PART.onnx.")] = None,
    part: Annotated[str, Option(help="encoder, motion (latents), flow or segmentation.")] = "encoder",
    format: Annotated[str | None, Option(help="onnx, openvino or torch-export; default: by --out.")] = None,
    size: Annotated[str | None, Option(help="Static input size HEIGHTxWIDTH; default: dynamic.")] = None,
    int8: Annotated[bool, Option("--int8", help="8-bit weights: smaller, less accurate (onnx).")] = False,
    offline: opt.Offline = False,
    as_json: opt.Json = False,
) -> None:
    """Export a part of a network to ONNX, OpenVINO or torch.export, and compare its outputs with PyTorch.

    Python runs it with midway_hub.export.runtime.load(FILE), without torch for the first two.

    Examples: export midway_vits_bdd100k; export -o flow.onnx --part flow --size 480x640
    """
    from midway_hub.export.runtime import FORMATS, format_of

    if format is not None and format not in FORMATS:
        raise ValueError(f"--format must be one of {', '.join(FORMATS)}, got {format!r}")
    place = out or Path(f"{Path(model).name}-{part}{FORMATS[format or 'onnx']}")
    if format not in (None, format_of(place)):
        raise ValueError(f"{place} ends as a file of {format_of(place)} does, and --format says {format}")
    sides = None if size is None else opt.size_of(size, "--size must be HEIGHTxWIDTH in pixels, such as 480x640")
    from midway_hub.export.writing import export_part

    net = opt.load_network(model, dtype="float32", device="cpu", offline=offline)
    with console.step_bars() as bars:
        facts = export_part(net, place, part=part, size=sides, int8=int8, source=model, progress=bars)
    console.facts(facts, as_json=as_json)
