"""DoRA: DINO on objects that are discovered and tracked in a clip (Venkataramanan et al., ICLR 2024).

The teacher's attention heads discover objects in the first frame, and its keys locate them in every frame. The student
sees frames in which everything but one object is masked, as well as local views, and matches the teacher's output for
the unmasked frame.

Shapes: B clips, T frames per clip, K objects, L local views per frame, N patches, P prototypes of the DINO head.

Differences from the paper: Clips are resized to 300×300 before cropping, as in the released code;
`views.clip_size=null` keeps more detail. Start frames are sampled, not enumerated. The mask threshold is the mean over
a micro-batch.
"""

import copy
from collections.abc import Mapping
from typing import ClassVar, NamedTuple

import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.training.configuration.settings import Oddities
from midway_hub.training.data.needs import (
    ColorRecipe,
    Crops,
    Frames,
    JitteredViews,
    Needs,
    Probability,
    ShareRange,
    ViewSize,
)
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, hub_network, register
from midway_hub.training.methods.dino import LastLayerMethod, LastLayerSettings
from midway_hub.training.methods.initial import initialise_encoder
from midway_hub.training.methods.losses import at_least_float32, cross_entropy, entropy, no_autocast, sinkhorn
from midway_hub.training.methods.teachers import Centre, CentredNetwork, DinoHead


class DoraCompat(Oddities):
    """Quirks in which DoRA's released code departs from its paper."""

    tracks_by_last_block: bool = False
    """Find and track objects with the teacher's last block; the paper uses the second to last."""

    sums_leak_between_objects: bool = False
    """The sum over frames is divided by their number T but not reset between objects, so each object's loss is added to
    the next one's with weight 1/T.
    """

    first_local_is_skipped: bool = False
    """The same-view check compares view indices, so local view 0 is mistaken for the global view and skipped."""


class DoraViews(JitteredViews):
    """One global and several local views of every frame, all taken from an initial crop that the frames share."""

    frames: int = Field(8, ge=2, le=8)
    global_size: ViewSize = 224
    """Side of the global view in pixels; there is one per frame, all at the same position."""

    local_size: ViewSize = 112
    """Side of a local view in pixels."""

    local_count: int = Field(6, ge=1, le=64)
    """Number of local views per frame, each at its own position."""

    clip_size: ViewSize | None = 300
    """Side in pixels of the square that clips are resized to before cropping views, as in the released code; null crops
    from the original frames, which keeps more detail.
    """

    clip_area: ShareRange = (0.2, 1.0)
    """Area of the initial crop that views are taken from, as a fraction of the frame."""

    global_area: ShareRange = (0.4, 1.0)
    """Area of a global view as a fraction of the initial crop."""

    local_area: ShareRange = (0.05, 0.4)
    """Area of a local view as a fraction of the initial crop."""

    global_blur: Probability = 0.1
    """Probability of blurring a global view."""

    local_blur: Probability = 0.5
    """Probability of blurring a local view."""

    flip_probability: Probability = 0.5
    """Probability of horizontally flipping a clip's global views."""

    def needs(self) -> Needs:
        """Return the groups `globals` and `locals`, and `clip`, the initial crop that they are taken from."""
        clip_size = self.clip_size or self.global_size
        palette = self.palette()
        clip = Crops(
            (clip_size, clip_size),
            area=self.clip_area,
            same_box=True,
            pixels=False,
            canvas=self.clip_size is not None,
        )
        global_views = Crops(
            (self.global_size, self.global_size),
            area=self.global_area,
            within="clip",
            same_box=True,
            flip=self.flip_probability,
            color=(ColorRecipe(blur=self.global_blur, solarize=0.0),),
            palette=palette,
        )
        local_views = Crops(
            (self.local_size, self.local_size),
            count=self.local_count,
            area=self.local_area,
            within="clip",
            color=(ColorRecipe(blur=self.local_blur, solarize=0.0),),
            palette=palette,
        )
        return Needs(Frames("window", self.frames), {"clip": clip, "globals": global_views, "locals": local_views})


class DoraSettings(LastLayerSettings):
    """Hyperparameters of DoRA. The defaults are the paper's."""

    name: str = "dora"
    min_lr: float = Field(1e-5, ge=0)
    objects: int = Field(3, ge=1)
    """Number of objects, each from one attention head of the last block; heads are resampled for every clip."""

    sinkhorn_iterations: int = Field(30, ge=1)
    """Sinkhorn iterations that balance the assignment of patches to objects."""

    sinkhorn_epsilon: float = Field(0.05, gt=0)
    """Entropy regularisation of that assignment."""


class BlockFeatures(NamedTuple):
    """The output and the attention of one encoder block, with the encoder's final CLS token."""

    cls: Tensor  # (B, D) CLS token of the whole encoder
    tokens: Tensor  # (B, 1+N, D) output of the block, after the encoder's final norm
    cls_attention: Tensor  # (B, heads, N) attention of the CLS token to each patch
    queries: Tensor  # (B, N, D) queries of the patches, with the heads concatenated
    keys: Tensor  # (B, N, D) keys of the patches, with the heads concatenated


class DoraNetwork(CentredNetwork):
    """Student and teacher with their DINO heads, and the centre of the teacher's outputs."""

    def __init__(self, config: MidwayConfig, settings: DoraSettings, compat: DoraCompat) -> None:
        super().__init__()
        if settings.objects > config.num_heads:
            raise ValueError(
                f"method.objects={settings.objects} exceeds the encoder's {config.num_heads} attention heads; lower it"
            )
        self.settings = settings
        self.compat = compat
        self.model = MidwayNetwork(config)
        initialise_encoder(self.model, settings.initial)
        self.student_head = DinoHead(config.embed_dim, settings.head)
        self.teacher_head = copy.deepcopy(self.student_head).requires_grad_(False)
        self.centre = Centre(settings.head.prototypes, settings.center_momentum)

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Track objects with the teacher, and distil it into the student on masked frames and local views.

        Args:
            batch: `globals` (B, T, 3, H, W), one per frame, and `locals` (B, T·L, 3, h, w), L per frame.

        Returns:
            The loss `objects`. Diagnostics: `kept_patches`, the fraction of the patches that the masks keep, and
            `teacher_entropy`.
        """
        frames = batch["globals"]
        num_clips, num_frames = frames.shape[:2]
        local_views = batch["locals"].unflatten(1, (num_frames, -1))

        with torch.no_grad():
            # The teacher's targets, from the unmasked frames
            block_index = -1 if self.compat.tracks_by_last_block else -2
            features = extract_block_features(self.model.teacher, frames.flatten(0, 1), block_index)
            teacher_logits = self.teacher_head(features.cls).unflatten(0, (num_clips, num_frames))
            targets = self.centre.probabilities(teacher_logits, self.settings.teacher_temperature)

            # One masked copy of the clip per object
            with no_autocast(frames):
                masks = self.track(features, num_clips)  # (K, B, T, N)
            masked_frames = self._apply_masks(frames, masks)

        # The student's predictions
        masked_logits = self._student_logits(masked_frames.flatten(0, 2)).unflatten(0, masked_frames.shape[:3])
        local_logits = self._student_logits(local_views.flatten(0, 2)).unflatten(0, local_views.shape[:3])

        loss = self._loss(masked_logits, local_logits, targets)
        diagnostics = {"kept_patches": masks.float().mean(), "teacher_entropy": entropy(targets)}
        return StepOutput({"objects": loss}, diagnostics)

    @torch.no_grad()
    def track(self, seen: BlockFeatures, count: int) -> Tensor:
        """Discover objects in the first frame of each clip and track them through its frames (DoRA, section 4).

        Args:
            seen: The teacher's features of all B·T frames.
            count: Number of clips B.

        Returns:
            (K, B, T, N) bool, true where a patch belongs to the object.
        """
        settings = self.settings
        tokens, attention, queries, keys = (
            at_least_float32(tensor).unflatten(0, (count, -1))
            for tensor in (seen.tokens, seen.cls_attention, seen.queries, seen.keys)
        )

        # Choose K random attention heads per clip, one per object
        num_heads = attention.shape[2]
        heads = torch.rand(count, num_heads, device=tokens.device).argsort(dim=1)[:, : settings.objects]
        object_attention = attention[:, 0].gather(1, heads[..., None].expand(-1, -1, attention.shape[-1]))  # (B, K, N)

        # An object's prototype is the attention-weighted sum of the first frame's queries
        prototypes = object_attention @ queries[:, 0]

        # Refine the prototypes with a balanced assignment of the first frame's patches to the objects
        patches = F.normalize(tokens[:, 0, 1:], dim=-1)
        assignment = sinkhorn(
            patches @ prototypes.mT, iterations=settings.sinkhorn_iterations, epsilon=settings.sinkhorn_epsilon
        )
        refined = assignment.mT @ patches  # (B, K, D)

        # Track: the refined prototypes attend to the keys of every frame
        similarity = torch.einsum("bkd,btnd->kbtn", refined, keys) / keys.shape[-1] ** 0.5
        maps = F.normalize(similarity.softmax(dim=-1), dim=-1)

        # Threshold at the mean over the micro-batch, separately for each object and frame
        return maps > maps.mean(dim=(1, 3), keepdim=True)

    def _apply_masks(self, frames: Tensor, masks: Tensor) -> Tensor:
        """Zero frames (B, T, 3, H, W) outside each object's patch mask (K, B, T, N); returns (K, B, T, 3, H, W)."""
        size = self.model.config.patch_size
        grid = (frames.shape[-2] // size, frames.shape[-1] // size)
        pixel_masks = masks.unflatten(-1, grid).repeat_interleave(size, dim=-2).repeat_interleave(size, dim=-1)
        return frames * pixel_masks[:, :, :, None].to(frames.dtype)

    def _student_logits(self, images: Tensor) -> Tensor:
        (tokens,) = self.model.student.tokens(images, (self.model.config.depth - 1,))
        return self.student_head(tokens[:, 0])

    def _loss(self, masked_logits: Tensor, local_logits: Tensor, targets: Tensor) -> Tensor:
        """Average the cross-entropy over objects and frames; masked frames and local views have equal weight.

        Args:
            masked_logits: (K, B, T, P), the student's outputs for the masked frames.
            local_logits: (B, T, L, P), its outputs for the local views.
            targets: (B, T, P), the teacher's probabilities.
        """
        temperature = self.settings.student_temperature
        if self.compat.first_local_is_skipped and local_logits.shape[2] > 1:
            local_logits = local_logits[:, :, 1:]

        masked_loss = cross_entropy(masked_logits, targets, temperature).mean(dim=1)  # (K, T)
        local_loss = cross_entropy(local_logits, targets[:, :, None], temperature).mean(dim=(0, 2))  # (T,)
        losses = (masked_loss + local_loss) / 2
        if not self.compat.sums_leak_between_objects:
            return losses.mean()

        # As in the released code, the accumulator is not reset between objects
        total = losses.new_zeros(())
        accumulator = losses.new_zeros(())
        for object_losses in losses:
            accumulator = (accumulator + object_losses.sum()) / len(object_losses)
            total = total + accumulator
        return total / len(losses)


def extract_block_features(encoder: MidwayEncoder, images: Tensor, index: int) -> BlockFeatures:
    """Encode images (B, 3, H, W) and return the features of block `index`, which is negative: -1 is the last."""
    block = encoder.blocks[index]
    last = len(encoder.blocks) - 1

    # Run the encoder, and capture the input of the block's attention
    attention_inputs: list[Tensor] = []
    handle = block.attn.register_forward_pre_hook(lambda _, inputs: attention_inputs.append(inputs[0]))
    try:
        tokens, final_tokens = encoder.tokens(images, (last + 1 + index, last))
    finally:
        handle.remove()

    # Recompute queries and keys, and the attention of the CLS token
    queries, keys, _ = block.attn.qkv(attention_inputs[0]).unflatten(-1, (3, block.attn.num_heads, -1)).unbind(2)
    cls_attention = torch.einsum("bhd,bnhd->bhn", queries[:, 0] * block.attn.scale, keys).softmax(dim=-1)

    first_patch = attention_inputs[0].shape[1] - tokens.shape[1] + 1  # after the CLS and register tokens
    return BlockFeatures(
        cls=final_tokens[:, 0],
        tokens=tokens,
        cls_attention=cls_attention[..., first_patch:],
        queries=queries[:, first_patch:].flatten(2),
        keys=keys[:, first_patch:].flatten(2),
    )


@register
class Dora(LastLayerMethod):
    """DoRA: self-distillation on objects that attention heads discover and track in a clip."""

    name = "dora"
    settings = DoraSettings
    views = DoraViews
    oddities = DoraCompat
    unit = "clips"
    formulas: ClassVar = {"objects": cross_entropy}
    numbers: DoraSettings
    compat: DoraCompat

    def make_network(self, model: Architecture) -> DoraNetwork:
        config = hub_network(model, self.name, target_network="ema", drop_path=self.numbers.drop_path)
        return DoraNetwork(config, self.numbers, self.compat)
