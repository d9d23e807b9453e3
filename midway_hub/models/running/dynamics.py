"""Running any dynamics on the frames of clips, and applying their latents to other frames."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Literal

from torch import Tensor

from midway_hub.models.layers.modes import exact_gradients
from midway_hub.models.outputs import Motion
from midway_hub.models.running.encoded_frame import EncodedFrame, Parts


def encode_clips(
    net: Parts, layers: Sequence[int], frames: EncodedFrame, batch: int
) -> tuple[dict[int, Tensor], Motion]:
    """Return the teacher's tokens in `layers` for the frames of `batch` clips, and the motion within each clip."""
    clips = frames.pixels.unflatten(0, (batch, -1))
    length = clips.shape[1]
    if length < 2:
        raise ValueError(
            f"pixel_values contains clips of {length} frame, but motion needs at least 2; pass single images with "
            "shape (B, 3, H, W)"
        )

    teacher = frames.pair_tokens("teacher", layers)
    target = {block: _drop_frame(tokens, batch, 0) for block, tokens in teacher.items()}
    if net.config.has_one_encoder:
        source = {block: _drop_frame(tokens, batch, -1) for block, tokens in teacher.items()}
    else:
        source = EncodedFrame(net, clips[:, :-1].flatten(0, 1)).pair_tokens("student", layers)

    with exact_gradients(clips):
        motion = net.dynamics(source, target, frames.grid)
    motion = motion.map(lambda tensor: tensor.unflatten(0, (batch, length - 1)))
    return teacher, motion


def latents_for(source: EncodedFrame, motion: Motion) -> tuple[Tensor, ...]:
    """Check that motion can be applied to frames, and return its latents for each of them."""
    if not isinstance(motion, Motion):
        raise TypeError(f"motion must come from infer_motion(), got {type(motion).__name__}")
    if motion.target_context.ndim == 4:
        raise ValueError("motion covers a whole clip; select one pair of frames with motion.pair(index)")
    if motion.grid != source.grid:
        raise ValueError(
            f"source has a patch grid of {source.grid}, but motion has {motion.grid}; use frames of the same size"
        )
    pairs = motion.latents[0].shape[0]
    batch = source.pixels.shape[0]
    if pairs not in (1, batch):
        raise ValueError(
            f"source has {batch} frames, but motion has {pairs} pairs; expected one pair per frame, or a single pair"
        )
    return tuple(latents.expand(batch, -1, -1) for latents in motion.latents)


def _drop_frame(tokens: Tensor, batch: int, frame: Literal[0, -1]) -> Tensor:
    """Leave the first (0) or the last (-1) frame of every clip out of tokens (B·T, 1+N, D)."""
    clips = tokens.unflatten(0, (batch, -1))
    return (clips[:, 1:] if frame == 0 else clips[:, :-1]).flatten(0, 1)
