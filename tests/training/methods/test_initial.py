"""Weight initialisation: the paper's defaults, sinusoidal positions, frame matching and gates."""

import pytest
import torch
from tiny_networks import make_tiny_net

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.methods import Midway
from midway_hub.training.methods.initial import (
    InitialSettings,
    compare_frames,
    initialise_dynamics,
    initialise_encoder,
    sinusoids,
)
from midway_hub.training.recipes import read_recipe
from midway_hub.training.runs.pretraining import Pretraining
from midway_hub.training.runs.pretraining_config import load_config

SMALL_HEAD = {"name": "midway", "head": {"hidden": 16, "bottleneck": 8, "prototypes": 16}}
LINE = RunLength(steps=10, steps_per_epoch=5, batch_size=4, visits_per_step=2)


def attention_of(block, tokens):
    """Softmax of q · k averaged over heads, (N, N), written out."""
    attention = block.attn
    query, key, _ = (tokens @ attention.qkv.weight.T.to(tokens)).chunk(3, dim=-1)
    heads = [part.unflatten(-1, (attention.num_heads, -1)).transpose(0, 1) for part in (query, key)]
    return (heads[0] @ heads[1].mT * attention.scale).softmax(-1).mean(0)


def comparing_net(matching_std=0.4):
    torch.manual_seed(0)
    model = {"image_size": 32, "patch_size": 4, "embed_dim": 64, "depth": 2, "num_heads": 4, "levels": [1],
             "num_motion_tokens": 2, "motion_dim": 64, "midway_depth": 2, "midway_heads": 2, "backward_heads": 4,
             "predictor_heads": 4, "initializer_range": 0.08}  # fmt: skip
    net = MidwayNetwork(MidwayConfig(**model)).eval()
    initialise_encoder(net, InitialSettings(position_amplitude=0.5, patch_embedding="normal"))
    initialise_dynamics(net, InitialSettings(matching_std=matching_std, position_amplitude=0.5))
    return net


def entering(net, source, target):
    """What enters the midway path of two lots of contents: motion tokens, then a frame's, then the other's."""
    places = net.dynamics.position_embedding.chunk(2, dim=1)
    parts = (net.dynamics.source_embed(source) + places[0], net.dynamics.target_embed(target) + places[1])
    return torch.cat([net.dynamics.motion_tokens.expand(len(source), -1, -1), *parts], dim=1)


@torch.no_grad()
def test_matching_init_attends_to_other_frame():
    net = comparing_net()
    block, contents = net.dynamics.levels["1"].midway[0], torch.randn(1, 65, 64)
    order = torch.cat([torch.zeros(1, dtype=torch.long), 1 + torch.randperm(64)])
    attention = attention_of(block, block.norm1(entering(net, contents[:, order], contents))[0])
    motion, source, target = slice(0, 2), slice(3, 67), slice(68, 132)
    assert (attention[target, source].argmax(dim=1) == order.argsort()[1:] - 1).float().mean() > 0.9
    assert attention[motion, target].sum(dim=1).min() > 0.9
    assert attention[motion, target].max() < 0.1


@torch.no_grad()
def unread(net, count=1200):
    """Share of held-out motion that a linear layer cannot read off a network's motion latents."""
    generator = torch.Generator().manual_seed(1)
    shifts = torch.randint(-2, 3, (count, 2), generator=generator)
    scenes = torch.rand(count, 3, 12, 12, generator=generator).repeat_interleave(4, 2).repeat_interleave(4, 3)
    frames = [
        torch.stack(
            [scene[:, 8 + 4 * y : 40 + 4 * y, 8 + 4 * x : 40 + 4 * x] for scene, (y, x) in zip(scenes, at, strict=True)]
        )
        for at in (torch.zeros_like(shifts).tolist(), shifts.tolist())
    ]
    latents = net.infer_motion(frames[0] * 4 - 2, frames[1] * 4 - 2).latents[0].flatten(1).double()
    latents = torch.cat([(latents - latents.mean(0)) / latents.std(0).clamp(min=1e-6), torch.ones(count, 1)], dim=1)
    fit, held_out, wanted = slice(0, 900), slice(900, None), shifts.double()
    weights = torch.linalg.lstsq(latents[fit], wanted[fit], driver="gelsd").solution
    left = (latents[held_out] @ weights - wanted[held_out]).square().sum() / wanted[held_out].square().sum()
    return left.item()


@pytest.mark.slow
def test_matching_init_makes_motion_linearly_decodable():
    assert unread(comparing_net(matching_std=0)) > 1
    assert unread(comparing_net()) < 0.9


def test_matching_init_rejects_small_motion_dim():
    with pytest.raises(ValueError, match="motion_dim of at least 16, got 8"):
        compare_frames(make_tiny_net(motion_dim=8, midway_heads=2).dynamics, 2, 0.4)


def test_sinusoid_similarity_falls_with_distance():
    places = torch.nn.functional.normalize(sinusoids(6, 32), dim=1)
    likeness = places @ places.T
    assert likeness[0, 0] > likeness[0, 1] > likeness[0, 3]
    assert likeness[0, 6] == pytest.approx(likeness[0, 1].item(), abs=1e-6)
    assert (likeness - torch.eye(36)).max() < 0.999


def test_sinusoids_reject_invalid_width():
    with pytest.raises(ValueError, match="multiple of 4, got 30"):
        sinusoids(4, 30)


def test_teacher_gets_student_position_embedding():
    net = make_tiny_net()
    before = net.student.pos_embed[0, 0].clone()
    initialise_encoder(net, InitialSettings(position_amplitude=0.5))
    assert torch.equal(net.student.pos_embed, net.teacher.pos_embed)
    assert net.student.pos_embed[0, 1:].abs().max().item() == pytest.approx(0.5, abs=1e-3)
    assert torch.equal(net.student.pos_embed[0, 0], before)


def test_default_and_custom_dynamics_init():
    model = {"image_size": 32, "embed_dim": 32, "depth": 3, "num_heads": 2, "levels": [1], "motion_dim": 16,
             "midway_heads": 2, "backward_heads": 2, "predictor_heads": 2}  # fmt: skip
    plain = Midway(SMALL_HEAD, model, LINE).network.model.dynamics
    assert not plain.position_embedding.any()
    told = Midway({**SMALL_HEAD, "initial": {"matching_std": 0.25, "position_amplitude": 0.7}}, model, LINE)
    dynamics = told.network.model.dynamics
    assert dynamics.position_embedding.any()
    assert torch.equal(dynamics.source_embed.weight, dynamics.target_embed.weight)
    assert dynamics.motion_tokens.abs().max().item() == pytest.approx(16, abs=0.2)


@pytest.mark.parametrize(("patch", "channels"), [(16, 3), (8, 3), (4, 1)])
def test_patch_embedding_uses_torch_conv_init(patch, channels):
    model = {"image_size": 2 * patch, "patch_size": patch, "num_channels": channels, "embed_dim": 256, "depth": 1,
             "num_heads": 2, "levels": [0], "motion_dim": 16, "midway_heads": 2, "backward_heads": 2,
             "predictor_heads": 2, "midway_depth": 1, "predictor_depth": 1, "mlp_ratio": 1}  # fmt: skip
    torch.manual_seed(0)
    released = Midway(SMALL_HEAD, model, LINE).network.model
    bound = (channels * patch**2) ** -0.5
    for values in (released.student.patch_embed.proj.weight, released.student.patch_embed.proj.bias):
        assert 0.9 * bound < values.abs().max().item() <= bound
        assert values.std().item() == pytest.approx(bound / 3**0.5, rel=0.15)
    assert torch.equal(released.teacher.patch_embed.proj.bias, released.student.patch_embed.proj.bias)
    told = Midway({**SMALL_HEAD, "initial": {"patch_embedding": "normal"}}, model, LINE).network.model
    assert not told.student.patch_embed.proj.bias.any()
    assert told.student.patch_embed.proj.weight.std().item() == pytest.approx(0.02, rel=0.1)


@pytest.mark.parametrize("recipe", ["synthetic_small", "synthetic_pico"])
def test_recipes_keep_their_patch_embedding_init(recipe):
    assert load_config(recipe).method.initial.patch_embedding == "normal"
    assert load_config("paper/bdd_vits", ["data.path=x"]).method.initial == InitialSettings()


@torch.no_grad()
def test_gate_setting_controls_initial_value():
    gates = {}
    for gate in (4.0, -2.0):
        torch.manual_seed(0)
        net = MidwayNetwork(MidwayConfig(image_size=32, embed_dim=32, depth=2, num_heads=2, levels=[1], motion_dim=16,
                                         midway_heads=2, backward_heads=2, predictor_heads=2))  # fmt: skip
        initialise_dynamics(net, InitialSettings(gate=gate))
        gates[gate] = net.dynamics.levels["1"].gates[0](torch.randn(1, 4, 32)).mean().item()
    assert gates == pytest.approx({4.0: 0.982, -2.0: 0.119}, abs=0.02)


def start_of(recipe, *overrides):
    """The weights that a run starts from, without those of the dynamics."""
    network = Pretraining.rebuild(load_config(recipe, ["data.path=x", *overrides]).to_dict()).network
    return {key: value for key, value in network.state_dict().items() if "student" in key or "teacher" in key}


@pytest.mark.parametrize("override", ["seed=0", "model.gating=false", "model.midway_depth=3", "model.levels=[1,0]"])
def test_nano_midway_starts_as_nano_dino(override):
    torch.testing.assert_close(start_of("nano/midway", override), start_of("nano/dino"), rtol=0, atol=0)


def test_independent_encoder_follows_the_seed():
    key = "model.student.blocks.0.attn.qkv.weight"
    assert not torch.equal(start_of("nano/midway")[key], start_of("nano/midway", "seed=1")[key])


@pytest.mark.parametrize("recipe", ["synthetic_pico", "paper/bdd_vits", "paper/bdd_vitb", "paper/wt_venice_vits"])
def test_released_recipes_keep_their_draw(recipe):
    assert "independent_encoder" not in read_recipe(recipe)["method"].get("initial", {})
    assert not InitialSettings().independent_encoder
