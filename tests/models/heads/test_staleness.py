"""The tasks refuse a head whose encoder was trained without it, before the network is saved."""

import numpy as np
import pytest
import torch
from network_copies import copy_network
from peft import LoraConfig, get_peft_model
from tiny_networks import make_net_with_heads

import midway_hub as mh
from midway_hub import MidwayNetwork
from midway_hub.export.writing import export_part
from midway_hub.inference.features.stream import MotionStream
from midway_hub.models.heads.staleness import IncompatibleHeadError, stale_heads

CLIP = np.random.default_rng(0).integers(0, 256, (3, 64, 64, 3), dtype=np.uint8)
PIXELS = torch.randn(2, 3, 32, 32, generator=torch.Generator().manual_seed(0))


@pytest.fixture(scope="module")
def loaded(tmp_path_factory):
    folder = tmp_path_factory.mktemp("net")
    make_net_with_heads().save_pretrained(folder)
    return MidwayNetwork.from_pretrained(folder)


@pytest.fixture
def net(loaded):
    return copy_network(loaded)


def train_encoder(net):
    net.train().encoder()(PIXELS).square().mean().backward()
    torch.optim.Adam([each for each in net.parameters() if each.requires_grad], lr=0.01).step()
    return net.eval()


@torch.no_grad()
def average_with_itself(module):
    for parameter in module.parameters():
        value = parameter.clone()
        for _ in range(20):
            parameter.mul_(0.999).add_(value, alpha=0.001)


@pytest.mark.parametrize(
    ("head", "use"),
    [
        ("segmentation", lambda net: mh.segment(CLIP, model=net, progress=False)),
        ("segmentation", lambda net: mh.segment_motion(CLIP, model=net, progress=False)),
        ("segmentation", lambda net: MotionStream(net, segmentation=True)),
        ("segmentation", lambda net: export_part(net, "head.pt2", part="segmentation")),
        ("flow", lambda net: mh.flow(CLIP, model=net, progress=False)),
        ("flow", lambda net: mh.track(CLIP, model=net, progress=False)),
        ("flow", lambda net: MotionStream(net, flow=True)),
    ],
    ids=["segment", "segment_motion", "stream of labels", "export", "flow", "track", "stream of flow"],
)
def test_tasks_refuse_a_head_that_was_left_behind(net, head, use, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    train_encoder(net.requires_grad_(True))
    with pytest.raises(IncompatibleHeadError, match=head):
        use(net)


def test_features_and_methods_still_run(net):
    train_encoder(net.requires_grad_(True))
    assert np.isfinite(mh.embed(CLIP, model=net, size=32, progress=False)).all()
    assert net.segment(PIXELS).logits.isfinite().all()


def test_unmerged_adapter_leaves_no_head_behind(net):
    adapted = get_peft_model(net, LoraConfig(r=2, target_modules=["qkv"]))
    train_encoder(net)
    assert mh.segment(CLIP[0], model=adapted.eval(), size=32, progress=False).labels.shape == (64, 64)


def test_adapter_that_trains_biases_leaves_heads_behind(net):
    get_peft_model(net, LoraConfig(r=2, target_modules=["qkv"], bias="all"))
    assert stale_heads(train_encoder(net)) == ["flow", "segmentation"]


def test_rounding_is_no_training(net):
    before = [each.clone() for each in net.segmentation_head.parameters()]
    average_with_itself(net.requires_grad_(True))
    assert not all(map(torch.equal, before, net.segmentation_head.parameters(), strict=True))
    assert stale_heads(net) == []
    assert stale_heads(train_encoder(net)) == ["flow", "segmentation"]
