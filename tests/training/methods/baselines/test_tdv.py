"""Tests of TDV's losses and modules against reference formulas and worked examples."""

import math

import numpy as np
import pytest
import torch
from small_methods import HEAD, double, make
from torch import nn

from midway_hub.training.data.views import draw_views
from midway_hub.training.methods.baselines.tdv import prototype_loss


def test_prototype_loss_is_cross_entropy():
    student, teacher = double(3, 4, 7), double(3, 4, 7, seed=1).softmax(-1)
    by_hand = -(teacher * (student / 0.1).log_softmax(-1)).sum(-1).mean()
    torch.testing.assert_close(prototype_loss(student, teacher, 0.1), by_hand)


def test_zero_motion_predicts_no_change():
    method = make("tdv", head=HEAD, motion={"depth": 2, "heads": 4})
    network = method.network.train()
    for parameter in network.motion.out.parameters():
        nn.init.zeros_(parameter)  # no change is predicted
    frames = torch.randn(2, 2, 3, 32, 32)
    output = network({"frames": frames})
    torch.testing.assert_close(output.losses["features"] / 1.5, output.diagnostics["copy_error"])
    still = network({"frames": frames[:, :1].expand(-1, 2, -1, -1, -1)})
    assert still.losses["features"] < 1e-9
    sum(output.losses.values()).backward()
    assert all(p.grad is None for p in network.model.teacher.parameters())
    assert network.motion.blocks[0].cross_attn.projk.weight.grad is not None


def test_prototype_weighting_and_centre_updates():
    method = make("tdv", head=HEAD, motion={"depth": 1, "heads": 4})
    network = method.network.double().train()
    answers = {}
    for name in ("student_head", "teacher_head"):
        getattr(network, name).register_forward_hook(lambda _, __, out, name=name: answers.update({name: out.detach()}))
    centre = np.linspace(-0.1, 0.1, 32)
    network.centre.value.copy_(torch.from_numpy(centre))
    found = network({"frames": double(2, 2, 3, 32, 32)}).losses["prototypes"]
    student, teacher = (answers[name].numpy() for name in ("student_head", "teacher_head"))

    def term(tokens, centre):
        known = np.exp((teacher[:, tokens] - centre) / 0.1)
        said = student[:, tokens] / 0.1
        said = said - np.log(np.exp(said).sum(-1, keepdims=True))
        return -(known / known.sum(-1, keepdims=True) * said).sum(-1).mean()

    moved = 0.9 * centre + 0.1 * teacher[:, 0].mean(0)
    by_hand = 0.75 * term(slice(1), centre) + 0.75 * term(slice(1, None), moved)
    assert found.item() == pytest.approx(by_hand, rel=1e-9)
    method.after_update(0)
    np.testing.assert_allclose(network.centre.value, 0.9 * moved + 0.1 * teacher[:, 1:].mean((0, 1)), rtol=1e-9)


def test_motion_encoder_lr_inputs_and_clipping():
    method = make("tdv", head=HEAD, motion={"depth": 1, "heads": 4}, warmup_epochs=0, planned=5)
    optimizer = method.make_optimizer()
    method.schedule(optimizer, 20)  # the run's end, a fifth of the way to the schedule's
    rates = {group["name"]: group["lr"] for group in optimizer.param_groups}
    assert rates["student_matrices"] == pytest.approx(1e-4 * (1 + math.cos(math.pi / 5)) / 2)
    assert rates["student_matrices_x0.03"] == pytest.approx(0.03 * rates["student_matrices"])
    slow = next(group["params"] for group in optimizer.param_groups if group["name"] == "student_matrices_x0.03")
    assert {id(p) for p in slow} == {id(p) for p in method.network.motion.parameters() if p.ndim > 1}
    seen = []
    method.network.motion.register_forward_pre_hook(lambda _, given: seen.append(given[1]))
    frames = torch.randn(2, 2, 3, 32, 32)
    output = method.network({"frames": frames})
    torch.testing.assert_close(seen[0], method.network.model.student.tokens(frames[:, 0], (2,))[0][:, 1:])
    (100 * sum(output.losses.values())).backward()
    method.before_update(0)
    gradients = [p.grad for p in method.network.parameters() if p.grad is not None]
    assert torch.nn.utils.get_total_norm(gradients) == pytest.approx(1.0, rel=1e-3)


def test_views_are_uncropped_frames():
    from midway_hub.training.methods.baselines.tdv import TdvViews

    drawn = draw_views(TdvViews(size=32).needs(), (90, 161), np.random.default_rng(0)).groups["frames"]
    assert drawn.size == (32, 32)
    assert drawn.boxes.tolist() == [[0, 0, 90, 161]] * 2
