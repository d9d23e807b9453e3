"""The published label propagation protocols and their hyperparameters."""

import colorsys
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields, replace
from functools import cache
from typing import Any, Literal

import numpy as np
from PIL import Image

from midway_hub.media.labels import IGNORE, overlay_labels
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD

FeatureSource = Literal["teacher", "student", "backward"]

SizeRule = Literal["short", "long", "exact"]

DEFAULT_PROTOCOL = "dino"


@dataclass(frozen=True)
class FrameSize:
    """How frames are resized before they are encoded."""

    # `"short"` and `"long"`: that side becomes `pixels`, the other one follows the frame's aspect ratio and is rounded
    # down to a multiple. `"exact"`: the frame becomes `pixels`, whatever its aspect ratio.
    rule: SizeRule
    pixels: int | tuple[int, int]  # one side in pixels, or (height, width)
    multiple: int = 64  # what the other side is a multiple of

    def __post_init__(self) -> None:
        if self.rule not in ("short", "long", "exact"):
            raise ValueError(f"rule must be 'short', 'long' or 'exact', got {self.rule!r}")
        if isinstance(self.pixels, tuple) != (self.rule == "exact"):
            wanted = "(height, width)" if self.rule == "exact" else "one number"
            raise ValueError(f"pixels must be {wanted} under rule {self.rule!r}, got {self.pixels}")
        sides = self.pixels if isinstance(self.pixels, tuple) else (self.pixels,)
        if min(*sides, self.multiple) < 1:
            raise ValueError(f"pixels and multiple must be at least 1, got {self.pixels} and {self.multiple}")

    @classmethod
    def parse(cls, text: str) -> FrameSize:
        """Read `short:480`, `long:880` or `480x880`, a height and a width; anything else raises a ValueError."""
        rule, _, pixels = text.partition(":")
        first, _, second = text.partition("x")
        if rule in ("short", "long") and pixels.isdecimal():
            return cls(rule, int(pixels))  # type: ignore[arg-type]  # it is one of the two
        if first.isdecimal() and second.isdecimal():
            return cls("exact", (int(first), int(second)))
        raise ValueError(f"size must look like short:480, long:880 or 480x880 (height x width), got {text!r}")

    def of(self, height: int, width: int) -> tuple[int, int]:
        """Return (height, width) of the network's input for a frame of that height and width."""
        if isinstance(self.pixels, tuple):
            return self.pixels
        by_height = (height <= width) == (self.rule == "short")
        fixed, other = (height, width) if by_height else (width, height)
        steps = self.pixels * other // fixed // self.multiple
        free = max(steps, 1) * self.multiple
        return (self.pixels, free) if by_height else (free, self.pixels)


@dataclass(frozen=True)
class PropagationProtocol:
    """The hyperparameters of label propagation; results of different protocols are not comparable.

    A patch takes its label from the patches that are most similar to it (cosine) in the first frame and in the frames
    just before it: softmax(similarity / temperature) over the `top_k` most similar ones weighs their soft labels.
    """

    name: str  # identifies the protocol in results
    size: FrameSize  # size of the network's input
    context: int  # number of preceding context frames, in addition to the first frame
    radius: float | None  # of the neighbourhood that a patch attends to, in patches; None: unrestricted
    # `"square"`: up to `radius` rows and columns away. `"disc"`: nearer than `radius`.
    neighbourhood: Literal["square", "disc"]
    first_everywhere: bool  # whether attention to the first frame is unrestricted
    repeat_first: bool  # whether the context is filled up with copies of the first frame where fewer frames were seen
    top_k: int  # how many patches give their label
    temperature: float  # of the softmax
    # how the first frame's labels come onto the patch grid: the `"nearest"` pixel's, or `"bilinear"` shares
    seeds: Literal["nearest", "bilinear"]
    normalise: bool  # whether each label's map is scaled to between 0 and 1 before the largest is taken
    # what comes out for the first frame: its labels as `"given"`, or what is left of them as `"seeds"`
    first_frame: Literal["given", "seeds"]
    keypoint_patches: int  # number of patches that a keypoint's position is averaged over
    # subtracted from the frames, per RGB channel, of encoders that do not say how theirs are normalised
    image_mean: tuple[float, float, float] = IMAGENET_MEAN
    image_std: tuple[float, float, float] = IMAGENET_STD  # divided by, per RGB channel, likewise
    own_normalisation: bool = True  # whether encoders that say how their frames are normalised get them so

    def __post_init__(self) -> None:
        choices = {
            "neighbourhood": ("square", "disc"),
            "seeds": ("nearest", "bilinear"),
            "first_frame": ("given", "seeds"),
        }
        for field, known in choices.items():
            if getattr(self, field) not in known:
                raise ValueError(f"{field} must be one of {', '.join(known)}, got {getattr(self, field)!r}")
        for field, least in {"context": 0, "top_k": 1, "keypoint_patches": 1}.items():
            if getattr(self, field) < least:
                raise ValueError(f"{field} must be at least {least}, got {getattr(self, field)}")
        if not 0 < self.temperature < math.inf:
            raise ValueError(f"temperature must be above 0, got {self.temperature}")
        if self.radius is not None and (self.radius < 0 or (self.radius == 0 and self.neighbourhood == "disc")):
            raise ValueError(f"radius must be at least 0 (above 0 for a disc), got {self.radius}")


DINO = PropagationProtocol(
    name="dino",
    size=FrameSize("short", 480),
    context=7,
    radius=12,
    neighbourhood="square",
    first_everywhere=False,
    repeat_first=False,
    top_k=5,
    temperature=0.1,
    seeds="nearest",
    normalise=True,
    first_frame="given",
    keypoint_patches=3,
)
"""DINO's for ViTs on DAVIS-2017, which iBOT took over; on other datasets the same numbers. Its released code divides
the red channel by 0.228, a slip for ImageNet's 0.229: that is `dino_as_released`."""

CROPMAE = PropagationProtocol(
    name="cropmae",
    size=FrameSize("exact", (480, 880)),
    context=20,
    radius=20,
    neighbourhood="disc",
    first_everywhere=True,
    repeat_first=True,
    top_k=7,
    temperature=0.7,
    seeds="bilinear",
    normalise=False,
    first_frame="seeds",
    keypoint_patches=5,
)
"""The one that SiamMAE, CropMAE and T-CoRe report, as for DAVIS-2017; VIP and JHMDB have other sizes and `top_k`.
CropMAE's released code scores DAVIS at 480×880, where boundaries may be 9 pixels off; at the masks' own size, 8."""

PROTOCOLS: dict[str, PropagationProtocol] = {
    "dino": DINO,
    "dino_as_released": replace(
        DINO, name="dino_as_released", image_std=(0.228, 0.224, 0.225), own_normalisation=False
    ),
    "cropmae": CROPMAE,
    "cropmae/vip": replace(CROPMAE, name="cropmae/vip", size=FrameSize("long", 880), top_k=10),
    "cropmae/jhmdb": replace(CROPMAE, name="cropmae/jhmdb", size=FrameSize("exact", (320, 320))),
}


def adjusted(protocol: PropagationProtocol, changes: Mapping[str, Any]) -> PropagationProtocol:
    """Override fields of a protocol, and record the changes in its name; a size is parsed by `FrameSize.parse`.

    An unknown field or an invalid value raises a ValueError.
    """
    known = [field.name for field in fields(protocol) if field.name != "name"]
    for field, value in changes.items():
        if field not in known:
            raise ValueError(f"unknown protocol field {field!r}; choose from {', '.join(known)}")
        if field == "size" and isinstance(value, str):
            value = FrameSize.parse(value)
        value = tuple(value) if isinstance(value, list) else value
        value = float(value) if field == "temperature" and isinstance(value, int) else value
        types = (int, float, type(None)) if field == "radius" else (type(getattr(protocol, field)),)
        if not isinstance(value, types):
            raise ValueError(
                f"{field} must have the same type as its default {getattr(protocol, field)!r}, got {value!r}"
            )
        changed: dict[str, Any] = {field: value, "name": f"{protocol.name}, {field}={changes[field]}"}
        if field in ("image_mean", "image_std"):
            changed["own_normalisation"] = False
        protocol = replace(protocol, **changed)
    return protocol


def find_protocol(name: str, *, dataset: str | None = None) -> PropagationProtocol:
    """Return a protocol by its name, one of `PROTOCOLS`, in the form that it has for a dataset.

    That is `davis`, `vip` or `jhmdb`; by default it is as for DAVIS.
    """
    protocol = PROTOCOLS.get(f"{name}/{dataset}") or PROTOCOLS.get(name)
    if protocol is None:
        raise ValueError(f"unknown propagation protocol {name!r}; choose from {', '.join(PROTOCOLS)}")
    return protocol


# Objects over frames, in colours that are told apart.

FIRST_HUE, TURN = 0.55, 0.618033988749895  # hues a golden ratio apart around the circle never fall together


@cache
def object_palette() -> tuple[tuple[int, int, int], ...]:
    """Return a colour per label from 0 to 254: black for the background, then bright ones; neighbours differ most."""
    colours = [(0, 0, 0)]
    for number in range(IGNORE - 1):
        value = (1.0, 0.8, 0.62)[number // 6 % 3]  # hues repeat nearly after some, lightness then tells them apart
        red, green, blue = colorsys.hsv_to_rgb((FIRST_HUE + number * TURN) % 1, 0.85, value)
        colours.append((round(255 * red), round(255 * green), round(255 * blue)))
    return tuple(colours)


def overlay_objects(frame: np.ndarray, labels: np.ndarray, *, opacity: float = 0.6) -> Image.Image:
    """Lay the colours of objects over a frame (H, W, 3) uint8; where the label (H, W) is 0 or 255 the frame shows."""
    shown = np.where(labels == 0, IGNORE, labels)
    return overlay_labels(Image.fromarray(frame), shown, object_palette(), opacity=opacity)


def object_legend_names(ids: Sequence[int]) -> tuple[str, ...]:
    """Return what a legend calls the labels 0 to the largest of some ids."""
    return ("background", *(f"object {label}" for label in range(1, max(ids, default=0) + 1)))
