"""Settings: typed, frozen sections of a configuration, what their annotations admit, and keys of earlier releases."""

from __future__ import annotations

import difflib
import inspect
import logging
import types
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import cache, cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from pydantic import (
    BaseModel,
    ConfigDict,
    GetCoreSchemaHandler,
    ValidationInfo,
    create_model,
    field_validator,
    model_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import core_schema

STORED = {"stored": True}  # context of validation for values that an earlier release may have stored; see `Settings`

RENAMED = {
    "centre_momentum": "center_momentum",
    "dense_colour": "dense_color",
    "grid_ends_at_centres": "grid_ends_at_centers",
    "licence": "license",
    "neighbours": "neighbors",
    "optimisation": "optimization",
    "recolour": "recolor",
    "solarise": "solarize",
}
"""Keys as earlier releases spelled them: they are read as those of today, with a note."""
_OLD_NAMES = {new: old for old, new in RENAMED.items()}

_log = logging.getLogger("midway_hub")


class Settings(BaseModel):
    """A section of the configuration. Each room defines its own beside the code that reads it.

    Numbers are finite, a truth value is not a number, and `~` at the start of a path is the home folder.

    A new field whose default changes results declares what the code did before there was one, so that an interrupted
    run resumes as it began: `key: T = Field(new, json_schema_extra={"before": old})`. Values without the key get `old`
    where they are validated in the context `STORED`, and `new` elsewhere.
    """

    model_config = ConfigDict(
        extra="forbid", frozen=True, use_attribute_docstrings=True, validate_default=True, allow_inf_nan=False
    )

    @model_validator(mode="before")
    @classmethod
    def _with_known_keys(cls, values: Any, info: ValidationInfo) -> Any:
        if not isinstance(values, Mapping):
            return values
        newer = cls._before_there_were_keys() if info.context == STORED else {}
        return newer | as_known(values, cls.model_fields)

    @classmethod
    def _before_there_were_keys(cls) -> dict[str, Any]:
        """Return what to read where keys are missing; a section that is newer has such keys itself."""
        found = {}
        for name, field in cls.model_fields.items():
            if "before" in extra(field):
                found[name] = extra(field)["before"]
            elif isinstance(field.default, Settings):
                found[name] = field.default.model_dump(exclude_unset=True)
        return found

    @field_validator("*", mode="before")
    @classmethod
    def _is_of_its_kind(cls, value: Any, info: ValidationInfo) -> Any:
        annotation = cls.model_fields[info.field_name or ""].annotation
        if _holds_truth(value) and is_number(annotation):
            raise ValueError("expected a number, not a boolean")
        if isinstance(value, str) and not value.strip() and is_path(annotation):
            raise ValueError("the path is empty; use . for the current folder")
        return value

    @field_validator("*", mode="after")
    @classmethod
    def _from_home(cls, value: Any) -> Any:
        return _expanded(value)

    @classmethod
    def variant(cls, section: str, values: Mapping[str, Any]) -> type[Settings] | None:
        """Return the class that a section has in these values, where they decide it; None: its annotation tells."""
        return None


def extra(field: FieldInfo) -> dict[str, Any]:
    """Return what a field declares besides type and default."""
    return field.json_schema_extra if isinstance(field.json_schema_extra, dict) else {}


def from_home(path: Path) -> Path:
    """Return a path with its `~` or `~NAME` replaced by that home folder; a ValueError says that there is none."""
    try:
        return path.expanduser()
    except RuntimeError:
        raise ValueError(f"cannot expand ~ in {path}: no such user; give the full path") from None


def _expanded(value: Any) -> Any:
    if isinstance(value, Path):
        return from_home(value)
    if type(value) is dict:
        return {key: _expanded(inner) for key, inner in value.items()}
    return type(value)(map(_expanded, value)) if type(value) in (list, tuple) else value


def _holds_truth(value: Any) -> bool:
    return isinstance(value, bool) or (isinstance(value, list | tuple) and any(map(_holds_truth, value)))


def did_you_mean(key: str, known: Iterable[str], *, prefix: Sequence[str] = ()) -> str:
    """Return the end of an error about an unknown name: close ones, or all that there are."""
    known = list(known)
    close = difflib.get_close_matches(key, known, n=2)
    if close:
        return "; did you mean " + " or ".join(repr(".".join([*prefix, name])) for name in close) + "?"
    return f"; choose from: {', '.join(known)}"


# Quirks of released code, each a switch: on where weights were made so, else off.


class Oddities(Settings):
    """The `compat` section: what loop and data of a released recipe do otherwise. A method adds its own."""

    sampler_repeats_order: bool = False
    """The sampler is not reseeded per epoch, so files come in the same order in every pass."""

    lr_counts_repeats: bool = False
    """The learning rate is scaled as if five pairs were sampled per video, even when only one is."""

    epochs_advance_by_repeats: bool = False
    """The epoch counter advances by `data.pairs_per_visit` after each pass over the files. This affects the logged
    epoch and when the last layer is unfrozen; schedules still follow the step.
    """

    same_seed_on_every_rank: bool = False
    """All processes use the same random seed for frame sampling, augmentation and drop path."""

    def switched_on(self) -> list[str]:
        return [name for name in type(self).model_fields if getattr(self, name)]


class Compat(Oddities):
    """What the released code of Midway and its two-frame DINO does. Weights that the authors released were made so."""

    teacher_momentum_over_samples: bool = False
    """The teacher momentum schedule has one entry per sample but is indexed by step, so it barely leaves its initial
    value.
    """

    weight_decay_first_group_only: bool = False
    """The weight decay schedule applies only to the student's weight matrices; the dynamics keep AdamW's default of
    0.01.
    """

    warmup_ends_at_peak: bool = False
    """A warm-up of W steps includes both end points: the learning rate rises by 1/(W - 1) of the peak per step and
    reaches the peak one step before the cosine starts.
    """

    clip_student_only: bool = False
    """Gradients of the encoder and head are clipped per tensor; those of the dynamics are not clipped."""


# Keys as they were spelled before


def respelled(values: Any) -> Any:
    """Return plain data whose keys are spelled as they are now, at every depth."""
    if isinstance(values, Mapping):
        return {spelled(key): respelled(value) for key, value in values.items() if not _twice(key, values)}
    return [respelled(value) for value in values] if isinstance(values, list) else values


def spelled(key: str) -> str:
    """Return how a key is spelled now."""
    if key in RENAMED:
        _note(key)
    return RENAMED.get(key, key)


def as_known(values: Mapping[str, Any], known: Collection[str]) -> dict[str, Any]:
    """Return a section's values by the keys that it knows: one from outside may know an old spelling alone."""

    def name(key: str) -> str:
        return next((other for other in (key, RENAMED.get(key, key), _OLD_NAMES.get(key, key)) if other in known), key)

    return {name(key): value for key, value in values.items() if not _twice(key, values)}


def _twice(key: str, values: Mapping[str, Any]) -> bool:
    return key in RENAMED and RENAMED[key] in values


@cache
def _note(old: str) -> None:
    _log.warning("the key %s has been renamed to %s; the old name still works", old, RENAMED[old])


# What a type annotation admits


def arms(annotation: Any) -> tuple[Any, ...]:
    """Return the members of a union, without None; of any other annotation that alone."""
    if get_origin(annotation) is Annotated:
        return arms(get_args(annotation)[0])
    if get_origin(annotation) in (Union, types.UnionType):
        return tuple(inner for arm in get_args(annotation) for inner in arms(arm))
    return () if annotation is types.NoneType or annotation is None else (annotation,)


def is_section(arm: Any) -> bool:
    return isinstance(arm, type) and issubclass(arm, BaseModel)


def is_text(annotation: Any) -> bool:
    """Return whether values are text and nothing else: a string, a path, or one of some words."""
    found, kinds = arms(annotation), set(_leaves(annotation))
    single = all(get_origin(arm) in (None, Literal) for arm in found)
    return bool(found) and single and all(isinstance(kind, type) and issubclass(kind, str | Path) for kind in kinds)


def is_path(annotation: Any) -> bool:
    return any(isinstance(arm, type) and issubclass(arm, Path) for arm in arms(annotation))


def is_optional(annotation: Any) -> bool:
    if get_origin(annotation) in (Annotated, Union, types.UnionType):
        return any(map(is_optional, get_args(annotation)))
    return annotation is types.NoneType


def is_number(annotation: Any) -> bool:
    """Return whether values, or those in a list of them, are numbers and never truth values."""
    kinds = set(_leaves(annotation))
    return bool(kinds & {int, float}) and not kinds & {bool, Any, object}


def _leaves(annotation: Any) -> Iterator[Any]:
    for arm in arms(annotation):
        if get_origin(arm) is Literal:
            yield from map(type, get_args(arm))
        elif get_origin(arm) is None:
            yield arm
        else:
            for inner in get_args(arm):
                yield from _leaves(inner)


class KeywordsOf:
    """Beside `dict[str, Any]` in an annotation: keyword arguments of a class, typed as its own annotations say.

    They are for one of several `target` classes where `check`, called with the typed keywords, tells which; it raises a
    ValueError where they do not go together. `called` is what errors call them, and `without` names keywords that are
    decided elsewhere, and where.
    """

    def __init__(
        self,
        target: type | tuple[type, ...],
        called: str,
        *,
        without: Mapping[str, str] | None = None,
        check: Callable[..., object] | None = None,
    ) -> None:
        self._targets = target if isinstance(target, tuple) else (target,)
        self._called, self._without, self._check = called, without or {}, check or self._targets[0]

    @cached_property
    def section(self) -> type[Settings]:
        """Settings with a field for each keyword."""
        first = self._targets[0]
        if issubclass(first, Settings):
            return first
        fields: dict[str, Any] = {}
        for target in reversed(self._targets):
            hints = get_type_hints(target.__init__)  # type: ignore[misc]  # of this class, no subclass
            for name, parameter in inspect.signature(target).parameters.items():
                if parameter.kind is not inspect.Parameter.VAR_KEYWORD and name not in self._without:
                    fields[name] = (hints[name], parameter.default)
        return create_model(first.__name__, __base__=Settings, **fields)

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        typed = core_schema.no_info_before_validator_function(self._known, handler.generate_schema(self.section))
        return core_schema.no_info_after_validator_function(
            self._given, typed, serialization=core_schema.plain_serializer_function_ser_schema(lambda value: value)
        )

    def _known(self, values: Any) -> Any:
        if isinstance(values, Mapping):
            for key in [key for key in values if key in self._without]:
                raise ValueError(f"remove {key} from the {self._called} section: {self._without[key]}")
        return values

    def _given(self, section: BaseModel) -> dict[str, Any]:
        keywords = {
            name: getattr(section, name) for name in type(section).model_fields if name in section.model_fields_set
        }
        self._check(**keywords)
        return keywords


def keywords_in(field: FieldInfo) -> KeywordsOf | None:
    """Return what says that a field holds keywords, if something does."""
    return next((mark for mark in field.metadata if isinstance(mark, KeywordsOf)), None)


# What lies at a dotted key


def type_at(root: Any, path: Sequence[str], values: Any) -> Any:
    """Return the annotation at a dotted key below `root`, or None; plain `values` of the root choose variants."""
    for name in path:
        root = _inner(root, name, values)
    return root


def section_at(root: type[BaseModel], path: Sequence[str], values: Any) -> type[BaseModel]:
    """Return the class of settings that a dotted key leads to, or the last one on the way."""
    for end in range(len(path), -1, -1):
        for arm in filter(is_section, arms(type_at(root, path[:end], values))):
            return arm
    return root


def _inner(annotation: Any, name: str, values: Any) -> Any:
    for arm in arms(annotation):
        if is_section(arm):
            if issubclass(arm, Settings) and (variant := arm.variant(name, values)):
                return variant
            if name in arm.model_fields:
                keywords = keywords_in(arm.model_fields[name])
                return keywords.section if keywords else arm.model_fields[name].annotation
        elif get_origin(arm) is dict:
            return get_args(arm)[1]
    return None
