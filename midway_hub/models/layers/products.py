"""Float32 linear layers and attention in oneDNN, on the processors where torch's default is slow.

torch multiplies float32 matrices with MKL, which uses AVX-512 only on Intel's processors. On AMD's, oneDNN is twice as
fast in the same precision. A `TorchFunctionMode` redirects the calls of one thread, so modules, hooks, adapters and
weights stay as they are. The choice never depends on timing, so results are reproducible.
"""

import platform
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.forward_ad import unpack_dual
from torch.overrides import TorchFunctionMode

from midway_hub.models.precision import CPU_FACTS

MIN_WEIGHTS = 2**13  # of a linear layer; with fewer, oneDNN's overhead per call outweighs its speed
MIN_SCORES = 2**16  # of an attention head, per thread; likewise

# oneDNN keeps 0.6 MB of generated code for each of the last 1,024 shapes, so the number of shapes has to stay small.
MAX_EXACT_SHAPES = 48  # the rows of further shapes are split into blocks and padded, which changes no value
BLOCK_ROWS = 512
ROW_MULTIPLE = 128

_exact_shapes: set[tuple[object, ...]] = set()


def fast_products(inputs: Tensor) -> AbstractContextManager[object]:
    """Run the calling thread's linear layers and attention in oneDNN, if that suits the processor and `inputs`."""
    return _OneDnnMode() if _is_plain(inputs) else nullcontext()


def has_onednn() -> bool:
    """Return whether torch has oneDNN's linear operator, which `torch.compile` uses and which is not public."""
    return torch.backends.mkldnn.is_available() and hasattr(torch.ops.mkldnn, "_linear_pointwise")


@cache
def prefers_onednn() -> bool:
    """Return whether the processor is AMD's with AVX-512, and torch would multiply with MKL."""
    has_avx512 = torch.backends.cpu.get_cpu_capability() == "AVX512"
    return has_avx512 and torch.backends.mkl.is_available() and has_onednn() and "AuthenticAMD" in _processor()


def _processor() -> str:
    """Return a description of the processor that includes its vendor, on Linux and Windows."""
    try:
        return CPU_FACTS.read_text(encoding="utf-8", errors="replace")
    except OSError:
        return platform.processor()


def _is_plain(*tensors: Tensor) -> bool:
    """Return whether these are ordinary float32 tensors on a suitable CPU, and nothing records or transforms calls."""
    if torch.compiler.is_compiling() or torch.jit.is_tracing() or not prefers_onednn():
        return False
    if torch._C._len_torch_dispatch_stack() or torch._C._are_functorch_transforms_active():
        return False
    if torch.is_autocast_enabled("cpu") or not torch.backends.mkldnn.enabled:
        return False
    return all(map(_is_plain_tensor, tensors)) and not _has_saved_tensor_hooks()


def _is_plain_tensor(tensor: Tensor) -> bool:
    if type(tensor) not in (Tensor, nn.Parameter) or tensor.layout != torch.strided or tensor.is_nested:
        return False
    return tensor.is_cpu and tensor.dtype == torch.float32 and tensor.numel() > 0 and unpack_dual(tensor)[1] is None


def _has_saved_tensor_hooks() -> bool:
    """Detect gradient checkpointing: it repeats a call outside the mode, and expects the same tensors to be saved."""
    if not torch.is_grad_enabled():
        return False
    try:
        with torch.autograd.graph.disable_saved_tensors_hooks("checking for hooks"):
            return False
    except RuntimeError:
        return True


class _OneDnnMode(TorchFunctionMode):
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: dict[str, Any] | None = None
    ) -> Any:
        if func is F.linear and not kwargs:
            return _linear(*args)
        if func is F.scaled_dot_product_attention:
            return _attention(*args, **kwargs or {})
        return func(*args, **kwargs or {})


def _linear(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Do what `F.linear` does."""
    tensors = (x, weight) if bias is None else (x, weight, bias)
    if not _is_plain(*tensors) or weight.ndim != 2 or weight.numel() < MIN_WEIGHTS:
        return F.linear(x, weight, bias)
    if x.shape[-1:] != weight.shape[1:] or (bias is not None and bias.shape != weight.shape[:1]):
        return F.linear(x, weight, bias)

    product = _Product.apply if _needs_gradients(*tensors) else _product
    return product(x.reshape(-1, x.shape[-1]), weight, bias).view(*x.shape[:-1], -1)


def _needs_gradients(*tensors: Tensor) -> bool:
    return torch.is_grad_enabled() and any(tensor.requires_grad for tensor in tensors)


class _Product(torch.autograd.Function):
    """`_product` with gradients, which are differentiable in turn."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        needs_x, needs_weight, _ = ctx.needs_input_grad
        ctx.save_for_backward(x if needs_weight else None, weight if needs_x else None)
        return _product(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        x, weight = ctx.saved_tensors
        needs_x, needs_weight, needs_bias = ctx.needs_input_grad
        return (
            _linear(gradient, weight.T) if needs_x else None,
            _linear(_padded(gradient).T, _padded(x).T) if needs_weight else None,
            gradient.sum(0) if needs_bias else None,
        )


def _product(x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    """Map rows (M, K) to (M, N) with a weight (N, K), in a bounded number of shapes."""
    shape = (len(x), weight.shape, weight.stride(), bias is None)
    if len(_exact_shapes) < MAX_EXACT_SHAPES:
        _exact_shapes.add(shape)
    if shape in _exact_shapes or len(x) == 1:  # a single row has a kernel of its own, which rounds differently
        return _onednn(x, weight, bias)

    outputs = []
    for block in x.split(BLOCK_ROWS):
        padding = -len(block) % ROW_MULTIPLE
        outputs.append(_onednn(F.pad(block, (0, 0, 0, padding)) if padding else block, weight, bias)[: len(block)])
    return torch.cat(outputs)


def _onednn(x: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    # With gaps between a weight's rows, oneDNN falls back to a kernel that is a thousand times slower.
    weight = weight if weight.T.is_contiguous() else weight.contiguous()
    bias = None if bias is None else bias.contiguous()
    return torch.ops.mkldnn._linear_pointwise.default(x, weight, bias, "none", [], "")


def _attention(
    query: Tensor, key: Tensor, value: Tensor, *args: Any, scale: float | None = None, **kwargs: Any
) -> Tensor:
    """Do what `F.scaled_dot_product_attention` does. With gradients, torch's kernel stays, which saves no scores."""
    has_options = any(isinstance(option, Tensor) or option for option in (*args, *kwargs.values()))
    if has_options or not _is_plain(query, key, value) or not _suits_attention(query, key, value):
        return F.scaled_dot_product_attention(query, key, value, *args, scale=scale, **kwargs)

    batch, heads, length, width = query.shape
    scale = width**-0.5 if scale is None else scale
    mask = query.new_zeros(_padded_length(key.shape[2]))
    mask[key.shape[2] :] = -torch.inf
    blocks = 2 ** max(0, length.bit_length() - 10)  # of at most 1,024 queries, whose scores fit into the cache
    rows = _padded_length(length) // blocks

    output = query.new_empty(batch, length, heads, value.shape[3])  # in the layout of torch's kernel
    for index in range(batch):
        inputs = _padded(query[index]).mul_(scale), _padded(key[index]), _padded(value[index]).mT
        for queries, keys, values, result in zip(*inputs, output[index].unbind(1), strict=True):
            for start in range(0, length, rows):
                scores = _onednn(queries[start : start + rows], keys, mask)
                attended = _onednn(torch.softmax(scores, 1, out=scores), values)
                result[start : start + rows] = attended[: length - start]
    return output.transpose(1, 2)


def _suits_attention(query: Tensor, key: Tensor, value: Tensor) -> bool:
    if query.ndim != 4 or key.shape != value.shape or _needs_gradients(query, key, value):
        return False
    return query.shape == key.shape and query.shape[2] ** 2 >= MIN_SCORES * torch.get_num_threads()


def _padded_length(length: int) -> int:
    """Round up to one of 16 lengths per doubling."""
    return length + -length % 2 ** max(4, length.bit_length() - 5)


def _padded(rows: Tensor) -> Tensor:
    """Return a copy of (..., L, D), with rows of zeros up to `_padded_length`."""
    return F.pad(rows, (0, 0, 0, _padded_length(rows.shape[-2]) - rows.shape[-2]))
