"""What stands in for a missing head, and the advice in the error for one."""

import shlex
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from midway_hub import registry
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.registry.lookup import ENTRIES

if TYPE_CHECKING:
    from midway_hub.models.storage.load_report import LoadReport


def default_head_name(net: Any, task: str) -> str | None:
    """Return the name of the head that `with_default_head` would add; None if it would add none."""
    report = getattr(net, "load_report", None)
    if report is None or report.kind != "registry name" or hasattr(net, f"{task}_head"):
        return None
    entry = ENTRIES.get(report.name)
    return None if entry is None else entry.default_heads.get(task)


def missing_head_error(net: Any, task: str) -> MissingHeadError:
    """Return the error for a head that is not part of a network, with advice on how to get one."""
    if (default := default_head_name(net, task)) is not None:
        return MissingHeadError(f"this checkpoint has no {task} head of its own. {default_head_hint(default)}")
    hint = head_hint(task, net.load_report, net.config.encoder)
    return MissingHeadError(f"this checkpoint has no {task} head. {hint}")


def default_head_hint(name: str) -> str:
    """Say how to make a checkpoint's default head a part of the network."""
    hint = f'To train, export or save its default head, attach it: from_pretrained(..., heads=["{name}"]).'
    if name in registry.COMPLETED:
        return f"{hint} Or load {name}, which `{registry.COMPLETE_COMMAND} {registry.COMPLETED[name]}` makes."
    return f"{hint} For a command, save that network with save_pretrained(FOLDER), and pass the folder."


def head_hint(task: str, report: LoadReport | None, encoder: Mapping[str, Any] | None = None) -> str:
    """Say what to type to get a head that a network lacks, given its `load_report` and its `config.encoder`."""
    own_name = report.name if report is not None and report.kind == "registry name" else ""
    current = [name for name in registry.list_models(task=task) if name not in (*registry.PREDECESSORS, *registry.TOYS)]
    composed = [name for name in current if registry.get_entry(name).base == own_name]
    other = next(iter(composed), registry.FLOW_MODEL if task == "flow" else registry.DEFAULT_CHECKPOINT)
    loading = f'Or load a checkpoint that has one: MidwayNetwork.from_pretrained("{other}") or --model {other}.'

    checkpoint = "CHECKPOINT"
    if report is not None and not registry.is_encoder(report.name):
        checkpoint = shlex.quote(report.name)
    completing = f"`{registry.COMPLETE_COMMAND} {checkpoint}` makes a checkpoint with both heads."
    if task == "flow":
        return f'Add one with net.attach_head("{registry.FLOW_MODEL}"). {loading}'
    for name in registry.best_first(current):
        other_encoder = registry.config_of(registry.get_entry(name)).get("encoder")
        if encoder and other_encoder and encoder["sha256"] == other_encoder["sha256"]:
            completing = f'The head of {name} fits its encoder: net.attach_head("{name}", task="{task}").'
            break
    return f"{completing} For your own classes, fit a head with --examples DIR (examples=DIR). {loading}"
