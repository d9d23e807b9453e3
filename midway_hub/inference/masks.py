"""Masks of objects in a clip, propagated from its first frame."""

from collections.abc import Iterator
from dataclasses import dataclass, replace
from typing import Any

import torch

from midway_hub.analysis.propagation import Encoder, FeatureSource, network_features
from midway_hub.analysis.propagation_protocols import (
    DEFAULT_PROTOCOL,
    FrameSize,
    PropagationProtocol,
    adjusted,
    find_protocol,
)
from midway_hub.inference.keyframes import PROPAGATION_INTERVAL, clip_keyframes, propagate_by_keyframes
from midway_hub.inference.loading import model_name
from midway_hub.inference.results import SegmentationResult
from midway_hub.inference.sizes import Size, short_side
from midway_hub.media.clip import Clip, check_integer, with_frames
from midway_hub.models.network import MidwayNetwork
from midway_hub.segmentation.labels.prompts import read_objects
from midway_hub.visualization.labels import Objects


@dataclass(frozen=True)
class PropagateOptions:
    """How a mask is propagated; `midway_hub.propagate` describes the fields."""

    mask: Any
    binary_masks: bool = False
    protocol: str = DEFAULT_PROTOCOL
    features: FeatureSource = "teacher"
    layer: int = -1
    size: Size = None
    keyframes: int | None = None

    def __post_init__(self) -> None:
        if self.keyframes is not None:
            check_integer("keyframes", self.keyframes, minimum=1)

    def resolve_keyframes(self, net: MidwayNetwork, clip: Clip) -> int:
        """Return the largest interval between keyframes."""
        return clip_keyframes(net, clip, self.keyframes, PROPAGATION_INTERVAL)

    def resolve_protocol(self, net: MidwayNetwork, clip: Clip) -> PropagationProtocol:
        """Return the protocol, with `size` rounded down to whole patches in place of its own."""
        protocol = find_protocol(self.protocol)
        if self.size is None:
            return protocol
        patch = net.config.patch_size
        side = max((short_side(self.size) or min(clip.size)) // patch, 1) * patch
        return replace(adjusted(protocol, {"size": f"short:{side}"}), size=FrameSize("short", side, patch))


def predict_propagated(net: MidwayNetwork, clip: Clip, options: PropagateOptions) -> Iterator[SegmentationResult]:
    """Yield the objects of the first frame's mask in every frame; the errors are those of `propagate_mask`."""
    encode = network_features(net, options.features, layer=options.layer)
    protocol = options.resolve_protocol(net, clip)
    options = replace(options, keyframes=options.resolve_keyframes(net, clip))
    return propagate_mask(encode, clip, options, protocol, device=net.device, model=model_name(net))


def propagate_mask(
    encode: Encoder,
    clip: Clip,
    options: PropagateOptions,
    protocol: PropagationProtocol,
    *,
    device: torch.device | str,
    model: str,
) -> Iterator[SegmentationResult]:
    """Do as `predict_propagated` with any encoder function and protocol; by default, on every frame.

    Raises:
        ValueError: The mask has no objects, or another size than the frames; and as `read_objects`.
    """
    mask = read_objects(options.mask, binary=options.binary_masks)
    if not mask.ids:
        raise ValueError(
            f"{mask.source} has no objects when read as {mask.description}; paint them on black, or pass an indexed "
            "PNG in which 0 is the background"
        )
    objects = Objects.of(mask.ids, mask.names, mask.colours)
    propagated = with_frames(
        clip,
        lambda pixels: propagate_by_keyframes(
            encode, pixels, mask.labels, protocol, interval=options.keyframes or 1, device=device
        ),
    )
    return (
        SegmentationResult(labels=labels, model=model, _head=objects, _source=frame, _has_time_axis=False)
        for frame, labels in propagated
    )
