"""Verifying checkpoints: checksums, finite weights and golden outputs."""

import json
import shutil

import pretend_gpu
import pytest
import torch
from processes import run_python
from safetensors.torch import load_file, save_file
from tiny_networks import make_minimal_net, make_tiny_net

from midway_hub import MidwayNetwork
from midway_hub.checkpoints.verify import GOLDEN, named_input, save_golden, verify
from midway_hub.registry import FLOW_MODEL, TOY_MODEL, own_models


@pytest.fixture
def saved(tmp_path):
    net = make_minimal_net()
    net.save_pretrained(tmp_path)
    save_golden(net, tmp_path)
    return tmp_path


def outcome(checks):
    return {check.name: check.passed for check in checks}


def test_valid_checkpoint_passes_every_check(saved):
    assert outcome(verify(saved)) == dict.fromkeys(
        ["checksum", "keys", "finite weights", "odd size", "golden outputs"], True
    )


IN_USE = ("midway_dinov2_v3", "midway_dinov2_v2", "midway_dino_s16")


def tier_of(name):
    if name in (TOY_MODEL, FLOW_MODEL):
        return []
    return pytest.mark.whole if name in IN_USE else pytest.mark.slow


@pytest.mark.whole
@pytest.mark.parametrize("name", [pytest.param(name, marks=tier_of(name)) for name in own_models()])
def test_bundled_checkpoints_pass(name):
    assert [check for check in verify(name) if not check.passed] == []


@pytest.mark.slow
@pytest.mark.parametrize(("dtype", "passes"), [(torch.float32, True), (torch.float16, False)])
def test_tolerance_admits_exact_arithmetic_but_not_rounded_weights(monkeypatch, dtype, passes):
    net = MidwayNetwork.from_pretrained("midway_dinov2_v2").to(dtype).double()
    monkeypatch.setattr(MidwayNetwork, "from_pretrained", lambda name: net)
    assert outcome(verify("midway_dinov2_v2"))["golden outputs"] is passes


@pytest.mark.parametrize(("share", "passes"), [(5e-4, True), (2e-3, False), (torch.nan, False), (torch.inf, False)])
@pytest.mark.whole
def test_tolerance_is_relative_to_the_largest_entry(saved, share, passes):
    stored = load_file(saved / GOLDEN)
    cls = stored["96x160.cls"][0]
    cls[cls.abs().argmin()] += share * cls.abs().max()
    save_file(stored, saved / GOLDEN)
    check = verify(saved)[-1]
    assert check.passed is passes
    assert ("96x160.cls" in check.detail) is not passes


@pytest.mark.whole
@pytest.mark.parametrize("head", ["flow_head", "segmentation_head"])
def test_changed_head_fails_golden_outputs(tmp_path, head):
    net = MidwayNetwork.from_pretrained("midway_pico")
    net.save_pretrained(tmp_path)
    save_golden(net, tmp_path)
    weights = load_file(tmp_path / "model.safetensors")
    changed = next(name for name in weights if name.startswith(head) and weights[name].is_floating_point())
    weights[changed] = weights[changed] + 0.1
    save_file(weights, tmp_path / "model.safetensors", metadata={"format": "pt"})
    assert outcome(verify(tmp_path))["golden outputs"] is False


@pytest.mark.whole
def test_changed_weight_fails_golden_outputs(saved):
    weights = load_file(saved / "model.safetensors")
    weights["dynamics.motion_tokens"] = weights["dynamics.motion_tokens"] + 0.1
    save_file(weights, saved / "model.safetensors", metadata={"format": "pt"})
    checks = {check.name: check for check in verify(saved)}
    assert checks["golden outputs"].passed is False
    assert "largest difference" in checks["golden outputs"].detail


@pytest.mark.whole
@pytest.mark.skipif(not pretend_gpu.is_supported(), reason=pretend_gpu.REQUIREMENTS)
def test_checks_run_on_the_chosen_device():
    command = ["-m", "midway_hub.cli", "verify", "midway_pico", "--device", "cuda", "--json"]
    ran = run_python(pretend_gpu.__file__, *command)
    assert ran.returncode == 0, ran.stderr
    checks, _ = json.JSONDecoder().raw_decode(ran.stdout)
    assert checks[-1]["passed"]
    assert checks[-1]["detail"].endswith("on cuda:0")


def test_broken_weights_are_named(saved):
    weights = load_file(saved / "model.safetensors")
    weights["teacher.norm.bias"][3] = float("nan")
    save_file(weights, saved / "model.safetensors", metadata={"format": "pt"})
    checks = {check.name: check for check in verify(saved)}
    assert checks["finite weights"].passed is False
    assert checks["finite weights"].detail == "teacher.norm.bias"


def test_missing_golden_outputs_are_skipped(saved):
    (saved / GOLDEN).unlink()
    assert outcome(verify(saved))["golden outputs"] is None


def test_other_networks_golden_outputs_fail(saved, tmp_path):
    other = tmp_path / "other"
    make_tiny_net().save_pretrained(other)
    shutil.copy(saved / GOLDEN, other)
    checks = {check.name: check for check in verify(other)}
    assert "a different network" in checks["golden outputs"].detail


def test_named_inputs_are_reproducible():
    assert torch.equal(named_input("a", (2, 3)), named_input("a", (2, 3)))
    assert not torch.equal(named_input("a", (2, 3)), named_input("b", (2, 3)))
    assert named_input("source_224x224", (3,)).tolist() == pytest.approx([-1.4036, 0.00027, 0.42415], abs=1e-4)
