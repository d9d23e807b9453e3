"""The data of an audit: synthetic scenes with known motion, and video clips.

A scene has three frames. In the transfer test, the last frame of a scene, the *subject*, is predicted from its first
frame with the motion latents of two other scenes. The *donor* moves exactly like the subject but looks different, and
the *control* moves differently. In videos the motion is unknown, so both are simply other moments. Stored results call
the donor's latents `lent`, and the control `stranger`.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor

from midway_hub.media.picture_files import read_picture
from midway_hub.media.sources import PAIRS, find_clips
from midway_hub.media.video import open_video
from midway_hub.media.video.images import FOLDER_FPS, numbered_pictures
from midway_hub.models.outputs import TensorRecord
from midway_hub.training.data import synthetic

Step = tuple[int, int]
"""Indices of the source frame and the target frame within a scene."""

STEPS: tuple[Step, ...] = ((0, 1), (1, 2), (0, 2))
"""The steps with ground-truth motion: the two half steps, then the full step."""
FULL_STEP = (0, 2)
REVERSED_STEP = (2, 0)
STATIC_STEP = (0, 0)

MIN_VIDEO_FRAMES = 5  # enough for three scenes: subject, donor and control
SCENE_SECONDS = 0.4  # from the first to the last frame of a video scene, as in the demo


@dataclass(frozen=True)
class Scenes(TensorRecord):
    """B scenes of three evenly spaced frames each."""

    frames: Tensor  # (B, 3, 3, H, W) uint8: scene, frame, RGB
    others: Tensor | None = None  # same shape: scenes with exactly the same motion but another appearance
    motion: Tensor | None = None  # (B, 3, C) float64, the ground-truth motion of each of `STEPS`

    def __len__(self) -> int:
        return len(self.frames)

    def transfer_frames(self) -> Tensor:
        """Return the first and last frames (B, 6, 3, H, W) of each subject, of its donor and of its control."""
        subjects = self.frames if self.others is None else self.others
        offsets = (len(self) // 3, 2 * (len(self) // 3)) if self.others is None else (0, 1)
        scenes = (subjects, *(self.frames.roll(offset, 0) for offset in offsets))
        return torch.cat([frames[:, FULL_STEP] for frames in scenes], dim=1)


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
    clips = [source.paths[0] for source in find_clips(paths, PAIRS).items if source.kind == "video"]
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
