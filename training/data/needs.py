"""What a method requires of its data: frames, groups of views and flow. The loader depends only on these."""

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Annotated, Literal

from pydantic import AfterValidator, Field, ValidationInfo

from midway_hub.training.configuration.settings import Settings


def _check_order(interval: tuple[float, float]) -> tuple[float, float]:
    if interval[0] > interval[1]:
        raise ValueError(f"the minimum {interval[0]} is above the maximum {interval[1]}; swap them")
    return interval


def within(low: float, high: float) -> AfterValidator:
    """Declare that a setting is a range [min, max] between two bounds: `Annotated[Range, within(0, 1)]`.

    Args:
        low: Lowest allowed value.
        high: Highest allowed value.

    Returns:
        A pydantic validator that rejects other ranges.
    """

    def check(value: tuple[float, float], info: ValidationInfo) -> tuple[float, float]:
        if not low <= value[0] <= value[1] <= high:
            details = f"[{low:g}, {high:g}], got {list(value)}"
            raise ValueError(f"{info.field_name} must be a range [min, max] within {details}")
        return value

    return AfterValidator(check)


Range = tuple[float, float]
Probability = Annotated[float, Field(ge=0, le=1)]
ViewSize = Annotated[int, Field(ge=16, le=1024)]
Share = Annotated[float, Field(gt=0, le=1)]
ShareRange = Annotated[tuple[Share, Share], AfterValidator(_check_order)]
Positive = Annotated[float, Field(gt=0)]
AspectRange = Annotated[tuple[Positive, Positive], AfterValidator(_check_order)]
Strength = Annotated[float, Field(ge=0, le=1)]
Jitter = tuple[Strength, Strength, Strength, Annotated[float, Field(ge=0, le=0.5)]]
Radius = Annotated[float, Field(gt=0, le=5)]
RadiusRange = Annotated[tuple[Radius, Radius], AfterValidator(_check_order)]


class ColorRecipe(Settings):
    """Augmentations that differ between the views of a group; jitter and grayscale are the same for all."""

    blur: Probability
    """Probability of Gaussian blur."""

    solarize: Probability
    """Probability of solarization."""


@dataclass(frozen=True)
class Palette:
    """The colour augmentation that all views of a group have in common.

    Attributes:
        jitter: Strength of the colour jitter: brightness, contrast, saturation, and hue as a fraction of a full turn.
        jitter_probability: Probability of colour jitter.
        grayscale_probability: Probability of converting a view to greyscale.
        blur_radius: Range of the Gaussian blur's standard deviation, in pixels of the view.
    """

    jitter: tuple[float, float, float, float] = (0.4, 0.4, 0.2, 0.1)
    jitter_probability: float = 0.8
    grayscale_probability: float = 0.2
    blur_radius: tuple[float, float] = (0.1, 2.0)


@dataclass(frozen=True)
class Frames:
    """Which frames of a video make up a clip.

    The frames of a `single`, `pair` or `window` are `data.gap` apart, with one gap for the whole window. A `sandwich`
    is a past, a current and a future frame, spaced by fractions of the video's length.

    Attributes:
        kind: How the frames are sampled.
        count: Number of frames T in a clip.
        around: For a sandwich, the range of the distance from the current frame to the past and to the future frame.
        center: For a sandwich, the range of the current frame's position in the video.

    Raises:
        ValueError: `count` does not match `kind`.
    """

    kind: Literal["single", "pair", "window", "sandwich"]
    count: int
    around: tuple[float, float] = (0.15, 0.25)
    center: tuple[float, float] = (0.3, 0.7)

    def __post_init__(self) -> None:
        required = {"single": 1, "pair": 2, "sandwich": 3}.get(self.kind)
        if (required is not None and self.count != required) or self.count < 1:
            raise ValueError(f"a {self.kind} needs a frame count of {required or 'at least 1'}, got count={self.count}")

    def __str__(self) -> str:
        return {"single": "1 frame", "pair": "2 frames"}.get(self.kind, f"{self.count} frames ({self.kind})")


PAIR = Frames("pair", 2)


@dataclass(frozen=True)
class Crops:
    """A named group of views, batched as (B, V, 3, h, w) and ordered by frame.

    Each view is a random box, resized to `size`. The boxes are drawn inside a parent region: the frame, or the first
    box of the group `within`.

    If `rotate`, `scale` or `affine_flip` is set, the batch also contains a random affine transform for each view,
    `GROUP/affine` (B, V, 2, 3). The loader does not apply it; the method does.

    Attributes:
        size: Height and width of the views in pixels.
        count: Number of views per frame.
        frames: Indices of the clip's frames to crop from; None: all.
        area: Range of a box's area, as a fraction of the parent region.
        aspect: Range of a box's aspect ratio (width / height); None: that of the parent region.
        within: The group whose first box is the parent region; None: the frame.
        same_box: Whether all frames share the same boxes and flips.
        flip: Probability of a horizontal flip. With None there are no flips, and no random numbers are drawn for them.
        rotate: Maximum rotation of the affine transform, in degrees in either direction.
        scale: Range of the affine transform's magnification.
        affine_flip: Probability that the affine transform includes a horizontal flip.
        color: Colour recipes, which the views of a frame use in turn; empty: no colour augmentation.
        color_by_frame: Cycle through the recipes by frame instead of by view.
        palette: The colour augmentation that all views have in common.
        pixels: Whether the views are produced. If False, the group only serves as a parent region.
        canvas: Whether the frames are first resized to this group's single view, from which later groups are cropped.
        geometry: Whether the batch also contains `GROUP/to_frame` (B, V, 2, 3), the affine map from view pixels to
            frame pixels. The centre of the first pixel is at 0.5.
    """

    size: tuple[int, int]
    count: int = 1
    frames: tuple[int, ...] | None = None
    area: tuple[float, float] = (0.4, 1.0)
    aspect: tuple[float, float] | None = (3 / 4, 4 / 3)
    within: str | None = None
    same_box: bool = False
    flip: float | None = None
    rotate: float = 0.0
    scale: tuple[float, float] = (1.0, 1.0)
    affine_flip: float = 0.0
    color: tuple[ColorRecipe, ...] = ()
    color_by_frame: bool = False
    palette: Palette = Palette()
    pixels: bool = True
    canvas: bool = False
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
        if len(self.of(frames)) == 1:
            sharing = "of one frame"
        elif self.same_box:
            sharing = "shared by all frames"
        else:
            sharing = "per frame"
        parent = f"within {self.within}" if self.within else "of the frame"
        boxes = f"{self.count} box{'es' if self.count > 1 else ''}"
        size = f"{self.size[0]} px" if self.size[0] == self.size[1] else f"{self.size[0]}x{self.size[1]} px"
        parts = [f"{boxes} {sharing}", size, f"area {_format_range(self.area)} {parent}"]

        if self.flip:
            parts.append(f"flipped with probability {self.flip:.0%}")
        if self.has_affine:
            parts.append(f"rotated by up to {self.rotate:g} degrees, scaled by {_format_range(self.scale)}")
        if not self.pixels:
            parts.append("not shown")
        else:
            parts.append("colour augmentation" if self.color else "no colour augmentation")
        return ", ".join(parts)


@dataclass(frozen=True)
class Needs:
    """Everything that a method requires of the data; read by the loader, the doctor and the sample previews.

    Attributes:
        frames: The frames of a clip.
        crops: The groups of views, by name. A group must come before those that are cropped from it.
        flow: The (source, target) frames of the clip between which optical flow is required.
        flow_on: The group to whose views the flow is cropped, and in whose pixels it is measured.

    Raises:
        ValueError: A group's name contains a slash, a group refers to a later group or a missing frame, or `flow_on` is
            not a group with one unflipped box that all frames share.
    """

    frames: Frames
    crops: Mapping[str, Crops] = field(default_factory=dict)
    flow: tuple[tuple[int, int], ...] = ()
    flow_on: str | None = None

    def __post_init__(self) -> None:
        count = self.frames.count
        earlier_groups: set[str] = set()
        for name, crops in self.crops.items():
            if "/" in name:
                raise ValueError(f"the name of a group of views must not contain a slash, got {name!r}")
            if crops.within is not None and crops.within not in earlier_groups:
                raise ValueError(f"group {name} is cropped from {crops.within!r}, which must be listed before it")
            if not all(0 <= frame < count for frame in crops.of(self.frames)):
                raise ValueError(
                    f"group {name} uses frames {crops.frames}, but a clip only has frames 0 to {count - 1}"
                )
            earlier_groups.add(name)

        if not self.flow:
            return
        group = self.crops.get(self.flow_on or "")
        if group is None or group.count != 1 or group.flip is not None or not (group.same_box or count == 1):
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


class JitteredViews(Views):
    """Views with colour jitter and greyscale. The defaults are DINO's."""

    jitter: Jitter = (0.4, 0.4, 0.2, 0.1)
    """Colour jitter strength: brightness, contrast, saturation and hue, as in torchvision's ColorJitter."""

    grayscale_probability: Probability = 0.2
    """Probability of converting a view to greyscale."""

    def palette(self) -> Palette:
        """Return the colour augmentation that all views have in common."""
        return Palette(jitter=self.jitter, grayscale_probability=self.grayscale_probability)


def _format_range(interval: tuple[float, float]) -> str:
    return f"{interval[0]:g}–{interval[1]:g}"
