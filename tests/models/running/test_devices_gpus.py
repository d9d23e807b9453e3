"""Which GPUs are chosen, and what the tasks and `doctor` say about the others."""

import json

import numpy as np
import pytest
import torch
from commands import run_cli
from gpu_machines import FULL, OLD_DRIVER, imitate_gpus

import midway_hub as mh
from midway_hub.models.running.devices import choose_device

MISMATCH = "Error 803: system has unsupported display driver / cuda driver combination"
BUSY = "CUDA error: CUDA-capable device(s) is/are busy or unavailable"

unusable = pytest.mark.parametrize(
    ("card", "start_error", "cause"),
    [("A100", OLD_DRIVER, "12040"), ("A100", MISMATCH, "803"), ("V100", None, "7.0"), ("P100", None, "6.0")],
    ids=["old driver", "mismatched driver", "V100", "P100"],
)


@pytest.mark.parametrize("card", ["T4", "A100", "L4", "Future"])
def test_usable_gpu_is_chosen(monkeypatch, caplog, card):
    imitate_gpus(monkeypatch, card)
    assert choose_device() == torch.device("cuda", 0)
    assert choose_device("cuda") == torch.device("cuda")
    assert not caplog.records


@pytest.mark.parametrize("architectures", [[], ["gfx90a", "gfx942"], ["compute_60"], ["sm_70", "sm_90a", "sm_100f"]])
def test_other_builds_may_use_an_old_card(monkeypatch, architectures):
    imitate_gpus(monkeypatch, "V100")
    monkeypatch.setattr(torch.cuda, "get_arch_list", lambda: architectures)
    assert choose_device() == torch.device("cuda", 0)


@unusable
def test_unusable_gpu_gives_the_cpu_and_one_warning(monkeypatch, caplog, card, start_error, cause):
    imitate_gpus(monkeypatch, card, start_error=start_error)
    assert choose_device() == choose_device() == torch.device("cpu")
    (message,) = caplog.messages
    assert cause in message
    assert "cu126" in message


@unusable
def test_unusable_gpu_is_refused_by_name(monkeypatch, card, start_error, cause):
    imitate_gpus(monkeypatch, card, start_error=start_error)
    with pytest.raises(ValueError, match=f"{cause}.*cu126"):
        choose_device("cuda")


def test_old_driver_is_noticed_after_importing_lightning(monkeypatch):
    imitate_gpus(monkeypatch, "A100", start_error=OLD_DRIVER)
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    assert choose_device() == torch.device("cpu")


def test_only_the_named_gpu_is_examined(monkeypatch):
    examined = imitate_gpus(monkeypatch, "V100", "A100")
    assert choose_device("cpu") == torch.device("cpu")
    with pytest.raises(ValueError, match="cuda:2"):
        choose_device("cuda:2")
    assert choose_device("cuda:1") == torch.device("cuda", 1)
    assert examined == [1]


def test_task_runs_beside_an_old_card(monkeypatch):
    imitate_gpus(monkeypatch, "V100")
    assert np.isfinite(mh.embed(np.zeros((32, 32, 3), np.uint8), model="midway_pico", size=32)).all()


@pytest.mark.parametrize("context_error", [FULL, BUSY], ids=["full", "exclusive"])
def test_occupied_gpu_is_named(monkeypatch, tmp_path, context_error):
    imitate_gpus(monkeypatch, "A100", "A100", context_error=context_error)
    with pytest.raises(RuntimeError, match=r"cuda:0.*device="):
        mh.flow(mh.sample_clip(), end=2)
    assert choose_device("cuda:1") == torch.device("cuda", 1)

    result = run_cli("flow", mh.sample_clip(), "--end", 2, "-o", tmp_path / "flow.gif")
    assert result.exit_code == 1
    assert all(word in result.stderr for word in ("cuda:0", "--device"))
    assert not any(word in result.stderr for word in ("smaller", "pip"))


@unusable
def test_doctor_advises_another_torch(monkeypatch, caplog, card, start_error, cause):
    imitate_gpus(monkeypatch, card, start_error=start_error)
    report = json.loads(run_cli("doctor", "--json").stdout)
    assert report["would_use"]["device"] == "cpu"
    assert sum(cause in advice and "cu126" in advice for advice in report["advice"]) == 1
    assert not caplog.records


def test_doctor_reports_a_full_gpu(monkeypatch):
    imitate_gpus(monkeypatch, "A100", context_error=FULL)
    report = json.loads(run_cli("doctor", "--json").stdout)
    assert report["devices"]["cuda"] == ["A100, 16 GiB"]
    assert any("cuda:0" in advice and "--device" in advice for advice in report["advice"])
    assert not any("cu126" in advice for advice in report["advice"])
