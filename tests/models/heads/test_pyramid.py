"""The pyramid flow head, and the bundled checkpoint that has one."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.inference.flow.function import estimate_flow, predict
from midway_hub.media.image_clips import ImageClip
from midway_hub.models.layers.candidates import SHARPNESS, soft_peak
from midway_hub.models.layers.correlation import local_correlation
from midway_hub.models.running.flow import flow_sequence, predict_flow
from midway_hub.models.running.flow_baselines import DIS
from midway_hub.training.data.flow import PhotographedFlow


@pytest.fixture(scope="module")
def net():
    return MidwayNetwork.from_pretrained("midway_pico_fast").requires_grad_(False)


@pytest.fixture(scope="module")
def pair():
    return PhotographedFlow()[0]


def noise(*shape):
    return torch.randn(*shape, generator=torch.Generator().manual_seed(0))


@pytest.mark.parametrize(("size", "radius"), [((8, 12), 2), ((5, 7), 3), ((1, 2), 1)])
def test_tiles_give_the_correlations_that_shifts_give(size, radius):
    source, target = noise(2, 2, 4, *size).double()
    windows = F.unfold(target, 2 * radius + 1, padding=radius).view(2, 4, -1, *size)
    torch.testing.assert_close(local_correlation(source, target, radius), (source[:, :, None] * windows).sum(1) / 2)


def test_the_soft_peak_is_the_mean_place_under_a_softmax():
    volume = noise(2, 9, 4, 5).tanh()
    shares = (SHARPNESS * F.avg_pool2d(volume, 3, 1, 1)).softmax(1).unflatten(1, (3, 3))
    x, y = (shares[:, :, 2] - shares[:, :, 0]).sum(1), (shares[:, 2] - shares[:, 0]).sum(1)
    torch.testing.assert_close(soft_peak(volume, 1), torch.stack([x, y], 1))


@pytest.mark.whole
@pytest.mark.parametrize("size", [(1, 1), (37, 61), (168, 88), (9, 300)])
def test_pairs_of_any_size_give_alone_what_they_give_in_a_batch_and_in_a_clip(net, size):
    frames = F.interpolate(noise(3, 3, 8, 8), size, mode="bilinear")
    batch = net.flow(frames[:2], frames[1:]).flow
    assert batch.shape == (2, 2, *size)
    clip = torch.cat([output.flow for output in net.flow_of_clip(frames.split(1))])
    torch.testing.assert_close(clip, batch, atol=0.05, rtol=0)


def test_training_both_ways_pairs_every_level_with_the_other_frame(net):
    source = noise(1, 3, 64, 64)
    target = source.roll(9, -1)
    both = flow_sequence(net, source, target, both=True)[0].fine[-1]
    torch.testing.assert_close(both[1:], predict_flow(net, target, source), atol=0.01, rtol=0)


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float16"])
@pytest.mark.parametrize("shift", [0, 3, 30])
def test_shifts_up_to_its_reach_are_found(pair, shift, dtype):
    frames = [pair.first[150:278, left : left + 168] for left in (300, 300 - shift)]
    (found,) = estimate_flow(MidwayNetwork.from_pretrained("midway_pico_fast", dtype=dtype), frames)
    assert (found.reach, found.out_of_reach) == (32, False)
    visible = found.flow[:, : 168 - shift]
    assert np.median(np.linalg.norm(visible - (shift, 0), axis=2)) < 0.3


def test_it_is_more_accurate_than_dis_on_photographs(net, pair):
    flows = (mh.flow(pair.first, pair.second, model=each).flow for each in (net, DIS()))
    ours, theirs = (np.linalg.norm(flow - pair.flow, axis=2)[pair.valid].mean() for flow in flows)
    assert ours < 0.9 * theirs


def test_encoder_and_dynamics_are_those_of_midway_pico(net):
    theirs = MidwayNetwork.from_pretrained("midway_pico").state_dict()
    assert all(torch.equal(ours, theirs[name]) for name, ours in net.state_dict().items() if "flow_head" not in name)


@pytest.mark.parametrize("count", [0, 1, 2, 5, 18])
def test_pairs_that_are_computed_side_by_side_come_in_order_with_their_frames(threads, net, pair, count):
    frames = [pair.first[200:264, left : left + 64] for left in 300 + np.cumsum(np.arange(count) % 5)]
    for found, frame, wanted in zip(
        predict(net, ImageClip(dict(enumerate(frames)))),
        frames[:-1],
        [*estimate_flow(net, frames)],
        strict=True,
    ):
        np.testing.assert_array_equal(found.frame, frame)
        np.testing.assert_allclose(found.flow, wanted.flow, atol=0.05)


def test_among_them_a_frame_of_another_size_is_named_by_its_place_in_the_clip(threads, net, pair):
    with pytest.raises(ValueError, match="frame 6 is 64×72, the first 64×64"):
        list(mh.flow([pair.first[:64, :width] for width in [64] * 6 + [72] * 2], model=net, stream=True))
