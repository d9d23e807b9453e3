"""The base of the parts of a network that initialise their own weights."""

from torch import nn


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
