"""Methods that `MidwayNetwork.compile` compiles. Unlike with `nn.Module.compile`, they need not be `forward`."""

from collections.abc import Callable
from functools import wraps
from typing import Any, Concatenate
from weakref import WeakKeyDictionary

import torch
from torch import nn

from midway_hub.models.layers.recording import has_hooks

type Compiler = Callable[[Callable[..., Any]], Callable[..., Any]]

compilers: WeakKeyDictionary[nn.Module, Compiler] = WeakKeyDictionary()
"""Of the modules whose regions run compiled. It is no attribute, so copies and pickles of a module are uncompiled."""

_regions: set[Callable[..., Any]] = set()


def region[M: nn.Module, **P, R](method: Callable[Concatenate[M, P], R]) -> Callable[Concatenate[M, P], R]:
    """Mark a module's method as one graph in eval mode. The first axis of all tensors that it takes is the batch."""

    @wraps(method)
    def call(module: M, /, *args: P.args, **kwargs: P.kwargs) -> R:
        compiler = None if torch.compiler.is_compiling() or module.training else compilers.get(module)
        if compiler is None or has_hooks([module]):  # a graph would not call hooks that were registered after it
            return method(module, *args, **kwargs)
        return compiler(method)(module, *args, **kwargs)

    _regions.add(call)
    return call


def compiles_forward(module: nn.Module) -> bool:
    """Return whether compiling reaches a module's `forward`."""
    return type(module).forward in _regions


def is_compiled(network: object) -> bool:
    """Return whether `MidwayNetwork.compile` has been called on a network."""
    return isinstance(network, nn.Module) and any(module in compilers for module in network.children())
