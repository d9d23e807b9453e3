"""FlowE: dense BYOL between two frames whose pixels are matched by optical flow (Xiong et al., ICCV 2021).

Each frame gets its own affine transform before it is encoded. The transforms are undone on the feature maps, the
teacher's map of the other frame is warped by the flow, and the two maps are compared pixel by pixel. The `FlowAligned`
classes are shared with PooDLe.

Differences from the paper: Flow targets must lie inside the crop; the released port of FlowE pads with zeros instead.
BatchNorm sees one micro-batch, and is synchronised between processes.
"""

import copy
from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from midway_hub.models.layers.flow import places, warp
from midway_hub.training.configuration.settings import Oddities
from midway_hub.training.data.flow_provider import forward_backward_error, in_frame
from midway_hub.training.data.needs import (
    ColorRecipe,
    Crops,
    Frames,
    Jitter,
    JitteredViews,
    Needs,
    Positive,
    Probability,
    RadiusRange,
    ShareRange,
    ViewSize,
)
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.baselines.backbone import Backbone, BackboneMethod, make_backbone
from midway_hub.training.methods.initial import BaselineInitial
from midway_hub.training.methods.losses import no_autocast
from midway_hub.training.methods.optimization import PlannedLonger, TeacherSettings
from midway_hub.training.methods.teachers import ByolSettings, byol_distance, byol_head, masked_mean

MAX_CHUNK_ELEMENTS = 2**27
"""Elements of full-resolution feature maps that are compared at a time: one frame at the papers' size, 0.5 GiB."""

# Affine transforms, which are applied to images and undone on feature maps

ROUND_TRIP_TOLERANCE = 1e-3
"""Largest error at a valid pixel after a map of ones is transformed and restored, as in PooDLe's code (with kornia)."""


def apply_affine(maps: Tensor, affine: Tensor) -> Tensor:
    """Apply affine transforms to images or feature maps, with zero padding.

    Args:
        maps: (B, C, H, W).
        affine: (B, 2, 3), in the coordinates of `F.affine_grid`.

    Returns:
        (B, C, H, W) in float32.
    """
    with no_autocast(maps):  # in half precision, the coordinates would be off by whole pixels
        grid = F.affine_grid(affine.float(), [*maps.shape], align_corners=False)
        return F.grid_sample(maps.float(), grid, align_corners=False)


def invert_affine(affine: Tensor) -> Tensor:
    """Invert affine transforms (B, 2, 3)."""
    last_row = torch.eye(3, device=affine.device)[2].expand(len(affine), 1, 3)
    homogeneous = torch.cat([affine.float(), last_row], dim=1)
    return torch.linalg.inv_ex(homogeneous).inverse[:, :2]  # `inv` would synchronise with the device


def undo_affine(maps: Tensor, affine: Tensor, size: tuple[int, int]) -> Tensor:
    """Upsample feature maps (B, C, h, w) of transformed images to `size` and undo the transform; (B, C, H, W)."""
    resized = F.interpolate(maps, size=size, mode="bilinear", align_corners=False)
    return apply_affine(resized, invert_affine(affine))


def affine_valid_mask(affine: Tensor, size: tuple[int, int]) -> Tensor:
    """Return a (B, H, W) bool mask of the pixels that are preserved when a transform is applied and undone."""
    ones = affine.new_ones(len(affine), 1, *size, dtype=torch.float32)
    restored = apply_affine(apply_affine(ones, affine), invert_affine(affine))
    return (restored[:, 0] - 1).abs() < ROUND_TRIP_TOLERANCE


class FlowAlignedCompat(Oddities):
    """Quirks of PooDLe's released code, which includes its port of FlowE."""

    warps_before_undoing: bool = False
    """Warp the teacher's feature map by the flow before undoing its affine transform, although the two do not commute.
    """

    grid_ends_at_centers: bool = False
    """Normalise warping coordinates as for align_corners=True but sample as for False, which shifts them by up to half
    a pixel.
    """


class FlowAlignedViews(JitteredViews):
    """One crop that both frames share. Each frame has its own colour augmentation and affine transform."""

    size: tuple[ViewSize, ViewSize] = (512, 1024)
    """Height and width of the crop in pixels."""

    area: ShareRange = (0.16, 0.45)
    """Crop area as a fraction of the frame; the default matches the released code's 512x1024 crops of frames with 810
    to 1350 rows.
    """

    rotate: float = Field(10.0, ge=0, le=180)
    """Maximum rotation of the affine transforms in degrees, in either direction (FlowE's paper: 30)."""

    scale: tuple[Positive, Positive] = (0.9, 1.1)
    """Range of the affine transforms' scale factor (FlowE's paper: 0.5 to 2)."""

    flip_probability: Probability = 0.5
    """Probability that an affine transform includes a flip."""

    jitter: Jitter = (0.8, 0.8, 0.8, 0.2)
    """Colour jitter strength: brightness, contrast, saturation and hue."""

    blur_probability: Probability = 0.5
    blur_radius: RadiusRange = (0.1, 2.0)
    """Standard deviation of the Gaussian blur in pixels."""

    def needs(self) -> Needs:
        """Return the group `crops` with its affine transforms, and forward and backward flow."""
        height, width = self.size
        crops = Crops(
            self.size,
            area=self.area,
            aspect=(width / height, width / height),
            same_box=True,
            rotate=self.rotate,
            scale=self.scale,
            affine_flip=self.flip_probability,
            color=(ColorRecipe(blur=self.blur_probability, solarize=0.0),),
            palette=replace(self.palette(), blur_radius=self.blur_radius),
        )
        return Needs(Frames("pair", 2), {"crops": crops}, flow=((0, 1), (1, 0)), flow_on="crops")


class FlowAlignedSettings(PlannedLonger, TeacherSettings):
    """Hyperparameters shared by FlowE and PooDLe, which train for 100 epochs of a 300-epoch schedule."""

    lr_rule: ClassVar = "absolute"
    warmup_epochs: int | float = Field(2, ge=0)
    planned: float = Field(3.0, ge=1)
    weight_decay: float = Field(0.01, ge=0)
    head: ByolSettings = ByolSettings()
    initial: BaselineInitial = BaselineInitial()
    loss_stride: int = Field(1, ge=1)
    """Compare the feature maps at every this many pixels. The papers compare them at every pixel, which is slower."""


class FloweSettings(FlowAlignedSettings):
    """Hyperparameters of FlowE. The defaults are those of the port that PooDLe is compared with."""

    name: str = "flowe"
    min_lr: float = Field(1e-4, ge=0)
    largest_error: float = Field(3.54, gt=0)
    """Maximum forward-backward flow error of a valid pixel, in pixels."""


class FlowAlignedNetwork(nn.Module):
    """Dense BYOL: an online encoder, projector and predictor, and a teacher that averages the first two.

    The teacher's BatchNorm layers keep their own statistics.

    Args:
        width: Input channels of the projector.
        first_bias: Whether the first convolution of the projector and of the predictor has a bias.
    """

    averages_buffers = False
    settings: FlowAlignedSettings

    def __init__(
        self, backbone: Backbone, width: int, head: ByolSettings, compat: FlowAlignedCompat, *, first_bias: bool
    ) -> None:
        super().__init__()
        self.compat = compat
        self.backbone = backbone
        self.projector = byol_head(width, head, first_bias=first_bias)
        self.predictor = byol_head(head.out, head, first_bias=first_bias)
        self.teacher_backbone = copy.deepcopy(backbone).requires_grad_(False)
        self.teacher_projector = copy.deepcopy(self.projector).requires_grad_(False)

    def follows(self) -> dict[nn.Module, nn.Module]:
        return {self.teacher_backbone: self.backbone, self.teacher_projector: self.projector}

    def project_online(self, images: Tensor) -> Tensor:
        """Return the online network's projection (B, C, h, w) of images (B, 3, H, W), before the predictor."""
        return self.projector(self.backbone.maps(images)[-1])

    def project_teacher(self, images: Tensor) -> Tensor:
        """Return the teacher's projection (B, C, h, w) of images (B, 3, H, W)."""
        return self.teacher_projector(self.teacher_backbone.maps(images)[-1])

    def alignment_loss(self, batch: Mapping[str, Tensor], hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Compare each frame's prediction with the teacher's flow-warped projection of the other frame.

        Args:
            batch: See `stack_directions`.
            hidden: (2B, H, W) bool, pixels to exclude, such as occluded ones; all first frames, then all second frames.

        Returns:
            The mean BYOL distance over the valid pixels, and the fraction of the pixels that are valid.
        """
        frames, affine, flow = stack_directions(batch)
        flow, hidden = subsample_flow(flow, hidden, self.settings.loss_stride)
        size = (flow.shape[-2], flow.shape[-1])
        batch_size = len(affine) // 2  # rolling by this swaps the two frames of every pair
        other_affine = affine.roll(batch_size, dims=0)

        # Encode the transformed frames
        views = apply_affine(frames, affine)
        predicted = self.predictor(self.project_online(views))
        with torch.no_grad():
            other_projection = self.project_teacher(views).roll(batch_size, dims=0)

            # A valid pixel is preserved by its frame's transform, and flows to one that the other transform preserves
            other_mask = affine_valid_mask(other_affine, size)[:, None].float()
            other_valid = warp_by_flow(other_mask, flow, self.compat.grid_ends_at_centers)[:, 0] > 0.999
            valid = ~hidden & affine_valid_mask(affine, size) & other_valid & in_frame(flow, margin=0.5)

        # To save memory, large maps are upsampled a few frames at a time, and recomputed in the backward pass
        inputs = (predicted, other_projection, affine, other_affine, flow)
        chunk_size = max(1, MAX_CHUNK_ELEMENTS // (predicted.shape[1] * size[0] * size[1]))
        if chunk_size >= len(frames):
            distance = self._distance(*inputs)
        else:
            chunks = zip(*(tensor.split(chunk_size) for tensor in inputs), strict=True)
            distance = torch.cat([checkpoint(self._distance, *chunk, use_reentrant=False) for chunk in chunks])
        return masked_mean(distance, valid), valid.float().mean()

    def _distance(
        self, predicted: Tensor, other_projection: Tensor, affine: Tensor, other_affine: Tensor, flow: Tensor
    ) -> Tensor:
        """Return the distance (B, H, W) between the predictions and the teacher's projections of the other frames."""
        size = (flow.shape[-2], flow.shape[-1])
        with torch.no_grad():
            target = self._align_target(other_projection, other_affine, flow, size)
        return byol_distance(undo_affine(predicted, affine, size), target)

    def _align_target(self, projection: Tensor, affine: Tensor, flow: Tensor, size: tuple[int, int]) -> Tensor:
        """Align the other frame's projection with this frame: undo its affine transform, then warp it by the flow."""
        if not self.compat.warps_before_undoing:
            return warp_by_flow(undo_affine(projection, affine, size), flow, self.compat.grid_ends_at_centers)

        # The released code applies the two steps in the opposite order
        resized = F.interpolate(projection, size=size, mode="bilinear", align_corners=False)
        return apply_affine(warp_by_flow(resized, flow, self.compat.grid_ends_at_centers), invert_affine(affine))


class FloweNetwork(FlowAlignedNetwork):
    """Dense BYOL on the encoder's last feature map, with a forward-backward consistency check of the flow."""

    settings: FloweSettings

    def __init__(self, backbone: Backbone, settings: FloweSettings, compat: FlowAlignedCompat) -> None:
        super().__init__(backbone, backbone.dims[-1], settings.head, compat, first_bias=False)
        self.settings = settings

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare two frames at the pixels where forward and backward flow are consistent.

        Args:
            batch: `crops` (B, 2, 3, H, W) and `crops/affine` (B, 2, 2, 3); `flow/0/1`, `flow/1/0` (B, 2, H, W) and
                `valid/0/1`, `valid/1/0` (B, H, W).

        Returns:
            The loss `alignment`. Diagnostic: `aligned_pixels`, the fraction of the pixels that contribute to it.
        """
        forward = batch["flow/0/1"]
        backward = batch["flow/1/0"]
        valid = torch.cat([batch["valid/0/1"], batch["valid/1/0"]])
        error = torch.cat([forward_backward_error(forward, backward), forward_backward_error(backward, forward)])
        consistent = error < self.settings.largest_error  # false where the error is NaN

        loss, valid_fraction = self.alignment_loss(batch, ~valid | ~consistent)
        return StepOutput({"alignment": loss}, {"aligned_pixels": valid_fraction})


def stack_directions(batch: Mapping[str, Tensor]) -> tuple[Tensor, Tensor, Tensor]:
    """Stack both directions of each pair along the batch: all first frames, then all second frames.

    Args:
        batch: `crops` (B, 2, 3, H, W), `crops/affine` (B, 2, 2, 3), and `flow/0/1` and `flow/1/0` (B, 2, H, W).

    Returns:
        The frames (2B, 3, H, W), their affine transforms (2B, 2, 3), and their flow to the other frame (2B, 2, H, W).
    """
    frames = batch["crops"].transpose(0, 1).flatten(0, 1)
    affine = batch["crops/affine"].transpose(0, 1).flatten(0, 1)
    return frames, affine, torch.cat([batch["flow/0/1"], batch["flow/1/0"]])


def subsample_flow(flow: Tensor, hidden: Tensor, stride: int) -> tuple[Tensor, Tensor]:
    """Reduce flow (B, 2, H, W) and its mask `hidden` (B, H, W) to a grid that is `stride` times coarser.

    The flow is converted to cells of that grid. A cell is hidden if any pixel that it is interpolated from is.
    """
    if stride == 1:
        return flow, hidden
    height, width = flow.shape[-2:]
    size = (max(1, height // stride), max(1, width // stride))
    planes = torch.cat([flow.float(), hidden[:, None].float()], dim=1)
    x, y, is_hidden = F.interpolate(planes, size, mode="bilinear", align_corners=False).unbind(1)
    return torch.stack([x * (size[1] / width), y * (size[0] / height)], dim=1), is_hidden > 0


def warp_by_flow(maps: Tensor, flow: Tensor, ends_at_centres: bool = False) -> Tensor:
    """Sample the other frame's maps (B, C, H, W) at the positions that the flow points to.

    Args:
        flow: (B, 2, H, W) in pixels.
        ends_at_centres: Whether to reproduce the quirk `FlowAlignedCompat.grid_ends_at_centers`.
    """
    if not ends_at_centres:
        return warp(maps, flow)

    height, width = maps.shape[-2:]
    x, y = (places(maps) + flow).unbind(1)
    grid = torch.stack([2 * x / max(1, width - 1) - 1, 2 * y / max(1, height - 1) - 1], -1)
    return F.grid_sample(maps.float(), grid, align_corners=False)


@register
class Flowe(BackboneMethod):
    """FlowE: dense BYOL between pixels that are matched by optical flow."""

    name = "flowe"
    collapsed_spread = 0.25  # healthy runs lose half of their spread
    settings = FloweSettings
    views = FlowAlignedViews
    oddities = FlowAlignedCompat
    formulas: ClassVar = {"alignment": byol_distance}
    numbers: FloweSettings
    compat: FlowAlignedCompat

    def make_network(self, model: Architecture) -> FloweNetwork:
        backbone = make_backbone(model, self.name, initial=self.numbers.initial)
        return FloweNetwork(backbone, self.numbers, self.compat)
