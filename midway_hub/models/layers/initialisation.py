"""Weight initialisation: parts of a network that do their own, and skipping it for weights that will be loaded."""

from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn
from torch.overrides import TorchFunctionMode


class SkipMetaInitialisation(TorchFunctionMode):
    """Skips `torch.nn.init` for meta tensors in this thread: they have no values, and torch emulates it slowly."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        kwargs = kwargs or {}
        if getattr(func, "__module__", None) == "torch.nn.init" and "tensor" in kwargs and kwargs["tensor"].is_meta:
            return kwargs["tensor"]
        if func in (Tensor.normal_, Tensor.mul_) and args[0].is_meta:  # a mode sees `kaiming_normal_` as `normal_`
            return args[0]
        return func(*args, **kwargs)


class SelfInitialising(nn.Module):
    """A module that initialises its own weights: torch's defaults, unless `initialise_module` says otherwise."""

    def initialise(self) -> None:
        """Draw the weights of every submodule."""
        for module in self.modules():
            self.initialise_module(module)

    def initialise_module(self, module: nn.Module) -> None:
        """Draw the weights of one submodule, without those of its children."""
        if hasattr(module, "reset_parameters"):
            module.reset_parameters()

    def holds(self, module: nn.Module) -> bool:
        """Return whether a module is this one or one of its submodules."""
        return any(module is part for part in self.modules())
