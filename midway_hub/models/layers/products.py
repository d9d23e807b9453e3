"""Float32 linear layers and attention in oneDNN, on the processors where torch's default is slow.

torch multiplies float32 matrices with MKL, which uses AVX-512 only on Intel's processors. On AMD's, oneDNN is twice as
fast in the same precision. A `TorchFunctionMode` redirects the calls of one thread, so modules, hooks, adapters and
weights stay as they are. The choice never depends on timing, so results are reproducible.

torch's default stays in use under autocast, gradient checkpointing, `torch.compile`, `torch.func`, tracing and export.
"""

import platform
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import cache
from typing import Any, TypeGuard

import torch
import torch.nn.functional as F
from torch import Tensor, nn
from torch.autograd.forward_ad import unpack_dual
from torch.overrides import TorchFunctionMode

from midway_hub.models.running.precision import CPU_FACTS

MIN_WEIGHTS = 2**13  # of a linear layer; with fewer, oneDNN's overhead per call outweighs its speed
MIN_SCORES = 2**16  # of an attention head, per thread; likewise

# oneDNN keeps 0.6 MB of generated code for each of the last 1,024 shapes, so the number of shapes has to stay small.
MAX_EXACT_SHAPES = 64  # the rows of further shapes are split into blocks and padded, which changes no value
BLOCK_ROWS = 512
ROW_MULTIPLE = 128
MIN_ROWS = 16  # fewer are padded too, because their kernels round differently


_exact_shapes: set[tuple[object, ...]] = set()


def fast_products(inputs: Tensor) -> AbstractContextManager[object]:
    """Run the calling thread's linear layers and attention in oneDNN, if that suits the processor and `inputs`."""
    return _OneDnnMode() if _is_plain(inputs) else nullcontext()


def linear_gelu(x: Tensor, linear: nn.Module, gelu: nn.Module) -> Tensor:
    """Return `gelu(linear(x))`; from one kernel or in place, if no gradient, hook or adapter needs the values between.

    On a CPU, the page faults of a second tensor of this size take longer than the activation itself.
    """
    is_plain = not _is_transformed() and _is_plain_tensor(x)
    if is_plain and _is_stock(linear, nn.Linear) and _is_stock(gelu, nn.GELU) and gelu.approximate == "none":
        parameters = linear.weight, linear.bias
        if not _needs_gradients(x, *parameters):
            if _suits_linear(x, *parameters):
                return _product(x.reshape(-1, x.shape[-1]), *parameters, "gelu").view(*x.shape[:-1], -1)
            return torch.ops.aten.gelu_(linear(x))
    return gelu(linear(x))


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
    if _is_transformed() or not prefers_onednn():
        return False
    if torch.is_autocast_enabled("cpu") or not torch.backends.mkldnn.enabled:
        return False
    return all(map(_is_plain_tensor, tensors)) and not _has_saved_tensor_hooks()


def _is_transformed() -> bool:
    """Return whether calls are being compiled, traced, transformed or intercepted."""
    if torch.compiler.is_compiling() or torch.jit.is_tracing():
        return True
    return bool(torch._C._len_torch_dispatch_stack()) or torch._C._are_functorch_transforms_active()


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


def _is_stock[Module: nn.Module](module: nn.Module, expected: type[Module]) -> TypeGuard[Module]:
    """Return whether calling a module runs the `forward` of the expected class, and nothing else."""
    has_global_hooks = nn.modules.module._global_forward_hooks or nn.modules.module._global_forward_pre_hooks
    has_hooks = has_global_hooks or module._forward_hooks or module._forward_pre_hooks
    return type(module) is expected and "forward" not in vars(module) and not has_hooks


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
    if not _suits_linear(x, weight, bias):
        return F.linear(x, weight, bias)
    product = _Product.apply if _needs_gradients(x, weight, bias) else _product
    return product(x.reshape(-1, x.shape[-1]), weight, bias).view(*x.shape[:-1], -1)


def _suits_linear(x: Tensor, weight: Tensor, bias: Tensor | None) -> bool:
    if not _is_plain(x, weight) or weight.ndim != 2 or weight.numel() < MIN_WEIGHTS or x.shape[-1:] != weight.shape[1:]:
        return False
    return bias is None or (_is_plain_tensor(bias) and bias.shape == weight.shape[:1])


def _needs_gradients(*tensors: Tensor | None) -> bool:
    return torch.is_grad_enabled() and any(tensor is not None and tensor.requires_grad for tensor in tensors)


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


def _product(x: Tensor, weight: Tensor, bias: Tensor | None, activation: str = "none") -> Tensor:
    """Map rows (M, K) to (M, N) with a weight (N, K), in a bounded number of shapes."""
    is_short = len(x) < MIN_ROWS
    shape = (len(x), weight.shape, weight.stride(), bias is None, activation)
    if len(x) % ROW_MULTIPLE == 0 or (not is_short and _admit(shape)):
        return _onednn(x, weight, bias, activation)

    outputs = []
    for block in x.split(BLOCK_ROWS):
        padding = -len(block) % (MIN_ROWS if is_short else ROW_MULTIPLE)
        padded = F.pad(block, (0, 0, 0, padding)) if padding else block
        outputs.append(_onednn(padded, weight, bias, activation)[: len(block)])
    return torch.cat(outputs)


def _admit(shape: tuple[object, ...]) -> bool:
    """Return whether a shape is among the first `MAX_EXACT_SHAPES` of this process."""
    if len(_exact_shapes) < MAX_EXACT_SHAPES:
        _exact_shapes.add(shape)
    return shape in _exact_shapes


def _onednn(x: Tensor, weight: Tensor, bias: Tensor | None = None, activation: str = "none") -> Tensor:
    # With gaps between a weight's rows, oneDNN falls back to a kernel that is a thousand times slower.
    weight = weight if weight.T.is_contiguous() else weight.contiguous()
    bias = None if bias is None else bias.contiguous()
    return torch.ops.mkldnn._linear_pointwise.default(
        x, weight, bias, activation, [], "none"
    )  # GELU is not approximated


def _attention(
    query: Tensor, key: Tensor, value: Tensor, *args: Any, scale: float | None = None, **kwargs: Any
) -> Tensor:
    """Do what `F.scaled_dot_product_attention` does. With gradients, torch's kernel stays, which saves no scores."""
    has_options = any(isinstance(option, Tensor) or option for option in (*args, *kwargs.values()))
    if has_options or not _is_plain(query, key, value) or not _suits_attention(query, key, value):
        return F.scaled_dot_product_attention(query, key, value, *args, scale=scale, **kwargs)

    batch, heads, length, width = query.shape
    scale = width**-0.5 if scale is None else scale
    padded_length = _padded_length(length)
    blocks = 2 ** max(0, length.bit_length() - 10)  # of at most 1,024 queries, whose scores fit into the cache
    mask = query.new_zeros(padded_length)
    mask[length:] = -torch.inf

    padded = query.new_zeros(3, heads, padded_length, width)
    output = query.new_empty(batch, padded_length, heads, width)  # in the layout of torch's kernel
    for index in range(batch):
        torch.mul(query[index], scale, out=padded[0, :, :length])
        padded[1, :, :length] = key[index]
        padded[2, :, :length] = value[index]
        for queries, keys, values, results in zip(*padded, output[index].unbind(1), strict=True):
            for block, result in zip(queries.chunk(blocks), results.chunk(blocks), strict=True):
                scores = _onednn(block, keys, mask)
                result.copy_(_onednn(torch.softmax(scores, 1, out=scores), values.T))
    return output[:, :length].transpose(1, 2)


def _suits_attention(query: Tensor, key: Tensor, value: Tensor) -> bool:
    if query.ndim != 4 or not query.shape == key.shape == value.shape or _needs_gradients(query, key, value):
        return False
    return query.shape[2] ** 2 >= MIN_SCORES * torch.get_num_threads()


def _padded_length(length: int) -> int:
    """Round up to one of 16 lengths per doubling."""
    return length + -length % 2 ** max(4, length.bit_length() - 5)


def _padded(rows: Tensor) -> Tensor:
    """Append rows of zeros to (M, D), up to `_padded_length`."""
    return F.pad(rows, (0, 0, 0, _padded_length(len(rows)) - len(rows)))
