"""Recipes that make a checkpoint from scratch: seeded, untrained weights, and chains of runs.

A chain is pretraining, then heads, each stage from the one before it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import Field, field_validator, model_validator

from midway_hub.config import MidwayConfig
from midway_hub.hub.verify import save_golden
from midway_hub.media.files import need_empty
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import get_entry
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.configuration.text import ConfigError
from midway_hub.training.engine.processes import is_first_process, processes_wanted
from midway_hub.training.recipes import kind_of, list_recipes, read_recipe
from midway_hub.training.recipes.configuration import Configuration, validate
from midway_hub.training.report.export import join_heads
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.run import KINDS, kind

FINAL = "export"


class InitConfig(Settings):
    """A recipe of kind `init`."""

    recipe: str
    """Where it came from."""

    description: str = ""
    """One line on what the weights are for."""

    model: str
    """Registry name whose architecture is made."""

    seed: int = Field(default=0, ge=0)
    """Seed of the weights."""

    dtype: Literal["float32", "float16", "bfloat16"] = "float32"
    """Precision that they are stored in."""


def initialise(recipe: str, out: Path) -> MidwayNetwork:
    """Make the untrained network that a recipe describes and save it with processor and golden outputs.

    The recipe is of kind `init` or `pretrain`: then it is the network that training begins with; no data are read.

    Raises:
        ValueError: There is no such recipe, or it is of a kind that begins with other weights.
    """
    need_empty(out)
    net = _untrained(recipe)
    net.save_pretrained(out)
    save_golden(MidwayNetwork.from_pretrained(out), out)
    return net


def _untrained(recipe: str) -> MidwayNetwork:
    found = kind_of(recipe)
    if found == "init":
        wanted = validate(InitConfig, read_recipe(recipe, kind=found), "the recipe cannot be run")
        torch.manual_seed(wanted.seed)
        net = MidwayNetwork(MidwayConfig(**get_entry(wanted.model).architecture)).eval()
        return net.to(getattr(torch, wanted.dtype))
    if found == "pretrain":
        values = {key: value for key, value in read_recipe(recipe).items() if key != "data"}
        if not (values.get("start") or {}).get("weights"):
            return Pretraining.rebuild(values).export().eval()
    names = ", ".join(sorted({*list_recipes("init"), *list_recipes("pretrain")}))
    raise ValueError(
        f"{recipe} is a recipe of kind {found!r}, which starts from trained weights; init accepts "
        f"these recipes: {names}"
    )


class Input(Settings):
    """A folder of data that a chain reads; the command line names it as `NAME=PATH`."""

    description: str
    """What the folder contains."""

    default: Path | None = None
    """Where it is expected; null: the chain can do without it."""


class Stage(Settings):
    """One run of a chain."""

    name: str
    """What its folder is called."""

    kind: str
    """`pretrain`, `flow` or `segmentation`."""

    recipe: str
    """Name of the recipe."""

    start: str | None = None
    """The stage whose weights it starts from; of the first: none."""

    overrides: tuple[str, ...] = ()
    """Overrides of the recipe at every scale."""

    scales: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    """Overrides by scale, such as `cpu`."""

    inputs: dict[str, str] = Field(default_factory=dict)
    """The chain's inputs that it reads, each with the key of its recipe that takes the path."""

    @field_validator("kind")
    @classmethod
    def _known(cls, value: str) -> str:
        if value not in KINDS:
            raise ValueError(f"the kind of a stage must be one of {', '.join(KINDS)}, got {value!r}")
        return value


class Chain(Settings):
    """What makes one checkpoint."""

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

    dtype: str = "float16"
    """Precision of the checkpoint."""

    license: str | None = None
    """SPDX name of the weights' licence."""

    @model_validator(mode="after")
    def _starts_are_there(self) -> Chain:
        before: list[str] = []
        for stage in self.stages:
            if stage.name in before or stage.name == FINAL:
                raise ValueError(f"a stage cannot be called {stage.name!r}: that name is taken")
            if stage.start is not None and stage.start not in before:
                raise ValueError(f"stage {stage.name} starts from {stage.start!r}, which is not an earlier stage")
            if undeclared := sorted(stage.inputs.keys() - self.inputs.keys()):
                raise ValueError(f"stage {stage.name} reads {', '.join(undeclared)}; declare it under inputs")
            before.append(stage.name)
        unknown = [name for name in self.join if name not in before[:-1]]
        if unknown:
            raise ValueError(f"join names {', '.join(unknown)}; it takes only stages before the last one")
        return self

    def scales(self) -> list[str]:
        return sorted({scale for stage in self.stages for scale in stage.scales})


def read_chain(name: str) -> Chain:
    """Read a chain by its name, or from a YAML file; raises a `ConfigError` or ValueError where there is none."""
    return validate(Chain, read_recipe(name, kind="chain"), "the chain cannot be run")


def reproduce(
    chain: Chain,
    out: Path,
    *,
    scale: str | None = None,
    overrides: Sequence[str] = (),
    progress: Callable[[Stage, str], None] = lambda stage, state: None,
) -> Path | None:
    """Run a chain: what is finished is kept, what was interrupted resumes.

    Args:
        out: Folder; every stage has one in it, and `export` is the checkpoint.
        scale: Which of the chain's reductions to run; default: the full chain.
        overrides: `section.key=value` for every stage, such as `engine.devices=2`. `NAME=PATH` names an input.
        progress: Called with a stage and `kept`, `started`, `finished` or `interrupted`, in the first process.

    Returns:
        The checkpoint's folder; None where a stage was interrupted, or in every process but the first.

    Raises:
        ValueError: The chain has no such scale.
        FileNotFoundError: An input does not exist.
        ConfigError: A stage cannot be run, or asks for another number of processes than a distributed stage before it.
    """
    if scale is not None and scale not in chain.scales():
        raise ValueError(
            f"unknown scale {scale!r}; omit --scale, or choose from: {', '.join(chain.scales()) or 'none'}"
        )
    paths, overrides = _split_inputs(chain, overrides)
    stages = [stage for stage in chain.stages if not (out / stage.name / "export").is_dir()]
    _check_inputs(chain, stages, paths)
    remaining = {stage.name: _config_of(stage, out, scale, paths, overrides) for stage in stages}
    _check_processes(remaining)
    last = chain.stages[-1]
    first = is_first_process(_config_of(last, out, scale, paths, overrides).engine)
    tell = progress if first else lambda stage, state: None

    for stage in chain.stages:
        if stage.name not in remaining:
            tell(stage, "kept")
            continue
        tell(stage, "started")
        run = kind(stage.kind)(remaining[stage.name], out / stage.name)
        run.run()
        tell(stage, run.outcome.state)
        if run.outcome.state != "finished":
            return None

    if not first:
        return None
    if (out / FINAL).exists():
        return out / FINAL

    def with_joined_heads(network: MidwayNetwork) -> MidwayNetwork:
        for name in chain.join:
            network = join_heads(network, out / name / "export", chain.join_settings)
        return network

    return kind(last.kind).export(
        out / last.name,
        out / FINAL,
        dtype=chain.dtype,
        licence=chain.license,
        name=Path(chain.recipe).stem,
        command=f"python -m midway_hub.training reproduce {chain.recipe}" + (f" --scale {scale}" if scale else ""),
        finish=with_joined_heads,
    )


def _split_inputs(chain: Chain, arguments: Sequence[str]) -> tuple[dict[str, Path], list[str]]:
    """Return the paths of the chain's inputs, given or default, and the arguments that are overrides."""
    paths = {name: each.default for name, each in chain.inputs.items() if each.default is not None}
    overrides = []
    for argument in arguments:
        name, equals, path = argument.partition("=")
        if equals and name in chain.inputs:
            paths[name] = Path(path).expanduser()
        else:
            overrides.append(argument)
    return paths, overrides


def _check_inputs(chain: Chain, stages: Sequence[Stage], paths: Mapping[str, Path]) -> None:
    """Name all missing data at once, before the first stage starts."""
    needed = {name for stage in stages for name in stage.inputs}
    missing = [
        f"  {name}={path}: {chain.inputs[name].description}"
        for name, path in paths.items()
        if name in needed and not path.exists()
    ]
    if missing:
        lines = "\n".join(missing)
        raise FileNotFoundError(f"These folders do not exist. Add NAME=PATH to the command for each:\n{lines}")


def _config_of(
    stage: Stage, out: Path, scale: str | None, paths: Mapping[str, Path], overrides: Sequence[str]
) -> Configuration:
    inputs = [f"{key}={paths[name].absolute()}" for name, key in stage.inputs.items() if name in paths]
    chosen = [*stage.overrides, *stage.scales.get(scale or "", ()), *inputs, *overrides]
    if stage.start is not None:
        chosen.append(f"start.weights={out / stage.start / 'export'}")
    return kind(stage.kind).load(stage.recipe, chosen)


def _check_processes(configs: Mapping[str, Configuration]) -> None:
    """Refuse a change in the number of processes once there are several: all of them go through every later stage."""
    counts = [(name, processes_wanted(config.engine)) for name, config in configs.items()]
    for (earlier, before), (later, after) in pairwise(counts):
        if before > 1 and after != before:
            raise ConfigError(
                f"stage {earlier} uses {before} processes and stage {later} uses {after}; set engine.devices for all"
            )
