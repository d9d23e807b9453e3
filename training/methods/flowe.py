"""FlowE: features of two frames are alike where flow says that they show the same (Xiong et al., ICCV 2021)."""

import copy
from collections.abc import Mapping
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
    Needs,
    Palette,
    Positive,
    Probability,
    RadiusRange,
    ShareRange,
    Views,
    ViewSize,
)
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.backbone import Backbone, BackboneMethod, make_backbone
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.losses import exactly
from midway_hub.training.methods.optimization import PlannedLonger, TeacherSettings
from midway_hub.training.methods.teachers import ByolSettings, byol_distance, byol_head, masked_mean

# The affines of a batch: applied to images, undone on maps, and which pixels come back.

CLOSE = 1e-3  # how far from 1 a map of ones may be, there and back, where pixels count (kornia's use in PooDLe's code)
MAP_VALUES = 2**27
"""Values of full-resolution feature maps that are compared at a time: one frame at the papers' size, 0.5 GiB."""


def transformed(maps: Tensor, affine: Tensor) -> Tensor:
    """Apply affines (B, 2, 3), in `affine_grid`'s coordinates, to maps or images (B, C, H, W); zeros lie outside."""
    with exactly(maps):  # in half precision, places are off by pixels
        grid = F.affine_grid(affine.float(), [*maps.shape], align_corners=False)
        return F.grid_sample(maps.float(), grid, align_corners=False)


def inverse(affine: Tensor) -> Tensor:
    """Return the affines (B, 2, 3) that undo others."""
    row = torch.eye(3, device=affine.device)[2].expand(len(affine), 1, 3)
    return torch.linalg.inv_ex(torch.cat([affine.float(), row], dim=1)).inverse[:, :2]  # `inv` waits for the device


def undone(maps: Tensor, affine: Tensor, size: tuple[int, int]) -> Tensor:
    """Bring maps (B, C, h, w) of transformed images to an image's size and take the affine back; (B, C, H, W)."""
    resized = F.interpolate(maps, size=size, mode="bilinear", align_corners=False)
    return transformed(resized, inverse(affine))


def survives(affine: Tensor, size: tuple[int, int]) -> Tensor:
    """Tell which pixels of an image come back from an affine and its inverse, (B, H, W) bool."""
    ones = affine.new_ones(len(affine), 1, *size, dtype=torch.float32)
    back = transformed(transformed(ones, affine), inverse(affine))
    return (back[:, 0] - 1).abs() < CLOSE


class FlowAlignedCompat(Oddities):
    """What the released code of PooDLe, and of FlowE within it, does otherwise."""

    warps_before_undoing: bool = False
    """Warp the teacher's feature map by the flow before undoing its affine transform, although the two do not commute.
    """

    grid_ends_at_centers: bool = False
    """Normalise warping coordinates as for align_corners=True but sample as for False, which shifts them by up to half
    a pixel.
    """


class FlowAlignedViews(Views):
    """One crop that both frames share, each frame with colours and an affine of its own."""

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

    blur_probability: Probability = 0.5
    blur_radius: RadiusRange = (0.1, 2.0)
    """Standard deviation of the Gaussian blur in pixels."""

    def needs(self) -> Needs:
        """Return the group `crops` with its affines, and flow both ways."""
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
            palette=Palette((0.8, 0.8, 0.8, 0.2), 0.8, 0.2, self.blur_radius),
        )
        return Needs(Frames("pair", 2), {"crops": crops}, flow=((0, 1), (1, 0)), flow_on="crops")


class FlowAlignedSettings(PlannedLonger, TeacherSettings):
    """What FlowE and PooDLe have in common: 100 epochs of schedules of 300."""

    lr_rule: ClassVar = "absolute"
    warmup_epochs: int | float = Field(2, ge=0)
    planned: float = Field(3.0, ge=1)
    weight_decay: float = Field(0.01, ge=0)
    head: ByolSettings = ByolSettings()


class FloweSettings(FlowAlignedSettings):
    """Numbers of FlowE. The defaults are those of the port that PooDLe compares with."""

    name: str = "flowe"
    min_lr: float = Field(1e-4, ge=0)
    largest_error: float = Field(3.54, gt=0)
    """Maximum forward-backward flow error of a valid pixel, in pixels."""


class FlowAlignedNetwork(nn.Module):
    """Encoder, projector and predictor, and a teacher of the first two, whose BatchNorm keeps its own statistics."""

    averages_buffers = False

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

    def dense(self, images: Tensor) -> Tensor:
        """The online projection of images (B, 3, H, W), before the predictor."""
        return self.projector(self.backbone.maps(images)[-1])

    def dense_teacher(self, images: Tensor) -> Tensor:
        """The teacher's projection of images (B, 3, H, W)."""
        return self.teacher_projector(self.teacher_backbone.maps(images)[-1])

    def aligned(self, batch: Mapping[str, Tensor], hidden: Tensor) -> tuple[Tensor, Tensor]:
        """Compare both frames of every pair with each other along flow.

        Args:
            hidden: (2B, H, W) bool, pixels of the first frames, then of the second ones, that do not count.

        Returns:
            The distance, mean over the pixels that count; and the share of these.
        """
        frames, affine, flow = both_ways(batch)
        size = (frames.shape[-2], frames.shape[-1])
        other = affine.roll(len(affine) // 2, dims=0)
        seen = transformed(frames, affine)
        predicted = self.predictor(self.dense(seen))
        with torch.no_grad():
            known = self.dense_teacher(seen).roll(len(affine) // 2, dims=0)  # of the other frame
            back = fetched(survives(other, size)[:, None].float(), flow, self.compat.grid_ends_at_centers)[:, 0] > 0.999
            counts = ~hidden & survives(affine, size) & back & in_frame(flow, margin=0.5)

        # Large maps are upsampled a few frames at a time, and again in the backward pass instead of being kept.
        inputs = (predicted, known, affine, other, flow)
        at_once = max(1, MAP_VALUES // (predicted.shape[1] * size[0] * size[1]))
        if at_once >= len(frames):
            distance = self._distance(*inputs)
        else:
            parts = zip(*(tensor.split(at_once) for tensor in inputs), strict=True)
            distance = torch.cat([checkpoint(self._distance, *part, use_reentrant=False) for part in parts])
        return masked_mean(distance, counts), counts.float().mean()

    def _distance(self, predicted: Tensor, known: Tensor, affine: Tensor, other: Tensor, flow: Tensor) -> Tensor:
        """Return the distance (B, H, W) of predicted maps from the teacher's maps of the other frames."""
        size = (flow.shape[-2], flow.shape[-1])
        with torch.no_grad():
            target = self._on_this_frame(known, other, flow, size)
        return byol_distance(undone(predicted, affine, size), target)

    def _on_this_frame(self, known: Tensor, affine: Tensor, flow: Tensor, size: tuple[int, int]) -> Tensor:
        if not self.compat.warps_before_undoing:
            return fetched(undone(known, affine, size), flow, self.compat.grid_ends_at_centers)
        resized = F.interpolate(known, size=size, mode="bilinear", align_corners=False)
        return transformed(fetched(resized, flow, self.compat.grid_ends_at_centers), inverse(affine))


class FloweNetwork(FlowAlignedNetwork):
    """FlowE's network."""

    def __init__(self, backbone: Backbone, settings: FloweSettings, compat: FlowAlignedCompat) -> None:
        super().__init__(backbone, backbone.dims[-1], settings.head, compat, first_bias=False)
        self.settings = settings

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare two frames where flow there and back agrees.

        Args:
            batch: `crops` (B, 2, 3, H, W) and `crops/affine` (B, 2, 2, 3); `flow/0/1`, `flow/1/0` (B, 2, H, W) and
                `valid/0/1`, `valid/1/0` (B, H, W).

        Returns:
            The loss `alignment`; as a diagnostic `aligned_pixels`, the share that counts.
        """
        there, back = batch["flow/0/1"], batch["flow/1/0"]
        known = torch.cat([batch["valid/0/1"], batch["valid/1/0"]])
        error = torch.cat([forward_backward_error(there, back), forward_backward_error(back, there)])
        loss, share = self.aligned(batch, ~known | ~(error < self.settings.largest_error))
        return StepOutput({"alignment": loss}, {"aligned_pixels": share})


def both_ways(batch: Mapping[str, Tensor]) -> tuple[Tensor, Tensor, Tensor]:
    """Return frames (2B, 3, H, W), first ones, then second ones, their affines (2B, 2, 3) and flow (2B, 2, H, W)."""
    frames = batch["crops"].transpose(0, 1).flatten(0, 1)
    affine = batch["crops/affine"].transpose(0, 1).flatten(0, 1)
    return frames, affine, torch.cat([batch["flow/0/1"], batch["flow/1/0"]])


def fetched(maps: Tensor, flow: Tensor, ends_at_centres: bool = False) -> Tensor:
    """Fetch what flow (B, 2, H, W) points at in maps (B, C, H, W) of the other frame; see `grid_ends_at_centers`."""
    if not ends_at_centres:
        return warp(maps, flow)
    height, width = maps.shape[-2:]
    x, y = (places(maps) + flow).unbind(1)
    where = torch.stack([2 * x / max(1, width - 1) - 1, 2 * y / max(1, height - 1) - 1], -1)
    return F.grid_sample(maps.float(), where, align_corners=False)


@register
class Flowe(BackboneMethod):
    """Dense BYOL along optical flow."""

    name = "flowe"
    settings = FloweSettings
    views = FlowAlignedViews
    oddities = FlowAlignedCompat
    formulas: ClassVar = {"alignment": byol_distance}
    numbers: FloweSettings
    compat: FlowAlignedCompat

    def make_network(self, model: Architecture) -> FloweNetwork:
        return FloweNetwork(make_backbone(model, self.name), self.numbers, self.compat)
