"""Evaluation of optical flow against ground truth: estimators, baselines, metrics, previews and tables."""

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Unpack

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image

from midway_hub import MidwayNetwork
from midway_hub.analysis.coarse_flow import coarse_flow
from midway_hub.media.drawing import strip
from midway_hub.media.flow import error_picture, flow_picture
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.heads.flow import Tile
from midway_hub.models.layers.flow import latent_flow
from midway_hub.models.processing.validation import need_finite
from midway_hub.models.running.flow import DEFAULT_OVERLAP
from midway_hub.models.running.flow_baselines import PEERS, FlowPeer, is_peer, make_peer
from midway_hub.training.data.flow.files import FlowDataset, FlowSample
from midway_hub.training.evaluation.loop import (
    HeadProbe,
    Lines,
    Options,
    Rows,
    by_name,
    evaluate,
    first_items,
    inputs_of,
    network_settings,
    part,
    shown,
)
from midway_hub.training.evaluation.patch_flow import matching_heatmaps

BAD_THRESHOLDS = (0.5, 1.0, 3.0, 5.0)  # pixels; `bad_T` is the percentage of pixels with an end-point error above T
METRICS = ("epe", "l1", *(f"bad_{threshold:g}" for threshold in BAD_THRESHOLDS), "fl_all")
REGIONS = ("all", "speed_0_10", "speed_10_40", "speed_40", "occluded", "visible")
NETWORK_BASELINES = ("matching", "latents")  # baselines that use a network, but not its flow head
LATENT_SIDE = 224  # pixels; short side at which motion latents are inferred, as in `midway_hub.motion`
ERROR_MAP_MAX = 10.0  # pixels; all error maps share one colour scale, so that they can be compared


# -- estimators --------------------------------------------------------------------------------------------------------
# All of them implement `FlowPeer`: they map two frames (H, W, 3) uint8 to flow (2, H, W) in pixels.


class ZeroMotion:
    """Baseline that predicts zero flow."""

    name = "zero"

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {"kind": "zero motion"}

    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        return np.zeros((2, *first.shape[:2]), dtype=np.float32)


class NetworkFlow:
    """Flow from a network's flow head, on whole frames or in tiles.

    Args:
        overlap: Fraction by which neighbouring tiles overlap; default with tiles: 0.5. It affects the scores: CroCo v2
            validates at 0.7 and reports results at 0.9.

    Raises:
        MissingHeadError: The network has no flow head.
        ValueError: An overlap is given without tiles.
    """

    def __init__(
        self, network: MidwayNetwork, *, tile: Tile = "default", overlap: float | None = None, name: str = "network"
    ) -> None:
        if not network.has_flow_head:
            raise MissingHeadError(
                f"{name} has no flow head to evaluate; finetune one with `python -m midway_hub.training flow RECIPE`, "
                "or evaluate its features with the baseline `matching`"
            )
        self.network = network
        self.name = name
        self.tile = network.flow_head.window(tile)
        if self.tile is None and overlap is not None:
            raise ValueError(f"overlap={overlap} applies only to tiled flow; also give a tile size (--tile)")
        self.overlap = DEFAULT_OVERLAP if self.tile is not None and overlap is None else overlap
        self.settings: dict[str, Any] = {
            "kind": "flow head",
            "tile": None if self.tile is None else list(self.tile),
            "overlap": self.overlap,
            "short_side": None,
            **network_settings(network),
        }

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        source, target = inputs_of(self.network, first, second)
        options: dict[str, Any] = {"prefer_nearest": True} if self.network.flow_head.matches_globally else {}
        output = self.network.flow(source, target, tile=self.tile, overlap=self.overlap, **options)
        return output.flow[0].float().cpu().numpy()


class FeatureMatching:
    """Baseline that matches every patch to its nearest neighbour in the encoder's last-layer features."""

    def __init__(self, network: MidwayNetwork, *, name: str = "matching") -> None:
        self.network = network
        self.name = name
        description = {"kind": "nearest-feature matching", "features": "last block", "short_side": None}
        self.settings = description | network_settings(network)

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Return flow (2, H, W), interpolated bilinearly between patch centres."""
        height, width = first.shape[:2]
        patch_size = self.network.config.patch_size

        # Pad the frames to whole patches and encode them.
        padding = (0, -width % patch_size, 0, -height % patch_size)
        frames = [F.pad(frame, padding, mode="replicate") for frame in inputs_of(self.network, first, second)]
        source, target = (self.network.encode(frame).last for frame in frames)

        # Match the patches, upsample their displacements, and remove the padding.
        coarse = coarse_flow(matching_heatmaps(source.float(), target.float()), patch_size=patch_size)
        flow = F.interpolate(coarse, scale_factor=patch_size, mode="bilinear", align_corners=False)
        return flow[0, :, :height, :width].cpu().numpy()


class LatentFlow:
    """Baseline that reads flow from the motion latents, for dynamics whose latents begin with a shift in patches.

    Raises:
        ValueError: The network's latents are not displacements.
    """

    def __init__(self, network: MidwayNetwork, *, name: str = "latents") -> None:
        if not network.config.has_warp_dynamics:
            raise ValueError(
                "the `latents` baseline needs a model whose motion latents are displacements (predictor=warp), such as "
                f"midway_dinov2; got predictor={network.config.predictor}"
            )
        self.network = network
        self.name = name
        self.settings = {"kind": "motion latents", "short_side": LATENT_SIDE, **network_settings(network)}

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Return flow (2, H, W), interpolated bilinearly between the motion tokens."""
        size = (first.shape[0], first.shape[1])
        patch = self.network.config.patch_size

        # Resize the frames to a short side of LATENT_SIDE, rounded down to whole patches.
        rows, columns = (max(1, int(side * LATENT_SIDE / min(size)) // patch) for side in size)
        images = [Image.fromarray(frame) for frame in (first, second)]
        frames = [np.array(image.resize((columns * patch, rows * patch), Image.Resampling.BICUBIC)) for image in images]

        # Convert the latents of the finest level to flow at the original size.
        latents = self.network.infer_motion(*inputs_of(self.network, *frames)).latents[-1].cpu()
        return latent_flow(latents, (rows, columns), size)[0].numpy()


class Resized:
    """Wrapper that runs an estimator on frames resized to `short_side` pixels, and resizes the flow back."""

    def __init__(self, estimator: FlowPeer, short_side: int) -> None:
        if short_side < 1:
            raise ValueError(f"short_side must be at least 1 pixel, got {short_side}")
        self.estimator = estimator
        self.short_side = short_side
        self.name = estimator.name
        self.settings = {**estimator.settings, "short_side": short_side}

    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        height, width = first.shape[:2]
        factor = self.short_side / min(height, width)
        size = (max(1, round(width * factor)), max(1, round(height * factor)))
        frames = [
            np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.BICUBIC)) for frame in (first, second)
        ]
        return resize_flow(self.estimator(*frames), (height, width))


def resize_flow(flow: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Resize flow (2, h, w) bilinearly to `size` (height, width), and rescale its vectors to the new pixel size."""
    scale = np.array([size[1] / flow.shape[2], size[0] / flow.shape[1]], dtype=np.float32)
    resampled = F.interpolate(torch.from_numpy(flow)[None].float(), size, mode="bilinear", align_corners=False)
    return resampled[0].numpy() * scale[:, None, None]


def build_baselines(
    names: list[str], *, network: MidwayNetwork | None = None, device: torch.device | str = "cpu"
) -> list[FlowPeer]:
    """Build baseline estimators by name.

    Args:
        names: `zero`, `matching`, `latents`, or any name that `make_peer` accepts. `raft_large=random` has random
            weights and is only useful for timing.
        network: Required by `matching` and `latents`.

    Raises:
        ValueError: A name is unknown, `matching` or `latents` is requested without a network, or RAFT has no weights.
    """
    baselines: list[FlowPeer] = []
    for name in names:
        if is_peer(name):
            baselines.append(make_peer(name, device=device))
        elif name == "zero":
            baselines.append(ZeroMotion())
        elif name not in NETWORK_BASELINES:
            choices = ", ".join(["zero", *NETWORK_BASELINES, *PEERS])
            raise ValueError(f"unknown baseline {name!r}; choose from: {choices}")
        elif network is None:
            raise ValueError(f"the `{name}` baseline needs a network's features; choose one with --model")
        else:
            baselines.append(FeatureMatching(network) if name == "matching" else LatentFlow(network))
    return baselines


# -- metrics -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PixelErrors:
    """Errors of the n pixels that have valid ground truth, in pixels and float64."""

    epe: np.ndarray  # (n,) end-point error: the Euclidean distance between estimated and true flow
    l1: np.ndarray  # (n,) sum of the absolute errors in x and y
    speed: np.ndarray  # (n,) magnitude of the true flow
    valid: np.ndarray  # (H, W) bool, the mask of these n pixels


@dataclass(frozen=True)
class FlowResult:
    """Metrics of one estimator on one dataset. A metric is NaN if no valid pixel contributes to it.

    The keys `epe`, `l1`, `bad_0.5`, `bad_1`, `bad_3`, `bad_5` and `fl_all` cover all valid pixels. Keys such as
    `REGION/epe` cover one region: `speed_0_10`, `speed_10_40` and `speed_40` by the magnitude of the true flow in
    pixels, and `occluded` and `visible` if the dataset has occlusion masks. EPE and L1 are in pixels, the others in
    percent.
    """

    pooled: dict[str, float]  # mean over all pixels of the dataset
    per_image: dict[str, float]  # mean of the per-image means
    sequences: dict[str, dict[str, float]]  # pooled metrics of each sequence
    pixels: dict[str, int]  # number of valid pixels per region
    pairs: dict[str, int]  # number of evaluated pairs per sequence


class FlowMeter:
    """Accumulates the errors of flow estimates. Meters of several processes can be merged.

    Sums are kept per sequence in float64, so that the result does not depend on how the pairs were grouped.
    """

    def __init__(self) -> None:
        # By sequence. The arrays have a row per region; column 0 counts pixels or images, and `METRICS` follow.
        self._pixel_sums: dict[str, np.ndarray] = {}
        self._image_sums: dict[str, np.ndarray] = {}
        self._num_pairs: dict[str, int] = {}

    def update(self, estimate: np.ndarray, sample: FlowSample) -> None:
        """Add the errors of an estimate (2, H, W) for one pair."""
        errors = pixel_errors(estimate, sample)
        sums = _region_sums(errors, sample.occluded)
        means = sums / np.maximum(sums[:, :1], 1)  # column 0 becomes 1 for non-empty regions
        self._add(sample.sequence, sums, means, 1)

    def state(self) -> dict[str, Any]:
        """Return the accumulated sums as JSON-serialisable data."""
        return {
            name: {"pixels": self._pixel_sums[name].tolist(), "images": self._image_sums[name].tolist(), "pairs": pairs}
            for name, pairs in self._num_pairs.items()
        }

    def merge(self, state: Mapping[str, Any]) -> None:
        """Add the `state()` of another meter."""
        for sequence, sums in state.items():
            self._add(sequence, np.array(sums["pixels"]), np.array(sums["images"]), sums["pairs"])

    def result(self) -> FlowResult:
        """Return the metrics of all pairs added so far."""
        zeros = np.zeros((len(REGIONS), 1 + len(METRICS)))
        pixel_sums = sum(self._pixel_sums.values(), zeros)
        image_sums = sum(self._image_sums.values(), zeros)
        return FlowResult(
            pooled=_named_means(pixel_sums),
            per_image=_named_means(image_sums),
            sequences={name: _named_means(sums) for name, sums in sorted(self._pixel_sums.items())},
            pixels={region: int(count) for region, count in zip(REGIONS, pixel_sums[:, 0], strict=True)},
            pairs=dict(sorted(self._num_pairs.items())),
        )

    def _add(self, sequence: str, pixel_sums: np.ndarray, image_sums: np.ndarray, num_pairs: int) -> None:
        self._pixel_sums[sequence] = self._pixel_sums.get(sequence, 0.0) + pixel_sums
        self._image_sums[sequence] = self._image_sums.get(sequence, 0.0) + image_sums
        self._num_pairs[sequence] = self._num_pairs.get(sequence, 0) + num_pairs


def pixel_errors(estimate: np.ndarray, sample: FlowSample) -> PixelErrors:
    """Compare an estimate with the ground truth, pixel by pixel.

    If the ground truth has a higher resolution than the frames (Spring), a pixel has several true vectors. The valid
    one that is closest to the estimate is then used for all of the pixel's values.

    Args:
        estimate: Flow (2, H, W) in pixels, x then y.

    Raises:
        ValueError: The estimate does not have the frames' size, or contains NaN or infinity.
    """
    scale = sample.flow_scale
    height, width = sample.first.shape[:2]
    if np.shape(estimate) != (2, height, width):
        raise ValueError(f"{sample.name}: the estimate has shape {np.shape(estimate)}, expected (2, {height}, {width})")
    need_finite(np.asarray(estimate), f"{sample.name}: the estimate")

    # Group the ground truth into scale² candidate vectors per pixel.
    blocks = (height, scale, width, scale)
    candidates = sample.flow.reshape(*blocks, 2).transpose(0, 2, 1, 3, 4).reshape(height, width, scale * scale, 2)
    candidate_valid = sample.valid.reshape(blocks).transpose(0, 2, 1, 3).reshape(height, width, scale * scale)
    candidate_valid = candidate_valid & np.isfinite(candidates).all(axis=-1)

    # Keep the n pixels that have at least one valid candidate.
    valid = candidate_valid.any(axis=-1)
    truth = candidates[valid].astype(np.float64)  # (n, scale², 2)
    candidate_valid = candidate_valid[valid]

    # Select the valid candidate that is nearest to the estimate.
    residual = np.asarray(estimate, dtype=np.float64).transpose(1, 2, 0)[valid][:, None] - truth
    distance = np.where(candidate_valid, np.hypot(residual[..., 0], residual[..., 1]), np.inf)
    nearest = (np.arange(len(distance)), distance.argmin(axis=1))
    return PixelErrors(
        epe=distance[nearest],
        l1=np.abs(residual[nearest]).sum(axis=-1),
        speed=np.hypot(truth[..., 0], truth[..., 1])[nearest],
        valid=valid,
    )


def _region_sums(errors: PixelErrors, occluded: np.ndarray | None) -> np.ndarray:
    """Return one row for each of `REGIONS`: its number of pixels, followed by the sums of `METRICS`."""
    epe = errors.epe
    speed = errors.speed

    # Per-pixel values. KITTI's Fl-all counts errors above both 3 pixels and 5% of the true magnitude.
    bad = [100.0 * (epe > threshold) for threshold in BAD_THRESHOLDS]
    outlier = 100.0 * ((epe > 3) & (epe > 0.05 * speed))
    values = np.stack([np.ones_like(epe), epe, errors.l1, *bad, outlier], axis=1)

    # Region masks. Without an occlusion mask, both `occluded` and `visible` are empty.
    empty = np.zeros(len(epe), dtype=bool)
    is_occluded = empty if occluded is None else occluded[errors.valid]
    is_visible = empty if occluded is None else ~is_occluded
    is_slow = speed < 10
    is_fast = speed >= 40
    masks = (~empty, is_slow, ~is_slow & ~is_fast, is_fast, is_occluded, is_visible)
    return np.stack([values[mask].sum(axis=0) for mask in masks])


def _named_means(sums: np.ndarray) -> dict[str, float]:
    """Divide the sums of every region by its count, and name the means as in `FlowResult`."""
    means = sums[:, 1:] / np.where(sums[:, :1] > 0, sums[:, :1], np.nan)
    return {
        (metric if region == "all" else f"{region}/{metric}"): float(means[row, column])
        for row, region in enumerate(REGIONS)
        for column, metric in enumerate(METRICS)
    }


# -- evaluation --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class EstimatorResult:
    """Results of one estimator."""

    numbers: FlowResult
    settings: dict[str, Any]  # weights, resolution, tile, overlap, precision, device
    seconds: float  # median time per pair


@dataclass(frozen=True)
class FlowEvaluation:
    """Results of `evaluate_flow`."""

    dataset: str
    pairs: int  # number of evaluated pairs
    of: int  # number of pairs in the dataset
    resolutions: dict[str, int]  # number of pairs per frame size, `HxW`
    estimators: dict[str, EstimatorResult]


def evaluate_flow(dataset: FlowDataset, estimators: Sequence[FlowPeer], **options: Unpack[Options]) -> FlowEvaluation:
    """Evaluate estimators with CroCo v2's test metrics, pooled over pixels and also averaged per image."""
    methods = by_name(estimators, "estimator")

    def measure(name: str, sample: FlowSample, draw: bool) -> tuple[dict[str, Any], Image.Image | None]:
        started = time.perf_counter()
        estimate = methods[name](sample.first, sample.second)
        seconds = time.perf_counter() - started

        meter = FlowMeter()
        meter.update(estimate, sample)
        height, width = sample.first.shape[:2]
        metrics = {"epe": meter.result().pooled["epe"], "size": f"{height}x{width}", "seconds": seconds}
        preview = flow_strip(sample, estimate, estimator=name) if draw else None
        return {**metrics, "state": meter.state()}, preview

    def gather(lines: Lines) -> FlowEvaluation:
        results = {}
        for name, method_lines in lines.items():
            meter = FlowMeter()
            for line in method_lines:
                meter.merge(line["state"])
            seconds = float(np.median([line["seconds"] for line in method_lines]))
            results[name] = EstimatorResult(
                numbers=meter.result(), settings=dict(methods[name].settings), seconds=seconds
            )

        pair_lines = next(iter(lines.values()))  # all methods were evaluated on the same pairs
        sizes = Counter(line["size"] for line in pair_lines)
        return FlowEvaluation(
            dataset=dataset.name, pairs=len(pair_lines), of=len(dataset), resolutions=dict(sizes), estimators=results
        )

    settings = {name: method.settings for name, method in methods.items()}
    return evaluate("flow", dataset, settings, measure, gather, **options)


def flow_probe(dataset: FlowDataset, limit: int | None = None, *, overlap: float | None = None) -> HeadProbe:
    """Build a function that validates a network's flow head during training.

    Args:
        limit: Use only the first `limit` pairs; default: all.
        overlap: Run on tiles of the training crop's size that overlap by this fraction; default: the head's tiling.

    Returns:
        A probe that reports `flow/epe` in pixels and `flow/bad_1` and `flow/fl_all` in percent, pooled over pixels.
        It also reports `flow/epe_over_zero`, which is below 1 if the network beats zero flow.
    """
    tiling: dict[str, Any] = {} if overlap is None else {"tile": "training", "overlap": overlap}
    indices = first_items(dataset, limit)

    @torch.no_grad()
    def measure(network: MidwayNetwork) -> dict[str, float]:
        meter = FlowMeter()
        zero_meter = FlowMeter()
        for sample in map(dataset.__getitem__, indices):
            frames = inputs_of(network, sample.first, sample.second)
            flow = network.flow(*frames, prefer_nearest=True, **tiling).flow[0].float().cpu().numpy()
            meter.update(flow, sample)
            zero_meter.update(np.zeros_like(flow), sample)

        scores = meter.result().pooled
        zero_epe = zero_meter.result().pooled["epe"]
        metrics = {f"flow/{name}": scores[name] for name in ("epe", "bad_1", "fl_all")}
        return {**metrics, "flow/epe_over_zero": scores["epe"] / max(zero_epe, 1e-12)}

    return measure


# -- previews and tables -----------------------------------------------------------------------------------------------


def flow_strip(sample: FlowSample, estimate: np.ndarray, *, estimator: str, width: int = 400) -> Image.Image:
    """Draw both frames, the true and the estimated flow on one colour scale, and the error map, side by side.

    Args:
        estimate: Flow (2, H, W) in pixels.
        estimator: Caption of the estimate.
        width: Width of one panel in pixels.
    """
    errors = pixel_errors(estimate, sample)
    step = sample.flow_scale
    truth = sample.flow[::step, ::step]
    valid = sample.valid[::step, ::step]
    max_speed = max(float(errors.speed.max(initial=0)), 1.0)

    error_map = np.zeros(errors.valid.shape, dtype=np.float32)
    error_map[errors.valid] = errors.epe
    caption = f"error 0 to {ERROR_MAP_MAX:g} px, mean {shown(errors.epe.mean() if errors.epe.size else np.nan)}"

    panels = [
        (sample.name, Image.fromarray(sample.first)),
        ("second frame", Image.fromarray(sample.second)),
        (f"ground truth, up to {max_speed:.1f} px", flow_picture(truth, valid=valid, largest=max_speed)),
        (estimator, flow_picture(estimate.transpose(1, 2, 0), largest=max_speed)),
        (caption, error_picture(error_map, valid=errors.valid, largest=ERROR_MAP_MAX)),
    ]
    return strip(panels, width=width)


def flow_tables(result: FlowEvaluation) -> list[Rows]:
    """Return tables of the overall metrics, of EPE by region and, if there are several sequences, by sequence."""
    metrics = {"EPE": "epe", "L1": "l1", "bad 1": "bad_1", "bad 3": "bad_3", "bad 5": "bad_5", "Fl-all": "fl_all"}
    regions = {"s0-10": "speed_0_10", "s10-40": "speed_10_40", "s40+": "speed_40"}
    regions |= {"visible": "visible", "occluded": "occluded"}

    # One row per estimator
    overall_rows = []
    region_rows = []
    for name, estimator in result.estimators.items():
        pooled = estimator.numbers.pooled
        values = [*(pooled[key] for key in metrics.values()), estimator.numbers.per_image["epe"]]
        overall_rows.append(
            [name, *map(shown, values), f"{estimator.seconds:.2g}", _describe_input(estimator.settings)]
        )
        region_rows.append([name, *(shown(pooled[f"{region}/epe"]) for region in regions.values())])
    title = f"{result.dataset}, {part(result.pairs, result.of, 'pairs')}, {', '.join(result.resolutions)} px"
    tables = [
        Rows(title, ["estimator", *metrics, "EPE/image", "s/pair", "input"], overall_rows),
        Rows("EPE by true speed (pixels per frame) and by occlusion", ["estimator", *regions], region_rows),
    ]

    # One row per sequence
    scores = [estimator.numbers for estimator in result.estimators.values()]
    if len(scores[0].pairs) > 1:
        sequence_rows = [
            [sequence or "-", str(num_pairs), *(shown(score.sequences[sequence]["epe"]) for score in scores)]
            for sequence, num_pairs in scores[0].pairs.items()
        ]
        tables.append(Rows("EPE by sequence", ["sequence", "pairs", *result.estimators], sequence_rows))
    return tables


def _describe_input(settings: Mapping[str, Any]) -> str:
    """Describe the resolution and tiling that an estimator ran with."""
    size = f"short side {settings['short_side']}" if settings.get("short_side") else "original size"
    if not settings.get("tile"):
        return size
    height, width = settings["tile"]
    return f"{size}, {height}x{width} tiles, overlap {settings['overlap']:g}"
