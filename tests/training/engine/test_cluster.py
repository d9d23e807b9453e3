"""Tests of how the processes of torchrun and srun connect."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist

from midway_hub.training.engine.cluster import _agree_on_attempt, check_launch, cluster_environment

SRUN = {"SLURM_JOB_ID": "7", "SLURM_NODELIST": "n[1-4]", "SLURM_STEP_NODELIST": "n[3-4]", "SLURM_STEP_NUM_TASKS": "4"}


@pytest.fixture
def _srun(monkeypatch):
    for name in ("MASTER_ADDR", "MASTER_PORT"):
        monkeypatch.delenv(name, raising=False)
    for name, value in SRUN.items():
        monkeypatch.setenv(name, value)


@pytest.mark.usefixtures("_srun")
def test_steps_of_a_job_connect_separately(monkeypatch):
    assert cluster_environment().main_address == "n3"
    first_port = cluster_environment().main_port
    monkeypatch.setenv("SLURM_STEP_ID", "1")
    assert cluster_environment().main_port != first_port


@pytest.mark.usefixtures("_srun")
def test_more_tasks_than_gpus_are_refused(monkeypatch):
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    with pytest.raises(ValueError, match=r"4 processes.*2 GPUs"):
        check_launch(4, 1, "cuda")


def test_restarted_ranks_agree_on_a_new_attempt():
    store = dist.HashStore()
    with ThreadPoolExecutor(3) as pool:
        attempts = [list(pool.map(lambda rank: _agree_on_attempt(store, rank, 3), (2, 1, 0))) for _ in range(2)]
    assert attempts == [[1, 1, 1], [2, 2, 2]]


@pytest.mark.parametrize("variables", [{"RANK": 1, "WORLD_SIZE": 2}, {"RANK": 5, "WORLD_SIZE": 8, "LOCAL_RANK": 1}])
def test_pod_is_on_the_node_of_its_rank(monkeypatch, variables):
    for name, value in (variables | {"MASTER_ADDR": "127.0.0.1"}).items():
        monkeypatch.setenv(name, str(value))
    check_launch(4, 2, "cpu")
    assert cluster_environment(nodes=2).node_rank() == 1
    with pytest.raises(ValueError, match=f"WORLD_SIZE is {variables['WORLD_SIZE']}"):
        check_launch(4, 3, "cpu")
