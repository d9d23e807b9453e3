"""Compiling a network's transformer blocks with `torch.compile`, and running them uncompiled again."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from typing import Any

import torch
from torch import nn
from transformers import PreTrainedModel

from midway_hub.models.encoders.vit import MidwayEncoder


def compile_blocks(net: PreTrainedModel, **options: Any) -> None:
    """Have the blocks of encoders and dynamics translated when they first run; see `MidwayNetwork.compile`.

    Blocks of one shape share a translation, which takes a fraction of the time that the whole network would.
    """
    for block in blocks(net):
        block.compile(**options)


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
    """Run compiled blocks as they are written: translations know no hooks and no forward-mode derivatives."""
    if "torch._dynamo" not in sys.modules:  # nothing was compiled; it takes a second to import
        yield
        return
    with torch.compiler.set_stance("force_eager"):
        yield
