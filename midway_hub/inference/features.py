"""Encoder features and motion latents of a clip, computed in batches."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.batching import Batcher, Marked, download
from midway_hub.inference.motion_files import LATENTS
from midway_hub.inference.sizes import Size, short_side
from midway_hub.inference.streaming import MotionEncoder, MotionFrames
from midway_hub.media.clip import Frame, size_of
from midway_hub.models.network import MidwayNetwork, Network, OutputFormat
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.validation import need_finite

Rows = Mapping[str, np.ndarray]
"""Named arrays with equally many rows. The first is the main one, which a `.npy` file stores alone."""


@dataclass(frozen=True)
class FeatureOptions:
    """Which features are returned; `extract_features` describes the fields. The default is the embedding."""

    keep: tuple[str, ...] = ("cls",)
    layers: tuple[int, ...] = ()
    network: Network = "teacher"
    output_format: OutputFormat = "grid"


def feature_processor(net: MidwayNetwork, size: Size) -> MidwayImageProcessor:
    """Return the processor for a `size`; by default 224 pixels, unless the checkpoint prescribes a size."""
    if size is None and net.image_processor.fit != "pad":
        return net.image_processor
    return net.image_processor.with_short_side(short_side(size))


def model_inputs(
    batcher: Batcher, processor: MidwayImageProcessor, frames: Iterable[Marked[Frame]]
) -> Iterator[Marked[Tensor]]:
    """Yield every frame as model input (3, H, W) on the device."""
    return batcher.load(lambda images: processor(images)["pixel_values"], frames)


def input_sizes(image: Tensor) -> list[tuple[int, int]]:
    """Return the `sizes` of a model input for `Batcher.map`."""
    return [size_of(image)]


def features_of_frames(
    net: MidwayNetwork,
    processor: MidwayImageProcessor,
    options: FeatureOptions,
    batcher: Batcher,
    frames: Iterable[Marked[Frame]],
) -> Iterator[Rows]:
    """Yield one row for every frame: what `keep` names, and `layer_{i}` for further blocks."""

    @torch.inference_mode()
    def encode(images: list[Tensor]) -> list[Rows]:
        features = net.encode(
            torch.stack(images), layers=options.layers, output_format=options.output_format, network=options.network
        )
        tensors = {name: getattr(features, name) for name in options.keep}
        tensors |= {f"layer_{index}": layer for index, layer in zip(options.layers, features.layers, strict=True)}
        return _single_rows(tensors)

    return batcher.map(encode, (image for _, image in model_inputs(batcher, processor, frames)), input_sizes)


def motion_of_frames(
    net: MidwayNetwork, processor: MidwayImageProcessor, batcher: Batcher, frames: Iterable[Marked[Frame]]
) -> Iterator[Rows | None]:
    """Yield one row of `latents_level_{l}`, finest first, for the pair that ends in each frame; None for a first."""
    encoder = MotionEncoder(net, latents_only=True)

    @torch.inference_mode()
    def encode(images: list[Tensor]) -> MotionFrames:
        return encoder.encode(torch.stack(images))[1]

    @torch.inference_mode()
    def infer(sources: MotionFrames, targets: MotionFrames) -> list[Rows]:
        motion = encoder.motion(sources, targets)
        finest_first = zip(motion.levels[::-1], motion.latents[::-1], strict=True)
        return _single_rows({f"{LATENTS}{level}": latents for level, latents in finest_first})

    return batcher.map_pairs(infer, batcher.map_rows(encode, model_inputs(batcher, processor, frames), input_sizes))


def _single_rows(tensors: Mapping[str, Tensor]) -> list[Rows]:
    """Copy batches to the host, and split them into rows that keep a first axis of length 1."""
    columns = [download(tensor.float()[:, None]) for tensor in tensors.values()]
    return [dict(zip(tensors, row, strict=True)) for row in zip(*columns, strict=True)]


def main_rows(batches: Iterable[Rows], name: str) -> Iterator[np.ndarray]:
    """Yield the rows of the main array one by one; a ValueError that calls them `name` refuses NaN and infinity."""
    for rows in batches:
        values = next(iter(rows.values()))
        need_finite(values, name)
        yield from values.copy()  # a view would keep all tokens of the batch in memory
