"""Losses over labelled pixels are those of the whole batch, however a step is divided into passes."""

from types import SimpleNamespace

import pytest
import torch
import torch.nn.functional as F
from small_heads import ALL_PAIRS, CORRELATION
from tiny_networks import make_minimal_net

from midway_hub.training.engine.feed import Feed
from midway_hub.training.engine.gradients import average_gradients
from midway_hub.training.engine.processes import make_fabric
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.engine.settings import EngineSettings
from midway_hub.training.engine.step import OptimizerStep
from midway_hub.training.engine.whole_batch import WholeBatch, batch_draw, batch_share
from midway_hub.training.methods import all_methods
from midway_hub.training.methods.baselines.cmp import bin_loss
from midway_hub.training.tasks.flow import FlowSettings, FlowTask
from midway_hub.training.tasks.segmentation import SegmentationSettings, SegmentationTask

LENGTH = RunLength(steps=2, steps_per_epoch=2, batch_size=4, visits_per_step=4)
PLAIN = {"warmup_epochs": None, "warmup_steps": 0}
LINEAR = {"name": "linear", "layers": [-1], "classes": ["a", "b", "c"], "palette": [[0, 0, 0], [1, 1, 1], [2, 2, 2]]}
DPT = {"layer_dims": [8] * 4, "feature_dim": 8, "last_dim": 8, "tile": [32, 32]}

# The third sample has few labels, and the last has none.
LABELLED = torch.zeros(4, 32, 32, dtype=torch.bool)
LABELLED[0] = LABELLED[1, :16] = LABELLED[2, :8, :8] = True


def random(*shape, seed=0):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def flow_case(head, **settings):
    task = FlowTask(make_minimal_net(flow_head=head), FlowSettings(optimization=PLAIN, **settings), LENGTH)
    flow = random(4, 2, 1, 1).expand(4, 2, 32, 32) * torch.tensor([1, 2, 8, 3]).view(4, 1, 1, 1)
    return task, {
        "source": random(4, 3, 32, 32),
        "target": random(4, 3, 32, 32, seed=1),
        "flow": flow,
        "valid": LABELLED,
    }


def segmentation_case(mean_over="valid", cached=False):
    net = make_minimal_net(segmentation_head=LINEAR | {"dropout": 0.0})
    settings = SegmentationSettings(mean_over=mean_over, optimization=PLAIN)
    task = SegmentationTask(net, settings, LENGTH, freeze=True, cached=cached)
    labels = torch.where(LABELLED, torch.tensor([0, 1, 2, 0]).view(4, 1, 1), 255)
    if cached:
        return task, {"features": random(4, net.config.embed_dim, 8, 8), "labels": labels, "weights": 0.5 * LABELLED}
    return task, {"image": random(4, 3, 32, 32), "labels": labels}


CASES = {
    "laplacian": lambda: flow_case(DPT, dynamics_weight=1),
    "pyramid": lambda: flow_case({"kind": "pyramid"}),
    "sequence": lambda: flow_case(CORRELATION),
    "multiscale and matching": lambda: flow_case(ALL_PAIRS, balance=True),
    "unsupervised": lambda: flow_case(
        CORRELATION,
        supervision="unsupervised",
        unsupervised={"recolor": False, "occlusion_from": 0, "self_supervision_from": 0},
    ),
    "labelled pixels": segmentation_case,
    "all pixels": lambda: segmentation_case("all"),
    "cached features": lambda: segmentation_case(cached=True),
}


def take_step(task, batch, *, accumulate=1, limit=None, compiled=False):
    """Return the losses and the gradients of a step."""
    parts = [{name: tensor.chunk(accumulate)[index] for name, tensor in batch.items()} for index in range(accumulate)]
    batches = SimpleNamespace(iterate=lambda first, last: parts, finish=lambda part, device: part)
    engine = EngineSettings(accelerator="cpu", accumulate=accumulate)
    stepper = OptimizerStep(SimpleNamespace(trainable=task, batches=batches, engine=engine, fabric=make_fabric(engine)))
    stepper.wrap(compiled)
    stepper.limit = limit
    torch.manual_seed(0)

    gradients = []
    task.before_update = lambda step: gradients.extend(each.grad.flatten().clone() for each in stepper.parameters) or {}
    values = stepper.take(1, Feed(batches, 0, accumulate), stop=False, save=False, read=False).values
    values.pop("accuracy", None)
    return values, torch.cat(gradients)


@pytest.mark.whole
@pytest.mark.parametrize("name", CASES)
def test_passes_equal_the_whole_batch(name):
    losses, gradient = take_step(*CASES[name]())
    for division in ({"accumulate": 2, "limit": 1}, {"limit": 3}):
        divided_losses, divided_gradient = take_step(*CASES[name](), **division)
        torch.testing.assert_close(divided_losses, losses, rtol=1e-3, atol=1e-5)
        assert (divided_gradient - gradient).norm() < 1e-3 * gradient.norm()


@pytest.mark.whole
def test_compiled_passes_equal_the_whole_batch():
    losses, gradient = take_step(*CASES["laplacian"]())
    with torch.compiler.set_stance(force_backend="aot_eager"):
        divided_losses, divided_gradient = take_step(*CASES["laplacian"](), accumulate=2, compiled=True)
    torch.testing.assert_close(divided_losses, losses, rtol=1e-3, atol=1e-5)
    assert (divided_gradient - gradient).norm() < 1e-3 * gradient.norm()


def test_passes_share_their_draws():
    torch.manual_seed(0)
    expected = [torch.rand(()).item() for _ in range(3)]
    torch.manual_seed(0)
    batch = WholeBatch(world_size=1)
    for _ in range(3):
        with batch.sharing(3):
            assert [batch_draw(), batch_draw()] == expected[:2]
    assert batch_draw() == expected[2]


@pytest.mark.parametrize(("mean_over", "pixels"), [("valid", 1024 + 512 + 64), ("all", 4096)])
def test_cross_entropy_divides_by_its_pixels(mean_over, pixels):
    task, batch = segmentation_case(mean_over)
    logits = task.network.model.segment(batch["image"]).logits
    expected = F.cross_entropy(logits, batch["labels"], ignore_index=255, reduction="sum") / pixels
    assert take_step(task, batch, accumulate=4)[0]["loss"].item() == pytest.approx(expected.item(), rel=1e-4)


def test_bin_loss_counts_all_passes():
    logits, flow = random(4, 2, 5, 32, 32), random(4, 2, 32, 32)
    counts = WholeBatch(world_size=1)
    with counts.counting():
        bin_loss(logits[1:], flow[1:], LABELLED[1:], largest=2)
    total = 0
    for part in (slice(1), slice(1, 4)):
        with counts.sharing(1):
            total += bin_loss(logits[part], flow[part], LABELLED[part], largest=2)
    torch.testing.assert_close(total, bin_loss(logits, flow, LABELLED, largest=2))
    assert all_methods()["cmp"].counts_pixels


def test_share_outside_a_step():
    assert batch_share(torch.tensor([0, 7])).tolist() == [1, 1]


def test_repeated_step_keeps_its_counts():
    task, batch = segmentation_case()
    forward = task.network.forward

    def small_card(inputs):
        output = forward(inputs)
        if len(inputs["image"]) > 1:
            raise torch.OutOfMemoryError
        return output

    task.network.forward = small_card
    torch.testing.assert_close(take_step(task, batch), take_step(*segmentation_case()))


def test_processes_share_counts_and_gradients(monkeypatch):
    """The other of two processes has 30 labelled pixels, and the gradient 6."""
    others = iter([30.0, 6.0 / 2])
    monkeypatch.setattr(torch.distributed, "all_reduce", lambda tensor: tensor.add_(next(others)))
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 2)
    weight = torch.ones((), requires_grad=True)
    with WholeBatch(world_size=2).sharing(1):
        (8 * weight * batch_share(torch.tensor(10))).backward()
    average_gradients([weight])
    assert weight.grad.item() == (8 * 10 / 20 + 6) / 2
