"""Tests of T-CoRe's losses and modules against reference formulas and worked examples."""

import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from small_methods import HEAD, double, encoder, make
from torch import nn

from midway_hub.training.methods.baselines.tcore import (
    TcoreCompat,
    agreement_loss,
    draw_block_masks,
    encode_masked,
    koleo_loss,
    view_loss,
)
from midway_hub.training.methods.losses import cross_entropy
from midway_hub.training.runs.pretraining_config import load_config


def test_view_loss_matches_dinov2_weighting():
    globals_, locals_ = double(4, 6), double(2, 3, 6, seed=1)
    teacher = double(4, 6, seed=2).softmax(-1)

    def entropy(student, known):
        return float(-(known * (student / 0.1).log_softmax(-1)).sum())

    local = sum(
        np.mean([entropy(locals_[b, v], teacher[2 * q + b]) for b in range(2)]) for v in range(3) for q in (0, 1)
    )
    crossed = np.mean(
        [entropy(globals_[b], teacher[2 + b]) for b in range(2)]
        + [entropy(globals_[2 + b], teacher[b]) for b in range(2)]
    )
    assert view_loss(globals_, locals_, teacher, 0.1).item() == pytest.approx((local + 2 * crossed) / 8, rel=1e-9)


def test_koleo_loss_matches_reference():
    units = F.normalize(double(5, 4), dim=-1)
    nearest = [min(float((units[i] - units[j]).norm()) for j in range(5) if j != i) for i in range(5)]
    assert koleo_loss(3 * units).item() == pytest.approx(-np.mean(np.log(nearest)), rel=1e-5)
    assert koleo_loss(units[:1]) == 0
    for seed in range(40):  # rounding may put the cosine of opposites below -1
        one = F.normalize(double(1, 7, seed=seed).float(), dim=-1)
        assert koleo_loss(torch.cat([one, -one])).item() == pytest.approx(-math.log(2), abs=1e-4)


def test_agreement_loss_is_symmetric_mse():
    past, future = double(3, 4).requires_grad_(), double(3, 4, seed=1).requires_grad_()
    loss = agreement_loss(past, future)
    torch.testing.assert_close(loss, F.mse_loss(past, future))
    loss.backward()
    torch.testing.assert_close(past.grad, -future.grad)
    assert agreement_loss(past[:0], future[:0]) == 0


def test_block_mask_statistics():
    generator = torch.Generator().manual_seed(0)
    masks = draw_block_masks(40, (14, 14), share=0.5, ratios=(0.1, 0.5), generator=generator)
    shares = masks.float().mean(dim=1)
    assert (shares > 0).sum() == 20
    assert shares.max() <= 0.5
    assert 0.2 < shares[shares > 0].mean() < 0.32
    grid = masks[shares.argmax()].view(14, 14)
    lonely = F.conv2d(grid[None, None].float(), torch.ones(1, 1, 3, 3), padding=1)[0, 0][grid] <= 1
    assert not lonely.any()


def test_masked_patches_do_not_affect_tokens():
    vit, images = encoder(num_registers=2), torch.randn(2, 3, 32, 32)
    masks = torch.zeros(2, 16, dtype=torch.bool)
    masks[0, 6] = True
    token = torch.randn(1, 1, 48)
    changed = images.clone()
    changed[:, :, 8:16, 16:24] += 3  # patch 6
    ours, theirs = (encode_masked(vit, pixels, masks, token) for pixels in (images, changed))
    torch.testing.assert_close(ours[0], theirs[0])
    assert (ours[1] - theirs[1]).abs().max() > 1e-4
    torch.testing.assert_close(encode_masked(vit, images, masks & False, token), vit.tokens(images, (2,))[0])


def test_reconstruction_loss_averages_per_view():
    method = make("tcore", head=HEAD, matching_heads=4)
    network = method.network
    masks = torch.zeros(4, 16, dtype=torch.bool)
    masks[1, :2], masks[3, 5] = True, True
    found = network._reconstruct(torch.randn(4, 16, 48), torch.randn(2, 4, 16, 48), torch.randn(4, 16, 48), masks)
    torch.testing.assert_close(found.weight, torch.tensor([1 / 8, 1 / 8, 1 / 4]))
    losses = network._reconstruction_losses(found)
    terms = cross_entropy(found.past, found.target, 0.1)
    by_hand = (terms[:2].mean() + terms[2]) / 4
    torch.testing.assert_close(losses["past"], 0.8 * by_hand)


def test_layer_decay_and_clipping_groups():
    network = make("tcore", head=HEAD, matching_heads=4).network
    assert network.lr_scale("model.student.blocks.2.attn.qkv.weight") == pytest.approx(0.9)
    assert network.lr_scale("model.student.blocks.0.attn.qkv.weight") == pytest.approx(0.9**3)
    assert network.lr_scale("model.student.patch_embed.proj.weight") == pytest.approx(0.9**4 * 0.2)
    assert network.lr_scale("mask_token") == pytest.approx(0.9**4)
    assert network.lr_scale("matching.linear.weight") == 0.1
    owners = {network.owner(name) for name, _ in network.named_parameters()}
    assert owners == {"student", "head", "matching"}


def test_auxiliary_frames_get_no_gradient():
    network = make("tcore", head=HEAD, matching_heads=4).network.train()
    others = torch.randn(2, 4, 3, 32, 32, requires_grad=True)
    batch = {"globals": torch.randn(2, 2, 3, 32, 32), "locals": torch.randn(2, 3, 3, 16, 16), "others": others}
    output = network(batch)
    sum(output.losses.values()).backward()
    assert others.grad is None
    assert network.matching.linear.weight.grad.abs().max() > 0
    assert network.mask_token.grad.abs().max() > 0


def test_inverted_blur_quirk():
    config = load_config("small/tcore", ["compat.blur_probability_inverted=true"])
    blurred = {name: [recipe.blur for recipe in group.color] for name, group in config.needs.crops.items()}
    assert blurred == {"globals": [0.0, 0.9], "locals": [0.5], "others": [0.0, 0.9]}
    assert [recipe.blur for recipe in load_config("small/tcore").needs.crops["globals"].color] == [1.0, 0.1]


@pytest.mark.parametrize(("antialiased", "first"), [(True, 0.5868), (False, 0.3625)])
def test_antialiased_positions_quirk(antialiased, first):
    """Of 0, 1, 2, 3 two numbers are made. The first is a mean by the weights 0.867, 0.867, 0.227 and -0.070 of a kernel
    twice as wide; or it is read at 4 / 2.1 / 2 - 1/2 = 0.452, with 0.531 of the 1 and -0.084 of the 2."""
    compat = TcoreCompat(antialiased_positions=antialiased)
    network = make("tcore", head=HEAD, matching_heads=4, compat=compat).network
    student, entered = network.model.student, []
    for parameter in (student.patch_embed.proj.weight, student.patch_embed.proj.bias, student.pos_embed):
        nn.init.zeros_(parameter)
    student.pos_embed.data[0, 1:, 0] = torch.arange(4.0).repeat(4)
    student.blocks[0].register_forward_pre_hook(lambda _, inputs: entered.append(inputs[0]))
    network._encode_local_views(torch.zeros(1, 3, 16, 16))
    patches = entered[0][0, -4:, 0]
    assert patches[0].item() == pytest.approx(first, abs=1e-3)


def test_uniform_drop_path_quirk():
    paths = []
    for uniform in (False, True):
        compat = TcoreCompat(uniform_drop_path=uniform)
        student = make("tcore", head=HEAD, matching_heads=4, drop_path=0.2, compat=compat).network.model.student
        paths.append([getattr(block.drop_path2, "drop_prob", 0) for block in student.blocks])
    assert paths[0] == pytest.approx([0, 0.1, 0.2])
    assert paths[1] == pytest.approx([0.2, 0.2, 0.2])


def test_teacher_temperature_warmup():
    method = make("tcore", head=HEAD, matching_heads=4, temperature_epochs=2)
    assert [method.values(step)["teacher_temperature"] for step in (0, 10, 20)] == pytest.approx([0.04, 0.055, 0.07])
