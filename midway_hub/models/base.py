"""The parts of a `MidwayNetwork`: encoders, dynamics and heads, and how they are built, exchanged and copied."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from dataclasses import replace
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Self

import torch
from torch import nn

from midway_hub import registry
from midway_hub._utils.warnings import warn_user
from midway_hub.config import MidwayConfig, PairDecoderConfig
from midway_hub.models.compilation import compile_blocks
from midway_hub.models.dynamics.attention import Dynamics
from midway_hub.models.dynamics.projected import ProjectedDynamics
from midway_hub.models.dynamics.warp import WarpDynamics
from midway_hub.models.encoders.frozen import AnyEncoder, UnloadedEncoder, config_for_encoder, published_encoder
from midway_hub.models.encoders.libraries import load_external
from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.frames import EncodedFrame, Frames, Network, owner_of
from midway_hub.models.head_hint import default_head_hint, default_head_name, head_hint
from midway_hub.models.heads.base import TASKS, Head, head_class
from midway_hub.models.heads.class_sets import ClassSelection, checked_selection
from midway_hub.models.heads.flow import FlowHead
from midway_hub.models.heads.segmentation import SegmentationHead, SegmentationHeadConfig
from midway_hub.models.pair_decoder import PairDecoder
from midway_hub.models.pretrained import MidwayPreTrainedModel
from midway_hub.models.states import complete_encoders, omitted_encoder
from midway_hub.models.weight_checks import is_being_loaded, stored_shape
from midway_hub.processing.validation import check_size


class MissingHeadError(RuntimeError):
    """The checkpoint does not have the requested head."""


class MidwayBase(MidwayPreTrainedModel):
    """The modules of a `MidwayNetwork`, without the methods that run them."""

    student: AnyEncoder
    dynamics: Any
    flow_head: FlowHead
    segmentation_head: SegmentationHead
    kept_teacher = False  # whether `unfreeze_encoder` has replaced the student with the teacher
    _default_heads: Mapping[str, str] = MappingProxyType({})  # that a view adds, by task; see `with_default_head`

    if TYPE_CHECKING:  # at run time, transformers would take the annotation for `config_class`
        config: MidwayConfig

    def __init__(self, config: MidwayConfig, encoder: AnyEncoder | None = None) -> None:
        super().__init__(config)
        if config.encoder is None:
            self.student = MidwayEncoder(config, drop_path_rate=config.drop_path_rate)
        elif is_being_loaded():
            self.add_module("student", UnloadedEncoder())
        else:
            self.student = published_encoder(config, self.__dict__.pop("_given_encoder", encoder))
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
        self._add_stored_classifiers()

        self.post_init()
        if self.device.type != "meta":  # where weights are about to be loaded
            self.copy_source_to_target()
        self.freeze_ema()
        self._unfreeze_as_configured()

    # Heads

    @property
    def heads(self) -> dict[str, Head]:
        """The heads of this network by task: `flow`, `segmentation`."""
        return {task: getattr(self, f"{task}_head") for task in TASKS if hasattr(self, f"{task}_head")}

    @property
    def has_flow_head(self) -> bool:
        """Whether a flow head is part of this network. Without one, `flow` may still have a default head."""
        return hasattr(self, "flow_head")

    @property
    def has_segmentation_head(self) -> bool:
        """Whether a segmentation head is part of this network. Without one, `segment` may still have a default head."""
        return hasattr(self, "segmentation_head")

    def require_flow_head(self) -> None:
        """Check that a flow head is part of this network, as training, evaluation and export need it to be.

        Raises:
            MissingHeadError: The head is missing; the message says how to get one.
        """
        self._require_head("flow")

    def require_segmentation_head(self) -> None:
        """Check that a segmentation head is part of this network, as training, evaluation and export need it to be.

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
        self._loaded_samples = {key: each for key, each in self._loaded_samples.items() if key != f"{head.task}_head"}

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

    def _select_classes(self, classes: ClassSelection) -> None:
        """Make some classes the default of `segment`, and so those of exports and of transformers' pipeline."""
        self.require_segmentation_head()
        self._reconfigure_segmentation(replace(self.segmentation_head.config, selection=checked_selection(classes)))

    def _reconfigure_segmentation(self, config: SegmentationHeadConfig) -> None:
        """Change settings of the segmentation head that its weights do not depend on."""
        self.segmentation_head.config = config
        normalisation = self.config.head_normalisation
        self.config = self.config.with_head("segmentation", config)
        self.config.head_normalisation = normalisation

    # Encoders

    def encoder(self, network: Network = "teacher") -> AnyEncoder:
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

        It sets `requires_grad`, and no parameter changes its name. Only a network with a student and a teacher loses a
        part: the teacher becomes the one encoder of both frames. A warning names the heads that were trained on the
        present features. The configuration records the call, so a network that is loaded or built from it has a
        trainable encoder too.

        Args:
            blocks: Train only this many of the last blocks, and the final norm; default: the whole encoder.

        Returns:
            This network.

        Raises:
            ValueError: `blocks` is not between 1 and the encoder's depth.

        Note:
            `net.requires_grad_(True)` leaves a downloaded encoder frozen. On a model around the network,
            `requires_grad_(True)` unfreezes it, and `apply(init)` overwrites its weights. All three warn.

            After loading, all blocks are trainable. To train only some, call this again.
        """
        self._unfreeze_encoder(blocks)
        if self.config.encoder is not None:
            self.config = copy.deepcopy(self.config)  # other networks may share it
            self.config.encoder_unfrozen = True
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

        # Gradients reach the encoder through both frames.
        encoder = self.encoder()
        if not self.config.has_one_encoder:
            del self.teacher
            self.student = encoder
            self.config = copy.deepcopy(self.config)
            self.config.target_network = "shared"
            self.kept_teacher = True
        if self.config.dynamics and (self.kept_teacher or self.config.target_network == "ema"):
            self.dynamics.target_gradient = True

        encoder.requires_grad_(blocks is None)
        for module in () if blocks is None else (*encoder.blocks[-blocks:], encoder.norm):
            module.requires_grad_(True)
        encoder.is_unfrozen = True
        encoder.train(self.training)

    def _unfreeze_as_configured(self) -> None:
        if self.config.encoder_unfrozen and isinstance(self.student, AnyEncoder) and not self.student.is_unfrozen:
            self._unfreeze_encoder()

    def requires_grad_(self, requires_grad: bool = True) -> Self:
        """Switch gradients on or off as torch does; a published encoder warns, and needs `unfreeze_encoder`."""
        for part in self.children():
            if part is self.student and requires_grad and self.config.encoder and not self.student.is_unfrozen:
                self._warn_if_encoder_frozen()
            else:
                part.requires_grad_(requires_grad)
        return self

    def _warn_if_encoder_frozen(self) -> None:
        if not any(parameter.requires_grad for parameter in self.student.parameters()):
            warn_user(
                f"The encoder {self.student.config.source} stays frozen; call net.unfreeze_encoder() to train it."
            )

    def with_shared_encoder(self, network: Network = "teacher") -> Self:
        """Return a trainable copy with one encoder for both frames: the form that finetuning uses.

        A frozen external encoder stays frozen, with a warning; see `unfreeze_encoder`.

        Args:
            network: The encoder to keep.
        """
        config = copy.deepcopy(self.config)
        config.target_network = "shared"
        if config.encoder is None:
            shared = type(self)(config)
            shared.student.head = copy.deepcopy(self.encoder(network).head)
        else:
            shared = self._build_with_encoder(config, copy.deepcopy(self.student))
            shared._warn_if_encoder_frozen()
        shared.to(device=self.device, dtype=self.dtype)

        state = {key: value for key, value in self.state_dict().items() if not key.startswith(("student.", "teacher."))}
        state.update({f"student.{key}": value for key, value in self.encoder(network).state_dict().items()})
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

    def _has_trainable_ema(self) -> bool:
        """Return whether modules that gradients must not train have been made to require them."""
        if self.config.has_one_encoder and (
            not self.config.dynamics or getattr(self.dynamics, "target_gradient", True)
        ):
            return False
        return any(parameter.requires_grad for copied in self.target_side() for parameter in copied.parameters())

    def load_state_dict(self, state_dict: Mapping[str, Any], strict: bool = True, assign: bool = False) -> Any:
        """Load a state as torch does. A whole state without an encoder means the publisher's weights."""
        if strict and (encoder := omitted_encoder(self, state_dict, "")):
            state_dict = {**state_dict, **encoder}
        return super().load_state_dict(state_dict, strict, assign)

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

    def _add_stored_classifiers(self) -> None:
        """Make room for a linear layer that was saved as an encoder's `head`, where timm and DINOv2 keep theirs."""
        for name, part in self.named_children():
            if isinstance(part, MidwayEncoder) and (shape := stored_shape(f"{name}.head.weight")):
                part.num_classes = shape[0]
                part.head = nn.Linear(part.embed_dim, shape[0], bias=stored_shape(f"{name}.head.bias") is not None)

    @classmethod
    def _of_encoder(cls, source: str, keywords: Mapping[str, Any], access: Mapping[str, Any]) -> Self:
        encoder = load_external(source, **access)
        return cls._build_with_encoder(config_for_encoder(encoder, {"dynamics": False, **keywords}), encoder)

    @classmethod
    def _build_with_encoder(cls, config: MidwayConfig, encoder: AnyEncoder) -> Self:
        """Return `cls(config, encoder)`, also for a subclass whose `__init__` takes only `config`."""
        net = cls.__new__(cls)
        net.__dict__["_given_encoder"] = encoder
        cls.__init__(net, config)
        return net

    def _weights_loaded(self, encoder: AnyEncoder | None) -> None:
        self.freeze_ema()
        if encoder is not None:
            self.student = published_encoder(self.config, encoder).to(self.device, self.dtype)
            self._unfreeze_as_configured()

    @property
    def _checkpoint_conversion_mapping(self) -> dict[str, str]:
        """How PEFT renames the keys of adapters that an earlier release saved."""
        is_builtin = isinstance(getattr(self, "student", None), MidwayEncoder)
        return {r"^student\.external\.module\.": "student." if is_builtin else "student.module."}

    def _load_from_state_dict(self, state_dict: dict[str, Any], prefix: str, *args: Any, **kwargs: Any) -> None:
        complete_encoders(self, state_dict, prefix)
        super()._load_from_state_dict(state_dict, prefix, *args, **kwargs)

    def _frame(self, frames: Frames, name: str, *, any_size: bool = False) -> EncodedFrame:
        """Check a user's frames, and wrap them unless they are encoded already."""
        if not isinstance(frames, EncodedFrame):
            return EncodedFrame(self, self._checked(frames, name, any_size=any_size))
        if owner_of(frames.net) is not owner_of(self):
            raise ValueError(f"{name} comes from encode_frame() of another network; pass the pixel tensor instead")
        if not any_size:
            check_size(*frames.size, name=name, multiple=self.config.patch_size)
        return frames.for_network(self)

    def _require_dynamics(self) -> Dynamics:
        if not self.config.dynamics:
            others = ", ".join(registry.recommended_for("motion"))
            raise ValueError(f"this checkpoint is an encoder without dynamics; for motion, use one of: {others}")
        return self.dynamics

    def _require_head(self, task: str) -> None:
        if (default := default_head_name(self, task)) is not None:
            raise MissingHeadError(f"this checkpoint has no {task} head of its own. {default_head_hint(default)}")
        if not hasattr(self, f"{task}_head"):
            hint = head_hint(task, self.load_report, self.config.encoder)
            raise MissingHeadError(f"this checkpoint has no {task} head. {hint}")
