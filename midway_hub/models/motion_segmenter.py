"""A segmenter of single frames: a ViT, and a light decoder whose queries each mark what moves as one."""

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from transformers import PreTrainedModel

from midway_hub.hub.weight_files import save_replacing
from midway_hub.models.auto.base_configs import ComparedConfig
from midway_hub.models.auto.global_state import quiet_loading, without_bars
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.libraries import check_timm_name, load_timm
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.layers.recording import make_recordable, recorded
from midway_hub.models.outputs import Features
from midway_hub.models.processing import MidwayImageProcessor
from midway_hub.models.processing.validation import check_values
from midway_hub.models.rules import normalise_layers
from midway_hub.models.storage.alignment import align
from midway_hub.models.storage.weight_checks import check_keys
from midway_hub.models.storage.wrappers import check_loadable, tensor_shapes
from midway_hub.registry import IMAGENET_MEAN, IMAGENET_STD

TIMM = "timm"


class MotionSegmenterConfig(ComparedConfig):
    """Architecture of a motion segmenter.

    Args:
        vit: Keywords of `MidwayConfig` for an encoder of the hub, or `{"timm": NAME}` for a ViT of timm's.
        layers: Blocks that the decoder reads; negatives count from the last.
        reads: `tokens`, what blocks give, through the final norm; or `keys` of their attention, as Guess What Moves.
        encoder_stride: Pixels from a patch to the next; None: the patch size. Less makes patches overlap.
        queries: Masks of a frame, K.
        dim: Width of the decoder.
        blocks: Blocks in which queries look at the frame and at each other.
        heads: Their attention heads.
        image_mean: Mean that frames are normalised by, per RGB channel.
        image_std: Standard deviation, per RGB channel.
        **kwargs: What every transformers configuration takes.
    """

    model_type = "midway_motion_segmenter"

    def __init__(
        self,
        *,
        vit: Mapping[str, Any] | None = None,
        layers: Sequence[int] = (-1,),
        reads: str = "tokens",
        encoder_stride: int | None = None,
        queries: int = 4,
        dim: int = 64,
        blocks: int = 2,
        heads: int = 4,
        image_mean: Sequence[float] = IMAGENET_MEAN,
        image_std: Sequence[float] = IMAGENET_STD,
        **kwargs: Any,
    ) -> None:
        self.vit = dict(vit or {})
        self.layers = [*layers]
        self.reads = reads
        self.encoder_stride = encoder_stride
        self.queries = queries
        self.dim = dim
        self.blocks = blocks
        self.heads = heads
        self.image_mean = [*image_mean]
        self.image_std = [*image_std]
        if self.reads not in ("tokens", "keys"):
            raise ValueError(f"reads must be 'tokens' or 'keys', got {self.reads!r}")
        for name, least in (("queries", 2), ("dim", 8), ("blocks", 0), ("heads", 1)):
            value = getattr(self, name)
            if type(value) is not int or value < least:
                raise ValueError(f"{name} must be an integer of at least {least}, got {value!r}")
        if self.dim % self.heads or self.dim % GROUPS:
            raise ValueError(
                f"dim must be a multiple of heads and of {GROUPS}, got dim={self.dim} and heads={self.heads}"
            )
        if TIMM in self.vit:
            check_timm_name(self.vit[TIMM])
        super().__init__(**kwargs)


GROUPS = 4  # of the decoder's group norms


class MotionSegmenter(PreTrainedModel):
    """Marks what moves as one, seeing a single frame (after Guess What Moves, with a lighter decoder).

    Examples:
        >>> net = MotionSegmenter.from_pretrained("segmenter")
        >>> net.masks(torch.randn(1, 3, 96, 128)).shape
        torch.Size([1, 4, 96, 128])
    """

    config_class = MotionSegmenterConfig

    def __init__(self, config: MotionSegmenterConfig) -> None:
        super().__init__(config)
        self.student = _make_encoder(config.vit)
        self.patch_size = int(self.student.patch_embed.patch_size[0])
        self.stride = config.encoder_stride or self.patch_size
        if self.stride != self.patch_size:
            self.student.patch_embed.proj.stride = (self.stride, self.stride)
        config.depth = len(self.student.blocks)  # which timm alone knows of its models
        self.layers = normalise_layers(config.layers, config.depth)
        make_recordable(self._read_modules().values())
        self.decoder = MaskDecoder(self.student.embed_dim * len(self.layers), config)
        self.all_tied_weights_keys: dict[str, str] = {}

    @classmethod
    def from_pretrained(cls, folder: str | Path, **kwargs: Any) -> MotionSegmenter:  # type: ignore[override]
        """Load a segmenter from a folder or Hub repo, in float32 and eval mode, refusing weights that do not fit."""
        kwargs.setdefault("dtype", torch.float32)
        with quiet_loading():
            made, info = super().from_pretrained(
                folder, output_loading_info=True, ignore_mismatched_sizes=True, **kwargs
            )
        check_keys(
            info["missing_keys"], info["unexpected_keys"], info["mismatched_keys"], source=str(folder), strict=True
        )
        align(made)
        return made.eval()

    def save_pretrained(self, folder: str | Path, **kwargs: Any) -> None:  # type: ignore[override]
        """Write weights and configuration into a folder, replacing the weights of an earlier save."""
        if kwargs.get("state_dict") is not None:
            check_loadable(kwargs["state_dict"], tensor_shapes(self.state_dict()))
        with without_bars():
            save_replacing(super().save_pretrained, folder, self.config.model_type, self._modules, **kwargs)

    @property
    def image_processor(self) -> MidwayImageProcessor:
        """Its preprocessing."""
        mean = self.config.image_mean
        std = self.config.image_std
        return MidwayImageProcessor(multiple=self.patch_size, image_mean=mean, image_std=std)

    def masks(self, images: Tensor, *, size: tuple[int, int] | None = None) -> Tensor:
        """Mark what moves as one in images (B, 3, H, W), normalised, H and W multiples of the patch size.

        Returns:
            (B, K, *size), shares of each pixel that add up to 1; by default at the images' size.
        """
        return masks_of(self(images), size or (images.shape[-2], images.shape[-1]))

    def forward(self, pixel_values: Tensor) -> Tensor:
        """Return the masks' logits (B, K, H/4, W/4) for frames (B, 3, H, W)."""
        return self.decoder(pixel_values, torch.cat(self.maps(pixel_values), dim=1))

    def encode(self, images: Tensor) -> Features:
        """Encode images (B, 3, H, W), normalised, as other networks of the hub do, by the last block that is read."""
        maps = self.maps(images)
        grid = (maps[-1].shape[2], maps[-1].shape[3])
        return Features(last=maps[-1], cls=maps[-1].mean(dim=(2, 3)), layers=tuple(maps), grid=grid)

    def maps(self, images: Tensor) -> list[Tensor]:
        """Return what the decoder reads of images (B, 3, H, W): a map (B, D, h, w) per layer."""
        if images.device.type == "cpu":  # elsewhere a look at the values would wait for the device
            check_values(images, "images", lambda: self.image_processor.normalisation)
        vit = self.student
        size = self.patch_size
        grid = [(side - size) // self.stride + 1 for side in images.shape[-2:]]
        with recorded(self._read_modules()) as found:
            if isinstance(vit, MidwayEncoder):
                vit.tokens(images, [max(self.layers)])
            else:
                vit.forward_features(images)
        patches = [found[layer][:, -grid[0] * grid[1] :] for layer in self.layers]
        if self.config.reads == "keys":
            return [qkv.chunk(3, -1)[1].mT.unflatten(2, grid) for qkv in patches]
        return [vit.norm(tokens).mT.unflatten(2, grid) for tokens in patches]

    def _read_modules(self) -> dict[int, nn.Module]:
        """Return the modules whose outputs the decoder reads, by encoder block."""
        blocks = {layer: self.student.blocks[layer] for layer in self.layers}
        if self.config.reads == "keys":
            return {layer: block.attn.qkv for layer, block in blocks.items()}
        return blocks

    @torch.no_grad()
    def _init_weights(self, module: nn.Module) -> None:
        """Leave weights as torch and timm draw them."""


class MaskDecoder(nn.Module):
    """Queries that look at a frame's features, compared with every pixel of a finer map (after MaskFormer, section
    3)."""

    def __init__(self, width: int, config: MotionSegmenterConfig) -> None:
        super().__init__()
        dim = config.dim
        self.project = nn.Conv2d(width, dim, 1)
        self.details = nn.Sequential(
            nn.Conv2d(3, dim // 2, 3, stride=2, padding=1),
            nn.GroupNorm(GROUPS // 2, dim // 2),
            nn.GELU(),
            nn.Conv2d(dim // 2, dim, 3, stride=2, padding=1),
        )
        self.refine = nn.Sequential(
            *(
                part
                for _ in range(2)
                for part in (nn.GroupNorm(GROUPS, dim), nn.GELU(), nn.Conv2d(dim, dim, 3, padding=1))
            )
        )
        self.queries = nn.Parameter(torch.randn(config.queries, dim))
        self.blocks = nn.ModuleList(
            nn.TransformerDecoderLayer(
                dim, config.heads, 4 * dim, dropout=0.0, activation="gelu", batch_first=True, norm_first=True
            )
            for _ in range(config.blocks)
        )
        self.embed = nn.Sequential(nn.LayerNorm(dim), nn.Linear(dim, dim), nn.GELU(), nn.Linear(dim, dim))

    def forward(self, images: Tensor, maps: Tensor) -> Tensor:
        """Return logits (B, K, H/4, W/4) for images (B, 3, H, W) and the encoder's maps of them (B, width, h, w)."""
        coarse = self.project(maps)
        details = self.details(images)
        queries = self.queries.expand(len(images), -1, -1)
        places = coarse.flatten(2).mT
        for block in self.blocks:
            queries = block(queries, places)
        raised = F.interpolate(coarse, size=details.shape[-2:], mode="bilinear", align_corners=False)
        fine = self.refine(raised + details)
        return torch.einsum("bkd,bdhw->bkhw", self.embed(queries), fine) / fine.shape[1] ** 0.5


def masks_of(logits: Tensor, size: tuple[int, int]) -> Tensor:
    """Bring logits (B, K, h, w) to a size bilinearly, and make shares of them that add up to 1."""
    return F.interpolate(logits.float(), size=size, mode="bilinear", align_corners=False).softmax(dim=1)


def encoder_config(encoder: Mapping[str, Any]) -> MidwayConfig:
    """Return the configuration of an encoder alone; what `MidwayConfig` asks of dynamics besides follows from it."""
    heads = encoder.get("num_heads", MidwayConfig().num_heads)
    others = {"dynamics": False, "target_network": "shared", "midway_heads": 1}
    return MidwayConfig(**{**encoder, **others, "backward_heads": heads, "predictor_heads": heads})


def _make_encoder(encoder: Mapping[str, Any]) -> Any:
    """Make an untrained encoder."""
    if TIMM not in encoder:
        return MidwayEncoder(encoder_config(encoder))
    vit: Any = load_timm(encoder[TIMM], pretrained=False)
    if not hasattr(vit, "blocks") or not hasattr(vit, "patch_embed"):
        raise ValueError(f"timm's {encoder[TIMM]} is not a vision transformer; use a ViT such as vit_small_patch16_224")
    return vit
