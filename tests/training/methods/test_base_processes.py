"""Every method trains alike on one and on two processes."""

import json

import golden_step
import numpy as np
import pytest
import torch
from authors_checkpoint import build_authors_checkpoint
from locations import TESTS
from processes import Python, torchrun_environments
from safetensors.torch import load_file
from small_methods import tiny_overrides
from training_runs import finish

from midway_hub.models.storage.conversion.convert import convert_checkpoint
from midway_hub.training.methods import all_methods

pytestmark = pytest.mark.slow
NAMES = sorted(all_methods())
MEET_IN_A_BATCH = ("dora", "tcore", "poodle", "cmp")
"""Methods whose samples meet within a micro-batch (thresholds, masks), or whose network draws (sub-crops, guides), each
process for itself: two are not one."""


def arguments(name, *overrides):
    return ("pretrain", f"small/{name}", *tiny_overrides(name), *overrides)


def weights(run_dir, step):
    return load_file(run_dir / "checkpoints" / f"step_{step}" / "network.safetensors")


@pytest.mark.parametrize("name", [name for name in NAMES if name not in MEET_IN_A_BATCH])
def test_two_processes_match_one(name, tmp_path):
    own = {"croco": ["method.mask_ratio=0.5"]}.get(name, [])
    line = arguments(name, "steps=3", "method.warmup_epochs=0", *own)
    finish(tmp_path / "one", *line)
    finish(tmp_path / "two", *line, processes=2)
    one, two = weights(tmp_path / "one", 3), weights(tmp_path / "two", 3)
    states = [key for key in one if any(word in key for word in ("centre", "queue", "running_mean"))]
    assert states or name in ("croco", "dynamo_window", "latent_dynamics", "projected_dynamics")
    for key in states:
        torch.testing.assert_close(one[key].float(), two[key].float(), rtol=5e-2, atol=5e-3)


def test_two_processes_match_golden_losses(tmp_path):
    build_authors_checkpoint(tmp_path / "authors.pth", arch="vit_small", args="omegaconf-like")
    convert_checkpoint(tmp_path / "authors.pth", tmp_path / "net")
    ranks = [Python(golden_step.__file__, tmp_path / "net", env=ranked) for ranked in torchrun_environments(2)]
    expected = np.load(TESTS / "data/golden/midway_vits_golden.npz")["vit_small.motion_losses"]
    for rank in ranks:
        assert rank.wait() == 0, rank.stderr
        assert json.loads(rank.stdout.splitlines()[-1]) == pytest.approx(expected.tolist(), rel=1e-4)
