"""Training on machines whose GPUs are too old, too few or occupied."""

import json

import pytest
import torch
from commands import run_training
from gpu_machines import FULL, OLD_DRIVER, imitate_gpus
from processes import run_python

from midway_hub.training.engine.processes import make_fabric, processes_wanted, training_device
from midway_hub.training.engine.settings import EngineSettings


@pytest.mark.parametrize(("card", "start_error"), [("A100", OLD_DRIVER), ("V100", None)], ids=["old driver", "V100"])
def test_unusable_gpu_is_avoided_or_refused(monkeypatch, caplog, card, start_error):
    imitate_gpus(monkeypatch, card, card, start_error=start_error)
    assert training_device(EngineSettings()) == torch.device("cpu")
    assert processes_wanted(EngineSettings()) == 1
    assert sum("cu126" in message for message in caplog.messages) == 1
    with pytest.raises(ValueError, match="cu126"):
        make_fabric(EngineSettings(accelerator="cuda"))


@pytest.mark.whole
def test_importing_training_keeps_the_check_of_the_driver():
    code = "import os, midway_hub.training.runs.run; print(os.environ.get('PYTORCH_NVML_BASED_CUDA_CHECK'))"
    assert run_python("-c", code, bare=True).stdout.strip() == "None"


def test_cpu_run_examines_no_gpu(monkeypatch):
    examined = imitate_gpus(monkeypatch, "V100")
    assert training_device(EngineSettings(accelerator="cpu", devices=2)) == torch.device("cpu")
    assert processes_wanted(EngineSettings(devices=4)) == 4
    assert examined == []


def test_old_card_among_the_gpus_of_a_run(monkeypatch):
    imitate_gpus(monkeypatch, "A100", "P100")
    assert training_device(EngineSettings(devices=1)) == torch.device("cuda", 0)
    with pytest.raises(ValueError, match=r"cuda:1.*CUDA_VISIBLE_DEVICES"):
        make_fabric(EngineSettings())


def test_full_gpu_is_named(monkeypatch):
    imitate_gpus(monkeypatch, "A100", context_error=FULL)
    with pytest.raises(RuntimeError, match=r"cuda:0.*CUDA_VISIBLE_DEVICES"):
        make_fabric(EngineSettings())


@pytest.mark.parametrize(
    ("arguments", "gpus"),
    [
        ("pretrain paper/bdd_vits data.path=missing", 1),
        ("pretrain paper/bdd_vitb data.path=missing", 4),
        ("flow flow_synthetic_small engine.accelerator=auto engine.devices=4", 2),
        ("reproduce midway_vits videos=. bdd100k=. sintel=. things=. chairs=. tartanair=.", 1),
    ],
)
def test_too_few_gpus_are_refused_before_the_data(monkeypatch, tmp_path, arguments, gpus):
    monkeypatch.chdir(tmp_path)
    for folder in ("images/10k/train", "labels/sem_seg/masks/train"):
        (tmp_path / folder).mkdir(parents=True)
    imitate_gpus(monkeypatch, *["A100"] * gpus)
    result = run_training(*arguments.split(), "-o", "run")
    assert result.exit_code == 1
    assert f"engine.devices={gpus}" in result.stderr
    assert not (tmp_path / "run").exists()


@pytest.mark.parametrize(("gpus", "is_warned"), [(0, False), (1, True), (2, False)])
def test_dry_run_warns_of_too_few_gpus(monkeypatch, gpus, is_warned):
    imitate_gpus(monkeypatch, *["A100"] * gpus)
    result = run_training("pretrain", "smoke", "engine.accelerator=cuda", "engine.devices=2", "--dry-run", "--json")
    assert result.exit_code == 0
    assert json.loads(result.stdout)
    assert ("engine.devices=1" in result.stderr) == is_warned


@pytest.mark.whole
def test_dry_run_of_a_chain_names_too_few_gpus(monkeypatch, tmp_path):
    imitate_gpus(monkeypatch, "A100")
    two_gpus = ("engine.accelerator=cuda", "engine.devices=2")
    result = run_training("reproduce", "midway_vits", "--scale", "smoke", *two_gpus, "--dry-run", "-o", tmp_path)
    assert result.exit_code == 0
    assert "engine.devices=1" in result.output
