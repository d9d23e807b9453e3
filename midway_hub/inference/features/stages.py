"""Encoder features and motion latents of a clip, computed in batches."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub.batching import CONSECUTIVE, Batcher, HostRows, Marked, Pairing, Row
from midway_hub.inference.core.sizes import DEFAULT_SIDE, FeatureSize, feature_size, of_one_clip
from midway_hub.inference.core.stored_models import StoredModel
from midway_hub.inference.features.folders import LATENTS
from midway_hub.inference.features.stream import MotionEncoder, MotionFrames
from midway_hub.media.clip import Clip, Frame, size_of
from midway_hub.models.network import MidwayNetwork, Network, OutputFormat
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.running.encoded_frame import Frames

Rows = Mapping[str, np.ndarray]
"""Named arrays with equally many rows. The first is the main one, which a `.npy` file stores alone."""


@dataclass(frozen=True)
class FeatureOptions:
    """Which features are returned; `extract_features` describes the fields. The default is the embedding."""

    keep: tuple[str, ...] = ("cls",)
    layers: tuple[int, ...] = ()
    network: Network = "teacher"
    output_format: OutputFormat = "grid"


class FrameRows(NamedTuple):
    """The results of one frame, each one row.

    Attributes:
        features: As from `features_of_frames`; empty unless they were asked for.
        latents: `latents_level_{l}` of a pair, finest first; None if there is no pair.
        end: From `by_source`, the number of the frame in which that pair ends.
    """

    features: Rows
    latents: Rows | None
    end: int | None = None


def feature_processor(
    net: MidwayNetwork, size: FeatureSize, stored: StoredModel | None = None, default: int = DEFAULT_SIDE
) -> MidwayImageProcessor:
    """Return the processor of features, embeddings and motion latents.

    Args:
        size: The short side that the user asked for, or the height and width of a centre crop, which are rounded up to
            whole patches. Without a size, a checkpoint that resizes frames keeps its processor.
        stored: What made the outputs that are being continued. Its processor stays, unless the network or size differs.
        default: The short side in pixels if nothing else sets one.
    """
    own = net.image_processor
    target = feature_size(size, default)
    if isinstance(target, tuple):
        height, width = (side + -side % own.multiple for side in target)
        return MidwayImageProcessor.from_dict(own.to_dict() | {"fit": "crop", "size": (height, width)})

    if stored is not None and stored.processor is not None and stored.matches is not None and stored.matches(net):
        recorded = MidwayImageProcessor.from_dict(dict(stored.processor))
        is_same_size = size is None or target == recorded.size
        if is_same_size and recorded.normalisation == own.normalisation:
            return recorded
    if size is None and own.fit != "pad":
        return own
    return own.with_short_side(target, pad=own.fit == "shortest")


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
    def encode(images: list[Tensor]) -> Iterator[Rows]:
        return map(_feature_rows(net, torch.stack(images), options), range(len(images)))

    return batcher.map(encode, (image for _, image in model_inputs(batcher, processor, frames)), input_sizes)


def motion_of_frames(
    net: MidwayNetwork,
    processor: MidwayImageProcessor,
    batcher: Batcher,
    frames: Iterable[Marked[Frame]],
    *,
    pairing: Pairing = CONSECUTIVE,
    features: FeatureOptions | None = None,
) -> Iterator[FrameRows]:
    """Yield the latents of the pair that ends in each frame, and its `features` from the same pass of the encoder."""
    encoder = MotionEncoder(net, latents_only=True)
    layers = () if features is None else features.layers

    @torch.inference_mode()
    def encode(images: list[Tensor]) -> tuple[Callable[[int], Rows], MotionFrames]:
        encoded = net.encode_frame(torch.stack(images), heads=["motion"], layers=layers)
        rows = _single_rows({}) if features is None else _feature_rows(net, encoded, features)
        return rows, encoder.encode(encoded)[1]

    @torch.inference_mode()
    def infer(sources: MotionFrames, targets: MotionFrames) -> Iterator[Rows]:
        motion = encoder.motion(sources, targets)
        finest_first = zip(motion.levels[::-1], motion.latents[::-1], strict=True)
        rows = _single_rows({f"{LATENTS}{level}": latents for level, latents in finest_first})
        return map(rows, range(len(motion.latents[0])))

    # The features are read once the pair that ends in their frame is inferred.
    by_features = (
        (partial(row.batch[0], row.position), (is_first, cast("Row[MotionFrames]", row._replace(batch=row.batch[1]))))
        for is_first, row in batcher.map_rows(encode, model_inputs(batcher, processor, frames), input_sizes)
    )
    inferred = with_keys(by_features, partial(batcher.map_pairs, infer, pairing=pairing))
    return (FrameRows(read_features(), latents) for read_features, latents in inferred)


def by_source(results: Iterable[tuple[Frame, FrameRows]], pairing: Pairing) -> Iterator[tuple[Frame, FrameRows]]:
    """Regroup one clip's results of `motion_of_frames`: yield the frames that start a pair, with that pair's latents.

    The last frames have no latents, because their pairs would end after the clip.
    """
    waiting: deque[tuple[Frame, FrameRows]] = deque()
    for position, (frame, rows) in zip(pairing.positions(), results, strict=False):
        if rows.latents is not None:
            source, source_rows = waiting.popleft()
            yield source, source_rows._replace(latents=rows.latents, end=frame.origin.frame)
        if pairing.is_source(position):
            waiting.append((frame, rows._replace(latents=None)))
    yield from waiting


def features_of_clips(
    net: MidwayNetwork,
    processor: MidwayImageProcessor,
    options: FeatureOptions,
    batcher: Batcher,
    clips: Iterable[Clip],
    pairing: Pairing | None,
) -> Iterator[tuple[Frame, FrameRows]]:
    """Yield the frames of some clips with their features; given a pairing, as `by_source` does."""
    if pairing is None:
        for features in batcher.map_clips(partial(features_of_frames, net, processor, options, batcher), clips):
            yield from ((frame, FrameRows(rows, None)) for frame, rows in features)
        return

    compute = partial(motion_of_frames, net, processor, batcher, pairing=pairing, features=options)
    for results in batcher.map_clips(compute, (of_one_clip(pairing.read(clip)) for clip in clips)):
        yield from by_source(results, pairing)


def _feature_rows(net: MidwayNetwork, images: Frames, options: FeatureOptions) -> Callable[[int], Rows]:
    features = net.encode(images, layers=options.layers, output_format=options.output_format, network=options.network)
    tensors = {name: getattr(features, name) for name in options.keep}
    tensors |= {f"layer_{index}": layer for index, layer in zip(options.layers, features.layers, strict=True)}
    return _single_rows(tensors)


def _single_rows(tensors: Mapping[str, Tensor]) -> Callable[[int], Rows]:
    """Start to copy batches to the host. Return the function that reads a row, which keeps a first axis of length 1."""
    columns = {name: HostRows(tensor.float()[:, None]) for name, tensor in tensors.items()}
    return lambda position: {name: column[position] for name, column in columns.items()}
