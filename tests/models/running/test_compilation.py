"""Compiled networks: few graphs, the same numbers, and what looks inside them still sees something."""

import copy
import pickle

import pytest
import torch
import torch.nn.functional as F
from small_heads import ALL_PAIRS
from tiny_networks import WARPING

import midway_hub as mh
from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.analysis.pca import cls_attention
from midway_hub.analysis.perturbation import perturbation_heatmaps
from midway_hub.cli.options import load_network
from midway_hub.models.layers.regions import is_compiled
from midway_hub.models.running.compilation import blocks
from midway_hub.registry import FLOW_MODEL

GUIDED = {"name": "guided", "classes": ("road", "car"), "palette": ((1, 1, 1), (2, 2, 2)), "dilations": (1,)}
TASKS = {
    "flow": lambda net, source, target: net.flow(source, target, prefer_nearest=True).flow,
    "motion": lambda net, source, target: net.infer_motion(source, target).predicted,
    "segmentation": lambda net, source, _: net.segment(source).logits,
}


@pytest.fixture(autouse=True)
def _nothing_compiled():
    torch.compiler.reset()
    yield
    torch.compiler.reset()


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


@pytest.mark.whole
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


# Heads and warping dynamics


@pytest.fixture(scope="module")
def like_default() -> MidwayNetwork:
    """A tiny network with the parts of the default model."""
    torch.manual_seed(0)
    flow_head = ALL_PAIRS | {"dynamics": True, "iterations": 1}
    return MidwayNetwork(MidwayConfig(**WARPING, flow_head=flow_head, segmentation_head=GUIDED)).eval()


def pairs(count: int, size: tuple[int, int] = (32, 48)) -> tuple[torch.Tensor, torch.Tensor]:
    noise = torch.randn(count, 3, 12, 12, generator=torch.Generator().manual_seed(0))
    source = F.interpolate(noise, size, mode="bicubic")
    return source, source.roll(2, 3)


def without_encoder(net: MidwayNetwork, **options) -> MidwayNetwork:
    """Return a copy that is compiled except for its blocks, and raises at a graph break."""
    made = compiled(net, fullgraph=True, **options)
    for block in blocks(made):
        block._compiled_call_impl = None
    return made


def counted(net: MidwayNetwork) -> tuple[MidwayNetwork, list]:
    graphs = []
    return without_encoder(net, backend=lambda graph, _: graphs.append(graph) or graph.forward), graphs


@pytest.mark.whole
@pytest.mark.parametrize(("task", "regions"), [("flow", 6), ("motion", 4), ("segmentation", 1)])
def test_batches_share_graphs(like_default, task, regions):
    traced, graphs = counted(like_default)
    for count in (4, 3, 2):
        inputs = pairs(count)
        with torch.inference_mode():
            torch.testing.assert_close(TASKS[task](traced, *inputs), TASKS[task](like_default, *inputs))
        assert len(graphs) == regions


@pytest.mark.whole
@torch.inference_mode()
def test_each_size_compiles_once(like_default):
    traced, graphs = counted(like_default)
    for count, size in [(4, (32, 48)), (4, (40, 24)), (2, (32, 48)), (3, (40, 24))]:
        images, _ = pairs(count, size)
        torch.testing.assert_close(traced.segment(images).logits, like_default.segment(images).logits)
    assert len(graphs) == 2


@pytest.mark.whole
@torch.inference_mode()
def test_later_hook_is_called(like_default):
    traced, _ = counted(like_default)
    images, _ = pairs(2)
    traced.segment(images)
    calls = []
    traced.segmentation_head.classifier.register_forward_hook(lambda *_: calls.append(1))
    traced.segment(images)
    assert calls == [1]


@pytest.mark.whole
@torch.inference_mode()
def test_sizes_beyond_the_limit_run_uncompiled(like_default):
    graphs = []
    traced = compiled(like_default, backend=lambda graph, _: graphs.append(graph) or graph.forward)
    with torch._dynamo.config.patch(recompile_limit=1):
        traced.segment(pairs(2)[0])
        graphs.clear()
        images, _ = pairs(2, (40, 24))
        torch.testing.assert_close(traced.segment(images).logits, like_default.segment(images).logits)
    assert not graphs


def test_training_and_copies_run_uncompiled(like_default):
    traced, graphs = counted(like_default)
    images, _ = pairs(2)
    for other in (copy.deepcopy(traced), pickle.loads(pickle.dumps(traced))):
        assert not is_compiled(other)
        other.segment(images)
    traced.train().segment(images)
    assert not graphs


@pytest.mark.slow
def test_flow_of_a_clip_compiles_once():
    """Its batches are regrouped into pairs, of which the first has one less and the last is short."""
    plain = MidwayNetwork.from_pretrained(FLOW_MODEL)
    traced, graphs = counted(plain)
    image = (pairs(1)[0][0].permute(1, 2, 0).sigmoid() * 255).byte()
    clip = torch.stack([image.roll(shift, 1) for shift in range(14)]).numpy()
    actual, expected = (mh.flow(clip, model=net, batch=4).flow for net in (traced, plain))
    torch.testing.assert_close(actual, expected)
    assert len(graphs) == 2


@torch.inference_mode()
@pytest.mark.slow  # minutes each
@pytest.mark.parametrize("task", TASKS)
def test_inductor_matches_eager(like_default, task):
    net = MidwayNetwork.from_pretrained(FLOW_MODEL) if task == "flow" else like_default
    traced = without_encoder(net)
    for count in (3, 2):
        inputs = pairs(count)
        torch.testing.assert_close(TASKS[task](traced, *inputs), TASKS[task](net, *inputs), rtol=1e-3, atol=1e-3)
