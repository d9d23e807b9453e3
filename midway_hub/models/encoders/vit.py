"""The package's encoder: timm's VisionTransformer, readable after any block and at any size."""

from collections.abc import Sequence
from functools import partial
from itertools import islice

import torch
import torch.nn.functional as F
from timm.layers.pos_embed import resample_abs_pos_embed
from timm.models.vision_transformer import Block, VisionTransformer
from torch import Tensor, nn

from midway_hub.config import MidwayConfig
from midway_hub.models.encoders.int8 import Int8Blocks
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.models.layers.rope import RopeBlock, grid_places, rotation
from midway_hub.processing.validation import check_size

REGISTER_STD = 1e-6  # of the normal that register tokens start from, as in DINOv2


class MidwayEncoder(VisionTransformer):
    """ViT whose tokens after any block can be read, each through the final LayerNorm (paper section 3.1)."""

    reads_clips = False
    int8: Int8Blocks | None = None  # runs in place of the blocks
    position_resizing = "dino"  # for pickles of earlier releases

    def __init__(self, config: MidwayConfig, *, drop_path_rate: float = 0.0) -> None:
        super().__init__(
            img_size=config.encoder_image_size or config.image_size,
            patch_size=config.patch_size,
            in_chans=config.num_channels,
            num_classes=0,
            embed_dim=config.embed_dim,
            depth=config.depth,
            num_heads=config.num_heads,
            mlp_ratio=config.encoder_mlp_ratio or config.mlp_ratio,
            drop_path_rate=drop_path_rate,
            dynamic_img_size=True,
            norm_layer=partial(nn.LayerNorm, eps=1e-6),
            init_values=config.layer_scale,
            pos_embed="none" if config.positions == "rope" else "learn",
            block_fn=RopeBlock if config.positions == "rope" else Block,
            # Without memory, as a network is built to be loaded, there is nothing to draw; timm takes its time over it.
            weight_init="skip" if torch.get_default_device().type == "meta" else "",
        )
        self.patch_embed.img_size = None  # timm checks sizes only with it, and puts them into words that fix an export
        self.stored_grid = config.encoder_grid_size
        self.position_resizing = config.position_resizing
        self.rope = config.positions == "rope"
        if config.num_registers:
            self.reg_token = nn.Parameter(torch.empty(1, config.num_registers, config.embed_dim))
            nn.init.normal_(self.reg_token, std=REGISTER_STD)
        self.gradient_checkpointing = False  # set by transformers' gradient_checkpointing_enable()

    def quantise(self) -> None:
        """Freeze the encoder, and let `tokens` run its blocks in int8. The float32 weights stay, for saving."""
        self.requires_grad_(False)
        self.int8 = Int8Blocks(self.blocks)
        self.register_load_state_dict_post_hook(_quantise_again)

    def _pos_embed(self, x: Tensor) -> Tensor:
        grid = (x.shape[1], x.shape[2])
        x = torch.cat([self.cls_token.expand(x.shape[0], -1, -1), x.flatten(1, 2)], dim=1)
        if not self.rope:
            x = self.pos_drop(x + self.position_embedding(grid))
        return x if self.reg_token is None else self.with_registers(x)

    def position_embedding(self, grid: tuple[int, int]) -> Tensor:
        """Return the learned positions (1, 1+N, D) for a patch grid (h, w)."""
        if self.position_resizing == "dino":
            return resize_position_embedding(self.pos_embed, self.stored_grid, grid)
        antialias = self.position_resizing == "antialiased"
        return resample_abs_pos_embed(self.pos_embed, [*grid], [self.stored_grid] * 2, antialias=antialias)

    def with_registers(self, x: Tensor) -> Tensor:
        """Put the register tokens behind the CLS token of tokens (B, 1+N, D)."""
        return torch.cat([x[:, :1], self.reg_token.expand(len(x), -1, -1), x[:, 1:]], dim=1)

    def without_registers(self, x: Tensor) -> Tensor:
        """Take the register tokens out of tokens (B, 1+R+N, D)."""
        return x if self.reg_token is None else torch.cat([x[:, :1], x[:, 1 + self.reg_token.shape[1] :]], dim=1)

    def angles(self, places: Tensor) -> Tensor:
        """Return the RoPE angles at coordinates (..., N, 2) of patches: (..., 1+R+N, width), 0 for other tokens."""
        found = rotation(places, self.blocks[0].attn.head_dim)
        others = 1 if self.reg_token is None else 1 + self.reg_token.shape[1]
        return F.pad(found, (0, 0, others, 0))

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images and return the tokens after each of `layers`.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.

        Returns:
            One (B, 1+N, D) per entry of `layers`, CLS first, through the final norm.

        Raises:
            ValueError: H or W is not a multiple of the patch size.
        """
        if not torch.jit.is_tracing():
            check_size(images.shape[-2], images.shape[-1], name="images", multiple=self.patch_embed.patch_size[0])
        patches = self.patch_embed(images)
        places = grid_places((patches.shape[1], patches.shape[2]), patches.device) if self.rope else None
        return self.through(self._pos_embed(patches), layers, places)

    def through(self, x: Tensor, layers: Sequence[int], places: Tensor | None = None) -> tuple[Tensor, ...]:
        """Send tokens through the blocks.

        Args:
            x: (B, 1+R+N, D), embedded.
            places: (N, 2) or (B, 1, N, 2) rows and columns of the patches, for rotary positions.

        Returns:
            As `tokens`: without registers.
        """
        turned = (self.angles(places),) if self.rope and places is not None else ()
        found: dict[int, Tensor] = {}
        for index, block in enumerate(islice(self.blocks, max(layers) + 1)):
            if self.int8 is not None:
                x = self.int8(index, x)
            elif self.gradient_checkpointing and torch.is_grad_enabled():
                x = self._gradient_checkpointing_func(block, x, *turned)
            else:
                x = block(x, *turned)
            if index in layers:
                found[index] = self.without_registers(self.norm(x))
        return tuple(found[index] for index in layers)


def _quantise_again(encoder: MidwayEncoder, incompatible_keys: object) -> None:
    if encoder.int8 is not None:
        encoder.int8 = Int8Blocks(encoder.blocks)
