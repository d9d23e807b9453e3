"""Reading intermediate outputs of another library's model, without per-call state on its modules.

The hooks are registered once. What they record belongs to the calling thread.
"""

import threading
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from torch import Tensor, nn

_thread = threading.local()


def make_recordable(modules: Iterable[nn.Module]) -> None:
    """Prepare modules for `recorded`; call it once, when the model is built."""
    for module in modules:
        module.register_forward_hook(_record)


@contextmanager
def recorded(modules: Mapping[int, nn.Module]) -> Iterator[dict[int, Tensor]]:
    """Collect the outputs of recordable modules that this thread calls, by key; of a tuple, its first entry.

    Under a negative key, the module's input is collected.
    """
    outputs: dict[int, Tensor] = {}
    outer = getattr(_thread, "recording", None)
    _thread.recording = (modules, outputs)
    try:
        yield outputs
    finally:
        _thread.recording = outer


def is_recording_hook(hook: object) -> bool:
    """Return whether a forward hook is that of `make_recordable`, rather than a user's."""
    return hook is _record


def _record(module: nn.Module, inputs: Any, output: Any) -> None:
    modules, outputs = getattr(_thread, "recording", None) or ({}, {})
    for key, wanted in modules.items():
        if wanted is module:
            values = inputs if key < 0 else output
            outputs[key] = values[0] if isinstance(values, tuple) else values


def has_hooks(networks: Iterable[object]) -> bool:
    """Return whether the caller has registered hooks on any of the networks, or forward hooks on all modules."""
    hooks = [*nn.modules.module._global_forward_hooks.values(), *nn.modules.module._global_forward_pre_hooks.values()]
    for network in networks:
        for module in network.modules() if isinstance(network, nn.Module) else ():
            hooks += [*module._forward_hooks.values(), *module._forward_pre_hooks.values()]
            hooks += [*module._backward_hooks.values(), *module._backward_pre_hooks.values()]
    return not all(map(is_recording_hook, hooks))
