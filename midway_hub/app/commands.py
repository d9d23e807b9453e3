"""The command lines that compute, for a whole clip, what the web app shows of a part of it.

Each function returns a list of lines, which is empty if the command does not take the clip's kind of input.
"""

import shlex
from collections.abc import Iterable, Sequence

import numpy as np

from midway_hub.app import figures
from midway_hub.app.clips import Clip, VideoClip
from midway_hub.app.figures import Place
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.tracking.object_prompts import Prompt


def segment(clip: Clip, model: str, classes: ClassSelection) -> list[str]:
    names = classes if isinstance(classes, str) else ",".join(classes or ())
    return [_line("segment", clip, model, ["--classes", names] if names else [])]


def flow(clip: Clip, model: str, gap: int, *, bidirectional: bool = False) -> list[str]:
    return [_line("flow", clip, model, [*_every(gap), *(["--bidirectional"] if bidirectional else [])])]


def track(clip: Clip, model: str, frame: int, points: Sequence[Place] = (), method: str | None = None) -> list[str]:
    """Track points of a frame in both directions; without points, a grid."""
    if not isinstance(clip, VideoClip):
        return []
    options = ["--points", ";".join(_coordinates(figures.to_pixels(points, clip.own_size)))] if points else []
    return [_line("track", clip, model, [*options, *_starting_at(frame), *(["--method", method] if method else [])])]


def propagate(clip: Clip, model: str, frame: int, prompts: Sequence[Prompt]) -> list[str]:
    """Follow objects in both directions; the clicks of the `prompts` are in pixels of `clip.size`."""
    if not isinstance(clip, VideoClip):
        return []
    scale = np.divide(clip.own_size, clip.size)
    options = []
    for prompt in prompts:
        clicks = _coordinates(np.asarray(prompt.points) * scale)
        if prompt.exclude is not None:
            clicks += [f"not {point}" for point in _coordinates(np.asarray(prompt.exclude) * scale)]
        options += ["--points", ";".join(clicks)]
    return [_line("propagate", clip, model, [*options, *_starting_at(frame)])]


def motion(clip: Clip, model: str, gap: int) -> list[str]:
    if not isinstance(clip, VideoClip):
        return []
    options = ["--size", str(figures.INPUT_SIDE), *_every(gap)]
    return [_line("motion", clip, model, [*options, "-o", "motion.npy"]), _line("trajectories", clip, model, options)]


def perturb(clip: Clip, model: str, frames: tuple[int, int], point: Place) -> list[str]:
    pair = ["--pair", f"{frames[0]},{frames[1]}"] if isinstance(clip, VideoClip) else []
    return [_line("perturb", clip, model, [*pair, "--at", *_coordinates(figures.to_pixels([point], clip.own_size))])]


def pca(clip: Clip, model: str) -> list[str]:
    return [_line("pca", clip, model, [])]


def live(clip: Clip, model: str) -> list[str]:
    """Play a video like a camera, and record the view. The command cannot stretch the contrast."""
    if not isinstance(clip, VideoClip) or clip.stretched:
        return []
    return [_line("live", clip, model, ["--headless"])]


def _line(command: str, clip: Clip, model: str, options: Sequence[str]) -> str:
    # The shell's quotes do not keep a name from being read as an option or as a home folder.
    inputs = [f"./{name}" if name.startswith(("-", "~")) else name for name in clip.files]
    stretch = ["--stretch"] if clip.stretched else []
    return shlex.join(["midway-hub", command, *inputs, "--model", model, *options, *stretch])


def _coordinates(points: Iterable[np.ndarray]) -> list[str]:
    return [f"{x:.0f},{y:.0f}" for x, y in points]


def _every(gap: int) -> list[str]:
    return ["--every", str(gap)] if gap > 1 else []


def _starting_at(frame: int) -> list[str]:
    return ["--query-frame", str(frame), "--backward"] if frame else []
