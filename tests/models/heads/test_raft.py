"""torchvision's RAFT-small as a flow head."""

import pytest
import torch
from tiny_networks import make_tiny_net
from torchvision.models.optical_flow import raft_small

from midway_hub import MidwayNetwork
from midway_hub.models.heads.raft import RaftHeadConfig
from midway_hub.models.layers.windows import pad_to
from midway_hub.models.processing import IMAGENET

HEAD = {"kind": "raft_small", "updates": 3, "tile": (64, 96)}


@pytest.fixture(scope="module")
def net():
    torch.manual_seed(0)
    return make_tiny_net(flow_head=HEAD, dynamics=False, target_network="shared").eval()


def as_raft_sees(frames):
    mean, std = (torch.tensor(values).view(3, 1, 1) for values in (IMAGENET.mean, IMAGENET.std))
    return 2 * (frames * std + mean) - 1


@pytest.mark.whole
@torch.no_grad()
def test_with_the_same_weights_it_gives_torchvisions_flow(net):
    torch.manual_seed(1)
    source, target = torch.randn(2, 2, 3, 130, 150).unbind()
    theirs = raft_small(weights=None).eval()
    theirs.load_state_dict(net.flow_head.raft.state_dict())
    expected = theirs(
        *(as_raft_sees(pad_to(each, net.flow_head.padded_size(each.shape[-2:]))) for each in (source, target)),
        num_flow_updates=5,
    )[-1]
    found = net.flow(source, target, updates=5).flow
    torch.testing.assert_close(found, expected[..., :130, :150], atol=1e-3, rtol=1e-3)


def test_it_takes_frames_that_raft_itself_refuses_and_gives_both_ways(net):
    torch.manual_seed(1)
    found = net.flow(torch.randn(1, 3, 37, 61), torch.randn(1, 3, 37, 61), both=True)
    assert found.flow.shape == found.backward.shape == (1, 2, 37, 61)
    assert found.occluded.shape == (1, 37, 61)


def test_a_clip_gives_what_its_pairs_give(net):
    torch.manual_seed(1)
    frames = torch.randn(3, 1, 3, 48, 64)
    outputs = list(net.flow_of_clip(frames, warm_start=False))
    assert len(outputs) == 2
    torch.testing.assert_close(outputs[1].flow, net.flow(frames[1], frames[2]).flow, atol=1e-4, rtol=1e-4)


def test_it_is_saved_and_loaded(net, tmp_path):
    net.save_pretrained(tmp_path)
    again = MidwayNetwork.from_pretrained(tmp_path)
    assert again.flow_head.config == RaftHeadConfig(**HEAD)
    torch.testing.assert_close(again.state_dict(), net.state_dict(), rtol=0, atol=0)


def test_numbers_that_do_not_work_are_refused():
    with pytest.raises(ValueError, match=r"updates.*1 to 256.*got 0"):
        RaftHeadConfig(updates=0)
    with pytest.raises(ValueError, match="RaftHeadConfig has no option radius"):
        RaftHeadConfig.of({"kind": "raft_small", "radius": 4})
