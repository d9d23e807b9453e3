"""Tests of the rank and world size that each way of starting a process gives."""

import os
from unittest.mock import patch

import pytest
import torch
from gpu_machines import imitate_gpus

from midway_hub._utils.launch import Allocation, Launch, current_allocation, current_launch
from midway_hub.models.running.devices import choose_device

SALLOC = {"SLURM_JOB_ID": "7", "SLURM_NNODES": "2", "SLURM_NTASKS": "8"}
BATCH_SCRIPT = SALLOC | {"SLURM_PROCID": "0", "SLURM_LOCALID": "0"}
STEP = {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "8", "SLURM_STEP_NUM_NODES": "2"}
SRUN = SALLOC | STEP | {"SLURM_PROCID": "6", "SLURM_LOCALID": "2"}
TORCHRUN = {"TORCHELASTIC_RUN_ID": "x", "RANK": "3", "WORLD_SIZE": "6", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2"}
SEVENTH_TASK = Launch("srun", rank=6, world_size=8, local_rank=2, nodes=2)
FOURTH_WORKER = Launch("torchrun", rank=3, world_size=6, local_rank=1, nodes=3)

CASES = {
    "shell": ({}, Launch("none")),
    "local rank alone": ({"LOCAL_RANK": "1"}, Launch("none", local_rank=1)),
    "variables": ({"RANK": "1", "WORLD_SIZE": "3"}, Launch("environment", rank=1, world_size=3)),
    "salloc": (SALLOC, Launch("none")),
    "salloc with an interactive step": (BATCH_SCRIPT | STEP | {"SLURM_STEP_ID": "4294967290"}, Launch("none")),
    "batch script": (BATCH_SCRIPT, Launch("none")),
    "srun": (SRUN, SEVENTH_TASK),
    "srun with its world size exported": (SRUN | {"WORLD_SIZE": "8"}, SEVENTH_TASK),
    "srun overridden": (SRUN | {"RANK": "0", "WORLD_SIZE": "1"}, Launch("environment")),
    "torchrun": (TORCHRUN, FOURTH_WORKER),
    "torchrun inside srun": (SRUN | TORCHRUN, FOURTH_WORKER),
}


@pytest.mark.parametrize("case", CASES)
def test_current_launch(case):
    environment, expected = CASES[case]
    with patch.dict(os.environ, environment, clear=True):
        assert current_launch() == expected


@pytest.mark.parametrize(("environment", "expected"), [({}, None), (BATCH_SCRIPT, Allocation(nodes=2, tasks=8))])
def test_current_allocation(environment, expected):
    with patch.dict(os.environ, environment, clear=True):
        assert current_allocation() == expected


def test_bad_variable_is_named(monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "many")
    with pytest.raises(ValueError, match=r"WORLD_SIZE.*'many'"):
        current_launch()


@pytest.mark.parametrize(("visible_gpus", "index"), [(4, 2), (1, 0)], ids=["gpus-per-node", "gpus-per-task"])
def test_srun_task_takes_its_gpu(monkeypatch, visible_gpus, index):
    imitate_gpus(monkeypatch, *["A100"] * visible_gpus)
    with patch.dict(os.environ, SRUN):
        assert choose_device() == torch.device("cuda", index)
