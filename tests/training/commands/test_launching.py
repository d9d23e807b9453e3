"""The commands that are printed when a run is started in the wrong way, and runs on nodes without a shared folder."""

import shlex
from unittest.mock import patch

import pytest
from processes import Python, torchrun_environments
from training_runs import command

from midway_hub.training.configuration.text import dump_yaml
from midway_hub.training.engine.run_directory import CONFIG, Lock, RunDirectoryInUseError
from midway_hub.training.runs.pretraining_config import load_config


def suggested(errors: str) -> list[str]:
    assert "-m midway_hub.training" in errors
    return shlex.split(next(line for line in errors.splitlines() if "-m midway_hub.training" in line))


def test_colliding_workers_get_the_right_command(tmp_path, monkeypatch):
    for name, value in torchrun_environments(2)[0].items():
        monkeypatch.setenv(name, value)
    with patch.object(Lock, "acquire", side_effect=RunDirectoryInUseError("the other worker has the lock")):
        code, _, errors = command("pretrain", "smoke", "steps=3", "--run-dir", tmp_path / "run")
    assert code == 1
    assert suggested(errors) == [
        *["torchrun", "--nproc-per-node", "2", "-m", "midway_hub.training", "pretrain", "smoke", "steps=3"],
        *["engine.devices=2", "engine.nodes=1", "--run-dir", str(tmp_path / "run")],
    ]
    assert not (tmp_path / "run" / CONFIG).exists()


def test_resume_of_two_nodes_suggests_submit(tmp_path, monkeypatch):
    for name in ("MASTER_ADDR", "MASTER_PORT", "NODE_RANK"):
        monkeypatch.delenv(name, raising=False)
    (tmp_path / CONFIG).write_text(dump_yaml(load_config("smoke").to_dict()))
    code, _, errors = command("resume", tmp_path, "engine.nodes=2", "engine.devices=4")
    assert code == 1
    assert suggested(errors)[3:] == [
        *["submit", str(tmp_path / CONFIG), "--run-dir", str(tmp_path)],
        *["--nodes", "2", "--processes", "4", "--no-gpus"],
    ]


@pytest.mark.whole
def test_resume_fails_on_both_nodes_if_one_lacks_the_checkpoint(tmp_path):
    (tmp_path / "first" / "run" / "checkpoints" / "step_2").mkdir(parents=True)
    (tmp_path / "second").mkdir()
    line = ("-m", "midway_hub.training", "pretrain", "smoke", "--run-dir", "run")
    nodes = [
        Python(*line, env=environment | {"LOCAL_WORLD_SIZE": "1", "LOCAL_RANK": "0"}, cwd=tmp_path / name)
        for name, environment in zip(("first", "second"), torchrun_environments(2), strict=True)
    ]
    for node in nodes:
        assert node.wait() == 1
        assert "rank 1 on" in node.stderr
    assert not (tmp_path / "second" / "run").exists()
