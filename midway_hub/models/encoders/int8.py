"""The blocks of a `MidwayEncoder` in ONNX Runtime, with dynamic int8 quantisation of their linear layers.

The graph is written directly, which takes a second and leaves the number of tokens free, so nothing is cached on disk.

A block is quantised again when its weights change. In-place operations are always noticed, and writes to `.data` by
comparing a sample of the values. A block with an unmerged adapter or a hook runs in float32.
"""

import threading
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from midway_hub._utils.plugins import import_extra
from midway_hub._utils.telemetry import disable_telemetry
from midway_hub._utils.warnings import warn_user
from midway_hub.models.layers.sampling import sample_weights
from midway_hub.models.processing.validation import sizes_are_free

MAX_WEIGHT = 64  # without VNNI, x86 adds pairs of products in 16 bits, which larger weights would overflow
CONTRIB = "com.microsoft"  # domain of ONNX Runtime's own operators
GELU_DIP = 0.17  # GELU is never below minus this

SAMPLED = 2048  # values of each tensor that are compared in every call
LAYERS = ("attn.qkv", "attn.proj", "mlp.fc1", "mlp.fc2")  # the linear layers of a block

_lock = threading.Lock()


@dataclass
class _QuantisedBlock:
    """A block's ONNX model, and what shows whether its weights have changed since."""

    model: bytes
    versions: list[int]
    sample: Tensor  # for writes to `.data`, such as merging LoRA, which torch's version counters miss
    sessions: dict[int, Any] = field(default_factory=dict)  # by number of threads


class Int8Blocks:
    """A quantised copy of timm's transformer blocks, for inference on a CPU. Threads can share it.

    A block is quantised again when its weights change. While it has an adapter or a hook, it runs in float32.

    Raises:
        ImportError: ONNX Runtime is not installed.
    """

    def __init__(self, blocks: Sequence[nn.Module]) -> None:
        disable_telemetry()
        for package in ("onnx", "onnxruntime"):
            import_extra(package, "int8 needs ONNX Runtime")
        self._blocks = {index: _quantised(block) for index, block in enumerate(blocks)}

    def __getstate__(self) -> dict[str, Any]:
        return {"_blocks": {}}

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._blocks = {}  # a copy quantises its own weights on first use

    def __call__(self, index: int, block: nn.Module, tokens: Tensor) -> Tensor:
        """Apply a block to tokens (B, L, D). Frames run one by one, so that none affects another's quantisation."""
        if tokens.device.type != "cpu" or tokens.dtype != torch.float32 or tokens.requires_grad or sizes_are_free():
            raise ValueError(
                "an int8 encoder runs only on the CPU, and cannot be cast, differentiated or exported; load the "
                "network with dtype='float32'"
            )
        if _is_modified(block):
            warn_user("Blocks with an adapter or a hook run in float32, not in int8. Merge or remove these for speed.")
            return block(tokens)
        session = self._session(index, block)
        outputs = [session.run(None, {"tokens": frame[None]})[0] for frame in tokens.numpy()]
        return torch.from_numpy(np.concatenate(outputs))

    def _session(self, index: int, block: nn.Module) -> Any:
        """Return a session with as many threads as torch has in the calling thread."""
        disable_telemetry()  # an unpickled network was not constructed in this process
        import onnxruntime

        threads = torch.get_num_threads()
        with _lock:
            quantised = self._blocks.get(index)
            if (
                quantised is None
                or quantised.versions != _versions(block)
                or not torch.equal(quantised.sample, sample_weights(block, SAMPLED))
            ):
                quantised = self._blocks[index] = _quantised(block)
            if threads not in quantised.sessions:
                options = onnxruntime.SessionOptions()
                options.intra_op_num_threads = threads
                options.enable_cpu_mem_arena = False  # each block would keep its own
                options.add_session_config_entry("session.force_spinning_stop", "1")  # leave the cores to the next
                providers = ["CPUExecutionProvider"]
                quantised.sessions[threads] = onnxruntime.InferenceSession(quantised.model, options, providers)
            return quantised.sessions[threads]


def _quantised(block: nn.Module) -> _QuantisedBlock:
    return _QuantisedBlock(_block_model(block), _versions(block), sample_weights(block, SAMPLED))


def _versions(block: nn.Module) -> list[int]:
    return [0 if parameter.is_inference() else parameter._version for parameter in block.parameters()]


def _is_modified(block: nn.Module) -> bool:
    """Return whether a block does more than its ONNX model would."""
    has_hooks = any(module._forward_hooks or module._forward_pre_hooks for module in block.modules())
    return has_hooks or any(type(block.get_submodule(name)) is not nn.Linear for name in LAYERS)


class _Graph:
    """An ONNX graph under construction; its methods add nodes, and return the name of their output."""

    def __init__(self) -> None:
        self.nodes: list[Any] = []
        self.constants: list[Any] = []

    def add(self, operator: str, *inputs: str | Tensor, **attributes: Any) -> str:
        from onnx import helper, numpy_helper

        names = []
        for value in inputs:
            if not isinstance(value, str):
                self.constants.append(numpy_helper.from_array(value.numpy(force=True), f"c{len(self.constants)}"))
            names.append(value if isinstance(value, str) else self.constants[-1].name)
        output = f"x{len(self.nodes)}"
        self.nodes.append(helper.make_node(operator, names, [output], **attributes))
        return output

    def linear(self, x: str, weight: Tensor, bias: Tensor, *, per_token: bool = False) -> str:
        """Quantise the weights per output channel, and the input per frame or, if it has outliers, per token."""
        scale = weight.abs().amax(1).clamp_min(1e-12) / MAX_WEIGHT
        quantised = (weight.T / scale).round().to(torch.int8)
        if not per_token:
            return self.add("DynamicQuantizeMatMul", x, quantised, scale, "", bias, domain=CONTRIB)
        peak = self.add("Max", self.add("ReduceMax", x, axes=[-1]), weight.new_tensor(GELU_DIP))
        product = self.add("DynamicQuantizeMatMul", self.add("Div", x, peak), quantised, scale, domain=CONTRIB)
        return self.add("Add", self.add("Mul", product, peak), bias)


@torch.no_grad()
@torch.autocast("cpu", enabled=False)
def _block_model(block: Any) -> bytes:
    """Serialise a block, with the biases of its norms and its LayerScale folded into the linear layers."""
    from onnx import TensorProto, helper

    graph = _Graph()

    def normalised(x: str, norm: nn.LayerNorm, linear: nn.Linear) -> tuple[str, Tensor, Tensor]:
        return graph.add("LayerNormalization", x, norm.weight, epsilon=norm.eps), linear.weight, linear(norm.bias)

    def scaled(linear: nn.Linear, layer_scale: nn.Module) -> tuple[Tensor, Tensor]:
        gamma = getattr(layer_scale, "gamma", torch.ones_like(linear.bias))
        return gamma[:, None] * linear.weight, gamma * linear.bias

    x, weight, bias = normalised("tokens", block.norm1, block.attn.qkv)
    qkv = [graph.linear(x, *part) for part in zip(weight.chunk(3), bias.chunk(3), strict=True)]
    attended = graph.add("MultiHeadAttention", *qkv, num_heads=block.attn.num_heads, domain=CONTRIB)
    x = graph.add("Add", "tokens", graph.linear(attended, *scaled(block.attn.proj, block.ls1)))
    hidden = graph.add("Gelu", graph.linear(*normalised(x, block.norm2, block.mlp.fc1)), domain=CONTRIB)
    x = graph.add("Add", x, graph.linear(hidden, *scaled(block.mlp.fc2, block.ls2), per_token=True))

    shape: list[int | str] = [1, "length", block.attn.proj.out_features]
    inputs, outputs = ([helper.make_tensor_value_info(name, TensorProto.FLOAT, shape)] for name in ("tokens", x))
    opsets = [helper.make_opsetid("", 17), helper.make_opsetid(CONTRIB, 1)]
    proto = helper.make_graph(graph.nodes, "block", inputs, outputs, graph.constants)
    return helper.make_model(proto, opset_imports=opsets, ir_version=8).SerializeToString()
