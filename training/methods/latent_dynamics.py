"""Midway's latent dynamics on a frozen encoder. There is no DINO loss, and only the dynamics are trained.

The encoder sees one frame at a time and never changes, so its tokens can be cached. With `data.source=features`, a
batch contains tokens instead of pixels, and a step does not run the encoder.
"""

from collections.abc import Mapping
from typing import Any, ClassVar

import torch
from pydantic import Field
from torch import Tensor, nn

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.models.encoders.frozen import config_for_encoder
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.processing import IMAGENET
from midway_hub.models.processing.validation import check_size
from midway_hub.models.trainable import target_side
from midway_hub.training.data.needs import PAIR, Crops, Needs, Share, Views, ViewSize
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.methods.base import Architecture, HubMethod, register
from midway_hub.training.methods.initial import InitialSettings, initialise_dynamics
from midway_hub.training.methods.losses import prediction_loss
from midway_hub.training.methods.midway import predict_other_frames, swap_frames
from midway_hub.training.methods.optimization import DecaySchedule, TeacherSettings

FRAMES = "frames"  # batch key of the frames; cached tokens have the keys `frames/<block>` instead


class WholeFrameViews(Views):
    """Both frames of a pair, resized and centre-cropped, without augmentation."""

    size: ViewSize | tuple[ViewSize, ViewSize] = 224
    """Input height and width in pixels (one number for a square), multiples of the patch size. The input is the largest
    centre crop with this aspect ratio.
    """

    @property
    def height_and_width(self) -> tuple[int, int]:
        return self.size if isinstance(self.size, tuple) else (self.size, self.size)

    def needs(self) -> Needs:
        """Request the group `frames`: the same crop of both frames, as large as the aspect ratio allows."""
        height, width = self.height_and_width
        aspect = (width / height, width / height)
        return Needs(PAIR, {FRAMES: Crops((height, width), area=(1.0, 1.0), aspect=aspect, same_box=True)})


class LatentDynamicsSettings(DecaySchedule, TeacherSettings):
    """Hyperparameters of dynamics on a frozen encoder. Those shared with Midway have the same defaults."""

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


class FrozenEncoderNetwork(nn.Module):
    """Base class of dynamics that are trained on a frozen encoder; see `LatentDynamicsNetwork` for the arguments."""

    of_the_run = ("_extra_state",)  # the encoder's hash is not carried over to a new run that starts from these weights

    def __init__(self, config: MidwayConfig, encoder: ExternalEncoder, size: tuple[int, int]) -> None:
        super().__init__()
        patch_size = config.patch_size
        check_size(*size, name="views.size", multiple=patch_size)
        self.model = MidwayNetwork(config, encoder)

        self.blocks = (*config.levels, config.depth - 1)
        self.grid = (size[0] // patch_size, size[1] // patch_size)

    def follows(self) -> dict[nn.Module, nn.Module]:
        """Map each EMA module of the dynamics to the trained module that it averages."""
        return target_side(self.model)

    @torch.no_grad()
    def see(self, frames: Tensor) -> dict[int, Tensor]:
        """Run the frozen encoder.

        Args:
            frames: (B, 3, H, W), normalised with ImageNet's statistics. They are converted if the encoder uses others.

        Returns:
            Tokens (B, 1+N, D) by encoder block, for every level and the last block.
        """
        normalisation = self.model.image_processor.normalisation
        if normalisation != IMAGENET:
            frames = normalisation(IMAGENET.undo(frames))
        return dict(zip(self.blocks, self.model.student.tokens(frames, self.blocks), strict=True))

    def tokens(self, batch: Mapping[str, Tensor]) -> dict[int, Tensor]:
        """Return the tokens (2B, 1+N, D) by block of a batch of frames or cached tokens; a pair's are adjacent."""
        if FRAMES in batch:
            return self.see(batch[FRAMES].flatten(0, 1))
        return {block: batch[f"{FRAMES}/{block}"].flatten(0, 1).to(self.model.dtype) for block in self.blocks}

    def get_extra_state(self) -> Tensor:
        """Return the SHA-256 of the encoder's weights, which checkpoints store instead of the weights."""
        assert self.model.config.encoder is not None
        return torch.tensor(list(bytes.fromhex(self.model.config.encoder["sha256"])), dtype=torch.uint8)

    def set_extra_state(self, state: Tensor) -> None:
        """Check the encoder hash of a checkpoint that is being loaded.

        Raises:
            ValueError: The checkpoint was trained on an encoder with different weights.
        """
        if not torch.equal(state.cpu(), self.get_extra_state()):
            assert self.model.config.encoder is not None
            encoder = FrozenEncoderConfig.of(self.model.config.encoder)
            raise ValueError(
                f"the weights of {encoder} have changed since this checkpoint was trained (sha256 "
                f"{bytes(state.tolist()).hex()}, now {encoder.sha256}); use the revision that the run started with"
            )


class LatentDynamicsNetwork(FrozenEncoderNetwork):
    """Trainable dynamics on top of a frozen encoder.

    Args:
        config: Architecture of the dynamics, with a reference to the encoder.
        encoder: The loaded encoder. Checkpoints leave its weights out.
        settings: The method's hyperparameters.
        size: Height and width of the input frames, in pixels.

    Raises:
        ValueError: `size` is not a multiple of the patch size, or a warp predictor is combined with `window` below 1.
    """

    def __init__(
        self, config: MidwayConfig, encoder: ExternalEncoder, settings: LatentDynamicsSettings, size: tuple[int, int]
    ) -> None:
        super().__init__(config, encoder, size)
        self.window = _window_size(self.grid, settings.window)
        self.position_rate = settings.position_rate
        self.smoothness = settings.smoothness

        if config.predictor == "attention":
            nn.init.normal_(self.model.dynamics.motion_tokens, std=settings.motion_token_std)
            initialise_dynamics(self.model, settings.initial)
        elif settings.window < 1:
            raise ValueError("model.predictor=warp needs whole frames; set method.window=1")

    def owner(self, name: str) -> str:
        """Return a parameter's optimizer group; the warp predictor's position embeddings have their own."""
        return "positions" if ".positions." in name else "dynamics"

    def lr_scale(self, name: str) -> float:
        """Return a parameter's learning rate multiplier."""
        return self.position_rate if self.owner(name) == "positions" else 1.0

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        """Predict each frame's features from the other frame of its pair.

        Args:
            batch: Either normalised `frames` (B, 2, 3, H, W), or cached tokens `frames/<block>` (B, 2, 1+N, D) for
                every level and the last block.

        Returns:
            The loss `dynamics_<level>` and the diagnostic `copy_error_<level>` for every level, as in
            `predict_other_frames`. A warp predictor adds the losses `positions` and `smoothness_<level>`.
        """
        tokens = self.tokens(batch)
        if self.model.config.has_warp_dynamics:
            return self._warp_losses(tokens)

        # Crop the token grid to one random window for the whole micro-batch.
        if self.window != self.grid:
            top = int(torch.randint(self.grid[0] - self.window[0] + 1, ()))
            left = int(torch.randint(self.grid[1] - self.window[1] + 1, ()))
            tokens = {block: self._crop_to_window(block_tokens, top, left) for block, block_tokens in tokens.items()}

        # The frozen encoder is both student and teacher.
        return predict_other_frames(self.model.dynamics, tokens, tokens, self.window)

    def _warp_losses(self, tokens: Mapping[int, Tensor]) -> StepOutput:
        """Compute the losses of `WarpDynamics` from tokens (2B, 1+N, D) by block."""
        dynamics = self.model.dynamics

        # A patch's content is its token minus a learned position embedding and the frame's mean.
        # Minimising its norm fits the position embeddings by least squares.
        contents = dynamics.contents(tokens, self.grid)
        position_loss = sum(content.square().mean() / tokens[block].var() for block, content in contents.items())
        output = StepOutput(losses={"positions": position_loss}, diagnostics={})

        # Infer the motion in both directions. The contents are detached, so no other loss trains the embeddings.
        source = {block: content.detach() for block, content in contents.items()}
        target = {block: swap_frames(content) for block, content in source.items()}
        latents = dynamics.latents(source, target, self.grid)

        for level, motion in zip(self.model.config.levels, latents, strict=True):
            # Warp the L2-normalised source contents, and compare them with the target's.
            unit_source = nn.functional.normalize(source[level], dim=2)
            predicted = dynamics.transport(motion, self.grid).mT @ unit_source
            unit_target = swap_frames(unit_source)
            output.losses[f"dynamics_{level}"] = (predicted - unit_target).square().sum(2).mean()
            output.diagnostics[f"copy_error_{level}"] = (unit_source - unit_target).square().sum(2).mean()

            # Total variation of the displacements over the lattice of motion tokens
            displacement = motion[..., :2].unflatten(1, dynamics.lattice)
            variation = displacement.diff(dim=1).abs().sum() + displacement.diff(dim=2).abs().sum()
            output.losses[f"smoothness_{level}"] = self.smoothness * variation / displacement.numel()
        return output

    def _crop_to_window(self, tokens: Tensor, top: int, left: int) -> Tensor:
        """Keep the CLS token, and the patch tokens of the window that starts at row `top` and column `left`."""
        height, width = self.window
        patches = tokens[:, 1:].unflatten(1, self.grid)[:, top : top + height, left : left + width]
        return torch.cat([tokens[:, :1], patches.flatten(1, 2)], dim=1)


def _window_size(grid: tuple[int, int], area: float) -> tuple[int, int]:
    """Return the size in patches of a window that covers the fraction `area` of a grid and has its aspect ratio."""
    scale = area**0.5
    return max(1, round(grid[0] * scale)), max(1, round(grid[1] * scale))


class FrozenEncoderMethod(HubMethod):
    """Base class of the methods that train dynamics on a frozen encoder."""

    views = WholeFrameViews
    dynamics = True
    formulas: ClassVar = {"dynamics": prediction_loss}
    network: FrozenEncoderNetwork
    chosen_views: WholeFrameViews

    @classmethod
    def check_architecture(cls, model: Mapping[str, Any]) -> None:
        if model.get("encoder") is None:
            raise ValueError(
                f"method {cls.name} needs a pretrained encoder; set model.encoder to timm:NAME, transformers:ID or "
                "midway:NAME"
            )
        FrozenEncoderConfig.of(model["encoder"])  # raises if the value is invalid

    @classmethod
    def fitted(cls, model: Mapping[str, Any], name: str) -> dict[str, Any]:
        """Use the checkpoint's external encoder if it has one; otherwise freeze the checkpoint's own encoder."""
        return {**model, "encoder": model.get("encoder") or f"midway:{name}"}

    def _load_encoder(self, model: Architecture, window: float = 1.0) -> tuple[MidwayConfig, ExternalEncoder]:
        """Return the architecture and its encoder, for training on the fraction `window` of a frame's area."""
        keywords = model.to_dict() if isinstance(model, MidwayConfig) else dict(model)
        self.check_architecture(keywords)
        encoder = load_external(FrozenEncoderConfig.of(keywords["encoder"]))

        # The position embeddings are sized for a square input with the area of the training window.
        size = self.chosen_views.height_and_width
        side = (window * size[0] * size[1]) ** 0.5
        return config_for_encoder(encoder, keywords, side=round(side)), encoder

    def check_features(self, said: Mapping[str, Any]) -> None:
        """Check that cached features match this run's encoder weights, blocks and input size."""
        network = self.network
        assert network.model.config.encoder is not None
        encoder = FrozenEncoderConfig.of(network.model.config.encoder)
        missing_blocks = sorted(set(network.blocks) - set(said["blocks"]))

        if said["encoder_sha256"] != encoder.sha256:
            raise ValueError(
                f"the features in data.path were computed with {said['encoder']}, but model.encoder is {encoder}, "
                "which has different weights; use that encoder, or run cache-features with this one"
            )

        if missing_blocks or tuple(said["size"]) != self.chosen_views.height_and_width:
            cached_height, cached_width = said["size"]
            height, width = self.chosen_views.height_and_width
            raise ValueError(
                f"the features in data.path are from blocks {sorted(said['blocks'])} at {cached_height}×{cached_width} "
                f"pixels (height×width), but this run needs blocks {sorted(network.blocks)} at {height}×{width}; set "
                "model.levels and views.size to match, or run cache-features again"
            )


@register
class LatentDynamics(FrozenEncoderMethod):
    """Midway's dynamics on any frozen encoder: `model.encoder` is timm:NAME, transformers:ID or midway:NAME."""

    name = "latent_dynamics"
    settings = LatentDynamicsSettings
    numbers: LatentDynamicsSettings
    network: LatentDynamicsNetwork

    @classmethod
    def check_architecture(cls, model: Mapping[str, Any]) -> None:
        super().check_architecture(model)
        if model.get("projection_dim") is not None:
            raise ValueError(f"model.projection_dim={model['projection_dim']} needs the method projected_dynamics")

    def make_network(self, model: Architecture) -> LatentDynamicsNetwork:
        config, encoder = self._load_encoder(model, self.numbers.window)
        return LatentDynamicsNetwork(config, encoder, self.numbers, self.chosen_views.height_and_width)

    def group_decay(self, group: str, scheduled: float) -> float:
        # The position embeddings estimate mean tokens, and weight decay would bias them towards zero.
        return 0.0 if group.startswith("positions") else scheduled
