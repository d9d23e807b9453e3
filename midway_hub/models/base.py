"""The parts of a `MidwayNetwork`: encoders, dynamics and heads, and how they are built, exchanged and copied."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self

import torch
from torch import nn

from midway_hub import registry
from midway_hub._warnings import warn_user
from midway_hub.config import MidwayConfig, PairDecoderConfig
from midway_hub.models.compilation import compile_blocks
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.dynamics.projected import ProjectedDynamics
from midway_hub.models.dynamics.warp import WarpDynamics
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.models.encoders.frozen import FrozenEncoder, config_for_encoder
from midway_hub.models.encoders.importing import ImportedEncoder, imported, with_builtin_encoder
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.frames import EncodedFrame, Frames, Network
from midway_hub.models.heads.base import TASKS, Head, head_class
from midway_hub.models.heads.flow import FlowHead
from midway_hub.models.heads.segmentation import SegmentationHead
from midway_hub.models.pair_decoder import PairDecoder
from midway_hub.models.pretrained import MidwayPreTrainedModel
from midway_hub.processing.validation import check_size


class MissingHeadError(RuntimeError):
    """The checkpoint does not have the requested head."""


class MidwayBase(MidwayPreTrainedModel):
    """The modules of a `MidwayNetwork`, without the methods that run them."""

    student: MidwayEncoder | FrozenEncoder
    dynamics: Any
    flow_head: FlowHead
    segmentation_head: SegmentationHead

    if TYPE_CHECKING:  # at run time, transformers would take the annotation for `config_class`
        config: MidwayConfig

    def __init__(self, config: MidwayConfig) -> None:
        super().__init__(config)
        if config.encoder is None:
            self.student = MidwayEncoder(config, drop_path_rate=config.drop_path_rate)
        else:
            self.student = FrozenEncoder(config)
        if not config.has_one_encoder:
            self.teacher = MidwayEncoder(config)
        if config.has_warp_dynamics:
            self.dynamics = WarpDynamics(config)
        elif config.dynamics:
            self.dynamics = Dynamics(config) if config.projection_dim is None else ProjectedDynamics(config)
        if config.pair_decoder is not None:
            self.pair_decoder = PairDecoder(PairDecoderConfig.of(config.pair_decoder), config)
        for task, head in config.head_configs.items():
            self.add_module(f"{task}_head", head_class(task, head)(head, config.feature_info))

        self.post_init()
        if self.device.type != "meta":  # where weights are about to be loaded
            self.copy_source_to_target()
        self.freeze_ema()

    # Heads

    @property
    def heads(self) -> dict[str, Head]:
        """The heads of this network by task: `flow`, `segmentation`."""
        return {task: getattr(self, f"{task}_head") for task in TASKS if hasattr(self, f"{task}_head")}

    @property
    def has_flow_head(self) -> bool:
        """Whether `flow` works on this checkpoint."""
        return hasattr(self, "flow_head")

    @property
    def has_segmentation_head(self) -> bool:
        """Whether `segment` works on this checkpoint."""
        return hasattr(self, "segmentation_head")

    def require_flow_head(self) -> None:
        """Check for a flow head before any frame is read.

        Raises:
            MissingHeadError: The head is missing; the message says how to get one.
        """
        self._require_head("flow")

    def require_segmentation_head(self) -> None:
        """Check for a segmentation head before any frame is read.

        Raises:
            MissingHeadError: The head is missing; the message says how to get one.
        """
        self._require_head("segmentation")

    def set_head(self, head: Head) -> None:
        """Add a head, or replace the one for the same task. To load a saved head, use `attach_head`.

        Args:
            head: From `build_head`. It is moved to the network's device, precision and mode.

        Raises:
            ValueError: The network lacks the features that the head needs, or their sizes differ. The network is left
                unchanged.
        """
        config = self.config.with_head(head.task, head.config)
        offered = config.feature_info
        head.config.check_network(offered)

        built = head.feature_info
        if "dynamics" not in head.config.requires:
            fields = ("levels", "motion_dim", "backward", "projection_dim", "position_dim")
            built = replace(built, **{name: getattr(offered, name) for name in fields})
        if "decoder" not in head.config.requires:
            built = replace(built, decoder_dim=offered.decoder_dim)
        if head.config.requires and built != offered:
            raise ValueError(
                f"the {head.task} head was built for {built}, but this network has {offered}; attach it to a matching "
                "network"
            )

        head.feature_info = offered
        self.add_module(f"{head.task}_head", head.to(self.device, self.dtype).train(self.training))
        self.config = config

    def remove_head(self, task: str) -> None:
        """Remove a head and its configuration.

        Args:
            task: `flow` or `segmentation`.

        Raises:
            MissingHeadError: There is no such head.
        """
        self._require_head(task)
        delattr(self, f"{task}_head")
        self.config = self.config.with_head(task, None)

    # Encoders

    def encoder(self, network: Network = "teacher") -> MidwayEncoder | FrozenEncoder:
        """Return an encoder.

        Args:
            network: `student` or `teacher`; they are the same module if the network has one encoder.

        Raises:
            ValueError: `network` is neither of these.
        """
        if network not in ("student", "teacher"):
            raise ValueError(f"network must be 'student' or 'teacher', got {network!r}")
        return self.student if self.config.has_one_encoder else getattr(self, network)

    def unfreeze_encoder(self, blocks: int | None = None) -> Self:
        """Make the encoder trainable, in place. Call it before creating the optimizer or wrapping the network.

        DINO ViT-S/16 and DINOv2-small become an ordinary part of the checkpoint, which then loads without their
        download. Of a student and a teacher, the teacher is kept for both frames. A warning names the heads that were
        trained on the present features.

        Args:
            blocks: Train only this many of the last blocks, and the final norm; default: the whole encoder.

        Returns:
            This network.

        Raises:
            ValueError: `blocks` is not between 1 and the encoder's depth.
        """
        self._unfreeze_encoder(blocks)
        if tasks := [task for task, head in self.heads.items() if head.config.requires]:
            warn_user(
                f"Training the encoder changes the features that these heads were trained on: {', '.join(tasks)}. "
                f"Train them too, or remove them, as in net.remove_head({tasks[0]!r})."
            )
        return self

    def _unfreeze_encoder(self, blocks: int | None = None) -> None:
        if blocks is not None and (type(blocks) is not int or not 1 <= blocks <= self.config.depth):
            raise ValueError(f"blocks must be from 1 to {self.config.depth}, or None for all; got {blocks!r}")

        if self.precision == "int8":
            raise ValueError("an int8 encoder cannot be trained; load the network with dtype='float32'")

        # Keep one encoder; if possible, the built-in one
        config = copy.deepcopy(self.config)
        encoder = self.encoder()
        if isinstance(encoder, FrozenEncoder):
            external = imported(encoder.loaded())  # a pickle of an earlier release has the library's model
            external.is_unfrozen = True
            if isinstance(external, ImportedEncoder):
                config.encoder = external.config.to_dict()
                config = with_builtin_encoder(config)
                encoder = external.module
        elif not config.has_one_encoder:
            del self.teacher
        if self.config.target_network == "ema":
            config.target_network = "shared"
            if config.dynamics:
                self.dynamics.target_gradient = True
        self.config = config
        self.student = encoder.train(self.training)

        encoder.requires_grad_(blocks is None)
        for module in () if blocks is None else (*encoder.blocks[-blocks:], encoder.norm):
            module.requires_grad_(True)

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        """Switch gradients on or off as torch does; a frozen encoder warns, and needs `unfreeze_encoder`."""
        for part in self.children():
            part.requires_grad_(requires_grad)
        return self

    def with_shared_encoder(self, network: Network = "teacher") -> Self:
        """Return a trainable copy with one encoder for both frames: the form that finetuning uses.

        A frozen external encoder stays frozen, with a warning; see `unfreeze_encoder`.

        Args:
            network: The encoder to keep.
        """
        config = copy.deepcopy(self.config)
        config.target_network = "shared"
        shared = type(self)(config).to(device=self.device, dtype=self.dtype)

        state = {key: value for key, value in self.state_dict().items() if not key.startswith(("student.", "teacher."))}
        state.update({f"student.{key}": value for key, value in self.encoder(network).state_dict().items()})
        if isinstance(shared.student, FrozenEncoder) and isinstance(self.student, FrozenEncoder):
            shared.student.hold(copy.deepcopy(self.student.loaded()))
            shared.student.warn_if_frozen()
        shared.load_state_dict(state)
        shared.image_processor = self.image_processor
        shared.origins = self.origins
        return shared.train(self.training)

    @torch.no_grad()
    def copy_source_to_target(self) -> None:
        """Initialise the target modules (teacher, target embedding, backward layers) from their source modules."""
        for copied, origin in self.target_side().items():
            copied.load_state_dict(origin.state_dict())

    def target_side(self) -> dict[nn.Module, nn.Module]:
        """Map each target module to the source module of which it is a moving average."""
        copies: dict[nn.Module, nn.Module] = self.dynamics.target_side() if self.config.dynamics else {}
        if not self.config.has_one_encoder:
            copies[self.teacher] = self.student
        return copies

    def freeze_ema(self) -> None:
        """Freeze the EMA modules; if the target network is shared, all modules stay trainable."""
        for copied in self.target_side():
            copied.requires_grad_(self.config.target_network == "shared")

    def compile(self, **options: Any) -> None:
        """Compile the encoder and dynamics blocks in place with `torch.compile`, on the first forward pass.

        Compilation can take minutes, and is repeated when the frame size changes. It is meant for long GPU runs and
        gains little on a CPU. Parameter names, copying and saving are unaffected. Heads and the models of other
        libraries are not compiled.

        Args:
            **options: Passed on to `torch.compile`.
        """
        compile_blocks(self, **options)

    # Helpers

    @classmethod
    def _of_encoder(cls, source: str, keywords: Mapping[str, Any], access: Mapping[str, Any]) -> Self:
        encoder = load_external(source, **access)
        net = cls(config_for_encoder(encoder, {"dynamics": False, **keywords}))
        assert isinstance(net.student, FrozenEncoder)
        net.student.hold(encoder)
        return net

    def _weights_loaded(self, encoder: ExternalEncoder | None) -> None:
        self.freeze_ema()
        if isinstance(self.student, FrozenEncoder) and encoder is not None:
            self.student.hold(encoder)

    def _frame(self, frames: Frames, name: str, *, any_size: bool = False) -> EncodedFrame:
        """Check a user's frames, and wrap them unless they are encoded already."""
        if not isinstance(frames, EncodedFrame):
            return EncodedFrame(self, self._checked(frames, name, any_size=any_size))
        if frames.net is not self:
            raise ValueError(f"{name} comes from encode_frame() of another network; pass the pixel tensor instead")
        if not any_size:
            check_size(*frames.size, name=name, multiple=self.config.patch_size)
        return frames

    def _require_dynamics(self) -> Dynamics:
        if not self.config.dynamics:
            have = ", ".join(registry.list_models(task="motion"))
            raise ValueError(f"this checkpoint is an encoder without dynamics; for motion, use one of: {have}")
        return self.dynamics

    def _require_head(self, task: str) -> None:
        if not hasattr(self, f"{task}_head"):
            raise MissingHeadError(f"this checkpoint has no {task} head. {self._head_hint(task)}")
