"""The commands that train on a single video: `adapt-flow` and `fit-video`."""

from functools import partial
from pathlib import Path
from typing import Annotated

from typer import Option

from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.results import show
from midway_hub.registry import FLOW_MODEL, RegisteredName


def adapt_flow(
    video: opt.Video,
    out: Annotated[Path, opt.out_option("New or empty folder for the checkpoint.")] = Path("adapted"),
    model: opt.Model = FLOW_MODEL,
    minutes: Annotated[float, Option(help="Training time. Ctrl+C stops early and keeps the best weights.")] = 3.0,
    steps: Annotated[int | None, Option(max=opt.MAX_COUNT, help="Train for this many steps instead.")] = None,
    lr: Annotated[float, Option(help="Learning rate.")] = 5e-5,
    smoothness: Annotated[float, Option("--smoothness", "--smooth", help="Weight of the smoothness loss.")] = 2.0,
    seed: opt.Seed = 0,
    every: Annotated[
        int, Option(max=opt.MAX_COUNT, help="Distance between the frames of a pair.", rich_help_panel=opt.INPUT_PANEL)
    ] = 1,
    size: Annotated[str | None, opt.size_option("at most 384")] = None,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Experimental: finetune a flow head on your video.

    Trains with a photometric loss, without ground truth. A fifth of the frame pairs is held out, and the weights are
    saved only if the error on these pairs falls. On ordinary footage this does not lower the true error.

    Examples:
      midway-hub adapt-flow clip.mp4 -o adapted
      midway-hub flow clip.mp4 -m adapted
    """
    from midway_hub.experimental import adaptation

    (source,) = opt.fetched([video])
    side = None if size is None else opt.short_side(size) or opt.original_side(source, reader)
    net = runtime.load(model)
    with console.step_bars() as bars:
        result = adaptation.adapt_flow(
            net,
            source,
            out,
            minutes=minutes,
            steps=steps,
            every=every,
            size=side,
            lr=lr,
            smooth=smoothness,
            seed=seed,
            reader=reader,
            stretch=stretch,
            progress=bars,
        )
    facts = {
        "model": model,
        "out": result.out,
        "photometric_error_before": round(result.before, 4),
        "photometric_error_after": round(result.after, 4),
        "fell_by_percent": round(100 * result.fell_by, 1),
        "on_pairs_held_back": result.held_back,
        "steps": result.steps,
        "best_step": result.best_step,
        "seconds": result.seconds,
        **({"note": "stopped early"} if result.interrupted else {}),
        "picture": str(Path(result.out) / adaptation.PICTURE),
    }
    show(facts, as_json=as_json)


def fit_video(
    video: opt.Video,
    out: Annotated[Path, opt.out_option("Folder for the motion field.")] = Path("fitted"),
    flow: opt.FlowEstimator = FLOW_MODEL,
    steps: Annotated[int, Option(max=opt.MAX_COUNT, help="Optimisation steps.")] = 150,
    seed: opt.Seed = 0,
    frames: Annotated[
        int,
        Option(
            max=opt.MAX_COUNT,
            help="Maximum number of frames, from 3 to 200. Use --every to cover a longer video.",
            rich_help_panel=opt.INPUT_PANEL,
        ),
    ] = 48,
    start: Annotated[int, Option(help="Index of the first frame.", rich_help_panel=opt.INPUT_PANEL)] = 0,
    size: Annotated[str, opt.size_option()] = "224",
    *,
    reading: opt.Frames,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Experimental: fit a clip once, to look up any pixel's track.

    Tracks thousands of points, and fits a motion field to them, after OmniMotion. This takes about ten times as long
    as `midway-hub track` does for a few points. `track --from` then looks up any number of points, of any frame.
    preview.mp4 in the output folder shows a grid of tracks. Run the command again to resume.

    Examples:
      midway-hub fit-video clip.mp4 -o fitted
      midway-hub track clip.mp4 --from fitted --points '120,80;300,95@30'
      midway-hub track clip.mp4 --from fitted --grid 200 --tracks dense.npz
    """
    from midway_hub.experimental import fitting
    from midway_hub.experimental.fitting.fitted import RECORD
    from midway_hub.experimental.fitting.video import is_fitted_with
    from midway_hub.inference.stored_models import StoredModel

    (source,) = opt.fetched([video])
    side = opt.short_side(size) or opt.original_side(source, reading.reader)
    if isinstance(flow, RegisteredName) and (out / RECORD).is_file():  # it was not typed
        flow, net = runtime.model_for(None, StoredModel(matches=partial(is_fitted_with, out)), default=FLOW_MODEL)
    else:
        net = runtime.flow_estimator(flow)
    settings = fitting.FitSettings(steps=steps, seed=seed)
    with console.step_bars() as bars:
        facts = fitting.fit_video(
            net, source, out, settings=settings, start=start, frames=frames, size=side, progress=bars, **vars(reading)
        )
    show({"model": flow, **facts}, as_json=as_json)
