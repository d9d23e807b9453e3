"""A text trace of one training step: modules in execution order, losses, optimizer groups and moving averages."""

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

from midway_hub._utils.console import text_table
from midway_hub.training.methods import Method


def trace_step(trainable: Method, batch: Mapping[str, Tensor], *, step: int = 0, width: int = 120) -> str:
    """Run one forward and backward pass, without an update, and describe it in tables.

    Args:
        step: The optimizer step to trace; schedules and freezing depend on it.
        width: Width of the tables in characters.

    Returns:
        Tables of the batch, the modules in execution order, the losses and the functions that compute them,
        diagnostics, optimizer groups, schedules, moving averages, and the parameters that get no gradient.
    """
    network = trainable.network.train()
    formulas = trainable.formulas
    ema_sources = trainable.follows()
    optimizer = trainable.make_optimizer()

    # Run the step, up to the optimizer's update
    schedules = trainable.schedule(optimizer, step)
    with record_calls(network) as calls:
        output = network(batch)
    torch.stack(list(output.losses.values())).sum().backward()
    clipping = trainable.before_update(step)

    # Batch, modules and losses
    batch_rows = [
        (name, _format_shape(tensor), str(tensor.dtype).removeprefix("torch.")) for name, tensor in batch.items()
    ]
    module_rows = [
        (number, call.name, call.kind, call.inputs, call.outputs, f"{call.parameters:,}", call.times)
        for number, call in enumerate(merge_calls(calls), start=1)
    ]
    loss_rows = [(name, f"{value.item():.5g}", _describe_loss(name, formulas)) for name, value in output.losses.items()]

    # Optimizer groups and moving averages
    group_rows = [
        (
            group.get("name", "-"),
            len(group["params"]),
            f"{_count_parameters(group['params']):,}",
            f"{group['lr']:.4g}",
            f"{group['weight_decay']:.4g}",
        )
        for group in optimizer.param_groups
    ]
    module_names = {module: name for name, module in network.named_modules()}
    momentum = next((f"{value:.6g}" for name, value in schedules.items() if "momentum" in name), "-")
    ema_rows = [
        (module_names[ema], module_names[source], f"{_count_parameters(ema.parameters()):,}", momentum)
        for ema, source in ema_sources.items()
    ]

    # Parameters that this step would not change
    ema_parameters = {parameter for ema in ema_sources for parameter in ema.parameters()}
    unused = (name for name, p in network.named_parameters() if p.requires_grad and p.grad is None)
    frozen = (name for name, p in network.named_parameters() if not p.requires_grad and p not in ema_parameters)

    sections: dict[str, tuple[Sequence[str], Iterable[Sequence[object]]]] = {
        f"Batch at step {step}": (("group", "shape", "dtype"), batch_rows),
        "Modules, in execution order": (("", "module", "class", "input", "output", "parameters", "times"), module_rows),
        "Losses (their sum is minimised)": (("loss", "value", "formula"), loss_rows),
        "Diagnostics": (("number", "value"), _format_scalars({**output.diagnostics, **clipping})),
        "Optimizer groups": (("group", "tensors", "parameters", "learning rate", "weight decay"), group_rows),
        f"Schedules at step {step}": (("number", "value"), _format_scalars(schedules)),
        "Moving averages": (("average", "follows", "parameters", "momentum"), ema_rows),
        "Trainable, but without a gradient in this step": (("parameters of", "tensors"), _count_by_module(unused)),
        "Frozen, and not a moving average": (("parameters of", "tensors"), _count_by_module(frozen)),
    }

    # Discard the gradients and statistics of the step
    network.zero_grad(set_to_none=True)
    trainable.after_rejection(step)

    tables = [text_table(header, rows, title=title, width=width) for title, (header, rows) in sections.items() if rows]
    trained = _count_parameters(p for p in network.parameters() if p.requires_grad) / 1e6
    other = _count_parameters(network.parameters()) / 1e6 - trained
    return "\n\n".join([*tables, f"{trained:.2f} M parameters are trained, {other:.2f} M are averaged or frozen."])


def _describe_loss(loss: str, formulas: Mapping[str, Any]) -> str:
    """Return the name of the function that computes a loss, and the first line of its docstring."""
    function = formulas.get(loss, formulas.get(loss.partition("_")[0]))  # `dynamics_8` falls back to `dynamics`
    if function is None:
        return "-"
    module = function.__module__.rpartition(".")[2]
    summary = function.__doc__.strip().splitlines()[0]
    return f"{module}.{function.__name__}: {summary}"


def _format_scalars(values: Mapping[str, Tensor | float]) -> list[tuple[str, str]]:
    return [(name, f"{float(value):.5g}") for name, value in values.items()]


def _count_parameters(parameters: Iterable[Tensor]) -> int:
    return sum(parameter.numel() for parameter in parameters)


def _count_by_module(parameter_names: Iterable[str]) -> list[tuple[str, int]]:
    return list(Counter(name.rpartition(".")[0] or name for name in parameter_names).items())


# -- module calls ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Call:
    """One call of a module, or several consecutive calls merged by `merge_calls`."""

    name: str  # such as `blocks.{0..11}` if merged
    kind: str  # the module's class name
    inputs: str  # shape of the first input tensor
    outputs: str  # shape of the first output tensor
    parameters: int  # total of the merged modules
    times: int = 1


@contextmanager
def record_calls(network: nn.Module) -> Iterator[list[Call]]:
    """Record the calls of a network's `traced_modules`. The yielded list is filled as they run."""
    calls: list[Call] = []

    def record(name: str, module: nn.Module, args: Any, kwargs: Any, output: Any) -> None:
        calls.append(
            Call(
                name=name,
                kind=type(module).__name__,
                inputs=_format_shape((args, kwargs)),
                outputs=_format_shape(output),
                parameters=_count_parameters(module.parameters()),
            )
        )

    hooks = [
        module.register_forward_hook(lambda *hook_args, name=name: record(name, *hook_args), with_kwargs=True)
        for name, module in traced_modules(network)
    ]
    try:
        yield calls
    finally:
        for hook in hooks:
            hook.remove()


def traced_modules(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the names and modules that a trace lists: blocks, embeddings, norms and heads, but not their submodules.

    These are the outermost modules that have parameters and contain no stack of blocks.
    """
    for name, child in module.named_children():
        if any(map(_is_stack, child.modules())):
            yield from traced_modules(child, f"{prefix}{name}.")
        elif any(True for _ in child.parameters()):
            yield f"{prefix}{name}", child


def _is_stack(module: nn.Module) -> bool:
    """Return whether a module is only a container of blocks."""
    child_types = {type(child) for child in module.children()}
    if isinstance(module, ParametrizationList) or child_types <= {ParametrizationList}:
        return False
    is_uniform_sequential = isinstance(module, nn.Sequential) and len(child_types) == 1
    return isinstance(module, nn.ModuleDict | nn.ModuleList) or is_uniform_sequential


def merge_calls(calls: Iterable[Call]) -> list[Call]:
    """Merge consecutive calls of the same class and shapes whose names differ at most in a trailing index."""
    merged = []
    for (stem, *_), group in groupby(calls, _merge_key):
        similar = list(group)
        by_name = {call.name: call for call in similar}

        # Several modules are named `blocks.{0..11}` if their indices are consecutive, and else `blocks.{0, 2, 5}`
        name, *other_names = by_name
        if other_names:
            indices = [int(full_name.removeprefix(stem)) for full_name in by_name]
            consecutive = indices == list(range(indices[0], indices[-1] + 1))
            index_text = f"{indices[0]}..{indices[-1]}" if consecutive else ", ".join(map(str, indices))
            name = f"{stem}{{{index_text}}}"

        # A module that ran repeatedly counts its parameters once
        parameters = sum(call.parameters for call in by_name.values())
        merged.append(replace(similar[0], name=name, parameters=parameters, times=len(similar)))
    return merged


def _merge_key(call: Call) -> tuple[str, str, str, str]:
    stem = re.sub(r"(?<=\.)\d+$", "", call.name)
    return stem, call.kind, call.inputs, call.outputs


def _format_shape(value: Any) -> str:
    """Format the shape of the first tensor in nested dicts, lists and tuples; empty if there is none."""
    if isinstance(value, Tensor):
        return "x".join(map(str, value.shape)) or "scalar"
    if isinstance(value, dict):
        value = list(value.values())
    if not isinstance(value, list | tuple):
        return ""
    return next(filter(None, map(_format_shape, value)), "")
