"""What an audit looks at, scenes of known motion and videos, and what a network infers from them."""

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.analysis.perturbation import without_gates
from midway_hub.apply.frames import FOLDER_FPS, numbered_pictures
from midway_hub.apply.sources import find_flow_sources
from midway_hub.media.picture_files import read_picture
from midway_hub.media.video import open_video
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.outputs import TensorRecord
from midway_hub.processing.validation import need_finite
from midway_hub.training.data import synthetic
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.pretraining import prediction_error

Step = tuple[int, int]
Latents = dict[Step, tuple[Tensor, ...]]
"""By step, motion latents (B, M, Dm) of every level."""

STEPS: tuple[Step, ...] = ((0, 1), (1, 2), (0, 2))
"""The moments between which motion is known: the two halves of the way, and all of it."""
WHOLE, REVERSED, SAME = (0, 2), (2, 0), (0, 0)
FEWEST_FRAMES = 5  # of a video: three scenes, one that is predicted and two that lend their latents
SECONDS = 0.4  # from the first moment of a video's scene to the last, as in the demo
BATCH = 16


@dataclass(frozen=True)
class Scenes(TensorRecord):
    """Three moments each of B scenes, the second half way between the others."""

    frames: Tensor  # (B, 3, 3, H, W) uint8 RGB, by scene and moment
    others: Tensor | None = None  # the same of scenes that look different and move exactly alike
    motion: Tensor | None = None  # (B, 3, C) float64, the known motion of each of `STEPS`

    def __len__(self) -> int:
        return len(self.frames)

    @property
    def subjects(self) -> Tensor:
        """The frames that are predicted with latents of other scenes."""
        return self.frames if self.others is None else self.others

    @property
    def lenders(self) -> tuple[int, int]:
        """How many scenes before a subject are those whose latents it gets: of the same motion if known, of another."""
        return (len(self) // 3, 2 * (len(self) // 3)) if self.others is None else (0, 1)


# -- synthetic scenes --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Kind:
    """Synthetic scenes that move in one way."""

    name: str
    components: tuple[str, ...]  # of their motion, in pixels; rotation and zoom as seen half a side from the middle
    motion: synthetic.MotionSettings
    objects: int
    measure: Callable[[Tensor], Tensor]  # flow (B, 2, H, W) to the components (B, C)

    def settings(self, size: int, textures: synthetic.TextureSettings) -> synthetic.WorldSettings:
        plain = {"ground_probability": 0, "wall_probability": 0, "tilt": 0, "effects": synthetic.CLEAR}
        count, radius = (self.objects, self.objects), (0.25, 0.4)
        return synthetic.WorldSettings(
            size=(size, size), objects=count, object_radius=radius, textures=textures, motion=self.motion, **plain
        )


def camera_motion(flow: Tensor) -> Tensor:
    """Return how a flat scene's flow (B, 2, H, W) shifts, grows and turns, (B, 4) in pixels, by least squares."""
    flow, (height, width) = flow.double(), flow.shape[-2:]
    x = torch.arange(width, dtype=torch.double) - (width - 1) / 2
    y = (torch.arange(height, dtype=torch.double) - (height - 1) / 2)[:, None]
    around, radius = (x.square() + y.square()).sum(), min(height, width) / 2
    right, down = flow.unbind(1)
    grows = (right * x + down * y).sum(dim=(1, 2)) / around
    turns = (down * x - right * y).sum(dim=(1, 2)) / around
    return torch.stack([right.mean(dim=(1, 2)), down.mean(dim=(1, 2)), radius * grows, radius * turns], dim=1)


def object_motion(flow: Tensor) -> Tensor:
    """Return how far what moves before a still background moves, (B, 2) in pixels, of flow (B, 2, H, W)."""
    moves = (flow.abs().amax(dim=1, keepdim=True) > 0.05).double()
    return (flow.double() * moves).sum(dim=(2, 3)) / moves.sum(dim=(2, 3)).clamp_min(1)


def _moving(**motion: float) -> synthetic.MotionSettings:
    always = {"displacement": (0.05, 0.4), "still_camera": 0.0, "still_object": 0.0}
    return synthetic.STILL.model_copy(update={**always, **motion})


CAMERA = Kind(
    "camera",
    ("shift right", "shift down", "zoom", "turn"),
    _moving(background_shift=0.25, camera_zoom=0.25, camera_roll=15.0),
    0,
    camera_motion,
)
OBJECT = Kind("object", ("object right", "object down"), _moving(object_shift=0.25), 1, object_motion)
KINDS = (CAMERA, OBJECT)


def render_scenes(
    kind: Kind, settings: synthetic.WorldSettings, seeds: Sequence[int], looks: Sequence[int] | None = None
) -> Scenes:
    """Render scenes of a kind; with `looks`, others beside them that look like the scenes of those seeds."""
    if looks is None:
        worlds, others = synthetic.render_moments(settings, seeds, 3, flow=STEPS), None
    else:
        worlds, others = synthetic.render_alike(settings, seeds, looks, 3, flow=STEPS)
    return Scenes(worlds.frames, others, torch.stack([kind.measure(worlds.flow[step][0]) for step in STEPS], dim=1))


# -- videos ------------------------------------------------------------------------------------------------------------


def video_scenes(paths: Sequence[str | Path], count: int, size: int, *, reader: str = "auto") -> Scenes:
    """Read some `count` scenes spread over videos or folders of frames, as squares of `size` pixels from the middle.

    Raises:
        ValueError: Something else than videos, or one of fewer than five frames.
    """
    clips = [source.clip for source in find_flow_sources(paths) if source.clip is not None]
    if not clips:
        raise ValueError("an audit needs videos or folders of frames, got images")
    frames = [frame for clip in clips for frame in _moments(clip, max(1, -(-count // len(clips))), reader)]
    squares = [np.asarray(ImageOps.fit(Image.fromarray(frame), (size, size))) for frame in frames]
    return Scenes(torch.from_numpy(np.stack(squares)).permute(0, 3, 1, 2).unflatten(0, (-1, 3)).contiguous())


def _moments(clip: Path, count: int, reader: str) -> Iterator[np.ndarray]:
    """Yield three frames of each scene of a clip, one scene after the other."""
    if clip.is_dir():
        files = numbered_pictures(clip)
        yield from (read_picture(files[number], "frame") for number in _numbers(clip, len(files), FOLDER_FPS, count))
        return
    with open_video(clip, reader=reader) as video:
        yield from video.get_frames(_numbers(clip, len(video), video.fps, count))


def _numbers(clip: Path, frames: int, fps: float, count: int) -> list[int]:
    if frames < FEWEST_FRAMES:
        raise ValueError(f"{clip} has {frames} frame{'s' * (frames != 1)}; an audit needs at least {FEWEST_FRAMES}")
    step = min(max(1, round(SECONDS * fps / 2)), (frames - 3) // 2)
    starts = np.unique(np.linspace(0, frames - 1 - 2 * step, count).round().astype(int))
    return [int(start) + part * step for start in starts for part in range(3)]


# -- what a network infers ---------------------------------------------------------------------------------------------


class Observer:
    """A network with dynamics, with its gates and with every gate at 1; frames are encoded once for both.

    Args:
        net: In eval mode.
        tell: Called with the number of scenes that were just looked at.
    """

    def __init__(self, net: MidwayNetwork, tell: Callable[[int], None] = lambda scenes: None) -> None:
        self.net, self.levels, self._tell = net, net.config.levels, tell
        self.dynamics: dict[bool, Dynamics] = {net.config.gating: net.dynamics}  # by whether there are gates
        if net.config.gating:
            self.dynamics[False] = without_gates(net).dynamics

    def encoded(self, frames: Tensor) -> tuple[Mapping[int, Tensor], Mapping[int, Tensor]]:
        """Encode frames (B, 3, H, W) uint8 as source frames and as target frames."""
        seen = normalise(frames.to(self.net.device), self.net.image_processor.normalisation).to(self.net.dtype)
        source = self.net.dynamics_tokens(seen, "student")
        return source, source if self.net.config.has_one_encoder else self.net.dynamics_tokens(seen, "teacher")

    def grid(self, frames: Tensor) -> tuple[int, int]:
        patch = self.net.config.patch_size
        return frames.shape[-2] // patch, frames.shape[-1] // patch

    @torch.no_grad()
    def latents(self, frames: Tensor, steps: Sequence[Step] = (*STEPS, REVERSED, SAME)) -> dict[bool, Latents]:
        """Infer the motion between moments of scenes, (B, T, 3, H, W) uint8, with and without gates."""
        parts: dict[bool, dict[Step, list[tuple[Tensor, ...]]]] = {gates: defaultdict(list) for gates in self.dynamics}
        for some in frames.split(BATCH):
            moments = {moment: self.encoded(some[:, moment]) for moment in {m for step in steps for m in step}}
            for gates, dynamics in self.dynamics.items():
                for first, second in steps:
                    motion = dynamics(moments[first][0], moments[second][1], self.grid(some))
                    for number, found in zip(self.levels, motion.latents, strict=True):
                        need_finite(found, f"motion latents of level {number}")
                    parts[gates][first, second].append(tuple(level.float().cpu() for level in motion.latents))
            self._tell(len(some))
        return {
            gates: {step: tuple(map(torch.cat, zip(*each, strict=True))) for step, each in found.items()}
            for gates, found in parts.items()
        }

    def swaps(self, scenes: Scenes, latents: Mapping[bool, Latents]) -> dict[bool, list[dict[str, Tensor]]]:
        """Predict frames with their own latents, and with those of other scenes (`Scenes.lenders`).

        Returns:
            With and without gates, for every level by name, (B,) each: the errors 2 - 2·cos of predictions with `own`,
            `lent` and a `stranger`'s latents, of predicting that `nothing moves`, and of a `still` pair, the source
            frame twice; and how far predictions with `lent` latents, and with a `stranger`'s, are from the frame that
            the lent ones were inferred from, `to lender`.
        """
        lend, strange = scenes.lenders
        found: dict[bool, list[list[dict[str, Tensor]]]] = {g: [[] for _ in self.levels] for g in self.dynamics}
        lenders = scenes.frames[:, 2].roll(lend, 0)
        for start in range(0, len(scenes), BATCH):
            some = slice(start, start + BATCH)
            frames = (scenes.subjects[some, 0], scenes.subjects[some, 2], lenders[some])
            for gates, dynamics in self.dynamics.items():
                lent, other = (
                    tuple(
                        level.roll(by, 0)[some].to(self.net.device, self.net.dtype) for level in latents[gates][WHOLE]
                    )
                    for by in (lend, strange)
                )
                for level, numbers in zip(found[gates], self._swap(dynamics, frames, lent, other), strict=True):
                    level.append(numbers)
            self._tell(len(frames[0]))
        return {
            gates: [{name: torch.cat([part[name] for part in parts]) for name in parts[0]} for parts in levels]
            for gates, levels in found.items()
        }

    @torch.no_grad()
    def _swap(
        self, dynamics: Dynamics, frames: Sequence[Tensor], lent: tuple[Tensor, ...], strange: tuple[Tensor, ...]
    ) -> Iterator[dict[str, Tensor]]:
        """Yield the numbers of a level; frames are source, target, and the lender's target."""
        (source, still), (_, target), (_, lenders) = map(self.encoded, frames)
        own, itself = (dynamics(source, seen, self.grid(frames[0])).predicted for seen in (target, still))
        with_lent, with_strange = (dynamics.predict(source, each, self.grid(frames[0])) for each in (lent, strange))
        for number, level in enumerate(self.levels):
            pairs = {
                "own": (own[number], target[level]),
                "lent": (with_lent[number], target[level]),
                "stranger": (with_strange[number], target[level]),
                "nothing moves": (still[level], target[level]),
                "still": (itself[number], still[level]),
                "lent to lender": (with_lent[number], lenders[level]),
                "stranger to lender": (with_strange[number], lenders[level]),
            }
            errors = {name: prediction_error(*pair) for name, pair in pairs.items()}
            need_finite(torch.stack([*errors.values()]), "a prediction's error")
            yield {name: values.cpu().double() for name, values in errors.items()}
