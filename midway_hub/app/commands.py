"""The settings of the web app, and the command lines that compute for a whole clip what it shows of a part."""

import hashlib
import shlex
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple

import numpy as np

from midway_hub.app import excerpts
from midway_hub.app.clips import Clip, VideoClip
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.tracking.objects.prompts import Prompt


class Command(NamedTuple):
    """What a command takes and writes.

    Attributes:
        video_output: The extension of its output for a video; empty for a folder.
        pair_output: The same for two images; None if it needs a video.
        frames: What it takes of the page's frames: their `step`; also their `offset` from frame 0; also the start
            frame as its `query`; or nothing.
    """

    video_output: str
    pair_output: str | None
    frames: Literal["step", "offset", "query"] | None


COMMANDS = {
    "segment": Command(".mp4", "", "offset"),
    "flow": Command(".mp4", ".png", "offset"),
    "track": Command(".mp4", None, "query"),
    "propagate": Command(".mp4", None, "query"),
    "motion": Command(".npy", None, "offset"),
    "trajectories": Command(".png", None, "step"),
    "perturb": Command(".png", ".png", None),
    "pca": Command(".mp4", ".png", "step"),
    "live": Command(".mp4", None, None),
}


@dataclass(frozen=True)
class Settings:
    """What the controls that all tabs share were set to, when a result began. Its frames and commands come from here.

    Attributes:
        model: The model's name.
        start: Number of the start frame.
        step: Frames from one to the next.
    """

    clip: Clip
    model: str
    start: int = 0
    step: int = 1

    def numbers(self, length: float) -> range:
        """Return the numbers of at most `length` frames."""
        return excerpts.frame_numbers(self.clip, self.start, self.step, int(length) - 1)

    @property
    def every(self) -> int:
        """The step of the commands. It is that of the page's two frames if `step` would leave only one."""
        return self.step if self.start % self.step + self.step < len(self.clip) else self.numbers(2).step

    @property
    def purpose(self) -> str:
        """The heading of the commands, which says what frames they cover."""
        if not isinstance(self.clip, VideoClip):
            return "For these two images"
        if self.every == 1:
            return "For the whole clip"
        return f"For one in {self.every} frames of the clip (a “Frame step” of 1 gives all)"

    def command(self, name: str, *, cutout: bool = False, **options: Any) -> list[str]:
        """Return the line of a command with these settings; no line if it does not take this kind of clip.

        Args:
            cutout: Also write a cut-out.
            **options: Those of a tab, by the names of the command's. True is a flag, a list repeats the option, and
                None and False leave it out.
        """
        command = COMMANDS[name]
        is_video = isinstance(self.clip, VideoClip)
        suffix = command.video_output if is_video else command.pair_output
        if suffix is None:
            return []
        if is_video and options.get("bidirectional"):
            suffix = ""

        # The shell's quotes do not keep a name from being read as an option or as a home folder.
        words = [f"./{file}" if file.startswith(("-", "~")) else file for file in self.clip.files]
        frames = self._frame_options(command) if is_video else {}
        for option, value in {"model": self.model, **options, **frames, "stretch": self.clip.stretched}.items():
            flag = f"--{option.replace('_', '-')}"
            if value is True:
                words.append(flag)
            elif value is not None and value is not False:
                for each in value if isinstance(value, list) else [value]:
                    words += [flag, str(each)]

        # Other settings get another output, which neither replaces this one nor collides with its record.
        digest = hashlib.sha256(repr(words).encode()).hexdigest()[:4]
        if cutout:
            words += ["--cutout", f"cutout_{digest}.webm"]
        return [shlex.join(["midway-hub", name, *words, "-o", f"{name}_{digest}{suffix}"])]

    def _frame_options(self, command: Command) -> dict[str, Any]:
        """Select the page's frames, and those at the same step before and after them."""
        step = self.every
        options: dict[str, Any] = {}
        if command.frames and step > 1:
            options["every"] = step
        if command.frames in ("offset", "query") and self.start % step:
            options["start"] = self.start % step
        if command.frames == "query" and self.start >= step:
            options |= {"query_frame": self.start, "backward": True}
        return options


def classes_text(classes: ClassSelection) -> str | None:
    """Return the value of --classes, which is a row of a CSV file."""
    if not classes:
        return None
    if isinstance(classes, str):
        return classes
    return ",".join('"{}"'.format(name.replace('"', '""')) if {",", '"'} & {*name} else name for name in classes)


def points_text(clip: Clip, points: Sequence[excerpts.Place]) -> str:
    """Return the value of --points or --at."""
    return ";".join(_coordinates(excerpts.to_pixels(points, clip.original_size)))


def clicks_text(prompt: Prompt) -> str:
    """Return the value of --points for one object."""
    clicks = _coordinates(np.asarray(prompt.points))
    if prompt.exclude is not None:
        clicks += [f"not {point}" for point in _coordinates(np.asarray(prompt.exclude))]
    return ";".join(clicks)


def _coordinates(points: Iterable[np.ndarray]) -> list[str]:
    return [f"{x:.0f},{y:.0f}" for x, y in points]
