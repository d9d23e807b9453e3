"""PEFT adapters of earlier releases, whose encoder was at `student.external.module`."""

import os
import re
from typing import Any

from torch import nn

OLD_PREFIX = "student.external.module."


def migrate_adapter_config(adapter: str | os.PathLike[str], net: nn.Module) -> Any:
    """Read the configuration of an adapter that selects its layers by their paths in an earlier release.

    Args:
        adapter: The adapter's folder or Hub repository, which is not changed.
        net: The `MidwayNetwork` that it will be loaded into.

    Returns:
        A `PeftConfig` that names the same layers by their present paths.

    Examples:
        >>> PeftModel.from_pretrained(net, "adapter", config=migrate_adapter_config("adapter", net))
    """
    from peft import PeftConfig

    config = PeftConfig.from_pretrained(os.fspath(adapter))
    prefix = _present_prefix(net)
    old_names = {name: re.sub(f"^{re.escape(prefix)}", OLD_PREFIX, name) for name, _ in net.named_modules()}

    def matching(pattern: str) -> list[str]:
        return [name for name, old in old_names.items() if re.fullmatch(pattern, old)]

    # PEFT matches a string as a pattern of the whole path, and the items of a list or a dict against its end
    for field in ("target_modules", "exclude_modules", "modules_to_save"):
        if selection := getattr(config, field, None):
            pattern = selection if isinstance(selection, str) else rf"(.*\.)?({'|'.join(map(re.escape, selection))})"
            setattr(config, field, matching(pattern) or selection)
    for field in ("rank_pattern", "alpha_pattern"):
        if values := getattr(config, field, None):
            renamed = {name: values[key] for key in reversed(values) for name in matching(rf"(.*\.)?({key})")}
            setattr(config, field, renamed or values)
    return config


def adapter_key_mapping(net: nn.Module) -> dict[str, str]:
    """Return the patterns and replacements by which PEFT renames the keys of such an adapter."""
    return {f"^{re.escape(OLD_PREFIX)}": _present_prefix(net)}


def _present_prefix(net: nn.Module) -> str:
    """Return the path of the encoder's layers. Only another library's model is wrapped, as `module`."""
    return "student.module." if hasattr(getattr(net, "student", None), "module") else "student."
