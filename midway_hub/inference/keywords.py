"""The keyword arguments of the top-level functions, for type checkers and editors; `functions` describes them.

Overloads tell what `stream` returns. They would otherwise have to repeat every option, or hide them all.
"""

import os
from collections.abc import Sequence
from typing import Any, Literal, TypedDict

import midway_hub
from midway_hub._utils.progress import Progress
from midway_hub.inference.flow import FlowSize
from midway_hub.inference.labels import Slide
from midway_hub.inference.loading import Device, Dtype, Model
from midway_hub.inference.sizes import Size
from midway_hub.models.flow_peers import FlowPeer
from midway_hub.models.heads.class_sets import ClassSelection
from midway_hub.models.heads.flow import Tile
from midway_hub.tracking.point_options import Method, WhenLost
from midway_hub.tracking.propagation_protocols import FeatureSource

StrPath = str | os.PathLike[str]


class Common(TypedDict, total=False):
    batch: int | None
    device: Device
    offline: bool
    every: int
    start: int
    end: int | None
    reader: str
    stretch: bool
    bgr: bool
    skip_broken: bool
    progress: bool | Progress


class Network(Common, total=False):
    model: Model
    size: Size
    dtype: Dtype


class Motion(Network, total=False):
    gap: int | None


class Features(Motion, total=False):
    layer: int
    layers: int | Sequence[int]
    motion: bool


class Flow(Common, total=False):
    model: Model | FlowPeer
    size: FlowSize
    dtype: Dtype
    iterations: int | None
    bidirectional: bool
    uncertainty: bool
    tile: Tile
    overlap: float | None


class Segment(Network, total=False):
    classes: ClassSelection
    examples: StrPath | None
    save_head: StrPath | None
    head: StrPath | None
    keyframes: int | None
    slide: Slide
    confidence: bool


class Track(Network, total=False):
    grid: int | None
    mask: Any
    query_frame: int | None
    backward: bool
    method: Method | None
    features: Model
    keyframes: int | None
    when_lost: WhenLost
    occlusion_threshold: float | None
    refine: bool
    level: int | None
    top_k: int
    draws: int
    seed: int


class Propagate(Network, total=False):
    box: Any
    points: Any
    prompts: Sequence["midway_hub.Prompt"] | None
    query_frame: int | None
    backward: bool
    binary_masks: bool
    mask_planes: Literal["colours", "objects"] | None
    tracker: bool
    keyframes: int | None
    protocol: str | None
    features: FeatureSource | None
    layer: int | None


class SegmentMotion(Network, total=False):
    method: str | None
    flow: Model | FlowPeer
    keyframes: int | None
