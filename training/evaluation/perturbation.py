"""The motion that dynamics have learned, measured at the points that people tracked in real videos.

A point is moved as its patch moves to the peak of its perturbation heatmap (paper section 4.4). Only points that move
by more than a patch count. Prediction errors are one minus the cosine, on the features that the finest level predicts.
"""

import copy
import math
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Unpack

import numpy as np
import torch
import torch.nn.functional as F
from PIL import Image
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.analysis.perturbation import heatmaps_to_pixels, perturbation_heatmaps
from midway_hub.media.drawing import mark_ring, overlay_heat, stacked, strip
from midway_hub.media.finding import files_in
from midway_hub.media.labels import read_binary_mask
from midway_hub.models.outputs import Motion
from midway_hub.training.evaluation.loop import Lines, Options, Rows, evaluate, inputs_of, network_settings, part, shown
from midway_hub.training.evaluation.probes.tokens import Tokens, prediction_error
from midway_hub.training.evaluation.tapvid import PointVideo, PointVideos
from midway_hub.training.methods.local_attention import initialise_local_attention

SIDE = 224  # pixels; frames are resized to a square
STARTS = (0, 8, 16)  # first frames of the pairs
GAP = 8  # frames
MIN_DISPLACEMENT = 16  # pixels
MASKS_FOLDER = "Annotations/480p"
SUBSETS = ("all", "on masks", "off masks")
PREVIEW_POINTS = 2  # per pair

PEAKS = "perturbation peaks"
COSINE_PEAKS = "peaks of the paper's cosine"
NEAREST = "nearest features"
OWN = "own latents"
OTHER = "another video's latents"
BLURRED = "3×3 blur of the source"


@dataclass(frozen=True)
class MovingPoints:
    """The N points that are visible in both frames of a pair, and move far enough."""

    source: np.ndarray  # (N, 2), x and y in pixels from the frame's corner
    target: np.ndarray
    subsets: dict[str, np.ndarray]  # (N,) bool by the names in `SUBSETS`; only `all` if there are no masks


@dataclass(frozen=True)
class VideoPairs:
    """The protocol's frames of one video; consecutive ones are a pair."""

    name: str
    frames: list[np.ndarray]  # (SIDE, SIDE, 3) uint8
    points: list[MovingPoints]  # of each pair
    other_frames: list[np.ndarray]  # the first pair of the next video; empty if there is none


class PerturbationPairs:
    """A dataset of `VideoPairs`. If `root` has DAVIS's masks, points on and off the subjects are told apart."""

    def __init__(self, videos: PointVideos, root: Path) -> None:
        self.name = videos.name
        self._videos = videos
        self._masks = root / MASKS_FOLDER

    def __len__(self) -> int:
        return len(self._videos)

    def __getitem__(self, index: int) -> VideoPairs:
        video = self._videos[index]
        frames = _protocol_frames(video)
        return VideoPairs(
            name=video.name,
            frames=frames,
            points=[self._moving_points(video, start) for start in STARTS[: len(frames) - 1]],
            other_frames=_protocol_frames(self._videos[(index + 1) % len(self)])[:2] if len(self) > 1 else [],
        )

    def item_files(self, index: int) -> list[Path]:
        """Return the files of a video and of the next one, and the folder of its masks."""
        if not hasattr(self._videos, "item_files"):
            return []
        files = self._videos.item_files(index)
        masks = []
        if self._masks.is_dir():  # a folder of frames has the video's name; a pickle has to be read for it
            name = next((path.name for path in files if path.is_dir()), None) or self._videos[index].name
            masks = [self._masks / name]
        return [*files, *self._videos.item_files((index + 1) % len(self)), *masks]

    def missing(self) -> list[str]:
        return self._videos.missing()

    def fingerprint(self) -> Mapping[str, Any]:
        return {**self._videos.fingerprint(), "masks": self._masks.is_dir()}

    def _moving_points(self, video: PointVideo, start: int) -> MovingPoints:
        pair = [start, start + GAP]
        source, target = SIDE * video.points[:, pair].swapaxes(0, 1)
        keep = ~video.occluded[:, pair].any(axis=1) & (np.linalg.norm(target - source, axis=1) > MIN_DISPLACEMENT)

        subsets = {"all": np.ones(keep.sum(), dtype=bool)}
        masks = files_in(self._masks / video.name)
        if len(masks) == len(video.frames):
            mask = read_binary_mask(masks[start]).astype(bool)
            size = np.array(mask.shape[::-1])
            x, y = (video.points[keep, start] * size).astype(int).clip(0, size - 1).T
            subsets |= {"on masks": mask[y, x], "off masks": ~mask[y, x]}
        return MovingPoints(source=source[keep], target=target[keep], subsets=subsets)


def _protocol_frames(video: PointVideo) -> list[np.ndarray]:
    if len(video.frames) <= GAP:
        raise ValueError(f"{video.name} has {len(video.frames)} frames, but the frames of a pair are {GAP} apart")
    numbers = [number for number in (*STARTS, STARTS[-1] + GAP) if number < len(video.frames)]
    images = (Image.fromarray(video.frames[number]) for number in numbers)
    return [np.array(image.resize((SIDE, SIDE), Image.Resampling.BICUBIC)) for image in images]


@dataclass(frozen=True)
class PerturbationScores:
    """The results of one network; NaN where there is nothing to measure."""

    peaks: dict[str, dict[str, float]]  # error over that of no motion, by kind of heatmap and by subset
    prediction: dict[str, float]  # error over that of copying the source, by kind of prediction
    points: dict[str, int]  # by subset


@dataclass(frozen=True)
class PerturbationEvaluation:
    """The results of `evaluate_perturbation`."""

    videos: int  # that were measured
    of: int  # that the dataset has
    networks: dict[str, PerturbationScores]


def untrained_copy(net: MidwayNetwork) -> MidwayNetwork:
    """Return a copy of a network with projected dynamics as it is before training, with the same projection."""
    with torch.random.fork_rng(devices=()):
        torch.default_generator.manual_seed(0)
        untrained = MidwayNetwork(copy.deepcopy(net.config))
        initialise_local_attention(untrained)
    untrained.dynamics.projections.load_state_dict(net.dynamics.projections.state_dict())
    untrained.image_processor = net.image_processor
    return untrained.to(net.device, net.dtype).eval()


def evaluate_perturbation(
    pairs: PerturbationPairs, networks: Mapping[str, MidwayNetwork], **options: Unpack[Options]
) -> PerturbationEvaluation:
    """Measure the perturbation peaks and the predictions of networks, which are given by name.

    Raises:
        ValueError: A network has no dynamics, or a video is too short.
    """

    def measure(name: str, video: VideoPairs, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        sums, previews = _measure_video(networks[name], video)
        return {"sums": dict(sums)}, stacked(previews) if drawn and previews else None

    def gather(lines: Lines) -> PerturbationEvaluation:
        scores = {name: _scores([line["sums"] for line in measured]) for name, measured in lines.items()}
        return PerturbationEvaluation(videos=len(next(iter(lines.values()))), of=len(pairs), networks=scores)

    settings = {name: network_settings(net) for name, net in networks.items()}
    return evaluate("perturbation", pairs, settings, measure, gather, **options)


@torch.no_grad()
def _measure_video(net: MidwayNetwork, video: VideoPairs) -> tuple[Counter[str], list[Image.Image]]:
    """Return the summed errors of a video's pairs, and a preview of each pair that has points."""
    frames = [Tokens.encode(net, pixels) for pixels in inputs_of(net, *video.frames)]
    other_motion = net.infer_motion(*inputs_of(net, *video.other_frames)) if video.other_frames else None
    patch_size = net.config.patch_size

    sums: Counter[str] = Counter()
    previews = []
    for index, points in enumerate(video.points):
        source, target = frames[index : index + 2]
        motion = source.motion_to(target)
        sums.update(_prediction_errors(source, target, motion, other_motion))
        if not len(points.source):
            continue

        # Move every point as its patch moves to the peak
        columns = motion.grid[1]
        patches = (points.source // patch_size).astype(int).clip(0, columns - 1)
        heatmaps = _heatmaps(source, target, motion, (patches @ (1, columns)).tolist())
        estimates = {"no motion": points.source}
        for name, maps in heatmaps.items():
            peak_rows, peak_columns = np.divmod(maps.flatten(1).argmax(dim=1).cpu().numpy(), columns)
            estimates[name] = points.source + patch_size * (np.stack([peak_columns, peak_rows], axis=1) - patches)

        for subset, selected in points.subsets.items():
            sums[f"points/{subset}"] += int(selected.sum())
            for name, estimate in estimates.items():
                sums[f"{name}/{subset}"] += np.linalg.norm(estimate - points.target, axis=1)[selected].sum().item()
        previews.append(_preview(video, index, heatmaps[PEAKS]))
    return sums, previews


def _heatmaps(source: Tokens, target: Tokens, motion: Motion, tokens: list[int]) -> dict[str, Tensor]:
    """Return each kind of heatmap (N, h, w) of some source patches."""
    net = source.net
    heatmaps = {PEAKS: perturbation_heatmaps(net, motion, tokens)}
    if net.config.projection_dim is not None:
        heatmaps[COSINE_PEAKS] = perturbation_heatmaps(net, motion, tokens, score="cosine")

    block = motion.levels[len(motion.levels) // 2]
    first, second = (F.normalize(frame.teacher[block][0, 1:]) for frame in (source, target))
    return {**heatmaps, NEAREST: (first[tokens] @ second.T).unflatten(1, motion.grid)}


def _prediction_errors(source: Tokens, target: Tokens, motion: Motion, other_motion: Motion | None) -> dict[str, float]:
    copied = source.features[-1]
    blurred = F.avg_pool2d(copied[:, 1:].mT.unflatten(2, motion.grid), 3, stride=1, padding=1).flatten(2).mT
    predictions = {"copy": copied, OWN: motion.predicted[-1], BLURRED: torch.cat([copied[:, :1], blurred], dim=1)}
    if other_motion is not None:
        predictions[OTHER] = source.predict(other_motion.latents)[-1]
    return {name: prediction_error(tokens, target.features[-1]).item() / 2 for name, tokens in predictions.items()}


def _scores(videos: Sequence[Mapping[str, float]]) -> PerturbationScores:
    sums: Counter[str] = Counter()
    for video in videos:
        sums.update(video)

    def ratio(error: str, baseline: str) -> float:
        return sums[error] / sums[baseline] if error in sums and sums[baseline] else math.nan

    kinds = [name for name in (PEAKS, COSINE_PEAKS, NEAREST) if name == PEAKS or f"{name}/all" in sums]
    return PerturbationScores(
        peaks={name: {each: ratio(f"{name}/{each}", f"no motion/{each}") for each in SUBSETS} for name in kinds},
        prediction={name: ratio(name, "copy") for name in (OWN, OTHER, BLURRED)},
        points={subset: sums[f"points/{subset}"] for subset in SUBSETS},
    )


def _preview(video: VideoPairs, index: int, heatmaps: Tensor) -> Image.Image:
    """Draw a few points of a pair, each beside its heatmap with a ring at its labelled position."""
    source, target = map(Image.fromarray, video.frames[index : index + 2])
    points = video.points[index]
    panels = []
    for point in np.unique(np.linspace(0, len(heatmaps) - 1, PREVIEW_POINTS).astype(int)).tolist():
        heatmap = heatmaps_to_pixels(heatmaps[point].float().cpu(), (SIDE, SIDE)).numpy()
        overlay = overlay_heat(target, heatmap, top=heatmap.max())
        panels.append((f"{video.name} {STARTS[index]}", mark_ring(source, tuple(points.source[point]), 6)))
        panels.append(("heatmap; ring: ground truth", mark_ring(overlay, tuple(points.target[point]), 6)))
    return strip(panels, width=SIDE)


def perturbation_tables(result: PerturbationEvaluation) -> list[Rows]:
    """Return the errors of the peaks, and those of the predictions."""
    counts = next(iter(result.networks.values())).points
    peaks = [["", "no motion", *(shown(1.0 if count else math.nan) for count in counts.values())]]
    predictions = []
    for name, scores in result.networks.items():
        peaks += [[name, kind, *map(shown, errors.values())] for kind, errors in scores.peaks.items()]
        predictions.append([name, *map(shown, scores.prediction.values())])

    title = f"{part(result.videos, result.of, 'videos')}: error at moving points, over that of no motion"
    return [
        Rows(title, ["network", "estimate", *(f"{name} ({count})" for name, count in counts.items())], peaks),
        Rows("Prediction error, over that of copying the source", ["network", OWN, OTHER, BLURRED], predictions),
    ]
