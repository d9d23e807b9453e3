"""PooDLe: dense features aligned by flow, and pooled features of sub-crops that flow pairs (Wang et al., ICLR 2025)."""

import copy
import math
from collections.abc import Mapping
from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

from midway_hub.training.data.flow_provider import ddflow_occluded
from midway_hub.training.data.needs import Positive, Share
from midway_hub.training.data.transfer import to_device
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.backbone import Backbone, BackboneMethod, make_backbone
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.flowe import (
    FlowAlignedCompat,
    FlowAlignedNetwork,
    FlowAlignedSettings,
    FlowAlignedViews,
    both_ways,
)
from midway_hub.training.methods.losses import exactly
from midway_hub.training.methods.teachers import byol_distance, byol_head

# PooDLe's pairs of sub-crops: places on a jittered grid, followed into the other frame by flow (section 3.2).

TRIES = 5


class SubcropPlan(NamedTuple):
    """K sub-crops of each of B images and their partners."""

    source: Tensor  # (B, K, 4) boxes: centre y and x, height, width
    target: Tensor  # (B, K, 4) those of the partners
    same_frame: Tensor  # (B, K) bool, whether a partner is of the image itself, as flow led nowhere


def plan_subcrops(
    flow: Tensor,
    *,
    count: int,
    area: tuple[float, float],
    aspect: tuple[float, float],
    jitter: float,
    generator: torch.Generator | None = None,
) -> SubcropPlan:
    """Draw sub-crops and where they are in the other frame.

    A centre is uniform in a cell of a grid whose side goes by the mean area; cells are drawn without replacement. It
    moves with the flow there and a jitter. Where that leads out of the frame it is drawn again, five times in all; then
    both sub-crops are of the same frame and place. The partner is at least as large, and clipped to its frame.

    Args:
        flow: (B, 2, H, W) in pixels.
        count: Sub-crops K of an image.
        area: Least and most area as shares of the image.
        aspect: Least and most width over height.
        jitter: Largest jitter as a share of height and width.
    """
    height, width = flow.shape[-2:]
    side = max(1, round(math.sqrt(sum(area) / 2) * min(height, width)))
    rows, columns = -(-height // side), -(-width // side)
    known = flow.detach().cpu()
    plans = [
        _plan_one(known[row], (rows, columns, side), count, area, aspect, jitter, generator)
        for row in range(len(known))
    ]
    return SubcropPlan(*(to_device(torch.stack(parts), flow.device) for parts in zip(*plans, strict=True)))


def _plan_one(
    flow: Tensor,
    grid: tuple[int, int, int],
    count: int,
    area: tuple[float, float],
    aspect: tuple[float, float],
    jitter: float,
    generator: torch.Generator | None,
) -> tuple[Tensor, Tensor, Tensor]:
    rows, columns, side = grid
    height, width = flow.shape[-2:]
    order = torch.randperm(rows * columns, generator=generator).tolist()
    source, target, same = [], [], []
    for number in range(count):
        row, column = divmod(order[number % len(order)], columns)
        share = _uniform(*area, generator)
        h, w = _sides(share * height * width, aspect, generator)
        for _ in range(TRIES):
            y = max(_uniform(row * side, min((row + 1) * side, height - 1), generator), h / 2)
            x = max(_uniform(column * side, min((column + 1) * side, width - 1), generator), w / 2)
            moved = flow[:, int(y), int(x)].tolist()
            there_y = round(y + moved[1] + _uniform(-jitter, jitter, generator) * height)
            there_x = round(x + moved[0] + _uniform(-jitter, jitter, generator) * width)
            if 0 <= there_y < height and 0 <= there_x < width:
                break
        led = 0 <= there_y < height and 0 <= there_x < width
        there_y, there_x = (there_y, there_x) if led else (y, x)
        larger = _sides(_uniform(share, area[1], generator) * height * width, aspect, generator)
        source.append([y, x, h, w])
        target.append(_clipped((there_y, there_x, *larger), height, width))
        same.append(not led)
    return torch.tensor(source), torch.tensor(target), torch.tensor(same)


def _clipped(box: tuple[float, float, float, float], height: int, width: int) -> list[float]:
    """Cut off what of a box lies outside."""
    y, x, h, w = box
    top, bottom = max(0.0, y - h / 2), min(float(height), y + h / 2)
    left, right = max(0.0, x - w / 2), min(float(width), x + w / 2)
    return [(top + bottom) / 2, (left + right) / 2, bottom - top, right - left]


def cut(images: Tensor, boxes: Tensor, size: int) -> Tensor:
    """Cut boxes (B, K, 4) out of images (B, C, H, W) and resize them, (B·K, C, size, size); zeros lie outside."""
    height, width = images.shape[-2:]
    y, x, h, w = boxes.float().flatten(0, 1).unbind(1)
    zero = torch.zeros_like(y)
    across, down = (w / width, zero, 2 * x / width - 1), (zero, h / height, 2 * y / height - 1)
    rows = torch.stack([torch.stack(each, dim=1) for each in (across, down)], dim=1)
    repeated = images.repeat_interleave(boxes.shape[1], dim=0)
    with exactly(images):  # in half precision, places are off by pixels
        grid = F.affine_grid(rows, [len(repeated), images.shape[1], size, size], align_corners=False)
        return F.grid_sample(repeated.float(), grid, align_corners=False)


def _sides(pixels: float, aspect: tuple[float, float], generator: torch.Generator | None) -> tuple[float, float]:
    ratio = math.exp(_uniform(math.log(aspect[0]), math.log(aspect[1]), generator))
    return math.sqrt(pixels / ratio), math.sqrt(pixels * ratio)


def _uniform(low: float, high: float, generator: torch.Generator | None) -> float:
    return low + (high - low) * torch.rand((), generator=generator).item()


LEVELS = 3  # maps that the spatial decoder reads: C3, C4 and C5 of a ResNet


class PoodleSettings(FlowAlignedSettings):
    """Numbers of PooDLe. The defaults are the paper's."""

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
    """Brings the coarsest map to the finer ones' size, from the top down (section 3.3)."""

    def __init__(self, dims: tuple[int, ...]) -> None:
        super().__init__()
        width = dims[-1]
        self.blocks = nn.ModuleList([Bottleneck(width) for _ in dims[:-1]])
        self.laterals = nn.ModuleList([nn.Conv2d(dim, width, 1) for dim in reversed(dims[:-1])])

    def forward(self, maps: list[Tensor]) -> Tensor:
        """Map maps (B, D_i, h_i, w_i), fine to coarse, to (B, D, h, w) of the finest one's size."""
        x = maps[-1]
        for block, lateral, finer in zip(self.blocks, self.laterals, reversed(maps[:-1]), strict=True):
            x = block(x)
            if x.shape[-2:] != finer.shape[-2:]:
                x = F.interpolate(x, size=finer.shape[-2:], mode="bilinear", align_corners=False)
            x = x + lateral(finer)
        return x


class Bottleneck(nn.Module):
    """A ResNet's residual block through an eighth of the channels, without stride."""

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
    """Encoder, spatial decoder and two pairs of heads; the teacher's encoder, decoder and projectors."""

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
        pooled = {self.teacher_pooled_projector: self.pooled_projector}
        return {**super().follows(), self.teacher_decoder: self.decoder, **pooled}

    def dense(self, images: Tensor) -> Tensor:
        """The online projection of the decoded map of images (B, 3, H, W), before the predictor."""
        return self.projector(self.decoder(self.backbone.maps(images)))

    def dense_teacher(self, images: Tensor) -> Tensor:
        """The teacher's projection of the decoded map of images (B, 3, H, W)."""
        return self.teacher_projector(self.teacher_decoder(self.teacher_backbone.maps(images)))

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare two frames densely where they show the same, and by sub-crops.

        Returns:
            The losses `dense` and `pooled`; as a diagnostic `aligned_pixels`, the share that counts.
        """
        settings, (slope, offset) = self.settings, self.settings.occlusion
        there, back = batch["flow/0/1"], batch["flow/1/0"]
        known = torch.cat([batch["valid/0/1"], batch["valid/1/0"]])
        pairs = ((there, back), (back, there))
        hidden = torch.cat([ddflow_occluded(*pair, slope=slope, offset=offset) for pair in pairs])
        dense, share = self.aligned(batch, hidden | ~known)
        losses = {"dense": settings.dense_weight * dense, "pooled": settings.pooled_weight * self._pooled(batch)}
        return StepOutput(losses, {"aligned_pixels": share})

    def _pooled(self, batch: Mapping[str, Tensor]) -> Tensor:
        """The distance of sub-crops from their partners in the other frame, which the teacher sees."""
        settings, (frames, _, flow) = self.settings, both_ways(batch)
        plan = plan_subcrops(
            flow,
            count=settings.subcrops,
            area=settings.subcrop_area,
            aspect=settings.subcrop_aspect,
            jitter=settings.subcrop_jitter,
        )
        others = frames.roll(len(frames) // 2, dims=0)
        seen = cut(frames, plan.source, settings.subcrop_size)
        pooled = self.backbone.maps(seen)[-1].mean(dim=(2, 3), keepdim=True)
        predicted = self.pooled_predictor(self.pooled_projector(pooled))
        with torch.no_grad():
            here, there = (cut(images, plan.target, settings.subcrop_size) for images in (frames, others))
            partners = torch.where(plan.same_frame.flatten()[:, None, None, None], here, there)
            known = self.teacher_backbone.maps(partners)[-1].mean(dim=(2, 3), keepdim=True)
            target = self.teacher_pooled_projector(known)
        return byol_distance(predicted, target).mean()


@register
class Poodle(BackboneMethod):
    """Dense and pooled BYOL along optical flow."""

    name = "poodle"
    settings = PoodleSettings
    views = FlowAlignedViews
    oddities = FlowAlignedCompat
    formulas: ClassVar = {"dense": byol_distance, "pooled": byol_distance}
    numbers: PoodleSettings
    compat: FlowAlignedCompat

    def make_network(self, model: Architecture) -> PoodleNetwork:
        return PoodleNetwork(make_backbone(model, self.name, count=LEVELS), self.numbers, self.compat)
