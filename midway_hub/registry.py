"""The named checkpoints: where they live, what they are, and under which licence. Their cards say the rest."""

import difflib
import fnmatch
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import partial
from importlib.resources import files
from pathlib import Path
from typing import Any

IMAGENET_MEAN = (0.485, 0.456, 0.406)
IMAGENET_STD = (0.229, 0.224, 0.225)

DEFAULT_MODEL = "midway_pico"
FLOW_MODEL = "midway_pico_fast"  # the default where people wait for flow
MOTION_MODEL = "midway_dinov2_small"  # shows correspondence in its place

PAPER = "Hoang & Ren, arXiv 2510.05558"
_AUTHORS_REPO = "agentic-learning-ai-lab/Midway-Network"
_CC_BY = "https://creativecommons.org/licenses/by/4.0/"
_CITATION = (
    "Hoang & Ren. Midway Network: Learning Representations for Recognition and Motion from Latent "
    "Dynamics. ICLR 2026, arXiv 2510.05558."
)


@dataclass(frozen=True)
class Reported:
    """A number that a publication reports."""

    task: str
    value: str
    source: str


@dataclass(frozen=True)
class Measured:
    """A number that was measured, with the command that prints it again."""

    value: str
    command: str


@dataclass(frozen=True)
class RegistryEntry:
    """One named checkpoint. `recipe` and what follows `trained` are for the card of one that comes without its own."""

    name: str  # what `from_pretrained` takes
    summary: str  # one sentence of what it is
    task: tuple[str, ...]  # what it can do: any of `TASKS`
    architecture: Mapping[str, Any]  # keyword arguments of `MidwayConfig`. Weights that say otherwise win over it.
    repo_id: str | None = None  # Hugging Face repository, or None for weights inside the package
    filename: str | None = None  # safetensors, or the authors' `.pth`, which is converted once
    revision: str | None = None  # pinned commit. None: the commit that a cache resolves first is kept in that cache.
    sha256: str | None = None  # of `filename`, or the bundled `model.safetensors`; None: as the Hub says
    bundled: bool = False  # whether the weights are inside the package
    licence: str = "CC-BY-4.0"  # SPDX name of the weights' licence
    licence_url: str | None = _CC_BY  # where the licence can be read
    citation: str = _CITATION  # whom to name when the weights are used
    recipe: str = ""  # training in one paragraph
    datasets: tuple[str, ...] = ()  # short names of what it was trained on
    parameters: Mapping[str, int] = field(default_factory=dict)  # counts by part, without moving averages
    torch_hub: str = ""  # name of its torch.hub entry
    input_size: tuple[int, int, int] = (3, 224, 224)  # channels, height and width in pixels of a training crop
    mean: tuple[float, float, float] = IMAGENET_MEAN  # of pixels in [0, 1], which inputs are normalised with
    std: tuple[float, float, float] = IMAGENET_STD
    trained: bool = True  # whether the weights were trained. False: seeded random numbers.
    limits: tuple[str, ...] = ()  # what it is not good for, a sentence each
    pictures: Mapping[str, str] = field(default_factory=dict)  # captions by address
    measured: Mapping[str, Measured] = field(default_factory=dict)  # numbers that were measured, by what they are
    reported: tuple[Reported, ...] = ()  # numbers that a publication reports


class UnknownModelError(ValueError):
    """A name that is not in the registry; the message lists close ones."""


TASKS = ("features", "motion", "flow", "segmentation")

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
_pico = partial(RegistryEntry, architecture=_SYNTHETIC, input_size=(3, 64, 64), **_OURS)

_ALL = (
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
)
_ENTRIES: dict[str, RegistryEntry] = {entry.name: entry for entry in _ALL}

ENCODERS = {
    "dinov2_small": "transformers:facebook/dinov2-small",
    "dinov2_base": "transformers:facebook/dinov2-base",
    "dinov2_large": "transformers:facebook/dinov2-large",
    "siglip_base": "transformers:google/siglip-base-patch16-224",
    "siglip2_base": "transformers:google/siglip2-base-patch16-224",
    "vjepa2_large": "transformers:facebook/vjepa2-vitl-fpc64-256",
}
"""Short names of encoders of other libraries, each fetched from its own publisher under its own licence."""


def list_models(pattern: str = "*", task: str | None = None) -> list[str]:
    """List the registered names, in the registry's order.

    Args:
        pattern: Shell pattern that a name must match, such as `"*vits*"`.
        task: Keep the checkpoints that can do this: one of `TASKS`.
    """
    if not isinstance(pattern, str):
        raise TypeError(f"pattern must be a string such as '*vits*', got {type(pattern).__name__}")
    if task is not None and task not in TASKS:
        raise ValueError(f"task must be one of {', '.join(TASKS)}, got {task!r}")
    return [
        name
        for name, entry in _ENTRIES.items()
        if fnmatch.fnmatchcase(name, pattern) and (task is None or task in entry.task)
    ]


def register_checkpoint(entry: RegistryEntry) -> RegistryEntry:
    """Make a checkpoint known by a name, beside the package's own: `from_pretrained(entry.name)` fetches its weights.

    Raises:
        ValueError: Another one has that name, or the entry does not say where its weights are.
    """
    if _ENTRIES.get(entry.name, entry) != entry:
        raise ValueError(f"there is a checkpoint {entry.name!r} already; choose another name")
    if entry.bundled or entry.repo_id is None:
        raise ValueError(f"{entry.name}: weights of others come from a Hugging Face repository; give repo_id")
    _ENTRIES[entry.name] = entry
    return entry


def is_name(text: object) -> bool:
    """Return whether this is the name of a registered checkpoint, and no path that exists: that would win."""
    return isinstance(text, str) and text in _ENTRIES and not Path(text).exists()


def is_encoder(text: object) -> bool:
    """Return whether this names another library's encoder (`dinov2_small`, `timm:NAME`, `transformers:ID`), and no path
    that exists."""
    if not isinstance(text, str) or Path(text).exists():
        return False
    return text.partition("@")[0] in ENCODERS or text.startswith(("timm:", "transformers:"))


def get_entry(name: str) -> RegistryEntry:
    """Look a registered checkpoint up; an UnknownModelError lists the names that are close to one that there is not."""
    if name not in _ENTRIES:
        raise UnknownModelError(f"There is no checkpoint named {name!r}. {suggest(name)}")
    return _ENTRIES[name]


def bundled_folder(entry: RegistryEntry) -> Path:
    """Return where the package holds a bundled checkpoint, whether or not it is there."""
    return Path(str(files("midway_hub.weights"))) / entry.name


def suggest(name: str) -> str:
    """Say in a sentence or two which registered name may have been meant."""
    if is_encoder(name):
        return f"It is another library's encoder, {ENCODERS.get(name, name)}; MidwayNetwork.from_pretrained loads it."
    by_letters = {_letters(known): known for known in (*_ENTRIES, *ENCODERS)}
    letters = _letters(name)
    if letters in by_letters:
        return f"It is spelt {by_letters[letters]!r}: small letters, joined by underscores."
    close = [by_letters[found] for found in difflib.get_close_matches(letters, by_letters, n=3, cutoff=0.6)]
    close += [known for known in _ENTRIES if _letters(known).startswith(letters[:24]) and known not in close]
    meant = f"Did you mean {' or '.join(map(repr, close))}? " if close and letters else ""
    return (
        f"{meant}Registered names: {', '.join(_ENTRIES)}; encoders of other libraries: {', '.join(ENCODERS)}, "
        "timm:NAME, transformers:ID. A Hub repository is written 'owner/name'."
    )


def of_repository(repo_id: str) -> list[str]:
    """List the registered names whose weights live in one Hugging Face repository (`"owner/name"`)."""
    return [name for name, entry in _ENTRIES.items() if entry.repo_id == repo_id]


def of_file(filename: str) -> str | None:
    """Find the registered name of a published file, given without folders."""
    return next((name for name, entry in _ENTRIES.items() if entry.filename == filename), None)


def _letters(name: str) -> str:
    return re.sub(r"[^a-z0-9]+", "", name.lower())


__all__ = ["TASKS", "Measured", "RegistryEntry", "Reported", "UnknownModelError", "get_entry", "list_models"]
