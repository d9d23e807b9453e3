"""CMP, Conditional Motion Propagation (Zhan et al., CVPR 2019).

The network predicts dense flow from one image and the flow at a few guidance points ("guides"). Each flow component is
quantised into bins, so the loss is a cross-entropy.

Differences from the paper: Any flow provider replaces LiteFlowNet. Occluded pixels are neither guidance nor targets.
The encoder is a ViT or ResNet, not AlexNet. BatchNorm sees one micro-batch, and is synchronised between processes.
"""

import math
from collections.abc import Mapping
from typing import ClassVar, Literal

import numpy as np
import torch
import torch.nn.functional as F
from pydantic import Field
from scipy import ndimage
from torch import Tensor, nn

from midway_hub._utils.transfer import to_device
from midway_hub.models.layers.pooling import adaptive_average_pool
from midway_hub.models.processing.validation import lengths
from midway_hub.training.configuration.settings import Oddities
from midway_hub.training.data.needs import Crops, Frames, Needs, Positive, ShareRange, Views, ViewSize
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.engine.whole_batch import batch_share
from midway_hub.training.methods.base import Architecture, register
from midway_hub.training.methods.baselines.backbone import Backbone, BackboneMethod, make_backbone
from midway_hub.training.methods.initial import BaselineInitial
from midway_hub.training.methods.losses import at_least_float32
from midway_hub.training.methods.optimization import SgdSettings

# Sampling of guidance points (Zhan et al. 2019, section 3.2)

EDGE_THRESHOLD = 0.1  # fraction of the largest flow gradient above which a pixel is a motion edge
MIN_PEAK_GRADIENT = 0.01  # lower bound of that largest gradient, so that nearly constant flow has no edges
EDGE_MAP_SIDE = 400  # pixels; edges are detected on flow subsampled by (longest side // this)


def draw_guides(
    flow: np.ndarray,
    valid: np.ndarray,
    generator: np.random.Generator,
    *,
    background_ratio: float,
    distance: int,
    most: int | None,
) -> np.ndarray:
    """Sample guidance points: a sparse regular grid, and the centres of regions that move together.

    Args:
        flow: (2, H, W) in pixels.
        valid: (H, W) bool; only these pixels can be guides.
        background_ratio: Density of the grid, as a fraction of the pixels.
        distance: Window size in pixels for non-maximum suppression of the region centres; an odd number.
        most: Maximum number of guides; None for no limit.

    Returns:
        (H, W) bool, true at the guides.
    """
    height, width = valid.shape

    # Collect the valid candidates, without duplicates
    grid = _grid_points(height, width, background_ratio)
    centres = _watershed_points(_fill_invalid(flow, valid), generator, distance)
    candidates = [point for point in dict.fromkeys([*grid, *centres]) if valid[point]]

    # Keep a random subset
    selected = generator.permutation(len(candidates))[:most]
    mask = np.zeros((height, width), bool)
    for index in selected.tolist():
        mask[candidates[index]] = True
    return mask


def _grid_points(height: int, width: int, ratio: float) -> list[tuple[int, int]]:
    """Return the (row, column) points of a centred regular grid that contains about `ratio` of the pixels."""
    stride = max(1, int(math.sqrt(1 / ratio)))
    rows = range((height - 1) % stride // 2, height, stride)
    columns = range((width - 1) % stride // 2, width, stride)
    return [(row, column) for row in rows for column in columns]


def _fill_invalid(flow: np.ndarray, valid: np.ndarray) -> np.ndarray:
    """Give invalid pixels the flow of the nearest valid pixel, so that their boundary is not a motion edge."""
    if valid.all() or not valid.any():
        return flow
    rows, columns = ndimage.distance_transform_edt(~valid, return_distances=False, return_indices=True)
    return flow[:, rows, columns]


def _watershed_points(flow: np.ndarray, generator: np.random.Generator, distance: int) -> list[tuple[int, int]]:
    """Return the (row, column) points that are locally farthest from motion edges, excluding the image border."""
    stride = max(1, max(flow.shape[1:]) // EDGE_MAP_SIDE)
    subsampled = flow[:, ::stride, ::stride]

    # Detect motion edges: the Sobel gradient magnitude, summed over both flow components
    gradients = [[ndimage.sobel(component, axis=axis, mode="reflect") for axis in (0, 1)] for component in subsampled]
    magnitude = np.sum([np.hypot(dy, dx) for dy, dx in gradients], axis=0)
    edges = magnitude / max(float(magnitude.max()), MIN_PEAK_GRADIENT) > EDGE_THRESHOLD

    # Find the local maxima of the distance to the nearest edge
    edge_distance = ndimage.distance_transform_edt(~edges) if edges.any() else np.zeros(edges.shape)
    is_peak = (edge_distance == ndimage.maximum_filter(edge_distance, size=distance)) & (edge_distance > 0)
    is_peak[[0, -1], :] = False
    is_peak[:, [0, -1]] = False
    peaks = np.argwhere(is_peak)
    radius = (distance - 1) / 2

    # In random order, drop the maxima that are within half a window of one that was kept
    kept: list[tuple[int, int]] = []
    for row, column in peaks[generator.permutation(len(peaks))].tolist():
        if all(abs(row - y) >= radius or abs(column - x) >= radius for y, x in kept):
            kept.append((row, column))
    return [(row * stride, column * stride) for row, column in kept]


# The method

NUM_FEATURE_MAPS = {"plain": 1, "skip": 3, "demo": 5}
"""How many of the encoder's last feature maps each decoder receives; in a ResNet, 5 maps go back to the stem."""

INITIAL_GAIN = 0.02  # of `compat.initial_gain`: the Xavier gain, and the standard deviation of BatchNorm weights
MOTION_CHANNELS = 16  # output channels of the sparse motion encoder


class CmpViews(Views):
    """One crop of a frame, with its flow to the other frame."""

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
    """Quirks of CMP's released code."""

    initial_gain: bool = False
    """Reinitialise all convolutions with Xavier normal (gain 0.02) and BatchNorm weights around 1, overriding any other
    initialisation.
    """

    occluded_pixels_count: bool = False
    """Sample guidance points and targets at occluded pixels too; the paper's flow is dense and has no occlusion check.
    """


class CmpSettings(SgdSettings):
    """Hyperparameters of CMP. The defaults are those of its ResNet-50 on VOC-sized crops."""

    lr_rule: ClassVar = "absolute"
    name: str = "cmp"
    base_lr: float = Field(0.1, gt=0)
    """Initial learning rate, not scaled by batch size."""

    min_lr: float = Field(0.0, ge=0)
    warmup_epochs: int | float = Field(0, ge=0)
    milestones: tuple[float, ...] = (4 / 7, 6 / 7)
    weight_decay: float = Field(1e-4, ge=0)
    initial: BaselineInitial = BaselineInitial()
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
    loss_stride: int = Field(1, ge=1)
    """Compute the loss at every this many pixels. The paper computes it at every pixel, which is slower."""


class SparseEncoder(nn.Module):
    """The sparse motion encoder (the paper's ShallowNet, at stride 8): encodes the guides and their flow."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.Sequential(
            nn.Conv2d(4, MOTION_CHANNELS, 5, stride=2, padding=2),
            nn.BatchNorm2d(MOTION_CHANNELS),
            nn.ReLU(inplace=True),
            nn.MaxPool2d(2, 2),
            *_conv_bn_relu(MOTION_CHANNELS, MOTION_CHANNELS),
        )

    def forward(self, sparse: Tensor, size: tuple[int, int]) -> Tensor:
        """Encode sparse flow.

        Args:
            sparse: (B, 4, H, W): the flow at the guides, zero elsewhere, and two copies of the guide mask.
            size: (h, w) that the output is pooled to.

        Returns:
            (B, 16, h, w).
        """
        return adaptive_average_pool(self.layers(sparse), size)


class PlainDecoder(nn.Module):
    """The paper's decoder: parallel convolutional branches at several scales, concatenated and projected.

    Args:
        inputs: Input channels.
        width: Channels of each branch.
        outputs: Output channels.
        scales: Max-pooling factor of each branch.
        depth: Convolutions per branch.
    """

    def __init__(
        self, inputs: int, width: int, outputs: int, *, scales: tuple[int, ...] = (1, 2, 4), depth: int = 2
    ) -> None:
        super().__init__()
        self.scales = scales
        self.branches = nn.ModuleList()
        for _ in scales:
            layers = [_conv_bn_relu(inputs if index == 0 else width, width) for index in range(depth)]
            self.branches.append(nn.Sequential(*layers))
        self.head = nn.Conv2d(width * len(scales), outputs, 1)

    def forward_branches(self, x: Tensor) -> Tensor:
        """Run all branches on (B, inputs, h, w) and concatenate their outputs to (B, width · branches, h, w)."""
        outputs = []
        for scale, branch in zip(self.scales, self.branches, strict=True):
            scale = min(scale, *x.shape[-2:])
            pooled = F.max_pool2d(x, scale, scale) if scale > 1 else x
            outputs.append(_resize(branch(pooled), x.shape[-2:]))
        return torch.cat(outputs, dim=1)

    def forward(self, x: Tensor, maps: list[Tensor]) -> Tensor:
        """Decode (B, inputs, h, w) to (B, outputs, h, w). This decoder ignores the encoder's `maps`."""
        return self.head(self.forward_branches(x))


class SkipDecoder(PlainDecoder):
    """The released demo's decoder: four branches of three convolutions, then two skip connections from the encoder.

    Args:
        dims: Channels of the encoder's feature maps, fine to coarse. The first two maps are the skip connections.
        finest: Channels that the finest map is projected to.
    """

    def __init__(self, inputs: int, width: int, outputs: int, dims: tuple[int, ...], finest: int) -> None:
        super().__init__(inputs, width, outputs, scales=(1, 2, 4, 8), depth=3)
        half_width = width // 2
        self.join = _conv_bn_relu(4 * width, 2 * width)
        self.laterals = nn.ModuleList([_conv_bn_relu(dims[1], width), _conv_bn_relu(dims[0], finest)])
        self.merge = nn.ModuleList([_conv_bn_relu(3 * width, width), _conv_bn_relu(width + finest, half_width)])
        self.head = nn.Conv2d(half_width, outputs, 1)

    def forward(self, x: Tensor, maps: list[Tensor]) -> Tensor:
        """Decode (B, inputs, h, w) to (B, outputs, h', w'), the size of the first of `maps` (fine to coarse)."""
        x = self.join(self.forward_branches(x))

        # Upsample and merge with the second-finest map, then with the finest
        for lateral, merge, skip in zip(self.laterals, self.merge, maps[1::-1], strict=True):
            x = merge(torch.cat([_resize(x, skip.shape[-2:]), lateral(skip)], dim=1))
        return self.head(x)


class CmpNetwork(nn.Module):
    """An image encoder, a sparse motion encoder, and a decoder that outputs logits over flow bins."""

    def __init__(self, backbone: Backbone, settings: CmpSettings, compat: CmpCompat) -> None:
        super().__init__()
        self.settings = settings
        self.compat = compat
        self.backbone = backbone
        self.embed = nn.Conv2d(backbone.dims[-1], settings.features, 1)
        self.sparse = SparseEncoder()

        in_channels = settings.features + MOTION_CHANNELS
        out_channels = 2 * settings.bins
        if settings.decoder == "plain":
            self.decoder = PlainDecoder(in_channels, settings.decoder_width, out_channels)
        else:
            finest = settings.decoder_width // (4 if settings.decoder == "demo" else 2)
            self.decoder = SkipDecoder(in_channels, settings.decoder_width, out_channels, backbone.dims, finest)

        if compat.initial_gain:
            self.apply(_init_small_weights)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict each image's dense flow from guides that are sampled from that flow.

        Args:
            batch: `image` (B, 1, 3, H, W), `flow/0/1` (B, 2, H, W) in pixels and `valid/0/1` (B, H, W).

        Returns:
            The loss `bins`. Diagnostics: `guides`, their mean number per image, and `epe`, the end-point error in
            pixels.
        """
        image = batch["image"][:, 0]
        flow = batch["flow/0/1"]
        valid = batch["valid/0/1"]
        if self.compat.occluded_pixels_count:
            valid = torch.isfinite(flow).all(dim=1)

        guides = self.sample_guides(flow, valid)
        logits = self.logits(image, flow, guides, stride=self.settings.loss_stride)
        flow, valid = (_nearest_pixels(each, logits.shape[-2:]) for each in (flow, valid))
        loss = bin_loss(logits, flow, valid, largest=self.settings.largest_flow)

        with torch.no_grad():
            error = lengths(expected_flow(logits, self.settings.largest_flow) - flow)
            epe = (error * valid).sum() / valid.sum().clamp(min=1) * batch_share(valid.sum())
        return StepOutput({"bins": loss}, {"guides": guides.float().sum(dim=(1, 2)).mean(), "epe": epe})

    def logits(self, image: Tensor, flow: Tensor, guides: Tensor, *, stride: int = 1) -> Tensor:
        """Predict the flow bin of every pixel, for both flow components.

        Args:
            image: (B, 3, H, W).
            flow: (B, 2, H, W) in pixels; only its values at the guides are used.
            guides: (B, H, W) bool.
            stride: Predict only a grid that is this many times coarser, and includes the corners of the image.

        Returns:
            Logits (B, 2, bins, H / stride, W / stride).
        """
        # Encode the image
        maps = self.backbone.maps(image)
        features = self.embed(maps[-1])

        # Encode the flow at the guides
        mask = guides[:, None].to(flow.dtype)
        sparse = torch.cat([torch.where(mask > 0, flow, 0.0), mask, mask], dim=1)
        motion = self.sparse(sparse, (features.shape[-2], features.shape[-1]))

        # Decode both, and upsample to the image size
        logits = self.decoder(torch.cat([features, motion.to(features.dtype)], dim=1), maps)
        size = tuple(math.ceil(side / stride) for side in image.shape[-2:])
        return _resize(at_least_float32(logits), size).unflatten(1, (2, self.settings.bins))

    @torch.no_grad()
    def predict(self, image: Tensor, flow: Tensor, guides: Tensor) -> Tensor:
        """Spread the flow of the guides to every pixel, (B, 2, H, W). The arguments are those of `logits`."""
        return expected_flow(self.logits(image, flow, guides), self.settings.largest_flow)

    @torch.no_grad()
    def sample_guides(self, flow: Tensor, valid: Tensor) -> Tensor:
        """Sample guide masks (B, H, W) on the CPU, with seeds from torch's global generator."""
        settings = self.settings
        seeds = torch.randint(2**31, (len(flow),)).tolist()

        # Copy flow and validity together, because every copy to the CPU synchronises with the device
        fields = torch.cat([flow.float(), valid[:, None]], dim=1).cpu().numpy()
        masks = [
            draw_guides(
                field[:2],
                field[2] > 0,
                np.random.default_rng(seed),
                background_ratio=settings.background_ratio,
                distance=settings.guide_distance,
                most=settings.most_guides,
            )
            for field, seed in zip(fields, seeds, strict=True)
        ]
        return to_device(np.stack(masks), flow.device)


def quantise_flow(flow: Tensor, *, largest: float, bins: int) -> Tensor:
    """Return the int64 bin index of each flow value. The bins divide [-largest, largest] pixels equally."""
    bin_width = 2 * largest / bins
    return ((flow.clamp(-largest, largest) + largest) / bin_width).floor().long().clamp(max=bins - 1)


def bin_loss(logits: Tensor, flow: Tensor, valid: Tensor, *, largest: float) -> Tensor:
    """Cross-entropy of the bins of both axes, summed over these, mean over valid pixels (section 3.3).

    Args:
        logits: (B, 2, bins, H, W).
        flow: (B, 2, H, W) in pixels.
        valid: (B, H, W) bool.
        largest: The bins cover [-largest, largest] pixels; larger flow is clipped.
    """
    target = quantise_flow(flow, largest=largest, bins=logits.shape[2])
    losses = F.cross_entropy(logits.flatten(0, 1), target.flatten(0, 1), reduction="none")
    per_pixel = losses.unflatten(0, flow.shape[:2]).sum(dim=1)
    return (per_pixel * valid).sum() / valid.sum().clamp(min=1) * batch_share(valid.sum())


def expected_flow(logits: Tensor, largest: float) -> Tensor:
    """Convert logits (B, 2, bins, H, W) to flow (B, 2, H, W) in pixels: the softmax expectation of the bin centres."""
    bins = logits.shape[2]
    centres = (torch.arange(bins, device=logits.device) + 0.5) * (2 * largest / bins) - largest
    return torch.einsum("bcnhw,n->bchw", logits.softmax(dim=2), centres)


def _conv_bn_relu(in_channels: int, out_channels: int) -> nn.Sequential:
    return nn.Sequential(
        nn.Conv2d(in_channels, out_channels, 3, padding=1),
        nn.BatchNorm2d(out_channels),
        nn.ReLU(inplace=True),
    )


def _resize(maps: Tensor, size: torch.Size | tuple[int, ...]) -> Tensor:
    return F.interpolate(maps, size=tuple(size), mode="bilinear", align_corners=True)


def _nearest_pixels(maps: Tensor, size: torch.Size) -> Tensor:
    """Reduce maps (..., H, W) to the pixels that are nearest to the grid of `_resize`."""
    for dim in (-2, -1):
        if size[dim] != maps.shape[dim]:
            positions = torch.linspace(0, maps.shape[dim] - 1, size[dim], device=maps.device)
            maps = maps.index_select(dim, positions.round().long())
    return maps


@torch.no_grad()
def _init_small_weights(module: nn.Module) -> None:
    """Reinitialise a layer as the released code does; see `CmpCompat.initial_gain`."""
    if isinstance(module, nn.Conv2d | nn.Linear):
        nn.init.xavier_normal_(module.weight, gain=INITIAL_GAIN)
        if module.bias is not None:
            nn.init.zeros_(module.bias)
    elif isinstance(module, nn.BatchNorm2d):
        nn.init.normal_(module.weight, 1.0, INITIAL_GAIN)
        nn.init.zeros_(module.bias)


@register
class Cmp(BackboneMethod):
    """CMP: predicts dense flow from an image and sparse flow."""

    name = "cmp"
    counts_pixels = True
    settings = CmpSettings
    views = CmpViews
    oddities = CmpCompat
    collapsed_spread = 0.0
    formulas: ClassVar = {"bins": bin_loss}
    numbers: CmpSettings
    compat: CmpCompat

    def make_network(self, model: Architecture) -> CmpNetwork:
        backbone = make_backbone(
            model, self.name, count=NUM_FEATURE_MAPS[self.numbers.decoder], initial=self.numbers.initial
        )
        return CmpNetwork(backbone, self.numbers, self.compat)
