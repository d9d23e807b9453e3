"""PooDLe: pooled and dense self-supervised learning from video (Wang et al., ICLR 2025).

The dense loss is FlowE's, on the output of a spatial decoder. The pooled loss is BYOL between sub-crops of the two
frames that are paired by optical flow.

Differences from the paper: As in `flowe`, flow targets must lie inside the crop. Where flow is unknown, a subcrop is
paired with the same position in the other frame. BatchNorm sees one micro-batch, and is synchronised between processes.
"""

import copy
import math
from collections.abc import Mapping
from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

from midway_hub._utils.transfer import to_device
from midway_hub.training.data.flow_provider import ddflow_occluded
from midway_hub.training.data.needs import Positive, Share
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.baselines.backbone import Backbone, BackboneMethod, make_backbone
from midway_hub.training.methods.baselines.flowe import (
    FlowAlignedCompat,
    FlowAlignedNetwork,
    FlowAlignedSettings,
    FlowAlignedViews,
    stack_directions,
)
from midway_hub.training.methods.losses import no_autocast
from midway_hub.training.methods.teachers import byol_distance, byol_head

# Sampling of sub-crop pairs (section 3.2)

MAX_ATTEMPTS = 5  # at sampling a sub-crop whose centre stays inside the other frame


class SubcropPlan(NamedTuple):
    """K sub-crop pairs for each of B images. A box is (centre y, centre x, height, width) in pixels."""

    source: Tensor  # (B, K, 4) boxes for the online network
    target: Tensor  # (B, K, 4) boxes for the teacher
    same_frame: Tensor  # (B, K) bool, true if the target box is in the source frame, because the flow left the image


def plan_subcrops(
    flow: Tensor,
    *,
    count: int,
    area: tuple[float, float],
    aspect: tuple[float, float],
    jitter: float,
    generator: torch.Generator | None = None,
) -> SubcropPlan:
    """Sample sub-crops, and pair each with a sub-crop of the other frame by following the flow.

    The image is divided into a grid whose cell size depends on the mean area. Cells are sampled without replacement,
    and a source centre is uniform in its cell. The target centre is the source centre plus the flow and a random
    jitter. If it lies outside the image in all five attempts, the target is taken from the source frame, at the source
    centre. A target box is at least as large as its source box before it is clipped to the image.

    Args:
        flow: (B, 2, H, W) in pixels.
        count: Number of sub-crops K per image.
        area: Minimum and maximum area, as fractions of the image.
        aspect: Minimum and maximum aspect ratio (width / height).
        jitter: Maximum jitter, as a fraction of the image's height and width.

    Returns:
        The boxes, on the flow's device.
    """
    height, width = flow.shape[-2:]
    cell_size = max(1, round(math.sqrt(sum(area) / 2) * min(height, width)))
    grid = (math.ceil(height / cell_size), math.ceil(width / cell_size), cell_size)

    plans = [_plan_image(field, grid, count, area, aspect, jitter, generator) for field in flow.detach().cpu()]
    source, target, same_frame = (to_device(torch.stack(parts), flow.device) for parts in zip(*plans, strict=True))
    return SubcropPlan(source=source, target=target, same_frame=same_frame)


def _plan_image(
    flow: Tensor,
    grid: tuple[int, int, int],
    count: int,
    area: tuple[float, float],
    aspect: tuple[float, float],
    jitter: float,
    generator: torch.Generator | None,
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the fields of a `SubcropPlan` for one image's flow (2, H, W); `grid` is (rows, columns, cell size)."""
    rows, columns, cell_size = grid
    height, width = flow.shape[-2:]
    cells = torch.randperm(rows * columns, generator=generator).tolist()

    source_boxes = []
    target_boxes = []
    same_frame = []
    for index in range(count):
        # Choose the cell and the size of the source box
        row, column = divmod(cells[index % len(cells)], columns)
        source_area = _uniform(*area, generator)
        h, w = _sample_box_size(source_area * height * width, aspect, generator)

        # Sample a centre and follow the flow. The source box may extend past the bottom and right edges only
        for _ in range(MAX_ATTEMPTS):
            y = max(_uniform(row * cell_size, min((row + 1) * cell_size, height - 1), generator), h / 2)
            x = max(_uniform(column * cell_size, min((column + 1) * cell_size, width - 1), generator), w / 2)
            dx, dy = flow[:, int(y), int(x)].tolist()
            target_y: float = round(y + dy + _uniform(-jitter, jitter, generator) * height)
            target_x: float = round(x + dx + _uniform(-jitter, jitter, generator) * width)
            inside = 0 <= target_y < height and 0 <= target_x < width
            if inside:
                break
        if not inside:
            target_y = y
            target_x = x

        # Choose the size of the target box
        target_area = _uniform(source_area, area[1], generator)
        target_size = _sample_box_size(target_area * height * width, aspect, generator)

        source_boxes.append([y, x, h, w])
        target_boxes.append(_clip_box((target_y, target_x, *target_size), height, width))
        same_frame.append(not inside)
    return torch.tensor(source_boxes), torch.tensor(target_boxes), torch.tensor(same_frame)


def _clip_box(box: tuple[float, float, float, float], height: int, width: int) -> list[float]:
    """Clip a box (centre y, centre x, height, width) to the image."""
    y, x, h, w = box
    top = max(0.0, y - h / 2)
    bottom = min(float(height), y + h / 2)
    left = max(0.0, x - w / 2)
    right = min(float(width), x + w / 2)
    return [(top + bottom) / 2, (left + right) / 2, bottom - top, right - left]


def crop_and_resize(images: Tensor, boxes: Tensor, size: int) -> Tensor:
    """Crop boxes from images and resize them to squares, with zero padding outside the images.

    Args:
        images: (B, C, H, W).
        boxes: (B, K, 4): centre y, centre x, height and width in pixels.

    Returns:
        (B·K, C, size, size) in float32.
    """
    height, width = images.shape[-2:]

    # Express each box as an affine transform in normalised coordinates
    y, x, h, w = boxes.float().flatten(0, 1).unbind(1)
    zero = torch.zeros_like(y)
    x_row = torch.stack([w / width, zero, 2 * x / width - 1], dim=1)
    y_row = torch.stack([zero, h / height, 2 * y / height - 1], dim=1)
    affine = torch.stack([x_row, y_row], dim=1)

    repeated = images.repeat_interleave(boxes.shape[1], dim=0)
    with no_autocast(images):  # in half precision, the coordinates would be off by whole pixels
        grid = F.affine_grid(affine, [len(repeated), images.shape[1], size, size], align_corners=False)
        return F.grid_sample(repeated.float(), grid, align_corners=False)


def _sample_box_size(
    area: float, aspect: tuple[float, float], generator: torch.Generator | None
) -> tuple[float, float]:
    """Return the height and width of a box of `area` square pixels, with a log-uniform aspect ratio."""
    ratio = math.exp(_uniform(math.log(aspect[0]), math.log(aspect[1]), generator))
    return math.sqrt(area / ratio), math.sqrt(area * ratio)


def _uniform(low: float, high: float, generator: torch.Generator | None) -> float:
    return low + (high - low) * torch.rand((), generator=generator).item()


# The method

NUM_FEATURE_MAPS = 3  # inputs of the spatial decoder: C3, C4 and C5 of a ResNet


class PoodleSettings(FlowAlignedSettings):
    """Hyperparameters of PooDLe. The defaults are the paper's."""

    name: str = "poodle"
    min_lr: float = Field(0.0, ge=0)
    eps: float = Field(1e-6, gt=0)
    dense_weight: float = Field(0.5, ge=0)
    pooled_weight: float = Field(0.5, ge=0)
    """Weight of the pooled loss on sub-crops."""

    subcrops: int = Field(6, ge=1)
    """Number of sub-crop pairs per frame."""

    subcrop_size: int = Field(192, ge=16)
    """Side in pixels that sub-crops are resized to."""

    subcrop_area: tuple[Share, Share] = (0.05, 0.3)
    """Area of a sub-crop as a fraction of the crop."""

    subcrop_aspect: tuple[Positive, Positive] = (3 / 4, 4 / 3)
    """Aspect ratio (width / height) of a sub-crop."""

    subcrop_jitter: float = Field(0.1, ge=0, le=1)
    """Maximum offset of the other frame's sub-crop from where the flow points, as a fraction of height and width."""

    occlusion: tuple[float, float] = (0.1, 0.5)
    """DDFlow's occlusion thresholds on the forward-backward error: relative (alpha 1) and in squared pixels (alpha 2).
    """


class SpatialDecoder(nn.Module):
    """The spatial decoder module: upsamples the coarsest feature map top-down, with lateral connections (section 3.3).

    Args:
        dims: Channels of the encoder's feature maps, fine to coarse.
    """

    def __init__(self, dims: tuple[int, ...]) -> None:
        super().__init__()
        width = dims[-1]
        self.blocks = nn.ModuleList([Bottleneck(width) for _ in dims[:-1]])
        self.laterals = nn.ModuleList([nn.Conv2d(dim, width, 1) for dim in reversed(dims[:-1])])

    def forward(self, maps: list[Tensor]) -> Tensor:
        """Decode maps (B, D_i, h_i, w_i), fine to coarse, to one with the finest's size and the coarsest's channels."""
        x = maps[-1]
        for block, lateral, finer in zip(self.blocks, self.laterals, reversed(maps[:-1]), strict=True):
            x = block(x)
            if x.shape[-2:] != finer.shape[-2:]:
                x = F.interpolate(x, size=finer.shape[-2:], mode="bilinear", align_corners=False)
            x = x + lateral(finer)
        return x


class Bottleneck(nn.Module):
    """A ResNet bottleneck block with stride 1, whose inner width is an eighth of its channels."""

    def __init__(self, width: int) -> None:
        super().__init__()
        inner = max(1, width // 8)
        self.inner = nn.Sequential(
            nn.Conv2d(width, inner, 1, bias=False),
            nn.BatchNorm2d(inner),
            nn.ReLU(inplace=True),
            nn.Conv2d(inner, inner, 3, padding=1, bias=False),
            nn.BatchNorm2d(inner),
            nn.ReLU(inplace=True),
            nn.Conv2d(inner, width, 1, bias=False),
            nn.BatchNorm2d(width),
        )

    def forward(self, x: Tensor) -> Tensor:
        return F.relu(x + self.inner(x))


class PoodleNetwork(FlowAlignedNetwork):
    """An encoder, a spatial decoder, and a projector and a predictor for each of the two losses.

    The teacher is the moving average of the encoder, the decoder and both projectors.
    """

    settings: PoodleSettings

    def __init__(self, backbone: Backbone, settings: PoodleSettings, compat: FlowAlignedCompat) -> None:
        width = backbone.dims[-1]
        super().__init__(backbone, width, settings.head, compat, first_bias=True)
        self.settings = settings
        self.decoder = SpatialDecoder(backbone.dims)
        self.pooled_projector = byol_head(width, settings.head, first_bias=True)
        self.pooled_predictor = byol_head(settings.head.out, settings.head, first_bias=True)
        self.teacher_decoder = copy.deepcopy(self.decoder).requires_grad_(False)
        self.teacher_pooled_projector = copy.deepcopy(self.pooled_projector).requires_grad_(False)

    def follows(self) -> dict[nn.Module, nn.Module]:
        return {
            **super().follows(),
            self.teacher_decoder: self.decoder,
            self.teacher_pooled_projector: self.pooled_projector,
        }

    def project_online(self, images: Tensor) -> Tensor:
        """Encode, decode and project images (B, 3, H, W) with the online network, without the predictor."""
        return self.projector(self.decoder(self.backbone.maps(images)))

    def project_teacher(self, images: Tensor) -> Tensor:
        """Encode, decode and project images (B, 3, H, W) with the teacher."""
        return self.teacher_projector(self.teacher_decoder(self.teacher_backbone.maps(images)))

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compute the dense loss on the pixels that are not occluded, and the pooled loss on sub-crops.

        Args:
            batch: As for `FloweNetwork.forward`.

        Returns:
            The losses `dense` and `pooled`. Diagnostic: `aligned_pixels`, the fraction of the pixels that contribute
            to the dense loss.
        """
        settings = self.settings
        forward = batch["flow/0/1"]
        backward = batch["flow/1/0"]
        valid = torch.cat([batch["valid/0/1"], batch["valid/1/0"]])

        # Detect occlusions in both directions with DDFlow's forward-backward check
        slope, offset = settings.occlusion
        directions = ((forward, backward), (backward, forward))
        occluded = torch.cat([ddflow_occluded(*flows, slope=slope, offset=offset) for flows in directions])

        dense_loss, valid_fraction = self.alignment_loss(batch, occluded | ~valid)
        losses = {
            "dense": settings.dense_weight * dense_loss,
            "pooled": settings.pooled_weight * self._pooled_loss(batch),
        }
        return StepOutput(losses, {"aligned_pixels": valid_fraction})

    def _pooled_loss(self, batch: Mapping[str, Tensor]) -> Tensor:
        """Return the mean BYOL distance between the pooled features of paired sub-crops."""
        settings = self.settings
        frames, _, flow = stack_directions(batch)
        plan = plan_subcrops(
            flow,
            count=settings.subcrops,
            area=settings.subcrop_area,
            aspect=settings.subcrop_aspect,
            jitter=settings.subcrop_jitter,
        )
        other_frames = frames.roll(len(frames) // 2, dims=0)

        # The online network encodes the source sub-crops
        source_crops = crop_and_resize(frames, plan.source, settings.subcrop_size)
        pooled = self.backbone.maps(source_crops)[-1].mean(dim=(2, 3), keepdim=True)
        predicted = self.pooled_predictor(self.pooled_projector(pooled))

        # The teacher encodes the target sub-crops, which are from the other frame unless the flow left the image
        with torch.no_grad():
            same_frame_crops = crop_and_resize(frames, plan.target, settings.subcrop_size)
            other_frame_crops = crop_and_resize(other_frames, plan.target, settings.subcrop_size)
            same_frame = plan.same_frame.flatten()[:, None, None, None]
            target_crops = torch.where(same_frame, same_frame_crops, other_frame_crops)
            teacher_pooled = self.teacher_backbone.maps(target_crops)[-1].mean(dim=(2, 3), keepdim=True)
            target = self.teacher_pooled_projector(teacher_pooled)
        return byol_distance(predicted, target).mean()


@register
class Poodle(BackboneMethod):
    """PooDLe: dense and pooled BYOL between regions that are matched by optical flow."""

    name = "poodle"
    collapsed_spread = 0.25  # healthy runs lose half of their spread
    settings = PoodleSettings
    views = FlowAlignedViews
    oddities = FlowAlignedCompat
    formulas: ClassVar = {"dense": byol_distance, "pooled": byol_distance}
    numbers: PoodleSettings
    compat: FlowAlignedCompat

    def make_network(self, model: Architecture) -> PoodleNetwork:
        backbone = make_backbone(model, self.name, count=NUM_FEATURE_MAPS, initial=self.numbers.initial)
        return PoodleNetwork(backbone, self.numbers, self.compat)
