"""Commands that evaluate the masks of tracked and of moving objects."""

from pathlib import Path
from typing import Annotated, Any

import typer

from midway_hub.cli.options import Device, PrecisionRuntime
from midway_hub.registry import DEFAULT_CHECKPOINT
from midway_hub.tracking.objects.protocols import DEFAULT_PROTOCOL, adjusted, find_protocol
from midway_hub.training.commands._common import command, parsed_options
from midway_hub.training.commands.evaluating.group import app
from midway_hub.training.commands.evaluating.options import (
    WORLD,
    WORLDS_HELP,
    Clips,
    Place,
    Results,
    is_world,
    words_of,
)


@command(app)
def propagation(
    dataset: Annotated[
        str,
        typer.Option(
            help="davis (2017 val), vip, jhmdb, or folder (all videos in the layout of DAVIS). In masks,"
            "  0 is the background and 255 is ignored."
        ),
    ],
    root: Annotated[Path, typer.Option(help="Folder of the unpacked dataset.")],
    model: Annotated[
        str,
        typer.Option(
            "--model", "-m", help="Checkpoint: name, Hub repo, folder or file; or timm:NAME for a timm model."
        ),
    ],
    protocol: Annotated[
        str | None,
        typer.Option(
            help="dino, dino_as_released or cropmae (tuned per dataset). Default: the protocol already used in "
            f"--out, otherwise {DEFAULT_PROTOCOL}."
        ),
    ] = None,
    features: Annotated[
        str, typer.Option(help="For Midway checkpoints: teacher, student, or backward (refined from the top down).")
    ] = "teacher",
    layer: Annotated[
        int,
        typer.Option(help="Block index from 0; -1 is the last. For backward features, the level; -1 is the lowest."),
    ] = -1,
    binary_masks: Annotated[
        bool,
        typer.Option("--binary-masks", help="For davis: single-object masks with values 0 and 255, as in DAVIS-2016."),
    ] = False,
    options: Annotated[
        list[str] | None,
        typer.Option("--set", "-s", help="Override protocol parameters: -s top_k=10 -s size=short:240."),
    ] = None,
    keyframes: Annotated[
        int, typer.Option(help="As for `midway-hub propagate`, whose default is 4. The protocols use 1.")
    ] = 1,
    tracker: Annotated[
        bool, typer.Option("--tracker", help="Run `midway-hub propagate` with its defaults instead of a protocol.")
    ] = False,
    *,
    place: Place,
    results: Results,
) -> None:
    """Evaluate features by label propagation from the first frame: J&F, mIoU or PCK.

    Results record the protocol and its parameters; results of different protocols are not comparable. With --out,
    predictions are saved as indexed PNGs in the DAVIS layout. Each encoder gets the normalisation that it was trained
    with, except under --protocol dino_as_released.

    A mask may be an 8-bit greyscale PNG with ids below 128, unless it could also be read as one white object. The first
    frame's mask must contain an object. If another object appears later, the method is given its first mask, and the
    object is scored from the next frame on.

    Examples: evaluate propagation --dataset davis --root /data/DAVIS -m midway_vits_bdd100k -o results/davis

    evaluate propagation --dataset davis --root /data/DAVIS -m timm:vit_small_patch16_224.dino --protocol dino
    """
    from midway_hub.models.running.devices import choose_device
    from midway_hub.training.evaluation.labelled_videos import PROPAGATED, davis_sequences
    from midway_hub.training.evaluation.propagation import (
        evaluate_propagation,
        load_encoder,
        propagation_table,
        tracking_encoder,
    )
    from midway_hub.training.migrations import propagation_protocol

    if dataset not in PROPAGATED:
        raise ValueError(f"--dataset must be one of {', '.join(PROPAGATED)}, got {dataset!r}")
    if binary_masks and dataset != "davis":
        raise ValueError(f"--binary-masks applies only to --dataset davis, got {dataset!r}")
    if keyframes != 1 and dataset == "jhmdb":
        raise ValueError(f"--keyframes {keyframes} applies to masks, but jhmdb has keypoints; remove it")
    if tracker and (dataset == "jhmdb" or protocol or options or (features, layer, keyframes) != ("teacher", -1, 1)):
        raise ValueError("--tracker follows masks without a protocol; remove it, or the protocols' options and jhmdb")
    protocol = protocol or propagation_protocol(results.out) or DEFAULT_PROTOCOL
    rules = adjusted(find_protocol(protocol, dataset=dataset), parsed_options(options))
    data = davis_sequences(root, binary=True) if binary_masks else PROPAGATED[dataset](root)
    how: Any = {"features": features, "layer": layer, "dtype": place.dtype}
    if tracker:
        encoder = tracking_encoder(place.network(model), name=model)
    else:
        encoder = load_encoder(model, device=choose_device(place.device), **how).on_keyframes(keyframes)
    with results.measuring() as measuring:
        result = evaluate_propagation(encoder, data, rules, **measuring)
    results.show(result, [propagation_table(result)], "per-video results, predictions, previews")


@command(app)
def objects(
    root: Annotated[
        Path, typer.Option(help="A folder per video, with clip.mp4 and boxes.csv (x0,y0,x1,y1 per frame).")
    ],
    model: Annotated[
        str | None,
        typer.Option(
            "--model",
            "-m",
            help="Checkpoint: name, Hub repo, folder or file.",
            show_default=DEFAULT_CHECKPOINT,
        ),
    ] = None,
    trackers: Annotated[
        str,
        typer.Option(
            help="Comma-separated: tracker (as `midway-hub propagate --box`), dino (label propagation from the same "
            "first mask), csrt (OpenCV), sam2 (SAM 2.1-tiny's video tracker; seconds per frame on a CPU)."
        ),
    ] = "tracker",
    *,
    place: Place,
    results: Results,
) -> None:
    """Evaluate object tracking from the first box: overlap of boxes, and time.

    Examples: evaluate objects --root /data/objects --trackers tracker,csrt -o results/objects
    """
    from midway_hub.training.evaluation.objects import (
        BoxVideos,
        evaluate_objects,
        make_tracker,
        model_of_results,
        objects_table,
    )

    videos = BoxVideos(root)
    stored = model_of_results(results.out)
    _, net = PrecisionRuntime(device=place.device, dtype=place.dtype).model_for(model, stored)
    methods = [make_tracker(name, net) for name in words_of(trackers)]
    with results.measuring() as options:
        result = evaluate_objects(videos, methods, **options)
    results.show(result, [objects_table(result)])


@command(app)
def segment_motion(
    dataset: Annotated[
        str, typer.Option(help=f"davis2016/val, stv2, fbms, folder (the layout of DAVIS), {WORLDS_HELP}")
    ],
    model: Annotated[
        list[str] | None,
        typer.Option(
            "--model",
            "-m",
            help="A checkpoint, which runs as in `midway-hub segment-motion`, with its flow; or a motion segmenter. "
            "Repeat to compare several. Default: that of `midway-hub segment-motion`.",
        ),
    ] = None,
    merge: Annotated[
        str,
        typer.Option(
            help="How to merge a segmenter's masks into object and background: motion, or appearance (needs no flow)."
        ),
    ] = "motion",
    flow: Annotated[
        str,
        typer.Option(
            help="Source of optical flow: world (ground truth of synthetic scenes), dis, raft_small, midway:NAME, ..."
        ),
    ] = WORLD,
    threshold: Annotated[bool, typer.Option(help="Also evaluate thresholded flow.")] = True,
    size: Annotated[
        int | None, typer.Option(help="Resize frames to this short side in pixels; default: the command's.")
    ] = None,
    device: Device = None,
    *,
    data: Clips,
    results: Results,
) -> None:
    """Evaluate moving-object segmentation: Jaccard index (J).

    Uses the better assignment of the two masks to object and background. The first frame of each video is ignored.

    Examples: evaluate segment-motion --dataset davis2016/val --root /data/DAVIS --flow dis
    """
    from midway_hub.inference.core.models import get_model
    from midway_hub.inference.moving.function import get_motion_model
    from midway_hub.inference.moving.options import MovingOptions
    from midway_hub.models.motion_segmenter import MotionSegmenter
    from midway_hub.models.running.auxiliary import auxiliary_of
    from midway_hub.models.running.devices import choose_device
    from midway_hub.tracking.moving.segmenter_masks import SHORT_SIDE
    from midway_hub.training.data.flow_provider import FlowProviderSettings, open_flow_provider
    from midway_hub.training.evaluation import motion
    from midway_hub.training.experimental.segmenter_masks import SegmenterMasks

    place = choose_device(device)
    provider = open_flow_provider(FlowProviderSettings(provider=flow), device=place)
    videos: motion.MovingVideos
    if is_world(dataset):
        videos = motion.WorldVideos(*data.scenes(dataset))
    else:
        videos = motion.open_moving_videos(dataset, data.needed_root(dataset, takes_options=False))
    how: Any = {"merge": "looks" if merge == "appearance" else merge}
    makers: list[motion.MaskMaker] = []
    for name in model or [DEFAULT_CHECKPOINT]:
        net, _ = get_motion_model(name, MovingOptions(), place)
        if isinstance(net, MotionSegmenter):
            makers.append(SegmenterMasks(net, name=name, short_side=size or SHORT_SIDE, **how))
        else:
            estimator, _ = get_model(auxiliary_of(net).flow_model, place)
            makers.append(motion.RegressedMasks(net, estimator, name=name, short_side=size))
    if threshold and (provider is not None or is_world(dataset)):
        makers += [motion.ThresholdedFlow(), motion.ThresholdedFlow(relative=True)]
    with results.measuring() as options:
        result = motion.evaluate_motion(videos, makers, provider=provider, **options)
    results.show(result, [motion.motion_table(result)])
