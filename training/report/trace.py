"""A trace of one training step: modules in order, losses, optimizer groups, moving averages."""

import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.utils.parametrize import ParametrizationList

from midway_hub._console import text_table
from midway_hub.training.methods import Method


def trace_step(trainable: Method, batch: Mapping[str, Tensor], *, step: int = 0, width: int = 120) -> str:
    """Run forward and backward once, without an update, and format a trace.

    Args:
        step: Which optimizer step to trace: schedules and freezing depend on it.

    Returns:
        Tables: the batch, modules in the order in which they run, losses with where their formula is, diagnostics,
        optimizer groups, schedules, moving averages, and what gets no gradient.
    """
    network, formulas = trainable.network.train(), trainable.formulas
    follows = trainable.follows()
    optimizer = trainable.make_optimizer()
    rates = trainable.schedule(optimizer, step)
    with record_calls(network) as calls:
        output = network(batch)
    torch.stack(list(output.losses.values())).sum().backward()
    clipping = trainable.before_update(step)

    names = {module: name for name, module in network.named_modules()}
    averaged = {parameter for average in follows for parameter in average.parameters()}
    momentum = next((f"{value:.6g}" for name, value in rates.items() if "momentum" in name), "-")
    idle = (name for name, p in network.named_parameters() if p.requires_grad and p.grad is None)
    frozen = (name for name, p in network.named_parameters() if not p.requires_grad and p not in averaged)
    sections: dict[str, tuple[Sequence[str], Iterable[Sequence[object]]]] = {
        f"Batch at step {step}": (
            ("group", "shape", "dtype"),
            [(name, _shape(tensor), str(tensor.dtype).removeprefix("torch.")) for name, tensor in batch.items()],
        ),
        "Modules, in execution order": (
            ("", "module", "class", "input", "output", "parameters", "times"),
            [
                (number, call.name, call.kind, call.inputs, call.outputs, f"{call.parameters:,}", call.times)
                for number, call in enumerate(fold(calls), start=1)
            ],
        ),
        "Losses (their sum is minimised)": (
            ("loss", "value", "formula"),
            [(name, f"{value.item():.5g}", _formula(name, formulas)) for name, value in output.losses.items()],
        ),
        "Diagnostics": (("number", "value"), _numbers({**output.diagnostics, **clipping})),
        "Optimizer groups": (
            ("group", "tensors", "parameters", "learning rate", "weight decay"),
            [
                (
                    group.get("name", "-"),
                    len(group["params"]),
                    f"{_count(group['params']):,}",
                    f"{group['lr']:.4g}",
                    f"{group['weight_decay']:.4g}",
                )
                for group in optimizer.param_groups
            ],
        ),
        f"Schedules at step {step}": (("number", "value"), _numbers(rates)),
        "Moving averages": (
            ("average", "follows", "parameters", "momentum"),
            [
                (names[average], names[source], f"{_count(average.parameters()):,}", momentum)
                for average, source in follows.items()
            ],
        ),
        "Trainable, but without a gradient in this step": (("parameters of", "tensors"), _by_module(idle)),
        "Frozen, and not a moving average": (("parameters of", "tensors"), _by_module(frozen)),
    }
    network.zero_grad(set_to_none=True)
    trainable.after_rejection(step)
    tables = [text_table(header, rows, title=title, width=width) for title, (header, rows) in sections.items() if rows]
    trained = _count(p for p in network.parameters() if p.requires_grad) / 1e6
    other = _count(network.parameters()) / 1e6 - trained
    return "\n\n".join([*tables, f"{trained:.2f} M parameters are trained, {other:.2f} M are averaged or frozen."])


def _formula(loss: str, formulas: Mapping[str, Any]) -> str:
    function = formulas.get(loss, formulas.get(loss.partition("_")[0]))
    if function is None:
        return "-"
    return f"{function.__module__.rpartition('.')[2]}.{function.__name__}: {function.__doc__.strip().splitlines()[0]}"


def _numbers(values: Mapping[str, Tensor | float]) -> list[tuple[str, str]]:
    return [(name, f"{float(value):.5g}") for name, value in values.items()]


def _count(parameters: Iterable[Tensor]) -> int:
    return sum(parameter.numel() for parameter in parameters)


def _by_module(names: Iterable[str]) -> list[tuple[str, int]]:
    return list(Counter(name.rpartition(".")[0] or name for name in names).items())


# -- modules -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Call:
    """A module that ran, or several alike that ran one after the other."""

    name: str  # `blocks.{0..11}` for several
    kind: str
    inputs: str  # shape of the first tensor
    outputs: str
    parameters: int  # of all of them together
    times: int = 1


@contextmanager
def record_calls(network: nn.Module) -> Iterator[list[Call]]:
    """Collect the calls of a network's landmarks: its blocks, embeddings, norms and heads, but not what is in them."""
    calls: list[Call] = []

    def record(name: str, module: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        shapes = _shape((args, kwargs)), _shape(output)
        calls.append(Call(name, type(module).__name__, *shapes, _count(module.parameters())))

    hooks = [
        module.register_forward_hook(lambda *called, name=name: record(name, *called), with_kwargs=True)
        for name, module in landmarks(network)
    ]
    try:
        yield calls
    finally:
        for hook in hooks:
            hook.remove()


def landmarks(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield names and modules to watch, from the outside in: those that hold no stack of blocks."""
    for name, child in module.named_children():
        if any(map(_is_stack, child.modules())):
            yield from landmarks(child, f"{prefix}{name}.")
        elif any(True for _ in child.parameters()):
            yield f"{prefix}{name}", child


def _is_stack(module: nn.Module) -> bool:
    """Whether a module only holds blocks that others run."""
    kinds = {type(child) for child in module.children()}
    if isinstance(module, ParametrizationList) or kinds <= {ParametrizationList}:
        return False
    return isinstance(module, nn.ModuleDict | nn.ModuleList) or (isinstance(module, nn.Sequential) and len(kinds) == 1)


def fold(calls: Iterable[Call]) -> list[Call]:
    """Join calls in a row that differ in nothing but the number at the end of their name, or in nothing at all."""
    folded = []
    for (stem, *_), row in groupby(calls, lambda call: (re.sub(r"(?<=\.)\d+$", "", call.name), *_kind(call))):
        alike = list(row)
        each = {call.name: call for call in alike}
        name, *others = each
        if others:
            numbers = [int(name.removeprefix(stem)) for name in each]
            in_a_row = numbers == list(range(numbers[0], numbers[-1] + 1))
            name = f"{stem}{{{f'{numbers[0]}..{numbers[-1]}' if in_a_row else ', '.join(map(str, numbers))}}}"
        parameters = sum(call.parameters for call in each.values())
        folded.append(replace(alike[0], name=name, parameters=parameters, times=len(alike)))
    return folded


def _kind(call: Call) -> tuple[str, str, str]:
    return call.kind, call.inputs, call.outputs


def _shape(value: Any) -> str:
    """Shape of the first tensor in nested data."""
    if isinstance(value, Tensor):
        return "x".join(map(str, value.shape)) or "scalar"
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else ()
    return next(filter(None, map(_shape, items)), "")
