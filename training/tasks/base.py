"""What the supervised tasks share: the network that they start from, with a head; optimizer, frozen readout."""

from __future__ import annotations

import copy
import dataclasses
import logging
from collections.abc import Callable, Container, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal

import torch
from pydantic import Field, GetCoreSchemaHandler, field_validator
from pydantic_core import core_schema
from torch import Tensor, nn
from torch.optim import AdamW, Optimizer

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.media.files import some_of
from midway_hub.models.encoders.frozen import FrozenEncoder
from midway_hub.models.heads.base import DEFAULT_KINDS, KIND_KEYS, Head, HeadConfig, head_classes
from midway_hub.models.heads.flow import BaseFlowConfig
from midway_hub.training.configuration.settings import KeywordsOf, Settings, from_home
from midway_hub.training.engine.protocol import RunLength, StepOutput, Trainable
from midway_hub.training.methods.initial import InitialSettings, initialise_dynamics, initialise_encoder
from midway_hub.training.methods.optimization import Muon, OptimizationSettings, layer_groups

_log = logging.getLogger("midway_hub")

DECIDED = {
    "dynamics": "it is set by the method or by start.dynamics",
    "drop_path_rate": "use the method's drop_path, or start.drop_path",
    "target_network": "it is set by the method",
    "pair_decoder": "the croco method builds it from method.decoder",
    "flow_head": "flow finetuning builds it from task.head",
    "segmentation_head": "segmentation training builds it from task.head",
    "head_normalisation": "it is set by attach_head",
}
"""Keyword arguments of `MidwayConfig` that a run decides elsewhere, and where."""
_OF_WEIGHTS = {"encoder": "it comes from start.weights: a latent_dynamics export names its encoder"}

Architecture = Annotated[dict[str, Any], KeywordsOf(MidwayConfig, "model", without=DECIDED | _OF_WEIGHTS)]
"""Keyword arguments of `MidwayConfig`, but for what a run decides elsewhere."""

HeadName = Literal["flow_head", "segmentation_head"]

_PARTS = {
    "student": "encoder",
    "body": "encoder",
    "dynamics": "dynamics",
    "pair_decoder": "decoder",
    "flow_head": "flow head",
    "segmentation_head": "segmentation head",
}


class HeadKeywords(KeywordsOf):
    """Keywords for any registered head of a task, including those that plugins register after this import."""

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
        return core_schema.no_info_plain_validator_function(self._validated, serialization=unchanged)

    def _validated(self, values: Any) -> dict[str, Any]:
        kind = values.get(KIND_KEYS[self._task]) if isinstance(values, Mapping) else None
        return self._given(self._section_for(kind).model_validate(self._known(values)))

    def _section_for(self, kind: object) -> type[Settings]:
        """Return the settings in which, of keywords that several heads have, this kind's types apply."""
        heads = sorted(head_classes(self._task).items(), key=lambda entry: entry[0] != kind)
        configs = tuple(head.config_class for _, head in heads)
        if configs not in self._sections:
            self._sections[configs] = KeywordsOf(configs, "head", without=self._without).section
        return self._sections[configs]


# The `start` section of a run


class WeightsSettings(Settings):
    """Which weights a run starts from."""

    weights: str | None = None
    """Checkpoint to start from: name, Hub repo, folder or file; null: an untrained network with the architecture in
    `model`.
    """

    revision: str | None = None
    """Branch, tag or commit of a Hub repo."""

    @field_validator("weights")
    @classmethod
    def _weights_from_home(cls, value: str | None) -> str | None:
        return str(from_home(Path(value))) if value and value.startswith("~") else value


class ContinuedSettings(WeightsSettings):
    """Which weights pretraining continues from, and how gently."""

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


class StartSettings(WeightsSettings):
    """What the weights are before the task, and which of them it trains."""

    model: Architecture = Field(default_factory=dict)
    """Architecture if `weights` is null: keyword arguments of `MidwayConfig`. Otherwise the checkpoint's is used."""

    head: str | None = None
    """Checkpoint or saved head whose head training starts from, in place of that of `weights`."""

    encoder: Literal["student", "teacher"] = "teacher"
    """Which of the checkpoint's two encoders to use for both frames."""

    dynamics: Literal["pretrained", "reinitialised"] = "pretrained"
    """`reinitialised` keeps only the checkpoint's encoder: the paper's "enc. only"."""

    freeze: bool = False
    """Train only the head; everything else is frozen and in eval mode."""

    freeze_encoder: bool = False
    """Freeze the encoder; train the head and the dynamics."""

    target_path: Literal["shared", "frozen"] = "shared"
    """`frozen`: no gradient flows through the target frame, and the dynamics layers that embed and refine it are
    frozen, as in the authors' finetuning. `shared` trains the target path like the source path.
    """

    initial: InitialSettings = InitialSettings()
    """Changes to the paper's weight initialisation, for an untrained network or new dynamics."""

    drop_path: float = Field(0.0, ge=0, lt=1)
    """Stochastic depth of the last encoder block in training; it grows linearly from 0 at the first."""


# The network that a task trains


def starting_network(
    start: StartSettings, head: HeadConfig, *, which: HeadName, seed: int, named: Container[str] | None = None
) -> MidwayNetwork:
    """Make the network that a task trains: one encoder for both frames, and a head.

    What the checkpoint's head has is trained further as far as it fits; see `inherit`. A head for another task is
    kept unless training changes the features that it reads.

    Args:
        named: What of the head's configuration was asked for, null: all of it; see `headed`.

    Raises:
        ValueError: The checkpoint does not go with the head.
    """
    torch.manual_seed(seed)
    if start.weights is None:
        pretrained = MidwayNetwork(MidwayConfig(**{**start.model, "target_network": "shared"}))
        initialise_encoder(pretrained, start.initial)
        initialise_dynamics(pretrained, start.initial)
    else:
        pretrained = MidwayNetwork.from_pretrained(start.weights, revision=start.revision).train()
        if pretrained.config.target_network == "ema":
            pretrained = pretrained.with_shared_encoder(start.encoder)
    if start.head is not None:
        pretrained.attach_head(start.head, task=which.removesuffix("_head"))
    config = headed(pretrained.config, start, head, which, named)
    for task in pretrained.heads.keys() - config.head_configs.keys():
        _log.warning("dropping the checkpoint's %s_head: training changes the features that it reads", task)
    network = MidwayNetwork(config)
    if start.dynamics == "reinitialised":
        initialise_dynamics(network, start.initial)
    found = inherit(pretrained, network, start, which)
    weights = pretrained.state_dict()
    network.load_state_dict({name: weights[found.copied.get(name, name)] for name in found.kept}, strict=False)
    network.image_processor = pretrained.image_processor
    if isinstance(network.student, FrozenEncoder) and isinstance(pretrained.student, FrozenEncoder):
        network.student.hold(pretrained.student.loaded())
        _log.info("encoder: %s (frozen)", network.student.config)
    if start.weights is not None:
        for part, text in found.described().items():
            _log.info("%s: %s", part, text)
    return trained_by(network, start, which)


def trained_by(network: MidwayNetwork, start: StartSettings, which: HeadName) -> MidwayNetwork:
    """Return a network in which what a run trains, and nothing else, takes gradients."""
    if network.config.dynamics:
        network.dynamics.target_gradient = start.target_path == "shared"
    network.requires_grad_(not start.freeze)
    network.student.requires_grad_(not (start.freeze or start.freeze_encoder))
    for task, head in network.heads.items():
        head.requires_grad_(which == f"{task}_head")
    return network


def headed(
    config: MidwayConfig, start: StartSettings, head: HeadConfig, which: HeadName, named: Container[str] | None = None
) -> MidwayConfig:
    """Return the architecture that a task trains: that of a checkpoint with the wanted head.

    Sizes of a head that the checkpoint has, and whether it sees frames through windows, stay the checkpoint's where
    `named` does not say that others were asked for: other sizes would start it from scratch, and the same weights give
    other results with other windows.

    Raises:
        ValueError: The checkpoint has no dynamics to read flow off, and new ones are not asked for.
    """
    task = which.removesuffix("_head")
    before = config.head_configs.get(task)

    # The head: what was not asked for is the checkpoint's
    if before is not None and named is not None:
        if isinstance(head, BaseFlowConfig) and "kind" not in named and head.kind == DEFAULT_KINDS[task] != before.kind:
            head = dataclasses.replace(before, tile=head.tile)
        if type(before) is type(head):
            keys = inherited_keys(config, which)
            head = dataclasses.replace(head, **{name: getattr(before, name) for name in keys if name not in named})

    # The parts that it reads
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

    # Other heads stay unless what they read changes
    changed = changed_parts(config, start, head)
    for other, other_head in config.head_configs.items():
        if other != task and other_head.requires & changed:
            config = config.with_head(other, None)

    normalisation = config.head_normalisation
    config = config.with_head(task, head)
    if before is not None and before.kind == head.kind:  # its weights continue, and expect the same input
        config.head_normalisation = normalisation
    return config


def changed_parts(config: MidwayConfig, start: StartSettings, head: HeadConfig) -> frozenset[str]:
    """Return which of `encoder`, `dynamics` and `decoder` a run changes: it trains only what its head reads."""
    changed = frozenset() if start.freeze else head.requires
    if start.freeze_encoder or config.encoder is not None:
        changed -= {"encoder"}
    if start.dynamics == "reinitialised":
        changed |= {"dynamics"}
    return changed


def inherited_keys(config: MidwayConfig, which: HeadName) -> tuple[str, ...]:
    """Return what a run need not repeat of the configuration of a head that its checkpoint has."""
    if which == "segmentation_head":
        return ("slide",)
    return tuple(key for key in getattr(config, which) if key not in ("kind", "tile"))


@dataclass(frozen=True)
class Inherited:
    """Tensors of a network by where they come from."""

    kept: tuple[str, ...]  # names of those that are the checkpoint's
    fresh: Mapping[str, str]  # why each of the others starts from scratch, by name
    copied: Mapping[str, str] = dataclasses.field(default_factory=dict)  # their names in the checkpoint, if different

    def described(self, inside: str = "") -> dict[str, str]:
        """Return a line for every part of the network: encoder, dynamics, heads.

        `inside` is what the names of tensors begin with that are of a `MidwayNetwork` inside of the network.
        """
        parts: dict[str, tuple[list[str], dict[str, str]]] = {}
        for name in (*self.kept, *self.fresh):
            kept, fresh = parts.setdefault(name.removeprefix(inside).split(".")[0], ([], {}))
            if name in self.fresh:
                fresh[name.removeprefix(inside)] = self.fresh[name]
            else:
                kept.append(name)
        order = list(_PARTS)
        named = sorted(parts, key=lambda part: order.index(part) if part in order else len(order))
        return {_PARTS.get(part, part.replace("_", " ")): _line(len(parts[part][0]), parts[part][1]) for part in named}


def inherit(there: MidwayNetwork, wanted: MidwayNetwork, start: StartSettings, which: HeadName) -> Inherited:
    """Tell what of a checkpoint fits: tensors of the same name and shape, unless they would mean something else.

    Something else is meant by a classifier of other classes, by dynamics where new ones are asked for, and by a head
    that reads those. Both networks have one encoder for both frames, and may be on the meta device.
    """
    old = there.state_dict()
    new = wanted.state_dict()
    head = getattr(wanted, which)
    origins = {f"{which}.{key}": f"{which}.{head.initialised_from(key)}" for key in head.state_dict()}
    copied = {name: origin for name, origin in origins.items() if name not in old and origin in old}
    old |= {name: old[origin] for name, origin in copied.items()}
    reads_dynamics = "dynamics" in head.config.requires
    anew = {"dynamics", which} if reads_dynamics else {"dynamics"}
    classes = [list((net.config.segmentation_head or {}).get("classes", ())) for net in (there, wanted)]

    def why_not(name: str) -> str | None:
        part, *rest = name.split(".")
        if start.dynamics == "reinitialised" and part in anew:
            return "start.dynamics=reinitialised"
        if name not in old:
            return "the checkpoint has none"
        if old[name].shape != new[name].shape:
            return f"the checkpoint's is {shape_text(old[name])}, expected {shape_text(new[name])}"
        if part == "segmentation_head" and "classifier" in rest and classes[0] != classes[1]:
            return "the checkpoint's has different classes"
        return None

    fresh = {name: why for name in new if (why := why_not(name))}
    return Inherited(tuple(name for name in new if name not in fresh), fresh, copied)


def meta_network(config: MidwayConfig) -> MidwayNetwork:
    """Return the network of a configuration without memory for weights."""
    with torch.device("meta"):
        return MidwayNetwork(config)


def shape_text(tensor: Tensor) -> str:
    return "x".join(map(str, tensor.shape)) or "a scalar"


def _line(kept: int, fresh: Mapping[str, str]) -> str:
    if not fresh:
        return f"all {kept} tensors loaded from the checkpoint"
    reasons: dict[str, list[str]] = {}
    for name, why in fresh.items():
        reasons.setdefault(why, []).append(name)
    if not kept and len(reasons) == 1:
        subject = "its tensor starts" if len(fresh) == 1 else f"all {len(fresh)} tensors start"
        return f"{subject} from scratch: {next(iter(reasons))}"
    told = "; ".join(f"{some_of(names, 3)} ({why})" for why, names in reasons.items())
    return f"{kept} tensors loaded from the checkpoint, {len(fresh)} start from scratch: {told}"


# Training


class TaskNetwork(nn.Module):
    """A network with a head, and the task's loss; with `freeze` all but the head stays in eval mode."""

    def __init__(self, model: MidwayNetwork, head: HeadName, *, freeze: bool) -> None:
        super().__init__()
        self.model = model
        self.head = head
        self.freeze = freeze
        self.train()

    def train(self, mode: bool = True) -> TaskNetwork:
        """Switch between training and eval mode; what is frozen stays in eval mode."""
        super().train(mode)
        if self.freeze:
            self.model.eval()
        for name, part in self.model.named_children():
            if name == self.head:
                part.train(mode)
            elif isinstance(part, Head):  # another task's, which keeps its statistics
                part.eval()
        return self

    def forward(self, batch: Mapping[str, Tensor]) -> StepOutput:
        raise NotImplementedError

    def small_batch(self) -> dict[str, Tensor]:
        """Return the smallest batch that shows which parameters matter."""
        raise NotImplementedError


class Task(Trainable):
    """A supervised task on the engine."""

    network: TaskNetwork

    def __init__(self, network: TaskNetwork, optimization: OptimizationSettings, run_length: RunLength) -> None:
        self.network = network
        self.optimization = optimization
        self.run_length = run_length
        freeze_idle(network)

    def beside(self) -> nn.Module | None:
        return None

    def make_optimizer(self) -> Optimizer:
        groups = layer_groups(self.network.model, self.beside(), self.optimization)
        kind = Muon if self.optimization.optimizer == "muon" else AdamW
        return kind(groups, lr=self.optimization.lr, betas=self.optimization.betas)

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        rate = self.optimization.learning_rate(step, self.run_length)
        for group in optimizer.param_groups:
            group["lr"] = rate * group["scale"]
        return {"learning_rate": rate}

    def before_update(self, step: int) -> dict[str, Tensor]:
        if self.optimization.clip is None:
            return {}
        trained = [parameter for parameter in self.network.parameters() if parameter.grad is not None]
        norm = torch.nn.utils.clip_grad_norm_(trained, self.optimization.clip)
        return {"gradient_clipped": (norm > self.optimization.clip).float()}

    def export(self) -> MidwayNetwork:
        """Return the network with its head, in eval mode, on the CPU in fp32, without drop path."""
        model = self.network.model
        config = copy.deepcopy(model.config)
        config.drop_path_rate = 0.0
        exported = MidwayNetwork(config)
        exported.load_state_dict(model.state_dict())
        exported.image_processor = model.image_processor
        return exported.eval()


def freeze_idle(network: TaskNetwork) -> None:
    """Take out of training what no loss of the task depends on: several processes would wait for its gradients.

    Flow reads no prediction of the finest level's refined target; segmentation reads no dynamics, or only part of them.
    """
    training = network.training
    torch.stack(list(network.eval()(network.small_batch()).losses.values())).sum().backward()
    for parameter in network.parameters():
        parameter.requires_grad_(parameter.grad is not None)
    network.zero_grad(set_to_none=True)
    network.train(training)
