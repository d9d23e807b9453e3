"""Features, motion, flow and segmentation share one encoder pass."""

from collections import Counter

import pytest
import torch
from small_heads import CORRELATION
from tiny_networks import TINY, make_tiny_net

from midway_hub import MidwayConfig, MidwayNetwork
from midway_hub.models.heads.base import MissingHeadError, build_head

DPT = {"layer_dims": [8, 8, 8, 8], "feature_dim": 8, "last_dim": 4}
PYRAMID = {"kind": "pyramid"}
LINEAR = {"classes": ["sky", "road"], "palette": [[0, 0, 255], [90, 90, 90]], "layers": [0, 2]}
UPERNET = LINEAR | {"name": "upernet", "layers": [0, 1, 2, 3], "channels": 8}
BACKWARD = LINEAR | {"features": "backward"}


def count_calls(net):
    """Count the passes of the encoders and the dynamics."""
    calls = Counter()
    for name, part in net.named_children():
        watched = part if name == "dynamics" else getattr(part, "patch_embed", None)
        if watched is not None:
            watched.register_forward_hook(lambda *_, name=name: calls.update([name]))
    return calls


def everything(net, source, target):
    motion = net.infer_motion(source, target)
    return net.encode(target).last, motion.latents, net.flow(source, target).flow, net.segment(target).logits


@pytest.mark.whole
@pytest.mark.matrix(keep=2)
@torch.no_grad()
@pytest.mark.parametrize("target_network", ["shared", "ema"])
@pytest.mark.parametrize(("flow", "segmentation"), [(DPT, LINEAR), (CORRELATION, UPERNET), (PYRAMID, BACKWARD)])
def test_every_frame_is_encoded_once_and_results_are_those_of_separate_calls(flow, segmentation, target_network):
    net = make_tiny_net(flow_head=flow, segmentation_head=segmentation, target_network=target_network)
    pixels = torch.randn(2, 2, 3, 64, 80)
    separate = everything(net, *pixels)

    calls = count_calls(net)
    together = everything(net, *map(net.encode_frame, pixels))
    encoders = {"student": 2} if target_network == "shared" else {"student": 1, "teacher": 1}
    assert calls == {**encoders, "dynamics": 1}
    torch.testing.assert_close(together, separate)


@pytest.mark.whole
@torch.no_grad()
@pytest.mark.parametrize("flow", [DPT, CORRELATION])
def test_a_stream_shares_the_pass_of_every_frame(flow):
    net = make_tiny_net(flow_head=flow, segmentation_head=LINEAR, target_network="shared")
    clip = torch.randn(4, 1, 3, 64, 64)
    expected = [output.flow for output in net.flow_of_clip(clip)]

    calls = count_calls(net)
    stream = net.flow_stream()
    outputs = []
    for frame in map(net.encode_frame, clip):
        net.encode(frame)
        outputs.append(stream.push(frame))
        net.segment(frame)
    assert calls == {"student": 4, "dynamics": 3}
    assert outputs[0] is None
    torch.testing.assert_close([output.flow for output in outputs[1:]], expected)


def test_heads_share_a_frame_that_they_pad_alike():
    net = make_tiny_net(flow_head=DPT, segmentation_head=LINEAR, target_network="shared")
    calls = count_calls(net)
    source, target = map(net.encode_frame, torch.randn(2, 1, 3, 37, 53))
    net.flow(source, target, both=True)
    net.segment(target)
    assert calls["student"] == 2
    with pytest.raises(ValueError, match="37"):
        net.encode(target)


def test_a_pixel_only_head_never_runs_the_encoder():
    net = make_tiny_net(flow_head=PYRAMID)
    calls = count_calls(net)
    net.flow(*map(net.encode_frame, torch.randn(2, 1, 3, 64, 64)), both=True)
    assert not calls


def test_only_the_blocks_that_are_asked_for_are_kept():
    net = make_tiny_net(flow_head=PYRAMID, segmentation_head=LINEAR)
    pixels = torch.randn(1, 3, 32, 32)
    assert net.encode_frame(pixels, heads=["flow"]).layers == ()
    assert net.encode_frame(pixels, heads=["segmentation"]).layers == (0, 2)
    frame = net.encode_frame(pixels, heads=["features"], layers=[1])
    assert frame.layers == (1, 3)
    net.encode(frame)
    torch.testing.assert_close(net.segment(frame).logits, net.segment(pixels).logits)  # by a second pass


def test_a_reused_buffer_does_not_change_an_encoded_frame(tiny_net):
    buffer = torch.randn(1, 3, 32, 32)
    expected = tiny_net.encode(buffer).last
    frame = tiny_net.encode_frame(buffer)
    buffer.zero_()
    torch.testing.assert_close(tiny_net.encode(frame).last, expected)


def test_wrong_requests_are_refused(tiny_net):
    pixels = torch.randn(1, 3, 32, 32)
    with pytest.raises(MissingHeadError, match="flow"):
        tiny_net.encode_frame(pixels, heads=["flow"])
    with pytest.raises(ValueError, match="'depth'"):
        tiny_net.encode_frame(pixels, heads=["depth"])
    with pytest.raises(ValueError, match="another network"):
        make_tiny_net().encode(tiny_net.encode_frame(pixels))


@pytest.mark.whole
def test_heads_are_exchanged_with_their_configuration_and_labels(tiny_net, tmp_path):
    tiny_net.set_head(build_head("segmentation", LINEAR, tiny_net.config.feature_info))
    assert not tiny_net.segmentation_head.training
    tiny_net.save_pretrained(tmp_path)
    loaded = MidwayNetwork.from_pretrained(tmp_path)
    assert loaded.config.id2label == {0: "sky", 1: "road"}
    assert loaded.config.label2id == {"sky": 0, "road": 1}
    loaded.remove_head("segmentation")
    assert loaded.heads == {}
    assert loaded.config.segmentation_head is None
    assert "sky" not in loaded.config.label2id


def test_a_head_for_other_features_is_refused_and_changes_nothing(tiny_net):
    wider = MidwayConfig(**TINY | {"embed_dim": 96}).feature_info
    with pytest.raises(ValueError, match="embed_dim=96"):
        tiny_net.set_head(build_head("segmentation", LINEAR, wider))
    assert tiny_net.heads == {}
    assert tiny_net.config.segmentation_head is None
    tiny_net.set_head(build_head("flow", PYRAMID, wider))
    assert tiny_net.config.flow_head["kind"] == "pyramid"
