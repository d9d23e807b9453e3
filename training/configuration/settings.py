"""The base class of configuration sections, compatibility flags, and inspection of type annotations."""

import difflib
import inspect
import re
import types
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    GetCoreSchemaHandler,
    ValidationInfo,
    ValidatorFunctionWrapHandler,
    create_model,
    field_validator,
)
from pydantic.fields import FieldInfo
from pydantic_core import core_schema

from midway_hub._utils.files.addresses import local_path


class Settings(BaseModel):
    """A typed, frozen section of a configuration. Each package defines its sections next to the code that reads them.

    Numbers must be finite, booleans are not accepted as numbers, and a leading `~` in a path is expanded.
    If a default changes results, `migrations.py` needs the earlier value, so that interrupted runs resume unchanged.
    """

    model_config = ConfigDict(
        extra="forbid", frozen=True, use_attribute_docstrings=True, validate_default=True, allow_inf_nan=False
    )

    @field_validator("*", mode="wrap")
    @classmethod
    def _check_value(cls, value: Any, validate: ValidatorFunctionWrapHandler, info: ValidationInfo) -> Any:
        """Expand `~` in paths. Reject a boolean as a number and an empty string as a path, which pydantic accepts."""
        if isinstance(value, str) and not value.strip() and is_path(cls.model_fields[info.field_name or ""].annotation):
            raise ValueError("the path is empty; use . for the current folder")
        validated = validate(value)
        if _contains_bool(value) and not _contains_bool(validated):
            raise ValueError("expected a number, not a boolean")
        return _expand_home(validated)

    @classmethod
    def variant(cls, section: str, values: Mapping[str, Any]) -> type[Settings] | None:
        """Return the class of the field `section` if it depends on `values`, or None to use the field's annotation."""
        return None


def from_home(path: Path) -> Path:
    """Expand a leading `~` or `~NAME` to the home folder.

    Raises:
        ValueError: There is no such user, or the path is an address such as `s3://bucket`.
    """
    try:
        return local_path(path)
    except RuntimeError:
        raise ValueError(f"cannot expand ~ in {path}: no such user; give the full path") from None


def _expand_home(value: Any) -> Any:
    """Expand `~` in a path, or in all paths in nested dicts, lists and tuples."""
    if isinstance(value, Path):
        return from_home(value)
    if type(value) is dict:
        return {key: _expand_home(item) for key, item in value.items()}
    return type(value)(map(_expand_home, value)) if type(value) in (list, tuple) else value


def _contains_bool(value: Any) -> bool:
    return isinstance(value, bool) or (isinstance(value, list | tuple) and any(map(_contains_bool, value)))


def did_you_mean(key: str, known: Iterable[str], *, prefix: Sequence[str] = ()) -> str:
    """Return the end of an error message about an unknown name: up to two close matches, or else all known names.

    Close matches are written as dotted keys under the sections in `prefix`.
    """
    known = list(known)
    matches = difflib.get_close_matches(key, known, n=2)
    if matches:
        return "; did you mean " + " or ".join(repr(".".join([*prefix, name])) for name in matches) + "?"
    return f"; choose from: {', '.join(known)}"


# Compatibility flags. Each reproduces a quirk of released code; it is on only to match weights trained with that quirk.


class Oddities(Settings):
    """The `compat` section: quirks of released training loops and data loading. Methods add their own in subclasses."""

    sampler_repeats_order: bool = False
    """The sampler is not reseeded per epoch, so files come in the same order in every pass."""

    lr_counts_repeats: bool = False
    """The learning rate is scaled as if five pairs were sampled per video, even when only one is."""

    epochs_advance_by_repeats: bool = False
    """The epoch counter advances by `data.pairs_per_visit` after each pass over the files. This affects the logged
    epoch and when the last layer is unfrozen; schedules still follow the step.
    """

    epochs_of_full_batches: bool = False
    """The length of an epoch follows from the full batches in a pass over the files, since the released code drops the
    last, incomplete one. All files are still read.
    """

    same_seed_on_every_rank: bool = False
    """All of the authors' processes use the same random seed for frame sampling, augmentation and drop path."""

    authors_ranks: int = Field(2, ge=1)
    """With `same_seed_on_every_rank`: the number of those processes. Each step repeats its random draws that many
    times, however many processes this run has.
    """

    @property
    def ranks_with_same_seed(self) -> int:
        """How many times each step repeats its random draws."""
        return self.authors_ranks if self.same_seed_on_every_rank else 1

    def switched_on(self) -> list[str]:
        """Return the names of the enabled flags."""
        return [name for name in type(self).model_fields if getattr(self, name) is True]


class Compat(Oddities):
    """Quirks of the released code of Midway and its two-frame DINO. The authors' weights were trained with them."""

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


# Inspecting type annotations


def union_members(annotation: Any) -> tuple[Any, ...]:
    """Return the members of a union without None and `Annotated` wrappers. Any other type is its own only member."""
    if get_origin(annotation) is Annotated:
        return union_members(get_args(annotation)[0])
    if get_origin(annotation) in (Union, types.UnionType):
        return tuple(member for argument in get_args(annotation) for member in union_members(argument))
    return () if annotation is types.NoneType or annotation is None else (annotation,)


def is_section(arm: Any) -> bool:
    """Return whether a type, such as one of `union_members`, is a pydantic model."""
    return isinstance(arm, type) and issubclass(arm, BaseModel)


def is_text(annotation: Any) -> bool:
    """Return whether an annotation accepts only strings, paths or string literals, apart from None."""
    kinds = [type(get_args(each)[0]) if get_origin(each) is Literal else each for each in union_members(annotation)]
    return bool(kinds) and all(isinstance(kind, type) and issubclass(kind, str | Path) for kind in kinds)


def is_path(annotation: Any) -> bool:
    """Return whether an annotation is a path type, or a union that includes one."""
    return any(isinstance(member, type) and issubclass(member, Path) for member in union_members(annotation))


class KeywordsOf:
    """Validates a dict as the keyword arguments of a class: `Annotated[dict[str, Any], KeywordsOf(...)]`.

    The types come from the annotations of the class's constructor. The validated dict has only the keys that were set.

    Args:
        target: The class, or several alternatives whose keywords are all accepted.
        called: Name of the section in error messages.
        without: Keywords that must not be set here, each with a hint that says where it is set instead.
        check: Called with the validated keywords; raises a ValueError if they are inconsistent. With several targets
            it decides which one applies. By default the first target is constructed.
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
        self._section_name = called
        self._excluded = without or {}
        self._check = check or self._targets[0]

    @cached_property
    def section(self) -> type[Settings]:
        """A `Settings` class with one field per keyword."""
        first = self._targets[0]
        if issubclass(first, Settings):
            return first

        fields: dict[str, Any] = {}
        for target in reversed(self._targets):  # earlier targets take precedence
            fields |= {name: field for name, field in self._keywords(target).items() if name not in self._excluded}
        config = {"use_attribute_docstrings": False}  # or pydantic searches all modules for this class's source
        return create_model(first.__name__, __base__=Settings, __cls_kwargs__=config, **fields)

    def _keywords(self, target: type) -> dict[str, tuple[Any, Any]]:
        """Return the type and the default of each argument of a class."""
        hints = get_type_hints(target.__init__)  # type: ignore[misc]  # of this class, no subclass
        parameters = inspect.signature(target).parameters.values()
        return {each.name: (hints[each.name], each.default) for each in parameters if each.kind is not each.VAR_KEYWORD}

    def descriptions(self) -> dict[str, str]:
        """Return the meaning of each keyword, from its field or else from the docstring of its class."""
        documented: dict[str, str] = {}
        for target in reversed(self._targets):
            documented |= re.findall(r"(?m)^    (\w+): (.+(?:\n {8}.+)*)", inspect.getdoc(target) or "")
        fields = self.section.model_fields.items()
        return {name: " ".join((field.description or documented.get(name, "")).split()) for name, field in fields}

    def __get_pydantic_core_schema__(self, source: Any, handler: GetCoreSchemaHandler) -> core_schema.CoreSchema:
        # Reject excluded keys, validate the rest as `section`, and convert the result back to a dict.
        schema = core_schema.no_info_before_validator_function(
            self._reject_excluded, handler.generate_schema(self.section)
        )
        return core_schema.no_info_after_validator_function(
            self._to_keywords,
            schema,
            serialization=core_schema.plain_serializer_function_ser_schema(lambda value: value),
        )

    def _reject_excluded(self, values: Any) -> Any:
        if isinstance(values, Mapping):
            for key in values:
                if key in self._excluded:
                    raise ValueError(f"remove {key} from the {self._section_name} section: {self._excluded[key]}")
        return values

    def _to_keywords(self, section: BaseModel) -> dict[str, Any]:
        keywords = {
            name: getattr(section, name) for name in type(section).model_fields if name in section.model_fields_set
        }
        self._check(**keywords)
        return keywords


def keywords_in(field: FieldInfo) -> KeywordsOf | None:
    """Return the `KeywordsOf` in a field's annotation, if there is one."""
    return next((item for item in field.metadata if isinstance(item, KeywordsOf)), None)


# Looking up dotted keys


def type_at(root: Any, path: Sequence[str], values: Any) -> Any:
    """Return the type annotation of a dotted key, or None if the key is unknown.

    Args:
        root: Type of the whole configuration.
        path: The parts of the key.
        values: The whole configuration as plain data, for `Settings.variant`.
    """
    for name in path:
        root = _child_type(root, name, values)
    return root


def section_at(root: type[BaseModel], path: Sequence[str], values: Any) -> type[BaseModel]:
    """Return the settings class at a dotted key, or else that of the closest enclosing section; see `type_at`."""
    for end in range(len(path), -1, -1):
        for member in union_members(type_at(root, path[:end], values)):
            if is_section(member):
                return member
    return root


def _child_type(annotation: Any, name: str, values: Any) -> Any:
    """Return the annotation of the key `name` in a section or dict, or None if there is no such key."""
    for member in union_members(annotation):
        if is_section(member):
            variant = member.variant(name, values) if issubclass(member, Settings) else None
            if variant:
                return variant
            if name in member.model_fields:
                keywords = keywords_in(member.model_fields[name])
                return keywords.section if keywords else member.model_fields[name].annotation
        elif get_origin(member) is dict:
            return get_args(member)[1]
    return None
