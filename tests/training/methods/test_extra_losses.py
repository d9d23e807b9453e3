"""A plugin's loss trains with Midway's own."""

import json
import sys
from pathlib import Path

import pytest
import torch
from commands import run_training
from doc_pages import DOCS, python_blocks
from safetensors.torch import load_file
from training_runs import SHALLOW

from midway_hub._utils.files.hashes import hash_file
from midway_hub._utils.plugins import VARIABLE, load_plugins
from midway_hub.training.methods import extra_losses, register_loss
from midway_hub.training.methods.losses import prediction_loss

SHORT = ("steps=2", "data.workers=0", *SHALLOW, "data.world={size: [32, 32], textures: {tiles: 4, tile_size: 64}}")


@pytest.fixture(autouse=True)
def _no_losses(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(extra_losses, "_losses", {})
    yield
    sys.modules.pop("my_loss", None)


def train(out, *overrides):
    ran = run_training("pretrain", "smoke", *SHORT, "engine.log_every=1", *overrides, "-o", out)
    assert ran.exit_code == 0, ran.output
    return load_file(f"{out}/export/model.safetensors")


@pytest.mark.whole
def test_example_of_the_manual(monkeypatch, tmp_path):
    (code,) = (block for block in python_blocks(DOCS / "extending.md") if "register_loss" in block)
    Path("my_loss.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv(VARIABLE, "my_loss")
    load_plugins()
    plain = train("plain")
    changed = train("changed", "method.extra_losses.antisymmetry=10")
    assert not all(torch.equal(plain[name], changed[name]) for name in plain)
    assert json.loads(Path("changed/run.json").read_text())["plugins"] == {"my_loss": hash_file(Path("my_loss.py"))}

    # Without its plugin, the run exports but does not continue.
    extra_losses._losses.clear()
    assert run_training("export", "changed", "-o", "exported").exit_code == 0
    ran = run_training("resume", "changed", "steps=3")
    assert (ran.exit_code, "antisymmetry" in ran.output, Path("changed/export").is_dir()) == (1, True, True)


@pytest.mark.whole
def test_step_has_the_tensors_of_the_prediction_loss():
    @register_loss
    def again(step):
        return prediction_loss(step.motion.predicted[-1], step.targets[-1])

    @register_loss
    def top(step):
        return prediction_loss(step.motion.predicted[0], step.targets[0])

    train("run", "model.depth=3", "model.levels=[1,0]", "method.extra_losses.again=0.5", "method.extra_losses.top=2")
    lines = map(json.loads, Path("run/metrics.jsonl").read_text().splitlines())
    metrics = next(line for line in lines if "extra_again" in line)
    assert metrics["extra_again"] == pytest.approx(0.5 * metrics["dynamics_0"])
    assert metrics["extra_top"] == pytest.approx(2 * metrics["dynamics_1"])


def test_unknown_loss_is_refused_before_training():
    ran = run_training("pretrain", "smoke", *SHORT, "method.extra_losses.mistyped=1", "-o", "run")
    assert (ran.exit_code, "mistyped" in ran.output, Path("run").exists()) == (1, True, False)


def test_loss_must_be_a_scalar():
    @register_loss
    def per_pair(step):
        return torch.zeros(7)

    with pytest.raises(ValueError, match="7"):
        extra_losses.compute_losses({"per_pair": 1.0}, None)


def test_name_of_another_plugin_is_refused():
    def dumps(step): ...

    register_loss(json.dumps)
    with pytest.raises(ValueError, match="dumps"):
        register_loss(dumps)
