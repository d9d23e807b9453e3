"""CroCo v2: reconstruct a masked frame, given a second frame (Weinzaepfel et al., NeurIPS 2022 and ICCV 2023).

Differences from the paper: The encoder keeps an unused CLS token. The Midway paper does not say how a pair is cropped;
we crop each frame independently, as CroCo does.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.layers.rope import grid_places
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.needs import (
    AspectRange,
    ColorRecipe,
    Crops,
    Frames,
    Needs,
    Palette,
    ShareRange,
    Views,
    ViewSize,
)
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, HubMethod, hub_network, register
from midway_hub.training.methods.initial import BaselineInitial, initialise_encoder
from midway_hub.training.methods.losses import at_least_float32
from midway_hub.training.methods.optimization import PlannedLonger

EPSILON = 1e-6  # added to a patch's variance before its pixels are normalised


class CrocoViews(Views):
    """CroCo's views: one crop per frame, by default at independent positions, with independent colour jitter."""

    size: ViewSize = 224
    """Side of a crop in pixels."""

    area: ShareRange = (0.43, 0.43)
    """Crop area as a fraction of the frame. The default matches the paper's unscaled 224-pixel crops of 16:9 frames
    with about 256 rows.
    """

    aspect: AspectRange = (1.0, 1.0)
    """Aspect ratio (width / height) of a crop."""

    same_box: bool = False
    """Use the same crop in both frames. They then differ only by motion, so copying is easy when motion is small."""

    jitter: float = Field(0.4, ge=0, le=1)
    """Jitter strength for brightness, contrast and saturation; hue is unchanged."""

    def needs(self) -> Needs:
        """Request the group `crops`, with colour jitter but no greyscale, blur or solarisation."""
        palette = Palette(
            (self.jitter, self.jitter, self.jitter, 0.0), jitter_probability=1.0, grayscale_probability=0.0
        )
        recipe = ColorRecipe(blur=0.0, solarize=0.0)
        size = (self.size, self.size)
        crops = Crops(
            size, area=self.area, aspect=self.aspect, same_box=self.same_box, color=(recipe,), palette=palette
        )
        return Needs(Frames("pair", 2), {"crops": crops})


class DecoderSettings(Settings):
    """Sizes of CroCo's decoder.

    The defaults are inferred from the parameter count and FLOPs that the Midway paper reports for its CroCo baseline.
    """

    dim: int = Field(192, ge=4)
    """Embedding dimension; CroCo uses 512 (small) or 768 (base)."""

    depth: int = Field(12, ge=1)
    """Number of blocks; CroCo uses 8 (small) or 12 (base)."""

    heads: int = Field(6, ge=1)
    """Number of attention heads; CroCo uses 16 (small) or 12 (base). RoPE needs dim / heads to be a multiple of 4."""


class CrocoSettings(PlannedLonger):
    """Hyperparameters of CroCo v2. The defaults are its paper's: 125 epochs of a 250-epoch schedule, 12 of warm-up."""

    name: str = "croco"
    base_lr: float = Field(1.5e-4, gt=0)
    min_lr: float = Field(0.0, ge=0)
    warmup_epochs: int | float = Field(12, ge=0)
    planned: float = Field(2.0, ge=1)
    weight_decay: float = Field(0.05, ge=0)
    betas: tuple[float, float] = (0.9, 0.95)
    mask_ratio: float = Field(0.9, gt=0, lt=1)
    """Fraction of the first frame's patches that are masked; the count is the same for every sample."""

    decoder: DecoderSettings = DecoderSettings()
    initial: BaselineInitial = BaselineInitial()


class CrocoNetwork(nn.Module):
    """A ViT encoder with RoPE, shared by both frames, and the cross-attention decoder `model.pair_decoder`.

    Unlike CroCo's encoder, this one has a CLS token. Patches attend to it, but its output is not used.
    """

    def __init__(self, config: MidwayConfig, settings: CrocoSettings) -> None:
        super().__init__()
        self.settings = settings
        self.patch_size = config.patch_size
        self.model = MidwayNetwork(config)

        # Xavier initialisation of the encoder; the patch embedding is treated as a linear layer.
        for module in self.model.student.modules():
            if isinstance(module, nn.Linear):
                nn.init.xavier_uniform_(module.weight)
        nn.init.xavier_uniform_(self.model.student.patch_embed.proj.weight.data.flatten(1))
        initialise_encoder(self.model, settings.initial)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Mask the first frame of every pair, and compute the loss of its reconstruction.

        Args:
            batch: `crops` (B, 2, 3, H, W), one normalised crop per frame.

        Returns:
            The loss `completion`, and the diagnostic `completion_trivial`: the loss of predicting each patch's mean.
        """
        encoder = self.model.student
        decoder = self.model.pair_decoder
        first, second = batch["crops"].unbind(1)
        grid = (first.shape[-2] // self.patch_size, first.shape[-1] // self.patch_size)

        # Encode a random subset of the first frame's patches, and all of the second frame.
        keep = sample_visible_patches(len(first), grid[0] * grid[1], self.settings.mask_ratio, first.device)
        visible_tokens = encode_visible_patches(encoder, first, keep)
        (reference_tokens,) = encoder.tokens(second, (self.model.config.depth - 1,))

        # Decode all patches of the first frame, with cross-attention to the second. CLS tokens are dropped.
        decoded = decoder(visible_tokens[:, 1:], reference_tokens[:, 1:], keep, grid)[-1]
        predicted = decoder.pixels(decoder.norm(decoded))

        # Only masked patches count in the loss.
        target = patchify(first, self.patch_size)
        is_masked = torch.ones(target.shape[:2], dtype=torch.bool, device=first.device).scatter(1, keep, False)
        loss = completion_loss(predicted, target, is_masked)
        trivial_loss = completion_loss(torch.zeros_like(target), target, is_masked)
        return StepOutput(losses={"completion": loss}, diagnostics={"completion_trivial": trivial_loss.detach()})


def sample_visible_patches(count: int, patches: int, mask_ratio: float, device: torch.device) -> Tensor:
    """Choose the patches that stay unmasked, uniformly at random and independently for each image.

    Args:
        count: Number of images, B.
        patches: Number of patches per image, N.
        mask_ratio: Fraction that is masked, rounded down to whole patches.
        device: Device of the result.

    Returns:
        Sorted patch indices (B, K), where K = N − int(mask_ratio · N).
    """
    num_visible = patches - int(mask_ratio * patches)
    permutation = torch.rand(count, patches, device=device).argsort(dim=1)
    return permutation[:, :num_visible].sort(dim=1).values


def encode_visible_patches(encoder: MidwayEncoder, images: Tensor, keep: Tensor) -> Tensor:
    """Encode a subset of each image's patches, at their original positions.

    Args:
        encoder: A ViT with RoPE.
        images: (B, 3, H, W).
        keep: Indices (B, K) of the patches to encode.

    Returns:
        Tokens (B, 1+K, D) of the last block after the final norm, CLS first.
    """
    patches = encoder.patch_embed(images)  # (B, h, w, D)
    coordinates = grid_places((patches.shape[1], patches.shape[2]), patches.device)
    visible = patches.flatten(1, 2).gather(1, keep[..., None].expand(-1, -1, patches.shape[-1]))

    # With RoPE, `_pos_embed` adds no position embedding, so the patches can be passed as a grid of one row.
    tokens = encoder._pos_embed(visible[:, None])
    return encoder.through(tokens, (len(encoder.blocks) - 1,), coordinates[keep][:, None])[0]


def patchify(images: Tensor, size: int) -> Tensor:
    """Split images (B, 3, H, W) into flattened patches (B, N, size·size·3), in row-major order with channels last."""
    patches = images.unfold(2, size, size).unfold(3, size, size)  # (B, 3, h, w, size, size)
    return patches.permute(0, 2, 3, 4, 5, 1).flatten(3).flatten(1, 2)


def completion_loss(predicted: Tensor, pixels: Tensor, hidden: Tensor) -> Tensor:
    """Mean squared error of hidden patches, each normalised by its own mean and deviation (He et al. 2022; CroCo v2).

    Args:
        predicted: Predictions (B, N, P) of the normalised patches, with P values per patch.
        pixels: Target patches (B, N, P), from `patchify`.
        hidden: Boolean (B, N), true for the masked patches.

    Returns:
        A scalar, at least float32. Predicting each patch's mean gives about 1.
    """
    pixels = at_least_float32(pixels)
    mean = pixels.mean(dim=-1, keepdim=True)
    variance = pixels.var(dim=-1, keepdim=True)
    target = (pixels - mean) / (variance + EPSILON).sqrt()

    error = (at_least_float32(predicted) - target).square().mean(dim=-1)
    return (error * hidden).sum() / hidden.sum()


@register
class Croco(HubMethod):
    """Cross-view completion: reconstruct the masked patches of a frame (90 %) from the rest and a second frame."""

    name = "croco"
    settings = CrocoSettings
    views = CrocoViews
    collapsed_spread = 0.0
    formulas: ClassVar = {"completion": completion_loss}
    numbers: CrocoSettings
    network: CrocoNetwork

    @classmethod
    def fitted(cls, model: Mapping[str, Any], name: str) -> dict[str, Any]:
        """Switch the checkpoint's architecture to RoPE."""
        return {**model, "positions": "rope"}

    def make_network(self, model: Architecture) -> CrocoNetwork:
        keywords = model.to_dict() if isinstance(model, MidwayConfig) else {"positions": "rope", **model}
        if keywords.get("positions") != "rope":
            raise ValueError(f"method croco needs model.positions=rope, got {keywords.get('positions')!r}")
        keywords["pair_decoder"] = self.numbers.decoder.model_dump()
        return CrocoNetwork(hub_network(keywords, self.name, target_network="shared"), self.numbers)

    def has_independent_samples(self) -> bool:
        return True
