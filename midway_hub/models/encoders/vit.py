"""The package's encoder: timm's VisionTransformer, readable after any block and at any size."""

import re
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any

import torch
import torch.nn.functional as F
from timm.layers import DropPath
from timm.layers.pos_embed import resample_abs_pos_embed
from timm.models.vision_transformer import Block, VisionTransformer
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.base import Trace
from midway_hub.models.encoders.int8 import Int8Blocks
from midway_hub.models.encoders.published import PublishedMixin
from midway_hub.models.layers.attention_maps import AttentionMaps
from midway_hub.models.layers.blocks import FusedMlp
from midway_hub.models.layers.modes import checkpoint_input
from midway_hub.models.layers.positions import resize_position_embedding
from midway_hub.models.layers.products import fast_products
from midway_hub.models.layers.rope import RopeBlock, grid_places, rotation
from midway_hub.models.processing.validation import check_size

REGISTER_STD = 1e-6  # of the normal that register tokens start from, as in DINOv2

TIMM_KEY_PATTERNS = {
    r"^module\.": "",
    r"^embeddings\.cls_token": "cls_token",
    r"^embeddings\.position_embeddings": "pos_embed",
    r"^embeddings\.patch_embeddings\.projection": "patch_embed.proj",
    r"^encoder\.layer\.": "blocks.",
    r"attention\.(attention\.query|q_proj)": "attn.q",
    r"attention\.(attention\.key|k_proj)": "attn.k",
    r"attention\.(attention\.value|v_proj)": "attn.v",
    r"attention\.(output\.dense|o_proj)": "attn.proj",
    r"layer_scale(\d)\.lambda1": r"ls\1.gamma",
    r"^layernorm": "norm",
}
"""From the names in an `ExternalEncoder` of transformers, which differ between its versions, to timm's."""


class MidwayEncoder(PublishedMixin, VisionTransformer):
    """ViT whose tokens after any block can be read, each through the final LayerNorm (paper section 3.1)."""

    reads_clips = False
    int8: Int8Blocks | None = None  # set by `quantise`; runs in place of the blocks

    def __init__(self, config: MidwayConfig, *, drop_path_rate: float = 0.0) -> None:
        # This imports the Auto classes of transformers, whose registration imports this module.
        from midway_hub.models.encoders.blocks import EncoderBlock, RopeEncoderBlock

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
            block_fn=RopeEncoderBlock if config.positions == "rope" else EncoderBlock,
            mlp_layer=FusedMlp,
            # A network on the meta device is about to be loaded, and timm's initialisation is slow even there.
            weight_init="skip" if torch.get_default_device().type == "meta" else "",
        )
        self.patch_embed.img_size = None  # skips timm's size check, whose message would fix the size of an export
        self.stored_grid = config.encoder_grid_size
        self.position_resizing = config.position_resizing
        self.rope = config.positions == "rope"
        if config.num_registers:
            self.reg_token = nn.Parameter(torch.empty(1, config.num_registers, config.embed_dim))
            nn.init.normal_(self.reg_token, std=REGISTER_STD)

    @property
    def patch_size(self) -> int:
        """Side of a patch in pixels."""
        return self.patch_embed.patch_size[0]

    @property
    def grad_checkpointing(self) -> bool:
        """timm's name for the `gradient_checkpointing` of the blocks, so that the switches of both libraries work."""
        return any(block.gradient_checkpointing for block in self.blocks)

    @grad_checkpointing.setter
    def grad_checkpointing(self, enable: bool) -> None:
        for block in getattr(self, "blocks", ()):  # timm sets it before it builds them
            block.gradient_checkpointing = enable

    def set_drop_path(self, rate: float) -> None:
        """Set stochastic depth, which grows linearly from 0 at the first block to `rate` at the last."""
        for index, block in enumerate(self.blocks):
            share = rate * index / max(1, len(self.blocks) - 1)
            for name in ("drop_path1", "drop_path2"):
                setattr(block, name, (DropPath(share) if share else nn.Identity()).train(self.training))

    def quantise(self) -> None:
        """Freeze the encoder, and run its blocks in int8. The float32 weights stay, and the int8 copy follows them."""
        self.requires_grad_(False)
        self.int8 = Int8Blocks(self.blocks)

    def _unwrapped(self, state: dict[str, Tensor]) -> dict[str, Tensor]:
        return timm_keys(state)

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

    def tokens(self, images: Tensor, layers: Sequence[int]) -> tuple[Tensor, ...]:
        """Encode images and return the tokens after each of `layers`.

        Args:
            images: (B, 3, H, W), normalised; H and W multiples of the patch size.
            layers: Block indices, from 0.

        Returns:
            One (B, 1+N, D) per entry of `layers`, CLS first, through the final norm.

        Raises:
            ValueError: H or W is not a multiple of the patch size.
        """
        x, coordinates = self._embed(images)
        return self.through(x, layers, coordinates)

    def cls(self, images: Tensor) -> Tensor:
        """Return the last block's CLS token (B, D) as `tokens` does, without computing that block's patch tokens."""
        x, coordinates = self._embed(images)
        (tokens,) = self._run_blocks(x, [len(self.blocks) - 1], coordinates, cls_only=True)
        return self.norm(tokens[:, 0])

    def cls_attention(self, images: Tensor, layer: int) -> Tensor:
        """Return the attention (B, heads, h, w) of the CLS token to the patches in one block. It is never quantised.

        Unlike `trace`, this computes no map between all pairs of tokens, so it also suits large images.
        """
        x, coordinates = self._embed(images)
        rope = self._rope_arguments(coordinates)
        for block in islice(self.blocks, layer):
            x = block(x, *rope)
        with AttentionMaps() as recorder:
            self.blocks[layer].forward(x, *rope, cls_only=True)  # not through a compiled graph
        rows, columns = self.patch_embed.dynamic_feat_size(images.shape[-2:])
        return recorder.maps[0][:, :, 0, -rows * columns :].unflatten(-1, (rows, columns))

    def trace(self, images: Tensor, *, attentions: bool) -> Trace:
        """Encode images as `tokens` does, and keep what every block computes. Attention maps are never quantised."""
        x, coordinates = self._embed(images)
        recorder = AttentionMaps() if attentions else None
        outputs = self._run_blocks(x, range(len(self.blocks)), coordinates, recorder=recorder)
        states = tuple(map(self.without_registers, (x, *outputs)))
        return Trace(states, recorder and tuple(recorder.maps), lambda layer: self.norm(states[layer + 1]))

    def forward(
        self,
        x: Tensor | None = None,
        attn_mask: Tensor | None = None,
        is_causal: bool = False,
        images: Tensor | None = None,
    ) -> Tensor:
        """Return the CLS token (B, D); the arguments are those of `forward_features`."""
        return self.forward_head(self.forward_features(x, attn_mask, is_causal, images))

    def forward_features(
        self,
        x: Tensor | None = None,
        attn_mask: Tensor | None = None,
        is_causal: bool = False,
        images: Tensor | None = None,
    ) -> Tensor:
        """Return the last block's tokens (B, 1+R+N, D) of `x` or `images`, with any registers, as timm's models do.

        Raises:
            ValueError: The encoder is frozen with its published weights, and H or W is not a multiple of the patch
                size. Other encoders ignore the remaining rows and columns.
        """
        x = images if x is None else x
        if x is None:
            raise TypeError("the encoder needs images (B, 3, H, W), got none")
        masking: dict[str, Any] = {} if attn_mask is None else {"attn_mask": attn_mask}
        if is_causal:
            masking["is_causal"] = True
        x, coordinates = self._embed(x, may_crop=True)
        return self.norm(self._run_blocks(x, [len(self.blocks) - 1], coordinates, **masking)[0])

    def through(self, x: Tensor, layers: Sequence[int], coordinates: Tensor | None = None) -> tuple[Tensor, ...]:
        """Send embedded tokens through the blocks.

        Args:
            x: (B, 1+R+N, D), with R register tokens.
            layers: Block indices, from 0.
            coordinates: (N, 2) or (B, 1, N, 2) rows and columns of the patches, for rotary positions.

        Returns:
            One (B, 1+N, D) per entry of `layers`, without the registers, through the final norm.
        """
        return tuple(self.without_registers(self.norm(tokens)) for tokens in self._run_blocks(x, layers, coordinates))

    def _embed(self, images: Tensor, *, may_crop: bool = False) -> tuple[Tensor, Tensor | None]:
        """Return the tokens that enter the first block, and the patches' coordinates if RoPE needs them.

        Raises:
            ValueError: H or W is not a multiple of the patch size. `may_crop` allows that as `forward_features` says.
        """
        height, width = images.shape[-2:]
        is_checked = not torch.jit.is_tracing() and (not may_crop or self.is_frozen())
        has_remainder = is_checked and (height % self.patch_size or width % self.patch_size)
        if has_remainder and (not may_crop or self.has_published_weights()):  # which is slow, so it is asked last
            check_size(height, width, name="images", multiple=self.patch_size)
        patches = self.patch_embed(images)
        coordinates = grid_places((patches.shape[1], patches.shape[2]), patches.device) if self.rope else None
        return self._pos_embed(patches), coordinates

    def _rope_arguments(self, coordinates: Tensor | None) -> tuple[Tensor, ...]:
        """Return a block's further arguments: none, or the RoPE angles, which are 0 for CLS and registers."""
        if not self.rope or coordinates is None:
            return ()
        num_prefix = 1 if self.reg_token is None else 1 + self.reg_token.shape[1]
        return (F.pad(rotation(coordinates, self.blocks[0].attn.head_dim), (0, 0, num_prefix, 0)),)

    def _run_blocks(
        self,
        x: Tensor,
        layers: Sequence[int],
        coordinates: Tensor | None,
        *,
        recorder: AttentionMaps | None = None,
        cls_only: bool = False,
        **masking: Any,
    ) -> list[Tensor]:
        """Return the output of each of `layers`, without the final norm. The first arguments are those of `through`.

        Args:
            recorder: Receives the attention weights of every block.
            cls_only: The last block may leave out all tokens but CLS.
            **masking: `attn_mask` and `is_causal` of timm's attention.
        """
        rope = self._rope_arguments(coordinates)
        outputs: dict[int, Tensor] = {}
        with recorder or fast_products(x):
            for index, block in enumerate(islice(self.blocks, max(layers) + 1)):
                options = {"cls_only": True} if cls_only and index == max(layers) else masking
                if self.int8 is not None and not masking and not recorder:
                    x = self.int8(index, block, x)
                else:
                    x = _call_block(block, x, *rope, is_recorded=recorder is not None, **options)
                if index in layers:
                    outputs[index] = x
        return [outputs[index] for index in layers]


def _call_block(block: Any, x: Tensor, *rope: Tensor, is_recorded: bool, **options: Any) -> Tensor:
    """Call a block, with gradient checkpointing if that is on, unless its attention maps are being recorded."""
    if not (block.gradient_checkpointing and torch.is_grad_enabled()):
        return block(x, *rope, **options)
    if is_recorded:  # the recorder would not see the recomputation
        return (RopeBlock if rope else Block).forward(block, x, *rope)
    if block.training:  # it checkpoints itself, as every layer of transformers does
        return block(checkpoint_input(x, block), *rope, **options)
    return checkpoint(block, x, *rope, **options, use_reentrant=False)  # timm checkpoints in eval mode too


def timm_keys(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Rename the state of an `ExternalEncoder` to timm's keys, and join the weights of queries, keys and values."""
    renamed = {}
    for name, tensor in state.items():
        for pattern, replacement in TIMM_KEY_PATTERNS.items():
            name = re.sub(pattern, replacement, name)
        renamed[name] = tensor
    renamed.pop("embeddings.mask_token", None)

    for name in [name for name in renamed if name.endswith((".attn.q.weight", ".attn.q.bias"))]:
        parts = [renamed.pop(name.replace(".q.", f".{part}.")) for part in "qkv"]
        renamed[name.replace(".q.", ".qkv.")] = torch.cat(parts)
    return renamed
