"""The recipe of a chain: its inputs, and its stages with their benchmarks."""

from pathlib import Path
from typing import Any

from pydantic import Field, field_validator, model_validator

from midway_hub.registry import HEAD_TASKS, get_entry, is_name
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.data.manifests import list_manifests
from midway_hub.training.recipes import list_recipes, read_recipe
from midway_hub.training.recipes.configuration import validate
from midway_hub.training.runs.benchmarks import METRICS, Benchmark
from midway_hub.training.runs.run import KINDS

FINAL = "export"
PREPARED_DATA = Path("data")  # the default output of `prepare-data`
CLIPS = "clips"  # the kind of a stage that makes data


class Input(Settings):
    """A folder of data that a chain reads; the command line names it as `NAME=PATH`."""

    description: str
    """What the folder contains."""

    default: Path | None = None
    """Where it is expected, unless `prepare-data` has written it; null: the chain can do without it."""

    prepared: Path | None = None
    """The data of the bundled weights, as a path in the output of `prepare-data`: the name of a manifest, and
    optionally a folder in it."""

    contains: tuple[Path, ...] = ()
    """Folders that must be in it. Name them where another input is inside this one, and so makes it exist."""

    @field_validator("prepared")
    @classmethod
    def _manifest_exists(cls, value: Path | None) -> Path | None:
        if value is not None and not set(value.parts[:1]) & set(list_manifests()):
            raise ValueError(f"prepared must start with one of {', '.join(list_manifests())}")
        return value

    def is_at(self, path: Path) -> bool:
        """Return whether a path exists, with the folders that this input must contain."""
        return path.exists() and all((path / folder).exists() for folder in self.contains)

    def default_path(self) -> Path | None:
        """Return `default` if it exists, and otherwise what `prepare-data` has written, if anything."""
        prepared = self.prepared and PREPARED_DATA / self.prepared
        return next((path for path in (self.default, prepared) if path and path.exists()), self.default)


class Stage(Settings):
    """One run of a chain."""

    name: str
    """What its folder is called."""

    kind: str
    """`pretrain`, `flow`, `segmentation` or `segment_motion` to train; `clips` to make training data."""

    recipe: str
    """Name of the recipe."""

    start: str | None = None
    """The stage whose weights it starts from; of the first: none."""

    overrides: tuple[str, ...] = ()
    """Overrides of the recipe at every scale."""

    scales: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """Overrides by scale, such as `cpu`."""

    inputs: dict[str, str] = Field(default_factory=dict)
    """The chain's inputs and the earlier stages whose output it reads, each with the key that takes the path."""

    samples: int | None = None
    """The number of videos or examples that the paper trains on. With another, scores are not comparable."""

    benchmarks: tuple[Benchmark, ...] = ()
    """For `flow` and `segmentation`: the datasets that its export is scored on."""

    added: bool = False
    """Whether a folder that was started without this stage continues without it."""

    @field_validator("kind")
    @classmethod
    def _check_kind(cls, value: str) -> str:
        if value not in (*KINDS, CLIPS):
            raise ValueError(f"the kind of a stage must be one of {', '.join(KINDS)}, {CLIPS}; got {value!r}")
        return value

    @model_validator(mode="after")
    def _check_benchmarks(self) -> Stage:
        if self.benchmarks and self.kind not in METRICS:
            raise ValueError(f"benchmarks need a stage of kind {' or '.join(METRICS)}, got {self.kind}")
        return self


class Chain(Settings):
    """A sequence of stages that produces one checkpoint."""

    recipe: str
    description: str = ""
    stages: tuple[Stage, ...] = Field(min_length=1)
    """In the order in which they run; the last one's network is the checkpoint."""

    inputs: dict[str, Input] = Field(default_factory=dict)
    """The folders of data that the stages read, by name."""

    join: tuple[str, ...] = ()
    """Stages whose heads the checkpoint has as well: what they were trained on is what the last one's was, frozen."""

    join_settings: dict[str, dict[str, Any]] = Field(default_factory=dict)
    """Values of the joined heads' configurations to override, by task."""

    heads: tuple[str, ...] = ()
    """Registered heads to attach, unless the checkpoint has one for their task."""

    attach_to_start: bool = False
    """Export the weights that the last stage starts from, with its head. Unlike the stage's own network, they keep
    both the student and the teacher."""

    notes: str = ""
    """Markdown for the model card."""

    dtype: str = "float16"
    """Precision of the checkpoint."""

    license: str | None = None
    """SPDX name of the weights' licence."""

    cost: str = ""
    """The time and hardware that the full chain takes, which is said before it starts."""

    paper: str = ""
    """The source of the figures that the stages' `benchmarks` are compared with."""

    synthetic_scales: tuple[str, ...] = ()
    """Scales whose overrides replace the datasets by synthetic scenes, so that the inputs are not read."""

    replaces: str | None = None
    """Another chain; a folder that was started with it continues with it."""

    @model_validator(mode="after")
    def _check_stage_references(self) -> Chain:
        trained: list[str] = []
        data = set(self.inputs)
        for number, stage in enumerate(self.stages):
            taken = {FINAL, *(earlier.name for earlier in self.stages[:number])}
            if stage.name in taken or (stage.kind == CLIPS and stage.name in data):
                raise ValueError(f"a stage cannot be called {stage.name!r}: that name is taken")
            if stage.start is not None and stage.start not in trained:
                raise ValueError(f"stage {stage.name} starts from {stage.start!r}, which is not an earlier training")
            undeclared = sorted(stage.inputs.keys() - data)
            if undeclared:
                raise ValueError(f"stage {stage.name} reads {', '.join(undeclared)}; declare it under inputs")
            data.add(stage.name)
            if stage.kind != CLIPS:
                trained.append(stage.name)

        if self.stages[-1].kind == CLIPS:
            raise ValueError(f"the last stage, {self.stages[-1].name}, must train the checkpoint")
        if self.attach_to_start and self.stages[-1].kind not in HEAD_TASKS:
            raise ValueError(f"attach_to_start needs a last stage that trains a head, got {self.stages[-1].kind}")
        unknown = [name for name in self.join if name not in trained[:-1]]
        if unknown:
            raise ValueError(f"join names {', '.join(unknown)}; it takes only stages before the last one")
        return self

    def scales(self) -> list[str]:
        return sorted({scale for stage in self.stages for scale in stage.scales})

    def without_inputs(self) -> Chain:
        """Return the chain with stages that read only the output of other stages."""
        stages = []
        for stage in self.stages:
            inputs = {name: key for name, key in stage.inputs.items() if name not in self.inputs}
            stages.append(stage.model_copy(update={"inputs": inputs}))
        return self.model_copy(update={"stages": tuple(stages), "inputs": {}})


def read_chain(name: str) -> Chain:
    """Read a chain by its name, or from a YAML file.

    Raises:
        ConfigError, ValueError: There is no such chain, or it is invalid.
    """
    return validate(Chain, read_recipe(recipe_name(name), kind="chain"), "the chain cannot be run")


def recipe_name(name: str) -> str:
    """Return the chain of a checkpoint, such as midway_vits for midway_vits_bdd100k; any other name is unchanged."""
    if is_name(name) and not Path(name).is_file() and get_entry(name).torch_hub in list_recipes("chain"):
        return get_entry(name).torch_hub
    return name
