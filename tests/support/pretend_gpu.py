"""A pretend CUDA device: it computes on the CPU, and refuses what a real one refuses.

    python pretend_gpu.py [--like-mps] -m midway_hub.cli flow clip.mp4 -o out     # a module, or a script
    python pretend_gpu.py --self-test                                             # planted mistakes must be caught
    with pretend_gpu() as seen: ...                                               # in a test

Its tensors are a wrapper subclass that says `cuda:0` and carries CUDA's dispatch keys. So code takes its CUDA branches,
and torch itself applies CUDA's autocast lists and refuses `.numpy()`. Needs a CUDA build of torch, and no driver.
It counts kernels, waits for the device, floating point operations and transferred bytes: see `counted`.
It notices a missing wait between streams, or for a copy: see `pretend_streams`.
It says nothing of speed, memory, kernels' own rounding and limits, NCCL or torch.compile.
It uses torch's private hooks. It cannot be undone entirely: give it a process of its own.
"""

import ctypes
import os
import runpy
import sys
import threading
import time
import warnings
from collections import Counter
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from types import SimpleNamespace
from unittest.mock import patch

import torch
from pretend_streams import DEFAULT, Host, Memory, Stream, host, is_pinned, pinned, use_stream
from torch.utils.flop_counter import flop_registry, sdpa_backward_flop_count, sdpa_flop_count

aten, CPU, GPU = torch.ops.aten, torch.device("cpu"), torch.device("cuda", 0)
# What happened, by line of the program. `strict=False` only notes faults, so that one run finds all of them.
seen = SimpleNamespace(strict=True, like_mps=False, pid=None, faults=Counter(), waits=Counter(), ops=set(), cost=None)
INDEXING = {aten.index, aten.index_put, aten.index_put_, aten._index_put_impl_}  # CUDA takes indices from the CPU
WAITING = {aten._local_scalar_dense, aten.nonzero, aten.masked_select, aten.equal, aten._unique2, aten.bincount}
COPIES = (aten._to_copy, aten.copy_)
FUSED_ATTENTION = aten._scaled_dot_product_flash_attention_for_cpu
FUSED_ATTENTION_BACKWARD = aten._scaled_dot_product_flash_attention_for_cpu_backward
PRODUCTS = {aten.mm, aten.addmm, aten.bmm, aten.convolution, aten.convolution_backward}
PRODUCTS |= {FUSED_ATTENTION, FUSED_ATTENTION_BACKWARD}
ALLOCATIONS = {aten.empty, aten.empty_like, aten.empty_strided, aten.new_empty}
UNMARKED_VIEWS = {aten._unsafe_view, aten.detach_, aten.lift_fresh}
REQUIREMENTS = "the simulated device needs a CUDA build of torch 2.16 on Linux, and no real GPU"


def is_supported():
    is_cuda_build = torch.version.cuda is not None and "2.16" <= torch.__version__ < "2.17"
    return is_cuda_build and sys.platform == "linux" and not torch.cuda.is_available()


def line():
    """Return the innermost line that is running outside installed packages and the simulation."""
    frame = sys._getframe()
    while frame and any(part in frame.f_code.co_filename for part in ("support/pretend_", "/lib/python")):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}" if frame else "?"


def refuse(message):
    seen.faults[f"{line()}: {message}"] += 1
    if seen.strict:
        raise RuntimeError(f"pretend GPU: {message}")


class OnGpu(torch.Tensor):
    """Shape, strides and type of the CPU tensor `held`, on `cuda:0`."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, held):
        layout = {"strides": held.stride(), "storage_offset": held.storage_offset(), "dtype": held.dtype}
        with torch._C._InferenceMode(held.is_inference()):  # views of ordinary tensors stay ordinary
            self = torch.Tensor._make_wrapper_subclass(cls, held.shape, device=GPU, **layout)
        self.held = held
        self.memory = Memory(host.stream, host.stream, host.stream.clock[host.stream])
        return self

    def __init__(self, held):
        pass

    @classmethod
    def __torch_dispatch__(cls, op, types, args=(), kwargs=None):
        return call(op, args, kwargs or {})

    # What torch refuses of any subclass, though a GPU can do it; and torch's words for what a GPU cannot.
    def tolist(self):
        return self.detach().cpu().tolist()

    def numpy(self, *, force=False):
        if not force:
            refuse("can't convert cuda:0 device type tensor to numpy. Use Tensor.cpu() first")
        return (self.detach() if force else self).cpu().numpy()

    def __repr__(self):
        return f"OnGpu({self.held!r})"

    def __format__(self, spec):
        return format(self.item(), spec) if self.ndim == 0 else repr(self)

    def __reduce_ex__(self, protocol):  # saved as a CPU tensor
        return self.held.__reduce_ex__(protocol)

    def record_stream(self, stream):
        self.memory.recorded.add(stream)

    def data_ptr(self):
        return self.held.data_ptr()

    def untyped_storage(self):
        return self.held.untyped_storage()

    @property
    def data(self):
        return torch.Tensor.data.__get__(self)

    @data.setter
    def data(self, value):
        torch.Tensor.data.__set__(self, value)
        self.held, self.memory = value.held, value.memory


def map_tensors(function, value):
    """Apply a function to the tensors in an operation's arguments or results; torch's `tree_map` is much slower."""
    if isinstance(value, torch.Tensor):
        return function(value)
    if type(value) in (list, tuple):
        return type(value)([map_tensors(function, item) for item in value])
    if type(value) is dict:
        return {key: map_tensors(function, item) for key, item in value.items()}
    return value


def is_queued(op, args, kwargs):
    """Return whether a copy leaves the host free. Into memory that is not pinned, none does."""
    is_pageable = op.overloadpacket is aten.copy_ and not isinstance(args[0], OnGpu) and not is_pinned(args[0])
    return bool(kwargs.get("non_blocking") or args[2:] == (True,)) and not is_pageable


def wait(clock):
    """Let the host wait for the device's work up to a clock."""
    seen.waits[line()] += 1
    if seen.cost is not None and clock[DEFAULT] == DEFAULT.clock[DEFAULT]:
        seen.cost.stalls[line()] += 1
    with device_time():
        for fault in host.settle(clock):
            refuse(fault)


@contextmanager
def device_time():
    """Within `counted`, note the CPU time of a block as the device's."""
    if seen.cost is None or getattr(host, "is_timing", False):
        yield
        return
    cost, start, host.is_timing = seen.cost, time.thread_time(), True
    try:
        yield
    finally:
        host.is_timing = False
        cost.seconds[threading.current_thread()] += time.thread_time() - start


def check(op, args, kwargs, tensors, on_gpu):
    """Refuse what CUDA refuses of one operation, and note where the host would wait for the device."""
    kind = op.overloadpacket
    if seen.pid not in (None, os.getpid()):
        refuse("Cannot re-initialize CUDA in forked subprocess")
    seen.pid = seen.pid or os.getpid()
    on_cpu = [t for t in tensors if not isinstance(t, OnGpu) and t.device == CPU]
    if kind in COPIES:
        if (not on_gpu or on_cpu) and not is_queued(op, args, kwargs):
            wait(host.stream.clock)  # a blocking copy in either direction synchronises the stream
    elif kind in INDEXING:
        indices = [t for t in args[1] if t is not None]
        if not isinstance(args[0], OnGpu) and any(isinstance(t, OnGpu) for t in indices):
            refuse(f"{op}: indices should be either on cpu or on the same device as the indexed tensor (cpu)")
        elif args[2:] and args[2].ndim and isinstance(args[0], OnGpu) != isinstance(args[2], OnGpu):
            refuse(f"{op}: expected all tensors to be on the same device, but found cuda:0 and cpu")
        if any(t.dtype == torch.bool or not isinstance(t, OnGpu) for t in indices):
            wait(host.stream.clock)
    elif on_cpu and "device" not in kwargs and not op.is_view:
        # A number on the CPU may be read, but neither written to, nor stacked.
        written = op._schema.is_mutable and any(t is args[0] or t is kwargs.get("out") for t in on_cpu)
        if written or kind in (aten.cat, aten.stack) or any(t.ndim for t in on_cpu):
            refuse(f"{op}: expected all tensors to be on the same device, but found cuda:0 and cpu")
    if kind in WAITING:
        wait(host.stream.clock)
    for tensor in () if op.is_view else tensors:
        if isinstance(tensor, OnGpu) and (fault := tensor.memory.fault(host.stream)):
            refuse(f"{op}: {fault}")
    if kwargs.get("generator") is not None and not isinstance(kwargs["generator"], OnGpuGenerator):
        refuse(f"{op}: expected a 'cuda' device type for generator but found 'cpu'")
    seen.ops.add(op)


@dataclass
class Cost:
    """What a piece of code asked of the device.

    Attributes:
        kernels: By line, the operations that are neither views nor allocations. cuDNN may launch several for one.
        waits: By line, how often the host waited for the device.
        stalls: Those of the waits behind which no work was queued, so that the device then stands idle.
        calls: By thread, all operations that it asked for.
        seconds: By thread, the CPU time in which it stood in for the device.
        flop: Floating point operations of matrix products, convolutions and attention; a multiply-add is two.
        transferred: Bytes copied between the host and the device, in both directions.
    """

    kernels: Counter = field(default_factory=Counter)
    waits: Counter = field(default_factory=Counter)
    stalls: Counter = field(default_factory=Counter)
    calls: Counter = field(default_factory=Counter)
    seconds: Counter = field(default_factory=Counter)
    flop: int = 0
    transferred: int = 0

    def add(self, op, args, kwargs, result):
        """Count one operation."""
        kind = op.overloadpacket
        if op.is_view or torch.Tag.inplace_view in op.tags or kind in UNMARKED_VIEWS or kind in ALLOCATIONS:
            return
        self.kernels[line()] += 1
        if kind in COPIES:
            source = args[1] if kind is aten.copy_ else args[0]
            if source.device != result.device:
                self.transferred += source.nbytes
        elif kind is FUSED_ATTENTION:
            query, key, value = args[:3]
            self.flop += sdpa_flop_count(query.shape, key.shape, value.shape)
        elif kind is FUSED_ATTENTION_BACKWARD:
            gradient, query, key, value = args[:4]
            self.flop += sdpa_backward_flop_count(gradient.shape, query.shape, key.shape, value.shape)
        elif kind in flop_registry:
            self.flop += flop_registry[kind](*args, **kwargs, out_val=result)


@contextmanager
def counted():
    """Within `pretend_gpu`, yield a `Cost`, which is complete when the block ends."""
    earlier_waits = seen.waits.copy()
    cost = seen.cost = Cost()
    try:
        yield cost
    finally:
        seen.cost = None
        cost.waits = seen.waits - earlier_waits


def call(op, args, kwargs):
    """Take an operation from torch. A blocking copy to the host takes the host's time, which provides its memory."""
    if seen.cost is None or (op.overloadpacket is aten._to_copy and kwargs.get("device") == CPU):
        return compute(op, args, kwargs)
    seen.cost.calls[threading.current_thread()] += not getattr(host, "is_timing", False)
    with device_time():
        return compute(op, args, kwargs)


def compute(op, args, kwargs):
    """Run and count an operation; of a composite one, its parts."""
    if torch.is_inference_mode_enabled() and op.has_kernel_for_dispatch_key("CompositeImplicitAutograd"):
        with torch._C._SetExcludeDispatchKeyGuard(torch._C.DispatchKey.ADInplaceOrView, True):
            return attention(*args, **kwargs) if op is SDPA else op.decompose(*args, **kwargs)
    result = execute(op, args, kwargs)
    if seen.cost is not None:
        seen.cost.add(op, args, kwargs, result)
    return result


def execute(op, args, kwargs):
    """Run an operation on what the tensors hold, and put the results where CUDA would."""
    on_gpu = torch.device(kwargs.get("device") or GPU).type == "cuda"
    on_gpu &= op is not aten.copy_.default or isinstance(args[0], OnGpu)
    given = {}  # the tensors among the arguments, by the identity of what they hold

    def unwrap(tensor):
        held = tensor.held if isinstance(tensor, OnGpu) else tensor
        given[id(held)] = tensor
        return held

    unwrapped = map_tensors(unwrap, (args, kwargs))
    host.stream.clock[host.stream] += not op.is_view
    check(op, args, kwargs, given.values(), on_gpu)
    is_in_flight = op.overloadpacket in COPIES and is_queued(op, args, kwargs)
    first, source = (args[0], args[op is aten.copy_.default]) if args else (None, None)
    args, kwargs = unwrapped
    if on_gpu and kwargs.get("device") is not None:
        kwargs = {**kwargs, "device": CPU, "pin_memory": None}
    if op in (aten._softmax.default, aten._log_softmax.default) and args[2]:  # half in, float out: CUDA's alone
        args = (args[0].float(), args[1], False)
    if op in (aten._softmax_backward_data.default, aten._log_softmax_backward_data.default):
        return OnGpu(op(*args[:3], args[0].dtype).to(args[3]))
    if op.overloadpacket in PRODUCTS and not op._schema.is_mutable and is_float16(*args[:2]):
        return map_tensors(OnGpu, accumulate_in_float32(op, args, kwargs))

    def placed(result):
        if id(result) in given and op._schema.is_mutable:  # in place, or `out=`
            tensor = given[id(result)]
            if (tensor.shape, tensor.stride()) != (result.shape, result.stride()):
                torch.Tensor.data.__set__(tensor, OnGpu(result))
            if isinstance(tensor, OnGpu):
                tensor.memory.writer, tensor.memory.written = host.stream, host.stream.clock[host.stream]
            return tensor
        if on_gpu and seen.like_mps and result.dtype == torch.float64:
            refuse("Cannot convert a MPS Tensor to float64 dtype as the MPS framework doesn't support float64")
        if not on_gpu:
            return result
        tensor = OnGpu(result)
        if op.is_view and isinstance(first, OnGpu):
            tensor.memory = first.memory
        return tensor

    with torch._C._SetExcludeDispatchKeyGuard(torch._C.DispatchKey.ADInplaceOrView, False):
        result = map_tensors(placed, op(*args, **kwargs))
        if is_in_flight and not on_gpu:
            host.start_download(result)
        elif is_in_flight and not isinstance(source, OnGpu) and is_pinned(source):
            host.start_upload(source)
    return result


def is_float16(*tensors):
    return all(tensor.dtype == torch.float16 for tensor in tensors)


def accumulate_in_float32(op, args, kwargs):
    """Compute a product of float16 tensors as a GPU does. Most CPUs emulate float16 very slowly."""
    result = op(*map_tensors(lambda tensor: tensor.float() if is_float16(tensor) else tensor, args), **kwargs)
    if op.overloadpacket is FUSED_ATTENTION:
        output, logsumexp = result
        return output.half(), logsumexp
    return map_tensors(torch.Tensor.half, result)


SDPA = aten.scaled_dot_product_attention.default


def attention(query, key, value, attn_mask=None, dropout_p=0.0, is_causal=False, *, scale=None, enable_gqa=False):
    """Choose a kernel without asking a driver: a fused one, which as CUDA's has no forward-mode derivative, or math."""
    if not query.dtype == key.dtype == value.dtype:
        raise RuntimeError("Expected query, key, and value to have the same dtype")
    plain = attn_mask is None and not dropout_p and not enable_gqa and query.shape[-1] == value.shape[-1]
    if plain and query.ndim == 4 and torch.backends.cuda.flash_sdp_enabled():
        return FUSED_ATTENTION(query, key, value, 0.0, is_causal, scale=scale)[0]
    if attn_mask is not None and attn_mask.dtype == torch.bool:
        attn_mask = torch.where(attn_mask, 0.0, -torch.inf).to(query.dtype)
    options = {"scale": scale, "enable_gqa": enable_gqa}
    return aten._scaled_dot_product_attention_math(query, key, value, attn_mask, dropout_p, is_causal, **options)[0]


class OnGpuGenerator(torch.Generator):
    """Stands for `torch.Generator("cuda")`, which needs a driver."""


def empty(*args, pin_memory=False, plain=torch.empty, **kwargs):
    return pinned(plain(*args, **kwargs)) if pin_memory else plain(*args, **kwargs)


@contextmanager
def backward_without_driver():
    """Autograd asks the driver for a context, in C++, where Python cannot patch: answer "none" in the table of virtual
    functions of torch's CUDA hooks. Entry 4 is `hasPrimaryContext` (ATen/detail/AcceleratorHooksInterface.h)."""
    hooks = ctypes.CDLL("libtorch_cpu.so")._ZN2at6detail12getCUDAHooksEv
    hooks.restype = ctypes.POINTER(ctypes.c_void_p)
    real, answer = hooks()[0], ctypes.CFUNCTYPE(ctypes.c_bool)(lambda: False)
    table = (ctypes.c_void_p * 128).from_buffer_copy(ctypes.string_at(real, 128 * 8))
    table[4], hooks()[0] = ctypes.cast(answer, ctypes.c_void_p), ctypes.addressof(table)
    try:
        yield
    finally:
        hooks()[0] = real


FACTORIES = [
    "_to_copy",
    "empty.memory_format",
    "empty_strided",
    "zeros",
    "ones",
    "full",
    "arange",
    "arange.start",
    "arange.start_step",
    "linspace",
    "eye",
    "eye.m",
    "scalar_tensor",
    "rand",
    "rand.generator",
    "randn",
    "randn.generator",
    "randint",
    "randint.low",
    "randint.generator",
    "randint.low_generator",
    "randperm",
    "randperm.generator",
]


@contextmanager
def pretend_gpu(*, like_mps=False, strict=True):
    """Within it there is one CUDA device, in all threads. Yields `seen`.

    `like_mps` refuses float64 on it too; it still calls itself CUDA, so code that asks for "mps" first is refused.
    """
    seen.like_mps, seen.strict, Host.wait = like_mps, strict, wait
    nothing, card = (lambda *_, **__: None), SimpleNamespace(name="Pretend GPU", total_memory=2**34, major=8, minor=0)
    # What functions of torch.cuda and torch.accelerator return.
    answers = {"is_available": True, "device_count": 1, "current_device": 0, "current_device_index": 0}
    answers |= {"is_initialized": True, "is_bf16_supported": True, "is_current_stream_capturing": False}
    answers |= {"get_device_properties": card, "get_device_name": card.name, "get_device_capability": (8, 0)}
    answers |= {"max_memory_allocated": 0, "memory_allocated": 0, "mem_get_info": (2**34, 2**34), "_exchange_device": 0}
    answers |= dict.fromkeys(["_lazy_init", "init", "set_device", "set_device_index", "synchronize", "empty_cache"])
    answers |= dict.fromkeys(["reset_peak_memory_stats", "manual_seed", "manual_seed_all", "_maybe_exchange_device"])
    with ExitStack() as undo, warnings.catch_warnings():
        warnings.filterwarnings("ignore", "(?s).*(Overriding a previously|CUDA initialization|NVML)")
        torch._C._ensureCUDADeviceGuardSet()  # a device guard that does nothing, as fake tensors use
        undo.enter_context(backward_without_driver())
        for module in (torch.cuda, torch.accelerator):
            for name in answers.keys() & set(dir(module)):
                undo.enter_context(patch.object(module, name, lambda *_, answer=answers[name], **__: answer))
        for name, stand_in in {
            "torch.cuda.get_rng_state": lambda *_: torch.get_rng_state(),  # the device draws from the CPU's generator
            "torch.cuda.set_rng_state": lambda state, *_: torch.set_rng_state(state),
            "torch.Tensor.pin_memory": lambda self, *_: pinned(self.clone()),
            "torch.empty": empty,
            "torch.cuda.Stream": Stream,
            "torch.cuda.current_stream": lambda *_: host.stream,
            "torch.cuda.stream": use_stream,
            "torch._C._cuda_clearCublasWorkspaces": nothing,
            "torch.optim.Optimizer._accelerator_graph_capture_health_check": nothing,
            "torch.optim.optimizer._foreach_supported_types": [torch.Tensor, torch.nn.Parameter, OnGpu],
            "torch.utils._foreach_utils._foreach_supported_types": [torch.Tensor, OnGpu],  # as for gradient norms
            "torch.__future__._swap_module_params_on_conversion": True,  # `net.to(...)` keeps Parameters, as on CUDA
        }.items():
            undo.enter_context(patch(name, stand_in, create=True))
        undo.enter_context(torch.backends.cudnn.flags(enabled=False))
        undo.enter_context(torch.autograd.set_multithreading_enabled(False))
        library = undo.enter_context(torch.library._scoped_library("aten", "IMPL"))
        for name in FACTORIES:  # all that makes a tensor on the device out of none that is there
            packet, _, overload = name.partition(".")
            op = getattr(getattr(aten, packet), overload or "default")
            library.impl(op, lambda *args, op=op, **kwargs: call(op, args, kwargs), "CUDA")
        library.impl("_efficientzerotensor", aten.zeros.default, "CUDA")  # forward-mode derivatives make them
        library.impl(SDPA, attention, "AutogradCUDA")
        yield seen


def self_test():
    """Every planted mistake has to be refused, and everything that CUDA allows has to work."""
    import numpy as np
    import pytest
    from torch import nn

    warnings.simplefilter("ignore")
    x, cpu = torch.ones(3, device="cuda"), torch.ones(3)
    names = {"torch": torch, "nn": nn, "x": x, "cpu": cpu, "np": np, "F": nn.functional}
    names |= {"i": torch.tensor([0, 1]), "q": torch.randn(1, 1, 4, 8, device="cuda")}
    mistakes = """x.numpy(); np.asarray(x); x + cpu; x * torch.arange(3); torch.cat([x, cpu]); cpu[i.cuda()]
        torch.stack([x.sum(), cpu.sum()]); cpu.sum().add_(x.sum()); x.gather(0, i); x.index_select(0, i)
        x.__setitem__(i, cpu[:2]); torch.where(cpu > 0, x, x); nn.Linear(3, 3)(x); nn.Linear(3, 3).cuda()(cpu)
        torch.rand(3, device='cuda', generator=torch.Generator()); x.clone().normal_(generator=torch.Generator())
        F.grid_sample(q, torch.zeros(1, 1, 1, 2)); torch.inference_mode()(lambda: F.linear(x, torch.eye(3)))()
        torch.func.jvp(lambda q: F.scaled_dot_product_attention(q, q, q), (q,), (q,))"""
    allowed = """x.cpu().numpy().sum() == 3; (x + cpu.sum()).tolist() == [4] * 3; x[i].is_cuda; x[[0, 1]].is_cuda
        x[cpu > 0].is_cuda; cpu.clone().copy_(x).is_cpu; x.new_tensor([1.0]).is_cuda; x.double().is_cuda
        x.clone().unsqueeze_(0).shape == (1, 3); torch.autocast('cuda')(lambda: q @ q.mT)().dtype == torch.float16
        torch.autocast('cuda')(lambda: q.half().softmax(0))().dtype == torch.float32
        torch.autograd.grad((y := x.clone().requires_grad_()).square().sum(), y)[0].tolist() == [2] * 3
        torch.inference_mode()(lambda: x[:2].to('cpu', torch.int64))().is_cpu"""
    mistakes, allowed = ([each.strip() for each in text.replace("\n", ";").split(";")] for text in (mistakes, allowed))
    for code in allowed:
        assert eval(code, names), code
    seen.like_mps = True
    for code in [*mistakes, "x.double()"]:
        with pytest.raises(RuntimeError, match=r"pretend GPU|forward AD"):
            eval(code, names)
    if not os.fork():
        try:
            x + x
        except RuntimeError:
            os._exit(0)
        os._exit(1)
    assert os.wait()[1] == 0, "not caught: the device in a forked process"


if __name__ == "__main__":
    words = sys.argv[1:]
    like_mps = words[:1] == ["--like-mps"] and bool(words.pop(0))
    with pretend_gpu(like_mps=like_mps):
        if words == ["--self-test"]:
            self_test()
        elif words[:1] == ["-m"]:
            sys.argv = words[1:]
            runpy.run_module(words[1], run_name="__main__", alter_sys=True)
        elif words:
            sys.argv = words
            runpy.run_path(words[0], run_name="__main__")
        else:
            sys.exit(__doc__)
