"""Evaluation of coarse flow, one displacement per patch, read from features or dynamics without a flow head.

An estimator may report several readouts of the same pair, such as `level 8, peak` and `level 8, soft`. Stored results
call them `ways`.
"""

import math
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol, Unpack, get_args

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image, ImageDraw
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.analysis.coarse_flow import Rule, calibrated_flow, coarse_flow
from midway_hub.analysis.perturbation import perturbation_heatmaps, without_gates
from midway_hub.media.drawing import INK, PAPER, strip
from midway_hub.media.flow import flow_picture, flow_wheel
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.geometry import Geometry
from midway_hub.models.processing.validation import need_finite
from midway_hub.training.data.flow.files import FlowDataset, FlowSample
from midway_hub.training.evaluation.loop import Lines, Options, Rows, by_name, evaluate, network_settings, part, shown
from midway_hub.training.evaluation.patch_flow import (
    HIT_RADII,
    forward_backward_confidence,
    matching_heatmaps,
    truth_at_patches,
)

RULES: tuple[Rule, ...] = get_args(Rule)
REGIONS = ("all", "confident", "moving")
HIT_METRICS = tuple(f"hit_{radius:g}" for radius in HIT_RADII)
MOVING_THRESHOLD = 0.5  # patches; for smaller motion, zero flow already counts as a hit
MIN_WHEEL_SIZE = 48  # pixels, of the colour wheel in previews


# -- estimators --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class CoarseEstimate:
    """Coarse flow of one pair of frames."""

    flow: Tensor  # (2, h, w) from source to target, in pixels of the model input; x to the right, then y down
    confidence: Tensor  # (h, w), from 0 to 1


class Reader(Protocol):
    """An estimator of coarse flow, with one or more readouts."""

    name: str  # key in the results
    model: str  # name of the network in tables
    patch_size: int
    settings: dict[str, Any]  # everything that the results depend on; JSON-serialisable

    def __call__(self, source: Tensor, target: Tensor) -> dict[str, CoarseEstimate]:
        """Estimate flow between two normalised frames (1, 3, H, W), and return one estimate per readout."""
        ...


class StandStill:
    """Baseline that predicts zero flow."""

    name = "zero"
    model = "zero motion"

    def __init__(self, patch_size: int = 16) -> None:
        self.patch_size = patch_size
        self.settings: dict[str, Any] = {"kind": "zero motion", "patch_size": patch_size}

    def __call__(self, source: Tensor, target: Tensor) -> dict[str, CoarseEstimate]:
        grid = [side // self.patch_size for side in source.shape[-2:]]
        return {"-": CoarseEstimate(flow=torch.zeros(2, *grid), confidence=torch.ones(*grid))}


class Matching:
    """Baseline that matches patches by the cosine similarity of the teacher's last-layer features."""

    def __init__(self, network: MidwayNetwork, *, model: str = "network") -> None:
        self.network = network
        self.model = model
        self.name = f"{model}: matching"
        self.patch_size = network.config.patch_size
        self.image_processor = network.image_processor
        self.settings = {"kind": "nearest-feature matching", "features": "last block", **network_settings(network)}

    @torch.no_grad()
    def __call__(self, source: Tensor, target: Tensor) -> dict[str, CoarseEstimate]:
        """Return the readouts `peak` (argmax of the similarity) and `soft` (soft argmax)."""
        frames = (frame.to(self.network.device) for frame in (source, target))
        features = [self.network.encode(frame).last[0].float() for frame in frames]
        heatmaps = (matching_heatmaps(*features), matching_heatmaps(*features[::-1]))
        return {rule: _read_heatmaps(heatmaps, rule, self.patch_size) for rule in RULES}


class Perturbation:
    """Coarse flow by forward feature perturbation (paper section 4.4), at every level of the dynamics.

    Args:
        gates: Whether to use the gating units. If not, every gate is 1; see `without_gates`.
        draws: Number of random perturbation directions per patch.
        seed: Seed of those directions.
        model: Name of the network in results and messages.

    Raises:
        ValueError: The network has no dynamics, or `gates` is set and it has no gating units.
    """

    def __init__(
        self, network: MidwayNetwork, *, gates: bool = True, draws: int = 8, seed: int = 0, model: str = "network"
    ) -> None:
        if not network.config.dynamics:
            raise ValueError(f"{model} has no dynamics; evaluate it with feature matching instead")
        if gates and not network.config.gating:
            raise ValueError(f"{model} has no gating units; evaluate it with gates off")

        gate_state = "on" if gates else "off"
        self.model = model
        self.name = f"{model}: gates {gate_state}"
        self.patch_size = network.config.patch_size
        self.image_processor = network.image_processor
        self.draws = draws
        self.seed = seed
        self.settings: dict[str, Any] = {
            "kind": "forward feature perturbation",
            "ways": [*RULES, "calibrated"],
            "gates": gate_state if network.config.gating else "none",
            "draws": draws,
            "seed": seed,
            **network_settings(network),
        }
        self.network = network if gates or not network.config.gating else without_gates(network)

    @torch.no_grad()
    def __call__(self, source: Tensor, target: Tensor) -> dict[str, CoarseEstimate]:
        """Return the readouts `level L, peak`, `level L, soft` and `level L, calibrated` of every level L."""
        # Infer motion in both directions, and between each frame and itself for the calibration.
        first, second = (frame.to(self.network.device) for frame in (source, target))
        pairs = ((first, second), (second, first), (first, first), (second, second))
        motions = [self.network.infer_motion(*pair) for pair in pairs]

        estimates = {}
        for level in motions[0].levels:
            forward, backward, first_static, second_static = (
                perturbation_heatmaps(self.network, motion, level=level, draws=self.draws, seed=self.seed).float()
                for motion in motions
            )

            # Argmax and soft argmax of the heatmaps
            for rule in RULES:
                estimates[f"level {level}, {rule}"] = _read_heatmaps((forward, backward), rule, self.patch_size)

            # Soft argmax, minus the bias that it has on the static pair
            forward_flow = calibrated_flow(forward, first_static, patch_size=self.patch_size)
            backward_flow = calibrated_flow(backward, second_static, patch_size=self.patch_size)
            estimates[f"level {level}, calibrated"] = _add_confidence(forward_flow, backward_flow, self.patch_size)
        return estimates


def _read_heatmaps(heatmaps: Sequence[Tensor], rule: Rule, patch_size: int) -> CoarseEstimate:
    """Convert the forward and the backward heatmaps, (N, h, w) each, to forward flow and its confidence."""
    forward, backward = (coarse_flow(direction, patch_size=patch_size, rule=rule) for direction in heatmaps)
    return _add_confidence(forward, backward, patch_size)


def _add_confidence(forward: Tensor, backward: Tensor, patch_size: int) -> CoarseEstimate:
    """Return the forward flow, with its forward-backward consistency as the confidence."""
    confidence = forward_backward_confidence(forward, backward, patch_size=patch_size)
    return CoarseEstimate(flow=forward.cpu(), confidence=confidence.cpu())


# -- ground truth and metrics ------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PatchTruth:
    """Ground truth of one pair at the patch centres."""

    flow: Tensor  # (2, h, w) float64, in pixels of the model input; 0 for patches that are not scored
    counts: Tensor  # (h, w) bool, the scored patches: their centre has valid flow and is visible in the target
    scale: Tensor  # (2,) pixels of the original frame per pixel of the model input, x then y


def patch_truth(sample: FlowSample, geometry: Geometry, *, patch_size: int) -> PatchTruth:
    """Sample the ground truth of a pair at the patch centres of the model input.

    A patch's flow is the mean over the pixels around its centre. The patch is scored if all of these pixels are valid,
    not occluded, and stay inside the target frame.

    Args:
        geometry: How the frames were resized and padded to the model input. They must not have been cropped.
    """
    placement = geometry.placements[0]
    flow_scale = sample.flow_scale  # ground-truth vectors per pixel, along each axis
    valid = torch.from_numpy(sample.valid & _visible_in_target(sample))
    flow = torch.from_numpy(np.where(sample.valid[..., None], sample.flow, 0).astype(np.float64)).movedim(-1, 0)

    # Resize the ground truth like the frames.
    resized = [flow_scale * side for side in placement.resized]
    flow = F.interpolate(flow[None], resized, mode="nearest-exact")
    valid = F.interpolate(valid[None, None].double(), resized, mode="nearest-exact")[:, 0] > 0
    scale = torch.tensor([placement.source[axis] / placement.resized[axis] for axis in (1, 0)], dtype=torch.float64)

    # Convert it to pixels of the model input, pad it like the frames, and sample it at the patch centres.
    padding = [0, flow_scale * geometry.model_size[1] - resized[1], 0, flow_scale * geometry.model_size[0] - resized[0]]
    patch_flow, patch_valid = truth_at_patches(
        F.pad(flow / scale[:, None, None], padding), valid=F.pad(valid, padding), patch_size=flow_scale * patch_size
    )
    return PatchTruth(flow=patch_flow[0], counts=patch_valid[0], scale=scale)


def _visible_in_target(sample: FlowSample) -> np.ndarray:
    """Return a mask, at the ground truth's resolution, of points that stay in the frame and are not marked occluded."""
    flow_scale = sample.flow_scale
    height, width = sample.first.shape[:2]
    rows, columns = ((np.arange(flow_scale * side) + 0.5) / flow_scale for side in (height, width))
    x = columns + sample.flow[..., 0]
    y = rows[:, None] + sample.flow[..., 1]

    visible = (x >= 0) & (x < width) & (y >= 0) & (y < height)
    if sample.occluded is not None:
        visible &= ~sample.occluded.repeat(flow_scale, axis=0).repeat(flow_scale, axis=1)
    return np.asarray(visible)


@dataclass(frozen=True)
class CoarseScores:
    """Metrics of one readout in one region; NaN if no patch is scored."""

    epe: float  # mean end-point error in pixels of the original frames
    hits: dict[str, float]  # `hit_R`: percentage of patches with an error of at most R = 0.5, 1, 2 patches
    patches: float  # number of scored patches; may be fractional in the confident half, see `confident_half_weights`


def patch_sums(reading: CoarseEstimate, truth: PatchTruth, *, patch_size: int) -> list[list[float]]:
    """Sum the errors and hits over the scored patches of one pair, for `pool_scores`.

    Returns:
        One row per region: all patches, the most confident half, and those that move by more than half a patch. A row
        contains the number of patches, the summed end-point error in pixels of the original frame, and the number of
        hits for each of `HIT_RADII`.

    Raises:
        ValueError: The estimate is on another grid than the ground truth, or is not finite.
    """
    if reading.flow.shape != truth.flow.shape:
        shapes = f"shape {tuple(reading.flow.shape)} and ground truth of shape {tuple(truth.flow.shape)}"
        raise ValueError(f"got coarse flow of {shapes}; both must be (2, h, w) on the same grid")
    need_finite(reading.flow, "a coarse flow")

    # Per-patch values. Hits are measured in pixels of the model input, the end-point error in those of the frame.
    estimate = reading.flow.double()[:, truth.counts]
    true_flow = truth.flow[:, truth.counts]
    distance = torch.linalg.vector_norm(estimate - true_flow, dim=0)
    epe = torch.linalg.vector_norm((estimate - true_flow) * truth.scale[:, None], dim=0)
    hits = [distance <= radius * patch_size for radius in HIT_RADII]
    values = torch.stack([torch.ones_like(distance), epe, *hits])

    # Weight of every patch in each region
    moving = (torch.linalg.vector_norm(true_flow, dim=0) > MOVING_THRESHOLD * patch_size).double()
    confident = confident_half_weights(reading.confidence[truth.counts])
    weights = torch.stack([torch.ones_like(distance), confident, moving])
    return (weights @ values.T).tolist()


def confident_half_weights(confidence: Tensor) -> Tensor:
    """Return weights (n,) that select the most confident half of n patches, and sum to n / 2.

    Confidences are rounded to three decimals. Patches that tie at the threshold share the remaining weight equally.
    """
    if not len(confidence):
        return confidence.double()
    half = len(confidence) / 2
    rounded = confidence.double().round(decimals=3)
    threshold = rounded.sort(descending=True).values[math.ceil(half) - 1]
    above = (rounded > threshold).double()
    tied = (rounded == threshold).double()
    return above + tied * (half - above.sum()) / tied.sum()


def pool_scores(sums: Sequence[Sequence[Sequence[float]]]) -> dict[str, CoarseScores]:
    """Combine the `patch_sums` of several pairs into the metrics of the regions `all`, `confident` and `moving`."""
    scores = {}
    for region, row in zip(REGIONS, np.sum(np.array(sums), axis=0), strict=True):
        means = row[1:] / (row[0] if row[0] > 0 else np.nan)
        hits = {name: 100 * float(mean) for name, mean in zip(HIT_METRICS, means[1:], strict=True)}
        scores[region] = CoarseScores(epe=float(means[0]), hits=hits, patches=round(float(row[0]), 3))
    return scores


# -- evaluation --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ReaderResult:
    """Results of one estimator."""

    model: str
    settings: dict[str, Any]  # weights, gates, draws, precision, device
    ways: dict[str, dict[str, CoarseScores]]  # by readout (`level 2, peak`) and region (`all`, `confident`, `moving`)
    seconds: float  # median time per pair


@dataclass(frozen=True)
class DynamicsEvaluation:
    """Results of `evaluate_dynamics`."""

    dataset: str
    pairs: int  # number of evaluated pairs
    of: int  # number of pairs in the dataset
    short_side: int | None  # pixels that the frames were resized to; None for the original size
    resolutions: dict[str, int]  # number of pairs per frame size, `HxW`
    occlusions: bool  # whether the dataset has occlusion masks; patches that leave the frame are excluded either way
    readers: dict[str, ReaderResult]


def evaluate_dynamics(
    dataset: FlowDataset, readers: Sequence[Reader], *, short_side: int | None = None, **options: Unpack[Options]
) -> DynamicsEvaluation:
    """Evaluate coarse flow at the patch centres that are visible in both frames.

    Args:
        short_side: Resize the frames to this short side in pixels; default: keep their size. The smaller it is, the
            more of the frame a patch covers. Errors are always reported in pixels of the original frames.
    """
    methods = by_name(readers, "reader")

    def measure(name: str, sample: FlowSample, draw: bool) -> tuple[dict[str, Any], Image.Image | None]:
        # Preprocess the pair. Estimators without a network get the default processor, with ImageNet's normalisation.
        reader = methods[name]
        processor: Any = getattr(reader, "image_processor", MidwayImageProcessor())
        padding = processor.with_short_side(short_side, multiple=reader.patch_size, pad=True)
        inputs = padding([sample.first, sample.second])
        truth = patch_truth(sample, inputs.geometry, patch_size=reader.patch_size)

        started = time.perf_counter()
        estimates = reader(*inputs["pixel_values"].split(1))
        seconds = time.perf_counter() - started

        # Score every readout.
        sums = {
            readout: patch_sums(estimate, truth, patch_size=reader.patch_size)
            for readout, estimate in estimates.items()
        }
        height, width = sample.first.shape[:2]
        metrics = {
            "epe": {readout: pool_scores([rows])["all"].epe for readout, rows in sums.items()},
            "size": f"{height}x{width}",
            "occlusions": sample.occluded is not None,
            "seconds": seconds,
            "sums": sums,
        }
        if not draw:
            return metrics, None

        peaks = {readout: estimate for readout, estimate in estimates.items() if "soft" not in readout}
        renderer = PatchRenderer(sample=sample, truth=truth, geometry=inputs.geometry, patch_size=reader.patch_size)
        return metrics, coarse_strip(renderer, peaks)

    def gather(lines: Lines) -> DynamicsEvaluation:
        results = {}
        for name, method_lines in lines.items():
            # Lines written by earlier releases may lack readouts, so report those that every line has.
            scores = {
                readout: pool_scores([line["sums"][readout] for line in method_lines])
                for readout in method_lines[0]["sums"]
                if all(readout in line["sums"] for line in method_lines)
            }
            seconds = float(np.median([line["seconds"] for line in method_lines]))
            results[name] = ReaderResult(
                model=methods[name].model, settings=dict(methods[name].settings), ways=scores, seconds=seconds
            )

        pair_lines = next(iter(lines.values()))  # all methods were evaluated on the same pairs
        return DynamicsEvaluation(
            dataset=dataset.name,
            pairs=len(pair_lines),
            of=len(dataset),
            short_side=short_side,
            resolutions=dict(Counter(line["size"] for line in pair_lines)),
            occlusions=all(line["occlusions"] for line in pair_lines),
            readers=results,
        )

    settings = {name: method.settings for name, method in methods.items()}
    protocol = {"short_side": short_side}
    return evaluate("dynamics", dataset, settings, measure, gather, protocol=protocol, **options)


# -- previews and tables -----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PatchRenderer:
    """Draws coarse flow of one pair at the size of its frames."""

    sample: FlowSample
    truth: PatchTruth
    geometry: Geometry  # how the frames were resized and padded to the model input
    patch_size: int

    def draw(self, flow: Tensor, *, largest: float, valid: Tensor | None = None) -> Image.Image:
        """Colour every patch by its flow.

        Args:
            flow: (2, h, w) in pixels of the model input.
            largest: Flow magnitude at the end of the colour scale, in pixels of the original frame.
            valid: (h, w) bool; other patches are grey.
        """
        scaled = (flow.double() * self.truth.scale[:, None, None]).movedim(0, -1).numpy()
        patches = flow_picture(scaled, valid=None if valid is None else valid.numpy(), largest=largest)

        # Upsample to the model input, remove its padding, and resize to the original frame.
        input_size = (self.geometry.model_size[1], self.geometry.model_size[0])
        height, width = self.geometry.placements[0].resized
        unpadded = patches.resize(input_size, Image.Resampling.NEAREST).crop((0, 0, width, height))
        image = unpadded.resize(self.sample.first.shape[1::-1], Image.Resampling.NEAREST)

        # Add an outline, because zero flow is white like the background.
        box = [0, 0, image.width - 1, image.height - 1]
        ImageDraw.Draw(image).rectangle(box, outline=INK)
        return image


def coarse_strip(pair: PatchRenderer, readings: Mapping[str, CoarseEstimate], *, width: int = 300) -> Image.Image:
    """Draw both frames, the true and the estimated coarse flow on one colour scale, and a colour wheel.

    Args:
        readings: Estimates by caption.
        width: Width of one panel in pixels.
    """
    speed = (pair.truth.flow * pair.truth.scale[:, None, None]).square().sum(dim=0).sqrt()
    max_speed = max(float(speed.max()), pair.patch_size * float(pair.truth.scale.max()))  # at least one patch

    panels = [
        (pair.sample.name, Image.fromarray(pair.sample.first)),
        ("second frame", Image.fromarray(pair.sample.second)),
        ("ground truth (grey: ignored)", pair.draw(pair.truth.flow, largest=max_speed, valid=pair.truth.counts)),
    ]
    for readout, estimate in readings.items():
        count, error = patch_sums(estimate, pair.truth, patch_size=pair.patch_size)[0][:2]
        caption = f"{readout}: EPE {error / count:.1f} px" if count else readout
        panels.append((caption.removeprefix("-: "), pair.draw(estimate.flow, largest=max_speed)))
    panels.append(("direction and length", _draw_wheel(max_speed, pair.sample.first.shape, width)))
    return strip(panels, width=width)


def _draw_wheel(max_speed: float, frame_shape: tuple[int, ...], width: int) -> Image.Image:
    """Draw the colour wheel at the centre of a panel with the frame's aspect ratio."""
    panel = Image.new("RGB", (width, max(1, round(width * frame_shape[0] / frame_shape[1]))), PAPER)
    wheel = flow_wheel(max_speed, size=max(MIN_WHEEL_SIZE, min(panel.size)))
    panel.paste(wheel, ((panel.width - wheel.width) // 2, (panel.height - wheel.height) // 2))
    return panel


def dynamics_tables(result: DynamicsEvaluation) -> list[Rows]:
    """Return two tables with one row per readout: for all patches, and for the confident and the moving patches."""
    zero = next((reader for reader in result.readers.values() if reader.settings["kind"] == "zero motion"), None)
    zero_epe = None if zero is None else next(iter(zero.ways.values()))["all"].epe

    overall_rows = []
    subset_rows = []
    for label, reader, scores in _label_readouts(result):
        overall, confident, moving = (scores[region] for region in REGIONS)
        ratio = shown(overall.epe / zero_epe) if zero_epe else "-"
        seconds = f"{reader.seconds:.2g}" if reader.seconds >= 0.01 else "0"
        hits = [shown(overall.hits[name]) for name in HIT_METRICS]
        overall_rows.append([label, shown(overall.epe), ratio, *hits, seconds])
        cells = [shown(value) for subset in (confident, moving) for value in (subset.epe, subset.hits["hit_1"])]
        subset_rows.append([label, *cells, f"{moving.patches:.0f}"])

    size = "original size" if result.short_side is None else f"short side {result.short_side}"
    scored = "visible" if result.occlusions else "inside the frame (occlusions unknown)"
    title = f"{result.dataset}, {part(result.pairs, result.of, 'pairs')}, {size}; centres of patches that stay {scored}"
    subset_title = (
        "Subsets: the most confident half (forward-backward check), and patches that move more than half a patch"
    )
    hit_columns = [f"hit {radius:g}" for radius in HIT_RADII]
    return [
        Rows(title, ["method", "EPE", "EPE / zero flow", *hit_columns, "s/pair"], overall_rows),
        Rows(subset_title, ["method", "confident: EPE", "hit 1", "moving: EPE", "hit 1", "patches"], subset_rows),
    ]


def _label_readouts(result: DynamicsEvaluation) -> Iterator[tuple[str, ReaderResult, dict[str, CoarseScores]]]:
    """Yield the row label, the estimator's results, and the scores by region of every readout.

    Labels include the network's name only if several networks were evaluated.
    """
    networks = {reader.model for reader in result.readers.values() if reader.settings["kind"] != "zero motion"}
    for reader in result.readers.values():
        gates = {"on": ", gates on", "off": ", gates off"}.get(reader.settings.get("gates", ""), "")
        kind = {"zero motion": "zero motion", "nearest-feature matching": "features"}.get(reader.settings["kind"], "")
        prefix = f"{reader.model}: " if len(networks) > 1 and reader.model in networks else ""
        for readout, scores in reader.ways.items():
            description = " ".join(filter(None, (kind, readout.replace(",", "").strip("-"))))
            yield f"{prefix}{description}{gates}", reader, scores
