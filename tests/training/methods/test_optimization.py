"""Schedules of learning rate, weight decay and teacher momentum, including the released recipes'; EMA updates."""

import math
from functools import partial

import numpy as np
import pytest
import torch
from tiny_networks import make_minimal_net
from torch import nn

from midway_hub.training.configuration.settings import Compat
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.methods import Method, make_method, optimization
from midway_hub.training.methods.optimization import (
    DecaySchedule,
    Muon,
    OptimizationSettings,
    PlannedLonger,
    TeacherSettings,
    cosine,
    layer_groups,
    layer_of,
    warmup_cosine,
)
from midway_hub.training.methods.teachers import MovingAverage
from midway_hub.training.migrations import regroup_state
from midway_hub.training.runs.pretraining_config import load_config, make_plan

TINY = {"embed_dim": 8, "depth": 2, "num_heads": 1, "image_size": 16, "levels": [0], "motion_dim": 8}
HEADS = {"midway_heads": 1, "backward_heads": 1, "predictor_heads": 1}
HEAD = {"hidden": 4, "bottleneck": 4, "prototypes": 4}


def midway(run_length, *, compat=None, lr_batch_size=None, **settings):
    return make_method(
        "midway", {"head": HEAD, **settings}, {**TINY, **HEADS}, run_length, compat, lr_batch_size=lr_batch_size
    )


# -- curves --------------------------------------------------------------------------------------------------------


def test_cosine_values():
    values = [cosine(step, start=2.0, end=1.0, steps=100) for step in (0, 25, 50, 100, 150)]
    assert values == pytest.approx([2.0, 1 + (1 + 2**-0.5) / 2, 1.5, 1.0, 1.0])


def test_linear_warmup_then_cosine():
    values = [warmup_cosine(step, peak=4.0, end=1.0, warmup=10, steps=110) for step in (0, 5, 10, 60, 110)]
    assert values == pytest.approx([0.0, 2.0, 4.0, 2.5, 1.0])


def test_zero_and_full_length_warmup():
    assert warmup_cosine(0, peak=4.0, end=1.0, warmup=0, steps=10) == 4.0
    assert warmup_cosine(9, peak=4.0, end=1.0, warmup=10, steps=10) == pytest.approx(3.6)


# -- a method's numbers --------------------------------------------------------------------------------------------


def test_default_schedules_match_paper():
    method = midway(RunLength(steps=300 * 350, steps_per_epoch=350, batch_size=200, visits_per_step=40))
    start, warm, end = method.values(0), method.values(3500), method.values(300 * 350)
    assert start == pytest.approx({"learning_rate": 0.0, "weight_decay": 0.04, "momentum": 0.996})
    assert warm["learning_rate"] == pytest.approx(5e-4 * 200 / 256)
    assert end == pytest.approx({"learning_rate": 1e-6, "weight_decay": 0.4, "momentum": 1.0})


def test_lr_batch_size_scales_learning_rate():
    method = midway(RunLength(100, 10, 80, 80), lr_batch_size=400)
    assert method.peak_learning_rate == pytest.approx(5e-4 * 400 / 256)


def test_planned_stretches_all_schedules():
    class Stopped(PlannedLonger, DecaySchedule, TeacherSettings):
        name: str = "stopped"

    run_length = RunLength(steps=100, steps_per_epoch=10, batch_size=256, visits_per_step=256)
    numbers = Stopped(planned=3, warmup_epochs=0, min_lr=0, base_lr=1.0)
    left = (1 + math.cos(math.pi / 3)) / 2  # a third of the way
    assert numbers.learning_rate(100, run_length, peak=1.0) == pytest.approx(left)
    assert numbers.decay(100, run_length) == pytest.approx(0.4 - 0.36 * left)
    assert numbers.momentum_at(100, numbers.scheduled_steps(run_length)) == pytest.approx(1 - 0.004 * left)


def test_momentum_over_samples_stays_nearly_constant():
    run_length = RunLength(steps=1000, steps_per_epoch=10, batch_size=200, visits_per_step=40)
    method = midway(run_length, compat=Compat(teacher_momentum_over_samples=True))
    assert method.values(1000)["momentum"] == pytest.approx(cosine(1000, start=0.996, end=1.0, steps=1000 * 200))
    assert method.values(1000)["momentum"] < 0.9961
    assert method.values(1000)["weight_decay"] == pytest.approx(0.4)


# -- the released recipes, from tables as their loops read them -------------------------------------------------------


def recipe(name, *, items, world_size, **settings):
    """A recipe's configuration, plan, and method on a tiny network."""
    config = load_config(name, ["data.path=x"])
    plan = make_plan(config, items=items, world_size=world_size)
    numbers = config.method.model_dump() | {"head": HEAD, **settings}
    method = make_method(
        config.method.name, numbers, {**TINY, **HEADS}, plan.run_length, config.compat, lr_batch_size=plan.lr_batch_size
    )
    return config, plan, method


def released_tables(*, epochs, steps_of_a_pass, samples_of_a_pass, peak):
    """Learning rate and weight decay by entry, an entry for every step of `epochs` passes; momentum for every sample.

    Written from the description of the released recipe in float64, with nothing of the package.
    """
    entries, warmup = epochs * steps_of_a_pass, 10 * steps_of_a_pass
    down = np.arange(entries - warmup) / (entries - warmup)
    rate = np.concatenate([np.linspace(0, peak, warmup), 1e-6 + (peak - 1e-6) * (1 + np.cos(np.pi * down)) / 2])
    decay = 0.4 + (0.04 - 0.4) * (1 + np.cos(np.pi * np.arange(entries) / entries)) / 2
    samples = epochs * samples_of_a_pass
    momentum = 1 + (0.996 - 1) * (1 + np.cos(np.pi * np.arange(entries) / samples)) / 2
    return rate, decay, momentum


@pytest.mark.whole
@pytest.mark.matrix(keep=1)
@pytest.mark.parametrize(
    ("name", "items", "gpus", "repeats", "passes", "epochs", "pairs"),
    [
        ("paper/bdd_vits", 70_000, 2, 5, 60, 300, 200),
        ("paper/dino_bdd_vits", 70_000, 2, 5, 60, 300, 200),
        ("paper/bdd_vitb", 70_000, 8, 5, 60, 300, 800),
        ("paper/wt_venice_vits", 80_000, 4, 1, 100, 100, 400),
    ],
)
def test_paper_recipes_match_released_schedules(name, items, gpus, repeats, passes, epochs, pairs):
    _, plan, method = recipe(name, items=items, world_size=gpus)
    steps_of_a_pass = items // (20 * gpus)
    rate, decay, momentum = released_tables(
        epochs=epochs, steps_of_a_pass=steps_of_a_pass, samples_of_a_pass=items, peak=5e-4 * pairs / 256
    )
    assert plan.run_length.steps == passes * steps_of_a_pass
    step, found, wanted, counters = 0, [], [], []
    for number in range(passes):
        for index in range(steps_of_a_pass):
            entry = number * steps_of_a_pass * repeats + index * repeats
            wanted.append((rate[entry], decay[entry], momentum[entry]))
            values = method.values(step)
            found.append((values["learning_rate"], values["weight_decay"], values["momentum"]))
            counters.append(plan.run_length.epoch(step) == number * repeats)
            step += 1
    np.testing.assert_allclose(found, wanted, rtol=1e-9, atol=0)
    assert all(counters)
    assert found[-1][2] < 0.9961


@pytest.mark.parametrize(("step", "percent"), [(0, 0), (875, 25), (1749, 50), (1750, 50), (3499, 100), (3500, 100)])
def test_bdd100k_warmup_spans_two_passes(step, percent):
    _, plan, method = recipe("paper/bdd_vits", items=70_000, world_size=2)
    assert plan.run_length.steps_per_epoch * plan.run_length.epoch_stride == 1750
    share = method.values(step)["learning_rate"] / method.peak_learning_rate
    assert 100 * share == pytest.approx(percent, abs=0.1)


def test_epoch_stride_does_not_change_schedules():
    plain, strides = (midway(RunLength(600, 20, 10, 2, epoch_stride=stride), warmup_epochs=3) for stride in (1, 5))
    for step in range(601):
        assert plain.values(step) == strides.values(step)


def last_layer_moves(method, step):
    layer = method.network.student_head.last_layer
    for parameter in layer.parameters():
        parameter.grad = torch.ones_like(parameter)
    method.before_update(step)
    return any(parameter.grad is not None for parameter in layer.parameters())


@pytest.mark.parametrize(
    ("name", "items", "gpus", "one_pass"),
    [("paper/bdd_vits", 70_000, 2, 1750), ("paper/wt_venice_vits", 80_000, 4, 1000)],
)
def test_last_layer_is_frozen_for_one_pass(name, items, gpus, one_pass):
    _, _, method = recipe(name, items=items, world_size=gpus)
    moves = [last_layer_moves(method, step) for step in (0, one_pass // 5, one_pass - 1, one_pass, 5 * one_pass)]
    assert moves == [False, False, False, True, True]


def test_compat_warmup_includes_both_end_points():
    for warmup, stride in ((1, 1), (2, 1), (10, 1), (4, 5), (1, 5)):
        method = midway(
            RunLength(100, warmup, 256, 256, epoch_stride=stride),
            compat=Compat(warmup_ends_at_peak=True),
            warmup_epochs=1,
        )
        entries = np.linspace(0, 5e-4, warmup * stride)
        assert [method.values(step)["learning_rate"] for step in range(warmup)] == pytest.approx(entries[::stride])
        assert method.values(warmup)["learning_rate"] == 5e-4


def test_default_warmup_peaks_one_step_later():
    method = midway(RunLength(100, 10, 256, 256), warmup_epochs=1)
    assert [method.values(step)["learning_rate"] / 5e-4 for step in (0, 5, 9, 10)] == pytest.approx([0, 0.5, 0.9, 1])


def weight_decays(method, step):
    optimizer = method.make_optimizer()
    method.schedule(optimizer, step)
    return {group["name"]: group["weight_decay"] for group in optimizer.param_groups}


def test_weight_decay_applies_to_matrices_only():
    assert weight_decays(midway(RunLength(100, 10, 4, 4)), 50) == pytest.approx(
        {"student_matrices": 0.22, "dynamics_matrices": 0.22, "student_vectors": 0, "dynamics_vectors": 0}
    )


def test_compat_leaves_dynamics_at_default_decay():
    found = weight_decays(midway(RunLength(100, 10, 4, 4), compat=Compat(weight_decay_first_group_only=True)), 50)
    assert found == pytest.approx(
        {"student_matrices": 0.22, "dynamics_matrices": 0.01, "student_vectors": 0, "dynamics_vectors": 0}
    )
    assert found["dynamics_matrices"] == torch.optim.AdamW([torch.zeros(1)]).defaults["weight_decay"]


def test_schedule_sets_lr_of_every_group():
    method = midway(RunLength(100, 10, 4, 4), warmup_epochs=2)
    optimizer = method.make_optimizer()
    logged = method.schedule(optimizer, 10)
    assert [group["lr"] for group in optimizer.param_groups] == pytest.approx([5e-4 * 4 / 256 / 2] * 4)
    assert logged["learning_rate"] == optimizer.param_groups[0]["lr"]


def pretraining_optimizer():
    """Return a network with registers, and a function that makes its optimizer with layer-wise decay."""
    model = {**TINY, **HEADS, "num_registers": 2}
    method = make_method("midway", {"head": HEAD}, model, RunLength(100, 10, 4, 4), None)

    def make():
        method.go_on((), layer_decay=0.5)
        optimizer = method.make_optimizer()
        method.schedule(optimizer, 50)
        return optimizer

    return method.network, make


def finetuning_optimizer():
    net = make_minimal_net(num_registers=2).train()

    def make():
        optimizer = torch.optim.AdamW(layer_groups(net, None, OptimizationSettings(layer_decay=0.5, body_scale=0.1)))
        optimizer.register_load_state_dict_pre_hook(partial(regroup_state, net))
        return optimizer

    return net, make


@pytest.mark.parametrize("build", [pretraining_optimizer, finetuning_optimizer])
def test_registers_decay_as_embeddings_and_earlier_runs_resume(build, monkeypatch):
    network, make = build()
    with monkeypatch.context() as patch:  # earlier releases had them in the last layer
        patch.setattr(
            optimization, "layer_of", lambda name, last: last if "reg_token" in name else layer_of(name, last)
        )
        old = make()
    for parameter in network.parameters():
        parameter.grad = torch.randn_like(parameter)
    old.step()

    new = make()
    new.load_state_dict(old.state_dict())
    group_of = {parameter: group["name"] for group in new.param_groups for parameter in group["params"]}
    encoder = getattr(network, "model", network).student
    assert group_of[encoder.reg_token] == group_of[encoder.cls_token] != group_of[encoder.blocks[0].attn.qkv.weight]
    for parameter in group_of:
        torch.testing.assert_close(new.state[parameter], old.state[parameter], rtol=0, atol=0)


# -- moving averages -----------------------------------------------------------------------------------------------


def test_ema_update_matches_formula():
    average, source = nn.BatchNorm1d(3), nn.BatchNorm1d(3)
    matrix, followed = nn.Linear(2, 3), nn.Linear(2, 3)
    before = matrix.weight.detach().double()
    moving = MovingAverage({average: source, matrix: followed})
    source.running_mean.fill_(5.0)
    moving.update(0.9)
    expected = 0.9 * before + 0.1 * followed.weight.detach().double()
    torch.testing.assert_close(matrix.weight.detach().double(), expected, rtol=1e-6, atol=1e-7)
    assert average.running_mean.tolist() == [5.0] * 3


def test_ema_survives_dtype_change():
    average, source = nn.BatchNorm1d(2), nn.BatchNorm1d(2)
    moving = MovingAverage({average: source})
    average.double(), source.double()
    nn.init.normal_(source.weight), source.running_mean.fill_(5.0)
    moving.update(0.0)
    assert torch.equal(average.weight, source.weight)
    assert torch.equal(average.running_mean, source.running_mean)


def test_ema_rejects_mismatched_modules():
    with pytest.raises(ValueError, match="these differ"):
        MovingAverage({nn.Linear(2, 3): nn.Linear(2, 4)})


# -- Muon ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("shape", [(8, 24), (24, 8), (16, 3, 2, 2)], ids=["wide", "tall", "convolution"])
def test_muon_updates_weights_of_one_shape_independently(shape):
    initial = torch.randn(3, *shape)
    gradients = torch.randn(2, 3, *shape) * torch.tensor([1e-3, 1, 1e3]).view(3, *[1] * len(shape))

    def trained(indices):
        weights = [nn.Parameter(initial[index].clone()) for index in indices]
        optimizer = Muon(weights, lr=0.1, weight_decay=0.5)
        for step in gradients:
            for weight, index in zip(weights, indices, strict=True):
                weight.grad = step[index].clone()
            optimizer.step()
        return weights

    torch.testing.assert_close(trained([0, 1, 2]), [*trained([0]), *trained([1]), *trained([2])])


def test_base_schedules_follow_the_step():
    values = Method.values(midway(RunLength(100, 10, 4, 4)), 50)
    assert (values["weight_decay"], values["momentum"]) == pytest.approx((0.22, 0.998))
