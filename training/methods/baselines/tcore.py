"""T-CoRe: reconstructing masked patches of a frame from a past and a future frame (Liu et al., CVPR 2025).

| paper | here |
| --- | --- |
| L_DINO, L_koleo | losses `dino`, `koleo` |
| L_pt, L_ft: reconstruction from the past or the future frame, against the teacher | losses `past`, `future` |
| L_pf: the two reconstructions against each other | loss `agreement` |
| patch matching module | `PatchMatching` |
| auxiliary (past and future) frames | the group of views `others` |

Shapes: B clips, L local views, N patches per view, M masked patches in the batch, K prototypes of the DINO head.

Differences from the paper: Past and future frames are centre crops with an aspect ratio from 3/4 to 4/3, as in the
released code. The matching module's biases have no weight decay; in the released code, its attention biases do. Masked
views and KoLeo's neighbours are chosen per micro-batch.
"""

import copy
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from pydantic import Field
from timm.layers.drop import DropPath
from torch import Tensor, nn
from torch.optim import Optimizer

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub._utils.transfer import to_device
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.layers.rope import grid_places
from midway_hub.training.configuration.settings import Oddities
from midway_hub.training.data.needs import (
    ColorRecipe,
    Crops,
    Frames,
    JitteredViews,
    Needs,
    Probability,
    Share,
    ShareRange,
    Views,
    ViewSize,
)
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, hub_network, register
from midway_hub.training.methods.dino import LastLayerMethod, LastLayerSettings
from midway_hub.training.methods.initial import initialise_encoder
from midway_hub.training.methods.losses import at_least_float32, cross_entropy, entropy, no_autocast
from midway_hub.training.methods.teachers import Centre, CentredNetwork, DinoHead

# Block-wise masking of the student's patches, as in BEiT and DINOv2

MAX_ATTEMPTS = 10  # at sampling a block that fits
MIN_BLOCK_AREA = 4  # patches
MIN_BLOCK_ASPECT = 0.3  # height / width; the maximum is its reciprocal


def draw_block_masks(
    crops: int, grid: tuple[int, int], *, share: float, ratios: tuple[float, float], generator: torch.Generator | None
) -> Tensor:
    """Sample block masks for a random subset of the crops.

    Args:
        crops: Number of crops.
        grid: Patch grid (h, w) of a crop.
        share: Fraction of the crops that are masked; their number is rounded down.
        ratios: Minimum and maximum fraction of a crop's patches to mask. The range is split into one equal interval per
            masked crop, and that crop's ratio is uniform in its interval.

    Returns:
        (crops, h·w) bool on the CPU, true at the masked patches.
    """
    num_masked = int(crops * share)
    bounds = torch.linspace(*ratios, num_masked + 1).tolist()
    masks = torch.zeros(crops, grid[0] * grid[1], dtype=torch.bool)
    for index in range(num_masked):
        ratio = _uniform(bounds[index], bounds[index + 1], generator)
        masks[index] = _draw_mask(grid, int(grid[0] * grid[1] * ratio), generator).flatten()
    return masks[torch.randperm(crops, generator=generator)]


def _draw_mask(grid: tuple[int, int], max_patches: int, generator: torch.Generator | None) -> Tensor:
    """Return a mask (h, w) to which blocks are added until it covers `max_patches`, or no further block fits."""
    mask = torch.zeros(grid, dtype=torch.bool)
    remaining = max_patches
    while remaining > 0 and _add_block(mask, remaining, generator):
        remaining = max_patches - int(mask.sum())
    return mask


def _add_block(mask: Tensor, max_new_patches: int, generator: torch.Generator | None) -> bool:
    """Add a block that masks 1 to `max_new_patches` new patches, in place; return whether an attempt succeeded."""
    height, width = mask.shape
    for _ in range(MAX_ATTEMPTS):
        # Sample a size: a uniform area and a log-uniform aspect ratio
        area = _uniform(min(MIN_BLOCK_AREA, max_new_patches), max_new_patches, generator)
        aspect = math.exp(_uniform(math.log(MIN_BLOCK_ASPECT), -math.log(MIN_BLOCK_ASPECT), generator))
        h = round(math.sqrt(area * aspect))
        w = round(math.sqrt(area / aspect))
        if not (0 < h <= height and 0 < w <= width):
            continue

        # Sample a position; the block may overlap earlier ones
        top = int(torch.randint(height - h + 1, (), generator=generator))
        left = int(torch.randint(width - w + 1, (), generator=generator))
        block = mask[top : top + h, left : left + w]
        if 0 < int((~block).sum()) <= max_new_patches:
            block[:] = True
            return True
    return False


def _uniform(low: float, high: float, generator: torch.Generator | None) -> float:
    return low + (high - low) * torch.rand((), generator=generator).item()


# The method

KOLEO_EPSILON = 1e-8  # keeps the logarithm finite for identical features


class TcoreCompat(Oddities):
    """Quirks in which T-CoRe's released code departs from its paper."""

    blur_probability_inverted: bool = False
    """The blur probability is inverted: the first global view is never blurred, the second nine times out of ten."""

    antialiased_positions: bool = False
    """Position embeddings are resized to local views with antialiasing."""

    uniform_drop_path: bool = False
    """Every student block uses the last block's drop path rate."""


class TcoreViews(JitteredViews):
    """Global and local crops of the current frame, and centre crops of a past and a future frame."""

    global_size: ViewSize = 224
    """Side in pixels of the two global views of the current frame, and of the past and future frames' views."""

    local_size: ViewSize = 96
    """Side in pixels of a local view."""

    local_count: int = Field(8, ge=1, le=64)
    global_area: ShareRange = (0.32, 1.0)
    """Area of a global view as a fraction of the frame."""

    local_area: ShareRange = (0.05, 0.32)
    """Area of a local view as a fraction of the frame."""

    flip_probability: Probability = 0.5
    """Probability of horizontally flipping a local view. Other views are never flipped, because their patches are
    matched across frames.
    """

    around: tuple[Share, Share] = (0.15, 0.25)
    """Distance of the past and future frames from the current one, as fractions of the video's length."""

    global_1: ColorRecipe = ColorRecipe(blur=1.0, solarize=0.0)
    """Augmentation of the first global view and of its past and future views."""

    global_2: ColorRecipe = ColorRecipe(blur=0.1, solarize=0.2)
    """Augmentation of the second global view."""

    local: ColorRecipe = ColorRecipe(blur=0.5, solarize=0.0)

    def needs(self) -> Needs:
        """Return the groups `globals` and `locals` (current frame) and `others` (past and future frames)."""
        global_size = (self.global_size, self.global_size)
        global_color = (self.global_1, self.global_2)
        crops = {
            "globals": Crops(
                global_size,
                count=2,
                frames=(1,),
                area=self.global_area,
                color=global_color,
                palette=self.palette(),
            ),
            "locals": Crops(
                (self.local_size, self.local_size),
                count=self.local_count,
                frames=(1,),
                area=self.local_area,
                flip=self.flip_probability,
                color=(self.local,),
                palette=self.palette(),
            ),
            "others": Crops(
                global_size,
                count=2,
                frames=(0, 2),
                area=(1.0, 1.0),
                same_box=True,
                color=global_color,
                palette=self.palette(),
            ),
        }
        return Needs(Frames("sandwich", 3, around=self.around), crops)


class TcoreSettings(LastLayerSettings):
    """Hyperparameters of T-CoRe. The defaults are those of its released configuration."""

    lr_rule: ClassVar = "sqrt"
    reference_batch: ClassVar = 1024
    clips: ClassVar = "owner"
    name: str = "tcore"
    base_lr: float = Field(2e-3, gt=0)
    """Peak learning rate for a batch of 1024 clips; it scales with the square root of the batch size."""

    teacher_momentum: float = Field(0.992, ge=0, le=1)
    """Initial EMA momentum of the teacher; it rises to 1 on a cosine schedule."""

    clip: float | None = Field(3.0, gt=0)
    """Maximum gradient norm, applied separately to the encoder, head and matching module; null disables clipping."""

    layer_decay: float = Field(0.9, gt=0, le=1)
    """Layer-wise learning rate decay: each block's rate is this factor times the next block's."""

    patch_embed_scale: float = Field(0.2, gt=0, le=1)
    """Additional learning rate multiplier of the patch embedding."""

    matching_scale: float = Field(0.1, gt=0, le=1)
    """Learning rate multiplier of the matching module."""

    masked_share: float = Field(0.5, ge=0, le=1)
    """Fraction of the student's global views that are masked."""

    mask_ratios: tuple[Share, Share] = (0.1, 0.5)
    """[min, max] fraction of the patches that are masked in such a view."""

    teacher_temperature: float = Field(0.07, gt=0)
    """Temperature of the teacher's distributions after its warm-up."""

    teacher_temperature_start: float = Field(0.04, gt=0)
    temperature_epochs: int = Field(30, ge=0)
    """Epochs of teacher temperature warm-up."""

    dino_weight: float = Field(1.0, ge=0)
    """Weight of the DINO loss between views."""

    koleo_weight: float = Field(0.1, ge=0)
    """Weight of the KoLeo regulariser, which spreads the global views' features."""

    past_weight: float = Field(0.8, ge=0)
    future_weight: float = Field(0.8, ge=0)
    agreement_weight: float = Field(20.0, ge=0)
    """Weight of the squared difference between the reconstructions from the past and from the future frame."""

    matching_heads: int = Field(16, ge=1)


class PatchMatching(nn.Module):
    """The patch matching module: cross-attention to another frame, self-attention, and a linear layer."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.cross = nn.MultiheadAttention(dim, heads, batch_first=True)
        self.own = nn.MultiheadAttention(dim, heads, batch_first=True)
        self.linear = nn.Linear(dim, dim)
        self.norm1 = nn.LayerNorm(dim)
        self.norm2 = nn.LayerNorm(dim)
        self.norm3 = nn.LayerNorm(dim)

    def forward(self, patches: Tensor, other: Tensor) -> Tensor:
        """Reconstruct a frame's patch tokens (B, N, dim) from another frame's (B, N', dim); returns (B, N, dim)."""
        x = self.norm1(4 * self.cross(patches, other, other, need_weights=False)[0] + patches)
        x = self.norm2(self.own(x, x, x, need_weights=False)[0] + x)
        return self.norm3(self.linear(x) + x)


class Reconstruction(NamedTuple):
    """Predictions and targets for the M masked patches of a batch."""

    past: Tensor  # (M, K) the head's logits for the reconstruction from the past frame
    future: Tensor  # (M, K) the same from the future frame
    target: Tensor  # (M, K) the teacher's probabilities
    weight: Tensor  # (M,) weights that average over each view's masked patches, then over all views


class TcoreNetwork(CentredNetwork):
    """Student and teacher with their DINO heads, and the patch matching module.

    CLS and patch tokens share a head, but have separate centres.
    """

    temperature: Tensor

    def __init__(self, config: MidwayConfig, settings: TcoreSettings, compat: TcoreCompat) -> None:
        super().__init__()
        self.settings = settings
        self.compat = compat
        self.model = MidwayNetwork(config)
        initialise_encoder(self.model, settings.initial)
        if compat.uniform_drop_path:
            for block in self.model.student.blocks:
                block.drop_path1 = block.drop_path2 = DropPath(settings.drop_path)

        self.mask_token = nn.Parameter(torch.zeros(1, 1, config.embed_dim))
        self.matching = PatchMatching(config.embed_dim, settings.matching_heads)
        self.student_head = DinoHead(config.embed_dim, settings.head)
        self.teacher_head = copy.deepcopy(self.student_head).requires_grad_(False)
        self.cls_centre = Centre(settings.head.prototypes, settings.center_momentum)
        self.patch_centre = Centre(settings.head.prototypes, settings.center_momentum)
        self.register_buffer("temperature", torch.tensor(settings.teacher_temperature_start), persistent=False)

    @staticmethod
    def owner(name: str) -> str:
        """Return the gradient clipping group of a parameter: `student`, `head` or `matching`."""
        return {"student_head": "head", "matching": "matching"}.get(name.split(".")[0], "student")

    def lr_scale(self, name: str) -> float:
        """Return a parameter's learning rate multiplier, with layer-wise decay in the encoder."""
        settings = self.settings
        depth = self.model.config.depth
        parts = name.split(".")
        if parts[0] == "matching":
            return settings.matching_scale
        if parts[0] == "student_head":
            return 1.0
        if parts[:3] == ["model", "student", "blocks"]:
            return settings.layer_decay ** (depth - int(parts[3]))
        if parts[:3] == ["model", "student", "norm"]:
            return 1.0

        # Embeddings and learned tokens count as the layer before the first block
        scale = settings.layer_decay ** (depth + 1)
        return scale * settings.patch_embed_scale if "patch_embed" in parts else scale

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare the views of the current frame, and reconstruct its masked patches from the past and the future.

        Args:
            batch: Normalised views. `globals` (B, 2, 3, H, W) and `locals` (B, L, 3, h, w) are of the current frame;
                `others` (B, 4, 3, H, W) contains two views of the past frame, then two of the future frame.

        Returns:
            The losses `dino`, `koleo`, `past`, `future` and `agreement`. Diagnostics: `hidden_patches`, the fraction of
            the patches that are masked, and `teacher_entropy`.
        """
        settings = self.settings
        global_views = batch["globals"].transpose(0, 1).flatten(0, 1)  # all first views, then all second views
        batch_size = len(batch["globals"])
        last_block = (self.model.config.depth - 1,)

        # The student encodes the global views, some of them masked
        patch_size = self.model.config.patch_size
        grid = (global_views.shape[-2] // patch_size, global_views.shape[-1] // patch_size)
        cpu_masks = draw_block_masks(
            2 * batch_size, grid, share=settings.masked_share, ratios=settings.mask_ratios, generator=None
        )
        masks = to_device(cpu_masks, global_views.device)
        student_tokens = encode_masked(self.model.student, global_views, masks, self.mask_token)

        with torch.no_grad():
            # The teacher encodes the global views without masks
            teacher_tokens = self.model.teacher.tokens(global_views, last_block)[0]
            cls_targets = self.cls_centre.probabilities(self.teacher_head(teacher_tokens[:, 0]), self.temperature)

            # The student encodes the past and future frames; their patches become (past | future, 2B, N, D)
            auxiliary = self.model.student.tokens(batch["others"].flatten(0, 1), last_block)[0][:, 1:]
            auxiliary = auxiliary.unflatten(0, (batch_size, 2, 2)).permute(1, 2, 0, 3, 4).flatten(1, 2)

        # L_DINO and L_koleo, on the CLS tokens
        local_tokens = self._encode_local_views(batch["locals"].flatten(0, 1))
        global_logits = self.student_head(student_tokens[:, 0])
        local_logits = self.student_head(local_tokens[:, 0]).unflatten(0, (batch_size, -1))
        dino = view_loss(global_logits, local_logits, cls_targets, settings.student_temperature)
        losses = {
            "dino": settings.dino_weight * dino,
            "koleo": settings.koleo_weight * sum(koleo_loss(view) for view in student_tokens[:, 0].chunk(2)),
        }

        # L_pt, L_ft and L_pf, on the masked patches
        reconstruction = self._reconstruct(student_tokens[:, 1:], auxiliary, teacher_tokens[:, 1:], cpu_masks)
        losses |= self._reconstruction_losses(reconstruction)
        return StepOutput(losses, {"hidden_patches": masks.float().mean(), "teacher_entropy": entropy(cls_targets)})

    def _encode_local_views(self, images: Tensor) -> Tensor:
        """Return the student's tokens (B, 1+N, D) of images (B, 3, h, w)."""
        encoder = self.model.student
        last_block = (self.model.config.depth - 1,)
        if encoder.rope or not self.compat.antialiased_positions:
            return encoder.tokens(images, last_block)[0]

        # As in the released code, resize the position embeddings with antialiasing
        patches = encoder.patch_embed(images)
        side = encoder.stored_grid
        stored = encoder.pos_embed[:, 1:].mT.unflatten(2, (side, side))
        positions = F.interpolate(stored, size=patches.shape[1:3], mode="bicubic", antialias=True).flatten(2).mT

        cls = (encoder.cls_token + encoder.pos_embed[:, :1]).expand(len(images), -1, -1)
        x = torch.cat([cls, patches.flatten(1, 2) + positions], dim=1)
        if encoder.reg_token is not None:
            x = encoder.with_registers(x)
        return encoder.through(x, last_block)[0]

    def _reconstruct(
        self, patches: Tensor, auxiliary: Tensor, teacher_patches: Tensor, masks: Tensor
    ) -> Reconstruction:
        """Reconstruct the masked patches from the past and from the future frame.

        Args:
            patches: (2B, N, D), the student's patch tokens of the masked global views.
            auxiliary: (2, 2B, N, D), its patch tokens of the past and of the future frame.
            teacher_patches: (2B, N, D), the teacher's patch tokens of the unmasked global views.
            masks: (2B, N) bool, on the CPU, so that indexing with them does not synchronise with the device.
        """
        indices = to_device(masks.flatten().nonzero()[:, 0], patches.device)

        def select_masked(tokens: Tensor) -> Tensor:
            return tokens.flatten(0, 1).index_select(0, indices)

        # All patches pass through the matching module, but only the masked ones through the heads
        past, future = (self.student_head(select_masked(self.matching(patches, frame))) for frame in auxiliary)
        with torch.no_grad():
            teacher_logits = self.teacher_head(select_masked(teacher_patches))
            target = self.patch_centre.probabilities(teacher_logits, self.temperature)

        # Each masked view has the same total weight; an unmasked view counts as a loss of zero
        weight_per_view = 1 / masks.sum(dim=1).clamp(min=1)
        weight = weight_per_view[:, None].expand_as(masks)[masks] / len(masks)
        return Reconstruction(past=past, future=future, target=target, weight=to_device(weight, patches.device))

    def _reconstruction_losses(self, reconstruction: Reconstruction) -> dict[str, Tensor]:
        """Return the weighted losses `past`, `future` and `agreement`."""
        settings = self.settings
        past, future = (
            (cross_entropy(logits, reconstruction.target, settings.student_temperature) * reconstruction.weight).sum()
            for logits in (reconstruction.past, reconstruction.future)
        )
        agreement = settings.agreement_weight * agreement_loss(reconstruction.past, reconstruction.future)
        return {"past": settings.past_weight * past, "future": settings.future_weight * future, "agreement": agreement}


def encode_masked(encoder: MidwayEncoder, images: Tensor, masks: Tensor, mask_token: Tensor) -> Tensor:
    """Encode images with the embeddings of their masked patches replaced by a mask token.

    Args:
        images: (B, 3, H, W).
        masks: (B, N) bool, true at the masked patches.
        mask_token: (1, 1, D).

    Returns:
        The last block's tokens (B, 1+N, D), CLS first.
    """
    patches = encoder.patch_embed(images)
    is_masked = masks.unflatten(1, patches.shape[1:3])[..., None]
    patches = torch.where(is_masked, mask_token[0, 0].to(patches.dtype), patches)

    coordinates = grid_places((patches.shape[1], patches.shape[2]), patches.device) if encoder.rope else None
    return encoder.through(encoder._pos_embed(patches), (len(encoder.blocks) - 1,), coordinates)[0]


def view_loss(globals_: Tensor, locals_: Tensor, teacher: Tensor, temperature: float) -> Tensor:
    """Mean cross-entropy between views, with equal weight for every pair of views, as in DINOv2.

    Each local view is compared with both of the teacher's global views, and each global view with the other one. This
    gives 2L + 2 pairs of equal weight per sample.

    Args:
        globals_: (2B, K), the student's logits for all first global views, then for all second ones.
        locals_: (B, L, K), its logits for the local views.
        teacher: (2B, K), the teacher's probabilities, in the order of `globals_`.
        temperature: Student temperature.
    """
    first, second = teacher.chunk(2)
    num_pairs = 2 * locals_.shape[1] + 2
    local_sum = sum(cross_entropy(locals_, view[:, None], temperature).mean(dim=0).sum() for view in (first, second))
    global_mean = cross_entropy(globals_, torch.cat([second, first]), temperature).mean()
    return (local_sum + 2 * global_mean) / num_pairs


def agreement_loss(past: Tensor, future: Tensor) -> Tensor:
    """Mean squared difference of the logits (M, K) of two reconstructions; both have gradients."""
    squared_error = (at_least_float32(past) - at_least_float32(future)).square()
    return squared_error.sum() / max(1, squared_error.numel())  # zero if no patch is masked


def koleo_loss(features: Tensor) -> Tensor:
    """KoLeo regulariser: mean of −log of each feature's distance to its nearest neighbour (Sablayrolles et al. 2019).

    Args:
        features: (B, D); they are L2-normalised here. The loss is zero if B < 2.
    """
    normalised = F.normalize(at_least_float32(features), dim=-1)
    if len(normalised) < 2:
        return normalised.sum() * 0.0

    # Find each feature's nearest neighbour, excluding itself
    with no_autocast(normalised):
        similarity = normalised.detach() @ normalised.detach().mT
    similarity.fill_diagonal_(-torch.inf)
    nearest = normalised[similarity.argmax(dim=1)]

    return -(F.pairwise_distance(normalised, nearest, eps=KOLEO_EPSILON) + KOLEO_EPSILON).log().mean()


@register
class Tcore(LastLayerMethod):
    """T-CoRe: reconstructs masked patches from a past and from a future frame, and makes the two results agree."""

    name = "tcore"
    settings = TcoreSettings
    views = TcoreViews
    oddities = TcoreCompat
    unit = "clips"
    formulas: ClassVar = {
        "dino": view_loss,
        "koleo": koleo_loss,
        "past": cross_entropy,
        "future": cross_entropy,
        "agreement": agreement_loss,
    }
    numbers: TcoreSettings
    compat: TcoreCompat
    network: TcoreNetwork

    @classmethod
    def needs_of(cls, views: Views, compat: TcoreCompat) -> Needs:  # type: ignore[override]  # its own `oddities`
        needs = super().needs_of(views, compat)
        if not compat.blur_probability_inverted:
            return needs

        crops = {}
        for name, group in needs.crops.items():
            inverted = tuple(recipe.model_copy(update={"blur": 1 - recipe.blur}) for recipe in group.color)
            crops[name] = replace(group, color=inverted)
        return replace(needs, crops=crops)

    def make_network(self, model: Architecture) -> TcoreNetwork:
        keywords = model.to_dict() if isinstance(model, MidwayConfig) else dict(model)
        keywords = {"num_registers": 4, "layer_scale": 1e-5, **keywords}
        config = hub_network(keywords, self.name, target_network="ema", drop_path=self.numbers.drop_path)
        if config.embed_dim % self.numbers.matching_heads:
            raise ValueError(
                f"model.embed_dim ({config.embed_dim}) must be a multiple of method.matching_heads "
                f"({self.numbers.matching_heads})"
            )
        return TcoreNetwork(config, self.numbers, self.compat)

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        values = super().schedule(optimizer, step)
        self.network.temperature.fill_(values["teacher_temperature"])
        return values

    def values(self, step: int) -> dict[str, float]:
        """Return the scheduled hyperparameters, including the teacher temperature with its linear warm-up."""
        settings = self.numbers
        warmup_steps = settings.temperature_epochs * self.run_length.steps_per_epoch
        progress = min(1.0, step / warmup_steps) if warmup_steps else 1.0
        start = settings.teacher_temperature_start
        end = settings.teacher_temperature
        return {**super().values(step), "teacher_temperature": start + progress * (end - start)}
