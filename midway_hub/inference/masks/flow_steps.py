"""Coarse optical flow between consecutive frames, which carries the results of keyframes to the other frames."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub.inference.flow.reliability import MAX_UNEXPLAINED, unexplained_share
from midway_hub.inference.masks.spacing import unexplained_change
from midway_hub.media.arrays import compact_pixels
from midway_hub.media.clip import Frame, size_of
from midway_hub.models.batching import Batcher, Marked
from midway_hub.models.processing import IMAGENET
from midway_hub.models.processing.geometry import place, to_model
from midway_hub.models.running.flow import FlowEstimator, FlowFrames
from midway_hub.models.running.pixel_flow import pixel_flow
from midway_hub.registry import Release

FLOW_SIDE = 128  # short side in pixels at which flow is estimated


@dataclass(frozen=True)
class FlowStep:
    """A frame at the size of the flow, and how it was reached."""

    pixels: Tensor  # (1, 3, h, w), normalised
    flow: Tensor | None  # (1, 2, h, w) from the previous frame; None if there is none, or if it is unreliable
    change: float  # its `unexplained_change`


def flow_steps(
    batcher: Batcher, auxiliary: Release, frames: Iterable[Marked[Frame]], side: int = FLOW_SIDE
) -> Iterator[FlowStep]:
    """Yield the step that leads to every frame, at a short side of at most `side` pixels."""
    estimator = FlowEstimator(pixel_flow(batcher.device, auxiliary), prefer_nearest=True)

    def reduce(images: Tensor) -> Tensor:
        placement, size = place(size_of(images), "resize", reduced_size(size_of(images), side), multiple=1)
        return IMAGENET(to_model(compact_pixels(images, "frames"), placement, size, "bilinear"))

    @torch.inference_mode()
    def prepare(images: list[Tensor]) -> FlowFrames:
        return estimator.frames(torch.stack(images))

    @torch.inference_mode()
    def link(sources: FlowFrames, targets: FlowFrames) -> list[tuple[Tensor | None, float]]:
        flows = estimator.flow(estimator.encoded(sources), estimator.encoded(targets))
        pairs = (sources.pixels, targets.pixels, flows)
        shares, changes = torch.stack([unexplained_share(*pairs), unexplained_change(*pairs)]).tolist()
        rows = zip(flows.split(1), shares, changes, strict=True)
        return [(None if share > MAX_UNEXPLAINED else flow, change) for flow, share, change in rows]

    def links_to(images: Iterable[Marked[Tensor]]) -> Iterator[tuple[Tensor | None, float]]:
        rows = batcher.map_rows(prepare, images, lambda image: [size_of(image)])
        return (each or (None, 0.0) for each in batcher.map_pairs(link, rows))

    reduced = batcher.load(reduce, frames)
    return (FlowStep(image[None], *link) for image, link in with_keys(((each[1], each) for each in reduced), links_to))


def flows_of(span: Sequence[FlowStep]) -> Tensor:
    """Return the flows (L, 2, h, w) between the L + 1 steps of a span."""
    return torch.cat([step.flow for step in span[1:] if step.flow is not None])


def reduced_size(size: Sequence[int], short_side: int) -> tuple[int, int]:
    """Return a height and width whose shorter one is at most `short_side`."""
    scale = min(1.0, short_side / min(size))
    return round(size[0] * scale), round(size[1] * scale)
