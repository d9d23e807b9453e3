"""What this package's configurations add to that of transformers: comparison by value, and the names of classes."""

from collections.abc import Mapping, Sequence
from typing import Any

from transformers import PreTrainedConfig

from midway_hub._utils.messages import shown

MOST_LABELS = 65_536
DEFAULT_LABELS = ("LABEL_0", "LABEL_1")  # those of transformers


class ComparedConfig(PreTrainedConfig):
    """Base of configurations that are equal only if all of their values are.

    transformers makes each subclass a dataclass, whose generated comparison would see only its fields.
    """

    __eq__ = PreTrainedConfig.__eq__

    def __init_subclass__(cls, **kwargs: Any) -> None:
        cls.__eq__ = cls.__eq__  # type: ignore[method-assign]  # a dataclass replaces a method that is only inherited
        super().__init_subclass__(**kwargs)


class LabelledConfig(ComparedConfig):
    """A configuration whose `id2label` has the classes of its segmentation head, unless others were asked for.

    transformers gives every configuration `DEFAULT_LABELS`, so `num_labels=2` leaves no trace in `id2label` or in
    `config.json`. `two_labels` records it, so that such a configuration builds a head for two classes.
    """

    labels_of = "segmentation"  # whose outputs `id2label` names: the segmentation head's, or a "video" classifier's
    two_labels = False

    def __post_init__(self, **kwargs: Any) -> None:
        # transformers has unclear errors for these values, and no limit for `num_labels`.
        count = kwargs.get("num_labels")
        if count is not None and (type(count) is not int or not 0 <= count <= MOST_LABELS):
            raise ValueError(f"num_labels must be an integer of at most {MOST_LABELS}, got {shown(count)}")
        for name in ("id2label", "label2id"):
            if not isinstance(value := getattr(self, name), Mapping | None):
                raise ValueError(f"{name} must be a mapping between class ids and names, got {shown(value)}")

        two_labels = kwargs.pop("two_labels", False) or count == 2
        super().__post_init__(**kwargs)  # which assigns the default labels
        if self.label_names == DEFAULT_LABELS and not two_labels:
            self.set_labels(self.head_labels if self.labels_of == "segmentation" else DEFAULT_LABELS)

    def __setattr__(self, name: str, value: Any) -> None:
        super().__setattr__(name, value)
        if name in ("num_labels", "id2label"):
            self.__dict__.pop("two_labels", None)
            if isinstance(self.id2label, Mapping) and tuple(self.id2label.values()) == DEFAULT_LABELS:
                self.two_labels = True

    @property
    def head_labels(self) -> tuple[str, ...]:
        """The names of the segmentation head's outputs; without one, the default labels of transformers."""
        return DEFAULT_LABELS

    @property
    def label_names(self) -> tuple[str, ...]:
        """The names in `id2label`, in the order of their ids."""
        return tuple(self.id2label[label] for label in sorted(self.id2label, key=int))

    @property
    def asks_for_labels(self) -> bool:
        """Whether `id2label` was set, rather than derived from the segmentation head or left at its default."""
        return self.two_labels or self.label_names not in (self.head_labels, DEFAULT_LABELS)

    def set_labels(self, names: Sequence[str]) -> None:
        """Set `id2label` and `label2id`."""
        self.id2label = dict(enumerate(names))
        self.label2id = {name: label for label, name in enumerate(names)}
        self.__dict__.pop("two_labels", None)
