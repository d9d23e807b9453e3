"""Midway's latent dynamics on an encoder that stays as it is: no views to compare, no encoder to train.

The encoder is read frame by frame and never changes, so that its tokens can be computed once and kept: with
`data.source=features` a batch holds tokens, and neither pixels nor the encoder take part in a step.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ForeignEncoder
from midway_hub.models.encoders.frozen import FrozenEncoder, standing_on
from midway_hub.models.encoders.libraries import load_foreign
from midway_hub.processing import IMAGENET
from midway_hub.processing.validation import check_size
from midway_hub.training.data.needs import PAIR, Crops, Needs, Share, Views, ViewSize
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, HubMethod, register
from midway_hub.training.methods.initial import InitialSettings, initialise_dynamics
from midway_hub.training.methods.losses import prediction_loss
from midway_hub.training.methods.midway import other_frame, predict_other_frames
from midway_hub.training.methods.optimization import DecaySchedule, TeacherSettings

FRAMES = "frames"  # group of views; tokens of a block that come in its place are called `frames/BLOCK`


class WholeFrameViews(Views):
    """Both frames of a pair as they are, at one size."""

    size: ViewSize | tuple[ViewSize, ViewSize] = 224
    """Input height and width in pixels (one number for a square), multiples of the patch size. The input is the largest
    centre crop with this aspect ratio.
    """

    @property
    def height_and_width(self) -> tuple[int, int]:
        return self.size if isinstance(self.size, tuple) else (self.size, self.size)

    def needs(self) -> Needs:
        """Return the group `frames`, without augmentation."""
        height, width = self.height_and_width
        aspect = (width / height, width / height)
        return Needs(PAIR, {FRAMES: Crops((height, width), area=(1.0, 1.0), aspect=aspect, same_box=True)})


class LatentDynamicsSettings(DecaySchedule, TeacherSettings):
    """Numbers of dynamics on a frozen encoder. The defaults are those of Midway's."""

    name: str = "latent_dynamics"

    clip: float | None = Field(3.0, gt=0)
    """Maximum gradient norm per parameter tensor; null disables clipping."""

    initial: InitialSettings = InitialSettings()
    """Changes to the paper's weight initialisation; the keys for the encoder are ignored."""

    motion_token_std: float = Field(0.02, ge=0)
    """Standard deviation of the motion tokens' normal initialisation."""

    window: Share = 1.0
    """Fraction of the patch grid predicted per step, at a random position per micro-batch. Midway's own crops cover 0.2
    to 0.4 of a frame; smaller is faster.
    """

    position_rate: float = Field(50.0, ge=0)
    """For `model.predictor=warp`: learning rate multiplier of the position embeddings that are subtracted from the
    tokens.
    """

    smoothness: float = Field(0.015, ge=0)
    """For `model.predictor=warp`: weight of the total variation loss on displacements. At 0, textureless regions
    stretch over newly visible areas; if it is too high, small objects move with their background.
    """


class LatentDynamicsNetwork(nn.Module):
    """The dynamics, and the encoder that they stand on.

    Args:
        encoder: The encoder, which is not part of the weights.
    """

    of_the_run = ("_extra_state",)

    def __init__(
        self, config: MidwayConfig, encoder: ForeignEncoder, settings: LatentDynamicsSettings, size: tuple[int, int]
    ) -> None:
        super().__init__()
        patch = config.patch_size
        check_size(*size, name="views.size", multiple=patch)
        self.model = MidwayNetwork(config)
        assert isinstance(self.model.student, FrozenEncoder)
        self.model.student.hold(encoder)
        self.blocks, self.grid = (*config.levels, config.depth - 1), (size[0] // patch, size[1] // patch)
        self.window = windowed(self.grid, settings.window)
        self.position_rate, self.smoothness = settings.position_rate, settings.smoothness
        if config.predictor == "attention":
            nn.init.normal_(self.model.dynamics.motion_tokens, std=settings.motion_token_std)
            initialise_dynamics(self.model, settings.initial)
        elif settings.window < 1:
            raise ValueError("model.predictor=warp needs whole frames; set method.window=1")

    def owner(self, name: str) -> str:
        return "positions" if ".positions." in name else "dynamics"

    def lr_scale(self, name: str) -> float:
        return self.position_rate if self.owner(name) == "positions" else 1.0

    def follows(self) -> dict[nn.Module, nn.Module]:
        return self.model.target_side()

    @torch.no_grad()
    def see(self, frames: Tensor) -> dict[int, Tensor]:
        """Encode frames (B, 3, H, W), normalised by ImageNet's numbers; returns tokens (B, 1+N, D) by block."""
        own = self.model.image_processor.normalisation
        if own != IMAGENET:
            frames = own(IMAGENET.undo(frames))
        return dict(zip(self.blocks, self.model.student.tokens(frames, self.blocks), strict=True))

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict either frame of every pair from the other.

        Args:
            batch: `frames` (B, 2, 3, H, W), normalised; or in their place `frames/BLOCK` (B, 2, 1+N, D), the encoder's
                tokens, for every level and the last block.

        Returns:
            The losses and diagnostics of `predict_other_frames`.
        """
        if FRAMES in batch:
            seen = self.see(batch[FRAMES].flatten(0, 1))
        else:
            seen = {block: batch[f"{FRAMES}/{block}"].flatten(0, 1).to(self.model.dtype) for block in self.blocks}
        if self.model.config.has_warp_dynamics:
            return self._warp(seen)
        if self.window != self.grid:
            room = (whole - part for whole, part in zip(self.grid, self.window, strict=True))
            top, left = (int(torch.randint(free + 1, ())) for free in room)
            seen = {block: self._cut(tokens, top, left) for block, tokens in seen.items()}
        return predict_other_frames(self.model.dynamics, seen, seen, self.window)

    def _warp(self, seen: Mapping[int, Tensor]) -> StepOutput:
        """Fit positions by least squares, and predict what is left of the other frame's tokens, at unit length."""
        dynamics = self.model.dynamics
        contents = dynamics.contents(seen, self.grid)
        output = StepOutput({"positions": sum(contents[k].square().mean() / seen[k].var() for k in contents)}, {})
        source = {block: content.detach() for block, content in contents.items()}
        latents = dynamics.latents(source, {block: other_frame(each) for block, each in source.items()}, self.grid)
        for level, motion in zip(self.model.config.levels, latents, strict=True):
            unit = nn.functional.normalize(source[level], dim=2)
            predicted, target = dynamics.transport(motion, self.grid).mT @ unit, other_frame(unit)
            output.losses[f"dynamics_{level}"] = (predicted - target).square().sum(2).mean()
            output.diagnostics[f"copy_error_{level}"] = (unit - target).square().sum(2).mean()
            moved = motion[..., :2].unflatten(1, dynamics.lattice)
            rough = moved.diff(dim=1).abs().sum() + moved.diff(dim=2).abs().sum()
            output.losses[f"smoothness_{level}"] = self.smoothness * rough / moved.numel()
        return output

    def _cut(self, tokens: Tensor, top: int, left: int) -> Tensor:
        """Keep the CLS token and the patches of the window at a place of the grid."""
        patches = tokens[:, 1:].unflatten(1, self.grid)[:, top : top + self.window[0], left : left + self.window[1]]
        return torch.cat([tokens[:, :1], patches.flatten(1, 2)], dim=1)

    def get_extra_state(self) -> Tensor:
        """Return the hash of the encoder's weights, which a checkpoint keeps in their place."""
        assert self.model.config.encoder is not None
        return torch.tensor(list(bytes.fromhex(self.model.config.encoder["sha256"])), dtype=torch.uint8)

    def set_extra_state(self, state: Tensor) -> None:
        """Refuse a checkpoint of dynamics on another encoder with a ValueError."""
        if not torch.equal(state.cpu(), self.get_extra_state()):
            assert self.model.config.encoder is not None
            encoder = FrozenEncoderConfig.of(self.model.config.encoder)
            raise ValueError(
                f"the weights of {encoder} have changed since this checkpoint was trained (sha256 "
                f"{bytes(state.tolist()).hex()}, now {encoder.sha256}); use the revision that the run started with"
            )


def windowed(grid: tuple[int, int], share: float) -> tuple[int, int]:
    """Return height and width in patches of a share of a grid's area, of the grid's proportions."""
    return max(1, round(grid[0] * share**0.5)), max(1, round(grid[1] * share**0.5))


@register
class LatentDynamics(HubMethod):
    """Midway's dynamics on any frozen encoder: `model.encoder` is timm:NAME, transformers:ID or midway:NAME."""

    name = "latent_dynamics"
    settings = LatentDynamicsSettings
    views = WholeFrameViews
    dynamics = True
    formulas: ClassVar = {"dynamics": prediction_loss}
    numbers: LatentDynamicsSettings
    network: LatentDynamicsNetwork
    chosen_views: WholeFrameViews

    @classmethod
    def check_architecture(cls, model: Mapping[str, Any]) -> None:
        if model.get("encoder") is None:
            raise ValueError(
                f"method {cls.name} needs a pretrained encoder; set model.encoder to timm:NAME, transformers:ID or "
                "midway:NAME"
            )
        FrozenEncoderConfig.of(model["encoder"])

    @classmethod
    def fitted(cls, model: Mapping[str, Any], name: str) -> dict[str, Any]:
        """Stand on the encoder that the checkpoint's dynamics stand on: somebody else's, or its own."""
        return {**model, "encoder": model.get("encoder") or f"midway:{name}"}

    def make_network(self, model: Architecture) -> LatentDynamicsNetwork:
        keywords = model.to_dict() if isinstance(model, MidwayConfig) else dict(model)
        self.check_architecture(keywords)
        encoder, size = load_foreign(FrozenEncoderConfig.of(keywords["encoder"])), self.chosen_views.height_and_width
        side = (self.numbers.window * size[0] * size[1]) ** 0.5
        config = standing_on(encoder, keywords, side=round(side))
        return LatentDynamicsNetwork(config, encoder, self.numbers, size)

    def group_decay(self, group: str, scheduled: float) -> float:
        return 0.0 if group.startswith("positions") else scheduled  # they are means, which decay would falsify

    def check_features(self, said: Mapping[str, Any]) -> None:
        network = self.network
        assert network.model.config.encoder is not None
        encoder = FrozenEncoderConfig.of(network.model.config.encoder)
        missing = sorted(set(network.blocks) - set(said["blocks"]))
        if said["encoder_sha256"] != encoder.sha256:
            raise ValueError(
                f"the features in data.path were computed with {said['encoder']}, but model.encoder is {encoder}, "
                "which has different weights; use that encoder, or run cache-features with this one"
            )
        if missing or tuple(said["size"]) != self.chosen_views.height_and_width:
            (height, width), (rows, columns) = said["size"], self.chosen_views.height_and_width
            raise ValueError(
                f"the features in data.path are from blocks {sorted(said['blocks'])} at {height}×{width} pixels "
                f"(height×width), but this run needs blocks {sorted(network.blocks)} at {rows}×{columns}; set "
                "model.levels and views.size to match, or run cache-features again"
            )
