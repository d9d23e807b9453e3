"""Evaluation commands: flow, segmentation, dynamics, propagation, motion masks, classification, point tracking."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from midway_hub._utils import console
from midway_hub.cli.options import INPUT_SIDE, Device, Overlap, SlideText, TileText, size_of, slide_of, tile_of
from midway_hub.registry import BEST_MODEL
from midway_hub.tracking.propagation_protocols import DEFAULT_PROTOCOL, adjusted, find_protocol
from midway_hub.training.commands._common import Json, PositionalOut, command, parsed_options
from midway_hub.training.commands._evaluating import (
    WORLD,
    WORLDS_HELP,
    Clips,
    Data,
    Models,
    Place,
    PointClips,
    PointData,
    Results,
    is_world,
    show,
    words_of,
)

if TYPE_CHECKING:
    from midway_hub.models.flow_peers import FlowPeer
    from midway_hub.tracking.point_options import TrackOptions
    from midway_hub.training.evaluation.dynamics import Reader
    from midway_hub.training.evaluation.loop import Options
    from midway_hub.training.evaluation.tapvid import PointTracker

app = typer.Typer(no_args_is_help=True, help="Evaluate a checkpoint on a benchmark, following its published protocol.")
writing = typer.Typer()


# -- flow --------------------------------------------------------------------------------------------------------------


PAIRS = "Dataset name, e.g. sintel/subval/clean, kitti2015/train, "
PEERS = (
    "Comma-separated: zero, dis, raft_large[=WEIGHTS], raft_small[=WEIGHTS] (=random measures speed only); matching "
    "and latents, which use the first model's features and motion latents."
)
TRACKS = "tracks"
FLOW_DATASETS = (
    f"{PAIRS}motorcycle (a stereo pair from scikit-image), {TRACKS} (real videos with tracked points), {WORLDS_HELP}"
)


@command(app)
def flow(
    dataset: Annotated[str, typer.Option(help=FLOW_DATASETS)],
    model: Models = None,
    peers: Annotated[str, typer.Option("--baselines", "--peers", help=PEERS)] = "zero",
    tile: TileText = "default",
    overlap: Overlap = None,
    short_side: Annotated[
        int | None,
        typer.Option(
            "--size",
            "--short-side",
            help="Resize frames to this short side, and scale the flow back. Default: original size.",
        ),
    ] = None,
    *,
    data: Data,
    place: Place,
    results: Results,
) -> None:
    """Evaluate optical flow against baselines: EPE, bad pixels and Fl-all.

    Errors are also split by speed and by occlusion. Results record the resolution, tiles, overlap, precision and
    weights. CroCo v2 validates at overlap 0.7 and reports at 0.9; the two are not comparable.

    With --dataset tracks, the error is measured at the tracked points of real videos, 1, 4 and 8 frames apart. --root
    is a TAP-Vid pickle, or a folder with tracks.json and JPEGImages/480p.

    Examples: evaluate flow --dataset world --model runs/flow/export --baselines zero,matching

    evaluate flow --dataset motorcycle -m midway_pico --baselines zero,dis

    evaluate flow --dataset tracks --root tapvid_davis.pkl -m midway_dinov2_v2 --baselines latents,dis,zero

    evaluate flow --dataset sintel/subval/clean --root /data/sintel -m runs/flow/export --tile 320x384 --overlap 0.9
    --baselines zero,dis,raft_large=raft_large_C_T_SKHT_V2.pth -o results/sintel
    """
    from midway_hub.training.evaluation.flow import Resized, ZeroMotion, evaluate_flow, flow_tables
    from midway_hub.training.evaluation.point_flow import evaluate_point_flow, point_flow_tables
    from midway_hub.training.evaluation.tapvid_data import open_tracks

    # The data first, so that a wrong path is reported before a model is downloaded
    videos = open_tracks(data.needed_root(dataset, takes_options=False)) if dataset == TRACKS else None
    pairs = data.flow(dataset) if videos is None else None

    estimators = _estimators(model or [], words_of(peers), place, tile=tile, overlap=overlap)
    if short_side is not None:
        estimators = [each if isinstance(each, ZeroMotion) else Resized(each, short_side) for each in estimators]
    if videos is not None:
        with results.measuring() as options:
            at_points = evaluate_point_flow(videos, estimators, **options)
        results.show(at_points, point_flow_tables(at_points))
    if pairs is not None:
        with results.measuring() as options:
            dense = evaluate_flow(pairs, estimators, **options)
        results.show(dense, flow_tables(dense))


def _estimators(
    models: list[str], peers: list[str], place: Place, *, tile: str, overlap: float | None
) -> list[FlowPeer]:
    """Return networks with a flow head, then baselines; `matching` and `latents` use the first network."""
    from midway_hub.models.devices import choose_device
    from midway_hub.training.evaluation.flow import NETWORK_BASELINES, NetworkFlow, build_baselines

    networks = {name: place.network(name) for name in models}
    headless = [peer for peer in peers if peer in NETWORK_BASELINES]
    ours: list[FlowPeer] = []
    for name, network in networks.items():
        if network.has_flow_head or not headless:
            ours.append(NetworkFlow(network, tile=tile_of(tile), overlap=overlap, name=name))
        else:
            console.warning(f"{name} has no flow head; its features are used for the `{headless[0]}` baseline only")
    first = next(iter(networks.values()), None)
    return [*ours, *build_baselines(peers, network=first, device=choose_device(place.device))]


# -- segmentation ------------------------------------------------------------------------------------------------------


@command(app)
def segmentation(
    dataset: Annotated[
        str, typer.Option(help="Dataset name, e.g. bdd100k/val, ade20k/val, folder (your own), " + WORLDS_HELP)
    ],
    model: Annotated[str, typer.Option("--model", "-m", help="Checkpoint with a segmentation head.")],
    scale: Annotated[
        str | None,
        typer.Option(help="Resize images to fit within LONGxSHORT pixels, such as 2048x1024; default: no resizing."),
    ] = None,
    slide: SlideText = "default",
    *,
    data: Data,
    place: Place,
    results: Results,
) -> None:
    """Evaluate semantic segmentation: mIoU, pixel accuracy and per-class IoU.

    Scores are computed over the whole dataset, as in mmsegmentation. The paper evaluates BDD100K and Cityscapes with
    --scale 2048x1024 --slide 512x341, ADE20K with --scale 2048x512.

    Examples: evaluate segmentation --dataset world -m runs/segmentation/export

    evaluate segmentation --dataset bdd100k/val --root /data/bdd100k -m runs/linear/export --scale 2048x1024 --slide
    512x341 -o results/bdd
    """
    from midway_hub.training.data.segmentation.pipeline import SegmentationPipeline
    from midway_hub.training.evaluation.segmentation import evaluate_segmentation, segmentation_tables

    pictures, network = data.labelled(dataset), place.network(model)
    sides = None if scale is None else size_of(scale, "--scale must be LONGxSHORT in pixels, such as 2048x1024")
    pipeline = None if sides is None else SegmentationPipeline(scale=sides)
    with results.measuring() as options:
        result = evaluate_segmentation(network, pictures, pipeline, slide=slide_of(slide), **options)
    results.show(result, segmentation_tables(result))


# -- dynamics ----------------------------------------------------------------------------------------------------------


@command(app)
def dynamics(
    dataset: Annotated[str, typer.Option(help=PAIRS + WORLDS_HELP)],
    model: Annotated[
        list[str],
        typer.Option("--model", "-m", help="Checkpoint: name, Hub repo, folder or file. Repeat to compare several."),
    ],
    draws: Annotated[int, typer.Option(help="Random directions per patch.")] = 8,
    gates: Annotated[
        str, typer.Option(help="Gating units: on, off (every gate fixed at 1), or on,off for both.")
    ] = "on,off",
    short_side: Annotated[
        int | None,
        typer.Option(
            "--size", "--short-side", help="Resize frames to this short side; errors stay in original pixels."
        ),
    ] = None,
    *,
    data: Data,
    place: Place,
    results: Results,
) -> None:
    """Evaluate the motion that the dynamics have learned, without a flow head.

    Compares each level's perturbation peaks with feature matching and zero flow. Reports EPE and hit rates (within 0.5,
    1 and 2 patches) at the centres of patches visible in both frames.

    Examples: evaluate dynamics --dataset world -m runs/midway/export

    evaluate dynamics --dataset world:runs/midway/config.yaml -m runs/midway/export

    evaluate dynamics --dataset kitti2015/train --root /data/kitti -m midway_vits_bdd100k --short-side 224 -o results/dy
    """
    from midway_hub.training.evaluation.dynamics import dynamics_tables, evaluate_dynamics

    pairs, readers = data.flow(dataset), _readers(model, gates, place, draws=draws)
    with results.measuring() as options:
        result = evaluate_dynamics(pairs, readers, short_side=short_side, **options)
    results.show(result, dynamics_tables(result))


@command(app)
def perturbation(
    root: Annotated[Path, typer.Option(help="A TAP-Vid pickle, or a folder with tracks.json and JPEGImages/480p.")],
    model: Annotated[
        list[str],
        typer.Option("--model", "-m", help="Checkpoint: name, Hub repo, folder or file. Repeat to compare several."),
    ],
    *,
    place: Place,
    results: Results,
) -> None:
    """Evaluate perturbation peaks and forward predictions on real videos with tracked points.

    Frames have 224×224 pixels and are 8 apart. The baselines are no motion and nearest features, and for projected
    dynamics their untrained network. With Annotations/480p in --root, points on and off the masks are scored apart.

    Example: evaluate perturbation --root tapvid_davis.pkl -m midway_dino_s16 -m midway_dinov2_v2 -o results/peaks
    """
    from midway_hub.training.evaluation import perturbation as evaluation
    from midway_hub.training.evaluation.tapvid_data import open_tracks

    pairs = evaluation.PerturbationPairs(open_tracks(root), root)
    networks = {}
    for name in model:
        networks[name] = place.network(name)
        if networks[name].config.projection_dim is not None:
            networks[f"{name}, untrained"] = evaluation.untrained_copy(networks[name])
    with results.measuring() as options:
        result = evaluation.evaluate_perturbation(pairs, networks, **options)
    results.show(result, evaluation.perturbation_tables(result))


def _readers(models: list[str], gates: str, place: Place, *, draws: int) -> list[Reader]:
    """Return, per network, its dynamics with and without gates and its features; finally the zero-motion baseline."""
    from midway_hub.training.evaluation.dynamics import Matching, Perturbation, StandStill

    wanted = words_of(gates)
    if not wanted or set(wanted) - {"on", "off"}:
        raise ValueError(f"--gates must be on, off, or on,off; got {gates!r}")
    if draws < 1:
        raise ValueError(f"--draws must be at least 1, got {draws}")
    readers: list[Reader] = []
    patch_size = 16
    for name in models:
        network = place.network(name)
        patch_size = network.config.patch_size
        if not network.config.dynamics:
            console.warning(f"{name} has no dynamics; evaluating feature matching only")
        elif not network.config.gating:
            console.warning(f"{name} has no gating units; ignoring --gates")
            readers.append(Perturbation(network, gates=False, draws=draws, model=name))
        else:
            readers += [Perturbation(network, gates=word == "on", draws=draws, model=name) for word in wanted]
        readers.append(Matching(network, model=name))
    return [*readers, StandStill(patch_size)]


# -- propagation -------------------------------------------------------------------------------------------------------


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
    predictions are saved as indexed PNGs in the DAVIS layout.

    Examples: evaluate propagation --dataset davis --root /data/DAVIS -m midway_vits_bdd100k -o results/davis

    evaluate propagation --dataset davis --root /data/DAVIS -m timm:vit_small_patch16_224.dino --protocol dino
    """
    from midway_hub.models.devices import choose_device
    from midway_hub.training.evaluation.labelled_videos import PROPAGATED, davis_sequences
    from midway_hub.training.evaluation.loop import stored_protocol
    from midway_hub.training.evaluation.propagation import (
        evaluate_propagation,
        load_encoder,
        propagation_table,
        tracking_encoder,
    )

    if dataset not in PROPAGATED:
        raise ValueError(f"--dataset must be one of {', '.join(PROPAGATED)}, got {dataset!r}")
    if binary_masks and dataset != "davis":
        raise ValueError(f"--binary-masks applies only to --dataset davis, got {dataset!r}")
    if keyframes != 1 and dataset == "jhmdb":
        raise ValueError(f"--keyframes {keyframes} applies to masks, but jhmdb has keypoints; remove it")
    if tracker and (dataset == "jhmdb" or protocol or options or (features, layer, keyframes) != ("teacher", -1, 1)):
        raise ValueError("--tracker follows masks without a protocol; remove it, or the protocols' options and jhmdb")
    if protocol is None:  # earlier releases had another default: a folder keeps its protocol
        found = {} if results.out is None else stored_protocol(results.out).get("propagation", {})
        protocol = str(found.get("name", DEFAULT_PROTOCOL)).partition(",")[0]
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
        str, typer.Option("--model", "-m", help="Checkpoint: name, Hub repo, folder or file.")
    ] = BEST_MODEL,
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
    from midway_hub.training.evaluation.objects import BoxVideos, evaluate_objects, make_tracker, objects_table

    videos = BoxVideos(root)
    net = place.network(model)
    methods = [make_tracker(name, net) for name in words_of(trackers)]
    with results.measuring() as options:
        result = evaluate_objects(videos, methods, **options)
    results.show(result, [objects_table(result)])


@command(app)
def actions(
    root: Annotated[
        list[Path], typer.Option(help="A folder with clips in train/CLASS/ and test/CLASS/. Can be repeated.")
    ],
    model: Annotated[
        list[str] | None, typer.Option("--model", "-m", help="A checkpoint. Can be repeated.", show_default=BEST_MODEL)
    ] = None,
    baselines: Annotated[
        str,
        typer.Option(help="Comma-separated: dis (pooled flow), and encoders such as vjepa2_large (mean embedding)."),
    ] = "",
    out: Annotated[
        Path | None, typer.Option("--out", "-o", help="Folder for results.json and the embeddings; resumes from it.")
    ] = None,
    device: Device = None,
    as_json: Json = False,
) -> None:
    """Evaluate action recognition from 1, 3 and all examples per class: accuracy, and CPU time.

    Examples: evaluate actions --root /data/gestures --baselines dinov2_small,dis -o results/actions
    """
    from midway_hub.media.files import write_json
    from midway_hub.models.devices import choose_device
    from midway_hub.training.evaluation.actions import ActionSet, ClipMethod, evaluate_actions

    datasets = [ActionSet.open(folder) for folder in root]
    methods = [
        ClipMethod.load(name, choose_device(device)) for name in (*(model or [BEST_MODEL]), *words_of(baselines))
    ]
    with console.step_bars() as bars:
        results = [
            {
                "dataset": str(dataset.root),
                "method": method.name,
                **evaluate_actions(method, dataset, out=out, progress=bars),
            }
            for dataset in datasets
            for method in methods
        ]
    if out is not None:
        write_json(out / "results.json", {"results": results})
    if as_json:
        console.print_json({"results": results})
        return
    rows = [
        (
            Path(row["dataset"]).name,
            row["method"],
            *(f"{value:.0f}" for value in row["accuracy"].values()),
            f"{row['cpu_seconds']:.2f}",
        )
        for row in results
    ]
    columns = ("dataset", "method", *results[0]["accuracy"], "CPU seconds per clip")
    console.table("Accuracy in %, by examples per class", columns, rows)


# -- motion segmentation -----------------------------------------------------------------------------------------------


@app.command("segment_motion", hidden=True)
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
            help="A motion segmenter; or a checkpoint, which runs as in `midway-hub segment-motion`, with its flow. "
            "Repeat to compare several. Default: the bundled segmenter.",
        ),
    ] = None,
    merge: Annotated[
        str,
        typer.Option(
            help="How to merge masks into object and background: motion, or appearance (as in the paper; needs no "
            "flow)."
        ),
    ] = "motion",
    steps: Annotated[int, typer.Option(help="Test-time adaptation steps per video (paper: 100).")] = 0,
    lr: Annotated[float, typer.Option(help="Learning rate of the adaptation; 1e-4 for large encoders.")] = 2e-3,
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

    Examples: evaluate segment-motion --dataset world:small/segment_motion -m runs/small-segment_motion/export

    evaluate segment-motion --dataset davis2016/val --root /data/DAVIS -m runs/davis/export --steps 100 --flow
    raft_large
    """
    from midway_hub.experimental.motion_masks import BUNDLED, SHORT_SIDE
    from midway_hub.experimental.motion_segmenter import MotionSegmenter
    from midway_hub.inference.loading import get_model
    from midway_hub.inference.moving import MovingOptions, get_motion_model
    from midway_hub.models.devices import choose_device
    from midway_hub.registry import FLOW_MODEL
    from midway_hub.training.data.flow_provider import FlowProviderSettings, open_flow_provider
    from midway_hub.training.evaluation import motion

    place = choose_device(device)
    provider = open_flow_provider(FlowProviderSettings(provider=flow), device=place)
    videos: motion.MovingVideos
    if is_world(dataset):
        videos = motion.WorldVideos(*data.scenes(dataset))
    else:
        videos = motion.open_moving_videos(dataset, data.needed_root(dataset, takes_options=False))
    how: Any = {"merge": "looks" if merge == "appearance" else merge, "steps": steps, "lr": lr}
    makers: list[motion.MaskMaker] = []
    for name in model or [BUNDLED]:
        net, _ = get_motion_model(name, MovingOptions(steps=steps or None), place)
        if isinstance(net, MotionSegmenter):
            makers.append(motion.SegmenterMasks(net, name=name, short_side=size or SHORT_SIDE, **how))
        else:
            makers.append(motion.RegressedMasks(net, get_model(FLOW_MODEL, place)[0], name=name, short_side=size))
    if threshold and (provider is not None or is_world(dataset)):
        makers += [motion.ThresholdedFlow(), motion.ThresholdedFlow(relative=True)]
    with results.measuring() as options:
        result = motion.evaluate_motion(videos, makers, provider=provider, **options)
    results.show(result, [motion.motion_table(result)])


# -- classification ----------------------------------------------------------------------------------------------------


@command(app)
def classification(
    root: Annotated[
        Path, typer.Option(help="Image folder with train/CLASS/ and val/CLASS/, or with CLASS/ folders to split.")
    ],
    model: Annotated[str, typer.Option("--model", "-m", help="Checkpoint: name, Hub repo, folder or file.")],
    features: Annotated[str, typer.Option(help="cls, mean (of the patch tokens) or both.")] = "cls",
    size: Annotated[int, typer.Option(help="Side of the square crop in pixels.")] = 224,
    neighbors: Annotated[int, typer.Option("--neighbors", "--neighbours", help="Number of neighbours.")] = 20,
    test_share: Annotated[
        float,
        typer.Option("--test-fraction", "--test-share", help="Fraction of each class to test on, if there is no val/."),
    ] = 0.2,
    batch: Annotated[int, typer.Option(help="Batch size.")] = 16,
    out: Annotated[
        Path | None,
        typer.Option(
            "--out",
            "-o",
            help="Save results.json and the features in this folder. An interrupted evaluation resumes from it.",
        ),
    ] = None,
    as_json: Json = False,
    *,
    place: Place,
) -> None:
    """Evaluate frozen features on your own classes: k-NN and linear probe accuracy.

    Example: evaluate classification --root flowers -m midway_vits_bdd100k -o results/flowers
    """
    from midway_hub import MidwayImageProcessor
    from midway_hub.training.evaluation import classification as task

    pictures, network = task.read_pictures(root, test_share=test_share), place.network(model)
    own: Any = network.image_processor
    processor = MidwayImageProcessor(fit="crop", size=size, multiple=own.multiple, **own.normalisation.to_dict())
    encoder = task.network_encoder(network, processor, name=model, kind=features)  # type: ignore[arg-type]
    with console.step_bars() as bars:
        how = {"neighbors": neighbors, "batch": batch}
        result = task.evaluate_classification(encoder, pictures, out=out, progress=bars, **how)
    show(result, task.classification_tables(result), as_json=as_json)


# -- point tracks ------------------------------------------------------------------------------------------------------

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
        str, typer.Option(help="HEIGHTxWIDTH or original. Default: 256x256 for TAP-Vid files, as in the benchmark.")
    ] = "default",
    short_side: Annotated[
        int | None,
        typer.Option(
            "--size",
            "--short-side",
            help="Short side in pixels for track, dynamics, features and fit. Default: original size (badja: 224; "
            "fit: 96).",
        ),
    ] = None,
    draws: Annotated[int, typer.Option(help="Random directions per heatmap.")] = 8,
    refine: Annotated[bool, typer.Option(help="Refine points to subpatch precision.")] = True,
    occluded_beyond: Annotated[
        float | None,
        typer.Option(
            "--occlusion-threshold",
            "--occluded-beyond",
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
    code. BADJA is scored by its own protocol, PCK.

    Examples: evaluate tapvid --dataset world -m midway_pico --gap 0.16,0.5,1,2

    evaluate tapvid --dataset davis --root tapvid_davis.pkl -m midway_vits_bdd100k --queries strided -o results/tapvid

    evaluate tapvid --dataset badja --root /data/BADJA -m midway_pico_fast --features dinov2_small
    """
    from midway_hub.tracking.point_options import TrackOptions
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
            chosen = _trackers(model or [], kinds, rule, place, options, short_side or INPUT_SIDE, features, keyframes)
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
    from midway_hub.experimental.fitting.video import DEFAULT_SIZE as FIT_SIZE
    from midway_hub.experimental.fitting.video import FitSettings
    from midway_hub.training.evaluation import trackers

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
                fit = trackers.FitTracker(network, FitSettings(), name=name, size=size, folder=fits, progress=progress)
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
    file: PositionalOut = None,
    out: Annotated[Path, typer.Option("--out", "-o", help="Output file.")] = Path("scenes.pkl"),
    dataset: Annotated[str, typer.Option(help=WORLDS_HELP)] = WORLD,
    *,
    data: PointClips,
) -> None:
    """Write synthetic clips with ground-truth tracks in the TAP-Vid-DAVIS format.

    Any TAP-Vid reader can load the file, including: evaluate tapvid --dataset pickle --root FILE --fps 6

    Example: write-tapvid -o scenes.pkl --scenes 4 --scene-size 256x256
    """
    from midway_hub.training.evaluation.tapvid_data import write_world_pickle

    out = file or out
    videos = data.clips(dataset)
    with console.step_bars() as bars:
        write_world_pickle(videos, out, progress=bars)
    shape = f"{data.clip_frames} frames and {data.clip_points} points each"
    console.say(f"{out}: {len(videos)} videos, {shape}, {videos.fps:g} fps")
