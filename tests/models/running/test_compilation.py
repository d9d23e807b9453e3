"""Compiled blocks: the same numbers, and what looks inside them still sees something."""

import copy

import pytest
import torch

from midway_hub import MidwayNetwork
from midway_hub.analysis.pca import cls_attention
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.cli.options import load_network
from midway_hub.models.running.compilation import blocks


def frames(*size: int) -> torch.Tensor:
    return torch.randn(2, 3, *size, generator=torch.Generator().manual_seed(0))


def compiled(net: MidwayNetwork, **options) -> MidwayNetwork:
    made = copy.deepcopy(net)
    made.compile(**options)
    return made


@torch.no_grad()
def check_the_same(net: MidwayNetwork, other: MidwayNetwork) -> None:
    for size in [(64, 64), (64, 96)]:
        images = frames(*size)
        torch.testing.assert_close(other.encode(images).last, net.encode(images).last, rtol=1e-4, atol=1e-4)
        found, wanted = (each.infer_motion(images, images.flip(0)) for each in (other, net))
        torch.testing.assert_close(found.predicted, wanted.predicted, rtol=1e-4, atol=1e-4)


@pytest.fixture(scope="module")
def net() -> MidwayNetwork:
    return MidwayNetwork.from_pretrained("midway_pico")


@torch.no_grad()
@pytest.mark.slow
def test_translated_blocks_compute_the_same_and_can_be_looked_into(net):
    graphs = []
    traced = compiled(net, backend=lambda graph, _: graphs.append(graph) or graph.forward)
    check_the_same(net, traced)
    assert 0 < len(graphs) < len(list(blocks(net))) * 2
    image = frames(64, 64)[:1]
    torch.testing.assert_close(cls_attention(traced, image), cls_attention(net, image))
    motion = net.infer_motion(image, image.flip(3))
    heat, wanted = (perturbation_heatmaps(each, motion, [3, 20], draws=2) for each in (traced, net))
    torch.testing.assert_close(heat, wanted, rtol=1e-4, atol=1e-5)


def test_copies_and_saved_weights_know_nothing_of_it(net, tmp_path):
    traced = compiled(net, backend="eager")
    assert all(block._compiled_call_impl is not None for block in blocks(traced))
    assert all(block._compiled_call_impl is None for block in blocks(copy.deepcopy(traced)))
    assert list(traced.state_dict()) == list(net.state_dict())
    traced.save_pretrained(tmp_path)
    again = MidwayNetwork.from_pretrained(tmp_path)
    assert all(map(torch.equal, again.state_dict().values(), net.state_dict().values(), strict=True))


@pytest.mark.whole
def test_commands_compile_what_they_load_where_they_are_told_to():
    where = {"dtype": "float32", "device": "cpu", "offline": True}
    for told in (False, True):
        loaded = load_network("midway_pico", compiled=told, **where)
        assert all((block._compiled_call_impl is not None) == told for block in blocks(loaded))


@pytest.mark.slow
def test_the_compiler_of_torch_takes_them(net):
    check_the_same(net, compiled(net))
