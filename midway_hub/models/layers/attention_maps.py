"""Reading the attention weights of any transformer, whichever kernel it would use."""

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode


class AttentionMaps(TorchFunctionMode):
    """A context in which this thread computes attention explicitly, and keeps the weights with their gradients.

    Attributes:
        maps: One (B, heads, L, L) per attention layer, in the order of the calls.
    """

    def __init__(self) -> None:
        super().__init__()
        self.maps: list[Tensor] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is F.scaled_dot_product_attention:
            return self._attend(*args, **kwargs or {})
        result = func(*args, **kwargs or {})
        if func in (Tensor.softmax, torch.softmax, F.softmax) and result.ndim == 4:  # eager attention
            self.maps.append(result)
        return result

    def _attend(
        self,
        query: Tensor,
        key: Tensor,
        value: Tensor,
        attn_mask: Tensor | None = None,
        dropout_p: float = 0.0,
        is_causal: bool = False,
        scale: float | None = None,
    ) -> Tensor:
        if attn_mask is not None or is_causal:
            raise ValueError("output_attentions=True is not supported for an encoder whose attention is masked")
        self.maps.append((query @ key.mT * (scale or query.shape[-1] ** -0.5)).softmax(-1))
        return F.dropout(self.maps[-1], dropout_p) @ value
