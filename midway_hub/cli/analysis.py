"""Commands that show what a network has learnt: perturb, pca, trajectories, audit."""

from pathlib import Path
from typing import Annotated, Any

from typer import Argument, Option

from midway_hub import _console as console
from midway_hub.cli import options as opt

Picture = Annotated[Path, Option("--out", "-o", help="A picture: .png .jpg .webp.")]


def perturb(
    inputs: Annotated[list[str], Argument(help="Two images of one size, or a clip (video, folder, TIFF); URLs.")],
    at: Annotated[list[str], Option("--at", help="Query point X,Y in pixels of the first frame; repeatable.")],
    out: Picture,
    pair: Annotated[str | None, Option(help="Of a video, frames I,J; default: 0,1.")] = None,
    level: Annotated[str, Option(help="Level of the dynamics: an encoder block such as 2, or all.")] = "all",
    draws: Annotated[int, Option(max=opt.MAX_DRAWS, help="Random perturbations per point.")] = 16,
    exact: Annotated[bool, Option("--exact", help="The full Jacobian instead of random perturbations.")] = False,
    size: Annotated[
        int | None,
        Option(
            max=opt.MAX_SIDE,
            help="Short side in pixels of the input; 0: original size, which is slow. Default: at most 224.",
        ),
    ] = None,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    net: opt.Network,
    as_json: opt.Json = False,
) -> None:
    """Show where patches of one frame correspond in another, at every level (forward feature perturbation).

    A patch's features are perturbed in the source frame; the heatmap is the response of the predicted target features.

    Example: midway-hub perturb first.jpg second.jpg --at 120,80 --at 40,60 -o response.png
    """
    from midway_hub.apply.pictures import read_pair, write_perturbation
    from midway_hub.apply.writing import check_places

    points = [_two_numbers(text, float, "--at must be X,Y in pixels, such as 120,80") for text in at]
    if len(inputs) == 2:
        if pair is not None:
            raise ValueError("--pair picks two frames of a video; with two images leave it out")
        numbers, names = None, (Path(inputs[0]).name, Path(inputs[1]).name)
    elif len(inputs) == 1:
        numbers = _two_numbers(pair or "0,1", int, "--pair must be two frame numbers, such as 0,5")
        names = (f"frame {numbers[0]}", f"frame {numbers[1]}")
    else:
        raise ValueError(f"perturb takes two images, or one video with --pair I,J; got {len(inputs)} inputs")
    if level != "all" and not level.removeprefix("-").isdecimal():
        raise ValueError(f"--level must be an encoder block such as 2, or all; got {level!r}")
    files = opt.fetched(inputs)
    check_places(files, [out])
    images = read_pair(files, pair=numbers, reader=reader, stretch=stretch)
    loaded = net.load()
    with console.step_bars() as bars:
        side = min(opt.INPUT_SIDE, *images[0].size) if size is None else size or None
        options: dict[str, Any] = {"names": names, "draws": draws, "exact": exact, "size": side, "progress": bars}
        options["level"] = None if level == "all" else int(level)
        facts = write_perturbation(loaded, images, points, out, **options)
    if as_json:
        console.print_json(facts)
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
    console.table("in pixels", ("query", "level", "peak", "displacement", "response", "confidence"), rows)
    console.say(f"{out}: heatmaps by {facts['measured_by']}")


def _two_numbers(text: str, kind: Any, wanted: str) -> tuple[Any, Any]:
    try:
        first, second = (kind(number) for number in text.split(","))
    except ValueError:
        raise ValueError(f"{wanted}; got {text!r}") from None
    return first, second


def pca(
    inputs: Annotated[list[str], Argument(help="A clip (video, folder, TIFF), or images of any size; URLs.")],
    out: Annotated[Path, Option("--out", "-o", help="For a clip .mp4, .webm or .gif; else .png, .jpg or .webp.")],
    layer: Annotated[int, Option(help="Encoder block, from 0; -1 is the last.")] = -1,
    attention: Annotated[bool, Option("--attention", help="Also draw the CLS token's attention per head.")] = False,
    *,
    net: opt.FastNetwork,
    frames: opt.Frames,
    as_json: opt.Json = False,
) -> None:
    """Show patch features in colour: their first three principal components, in one basis for all frames."""
    from midway_hub.apply import find_sources
    from midway_hub.apply.pictures import write_image_features, write_video_features
    from midway_hub.media.finding import files_in
    from midway_hub.media.video.writer import VIDEO_ENDINGS

    paths = opt.fetched(inputs)
    clip = None
    images: list[Path] = []
    if len(paths) == 1 and out.suffix.lower() in VIDEO_ENDINGS and files_in(Path(paths[0])):
        clip = Path(paths[0])  # a folder of frames; with an image as output, it is a collection of images
    else:
        found = find_sources(paths).items
        kinds = {item.kind for item in found}
        if kinds == {"image"}:
            images = [item.paths[0] for item in found]
        elif len(found) == 1:
            clip = found[0].paths[0]
        else:
            raise ValueError(f"pca takes images, or one video; got {len(found)} inputs that are {' and '.join(kinds)}s")

    loaded = net.load()
    options: dict[str, Any] = {"layer": layer, "attention": attention, "size": frames.size, "stretch": frames.stretch}
    with console.step_bars() as bars:
        if clip is None:
            facts = write_image_features(loaded, images, out, progress=bars, **options)
        else:
            options |= {"every": frames.every, "reader": frames.reader}
            facts = write_video_features(loaded, clip, out, progress=bars, **options)
    console.facts(facts, as_json=as_json)


def trajectories(
    video: Annotated[str, Argument(help="A video, a folder of frames, a multi-page TIFF, or an http(s) URL.")],
    out: Picture,
    *,
    net: opt.FastNetwork,
    frames: opt.Frames,
    as_json: opt.Json = False,
) -> None:
    """Plot a video's motion latents over time (PCA, per level) and the distances between all its moments."""
    from midway_hub.apply.pictures import write_trajectories

    loaded = net.load()
    with console.step_bars() as bars:
        options: dict[str, Any] = {"every": frames.every, "size": frames.size, "stretch": frames.stretch}
        facts = write_trajectories(loaded, opt.fetched([video])[0], out, reader=frames.reader, progress=bars, **options)
    if as_json:
        console.print_json(facts)
        return
    rows = [
        (str(level["level"]), *(f"{100 * share:.0f}%" for share in level["explained"])) for level in facts["levels"]
    ]
    console.table(f"variance explained, {len(facts['moments'])} moments", ("level", "component 1", "component 2"), rows)
    console.say(f"{out}: trajectories and distances")


SCENES, QUICK = 192, 64
MAX_SCENES = 10_000  # all of them are in memory at once
MAX_AUDIT_SIDE = 1024  # pixels


def audit(
    name: opt.Name,
    videos: Annotated[
        list[str] | None,
        Option(help="A video, a folder of videos or frames, or an http(s) URL; repeatable. Default: the sample clip."),
    ] = None,
    out: Annotated[
        Path | None, Option("--out", "-o", help="New folder for index.html and results.json; default: audit-NAME.")
    ] = None,
    quick: Annotated[bool, Option("--quick", help="Fewer synthetic scenes: rougher numbers.")] = False,
    worlds: Annotated[
        int | None, Option(max=MAX_SCENES, help="Synthetic scenes per kind for the linear probes.")
    ] = None,
    size: Annotated[
        int | None, Option(max=MAX_AUDIT_SIDE, help="Side of the square frames; default: the training crop.")
    ] = None,
    reader: opt.Reader = "auto",
    *,
    runtime: opt.Runtime,
    as_json: opt.Json = False,
) -> None:
    """Test whether a network's motion latents encode motion, or the appearance of the target frame.

    Linear probes predict known motions of synthetic scenes, and the target's appearance, from the latents; latents are
    transferred to other images; pairs are held still, reversed and halved: at every level, with and without gates.

    Example: midway-hub audit midway_pico --videos clip.mp4 -o audit
    """
    from midway_hub.samples import sample_clip
    from midway_hub.training.evaluation.audit import page as audited

    folder = out or Path(f"audit-{Path(name).resolve().name}")
    clips = opt.fetched(videos) if videos else [str(sample_clip())]
    net = opt.load_network(name, dtype="float32", device=runtime.device, offline=runtime.offline)
    with console.step_bars() as bars:
        count = worlds or (QUICK if quick else SCENES)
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
    console.say(f"open {(folder / audited.PAGE).absolute()}")
