"""The configuration of a pretraining run, and every number that follows from it, with its reason."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field, SerializeAsAny, ValidationInfo, field_validator

from midway_hub.config import MidwayConfig
from midway_hub.models.encoders.conv import ConvConfig
from midway_hub.training.configuration.settings import KeywordsOf, Oddities, Settings
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.loader import ReplaySettings
from midway_hub.training.data.needs import Needs, Views
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.engine.protocol import Derived, Plan, RunLength, share_of_step
from midway_hub.training.evaluation.pretraining import ProbeSettings
from midway_hub.training.methods import METHODS, Method, MethodSettings, method_class
from midway_hub.training.recipes.configuration import Configuration, read_values, validate
from midway_hub.training.tasks.base import DECIDED, ContinuedSettings, StartSettings

RELEASED_REPEATS = 5  # pairs per opened video that the released recipe's learning rate always counts

MethodArchitecture = Annotated[
    dict[str, Any], KeywordsOf((MidwayConfig, ConvConfig), "model", without=DECIDED, check=lambda **keywords: None)
]
"""Keyword arguments of `MidwayConfig` or `ConvConfig`, but for what a run decides elsewhere; the method checks them."""


class RunConfig(Configuration):
    """Everything that decides what a pretraining run does. An epoch is a pass over the pairs."""

    method: SerializeAsAny[MethodSettings]
    """Pretraining method: its `name` and hyperparameters."""

    start: ContinuedSettings = ContinuedSettings()
    """Optional checkpoint to continue pretraining from."""

    model: MethodArchitecture = Field(default_factory=dict)
    """Architecture: keyword arguments of `MidwayConfig`, or `timm` (a model name) and `output_stride` for methods with
    a convolutional encoder. With `start.weights`, the checkpoint's architecture is used.
    """

    data: DataSettings = DataSettings()
    """Source and sampling of frame pairs."""

    replay: ReplaySettings = ReplaySettings()
    """Earlier data to mix into each batch, to reduce forgetting."""

    views: SerializeAsAny[Views] = Field(default_factory=dict, validate_default=True)  # type: ignore[arg-type]
    """Crops and colour augmentation; the keys depend on the method."""

    probes: ProbeSettings = ProbeSettings()
    """Evaluation during training."""

    compat: SerializeAsAny[Oddities] = Field(default_factory=dict, validate_default=True)  # type: ignore[arg-type]
    """Switches that reproduce quirks of the method's released code."""

    @field_validator("method", mode="before")
    @classmethod
    def _method_by_name(cls, value: Any, info: ValidationInfo) -> Any:
        if not isinstance(value, Mapping):
            return value
        name = value.get("name")
        if name not in METHODS:
            raise ValueError(f"unknown method.name {name!r}; choose from: {', '.join(sorted(METHODS))}")
        return METHODS[name].settings.model_validate(value, context=info.context)

    @field_validator("model")
    @classmethod
    def _suits_the_method(cls, value: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        method, start = info.data.get("method"), info.data.get("start")
        if method is not None and (start is None or start.weights is None):  # else the checkpoint's numbers count, too
            METHODS[method.name].check_architecture(value)
        return value

    @field_validator("views", "compat", mode="before")
    @classmethod
    def _section_of_the_method(cls, value: Any, info: ValidationInfo) -> Any:
        method = info.data.get("method")
        if method is None or not isinstance(value, Mapping):  # the method's own error is enough
            return value
        chosen = METHODS[method.name]
        section = chosen.views if info.field_name == "views" else chosen.oddities
        return section.model_validate(value, context=info.context)

    @property
    def method_class(self) -> type[Method]:
        return method_class(self.method.name)

    @property
    def needs(self) -> Needs:
        return self.method_class.needs_of(self.views, self.compat)

    @classmethod
    def variant(cls, section: str, values: Mapping[str, Any]) -> type[Settings] | None:
        """Return the settings that a section has with the method that the values name."""
        named = values.get("method")
        method = METHODS.get(named.get("name", "")) if isinstance(named, Mapping) else None
        if method is None:
            return None
        return {"method": method.settings, "views": method.views, "compat": method.oddities}.get(section)


def load_config(recipe: str | Path, overrides: Sequence[str] = ()) -> RunConfig:
    """Read a pretraining recipe, by name or path (a saved `config.yaml` too), and apply `section.key=value`.

    Raises:
        ConfigError: An unknown or mistyped key, a wrong type or an impossible number; all of them are listed.
    """
    return validate(RunConfig, read_values(recipe, overrides, kind="pretrain", root=RunConfig))


def parse_config(values: Mapping[str, Any]) -> RunConfig:
    return validate(RunConfig, values, stored=True)


def make_plan(config: RunConfig, *, items: int, world_size: int) -> Plan:
    """Work out steps, epochs, batch and learning rate for a source of so many files, decoded pairs or synthetic scenes.

    Raises:
        ConfigError: The visits of a step cannot be divided among processes and micro-batches.
    """
    data, compat, accumulate = config.data, config.compat, config.engine.accumulate
    share = share_of_step(data.visits_per_step, "data.visits_per_step", world_size=world_size, accumulate=accumulate)
    try:
        replayed = config.replay.visits(share) * world_size * accumulate
    except ValueError as error:
        raise ConfigError(str(error)) from None
    batch = data.visits_per_step * data.pairs_per_visit
    per_epoch = max(1, round((data.epoch_pairs or items) / (batch - replayed * data.pairs_per_visit)))
    stride = data.pairs_per_visit if compat.epochs_advance_by_repeats else 1
    run_length = RunLength(config.total_steps(per_epoch), per_epoch, batch, data.visits_per_step, stride)
    lr_batch = data.visits_per_step * RELEASED_REPEATS if compat.lr_counts_repeats else batch
    plan = Plan(run_length, lr_batch, share, (), replayed)
    return replace(plan, derived=tuple(_reasons(config, plan, items, world_size)))


def _reasons(config: RunConfig, plan: Plan, items: int, world_size: int) -> Iterator[Derived]:
    data, method, unit, run_length = config.data, config.method, config.method_class.unit, plan.run_length
    visits, each, per_epoch = data.visits_per_step, data.pairs_per_visit, run_length.steps_per_epoch
    pairs, new_visits = data.epoch_pairs or items, visits - plan.replayed_visits
    yield Derived("processes", world_size, "as launched")
    yield Derived("items in the data", items, f"data.source={data.source}")
    parts = f"({world_size} processes x {config.engine.accumulate} micro-batches)"
    yield Derived(
        "visits per micro-batch",
        plan.visits_per_micro_batch,
        f"{visits} videos per step (data.visits_per_step) / {parts}",
    )
    said = f"{visits} videos x {each} {unit} (data.pairs_per_visit)"
    yield Derived(f"{unit} per step", run_length.batch_size, said)
    if plan.replayed_visits:
        said = (
            f"replay.share={config.replay.share:g} of each micro-batch, rounded to whole videos, from "
            f"{config.replay.source}"
        )
        yield Derived(f"of these {unit} replayed", plan.replayed_visits * each, said)
    yield Derived(f"{unit} per epoch", pairs, "data.epoch_pairs" if data.epoch_pairs else "one per item in the dataset")
    yield Derived("steps per epoch", per_epoch, f"{pairs} {unit} / {new_visits * each}, rounded, at least 1")
    yield Derived("steps", run_length.steps, config.told_steps(per_epoch))
    passes = round(run_length.steps * new_visits / max(1, items), 2)
    yield Derived("passes over the data", passes, f"{run_length.steps} steps x {new_visits} videos / {items} items")
    yield Derived(f"{unit} seen", run_length.steps * run_length.batch_size, f"steps x {unit} per step")
    said = method.explained_learning_rate(plan.lr_batch_size)
    said += " (compat.lr_counts_repeats)" if config.compat.lr_counts_repeats else ""
    yield Derived("peak learning rate", method.peak_learning_rate(plan.lr_batch_size), said)
    said = f"method.warmup_epochs {method.warmup_epochs} x {per_epoch} steps, capped at the run length"
    yield Derived("warm-up steps", method.warmup_steps(run_length), said)
    if run_length.epoch_stride > 1:
        said = "compat.epochs_advance_by_repeats: once per pass"
        yield Derived("epoch counter", f"moves by {run_length.epoch_stride}", said)
    yield Derived("compat switches on", ", ".join(config.compat.switched_on()) or "none", "compat.*")


def check_architecture(keywords: Mapping[str, Any]) -> None:
    """Raise a ConfigError for keywords that `MidwayConfig` does not take, or that do not work together."""
    validate(StartSettings, {"model": dict(keywords)}, "invalid architecture")
