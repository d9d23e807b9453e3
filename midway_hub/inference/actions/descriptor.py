"""Encoding a stream of frames for the pooling of models/layers/clip_pooling.py.

Classifiers and search indexes store the pooled vectors, so a change to them needs a new `DESCRIPTOR` name.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from typing import cast

import torch
from torch import Tensor

from midway_hub._utils.iterators import with_keys
from midway_hub.batching import Batcher, Marked, Row
from midway_hub.inference.features.stages import input_sizes
from midway_hub.inference.features.stream import MotionEncoder, MotionFrames
from midway_hub.models.layers.clip_pooling import pair_descriptors, pool_frames
from midway_hub.models.network import MidwayNetwork

DESCRIPTOR = "clip-1"


@dataclass(frozen=True)
class FrameDescriptor:
    """A frame's features, and the motion from the frame before it, if any; in float32 on the CPU."""

    cls: Tensor  # (D,)
    patches: Tensor  # (h, w, D)
    displacements: Tensor | None = None  # (N, 2), x and y in patches
    latents: Tensor | None = None  # (M, Dm), the part of the finest latents that changes sign if time is reversed


def frame_features(
    net: MidwayNetwork, batcher: Batcher, images: Iterable[Marked[Tensor]], *, with_latents: bool = False
) -> Iterator[FrameDescriptor]:
    """Encode the frames of clips, given as model inputs (3, H, W).

    The latents of warping dynamics are displacements, and are returned as `latents` only on request.
    """
    encoder = MotionEncoder(net, both_ways=with_latents or not net.config.has_warp_dynamics, latents_only=True)

    @torch.inference_mode()
    def encode(batch: list[Tensor]) -> tuple[list[FrameDescriptor], MotionFrames | None]:
        pixels = torch.stack(batch)
        features, encoded = encoder.encode(pixels) if net.config.dynamics else (net.encode(pixels), None)
        return [
            *map(FrameDescriptor, features.cls.float().cpu(), features.last.float().cpu().movedim(1, -1), strict=True)
        ], encoded

    @torch.inference_mode()
    def infer(sources: MotionFrames, targets: MotionFrames) -> Iterable[tuple[Tensor, Tensor | None]]:
        displacements, latents = pair_descriptors(
            net.config, encoder.motion(sources, targets), sources.target, targets.target, both_ways=encoder.both_ways
        )
        return list(
            zip(displacements.float().cpu(), repeat(None) if latents is None else latents.float().cpu(), strict=False)
        )

    encoded = (
        (row.batch[0][row.position], (is_first, cast("Row[MotionFrames]", row._replace(batch=row.batch[1]))))
        for is_first, row in batcher.map_rows(encode, images, input_sizes)
    )
    if not net.config.dynamics:
        return (frame for frame, _ in encoded)
    return (
        frame if pair is None else replace(frame, displacements=pair[0], latents=pair[1])
        for frame, pair in with_keys(encoded, partial(batcher.map_pairs, infer))
    )


def describe(
    frames: Sequence[FrameDescriptor], *, with_latents: bool, camera_emphasis: float = 1.0
) -> tuple[Tensor, Tensor]:
    """Return `pool_frames` of consecutive results of `frame_features`; `with_latents` is for learned tokens."""
    return pool_frames(
        torch.stack([frame.cls for frame in frames]),
        torch.stack([frame.patches for frame in frames]),
        torch.stack([frame.displacements for frame in frames[1:]]),
        torch.stack([frame.latents for frame in frames[1:]]) if with_latents else None,
        camera_emphasis=camera_emphasis,
    )
