"""Commands that evaluate optical flow and the dynamics."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from midway_hub._utils import console
from midway_hub.cli.options import Overlap, TileText, tile_of
from midway_hub.training.commands._common import command
from midway_hub.training.commands.evaluating.group import app
from midway_hub.training.commands.evaluating.options import WORLDS_HELP, Data, Models, Place, Results, words_of

if TYPE_CHECKING:
    from midway_hub.models.running.flow_baselines import FlowPeer
    from midway_hub.training.evaluation.dynamics import Reader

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
    peers: Annotated[str, typer.Option("--baselines", help=PEERS)] = "zero",
    tile: TileText = "default",
    overlap: Overlap = None,
    short_side: Annotated[
        int | None,
        typer.Option(
            "--size",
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

    With --dataset tracks, the error is measured at the tracked points of real videos, where both frames show them.
    Frames are resized to 256×456. Pairs start at frames 0, 7, 14 and 21, and are 1, 4 and 8 frames apart. The error is
    averaged per video and gap, and the summary is the geometric mean over the videos. The baseline latents reads flow
    from the first model's motion latents.

    For tracks, --root is a TAP-Vid pickle, or a folder with JPEGImages/480p/VIDEO/*.jpg and tracks.json. That file maps
    each video to its width, height, points (N, T, 2) as x and y in pixels from the image's corner, and occluded (N, T).

    Examples: evaluate flow --dataset world --model runs/flow/export --baselines zero,matching

    evaluate flow --dataset motorcycle -m midway_pico --baselines zero,dis

    evaluate flow --dataset tracks --root tapvid_davis.pkl -m midway_dinov2_v3 --baselines latents,dis,zero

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
    from midway_hub.models.running.devices import choose_device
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

    For motion smaller than a patch, read the row calibrated. It is the soft argmax of the heatmap, minus that of a
    static pair.

    Examples: evaluate dynamics --dataset world -m runs/midway/export

    evaluate dynamics --dataset world:runs/midway/config.yaml -m runs/midway/export

    evaluate dynamics --dataset kitti2015/train --root /data/kitti -m midway_vits_bdd100k --size 224 -o results/dy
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

    Frames are resized to 224×224. Pairs start at frames 0, 8 and 16, and are 8 frames apart. Only points count that
    both frames show, and that move by more than 16 pixels. A point's estimated motion is the offset from its patch to
    the peak of that patch's heatmap. The score is the mean error over all points, divided by their mean displacement.

    The baselines are no motion, the nearest features in the middle level's encoder block, and for projected dynamics
    their untrained network. With Annotations/480p in --root, points on and off the masks are scored apart.

    A prediction error is one minus the cosine at the finest level, divided by that of copying the source. Each network
    is scored on its own features, so do not compare these errors between networks with different features.

    Example: evaluate perturbation --root tapvid_davis.pkl -m midway_dino_s16 -m midway_dinov2_v3 -o results/peaks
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
