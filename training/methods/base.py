"""The base class of pretraining methods, and their registry."""

import copy
import difflib
from abc import abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import partial
from importlib import import_module
from typing import Any, ClassVar

import torch
from torch import Tensor, nn
from torch.optim import Optimizer
from transformers import PreTrainedModel

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.encoders.config import FrozenEncoderConfig
from midway_hub.training.configuration.settings import Oddities
from midway_hub.training.data.needs import Needs, Views
from midway_hub.training.engine.protocol import RunLength, Trainable
from midway_hub.training.methods import optimization
from midway_hub.training.methods.teachers import MovingAverage
from midway_hub.training.migrations import regroup_state

Architecture = MidwayConfig | Mapping[str, Any]


class Method(Trainable):
    """Base class of pretraining methods, which train `self.network`.

    A method is one file: its settings, its views, its network (an `nn.Module` whose forward maps a batch to losses),
    and its updates after each step. Decorate it with `register`, and import it in `methods/__init__.py` or as a plugin.

    In each optimizer step, the engine calls `schedule`, runs the network forward and backward on every micro-batch,
    calls `before_update`, steps the optimizer, and calls `after_update`. A step that is not finite is skipped, and
    ends with `after_rejection` instead of `after_update`.

    Besides `forward`, the network may define:

    - `follows()`: maps each exponential moving average (EMA) module to the trained module that it averages.
    - `after_update()` and `after_rejection()`: called after a step that was applied or skipped.
    - `owner(name)` and `lr_scale(name)`: a parameter's group and learning rate multiplier.
    - `averages_buffers = False`: EMA modules keep their own buffers instead of copying them.
    - `of_the_run`: prefixes of tensors, such as queues, that are reset when a new run starts from these weights.

    Args:
        settings: The method's hyperparameters: an instance of the class attribute `settings`, or keywords for one.
        model: Architecture, or keywords for it.
        run_length: Steps and batch size of the run, which the schedules follow.
        compat: Quirks of the released code to reproduce; default: none.
        views: The `views` section, on which some networks depend; default: the method's own.
        lr_batch_size: Samples per step that the learning rate is scaled by; default: the run's batch size.

    Attributes:
        settings: The class of its settings.
        views: The class of its `views` section.
        oddities: The class of its `compat` section, the quirks of released code that it can reproduce.
        dynamics: Whether it trains dynamics.
        trains_conv_encoder: Whether it can train a convolutional encoder.
        collapsed_spread: Its features count as collapsed below this fraction of their initial spread. It is 0 if
            constant features would not lower its loss.
        shares_batch_norm: Whether BatchNorm is synchronised across processes.
        formulas: The function behind each loss, by name prefix, for the `trace` command.
        numbers: The hyperparameters of this instance, an object of the class `settings`.
        chosen_views: The `views` section of this instance.
        network: The module that is trained.
        teacher: Updates the network's EMA modules.
        continued: Learning rate adjustments for a run that starts from a checkpoint; see `go_on`.

    Raises:
        ValueError: Settings or architecture do not suit the method.
    """

    name: ClassVar[str]
    settings: ClassVar[type[optimization.MethodSettings]]
    views: ClassVar[type[Views]]
    oddities: ClassVar[type[Oddities]] = Oddities
    dynamics: ClassVar[bool] = False
    trains_conv_encoder: ClassVar[bool] = False
    collapsed_spread: ClassVar[float] = 0.6
    shares_batch_norm: ClassVar[bool] = True
    formulas: ClassVar[Mapping[str, Callable[..., Any]]] = {}
    numbers: optimization.MethodSettings

    def __init__(
        self,
        settings: optimization.MethodSettings | Mapping[str, Any] | None,
        model: Architecture,
        run_length: RunLength,
        compat: Oddities | None = None,
        *,
        views: Views | None = None,
        lr_batch_size: int | None = None,
    ) -> None:
        self.numbers = self.settings.model_validate({} if settings is None else settings)
        if self.numbers.name != self.name:
            raise ValueError(f"method {self.name} was given the settings of method {self.numbers.name!r}")
        self.run_length = run_length
        self.compat = compat or self.oddities()
        self.chosen_views = views or self.views()
        self.peak_learning_rate = self.numbers.peak_learning_rate(lr_batch_size or run_length.batch_size)
        self.warmup_steps = self.numbers.warmup_steps(run_length)

        self.network = self.make_network(model)
        self._owned = optimization.owned_parameters(self.network)
        self.teacher = self._make_ema(self.follows())
        self.continued = optimization.FROM_SCRATCH

    @classmethod
    def check_architecture(cls, model: Mapping[str, Any]) -> None:
        """Check that the method can train an architecture.

        Args:
            model: Keywords of the architecture.

        Raises:
            ValueError: They are invalid, or name a kind of encoder that the method does not train.
        """
        if model.get("encoder") is not None:
            raise ValueError(
                f"method {cls.name} trains its own encoder, but model.encoder is "
                f"{FrozenEncoderConfig.of(model['encoder'])}; to train dynamics on a frozen encoder, use the method "
                "latent_dynamics"
            )
        if "timm" in model:
            raise ValueError(f"method {cls.name} trains a ViT; remove timm={model['timm']!r}")
        MidwayConfig(**{**model, "dynamics": cls.dynamics})  # raises if the keywords are invalid

    def check_features(self, said: Mapping[str, Any]) -> None:
        """Check that the method can train on cached features.

        Args:
            said: Fingerprint of the feature cache: its encoder, blocks and input size.

        Raises:
            ValueError: It cannot; by default a method trains on frames only.
        """
        raise ValueError(
            f"data.path contains cached features, but method {self.name} trains on frames; use videos, or the method "
            "latent_dynamics"
        )

    def fit_statistics(self, batches: Iterable[Mapping[str, Tensor]]) -> None:
        """Compute what new dynamics need to know of the data before the first step; by default nothing.

        Args:
            batches: A sample of the training data on the CPU, which is read only if it is iterated.
        """

    @abstractmethod
    def make_network(self, model: Architecture) -> nn.Module:
        """Build the network that is trained.

        Args:
            model: Architecture, or keywords for it.

        Returns:
            A module whose `forward(batch)` returns a `StepOutput`.
        """

    @property
    @abstractmethod
    def readable(self) -> PreTrainedModel:
        """The module that probes evaluate: it has `encode`, and a `config` with `patch_size` and `dynamics`."""

    @classmethod
    def needs_of(cls, views: Views, compat: Oddities) -> Needs:
        """Return what the method requires of the data, without building it.

        Args:
            views: The `views` section.
            compat: The `compat` section.

        Returns:
            The frames of a sample, the groups of views to crop from them, and any optical flow.
        """
        return views.needs()

    def needs(self) -> Needs:
        """Return what the method requires of the data."""
        return self.needs_of(self.chosen_views, self.compat)

    def follows(self) -> Mapping[nn.Module, nn.Module]:
        """Map each EMA module to the trained module that it averages."""
        return self.network.follows() if hasattr(self.network, "follows") else {}

    def _make_ema(self, follows: Mapping[nn.Module, nn.Module]) -> MovingAverage:
        return MovingAverage(follows, buffers=getattr(self.network, "averages_buffers", True))

    # Continuing from a checkpoint

    @classmethod
    def fitted(cls, model: Mapping[str, Any], name: str) -> dict[str, Any]:
        """Adapt the architecture of a checkpoint so that the method can continue training it.

        Args:
            model: Keywords of the checkpoint's architecture.
            name: Name of the checkpoint, for error messages.

        Returns:
            Keywords of the architecture to train.
        """
        return dict(model)

    def go_on(self, new: Collection[str], *, alone: int = 0, layer_decay: float = 1.0) -> None:
        """Prepare to continue training from loaded weights; call it before `make_optimizer`.

        Args:
            new: Names of the trainable parameters that start from scratch.
            alone: Number of initial steps that train only the new parameters. The EMA of the others is paused too.
            layer_decay: Learning rate of each encoder block relative to the next one.
        """
        prefixes = self._module_prefixes()
        encoder_prefix = prefixes[self.readable]
        scales = {} if layer_decay == 1 else optimization.layer_scales(self.readable, layer_decay)
        self.continued = optimization.Continued(
            new=frozenset(new),
            alone=alone if new else 0,
            rising=self.warmup_steps,
            scales={encoder_prefix + name: scale for name, scale in scales.items()},
        )

        # While the loaded weights are frozen, only modules with new parameters update their EMA.
        new_modules = {
            average: source
            for average, source in self.follows().items()
            if any(name.startswith(prefixes[source]) for name in new)
        }
        self._new_modules_teacher = self._make_ema(new_modules)

    def heads(self) -> dict[str, Tensor]:
        """Return the trained tensors that `export` leaves out, by their names in `network`."""
        excluded = (*self.encoder_names(), *getattr(self.network, "of_the_run", ()))
        return {name: value for name, value in self.network.state_dict().items() if not name.startswith(excluded)}

    def encoder_names(self) -> tuple[str, ...]:
        """Return the state dict prefix of the exported module, followed by the prefixes of its EMA copies."""
        prefixes = self._module_prefixes()
        encoder_prefix = prefixes[self.readable]
        ema_prefixes = [
            prefixes[average]
            for average, source in self.follows().items()
            if encoder_prefix.startswith(prefixes[source])
        ]
        return encoder_prefix, *ema_prefixes

    def _module_prefixes(self) -> dict[nn.Module, str]:
        """Map each submodule of the network to the prefix of its keys in the state dict."""
        return {module: f"{name}." for name, module in self.network.named_modules()}

    # The optimizer step, in the order of the engine's calls

    def make_optimizer(self) -> Optimizer:
        """Return the optimizer, with named parameter groups."""
        groups = optimization.parameter_groups(self.network, self.continued)
        optimizer = self.numbers.make_optimizer(groups, self.peak_learning_rate)
        optimizer.register_load_state_dict_pre_hook(partial(regroup_state, self.network))
        return optimizer

    def schedule(self, optimizer: Optimizer, step: int) -> dict[str, float]:
        """Set the learning rate and weight decay of a step.

        Args:
            optimizer: From `make_optimizer`.
            step: Optimizer step, from 0.

        Returns:
            The result of `values`, for the log.
        """
        values = self.values(step)
        for group in optimizer.param_groups:
            name = group["name"]
            unfreeze_factor = self.continued.share(name, step)
            group["lr"] = values["learning_rate"] * optimization.parse_lr_scale(name) * unfreeze_factor
            if optimization.MATRICES in name:
                group["weight_decay"] = self.group_decay(name, values["weight_decay"])
        return values

    def before_update(self, step: int) -> dict[str, Tensor]:
        """Clip the gradients, separately for each part ("owner") of the network, such as `student` and `dynamics`.

        Args:
            step: Optimizer step, from 0.

        Returns:
            Scalars on the device, for the log: `gradient_norm_<owner>` before clipping and, if that part is clipped,
            `gradient_clipped_<owner>`, the fraction of its tensors that were scaled down. `grad_norm` is the norm of
            all parts.
        """
        gradients_by_owner: dict[str, list[Tensor]] = {}
        for owner, _, parameter in self._owned:
            if parameter.grad is not None:
                gradients_by_owner.setdefault(owner, []).append(parameter.grad)

        clip = optimization.clip_per_tensor if self.numbers.clips == "tensor" else optimization.clip_total_norm
        metrics = {}
        for owner, gradients in gradients_by_owner.items():
            max_norm = self.numbers.clip if self.is_clipped(owner) else None
            statistics = clip(gradients, max_norm)
            metrics.update({f"gradient_{name}_{owner}": value for name, value in statistics.items()})
        if norms := [metrics[f"gradient_norm_{owner}"] for owner in gradients_by_owner]:
            metrics["grad_norm"] = torch.linalg.vector_norm(torch.stack(norms))
        return metrics

    def after_update(self, step: int) -> None:
        """Update the EMA modules, and the network's own state such as DINO's centre, after an optimizer step.

        Args:
            step: Optimizer step, from 0.
        """
        if self.teacher.averages:
            teacher = self._new_modules_teacher if self.continued.is_frozen(step) else self.teacher
            teacher.update(self.values(step)["momentum"])
        if hasattr(self.network, "after_update"):
            self.network.after_update()

    def after_rejection(self, step: int) -> None:
        """Discard the state accumulated during a step that was skipped because its loss or gradient was not finite.

        Args:
            step: Optimizer step, from 0.
        """
        if hasattr(self.network, "after_rejection"):
            self.network.after_rejection()

    # Hyperparameters of a step

    def values(self, step: int) -> dict[str, float]:
        """Compute the scheduled hyperparameters.

        Args:
            step: Optimizer step, from 0.

        Returns:
            `learning_rate`, `weight_decay` and, where there is a teacher, its `momentum`.
        """
        settings = self.numbers
        run_length = self.run_length
        values = {
            "learning_rate": settings.learning_rate(step, run_length, peak=self.peak_learning_rate),
            "weight_decay": settings.decay(step, run_length),
        }
        if hasattr(settings, "momentum_at"):
            values["momentum"] = settings.momentum_at(step, settings.scheduled_steps(run_length))
        return values

    def group_decay(self, group: str, scheduled: float) -> float:
        """Return the weight decay of a group of matrices. Override it to exempt a group from the schedule.

        Args:
            group: Name of the parameter group.
            scheduled: Weight decay according to the schedule.

        Returns:
            The weight decay to use.
        """
        return scheduled

    def is_clipped(self, owner: str) -> bool:
        """Return whether gradients are clipped. Override it to exempt a part of the network.

        Args:
            owner: Name of a part of the network.

        Returns:
            Whether that part's gradients are clipped.
        """
        return True


class HubMethod(Method):
    """Base class of methods that train a `MidwayNetwork` as `network.model`, which is probed and exported."""

    @property
    def readable(self) -> PreTrainedModel:
        return self.network.model

    def export(self) -> MidwayNetwork:
        """Return the trained network, in eval mode, on the CPU in fp32, without the method's heads and drop path."""
        return copy_for_export(self.network.model)


def hub_network(
    model: Architecture, method: str, *, target_network: str, dynamics: bool = False, drop_path: float = 0.0
) -> MidwayConfig:
    """Make the configuration of the `MidwayNetwork` that a method trains.

    Args:
        model: Architecture, or keywords for it.
        method: Name of the method, for error messages.
        target_network: `ema` if the method has an EMA teacher, `shared` if it has a single encoder.
        dynamics: Whether the method trains dynamics.
        drop_path: Stochastic depth of the student's last block.

    Returns:
        The architecture with these choices applied.

    Raises:
        ValueError: The architecture conflicts with `target_network` or `dynamics`, or is given as keywords that include
            `drop_path_rate`.
    """
    keywords = model.to_dict() if isinstance(model, MidwayConfig) else dict(model)
    if keywords.get("target_network", target_network) != target_network:
        reason = "the target is encoded by a moving average" if target_network == "ema" else "it uses a single encoder"
        raise ValueError(
            f"method {method} needs target_network {target_network!r}, got {keywords['target_network']!r}: {reason}"
        )
    if not isinstance(model, MidwayConfig) and "drop_path_rate" in keywords:
        raise ValueError("model.drop_path_rate is set by the method: use method.drop_path instead")
    if dynamics and not keywords.get("dynamics", True):
        raise ValueError(
            f"method {method} trains dynamics, but model.dynamics is false; set it to true, or use the method dino"
        )

    overrides = {"dynamics": dynamics, "drop_path_rate": drop_path, "target_network": target_network}
    return MidwayConfig(**{**keywords, **overrides})


def copy_for_export(trained: MidwayNetwork) -> MidwayNetwork:
    """Copy a trained network for export.

    Args:
        trained: On any device.

    Returns:
        The copy, in eval mode, on the CPU in float32, without drop path.
    """
    config = MidwayConfig.from_dict({**trained.config.to_dict(), "drop_path_rate": 0.0})
    encoder = None
    if config.encoder is not None:  # copied, since its source may be slow to load or no longer reachable
        encoder = copy.deepcopy(trained.student).to("cpu", torch.float32).requires_grad_(False)
    exported = MidwayNetwork(config, encoder)
    exported.load_state_dict(trained.state_dict())
    return exported.eval()


BASELINES = "midway_hub.training.methods.baselines"


_methods: dict[str, type[Method]] = {}  # those that have been imported


def all_methods() -> dict[str, type[Method]]:
    """Return the registered methods by name, including those of plugins. This imports the baselines."""
    import_module(BASELINES)
    return _methods


def find_method(name: object) -> type[Method] | None:
    """Return the method of a name, or None. The baselines are imported only if it is not among the others."""
    return (_methods.get(name) or all_methods().get(name)) if isinstance(name, str) else None


def register[M: type[Method]](method: M) -> M:
    """Register a method under its `name`; a class decorator.

    Args:
        method: A subclass of `Method`.

    Returns:
        The same class.

    Raises:
        ValueError: The name is taken, or differs from the default `name` of its settings.
    """
    # The same class may be registered again, as happens when its module is reloaded.
    # A plugin must not take the name of a baseline that has not been imported yet.
    is_builtin = method.__module__.startswith(__name__.rpartition(".")[0])
    existing = (_methods if is_builtin else all_methods()).get(method.name, method)
    if (existing.__module__, existing.__qualname__) != (method.__module__, method.__qualname__):
        raise ValueError(
            f"a method named {method.name!r} is already registered ({existing.__module__}.{existing.__qualname__}); "
            "choose another name"
        )

    default_name = method.settings.model_fields["name"].default
    if default_name != method.name:
        raise ValueError(
            f"the settings of method {method.name} have the default name {default_name!r}; change it to {method.name!r}"
        )

    # A field that is redeclared only to change its default inherits the description from the nearest base class.
    bases = [base.model_fields for base in method.settings.__mro__[1:] if issubclass(base, optimization.MethodSettings)]
    for name, field in method.settings.model_fields.items():
        descriptions = [fields[name].description for fields in bases if name in fields]
        field.description = field.description or next(filter(None, descriptions), None)

    _methods[method.name] = method
    return method


def method_class(name: object) -> type[Method]:
    """Look up a registered method.

    Args:
        name: Its name, such as `midway`.

    Returns:
        Its class.

    Raises:
        ValueError: The method is unknown; the message lists the registered ones.
    """
    if method := find_method(name):
        return method
    close_matches = difflib.get_close_matches(str(name), all_methods(), n=2)
    hint = f"did you mean {' or '.join(close_matches)}? Available methods" if close_matches else "methods"
    raise ValueError(f"unknown method {name!r}; {hint}: {', '.join(sorted(all_methods()))}")


def make_method(
    name: str,
    settings: optimization.MethodSettings | Mapping[str, Any] | None,
    model: Architecture,
    run_length: RunLength,
    compat: Oddities | None = None,
    *,
    views: Views | None = None,
    lr_batch_size: int | None = None,
) -> Method:
    """Build a registered method with new weights.

    Args:
        name: Its name, such as `midway`.
        settings: The method's hyperparameters: an instance of the class attribute `settings`, or keywords for one.
        model: Architecture, or keywords for it.
        run_length: Steps and batch size of the run, which the schedules follow.
        compat: Quirks of the released code to reproduce; default: none.
        views: The `views` section, on which some networks depend; default: the method's own.
        lr_batch_size: Samples per step that the learning rate is scaled by; default: the run's batch size.

    Returns:
        The method.

    Raises:
        ValueError: There is no such method, or the settings or architecture do not suit it.
    """
    return method_class(name)(settings, model, run_length, compat, views=views, lr_batch_size=lr_batch_size)
