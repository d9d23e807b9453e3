"""Shared code of the downstream tasks: adding a head to a checkpoint, freezing, optimization and export."""

import copy
import dataclasses
import inspect
import logging
from collections.abc import Callable, Container, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import Field, GetCoreSchemaHandler, PositiveInt, StrictBool, field_validator, model_validator
from pydantic_core import core_schema
from torch import Tensor, nn
from torch.optim import Optimizer

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub._utils.messages import some_of
from midway_hub.models.encoders.external import ExternalEncoder
from midway_hub.models.heads.base import DEFAULT_KINDS, KIND_KEYS, Head, HeadConfig, head_classes
from midway_hub.models.heads.flow import BaseFlowConfig
from midway_hub.models.heads.segmentation import SegmentationHeadConfig
from midway_hub.models.heads.staleness import stale_heads
from midway_hub.models.trainable import unfreeze
from midway_hub.training.configuration.settings import KeywordsOf, Settings, from_home
from midway_hub.training.engine.protocol import RunLength, StepOutput, Trainable
from midway_hub.training.methods.base import copy_for_export
from midway_hub.training.methods.initial import InitialSettings, initialise_dynamics, initialise_encoder
from midway_hub.training.methods.optimization import OptimizationSettings, layer_groups
from midway_hub.training.migrations import regroup_state

_log = logging.getLogger("midway_hub")

MANAGED_MODEL_KEYS = {
    "dynamics": "it is set by the method or by start.dynamics",
    "drop_path_rate": "use the method's drop_path, or start.drop_path",
    "target_network": "it is set by the method",
    "pair_decoder": "the croco method builds it from method.decoder",
    "flow_head": "flow finetuning builds it from task.head",
    "segmentation_head": "segmentation training builds it from task.head",
    "encoder_source": "it comes from start.weights",
    "head_normalisation": "it is set by attach_head",
}
"""Keyword arguments of `MidwayConfig` that `model` must not set, each with the explanation for the error."""

_KEYS_FROM_WEIGHTS = {"encoder": "it comes from start.weights: a latent_dynamics export names its encoder"}

_INPUT_TYPES = {"levels": Sequence[int | float], "encoder": Mapping[str, Any] | str | None}
"""The fields of `MidwayConfig` that accept more types than they store."""


class ModelKeywords(KeywordsOf):
    """The hyperparameters of a model's configuration, without the fields that all those of transformers have."""

    def _keywords(self, target: type) -> dict[str, tuple[Any, Any]]:
        return {
            name: (_INPUT_TYPES.get(name, parameter.annotation), parameter.default)
            for name, parameter in inspect.signature(target).parameters.items()
            if parameter.kind is parameter.KEYWORD_ONLY
        }


Architecture = Annotated[
    dict[str, Any], ModelKeywords(MidwayConfig, "model", without=MANAGED_MODEL_KEYS | _KEYS_FROM_WEIGHTS)
]
"""Keyword arguments of `MidwayConfig`, except those that other settings determine."""

HeadName = Literal["flow_head", "segmentation_head"]

_PART_LABELS = {
    "student": "encoder",
    "body": "encoder",
    "dynamics": "dynamics",
    "pair_decoder": "decoder",
    "flow_head": "flow head",
    "segmentation_head": "segmentation head",
}


class HeadKeywords(KeywordsOf):
    """Validator for the keyword arguments of a task's heads, including heads that plugins register later."""

    def __init__(self, task: str, *, without: Mapping[str, str], check: Callable[..., object]) -> None:
        super().__init__(HeadConfig, "head", without=without, check=check)
        self._task = task
        self._sections: dict[tuple[type, ...], type[Settings]] = {}

    @property
    def section(self) -> type[Settings]:
        """Settings with a field for each keyword of any head."""
        return self._section_for(DEFAULT_KINDS[self._task])

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        unchanged = core_schema.plain_serializer_function_ser_schema(lambda value: value)
        return core_schema.no_info_plain_validator_function(self._validate, serialization=unchanged)

    def _validate(self, values: Any) -> dict[str, Any]:
        kind = values.get(KIND_KEYS[self._task]) if isinstance(values, Mapping) else None
        return self._to_keywords(self._section_for(kind).model_validate(self._reject_excluded(values)))

    def _section_for(self, kind: object) -> type[Settings]:
        """Return the settings class for all heads' keywords; shared keywords get their types from `kind`."""
        heads = sorted(head_classes(self._task).items(), key=lambda entry: entry[0] != kind)
        configs = tuple(head.config_class for _, head in heads)
        if configs not in self._sections:
            self._sections[configs] = KeywordsOf(configs, "head", without=self._excluded).section
        return self._sections[configs]


# The `start` section of a run


class WeightsSettings(Settings):
    """The checkpoint that a run starts from."""

    weights: str | None = None
    """Checkpoint to start from: name, Hub repo, folder or file; null: an untrained network with the architecture in
    `model`.
    """

    revision: str | None = None
    """Branch, tag or commit of a Hub repo."""

    @field_validator("weights")
    @classmethod
    def _expand_home_in_weights(cls, value: str | None) -> str | None:
        return str(from_home(Path(value))) if value and value.startswith("~") else value


class ContinuedSettings(WeightsSettings):
    """The `start` section of a pretraining run: the checkpoint to continue from, and how to finetune it."""

    heads: Literal["pretrained", "reinitialised"] = "pretrained"
    """`pretrained` loads the method's heads if the checkpoint has a `heads.safetensors` (from a run's export or
    `convert --keep-heads`); `reinitialised` trains them from scratch.
    """

    dynamics: Literal["pretrained", "reinitialised"] = "pretrained"
    """`reinitialised` trains the dynamics from scratch, with the sizes given in `model`."""

    head_warmup_steps: int | None = Field(None, ge=0)
    """Number of initial steps that train only the newly initialised heads and dynamics, to protect the pretrained
    weights; null: a tenth of the run, at most 1000. Ignored if nothing is newly initialised.
    """

    layer_decay: float = Field(1.0, gt=0, le=1)
    """Layer-wise learning rate decay: each encoder block's rate is this factor times the next block's; 1 disables it.
    """

    trained_blocks: int | None = Field(None, ge=0)
    """Train only this many of a ViT's last blocks, and its final norm; 0 freezes the encoder, and null trains all."""


class StartSettings(WeightsSettings):
    """The `start` section of a finetuning run: the initial weights, and which of them are trained."""

    model: Architecture = Field(default_factory=dict)
    """Architecture if `weights` is null: keyword arguments of `MidwayConfig`. Otherwise the checkpoint's is used."""

    head: str | None = None
    """Checkpoint or saved head whose head training starts from, in place of that of `weights`."""

    encoder: Literal["student", "teacher"] = "teacher"
    """Which of the checkpoint's two encoders to use for both frames."""

    dynamics: Literal["pretrained", "reinitialised"] = "pretrained"
    """`reinitialised` keeps only the checkpoint's encoder, with its projection if any: the paper's "enc. only"."""

    freeze: bool = False
    """Train only the head; everything else is frozen and in eval mode."""

    freeze_encoder: bool = False
    """Freeze the encoder; train the head and the dynamics."""

    unfreeze_encoder: StrictBool | PositiveInt = False
    """Train an external encoder such as DINOv2, which otherwise stays frozen: true for all of it, or the number of
    last blocks. A number also limits the training of a built-in encoder.
    """

    target_path: Literal["shared", "frozen"] = "shared"
    """`frozen`: no gradient flows through the target frame, and the dynamics layers that embed and refine it are
    frozen, as in the authors' finetuning. `shared` trains the target path like the source path.
    """

    initial: InitialSettings = InitialSettings()
    """Changes to the paper's weight initialisation, for an untrained network or new dynamics."""

    drop_path: float = Field(0.0, ge=0, lt=1)
    """Stochastic depth of the last encoder block in training; it grows linearly from 0 at the first."""

    @model_validator(mode="after")
    def _check_freezing(self) -> StartSettings:
        for key in ("freeze", "freeze_encoder"):
            if self.unfreeze_encoder and getattr(self, key):
                raise ValueError(f"unfreeze_encoder={self.unfreeze_encoder} contradicts {key}; add start.{key}=false")
        return self

    def trains_encoder(self, config: MidwayConfig) -> bool:
        """Return whether a run trains a checkpoint's encoder. An external one has to be unfrozen, now or when saved."""
        if self.freeze or self.freeze_encoder:
            return False
        return bool(config.encoder is None or config.encoder_unfrozen or self.unfreeze_encoder)


# The network that a task trains


def starting_network(
    start: StartSettings, head: HeadConfig, *, which: HeadName, seed: int, named: Container[str] | None = None
) -> MidwayNetwork:
    """Build the network that a task trains, with one encoder for both frames and the task's head.

    Tensors of the checkpoint are loaded wherever they fit, including those of its head; see `match_weights`. A head for
    another task is kept unless training changes the features that it reads.

    Args:
        start: The run's `start` section.
        head: Configuration of the head to train.
        which: Attribute name of that head in the network.
        seed: Seed of the newly initialised weights.
        named: Keys of `head` that the user set explicitly; None: all of them. See `config_with_head`.

    Raises:
        ValueError: The checkpoint lacks a part that the head reads.
    """
    # Load the checkpoint, or initialise an untrained network in its place
    torch.manual_seed(seed)
    if start.weights is None:
        pretrained = MidwayNetwork(MidwayConfig(**{**start.model, "target_network": "shared"}))
        initialise_encoder(pretrained, start.initial)
        initialise_dynamics(pretrained, start.initial)
    else:
        pretrained = MidwayNetwork.from_pretrained(start.weights, revision=start.revision).train()
        if not pretrained.config.has_one_encoder:
            pretrained = pretrained.with_shared_encoder(start.encoder)
        for task in {*stale_heads(pretrained)} - {which.removesuffix("_head")}:
            _log.warning("dropping the checkpoint's %s_head: its encoder was finetuned without it", task)
            pretrained.remove_head(task)
    if start.head is not None:
        pretrained.attach_head(start.head, task=which.removesuffix("_head"))
    if start.trains_encoder(pretrained.config) and start.drop_path and isinstance(pretrained.student, ExternalEncoder):
        raise ValueError(
            f"start.drop_path={start.drop_path} cannot be applied to {pretrained.student.config}, a model of another "
            "library; set start.drop_path=0"
        )

    # Build the network with the task's head
    config = config_with_head(pretrained.config, start, head, which, named)
    for task in pretrained.heads.keys() - config.head_configs.keys():
        _log.warning("dropping the checkpoint's %s_head: training changes the features that it reads", task)
    network = MidwayNetwork(config, pretrained.student if config.encoder else None)
    if start.dynamics == "reinitialised":
        initialise_dynamics(network, start.initial)
    if config.encoder is not None and not start.trains_encoder(config):
        if head.requires and not (start.freeze or start.freeze_encoder):
            _log.warning(
                "the encoder %s stays frozen; start.unfreeze_encoder=true trains it, and start.freeze_encoder=true "
                "confirms that it should not be trained",
                network.student.config.source,
            )
        else:
            _log.info("encoder: %s (frozen)", network.student.config)

    # Copy the weights that fit
    match = match_weights(pretrained, network, start, which)
    weights = pretrained.state_dict()
    network.load_state_dict({name: weights[match.copied.get(name, name)] for name in match.kept}, strict=False)
    network.image_processor = pretrained.image_processor
    if which == "segmentation_head" and network.image_processor.scale:  # the head records the size of this training
        network.image_processor = network.image_processor.with_short_side(None, pad=True)
    if start.weights is not None:
        for part, summary in match.summarise().items():
            _log.info("%s: %s", part, summary)

    return set_trainable(network, start, which)


def set_trainable(network: MidwayNetwork, start: StartSettings, which: HeadName) -> MidwayNetwork:
    """Enable gradients only for the head `which` and the parts that `start` does not freeze; returns `network`."""
    if network.config.dynamics:
        network.dynamics.target_gradient = start.target_path == "shared"
    for part in network.children():
        part.requires_grad_(start.trains_encoder(network.config) if part is network.student else not start.freeze)
    if start.unfreeze_encoder:
        unfreeze(network, None if start.unfreeze_encoder is True else start.unfreeze_encoder)
    for task, head in network.heads.items():
        head.requires_grad_(which == f"{task}_head")
    return network


def config_with_head(
    config: MidwayConfig, start: StartSettings, head: HeadConfig, which: HeadName, named: Container[str] | None = None
) -> MidwayConfig:
    """Return a copy of a checkpoint's configuration with the head that a task trains.

    If the checkpoint has such a head already, its `inherited_keys` apply unless the user set them. Other sizes would
    restart the head from scratch, and the same weights give different results with different inference windows.

    Args:
        config: The checkpoint's configuration.
        start: The run's `start` section.
        head: Configuration of the head to train.
        which: Attribute name of that head in the network.
        named: Keys of `head` that the user set explicitly; None: all of them.

    Raises:
        ValueError: The head reads a pair decoder that the checkpoint lacks, or it is a flow head that reads dynamics
            which the checkpoint lacks and `start.dynamics` is not `reinitialised`.
    """
    task = which.removesuffix("_head")
    old_head = config.head_configs.get(task)

    # Take the head's kind and the other unset keys from the checkpoint
    if old_head is not None and named is not None:
        if (
            isinstance(head, BaseFlowConfig)
            and "kind" not in named
            and head.kind == DEFAULT_KINDS[task] != old_head.kind
        ):
            head = dataclasses.replace(old_head, tile=head.tile)
        if type(old_head) is type(head):
            keys = inherited_keys(config, which)
            head = dataclasses.replace(head, **{name: getattr(old_head, name) for name in keys if name not in named})

    if isinstance(head, SegmentationHeadConfig) and isinstance(old_head, SegmentationHeadConfig):
        head = _with_fine_classes(head, old_head)

    # Make sure that the parts which the head reads exist
    config = copy.deepcopy(config)
    config.update({"drop_path_rate": start.drop_path, "target_network": "shared"})
    if "decoder" in head.requires and config.pair_decoder is None:
        raise ValueError(
            f"task.head.reads=decoder needs a pair decoder, but {start.weights or 'start.model'} has none; start from "
            "a checkpoint pretrained with croco"
        )
    if task == "flow" and "dynamics" in head.requires and not config.dynamics:
        if start.dynamics != "reinitialised":
            raise ValueError(
                f"{start.weights} has no dynamics, which this flow head reads; add start.dynamics=reinitialised to "
                "train new ones"
            )
        config.dynamics = True

    # Drop the heads of other tasks if their input features will change
    changed = changed_parts(config, start, head)
    for other_task, other_head in config.head_configs.items():
        if other_task != task and other_head.requires & changed:
            config = config.with_head(other_task, None)

    # Add the head; if its weights are loaded, they expect the same input normalisation as before
    normalisation = config.head_normalisation
    config = config.with_head(task, head)
    if old_head is not None and old_head.kind == head.kind:
        config.head_normalisation = normalisation
    return config


def _with_fine_classes(head: SegmentationHeadConfig, old_head: SegmentationHeadConfig) -> SegmentationHeadConfig:
    """Keep the classes of a checkpoint's head if the labels are their groups, so that its classifier is loaded."""
    is_same_head = (head.kind, head.features, len(head.layers)) == (
        old_head.kind,
        old_head.features,
        len(old_head.layers),
    )
    if head.fine_classes or head.classes != old_head.classes or not is_same_head:
        return head
    return dataclasses.replace(
        head, fine_classes=old_head.fine_classes, fine_palette=old_head.fine_palette, fine_groups=old_head.fine_groups
    )


def changed_parts(config: MidwayConfig, start: StartSettings, head: HeadConfig) -> frozenset[str]:
    """Return which of `encoder`, `dynamics` and `decoder` a run changes: it trains only what its head reads."""
    changed = frozenset() if start.freeze else head.requires
    if not start.trains_encoder(config):
        changed -= {"encoder"}
    if start.dynamics == "reinitialised":
        changed |= {"dynamics"}
    return changed


def inherited_keys(config: MidwayConfig, which: HeadName) -> tuple[str, ...]:
    """Return the keys of a head's configuration that default to the checkpoint's values."""
    if which == "segmentation_head":
        return ("slide",)
    return tuple(key for key in getattr(config, which) if key not in ("kind", "tile"))


@dataclass(frozen=True)
class WeightMatch:
    """Which tensors of a network are loaded from a checkpoint, and which start from scratch.

    Attributes:
        kept: Names of the loaded tensors.
        fresh: For each of the other tensors, the reason why it starts from scratch.
        copied: For loaded tensors that have a different name in the checkpoint, that name.
    """

    kept: tuple[str, ...]
    fresh: Mapping[str, str]
    copied: Mapping[str, str] = dataclasses.field(default_factory=dict)

    def summarise(self, prefix: str = "") -> dict[str, str]:
        """Return a one-line summary for each part of the network: encoder, dynamics, heads.

        Args:
            prefix: Prefix of the `MidwayNetwork`'s tensor names, if it is a submodule of the network.
        """
        # Group the tensors by top-level module
        parts: dict[str, tuple[list[str], dict[str, str]]] = {}
        for name in (*self.kept, *self.fresh):
            short_name = name.removeprefix(prefix)
            kept, fresh = parts.setdefault(short_name.split(".")[0], ([], {}))
            if name in self.fresh:
                fresh[short_name] = self.fresh[name]
            else:
                kept.append(name)

        # List the known parts first
        order = list(_PART_LABELS)
        summaries = {}
        for part in sorted(parts, key=lambda part: order.index(part) if part in order else len(order)):
            kept, fresh = parts[part]
            label = _PART_LABELS.get(part, part.replace("_", " "))
            summaries[label] = _summarise_part(len(kept), fresh)
        return summaries


def match_weights(
    pretrained: MidwayNetwork, network: MidwayNetwork, start: StartSettings, which: HeadName
) -> WeightMatch:
    """Decide which tensors of `network` are loaded from `pretrained`.

    A tensor is loaded if its name and shape match, unless it belongs to a classifier for different classes, to
    reinitialised dynamics, or to a head that reads reinitialised dynamics. Both networks must have one encoder for both
    frames, and may be on the meta device.
    """
    old_state = pretrained.state_dict()
    new_state = network.state_dict()

    # A head may initialise a tensor from one with another name, such as that of a different kind of head
    head = getattr(network, which)
    origins = {f"{which}.{key}": f"{which}.{head.initialised_from(key)}" for key in head.state_dict()}
    copied = {name: origin for name, origin in origins.items() if name not in old_state and origin in old_state}
    old_state |= {name: old_state[origin] for name, origin in copied.items()}

    reads_dynamics = "dynamics" in head.config.requires
    reset_with_dynamics = {"dynamics", which} if reads_dynamics else {"dynamics"}
    old_classes = _trained_classes(pretrained)
    new_classes = _trained_classes(network)

    fresh = {}
    for name, tensor in new_state.items():
        part, *submodules = name.split(".")
        is_projection = name.startswith("dynamics.projections.")  # fitted to the encoder, and never trained
        if start.dynamics == "reinitialised" and part in reset_with_dynamics and not is_projection:
            fresh[name] = "start.dynamics=reinitialised"
        elif name not in old_state:
            fresh[name] = "the checkpoint has none of this kind"
        elif old_state[name].shape != tensor.shape:
            fresh[name] = f"the checkpoint's is {format_shape(old_state[name])}, expected {format_shape(tensor)}"
        elif part == "segmentation_head" and "classifier" in submodules and old_classes != new_classes:
            fresh[name] = "the checkpoint's has different classes"

    kept = tuple(name for name in new_state if name not in fresh)
    return WeightMatch(kept=kept, fresh=fresh, copied=copied)


def _trained_classes(network: MidwayNetwork) -> tuple[str, ...]:
    return network.segmentation_head.config.trained_classes.names if network.has_segmentation_head else ()


def meta_network(config: MidwayConfig) -> MidwayNetwork:
    """Build a network on the meta device, which allocates no memory for weights."""
    with torch.device("meta"):
        return MidwayNetwork(config)


def format_shape(tensor: Tensor) -> str:
    """Return a tensor's shape for a message, such as `32x128`."""
    return "x".join(map(str, tensor.shape)) or "a scalar"


def _summarise_part(num_kept: int, fresh: Mapping[str, str]) -> str:
    """Say in one line how many tensors of a part are loaded, and why the others are not."""
    if not fresh:
        return f"all {num_kept} tensors loaded from the checkpoint"

    names_by_reason: dict[str, list[str]] = {}
    for name, reason in fresh.items():
        names_by_reason.setdefault(reason, []).append(name)

    if not num_kept and len(names_by_reason) == 1:
        subject = "its tensor starts" if len(fresh) == 1 else f"all {len(fresh)} tensors start"
        return f"{subject} from scratch: {next(iter(names_by_reason))}"
    details = "; ".join(f"{some_of(names, 3)} ({reason})" for reason, names in names_by_reason.items())
    return f"{num_kept} tensors loaded from the checkpoint, {len(fresh)} start from scratch: {details}"


# Training


class TaskNetwork(nn.Module):
    """Base class of modules that wrap a network and compute a task's losses.

    Args:
        model: The network, with the task's head.
        head: Attribute name of that head in `model`.
        freeze: Keep everything but the head in eval mode.
    """

    def __init__(self, model: MidwayNetwork, head: HeadName, *, freeze: bool) -> None:
        super().__init__()
        self.model = model
        self.head = head
        self.freeze = freeze
        self.train()

    def train(self, mode: bool = True) -> TaskNetwork:
        """Switch between training and eval mode; with `freeze`, only the head leaves eval mode."""
        super().train(mode)
        if self.freeze:
            self.model.eval()
        for name, module in self.model.named_children():
            if name == self.head:
                module.train(mode)
            elif isinstance(module, Head):  # another task's head must keep its running statistics
                module.eval()
        return self

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        raise NotImplementedError

    def dummy_batch(self) -> dict[str, Tensor]:
        """Return a minimal batch, for `freeze_unused_parameters`."""
        raise NotImplementedError


class Task(Trainable):
    """Base class of the downstream tasks: optimizer, learning rate schedule, gradient clipping and export."""

    network: TaskNetwork

    def __init__(self, network: TaskNetwork, optimization: OptimizationSettings, run_length: RunLength) -> None:
        self.network = network
        self.optimization = optimization
        self.run_length = run_length
        freeze_unused_parameters(network)

    def auxiliary_module(self) -> nn.Module | None:
        """Return the module that is trained with the model but not exported, if there is one."""
        return None

    def make_optimizer(self) -> Optimizer:
        groups = layer_groups(self.network.model, self.auxiliary_module(), self.optimization)
        optimizer = self.optimization.make_optimizer(groups)
        optimizer.register_load_state_dict_pre_hook(partial(regroup_state, self.network))
        return optimizer

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        lr = self.optimization.learning_rate(step, self.run_length)
        for group in optimizer.param_groups:
            group["lr"] = lr * group["scale"]
        return {"learning_rate": lr}

    def before_update(self, step: int) -> dict[str, Tensor]:
        if self.optimization.clip is None:
            return {}
        parameters = [parameter for parameter in self.network.parameters() if parameter.grad is not None]
        norm = torch.nn.utils.clip_grad_norm_(parameters, self.optimization.clip)
        return {"grad_norm": norm, "gradient_clipped": (norm > self.optimization.clip).float()}

    def export(self) -> MidwayNetwork:
        """Return the network with its head, in eval mode, on the CPU in fp32, without drop path."""
        exported = copy_for_export(self.network.model)
        exported.image_processor = self.network.model.image_processor
        return exported

    def has_independent_samples(self) -> bool:
        return True


def freeze_unused_parameters(network: TaskNetwork) -> None:
    """Freeze the parameters that no loss depends on, because distributed training would wait for their gradients.

    For example, flow does not use the refined target features of the finest level, and segmentation uses none or only
    a part of the dynamics.
    """
    was_training = network.training

    # A backward pass on a dummy batch shows which parameters get a gradient
    losses = network.eval()(network.dummy_batch()).losses
    torch.stack(list(losses.values())).sum().backward()
    for parameter in network.parameters():
        parameter.requires_grad_(parameter.grad is not None)

    network.zero_grad(set_to_none=True)
    network.train(was_training)
