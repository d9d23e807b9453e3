"""CroCo v2: masking, loss, initialisation and flow finetuning."""

import math

import numpy as np
import pytest
import torch
from small_methods import LINE, double, encoder, make

from midway_hub import MidwayNetwork
from midway_hub.models.heads.base import patch_map
from midway_hub.models.running.encoded_frame import EncodedFrame
from midway_hub.training.data.views import draw_views
from midway_hub.training.methods import make_method
from midway_hub.training.methods.baselines.croco import (
    CrocoViews,
    completion_loss,
    encode_visible_patches,
    patchify,
    sample_visible_patches,
)
from midway_hub.training.runs.pretraining_config import load_config


def test_completion_loss_matches_formula():
    predicted, pixels = double(2, 5, 12), double(2, 5, 12, seed=1)
    hidden = torch.tensor([[1, 0, 1, 0, 0], [0, 1, 1, 1, 0]], dtype=torch.bool)
    errors = []
    for b, n in hidden.nonzero().tolist():
        values = pixels[b, n].numpy()
        wanted = (values - values.mean()) / np.sqrt(values.var(ddof=1) + 1e-6)
        errors.append(((predicted[b, n].numpy() - wanted) ** 2).mean())
    assert completion_loss(predicted, pixels, hidden).item() == pytest.approx(np.mean(errors), rel=1e-10)


def test_visible_patches_are_unique_and_uniform():
    torch.manual_seed(0)
    keep = sample_visible_patches(300, 196, 0.9, torch.device("cpu"))
    assert keep.shape == (300, 20)
    assert all(len(set(row)) == 20 and row == sorted(row) for row in keep.tolist())
    counts = torch.bincount(keep.flatten(), minlength=196).double()
    assert (counts / 300 - 20 / 196).abs().max() < 0.09


def test_patchify_is_row_major_channels_last():
    image = torch.arange(2 * 3 * 4 * 6).reshape(2, 3, 4, 6)
    found = patchify(image, 2)
    assert found.shape == (2, 6, 12)
    assert found[1, 4].tolist() == [image[1, c, 2 + p, 2 + q].item() for p in (0, 1) for q in (0, 1) for c in (0, 1, 2)]


def test_encoder_sees_only_visible_patches():
    vit, images = encoder(positions="rope"), torch.randn(2, 3, 32, 24)
    everything = torch.arange(12).expand(2, -1)
    (whole,) = vit.tokens(images, (2,))
    torch.testing.assert_close(encode_visible_patches(vit, images, everything), whole)
    some = torch.tensor([[1, 5, 11], [0, 2, 3]])
    assert encode_visible_patches(vit, images, some).shape == (2, 4, 48)
    changed = images.clone()
    changed[:, :, 8:16, 16:24] += 5  # patch 5 of the first image alone is seen
    ours, theirs = (encode_visible_patches(vit, pixels, some) for pixels in (images, changed))
    assert (ours[0] - theirs[0]).abs().max() > 1e-4
    torch.testing.assert_close(ours[1], theirs[1])


def pair_features(net, source, target):
    """Return the encoder's map of the source, and those of the pair decoder."""
    last = net.config.depth - 1
    frame = EncodedFrame(net, source)
    first = frame.tokens("student", (last,))[last]
    second = EncodedFrame(net, target).tokens("teacher", (last,))[last]
    return [patch_map(first, frame.grid), *net.pair_decoder.feature_maps(first, second, frame.grid)]


def test_pair_feature_shapes_and_rope_requirement():
    method = make("croco", decoder={"dim": 24, "depth": 3, "heads": 2})
    maps = pair_features(method.network.model, torch.randn(1, 3, 32, 32), torch.randn(1, 3, 32, 32))
    assert [tuple(found.shape) for found in maps] == [(1, 48, 4, 4), (1, 24, 4, 4), (1, 24, 4, 4), (1, 24, 4, 4)]
    with pytest.raises(ValueError, match=r"needs model\.positions=rope, got 'learned'"):
        make("croco", model={"positions": "learned"})


def test_default_crops_are_unscaled_squares():
    boxes = [
        draw_views(CrocoViews().needs(), (256, 455), np.random.default_rng(n)).groups["crops"].boxes for n in range(20)
    ]
    assert {tuple(size) for size in np.concatenate(boxes)[:, 2:]} == {(224, 224)}


def test_patch_embedding_uses_xavier_init():
    weight = make("croco").network.model.student.patch_embed.proj.weight
    bound = math.sqrt(6 / (3 * 8 * 8 + 48))  # Xavier's, of 192 numbers to 48
    assert 0.99 * bound < weight.abs().max() <= bound
    assert weight.std().item() == pytest.approx(bound / math.sqrt(3), rel=0.03)


def test_default_decoder_matches_reported_size():
    config = load_config("paper/croco_bdd_vits", ["data.path=videos"])
    decoder = make_method("croco", config.method, {"embed_dim": 384, "depth": 1}, LINE).network.model.pair_decoder
    count = sum(p.numel() for p in decoder.parameters())
    assert 7.2e6 < count < 7.5e6


@pytest.mark.slow
def test_flow_head_finetunes_from_pretrained_decoder(tmp_path):
    from midway_hub.training.runs.pretraining import pretrain
    from midway_hub.training.runs.run import kind

    small = ["data.workers=0", "data.world.size=[48,64]", "engine.progress=false", "engine.log_every=1"]
    run = load_config("small/croco", ["steps=2", "data.visits_per_step=2", "data.pairs_per_visit=2", *small])
    pretrain(run, tmp_path / "croco")
    flow = kind("flow")
    options = [f"start.weights={tmp_path / 'croco' / 'export'}", "data.batch_size=2", "steps=2", *small]
    options += ["evaluation.every_steps=2", "evaluation.limit=2"]
    trained = flow.load("small/flow", [*options, "task.head.reads=decoder"])
    flow(trained, tmp_path / "flow").run()
    network = MidwayNetwork.from_pretrained(tmp_path / "flow" / "export")
    assert "decoder" in network.flow_head.config.requires
    assert not network.config.dynamics
    frames = torch.randn(3, 1, 3, 48, 72)
    outputs = list(network.flow_of_clip(frames, both=True))
    assert [output.flow.shape for output in outputs] == [(1, 2, 48, 72)] * 2
    torch.testing.assert_close(outputs[1].flow, network.flow(frames[1], frames[2]).flow)
    pretrained = MidwayNetwork.from_pretrained(tmp_path / "croco" / "export")
    with torch.no_grad():
        maps = pair_features(pretrained, frames[0], frames[1])
    assert [found.shape[1] for found in maps] == [96, 64, 64, 64]
    moved = network.pair_decoder.blocks[0].query.weight - pretrained.pair_decoder.blocks[0].query.weight
    assert moved.abs().max() < 0.05  # it began with the pretrained one
    with pytest.raises(ValueError, match=r"task\.head\.reads=decoder .*croco"):
        flow(flow.load("small/flow", [*options[1:], "task.head.reads=decoder"]), tmp_path / "none").run()
