"""Coarse optical flow between consecutive frames, which carries the results of keyframes to the other frames."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub.batching import Batcher, HostRows, Marked
from midway_hub.inference.flow.reliability import unreliable_pairs
from midway_hub.media.arrays import compact_pixels
from midway_hub.media.clip import Frame, size_of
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


def flow_steps(batcher: Batcher, auxiliary: Release, frames: Iterable[Marked[Frame]]) -> Iterator[FlowStep]:
    """Yield the step that leads to every frame."""
    estimator = FlowEstimator(pixel_flow(batcher.device, auxiliary), prefer_nearest=True)

    def reduce(images: Tensor) -> Tensor:
        placement, size = place(size_of(images), "resize", reduced_size(size_of(images), FLOW_SIDE), multiple=1)
        return IMAGENET(to_model(compact_pixels(images, "frames"), placement, size, "bilinear"))

    @torch.inference_mode()
    def prepare(images: list[Tensor]) -> FlowFrames:
        return estimator.frames(torch.stack(images))

    @torch.inference_mode()
    def link(sources: FlowFrames, targets: FlowFrames) -> Iterator[Tensor | None]:
        flows = estimator.flow(estimator.encoded(sources), estimator.encoded(targets))
        unreliable = HostRows(unreliable_pairs(sources.pixels, targets.pixels, flows))
        return (None if is_cut else flow for flow, is_cut in zip(flows.split(1), unreliable, strict=True))

    def flows_to(images: Iterable[Marked[Tensor]]) -> Iterator[Tensor | None]:
        return batcher.map_pairs(link, batcher.map_rows(prepare, images, lambda image: [size_of(image)]))

    reduced = batcher.load(reduce, frames)
    return (FlowStep(image[None], flow) for image, flow in with_keys(((each[1], each) for each in reduced), flows_to))


def flows_of(span: Sequence[FlowStep]) -> Tensor:
    """Return the flows (L, 2, h, w) between the L + 1 steps of a span."""
    return torch.cat([step.flow for step in span[1:] if step.flow is not None])


def reduced_size(size: Sequence[int], short_side: int) -> tuple[int, int]:
    """Return a height and width whose shorter one is at most `short_side`."""
    scale = min(1.0, short_side / min(size))
    return round(size[0] * scale), round(size[1] * scale)
