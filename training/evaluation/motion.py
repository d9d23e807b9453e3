"""Evaluation of motion segmentation by region similarity J, the IoU of the masks (Guess What Moves, section 4)."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Any, Protocol, Unpack

import numpy as np
import torch
from PIL import Image

from midway_hub.inference.masks.drawing import overlay_moving
from midway_hub.inference.moving.function import SectionSegmentation
from midway_hub.inference.moving.options import MovingOptions
from midway_hub.media.drawing import strip
from midway_hub.media.inputs import open_clip
from midway_hub.media.labels import IGNORE
from midway_hub.models.network import MidwayNetwork
from midway_hub.tracking.moving.by_features import otsu_threshold
from midway_hub.tracking.moving.explained_flow import FlowBetween
from midway_hub.training.data.flow_provider import FlowProvider
from midway_hub.training.data.synthetic import WorldSettings
from midway_hub.training.data.synthetic.scenes import Worlds, correspondence
from midway_hub.training.data.synthetic.settings import PLANES
from midway_hub.training.data.synthetic.surfaces import find_photographs
from midway_hub.training.evaluation.labelled_videos import MOVING, SequenceSet
from midway_hub.training.evaluation.loop import Dataset, Lines, Options, Rows, by_name, evaluate, network_settings, part
from midway_hub.training.evaluation.propagation_scores import region_similarity

FRAME_RATE = 2  # frames per unit of time of a synthetic scene, as in training

Panel = tuple[str, Image.Image]  # caption and image


# -- videos ------------------------------------------------------------------------------------------------------------


class MovingVideo(Protocol):
    """A video with ground-truth motion masks for some of its frames."""

    @property
    def name(self) -> str: ...

    @property
    def numbers(self) -> Sequence[int]:
        """Indices of the frames that have a mask."""

    def __len__(self) -> int: ...

    def frame(self, number: int) -> np.ndarray:
        """Return a frame, (H, W, 3) uint8 RGB."""

    def mask(self, number: int) -> np.ndarray:
        """Return a frame's mask, (H, W) uint8: 1 moving, 0 static, 255 ignored."""


MovingVideos = Dataset[MovingVideo]


class SyntheticVideo:
    """A `MovingVideo` rendered from one synthetic scene. Its masks mark the scene's objects."""

    def __init__(self, settings: WorldSettings, seed: int, frames: int) -> None:
        self.name = f"world {seed}"
        self.numbers = range(frames)
        self._scene = Worlds(settings, [seed], torch.device("cpu"))

    def __len__(self) -> int:
        return len(self.numbers)

    @cached_property
    def _moments(self) -> list[Any]:
        """The state of the scene at every frame."""
        return [self._scene.moment(number / FRAME_RATE) for number in self.numbers]

    def frame(self, number: int) -> np.ndarray:
        rendered = self._scene.frame(number, self._moments[number], last=FRAME_RATE)
        return np.ascontiguousarray(rendered[0].permute(1, 2, 0).numpy())

    def mask(self, number: int) -> np.ndarray:
        # The first labels are those of the background planes, and all later ones are objects.
        return (self._moments[number].labels()[0] >= len(PLANES)).numpy().astype(np.uint8)

    def flow(self, first: int, second: int) -> np.ndarray:
        """Return the exact flow (2, H, W) in pixels between two frames, including that of occluded pixels."""
        return correspondence(self._moments[first], self._moments[second])[0][0].numpy()


class WorldVideos:
    """A dataset of synthetic clips, which are rendered on access.

    Args:
        seeds: One per clip. `held_out_seeds` returns seeds that are never used in training.
        frames: Number of frames per clip.
    """

    name = "world"

    def __init__(self, settings: WorldSettings, seeds: Sequence[int], *, frames: int = 6) -> None:
        self.settings = settings
        self.seeds = seeds
        self.frames = frames

    def __len__(self) -> int:
        return len(self.seeds)

    def __getitem__(self, index: int) -> SyntheticVideo:
        return SyntheticVideo(self.settings, int(self.seeds[index]), self.frames)

    def item_files(self, index: int) -> list[Path]:
        """Return the photographs that any item may show."""
        return find_photographs(self.settings.textures.photographs)

    def missing(self) -> list[str]:
        return []

    def fingerprint(self) -> dict[str, Any]:
        seeds = [int(self.seeds[0]), len(self.seeds)] if len(self.seeds) else []
        return {
            "worlds": self.settings.model_dump(mode="json"),
            "seeds": seeds,
            "frames": self.frames,
            "rate": FRAME_RATE,
        }


def open_moving_videos(name: str, root: Path) -> SequenceSet:
    """Open the motion segmentation dataset `name` in the folder `root`.

    Raises:
        ValueError: The name is unknown.
    """
    if name not in MOVING:
        raise ValueError(f"unknown dataset {name!r}; choose from: world, {', '.join(MOVING)}")
    return MOVING[name](root)


def flow_teller(video: MovingVideo, provider: FlowProvider | None) -> FlowBetween:
    """Return a function that maps two frame indices of a video to the flow (2, H, W) between them.

    Args:
        provider: Estimates the flow. With None, the ground truth of a synthetic video is used; for any other video,
            the returned function then raises a ValueError.
    """

    @cache
    def load(number: int) -> torch.Tensor:
        return torch.from_numpy(video.frame(number)).permute(2, 0, 1)[None].contiguous()

    def flow_between(first: int, second: int) -> np.ndarray:
        if provider is not None:
            names = [(f"{video.name}/{first}", f"{video.name}/{second}")]
            return provider(load(first), load(second), names=names)[0].cpu().numpy()
        if not isinstance(video, SyntheticVideo):
            raise ValueError(
                f"{video.name} has no ground-truth flow; choose an estimator, e.g. --flow dis or --flow raft_small"
            )
        return video.flow(first, second)

    return flow_between


# -- methods -----------------------------------------------------------------------------------------------------------


class MaskMaker(Protocol):
    """A motion segmentation method."""

    name: str  # in tables
    settings: dict[str, Any]  # everything that its masks depend on; JSON-serialisable

    def __call__(self, video: MovingVideo, flow: FlowBetween) -> Iterator[tuple[int, np.ndarray]]:
        """Yield the index and the predicted mask (H, W) bool of every frame that has ground truth."""
        ...


class RegressedMasks:
    """Masks as `midway-hub segment-motion` makes them by default, from a network's features and its own flow estimator.

    Args:
        short_side: Short side of the network's input in pixels; default: the command's.
    """

    def __init__(
        self, net: MidwayNetwork, estimator: MidwayNetwork, *, name: str, short_side: int | None = None
    ) -> None:
        self.net = net
        self.name = name
        self._estimator = estimator
        self._options = MovingOptions(size=short_side)
        self.settings = {
            "kind": "background subtraction, or regression from features to motion saliency",
            "short_side": short_side,
            "flow": network_settings(estimator),
            **network_settings(net),
        }

    def __call__(self, video: MovingVideo, flow: FlowBetween) -> Iterator[tuple[int, np.ndarray]]:
        clip = open_clip([video.frame(index) for index in range(len(video))])
        segmentation = SectionSegmentation(self.net, self._estimator, clip, self._options)
        return ((index, mask) for index, (_, mask) in enumerate(segmentation.masks()) if index in video.numbers)


class ThresholdedFlow:
    """Baseline that thresholds the flow magnitude of each frame with Otsu's method.

    Args:
        relative: Subtract the median flow first, which removes much of the camera's motion.
    """

    def __init__(self, *, relative: bool = False) -> None:
        self._relative = relative
        self.name = "flow less its median, thresholded" if relative else "flow, thresholded"
        self.settings = {"kind": "Otsu's threshold", "relative": relative}

    def __call__(self, video: MovingVideo, flow: FlowBetween) -> Iterator[tuple[int, np.ndarray]]:
        for index in video.numbers:
            neighbour = index + 1 if index + 1 < len(video) else index - 1
            vectors = flow(index, neighbour)
            if self._relative:
                vectors = vectors - np.nanmedian(vectors, axis=(1, 2), keepdims=True)
            magnitude = np.hypot(*np.nan_to_num(vectors))
            yield index, magnitude > otsu_threshold(magnitude)


# -- evaluation --------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class MotionScores:
    """J of one method in percent, averaged over videos.

    A method splits a frame into two segments. The scores differ in how it is decided which of them is the object.
    """

    j: float  # the better assignment is chosen once per video
    j_by_frame: float  # the better assignment is chosen in every frame, as in the paper
    j_unaided: float  # the method's own assignment


@dataclass(frozen=True)
class MotionEvaluation:
    """Results of `evaluate_motion`."""

    dataset: str
    videos: int  # number of evaluated videos
    of: int  # number of videos in the dataset
    numbers: dict[str, MotionScores]  # by method
    settings: dict[str, dict[str, Any]]  # by method
    flow: dict[str, Any]  # description of the flow's source


def evaluate_motion(
    videos: MovingVideos,
    makers: Sequence[MaskMaker],
    *,
    provider: FlowProvider | None = None,
    **options: Unpack[Options],
) -> MotionEvaluation:
    """Evaluate motion segmentation methods. The first frame of a video is not scored.

    Args:
        provider: Estimates flow for the methods that need it; default: the ground truth of synthetic videos.
    """
    methods = by_name(makers, "method")
    panels: dict[str, list[Panel]] = {}
    settings = {name: method.settings for name, method in methods.items()}
    flow_source = {"provider": "the videos"} if provider is None else provider.fingerprint()

    def measure(name: str, video: MovingVideo, draw: bool) -> tuple[dict[str, Any], Image.Image | None]:
        scores, (truth_panel, prediction_panel) = measure_video(video, methods[name], provider)
        if not draw:
            return scores, None
        # A video has one preview, to which each method adds its panel.
        panels.setdefault(video.name, [truth_panel]).append(prediction_panel)
        return scores, strip(panels[video.name])

    def gather(lines: Lines) -> MotionEvaluation:
        scores = {}
        for name, method_lines in lines.items():
            means = {
                key: 100 * float(np.mean([line[key] for line in method_lines]))
                for key in ("j", "j_by_frame", "j_unaided")
            }
            scores[name] = MotionScores(**means)

        num_videos = len(next(iter(lines.values())))
        return MotionEvaluation(
            dataset=videos.name, videos=num_videos, of=len(videos), numbers=scores, settings=settings, flow=flow_source
        )

    return evaluate("motion", videos, settings, measure, gather, protocol={"flow": flow_source}, **options)


def measure_video(
    video: MovingVideo, maker: MaskMaker, provider: FlowProvider | None = None
) -> tuple[dict[str, float], tuple[Panel, Panel]]:
    """Evaluate one method on one video.

    Returns:
        The fields of `MotionScores`, from 0 to 1; and two panels that show the true and the predicted mask on the
        middle one of the scored frames.

    Raises:
        ValueError: A mask does not have the size of its frame, or only the first frame has a mask.
    """
    frame_scores = []
    panels = None
    scored_indices = [index for index in video.numbers if index]  # all but frame 0
    for index, predicted in maker(video, flow_teller(video, provider)):
        if index not in scored_indices:
            continue
        truth = video.mask(index)
        if truth.shape != predicted.shape:
            sizes = ["×".join(map(str, mask.shape)) for mask in (truth, predicted)]
            raise ValueError(
                f"{video.name}: the mask of frame {index} is {sizes[0]} pixels (height×width), but the frame is "
                f"{sizes[1]}; resize the masks to match"
            )
        frame_scores.append(score_assignments(predicted, truth))

        if index == scored_indices[len(scored_indices) // 2]:
            frame = video.frame(index)
            caption = f"{video.name}, frame {index}"
            panels = (
                (caption, overlay_moving(frame, truth == 1)),
                (maker.name, overlay_moving(frame, predicted)),
            )
    if panels is None:
        raise ValueError(
            f"{video.name} has no masks after the first frame, which is not scored; add some or remove the video"
        )

    scores = np.array(frame_scores)  # (frames, 2): as predicted, and inverted
    metrics = {
        "j": float(scores.mean(axis=0).max()),
        "j_by_frame": float(scores.max(axis=1).mean()),
        "j_unaided": float(scores[:, 0].mean()),
    }
    return metrics, panels


def score_assignments(found: np.ndarray, truth: np.ndarray) -> tuple[float, float]:
    """Return J of a predicted mask and J of its complement.

    Args:
        found: Predicted mask (H, W), bool.
        truth: (H, W): 1 moving, 0 static, 255 ignored.
    """
    labelled = truth != IGNORE
    return region_similarity(found & labelled, truth == 1), region_similarity(~found & labelled, truth == 1)


def motion_table(result: MotionEvaluation) -> Rows:
    """Return a table with the three variants of J, one row per method."""
    rows = [
        [name, f"{scores.j:.1f}", f"{scores.j_by_frame:.1f}", f"{scores.j_unaided:.1f}"]
        for name, scores in result.numbers.items()
    ]
    header = ["method", "J (assigned per video)", "J (assigned per frame)", "J (as predicted)"]
    return Rows(f"{result.dataset}, {part(result.videos, result.of, 'videos')}", header, rows)
