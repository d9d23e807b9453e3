"""The quick tests rely on a copy being the network that building would give."""

import torch
from network_copies import copy_network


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
