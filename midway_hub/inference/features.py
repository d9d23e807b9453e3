"""Encoder features and motion latents of a clip, computed in batches."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

from midway_hub._batching import Batcher, Marked, download
from midway_hub.inference.motion_files import LATENTS
from midway_hub.inference.sizes import Size, short_side
from midway_hub.inference.streaming import FramePairs, MotionEncoder, MotionFrames
from midway_hub.media.clip import Frame, size_of
from midway_hub.models.network import MidwayNetwork, Network, OutputFormat
from midway_hub.processing import MidwayImageProcessor
from midway_hub.processing.validation import need_finite

BATCH = 8  # frames per forward pass, by default
MAX_BATCH_PIXELS = 2**20  # a default batch ends early at this many, so that large frames need no more memory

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


class Batches:
    """Turns frames into batches of model input, and records their sizes.

    Args:
        processor: Turns frames into model input.
        device: Where the batches are made.

    Attributes:
        frame_size: (height, width) in pixels of the first frame, once it was read.
        input_size: (height, width) in pixels of its model input, likewise.
    """

    def __init__(self, processor: MidwayImageProcessor, device: torch.device) -> None:
        self._processor = processor
        self._device = device
        self.frame_size: tuple[int, int] | None = None
        self.input_size: tuple[int, int] | None = None

    def of(self, frames: Iterable[Frame], size: int | None) -> Iterator[Tensor]:
        """Yield normalised batches (n, 3, H, W); only one is in memory.

        Args:
            frames: Their sizes may differ; a batch ends where that of the model input changes.
            size: Frames per batch; None: `BATCH`, or fewer large ones.
        """
        batch: list[Tensor] = []
        for frame in frames:
            pixels = frame.pixels
            if isinstance(pixels, np.ndarray):
                pixels = torch.from_numpy(pixels).to(self._device).movedim(-1, 0)
            inputs = self._processor([pixels.to(self._device)])["pixel_values"]
            self.frame_size = self.frame_size or size_of(pixels)
            self.input_size = self.input_size or size_of(inputs)

            if batch and inputs.shape != batch[0].shape:
                yield torch.cat(batch)
                batch = []
            batch.append(inputs)
            is_large = size is None and len(batch) * inputs.shape[-2:].numel() >= MAX_BATCH_PIXELS
            if is_large or len(batch) == (size or BATCH):
                yield torch.cat(batch)
                batch = []
        if batch:
            yield torch.cat(batch)


def predict_features(net: MidwayNetwork, batches: Iterable[Tensor], options: FeatureOptions) -> Iterator[Rows]:
    """Yield the features of every batch: what `keep` names, and `layer_{i}` for further blocks."""
    for pixels in batches:
        with torch.inference_mode():
            features = net.encode(
                pixels, layers=options.layers, output_format=options.output_format, network=options.network
            )
        tensors = {name: getattr(features, name) for name in options.keep}
        tensors |= {f"layer_{index}": layer for index, layer in zip(options.layers, features.layers, strict=True)}
        yield _as_rows(tensors)


def predict_motion(net: MidwayNetwork, batches: Iterable[Tensor]) -> Iterator[Rows]:
    """Yield the latents `latents_level_{l}`, finest first, of the pairs of consecutive frames that end in a batch."""
    pairs = FramePairs(net, latents_only=True)
    for pixels in batches:
        with torch.inference_mode():
            _, motion = pairs.push(pixels)
        if motion is not None:  # the first frame alone has none
            finest_first = zip(motion.levels[::-1], motion.latents[::-1], strict=True)
            yield _as_rows({f"{LATENTS}{level}": latents for level, latents in finest_first})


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


def _as_rows(tensors: Mapping[str, Tensor]) -> Rows:
    return {name: tensor.float().cpu().numpy() for name, tensor in tensors.items()}
