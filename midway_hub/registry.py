"""The named checkpoints: where they live, what they are, and under which licence. Their cards say the rest."""

import difflib
import fnmatch
import json
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import Any

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)


class RegisteredName(str):
    """A name that always means the registered checkpoint, even beside a saved network in a folder of that name."""

    __slots__ = ()


DEFAULT_MODEL: str = RegisteredName("midway_pico")
BEST_MODEL: str = RegisteredName("midway_dinov2_v2")  # does every task on real footage; downloads its encoder
FLOW_MODEL: str = RegisteredName("midway_pico_flow_v2")  # the default where people wait for flow
MOTION_MODEL = "midway_dinov2_small"  # the encoder and the dynamics of midway_dinov2
FLOW_HEAD = "affine_flow_head"  # of midway_dinov2; it reads pixels only
ALL_PAIRS_HEAD = "all_pairs_flow_head"  # of FLOW_MODEL; it reads pixels only
SEGMENTATION_HEAD = "coco_segmentation_head"  # 27 classes of real scenes; it reads DINOv2-small
MOTION_SEGMENTER = "motion_segmenter_pico"  # bundled, but no `MidwayNetwork`, and so without an entry

TASKS = ("features", "motion", "flow", "segmentation")
HEAD_TASKS = ("flow", "segmentation")  # the tasks that a head does
FLOW_BASELINES = ("dis", "raft_large", "raft_small")  # flow estimators of other libraries, beside `ptlflow:NAME`

RECOMMENDED = (BEST_MODEL, FLOW_MODEL, "midway_dino_s16", "midway_vits_bdd100k")
PREDECESSORS = ("midway_dinov2", MOTION_MODEL, "midway_vits_flow", "midway_pico_flow")
TOYS = (DEFAULT_MODEL, "midway_pico_fast", "midway_pico_synthetic", "midway_pico_untrained")

COMPLETED = {
    "midway_vits_seg": "midway_vits_bdd100k",
    "midway_vitb_seg": "midway_vitb_bdd100k",
    "midway_vits_wt_seg": "midway_vits_wtvenice",
}
"""The names of the authors' checkpoints with the heads that `COMPLETE_COMMAND` adds, and the checkpoint of each."""

COMPLETE_COMMAND = "midway-hub train complete"

PAPER = "Hoang & Ren, arXiv 2510.05558"
_AUTHORS_REPO = "agentic-learning-ai-lab/Midway-Network"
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
            others = ", ".join(list_models(task=self.task or "flow"))
            wanted = "head" if self.task is None else f"{self.task} head"
            raise ValueError(f"{self.name} has no {wanted}. Checkpoints that have one: {others}.")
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


class UnknownModelError(ValueError):
    """A name that is not in the registry; the message lists close ones."""


_VITS = {"embed_dim": 384, "num_heads": 6, "motion_dim": 192, "target_network": "ema"}
_VITB = {"embed_dim": 768, "num_heads": 12, "motion_dim": 192, "target_network": "ema"}
_PICO = {
    "embed_dim": 128,
    "depth": 12,
    "num_heads": 4,
    "motion_dim": 64,
    "midway_heads": 2,
    "backward_heads": 4,
    "predictor_heads": 4,
    "target_network": "shared",
}

_SYNTHETIC = {
    "image_size": 64,
    "patch_size": 8,
    "embed_dim": 64,
    "depth": 3,
    "num_heads": 4,
    "levels": (1,),
    "num_motion_tokens": 4,
    "motion_dim": 64,
    "midway_depth": 2,
    "midway_heads": 2,
    "backward_heads": 4,
    "predictor_depth": 3,
    "predictor_heads": 4,
    "target_network": "shared",
}

_OURS: dict[str, Any] = {
    "bundled": True,
    "licence": "Apache-2.0",
    "licence_url": "https://www.apache.org/licenses/LICENSE-2.0",
    "citation": "midway_hub",
}
_released = partial(RegistryEntry, task=("features", "motion"), repo_id=_AUTHORS_REPO)
_head = partial(RegistryEntry, architecture={}, head_only=True, **_OURS)
_pico = partial(RegistryEntry, architecture=_SYNTHETIC, input_size=(3, 64, 64), **_OURS)

_STORED = (
    _released(
        name="midway_vits_bdd100k",
        summary="The authors' ViT-S/16, pretrained on BDD100K dash-cam videos.",
        architecture=_VITS,
        filename="midway-bdd-vit-s-ep300.pth",
        datasets=("bdd100k",),
        parameters={"encoder": 21_665_664, "dynamics": 36_600_000},
        torch_hub="midway_vits",
    ),
    _released(
        name="midway_vitb_bdd100k",
        summary="The authors' ViT-B/16, pretrained on BDD100K dash-cam videos.",
        architecture=_VITB,
        filename="midway-bdd-vit-b-ep300.pth",
        datasets=("bdd100k",),
        parameters={"encoder": 85_798_656, "dynamics (motion width 192)": 129_722_304},
        torch_hub="midway_vitb",
    ),
    _released(
        name="midway_vits_wtvenice",
        summary="The authors' ViT-S/16, pretrained on the Venice video of Walking Tours.",
        architecture=_VITS,
        filename="midway-wt-venice-vit-s-ep100.pth",
        datasets=("walking-tours-venice",),
        parameters={"encoder": 21_665_664, "dynamics": 36_600_000},
        torch_hub="midway_vits_wt",
    ),
    _pico(
        name="midway_pico",
        summary="A small network with flow and segmentation heads, trained on synthetic scenes; inside the package.",
        task=("features", "motion", "flow", "segmentation"),
        sha256="5cda3da58a8a616a09184df3ecc167ee843b334e9b1fe741273e31ee735614fa",
        parameters={"encoder": 166_656, "dynamics": 349_248, "flow head": 1_249_096, "segmentation head": 1_097_897},
        torch_hub="midway_pico",
    ),
    _pico(
        name="midway_pico_fast",
        summary="`midway_pico`'s encoder and dynamics with a small, fast flow head; inside the package.",
        task=("features", "motion", "flow"),
        sha256="9e187a98178d04fdc7f26454fe4ee686c8d77b74e2a28735ecea6fab5476cfd5",
        parameters={"encoder": 166_656, "dynamics": 349_248, "flow head": 92_890},
        torch_hub="midway_pico_fast",
    ),
    _pico(
        name="midway_pico_synthetic",
        summary="A tiny network with flow and segmentation heads, trained on synthetic scenes; inside the package. "
        "`midway_pico` is its successor.",
        task=("features", "motion", "flow", "segmentation"),
        sha256="b130b6193767983cbfbf65f30dd12d87e1ac4037f97ef31400f5bfa580c1ad5c",
        parameters={"encoder": 166_656, "dynamics": 349_248, "flow head": 215_667, "segmentation head": 522_633},
        torch_hub="midway_pico_synthetic",
    ),
    RegistryEntry(
        name="midway_pico_untrained",
        summary="UNTRAINED: a small network of seeded random numbers, inside the package, for trying the code out.",
        task=("features", "motion"),
        architecture=_PICO,
        sha256="894ad64de092de5bb1cbd87ae2581bec624b244e1ff218c36cad358082fb4485",
        parameters={"encoder": 2_503_296, "dynamics": 4_106_304},
        torch_hub="midway_pico_untrained",
        **_OURS,
        trained=False,
    ),
    RegistryEntry(
        name=MOTION_MODEL,
        summary="Warping dynamics for correspondence on real footage; inside the package, but fetches DINOv2-small.",
        task=("features", "motion"),
        architecture={"encoder": "dinov2_small", "embed_dim": 384, "patch_size": 14, "predictor": "warp"}
        | {"num_motion_tokens": 256, "motion_dim": 4, "midway_heads": 1, "backward": False, "gating": False},
        sha256="122578ca0b7de2e686e92377290eabe443b72103c92ce5eba5ff828ae3e65400",
        parameters={"dynamics": 544_260},
        torch_hub=MOTION_MODEL,
        **_OURS,
    ),
    RegistryEntry(
        name="midway_dinov2_v2",
        summary="Features, motion latents, flow that reads both, and segmentation of real video; fetches DINOv2-small.",
        task=TASKS,
        architecture={"encoder": "dinov2_small", "embed_dim": 384, "patch_size": 14, "predictor": "subpatch_warp"}
        | {"num_motion_tokens": 256, "motion_dim": 4, "midway_heads": 1, "backward": False, "gating": False},
        sha256="e2b329e3d610d6d3ed72cf53b7ee0f5ae3942944eea44142e857deeef8e48f87",
        parameters={"dynamics": 675_792, "flow head": 703_461, "segmentation head": 224_539},
        torch_hub="midway_dinov2_v2",
        **_OURS,
    ),
    RegistryEntry(
        name="midway_dino_s16",
        summary="The paper's dynamics, which learned motion from prediction alone, and both heads; fetches DINO.",
        task=TASKS,
        architecture={"encoder": "timm:vit_small_patch16_224.dino", "embed_dim": 384, "levels": (8, 6, 4)}
        | {"projection_dim": 70, "position_dim": 26, "num_motion_tokens": 100, "motion_dim": 96, "mlp_ratio": 1.0}
        | {"midway_depth": 2, "predictor_depth": 3, "midway_heads": 1, "backward_heads": 1, "predictor_heads": 1},
        sha256="ef949c797a9c1b722bd4097d3a78c214c8029fd8b801b95cf30766b0f58bd4a3",
        parameters={"dynamics": 1_303_522, "flow head": 531_428, "segmentation head": 224_539},
        torch_hub="midway_dino_s16",
        **_OURS,
    ),
    _head(
        name=FLOW_HEAD,
        summary="A flow head for small and large motion that reads pixels only; inside the package.",
        task=("flow",),
        sha256="22ec8dc395ce8a2e2310122aa56afdce62a142c9002482f55efa973bf7f17ec8",
        parameters={"flow head": 331_687},
    ),
    _head(
        name=ALL_PAIRS_HEAD,
        summary="A flow head that keeps small moving subjects, and reads pixels only; inside the package.",
        task=("flow",),
        sha256="581328fa98d13b1258241860e096bb5410fa7d7867b8f729183ebfa30f0fd1d4",
        parameters={"flow head": 531_428},
    ),
    _head(
        name=SEGMENTATION_HEAD,
        summary="A segmentation head for COCO-Stuff's 27 groups of classes on DINOv2-small; inside the package.",
        task=("segmentation",),
        sha256="ce106295d4af65e19748dfe79372597ab0c2db180a5c62f2c85f19c8fa6978d0",
        parameters={"segmentation head": 224_539},
    ),
)
_ENTRIES: dict[str, RegistryEntry] = {entry.name: entry for entry in _STORED}

ENCODERS = {
    "dinov2_small": "transformers:facebook/dinov2-small",
    "dinov2_base": "transformers:facebook/dinov2-base",
    "dinov2_large": "transformers:facebook/dinov2-large",
    "siglip_base": "transformers:google/siglip-base-patch16-224",
    "siglip2_base": "transformers:google/siglip2-base-patch16-224",
    "vjepa2_large": "transformers:facebook/vjepa2-vitl-fpc64-256",
}
"""Short names of encoders of other libraries, each fetched from its own publisher under its own licence."""

SAM = "facebook/sam2.1-hiera-tiny"  # turns boxes and clicks into masks
SAM_REVISION = "de431c4043854a71d8101e17995dfe596bf101a5"

_TIMM_NAME = re.compile(r"[a-z0-9]+_\w*patch\d+")  # how timm names vision transformers


def list_models(pattern: str = "*", task: str | None = None) -> list[str]:
    """List the registered checkpoints.

    Args:
        pattern: Shell pattern that a name must match, such as `"*vits*"`.
        task: Keep the checkpoints that can do this: one of `TASKS`.

    Returns:
        Names that `MidwayNetwork.from_pretrained` takes, in the registry's order.

    Raises:
        TypeError: The pattern is not a string.
        ValueError: The task is unknown.
    """
    return [entry.name for entry in _matching(pattern, task) if not entry.head_only]


def own_models() -> list[str]:
    """List the checkpoints whose weights this project made: those inside the package, without plugins' compositions."""
    return [entry.name for entry in _ALL if entry.bundled and not entry.head_only]


def offline_flow_models() -> list[str]:
    """List the checkpoints with a flow head that load without any download."""
    entries = [get_entry(name) for name in list_models(task="flow")]
    return [entry.name for entry in entries if entry.bundled and "encoder" not in entry.architecture]


def list_heads(pattern: str = "*", task: str | None = None) -> list[str]:
    """List the registered heads that are stored without a network.

    Args:
        pattern: Shell pattern that a name must match.
        task: Keep the heads that do this: one of `TASKS`.

    Returns:
        Names that `MidwayNetwork.attach_head` takes. It also takes those of checkpoints that have a head.

    Raises:
        TypeError: The pattern is not a string.
        ValueError: The task is unknown.
    """
    return [entry.name for entry in _matching(pattern, task) if entry.head_only]


def _matching(pattern: str, task: str | None) -> list[RegistryEntry]:
    if not isinstance(pattern, str):
        raise TypeError(f"pattern must be a string such as '*vits*', got {type(pattern).__name__}")
    if task is not None and task not in TASKS:
        raise ValueError(f"task must be one of {', '.join(TASKS)}, got {task!r}")
    entries = [entry for entry in _ENTRIES.values() if fnmatch.fnmatchcase(entry.name, pattern)]
    return [entry for entry in entries if task is None or task in entry.task]


def register_checkpoint(entry: RegistryEntry) -> RegistryEntry:
    """Make a checkpoint or head known by a name, beside the package's own.

    Args:
        entry: What it is, and where its weights are: in a Hub repository, or in other entries (`compose`).

    Returns:
        The entry.

    Raises:
        ValueError: Another entry has that name, or this one does not say where its weights are.
    """
    if _ENTRIES.get(entry.name, entry) != entry:
        raise ValueError(f"a checkpoint named {entry.name!r} is already registered; choose another name")
    if entry.base is None and (entry.bundled or entry.repo_id is None):
        raise ValueError(f"{entry.name}: third-party weights must come from a Hugging Face repository; set repo_id")
    _ENTRIES[entry.name] = entry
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
    )
    return replace(composed, **fields)


def is_name(text: object) -> bool:
    """Return whether this means a registered checkpoint. A saved model in a folder of that name takes precedence."""
    return isinstance(text, str) and _find(text) is not None and not _is_hidden(text)


def is_completed_name(text: object) -> bool:
    """Return whether this means one of `COMPLETED`, rather than a plugin's checkpoint or a folder of that name."""
    return isinstance(text, str) and text in COMPLETED and _find(text) is None and not _is_hidden(text)


def is_encoder(text: object) -> bool:
    """Return whether this means an external encoder: `dinov2_small`, `timm:NAME` or `transformers:ID`."""
    if not isinstance(text, str):
        return False
    return (text.partition("@")[0] in ENCODERS or text.startswith(("timm:", "transformers:"))) and not _is_hidden(text)


def _is_hidden(name: str) -> bool:
    """Return whether a saved model has this name. Other folders, such as results named after a model, do not count."""
    return not isinstance(name, RegisteredName) and Path(name, "config.json").exists()


def _find(name: str) -> RegistryEntry | None:
    aliased = (entry for entry in _ENTRIES.values() if name and entry.torch_hub == name)
    return _ENTRIES.get(name) or next(aliased, None)


def is_flow_baseline(text: str) -> bool:
    """Return whether this names another library's flow estimator: `dis`, `raft_small[=FILE]`, `ptlflow:NAME`, ..."""
    return text.partition("=")[0] in FLOW_BASELINES or text.startswith("ptlflow:")


def get_entry(name: str) -> RegistryEntry:
    """Look up a registered checkpoint or head.

    Args:
        name: Its name, as in `list_models()` or `list_heads()`, or that of its torch.hub entry.

    Returns:
        Its entry.

    Raises:
        UnknownModelError: There is no such name; the message says what to type instead.
    """
    entry = _find(name)
    if entry is None:
        raise UnknownModelError(f"There is no checkpoint named {name!r}. {suggest(name)}")
    return entry


def bundled_folder(entry: RegistryEntry) -> Path:
    """Return the folder of an entry's files inside the package, whether or not it exists."""
    return Path(str(files("midway_hub.weights"))) / entry.name


def config_of(entry: RegistryEntry) -> dict[str, Any]:
    """Return an entry's `config.json`, as far as it is known without a download."""
    if entry.base is not None:
        return {**config_of(get_entry(entry.base)), **head_configs(entry)}
    if entry.bundled:
        config: dict[str, Any] = json.loads((bundled_folder(entry) / "config.json").read_text(encoding="utf-8"))
        return config
    return {"model_type": "midway", **entry.architecture}


def head_configs(entry: RegistryEntry) -> dict[str, Any]:
    """Return the configurations of a composition's heads as keywords of `MidwayConfig`, as far as they are known."""
    configs = {}
    for head in entry.heads:
        key = f"{head.task}_head"
        if stored := config_of(get_entry(str(head.name))).get(key):
            configs[key] = {**stored, **head.settings}
    return configs


def suggest(name: str) -> str:
    """Say what to type instead of a name that is not registered."""
    if is_encoder(name):
        return f"It is an external encoder, {ENCODERS.get(name, name)}; load it with MidwayNetwork.from_pretrained."
    if is_flow_baseline(name):
        return "It is a flow baseline; use it with `midway-hub flow` (--model, --compare) or with --flow."
    if name == MOTION_SEGMENTER:
        return "It is a motion segmenter; use it with `midway-hub segment-motion`."
    if name in COMPLETED:
        return (
            f"Make it with `{COMPLETE_COMMAND} {COMPLETED[name]}`, which needs the extra `train` and no GPU. Or use "
            f"{BEST_MODEL}, or fit a head for your own classes: midway-hub segment VIDEO -m {COMPLETED[name]} "
            "--examples FOLDER."
        )

    # Compare without case and punctuation; a short name of an encoder also goes by its repository's name.
    known = {_letters(each): each for each in (*_ENTRIES, *ENCODERS, *FLOW_BASELINES)}
    known |= {_letters(source.rpartition("/")[2]): short for short, source in ENCODERS.items()}
    letters = _letters(name)
    if letters in known:
        return f"Did you mean {known[letters]!r}?"

    close = difflib.get_close_matches(letters, known, n=3, cutoff=0.6)
    close += [each for each in known if letters and each.startswith(letters)]
    guesses = list(dict.fromkeys(known[each] for each in close))
    if _TIMM_NAME.match(name):
        guesses.insert(0, f"timm:{name}")
    question = f"Did you mean {' or '.join(map(repr, guesses))}? " if guesses else ""
    return (
        f"{question}Registered names: {', '.join(_ENTRIES)}; external encoders: {', '.join(ENCODERS)}, timm:NAME, "
        f"transformers:ID; flow baselines: {', '.join(FLOW_BASELINES)}, ptlflow:NAME. For a Hub repository, use "
        "'owner/name'."
    )


def encoder_of_repository(repo_id: str) -> str | None:
    """Return the short name of the external encoder that a Hub repository (`"owner/name"`) contains, if it has one."""
    return next((short for short, source in ENCODERS.items() if source == f"transformers:{repo_id.lower()}"), None)


def of_repository(repo_id: str) -> list[str]:
    """List the registered names whose weights live in one Hugging Face repository (`"owner/name"`)."""
    return [name for name, entry in _ENTRIES.items() if entry.repo_id == repo_id]


def of_file(filename: str) -> str | None:
    """Find the registered name of a published file, given without folders."""
    return next((name for name, entry in _ENTRIES.items() if entry.filename == filename), None)


def _letters(name: str) -> str:
    return re.sub(r"[^a-z0-9]+", "", name.lower())


# Compositions

_ACCURATE_FLOW = HeadSource(FLOW_HEAD, settings={"updates": 3})

_COMPOSED = (
    compose(
        "midway_pico_flow",
        "Fast optical flow for real footage, beside `midway_pico`'s encoder and dynamics; inside the package.",
        base="midway_pico_fast",
        heads=[FLOW_HEAD],
    ),
    compose(
        "midway_pico_flow_v2",
        "Fast optical flow that keeps small subjects, beside `midway_pico`'s encoder and dynamics; inside the package.",
        base="midway_pico_fast",
        heads=[ALL_PAIRS_HEAD],
    ),
    compose(
        "midway_dinov2",
        "The predecessor of `midway_dinov2_v2`, whose flow reads pixels only; fetches DINOv2-small.",
        base=MOTION_MODEL,
        heads=[_ACCURATE_FLOW, SEGMENTATION_HEAD],
    ),
    compose(
        "midway_vits_flow",
        "The authors' ViT-S/16 (BDD100K) with our pixel-only flow head, which is not the paper's DPT head.",
        base="midway_vits_bdd100k",
        heads=[_ACCURATE_FLOW],
    ),
    compose(
        "midway_vits_flow_v2",
        "The authors' ViT-S/16 (BDD100K) with the pixel-only flow head of `midway_pico_flow_v2`.",
        base="midway_vits_bdd100k",
        heads=[ALL_PAIRS_HEAD],
    ),
)
_ENTRIES |= {entry.name: entry for entry in _COMPOSED}
_ALL = (*_STORED, *_COMPOSED)

NO_VITS_SEGMENTATION = suggest("midway_vits_seg")  # a name of earlier releases

__all__ = [
    "TASKS",
    "HeadSource",
    "Measured",
    "RegistryEntry",
    "Reported",
    "UnknownModelError",
    "compose",
    "get_entry",
    "list_heads",
    "list_models",
    "register_checkpoint",
]
