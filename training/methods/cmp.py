"""CMP: complete flow from a picture and from flow at a few places (Zhan et al., CVPR 2019)."""

import math
from collections.abc import Mapping
from typing import Any, ClassVar, Literal

import numpy as np
import torch
import torch.nn.functional as F
from pydantic import Field
from scipy import ndimage
from torch import Tensor, nn

from midway_hub.models.layers.pooling import adaptive_average_pool
from midway_hub.processing.validation import lengths
from midway_hub.training.configuration.settings import Oddities
from midway_hub.training.data.needs import Crops, Frames, Needs, Positive, ShareRange, Views, ViewSize
from midway_hub.training.data.transfer import to_device
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.backbone import Backbone, BackboneMethod, make_backbone
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.losses import at_least_float32
from midway_hub.training.methods.optimization import SgdSettings

# Where CMP is told of motion: a sparse grid, and the middles of what moves as one (Zhan et al. 2019, section 3.2).

EDGE, LEAST_PEAK = 0.1, 0.01
"""Share of the steepest change of flow from which on a place is a motion edge; the steepest counts for 0.01 or more."""
LONGEST = 400  # pixels of the longest side at which edges are looked for


def draw_guides(
    flow: np.ndarray,
    valid: np.ndarray,
    generator: np.random.Generator,
    *,
    background_ratio: float,
    distance: int,
    most: int | None,
) -> np.ndarray:
    """Choose guide pixels.

    Args:
        flow: (2, H, W) in pixels.
        valid: (H, W) bool; guides are among these.
        background_ratio: Share of the pixels that a regular grid has.
        distance: Side in pixels of the window in which a middle is the only one; an odd number.
        most: Guides at most; None: all.

    Returns:
        (H, W) bool.
    """
    height, width = valid.shape
    places = [*_grid(height, width, background_ratio), *_middles(_filled(flow, valid), generator, distance)]
    places = [place for place in dict.fromkeys(places) if valid[place]]
    chosen = generator.permutation(len(places))[:most]
    mask = np.zeros((height, width), bool)
    for number in chosen.tolist():
        mask[places[number]] = True
    return mask


def _grid(height: int, width: int, ratio: float) -> list[tuple[int, int]]:
    """A centred regular grid whose stride goes by the share of pixels."""
    stride = max(1, int(math.sqrt(1 / ratio)))
    rows, columns = (range((side - 1) % stride // 2, side, stride) for side in (height, width))
    return [(row, column) for row in rows for column in columns]


def _filled(flow: np.ndarray, valid: np.ndarray) -> np.ndarray:
    """Give pixels that are not valid the flow of the nearest that is, so that their border is not a motion edge."""
    if valid.all() or not valid.any():
        return flow
    rows, columns = ndimage.distance_transform_edt(~valid, return_distances=False, return_indices=True)
    return flow[:, rows, columns]


def _middles(flow: np.ndarray, generator: np.random.Generator, distance: int) -> list[tuple[int, int]]:
    """Places farthest from motion edges, each the only one in its window, not at the border."""
    shrink = max(1, max(flow.shape[1:]) // LONGEST)
    small = flow[:, ::shrink, ::shrink]
    slopes = [[ndimage.sobel(axis, axis=way, mode="reflect") for way in (0, 1)] for axis in small]
    steep = np.sum([np.hypot(*both) for both in slopes], axis=0)
    edges = steep / max(float(steep.max()), LEAST_PEAK) > EDGE
    away = ndimage.distance_transform_edt(~edges) if edges.any() else np.zeros(edges.shape)
    peaks = (away == ndimage.maximum_filter(away, size=distance)) & (away > 0)
    peaks[[0, -1], :] = peaks[:, [0, -1]] = False
    found = np.argwhere(peaks)
    kept: list[np.ndarray] = []
    for place in found[generator.permutation(len(found))]:
        if all(np.abs(place - other).max() >= (distance - 1) / 2 for other in kept):
            kept.append(place)
    return [(int(row) * shrink, int(column) * shrink) for row, column in kept]


LEVELS = {"plain": 1, "skip": 3, "demo": 5}
"""Maps of the encoder, up to its last, by decoder: 5 are those of a ResNet from its stem on."""

INITIAL_GAIN = 0.02
MOTION = 16


class CmpViews(Views):
    """One crop of a frame, and the flow that leads out of it."""

    size: tuple[ViewSize, ViewSize] = (384, 384)
    """Height and width of the crop in pixels."""

    area: ShareRange = (0.48, 0.48)
    """Crop area as a fraction of the frame; the default matches a 384-pixel crop of a 16:9 frame with 416 rows."""

    aspect: tuple[Positive, Positive] = (1.0, 1.0)
    """Aspect ratio (width / height) of the crop."""

    def needs(self) -> Needs:
        """Return the group `image`, without augmentation, and flow to the other frame."""
        image = Crops(self.size, frames=(0,), area=self.area, aspect=self.aspect, same_box=True)
        return Needs(Frames("pair", 2), {"image": image}, flow=((0, 1),), flow_on="image")


class CmpCompat(Oddities):
    """What CMP's released code does otherwise."""

    initial_gain: bool = False
    """Reinitialise all convolutions with Xavier normal (gain 0.02) and BatchNorm weights around 1, overriding any other
    initialisation.
    """

    occluded_pixels_count: bool = False
    """Sample guidance points and targets at occluded pixels too; the paper's flow is dense and has no occlusion check.
    """


class CmpSettings(SgdSettings):
    """Numbers of CMP. The defaults are those of its ResNet-50 on VOC-sized crops."""

    lr_rule: ClassVar = "absolute"
    name: str = "cmp"
    base_lr: float = Field(0.1, gt=0)
    """Initial learning rate, not scaled by batch size."""

    min_lr: float = Field(0.0, ge=0)
    warmup_epochs: int | float = Field(0, ge=0)
    milestones: tuple[float, ...] = (4 / 7, 6 / 7)
    weight_decay: float = Field(1e-4, ge=0)
    largest_flow: float = Field(50.0, gt=0)
    """Range of the flow bins in pixels, in both directions; larger flow is clipped. Adjust it with the frame gap and
    size.
    """

    bins: int = Field(99, ge=2)
    """Number of flow bins per axis."""

    background_ratio: float = Field(3.629e-5, gt=0, le=1)
    """Density of the regular grid of guidance points, as a fraction of the pixels."""

    guide_distance: int = Field(67, ge=3)
    """Window size in pixels for non-maximum suppression of the guidance points between motion edges."""

    most_guides: int | None = Field(None, ge=1)
    """Maximum guidance points per image; null: no limit."""

    features: int = Field(256, ge=1)
    """Output channels of the image encoder."""

    decoder: Literal["plain", "skip", "demo"] = "plain"
    """The decoder: the paper's by default; `demo` is the released demo's, which also reads the encoder's two finest
    maps (strides 2 and 4 in a ResNet); `skip` is the same on the two maps before the encoder's last.
    """

    decoder_width: int = Field(128, ge=1)


class SparseEncoder(nn.Module):
    """Flow at guides and where they are, encoded at a stride of 8 (the paper's ShallowNet)."""

    def __init__(self) -> None:
        super().__init__()
        first = nn.Conv2d(4, MOTION, 5, stride=2, padding=2), nn.BatchNorm2d(MOTION), nn.ReLU(inplace=True)
        self.layers = nn.Sequential(*first, nn.MaxPool2d(2, 2), *_layer(MOTION, MOTION))

    def forward(self, sparse: Tensor, size: tuple[int, int]) -> Tensor:
        """Map (B, 4, H, W), flow and mask twice, to (B, 16, h, w) of a size."""
        return adaptive_average_pool(self.layers(sparse), size)


class PlainDecoder(nn.Module):
    """Branches at several scales, joined.

    Args:
        scales: What the branches pool by.
    """

    def __init__(
        self, inputs: int, width: int, outputs: int, *, scales: tuple[int, ...] = (1, 2, 4), depth: int = 2
    ) -> None:
        super().__init__()
        self.scales = scales
        self.branches = nn.ModuleList(
            [nn.Sequential(*(_layer(inputs if not k else width, width) for k in range(depth))) for _ in scales]
        )
        self.head = nn.Conv2d(width * len(scales), outputs, 1)

    def joined(self, x: Tensor) -> Tensor:
        """Return the branches side by side, (B, width · branches, h, w)."""
        found = []
        for scale, branch in zip(self.scales, self.branches, strict=True):
            scale = min(scale, *x.shape[-2:])
            pooled = F.max_pool2d(x, scale, scale) if scale > 1 else x
            found.append(_resized(branch(pooled), x.shape[-2:]))
        return torch.cat(found, dim=1)

    def forward(self, x: Tensor, maps: list[Tensor]) -> Tensor:
        """Map (B, inputs, h, w) to (B, outputs, h, w); the encoder's finer maps are not read."""
        return self.head(self.joined(x))


class SkipDecoder(PlainDecoder):
    """The demo's decoder: four branches of three convolutions, and two finer maps of the encoder.

    Args:
        dims: Channels of the encoder's maps, fine to coarse; the first two are read.
        finest: Channels that the first is brought to.
    """

    def __init__(self, inputs: int, width: int, outputs: int, dims: tuple[int, ...], finest: int) -> None:
        super().__init__(inputs, width, outputs, scales=(1, 2, 4, 8), depth=3)
        half = width // 2
        self.join = _layer(4 * width, 2 * width)
        self.laterals = nn.ModuleList([_layer(dims[1], width), _layer(dims[0], finest)])
        self.merge = nn.ModuleList([_layer(3 * width, width), _layer(width + finest, half)])
        self.head = nn.Conv2d(half, outputs, 1)

    def forward(self, x: Tensor, maps: list[Tensor]) -> Tensor:
        """Map (B, inputs, h, w) and the encoder's maps, fine to coarse, to (B, outputs, h', w')."""
        x = self.join(self.joined(x))
        for lateral, merge, finer in zip(self.laterals, self.merge, maps[1::-1], strict=True):
            x = merge(torch.cat([_resized(x, finer.shape[-2:]), lateral(finer)], dim=1))
        return self.head(x)


class CmpNetwork(nn.Module):
    """Encoder of the picture, encoder of the guides, decoder to bins."""

    def __init__(self, backbone: Backbone, settings: CmpSettings, compat: CmpCompat) -> None:
        super().__init__()
        self.settings, self.compat = settings, compat
        self.backbone = backbone
        self.embed = nn.Conv2d(backbone.dims[-1], settings.features, 1)
        self.sparse = SparseEncoder()
        sizes = settings.features + MOTION, settings.decoder_width, 2 * settings.bins
        if settings.decoder == "plain":
            self.decoder = PlainDecoder(*sizes)
        else:
            finest = settings.decoder_width // (4 if settings.decoder == "demo" else 2)
            self.decoder = SkipDecoder(*sizes, backbone.dims, finest)
        if compat.initial_gain:
            self.apply(_draw_small)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Complete the flow of every picture.

        Args:
            batch: `image` (B, 1, 3, H, W), `flow/0/1` (B, 2, H, W) in pixels and `valid/0/1` (B, H, W).

        Returns:
            The loss `bins`; as diagnostics the guides of a picture, and the end-point error in pixels.
        """
        image, flow, valid = batch["image"][:, 0], batch["flow/0/1"], batch["valid/0/1"]
        if self.compat.occluded_pixels_count:
            valid = torch.isfinite(flow).all(dim=1)
        guides = self._guides(flow, valid)
        logits = self.logits(image, flow, guides)
        loss = bin_loss(logits, flow, valid, largest=self.settings.largest_flow)
        with torch.no_grad():
            error = lengths(expected_flow(logits, self.settings.largest_flow) - flow)
            error = (error * valid).sum() / valid.sum().clamp(min=1)
        return StepOutput({"bins": loss}, {"guides": guides.float().sum(dim=(1, 2)).mean(), "epe": error})

    def logits(self, image: Tensor, flow: Tensor, guides: Tensor) -> Tensor:
        """Return (B, 2, bins, H, W) for pictures (B, 3, H, W), flow (B, 2, H, W) and guides (B, H, W)."""
        maps = self.backbone.maps(image)
        features = self.embed(maps[-1])
        mask = guides[:, None].to(flow.dtype)
        sparse = torch.cat([torch.where(mask > 0, flow, 0.0), mask, mask], dim=1)
        told = self.sparse(sparse, (features.shape[-2], features.shape[-1]))
        found = self.decoder(torch.cat([features, told.to(features.dtype)], dim=1), maps)
        return _resized(at_least_float32(found), image.shape[-2:]).unflatten(1, (2, self.settings.bins))

    @torch.no_grad()
    def _guides(self, flow: Tensor, valid: Tensor) -> Tensor:
        """Draw guides (B, H, W), seeded by torch's generator."""
        settings, seeds = self.settings, torch.randint(2**31, (len(flow),)).tolist()
        how: Any = {"distance": settings.guide_distance, "most": settings.most_guides}
        fields = torch.cat([flow.float(), valid[:, None]], dim=1).cpu().numpy()  # one copy: each waits for the device
        masks = [
            draw_guides(
                field[:2], field[2] > 0, np.random.default_rng(seed), background_ratio=settings.background_ratio, **how
            )
            for field, seed in zip(fields, seeds, strict=True)
        ]
        return to_device(np.stack(masks), flow.device)


def bin_of(flow: Tensor, *, largest: float, bins: int) -> Tensor:
    """Return the bins, int64 from 0, that flow in pixels falls into: equal ones from -largest to largest."""
    return ((flow.clamp(-largest, largest) + largest) / (2 * largest / bins)).floor().long().clamp(max=bins - 1)


def bin_loss(logits: Tensor, flow: Tensor, valid: Tensor, *, largest: float) -> Tensor:
    """Cross-entropy of the bins of both axes, summed over these, mean over valid pixels (section 3.3).

    Args:
        logits: (B, 2, bins, H, W).
        flow: (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        largest: Pixels that bins reach to.
    """
    target = bin_of(flow, largest=largest, bins=logits.shape[2])
    found = F.cross_entropy(logits.flatten(0, 1), target.flatten(0, 1), reduction="none").unflatten(0, flow.shape[:2])
    return (found.sum(dim=1) * valid).sum() / valid.sum().clamp(min=1)


def expected_flow(logits: Tensor, largest: float) -> Tensor:
    """Return the flow (B, 2, H, W) that is expected by logits (B, 2, bins, H, W): the mean of the bins' middles."""
    bins = logits.shape[2]
    middles = (torch.arange(bins, device=logits.device) + 0.5) * (2 * largest / bins) - largest
    return torch.einsum("bcnhw,n->bchw", logits.softmax(dim=2), middles)


def _layer(inputs: int, outputs: int) -> nn.Sequential:
    return nn.Sequential(nn.Conv2d(inputs, outputs, 3, padding=1), nn.BatchNorm2d(outputs), nn.ReLU(inplace=True))


def _resized(maps: Tensor, size: torch.Size | tuple[int, ...]) -> Tensor:
    return F.interpolate(maps, size=tuple(size), mode="bilinear", align_corners=True)


@torch.no_grad()
def _draw_small(module: nn.Module) -> None:
    if isinstance(module, nn.Conv2d | nn.Linear):
        nn.init.xavier_normal_(module.weight, gain=INITIAL_GAIN)
        if module.bias is not None:
            nn.init.zeros_(module.bias)
    elif isinstance(module, nn.BatchNorm2d):
        nn.init.normal_(module.weight, 1.0, INITIAL_GAIN)
        nn.init.zeros_(module.bias)


@register
class Cmp(BackboneMethod):
    """Flow everywhere, from a picture and flow at a few places."""

    name = "cmp"
    settings = CmpSettings
    views = CmpViews
    oddities = CmpCompat
    formulas: ClassVar = {"bins": bin_loss}
    numbers: CmpSettings
    compat: CmpCompat

    def make_network(self, model: Architecture) -> CmpNetwork:
        backbone = make_backbone(model, self.name, count=LEVELS[self.numbers.decoder])
        return CmpNetwork(backbone, self.numbers, self.compat)
