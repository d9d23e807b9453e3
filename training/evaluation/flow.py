"""Optical flow against ground truth: estimators, baselines, metrics, pictures and tables."""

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
from midway_hub.analysis.coarse_flow import coarse_flow, matching_heatmaps
from midway_hub.hub.verify import describe_network
from midway_hub.media.drawing import strip
from midway_hub.media.flow import error_picture, flow_picture
from midway_hub.models.flow_inference import DEFAULT_OVERLAP
from midway_hub.models.flow_peers import PEERS, FlowPeer, is_peer, make_peer
from midway_hub.models.heads.flow import Tile
from midway_hub.models.layers.flow import latent_flow
from midway_hub.models.network import MissingHeadError
from midway_hub.processing.validation import need_finite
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
    part,
    shown,
)

BAD_PIXELS = (0.5, 1.0, 3.0, 5.0)
QUANTITIES = ("epe", "l1", *(f"bad_{limit:g}" for limit in BAD_PIXELS), "fl_all")
REGIONS = ("all", "speed_0_10", "speed_10_40", "speed_40", "occluded", "visible")
NETWORK_BASELINES = ("matching", "latents")  # those that read a network without its flow head
LATENT_SIDE = 224  # short side in pixels at which motion latents are inferred, as by `midway_hub.motion`
LARGEST_ERROR = 10.0  # pixels, of pictures; one scale for all, so that they can be compared


# -- estimators --------------------------------------------------------------------------------------------------------


class ZeroMotion:
    """The zero-motion baseline."""

    name = "zero"

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {"kind": "zero motion"}

    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        return np.zeros((2, *first.shape[:2]), dtype=np.float32)


class NetworkFlow:
    """The flow head of a network, on whole frames or in tiles.

    Args:
        overlap: Share of a window that the next one covers again; default with `tile`: 0.5. CroCo v2 validates at 0.7
            and reports at 0.9, which are different numbers.

    Raises:
        ValueError: An overlap without tiles.
    """

    def __init__(
        self, network: MidwayNetwork, *, tile: Tile = "default", overlap: float | None = None, name: str = "network"
    ) -> None:
        if not network.has_flow_head:
            raise MissingHeadError(
                f"{name} has no flow head to evaluate; finetune one with `python -m midway_hub.training flow RECIPE`, "
                "or evaluate its features with the baseline `matching`"
            )
        self.network, self.name = network, name
        self.tile = network.flow_head.window(tile)
        if self.tile is None and overlap is not None:
            raise ValueError(f"overlap={overlap} applies only to tiled flow; also give a tile size (--tile)")
        self.overlap = DEFAULT_OVERLAP if self.tile is not None and overlap is None else overlap
        self.settings: dict[str, Any] = {
            "kind": "flow head",
            "tile": None if self.tile is None else list(self.tile),
            "overlap": self.overlap,
            "short_side": None,
            **describe_network(network),
        }

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        source, target = inputs_of(self.network, first, second)
        return self.network.flow(source, target, tile=self.tile, overlap=self.overlap).flow[0].float().cpu().numpy()


class FeatureMatching:
    """Flow by nearest neighbours of the encoder's last features."""

    def __init__(self, network: MidwayNetwork, *, name: str = "matching") -> None:
        self.network, self.name = network, name
        about = {"kind": "nearest-feature matching", "features": "last block", "short_side": None}
        self.settings = about | describe_network(network)

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Return flow (2, H, W), bilinear between the centres of patches; see `FlowPeer`."""
        (height, width), patch = first.shape[:2], self.network.config.patch_size
        margin = (0, -width % patch, 0, -height % patch)
        frames = [F.pad(frame, margin, mode="replicate") for frame in inputs_of(self.network, first, second)]
        source, target = (self.network.encode(frame).last for frame in frames)
        coarse = coarse_flow(matching_heatmaps(source.float(), target.float()), patch_size=patch)
        flow = F.interpolate(coarse, scale_factor=patch, mode="bilinear", align_corners=False)
        return flow[0, :, :height, :width].cpu().numpy()


class LatentFlow:
    """Flow from the motion latents alone, for dynamics whose latents begin with a displacement in patches.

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
        self.settings = {"kind": "motion latents", "short_side": LATENT_SIDE, **describe_network(network)}

    @torch.no_grad()
    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        """Return flow (2, H, W), bilinear between the motion tokens; see `FlowPeer`."""
        size = (first.shape[0], first.shape[1])
        patch = self.network.config.patch_size
        rows, columns = (max(1, int(side * LATENT_SIDE / min(size)) // patch) for side in size)
        images = [Image.fromarray(frame) for frame in (first, second)]
        frames = [np.array(image.resize((columns * patch, rows * patch), Image.Resampling.BICUBIC)) for image in images]

        latents = self.network.infer_motion(*inputs_of(self.network, *frames)).latents[-1].cpu()
        return latent_flow(latents, (rows, columns), size)[0].numpy()


class Resized:
    """Estimates flow on resized frames, and scales it back."""

    def __init__(self, estimator: FlowPeer, short_side: int) -> None:
        if short_side < 1:
            raise ValueError(f"short_side must be at least 1 pixel, got {short_side}")
        self.estimator, self.short_side = estimator, short_side
        self.name = estimator.name
        self.settings = {**estimator.settings, "short_side": short_side}

    def __call__(self, first: np.ndarray, second: np.ndarray) -> np.ndarray:
        height, width = first.shape[:2]
        factor = self.short_side / min(height, width)
        size = max(1, round(width * factor)), max(1, round(height * factor))
        small = [np.asarray(Image.fromarray(frame).resize(size, Image.Resampling.BICUBIC)) for frame in (first, second)]
        return resize_flow(self.estimator(*small), (height, width))


def resize_flow(flow: np.ndarray, size: tuple[int, int]) -> np.ndarray:
    """Resample flow (2, h, w) bilinearly to a height and width, and scale its vectors to the new pixels."""
    scale = np.array([size[1] / flow.shape[2], size[0] / flow.shape[1]], dtype=np.float32)
    resampled = F.interpolate(torch.from_numpy(flow)[None].float(), size, mode="bilinear", align_corners=False)
    return resampled[0].numpy() * scale[:, None, None]


def build_baselines(
    names: list[str], *, network: MidwayNetwork | None = None, device: torch.device | str = "cpu"
) -> list[FlowPeer]:
    """Build baselines.

    Args:
        names: `zero`, `matching`, `latents`, or what `make_peer` takes; `raft_large=random` measures its time alone.

    Raises:
        ValueError: An unknown name, `matching` or `latents` without a network, or RAFT without weights.
    """
    peers: list[FlowPeer] = []
    for name in names:
        if is_peer(name):
            peers.append(make_peer(name, device=device))
        elif name == "zero":
            peers.append(ZeroMotion())
        elif name not in NETWORK_BASELINES:
            choices = ", ".join(["zero", *NETWORK_BASELINES, *PEERS])
            raise ValueError(f"unknown baseline {name!r}; choose from: {choices}")
        elif network is None:
            raise ValueError(f"the `{name}` baseline needs a network's features; choose one with --model")
        else:
            peers.append(FeatureMatching(network) if name == "matching" else LatentFlow(network))
    return peers


# -- errors ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class PixelErrors:
    """Errors of the n pixels whose true flow is known, float64."""

    epe: np.ndarray  # (n,) distance in pixels between estimated and true displacement
    l1: np.ndarray  # (n,) sum of the distances along x and y
    speed: np.ndarray  # (n,) length of the true displacement
    valid: np.ndarray  # (H, W) bool, which pixels of the frame these are


@dataclass(frozen=True)
class FlowResult:
    """Numbers of one estimator on one dataset; NaN where no pixel counts.

    Names are `epe`, `l1`, `bad_0.5`, `bad_1`, `bad_3`, `bad_5`, `fl_all` over all valid pixels, and `REGION/epe` and so
    on over some of them: `speed_0_10`, `speed_10_40`, `speed_40` (true displacement in pixels), `occluded` and
    `visible` (where the dataset says). EPE and L1 are in pixels, all others in percent.
    """

    pooled: dict[str, float]  # every pixel of the dataset counts alike
    per_image: dict[str, float]  # every image counts alike: the mean of the images' means
    sequences: dict[str, dict[str, float]]  # pooled numbers per sequence
    pixels: dict[str, int]  # that counted, per region
    pairs: dict[str, int]  # that were measured, per sequence


class FlowMeter:
    """Accumulates errors of flow estimates; meters of several processes can be merged.

    Sums are kept in float64 per sequence, so that what comes out does not depend on how pairs were grouped.
    """

    def __init__(self) -> None:
        self._pixels: dict[str, np.ndarray] = {}
        self._images: dict[str, np.ndarray] = {}
        self._pairs: dict[str, int] = {}

    def update(self, estimate: np.ndarray, sample: FlowSample) -> None:
        errors = pixel_errors(estimate, sample)
        sums = _sums(errors, sample.occluded)
        with np.errstate(invalid="ignore"):
            means = np.where(sums[:, :1] > 0, sums / sums[:, :1], 0.0)  # the first column is 1 where anything counted
        self._add(sample.sequence, sums, means, 1)

    def state(self) -> dict[str, Any]:
        """Return what was collected as JSON-able data, for `merge`."""
        return {
            name: {"pixels": self._pixels[name].tolist(), "images": self._images[name].tolist(), "pairs": pairs}
            for name, pairs in self._pairs.items()
        }

    def merge(self, state: Mapping[str, Any]) -> None:
        for name, some in state.items():
            self._add(name, np.array(some["pixels"]), np.array(some["images"]), some["pairs"])

    def result(self) -> FlowResult:
        nothing = np.zeros((len(REGIONS), 1 + len(QUANTITIES)))
        pixels, images = sum(self._pixels.values(), nothing), sum(self._images.values(), nothing)
        return FlowResult(
            pooled=_named_means(pixels),
            per_image=_named_means(images),
            sequences={name: _named_means(sums) for name, sums in sorted(self._pixels.items())},
            pixels={region: int(count) for region, count in zip(REGIONS, pixels[:, 0], strict=True)},
            pairs=dict(sorted(self._pairs.items())),
        )

    def _add(self, sequence: str, pixels: np.ndarray, images: np.ndarray, pairs: int) -> None:
        self._pixels[sequence] = self._pixels.get(sequence, 0.0) + pixels
        self._images[sequence] = self._images.get(sequence, 0.0) + images
        self._pairs[sequence] = self._pairs.get(sequence, 0) + pairs


def pixel_errors(estimate: np.ndarray, sample: FlowSample) -> PixelErrors:
    """Compare an estimate (2, H, W) in pixels, x then y, with the truth, pixel by pixel.

    Where the truth is on a finer grid than the frames (Spring), a pixel's error is the smallest over its true
    displacements that are valid, and everything else of the pixel is taken from that one.

    Raises:
        ValueError: The estimate is of another size than the frames, or holds NaN or infinity; the pair is named.
    """
    scale, (height, width) = sample.flow_scale, sample.first.shape[:2]
    if np.shape(estimate) != (2, height, width):
        raise ValueError(f"{sample.name}: the estimate has shape {np.shape(estimate)}, expected (2, {height}, {width})")
    need_finite(np.asarray(estimate), f"{sample.name}: the estimate")
    cells = (height, scale, width, scale)
    flow = sample.flow.reshape(*cells, 2).transpose(0, 2, 1, 3, 4).reshape(height, width, scale * scale, 2)
    known = sample.valid.reshape(cells).transpose(0, 2, 1, 3).reshape(height, width, scale * scale)
    known = known & np.isfinite(flow).all(axis=-1)
    valid = known.any(axis=-1)
    truth, known = flow[valid].astype(np.float64), known[valid]
    off = np.asarray(estimate, dtype=np.float64).transpose(1, 2, 0)[valid][:, None] - truth
    distance = np.where(known, np.hypot(off[..., 0], off[..., 1]), np.inf)
    nearest = np.arange(len(distance)), distance.argmin(axis=1)
    return PixelErrors(
        epe=distance[nearest],
        l1=np.abs(off[nearest]).sum(axis=-1),
        speed=np.hypot(truth[..., 0], truth[..., 1])[nearest],
        valid=valid,
    )


def _sums(errors: PixelErrors, occluded: np.ndarray | None) -> np.ndarray:
    """Count and summed quantities (R, 1 + Q) of the pixels of every region."""
    epe, speed = errors.epe, errors.speed
    bad = [100.0 * (epe > limit) for limit in BAD_PIXELS]
    outlier = 100.0 * ((epe > 3) & (epe > 0.05 * speed))
    columns = np.stack([np.ones_like(epe), epe, errors.l1, *bad, outlier], axis=1)
    nowhere = np.zeros(len(epe), dtype=bool)
    hidden = nowhere if occluded is None else occluded[errors.valid]
    seen = nowhere if occluded is None else ~hidden
    slow, fast = speed < 10, speed >= 40
    regions = (~nowhere, slow, ~slow & ~fast, fast, hidden, seen)
    return np.stack([columns[region].sum(axis=0) for region in regions])


def _named_means(sums: np.ndarray) -> dict[str, float]:
    with np.errstate(invalid="ignore"):
        means = sums[:, 1:] / np.where(sums[:, :1] > 0, sums[:, :1], np.nan)
    return {
        (quantity if region == "all" else f"{region}/{quantity}"): float(means[row, column])
        for row, region in enumerate(REGIONS)
        for column, quantity in enumerate(QUANTITIES)
    }


# -- evaluations -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class EstimatorResult:
    """Results of one estimator."""

    numbers: FlowResult
    settings: dict[str, Any]  # weights, resolution, tile, overlap, precision, device
    seconds: float  # median time of an estimate


@dataclass(frozen=True)
class FlowEvaluation:
    """Results of an evaluation of flow."""

    dataset: str
    pairs: int  # that were measured
    of: int  # that the dataset has
    resolutions: dict[str, int]  # how many pairs there are of each size of frames, `HxW`
    estimators: dict[str, EstimatorResult]


def evaluate_flow(dataset: FlowDataset, estimators: Sequence[FlowPeer], **options: Unpack[Options]) -> FlowEvaluation:
    """Measure estimators by CroCo v2's test metrics: pooled over pixels, with per-image averages beside them."""
    methods = by_name(estimators, "estimator")

    def measure(name: str, sample: FlowSample, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        started = time.perf_counter()
        estimate = methods[name](sample.first, sample.second)
        seconds, meter = time.perf_counter() - started, FlowMeter()
        meter.update(estimate, sample)
        height, width = sample.first.shape[:2]
        numbers = {"epe": meter.result().pooled["epe"], "size": f"{height}x{width}", "seconds": seconds}
        picture = flow_strip(sample, estimate, estimator=name) if drawn else None
        return {**numbers, "state": meter.state()}, picture

    def gather(lines: Lines) -> FlowEvaluation:
        found = {}
        for name, some in lines.items():
            meter = FlowMeter()
            for line in some:
                meter.merge(line["state"])
            seconds = float(np.median([line["seconds"] for line in some]))
            found[name] = EstimatorResult(meter.result(), dict(methods[name].settings), seconds)
        first = next(iter(lines.values()))
        sizes = Counter(line["size"] for line in first)
        return FlowEvaluation(dataset.name, len(first), len(dataset), dict(sizes), found)

    settings = {name: method.settings for name, method in methods.items()}
    return evaluate("flow", dataset, settings, measure, gather, **options)


def flow_probe(dataset: FlowDataset, limit: int | None = None, *, overlap: float | None = None) -> HeadProbe:
    """Return a measurement of a network's flow, for training.

    It gives `flow/epe` in pixels, `flow/bad_1` and `flow/fl_all` in percent, pooled over pixels, and
    `flow/epe_over_zero`, below 1 where the network beats the estimate that nothing moves.

    Args:
        limit: How many of them, from the first; default: all.
        overlap: Estimate in tiles of the training crop that overlap by this share; default: as the head says.
    """
    tiles: dict[str, Any] = {} if overlap is None else {"tile": "training", "overlap": overlap}
    pairs = first_items(dataset, limit)

    @torch.no_grad()
    def measure(network: MidwayNetwork) -> dict[str, float]:
        found, still = FlowMeter(), FlowMeter()
        for sample in map(dataset.__getitem__, pairs):
            flow = network.flow(*inputs_of(network, sample.first, sample.second), **tiles).flow[0].float().cpu().numpy()
            found.update(flow, sample)
            still.update(np.zeros_like(flow), sample)
        scores, zero = found.result().pooled, still.result().pooled["epe"]
        numbers = {f"flow/{name}": scores[name] for name in ("epe", "bad_1", "fl_all")}
        return {**numbers, "flow/epe_over_zero": scores["epe"] / max(zero, 1e-12)}

    return measure


def flow_strip(sample: FlowSample, estimate: np.ndarray, *, estimator: str, width: int = 400) -> Image.Image:
    """Draw a pair, its true and its estimated flow in the same colours, and the error, in panels of `width` pixels."""
    errors, step = pixel_errors(estimate, sample), sample.flow_scale
    truth, valid = sample.flow[::step, ::step], sample.valid[::step, ::step]
    largest = max(float(errors.speed.max(initial=0)), 1.0)
    error = np.zeros(errors.valid.shape, dtype=np.float32)
    error[errors.valid] = errors.epe
    caption = f"error 0 to {LARGEST_ERROR:g} px, mean {shown(errors.epe.mean() if errors.epe.size else np.nan)}"
    panels = [
        (sample.name, Image.fromarray(sample.first)),
        ("second frame", Image.fromarray(sample.second)),
        (f"ground truth, up to {largest:.1f} px", flow_picture(truth, valid=valid, largest=largest)),
        (estimator, flow_picture(estimate.transpose(1, 2, 0), largest=largest)),
        (caption, error_picture(error, valid=errors.valid, largest=LARGEST_ERROR)),
    ]
    return strip(panels, width=width)


def flow_tables(result: FlowEvaluation) -> list[Rows]:
    """Return errors, EPE by region, and, where there are several sequences, EPE by sequence."""
    errors = {"EPE": "epe", "L1": "l1", "bad 1": "bad_1", "bad 3": "bad_3", "bad 5": "bad_5", "Fl-all": "fl_all"}
    regions = {"s0-10": "speed_0_10", "s10-40": "speed_10_40", "s40+": "speed_40"}
    regions |= {"visible": "visible", "occluded": "occluded"}
    rows, by_region = [], []
    for name, found in result.estimators.items():
        pooled = found.numbers.pooled
        cells = [*(pooled[key] for key in errors.values()), found.numbers.per_image["epe"]]
        rows.append([name, *map(shown, cells), f"{found.seconds:.2g}", how(found.settings)])
        by_region.append([name, *(shown(pooled[f"{region}/epe"]) for region in regions.values())])
    title = f"{result.dataset}, {part(result.pairs, result.of, 'pairs')}, {', '.join(result.resolutions)} px"
    tables = [
        Rows(title, ["estimator", *errors, "EPE/image", "s/pair", "input"], rows),
        Rows("EPE by true speed (pixels per frame) and by occlusion", ["estimator", *regions], by_region),
    ]
    numbers = [found.numbers for found in result.estimators.values()]
    if len(numbers[0].pairs) > 1:
        by_sequence = [
            [sequence or "-", str(pairs), *(shown(each.sequences[sequence]["epe"]) for each in numbers)]
            for sequence, pairs in numbers[0].pairs.items()
        ]
        tables.append(Rows("EPE by sequence", ["sequence", "pairs", *result.estimators], by_sequence))
    return tables


def how(settings: Mapping[str, Any]) -> str:
    """Describe resolution and tiles of an estimate."""
    size = f"short side {settings['short_side']}" if settings.get("short_side") else "original size"
    if not settings.get("tile"):
        return size
    height, width = settings["tile"]
    return f"{size}, {height}x{width} tiles, overlap {settings['overlap']:g}"
