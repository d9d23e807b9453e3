"""Unsupervised training of optical flow: UFlow's losses, applied to every estimate as in SMURF."""

from collections.abc import Mapping
from typing import Literal

import torch
from pydantic import Field
from torch import Tensor, nn

from midway_hub._utils.transfer import to_device
from midway_hub.models.processing import Normalisation
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.views.colours import turn_hue
from midway_hub.training.data.views.transforms import normalise
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.tasks.photometric_losses import cut_border, estimate_losses, self_supervision, visibility


class UnsupervisedSettings(Settings):
    """Weights and schedules of the unsupervised losses."""

    photometric: float = Field(1.0, ge=0)
    """Weight of the census loss between the source and the target warped back by the flow."""

    scales: int = Field(1, ge=1, le=4)
    """Number of scales for the photometric loss, each half the size of the previous one. Coarse scales help short runs
    find displacements beyond a pixel or two; runs as long as UFlow's do not need them.
    """

    smoothness: float = Field(2.0, ge=0)
    """Weight of the edge-aware smoothness loss; UFlow uses 2 (second order) on KITTI and 4 (first order) on Sintel."""

    smoothness_order: Literal[1, 2] = 2
    """1 penalises everything but translation; 2 allows affine flow."""

    occlusion: Literal["none", "brox", "wang"] = "brox"
    """How occluded pixels are masked: `brox` (forward-backward consistency) or `wang` (range map of the backward flow).
    """

    occlusion_from: float = Field(0.2, ge=0, le=1)
    """Fraction of the run after which occlusion masking starts; early flow would mask everything."""

    ignore_large_occlusion: bool = False
    """Ignore an occlusion mask that covers more than half of a frame, which keeps short runs from collapsing to fully
    occluded flow. UFlow has no such rule.
    """

    self_supervision: float = Field(0.6, ge=0)
    """Weight of the self-supervision loss: flow of cropped frames should match flow of the full frames."""

    self_supervision_from: float = Field(0.5, ge=0, le=1)
    """Fraction of the run after which self-supervision starts; it ramps up over the next tenth of the run."""

    cut: float = Field(0.1, gt=0, lt=0.4)
    """Border cropped from each side for self-supervision, as a fraction of the short side (UFlow: 64 of 640 pixels on
    KITTI).
    """

    recolor: bool = True
    """Swap the channels and shift the hue of the network's input, identically for both frames; the losses use the
    original frames.
    """

    divide_by_all_pixels: bool = False
    """Average the self-supervision loss over all pixels instead of valid ones, as UFlow's released code does."""

    def ramp(self, done: float) -> float:
        """Return the weight of the self-supervision loss when the fraction `done` of the run is complete."""
        return self.self_supervision * min(1.0, max(0.0, 10 * (done - self.self_supervision_from)))


class UnsupervisedLosses(nn.Module):
    """Augmentation and losses of unsupervised training.

    Batches are bidirectional: B frame pairs, followed by the same pairs with source and target swapped.

    Args:
        settings: Weights and schedules of the losses.
        gamma: Weight of each estimate relative to the next one, as in `sequence_l1`.
        normalisation: The normalisation of the frames.

    Attributes:
        is_self_supervised: Whether self-supervision has begun. It takes a second pass of the network.
    """

    masks_occlusion: Tensor
    self_supervision_weight: Tensor

    def __init__(self, settings: UnsupervisedSettings, gamma: float, normalisation: Normalisation) -> None:
        super().__init__()
        self.settings = settings
        self.gamma = gamma
        self.normalisation = normalisation

        # These are tensors, since a graph would be compiled again whenever a Python number changes.
        self.register_buffer("masks_occlusion", torch.tensor(False), persistent=False)
        self.register_buffer("self_supervision_weight", torch.zeros(()), persistent=False)
        self.schedule(0.0)

    def schedule(self, done: float) -> None:
        """Apply the schedules for the moment when the fraction `done` of the run is complete."""
        weight = self.settings.ramp(done)
        self.is_self_supervised = weight > 0
        self.self_supervision_weight.fill_(weight)
        self.masks_occlusion.fill_(done >= self.settings.occlusion_from)

    def bidirectional_pairs(self, batch: Mapping[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Append the reversed pairs to a batch; returns source and target, (2B, 3, H, W) each."""
        source = batch["source"]
        target = batch["target"]
        return torch.cat([source, target]), torch.cat([target, source])

    def recolor(self, source: Tensor, target: Tensor) -> tuple[Tensor, Tensor]:
        """Permute the channels and shift the hue of normalised frames (2B, 3, H, W), using torch's global generator.

        Both frames of a pair get the same change, in both directions.
        """
        num_pairs = len(source) // 2
        hue_shifts = (torch.rand(num_pairs) - 0.5).repeat(2).numpy()
        channel_order = torch.rand(num_pairs, 3).argsort(1).repeat(2, 1)
        channel_order = to_device(channel_order, source.device)[:, :, None, None]

        def transform(frames: Tensor) -> Tensor:
            pixels = (255 * self.denormalise(frames)).round()
            permuted = torch.gather(pixels, 1, channel_order.expand_as(frames))
            return normalise(turn_hue(permuted, hue_shifts), self.normalisation)

        return transform(source), transform(target)

    def denormalise(self, frames: Tensor) -> Tensor:
        """Map normalised frames (B, 3, H, W) back to [0, 1]."""
        return self.normalisation.undo(frames).clamp(0, 1)

    def photometric_and_smoothness(self, frames: tuple[Tensor, Tensor], estimates: list[Tensor]) -> StepOutput:
        """Compute the photometric and smoothness losses over all estimates.

        Args:
            frames: Normalised source and target, (2B, 3, H, W) each.
            estimates: Flow between them, (2B, 2, H, W) each in pixels, first to last.

        Returns:
            The weighted losses `photometric` and `smoothness`, and the diagnostic `visible`, the fraction of pixels
            that are not masked.
        """
        settings = self.settings
        final = estimates[-1].detach()
        source, target = (self.denormalise(frame.float()) for frame in frames)

        # Mask occlusions by the final estimate; early in the run, only pixels that leave the frame
        backward = _swap_directions(final)
        unoccluded = visibility(final, backward, settings.occlusion, ignore_large=settings.ignore_large_occlusion)
        visible = torch.where(self.masks_occlusion, unoccluded, visibility(final, backward, "none"))

        photometric, smoothness = estimate_losses(
            source,
            target,
            [estimate.float() for estimate in estimates],
            visible,
            gamma=self.gamma,
            order=settings.smoothness_order,
            scales=settings.scales,
        )
        losses = {"photometric": settings.photometric * photometric, "smoothness": settings.smoothness * smoothness}
        return StepOutput(losses, {"visible": visible.mean()})

    def crop_border(self, frames: tuple[Tensor, Tensor]) -> tuple[tuple[Tensor, Tensor], int]:
        """Make the student's input for self-supervision.

        Returns:
            Source and target, cropped and resized back to their size; and the width of the removed border in pixels.
        """
        source, border = cut_border(frames[0], self.settings.cut)
        target, _ = cut_border(frames[1], self.settings.cut)
        return (source, target), border

    def self_supervision_loss(self, student: Tensor, teacher: Tensor, border: int) -> Tensor:
        """Return the weighted self-supervision loss.

        Args:
            student: Flow (2B, 2, H, W) between the frames from `crop_border`.
            teacher: Flow (2B, 2, H, W) between the full frames; it gets no gradient.
            border: Width of the removed border in pixels.
        """
        student = student.float()
        teacher = teacher.detach().float()
        error = self_supervision(
            (student, _swap_directions(student.detach())),
            (teacher, _swap_directions(teacher)),
            border,
            over_all=self.settings.divide_by_all_pixels,
        )
        return self.self_supervision_weight * error


def _swap_directions(flow: Tensor) -> Tensor:
    """Swap the halves of a bidirectional batch (2B, ...), which gives each pair its backward flow."""
    return flow.roll(len(flow) // 2, 0)
