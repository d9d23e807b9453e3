"""The `segment`, `propagate` and `segment-motion` commands."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import partial
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

from typer import Option

import midway_hub
from midway_hub._utils import console
from midway_hub._utils.console import PROTOCOL_PANEL
from midway_hub.cli import options as opt
from midway_hub.cli.results import show, show_job
from midway_hub.registry import (
    DEFAULT_CHECKPOINT,
    FLOW_MODEL,
    RegisteredName,
)

if TYPE_CHECKING:
    from midway_hub.inference.masks.outputs import MaskOutputs
    from midway_hub.media.sources import Source

CLASSES_PANEL = "Your own classes"

Opacity = Annotated[float, Option(help="Opacity of the overlay, from 0 to 1.", rich_help_panel=opt.OUTPUT_PANEL)]


@dataclass(frozen=True)
class MaskOptions:
    """The files of masks for other tools."""

    panel: ClassVar[str] = opt.OUTPUT_PANEL
    cutout: Annotated[
        str | None,  # a Path would drop the slash that marks a folder
        Option(
            help="Also write the objects on a transparent background: .webm, .mov, .png or a folder of PNGs.",
            metavar="PATH",
        ),
    ] = None
    sound: Annotated[bool, Option("--sound/--no-sound", help="Give a cut-out the sound of its video.")] = True
    tracks: Annotated[
        list[Path] | None,
        Option(help="Also write boxes as .csv or .txt (MOT), or masks as .json (COCO). Can be repeated."),
    ] = None
    images: Annotated[Path | None, Option(help="Write the frames that COCO's JSON names.", metavar="FOLDER")] = None

    def outputs(self) -> MaskOutputs:
        from midway_hub.inference.masks.outputs import MaskOutputs

        return MaskOutputs(self.cutout, self.tracks or (), self.images, sound=self.sound)


def segment(
    inputs: opt.Inputs,
    out: Annotated[
        str | None,
        opt.file_or_folder_option(
            "The overlay: an image (.png .jpg), a video (.mp4 .webm .gif), or a folder with one file per input.",
            default="segmentation.png, segmentation.mp4 or segmentation/",
        ),
    ] = None,
    model: opt.DefaultEncoder = None,
    examples: Annotated[
        Path | None,
        Option(
            help="Learn your own classes from a few labelled images: a folder with images/NAME.jpg, labels/NAME.png "
            "and optionally classes.txt (one name per line), or an export of CVAT, labelme, Label Studio or Roboflow.",
            metavar="FOLDER",
            rich_help_panel=CLASSES_PANEL,
        ),
    ] = None,
    save_head: Annotated[
        Path | None,
        Option(help="Save the head fitted to --examples, for --head.", metavar="FOLDER", rich_help_panel=CLASSES_PANEL),
    ] = None,
    head: Annotated[
        str | None,
        Option(
            help="Use this segmentation head: a folder, a registry name or a Hub repository. It must have been trained "
            "on the encoder of --model.",
            metavar="NAME",
            rich_help_panel=CLASSES_PANEL,
        ),
    ] = None,
    keyframes: Annotated[
        int | None,
        Option(
            min=1,
            max=opt.MAX_COUNT,
            help="For videos: run the encoder on every N-th frame and at cuts, and propagate the result by optical "
            "flow. 1 segments every frame.",
            show_default="5",
        ),
    ] = None,
    slide: opt.SlideText = "default",
    labels: Annotated[
        Path | None,
        Option(
            help="Also write label maps as indexed PNG: a file for one image, otherwise a folder.",
            rich_help_panel=opt.OUTPUT_PANEL,
        ),
    ] = None,
    opacity: Opacity = 0.6,
    side_by_side: Annotated[
        bool, Option("--side-by-side", help="Show each frame beside its overlay.", rich_help_panel=opt.OUTPUT_PANEL)
    ] = False,
    legend: opt.Legend = True,
    overwrite: opt.Overwrite = False,
    size: Annotated[
        str | None, opt.size_option(f"{opt.ORIGINAL}; at most 432 for {DEFAULT_CHECKPOINT} and --examples")
    ] = None,
    batch: opt.Batch = None,
    shard: opt.Shard = None,
    classes: opt.ClassNames = None,
    *,
    masks: MaskOptions,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Label every pixel of images and videos with its class.

    The default model predicts the 27 groups of COCO-Stuff, such as person, vehicle and sky. --classes chooses among
    its 133 finer classes, such as car, dog and road. With a folder as output, run the command again to resume. Without
    --model, it continues with the model that the folder was started with.

    Examples:
      midway-hub segment street.jpg
      midway-hub segment street.jpg --classes all
      midway-hub segment clip.mp4 --classes road,car,animal
      midway-hub segment street.jpg --classes person --cutout person.png
      midway-hub segment clip.mp4 -o overlay.mp4 --labels labels/
      midway-hub segment clip.mp4 --examples labelled/ --save-head my_head
      midway-hub segment other.mp4 --head my_head
    """
    from midway_hub.inference.core.file_guards import keeping_user_files, model_files
    from midway_hub.inference.core.models import check_head_options, prepared_for, with_head
    from midway_hub.inference.core.stored_models import model_of_head, model_of_record
    from midway_hub.inference.masks.drawing import LabelStyle
    from midway_hub.inference.masks.per_frame import SegmentOptions
    from midway_hub.inference.masks.spacing import clip_keyframes
    from midway_hub.inference.masks.writer import write_label_image, write_label_video
    from midway_hub.jobs.segmentation import RECORD, run_segmentation_job
    from midway_hub.media.inputs import open_source
    from midway_hub.media.outputs import output_suffix
    from midway_hub.media.sources import Source, find_clips
    from midway_hub.media.video.writer import VIDEO_ENDINGS
    from midway_hub.segmentation.labels.folder import check_not_examples

    check_head_options(head=head, examples=examples, save_head=save_head)
    options = SegmentOptions(
        opt.size_value(size), opt.slide_of(slide), keyframes, batch=batch, classes=opt.classes_of(classes)
    )
    outputs = masks.outputs()
    reading = frames.reading()
    look = LabelStyle(opacity=opacity, legend=legend, beside=side_by_side)

    # Decide what is read and written. A folder of images that is written to a video is a clip of frames.
    if out is None:
        opt.check_last_input(inputs)
    inputs = opt.fetched(inputs)
    sources = find_clips(inputs).items
    files = [file for source in sources for file in source.paths]
    is_named = out is not None
    if out is None:
        suffix = "" if len(sources) != 1 or shard else ".png" if sources[0].kind == "image" else ".mp4"
        out = f"segmentation{suffix}"
    to_folder = not output_suffix(out)
    path = Path(out)
    frame_folder = len(inputs) == 1 and Path(inputs[0]).is_dir() and all(source.kind == "image" for source in sources)
    if frame_folder and not to_folder and path.suffix.lower() in VIDEO_ENDINGS:
        sources = (Source((Path(inputs[0]),), inputs[0], "video"),)
    if outputs and to_folder:
        raise ValueError(
            f"--cutout and --tracks take one image or video, but the output is the folder {out}; for a folder of "
            "frames, use -o overlay.mp4"
        )
    if shard and not to_folder:
        raise ValueError(f"-o {out} is one file, but --shard {shard} needs a folder: -o {path.stem}")
    if len(sources) != 1 and not to_folder:
        raise ValueError(f"-o {out} is one file, but there are {len(sources)} inputs; use a folder: -o {path.stem}")
    if not to_folder:
        outputs.check([*inputs, *files, *model_files(model, head)], [out, labels])
        if examples is not None:
            check_not_examples(examples, [out, outputs.cutout, *outputs.tracks])
    elif examples is not None and overwrite:  # otherwise the job refuses such files, or moves them aside
        check_not_examples(examples, [*_output_images(sources, filter(None, (path, labels)))])

    # Load the model, and give it the user's classes.
    stored = None
    if model is None and to_folder and not overwrite:
        stored = model_of_record(path / RECORD, has_other_head=bool(head or examples))
    if model is None and stored is None:
        with console.download_lines():
            stored = model_of_head(head, offline=runtime.offline)
    eager = replace(runtime, compiled=False)  # compiled below, together with the new head
    name, net = eager.model_for(model, stored)
    with console.download_lines(), console.step_bars(enabled=examples is not None) as bars:
        fitting: dict[str, Any] = {"examples": examples, "save_head": save_head, "progress": partial(bars, "examples")}
        net = with_head(net, head=head, offline=runtime.offline, **fitting)
        net, name = prepared_for("segmentation", net, name)
    used = {"model": name}
    if head or examples:
        used["head"] = head or str(save_head or f"fitted to {examples}")
    if runtime.compiled:
        net.compile()

    output: dict[str, Any] = {"labels_out": labels, "look": look}
    if to_folder:
        with console.job_bars() as progress:
            output |= opt.share_of(shard)
            result = run_segmentation_job(
                net, sources, path, options, reading, overwrite=overwrite, progress=progress, **output
            )
        show_job(used, path, result, as_json=as_json)
        return

    is_video = sources[0].kind == "video"
    options = replace(options, keyframes=keyframes if is_video else 1)
    with (
        open_source(sources[0], reading) as clip,
        keeping_user_files(None if is_named else path),
        console.step_bars(enabled=is_video) as bars,
    ):
        results = outputs.writing(midway_hub.segment(clip, model=net, progress=bars, **opt.keywords(options)), clip)
        if is_video:
            facts = write_label_video(results, clip, out, **output)
            facts["keyframes"] = clip_keyframes(net, clip, keyframes)
        else:
            facts = write_label_image(results, clip.files, out, **output)
    show({**used, **facts, **outputs.facts()}, as_json=as_json)


def _output_images(sources: Iterable[Source], folders: Iterable[Path]) -> Iterator[Path]:
    """Yield the images that `segment` may write to folders: one per image, and a subfolder of them per video."""
    for folder, source in product(folders, sources):
        file = folder / source.name
        yield from [file.with_suffix(".png")] if source.kind == "image" else file.with_suffix("").glob("*.png")


def propagate(
    source: opt.Video,
    box: Annotated[
        list[str] | None, Option(help="A box around one object, in pixels. Can be repeated.", metavar="X0,Y0,X1,Y1")
    ] = None,
    points: Annotated[
        list[str] | None,
        Option(help="Clicks on one object; 'not X,Y' excludes a part. Can be repeated.", metavar="X,Y;X,Y"),
    ] = None,
    mask: Annotated[
        list[Path] | None,
        Option(
            "--mask",
            help="An image of the objects' ids or colours on black, a .npy file or labelme's JSON. Repeat it for one "
            "file per object.",
        ),
    ] = None,
    query_frame: Annotated[
        int | None, Option(min=0, help="The frame of the prompts without @FRAME.", show_default="--start")
    ] = None,
    backward: Annotated[bool, Option("--backward", help="Also follow objects back from their first prompts.")] = False,
    out: Annotated[
        str | None,
        opt.file_or_folder_option(
            "An .mp4 file, or a folder for overlay.mp4 and label maps.", default="propagation.mp4"
        ),
    ] = None,
    model: opt.DefaultEncoder = None,
    binary_masks: Annotated[
        bool, Option("--binary-masks", help="Read --mask as one object, white on black, with soft edges.")
    ] = False,
    tracker: Annotated[
        bool, Option("--tracker", help="Track each object, even if --mask looks like a map of classes.")
    ] = False,
    keyframes: Annotated[
        int | None,
        Option(
            max=opt.MAX_COUNT,
            help="Run the encoder on at least every N-th frame, and carry the masks to the others by optical flow. "
            "1 is the published protocol.",
            show_default="4",
            rich_help_panel=PROTOCOL_PANEL,
        ),
    ] = None,
    protocol: Annotated[
        str | None,
        Option(
            help="Match features everywhere instead of tracking: dino or cropmae. The other options here imply dino.",
            rich_help_panel=PROTOCOL_PANEL,
        ),
    ] = None,
    features: Annotated[
        str | None,
        Option(
            help="Features to match: teacher, student, or backward (refined by the dynamics).",
            show_default="teacher",
            rich_help_panel=PROTOCOL_PANEL,
        ),
    ] = None,
    layer: Annotated[
        int | None,
        Option(
            help="Encoder block from 0, or level of backward features; -1 is the last.",
            show_default="-1",
            rich_help_panel=PROTOCOL_PANEL,
        ),
    ] = None,
    fps: Annotated[
        float | None,
        Option(help="Frame rate of the output.", show_default="the video's, or 24", rich_help_panel=opt.OUTPUT_PANEL),
    ] = None,
    opacity: Opacity = 0.6,
    legend: opt.Legend = True,
    size: Annotated[str | None, opt.size_option("about 290; 480 for dino, 480×880 for cropmae")] = None,
    batch: opt.Batch = None,
    *,
    masks: MaskOptions,
    frames: opt.FrameRange,
    runtime: opt.FastRuntime,
    as_json: opt.Json = False,
) -> None:
    """Follow objects through a video, from a box, click or mask.

    Any prompt can start with ID= and end with @FRAME. Objects are numbered from 1, and a later prompt with the same id
    corrects one. SAM 2.1 (156 MB) turns boxes and clicks into masks, on their frames only.

    Examples:
      midway-hub propagate clip.mp4 --box 40,30,180,160 --tracks boxes.csv
      midway-hub propagate clip.mp4 --points 120,80@30 --backward --cutout dog.webm
      midway-hub propagate clip.mp4 --mask first.png --box 1=60,30,200,160@90
    """
    from midway_hub.inference.core.file_guards import keeping_user_files, model_files
    from midway_hub.inference.masks.drawing import LabelStyle
    from midway_hub.inference.masks.writer import write_objects
    from midway_hub.inference.objects.function import PropagateOptions
    from midway_hub.inference.objects.prompts import split_mask_path
    from midway_hub.media.clip import VideoClip
    from midway_hub.media.outputs import check_not_inputs, check_places

    options = PropagateOptions(
        mask=mask,
        binary_masks=binary_masks,
        tracker=tracker,
        protocol=protocol,
        features=features,  # type: ignore[arg-type]
        layer=layer,
        size=opt.size_value(size),
        keyframes=keyframes,
        box=box,
        points=points,
        query_frame=query_frame,
        backward=backward,
        offline=runtime.offline,
        batch=batch,
    )
    outputs = masks.outputs()
    default = None
    if out is None:
        default = Path("propagation.mp4")
        out = str(default)
    inputs: list[str | Path] = [source, *(split_mask_path(each)[0] for each in mask or ()), *model_files(model)]
    check_places(inputs, [out])
    check_not_inputs(inputs, [outputs.cutout, *outputs.tracks])  # these may be inside a new output folder
    options = replace(options, mask=None, box=None, points=None, prompts=options.all_prompts)  # read them only once
    descriptions = [prompt.mask.description for prompt in options.prompts if prompt.mask is not None]
    look = LabelStyle(opacity=opacity, legend=legend)
    with VideoClip.open(opt.fetched([source])[0], frames.reading()) as clip:
        is_tracked = options.protocol_mask(clip) is None
        name, net = runtime.model_for(model)
        with keeping_user_files(default), console.download_lines(), console.step_bars() as bars:
            results = midway_hub.propagate(clip, model=net, progress=bars, **opt.keywords(options))
            facts = write_objects(results, clip, out, look, outputs=outputs, fps=fps)
        if descriptions:
            facts["mask"] = "; ".join(descriptions)
        facts["protocol"] = "object tracker" if is_tracked else options.resolve_protocol(net, clip).name
        facts["keyframes"] = 1 if is_tracked else options.resolve_keyframes(net, clip)
    show({"model": name, **facts}, as_json=as_json)


def segment_motion(
    video: opt.Video,
    out: Annotated[Path, opt.out_option("Folder for overlay.mp4, masks/ and explained.png.")] = Path("moving"),
    model: Annotated[
        str | None,
        opt.model_option(
            "Experimental: the folder of a motion segmenter.",
            default=DEFAULT_CHECKPOINT,
        ),
    ] = None,
    flow: opt.FlowEstimator = FLOW_MODEL,
    keyframes: Annotated[
        int | None,
        Option(
            min=1,
            max=opt.MAX_COUNT,
            help="With a moving camera: run the encoder on at least every N-th frame, and carry the masks to the "
            "others by optical flow. 1 is slowest.",
            show_default="about 4",
        ),
    ] = None,
    size: Annotated[str | None, opt.size_option("238; 128 for a segmenter")] = None,
    method: Annotated[
        str | None, Option(help="background (subtraction, for a fixed camera) or features.", show_default="automatic")
    ] = None,
    batch: opt.Batch = None,
    *,
    masks: MaskOptions,
    frames: opt.FrameRange,
    runtime: opt.PrecisionRuntime,
    as_json: opt.Json = False,
) -> None:
    """Segment the moving objects in a video, without a prompt.

    With a fixed camera, it subtracts the background. Otherwise optical flow shows roughly what moves in a few frames,
    and the model's features find it in all of them. explained.png shows how much of the flow the masks explain.
    The default flow is the fast one that was released with the model.

    Examples:
      midway-hub segment-motion clip.mp4
    """
    from midway_hub.inference.core.file_guards import model_files
    from midway_hub.inference.masks.writer import write_moving_objects
    from midway_hub.inference.moving.function import get_motion_model
    from midway_hub.inference.moving.options import MovingOptions
    from midway_hub.media.clip import VideoClip
    from midway_hub.media.outputs import check_not_inputs
    from midway_hub.models.running.auxiliary import auxiliary_of
    from midway_hub.models.storage.heads.default_heads import name_with_default_heads

    options = MovingOptions(opt.size_value(size), keyframes, method, batch=batch)
    outputs = masks.outputs()
    check_not_inputs(model_files(model, flow), outputs.tracks)
    with VideoClip.open(opt.fetched([video])[0], frames.reading()) as clip:
        with console.download_lines():
            net, name = get_motion_model(model, options, **vars(runtime), warn=console.warning)
        if isinstance(flow, RegisteredName):  # it was not typed
            flow = auxiliary_of(net).flow_model
        estimator = opt.with_flow_head(opt.load_estimator(flow, device=runtime.device, offline=runtime.offline))
        with console.step_bars() as bars:
            segment = partial(midway_hub.segment_motion, clip, model=net, flow=estimator, progress=bars)
            facts = write_moving_objects(partial(segment, **opt.keywords(options)), clip, out, outputs)
    show({"model": name, "flow_model": name_with_default_heads(estimator, flow), **facts}, as_json=as_json)
