"""Coarse flow from features or dynamics, without any head: one displacement per patch, against ground truth."""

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
from midway_hub.analysis.coarse_flow import (
    HIT_RADII,
    Rule,
    calibrated_flow,
    coarse_flow,
    forward_backward_confidence,
    matching_heatmaps,
    truth_at_patches,
)
from midway_hub.analysis.perturbation import perturbation_heatmaps, without_gates
from midway_hub.hub.verify import describe_network
from midway_hub.media.drawing import INK, PAPER, strip
from midway_hub.media.flow import flow_picture, flow_wheel
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.geometry import Geometry
from midway_hub.processing.validation import need_finite
from midway_hub.training.data.flow.files import FlowDataset, FlowSample
from midway_hub.training.evaluation.loop import Lines, Options, Rows, by_name, evaluate, part, shown

RULES: tuple[Rule, ...] = get_args(Rule)
REGIONS = ("all", "confident", "moving")
QUANTITIES = ("epe", *(f"hit_{radius:g}" for radius in HIT_RADII))
HITS = QUANTITIES[1:]
MOVES = 0.5  # patches; smaller motion is hit by the zero-motion estimate
SMALLEST_WHEEL = 48


# -- estimators --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Reading:
    """Coarse flow of one pair of frames."""

    flow: Tensor  # (2, h, w) in pixels of the model input, source to target, x to the right, then y down
    confidence: Tensor  # (h, w), between 0 and 1


class Reader(Protocol):
    """An estimator of coarse flow, by one readout or several."""

    name: str  # in results
    model: str  # the network's name in tables
    patch_size: int
    settings: dict[str, Any]  # everything that its results depend on, JSON-able

    def __call__(self, source: Tensor, target: Tensor) -> dict[str, Reading]:
        """Estimate flow between two normalised frames (1, 3, H, W); returns estimates by readout."""
        ...


class StandStill:
    """The zero-motion baseline."""

    name, model = "zero", "zero motion"

    def __init__(self, patch_size: int = 16) -> None:
        self.patch_size = patch_size
        self.settings: dict[str, Any] = {"kind": "zero motion", "patch_size": patch_size}

    def __call__(self, source: Tensor, target: Tensor) -> dict[str, Reading]:
        grid = [side // self.patch_size for side in source.shape[-2:]]
        return {"-": Reading(torch.zeros(2, *grid), torch.ones(*grid))}


class Matching:
    """Nearest neighbours of the teacher's last features: the peak and the soft peak of cosine similarity."""

    def __init__(self, network: MidwayNetwork, *, model: str = "network") -> None:
        self.network, self.model, self.name = network, model, f"{model}: matching"
        self.patch_size, self.image_processor = network.config.patch_size, network.image_processor
        self.settings = {"kind": "nearest-feature matching", "features": "last block", **describe_network(network)}

    @torch.no_grad()
    def __call__(self, source: Tensor, target: Tensor) -> dict[str, Reading]:
        """Return the readouts `peak` and `soft`."""
        frames = (frame.to(self.network.device) for frame in (source, target))
        features = [self.network.encode(frame).last[0].float() for frame in frames]
        heatmaps = matching_heatmaps(*features), matching_heatmaps(*features[::-1])
        return {rule: _reading(heatmaps, rule, self.patch_size) for rule in RULES}


class Perturbation:
    """Forward feature perturbation (paper section 4.4), level by level: the heatmaps' peak, soft peak, calibrated peak.

    Args:
        gates: Whether to use its gating units; otherwise every gate is 1, see `without_gates`.

    Raises:
        ValueError: The network has no dynamics, or gating units are asked for that it does not have.
    """

    def __init__(
        self, network: MidwayNetwork, *, gates: bool = True, draws: int = 8, seed: int = 0, model: str = "network"
    ) -> None:
        if not network.config.dynamics:
            raise ValueError(f"{model} has no dynamics; evaluate it with feature matching instead")
        if gates and not network.config.gating:
            raise ValueError(f"{model} has no gating units; evaluate it with gates off")
        self.model, self.name = model, f"{model}: gates {'on' if gates else 'off'}"
        self.patch_size, self.image_processor = network.config.patch_size, network.image_processor
        self.draws, self.seed = draws, seed
        self.settings: dict[str, Any] = {
            "kind": "forward feature perturbation",
            "ways": [*RULES, "calibrated"],
            "gates": "on" if gates else "off" if network.config.gating else "none",
            "draws": draws,
            "seed": seed,
            **describe_network(network),
        }
        self.network = network if gates or not network.config.gating else without_gates(network)

    @torch.no_grad()
    def __call__(self, source: Tensor, target: Tensor) -> dict[str, Reading]:
        """Return the readouts `level 8, peak`, `level 8, soft`, `level 8, calibrated` and so on."""
        first, second = (frame.to(self.network.device) for frame in (source, target))
        pairs = ((first, second), (second, first), (first, first), (second, second))
        motions = [self.network.infer_motion(*pair) for pair in pairs]
        found = {}
        how: Any = {"draws": self.draws, "seed": self.seed}
        for level in motions[0].levels:
            heatmaps = [perturbation_heatmaps(self.network, motion, level=level, **how).float() for motion in motions]
            for rule in RULES:
                found[f"level {level}, {rule}"] = _reading(heatmaps[:2], rule, self.patch_size)
            moving_and_still = zip(heatmaps[:2], heatmaps[2:], strict=True)
            there, back = (calibrated_flow(*each, patch_size=self.patch_size) for each in moving_and_still)
            found[f"level {level}, calibrated"] = _trusted(there, back, self.patch_size)
        return found


def _reading(heatmaps: Sequence[Tensor], rule: Rule, patch_size: int) -> Reading:
    """Read flow off forward heatmaps (N, h, w), and its confidence off the backward ones."""
    there, back = (coarse_flow(each, patch_size=patch_size, rule=rule) for each in heatmaps)
    return _trusted(there, back, patch_size)


def _trusted(there: Tensor, back: Tensor, patch_size: int) -> Reading:
    confidence = forward_backward_confidence(there, back, patch_size=patch_size)
    return Reading(there.cpu(), confidence.cpu())


# -- truth and scores --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PatchTruth:
    """Ground truth of a pair at its patches."""

    flow: Tensor  # (2, h, w) float64 in pixels of the model input; 0 where it does not count
    counts: Tensor  # (h, w) bool: the centre's true flow is known, and the centre is seen in the target
    scale: Tensor  # (2,) pixels of the frame per pixel of the model input: across, down


def patch_truth(sample: FlowSample, geometry: Geometry, *, patch_size: int) -> PatchTruth:
    """Bring a pair's true flow to the patches of the model input, in which its frames lie uncropped (`geometry`).

    A patch's flow is the mean of the pixels around its centre. The patch counts if all of these are valid, not
    occluded, and still inside the target frame.
    """
    placement, cells = geometry.placements[0], sample.flow_scale
    counted = torch.from_numpy(sample.valid & _stays(sample))
    flow = torch.from_numpy(np.where(sample.valid[..., None], sample.flow, 0).astype(np.float64)).movedim(-1, 0)
    resized = [cells * side for side in placement.resized]
    flow = F.interpolate(flow[None], resized, mode="nearest-exact")
    counted = F.interpolate(counted[None, None].double(), resized, mode="nearest-exact")[:, 0] > 0
    scale = torch.tensor([placement.source[axis] / placement.resized[axis] for axis in (1, 0)], dtype=torch.float64)
    margin = [0, cells * geometry.model_size[1] - resized[1], 0, cells * geometry.model_size[0] - resized[0]]
    centres, counts = truth_at_patches(
        F.pad(flow / scale[:, None, None], margin), valid=F.pad(counted, margin), patch_size=cells * patch_size
    )
    return PatchTruth(centres[0], counts[0], scale)


def _stays(sample: FlowSample) -> np.ndarray:
    """Where a cell of the flow is seen in the target, as far as is known: (sH, sW)."""
    cells, (height, width) = sample.flow_scale, sample.first.shape[:2]
    rows, columns = ((np.arange(cells * side) + 0.5) / cells for side in (height, width))
    x, y = columns + sample.flow[..., 0], rows[:, None] + sample.flow[..., 1]
    stays = (x >= 0) & (x < width) & (y >= 0) & (y < height)
    if sample.occluded is not None:
        stays &= ~sample.occluded.repeat(cells, axis=0).repeat(cells, axis=1)
    return np.asarray(stays)


@dataclass(frozen=True)
class CoarseScores:
    """Numbers of one way of reading flow; NaN where no patch counts."""

    epe: float  # mean distance in pixels of the frames between estimated and true displacement
    hits: dict[str, float]  # percent of patches at most 0.5, 1 and 2 patches off, as `hit_0.5` and so on
    patches: float  # that counted; of the confident half a fraction, where patches on its edge are equally sure


def patch_sums(reading: Reading, truth: PatchTruth, *, patch_size: int) -> list[list[float]]:
    """Sum up errors and hits of a pair's patches, for `pooled`.

    Returns:
        One row for each of all patches, the half with the highest confidence, and those that move by more than half a
        patch: how many, and the sums of error in pixels of the frame and of hits.
    """
    if reading.flow.shape != truth.flow.shape:
        shapes = f"shape {tuple(reading.flow.shape)} and ground truth of shape {tuple(truth.flow.shape)}"
        raise ValueError(f"got coarse flow of {shapes}; both must be (2, h, w) on the same grid")
    need_finite(reading.flow, "a coarse flow")
    estimate, true = reading.flow.double()[:, truth.counts], truth.flow[:, truth.counts]
    off = torch.linalg.vector_norm(estimate - true, dim=0)
    error = torch.linalg.vector_norm((estimate - true) * truth.scale[:, None], dim=0)
    columns = torch.stack([torch.ones_like(off), error, *((off <= radius * patch_size) for radius in HIT_RADII)])
    moving = (torch.linalg.vector_norm(true, dim=0) > MOVES * patch_size).double()
    weights = torch.stack([torch.ones_like(off), half_weights(reading.confidence[truth.counts]), moving])
    return (weights @ columns.T).tolist()


def half_weights(confidence: Tensor) -> Tensor:
    """Return weights (n,) that take the half with the highest confidence.

    Those on the edge of the half, equally sure to a thousandth, share what is left of it.
    """
    if not len(confidence):
        return confidence.double()
    wanted, rounded = len(confidence) / 2, confidence.double().round(decimals=3)
    edge = rounded.sort(descending=True).values[math.ceil(wanted) - 1]
    above, at = (rounded > edge).double(), (rounded == edge).double()
    return above + at * (wanted - above.sum()) / at.sum()


def pooled(sums: Sequence[Sequence[Sequence[float]]]) -> dict[str, CoarseScores]:
    """Turn the sums of pairs into scores by region: `all`, `confident` and `moving`."""
    found = {}
    for region, row in zip(REGIONS, np.sum(np.array(sums), axis=0), strict=True):
        with np.errstate(invalid="ignore"):
            means = row[1:] / (row[0] if row[0] > 0 else np.nan)
        hits = {name: 100 * float(mean) for name, mean in zip(QUANTITIES[1:], means[1:], strict=True)}
        found[region] = CoarseScores(epe=float(means[0]), hits=hits, patches=round(float(row[0]), 3))
    return found


# -- evaluations -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class ReaderResult:
    """Results of one estimator."""

    model: str
    settings: dict[str, Any]  # weights, gates, draws, precision, device
    ways: dict[str, dict[str, CoarseScores]]  # by readout (`level 2, peak`) and region (`all`, `confident`, `moving`)
    seconds: float  # median time of a pair


@dataclass(frozen=True)
class DynamicsEvaluation:
    """Results of an evaluation of coarse flow."""

    dataset: str
    pairs: int  # that were measured
    of: int  # that the dataset has
    short_side: int | None  # what frames were resized to; None: they were read as they are
    resolutions: dict[str, int]  # how many pairs there are of each size of frames, `HxW`
    occlusions: bool  # whether the dataset says what is occluded; patches that leave the frame never count
    readers: dict[str, ReaderResult]


def evaluate_dynamics(
    dataset: FlowDataset, readers: Sequence[Reader], *, short_side: int | None = None, **options: Unpack[Options]
) -> DynamicsEvaluation:
    """Evaluate coarse flow at the centres of patches that are visible in both frames.

    Args:
        short_side: Short side in pixels that frames are resized to, errors being told in the frames' own pixels;
            default: frames as they are. Patches are larger on the frame the smaller this is.
    """
    methods = by_name(readers, "reader")

    def measure(name: str, sample: FlowSample, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        reader = methods[name]  # without a network: ImageNet's normalisation
        processor: Any = getattr(reader, "image_processor", MidwayImageProcessor())
        inputs = processor.with_short_side(short_side, multiple=reader.patch_size)([sample.first, sample.second])
        truth = patch_truth(sample, inputs.geometry, patch_size=reader.patch_size)
        started = time.perf_counter()
        readings = reader(*inputs["pixel_values"].split(1))
        seconds = time.perf_counter() - started
        sums = {way: patch_sums(found, truth, patch_size=reader.patch_size) for way, found in readings.items()}
        height, width = sample.first.shape[:2]
        numbers = {
            "epe": {way: pooled([found])["all"].epe for way, found in sums.items()},
            "size": f"{height}x{width}",
            "occlusions": sample.occluded is not None,
            "seconds": seconds,
            "sums": sums,
        }
        if not drawn:
            return numbers, None
        peaks = {way: found for way, found in readings.items() if "soft" not in way}
        return numbers, coarse_strip(PatchPicture(sample, truth, inputs.geometry, reader.patch_size), peaks)

    def gather(lines: Lines) -> DynamicsEvaluation:
        readers = {}
        for name, some in lines.items():
            common = [
                way for way in some[0]["sums"] if all(way in line["sums"] for line in some)
            ]  # of earlier releases
            ways = {way: pooled([line["sums"][way] for line in some]) for way in common}
            seconds = float(np.median([line["seconds"] for line in some]))
            readers[name] = ReaderResult(methods[name].model, dict(methods[name].settings), ways, seconds)
        first = next(iter(lines.values()))
        sizes, occlusions = Counter(line["size"] for line in first), all(line["occlusions"] for line in first)
        return DynamicsEvaluation(
            dataset.name, len(first), len(dataset), short_side, dict(sizes), occlusions=occlusions, readers=readers
        )

    settings, shared = {name: method.settings for name, method in methods.items()}, {"short_side": short_side}
    return evaluate("dynamics", dataset, settings, measure, gather, protocol=shared, **options)


# -- pictures and tables -----------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PatchPicture:
    """A pair whose patches are drawn over it."""

    sample: FlowSample
    truth: PatchTruth
    geometry: Geometry  # where its frames lie in the model input
    patch_size: int

    def draw(self, flow: Tensor, *, largest: float, valid: Tensor | None = None) -> Image.Image:
        """Colour patches by their flow (2, h, w) in pixels of the model input; the picture has the frame's size."""
        scaled = (flow.double() * self.truth.scale[:, None, None]).movedim(0, -1).numpy()
        patches = flow_picture(scaled, valid=None if valid is None else valid.numpy(), largest=largest)
        size = self.geometry.model_size[1], self.geometry.model_size[0]
        height, width = self.geometry.placements[0].resized
        covered = patches.resize(size, Image.Resampling.NEAREST).crop((0, 0, width, height))
        drawn = covered.resize(self.sample.first.shape[1::-1], Image.Resampling.NEAREST)
        edge = [0, 0, drawn.width - 1, drawn.height - 1]
        ImageDraw.Draw(drawn).rectangle(edge, outline=INK)  # zero flow is white, as the background
        return drawn


def coarse_strip(pair: PatchPicture, readings: Mapping[str, Reading], *, width: int = 300) -> Image.Image:
    """Draw a pair, its patches' true flow, and what was read, by caption, all in the same colours."""
    speed = (pair.truth.flow * pair.truth.scale[:, None, None]).square().sum(dim=0).sqrt()
    largest = max(float(speed.max()), pair.patch_size * float(pair.truth.scale.max()))
    panels = [
        (pair.sample.name, Image.fromarray(pair.sample.first)),
        ("second frame", Image.fromarray(pair.sample.second)),
        ("ground truth (grey: ignored)", pair.draw(pair.truth.flow, largest=largest, valid=pair.truth.counts)),
    ]
    for way, reading in readings.items():
        count, error = patch_sums(reading, pair.truth, patch_size=pair.patch_size)[0][:2]
        caption = f"{way}: EPE {error / count:.1f} px" if count else way
        panels.append((caption.removeprefix("-: "), pair.draw(reading.flow, largest=largest)))
    panels.append(("direction and length", _wheel(largest, pair.sample.first.shape, width)))
    return strip(panels, width=width)


def _wheel(largest: float, shape: tuple[int, ...], width: int) -> Image.Image:
    """Draw the legend into the middle of a panel of a frame's proportions."""
    panel = Image.new("RGB", (width, max(1, round(width * shape[0] / shape[1]))), PAPER)
    wheel = flow_wheel(largest, size=max(SMALLEST_WHEEL, min(panel.size)))
    panel.paste(wheel, ((panel.width - wheel.width) // 2, (panel.height - wheel.height) // 2))
    return panel


def dynamics_tables(result: DynamicsEvaluation) -> list[Rows]:
    """Return a row per readout: all patches; then the most confident half, and motion over half a patch."""
    still = next((found for found in result.readers.values() if found.settings["kind"] == "zero motion"), None)
    reference = None if still is None else next(iter(still.ways.values()))["all"].epe
    rows, by_region = [], []
    for label, found, regions in _ways(result):
        scores, sure, moving = (regions[region] for region in REGIONS)
        ratio = shown(scores.epe / reference) if reference else "-"
        seconds = f"{found.seconds:.2g}" if found.seconds >= 0.01 else "0"
        rows.append([label, shown(scores.epe), ratio, *(shown(scores.hits[name]) for name in HITS), seconds])
        cells = [shown(value) for each in (sure, moving) for value in (each.epe, each.hits["hit_1"])]
        by_region.append([label, *cells, f"{moving.patches:.0f}"])
    size = "original size" if result.short_side is None else f"short side {result.short_side}"
    hidden = "visible" if result.occlusions else "inside the frame (occlusions unknown)"
    title = f"{result.dataset}, {part(result.pairs, result.of, 'pairs')}, {size}; centres of patches that stay {hidden}"
    regions_title = (
        "Subsets: the most confident half (forward-backward check), and patches that move more than half a patch"
    )
    return [
        Rows(title, ["method", "EPE", "EPE / zero flow", *(f"hit {name[4:]}" for name in HITS), "s/pair"], rows),
        Rows(regions_title, ["method", "confident: EPE", "hit 1", "moving: EPE", "hit 1", "patches"], by_region),
    ]


def _ways(result: DynamicsEvaluation) -> Iterator[tuple[str, ReaderResult, dict[str, CoarseScores]]]:
    """Yield every way's label, reader and scores by region; the network is named where there are several."""
    networks = {found.model for found in result.readers.values() if found.settings["kind"] != "zero motion"}
    for found in result.readers.values():
        gates = {"on": ", gates on", "off": ", gates off"}.get(found.settings.get("gates", ""), "")
        kind = {"zero motion": "zero motion", "nearest-feature matching": "features"}.get(found.settings["kind"], "")
        prefix = f"{found.model}: " if len(networks) > 1 and found.model in networks else ""
        for way, regions in found.ways.items():
            read_off = " ".join(filter(None, (kind, way.replace(",", "").strip("-"))))
            yield f"{prefix}{read_off}{gates}", found, regions
