"""Records of earlier releases: configurations, recipes, optimizer states, fingerprints and evaluation folders.

A record is upgraded here as it is read, so that a run resumes as it began and other code knows only today's form.
To rename or remove a setting, or to change a default or a bundled recipe, add a line to one of the tables below.
"""

import copy
import hashlib
import json
import logging
import re
from collections import Counter
from collections.abc import Callable, Container, Iterable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from pydantic import BaseModel
from pydantic_core import to_jsonable_python

from midway_hub._utils.files.atomic import write_text
from midway_hub._utils.files.backups import Backup
from midway_hub._utils.files.changes import flatten
from midway_hub._utils.files.deletion import delete_files
from midway_hub._utils.files.json import read_json, write_json
from midway_hub._utils.files.redaction import with_relative_paths
from midway_hub.media.labels import IGNORE
from midway_hub.training.configuration.text import read_yaml

if TYPE_CHECKING:
    from torch import Tensor, nn
    from torch.optim import Optimizer


_log = logging.getLogger("midway_hub")

ResultLines = dict[tuple[str, int], dict[str, Any]]  # of an evaluation, by method and item

FORMAT = 2
"""Format of the configuration in `config.yaml` and in a checkpoint's manifest. Format 1 had no number."""

RENAMED = {
    "compat.grid_ends_at_centres": "grid_ends_at_centers",
    "data.world.textures.recolour": "recolor",
    "licence": "license",
    "probes.neighbours": "neighbors",
    "task.optimisation": "optimization",
    "task.unsupervised.recolour": "recolor",
}
"""The present name of a key within its section."""

RENAMED_IN_DINO = {
    "method.centre_momentum": "center_momentum",
    "views.dense_colour": "dense_color",
    "views.global_1.solarise": "solarize",
    "views.global_2.solarise": "solarize",
    "views.local.solarise": "solarize",
}
"""The same for the built-in methods with DINO's keys. In these sections, a plugin's keys are its own."""

REMOVED: dict[str, Any] = {
    "engine.collapse_patience_steps": ...,
    "engine.heartbeat_seconds": ...,
    "engine.saved_incidents": ...,
}
"""Settings that became constants, with their value; `...` if no value changes what a run learns."""

REVISED = {
    "compat.epochs_of_full_batches": (False, True),
    "engine.tf32": (False, True),
    "method.base_lr": (1e-4, 5e-4),
    "method.initial.independent_encoder": (False, True),
    "method.teacher_momentum": (0.996, 0.99),
    "validation.held_out": (0.0, 0.2),
}
"""Values that bundled recipes have changed: the earlier one and the present one."""

EARLIER_DEFAULTS: dict[str, dict[str, Any]] = {
    "pretrain": {"data.augment": "cpu", "data.frame_rate": 30.0},
    "flow": {"start.initial.patch_embedding": "normal", "task.unsupervised.ignore_large_occlusion": True},
    "segmentation": {"start.initial.patch_embedding": "normal"},
    "moving_objects": {"data.skip_label_maps": False},
}
"""By kind of run: what the code did before a setting existed, or before its default changed."""

EARLIER_METHOD_DEFAULTS: dict[str, dict[str, Any]] = {
    "croco": {"views.aspect": [3 / 4, 4 / 3]},
    "dora": {"compat.tracks_by_last_block": True, "views.clip_size": None},
    "tdv": {"method.clip": None, "method.motion.lr_scale": 1.0, "method.planned": 1.0},
}
"""The same by pretraining method."""

_AUTHORS_RANKS = {
    "paper/bdd_vitb": 8,
    "paper/dino_bdd_vitb": 8,
    "paper/wt_venice_vits": 4,
    "paper/wt_venice_300_vits": 4,
}
"""`compat.authors_ranks` of the recipes that set it, for their runs that predate it."""

_METHODS_WITH_DINO_ENCODER = ("dino", "dora", "dynamo", "latent_dynamics", "midway", "tcore")


# Configurations


def with_format(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's configuration as it is stored."""
    return {"format": FORMAT, **config}


def upgrade_recipe(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe with today's keys. Those that it leaves out get today's defaults.

    Raises:
        ValueError: It has the format of a later release.
    """
    recipe = copy.deepcopy(dict(values))
    stored_format = recipe.pop("format", 1)
    if stored_format not in range(1, FORMAT + 1):
        raise ValueError(f"the configuration has format {stored_format!r}, expected 1 to {FORMAT}; upgrade midway-hub")

    is_dino = flatten(recipe).get("method.name") in (None, "tdv", *_METHODS_WITH_DINO_ENCODER)
    for key, new_name in (RENAMED | RENAMED_IN_DINO if is_dino else RENAMED).items():
        section, name = _locate(recipe, key)
        if name in section:
            section[new_name] = section.pop(name)

    # With another value than the constant's, a key stays, and is reported as unknown
    for key, constant in REMOVED.items():
        section, name = _locate(recipe, key)
        if name in section and constant in (..., section[name]):
            del section[name]
    return recipe


def upgrade_run(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's stored configuration with today's keys. Those that it predates keep its behavior.

    Raises:
        ValueError: It has the format of a later release.
    """
    config = upgrade_recipe(values)
    if values.get("format") != FORMAT:
        for key, value in _earlier_defaults(config).items():
            section, name = _locate(config, key, create=True)
            section.setdefault(name, value)
    if ranks := _AUTHORS_RANKS.get(str(config.get("recipe"))):
        _locate(config, "compat.authors_ranks")[0].setdefault("authors_ranks", ranks)
    return config


def as_begun[S: BaseModel](requested: S, stored: S, typed: Container[str]) -> S:
    """Return the configuration with which the same command resumes a run, after defaults or recipes have changed.

    Args:
        requested: The configuration that the command gives today.
        stored: That of the run.
        typed: The dotted keys that the user set, which are never replaced.
    """
    earlier_defaults = _earlier_defaults(stored.model_dump(mode="json"))

    def restore(new: BaseModel, old: BaseModel, prefix: str) -> Any:
        updates = {}
        for name, field in type(new).model_fields.items():
            key = prefix + name
            value = getattr(new, name)
            old_value = getattr(old, name)
            if isinstance(value, BaseModel) and type(value) is type(old_value):
                updates[name] = restore(value, old_value, f"{key}.")
            elif value != old_value and key not in typed:
                was_default = value == field.default and to_jsonable_python(old_value) == earlier_defaults.get(key, ...)
                was_revised = name in new.model_fields_set and (old_value, value) == REVISED.get(key)
                if was_default or was_revised:
                    _log.info("%s stays %s, as when the run began; new runs use %s", key, old_value, value)
                    updates[name] = old_value
        return new.model_copy(update=updates)

    return restore(requested, stored, "")


def _earlier_defaults(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the earlier defaults that apply to a configuration, by dotted key."""
    values = flatten(config)
    kind = str(values.get("kind", "pretrain"))
    method = str(values.get("method.name"))
    defaults = EARLIER_DEFAULTS.get(kind, {}) | EARLIER_METHOD_DEFAULTS.get(method, {})

    # A plugin that extends one of these methods has their section `initial`
    if method in _METHODS_WITH_DINO_ENCODER or "method.initial.position_amplitude" in values:
        defaults["method.initial.patch_embedding"] = "normal"
    if kind == "pretrain" and "frames" in (values.get("data.source"), values.get("replay.source")):
        defaults["data.skip_label_maps"] = False
    if kind == "flow" and any(part.get("name") == "folder" for part in values.get("data.parts") or ()):
        defaults["data.augment.detect_sparse"] = False
    return defaults


def _locate(values: dict[str, Any], key: str, *, create: bool = False) -> tuple[dict[str, Any], str]:
    """Return the section of a dotted key, which is empty if `values` has none, and the key's name in it."""
    *path, name = key.split(".")
    section: Any = values
    for part in path:
        section = section.setdefault(part, {}) if create else section.get(part)
        if not isinstance(section, dict):
            return {}, name
    return section, name


# Runs up to 0.5, whose samples and losses depended on their processes and passes

MAX_LABEL_VARIATION = 0.05  # standard deviation over mean of the labelled pixels, up to which all samples weigh alike


def upgrade_engine_state(state: Mapping[str, Any], manifest: Mapping[str, Any]) -> dict[str, Any]:
    """Complete a checkpoint's `engine.json`. A run that averaged each pass over its own pixels goes on doing so."""
    has_averaged_passes = manifest["step"] > 0 and _count_passes(state, manifest) != (1, 1)
    return {"counts_whole_batch": not has_averaged_passes, **state}


def _count_passes(state: Mapping[str, Any], manifest: Mapping[str, Any]) -> tuple[int, int]:
    """Return the processes that wrote a checkpoint, and the least number of passes that each took for a step."""
    processes = sum(name.startswith("rank_") for name in manifest["files"])
    return processes, _accumulation(manifest) * (2 if state.get("samples_per_pass") else 1)


def _accumulation(manifest: Mapping[str, Any]) -> int:
    return manifest["config"].get("engine", {}).get("accumulate", 1)


class EarlierRun:
    """Decides whether a run of such a release can resume. For any other run, the checks do nothing.

    Args:
        run_dir: The run directory.
        step: That of its last checkpoint, or 0.
        longer: Whether the run is being extended.

    Attributes:
        unrecorded_keys: The settings that its checkpoint predates, so that they may differ from their defaults.
    """

    def __init__(self, run_dir: Path, step: int, *, longer: bool) -> None:
        self._run_dir = run_dir
        self._continues = False
        self.unrecorded_keys: tuple[str, ...] = ()

        checkpoint = run_dir / "checkpoints" / f"step_{step}"
        with suppress(OSError, ValueError, KeyError):  # the engine reports damage
            state, manifest = (read_json(checkpoint / name) for name in ("engine.json", "manifest.json"))
            if "counts_whole_batch" not in state:
                self.unrecorded_keys = ("compat.authors_ranks",)
                self._processes, self._passes = _count_passes(state, manifest)
                self._accumulate = _accumulation(manifest)
                self._continues = step > 0  # also if `run.json` is lost
                self._continues &= longer or step < read_json(run_dir / "run.json")["steps"]

    def check_samples(self, authors_ranks: int, typed: Container[str]) -> None:
        """Raise a ValueError unless a run with `compat.same_seed_on_every_rank` drew what its authors' ranks draw."""
        if not self._continues:
            return
        is_same_order = 1 in (self._processes, self._accumulate)
        if self._processes != authors_ranks or not (is_same_order or "compat.authors_ranks" in typed):
            raise ValueError(
                f"the run in {self._run_dir} has trained on other samples than the authors' {authors_ranks} ranks "
                f"draw: up to midway-hub 0.5, these depended on its {self._processes} processes and on "
                f"engine.accumulate={self._accumulate}. Start it again in another directory. To continue with as many "
                f"distinct crops as before, add compat.authors_ranks={self._processes}"
            )

    def check_losses(self, examples: Iterable[Mapping[str, np.ndarray]]) -> None:
        """Raise a ValueError if a run's passes gave too much weight to those of its examples that have few labels."""
        if not self._continues or self._processes == self._passes == 1:
            return
        counts = [_count_labelled(example) for example in examples]
        if counts and np.std(counts) > MAX_LABEL_VARIATION * np.mean(counts):
            raise ValueError(
                f"the run in {self._run_dir} has minimized another loss than that of its whole batch: up to midway-hub "
                "0.5, each of its passes and processes averaged over its own labelled pixels, and its examples have "
                f"from {min(counts):.0f} to {max(counts):.0f} of these. Start it again in another directory"
            )


def _count_labelled(example: Mapping[str, np.ndarray]) -> float:
    if "labels" in example:
        return float(example.get("weights", example["labels"] != IGNORE).sum())
    return float(np.sum(example.get("valid", 0)))


def upgrade_architecture(architecture: dict[str, Any], head: object) -> dict[str, Any]:
    """Give a run's stored segmentation head the `scale` of its settings. Guided heads on a cache had none."""
    stored = architecture.get("segmentation_head") or {}
    scale = getattr(head, "scale", None)
    if scale is None or getattr(head, "max_patches", None) is None or stored.get("scale"):
        return architecture
    return architecture | {"segmentation_head": stored | {"scale": list(scale)}}


# Validation and chains


def upgrade_initial_record(record: Mapping[str, Any]) -> dict[str, Any]:
    """Complete a run's `held_out.json`. A run that predates `with_still` goes on validating on pairs without motion."""
    return {"spread": None, "transfer": None, "with_still": True, **record}


def chain_as_begun(chain: Any, out: Path, read_chain: Callable[[str], Any]) -> Any:
    """Return the chain that a folder was started with: the one that it `replaces`, or one without `added` stages."""
    if chain.replaces is not None:
        earlier = read_chain(chain.replaces)
        folder = out / earlier.stages[0].name
        manifests = (read_json(file, keys=("config",)) for file in folder.glob("checkpoints/step_*/manifest.json"))
        config = read_yaml(file) if (file := folder / "config.yaml").is_file() else next(manifests, {}).get("config")
        if isinstance(config, dict) and config.get("recipe") == earlier.stages[0].recipe:
            return earlier

    existing = [stage for stage in chain.stages if (out / stage.name).is_dir()]
    if not existing or any(stage.added for stage in existing):
        return chain

    # Later stages read what the added ones would have read
    added = {stage.name: stage for stage in chain.stages if stage.added}
    stages = []
    for stage in chain.stages:
        if stage.added:
            continue
        start = None if stage.start in added else stage.start
        inputs = {}
        for name, key in stage.inputs.items():
            reads_added_stage = name in added and name not in chain.inputs
            inputs[next(iter(added[name].inputs)) if reads_added_stage else name] = key
        stages.append(stage.model_copy(update={"start": start, "inputs": inputs}))
    return chain.model_copy(update={"stages": tuple(stages)})


def completion_for_data(data: Path) -> str | None:
    """Return the chain that `complete` ran up to 0.2.0, if a folder has the data that were prepared for it."""
    folders = ("coco_stuff", "coco_things", "coco_held_out")
    return "complete_groups" if all((data / name).is_dir() for name in folders) else None


# Runs of a motion segmenter


def refuse_withdrawn(kind: str) -> None:
    """Raise a ValueError for a kind of run or recipe that can no longer be trained."""
    if kind == SegmenterRun.kind:
        raise ValueError(
            f"runs of kind {kind!r} can no longer be trained; `export` still writes their weights. To learn moving "
            "objects from videos, use the recipe guess_what_moves"
        )


class SegmenterRun:
    """A stored run of a motion segmenter, as the part of a `Trainable` that `export_run` uses."""

    kind = "segment_motion"
    command = "python -m midway_hub.training segment-motion config.yaml  # from the run directory, with midway-hub 0.4"

    def __init__(self, run_dir: Path) -> None:
        from torch import nn

        from midway_hub.models.motion_segmenter import MotionSegmenter, MotionSegmenterConfig

        architecture = read_json(run_dir / "architecture.json", "restore it from a backup")
        self.network = nn.ModuleDict({"model": MotionSegmenter(MotionSegmenterConfig.from_dict(architecture))})

    def export(self) -> nn.Module:
        return self.network["model"].eval()

    def heads(self) -> dict[str, Tensor]:
        return {}


# Runs of the point tracker, from before it used the engine's checkpoints

TRACKER_STATE = "state.pt"


def load_tracker_state(out: Path, network: nn.Module, optimizer: Optimizer) -> int:
    """Load the state of an unfinished run, if it has one in this format, and return the rounds that it had done."""
    import torch

    if not (out / TRACKER_STATE).is_file():
        return 0
    state = torch.load(out / TRACKER_STATE, weights_only=True)
    network.load_state_dict(state["network"])
    optimizer.load_state_dict(state["optimizer"])
    return state["rounds"]


def tracker_things(encoder: str, default: Path) -> Path | None:
    """Return the folder of objects if an earlier release prepared the data or started the run; None otherwise."""
    from midway_hub.registry import FIRST_RELEASE

    earlier = Path("data/coco_things")
    return earlier if encoder == FIRST_RELEASE.full_model or (earlier.is_dir() and not default.is_dir()) else None


# Optimizer states


def regroup_state(model: nn.Module, optimizer: Optimizer, state: dict[str, Any]) -> dict[str, Any]:
    """Adapt the stored optimizer groups of earlier releases, which had more parameters in the last layer.

    These were the register tokens, and before that all of another library's encoder. It is a hook for
    `Optimizer.register_load_state_dict_pre_hook`; `model` has all of the optimizer's parameters.
    """
    groups = optimizer.state_dict()["param_groups"]
    stored = {group.get("name"): group["params"] for group in state["param_groups"]}
    sizes = {name: len(indices) for name, indices in stored.items()}
    if None in sizes or sizes == {group["name"]: len(group["params"]) for group in groups}:
        return state

    def kind(group: str) -> str:
        return re.sub(r"^layer_\d+_|_x[\d.e+-]+$", "", group)

    group_of = {parameter: group["name"] for group in optimizer.param_groups for parameter in group["params"]}
    new_indices = {parameter: index for index, parameter in enumerate(group_of)}
    names = {parameter: name for name, parameter in model.named_parameters() if parameter in group_of}
    registers = {parameter for parameter, name in names.items() if name.endswith(".reg_token")}
    for moved in (registers, set(names)):
        # A parameter that has moved was in the stored group of its kind that has room for it
        stayed = Counter(group_of[parameter] for parameter in names if parameter not in moved)
        origins = {kind(group): group for group in stored if sizes[group] > stayed[group]}
        old_groups = {each: origins.get(kind(group_of[each])) if each in moved else group_of[each] for each in names}
        if Counter(old_groups.values()) != sizes:
            continue

        # Within a group, parameters are in the model's order
        remaining = {group: iter(indices) for group, indices in stored.items()}
        old_indices = {new_indices[parameter]: next(remaining[group]) for parameter, group in old_groups.items()}
        moments = {new: state["state"][old] for new, old in old_indices.items() if old in state["state"]}
        return {"state": moments, "param_groups": groups}
    return state  # of another network, which torch reports


# Fingerprints of data


def upgrade_fingerprint(fingerprint: Mapping[str, Any]) -> dict[str, Any]:
    """Return one level of a fingerprint without the location of flow files, and with today's keys of scenes."""
    upgraded = {key: value for key, value in fingerprint.items() if key != "folder"}
    if upgraded.get("source") == "synthetic world":
        upgraded["settings"] = upgrade_recipe({"data": {"world": upgraded["settings"]}})["data"]["world"]
    return upgraded


# Evaluation folders

_UNRECORDED_SETTINGS = {"image_mean": [0.485, 0.456, 0.406], "image_std": [0.229, 0.224, 0.225]}
_UNRECORDED_DESCRIPTIONS = ("frames", "own_normalisation", "ways")  # of behavior that has not changed


def upgrade_evaluation(stored: Any, current: Any) -> Any:
    """Complete the stored configuration of an evaluation, recursively, with the keys that it predates."""
    if not isinstance(stored, Mapping) or not isinstance(current, Mapping):
        return stored
    defaults = _UNRECORDED_SETTINGS | {key: current.get(key) for key in _UNRECORDED_DESCRIPTIONS}
    added = {key: defaults[key] for key in current if key in defaults and key not in stored}
    return added | {key: upgrade_evaluation(value, current.get(key)) for key, value in stored.items()}


def recorded_name(method: str, folder: Path | None) -> str:
    """Return a method's name in an evaluation folder. A model's absolute path is relative, unless it was recorded."""
    if folder is None or method in _evaluation_section(folder, "measured"):
        return method
    return with_relative_paths(method, folder)


def ignored_class_file(folder: Path | None, options: Mapping[str, Any]) -> bool:
    """Return whether an evaluation folder read label maps by the user's `options` alone, as it did by default."""
    from midway_hub.segmentation.labels import cityscapes

    data = _evaluation_section(folder, "protocol").get("data", {})
    has_default_classes = data.get("classes") == [entry.name for entry in cityscapes.CLASSES]
    return data.get("encoding", "auto") != "auto" and ("classes" in options or has_default_classes)


def scored_classes(folder: Path | None, classes: Sequence[str]) -> bool:
    """Return whether an evaluation folder has scores for these classes. Their names once could differ from a head's."""
    return _evaluation_section(folder, "protocol").get("classes") == list(classes)


def propagation_protocol(folder: Path | None) -> str | None:
    """Return the protocol of an evaluation folder of label propagation, which it keeps since the default changed."""
    return _evaluation_section(folder, "protocol").get("propagation", {}).get("name", "").partition(",")[0] or None


class SupersededMethods:
    """The methods of an evaluation folder that work differently today: `fit`, whose field was a canonical volume.

    Args:
        folder: The evaluation folder, if there is one.
        measured: The settings that each method has today.

    Attributes:
        settings: For each such method, the settings that the same call had then.
    """

    KIND = "a field fitted to the video"

    def __init__(self, folder: Path | None, measured: Mapping[str, dict[str, Any]]) -> None:
        self._measured = measured
        self.settings = {
            name: stored | self._unchanged_settings(measured[name])
            for name, stored in _evaluation_section(folder, "measured").items()
            if isinstance(stored, dict)
            and stored.get("kind") == self.KIND
            and measured.get(name, {}).get("kind") == f"{self.KIND}'s tracks"
        }

    @staticmethod
    def _unchanged_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
        from midway_hub.experimental.fitting import FitSettings
        from midway_hub.experimental.fitting.video import DEFAULT_SIZE

        changed = {"kind": settings["kind"], "size": DEFAULT_SIZE, "steps": FitSettings.steps, "lr": FitSettings.lr}
        return {name: value for name, value in settings.items() if (name, value) not in changed.items()}

    def upgrade_results(self, file: Path, lines: ResultLines, indices: Sequence[int]) -> ResultLines:
        """Return the lines of a results file. Such a method keeps its own only if it has all of these items."""
        folder = file.parent
        unfinished = [name for name in self.settings if not all((name, index) in lines for index in indices)]
        for name in self.settings.keys() - unfinished:
            _log.warning("%s has the scores of %s by an earlier method; for today's, use another folder", folder, name)

        lines = {key: line for key, line in lines.items() if key[0] not in unfinished}
        if unfinished:
            self._restart(file, lines, unfinished)
        return lines | {
            key: {**line, "settings": self.settings[key[0]]} for key, line in lines.items() if key[0] in self.settings
        }

    def _restart(self, file: Path, lines: ResultLines, names: Sequence[str]) -> None:
        # The lines go first, so that an interruption leaves none of them under the new settings.
        backup = Backup(file.parent)
        backup.move(file.with_name("results.json"))
        backup.move(file)
        write_text(file, "".join(json.dumps(line) + "\n" for line in lines.values()))

        configuration_file = file.with_name("configuration.json")
        configuration = read_json(configuration_file)
        configuration["measured"] |= {name: self._measured[name] for name in names}
        old_configuration = backup.move(configuration_file)
        write_json(configuration_file, configuration)
        _log.warning(
            "moved the unfinished results of %s by an earlier method to %s; starting again with today's",
            ", ".join(names),
            old_configuration and old_configuration.parent,
        )


def _evaluation_section(folder: Path | None, name: str) -> dict[str, Any]:
    """Return a section of an evaluation folder's configuration; empty if it has none."""
    if folder is None or not (file := folder / "configuration.json").is_file():
        return {}
    section = read_json(file, "remove the folder or choose another one to evaluate again").get(name)
    return section if isinstance(section, dict) else {}


# The caches of a run


def upgrade_footage(
    stored: Mapping[str, Any],
    paths: Mapping[str, str],
    *,
    has_features: bool,
    fps: float | None,
    max_frames: int | None,
    held_out: float,
    reader: str,
) -> dict[str, Any] | None:
    """Return the `footage.json` of a run that cached features without recording one; None for any other run.

    Such a run had equal shares, split by count. Unusable videos stay in the list, since the order of training depends
    on its length.
    """
    from midway_hub.media.video import VideoError, open_video
    from midway_hub.training.data.packs.layout import PackSettings, frames_to_keep

    if not (stored.get("earlier_release") if stored else has_features):
        return None

    videos = list(paths.items())
    share = None
    if max_frames is not None:
        count = min(len(videos), max(1, max_frames // 32))  # at least 32 frames of each
        videos = [videos[number * len(videos) // count] for number in range(count)]
        share = max_frames // count

    footage: dict[str, Any] = {"training": {}, "held_out": {}, "rejected": {}, "earlier_release": True}
    for name, path in videos:
        try:
            with open_video(path, reader=reader) as video:
                numbers = frames_to_keep(video.timestamps, PackSettings(fps=fps, max_frames=share, run=8)).ravel()
        except VideoError, OSError:
            numbers = np.arange(0)
        split = round((1 - held_out) * len(numbers))
        footage["training"][name] = numbers[:split].tolist()
        if held_out:
            footage["held_out"][name] = numbers[split:].tolist()
    return footage


def skips_damaged_video(footage: Mapping[str, Any], name: str) -> bool:
    """Return whether a run does without a damaged video, as runs did before they scanned their footage."""
    if footage.get("scanned"):
        return False
    _log.warning("skipping %s, which is damaged, as the release that began this run did", name)
    return True


def delete_earlier_frames(folder: Path, videos: Iterable[str]) -> None:
    """Delete the .npy files, named by a hash, in which earlier releases cached the frames of these videos."""
    hashes = (hashlib.sha256(name.encode(errors="backslashreplace")).hexdigest() for name in videos)
    delete_files(folder, [folder / f"{digest[:32]}.npy" for digest in hashes])
