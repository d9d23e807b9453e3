"""The quick tests rely on a copy being the network that building or loading would give."""

import pytest
import torch
from network_copies import copy_network, loading_once

from midway_hub import MidwayNetwork

pytestmark = pytest.mark.loading


def assert_equal_and_independent(copy, net):
    torch.testing.assert_close(copy.state_dict(), net.state_dict(), rtol=0, atol=0)
    assert copy.config.to_dict() == net.config.to_dict()
    assert copy.config is not net.config
    for copied, original in zip(copy.parameters(), net.parameters(), strict=True):
        assert copied.requires_grad == original.requires_grad
        assert copied.data_ptr() != original.data_ptr()
    for copied, original in zip(copy.modules(), net.modules(), strict=True):
        assert copied.training == original.training
        assert copied._forward_hooks is not original._forward_hooks


def test_copy_equals_the_original(minimal_net):
    assert_equal_and_independent(copy_network(minimal_net), minimal_net)


def test_changes_to_a_loaded_network_do_not_reach_the_next(minimal_net, tmp_path):
    minimal_net.save_pretrained(tmp_path)
    expected = MidwayNetwork.from_pretrained(tmp_path)
    with loading_once():
        for _ in range(3):
            net = MidwayNetwork.from_pretrained(tmp_path)
            assert_equal_and_independent(net, expected)
            torch.nn.init.zeros_(net.student.pos_embed)


def test_changed_files_are_loaded_again(minimal_net, tmp_path):
    with loading_once():
        for value in (1, 2):
            torch.nn.init.constant_(minimal_net.student.pos_embed, value)
            minimal_net.save_pretrained(tmp_path)
            assert (MidwayNetwork.from_pretrained(tmp_path).student.pos_embed == value).all()
