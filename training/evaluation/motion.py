"""Motion segmentation against ground truth: region similarity J (Guess What Moves, section 4)."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, Literal, Protocol, Unpack

import numpy as np
import torch
from PIL import Image

from midway_hub import motion_masks
from midway_hub.hub.verify import weights_digest
from midway_hub.media.drawing import strip
from midway_hub.models.heads import IGNORE
from midway_hub.models.motion_segmenter import MotionSegmenter
from midway_hub.training.data.flow_provider import FlowProvider
from midway_hub.training.data.synthetic import WorldSettings
from midway_hub.training.data.synthetic.scenes import Worlds, correspondence
from midway_hub.training.data.synthetic.settings import PLANES
from midway_hub.training.evaluation.labelled_videos import MOVING, SequenceSet
from midway_hub.training.evaluation.loop import Dataset, Lines, Options, Rows, by_name, evaluate, part
from midway_hub.training.evaluation.propagation_scores import region_similarity

RATE = 2  # frames of a synthetic clip between two of its moments, as in training
BINS = 256

Panel = tuple[str, Image.Image]


# -- videos ------------------------------------------------------------------------------------------------------------


class MovingVideo(Protocol):
    """A video with motion masks of some frames."""

    @property
    def name(self) -> str: ...

    @property
    def numbers(self) -> Sequence[int]:
        """Indices of the frames with masks."""

    def __len__(self) -> int: ...

    def frame(self, number: int) -> np.ndarray:
        """Return a frame, (H, W, 3) uint8 RGB."""

    def mask(self, number: int) -> np.ndarray:
        """Return a frame's mask, (H, W) uint8: 1 moving, 0 static, 255 ignored."""


MovingVideos = Dataset[MovingVideo]


class WorldVideo:
    """A clip of one synthetic scene, whose objects move."""

    def __init__(self, settings: WorldSettings, seed: int, frames: int) -> None:
        self.name, self.numbers = f"world {seed}", range(frames)
        self._worlds = Worlds(settings, [seed], torch.device("cpu"))

    def __len__(self) -> int:
        return len(self.numbers)

    @cached_property
    def _moments(self) -> list[Any]:
        return [self._worlds.moment(number / RATE) for number in self.numbers]

    def frame(self, number: int) -> np.ndarray:
        made = self._worlds.frame(number, self._moments[number], last=RATE)
        return np.ascontiguousarray(made[0].permute(1, 2, 0).numpy())

    def mask(self, number: int) -> np.ndarray:
        return (self._moments[number].labels()[0] >= len(PLANES)).numpy().astype(np.uint8)

    def flow(self, first: int, second: int) -> np.ndarray:
        """Return the exact flow (2, H, W) in pixels, of what is hidden in the other frame, too."""
        return correspondence(self._moments[first], self._moments[second])[0][0].numpy()


class WorldVideos:
    """Clips of synthetic scenes, rendered on access.

    Args:
        seeds: One per clip; `held_out_seeds` gives those that no training sees.
    """

    name = "world"

    def __init__(self, settings: WorldSettings, seeds: Sequence[int], *, frames: int = 6) -> None:
        self.settings, self.seeds, self.frames = settings, seeds, frames

    def __len__(self) -> int:
        return len(self.seeds)

    def __getitem__(self, index: int) -> WorldVideo:
        return WorldVideo(self.settings, int(self.seeds[index]), self.frames)

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> dict[str, Any]:
        seeds = [int(self.seeds[0]), len(self.seeds)] if len(self.seeds) else []
        return {"worlds": self.settings.model_dump(mode="json"), "seeds": seeds, "frames": self.frames, "rate": RATE}


def open_moving_videos(name: str, root: Path) -> SequenceSet:
    """Open a dataset by its name."""
    if name not in MOVING:
        raise ValueError(f"unknown dataset {name!r}; choose from: world, {', '.join(MOVING)}")
    return MOVING[name](root)


def flow_teller(video: MovingVideo, provider: FlowProvider | None) -> motion_masks.FlowBetween:
    """Return the source of a video's flow: the provider, or by default the video itself."""
    kept: dict[int, torch.Tensor] = {}

    def frame(number: int) -> torch.Tensor:
        if number not in kept:
            kept[number] = torch.from_numpy(video.frame(number)).permute(2, 0, 1)[None].contiguous()
        return kept[number]

    def tell(first: int, second: int) -> np.ndarray:
        if provider is not None:
            names = [(f"{video.name}/{first}", f"{video.name}/{second}")]
            return provider(frame(first), frame(second), names=names)[0].cpu().numpy()
        if not isinstance(video, WorldVideo):
            raise ValueError(
                f"{video.name} has no ground-truth flow; choose an estimator, e.g. --flow dis or --flow raft_small"
            )
        return video.flow(first, second)

    return tell


# -- segmenters --------------------------------------------------------------------------------------------------------


class MaskMaker(Protocol):
    """A method of motion segmentation."""

    name: str  # in tables
    settings: dict[str, Any]  # everything that its masks depend on, JSON-able

    def __call__(self, video: MovingVideo, flow: motion_masks.FlowBetween) -> Iterator[tuple[int, np.ndarray]]:
        """Yield index and mask (H, W) bool of every frame with ground truth."""
        ...


class SegmenterMasks:
    """Masks of a motion segmenter, which sees single frames.

    Args:
        short_side: Pixels that it sees frames at.
        merge: Masks are merged to two sides by how a video moves, or by how they look: that is the paper's way, and
            needs no flow.
        steps: Steps that it is trained on each video first (test-time adaptation).
    """

    def __init__(
        self,
        net: MotionSegmenter,
        *,
        name: str = "masks",
        short_side: int = motion_masks.SHORT_SIDE,
        merge: Literal["motion", "looks"] = "motion",
        steps: int = 0,
        lr: float = 1e-4,
    ) -> None:
        if merge not in ("motion", "looks"):
            raise ValueError(f"merge must be 'motion' or 'looks' (--merge appearance), got {merge!r}")
        self.net, self.name, self._side, self._merge = net, name, short_side, merge
        self._steps, self._lr = steps, lr
        self.settings = {
            "kind": "motion segmenter",
            "sha256": weights_digest(net),
            "short_side": short_side,
            "merge": merge,
            "adaptation": {"steps": steps, "lr": lr} if steps else None,
        }

    def __call__(self, video: MovingVideo, flow: motion_masks.FlowBetween) -> Iterator[tuple[int, np.ndarray]]:
        numbers = list(video.numbers)
        first = video.frame(numbers[0])
        frame = (first.shape[0], first.shape[1])
        size = motion_masks.seen_size(frame, self._side, self.net.patch_size)
        net, merged, frames = self.net, None, None
        if self._merge == "motion" or self._steps:
            frames = [video.frame(number) for number in range(len(video))]
            moves = motion_masks.Moves.gathered(net, frames, flow, size)
            net = motion_masks.adapted(net, moves, steps=self._steps, lr=self._lr)
            merged = motion_masks.sides_of(net, moves) if self._merge == "motion" else None
        marked = [motion_masks.mark(net, frames[number] if frames else video.frame(number), size) for number in numbers]
        for number, each, side in zip(numbers, marked, motion_masks.moving_sides(marked, merged), strict=True):
            yield number, each.moving(side, frame)


class ThresholdedFlow:
    """Masks of where flow is long, by Otsu's threshold of each frame.

    Args:
        relative: Take how flow differs from its median, not flow as it is: much of a camera's own motion is gone then.
    """

    def __init__(self, *, relative: bool = False) -> None:
        self._relative = relative
        self.name = "flow less its median, thresholded" if relative else "flow, thresholded"
        self.settings = {"kind": "Otsu's threshold", "relative": relative}

    def __call__(self, video: MovingVideo, flow: motion_masks.FlowBetween) -> Iterator[tuple[int, np.ndarray]]:
        for number in video.numbers:
            found = flow(number, number + 1 if number + 1 < len(video) else number - 1)
            if self._relative:
                found = found - np.nanmedian(found, axis=(1, 2), keepdims=True)
            length = np.hypot(*np.nan_to_num(found))
            yield number, length > otsu_threshold(length)


def otsu_threshold(values: np.ndarray) -> float:
    """Return the threshold that maximises the variance between two groups (Otsu, 1979)."""
    counts, edges = np.histogram(values, BINS)
    middles = (edges[1:] + edges[:-1]) / 2
    total, weight = counts.sum(), (counts * middles).sum()
    below, weight_below = np.cumsum(counts)[:-1], np.cumsum(counts * middles)[:-1]  # neither group is empty
    between = (weight * below / total - weight_below) ** 2 / np.maximum(below * (total - below), 1)
    return float(edges[1:-1][between.argmax()])


# -- evaluations -------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MotionScores:
    """Numbers of one maker of masks, in percent: means over videos of J."""

    j: float  # the assignment of the two sides to object and background chosen once per video
    j_by_frame: float  # chosen again in every frame, as in the paper
    j_unaided: float  # without a choice: as the masks say what moves


@dataclass(frozen=True)
class MotionEvaluation:
    """Results of an evaluation of motion segmentation."""

    dataset: str
    videos: int  # that were measured
    of: int  # that the dataset has
    numbers: dict[str, MotionScores]  # by maker
    settings: dict[str, dict[str, Any]]  # what they depend on, by maker
    flow: dict[str, Any]  # who told how frames move


def evaluate_motion(
    videos: MovingVideos,
    makers: Sequence[MaskMaker],
    *,
    provider: FlowProvider | None = None,
    **options: Unpack[Options],
) -> MotionEvaluation:
    """Evaluate motion segmentation; the first frame of a video does not count.

    Args:
        provider: Tells flow, for those who ask; default: the videos do, as synthetic scenes can.
    """
    named, panels = by_name(makers, "method"), dict[str, list[Panel]]()
    settings = {name: maker.settings for name, maker in named.items()}
    flow = {"provider": "the videos"} if provider is None else provider.fingerprint()

    def measure(name: str, video: MovingVideo, drawn: bool) -> tuple[dict[str, Any], Image.Image | None]:
        scores, (truth, found) = measure_video(video, named[name], provider)
        if not drawn:
            return scores, None
        panels.setdefault(video.name, [truth]).append(found)  # all makers' masks side by side
        return scores, strip(panels[video.name])

    def gather(lines: Lines) -> MotionEvaluation:
        keys, count = ("j", "j_by_frame", "j_unaided"), len(next(iter(lines.values())))
        means = {
            name: [100 * float(np.mean([line[key] for line in some])) for key in keys] for name, some in lines.items()
        }
        numbers = {name: MotionScores(*values) for name, values in means.items()}
        return MotionEvaluation(videos.name, count, len(videos), numbers, settings, flow)

    return evaluate("motion", videos, settings, measure, gather, protocol={"flow": flow}, **options)


def measure_video(
    video: MovingVideo, maker: MaskMaker, provider: FlowProvider | None = None
) -> tuple[dict[str, float], tuple[Panel, Panel]]:
    """Return J of a video, from 0 to 1, by the names of `MotionScores`; and panels of a frame, truth and masks.

    Raises:
        ValueError: A mask is of another size than its frame, or no frame but the first is labelled.
    """
    pairs, panels = [], None
    counted = [number for number in video.numbers if number]
    for number, found in maker(video, flow_teller(video, provider)):
        if number not in counted:
            continue
        truth = video.mask(number)
        if truth.shape != found.shape:
            sizes = ["×".join(map(str, mask.shape)) for mask in (truth, found)]
            raise ValueError(
                f"{video.name}: the mask of frame {number} is {sizes[0]} pixels (height×width), but the frame is "
                f"{sizes[1]}; resize the masks to match"
            )
        pairs.append(both_ways(found, truth))
        if number == counted[len(counted) // 2]:
            frame = video.frame(number)
            named = f"{video.name}, frame {number}"
            panels = (
                (named, motion_masks.overlay_moving(frame, truth == 1)),
                (maker.name, motion_masks.overlay_moving(frame, found)),
            )
    if panels is None:
        raise ValueError(
            f"{video.name} has no masks after the first frame, which is not scored; add some or remove the video"
        )
    scores = np.array(pairs)
    return {
        "j": float(scores.mean(axis=0).max()),
        "j_by_frame": float(scores.max(axis=1).mean()),
        "j_unaided": float(scores[:, 0].mean()),
    }, panels


def both_ways(found: np.ndarray, truth: np.ndarray) -> tuple[float, float]:
    """Return J of a mask (H, W) bool and of its complement; truth is 1, 0, or 255 where nothing counts."""
    known = truth != IGNORE
    return region_similarity(found & known, truth == 1), region_similarity(~found & known, truth == 1)


def motion_table(result: MotionEvaluation) -> Rows:
    rows = [
        [name, f"{each.j:.1f}", f"{each.j_by_frame:.1f}", f"{each.j_unaided:.1f}"]
        for name, each in result.numbers.items()
    ]
    header = ["method", "J (assigned per video)", "J (assigned per frame)", "J (as predicted)"]
    return Rows(f"{result.dataset}, {part(result.videos, result.of, 'videos')}", header, rows)
