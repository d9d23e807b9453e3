"""The all-pairs flow head, on pixels alone and with an encoder's features."""

import pytest
import torch
import torch.nn.functional as F
from small_heads import ALL_PAIRS
from tiny_networks import TINY, WARPING

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.heads.all_pairs.head import MOST_CELLS, matched_level
from midway_hub.models.running.flow import flow_sequence
from midway_hub.models.storage.heads.parts import IncompatibleHeadError


def network(**settings):
    torch.manual_seed(0)
    config = MidwayConfig(**WARPING, flow_head=ALL_PAIRS | settings)
    return MidwayNetwork(config).eval().requires_grad_(False)


def smooth_frames(count, size):
    noise = torch.randn(count, 3, 8, 8, generator=torch.Generator().manual_seed(0))
    return F.interpolate(noise, size, mode="bilinear")


@pytest.mark.parametrize(
    ("size", "level"), [((1, 1), 0), ((256, 456), 0), ((8, 8 * MOST_CELLS), 0), ((480, 854), 1), ((1080, 1920), 2)]
)
def test_matched_level(size, level):
    assert matched_level(size) == level


@pytest.mark.whole
@pytest.mark.matrix(keep=3)
@pytest.mark.parametrize("dynamics", [False, True])
@pytest.mark.parametrize("updates", [1, 3])
@pytest.mark.parametrize("size", [(1, 1), (403, 419), (9, 530), (37, 61)])  # the kept cases omit the second
def test_batch_and_clip_agree_at_any_size(size, updates, dynamics):
    net = network(updates=updates, dynamics=dynamics)
    frames = smooth_frames(3, size)
    batch = net.flow(frames[:2], frames[1:]).flow
    assert batch.shape == (2, 2, *size)
    clip = torch.cat([output.flow for output in net.flow_of_clip(frames.split(1))])
    assert (clip - batch).abs().median() < 0.01  # a tie between two matches may fall either way


@pytest.mark.whole
@pytest.mark.parametrize(("updates", "count", "finest"), [(1, 9, 16), (2, 12, 32), (3, 14, 32)])
def test_updates_add_a_level_and_then_iterations(updates, count, finest):
    sequence, _, _ = flow_sequence(network(), *smooth_frames(2, (64, 64)).split(1), updates=updates)
    assert (len(sequence.coarse), sequence.coarse[-1].shape[-1]) == (count, finest)


@pytest.mark.whole
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float64])
def test_other_precisions(dtype):
    net = network(dynamics=True).to(dtype)
    output = net.flow(*smooth_frames(2, (40, 56)).to(dtype).split(1))
    assert output.flow.dtype == torch.float32
    assert output.flow.isfinite().all()


@pytest.mark.whole
@pytest.mark.parametrize("dynamics", [False, True])
def test_flow_depends_on_the_latents_only_if_it_reads_them(dynamics):
    net = network(dynamics=dynamics)
    frames = smooth_frames(2, (64, 64)).split(1)
    before = net.flow(*frames).flow
    net.dynamics.subpatch.steps[-1].predict.bias[:2] += 40
    assert torch.equal(net.flow(*frames).flow, before) != dynamics


def test_one_encoder_pass_serves_motion_and_flow(monkeypatch):
    net = network(dynamics=True)
    passes = []
    tokens = net.student.tokens
    monkeypatch.setattr(net.student, "tokens", lambda *arguments: passes.append(1) or tokens(*arguments))

    source, target = map(net.encode_frame, smooth_frames(2, (64, 96)).split(1))
    net.infer_motion(source, target)
    net.flow(source, target)
    assert len(passes) == 2


def test_head_is_bound_to_its_dynamics(tmp_path):
    net = network(dynamics=True)
    net.save_head("flow", tmp_path)
    net.attach_head(tmp_path)
    net.dynamics.subpatch.describe.weight.neg_()
    with pytest.raises(IncompatibleHeadError, match="dynamics"):
        net.attach_head(tmp_path)


def test_attention_dynamics_are_refused():
    with pytest.raises(ValueError, match="subpatch_warp"):
        MidwayConfig(**TINY, flow_head={"kind": "all_pairs", "dynamics": True})
