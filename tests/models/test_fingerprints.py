"""A fingerprint survives half precision, but no training that half precision resolves."""

import itertools
from functools import reduce

import pytest
import torch
from tiny_networks import make_tiny_net

import midway_hub as mh
from midway_hub.models.fingerprints import has_short_fingerprint, short_fingerprint

FULL, HALF, BRAIN = torch.float32, torch.float16, torch.bfloat16


def encoder_in(*dtypes):
    return reduce(torch.nn.Module.to, dtypes, make_tiny_net().student)


def nudge(module):
    """Change the weights by less than bfloat16's precision, so that only a few are rounded to another value."""
    for parameter in module.parameters():
        parameter.data *= 1.001
    return module


def test_copies_in_any_precision_are_the_same():
    copies = [encoder_in(*dtypes) for dtypes in [(FULL,), (HALF,), (BRAIN,), (HALF, BRAIN), (BRAIN, HALF)]]
    for writer, reader in itertools.product(copies[:3], copies[:3]):
        assert has_short_fingerprint(reader, short_fingerprint(writer))
    for reader in copies[3:]:
        assert has_short_fingerprint(reader, short_fingerprint(copies[0]))
    assert has_short_fingerprint(encoder_in(HALF, FULL), short_fingerprint(encoder_in(BRAIN)))


@pytest.mark.parametrize("released", [FULL, HALF])
@pytest.mark.parametrize(("written", "read"), [(BRAIN, FULL), (FULL, BRAIN), (BRAIN, BRAIN), (HALF, FULL)])
def test_short_training_is_noticed(released, written, read):
    stored = short_fingerprint(encoder_in(released, written))
    assert has_short_fingerprint(encoder_in(released, read), stored)
    assert not has_short_fingerprint(nudge(encoder_in(released, FULL)).to(read), stored)


def test_fingerprint_without_digests_is_compared():
    stored = short_fingerprint(encoder_in(BRAIN)).split()[0]
    assert has_short_fingerprint(encoder_in(FULL), stored)
    assert not has_short_fingerprint(make_tiny_net().teacher, stored)


@torch.no_grad()
@pytest.mark.parametrize("part", ["student", "dynamics"])
def test_state_in_bfloat16_notices_short_training(part, tmp_path):
    net = make_tiny_net()
    frames = torch.randn(1, 3, 32, 32)
    latents = torch.randn(1, 1, net.config.num_motion_tokens, net.config.motion_dim)
    state = make_tiny_net().bfloat16().rollout(frames, latents).state
    stored = mh.RolloutState.load(state.save(tmp_path / "state.safetensors"))
    assert len(net.rollout(stored, latents).state) == 1

    nudge(getattr(net, part))
    with pytest.raises(ValueError, match="built in memory"):
        net.rollout(stored, latents)
