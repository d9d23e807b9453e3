"""Compiling a network's transformer blocks and regions with `torch.compile`, and running them uncompiled again."""

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import fields, is_dataclass, replace
from functools import cache, partial
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from midway_hub.models.encoders.vit import MidwayEncoder
from midway_hub.models.layers.recording import has_hooks
from midway_hub.models.layers.regions import compilers


def compile_network(net: PreTrainedModel, **options: Any) -> None:
    """Have a network's blocks and regions compiled when they first run; see `MidwayNetwork.compile`.

    Blocks of one shape share a graph, which takes a fraction of the time that the whole network would.
    """
    for block in blocks(net):
        block.compile(**options)
        block._compiled_call_impl = partial(_call_block, block, block._compiled_call_impl)
    compiler = cache(partial(_compile_region, **options))
    compilers.update(dict.fromkeys(net.children(), compiler))


def _call_block(block: nn.Module, compiled: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Run a block's graph, except within a larger graph, or while it has hooks, which a shared graph would skip."""
    if torch.compiler.is_compiling() or has_hooks([block]):
        return block._call_impl(*args, **kwargs)
    return compiled(*args, **kwargs)


def _compile_region(method: Callable[..., Any], **options: Any) -> Callable[..., Any]:
    """Compile a method for any batch size, and again for each frame size.

    A graph for any frame size would not last: the heads pad, halve and crop, so it depends on the sides' remainders.
    """
    compiled = torch.compile(method, **{"dynamic": False, **options})

    def call(module: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        return compiled(module, *_as_inputs(args), **_as_inputs(kwargs))

    return call


def _as_inputs(value: Any) -> Any:
    """Copy the tensors in nested dataclasses, mappings and tuples, and mark their first axis as dynamic.

    Rows of batches are sliced and joined on their way here. A graph would be compiled again for other strides, for a
    tensor that is passed twice, and for one that was made outside inference mode; copies are all alike.
    """
    if isinstance(value, Tensor):
        copy = value.clone()
        torch._dynamo.maybe_mark_dynamic(copy, 0)
        return copy
    if is_dataclass(value) and not isinstance(value, type):
        return replace(value, **{field.name: _as_inputs(getattr(value, field.name)) for field in fields(value)})
    if isinstance(value, Mapping):
        return {key: _as_inputs(item) for key, item in value.items()}
    return tuple(map(_as_inputs, value)) if isinstance(value, tuple) else value


def blocks(net: PreTrainedModel) -> Iterator[nn.Module]:
    """Yield the transformer blocks of encoders and dynamics; not those of another library's encoder."""
    for encoder in net.children():
        if isinstance(encoder, MidwayEncoder):
            yield from encoder.blocks
    if net.config.dynamics and net.config.predictor == "attention":
        for level in net.dynamics.levels.values():
            yield from chain(level.midway, level.backward, level.backward_ema, level.predictor, level.gates)


@contextmanager
def as_written() -> Iterator[None]:
    """Run compiled code as it is written: graphs know no hooks and no forward-mode derivatives."""
    if "torch._dynamo" not in sys.modules:  # nothing was compiled; it takes a second to import
        yield
        return
    with torch.compiler.set_stance("force_eager"):
        yield
