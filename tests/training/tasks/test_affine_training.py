"""What trains the affine head: its start from a pyramid head, and degraded examples."""

import numpy as np
import pytest
import torch

from midway_hub import MidwayNetwork
from midway_hub.models.heads.affine import AffineHeadConfig
from midway_hub.training.data.synthetic.settings import SHIFT_ONLY
from midway_hub.training.tasks.base import StartSettings, freeze_idle, starting_network
from midway_hub.training.tasks.data import FlowData
from midway_hub.training.tasks.flow import FlowNetwork, FlowSettings


def started(weights="midway_pico_fast", **settings):
    return starting_network(StartSettings(weights=weights), AffineHeadConfig(**settings), which="flow_head", seed=0)


def example(seed=0, **degrade):
    examples = FlowData(world=SHIFT_ONLY, reuse=True, degrade=degrade).examples()
    return examples.example(0, np.random.default_rng(seed))


def test_both_networks_start_from_the_pyramid_head_and_later_from_their_own_weights(tmp_path):
    pyramid = MidwayNetwork.from_pretrained("midway_pico_fast").flow_head.state_dict()
    net = started()
    torch.testing.assert_close(net.flow_head.coarse.state_dict(), pyramid, rtol=0, atol=0)
    torch.testing.assert_close(net.flow_head.fine.state_dict(), pyramid, rtol=0, atol=0)

    net.flow_head.coarse.stem.weight.data.add_(1)
    net.save_pretrained(tmp_path)
    torch.testing.assert_close(started(str(tmp_path)).flow_head.state_dict(), net.flow_head.state_dict())


@pytest.mark.parametrize("fine_levels", [0, 2])
def test_the_fine_network_is_trained_only_if_it_has_levels(fine_levels):
    net = started(fine_levels=fine_levels)
    freeze_idle(FlowNetwork(net, FlowSettings(), freeze=False))
    assert all(parameter.requires_grad for parameter in net.flow_head.global_update.parameters())
    assert {parameter.requires_grad for parameter in net.flow_head.fine.parameters()} == {fine_levels > 0}


@pytest.mark.parametrize("name", ["grey", "fog", "defocus", "noise"])
def test_a_corruption_changes_the_frames_reproducibly_and_keeps_the_labels(name):
    clean = example()
    degraded = example(**{name: 1})
    np.testing.assert_equal(degraded, example(**{name: 1}))
    for key, values in clean.items():
        assert (degraded[key].shape, degraded[key].dtype) == (values.shape, values.dtype)
        assert np.array_equal(degraded[key], values) == (key not in ("source", "target"))


def test_still_pairs_have_no_flow_and_some_are_blank():
    pairs = [example(seed, still=1) for seed in range(8)]
    assert all(np.array_equal(pair["source"], pair["target"]) and not pair["flow"].any() for pair in pairs)
    assert {bool(np.ptp(pair["source"])) for pair in pairs} == {False, True}


def test_unlabelled_videos_cannot_be_degraded():
    with pytest.raises(ValueError, match=r"data\.degrade"):
        FlowData(source="videos", path="clips", degrade={"fog": 0.5})
