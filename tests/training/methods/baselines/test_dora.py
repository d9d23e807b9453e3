"""Tests of DoRA's losses and modules against reference formulas and worked examples."""

import math

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from small_methods import HEAD, double, encoder, make

from midway_hub.training.data.clip import Clip
from midway_hub.training.data.views import apply_views, apply_views_batched, draw_views
from midway_hub.training.methods.baselines.dora import DoraViews, extract_block_features
from midway_hub.training.methods.losses import cross_entropy, sinkhorn


def test_sinkhorn_matches_reference():
    similarity = double(1, 5, 3)[0]
    shares = np.exp((similarity.numpy() - similarity.numpy().max()) / 0.05).T
    shares /= shares.sum()
    for _ in range(30):
        shares /= shares.sum(axis=1, keepdims=True) * 3
        shares /= shares.sum(axis=0, keepdims=True) * 5
    found = sinkhorn(similarity[None])[0]
    np.testing.assert_allclose(found.numpy(), (shares * 5).T, rtol=1e-8)
    torch.testing.assert_close(found.sum(1), torch.ones(5, dtype=torch.float64))
    torch.testing.assert_close(sinkhorn(similarity[None] * 0)[0], torch.full((5, 3), 1 / 3, dtype=torch.float64))


def test_sinkhorn_is_per_sample():
    both = torch.randn(2, 6, 3)
    torch.testing.assert_close(sinkhorn(both)[:1], sinkhorn(both[:1]))


@pytest.mark.parametrize("index", [-1, -2])
def test_block_features_match_encoder(index):
    vit, images = encoder(num_registers=2), torch.randn(2, 3, 32, 32)
    seen = extract_block_features(vit, images, index)
    torch.testing.assert_close(seen.tokens, vit.tokens(images, (3 + index,))[0])
    torch.testing.assert_close(seen.cls, vit.tokens(images, (2,))[0][:, 0])
    assert seen.cls_attention.shape == (2, 4, 16)
    assert seen.queries.shape == seen.keys.shape == (2, 16, 48)
    assert ((seen.cls_attention.sum(-1) > 0) & (seen.cls_attention.sum(-1) < 1)).all()


def dora(**compat):
    from midway_hub.training.methods.baselines.dora import DoraCompat

    views = DoraViews(frames=2, global_size=32, local_size=16, local_count=3)
    return make("dora", head=HEAD, objects=2, compat=DoraCompat(**compat), views=views)


def test_loss_and_quirks_match_reference():
    masked, near = double(2, 3, 2, 32), double(3, 2, 3, 32, seed=1)
    teacher = double(3, 2, 32, seed=2).softmax(-1)

    def entropy(student, known):
        return float(-(known * (student / 0.1).log_softmax(-1)).sum())

    def term(k, t, first):
        of_masked = np.mean([entropy(masked[k, b, t], teacher[b, t]) for b in range(3)])
        of_near = np.mean([entropy(near[b, t, v], teacher[b, t]) for b in range(3) for v in range(first, 3)])
        return (of_masked + of_near) / 2

    plain = np.mean([term(k, t, 0) for k in range(2) for t in range(2)])
    assert dora().network._loss(masked, near, teacher).item() == pytest.approx(plain, rel=1e-9)
    skipping = np.mean([term(k, t, 1) for k in range(2) for t in range(2)])
    odd = dora(first_local_is_skipped=True).network._loss(masked, near, teacher)
    assert odd.item() == pytest.approx(skipping, rel=1e-9)
    first = sum(term(0, t, 0) for t in range(2)) / 2
    second = (first + sum(term(1, t, 0) for t in range(2))) / 2
    leaking = dora(sums_leak_between_objects=True).network._loss(masked, near, teacher)
    assert leaking.item() == pytest.approx((first + second) / 2, rel=1e-9)


@pytest.mark.parametrize(("compat", "block"), [({}, 1), ({"tracks_by_last_block": True}, 2)])
def test_tracking_block_follows_compat(compat, block, monkeypatch):
    network, tracked = dora(**compat).network.eval(), []
    track = network.track
    monkeypatch.setattr(network, "track", lambda seen, count: tracked.append(seen) or track(seen, count))
    frames = torch.randn(2, 2, 3, 32, 32)
    network({"globals": frames, "locals": torch.randn(2, 6, 3, 16, 16)})
    torch.testing.assert_close(tracked[0].tokens, network.model.teacher.tokens(frames.flatten(0, 1), (block,))[0])


@pytest.mark.parametrize("device", [False, True])
def test_clips_are_resized_before_cropping(device):
    stripes = np.zeros((64, 64, 3), np.uint8)
    stripes[:, ::2] = 255
    clip = Clip.of_pair(stripes, stripes, "stripes", (0, 1), 1.0)
    views = DoraViews(frames=2, clip_area=(1, 1), clip_size=16, global_size=16, local_size=32, local_area=(0.2, 0.2))
    palette = {"global_blur": 0.0, "local_blur": 0.0}
    contrast = {}
    for size in (16, None):
        needs = views.model_copy(update={"clip_size": size, **palette}).needs()
        draw = draw_views(needs, (64, 64), np.random.default_rng(0))
        if device:
            frames = torch.from_numpy(np.stack(clip.pictures)).permute(0, 3, 1, 2)[None]
            made = apply_views_batched(frames, [draw])["locals"]
        else:
            made = apply_views(clip, draw)["locals"]
        contrast[size] = made.float().std(dim=(-2, -1)).max().item()
        sides = [np.sqrt(np.prod(draw.in_frame(box.tolist())[2:])) for box in draw.groups["locals"].boxes]
        assert np.mean(sides) == pytest.approx(64 * math.sqrt(0.2), rel=0.05)
    assert contrast[16] < 10  # four stripes to a pixel are grey
    assert contrast[None] > 100


def test_object_masks_cover_whole_patches():
    method = dora()
    network = method.network
    seen = extract_block_features(network.model.teacher, torch.randn(4, 3, 32, 32), -1)
    masks = network.track(seen, 2)
    assert masks.shape == (2, 2, 2, 16)
    assert masks.dtype == torch.bool
    assert 0.1 < masks.float().mean() < 0.9
    frames = torch.ones(2, 2, 3, 32, 32)
    hidden = network._apply_masks(frames, masks)
    assert torch.equal(hidden[0, 1, 0, 0, ::8, ::8].flatten(), masks[0, 1, 0].float())
    assert torch.equal(hidden[..., :8, :8].amax(dim=(-1, -2)), hidden[..., :8, :8].amin(dim=(-1, -2)))


def test_cross_entropy_matches_torch():
    student, teacher = double(5, 9), double(5, 9, seed=1).softmax(-1)
    torch.testing.assert_close(
        cross_entropy(student, teacher, 0.3), F.cross_entropy(student / 0.3, teacher, reduction="none")
    )
