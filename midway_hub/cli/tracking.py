"""The `track` command."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option

from midway_hub import _console as console
from midway_hub.cli import options as opt


def track(
    video: Annotated[str, Argument(help="A video, a folder of frames, a multi-page TIFF, or an http(s) URL.")],
    points: Annotated[
        list[str] | None,
        Option(
            help="Query points in pixels: 'X,Y;X,Y', 'X,Y@FRAME', or a CSV file with the columns x, y and optionally "
            "frame. Can be repeated. Default: a grid."
        ),
    ] = None,
    grid: Annotated[
        int | None, Option(max=opt.MAX_GRID, help="Track a regular grid with this many points per row; default: 10.")
    ] = None,
    mask: Annotated[
        Path | None, Option(help="Track a grid inside this mask image; about 64 points unless --grid is given.")
    ] = None,
    query_frame: Annotated[
        int, Option(min=0, help="Frame, from 0, of the grid, the mask and points that name no frame.")
    ] = 0,
    backward: Annotated[bool, Option("--backward", help="Also track from the query frames back to the start.")] = False,
    out: Annotated[Path | None, Option("--out", "-o", help="Video of the tracks, .mp4; default: tracks.mp4.")] = None,
    tracks: Annotated[Path | None, Option(help="Write the coordinates: .csv, .npz or .json.")] = None,
    fitted: Annotated[Path | None, Option("--from", help="Take the tracks of a `fit-video` folder.")] = None,
    method: Annotated[
        str | None,
        Option(
            help="flow, dynamics (the paper's rule) or similarity (features only); default: flow, if there is a head."
        ),
    ] = None,
    features: Annotated[
        str | None, Option(help="Pretrained encoder that identifies the points, such as dinov2_small.")
    ] = None,
    level: Annotated[int | None, Option(help="Level of the heatmaps; default: the finest.")] = None,
    top: Annotated[int, Option(max=opt.MAX_COUNT, help="Heatmap maxima among which feature similarity decides.")] = 5,
    draws: Annotated[int, Option(max=opt.MAX_DRAWS, help="Random perturbations per heatmap.")] = 8,
    seed: Annotated[int, Option(help="Seed of the perturbations.")] = 0,
    refine: Annotated[bool, Option("--refine", help="Sub-patch accuracy.")] = False,
    when_lost: Annotated[str, Option(help="Lost points: search, stop or ignore.")] = "search",
    occluded_beyond: Annotated[
        float | None, Option(help="Forward-backward check: largest error in patches before a point counts as occluded.")
    ] = None,
    trail: Annotated[int, Option(max=opt.MAX_COUNT, help="Length of the drawn trails in frames.")] = 24,
    every: opt.Every = 1,
    size: Annotated[int, Option(max=opt.MAX_SIDE, help="Short side in pixels; 0: original size.")] = opt.INPUT_SIDE,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    net: opt.FastFlowNetwork,
    as_json: opt.Json = False,
) -> None:
    """Track points through a video and draw their trails.

    Examples: midway-hub track clip.mp4 --points '120,80;300,95' -o tracks.mp4

    midway-hub track clip.mp4 --mask dog.png --query-frame 30 --backward --tracks tracks.csv
    """
    from midway_hub.apply import TrackLook, write_video_tracks
    from midway_hub.apply.writing import check_places

    place = Path("tracks.mp4") if out is None and tracks is None else out
    check_places([text for text in points or () if _is_file(text)], (place, tracks))
    start, query_frames = _queries(points, query_frame) if points else (None, [query_frame])
    options: dict[str, Any] = {
        "points": start,
        "grid": grid,
        "tracks_out": tracks,
        "reader": reader,
        "look": TrackLook(trail=trail),
    }
    if fitted is not None:
        from midway_hub.fitting import write_fitted_tracks

        if mask is not None or any(query_frames):
            raise ValueError("--from tracks points of the first fitted frame; it takes no --mask and no query frames")
        console.facts(write_fitted_tracks(fitted, opt.fetched([video])[0], place, **options), as_json=as_json)
        return

    options |= {"mask": mask, "query_frames": query_frames if points else query_frame, "backward": backward}
    options |= {"method": method, "level": level, "top": top, "draws": draws, "seed": seed}
    options |= {"refine": refine, "when_lost": when_lost, "occluded_beyond": occluded_beyond, "stretch": stretch}
    loaded = net.load()
    if features is not None:
        options["encoder"] = replace(net, model=features).load()
    with console.step_bars() as bars:
        clip = opt.fetched([video])[0]
        facts = write_video_tracks(loaded, clip, place, every=every, size=size or None, progress=bars, **options)
    console.facts(facts, as_json=as_json)


def _queries(values: list[str], default_frame: int) -> tuple[list[tuple[float, float]], list[int]]:
    """Parse all values of `--points` to points and their frames."""
    from midway_hub.analysis.queries import read_queries

    points: list[tuple[float, float]] = []
    frames: list[int] = []
    for value in values:
        if _is_file(value):
            coordinates, numbers = read_queries(value, default_frame=default_frame)
            points += [(x, y) for x, y in coordinates.tolist()]
            frames += numbers.tolist()
            continue
        for query in filter(str.strip, value.split(";")):
            point, at, frame = query.partition("@")
            if at and not (point.strip() and frame.strip().isdecimal()):
                raise ValueError(f"--points must be X,Y@FRAME with a frame number, such as 120,80@30, got {query!r}")
            points += opt.points_of(point)
            frames.append(int(frame) if at else default_frame)
    return points, frames


def _is_file(value: str) -> bool:
    """Whether a value of `--points` names a file, rather than listing points."""
    return value.lower().endswith((".csv", ".tsv", ".txt")) or ("," not in value and Path(value).is_file())
