"""Attention with either of the implementations that `attn_implementation` chooses between."""

import torch.nn.functional as F
from torch import Tensor


def attend(queries: Tensor, keys: Tensor, values: Tensor, *, fused: bool) -> Tensor:
    """Map queries (B, heads, L, width), and keys and values (B, heads, L', width), to tokens (B, L, heads·width).

    The fused kernel is faster, but has no second derivative.
    """
    if fused:
        attended = F.scaled_dot_product_attention(queries, keys, values)
    else:
        attended = (queries @ keys.mT * queries.shape[-1] ** -0.5).softmax(dim=-1) @ values
    return attended.transpose(1, 2).flatten(2)
