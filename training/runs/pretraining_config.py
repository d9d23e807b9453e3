"""Configuration of a pretraining run, and the plan derived from it."""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import Field, SerializeAsAny, ValidationInfo, field_validator, model_validator

from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.conv import ConvConfig
from midway_hub.training.configuration.settings import Oddities, Settings
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.data.loader import ReplaySettings
from midway_hub.training.data.needs import Needs, Views
from midway_hub.training.data.settings import DataSettings
from midway_hub.training.data.views.draw import ViewSettings
from midway_hub.training.engine.protocol import DATA_SIZE, Derived, Plan, RunLength, share_of_step
from midway_hub.training.evaluation.probes.scenes import ProbeSettings
from midway_hub.training.methods import Method, MethodSettings, method_class
from midway_hub.training.methods.base import all_methods, find_method
from midway_hub.training.migrations import upgrade_recipe
from midway_hub.training.recipes.configuration import Configuration, load_configuration, validate
from midway_hub.training.tasks.base import MANAGED_MODEL_KEYS, ContinuedSettings, ModelKeywords

RELEASED_REPEATS = 5  # pairs per video that the released recipe always assumes when it scales the learning rate

MethodArchitecture = Annotated[
    dict[str, Any],
    ModelKeywords((MidwayConfig, ConvConfig), "model", without=MANAGED_MODEL_KEYS, check=lambda **keywords: None),
]
"""Keyword arguments of `MidwayConfig` or `ConvConfig` that no other setting determines; the method checks them."""


class FeatureCacheSettings(Settings):
    """Which frames of the videos are encoded before training, and which of them are held out."""

    fps: float | None = Field(None, gt=0, allow_inf_nan=False)
    """Frames to cache per second of video; null: all."""

    max_frames: int | None = Field(None, ge=32)
    """Frames to cache at most, in equal shares for the videos that are long enough. One takes 0.6 MB for a ViT-S."""

    held_out: float = Field(0.0, ge=0, le=0.5)
    """Fraction at the end of every video that is not trained on; of videos that are too short for that, this fraction
    is held out whole. The run reports the prediction error there, before and after training.
    """


class FrameCacheSettings(Settings):
    """Which frames of the videos are decoded before training, and at which size."""

    short_side: int = Field(128, ge=16)
    """Larger frames are reduced to this many pixels."""

    fps: float | None = Field(5, gt=0, allow_inf_nan=False)
    """Frames to cache per second of video; null: all."""

    max_frames: int | None = Field(12_000, ge=32)
    """Frames to cache at most, from all over the videos. One takes 90 kB of disk at 128 pixels."""

    flow: bool = False
    """Keep the flow that the method needs in the run directory, unless `data.flow.cache` names another folder."""


class ValidationSettings(Settings):
    """How a run checks that it is learning: by its prediction, feature spread, transfer of motion and linear probe."""

    every_steps: int = Field(0, ge=0)
    """Validate before the first step, every this many steps, and after the last. With 0, or in a shorter run, only
    held-out footage is measured, at the start and at the end.
    """

    held_out: float = Field(0.0, ge=0, le=0.5)
    """For `data.source=videos`: the fraction at the end of about 32 videos to validate on instead of training on it. Of
    the videos that are too short to split, this fraction is held out whole. With 0, and with other sources, the run
    validates on synthetic scenes. A run with `feature_cache` uses `feature_cache.held_out` instead.
    """

    labels: Path | None = None
    """Folder of labelled images, as for `segment --examples`, in `train/` and `val/`, or that of BDD100K. The linear
    probe of `compare` scores the encoder on them before the first step, after the last, and in between: up to four
    times, or about every 5,000 steps of a longer run.
    """


class RunConfig(Configuration):
    """Configuration of a pretraining run. An epoch is one pass over the pairs."""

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

    feature_cache: FeatureCacheSettings | None = None
    """For a frozen encoder, on videos or frames: cache the features in the run directory, and train on them."""

    frame_cache: FrameCacheSettings | None = None
    """For a small network, on videos or frames: decode them once, into the run directory."""

    replay: ReplaySettings = ReplaySettings()
    """Earlier data to mix into each batch, to reduce forgetting."""

    views: SerializeAsAny[Views] = Field(default_factory=dict, validate_default=True)  # type: ignore[arg-type]
    """Crops and colour augmentation; the keys depend on the method."""

    validation: ValidationSettings = ValidationSettings()
    """Checks that the run is learning."""

    probes: ProbeSettings = ProbeSettings()
    """Further evaluation during training."""

    compat: SerializeAsAny[Oddities] = Field(default_factory=dict, validate_default=True)  # type: ignore[arg-type]
    """Switches that reproduce quirks of the method's released code."""

    @field_validator("method", mode="before")
    @classmethod
    def _parse_method(cls, value: Any) -> Any:
        if not isinstance(value, Mapping):
            return value
        name = value.get("name")
        if find_method(name) is None:
            raise ValueError(f"unknown method.name {name!r}; choose from: {', '.join(sorted(all_methods()))}")
        return method_class(name).settings.model_validate(value)

    @field_validator("model")
    @classmethod
    def _check_model(cls, value: dict[str, Any], info: ValidationInfo) -> dict[str, Any]:
        method = info.data.get("method")
        start = info.data.get("start")

        # An invalid section is reported on its own. With `start.weights`, the check waits for their architecture.
        if method is not None and start is not None and start.weights is None:
            method_class(method.name).check_architecture(value)
        return value

    @field_validator("views", "compat", mode="before")
    @classmethod
    def _parse_method_section(cls, value: Any, info: ValidationInfo) -> Any:
        method = info.data.get("method")
        if method is None:  # it is invalid, which is reported on its own; the keys of these sections depend on it
            return Oddities() if info.field_name == "compat" else ViewSettings()
        if not isinstance(value, Mapping):
            return value
        method_type = method_class(method.name)
        section = method_type.views if info.field_name == "views" else method_type.oddities
        return section.model_validate(value)

    @model_validator(mode="after")
    def _check_feature_cache(self) -> Self:
        if self.feature_cache is not None and self.frame_cache is not None:
            raise ValueError("a run cannot have both frame_cache and feature_cache; set frame_cache=null")
        if self.feature_cache is not None and self.replay.share:
            raise ValueError(
                f"feature_cache allows no replay, got replay.share={self.replay.share:g}; set feature_cache=null"
            )
        for key in ("feature_cache", "frame_cache"):
            if getattr(self, key) is None:
                continue
            if self.data.source not in ("videos", "frames"):
                raise ValueError(f"{key} needs videos or frames, got data.source={self.data.source}; set {key}=null")
            if self.data.every_pair:
                raise ValueError(f"{key} samples its own pairs, but data.every_pair is set; set {key}=null")
        return self

    @property
    def method_class(self) -> type[Method]:
        return method_class(self.method.name)

    @property
    def needs(self) -> Needs:
        return self.method_class.needs_of(self.views, self.compat)

    @classmethod
    def variant(cls, section: str, values: Mapping[str, Any]) -> type[Settings] | None:
        """Return a section's settings class for the method named in `values`; None if the method does not decide it."""
        method_values = values.get("method")
        method = find_method(method_values.get("name", "")) if isinstance(method_values, Mapping) else None
        if method is None:
            return None
        return {"method": method.settings, "views": method.views, "compat": method.oddities}.get(section)


def load_config(recipe: str | Path, overrides: Sequence[str] = ()) -> RunConfig:
    """Read a pretraining recipe, by name or path (a saved `config.yaml` too), and apply `section.key=value`.

    Raises:
        ConfigError: An unknown or mistyped key, a wrong type or an invalid value; the message lists all of them.
    """
    return load_configuration(RunConfig, recipe, overrides, kind="pretrain")


def parse_config(values: Mapping[str, Any]) -> RunConfig:
    """Validate the configuration of a new run, given as plain values."""
    return validate(RunConfig, upgrade_recipe(values))


def make_plan(config: RunConfig, *, items: int, world_size: int) -> Plan:
    """Compute the run length and batch sizes of a pretraining run.

    Args:
        config: The run's configuration.
        items: Number of files, decoded pairs or synthetic scenes in the data source.
        world_size: Number of processes.

    Raises:
        ConfigError: The visits of a step cannot be divided among processes and micro-batches.
    """
    data = config.data
    compat = config.compat
    accumulate = config.engine.accumulate

    # Divide a step's visits (opened videos) among the micro-batches, and between new and replayed data
    visits_per_micro_batch = share_of_step(
        data.visits_per_step, "data.visits_per_step", world_size=world_size, accumulate=accumulate
    )
    try:
        replayed_visits = config.replay.visits(visits_per_micro_batch) * world_size * accumulate
    except ValueError as error:
        raise ConfigError(str(error)) from None

    # Only new pairs count towards an epoch
    batch_size = data.visits_per_step * data.pairs_per_visit
    new_visits = data.visits_per_step - replayed_visits
    pairs_per_epoch = data.epoch_pairs or items
    if compat.epochs_of_full_batches:  # a pass is `pairs_per_visit` epochs, so an epoch may end within a step
        steps_per_epoch = max(1, pairs_per_epoch // new_visits / data.pairs_per_visit)
    else:
        steps_per_epoch = max(1, round(pairs_per_epoch / (new_visits * data.pairs_per_visit)))
    run_length = RunLength(
        steps=config.total_steps(steps_per_epoch),
        steps_per_epoch=steps_per_epoch,
        batch_size=batch_size,
        visits_per_step=data.visits_per_step,
        epoch_stride=data.pairs_per_visit if compat.epochs_advance_by_repeats else 1,
    )

    lr_batch_size = data.visits_per_step * RELEASED_REPEATS if compat.lr_counts_repeats else batch_size
    plan = Plan(
        run_length=run_length,
        lr_batch_size=lr_batch_size,
        peak_lr=config.method.peak_learning_rate(lr_batch_size),
        warmup_steps=config.method.warmup_steps(run_length),
        visits_per_micro_batch=visits_per_micro_batch,
        derived=(),
        replayed_visits=replayed_visits,
    )
    return replace(plan, derived=tuple(_explain_plan(config, plan, items, world_size)))


def _explain_plan(config: RunConfig, plan: Plan, items: int, world_size: int) -> Iterator[Derived]:
    """Yield the plan's values for display, each with the reason for it."""
    data = config.data
    method = config.method
    unit = config.method_class.unit
    run_length = plan.run_length
    visits = data.visits_per_step
    new_visits = visits - plan.replayed_visits
    pairs_per_visit = data.pairs_per_visit
    pairs_per_epoch = data.epoch_pairs or items
    exact = run_length.steps_per_epoch
    steps_per_epoch = int(exact) if exact.is_integer() else round(exact, 2)

    # Batch size
    yield Derived("processes", world_size, "as launched")
    yield Derived(f"items {DATA_SIZE}", items, f"data.source={data.source}")
    if data.source == "frames" and data.frame_times is None:
        yield Derived("frames per second", data.frame_rate, "data.frame_rate")
    divisor = f"({world_size} processes x {config.engine.accumulate} micro-batches)"
    reason = f"{visits} videos per step (data.visits_per_step) / {divisor}"
    yield Derived("visits per micro-batch", plan.visits_per_micro_batch, reason)
    reason = f"{visits} videos x {pairs_per_visit} {unit} (data.pairs_per_visit)"
    yield Derived(f"{unit} per step", run_length.batch_size, reason)
    if plan.replayed_visits:
        reason = (
            f"replay.share={config.replay.share:g} of each micro-batch, rounded to whole videos, from "
            f"{config.replay.source}"
        )
        yield Derived(f"of these {unit} replayed", plan.replayed_visits * pairs_per_visit, reason)

    # Run length
    reason = "data.epoch_pairs" if data.epoch_pairs else "one per item in the dataset"
    yield Derived(f"{unit} per epoch", pairs_per_epoch, reason)
    reason = f"{pairs_per_epoch} {unit} / {new_visits * pairs_per_visit}, rounded, at least 1"
    if config.compat.epochs_of_full_batches:
        reason = f"{pairs_per_epoch // new_visits} full batches per pass / {pairs_per_visit}, at least 1"
    yield Derived("steps per epoch", steps_per_epoch, reason)
    yield Derived("steps", run_length.steps, config.told_steps(steps_per_epoch))
    passes = round(run_length.steps * new_visits / max(1, items), 2)
    yield Derived("passes over the data", passes, f"{run_length.steps} steps x {new_visits} videos / {items} items")
    yield Derived(f"{unit} seen", run_length.steps * run_length.batch_size, f"steps x {unit} per step")

    # Learning rate
    reason = method.explained_learning_rate(plan.lr_batch_size)
    if config.compat.lr_counts_repeats:
        reason += " (compat.lr_counts_repeats)"
    yield Derived("peak learning rate", plan.peak_lr, reason)
    reason = f"method.warmup_epochs {method.warmup_epochs} x {steps_per_epoch} steps, capped at the run length"
    yield Derived("warm-up steps", plan.warmup_steps, reason)

    # Quirks of the released code
    if run_length.epoch_stride > 1:
        reason = "compat.epochs_advance_by_repeats: once per pass"
        yield Derived("epoch counter", f"moves by {run_length.epoch_stride}", reason)
    yield Derived("compat switches on", ", ".join(config.compat.switched_on()) or "none", "compat.*")
