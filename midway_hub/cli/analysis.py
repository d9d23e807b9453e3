"""The commands that show what a network has learned: `perturb`, `pca`, `trajectories` and `audit`."""

from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option

import midway_hub
from midway_hub._utils import console
from midway_hub.cli import options as opt
from midway_hub.cli.results import show
from midway_hub.registry import DEFAULT_SIDE

PCA_SIDE = 448  # pixels; limits the input, since attention grows with the square of the area
SCENES = 192  # per kind of motion in an audit
QUICK_SCENES = 64
MAX_SCENES = 10_000  # all of them are in memory at once
MAX_AUDIT_SIDE = 1024  # pixels
IMAGE_HELP = "Output image: .png, .jpg or .webp."


def perturb(
    inputs: Annotated[
        list[str], Argument(help="Two images of the same size, or a video, folder of frames or TIFF; also URLs.")
    ],
    at: Annotated[list[str], Option("--at", help="Query point X,Y in the first frame, in pixels. Can be repeated.")],
    out: Annotated[Path | None, opt.out_option(IMAGE_HELP, default="perturbation.png")] = None,
    model: opt.DefaultModel = None,
    pair: Annotated[str | None, Option(help="For a video: the two frames to use, as I,J.", show_default="0,1")] = None,
    level: Annotated[str, Option(help="Level of the dynamics: an encoder block such as 2, or all.")] = "all",
    draws: Annotated[int, Option(max=opt.MAX_DRAWS, help="Random perturbations per point.")] = 16,
    exact: Annotated[bool, Option("--exact", help="Use the full Jacobian instead of random perturbations.")] = False,
    size: Annotated[str | None, opt.size_option(f"at most {DEFAULT_SIDE}")] = None,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    runtime: opt.PrecisionRuntime,
    as_json: opt.Json = False,
) -> None:
    """Show where a patch of one frame moves to in another.

    Uses the paper's forward feature perturbation: the patch's features are perturbed in the source frame, and the
    heatmap shows the response of the predicted target features at each level.

    Examples:
      midway-hub perturb a.jpg b.jpg --at 120,80
      midway-hub perturb clip.mp4 --pair 0,5 --at 120,80 --at 40,60
    """
    from midway_hub.inference.core.file_guards import keeping_user_files
    from midway_hub.media.outputs import check_places, checked_picture

    points = [_two_numbers(text, float, "--at must be X,Y in pixels, such as 120,80") for text in at]
    if len(inputs) > 2:
        raise ValueError(f"perturb takes two images, or one video with --pair I,J; got {len(inputs)} inputs")
    if len(inputs) == 2 and pair is not None:
        raise ValueError("--pair selects two frames of a video; remove it when you give two images")
    numbers = None if pair is None else _two_numbers(pair, int, "--pair must be two frame numbers, such as 0,5")
    if level != "all" and not level.removeprefix("-").isdecimal():
        raise ValueError(f"--level must be an encoder block such as 2, or all; got {level!r}")
    files = opt.fetched(inputs)
    path = checked_picture(out or "perturbation.png")
    check_places(files, [path])

    name, net = runtime.model_for(model)
    with console.step_bars() as bars:
        result = midway_hub.perturb(
            *files,
            at=points,
            pair=numbers,
            model=net,
            size=opt.size_value(size),
            level="all" if level == "all" else int(level),
            draws=draws,
            exact=exact,
            reader=reader,
            stretch=stretch,
            progress=bars,
        )
    with keeping_user_files(None if out else path):
        result.save(path, heatmaps=True)

    height, width = result.heatmaps.shape[1:]
    _, measured_by = result._method
    facts: dict[str, Any] = {"out": str(path), "width": width, "height": height, "measured_by": measured_by}
    facts["points"] = [query.facts() for query in result._queries]
    if as_json:
        console.print_json({"model": name, **facts})
        return
    rows = [
        (
            "{:g}, {:g}".format(*point["at"]),
            str(found["level"]),
            "{:.0f}, {:.0f}".format(*found["peak"]),
            "{:+.0f}, {:+.0f}".format(*found["displacement"]),
            f"{found['score']:.3f}",
            f"{found['confidence']:.2f}",
        )
        for point in facts["points"]
        for found in point["levels"]
    ]
    console.table(
        "Correspondence (in pixels)", ("query", "level", "peak", "displacement", "response", "confidence"), rows
    )
    console.say(f"{path}: heatmaps ({facts['measured_by']}); model {name}")


def _two_numbers(text: str, kind: Any, wanted: str) -> tuple[Any, Any]:
    try:
        first, second = (kind(number) for number in text.split(","))
    except ValueError:
        raise ValueError(f"{wanted}; got {text!r}") from None
    return first, second


def pca(
    inputs: Annotated[list[str], Argument(help="Images of any size, or a video, folder of frames or TIFF; also URLs.")],
    out: Annotated[
        Path | None,
        opt.out_option(
            "For images: .png, .jpg or .webp. For a video: .mp4, .webm or .gif.", default="pca.png or pca.mp4"
        ),
    ] = None,
    model: opt.DefaultEncoder = None,
    layer: Annotated[int, Option(help="Encoder block, from 0; -1 is the last.")] = -1,
    attention: Annotated[bool, Option("--attention", help="Also draw the CLS token's attention per head.")] = False,
    size: Annotated[str | None, opt.size_option(f"at most {PCA_SIDE}")] = None,
    *,
    frames: opt.Frames,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Visualise patch features by their principal components.

    The first three components become red, green and blue. All frames share one basis, so their colours are comparable.

    Examples:
      midway-hub pca dog.jpg cat.jpg
      midway-hub pca clip.mp4 --every 5 --attention
    """
    from midway_hub.inference.core.file_guards import keeping_user_files
    from midway_hub.inference.features.drawing import FeatureSheets
    from midway_hub.media.clip import Reading, VideoClip
    from midway_hub.media.finding import files_in
    from midway_hub.media.image_clips import SingleImage
    from midway_hub.media.outputs import check_places, checked_picture
    from midway_hub.media.sources import find_clips
    from midway_hub.media.video.writer import VIDEO_ENDINGS

    if out is None:
        opt.check_last_input(inputs)
    paths = opt.fetched(inputs)
    clip = None
    images: list[Path] = []
    if len(paths) == 1 and out is not None and out.suffix.lower() in VIDEO_ENDINGS and files_in(Path(paths[0])):
        clip = Path(paths[0])  # a folder of frames; with an image as output, it is a collection of images
    else:
        found = find_clips(paths).items
        kinds = {item.kind for item in found}
        if kinds == {"image"}:
            images = [item.paths[0] for item in found]
        elif len(found) == 1:
            clip = found[0].paths[0]
        else:
            raise ValueError(f"pca takes images, or one video; got {len(found)} inputs, so run it once per video")
    default = None
    if out is None:
        out = default = Path("pca.png" if clip is None else "pca.mp4")

    paths_read = images if clip is None else [clip]
    check_places(paths_read, [checked_picture(out) if clip is None else out])
    side = opt.size_value(size)
    if side is None:
        is_large = any(opt.original_side(path, frames.reader) > PCA_SIDE for path in paths_read)
        side = PCA_SIDE if is_large else "original"
    name, net = runtime.model_for(model)

    sheets = FeatureSheets(net, layer=layer, size=side, attention=attention)
    with keeping_user_files(default), console.step_bars() as bars:
        if clip is None:  # each image is stretched by its own values
            pixels = [SingleImage(path, Reading(stretch=frames.stretch)).frame(0).pixels for path in images]
            facts = sheets.write_images(pixels, [path.name for path in images], out, bars)
        else:
            with VideoClip.open(clip, Reading(**vars(frames))) as video:
                facts = sheets.write_video(video, out, bars)
    show({"model": name, **facts}, as_json=as_json)


def trajectories(
    video: opt.Video,
    out: Annotated[Path | None, opt.out_option(IMAGE_HELP, default="trajectories.png")] = None,
    model: opt.DefaultModel = None,
    size: Annotated[str | None, opt.size_option(str(DEFAULT_SIDE))] = None,
    *,
    frames: opt.Frames,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Plot a video's motion latents over time.

    For each level, shows the first two principal components and the distances between all time steps.

    Examples:
      midway-hub trajectories clip.mp4
    """
    from midway_hub.inference.core.file_guards import keeping_user_files
    from midway_hub.inference.features.trajectories import write_trajectories
    from midway_hub.media.outputs import check_places, checked_picture

    side = opt.size_value(size)
    (source,) = opt.fetched([video])
    path = checked_picture(out or "trajectories.png")
    check_places([source], [path])
    model, net = runtime.model_for(model)
    with keeping_user_files(None if out else path), console.step_bars() as bars:
        facts = write_trajectories(net, source, path, size=side, progress=bars, **vars(frames))
    if as_json:
        console.print_json({"model": model, **facts})
        return
    rows = [
        (str(level["level"]), *(f"{100 * share:.0f}%" for share in level["explained"])) for level in facts["levels"]
    ]
    title = f"Explained variance ({len(facts['moments'])} frame pairs)"
    console.table(title, ("level", "component 1", "component 2"), rows)
    console.say(f"{path}: trajectories and distances; model {model}")


def audit(
    name: opt.Name,
    videos: Annotated[
        list[str] | None,
        Option(
            help="A video, a folder of videos or frames, or an http(s) URL. Can be repeated.",
            show_default="a sample clip",
        ),
    ] = None,
    out: Annotated[
        Path | None, opt.out_option("New folder for index.html and results.json.", default="audit-NAME")
    ] = None,
    quick: Annotated[bool, Option("--quick", help=f"Use {QUICK_SCENES} scenes: faster, but less precise.")] = False,
    scenes: Annotated[
        int | None,
        Option(
            "--scenes",
            max=MAX_SCENES,
            help="Synthetic scenes of each kind for the linear probes.",
            show_default=str(SCENES),
        ),
    ] = None,
    size: Annotated[
        int | None,
        Option(
            max=MAX_AUDIT_SIDE,
            help="Side of the square frames in pixels.",
            show_default="the training crop",
            rich_help_panel=opt.INPUT_PANEL,
        ),
    ] = None,
    reader: opt.Reader = "auto",
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Test whether motion latents encode motion or leak appearance.

    Linear probes predict the known motion of synthetic scenes, and the appearance of the target frame, from the
    latents. Further tests transfer latents to other images, and freeze, reverse and halve the motion. All tests run at
    every level, with and without gating.

    Examples:
      midway-hub audit midway_dinov2_v3 --quick
      midway-hub audit midway_dinov2_v3 --videos clip.mp4 -o audit
    """
    from midway_hub.media.samples import sample_clip
    from midway_hub.training.report import audit_page as audited

    folder = out or Path(f"audit-{Path(name).resolve().name}")
    clips = opt.fetched(videos) if videos else [str(sample_clip())]
    net = runtime.load(name)
    with console.step_bars() as bars:
        count = scenes or (QUICK_SCENES if quick else SCENES)
        options: dict[str, Any] = {"worlds": count, "size": size, "reader": reader, "progress": bars}
        found, verdicts = audited.write_audit(net, folder, model=name, videos=clips, **options)
    if as_json:
        console.print_json(audited.results(found, verdicts))
        return
    for verdict in verdicts:
        for table in (audited.carried_table(found, verdict.level), audited.motion_table(found, verdict.level)):
            console.table(table.title, table.header, table.rows)
    for verdict in verdicts:
        console.say(f"Level {verdict.level} {verdict}.")
        for reason in verdict.reasons:
            console.say(f"- {reason}")
        if verdict.weak:
            console.say(f"- Poorly predicted: {audited.weak_words(verdict)}.")
    console.say(f"open {(folder / audited.PAGE).absolute()} (model {name})")
