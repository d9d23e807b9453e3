"""Heads as parts: saved, loaded and attached without the network that they were trained on.

A saved head is a folder with `model.safetensors`, whose keys are those of a whole checkpoint, and a `config.json` with

- `flow_head` or `segmentation_head`: the head's configuration;
- `head_normalisation`: the mean and standard deviation of the frames that it was trained on;
- `reads`: the signature of the features that it reads, as from `Trunk.signature`; empty for a pixel-only head;
- `resizing`: the processor's settings for the size of a segmentation head's frames, if it has one;
- `model`: the checkpoint that runs it unless another is named.
"""

import hashlib
import json
import os
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor

from midway_hub._utils.messages import some_of
from midway_hub._utils.version import UPGRADE_ADVICE
from midway_hub.hub.errors import CorruptWeightsError
from midway_hub.hub.sources import Resolved
from midway_hub.hub.weight_files import (
    CONFIG,
    HEAD_TYPE,
    INDEX,
    PREPROCESSOR,
    WEIGHTS,
    check_no_adapter,
    read_object,
    stored_type,
    weight_files,
)
from midway_hub.migrations.records import RESIZING, upgrade_reads
from midway_hub.models.config import MidwayConfig
from midway_hub.models.encoders.importing import includes_encoder
from midway_hub.models.heads.base import Head, build_head, head_config
from midway_hub.models.heads.staleness import IncompatibleHeadError, stale_head_error
from midway_hub.models.processing import MidwayImageProcessor, Normalisation, read_processor
from midway_hub.models.storage.states import stored_form, submodule_state
from midway_hub.models.storage.wrappers import tensor_shapes
from midway_hub.registry import HEAD_TASKS, HeadSource

HASH_DTYPES = (torch.float16, torch.bfloat16)
"""Weights are hashed after rounding to each of these, so that a network is recognised in any precision."""

RESIZING_SETTINGS = ("fit", "size", "multiple", "resample")  # of a processor

# The configuration that decides what a module computes, beside its weights.
_ENCODER_SETTINGS = ("num_heads", "positions")
_DYNAMICS_SETTINGS = ("levels", "predictor", "refinement", "midway_heads", "backward_heads", "predictor_heads")


@dataclass(frozen=True)
class Trunk:
    """What a head can read of a network, whether that is in memory or in files."""

    config: MidwayConfig
    tensors: Mapping[str, Tensor]
    normalisation: Normalisation

    @classmethod
    def of_network(cls, net: Any) -> Trunk:
        """Describe a network in memory, in the form that `save_pretrained` would store."""
        return cls(*stored_form(net), net.image_processor.normalisation)

    @classmethod
    def of_checkpoint(cls, files: Resolved, *, without_heads: Iterable[str] = ()) -> Trunk:
        """Open a checkpoint without building its network. The code of the heads of some tasks need not be there."""
        values, _ = MidwayConfig.get_config_dict(files.directory)
        config = MidwayConfig.from_dict(values | {f"{task}_head": None for task in without_heads})
        tensors = map_tensors(files)
        if includes_encoder(config, tensors):  # the configuration already identifies these weights
            tensors = {key: tensor for key, tensor in tensors.items() if not key.startswith("student.")}
        return cls(config, tensors, stored_processor(files.directory, config).normalisation)

    def head_normalisation(self, task: str) -> Normalisation:
        """Return the normalisation that the network's head was trained with."""
        stored = (self.config.head_normalisation or {}).get(task)
        return self.normalisation if stored is None else Normalisation.of_transformers(stored)

    def signature(self, task: str, requires: Iterable[str]) -> dict[str, list[str]]:
        """Identify the features that a head reads, in the form that saved heads and classifiers store.

        Encoders are hashed by their role, not by their name: a head that was trained on a frozen copy of the teacher
        fits the network that the copy was taken from.

        Args:
            task: The head's task. Only a flow head reads the encoder of source frames.
            requires: The modules that the head's configuration requires.

        Returns:
            The values that identify each part; two signatures agree on a part if they share a value. A module has one
            sha256 per dtype of `HASH_DTYPES`. The part `position_resizing`, of a built-in encoder with learned
            positions, has the value of that setting. A pixel-only head has no parts.
        """
        requires = set(requires)
        if not requires:
            return {}

        config = self.config
        if config.encoder is None:
            encoder_settings = [getattr(config, name) for name in _ENCODER_SETTINGS]
        else:
            encoder_settings = [config.encoder["sha256"] or config.encoder["source"]]
        encoder_settings.append(self.normalisation.to_dict())

        signature = {"encoder": self._hash("student." if config.has_one_encoder else "teacher.", encoder_settings)}
        if task == "flow":
            signature["source encoder"] = (
                signature["encoder"] if config.has_one_encoder else self._hash("student.", encoder_settings)
            )
        if config.encoder is None and config.positions == "learned":
            signature[RESIZING] = [config.position_resizing]
        if "dynamics" in requires:
            signature["dynamics"] = self._hash("dynamics.", [getattr(config, name) for name in _DYNAMICS_SETTINGS])
        if "decoder" in requires:
            signature["decoder"] = self._hash("pair_decoder.", [config.pair_decoder])
        return signature

    def _hash(self, prefix: str, settings: Sequence[Any]) -> list[str]:
        digests = [hashlib.sha256(json.dumps(settings, sort_keys=True).encode()) for _ in HASH_DTYPES]
        for name, tensor in sorted(submodule_state(self.tensors, prefix).items()):
            values = tensor.detach().cpu().flatten()
            for digest, dtype in zip(digests, HASH_DTYPES, strict=True):
                digest.update(f"{name} {tuple(tensor.shape)}".encode())
                digest.update(values.to(dtype).view(torch.uint8).numpy().tobytes())
        return [digest.hexdigest() for digest in digests]


@dataclass(frozen=True)
class StoredHead:
    """A head as it was read from files."""

    source: HeadSource
    task: str
    config: Mapping[str, Any]  # as stored, without the source's settings
    weights: Mapping[str, Tensor]
    normalisation: Normalisation  # of the frames that it was trained on
    signature: Mapping[str, Sequence[str]]  # as from `Trunk.signature`
    resizing: Mapping[str, Any] | None  # as from `head_resizing`

    @property
    def name(self) -> str:
        return f"the {self.task} head of {self.source.name}"


def check_head_folder(directory: Path) -> None:
    """Raise a FileExistsError if saving a head in a folder would overwrite another model, or hide an adapter."""
    check_no_adapter([path.name for path in directory.glob("*")], directory)
    taken = [name for name in (CONFIG, WEIGHTS, INDEX) if (directory / name).exists()]
    if taken and stored_type(directory) != HEAD_TYPE:
        raise FileExistsError(f"{directory / taken[0]} belongs to another model; save the head in a separate folder.")


def head_resizing(task: str, processor: MidwayImageProcessor) -> dict[str, Any] | None:
    """Return the settings by which a processor resizes the frames of a task's head; None if it does not."""
    if task != "segmentation" or processor.scale is None:
        return None
    return {name: getattr(processor, name) for name in RESIZING_SETTINGS}


def read_heads(source: HeadSource, files: Resolved) -> list[StoredHead]:
    """Read the heads that a source asks for, from a saved head or from a whole checkpoint.

    Raises:
        ValueError: There is no such head.
        CorruptWeightsError: The configuration of a saved head is incomplete.
    """
    config = read_object(files.directory / CONFIG)
    tasks = source.tasks([task for task in HEAD_TASKS if config.get(f"{task}_head") is not None])
    head_configs = {}
    for task in tasks:
        if task in config.get("stale_heads", ()):
            raise stale_head_error(task, os.fspath(source.name))
        try:
            head_configs[task] = head_config(task, config[f"{task}_head"])
        except ValueError as error:
            error.args = (f"The {task} head of {source.name} is invalid: {error}. {UPGRADE_ADVICE}",)
            raise
    if config["model_type"] == HEAD_TYPE:
        return [_read_saved_head(source, task, config, files) for task in tasks]

    trunk = Trunk.of_checkpoint(files)
    processor = stored_processor(files.directory, trunk.config)
    if "segmentation" in tasks and processor.scale:
        config["segmentation_head"]["scale"] = list(processor.scale)
    return [
        StoredHead(
            source=source,
            task=task,
            config=config[f"{task}_head"],
            weights=submodule_state(trunk.tensors, f"{task}_head."),
            normalisation=trunk.head_normalisation(task),
            signature=trunk.signature(task, head_configs[task].requires),
            resizing=head_resizing(task, processor),
        )
        for task in tasks
    ]


def _read_saved_head(source: HeadSource, task: str, config: Mapping[str, Any], files: Resolved) -> StoredHead:
    try:
        normalisation = MidwayImageProcessor(**config["head_normalisation"][task]).normalisation
        signature = {part: list(values) for part, values in config["reads"].items()}
        stored = dict(config[f"{task}_head"])
        resizing = head_resizing(task, MidwayImageProcessor(**config.get("resizing", {})))
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise CorruptWeightsError(
            f"{files.directory / CONFIG} does not describe a saved head ({type(error).__name__}: {error}). "
            "Write it again with save_head()."
        ) from error
    return StoredHead(
        source=source,
        task=task,
        config=stored,
        weights=submodule_state(map_tensors(files), f"{task}_head."),
        normalisation=normalisation,
        signature=signature,
        resizing=resizing,
    )


def composed_config(base: Resolved, heads: Sequence[tuple[HeadSource, Resolved]]) -> MidwayConfig:
    """Return the configuration that `attach_heads` would give a checkpoint, without building its network."""
    stored_heads = [stored for source, files in heads for stored in read_heads(source, files)]
    trunk = Trunk.of_checkpoint(base, without_heads=[stored.task for stored in stored_heads])
    config = trunk.config
    for stored in stored_heads:
        config = config.with_head(stored.task, load_head(stored, trunk).config)
        record_normalisation(config, stored, trunk)
    return config


def record_normalisation(config: MidwayConfig, stored: StoredHead, trunk: Trunk) -> None:
    """Note in a configuration that a head was trained on frames with another normalisation than the trunk's."""
    if stored.normalisation != trunk.normalisation:
        config.head_normalisation = {**(config.head_normalisation or {}), stored.task: stored.normalisation.to_dict()}


def mismatches(signature: Mapping[str, list[str]], recorded: Mapping[str, Sequence[str]]) -> list[str]:
    """Return the parts in which a `Trunk.signature` differs from the one that a head or a classifier has recorded."""
    recorded = upgrade_reads(recorded, signature)
    return [part for part, values in signature.items() if set(values).isdisjoint(recorded.get(part, ()))]


def _mismatch_error(stored: StoredHead, trunk: Trunk, part: str, actual: str) -> IncompatibleHeadError:
    """Explain that a head was trained with another value than `actual` for one part of its signature."""
    recorded = str((stored.signature.get(part) or ["not recorded"])[0])
    if part == RESIZING:
        return IncompatibleHeadError(
            f"Cannot attach {stored.name}: it was trained with {RESIZING}={recorded!r}, but this network has "
            f"{actual!r}. Load the network with the head's value."
        )
    advice = "Attach it to the network that it was trained on, or train a head on this one."
    if part == "source encoder" and not trunk.config.has_one_encoder:
        advice = 'If it was trained with one encoder for both frames, attach it to net.with_shared_encoder("teacher").'
    return IncompatibleHeadError(
        f"Cannot attach {stored.name}: it was trained on the features of another {part} (sha256 {recorded[:12]}; this "
        f"network's is {actual[:12]}). {advice}"
    )


def load_head(stored: StoredHead, trunk: Trunk) -> Head:
    """Check that a head fits a trunk, build it with the source's settings, and load its weights.

    Raises:
        IncompatibleHeadError: The head was trained on other features than the trunk's.
        ValueError: The settings change which features the head reads, or its weights do not match its configuration.
    """
    signature = trunk.signature(stored.task, head_config(stored.task, stored.config).requires)
    if parts := mismatches(signature, stored.signature):
        raise _mismatch_error(stored, trunk, parts[0], signature[parts[0]][0])

    feature_info = trunk.config.feature_info
    settings = stored.source.settings
    with torch.random.fork_rng(devices=()):  # the drawn weights are replaced; the caller's random state stays
        head = build_head(stored.task, {**stored.config, **settings}, feature_info)

    if settings:
        with torch.device("meta"):
            original = build_head(stored.task, stored.config, feature_info)
        if (head.layers, head.config.requires) != (original.layers, original.config.requires):
            raise ValueError(f"The settings {dict(settings)} change which features {stored.name} reads.")

    expected = tensor_shapes(head.state_dict())
    actual = tensor_shapes(stored.weights)
    if mismatched := sorted(key for key in expected.keys() | actual.keys() if expected.get(key) != actual.get(key)):
        cause = f"the settings {dict(settings)}" if settings else "its configuration"
        raise ValueError(
            f"The weights of {stored.name} do not match {cause}; keys that are missing, unexpected or have the wrong "
            f"shape: {some_of(mismatched)}."
        )
    head.load_state_dict(stored.weights)
    return head


def map_tensors(files: Resolved) -> dict[str, Tensor]:
    """Map a folder's tensors into memory; only those that are used are read."""
    return {
        key: tensor for path in weight_files(files.directory, files.variant) for key, tensor in load_file(path).items()
    }


def stored_processor(folder: Path | None, config: MidwayConfig) -> MidwayImageProcessor:
    """Return the processor in a folder. Without one, an external encoder's normalisation applies, or ImageNet's."""
    file = folder / PREPROCESSOR if folder is not None and (folder / PREPROCESSOR).is_file() else None
    normalisation = Normalisation.of_transformers(config.encoder) if config.encoder else Normalisation()
    return read_processor(file, patch_size=config.patch_size, normalisation=normalisation)
