"""What users stored with earlier releases opens, goes on as it began, and is left alone where it is refused."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from commands import run_training
from locations import SHARED, TESTS
from safetensors.torch import load_file

from midway_hub import MidwayNetwork
from midway_hub.training.engine.settings import ConfigurationChangedError
from midway_hub.training.runs.run import kind, kind_of_run

STORED = TESTS / "data" / "stored"
"""A folder for each release, named by its commit; `runs/NAME.jsonl` is what that release itself logged of all steps."""


@pytest.fixture(params=sorted(path.name for path in STORED.iterdir()))
def stored(request, tmp_path, monkeypatch) -> Path:
    shutil.copytree(STORED / request.param, tmp_path / "stored")
    monkeypatch.chdir(tmp_path / "stored")
    return tmp_path / "stored"


def resume(run: Path, *overrides: str):
    found = kind(kind_of_run(run))
    return found(found.load_stored(run, overrides), run).run()


def losses(file: Path) -> list[float]:
    return [line["loss"] for line in map(json.loads, file.read_text().splitlines()) if "loss" in line]


@pytest.mark.whole
@pytest.mark.parametrize("name", ["worlds", "segmentation"])
def test_an_interrupted_run_goes_on_as_its_release_would_have(stored, name):
    if name == "segmentation":  # its last checkpoint knows the configuration, too
        (stored / "runs" / name / "config.yaml").unlink()
    assert resume(stored / "runs" / name).state == "finished"
    assert losses(stored / "runs" / name / "metrics.jsonl") == pytest.approx(
        losses(stored / f"runs/{name}.jsonl"), rel=0.01
    )


def test_a_refused_run_is_left_as_it_was(stored):
    files = {path: path.read_bytes() for path in stored.rglob("*") if path.is_file()}
    with pytest.raises(ConfigurationChangedError, match=r"data\.world\.size: \[48, 64\] -> \[32, 32\]"):
        resume(stored / "runs" / "worlds", "data.world.size=[32,32]")
    assert {path: path.read_bytes() for path in stored.rglob("*") if path.is_file()} == files


@torch.no_grad()
def test_a_network_gives_what_it_gave(stored):
    frames = [torch.randn(1, 3, 32, 48, generator=torch.Generator().manual_seed(seed)) for seed in (3, 4)]
    flow = MidwayNetwork.from_pretrained("networks/flow").flow(*frames).flow
    torch.testing.assert_close(flow, load_file("networks/outputs.safetensors")["flow.flow"], rtol=1e-3, atol=2e-3)


@pytest.mark.whole
def test_an_evaluation_is_taken_up_by_the_same_command(stored):
    command = "evaluate flow --dataset world --scene-size 64x64 --scenes 2 -m networks/flow -o evaluations/flow"
    lines = Path("evaluations/flow/per_pair.jsonl")
    measured, *rest = lines.read_text().splitlines(keepends=True)
    lines.write_text(measured)
    ran = run_training(*command.split(), "--previews", "0")
    assert ran.exit_code == 0, ran.output
    assert lines.read_text().startswith(measured)
    assert len(lines.read_text().splitlines()) == 1 + len(rest)


@pytest.mark.slow
@pytest.mark.skipif(not (SHARED / "stored").is_dir(), reason="needs the full archive of what earlier releases stored")
def test_full_archive(tmp_path):
    line = [sys.executable, SHARED / "stored" / "check.py"]
    ran = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
