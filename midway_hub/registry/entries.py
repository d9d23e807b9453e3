"""The record of a named checkpoint or head, and how to register and compose one."""

import os
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from midway_hub.registry.lookup import ENTRIES, get_entry, recommended_for
from midway_hub.registry.names import HEAD_TASKS, IMAGENET_MEAN, IMAGENET_STD, TASKS

_CC_BY = "https://creativecommons.org/licenses/by/4.0/"
_CITATION = (
    "Hoang & Ren. Midway Network: Learning Representations for Recognition and Motion from Latent "
    "Dynamics. ICLR 2026, arXiv 2510.05558."
)


@dataclass(frozen=True)
class Reported:
    """A number that a publication reports.

    Attributes:
        task: Benchmark and metric.
        value: The number, as it is printed there.
        source: Where it is printed, such as "Table 1".
    """

    task: str
    value: str
    source: str


@dataclass(frozen=True)
class Measured:
    """A number that was measured.

    Attributes:
        value: The number, as text.
        command: The command that prints it again.
    """

    value: str
    command: str


@dataclass(frozen=True)
class HeadSource:
    """Where to take a head from, and how to configure it.

    Attributes:
        name: Registry name, Hub repository or folder, of a saved head or of a whole checkpoint.
        task: Which head to take, `"flow"` or `"segmentation"`; None: all that the source has.
        settings: Values of the head's configuration to override, such as `{"updates": 4}`. They may change neither the
            shapes of its weights nor the features that it reads.
    """

    name: str | os.PathLike[str]
    task: str | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)

    def tasks(self, available: Sequence[str]) -> tuple[str, ...]:
        """Choose among the heads that the source has.

        Args:
            available: The tasks of its heads.

        Returns:
            The tasks of the heads to take.

        Raises:
            ValueError: The source has no such head, or `settings` are given for more than one.
        """
        if self.task not in (None, *HEAD_TASKS):
            raise ValueError(f"task must be one of {', '.join(HEAD_TASKS)}, got {self.task!r}")
        if not isinstance(self.settings, Mapping):
            raise ValueError(f"settings must be a dict such as {{'updates': 4}}, got {self.settings!r}")

        tasks = tuple(task for task in HEAD_TASKS if task in available and self.task in (None, task))
        if not tasks:
            others = ", ".join(recommended_for(self.task or "flow"))
            wanted = "head" if self.task is None else f"{self.task} head"
            raise ValueError(f"{self.name} has no {wanted}. Recommended checkpoints that have one: {others}.")
        if self.settings and len(tasks) > 1:
            raise ValueError(
                f"{self.name} has heads for {' and '.join(tasks)}; pass task= to choose which one the settings apply "
                "to."
            )
        return tasks


@dataclass(frozen=True)
class RegistryEntry:
    """One named checkpoint or head; `compose` makes the entry of a checkpoint that consists of others.

    `recipe`, `limits`, `pictures`, `measured` and `reported` fill the card of an entry that comes without one.

    Attributes:
        name: What `from_pretrained` takes.
        summary: One sentence of what it is.
        task: What it can do: any of `TASKS`.
        architecture: Keyword arguments of `MidwayConfig`. Weights that say otherwise win over it.
        repo_id: Hugging Face repository, or None for weights inside the package.
        filename: A safetensors file, or the authors' `.pth`, which is converted once.
        revision: Pinned commit. None: the commit that a cache resolves first is kept in that cache.
        sha256: Checksum of `filename`, or of the bundled `model.safetensors`; None: as the Hub says.
        bundled: Whether the weights are inside the package.
        licence: SPDX name of the weights' licence.
        licence_url: Where the licence can be read.
        citation: Whom to name when the weights are used.
        recipe: Training in one paragraph.
        datasets: Short names of what it was trained on.
        parameters: Counts by part, without moving averages.
        torch_hub: Name of its torch.hub entry, which is accepted wherever `name` is.
        input_size: Channels, height and width in pixels of a training crop.
        mean: Mean of pixels in [0, 1], which inputs are normalised with.
        std: Standard deviation, likewise.
        trained: Whether the weights were trained. False: seeded random numbers.
        limits: What it is not good for, a sentence each.
        pictures: Captions by address.
        measured: Numbers that were measured, by what they are.
        reported: Numbers that a publication reports.
        head_only: Whether it is a head alone, as `save_head` writes it, for `attach_head` and `compose`.
        base: Of a composition: the checkpoint that gives encoder, dynamics and the other heads.
        heads: Of a composition: the heads that are attached to `base`, each with its task.
        default_heads: By task, the name of a head that answers for a missing one, without being part of the network.
    """

    name: str
    summary: str
    task: tuple[str, ...]
    architecture: Mapping[str, Any]
    repo_id: str | None = None
    filename: str | None = None
    revision: str | None = None
    sha256: str | None = None
    bundled: bool = False
    licence: str = "CC-BY-4.0"
    licence_url: str | None = _CC_BY
    citation: str = _CITATION
    recipe: str = ""
    datasets: tuple[str, ...] = ()
    parameters: Mapping[str, int] = field(default_factory=dict)
    torch_hub: str = ""
    input_size: tuple[int, int, int] = (3, 224, 224)
    mean: tuple[float, float, float] = IMAGENET_MEAN
    std: tuple[float, float, float] = IMAGENET_STD
    trained: bool = True
    limits: tuple[str, ...] = ()
    pictures: Mapping[str, str] = field(default_factory=dict)
    measured: Mapping[str, Measured] = field(default_factory=dict)
    reported: tuple[Reported, ...] = ()
    head_only: bool = False
    base: str | None = None
    heads: tuple[HeadSource, ...] = ()
    default_heads: Mapping[str, str] = field(default_factory=dict)


def register_checkpoint(entry: RegistryEntry) -> RegistryEntry:
    """Make a checkpoint or head known by a name, beside the package's own.

    Args:
        entry: What it is, and where its weights are: in a Hub repository, or in other entries (`compose`).

    Returns:
        The entry.

    Raises:
        ValueError: Another entry has that name, or this one does not say where its weights are.
    """
    if ENTRIES.get(entry.name, entry) != entry:
        raise ValueError(f"a checkpoint named {entry.name!r} is already registered; choose another name")
    if entry.base is None and (entry.bundled or entry.repo_id is None):
        raise ValueError(f"{entry.name}: third-party weights must come from a Hugging Face repository; set repo_id")
    ENTRIES[entry.name] = entry
    return entry


def compose(name: str, summary: str, *, base: str, heads: Sequence[str | HeadSource], **fields: Any) -> RegistryEntry:
    """Make the entry of a checkpoint that is a registered one with registered heads attached; it stores no weights.

    Args:
        name: The new name.
        summary: One sentence of what it is.
        base: The checkpoint that gives encoder, dynamics, preprocessing, and the heads that are not replaced.
        heads: Registered heads, or checkpoints to take heads from.
        **fields: Fields of `RegistryEntry` that differ from those of `base`, such as `licence` or `limits`.

    Returns:
        An entry for `register_checkpoint`.

    Raises:
        ValueError: A name is not registered, `base` is a head, a source lacks the head, or two heads have one task.
    """
    network = get_entry(base)
    if network.head_only:
        raise ValueError(f"base must be a checkpoint, got the head {base!r}")

    # One source per task, so that nothing is left to be found out from the files.
    sources: dict[str, HeadSource] = {}
    parameters = dict(network.parameters)
    bundled = network.bundled
    for head in heads:
        source = head if isinstance(head, HeadSource) else HeadSource(head)
        part = get_entry(str(source.name))
        bundled = bundled and part.bundled
        for task in source.tasks(part.task):
            if task in sources:
                raise ValueError(
                    f"{name} has two {task} heads, from {sources[task].name} and {source.name}; keep only one"
                )
            sources[task] = replace(source, task=task)
            parameters.pop(f"{task} head", None)
            parameters |= {key: count for key, count in part.parameters.items() if key == f"{task} head"}

    composed = replace(
        network,
        name=name,
        summary=summary,
        task=tuple(task for task in TASKS if task in network.task or task in sources),
        repo_id=None,
        filename=None,
        revision=None,
        sha256=None,
        bundled=bundled,
        parameters=parameters,
        torch_hub=name,
        measured={},
        reported=(),
        base=base,
        heads=tuple(sources.values()),
        default_heads={task: head for task, head in network.default_heads.items() if task not in sources},
    )
    return replace(composed, **fields)
