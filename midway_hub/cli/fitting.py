"""The `fit-video` command."""

from functools import partial
from pathlib import Path
from typing import Annotated

from typer import Option

from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.results import show
from midway_hub.registry import FLOW_MODEL, RegisteredName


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

    Tracks thousands of points, and fits a motion field to them, after OmniMotion. This takes about twelve times as long
    as `midway-hub track` does for a few points. `track --from` then looks up any number of points, of any frame.
    preview.mp4 in the output folder shows a grid of tracks. Run the command again to resume.

    Examples:
      midway-hub fit-video clip.mp4 -o fitted
      midway-hub track clip.mp4 --from fitted --points '120,80;300,95@30'
      midway-hub track clip.mp4 --from fitted --grid 200 --tracks dense.npz
    """
    from midway_hub.experimental import fitting
    from midway_hub.experimental.fitting.video import is_fitted_with
    from midway_hub.inference.core.stored_models import StoredModel
    from midway_hub.media.own_outputs import FIT_RECORD

    (source,) = opt.fetched([video])
    side = opt.short_side(size) or opt.original_side(source, reading.reader)
    if isinstance(flow, RegisteredName) and (out / FIT_RECORD).is_file():  # it was not typed
        flow, net = runtime.model_for(None, StoredModel(matches=partial(is_fitted_with, out)), default=FLOW_MODEL)
    else:
        net = runtime.flow_estimator(flow)
    settings = fitting.FitSettings(steps=steps, seed=seed)
    with console.step_bars() as bars:
        facts = fitting.fit_video(
            net, source, out, settings=settings, start=start, frames=frames, size=side, progress=bars, **vars(reading)
        )
    show({"model": flow, **facts}, as_json=as_json)
