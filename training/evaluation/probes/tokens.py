"""One pass of the encoders that probes share, and the errors of predictions from it."""

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from midway_hub import MidwayNetwork
from midway_hub.models.outputs import Motion
from midway_hub.models.processing import IMAGENET, Normalisation
from midway_hub.models.running.encoded_frame import EncodedFrame


@dataclass(frozen=True)
class Tokens:
    """Frames as the dynamics read them: the student's tokens as a source, and the teacher's as a target."""

    net: MidwayNetwork
    student: Mapping[int, Tensor]  # (B, 1+N, D) by encoder block
    teacher: Mapping[int, Tensor]
    grid: tuple[int, int]

    @classmethod
    def encode(cls, net: MidwayNetwork, frames: Tensor | EncodedFrame) -> Tokens:
        """Encode normalised frames (B, 3, H, W)."""
        if isinstance(frames, Tensor):
            frames = net.encode_frame(frames, heads=["motion"])
        return cls(net, net.dynamics_tokens(frames, "student"), net.dynamics_tokens(frames, "teacher"), frames.grid)

    def map(self, select: Callable[[Tensor], Tensor]) -> Tokens:
        """Select or reorder the frames."""
        student = {block: select(tokens) for block, tokens in self.student.items()}
        teacher = {block: select(tokens) for block, tokens in self.teacher.items()}
        return replace(self, student=student, teacher=teacher)

    @cached_property
    def features(self) -> tuple[Tensor, ...]:
        """What each level has to predict of these frames. Of a source, this is the prediction that nothing changes."""
        by_block = self.net.prediction_targets(self.teacher, self.grid)
        return tuple(by_block[level] for level in self.net.config.levels)

    def motion_to(self, target: Tokens) -> Motion:
        """Infer the motion from these frames to others."""
        return self.net.dynamics(self.student, target.teacher, self.grid)

    def predict(self, latents: Sequence[Tensor]) -> tuple[Tensor, ...]:
        """Apply the motion latents of every level to these frames."""
        return self.net.dynamics.predict(self.student, latents, self.grid)

    def errors(self, predicted: Sequence[Tensor]) -> Tensor:
        """Return the `prediction_error` (B, levels) of a prediction of these frames, in float64 on the CPU."""
        errors = [prediction_error(*pair) for pair in zip(predicted, self.features, strict=True)]
        return torch.stack(errors, dim=1).cpu().double()


def prediction_error(predicted: Tensor, target: Tensor) -> Tensor:
    """Return 2 - 2·cos, the squared distance of the L2-normalised features, averaged over patches.

    Args:
        predicted: Tokens (B, 1+N, D). The first one, the CLS token, is ignored.
        target: Tokens of the same shape.

    Returns:
        (B,), from 0 to 4.
    """
    return (2 - 2 * F.cosine_similarity(predicted[:, 1:].float(), target[:, 1:].float(), dim=-1)).mean(dim=1)


def normalisation_of(encoder: Any) -> Normalisation:
    """Return the normalisation of an encoder's inputs; ImageNet's if it has no image processor."""
    processor = getattr(encoder, "image_processor", None)
    return processor.normalisation if processor else IMAGENET


def concatenated[Key](batches: Iterable[Mapping[Key, Tensor]]) -> dict[Key, Tensor]:
    """Concatenate the tensors that have the same key in all batches."""
    batches = list(batches)
    return {key: torch.cat([batch[key] for batch in batches]) for key in batches[0]}
