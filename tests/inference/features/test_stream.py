"""Frames one by one: the same numbers as together, every frame encoded once."""

import numpy as np
import pytest
import torch
from PIL import Image
from tiny_networks import WARPING, make_tiny_net

import midway_hub as mh
from midway_hub import MidwayImageProcessor, MotionStream
from midway_hub.inference.features.stream import FramePairs
from midway_hub.models.heads.base import MissingHeadError

FLOW_HEAD = {"layer_dims": (8, 8, 8, 8), "feature_dim": 8, "last_dim": 4, "tile": (32, 48)}


def frames(count: int, size: tuple[int, int] = (40, 56)) -> list[np.ndarray]:
    return [np.random.default_rng(seed).integers(0, 256, (*size, 3), dtype=np.uint8) for seed in range(count)]


@pytest.mark.parametrize("target_network", ["ema", "shared"])
def test_a_stream_tells_what_the_whole_clip_tells(target_network):
    net, clip = make_tiny_net(target_network=target_network), frames(4)
    stream = MotionStream(net)
    seen = [stream.push(frame) for frame in clip]
    with torch.no_grad():
        together = net(MidwayImageProcessor(fit="resize", size=(48, 64))(clips=clip)["pixel_values"])
    assert [each.number for each in seen] == [0, 1, 2, 3]
    assert seen[0].motion is None
    for number, each in enumerate(seen):
        torch.testing.assert_close(each.features.last, together.features.last[:, number], rtol=1e-4, atol=1e-5)
        if number:
            wanted = together.motion.pair(number - 1)
            torch.testing.assert_close(each.motion.latents[-1], wanted.latents[-1], rtol=1e-4, atol=1e-5)
            torch.testing.assert_close(each.motion.predicted[0], wanted.predicted[0], rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(
    ("target_network", "passes"), [("ema", {"student": 3, "teacher": 4}), ("shared", {"student": 4})]
)
def test_every_frame_is_encoded_once_by_each_network(target_network, passes):
    net = make_tiny_net(target_network=target_network)
    counted = dict.fromkeys(passes, 0)
    for name in passes:

        def count(module, inputs, name=name):
            counted[name] += inputs[0].shape[0]

        getattr(net, name).patch_embed.register_forward_pre_hook(count)
    stream = MotionStream(net)
    for frame in frames(4):
        stream.push(frame)
    assert counted == passes


def test_hook_on_warping_dynamics_sees_predictions():
    net, outputs = make_tiny_net(**WARPING), []
    net.dynamics.register_forward_hook(lambda module, inputs, output: outputs.append(output))
    FramePairs(net, latents_only=True).push(torch.randn(2, 3, 32, 48))
    assert len(outputs[0].predicted) == len(net.config.levels)


@pytest.mark.parametrize("options", [{"target_network": "ema"}, {"target_network": "shared"}, WARPING])
def test_pairs_both_ways_are_those_of_either_way(options):
    net, pixels = make_tiny_net(**options), torch.randn(5, 3, 32, 48)
    pairs, there, back = FramePairs(net, 2, both_ways=True, latents_only=True), [], []
    with torch.no_grad():
        for batch in pixels.split((1, 3, 1)):  # the first holds fewer frames than the gap
            motion = pairs.push(batch)[1]
            if motion is not None:
                for way, latents in zip((there, back), motion.latents[-1].chunk(2), strict=True):
                    way.append(latents)
        for way, ends in ((there, (pixels[:-2], pixels[2:])), (back, (pixels[2:], pixels[:-2]))):
            torch.testing.assert_close(torch.cat(way), net.infer_motion(*ends).latents[-1], rtol=1e-4, atol=1e-5)


def test_flow_is_that_of_the_pair():
    net, clip = make_tiny_net(target_network="shared", flow_head=FLOW_HEAD), frames(4)
    stream = MotionStream(net, flow=True)
    flows = [stream.push(frame).flow for frame in clip]
    assert flows[0] is None
    for number in range(1, 4):
        wanted = mh.flow(*clip[number - 1 : number + 1], model=net).flow
        np.testing.assert_allclose(flows[number], wanted, rtol=1e-3, atol=1e-4)


def test_after_a_cut_the_next_frame_is_the_first_again():
    stream = MotionStream(make_tiny_net(target_network="shared", flow_head=FLOW_HEAD), flow=True)
    for frame in frames(3):
        stream.push(frame)
    stream.reset()
    first, second = (stream.push(frame) for frame in frames(2, size=(64, 32)))
    assert (first.number, first.motion, first.flow) == (0, None, None)
    assert second.flow.shape == (64, 32, 2)


def test_a_frame_of_another_size_is_refused_and_the_stream_goes_on():
    net = make_tiny_net(target_network="shared", flow_head=FLOW_HEAD)
    stream, (first, second) = MotionStream(net, flow=True), frames(2)
    stream.push(first)
    with pytest.raises(ValueError, match=r"frame 1 is 41×56, the first 40×56"):
        stream.push(frames(1, size=(41, 56))[0])
    np.testing.assert_allclose(stream.push(second).flow, mh.flow(first, second, model=net).flow, rtol=1e-3, atol=1e-4)


def test_an_encoder_alone_gives_features_without_motion():
    net = make_tiny_net(dynamics=False)
    stream = MotionStream(net)
    seen = [stream.push(Image.fromarray(frame)) for frame in frames(2)]
    assert [each.motion for each in seen] == [None, None]
    assert seen[1].features.last.shape == (1, 48, 3, 4)


def test_what_cannot_be_streamed_is_refused():
    with pytest.raises(MissingHeadError, match="no flow head"):
        MotionStream(make_tiny_net(), flow=True)
    with pytest.raises(ValueError, match="training mode"):
        MotionStream(make_tiny_net().train())
