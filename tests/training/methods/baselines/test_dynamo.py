"""Tests of DynaMo's losses and modules against reference formulas and worked examples."""

import math

import numpy as np
import pytest
import torch
from small_methods import HEAD, LINE, double, make
from torch import nn

from midway_hub.training.methods import make_method
from midway_hub.training.methods.baselines.dynamo import CausalBlock, CausalTransformer, covariance_loss, token_loss
from midway_hub.training.runs.pretraining_config import load_config


def test_token_loss_is_cosine_distance():
    a, b = double(3, 4, 6), double(3, 4, 6, seed=1)
    cosine = (a * b).sum(-1) / (a.norm(dim=-1) * b.norm(dim=-1))
    torch.testing.assert_close(token_loss(a, b), 1 - cosine.mean())


def test_covariance_loss_matches_numpy():
    values = double(9, 5)
    covariance = np.cov(values.numpy().T)
    off = covariance[~np.eye(5, dtype=bool)]
    assert covariance_loss(values).item() == pytest.approx((off**2).mean(), rel=1e-10)


def test_transformer_causality_and_initialisation():
    torch.manual_seed(0)
    net = CausalTransformer(6, 5, dim=16, depth=2, heads=2, length=4)
    sequence = torch.randn(1, 4, 6)
    changed = sequence.clone()
    changed[:, 2:] += 1
    ours, theirs = net(sequence).detach(), net(changed).detach()
    torch.testing.assert_close(ours[:, :2], theirs[:, :2])
    assert (ours[:, 2:] - theirs[:, 2:]).abs().min() > 0
    deep = [p for name, p in net.named_parameters() if name.endswith(("proj.weight", "fc2.weight"))]
    assert torch.stack([p.detach().std() for p in deep]).mean().item() == pytest.approx(0.02 / math.sqrt(4), rel=0.15)


def identities(*layers):
    for layer in layers:
        nn.init.eye_(layer.weight), nn.init.zeros_(layer.bias)


def test_embedding_dropout():
    net = CausalTransformer(50, 50, dim=50, depth=0, heads=1, length=40, dropout=0.2)
    identities(net.embed, net.out)
    nn.init.zeros_(net.positions)
    net.norm = nn.Identity()
    found = net(torch.ones(1, 40, 50))
    assert set(found.unique().tolist()) == {0.0, 1.25}
    assert (found == 0).float().mean().item() == pytest.approx(0.2, abs=0.05)
    assert torch.equal(net.eval()(torch.ones(1, 40, 50)), torch.ones(1, 40, 50))


def test_attention_dropout():
    block = CausalBlock(4, 1, dropout=0.5)
    block.norm1 = block.mlp = nn.Identity()
    identities(block.proj)
    nn.init.zeros_(block.qkv.weight), nn.init.zeros_(block.qkv.bias)
    nn.init.eye_(block.qkv.weight.data[8:])  # values are the tokens; a single token attends to itself
    block.mlp = nn.Linear(4, 4)
    nn.init.zeros_(block.mlp.weight), nn.init.zeros_(block.mlp.bias)
    found = torch.cat([block(torch.ones(1, 1, 4))[0] for _ in range(400)])
    assert set(found.unique().tolist()) == {1.0, 5.0}  # kept twice: 1 + 2 * 2
    assert (found == 5).float().mean().item() == pytest.approx(0.25, abs=0.07)
    assert (found == 1).all(dim=1).float().mean() > 0.45  # a weight is dropped for all numbers of a token


def test_dynamics_parameter_count_matches_paper():
    config = load_config("paper/dynamo_bdd_vits", ["data.path=videos"])
    with torch.device("meta"):
        method = make_method("dynamo", {**config.method.model_dump(), "head": HEAD}, {"embed_dim": 384}, LINE)
    count = sum(p.numel() for p in method.network.dynamics.parameters())
    assert 12.4e6 < count < 13.2e6


def window_batch():
    return {"frames": torch.randn(2, 3, 3, 32, 32, generator=torch.Generator().manual_seed(0))}


@pytest.mark.parametrize("target", ["stop_gradient", "ema"])
def test_targets_get_no_gradient(target):
    from midway_hub.training.methods.baselines.dynamo import DynamoWindowViews

    method = make("dynamo_window", target=target, views=DynamoWindowViews(frames=3, size=32), covariance_weight=0)
    method.network.train()
    output = method.network(window_batch())
    output.losses["dynamics"].backward()
    if target == "ema":
        assert all(p.grad is None for p in method.network.model.teacher.parameters())
    # With the predictor of no use, nothing but the target could move the encoder.
    method.network.zero_grad()
    for parameter in method.network.forward_model.out.parameters():
        nn.init.zeros_(parameter)
    nn.init.ones_(method.network.forward_model.out.bias)
    method.network(window_batch()).losses["dynamics"].backward()
    assert all(p.grad is None or not p.grad.any() for p in method.network.model.student.parameters())


def test_clipping_groups_and_constant_forward_lr():
    from midway_hub.training.methods.baselines.dynamo import DynamoWindowViews

    method = make("dynamo_window", views=DynamoWindowViews(frames=3, size=32), warmup_epochs=0)
    optimizer = method.make_optimizer()
    method.schedule(optimizer, 15)
    rates = {group["name"]: group["lr"] for group in optimizer.param_groups}
    assert rates["forward_model_matrices"] == 1e-4
    assert rates["inverse_matrices"] == rates["student_matrices"] < 1e-4
    (100 * sum(method.network(window_batch()).losses.values())).backward()
    method.before_update(0)
    for owner in ("student", "inverse", "forward_model"):
        gradients = [p.grad for of, _, p in method._owned if of == owner and p.grad is not None]
        assert torch.nn.utils.get_total_norm(gradients) == pytest.approx(0.1, rel=1e-3)
