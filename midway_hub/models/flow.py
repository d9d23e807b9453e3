"""Optical flow: a DPT head on the dynamics (paper App. B.4; Ranftl et al. 2021), on whole frames or in tiles."""

from collections.abc import Callable, Sequence
from typing import Literal

import torch
import torch.nn.functional as F
from timm.layers.mlp import Mlp
from torch import Tensor, nn

from midway_hub.config import MidwayConfig
from midway_hub.models.heads import AnyFlowHeadConfig, FlowHeadConfig, PairDecoderConfig, RecurrentHeadConfig
from midway_hub.models.layers import Head, RopeAttention, grid_places, rotated, rotation
from midway_hub.models.tiling import Size, overlapping_windows, pad_to, predict_in_windows, round_up
from midway_hub.outputs import FlowOutput, Motion
from midway_hub.processing.validation import need_finite, sizes_are_free

DEFAULT_OVERLAP = 0.5

CONFIDENCE_SLOPE, CONFIDENCE_SOFTNESS = 10.0, 5.0  # beta and b' of CroCo v2's weights for flow
PIXELS_AT_ONCE = 2**17  # of windows that are one batch: one of 320x384, or 32 of 64x64

Tile = Size | Literal["training", "default"] | None
"""Windows of a height and width in pixels, those of the training crop, what the head takes by default, or None."""


class FlowHead(Head):
    """Reads flow and its uncertainty off four sets of tokens: of the source frame, of the target, and predictions."""

    def __init__(self, config: FlowHeadConfig, network: MidwayConfig) -> None:
        super().__init__()
        self.config = config
        width = network.embed_dim
        if config.reads == "dynamics":
            widths = [width, network.motion_dim if config.midway_entry == "raw" else width, width, width]
        elif network.pair_decoder is not None:
            widths = [width, *[PairDecoderConfig.of(network.pair_decoder).dim] * 3]
        else:
            raise ValueError(
                "a flow head that reads a decoder needs a network with one (pair_decoder), as croco trains it"
            )
        self.dpt = DPT(
            widths,
            layer_dims=config.layer_dims,
            feature_dim=config.feature_dim,
            last_dim=config.last_dim,
            patch_size=network.patch_size,
        )

    def forward(self, tokens: tuple[Tensor, ...], grid: tuple[int, int]) -> Tensor:
        """Read flow off four (B, 1+N, D), CLS first, as `inputs` orders them, of a patch grid (h, w).

        Returns:
            (B, 3, H, W) in fp32: flow in pixels, x then y, and the raw scale s of the Laplacian.
        """
        patches = grid[0] * grid[1]
        for each in tokens:
            if each.shape[1] != 1 + patches:
                raise ValueError(
                    f"a grid of {grid} holds {patches} patches and a CLS token before them, got {each.shape[1]} tokens"
                )
        return self.read([each[:, 1:].transpose(1, 2).unflatten(2, grid) for each in tokens])

    def inputs(self, source: Tensor, motion: Motion, motion_proj: nn.Module) -> tuple[Tensor, ...]:
        """Order what the head reads as the paper lists it, fine scale of the DPT to coarse.

        Counted as the authors' list of encoder, midway and predictor blocks does, these are hooks 11, 15, 19 and 35:
        the source's tokens (B, 1+N, D) after the last encoder block, the target's after the top midway path (of the
        motion's width where the configuration says `raw`), and the target's as predicted at the coarsest and at the
        finest level.
        """
        context = motion.target_context
        entry = context if self.config.midway_entry == "raw" else motion_proj(context)
        return source, entry, motion.predicted[0], motion.predicted[-1]

    def read(self, maps: list[Tensor]) -> Tensor:
        """Read flow off four maps (B, D, h, w); see `forward`."""
        return self.dpt(maps)


def bounded_scale(raw: Tensor, bounds: tuple[float, float]) -> Tensor:
    """Map the head's raw scale s to a Laplacian's scale (b - a) · sigmoid(s) + a in pixels, in fp32."""
    least, largest = bounds
    return (largest - least) * raw.float().sigmoid() + least


def confidence(estimate: Tensor) -> Tensor:
    """Weigh an estimate (B, 3, H, W) by exp(-2β (sigmoid(s / b') - ½)): 1 at s = 0, less where s is larger (CroCo v2).

    Returns:
        (B, 1, H, W) in fp32, between e^-10 and e^10.
    """
    raw = estimate[:, 2:].float()
    return (-2 * CONFIDENCE_SLOPE * ((raw / CONFIDENCE_SOFTNESS).sigmoid() - 0.5)).exp()


def estimate_flow(
    predict: Callable[[Tensor, Tensor], Tensor],
    head: FlowHeadConfig,
    network: MidwayConfig,
    source: Tensor,
    target: Tensor,
    tile: Tile,
    overlap: float | None,
) -> FlowOutput:
    """Estimate flow between frames (B, 3, H, W) of any size, at once or in overlapping windows weighted by confidence.

    Whole frames are padded on the right and at the bottom, by their edge, to multiples of the patch size. Windows keep
    their size, which the network was trained at: frames smaller than a window are padded up to it. `predict` is
    `MidwayNetwork.predict_flow`, or a compiled one; tile and overlap are those of `MidwayNetwork.flow`.
    """
    height, width = source.shape[-2:]
    window = flow_window(tile, head, network.patch_size)
    check_overlap(window, overlap)
    if window is None:
        frames = [pad_to(frame, round_up((height, width), network.patch_size)) for frame in (source, target)]
        estimate = predict(*frames).float()
    else:
        frames = [pad_to(frame, window) for frame in (source, target)]
        padded = (frames[0].shape[-2], frames[0].shape[-1])
        offsets = overlapping_windows(padded, window, DEFAULT_OVERLAP if overlap is None else overlap)
        at_once = max(1, PIXELS_AT_ONCE // (window[0] * window[1]))
        estimate = predict_in_windows(predict, frames, offsets, window, weigh=confidence, at_once=at_once)
    estimate = estimate[..., :height, :width]
    need_finite(estimate, "the flow")
    return FlowOutput(flow=estimate[:, :2], uncertainty=torch.log(bounded_scale(estimate[:, 2], head.scale_bounds)))


def check_overlap(window: Size | None, overlap: float | None) -> None:
    """Refuse an overlap that is out of range, or of windows that there are none of, with a ValueError."""
    if overlap is None:
        return
    if window is None:
        raise ValueError(f"overlap={overlap} is that of windows, and there are none: name a tile too")
    if not 0 <= overlap < 1:
        raise ValueError(f"overlap must be at least 0 and below 1, got {overlap}")


def flow_window(tile: Tile, head: AnyFlowHeadConfig, patch_size: int) -> Size | None:
    """Return height and width in pixels of the windows that a tile, see `MidwayNetwork.flow`, stands for; None: whole
    frames."""
    if isinstance(head, RecurrentHeadConfig):
        if tile not in ("default", None):
            raise ValueError(
                f"tile={tile!r}: this checkpoint's flow head sees whole frames of any size and takes no windows; leave "
                "the tile out"
            )
        return None
    if tile is None or (tile == "default" and not head.tiled):
        return None
    sides = head.tile if tile in ("training", "default") else tuple(tile) if isinstance(tile, tuple | list) else ()
    if len(sides) != 2 or not all(isinstance(side, int) and side > 0 and side % patch_size == 0 for side in sides):
        raise ValueError(
            f"tile must be 'training', 'default' or (height, width) in multiples of {patch_size} pixels, such as "
            f"{round_up((320, 384), patch_size)}, got {tile!r}"
        )
    return sides[0], sides[1]


# DPT: one dense map out of four maps of a ViT, in the sizes that CroCo v2 reads flow with
class DPT(nn.Module):
    """Reassembles four maps of a patch grid at 4, 2, 1 and ½ times its size and fuses them, coarse to fine.

    Widths are those of `FlowHeadConfig`; the output has `patch_size` pixels per cell of the grid.
    """

    def __init__(
        self,
        in_dims: Sequence[int],
        *,
        layer_dims: Sequence[int] = (96, 192, 384, 768),
        feature_dim: int = 256,
        last_dim: int = 32,
        channels: int = 3,
        patch_size: int = 16,
    ) -> None:
        super().__init__()
        self.patch_size = patch_size
        scales = (
            lambda dim: nn.ConvTranspose2d(dim, dim, 4, stride=4),
            lambda dim: nn.ConvTranspose2d(dim, dim, 2, stride=2),
            lambda dim: nn.Identity(),
            lambda dim: nn.Conv2d(dim, dim, 3, stride=2, padding=1),
        )
        self.reassemble = nn.ModuleList(
            nn.Sequential(nn.Conv2d(in_dim, dim, 1), scale(dim), nn.Conv2d(dim, feature_dim, 3, padding=1, bias=False))
            for in_dim, dim, scale in zip(in_dims, layer_dims, scales, strict=True)
        )
        self.fusions = nn.ModuleList(Fusion(feature_dim, coarsest=index == 3) for index in range(4))
        self.output = OutputLayers(feature_dim, last_dim, channels)

    def forward(self, maps: Sequence[Tensor]) -> Tensor:
        """Map four (B, C_i, h, w), the first for the finest scale, to (B, channels, h · patch_size, w · patch_size) in
        fp32 or better; h and w may be odd."""
        if len(maps) != 4 or any(each.shape[-2:] != maps[0].shape[-2:] for each in maps[1:]):
            raise ValueError(f"a DPT head reads four maps on one grid, got {[tuple(each.shape) for each in maps]}")
        height, width = (side * self.patch_size for side in maps[0].shape[-2:])
        levels = [reassemble(each) for reassemble, each in zip(self.reassemble, maps, strict=True)]
        # Each fusion doubles, or meets the next finer map where an odd grid was halved.
        sizes = [(max(1, height // 2), max(1, width // 2)), *(each.shape[-2:] for each in levels[:-1])]
        fused = None
        for fusion, level, size in reversed(list(zip(self.fusions, levels, sizes, strict=True))):
            fused = fusion(level, fused, size)
        return self.output(fused, (height, width))


class ResidualUnit(nn.Sequential):
    """Two 3×3 convolutions, an activation before each, around which the input is carried."""

    def __init__(self, dim: int) -> None:
        super().__init__(nn.ReLU(), nn.Conv2d(dim, dim, 3, padding=1), nn.ReLU(), nn.Conv2d(dim, dim, 3, padding=1))

    def forward(self, maps: Tensor) -> Tensor:
        return maps + super().forward(maps)


class Fusion(nn.Module):
    """Adds a finer map to what the coarser ones came to, and enlarges the sum; the coarsest has nothing to add to."""

    def __init__(self, dim: int, *, coarsest: bool) -> None:
        super().__init__()
        self.skip = None if coarsest else ResidualUnit(dim)
        self.unit = ResidualUnit(dim)
        self.project = nn.Conv2d(dim, dim, 1)

    def forward(self, maps: Tensor, coarser: Tensor | None, size: tuple[int, ...]) -> Tensor:
        """Fuse maps (B, C, h, w) with the coarser ones of the same shape; returns (B, C, *size)."""
        if self.skip is not None and coarser is not None:
            maps = coarser + self.skip(maps)
        return self.project(_resize(self.unit(maps), size))


class OutputLayers(nn.Module):
    """Brings fused maps to the size of the frame and to the channels of the output, in fp32 or better."""

    def __init__(self, dim: int, last_dim: int, channels: int) -> None:
        super().__init__()
        self.reduce = nn.Conv2d(dim, dim // 2, 3, padding=1)
        self.refine = nn.Conv2d(dim // 2, last_dim, 3, padding=1)
        self.project = nn.Conv2d(last_dim, channels, 1)

    def forward(self, maps: Tensor, size: tuple[int, ...]) -> Tensor:
        """Map (B, C, h, w) to (B, channels, *size)."""
        maps = F.relu(self.refine(_resize(self.reduce(maps), size)))
        # bfloat16 knows 100 pixels only to half a pixel.
        precise = torch.promote_types(maps.dtype, torch.float32)
        with torch.autocast(maps.device.type, enabled=False):
            weights = {name: each.to(precise) for name, each in self.project.named_parameters()}
            return F.conv2d(maps.to(precise), **weights)


def _resize(maps: Tensor, size: tuple[int, ...]) -> Tensor:
    """Resize maps (B, C, h, w) bilinearly, corner to corner."""
    if not sizes_are_free() and maps.shape[-2:] == size:
        return maps
    return F.interpolate(maps, size, mode="bilinear", align_corners=True)


EPSILON = 1e-6

THIRDS = (1, 2, 3)


class CrossDecoderBlock(nn.Module):
    """Tokens attend to each other, then to those of the other frame; both attentions turn by place (CroCo v2, fig.
    2)."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.heads = heads
        self.norm1, self.norm2, self.norm3, self.norm_memory = (nn.LayerNorm(dim, eps=EPSILON) for _ in range(4))
        self.attn = RopeAttention(dim, heads, qkv_bias=True)
        self.query, self.key, self.value, self.proj = (nn.Linear(dim, dim) for _ in range(4))
        self.mlp = Mlp(dim, 4 * dim)

    def forward(self, x: Tensor, memory: Tensor, angles: Tensor, memory_angles: Tensor) -> Tensor:
        """Map tokens (B, L, dim) to (B, L, dim), given the other frame's (B, L', dim) and where both are."""
        x = x + self.attn(self.norm1(x), angles)
        x = x + self._cross(self.norm2(x), self.norm_memory(memory), angles, memory_angles)
        return x + self.mlp(self.norm3(x))

    def _cross(self, x: Tensor, memory: Tensor, angles: Tensor, memory_angles: Tensor) -> Tensor:
        query, key, value = (
            made.unflatten(2, (self.heads, -1)).transpose(1, 2)
            for made in (self.query(x), self.key(memory), self.value(memory))
        )
        found = F.scaled_dot_product_attention(rotated(query, angles), rotated(key, memory_angles), value)
        return self.proj(found.transpose(1, 2).flatten(2))


class PairDecoder(Head):
    """Fills in the patches of one frame that are not seen, from those that are and from the other frame."""

    def __init__(self, settings: PairDecoderConfig, network: MidwayConfig) -> None:
        super().__init__()
        self.config, self.head_width = settings, settings.dim // settings.heads
        self.embed = nn.Linear(network.embed_dim, settings.dim)
        self.mask_token = nn.Parameter(torch.empty(1, 1, settings.dim))
        self.blocks = nn.ModuleList([CrossDecoderBlock(settings.dim, settings.heads) for _ in range(settings.depth)])
        self.norm = nn.LayerNorm(settings.dim, eps=EPSILON)
        self.pixels = nn.Linear(settings.dim, network.num_channels * network.patch_size**2)
        self.initialise()

    def initialise_module(self, module: nn.Module) -> None:
        """Draw weights by Xavier's rule, without biases; the mask token from a narrow normal (CroCo v2)."""
        if isinstance(module, nn.Linear):
            nn.init.xavier_uniform_(module.weight)
            if module.bias is not None:
                nn.init.zeros_(module.bias)
        elif module is self:
            nn.init.normal_(self.mask_token, std=0.02)
        else:
            super().initialise_module(module)

    def forward(self, seen: Tensor, other: Tensor, keep: Tensor | None, grid: tuple[int, int]) -> list[Tensor]:
        """Decode patches (B, K, D) of a frame that are seen (`keep`, (B, K); None: all of them, in order), given those
        of the other frame (B, N, D), both on a grid (h, w): tokens (B, N, dim) after every block, before the last
        norm."""
        seen, memory = self.embed(seen), self.embed(other)
        if keep is None:
            x = seen
        else:
            hidden = self.mask_token.to(seen.dtype).expand(len(seen), other.shape[1], -1)
            x = hidden.scatter(1, keep[..., None].expand(-1, -1, seen.shape[2]), seen)
        angles = rotation(grid_places(grid, x.device), self.head_width)
        found = []
        for block in self.blocks:
            x = block(x, memory, angles, angles)
            found.append(x)
        return found

    def hooks(self) -> tuple[int, ...]:
        """Return the blocks that flow is read off: at a third, two thirds and the end (CroCo v2, section 4)."""
        return tuple(max(0, round(len(self.blocks) * third / 3) - 1) for third in THIRDS)
