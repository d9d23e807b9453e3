"""The commands for video collections: `index`, `search` and `curate`."""

from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option

from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.results import UNFINISHED, counted, describe_speed, exit_after_failures

MAX_RESULTS = 300  # rows of the image of search results; a JPEG is at most 65,535 pixels high
MAX_ROWS = 12  # of the table of removed videos
CRITERIA = {"motion": "motion", "looks": "appearance", "both": "motion and appearance"}  # by the value of `by`

Index = Annotated[Path, Argument(help="A folder written by `midway-hub index`.")]


def index(
    inputs: Annotated[list[str], Argument(help="Videos, folders of videos or frames, .txt lists, or http(s) URLs.")],
    out: Annotated[Path, opt.out_option("Folder of the index. New videos are added to an existing one.")] = Path(
        "index"
    ),
    model: opt.DefaultEncoder = None,
    length: Annotated[float, Option(help="Length of a moment in seconds.")] = 2.0,
    step: Annotated[float, Option(help="Seconds between the starts of consecutive moments.")] = 1.0,
    frame_interval: Annotated[
        float,
        Option("--frame-interval", help="Seconds between sampled frames; increase it for slow motion."),
    ] = 0.5,
    batch: opt.Batch = None,
    size: Annotated[str | None, opt.size_option("16 patches")] = None,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    overwrite: opt.Overwrite = False,
    shard: opt.Shard = None,
    *,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Index videos by motion and appearance, for search and curate.

    Videos are cut into overlapping windows, called moments. Run the command again to resume or to add videos. Without
    --model, it continues with the model that the index was built with.

    Examples:
      midway-hub index videos/
    """
    from midway_hub.inference.core.stored_models import model_of_record
    from midway_hub.inference.retrieval.descriptors import WindowSettings, index_processor
    from midway_hub.inference.retrieval.index import RECORD, MomentIndex
    from midway_hub.jobs.index import build_index

    windows = WindowSettings(length, step, frame_interval)
    files = opt.fetched(inputs)
    stored = model_of_record(out / RECORD) if not overwrite else None
    name, net = runtime.model_for(model, stored)

    with console.job_bars() as progress:
        result = build_index(
            net,
            files,
            out,
            model=str(Path(name).resolve()) if Path(name).exists() else name,
            windows=windows,
            processor=index_processor(net, opt.size_value(size), stored),
            batch=batch,
            reader=reader,
            stretch=stretch,
            overwrite=overwrite,
            progress=progress,
            **opt.share_of(shard),
        )

    opened = MomentIndex.open(out) if result.table else None
    failed = [
        {"video": str(item.source), "reason": item.reason.removeprefix(f"{item.source}: ")} for item in result.failed
    ]
    videos, moments = (len(opened.videos), len(opened)) if opened else (0, 0)
    if as_json:
        facts = {"model": name, "out": str(out), "videos": videos, "moments": moments, "new": len(result.done)}
        facts |= result.speed
        console.print_json({**facts, "share": result.share, "complete": opened is not None, "failed": failed})
    else:
        contents = f"{counted(moments, 'moment')} from {counted(videos, 'video')}"
        if result.share and opened is None:
            contents = UNFINISHED
        line = f"{out}: {contents} ({len(result.done)} new, {len(failed)} failed)"
        parts = (line, result.share, str(result.left_out), f"model {name}", describe_speed(result))
        console.say("; ".join(filter(None, parts)))
        for item in failed:
            console.error(f"{item['video']}: {item['reason']}")
    exit_after_failures(len(failed), result.shares)


def search(
    index: Index,
    like: Annotated[str, Option(help="The query: a clip, or a moment in it, such as clip.mp4@12.5 or clip.mp4@1:05.")],
    by: Annotated[str, Option(help="Compare by motion, appearance or both.")] = "motion",
    count: Annotated[int, Option(max=MAX_RESULTS, help="Number of moments to return.")] = 10,
    out: Annotated[
        Path | None, opt.out_option("Image of the results, with one row of frames per moment.", default="moments.jpg")
    ] = None,
    model: Annotated[
        str | None, opt.model_option("Needed only if the index's checkpoint has moved.", default="that of the index")
    ] = None,
    reader: opt.Reader = "auto",
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Find the moments in an index that are most similar to a query.

    Examples:
      midway-hub search index --like clip.mp4@12.5
      midway-hub search index --like clip.mp4 --by appearance
    """
    from midway_hub.inference.core.file_guards import clip_files, keeping_user_files
    from midway_hub.inference.core.models import warn_if_toy
    from midway_hub.inference.retrieval.index import MomentIndex
    from midway_hub.inference.retrieval.search import clip_and_time
    from midway_hub.inference.retrieval.search import search as find
    from midway_hub.inference.retrieval.sheets import moment_name, moment_rows
    from midway_hub.media.outputs import check_places, checked_picture, save_picture

    by = "looks" if by == "appearance" else by
    if by not in CRITERIA:
        raise ValueError(f"--by must be motion, appearance or both, got {by!r}")
    place = checked_picture(out or "moments.jpg")
    clip, at = clip_and_time(like)
    clip = opt.fetched([clip])[0]
    check_places([clip], [place])
    opened = MomentIndex.open(index)
    name = model or opened.metadata["model"]
    if model is None:
        warn_if_toy(name, console.warning)

    def load(_: str) -> Any:
        dtype = opened.metadata["request"]["dtype"]
        return opt.load_network(name, dtype=dtype, device=runtime.device, offline=runtime.offline)

    found = find(opened, load, clip, at=at, by=by, count=count, reader=reader)  # type: ignore[arg-type]
    spans = [(each.video, each.start, each.end) for each in (found.like, *found.moments)]
    check_places(clip_files(video for video, _, _ in spans), [place])
    titles = [f"query: {moment_name(spans[0])}"] + [
        f"{number}. {moment_name(span)}, {each.score:.2f}"
        for number, (span, each) in enumerate(zip(spans[1:], found.moments, strict=True), start=1)
    ]
    sentences = [f"The moments most similar to the first row, by {CRITERIA[by]}."]
    sheet = moment_rows(zip(titles, spans, strict=True), sentences)
    with keeping_user_files(None if out else place):
        save_picture(sheet, place)
    if gone := sum(not Path(each.video).exists() for each in found.moments):
        console.warning(f"{gone} of these videos no longer exist; run `midway-hub index` again to remove them")
    if as_json:
        moments = [asdict(each) for each in found.moments]
        console.print_json({"model": name, "like": asdict(found.like), "by": by, "moments": moments, "out": str(place)})
        return
    rows = [(each.video, f"{each.start:.2f}", f"{each.end:.2f}", f"{each.score:.3f}") for each in found.moments]
    title = f"Most similar to {moment_name(spans[0])}, by {CRITERIA[by]}"
    console.table(title, ("video", "from (s)", "to (s)", "similarity"), rows)
    console.say(f"{place}: frames of these moments; model {name}")


def curate(
    index: Index,
    keep: Annotated[float, Option(help="Fraction of the videos to keep, such as 0.2.")],
    out: Annotated[
        Path | None,
        opt.out_option("A .txt list of the selected videos, which training can read.", default="curated.txt"),
    ] = None,
    cut: Annotated[
        Path | None, Option(help="Select moments instead of whole videos, and write them to this folder.")
    ] = None,
    preview: Annotated[
        Path | None,
        Option(
            "--preview",
            help="Image of the selection.",
            show_default="a .jpg beside the list",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = None,
    reader: opt.Reader = "auto",
    as_json: opt.Json = False,
) -> None:
    """Select a diverse subset of indexed videos for training.

    Near-duplicates and static shots are removed.

    Examples:
      midway-hub curate index --keep 0.2
      midway-hub train pretrain RECIPE data.source=videos data.path=curated.txt
    """
    from midway_hub.inference.core.file_guards import clip_files, keeping_user_files
    from midway_hub.inference.retrieval.curation import curate as select
    from midway_hub.inference.retrieval.curation import cut_out, write_list
    from midway_hub.inference.retrieval.index import MomentIndex
    from midway_hub.inference.retrieval.sheets import curated_sheet
    from midway_hub.media.outputs import check_places, checked_picture, save_picture

    listing = out or Path("curated.txt")
    place = checked_picture(preview or listing.with_suffix(".jpg"))
    opened = MomentIndex.open(index)
    check_places(clip_files(opened.videos), [listing, place])
    with console.step_bars() as bars:
        candidates = select(opened, keep, moments=cut is not None, progress=bars)
        kept = [each for each in candidates if not each.reason]
        files = [each.video for each in kept]
        if cut is not None:
            clips = cut_out(kept, cut, reader=reader, stretch=opened.stretched, progress=bars)
            files = [str(path.resolve()) for path in clips]
    with keeping_user_files(None if out else listing):
        write_list(files, listing)
    others = candidates[len(kept) :]
    left_out = [(each.reason, (each.video, each.start, each.end)) for each in others]
    sheet = curated_sheet([(each.video, each.start, each.end) for each in kept], left_out)
    with keeping_user_files(None if preview else place):
        save_picture(sheet, place)
    nearest = [None if each.nearest is None else kept[each.nearest].video for each in others]
    if as_json:
        rest = [
            {
                "video": each.video,
                "start": each.start,
                "end": each.end,
                "why": each.reason,
                "like": video,
                "likeness": each.similarity,
            }
            for each, video in zip(others, nearest, strict=True)
        ]
        console.print_json({"out": str(listing), "picture": str(place), "kept": files, "left_out": rest})
        return
    rows = [
        (each.video, f"{each.start:.1f}", each.reason, video or "-", f"{each.similarity:.2f}")
        for each, video in zip(others[:MAX_ROWS], nearest, strict=False)
    ]
    if rows:
        more = f" (first {MAX_ROWS}; --json lists all)" if len(others) > MAX_ROWS else ""
        console.table(f"Not selected{more}", ("video", "from (s)", "reason", "most similar", "similarity"), rows)
    reasons = ", ".join(f"{count} {reason}" for reason, count in Counter(each.reason for each in others).items())
    what = "moments" if cut else "videos"
    console.say(f"{len(kept)} of {len(candidates)} {what} kept" + (f"; not selected: {reasons}" if reasons else ""))
    console.say(f"{listing}: {counted(len(files), 'video')} for training; preview: {place}")
