"""Wrappers around parts of a model, such as that of `torch.compile`, which put their own names into its keys."""

import copy
from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from midway_hub._utils.messages import some_of
from midway_hub.hub.weight_files import Shape

WRAPPED_NAMES = ("_orig_mod", "_checkpoint_wrapped_module")
"""What `torch.compile` and torch's `checkpoint_wrapper` call the module that they wrap. Neither changes its results."""


def unwrapped(module: nn.Module) -> Any:
    """Return a module if it contains no such wrapper, and otherwise a shallow copy without them."""
    for name in WRAPPED_NAMES:
        if (inner := module._modules.get(name)) is not None:
            return unwrapped(inner)
    children = {name: None if child is None else unwrapped(child) for name, child in module._modules.items()}
    if all(children[name] is child for name, child in module._modules.items()):
        return module
    bare = copy.copy(module)
    bare._modules = children
    return bare


def unwrapped_keys(state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Rename the state dict of a module to the keys of `unwrapped(module)`."""
    return {".".join(name for name in key.split(".") if name not in WRAPPED_NAMES): each for key, each in state.items()}


def tensor_shapes(state: Mapping[str, Tensor]) -> dict[str, Shape]:
    """Return the shapes of a state dict by key."""
    return {key: tuple(tensor.shape) for key, tensor in state.items()}


def check_loadable(tensors: Mapping[str, Tensor], expected: Mapping[str, Shape]) -> None:
    """Refuse to save other tensors than the `expected` ones, which loading would look for.

    Raises:
        ValueError: A key is missing, added or of another shape, as after a layer was wrapped, replaced or removed.
    """
    shapes = tensor_shapes(tensors)
    if differing := [key for key in {**expected, **shapes} if shapes.get(key) != expected.get(key)]:
        raise ValueError(
            f"the saved weights would not load, so nothing was saved. The model and its configuration differ in "
            f"{some_of(differing)}. Undo what has wrapped, replaced or extended these layers, such as DataParallel, "
            "pruning or an adapter that is not merged, or save with torch.save(net.state_dict(), FILE). A state_dict "
            "that you pass must be the whole network's, without the prefix of a wrapper such as DDP"
        )
