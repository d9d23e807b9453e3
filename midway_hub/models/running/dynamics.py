"""Running any dynamics on the frames of clips."""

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


def _drop_frame(tokens: Tensor, batch: int, frame: Literal[0, -1]) -> Tensor:
    """Leave the first (0) or the last (-1) frame of every clip out of tokens (B·T, 1+N, D)."""
    clips = tokens.unflatten(0, (batch, -1))
    return (clips[:, 1:] if frame == 0 else clips[:, :-1]).flatten(0, 1)
