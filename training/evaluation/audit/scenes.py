"""The data of an audit, synthetic scenes with known motion and video clips, and running a network on it.

A scene has three frames. In the transfer test, the last frame of a scene, the *subject*, is predicted from its first
frame with the motion latents of two other scenes. The *donor* moves exactly like the subject but looks different, and
the *control* moves differently. In videos the motion is unknown, so both are simply other moments. Stored results call
the donor's latents `lent`, and the control `stranger`.
"""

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
from midway_hub.media.picture_files import read_picture
from midway_hub.media.sources import find_flow_sources
from midway_hub.media.video import open_video
from midway_hub.media.video.images import FOLDER_FPS, numbered_pictures
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.outputs import TensorRecord
from midway_hub.processing.validation import need_finite
from midway_hub.training.data import synthetic
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.evaluation.pretraining import prediction_error

Step = tuple[int, int]
"""Indices of the source frame and the target frame within a scene."""
Latents = dict[Step, tuple[Tensor, ...]]
"""For each step, the motion latents (B, M, Dm) of every level."""

STEPS: tuple[Step, ...] = ((0, 1), (1, 2), (0, 2))
"""The steps with ground-truth motion: the two half steps, then the full step."""
FULL_STEP = (0, 2)
REVERSED_STEP = (2, 0)
STATIC_STEP = (0, 0)

MIN_VIDEO_FRAMES = 5  # enough for three scenes: subject, donor and control
SCENE_SECONDS = 0.4  # from the first to the last frame of a video scene, as in the demo
BATCH_SIZE = 16  # scenes


@dataclass(frozen=True)
class Scenes(TensorRecord):
    """B scenes of three evenly spaced frames each."""

    frames: Tensor  # (B, 3, 3, H, W) uint8: scene, frame, RGB
    others: Tensor | None = None  # same shape: scenes with exactly the same motion but another appearance
    motion: Tensor | None = None  # (B, 3, C) float64, the ground-truth motion of each of `STEPS`

    def __len__(self) -> int:
        return len(self.frames)

    @property
    def subjects(self) -> Tensor:
        """The scenes that the transfer test predicts, (B, 3, 3, H, W)."""
        return self.frames if self.others is None else self.others

    @property
    def donor_offsets(self) -> tuple[int, int]:
        """Offsets (d, c): the donor of `subjects[i]` is `frames[i - d]`, and its control is `frames[i - c]`."""
        return (len(self) // 3, 2 * (len(self) // 3)) if self.others is None else (0, 1)


# -- synthetic scenes --------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class SceneKind:
    """A family of synthetic scenes with one type of motion."""

    name: str
    components: tuple[str, ...]  # names of the C motion parameters that the linear probe regresses
    motion: synthetic.MotionSettings
    objects: int  # number of objects per scene
    measure: Callable[[Tensor], Tensor]  # maps flow (B, 2, H, W) to the components (B, C), in pixels

    def settings(self, size: int, textures: synthetic.TextureSettings) -> synthetic.WorldSettings:
        """Return the renderer's settings for square frames of `size` pixels, with a flat background and no effects."""
        return synthetic.WorldSettings(
            size=(size, size),
            objects=(self.objects, self.objects),
            object_radius=(0.25, 0.4),
            textures=textures,
            motion=self.motion,
            ground_probability=0,
            wall_probability=0,
            tilt=0,
            effects=synthetic.CLEAR,
        )


def camera_motion(flow: Tensor) -> Tensor:
    """Fit a similarity transform to the flow (B, 2, H, W) of a flat scene, by least squares.

    Returns:
        (B, 4) in pixels: shift right, shift down, zoom and rotation. The last two are given as the displacement that
        they cause at half the shorter side from the centre.
    """
    height, width = flow.shape[-2:]
    flow = flow.double()

    # In coordinates relative to the centre, the four components are orthogonal, so each is a projection.
    x = torch.arange(width, dtype=torch.double) - (width - 1) / 2
    y = (torch.arange(height, dtype=torch.double) - (height - 1) / 2)[:, None]
    squared_norm = (x.square() + y.square()).sum()
    radius = min(height, width) / 2
    u, v = flow.unbind(1)
    zoom = (u * x + v * y).sum(dim=(1, 2)) / squared_norm
    rotation = (v * x - u * y).sum(dim=(1, 2)) / squared_norm
    return torch.stack([u.mean(dim=(1, 2)), v.mean(dim=(1, 2)), radius * zoom, radius * rotation], dim=1)


def object_motion(flow: Tensor) -> Tensor:
    """Return the mean displacement (B, 2) in pixels of an object on a static background, from flow (B, 2, H, W)."""
    moving = (flow.abs().amax(dim=1, keepdim=True) > 0.05).double()
    return (flow.double() * moving).sum(dim=(2, 3)) / moving.sum(dim=(2, 3)).clamp_min(1)


def _motion_settings(**motion: float) -> synthetic.MotionSettings:
    """Return settings in which only the given types of motion occur, and occur in every scene."""
    common = {"displacement": (0.05, 0.4), "still_camera": 0.0, "still_object": 0.0}
    return synthetic.STILL.model_copy(update={**common, **motion})


CAMERA = SceneKind(
    name="camera",
    components=("shift right", "shift down", "zoom", "turn"),
    motion=_motion_settings(background_shift=0.25, camera_zoom=0.25, camera_roll=15.0),
    objects=0,
    measure=camera_motion,
)
OBJECT = SceneKind(
    name="object",
    components=("object right", "object down"),
    motion=_motion_settings(object_shift=0.25),
    objects=1,
    measure=object_motion,
)
SCENE_KINDS = (CAMERA, OBJECT)


def render_scenes(
    kind: SceneKind, settings: synthetic.WorldSettings, seeds: Sequence[int], looks: Sequence[int] | None = None
) -> Scenes:
    """Render one scene per seed, with its ground-truth motion.

    Args:
        looks: One further seed per scene. If given, `Scenes.others` is rendered too, with the motion of `seeds` and the
            appearance of these seeds.
    """
    if looks is None:
        rendered = synthetic.render_moments(settings, seeds, 3, flow=STEPS)
        others = None
    else:
        rendered, others = synthetic.render_alike(settings, seeds, looks, 3, flow=STEPS)
    motion = torch.stack([kind.measure(rendered.flow[step][0]) for step in STEPS], dim=1)
    return Scenes(frames=rendered.frames, others=others, motion=motion)


# -- videos ------------------------------------------------------------------------------------------------------------


def video_scenes(paths: Sequence[str | Path], count: int, size: int, *, reader: str = "auto") -> Scenes:
    """Read about `count` scenes, spread evenly over videos or folders of frames.

    Args:
        size: Frames are centre-cropped and resized to a square of this many pixels.

    Raises:
        ValueError: The paths contain no video or folder of frames, or one has fewer than five frames.
    """
    clips = [source.clip for source in find_flow_sources(paths) if source.clip is not None]
    if not clips:
        raise ValueError("an audit needs videos or folders of frames, got images")

    scenes_per_clip = max(1, -(-count // len(clips)))  # rounded up
    frames = [frame for clip in clips for frame in _read_frames(clip, scenes_per_clip, reader)]
    squares = [np.asarray(ImageOps.fit(Image.fromarray(frame), (size, size))) for frame in frames]
    return Scenes(torch.from_numpy(np.stack(squares)).permute(0, 3, 1, 2).unflatten(0, (-1, 3)).contiguous())


def _read_frames(clip: Path, num_scenes: int, reader: str) -> Iterator[np.ndarray]:
    """Yield the three frames of each scene of a clip, scene by scene."""
    if clip.is_dir():
        files = numbered_pictures(clip)
        for index in _frame_indices(clip, len(files), FOLDER_FPS, num_scenes):
            yield read_picture(files[index], "frame")
        return
    with open_video(clip, reader=reader) as video:
        yield from video.get_frames(_frame_indices(clip, len(video), video.fps, num_scenes))


def _frame_indices(clip: Path, num_frames: int, fps: float, num_scenes: int) -> list[int]:
    """Return three frame indices for each of at most `num_scenes` distinct, evenly spaced scenes."""
    if num_frames < MIN_VIDEO_FRAMES:
        raise ValueError(
            f"{clip} has {num_frames} frame{'s' * (num_frames != 1)}; an audit needs at least {MIN_VIDEO_FRAMES}"
        )
    # In a short clip, the stride shrinks so that three scenes still fit.
    stride = min(max(1, round(SCENE_SECONDS * fps / 2)), (num_frames - 3) // 2)
    starts = np.unique(np.linspace(0, num_frames - 1 - 2 * stride, num_scenes).round().astype(int))
    return [int(start) + position * stride for start in starts for position in range(3)]


# -- inference ---------------------------------------------------------------------------------------------------------


class DynamicsRunner:
    """Runs a network's dynamics on scenes, with its gates and with every gate set to 1.

    Results are keyed by whether gates were used; a network without gating units has only the key False. The encoder's
    tokens are shared between the two variants.

    Args:
        net: A network with dynamics, in eval mode.
        tell: Progress callback, called with the number of scenes in each finished batch.
    """

    def __init__(self, net: MidwayNetwork, tell: Callable[[int], None] = lambda scenes: None) -> None:
        self.net = net
        self.levels = net.config.levels
        self._on_batch = tell
        self.dynamics: dict[bool, Dynamics] = {net.config.gating: net.dynamics}
        if net.config.gating:
            self.dynamics[False] = without_gates(net).dynamics

    def encode(self, frames: Tensor) -> tuple[Mapping[int, Tensor], Mapping[int, Tensor]]:
        """Encode frames (B, 3, H, W) uint8.

        Returns:
            Tokens by encoder block: the student's, for use as a source, and the teacher's, for use as a target.
        """
        inputs = normalise(frames.to(self.net.device), self.net.image_processor.normalisation).to(self.net.dtype)
        student = self.net.dynamics_tokens(inputs, "student")
        teacher = student if self.net.config.has_one_encoder else self.net.dynamics_tokens(inputs, "teacher")
        return student, teacher

    def grid(self, frames: Tensor) -> tuple[int, int]:
        """Return the patch grid (h, w) of frames (..., H, W)."""
        patch_size = self.net.config.patch_size
        return frames.shape[-2] // patch_size, frames.shape[-1] // patch_size

    @torch.no_grad()
    def infer_latents(
        self, frames: Tensor, steps: Sequence[Step] = (*STEPS, REVERSED_STEP, STATIC_STEP)
    ) -> dict[bool, Latents]:
        """Infer the motion latents of the given steps, for scenes (B, T, 3, H, W) uint8.

        Returns:
            Latents with and without gates, as float32 on the CPU.

        Raises:
            ValueError: The latents are not finite.
        """
        # Indexed by gates, step, batch and level
        collected: dict[bool, dict[Step, list[tuple[Tensor, ...]]]] = {
            gates: defaultdict(list) for gates in self.dynamics
        }
        frame_indices = {index for step in steps for index in step}
        for batch in frames.split(BATCH_SIZE):
            tokens = {index: self.encode(batch[:, index]) for index in frame_indices}
            for gates, dynamics in self.dynamics.items():
                for first, second in steps:
                    source, _ = tokens[first]
                    _, target = tokens[second]
                    motion = dynamics(source, target, self.grid(batch))
                    for level, latents in zip(self.levels, motion.latents, strict=True):
                        need_finite(latents, f"motion latents of level {level}")
                    collected[gates][first, second].append(tuple(latents.float().cpu() for latents in motion.latents))
            self._on_batch(len(batch))

        # Concatenate the batches of every level.
        return {
            gates: {step: tuple(map(torch.cat, zip(*batches, strict=True))) for step, batches in by_step.items()}
            for gates, by_step in collected.items()
        }

    def transfer_errors(self, scenes: Scenes, latents: Mapping[bool, Latents]) -> dict[bool, list[dict[str, Tensor]]]:
        """Predict the target of every subject with its own latents, the donor's and the control's.

        Args:
            latents: The result of `infer_latents` for `scenes.frames`.

        Returns:
            With and without gates, one dict per level of prediction errors 2 - 2·cos, each (B,):

            - `own`, `lent`, `stranger`: with the subject's, the donor's and the control's latents.
            - `nothing moves`: with the features of the source frame as the prediction.
            - `still`: of a static pair, which is the source frame twice.
            - `lent to lender`, `stranger to lender`: as `lent` and `stranger`, but against the donor's target.
        """
        donor_offset, control_offset = scenes.donor_offsets
        donor_targets = scenes.frames[:, 2].roll(donor_offset, 0)

        def transferred(gates: bool, offset: int, rows: slice) -> tuple[Tensor, ...]:
            """Return, per level, the latents of the scenes `offset` positions before the given rows."""
            full_step = latents[gates][FULL_STEP]
            return tuple(level.roll(offset, 0)[rows].to(self.net.device, self.net.dtype) for level in full_step)

        # Indexed by gates, level, batch and name
        collected: dict[bool, list[list[dict[str, Tensor]]]] = {
            gates: [[] for _ in self.levels] for gates in self.dynamics
        }
        for start in range(0, len(scenes), BATCH_SIZE):
            rows = slice(start, start + BATCH_SIZE)
            frames = (scenes.subjects[rows, 0], scenes.subjects[rows, 2], donor_targets[rows])
            for gates, dynamics in self.dynamics.items():
                donor_latents = transferred(gates, donor_offset, rows)
                control_latents = transferred(gates, control_offset, rows)
                level_errors = self._batch_errors(dynamics, frames, donor_latents, control_latents)
                for batches, errors in zip(collected[gates], level_errors, strict=True):
                    batches.append(errors)
            self._on_batch(len(frames[0]))

        return {gates: [_concatenate(batches) for batches in levels] for gates, levels in collected.items()}

    @torch.no_grad()
    def _batch_errors(
        self,
        dynamics: Dynamics,
        frames: Sequence[Tensor],
        donor_latents: tuple[Tensor, ...],
        control_latents: tuple[Tensor, ...],
    ) -> Iterator[dict[str, Tensor]]:
        """Yield the errors of one batch, level by level. `frames` are the source, the target and the donor's target."""
        source, static_target = self.encode(frames[0])
        _, target = self.encode(frames[1])
        _, donor_target = self.encode(frames[2])
        grid = self.grid(frames[0])

        own_prediction = dynamics(source, target, grid).predicted
        static_prediction = dynamics(source, static_target, grid).predicted
        donor_prediction = dynamics.predict(source, donor_latents, grid)
        control_prediction = dynamics.predict(source, control_latents, grid)

        # Predictions are indexed by the level's position, and tokens by its encoder block.
        target, static_target, donor_target = (
            self.net.prediction_targets(tokens, grid) for tokens in (target, static_target, donor_target)
        )
        for index, level in enumerate(self.levels):
            pairs = {
                "own": (own_prediction[index], target[level]),
                "lent": (donor_prediction[index], target[level]),
                "stranger": (control_prediction[index], target[level]),
                "nothing moves": (static_target[level], target[level]),
                "still": (static_prediction[index], static_target[level]),
                "lent to lender": (donor_prediction[index], donor_target[level]),
                "stranger to lender": (control_prediction[index], donor_target[level]),
            }
            errors = {name: prediction_error(*pair) for name, pair in pairs.items()}
            need_finite(torch.stack([*errors.values()]), "a prediction's error")
            yield {name: values.cpu().double() for name, values in errors.items()}


def _concatenate(batches: Sequence[Mapping[str, Tensor]]) -> dict[str, Tensor]:
    return {name: torch.cat([batch[name] for batch in batches]) for name in batches[0]}
