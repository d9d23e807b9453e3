"""The hyperparameters of a Midway Network's architecture, and their validation."""

import copy
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Self, cast

from transformers.backbone_utils import BackboneConfigMixin

from midway_hub._utils.files.addresses import SavedLocally
from midway_hub._utils.messages import shown
from midway_hub.hub.configs import ConfigLookupMixin
from midway_hub.media.labels import IGNORE
from midway_hub.models.auto.base_configs import LabelledConfig
from midway_hub.models.encoders.base import FeatureInfo
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.models.heads.base import HeadConfig, head_config
from midway_hub.models.rules import (
    SWITCH,
    WIDTH,
    PartConfig,
    Rule,
    between,
    check,
    checked_precision,
    is_number,
    one_of,
    optional,
)
from midway_hub.registry import HEAD_TASKS

WARP_PREDICTORS = ("warp", "subpatch_warp")
MAX_SIZE = 16_384
"""Upper limit of widths and sizes: above any real network, so that a mistyped or damaged value is named."""
MAX_COUNT = 1024  # likewise, of blocks, heads and other small counts
MAX_MLP_RATIO = 64

RULES: dict[str, Rule] = {
    **dict.fromkeys(("image_size", "embed_dim", "num_motion_tokens", "motion_dim"), between(1, MAX_SIZE)),
    **dict.fromkeys(("patch_size", "num_channels", "depth", "midway_depth", "predictor_depth"), between(1, MAX_COUNT)),
    **dict.fromkeys(("num_heads", "midway_heads", "backward_heads", "predictor_heads"), between(1, MAX_COUNT)),
    **dict.fromkeys(("num_registers", "position_dim"), between(0, MAX_COUNT)),
    **dict.fromkeys(("projection_dim", "encoder_image_size"), optional(WIDTH)),
    **dict.fromkeys(("dynamics", "backward", "refinement", "gating"), SWITCH),
    "drop_path_rate": ("at least 0 and below 1", lambda x: is_number(x) and 0 <= x < 1),
    "initializer_range": ("between 0 and 1", lambda x: is_number(x) and 0 <= x <= 1),
    "mlp_ratio": (f"above 0 and at most {MAX_MLP_RATIO}", lambda x: is_number(x) and 0 < x <= MAX_MLP_RATIO),
    "encoder_mlp_ratio": optional((f"from 1 to {MAX_MLP_RATIO}", lambda x: is_number(x) and 1 <= x <= MAX_MLP_RATIO)),
    "layer_scale": optional(("above 0 and at most 1", lambda x: is_number(x) and 0 < x <= 1)),
    "encoder_source": optional(("an encoder's name", lambda x: isinstance(x, str))),
    "position_resizing": one_of("dino", "bicubic", "antialiased"),
    "positions": one_of("learned", "rope"),
    "predictor": one_of("attention", *WARP_PREDICTORS),
    "target_network": one_of("ema", "shared"),
}
"""Validation rules for the individual values."""


@dataclass(frozen=True)
class PairDecoderConfig(PartConfig):
    """A decoder that cross-attends from one frame to another (CroCo v2), with the defaults of the Midway paper."""

    dim: int = 192  # width
    depth: int = 12  # blocks
    heads: int = 6  # attention heads; the width over them is a multiple of 4, for RoPE

    rules: ClassVar[Mapping[str, Rule]] = dict.fromkeys(("dim", "depth", "heads"), WIDTH)

    def _check(self) -> None:
        if self.dim % (4 * self.heads):
            raise ValueError(f"the decoder's dim / heads must be a multiple of 4, got {self.dim} / {self.heads}")


class MidwayConfig(ConfigLookupMixin, SavedLocally, BackboneConfigMixin, LabelledConfig):
    """Architecture of a Midway Network. The defaults are the ViT-S of the paper.

    Pass any attribute as a keyword. The keywords common to all transformers configurations work too, and so do those of
    DINOv2's for use as a backbone: `out_features` (`stem`, `stage1`, ..., one per block) or `out_indices`,
    `apply_layernorm` and `reshape_hidden_states`.

    Attributes:
        image_size: Size in pixels of the square frames for which the position embeddings are stored.
        patch_size: Patch size in pixels.
        num_channels: Number of input channels.
        embed_dim: Width D of the encoder, of the backward layers and of the forward predictors.
        depth: Number of encoder blocks.
        num_heads: Number of attention heads in each encoder block.
        positions: `"learned"` position embeddings, or `"rope"` for rotary embeddings (CroCo v2), which need no
            interpolation at other frame sizes.
        position_resizing: How the encoder's learned positions are resized: `"dino"`, as in the authors' code;
            `"bicubic"`, as in transformers; or `"antialiased"`, as in timm.
        encoder_image_size: `image_size` of the encoder, if it differs from that of the dynamics.
        encoder_mlp_ratio: `mlp_ratio` of the encoder, likewise.
        encoder_source: The published encoder that the built-in one was initialised from, which model cards credit.
        num_registers: Number of register tokens (T-CoRe, after Darcet et al. 2024). They are not included in the
            returned features.
        layer_scale: Initial value of LayerScale in the encoder blocks; None disables it.
        mlp_ratio: Ratio of each MLP's hidden width to its block's width.
        drop_path_rate: Stochastic depth rate of the student, increasing linearly from 0 to this value over the blocks.
            Used only in training mode.
        dynamics: Whether the network has dynamics. If False, it is only an encoder.
        levels: Encoder blocks whose features are predicted, coarse to fine: either zero-based indices or fractions of
            the depth (0.75, 0.5 and 0.25 give the paper's blocks 8, 5 and 2 of 12). The last encoder block feeds the
            first level.
        num_motion_tokens: Number M of motion latents.
        motion_dim: Width Dm of the motion latents and of the midway path.
        midway_depth: Number of self-attention blocks in each level's midway path.
        midway_heads: Number of attention heads in each midway block.
        backward_heads: Number of attention heads in each backward layer.
        predictor: `"attention"`, the paper's dynamics; `"warp"`, warping dynamics for a pretrained encoder; or
            `"subpatch_warp"`, which also resolves steps smaller than a patch.
        predictor_depth: Number of self-attention blocks in each level's forward predictor; all but the first are gated.
        predictor_heads: Number of attention heads in each predictor block.
        backward: Whether backward layers refine both frames' tokens from coarse to fine. If False, each level uses the
            encoder's tokens unchanged (paper Table 3, row 7).
        refinement: Whether a level refines the motion of the level above. If False, each level infers motion
            independently, from the initial motion tokens and both frames' tokens of the last encoder block. (This is
            our reading of the paper's Table 3, row 9.)
        gating: Whether gating units scale the residuals of the forward predictor (paper Table 3).
        projection_dim: For narrow dynamics on a pretrained encoder: the number C of channels that its features are
            projected to, and that are predicted. None: the dynamics have the encoder's width, as in the paper.
        position_dim: With `projection_dim`: width of the position embedding that is appended to these channels.
        encoder: An external encoder that replaces the built-in one for both frames, as a name or as
            `FrozenEncoderConfig` arguments. It is frozen, and its weights are saved only if they change. `embed_dim`,
            `depth` and `patch_size` must match it.
        target_network: `"ema"` keeps two encoders (student for source frames, teacher for target frames and plain
            features); `"shared"` keeps one, as finetuned checkpoints do.
        pair_decoder: Configuration of a CroCo-style pair decoder, as a `PairDecoderConfig` or a dict; None for no
            decoder.
        flow_head: Configuration of the flow head, as an object or a dict whose `kind` selects a registered head
            (default: `dpt`); None for no head.
        segmentation_head: The same for a segmentation head, selected by `name` (default: `linear`). Its classes
            are the default of `id2label`.
        head_normalisation: `image_mean` and `image_std` by task, for attached heads that were trained on frames
            normalised differently from this network's.
        initializer_range: Standard deviation of the truncated normal used to initialise weights.
        num_frames: Length of a video classifier's clips.
        semantic_loss_ignore_index: A label that the segmentation loss ignores besides 255, which marks padding.
        loss_ignore_index: The same, by the name that UperNet has for it.

    Raises:
        ValueError: A value is out of range, or is not divisible by another as required. Or it differs both from its
            default and from its transformers alias, such as `hidden_size`.
    """

    model_type = "midway"
    attribute_map = {"hidden_size": "embed_dim", "num_hidden_layers": "depth", "num_attention_heads": "num_heads"}  # noqa: RUF012

    # The encoder
    image_size: int = 224
    patch_size: int = 16
    num_channels: int = 3
    embed_dim: int = 384
    depth: int = 12
    num_heads: int = 6
    positions: str = "learned"
    position_resizing: str = "dino"
    encoder_image_size: int | None = None
    encoder_mlp_ratio: float | None = None
    encoder_source: str | None = None
    num_registers: int = 0
    layer_scale: float | None = None
    mlp_ratio: float = 4.0
    drop_path_rate: float = 0.0

    # The dynamics
    dynamics: bool = True
    levels: Sequence[int] = (8, 5, 2)
    num_motion_tokens: int = 10
    motion_dim: int = 192
    midway_depth: int = 4
    midway_heads: int = 3
    backward_heads: int = 6
    predictor: str = "attention"
    predictor_depth: int = 4
    predictor_heads: int = 6
    backward: bool = True
    refinement: bool = True
    gating: bool = True
    projection_dim: int | None = None
    position_dim: int = 0

    # Further parts
    encoder: dict[str, Any] | None = None
    target_network: str = "ema"
    pair_decoder: dict[str, Any] | None = None
    flow_head: dict[str, Any] | None = None
    segmentation_head: dict[str, Any] | None = None
    head_normalisation: dict[str, Any] | None = None
    initializer_range: float = 0.02

    # These are not fields, so that `config.json` has them only where they are set.
    apply_layernorm = True
    reshape_hidden_states = True
    num_frames = cast(int | None, None)
    semantic_loss_ignore_index = IGNORE
    loss_ignore_index = IGNORE
    encoder_unfrozen = False  # set by `unfreeze_encoder`; saved only for a published encoder

    def __post_init__(self, **kwargs: Any) -> None:
        for alias in self.attribute_map.keys() & kwargs.keys():
            self._set_by_alias(alias, kwargs.pop(alias))
        self.check_values()
        for name, value in (("dtype", self.dtype), ("torch_dtype", kwargs.get("torch_dtype"))):
            if value is not None:
                checked_precision(value, name=name)

        kwargs.pop("stage_names", None)  # derived; saved for readers of config.json only
        self.stage_names = ["stem", *(f"stage{i}" for i in range(1, self.depth + 1))]
        self.set_output_features_output_indices(
            out_features=kwargs.pop("out_features", None), out_indices=kwargs.pop("out_indices", None)
        )
        super().__post_init__(**kwargs)

    @property
    def grid_size(self) -> int:
        """Number of patches along one side of the position embedding grid."""
        return self.image_size // self.patch_size

    @property
    def encoder_grid_size(self) -> int:
        """Number of patches along one side of the encoder's position embedding grid."""
        return (self.encoder_image_size or self.image_size) // self.patch_size

    @property
    def dynamics_dim(self) -> int:
        """Width of the backward layers and the forward predictors."""
        return self.embed_dim if self.projection_dim is None else self.projection_dim + self.position_dim

    @property
    def has_one_encoder(self) -> bool:
        """Whether source and target frames share an encoder, so that each frame is encoded only once."""
        return self.target_network == "shared" or self.encoder is not None

    @property
    def has_warp_dynamics(self) -> bool:
        """Whether the dynamics warp features, so that the first two numbers of a motion latent are a displacement."""
        return self.dynamics and self.predictor in WARP_PREDICTORS

    @property
    def feature_info(self) -> FeatureInfo:
        """The features that this architecture offers to heads."""
        return FeatureInfo(
            embed_dim=self.embed_dim,
            depth=self.depth,
            patch_size=self.patch_size,
            num_channels=self.num_channels,
            levels=tuple(self.levels) if self.dynamics else (),
            motion_dim=self.motion_dim,
            backward=self.backward,
            decoder_dim=None if self.pair_decoder is None else PairDecoderConfig.of(self.pair_decoder).dim,
            displacements=self.has_warp_dynamics,
            projection_dim=self.projection_dim,
            position_dim=self.position_dim,
        )

    @property
    def head_configs(self) -> dict[str, Any]:
        """The configurations of the heads, by task."""
        stored = {task: getattr(self, f"{task}_head") for task in HEAD_TASKS}
        return {task: head_config(task, values) for task, values in stored.items() if values is not None}

    @property
    def head_labels(self) -> tuple[str, ...]:
        """The names of the segmentation head's outputs; without one, the default labels of transformers."""
        head = self.segmentation_head
        return super().head_labels if head is None else head_config("segmentation", head).class_set().names

    def with_head(self, task: str, head: HeadConfig | Mapping[str, Any] | None) -> Self:
        """Return a copy with a head added, replaced or removed.

        Args:
            task: `flow` or `segmentation`.
            head: The head's configuration, as an object or a dict; None removes it.

        Raises:
            ValueError: The head is invalid, or does not fit this architecture.
        """
        if task not in HEAD_TASKS:
            raise ValueError(f"task must be one of {', '.join(HEAD_TASKS)}, got {shown(task)}")
        config = copy.deepcopy(self)
        values = None if head is None else head_config(task, head).to_dict()
        setattr(config, f"{task}_head", values)
        others = {name: numbers for name, numbers in (self.head_normalisation or {}).items() if name != task}
        config.head_normalisation = others or None
        if task == config.labels_of:
            config.set_labels(config.head_labels)
        config.check_values()
        return config

    def check_values(self) -> None:
        """Bring the values into their stored form, and validate them. Call it again after changing attributes.

        Raises:
            ValueError: A value is out of range, or the components are incompatible.
        """
        check(self, RULES)
        self._normalise()
        for name in ("image_size", "encoder_image_size"):
            if (getattr(self, name) or 0) % self.patch_size:
                raise ValueError(f"{name} {getattr(self, name)} is not a multiple of patch_size {self.patch_size}")
        if self.projection_dim is not None or self.position_dim:
            self._check_projection()

        # Attention heads must divide the width of each part that this network has.
        dynamics_width = "embed_dim" if self.projection_dim is None else "dynamics_dim"
        self._check_width("embed_dim", "num_heads")
        if self.dynamics:
            if self.backward:
                self._check_width(dynamics_width, "backward_heads")
            self._check_width(dynamics_width, "predictor_heads")
            self._check_width("motion_dim", "midway_heads")
        if self.positions == "rope" and (self.embed_dim // self.num_heads) % 4:
            raise ValueError(
                f"positions='rope' needs a head dimension that is a multiple of 4, got embed_dim {self.embed_dim} / "
                f"num_heads {self.num_heads} = {self.embed_dim // self.num_heads}"
            )

        levels = self.levels
        are_blocks = isinstance(levels, list) and all(type(each) is int and 0 <= each < self.depth for each in levels)
        if self.dynamics and not (levels and are_blocks and levels == sorted(set(levels), reverse=True)):
            raise ValueError(
                f"levels must be distinct encoder block indices between 0 and {self.depth - 1}, ordered from coarse "
                f"(late) to fine (early), got {shown(self.levels)}"
            )
        if self.predictor in WARP_PREDICTORS:
            self._check_warp()
        if self.flow_head is not None:
            head_config("flow", self.flow_head).check_network(self.feature_info)

    def _normalise(self) -> None:
        """Turn fractions into blocks, and the parts into plain data, which transformers can save and compare."""
        if isinstance(self.levels, list | tuple):
            self.levels = _level_blocks(self.levels, self.depth)
        if self.encoder is not None:
            self.encoder = FrozenEncoderConfig.of(self.encoder).to_dict()
        if self.pair_decoder is not None:
            self.pair_decoder = PairDecoderConfig.of(self.pair_decoder).to_dict()
        for task, head in self.head_configs.items():
            setattr(self, f"{task}_head", head.to_dict())

    def _check_width(self, width_name: str, heads_name: str) -> None:
        width, heads = getattr(self, width_name), getattr(self, heads_name)
        if width % heads:
            raise ValueError(f"{width_name} {width} is not a multiple of {heads_name} {heads}")
        if width * self.mlp_ratio < 1:
            raise ValueError(
                f"mlp_ratio {self.mlp_ratio} with {width_name} {width} gives an MLP of width 0; increase mlp_ratio"
            )

    def _check_projection(self) -> None:
        if not (self.projection_dim and self.position_dim and self.projection_dim <= self.embed_dim):
            raise ValueError(
                f"set both projection_dim (at most {self.embed_dim}) and position_dim, or neither; got "
                f"{self.projection_dim} and {self.position_dim}"
            )
        if self.predictor != "attention":
            raise ValueError(f"projection_dim {self.projection_dim} needs predictor 'attention'")
        for task, head in self.head_configs.items():
            if "dynamics" in head.requires and not head.reads_projected_dynamics:
                raise ValueError(
                    f"this {task} head reads dynamics of the encoder's width, but projection_dim is "
                    f"{self.projection_dim}; choose the dpt head, or one that uses only the encoder or pixels"
                )

    def _check_warp(self) -> None:
        is_lattice = (self.num_motion_tokens**0.5).is_integer()
        if self.motion_dim != 4 or not is_lattice or self.gating:
            raise ValueError(
                f"predictor {self.predictor!r} needs motion_dim 4, a square num_motion_tokens and gating false, got "
                f"{self.motion_dim}, {self.num_motion_tokens} and {self.gating}"
            )

    def _set_by_alias(self, alias: str, value: Any) -> None:
        """Set a hyperparameter by the name that transformers has for it."""
        name = self.attribute_map[alias]
        if getattr(self, name) not in (value, getattr(type(self), name)):
            raise ValueError(
                f"{name}={shown(getattr(self, name))} conflicts with its alias {alias}={shown(value)}; pass only one"
            )
        setattr(self, name, value)


def _level_blocks(levels: Sequence[Any], depth: int) -> list[Any]:
    """Convert fractions of the depth to distinct block indices. Other values are left for `check_values` to judge."""
    if not all(isinstance(level, float) and 0 < level <= 1 for level in levels):
        return list(levels)
    return list(dict.fromkeys(max(0, round(level * depth) - 1) for level in levels))
