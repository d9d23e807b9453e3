"""Hooks inside the transformer blocks of a compiled network."""

import copy

import pytest
import torch
from tiny_networks import make_minimal_net
from torch.testing import assert_close

from midway_hub.models.running.compilation import blocks

FRAMES = torch.randn(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def networks():
    """A network, its compiled copy after one pass, and a list that grows whenever a graph runs."""
    torch.compiler.reset()
    plain, runs = make_minimal_net(), []
    compiled = copy.deepcopy(plain)
    compiled.compile(backend=lambda graph, _: lambda *inputs: runs.append(graph) or graph(*inputs))
    predict(compiled)
    yield plain, compiled, runs
    torch.compiler.reset()


def predict(net):
    return net.infer_motion(FRAMES, FRAMES.flip(3)).predicted[-1]


@pytest.mark.parametrize("part", ["teacher", "dynamics"])
def test_forward_hook_takes_effect(part, networks):
    plain, compiled, runs = networks

    def ablated(net):
        block = next(each for each in blocks(net) if each in getattr(net, part).modules())
        with block.mlp.register_forward_hook(lambda module, inputs, output: output + 1 + output.flip(-1)):
            return predict(net)

    assert not torch.allclose(ablated(plain), predict(plain))
    runs.clear()
    assert_close(ablated(compiled), ablated(plain))
    graphs_with_hook = len(runs)
    runs.clear()
    assert_close(predict(compiled), predict(plain))
    assert 0 < graphs_with_hook < len(runs)


@pytest.mark.parametrize("register", ["register_forward_pre_hook", "register_full_backward_hook"])
def test_other_hooks_are_called(register, networks):
    _, compiled, _ = networks
    calls = []
    with getattr(compiled.student.blocks[0].mlp, register)(lambda *_: calls.append(register)):
        predict(compiled).sum().backward()
    assert calls == [register]


@torch.no_grad()
def test_compiled_blocks_join_a_larger_graph(networks):
    plain, compiled, _ = networks
    assert_close(torch.compile(compiled.teacher, backend="eager", fullgraph=True)(FRAMES), plain.teacher(FRAMES))
