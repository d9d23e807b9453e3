"""T-CoRe: complete masked patches of a frame from past and from future ones (Liu et al., CVPR 2025).

| paper | here |
| --- | --- |
| L_DINO, L_koleo | losses `dino`, `koleo` |
| L_pt, L_ft: completed from past or future, against the teacher | `past`, `future` |
| L_pf: the two completions against each other | `agreement` |
| patch matching module | `PatchMatching` |
| student's tokens of the masked global views, and of the local ones | `seen`, `near` |
| teacher's tokens of the global views | `known` |
| student's tokens of the past and future frames, without gradient | `others` |
"""

import copy
import math
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from pydantic import Field
from timm.layers.drop import DropPath
from torch import Tensor, nn
from torch.optim import Optimizer

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.layers.rope import grid_places
from midway_hub.training.configuration.settings import Oddities
from midway_hub.training.data.needs import (
    ColorRecipe,
    Crops,
    Frames,
    Needs,
    Palette,
    Probability,
    Share,
    ShareRange,
    Views,
    ViewSize,
)
from midway_hub.training.data.transfer import to_device
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, hub_network, register
from midway_hub.training.methods.dino import LastLayerMethod, LastLayerSettings
from midway_hub.training.methods.initial import initialise_encoder
from midway_hub.training.methods.losses import at_least_float32, cross_entropy, entropy, exactly
from midway_hub.training.methods.teachers import Centre, CentredNetwork, DinoHead

# Masks of blocks, as in BEiT and DINOv2: which patches of which crops the student does not see.

TRIES = 10
LEAST, ASPECT = 4, 0.3  # fewest patches of a block, and its least height over width; the greatest is the inverse


def draw_block_masks(
    crops: int, grid: tuple[int, int], *, share: float, ratios: tuple[float, float], generator: torch.Generator | None
) -> Tensor:
    """Draw masks for some of the crops.

    Args:
        grid: (h, w) patches of a crop.
        share: Share of the crops that are masked, rounded down.
        ratios: Least and most share of the patches that are hidden: an equal slice of this range is for each masked
            crop, and a ratio is drawn within it.

    Returns:
        (crops, h·w) bool on the CPU, in random order.
    """
    masked = int(crops * share)
    edges = torch.linspace(*ratios, masked + 1).tolist()
    masks = torch.zeros(crops, grid[0] * grid[1], dtype=torch.bool)
    for number in range(masked):
        ratio = _uniform(edges[number], edges[number + 1], generator)
        masks[number] = _blocks(grid, int(grid[0] * grid[1] * ratio), generator).flatten()
    return masks[torch.randperm(crops, generator=generator)]


def _blocks(grid: tuple[int, int], wanted: int, generator: torch.Generator | None) -> Tensor:
    """Hide at most `wanted` patches of a grid by blocks, until ten blocks in a row do not fit."""
    mask = torch.zeros(grid, dtype=torch.bool)
    while (left := wanted - int(mask.sum())) > 0 and _one_block(mask, left, generator):
        pass
    return mask


def _one_block(mask: Tensor, left: int, generator: torch.Generator | None) -> bool:
    """Hide one more block of at most `left` patches that are not hidden yet; tell whether one was found."""
    height, width = mask.shape
    for _ in range(TRIES):
        area = _uniform(min(LEAST, left), left, generator)
        aspect = math.exp(_uniform(math.log(ASPECT), -math.log(ASPECT), generator))
        h, w = round(math.sqrt(area * aspect)), round(math.sqrt(area / aspect))
        if not (0 < h <= height and 0 < w <= width):
            continue
        top, side = (int(torch.randint(room + 1, (), generator=generator)) for room in (height - h, width - w))
        block = mask[top : top + h, side : side + w]
        if 0 < int((~block).sum()) <= left:
            block[:] = True
            return True
    return False


def _uniform(low: float, high: float, generator: torch.Generator | None) -> float:
    return low + (high - low) * torch.rand((), generator=generator).item()


KOLEO_EPSILON = 1e-8


class TcoreCompat(Oddities):
    """What T-CoRe's released code does otherwise than its paper."""

    blur_probability_inverted: bool = False
    """The blur probability is inverted: the first global view is never blurred, the second nine times out of ten."""

    antialiased_positions: bool = False
    """Position embeddings are resized to local views with antialiasing."""

    uniform_drop_path: bool = False
    """Every student block uses the last block's drop path rate."""


class TcoreViews(Views):
    """Crops of the current frame, and whole squares of a past and a future one."""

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
        """Return the groups `globals`, `locals` and `others`."""
        wide, narrow = (self.global_size,) * 2, (self.local_size,) * 2
        both: Any = {"color": (self.global_1, self.global_2), "palette": Palette()}
        near: Any = {"flip": self.flip_probability, "color": (self.local,), "palette": Palette()}
        crops = {
            "globals": Crops(wide, 2, frames=(1,), area=self.global_area, **both),
            "locals": Crops(narrow, self.local_count, frames=(1,), area=self.local_area, **near),
            "others": Crops(wide, 2, frames=(0, 2), area=(1.0, 1.0), same_box=True, **both),
        }
        return Needs(Frames("sandwich", 3, around=self.around), crops)


class TcoreSettings(LastLayerSettings):
    """Numbers of T-CoRe. The defaults are those of the shipped configuration."""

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
    """Masked patches look for themselves in another frame: cross-attention, self-attention, a linear layer."""

    def __init__(self, dim: int, heads: int) -> None:
        super().__init__()
        self.cross = nn.MultiheadAttention(dim, heads, batch_first=True)
        self.own = nn.MultiheadAttention(dim, heads, batch_first=True)
        self.linear = nn.Linear(dim, dim)
        self.norm1, self.norm2, self.norm3 = (nn.LayerNorm(dim) for _ in range(3))

    def forward(self, patches: Tensor, other: Tensor) -> Tensor:
        """Map the patches (B, N, dim) of a frame, given another's (B, N', dim), to completed ones (B, N, dim)."""
        x = self.norm1(4 * self.cross(patches, other, other, need_weights=False)[0] + patches)
        x = self.norm2(self.own(x, x, x, need_weights=False)[0] + x)
        return self.norm3(self.linear(x) + x)


class Completed(NamedTuple):
    """What the masked patches of a batch are taken for."""

    past: Tensor  # (M, K) outputs of the head for the M masked patches, completed from the past frame
    future: Tensor  # (M, K) from the future one
    target: Tensor  # (M, K) the teacher's probabilities
    weight: Tensor  # (M,) of each in the mean over views


class TcoreNetwork(CentredNetwork):
    """Student and teacher, the matching module, a head for CLS tokens and patches, two centres."""

    temperature: Tensor

    def __init__(self, config: MidwayConfig, settings: TcoreSettings, compat: TcoreCompat) -> None:
        super().__init__()
        self.settings, self.compat = settings, compat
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
        """Return whose gradients are clipped together: `student`, `head` or `matching`."""
        return {"student_head": "head", "matching": "matching"}.get(name.split(".")[0], "student")

    def lr_scale(self, name: str) -> float:
        """Return what the learning rate of a parameter is multiplied by: deeper blocks learn faster."""
        settings, depth, parts = self.settings, self.model.config.depth, name.split(".")
        if parts[0] == "matching":
            return settings.matching_scale
        if parts[0] == "student_head":
            return 1.0
        if parts[:3] == ["model", "student", "blocks"]:
            return settings.layer_decay ** (depth - int(parts[3]))
        if parts[:3] == ["model", "student", "norm"]:
            return 1.0
        scale = settings.layer_decay ** (depth + 1)
        return scale * settings.patch_embed_scale if "patch_embed" in parts else scale

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Compare the views of the current frame, and complete its masked patches from past and future.

        Args:
            batch: `globals` (B, 2, 3, H, W) and `locals` (B, L, 3, h, w) of the current frame; `others`
                (B, 4, 3, H, W), two views of the past frame, then of the future one. Normalised.

        Returns:
            The losses `dino`, `koleo`, `past`, `future` and `agreement`; as diagnostics the share of hidden patches and
            the teacher's entropy.
        """
        settings, globals_ = self.settings, batch["globals"].transpose(0, 1).flatten(0, 1)  # view 1 of all, then view 2
        count, last = len(batch["globals"]), (self.model.config.depth - 1,)
        size = self.model.config.patch_size
        grid = (globals_.shape[-2] // size, globals_.shape[-1] // size)
        drawn = draw_block_masks(
            2 * count, grid, share=settings.masked_share, ratios=settings.mask_ratios, generator=None
        )
        masks = to_device(drawn, globals_.device)
        seen = masked_tokens(self.model.student, globals_, masks, self.mask_token)
        with torch.no_grad():
            known = self.model.teacher.tokens(globals_, last)[0]
            cls_teacher = self.cls_centre.probabilities(self.teacher_head(known[:, 0]), self.temperature)
            others = self.model.student.tokens(batch["others"].flatten(0, 1), last)[0][:, 1:]
            others = others.unflatten(0, (count, 2, 2)).permute(1, 2, 0, 3, 4).flatten(1, 2)  # (past|future, 2B, N, D)
        near = self._local_tokens(batch["locals"].flatten(0, 1))
        cls_globals = self.student_head(seen[:, 0])
        cls_locals = self.student_head(near[:, 0]).unflatten(0, (count, -1))
        losses = {
            "dino": settings.dino_weight
            * view_loss(cls_globals, cls_locals, cls_teacher, settings.student_temperature),
            "koleo": settings.koleo_weight * sum(koleo_loss(view) for view in seen[:, 0].chunk(2)),
        }
        losses |= self._completion_losses(self._complete(seen[:, 1:], others, known[:, 1:], drawn))
        return StepOutput(losses, {"hidden_patches": masks.float().mean(), "teacher_entropy": entropy(cls_teacher)})

    def _local_tokens(self, images: Tensor) -> Tensor:
        encoder, last = self.model.student, (self.model.config.depth - 1,)
        if encoder.rope or not self.compat.antialiased_positions:
            return encoder.tokens(images, last)[0]
        patches, side = encoder.patch_embed(images), encoder.stored_grid
        stored = encoder.pos_embed[:, 1:].mT.unflatten(2, (side, side))
        positions = F.interpolate(stored, size=patches.shape[1:3], mode="bicubic", antialias=True).flatten(2).mT
        cls = (encoder.cls_token + encoder.pos_embed[:, :1]).expand(len(images), -1, -1)
        x = torch.cat([cls, patches.flatten(1, 2) + positions], dim=1)
        return encoder.through(x if encoder.reg_token is None else encoder.with_registers(x), last)[0]

    def _complete(self, patches: Tensor, others: Tensor, known: Tensor, masks: Tensor) -> Completed:
        """Complete the masked patches. `masks` (2B, N) are on the CPU, where indexing by them waits for no device."""
        rows = to_device(masks.flatten().nonzero()[:, 0], patches.device)

        def masked(tokens: Tensor) -> Tensor:
            return tokens.flatten(0, 1).index_select(0, rows)

        past, future = (self.student_head(masked(self.matching(patches, other))) for other in others)
        with torch.no_grad():
            target = self.patch_centre.probabilities(self.teacher_head(masked(known)), self.temperature)
        weight = (1 / masks.sum(dim=1).clamp(min=1))[:, None].expand_as(masks)[masks] / len(masks)
        weight = to_device(weight, patches.device)
        return Completed(past, future, target, weight)

    def _completion_losses(self, found: Completed) -> dict[str, Tensor]:
        settings = self.settings
        past, future = (
            (cross_entropy(side, found.target, settings.student_temperature) * found.weight).sum()
            for side in (found.past, found.future)
        )
        agreement = settings.agreement_weight * agreement_loss(found.past, found.future)
        return {"past": settings.past_weight * past, "future": settings.future_weight * future, "agreement": agreement}


def masked_tokens(encoder: MidwayEncoder, images: Tensor, masks: Tensor, mask_token: Tensor) -> Tensor:
    """Encode images (B, 3, H, W) whose masked patches (B, N) are replaced by a token; (B, 1+N, D), CLS first."""
    patches = encoder.patch_embed(images)
    hidden = masks.unflatten(1, patches.shape[1:3])[..., None]
    patches = torch.where(hidden, mask_token[0, 0].to(patches.dtype), patches)
    places = grid_places((patches.shape[1], patches.shape[2]), patches.device) if encoder.rope else None
    return encoder.through(encoder._pos_embed(patches), (len(encoder.blocks) - 1,), places)[0]


def view_loss(globals_: Tensor, locals_: Tensor, teacher: Tensor, temperature: float) -> Tensor:
    """Cross-entropy between views as DINOv2 weighs it: the mean over all local and crossed global pairs.

    Args:
        globals_: (2B, K) the student's outputs, view 1 of all samples, then view 2.
        locals_: (B, L, K) likewise of local views.
        teacher: (2B, K) the teacher's probabilities.
        temperature: Student temperature.

    Returns:
        The mean over B of (Σ over 2L local pairs + 2·Σ over the 2 crossed global pairs / 2) / (2L + 2).
    """
    one, two = teacher.chunk(2)
    pairs = 2 * locals_.shape[1] + 2
    local = sum(cross_entropy(locals_, view[:, None], temperature).mean(dim=0).sum() for view in (one, two))
    crossed = cross_entropy(globals_, torch.cat([two, one]), temperature).mean()
    return (local + 2 * crossed) / pairs


def agreement_loss(past: Tensor, future: Tensor) -> Tensor:
    """Mean squared difference of two completions (M, K), before any temperature; both have gradients."""
    apart = (at_least_float32(past) - at_least_float32(future)).square()
    return apart.sum() / max(1, apart.numel())


def koleo_loss(features: Tensor) -> Tensor:
    """Mean of −log of the distance to the nearest other one, of unit vectors (Sablayrolles et al. 2019).

    Args:
        features: (B, D), at least two for anything but 0.
    """
    units = F.normalize(at_least_float32(features), dim=-1)
    if len(units) < 2:
        return units.sum() * 0.0
    with exactly(units):
        similar = units.detach() @ units.detach().mT
    similar.fill_diagonal_(-torch.inf)
    nearest = units[similar.argmax(dim=1)]
    return -(F.pairwise_distance(units, nearest, eps=KOLEO_EPSILON) + KOLEO_EPSILON).log().mean()


@register
class Tcore(LastLayerMethod):
    """Masked patches are completed twice, from the past and from the future, and the two have to agree."""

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
        crops = {
            name: replace(group, color=tuple(r.model_copy(update={"blur": 1 - r.blur}) for r in group.color))
            for name, group in needs.crops.items()
        }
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
        numbers = self.numbers
        steps = numbers.temperature_epochs * self.run_length.steps_per_epoch
        share = min(1.0, step / steps) if steps else 1.0
        start, end = numbers.teacher_temperature_start, numbers.teacher_temperature
        return {**super().values(step), "teacher_temperature": start + share * (end - start)}
