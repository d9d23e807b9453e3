"""`reproduce --dry-run`: its checks, and its figures beside those of `submit` and of the real run."""

import re
import shutil
from pathlib import Path

import pytest
from paper_chain import SMALL_CHAIN, write_datasets
from training_runs import command, without_plots

from midway_hub.training.runs.chain import reproduce
from midway_hub.training.runs.chain_config import read_chain
from midway_hub.training.runs.chain_forecast import forecast_chain

# The paper's batches, lengths and devices, with small networks
SMALL_NETWORKS = [override for override in SMALL_CHAIN if re.search(r"\.(model|method|task)\.", override)]


@pytest.fixture(autouse=True)
def _datasets(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_datasets(Path("data"))


@pytest.mark.whole
def test_dry_run_prints_what_submit_requests():
    arguments = ("midway_vits", *SMALL_NETWORKS, "pretrain.data.epoch_pairs=70000", "--dry-run")
    code, printed, errors = command("reproduce", *arguments)
    assert code == 0, errors
    rows = [[cell.strip() for cell in line.strip("│").split("│")] for line in printed.splitlines() if "│" in line]
    assert [row[:6] for row in rows] == [
        ["pretrain", "new", "105,000", "200", "2", "11"],
        ["segmentation", "new", "60,000", "16", "2", "9"],
        ["flow", "new", "900,000", "8", "2", "9"],
        ["both_heads", "new", "60,000", "16", "2", "9"],
    ]
    assert "2 samples in place of 70,000" in printed
    assert not Path("runs").exists()

    pytest.importorskip("submitit")
    _, script, _ = command("submit", *arguments, "--processes", 2)
    assert "--cpus-per-task=11\n" in script
    assert f"--mem={max(int(row[6].removesuffix(' GiB')) for row in rows)}GB\n" in script


@pytest.mark.whole
@pytest.mark.parametrize(
    ("removed", "override", "named"),
    [
        ("data/things/frames_cleanpass/TEST", "seed=0", "things/test1024/clean"),
        ("data/sintel/training/flow/temple_2", "seed=0", "temple_2"),
        (None, "engine.devices=5", "stage segmentation"),
        (None, "both_heads.task.head.layers=[7]", "stage both_heads"),
    ],
)
def test_dry_run_names_the_mistake(removed, override, named):
    if removed:
        shutil.rmtree(removed)
    code, _, errors = command("reproduce", "midway_vits", *SMALL_NETWORKS, override, "--dry-run")
    assert code == 1
    assert named in errors


@pytest.mark.whole
def test_head_of_an_earlier_stage():
    chain = read_chain("midway_vits")
    pretrain, _, flow, _ = chain.stages
    again = flow.model_copy(update={"name": "again", "inputs": {"flow": "start.head"}})
    forecast = forecast_chain(chain.model_copy(update={"stages": (pretrain, flow, again)}), Path("out"), "smoke", [])
    assert forecast.stages[2].disk == forecast.stages[1].disk


@pytest.mark.slow
def test_disk_is_that_of_the_run():
    chain = read_chain("midway_vits")
    overrides = [*SMALL_CHAIN, "engine.checkpoint_every_steps=1", "pretrain.model.embed_dim=192"]
    forecast = forecast_chain(chain, Path("out"), None, [*overrides, "engine.keep_last=1"])  # two at the peak
    with without_plots():
        reproduce(chain, Path("out"), overrides=overrides)
    for stage in forecast.stages:
        files = [*Path("out", stage.name).glob("checkpoints/*/*"), *Path("out", stage.name).glob("export/*")]
        used = sum(file.stat().st_size for file in files)
        assert stage.disk == pytest.approx(used, rel=0.1)
    assert {stage.state for stage in forecast_chain(chain, Path("out"), None, overrides).stages} == {"finished"}
