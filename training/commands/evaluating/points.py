"""Commands that evaluate point tracking."""

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from midway_hub._utils import console
from midway_hub.cli.options import size_of
from midway_hub.registry import DEFAULT_SIDE
from midway_hub.training.commands._common import command
from midway_hub.training.commands.evaluating.group import app, writing
from midway_hub.training.commands.evaluating.options import (
    WORLD,
    WORLDS_HELP,
    Models,
    Place,
    PointClips,
    PointData,
    Results,
    is_world,
    words_of,
)

if TYPE_CHECKING:
    from midway_hub.tracking.points.options import TrackOptions
    from midway_hub.training.evaluation.loop import Options
    from midway_hub.training.evaluation.tapvid import PointTracker

TRACKERS = ("track", "dynamics", "features", "flow", "lk", "still")  # the defaults
BADJA_TRACKERS = ("track", "flow", "matching", "dis", "lk")
ALL_TRACKERS = (*TRACKERS, "matching", "dis", "fit")
TRACKED = (
    "davis, kinetics, robotap, rgb_stacking, pickle (any file in TAP-Vid's format), tracks (a folder with "
    f"tracks.json), badja, {WORLDS_HELP}"
)
TRACKERS_HELP = (
    "track (as `midway-hub track`), dynamics, features (frame to frame), matching (the query's features), flow "
    "(chained), dis and lk (OpenCV), still, fit (as `midway-hub fit-video`; minutes per clip). Default: "
    f"{','.join(TRACKERS)}; on badja {','.join(BADJA_TRACKERS)}."
)


@command(app)
def tapvid(
    dataset: Annotated[str, typer.Option(help=TRACKED)],
    model: Models = None,
    trackers: Annotated[str | None, typer.Option(help=TRACKERS_HELP)] = None,
    features: Annotated[
        str | None, typer.Option(help="Encoder for track and matching, such as dinov2_small; default: the model's.")
    ] = None,
    keyframes: Annotated[int | None, typer.Option(min=1, help="For track, as in `midway-hub track`.")] = None,
    queries: Annotated[
        str,
        typer.Option(
            help="first (from the frame where a point is first visible) or strided (every 5 frames, both directions)."
        ),
    ] = "first",
    gap: Annotated[
        str | None, typer.Option(help="Seconds between frames, such as 0.16,0.5,1,2; default: every frame.")
    ] = None,
    fps: Annotated[float | None, typer.Option(help="Frame rate, if the dataset does not specify one.")] = None,
    resolution: Annotated[
        str,
        typer.Option(help="HEIGHTxWIDTH or original.", show_default="256x256 for TAP-Vid files, as in the benchmark"),
    ] = "default",
    short_side: Annotated[
        int | None,
        typer.Option(
            "--size",
            help="Short side in pixels for track, dynamics, features and fit. Default: original size (badja and fit: "
            "224).",
        ),
    ] = None,
    draws: Annotated[int, typer.Option(help="Random directions per heatmap.")] = 8,
    refine: Annotated[bool, typer.Option(help="Refine points to subpatch precision.")] = True,
    occluded_beyond: Annotated[
        float | None,
        typer.Option(
            "--occlusion-threshold",
            help="Largest forward-backward error of a visible point, in patches; default: by confidence.",
        ),
    ] = None,
    *,
    data: PointData,
    place: Place,
    results: Results,
) -> None:
    """Evaluate point tracking on TAP-Vid or BADJA.

    Reports average Jaccard, delta_avg, occlusion accuracy and survival. Distances are in pixels of 256x256 frames.
    Results for different resolutions or query modes are not comparable. Pickles are read as data, without running any
    code.

    BADJA (Biggs et al., 2018) has animal joints, which are tracked from the first annotated frame. Its --root contains
    joint_annotations, with DAVIS inside or beside it. PCK is the share of later visible joints within 0.2 √(mask area)
    of the annotation, averaged over the sequences.

    Examples: evaluate tapvid --dataset world -m midway_pico --gap 0.16,0.5,1,2

    evaluate tapvid --dataset davis --root tapvid_davis.pkl -m midway_vits_bdd100k --queries strided -o results/tapvid

    evaluate tapvid --dataset badja --root /data/BADJA -m midway_pico_fast --features dinov2_small
    """
    from midway_hub.tracking.points.options import TrackOptions
    from midway_hub.training.evaluation.badja import BadjaVideos, badja_table, evaluate_badja
    from midway_hub.training.evaluation.tapvid import PointVideos, evaluate_tapvid, tapvid_table
    from midway_hub.training.evaluation.tapvid_data import FolderVideos, PickledVideos, find_layout, open_tracks

    rule = TrackOptions(draws=draws, refine=refine, occluded_beyond=occluded_beyond)
    if dataset == BadjaVideos.name:
        if (queries, gap, fps, resolution) != ("first", None, None, "default"):
            raise ValueError("badja has a fixed protocol; remove --queries, --gap, --fps and --resolution")
        sequences = BadjaVideos(data.needed_root(dataset, takes_options=False))
        kinds = list(BADJA_TRACKERS) if trackers is None else words_of(trackers)
        with results.measuring() as options:
            chosen = _trackers(
                model or [], kinds, rule, place, options, short_side or DEFAULT_SIDE, features, keyframes
            )
            scores = evaluate_badja(sequences, chosen, **options)
        results.show(scores, [badja_table(scores)])
        return

    videos: PointVideos
    if is_world(dataset):
        videos = data.clips(dataset)
    elif dataset == FolderVideos.name:
        videos = open_tracks(data.needed_root(dataset, takes_options=False))
    else:
        find_layout(dataset)  # reports a wrong name before a missing folder
        videos = PickledVideos(dataset, data.needed_root(dataset, takes_options=False))
    size = videos.size
    if resolution != "default":
        wanted = "--resolution must be HEIGHTxWIDTH in pixels, such as 256x256, or original"
        size = None if resolution in ("original", "full") else size_of(resolution, wanted)
    try:
        gaps = [float(seconds) for seconds in (gap or "").split(",") if gap]
    except ValueError:
        raise ValueError(f"--gap must be seconds, such as 0.16,0.5,1,2; got {gap!r}") from None
    kinds = list(TRACKERS) if trackers is None else words_of(trackers)
    how: Any = {"queries": queries, "size": size, "gaps": gaps, "fps": fps}
    with results.measuring() as options:
        chosen = _trackers(model or [], kinds, rule, place, options, short_side, features, keyframes)
        result = evaluate_tapvid(videos, chosen, **how, **options)
    results.show(result, [tapvid_table(result)])


def _trackers(
    models: list[str],
    kinds: list[str],
    rule: TrackOptions,
    place: Place,
    measuring: Options,
    short_side: int | None,
    features: str | None,
    keyframes: int | None,
) -> list[PointTracker]:
    """Return the trackers that each network supports, then baselines."""
    from midway_hub.experimental.fitting import FitSettings
    from midway_hub.experimental.fitting.video import DEFAULT_SIZE as FIT_SIZE
    from midway_hub.training.evaluation import trackers
    from midway_hub.training.experimental.fitted_tracks import FitTracker

    if not kinds or set(kinds) - set(ALL_TRACKERS):
        raise ValueError(
            f"--trackers must be a comma-separated list of {', '.join(ALL_TRACKERS)}; got {','.join(kinds)!r}"
        )
    out = measuring.get("out")
    encoder = None if features is None else place.network(features)
    chosen: list[PointTracker] = []
    for model in models:
        network = place.network(model)
        prefix = f"{model}: " if len(models) > 1 else ""
        for kind in kinds:
            if kind == "dynamics" and not network.config.dynamics:
                console.warning(f"skipping the {kind} tracker: {model} has no dynamics")
            elif kind in ("track", "flow", "fit") and not network.has_flow_head:
                console.warning(f"skipping the {kind} tracker: {model} has no flow head")
            elif kind == "track":
                name = f"{prefix}track"
                chosen.append(
                    trackers.PointTracks(
                        network, short_side=short_side, encoder=encoder, keyframes=keyframes, name=name
                    )
                )
            elif kind == "matching" and encoder is None:
                chosen.append(trackers.FeatureMatching(network, name=f"{prefix}matching"))
            elif kind == "flow":
                chosen.append(trackers.FlowTracker(network, name=f"{prefix}flow"))
            elif kind == "fit":
                fits, progress = None if out is None else out / "fits", measuring["progress"]
                size = short_side or FIT_SIZE
                name = f"{prefix}fit"
                fit = FitTracker(network, FitSettings(), name=name, size=size, folder=fits, progress=progress)
                chosen.append(fit)
            elif kind in ("dynamics", "features"):
                options = replace(rule, method="dynamics" if kind == "dynamics" else "similarity")
                chosen.append(trackers.NetworkTracker(network, options, short_side=short_side, name=f"{prefix}{kind}"))
    if encoder is not None and "matching" in kinds:
        chosen.append(trackers.FeatureMatching(encoder, name="matching"))
    peers: dict[str, type[PointTracker]] = {
        "dis": trackers.ChainedDIS,
        "lk": trackers.LucasKanade,
        "still": trackers.StandStill,
    }
    if not models and not chosen and not set(kinds) & set(peers):
        raise ValueError(f"--trackers {','.join(kinds)} needs a checkpoint; choose one with --model")
    return [*chosen, *(peers[kind]() for kind in kinds if kind in peers)]


@command(writing, panel="Data")
def write_tapvid(
    out: Annotated[
        Path | None, typer.Option("--out", "-o", help="Output file: .pkl or .pickle.", show_default="scenes.pkl")
    ] = None,
    dataset: Annotated[str, typer.Option(help=WORLDS_HELP)] = WORLD,
    *,
    data: PointClips,
) -> None:
    """Write synthetic clips with ground-truth tracks in the TAP-Vid-DAVIS format.

    Any TAP-Vid reader can load the file, including: evaluate tapvid --dataset pickle --root FILE --fps 6

    Example: write-tapvid -o scenes.pkl --scenes 4 --scene-size 256x256
    """
    from midway_hub.inference.core.file_guards import keeping_user_files
    from midway_hub.training.evaluation.tapvid_data import write_world_pickle

    path = out or Path("scenes.pkl")
    if path.suffix.lower() not in (".pkl", ".pickle"):
        raise ValueError(f"unsupported extension of {path}; the clips are written as .pkl or .pickle")
    videos = data.clips(dataset)
    with keeping_user_files(None if out else path), console.step_bars() as bars:
        write_world_pickle(videos, path, progress=bars)
    shape = f"{data.clip_frames} frames and {data.clip_points} points each"
    console.say(f"{path}: {len(videos)} videos, {shape}, {videos.fps:g} fps")
