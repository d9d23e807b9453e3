"""Commands that apply a network to files: features, motion, flow, segment, propagate."""

import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Annotated, Any

import typer
from typer import Argument, Option

from midway_hub import _console as console
from midway_hub.analysis.propagation_protocols import DEFAULT_PROTOCOL, FrameSize, adjusted, find_protocol
from midway_hub.cli import options as opt
from midway_hub.registry import FLOW_MODEL, offline_flow_models

Inputs = Annotated[list[str], Argument(help="Images, videos, folders of them, .txt lists of paths, or http(s) URLs.")]
Output = Annotated[
    Path,
    Option("--out", "-o", help="Output folder; finished files are kept. Or, for one input, a file: .npy .npz."),
]


# -- features and motion latents ---------------------------------------------------------------------------------------
def features(
    inputs: Inputs,
    out: Output = Path("features"),
    layers: Annotated[str, Option(help="More blocks to store, such as 2,5,8; -1 is the last.")] = "",
    keep: Annotated[str, Option(help="Tokens of the last block: last (patches), cls, or both.")] = "last,cls",
    output_format: Annotated[str, Option(help="grid (T, D, h, w) or tokens (T, 1+N, D).")] = "grid",
    network: Annotated[str, Option(help="teacher (plain features) or student.")] = "teacher",
    batch: opt.Batch = 8,
    format: Annotated[
        str,
        Option(
            help="safetensors, npz, parquet; or lerobot: a copy of a LeRobot data set (v3.0) with features and actions."
        ),
    ] = "safetensors",
    overwrite: opt.Overwrite = False,
    table: Annotated[
        Path | None, Option(help="Also write all CLS tokens in OUT to one .csv or .npz, a row per frame.")
    ] = None,
    *,
    net: opt.FastNetwork,
    frames: opt.Frames,
    as_json: opt.Json = False,
) -> None:
    """Extract encoder features of images and videos, one file each: OUT/clip.mp4.safetensors.

    Run it again after an interruption: finished files are skipped. Under torchrun, processes share the files.
    `midway_hub.load_features(OUT)` reads them as one table.
    """
    from midway_hub.apply import extract_features, extract_lerobot
    from midway_hub.apply.feature_files import save_table, table_path

    plain = (layers, keep, output_format, network, table) == ("", "last,cls", "grid", "teacher", None)
    if format == "lerobot" and not (plain and len(inputs) == 1):
        raise ValueError(
            "--format lerobot takes one data set, and no --layers, --keep, --output-format, --network, --table"
        )
    if format == "lerobot" and frames.stretch:
        raise ValueError("--stretch does not apply to --format lerobot")
    if table is not None and out.suffix == ".npy" and not out.is_dir():
        raise ValueError(f"--table cannot be made from {out}, which has no frame times; use -o {out.stem}.npz")
    if table is not None and table_path(table).resolve().is_relative_to(out.resolve()):
        raise ValueError(f"--table {table} lies in {out}, which is for the files of single sources; put it beside")
    try:
        blocks = [int(number) for number in layers.split(",") if number.strip()]
    except ValueError:
        raise ValueError(f"--layers must be block numbers such as 2,5,8 or -1, got {layers!r}") from None
    loaded = net.load()
    if format != "lerobot":
        inputs = opt.fetched(inputs)
        if not frames.size and not net.compiled:
            _say_how_long(loaded, inputs, out, every=frames.every, batch=batch, reader=frames.reader)
    with console.extraction_bars() as progress:
        common = _common(loaded, frames, batch=batch, overwrite=overwrite, progress=progress)
        if format == "lerobot":
            result = extract_lerobot(loaded, inputs[0], out, gap=frames.every, **common)
        else:
            result = extract_features(
                loaded,
                inputs,
                out,
                layers=blocks,
                keep=tuple(filter(None, keep.split(","))),
                network=network,  # type: ignore[arg-type]  # checked by extract_features
                output_format=output_format,  # type: ignore[arg-type]
                every=frames.every,
                stretch=frames.stretch,
                format=format,  # type: ignore[arg-type]
                **common,
            )
    if table is not None:
        save_table(out, table)
    _report(result, out, "frames", as_json=as_json)


def _say_how_long(net: Any, inputs: list[str], out: Path, **options: Any) -> None:
    """Say how long a video takes at the frames' own size if that is more than a minute, and which size takes one."""
    from midway_hub.apply.features import forecast_features
    from midway_hub.media.finding import kind_of

    video = Path(inputs[0])
    if len(inputs) > 1 or not video.is_file() or kind_of(video) != "video" or any(out.glob(f"{video.name}.*")):
        return
    if net.image_processor.fit != "pad":  # the checkpoint has a size of its own
        return
    seconds, size = forecast_features(net, video, **options)
    if seconds > 75:
        lasts = f"{seconds / 60:.0f} minutes" if seconds < 5400 else f"{seconds / 3600:.1f} hours"
        advice = f"--size {size} takes about one" if size else "--every K takes a K-th of that"
        console.warning(f"at the frames' own size this takes about {lasts}; {advice}")


def motion(
    inputs: Inputs,
    out: Output = Path("motion"),
    batch: opt.Batch = 8,
    format: Annotated[str, Option(help="safetensors, npz or parquet.")] = "safetensors",
    overwrite: opt.Overwrite = False,
    *,
    net: opt.FastNetwork,
    frames: opt.Frames,
    as_json: opt.Json = False,
) -> None:
    """Extract motion latents: of a pair of images (A B), or between consecutive frames of videos or frame folders.

    `midway_hub.load_motion(OUT)` reads them as one table.
    """
    from midway_hub.apply import extract_motion

    loaded = net.load()
    with console.extraction_bars() as progress:
        common = _common(loaded, frames, batch=batch, overwrite=overwrite, progress=progress)
        result = extract_motion(
            loaded,
            opt.fetched(inputs),
            out,
            every=frames.every,
            stretch=frames.stretch,
            format=format,  # type: ignore[arg-type]  # checked by extract_motion
            **common,
        )
    _report(result, out, "pairs", as_json=as_json)


def _common(net: Any, frames: opt.Frames, **options: Any) -> dict[str, Any]:
    processor = net.image_processor if frames.size is None else net.image_processor.with_short_side(frames.size)
    return {"processor": processor, "reader": frames.reader, **options}


def _report(result: Any, out: Path, unit: str, *, as_json: bool) -> None:
    if as_json:
        console.print_json(
            {
                "out": str(out),
                "share": result.share,
                "done": [
                    {"source": item.source.name, "file": str(item.output), unit: item.count, "note": item.note}
                    for item in result.done
                ],
                "skipped": [str(item.output) for item in result.skipped],
                "failed": [{"source": item.source.name, "reason": item.reason} for item in result.failed],
                "ignored_files": result.ignored,
                "ignored_extensions": dict(result.left_out.files),
                "comment_lines": result.left_out.comments,
            }
        )
    else:
        total = sum(item.count for item in result.done)
        line = (
            f"{out}: {len(result.done)} done ({total} {unit}), {len(result.skipped)} finished before, "
            f"{len(result.failed)} failed"
        )
        console.say("; ".join(filter(None, (line, result.share, str(result.left_out)))))
        for item in (*result.done, *result.skipped):
            if item.note:
                console.warning(f"{item.source.name}: {item.note}")
        for failure in result.failed:
            console.error(f"{failure.source.name}: {failure.reason}")
    if result.failed:
        _exit_after_failures()


def _exit_after_failures() -> None:
    """Exit with status 1, except under torchrun, which would then stop the other processes."""
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        raise typer.Exit(1)


# -- optical flow ------------------------------------------------------------------------------------------------------
def flow(
    inputs: Annotated[
        list[str],
        Argument(
            help="Two images; videos; folders of frames or videos; .txt lists with two images a line; http(s) URLs."
        ),
    ],
    out: Annotated[
        Path | None,
        Option(
            "--out",
            "-o",
            help="For two images: numbers (.flo .pfm .flo5 .npy .npz) or colours (.png .jpg). For a video or a folder "
            "of frames: .mp4 .webm .gif. For anything: a folder of numbered files; run again to resume. Default: "
            "flow.png, flow.mp4, or the folder flow.",
        ),
    ] = None,
    format: Annotated[
        str,
        Option(help="Files in an output folder: flo, pfm, flo5, npy, npz, png (colours), kitti; or several: flo,png."),
    ] = "flo",
    picture: Annotated[Path | None, Option(help="For two images: also write a colour picture.")] = None,
    kitti: Annotated[bool, Option("--kitti", help="Write -o FILE.png as KITTI's 16-bit flow.")] = False,
    arrows: Annotated[bool, Option("--arrows", help="Draw arrows over the colours.")] = False,
    side_by_side: Annotated[
        bool | None,
        Option("--side-by-side/--no-side-by-side", help="Show each frame to the left of its flow; default: in videos."),
    ] = None,
    max_flow: Annotated[
        float | None,
        Option(
            "--max-flow",
            "--scale",
            help="Displacement in pixels at which the colours saturate. Default: automatic.",
        ),
    ] = None,
    legend: opt.Legend = True,
    model: Annotated[
        str | None,
        Option(
            "--model",
            "-m",
            autocompletion=opt.complete_name,
            help="A checkpoint: registry name, Hub repo, folder or file. Or another estimator: dis (OpenCV), "
            "raft_large, raft_small (torchvision, which downloads their weights, or raft_small=FILE; those of "
            "raft_large were finetuned on Sintel, KITTI and HD1K), ptlflow:NAME (with that package; each model's "
            "weights have their own licence). A checkpoint in a folder of such a name: ./dis.",
            show_default=f"{FLOW_MODEL}, or the bundled checkpoint that the output folder was begun with",
        ),
    ] = None,
    compare: Annotated[
        str | None,
        Option(
            help="More estimators, such as dis,raft_small: -o shows the frames and every estimator's flow side by "
            "side, in the same colours, with seconds per pair. Each estimator takes the options that apply to it."
        ),
    ] = None,
    both: Annotated[
        bool, Option("--both", help="Also write backward flow and occlusions (NAME_backward, NAME_occluded).")
    ] = False,
    fast: Annotated[bool, Option("--fast", help="Half resolution, and half precision if supported.")] = False,
    updates: Annotated[int | None, Option(help="Iterations of a recurrent flow head; default: its own.")] = None,
    every: opt.Every = 1,
    size: Annotated[
        str,
        Option(
            help=f"Input short side in pixels (up to {opt.MAX_SIDE}), 'half', or 'own' for the original size. "
            "Default: what suits the flow head."
        ),
    ] = "default",
    tile: opt.TileText = "default",
    overlap: opt.Overlap = None,
    dtype: opt.Dtype = "float32",
    compiled: opt.Compile = False,
    device: opt.Device = None,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    overwrite: opt.Overwrite = False,
    offline: opt.Offline = False,
    as_json: opt.Json = False,
) -> None:
    """Estimate optical flow between two images, or between neighbouring frames of videos, at full resolution.

    Example: midway-hub flow clip.mp4
    """
    from midway_hub.apply import FlowLook, find_flow_sources, write_flow_folder, write_pair_flow, write_video_flow
    from midway_hub.apply.comparison import compare_pair, compare_video, options_by_kind
    from midway_hub.apply.flow_folder import recorded_request

    # Decide what is read and written.
    sources = find_flow_sources(opt.fetched(inputs))
    clip = sources[0].clip
    several = len(sources) > 1 or len(sources[0].pairs) > 1
    if out is None:
        needs_folder = several or format != "flo" or (both and clip is not None)
        out = Path("flow" if needs_folder else "flow.mp4" if clip else "flow.png")
    to_folder = out.is_dir() or not out.suffix
    if (kitti or picture) and (to_folder or clip):
        raise ValueError("--kitti and --picture are for two images; into a folder: --format kitti or flo,png")
    if several and not to_folder:
        raise ValueError(f"-o {out} is one file, and there are several videos or pairs; name a folder: -o {out.stem}")
    changes_layout = both or kitti or picture or arrows or side_by_side is not None or not legend
    if compare is not None and (to_folder or changes_layout):
        raise ValueError(
            "--compare writes one picture or video of all: -o FILE.png or FILE.mp4, without --both, --kitti, "
            "--picture, --arrows, --side-by-side and --no-legend"
        )
    look = FlowLook(largest=max_flow, arrows=arrows, legend=legend, beside=side_by_side)

    # Decide how flow is estimated. What the user leaves open stays as the output folder was begun.
    begun = recorded_request(out) if to_folder and not overwrite else {}
    first = model or FLOW_MODEL
    names = [first] if compare is None else [first, *_names(compare, first)]
    _check_checkpoint_options(names, dtype=dtype, fast=fast, compiled=compiled)
    if dtype in opt.BEST or (fast and dtype == "float32"):
        dtype = begun.get("dtype") or opt.best_dtype(device, task="flow")
    if fast:
        size = "half" if size == "default" else size
        console.warning(f"fast: size {size}, {dtype}")
    estimation: dict[str, Any] = {"size": _flow_size(size), "tile": opt.tile_of(tile), "overlap": overlap}
    if updates is not None:
        estimation["updates"] = updates
    if both:
        estimation["both"] = True

    load = partial(opt.load_estimator, dtype=dtype, compiled=compiled, device=device, offline=offline)
    if model is None and "network_sha256" in begun:
        nets = {first: _load_as_begun(load, begun["network_sha256"])}
    else:
        nets = {name: load(name) for name in names}
    net = nets[first]

    with console.step_bars() as bars:
        reading: dict[str, Any] = {"every": every, "reader": reader, "stretch": stretch, "progress": bars}
        if to_folder:
            formats = [name.strip() for name in format.split(",")]
            written = write_flow_folder(
                net, sources, out, formats=formats, overwrite=overwrite, look=look, **reading, **estimation
            )
            facts = written.facts()
        elif compare is not None and clip is None:
            estimators = options_by_kind(nets, estimation)
            facts = compare_pair(estimators, sources[0].pairs[0], out, largest=max_flow, stretch=stretch)
        elif clip is None:
            facts = write_pair_flow(
                net, sources[0].pairs[0], out, kitti=kitti, picture=picture, look=look, stretch=stretch, **estimation
            )
        elif compare is not None:
            facts = compare_video(options_by_kind(nets, estimation), clip, out, largest=max_flow, **reading)
        else:
            with _split_cpu(net) as workers:
                facts = write_video_flow(net, clip, out, look=look, workers=workers, **reading, **estimation)
    _tell(facts, as_json=as_json)


def _load_as_begun(load: Callable[[str], Any], digest: str) -> Any:
    """Load the bundled checkpoint of this digest, or else the default, so that folders outlast a change of default."""
    from midway_hub.apply.provenance import network_digest

    default = load(FLOW_MODEL)
    others = (load(name) for name in offline_flow_models() if name != FLOW_MODEL)
    return next((net for net in chain([default], others) if network_digest(net) == digest), default)


@contextmanager
def _split_cpu(net: Any) -> Iterator[int]:
    """Yield how many pairs to estimate at a time: on a CPU two with half of the threads each, where that is possible.

    Small feature maps do not keep many threads busy. The thread count is the process's, so only a command changes it.
    """
    import torch

    from midway_hub.apply.flow import pairs_are_independent

    threads = torch.get_num_threads()
    if threads < 2 or not pairs_are_independent(net) or net.device.type != "cpu":
        yield 1
        return
    torch.set_num_threads(threads // 2)
    try:
        yield 2
    finally:
        torch.set_num_threads(threads)


def _names(text: str, model: str) -> list[str]:
    names = [name.strip() for name in text.split(",") if name.strip()]
    if len({model, *names}) < 1 + len(names):
        raise ValueError(f"--compare {text} beside --model {model} names one estimator twice; name each once")
    if not names:
        raise ValueError("--compare names estimators, such as dis,raft_small")
    return names


def _check_checkpoint_options(names: list[str], *, dtype: str, fast: bool, compiled: bool) -> None:
    """Refuse options of checkpoints where there is none."""
    from midway_hub.models.flow_peers import is_peer

    asked = ["--fast"] * fast + ["--compile"] * compiled + [f"--dtype {dtype}"] * (dtype != "float32")
    if asked and all(map(is_peer, names)):
        verb = "applies" if len(asked) == 1 else "apply"
        raise ValueError(f"{' and '.join(asked)} {verb} only to Midway checkpoints, not to {' or '.join(names)}")


def _flow_size(text: str) -> Any:
    if text in ("default", "own", "half"):
        return None if text == "own" else text
    if not text.isdecimal() or not 1 <= int(text) <= opt.MAX_SIDE:
        raise ValueError(f"--size must be a number of pixels up to {opt.MAX_SIDE}, 'half' or 'own', got {text!r}")
    return int(text)


def _tell(facts: dict[str, Any], *, as_json: bool) -> None:
    """Print results to stdout, notes and failures to stderr."""
    if as_json:
        console.print_json(facts)
    else:
        shown = {name: value for name, value in facts.items() if name not in ("note", "failed", "compared")}
        console.facts(shown)
        if compared := facts.get("compared"):
            rows = [[name, *map(str, figures.values())] for name, figures in compared.items()]
            console.table("compared", ["estimator", "seconds", "mean flow", "distance to the first"], rows)
        if note := facts.get("note"):
            console.warning(note)
        for name, reason in facts.get("failed", {}).items():
            console.error(f"{name}: {reason}")
    if facts.get("failed"):
        _exit_after_failures()


# -- segmentation ------------------------------------------------------------------------------------------------------
Opacity = Annotated[float, Option(help="Opacity of the colours over the frame, 0 to 1.")]


def segment(
    inputs: Inputs,
    out: Annotated[
        Path,
        Option("--out", "-o", help="An image (.png .jpg) or video (.mp4 .webm .gif); or a folder, for a file each."),
    ],
    labels: Annotated[
        Path | None, Option(help="Also write label maps, indexed .png: a file, or a folder for several.")
    ] = None,
    opacity: Opacity = 0.6,
    side_by_side: Annotated[bool, Option("--side-by-side", help="Show each frame to the left of its classes.")] = False,
    legend: opt.Legend = True,
    slide: opt.SlideText = "default",
    overwrite: opt.Overwrite = False,
    *,
    net: opt.FastNetwork,
    frames: opt.Frames,
    as_json: opt.Json = False,
) -> None:
    """Segment images and videos: the class of every pixel as a colour over the frame, at full resolution."""
    from midway_hub.apply import (
        LabelLook,
        Source,
        find_sources,
        write_image_labels,
        write_label_folder,
        write_video_labels,
    )
    from midway_hub.media.video.writer import VIDEO_ENDINGS

    inputs = opt.fetched(inputs)
    to_folder = out.is_dir() or not out.suffix
    options: dict[str, Any] = {
        "labels_out": labels,
        "look": LabelLook(opacity=opacity, legend=legend, beside=side_by_side),
        "size": frames.size,
        "slide": opt.slide_of(slide),
        "stretch": frames.stretch,
    }

    # A folder that is to become one video is a clip of frames.
    sources = find_sources(inputs).items
    frame_folder = len(inputs) == 1 and Path(inputs[0]).is_dir() and all(source.kind == "image" for source in sources)
    if frame_folder and not to_folder and out.suffix.lower() in VIDEO_ENDINGS:
        sources = (Source((Path(inputs[0]),), inputs[0], "video"),)
    if len(sources) != 1 and not to_folder:
        raise ValueError(f"-o {out} is one file, and there are {len(sources)} inputs; name a folder: -o {out.stem}")

    loaded = net.load()
    with console.step_bars() as bars:
        reading: dict[str, Any] = {"every": frames.every, "reader": frames.reader, "progress": bars}
        if to_folder:
            facts = write_label_folder(loaded, sources, out, overwrite=overwrite, **reading, **options).facts()
        elif sources[0].kind == "image":
            facts = write_image_labels(loaded, sources[0].paths[0], out, **options)
        else:
            facts = write_video_labels(loaded, sources[0].paths[0], out, **reading, **options)
    _tell(facts, as_json=as_json)


def propagate(
    source: Annotated[str, Argument(help="A video, a folder of frames, a multi-page TIFF, or an http(s) URL.")],
    labels: Annotated[
        Path, Option(help="The first frame's masks: a .png of object numbers, 0 for the background, 255 to ignore.")
    ],
    out: Annotated[Path, Option("--out", "-o", help="An .mp4; or a folder, also for label maps.")],
    binary_masks: Annotated[bool, Option("--binary-masks", help="The labels are one mask, 0 and 255.")] = False,
    protocol: Annotated[str, Option(help="Label propagation protocol: dino or cropmae.")] = DEFAULT_PROTOCOL,
    features: Annotated[str, Option(help="teacher, student, or backward (refined from the top down).")] = "teacher",
    layer: Annotated[int, Option(help="Block from 0, or a level of backward features; -1: last.")] = -1,
    start: Annotated[int, Option(help="Number of the labelled frame.")] = 0,
    every: opt.Every = 1,
    size: Annotated[
        int | None, Option(max=opt.MAX_SIDE, help="Input short side in pixels; default: the protocol's.")
    ] = None,
    fps: Annotated[float | None, Option(help="Frame rate of the .mp4; default: the video's, or 24.")] = None,
    opacity: Opacity = 0.6,
    legend: opt.Legend = True,
    reader: opt.Reader = "auto",
    stretch: opt.Stretch = False,
    *,
    net: opt.FastNetwork,
    as_json: opt.Json = False,
) -> None:
    """Propagate the masks of a video's first frame to all others (video object segmentation).

    By default frames are resized as the protocol says: dino to a short side of 480 pixels, cropmae to 480×880.
    """
    from midway_hub.analysis.propagation import network_features
    from midway_hub.apply.label_outputs import LabelLook
    from midway_hub.apply.propagation import write_propagated

    rules = find_protocol(protocol)
    loaded = net.load()
    if size is not None:
        patch = loaded.config.patch_size
        whole = max(size // patch, 1) * patch
        rules = replace(adjusted(rules, {"size": f"short:{whole}"}), size=FrameSize("short", whole, patch))
    encode = network_features(loaded, features, layer=layer)  # type: ignore[arg-type]  # checked by network_features
    with console.step_bars() as bars:
        facts = write_propagated(
            encode,
            opt.fetched([source])[0],
            labels,
            out,
            protocol=rules,
            binary_masks=binary_masks,
            start=start,
            every=every,
            fps=fps,
            reader=reader,
            stretch=stretch,
            look=LabelLook(opacity=opacity, legend=legend),
            device=loaded.device,
            progress=bars,
        )
    console.facts(facts, as_json=as_json)
