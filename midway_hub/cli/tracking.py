"""The `track` command."""

from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option

from midway_hub import _console as console
from midway_hub.cli import options as opt


def track(
    video: Annotated[str, Argument(help="A video, or an http(s) URL.")],
    points: Annotated[str | None, Option(help="Query points 'X,Y;X,Y' in pixels of the first frame.")] = None,
    grid: Annotated[int | None, Option(help="Instead of points: a regular grid, this many across.")] = None,
    out: Annotated[Path | None, Option("--out", "-o", help="Video of the tracks, .mp4; default: tracks.mp4.")] = None,
    tracks: Annotated[Path | None, Option(help="Write the tracks as numbers: .npz or .json.")] = None,
    fitted: Annotated[Path | None, Option("--from", help="Take the tracks of a `fit-video` folder.")] = None,
    method: Annotated[
        str | None,
        Option(
            help="flow, dynamics (the paper's rule) or similarity (features only); default: flow, if there is a head."
        ),
    ] = None,
    features: Annotated[
        str | None, Option(help="Encoder that finds lost points, such as transformers:facebook/dinov2-small.")
    ] = None,
    level: Annotated[int | None, Option(help="Level of the heatmaps; default: the finest.")] = None,
    top: Annotated[int, Option(help="Heatmap maxima among which feature similarity decides.")] = 5,
    draws: Annotated[int, Option(help="Random perturbations per heatmap.")] = 8,
    seed: Annotated[int, Option(help="Seed of the perturbations.")] = 0,
    refine: Annotated[bool, Option("--refine", help="Sub-patch accuracy.")] = False,
    when_lost: Annotated[str, Option(help="Lost points: search, stop or ignore.")] = "search",
    occluded_beyond: Annotated[
        float | None, Option(help="Forward-backward check: largest error in patches before a point counts as occluded.")
    ] = None,
    trail: Annotated[int, Option(help="Length of the drawn trails in frames.")] = 24,
    every: opt.Every = 1,
    size: Annotated[int, Option(help="Input short side in pixels; 0: the frames' own.")] = opt.INPUT_SIDE,
    reader: opt.Reader = "auto",
    *,
    net: opt.FastFlowNetwork,
    as_json: opt.Json = False,
) -> None:
    """Track points through a video and draw their trails.

    Example: midway-hub track clip.mp4 --points '120,80;300,95' -o tracks.mp4
    """
    from midway_hub.apply import TrackLook, write_video_tracks

    place = Path("tracks.mp4") if out is None and tracks is None else out
    options: dict[str, Any] = {
        "points": None if points is None else opt.points_of(points),
        "grid": grid,
        "tracks_out": tracks,
        "reader": reader,
        "look": TrackLook(trail=trail),
    }
    if fitted is not None:
        from midway_hub.fitting import write_fitted_tracks

        console.facts(write_fitted_tracks(fitted, opt.fetched([video])[0], place, **options), as_json=as_json)
        return
    rule: dict[str, Any] = {"method": method, "level": level, "top": top, "draws": draws, "seed": seed}
    rule |= {"refine": refine, "when_lost": when_lost, "occluded_beyond": occluded_beyond}
    loaded = net.load()
    if features is not None:
        rule["encoder"] = replace(net, model=features).load()
    with console.step_bars() as bars:
        clip = opt.fetched([video])[0]
        facts = write_video_tracks(
            loaded, clip, place, every=every, size=size or None, progress=bars, **options, **rule
        )
    console.facts(facts, as_json=as_json)
