"""Recipes that make a checkpoint from scratch: seeded, untrained weights, and chains of runs.

A chain is pretraining, then heads, each stage from the one before it.
"""

import shlex
from collections.abc import Callable, Container, Mapping, Sequence
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import Field

from midway_hub._utils.files.atomic import need_empty
from midway_hub._utils.files.json import write_json
from midway_hub._utils.files.reuse import IDENTITY, claim
from midway_hub._utils.files.shared_paths import shown_name
from midway_hub.checkpoints.verify import save_golden
from midway_hub.media.identity import files_identity
from midway_hub.models.config import MidwayConfig
from midway_hub.models.network import MidwayNetwork
from midway_hub.registry import get_entry
from midway_hub.training.configuration.settings import Settings
from midway_hub.training.configuration.text import ConfigError, overridden
from midway_hub.training.data.mixed_clips import MixedClipsConfig
from midway_hub.training.engine.processes import is_first_process, on_first_process, processes_wanted
from midway_hub.training.engine.run_directory import RunDirectoryNotSharedError
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.migrations import chain_as_begun
from midway_hub.training.recipes import kind_of, list_recipes, read_recipe
from midway_hub.training.recipes.configuration import validate
from midway_hub.training.report.card import ChainFacts, StageFacts
from midway_hub.training.report.export import join_heads
from midway_hub.training.report.record import read_run
from midway_hub.training.report.results import add_to_card
from midway_hub.training.runs.benchmarks import OTHER_IMAGES
from midway_hub.training.runs.chain_config import CLIPS, FINAL, Chain, Stage, read_chain
from midway_hub.training.runs.chain_overrides import StageKeys, distribute, shown_override
from midway_hub.training.runs.chain_results import ChainResults
from midway_hub.training.runs.initial_weights import START, are_replaced
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.run import kind, settings_of
from midway_hub.training.runs.stages import ClipsStage, StageFolder, TrainingStage

EXPORT_RECORD = "export.json"  # the settings that `export` was made with
DATA_SECTIONS = ("data", "feature_cache", "frame_cache")  # of a pretraining recipe; its network needs none of them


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

    The recipe is of kind `init` or `pretrain`. For the latter, this is the network at step 0; no data are read.

    Raises:
        ValueError: There is no such recipe, or it starts from trained weights.
    """
    need_empty(out)
    net = _build_untrained(recipe)
    net.save_pretrained(out)
    save_golden(MidwayNetwork.from_pretrained(out), out)
    return net


def _build_untrained(recipe: str) -> MidwayNetwork:
    """Build the untrained network of an `init` recipe, or of a `pretrain` recipe without `start.weights`."""
    recipe_kind = kind_of(recipe)
    if recipe_kind == "init":
        config = validate(InitConfig, read_recipe(recipe, kind=recipe_kind), "the recipe cannot be run")
        torch.manual_seed(config.seed)
        net = MidwayNetwork(MidwayConfig(**get_entry(config.model).architecture)).eval()
        return net.to(getattr(torch, config.dtype))

    if recipe_kind == "pretrain":
        values = {key: value for key, value in read_recipe(recipe).items() if key not in DATA_SECTIONS}
        if not (values.get("start") or {}).get("weights"):
            return Pretraining.rebuild(values).export().eval()

    names = ", ".join(sorted({*list_recipes("init"), *list_recipes("pretrain")}))
    raise ValueError(
        f"{recipe} is a recipe of kind {recipe_kind!r}, which starts from trained weights; init accepts "
        f"these recipes: {names}"
    )


def command_line(recipe: str, scale: str | None, arguments: Sequence[str]) -> str:
    """Return the shell command that runs a chain at a scale, with inputs and overrides."""
    options = ["--scale", scale] if scale else []
    return shlex.join(["python", "-m", "midway_hub.training", "reproduce", recipe, *options, *arguments])


def reproduce(
    chain: Chain,
    out: Path,
    *,
    scale: str | None = None,
    overrides: Sequence[str] = (),
    progress: Callable[[Stage, str], None] = lambda stage, state: None,
    name: str | None = None,
    command: str | None = None,
) -> Path | None:
    """Run a chain: what is finished is kept, what was interrupted resumes.

    Every stage is checked before the first step: its data, the packages that it needs, and, if its folder exists, that
    this was made with the same settings and data. A stage with `benchmarks` is scored as soon as it has finished.

    Args:
        chain: The stages.
        out: Folder; every stage has one in it, and `export` is the checkpoint.
        scale: Which of the chain's reductions to run; default: the full chain.
        overrides: `section.key=value` for the stages that have that key, such as `engine.devices=2`, or
            `STAGE.section.key=value` for one stage. `NAME=PATH` names an input.
        progress: Called with a stage and `kept`, `started`, `finished`, `scored` or `interrupted`, in the first
            process.
        name: Title of the model card; default: the chain's name.
        command: The command on the model card; default: `reproduce` with these arguments.

    Returns:
        The checkpoint's folder; None where a stage was interrupted, or in every process but the first.

    Raises:
        ValueError: The chain has no such scale.
        FileNotFoundError: An input does not exist, or lacks what a stage reads.
        ConfigError: A stage cannot be run, or asks for another number of processes than a distributed stage before it.
        ConfigurationChangedError: `out` was made with other settings or data, or a stage from other weights than the
            one before it has now; it is left as it is.
    """
    chain, folders, paths = configure(chain, out, scale, overrides)
    remaining = [stage for stage in chain.stages if not folders[stage.name].finished]
    results = ChainResults(chain, out, folders, scale)
    _check_on_first_process(chain, out, folders, remaining, results)
    check_export(chain, out, folders, remaining)

    # Run the stages that are not finished, and score them
    last = folders[chain.stages[-1].name]
    assert isinstance(last, TrainingStage)
    is_first = is_first_process(last.training.engine)
    report = progress if is_first else lambda stage, state: None
    signalled = False  # too late to interrupt the previous stage
    for stage in chain.stages:
        folder = folders[stage.name]
        if stage not in remaining:
            state = "kept"
        elif signalled:
            state = "interrupted"
        elif isinstance(folder, TrainingStage):
            report(stage, "started")
            state = folder.run()
            signalled = folder.training.signalled
        else:
            report(stage, "started")
            on_first_process(last.training.engine, folder.run)
            state = "finished"

        if stage.benchmarks and state != "interrupted":
            report(stage, state)
            state = "interrupted" if signalled else "scored"
        if state == "scored":
            on_first_process(last.training.engine, partial(results.score, stage.name))
        report(stage, state)
        if state == "interrupted":
            return None

    if not is_first:
        return None
    if not (out / FINAL).exists():
        command = command or command_line(shown_name(chain.recipe), scale, [*map(shown_override, overrides)])
        _export(chain, out, folders, paths, name=name or Path(chain.recipe).stem, command=command)
    if any(stage.benchmarks for stage in chain.stages):
        add_to_card(out / FINAL, results.results())
    return out / FINAL


def _export(
    chain: Chain, out: Path, folders: Mapping[str, StageFolder], paths: Mapping[str, Path], *, name: str, command: str
) -> None:
    """Export the last stage's network, with the heads of other stages."""
    last = folders[chain.stages[-1].name]
    assert isinstance(last, TrainingStage)

    def with_joined_heads(network: MidwayNetwork) -> MidwayNetwork:
        if chain.attach_to_start:
            start = last.training.config.start
            network = MidwayNetwork.from_pretrained(start.weights, revision=start.revision)
            network.attach_head(last.output, task=last.training.kind)
        for joined in chain.join:
            network = join_heads(network, folders[joined].output, chain.join_settings)
        for head in chain.heads:
            if network.heads.keys().isdisjoint(get_entry(head).task):
                network.attach_head(head)
        return network

    write_json(out / EXPORT_RECORD, _export_request(chain, folders))
    last.training.export(
        last.folder,
        out / FINAL,
        dtype=chain.dtype,
        licence=chain.license,
        name=name,
        command=command,
        finish=with_joined_heads,
        chain=_card_facts(chain, folders, paths),
    )


def configure(
    chain: Chain, out: Path, scale: str | None, overrides: Sequence[str]
) -> tuple[Chain, dict[str, StageFolder], dict[str, Path]]:
    """Configure the stages, and check what needs neither their devices nor their data. See `reproduce` for the errors.

    Returns:
        The chain as it runs at this scale and in this folder, its stages by name, and the paths of its inputs.
    """
    if scale is not None and scale not in chain.scales():
        raise ValueError(
            f"unknown scale {scale!r}; omit --scale, or choose from: {', '.join(chain.scales()) or 'none'}"
        )
    chain = chain_as_begun(chain, out, read_chain)
    given = {argument: argument.partition("=") for argument in overrides if argument.partition("=")[0] in chain.inputs}
    if scale in chain.synthetic_scales:
        if given:
            raise ValueError(f"--scale {scale} trains on synthetic scenes, and reads no datasets; remove {min(given)}")
        chain = chain.without_inputs()

    paths = {name: folder for name, entry in chain.inputs.items() if (folder := entry.default_path()) is not None}
    paths |= {name: Path(path).expanduser() for name, _, path in given.values()}
    settings = _stage_overrides(chain, [argument for argument in overrides if argument not in given])
    paths |= _overridden_inputs(chain, paths, settings)
    folders = _stage_folders(chain, out, scale, paths, settings)

    remaining = [stage for stage in chain.stages if not folders[stage.name].finished]
    _check_inputs(chain, _inputs_read(remaining, settings), paths)
    _check_processes({stage.name: folders[stage.name] for stage in remaining})
    inputs_read = _inputs_read(chain.stages, settings)
    return chain, folders, {name: path for name, path in paths.items() if name in inputs_read}


def _stage_overrides(chain: Chain, overrides: Sequence[str]) -> dict[str, list[str]]:
    """Return the user's overrides of each stage, by name."""
    required = {name for name, entry in chain.inputs.items() if entry.default is not None}
    stages = {
        stage.name: StageKeys(
            settings=settings_of(stage.kind),
            recipe=read_recipe(stage.recipe, kind=stage.kind),
            trains=stage.kind != CLIPS,
            data_keys=[key for name, key in stage.inputs.items() if name in required],
        )
        for stage in chain.stages
    }
    return distribute(overrides, stages)


def _overridden_inputs(
    chain: Chain, paths: Mapping[str, Path], overrides: Mapping[str, Sequence[str]]
) -> dict[str, Path]:
    """Return the paths that overrides give a stage in place of missing inputs, which other stages then read too."""
    overridden_paths = {}
    for stage in chain.stages:
        values = dict(override.partition("=")[::2] for override in overrides[stage.name])
        for name, key in stage.inputs.items():
            if name in paths and key in values and not chain.inputs[name].is_at(paths[name]):
                overridden_paths[name] = Path(values[key]).expanduser()
    return overridden_paths


def _stage_folders(
    chain: Chain, out: Path, scale: str | None, inputs: Mapping[str, Path], overrides: Mapping[str, Sequence[str]]
) -> dict[str, StageFolder]:
    """Configure every stage, by name."""
    paths = dict(inputs)
    folders: dict[str, StageFolder] = {}
    for stage in chain.stages:
        settings = [*stage.overrides, *stage.scales.get(scale or "", ())]
        given = overrides.get(stage.name, ())
        if stage.benchmarks and any(each.partition("=")[0] in OTHER_IMAGES for each in given):
            settings = [each for each in settings if not each.startswith("evaluation")]  # on the replaced dataset
        settings += [f"{key}={paths[name].absolute()}" for name, key in stage.inputs.items() if name in paths]
        settings += given
        if stage.start is not None:
            settings.append(f"start.weights={folders[stage.start].output}")
        try:
            folders[stage.name] = _stage_folder(stage, out / stage.name, settings)
        except ConfigError as error:
            raise ConfigError(f"stage {stage.name}: {error}") from None
        if stage.name not in chain.inputs:
            paths[stage.name] = folders[stage.name].output
    return folders


def _stage_folder(stage: Stage, folder: Path, settings: Sequence[str]) -> StageFolder:
    if stage.kind == CLIPS:
        values = overridden(read_recipe(stage.recipe, kind=CLIPS), settings, MixedClipsConfig)
        return ClipsStage(validate(MixedClipsConfig, values), folder)
    run_class = kind(stage.kind)
    return TrainingStage(run_class(run_class.load(stage.recipe, settings), folder), follows=stage.start is not None)


def _inputs_read(stages: Sequence[Stage], overrides: Mapping[str, Sequence[str]]) -> set[str]:
    """Return the inputs that stages read. An override of the key that takes an input replaces it."""
    names = set()
    for stage in stages:
        keys = {override.partition("=")[0] for override in overrides[stage.name]}
        names |= {name for name, key in stage.inputs.items() if key not in keys}
    return names


def _check_inputs(chain: Chain, needed: Container[str], paths: Mapping[str, Path]) -> None:
    """Raise one FileNotFoundError that lists all needed inputs that are missing."""
    missing = [name for name, path in paths.items() if name in needed and not chain.inputs[name].is_at(path)]
    if not missing:
        return
    lines = [f"  {name}={paths[name]}: {chain.inputs[name].description}" for name in missing]
    if any(chain.inputs[name].prepared for name in missing):
        lines.append(f"For the data of the bundled weights: python -m midway_hub.training prepare-data {chain.recipe}")
    raise FileNotFoundError("\n".join(["These folders do not exist. Add NAME=PATH to the command for each:", *lines]))


def _check_processes(folders: Mapping[str, StageFolder]) -> None:
    """Refuse a change in the number of processes once there are several: all of them go through every later stage."""
    counts = [
        (name, processes_wanted(folder.training.engine))
        for name, folder in folders.items()
        if isinstance(folder, TrainingStage)
    ]
    for (earlier, before), (later, after) in pairwise(counts):
        if before > 1 and after != before:
            raise ConfigError(
                f"stage {earlier} uses {before} processes and stage {later} uses {after}; set engine.devices for all"
            )


def _check_on_first_process(
    chain: Chain, out: Path, folders: Mapping[str, StageFolder], remaining: Sequence[Stage], results: ChainResults
) -> None:
    """Check the stages, which opens all their data, once for all processes. These must find the same stages to run."""
    names = [stage.name for stage in remaining]
    candidates = (folders[name] for name in (*names, chain.stages[-1].name))
    engine = next(folder.training.engine for folder in candidates if isinstance(folder, TrainingStage))

    def check() -> list[str]:
        for name in names:
            if isinstance(folder := folders[name], TrainingStage):
                folder.check_machine()
        check_stages(chain, out, folders)
        results.check()
        return names

    if on_first_process(engine, check) not in (None, names):
        raise RunDirectoryNotSharedError(
            f"the finished stages in {out} differ between the nodes; put it on a file system that all nodes share"
        )


def check_stages(chain: Chain, out: Path, folders: Mapping[str, StageFolder], *, with_data: bool = True) -> None:
    """Check every stage, and refuse those that were made from an earlier output of another one."""
    if stale := _stale_stages(chain, folders):
        outdated = [folders[name].folder for name in stale] + [out / FINAL] * (out / FINAL).exists()
        reasons = "".join(f"  {name}: {reason}\n" for name, reason in stale.items())
        raise ConfigurationChangedError(
            f"{out} has stale stages:\n{reasons}To make them again, delete or move {', '.join(map(str, outdated))}. "
            "To keep them, restore what they were made from"
        )

    for stage in chain.stages:
        has_inputs = all(folders[name].finished for name in stage.inputs if name not in chain.inputs)
        folders[stage.name].check(with_data=with_data and has_inputs)


def _stale_stages(chain: Chain, folders: Mapping[str, StageFolder]) -> dict[str, str]:
    """Return the stages whose work rests on an output that has changed since, each with the reason."""
    stale: dict[str, str] = {}
    for stage in chain.stages:
        folder = folders[stage.name]
        if not folder.started:
            continue
        sources = [(stage.start, START)] if stage.start else []
        sources += [(name, key) for name, key in stage.inputs.items() if name not in chain.inputs]
        for name, key in sources:
            source = folders[name]
            if not source.finished:
                stale[stage.name] = f"made from the output of stage {name}, which is no longer in {source.folder}"
            elif are_replaced(folder.folder, key, source.output):
                stale[stage.name] = f"made from other weights than stage {name} has now"
            elif name in stale:
                stale[stage.name] = f"made from stage {name}"
    return stale


def check_export(chain: Chain, out: Path, folders: Mapping[str, StageFolder], remaining: Sequence[Stage]) -> None:
    """Refuse a checkpoint that other stages or other settings made."""
    if not (out / FINAL).exists():
        return
    remedy = f"delete {out / FINAL} to export again, or choose another --out"
    if remaining:
        raise ConfigurationChangedError(f"{out / FINAL} is older than stage {remaining[0].name}; {remedy}")
    if (out / EXPORT_RECORD).is_file():
        claim(out / EXPORT_RECORD, _export_request(chain, folders), error=ConfigurationChangedError, advice=remedy)


def _export_request(chain: Chain, folders: Mapping[str, StageFolder]) -> dict[str, Any]:
    settings = chain.model_dump(mode="json", include={"join", "join_settings", "dtype", "license"})
    settings |= chain.model_dump(mode="json", include={"heads", "attach_to_start"}, exclude_defaults=True)
    last = chain.stages[-1].name
    weights = {
        f"stage {name}": files_identity(sorted(folders[name].output.glob("*.safetensors")))
        for name in (*chain.join, last)
    }
    return {"last_stage": last, **settings, IDENTITY: {"files": weights}}


def _card_facts(chain: Chain, folders: Mapping[str, StageFolder], paths: Mapping[str, Path]) -> ChainFacts:
    """Collect what the card says about a finished chain."""
    stages = []
    for stage in chain.stages:
        folder = folders[stage.name]
        if isinstance(folder, ClipsStage):
            stages.append(StageFacts(stage.name, stage.recipe, folder.config.description, "", None))
        elif isinstance(folder, TrainingStage):
            config = folder.training.config
            start = f"stage {stage.start}" if stage.start else shown_name(config.start.weights or "random weights")
            stages.append(StageFacts(stage.name, stage.recipe, config.description, start, read_run(folder.folder)))
    inputs = [(name, shown_name(str(path)), chain.inputs[name].description) for name, path in paths.items()]
    return ChainFacts(shown_name(chain.recipe), chain.description, stages, inputs, chain.notes)
