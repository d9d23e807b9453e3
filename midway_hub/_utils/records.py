"""Dataclasses of tensors. Unlike `outputs`, this module does not import transformers."""

from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from typing import Any, Self

import torch
from torch import Tensor


@dataclass(frozen=True)
class TensorRecord:
    """Base of all outputs: a dataclass whose tensors can be moved or transformed together."""

    def map(self, function: Callable[[Tensor], Tensor]) -> Self:
        """Return a copy in which `function` was applied to every tensor, nested records and tuples included.

        Args:
            function: Maps a tensor to a tensor.
        """

        def apply(value: Any) -> Any:
            if isinstance(value, Tensor):
                return function(value)
            if isinstance(value, TensorRecord):
                return value.map(function)
            if isinstance(value, tuple) and value and isinstance(value[0], Tensor):
                return tuple(map(function, value))
            return value

        return replace(self, **{field.name: apply(getattr(self, field.name)) for field in fields(self)})

    def to(self, device: torch.device | str | None = None, dtype: torch.dtype | None = None) -> Self:
        """Return a copy with every tensor on a device and in a precision.

        Args:
            device: None keeps it.
            dtype: None keeps it.
        """
        return self.map(lambda tensor: tensor.to(device=device, dtype=dtype))

    def detach(self) -> Self:
        """Return a copy that is detached from the autograd graph."""
        return self.map(Tensor.detach)

    def cpu(self) -> Self:
        """Return a copy on the CPU."""
        return self.map(Tensor.cpu)
