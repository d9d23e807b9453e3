"""Look up registered checkpoints and heads, and say what to type instead of an unknown name."""

import difflib
import fnmatch
import json
import re
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING, Any

from midway_hub.registry.names import (
    COMPLETE_COMMAND,
    COMPLETED,
    DEFAULT_CHECKPOINT,
    ENCODERS,
    FLOW_BASELINES,
    MOTION_SEGMENTER,
    PREDECESSORS,
    RECOMMENDED,
    TASKS,
    TOYS,
    RegisteredName,
)

if TYPE_CHECKING:
    from midway_hub.registry.entries import RegistryEntry

ENTRIES: dict[str, RegistryEntry] = {}
"""Every registered checkpoint and head by its name. `catalog` adds the package's own."""


class UnknownModelError(ValueError):
    """A name that is not in the registry; the message lists close ones."""


PICKLE_SUFFIXES = (".pth", ".pt", ".bin", ".ckpt", ".pkl")
MAX_GUESSES = 3  # of what an unknown name was meant to be
_PATH_PREFIX = re.compile(r"[./~\\]|[A-Za-z]:[\\/]|file:")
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


def offline_flow_models() -> list[str]:
    """List the checkpoints with a flow head that load without any download."""
    entries = [get_entry(name) for name in list_models(task="flow")]
    return [entry.name for entry in entries if entry.bundled and "encoder" not in entry.architecture]


def best_first(names: Iterable[str]) -> list[str]:
    """Order names for people to read: the recommended checkpoints first, predecessors and toys last."""
    ranks: dict[str, int] = {name: rank - len(RECOMMENDED) for rank, name in enumerate(RECOMMENDED)}
    ranks |= dict.fromkeys(PREDECESSORS, 1) | dict.fromkeys(TOYS, 2)
    return sorted(names, key=lambda name: ranks.get(name, 0))


def recommended_for(task: str) -> list[str]:
    """List the recommended checkpoints that can do a task, one of `TASKS`. The toys are never among them."""
    able = [name for name in RECOMMENDED if task in get_entry(name).task]
    # The default model of flow carries a toy's encoder and dynamics.
    return able if task == "flow" else [name for name in able if name not in offline_flow_models()]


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
    entries = [entry for entry in ENTRIES.values() if fnmatch.fnmatchcase(entry.name, pattern)]
    return [entry for entry in entries if task is None or task in entry.task]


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


def looks_like_path(text: str) -> bool:
    """Return whether a string has the form of a path rather than a name."""
    is_deep = text.count("/") > 1 or "\\" in text or text.endswith("/")
    is_file = text.lower().endswith((".safetensors", ".json", *PICKLE_SUFFIXES))
    return is_deep or is_file or _PATH_PREFIX.match(text) is not None


def _is_hidden(name: str) -> bool:
    """Return whether a saved model has this name. Other folders, such as results named after a model, do not count."""
    return not isinstance(name, RegisteredName) and Path(name, "config.json").exists()


def _find(name: str) -> RegistryEntry | None:
    aliased = (entry for entry in ENTRIES.values() if name and entry.torch_hub == name)
    return ENTRIES.get(name) or next(aliased, None)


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


def weights_folder() -> Path:
    """Return the folder of the weights inside the package."""
    return Path(__file__).parents[1] / "weights"


def bundled_folder(entry: RegistryEntry) -> Path:
    """Return the folder of an entry's files inside the package, whether or not it exists."""
    return weights_folder() / entry.name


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
            f"{DEFAULT_CHECKPOINT}, or fit a head for your own classes: midway-hub segment VIDEO -m {COMPLETED[name]} "
            "--examples FOLDER."
        )

    # Compare without case and punctuation; a short name of an encoder also goes by its repository's name.
    known = {_letters(each): each for each in (*ENTRIES, *ENCODERS, *FLOW_BASELINES)}
    known |= {_letters(source.rpartition("/")[2]): short for short, source in ENCODERS.items()}
    letters = _letters(name)
    if letters in known:
        return f"Did you mean {known[letters]!r}?"

    close = difflib.get_close_matches(letters, known, n=3, cutoff=0.6)
    longer = best_first(known[each] for each in known if letters and each.startswith(letters))
    guesses = list(dict.fromkeys([*longer, *(known[each] for each in close)]))[:MAX_GUESSES]
    if _TIMM_NAME.match(name):
        guesses.insert(0, f"timm:{name}")
    question = f"Did you mean {' or '.join(map(repr, guesses))}? " if guesses else ""
    return (
        f"{question}Registered names: {', '.join(best_first(ENTRIES))}; external encoders: {', '.join(ENCODERS)}, "
        f"timm:NAME, transformers:ID; flow baselines: {', '.join(FLOW_BASELINES)}, ptlflow:NAME. For a Hub repository, "
        "use 'owner/name'."
    )


def encoder_of_repository(repo_id: str) -> str | None:
    """Return the short name of the external encoder that a Hub repository (`"owner/name"`) contains, if it has one."""
    return next((short for short, source in ENCODERS.items() if source == f"transformers:{repo_id.lower()}"), None)


def of_repository(repo_id: str) -> list[str]:
    """List the registered names whose weights live in one Hugging Face repository (`"owner/name"`)."""
    return [name for name, entry in ENTRIES.items() if entry.repo_id == repo_id]


def of_file(filename: str) -> str | None:
    """Find the registered name of a published file, given without folders."""
    return next((name for name, entry in ENTRIES.items() if entry.filename == filename), None)


def _letters(name: str) -> str:
    return re.sub(r"[^a-z0-9]+", "", name.lower())
