"""The paper's flow head: a DPT (Ranftl et al. 2021) on the dynamics (App. B.4), or on a pair decoder (CroCo v2)."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.heads.base import HeadInput, head_config, patch_map, register_head
from midway_hub.models.heads.flow import BaseFlowConfig, FlowHead, FlowSequence, Tile
from midway_hub.models.layers.modes import full_precision
from midway_hub.models.layers.windows import Size, round_up
from midway_hub.models.outputs import Motion
from midway_hub.models.processing.validation import sizes_are_free
from midway_hub.models.rules import WIDTH, Rule, one_of, several

WINDOWS_PER_SIDE = 2  # along the short side of a frame, by default, for a tiled head
LARGEST_SIDE = 384  # default limit of the short side in pixels; the paper trains on 320 (App. B.4)
DISPLACEMENT_SHARE = 1 / 8  # of a window's short side; larger motion is underestimated, then lost


@dataclass(frozen=True)
class FlowHeadConfig(BaseFlowConfig):
    """A DPT head that reads optical flow off the dynamics (paper App. B.4). The defaults are CroCo v2's sizes."""

    layer_dims: tuple[int, ...] = (96, 192, 384, 768)  # of the four reassembled maps, 1/4 of the frame to 1/32
    feature_dim: int = 256  # width of the fused maps
    last_dim: int = 32  # width before the output layer
    scale_bounds: tuple[float, float] = (0.25, 4.0)  # of the Laplacian in pixels (a and b of the bounded loss)
    tile: tuple[int, int] = (320, 384)  # height and width of the training crop, and of tiled flow's windows
    tiled: bool = False  # whether flow is estimated in such windows unless told otherwise; False: on whole frames
    reads: str = "dynamics"  # or the `decoder` of a network that completes frames (CroCo v2)
    # The target's tokens after the midway path: `raw`, at the motion's width, as in the authors' head, or `projected`
    # to the encoder's, as in heads that do not say it.
    midway_entry: str = "projected"
    kind: str = "dpt"

    rules: ClassVar[Mapping[str, Rule]] = {
        "reads": one_of("dynamics", "decoder"),
        "midway_entry": one_of("projected", "raw"),
        "layer_dims": several(4, WIDTH),
        "feature_dim": WIDTH,
        "last_dim": WIDTH,
    }

    @classmethod
    def of(cls, values: Any) -> Any:
        """Return the configuration of a flow head of any kind, selected by `kind`."""
        return head_config("flow", values)

    @property
    def requires(self) -> frozenset[str]:
        return frozenset({"encoder", self.reads})

    @property
    def reads_projected_dynamics(self) -> bool:
        return True

    def describe(self) -> str:
        return f"{self.kind}, in windows of {self.tile[0]}×{self.tile[1]} pixels" if self.tiled else super().describe()


@register_head("flow", "dpt")
class DPTHead(FlowHead):
    """Regresses flow and its uncertainty from four feature maps: the source's, and three that describe the pair."""

    config: FlowHeadConfig
    config_class = FlowHeadConfig
    options = frozenset({"tile", "overlap"})
    loss = "laplacian"
    reads_pixels = False
    config_in_digest = False

    def __init__(self, config: FlowHeadConfig, network: FeatureInfo) -> None:
        super().__init__(config, network)
        self.multiple = network.patch_size
        width = network.embed_dim
        if config.reads == "decoder" and network.decoder_dim is not None:
            widths = [width, *[network.decoder_dim] * 3]
        else:
            predicted = network.projection_dim or width
            context = network.motion_dim if config.midway_entry == "raw" else predicted + network.position_dim
            widths = [width, context, predicted, predicted]
        self.dpt = DPT(
            widths,
            layer_dims=config.layer_dims,
            feature_dim=config.feature_dim,
            last_dim=config.last_dim,
            patch_size=network.patch_size,
        )

    def prepare(self, frame: HeadInput) -> Tensor:
        return frame.feature_map()

    def forward(
        self,
        source: Tensor,
        target: Tensor,
        motion: Motion | None = None,
        proj: nn.Module | None = None,
        *,
        decoded: Sequence[Tensor] = (),
    ) -> FlowSequence:
        """Estimate flow from the source's map (B, D, h, w); the target enters through `motion` or `decoded`."""
        pair = decoded if motion is None or proj is None else self.motion_maps(motion, proj)
        return FlowSequence(coarse=(), fine=(self.dpt([source, *pair]),))

    def motion_maps(self, motion: Motion, proj: nn.Module) -> list[Tensor]:
        """Return the three maps (B, C, h, w) that follow the source's, from the DPT's fine scale to its coarse one.

        They are the target's tokens after the top midway path, and the predictions of the coarsest and the finest
        level. With the source's, these are hooks 11, 15, 19 and 35 in the authors' list of blocks.
        """
        context = motion.target_context if self.config.midway_entry == "raw" else proj(motion.target_context)
        return [patch_map(tokens, motion.grid) for tokens in (context, motion.predicted[0], motion.predicted[-1])]

    def encoder_size(self, size: Size) -> Size:
        return size

    def window(self, tile: Tile = "default") -> Size | None:
        if tile is None or (tile == "default" and not self.config.tiled):
            return None
        sides = self.config.tile if tile in ("training", "default") else tile
        patch = self.multiple
        is_pair = isinstance(sides, tuple | list) and len(sides) == 2
        if not is_pair or not all(isinstance(side, int) and side > 0 and side % patch == 0 for side in sides):
            raise ValueError(
                f"tile must be 'training', 'default' or (height, width) in multiples of {patch} pixels, such as "
                f"{round_up((320, 384), patch)}, got {tile!r}"
            )
        return int(sides[0]), int(sides[1])

    def default_short_side(self, size: Size, tile: Tile = "default") -> int:
        window = self.window(tile)
        wanted = LARGEST_SIDE if window is None else WINDOWS_PER_SIDE * min(window)
        return min(wanted, LARGEST_SIDE, *size)

    def max_displacement(self, short_side: int | None = None, tile: Tile = "default") -> float:
        return DISPLACEMENT_SHARE * min(self.window(tile) or self.config.tile)

    def exports_any_size(self, file_format: str) -> bool:
        return True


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
            raise ValueError(
                f"a DPT head needs four feature maps of the same size, got {[tuple(each.shape) for each in maps]}"
            )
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
        with full_precision(maps.device):
            weights = {name: each.to(precise) for name, each in self.project.named_parameters()}
            return F.conv2d(maps.to(precise), **weights)


def _resize(maps: Tensor, size: tuple[int, ...]) -> Tensor:
    """Resize maps (B, C, h, w) bilinearly, corner to corner."""
    if not sizes_are_free() and maps.shape[-2:] == size:
        return maps
    return F.interpolate(maps, size, mode="bilinear", align_corners=True)
