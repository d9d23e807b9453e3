"""What a method requires of its data: frames, groups of views and flow. The loader depends only on these."""

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, ValidationInfo

from midway_hub.training.configuration.settings import Settings


def _ordered(interval: tuple[float, float]) -> tuple[float, float]:
    if interval[0] > interval[1]:
        raise ValueError(f"the minimum {interval[0]} is above the maximum {interval[1]}; swap them")
    return interval


def within(low: float, high: float) -> AfterValidator:
    """Declare that a setting is a range [min, max] between two bounds: `Annotated[Range, within(0, 1)]`.

    Args:
        low: Lowest allowed value.
        high: Highest allowed value.

    Returns:
        A pydantic validator that refuses other ranges.
    """

    def check(value: tuple[float, float], info: ValidationInfo) -> tuple[float, float]:
        if not low <= value[0] <= value[1] <= high:
            given = f"[{low:g}, {high:g}], got {list(value)}"
            raise ValueError(f"{info.field_name} must be a range [min, max] within {given}")
        return value

    return AfterValidator(check)


Range = tuple[float, float]
Probability = Annotated[float, Field(ge=0, le=1)]
ViewSize = Annotated[int, Field(ge=16, le=1024)]
Share = Annotated[float, Field(gt=0, le=1)]
ShareRange = Annotated[tuple[Share, Share], AfterValidator(_ordered)]
Positive = Annotated[float, Field(gt=0)]
AspectRange = Annotated[tuple[Positive, Positive], AfterValidator(_ordered)]
Strength = Annotated[float, Field(ge=0, le=1)]
Radius = Annotated[float, Field(gt=0, le=5)]
RadiusRange = Annotated[tuple[Radius, Radius], AfterValidator(_ordered)]


class ColorRecipe(Settings):
    """Augmentations that differ between the views of a group; jitter and grayscale are the same for all."""

    blur: Probability
    """Probability of Gaussian blur."""

    solarize: Probability
    """Probability of solarization."""


@dataclass(frozen=True)
class Palette:
    """The colour augmentation of a group of views."""

    jitter: tuple[float, float, float, float] = (0.4, 0.4, 0.2, 0.1)  # brightness, contrast, saturation, hue (turns)
    jitter_probability: float = 0.8  # share of the views whose colours are jittered
    grayscale_probability: float = 0.2  # share of the views that lose their colours
    blur_radius: tuple[float, float] = (0.1, 2.0)  # standard deviation of the Gaussian blur in pixels of the view


@dataclass(frozen=True)
class Frames:
    """Which frames of a video make up a clip.

    The frames of a `single`, `pair` or `window` are `data.gap` apart, with one gap for the whole window. A `sandwich`
    is a past, a current and a future frame, spaced by fractions of the video's length.

    Raises:
        ValueError: `count` does not match `kind`.
    """

    kind: Literal["single", "pair", "window", "sandwich"]
    count: int  # frames T of a clip
    around: tuple[float, float] = (0.15, 0.25)  # distance of a sandwich's past and future from its current frame
    center: tuple[float, float] = (0.3, 0.7)  # where a sandwich's current frame may be

    def __post_init__(self) -> None:
        fixed = {"single": 1, "pair": 2, "sandwich": 3}.get(self.kind)
        if (fixed is not None and self.count != fixed) or self.count < 1:
            raise ValueError(f"a {self.kind} needs a frame count of {fixed or 'at least 1'}, got count={self.count}")

    def __str__(self) -> str:
        return {"single": "1 frame", "pair": "2 frames"}.get(self.kind, f"{self.count} frames ({self.kind})")


PAIR = Frames("pair", 2)


@dataclass(frozen=True)
class Crops:
    """A named group of views, batched as (B, V, 3, h, w) and ordered by frame.

    With `geometry`, the batch also contains `GROUP/to_frame` (B, V, 2, 3), the affine map from view pixels to frame
    pixels; the centre of the first pixel is at 0.5.
    """

    size: tuple[int, int]  # height and width of the views
    count: int = 1  # views of every frame
    frames: tuple[int, ...] | None = None  # which frames of the clip; None: all
    area: tuple[float, float] = (0.4, 1.0)  # of a box, as shares of what it is cut from
    aspect: tuple[float, float] | None = (3 / 4, 4 / 3)  # width over height; None: that of what it is cut from
    within: str | None = None  # the group whose first box the boxes are cut from; None: the frame
    same_box: bool = False  # whether the frames share boxes and mirroring
    flip: float | None = None  # share of the boxes that are mirrored; None: none, and nothing is drawn
    rotate: float = (
        0.0  # degrees, both ways, that an affine of the batch (`GROUP/affine`) turns by; the method applies it
    )
    scale: tuple[float, float] = (1.0, 1.0)  # factors that the affine enlarges by
    affine_flip: float = 0.0  # share of the affines that mirror
    color: tuple[ColorRecipe, ...] = ()  # recipes, in turn over the views of a frame; none: colours stay as they are
    color_by_frame: bool = False  # the recipes go by frame instead
    palette: Palette = Palette()
    pixels: bool = True  # whether the views are made: a group may be drawn only for others to be cut from
    canvas: bool = False  # whether the frames are shrunk to this group's one view, from which later groups are cut
    geometry: bool = False

    @property
    def has_affine(self) -> bool:
        return bool(self.rotate) or self.scale != (1.0, 1.0) or bool(self.affine_flip)

    def of(self, frames: Frames) -> tuple[int, ...]:
        """List the frames that the group is cropped from.

        Args:
            frames: The frames of a clip.

        Returns:
            Their indices in the clip.
        """
        return tuple(range(frames.count)) if self.frames is None else self.frames

    def describe(self, frames: Frames) -> str:
        """Describe the group.

        Args:
            frames: The frames of a clip.

        Returns:
            One line of text.
        """
        which = self.of(frames)
        where = f"within {self.within}" if self.within else "of the frame"
        boxes = f"{self.count} box{'es' if self.count > 1 else ''}"
        owner = "of one frame" if len(which) == 1 else "shared by all frames" if self.same_box else "per frame"
        size = f"{self.size[0]} px" if self.size[0] == self.size[1] else f"{self.size[0]}x{self.size[1]} px"
        words = [f"{boxes} {owner}", size, f"area {_range(self.area)} {where}"]
        words += [f"flipped with probability {self.flip:.0%}"] if self.flip else []
        words += (
            [f"rotated by up to {self.rotate:g} degrees, scaled by {_range(self.scale)}"] if self.has_affine else []
        )
        words += ["not shown" if not self.pixels else "colour augmentation" if self.color else "no colour augmentation"]
        return ", ".join(words)


@dataclass(frozen=True)
class Needs:
    """Everything that a method requires of the data; read by the loader, the doctor and the sample previews.

    Raises:
        ValueError: A group's name contains a slash, a group refers to a later group or a missing frame, or `flow_on` is
            not a group with one unmirrored box that all frames share.
    """

    frames: Frames
    crops: Mapping[str, Crops] = field(default_factory=dict)  # by name; one that others are cut from stands before them
    flow: tuple[tuple[int, int], ...] = ()  # (frame, other frame) whose flow is wanted, in pixels of views of `flow_on`
    flow_on: str | None = None  # a group with one unmirrored box that all frames share

    def __post_init__(self) -> None:
        count, seen = self.frames.count, set()
        for name, crops in self.crops.items():
            if "/" in name:
                raise ValueError(f"the name of a group of views must not contain a slash, got {name!r}")
            if crops.within is not None and crops.within not in seen:
                raise ValueError(f"group {name} is cropped from {crops.within!r}, which must be listed before it")
            if not all(0 <= frame < count for frame in crops.of(self.frames)):
                raise ValueError(
                    f"group {name} uses frames {crops.frames}, but a clip only has frames 0 to {count - 1}"
                )
            seen.add(name)
        if not self.flow:
            return
        on = self.crops.get(self.flow_on or "")
        if on is None or on.count != 1 or on.flip is not None or not (on.same_box or count == 1):
            raise ValueError(
                f"flow_on must name a group with one unflipped box shared by all frames, got flow_on={self.flow_on!r}"
            )

    def describe(self) -> list[str]:
        """Describe each group of views and the flow, one line each."""
        lines = [f"{name}: {crops.describe(self.frames)}" for name, crops in self.crops.items()]
        if self.flow:
            pairs = ", ".join(f"{i} to {j}" for i, j in self.flow)
            lines.append(f"flow: from frame {pairs}, on {self.flow_on}")
        return lines


class Views(Settings):
    """The `views` section of a method: the sizes and ranges that determine its `Needs`."""

    @abstractmethod
    def needs(self) -> Needs:
        """Return what the method requires of the data."""


def _range(interval: tuple[float, float]) -> str:
    return f"{interval[0]:g}–{interval[1]:g}"
