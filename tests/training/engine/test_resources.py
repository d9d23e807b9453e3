"""The memory of a step, its division into passes, and what a run says about its resources."""

import logging
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from engine_job import Job, TinyBatches, TinyRun, TinyTask, run
from torch import nn

from midway_hub._utils.launch import cores_per_process
from midway_hub.training.engine import loop
from midway_hub.training.engine.feed import Feed
from midway_hub.training.engine.processes import Collectives
from midway_hub.training.engine.resources import (
    GIB,
    NotEnoughMemoryError,
    PeakMemory,
    StepMemory,
    describe_host,
    device_memory,
    estimate_memory,
    node_memory,
)
from midway_hub.training.engine.step import OptimizerStep

CPU = torch.device("cpu")
PAPER = StepMemory(fixed=int(2.3 * GIB), per_sample=int(0.464 * GIB), samples=100, divisible=True)


def test_peak_counts_live_storages_once():
    earlier = torch.zeros(1000)
    with PeakMemory(CPU) as memory:
        earlier.add_(1)
        for _ in range(3):
            torch.ones(100).view(10, 10).mul_(2)
    assert memory.peak == 400


def test_estimate_extrapolates_the_peak():
    network = nn.Sequential(nn.Linear(8, 64), nn.GELU(), nn.Linear(64, 64), nn.GELU())
    inputs = {"x": torch.zeros(50, 8)}
    memory = estimate_memory(network, lambda batch: network(batch["x"]), inputs)
    with PeakMemory(CPU) as whole:
        network(inputs["x"])
    weights = sum(parameter.nbytes for parameter in network.parameters())
    assert memory.needed() == whole.peak + 5 * weights + inputs["x"].nbytes
    assert memory.divisible


@pytest.mark.parametrize(("gigabytes", "limit"), [(16, 20), (24, 34), (40, 50), (80, None)])
def test_fewest_passes_that_fit(gigabytes, limit):
    assert PAPER.limit_for(gigabytes * 10**9) == limit


def test_batch_norm_is_not_divided():
    network = nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8))
    assert not estimate_memory(network, lambda batch: network(batch["x"]), {"x": torch.zeros(6, 8)}).divisible
    assert replace(PAPER, divisible=False).limit_for(50 * GIB) is None
    with pytest.raises(NotEnoughMemoryError, match=r"48\.7 GiB.*40\.0 GiB.*engine\.accumulate"):
        replace(PAPER, divisible=False).limit_for(40 * GIB)


def test_network_that_cannot_fit_is_refused():
    with pytest.raises(NotEnoughMemoryError, match=r"2\.8 GiB.*2\.0 GiB"):
        PAPER.limit_for(2 * GIB)


def first_step(job, *, limit=None, estimate=False):
    tiny = TinyRun(job)
    tiny.trainable = TinyTask(job)
    tiny.batches = TinyBatches(job, rank=0, size=1, accumulate=tiny.engine.accumulate)
    stepper = OptimizerStep(tiny)
    stepper.wrap(False)
    stepper.limit = limit
    feed = Feed(tiny.batches, 0, 2)
    if estimate:
        stepper.estimate_memory(feed.peek(), job.steps - 1)
    step = stepper.take(0, feed, stop=False, save=False, read=True)
    return step.values["loss"], stepper.optimizer.state_dict()["state"], tiny.trainable.network.state_dict()


@pytest.mark.parametrize("accumulate", [1, 2])
def test_unequal_passes_give_the_whole_gradient(tmp_path, accumulate):
    job = Job(str(tmp_path), dropout=0.0)
    divided = first_step(replace(job, engine={"accumulate": accumulate}), limit=3)
    torch.testing.assert_close(divided[:2], first_step(job)[:2])


@pytest.mark.parametrize("independent", [False, True])
def test_only_independent_samples_are_divided(tmp_path, monkeypatch, independent):
    if independent:
        monkeypatch.setattr(TinyTask, "has_independent_samples", lambda self: True)
    job = Job(str(tmp_path))
    tiny = TinyRun(job)
    tiny.trainable = TinyTask(job)
    tiny.batches = TinyBatches(job, rank=0, size=1, accumulate=1)
    stepper = OptimizerStep(tiny)
    stepper.wrap(False)
    assert stepper.estimate_memory(Feed(tiny.batches, 0, 2).peek(), 0).divisible == independent


def test_estimate_changes_nothing(tmp_path):
    job = Job(str(tmp_path), dropout=0.5)
    torch.testing.assert_close(first_step(job, estimate=True), first_step(job), rtol=0, atol=0)


def test_slurm_limits_cores_and_memory(monkeypatch):
    monkeypatch.setattr("os.process_cpu_count", lambda: 32)
    assert cores_per_process(4) == 8
    for name, value in {"STEP_NUM_TASKS": "4", "CPUS_PER_TASK": "3", "MEM_PER_NODE": "100"}.items():
        monkeypatch.setenv(f"SLURM_{name}", value)
    assert (cores_per_process(4), node_memory()) == (3, 100 * 2**20)


def test_only_free_memory_counts(monkeypatch):
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda device: (10 * GIB, 40 * GIB))
    monkeypatch.setattr(torch.cuda, "memory_allocated", lambda device: 2 * GIB)
    assert device_memory(torch.device("cuda")) == 12 * GIB


@pytest.mark.parametrize(("gibibytes", "limit"), [(80, 50), (30, 34), (26, 34)])
def test_resumed_run_keeps_the_margin(gibibytes, limit, monkeypatch):
    memory = replace(PAPER, fixed=3 * GIB)  # 50 samples need 26.2 GiB
    monkeypatch.setattr(loop, "device_memory", lambda device: gibibytes * GIB)
    stepper = SimpleNamespace(limit=50, scaler=None, estimate_memory=lambda batch, step: memory)
    monkeypatch.setattr(loop, "OptimizerStep", lambda run: stepper)
    tiny = TinyRun(Job("unused"))
    resumed = loop._Loop(tiny, None, Collectives(tiny.fabric, tiny.engine), steps_done=1)
    resumed._fit_on_gpu({})
    assert stepper.limit == limit


@pytest.mark.parametrize(("pinned", "expected"), [(False, "21.6 GiB for"), (True, "42.0 GiB for")])
def test_pinned_batches_are_rounded_up(pinned, expected):
    batch = {"frames": torch.empty(100, 2, 720, 1280, 3, dtype=torch.uint8, device="meta")}
    assert expected in describe_host(batch, workers=10, prefetch=2, processes=2, pinned=pinned)[1]


def test_run_states_its_resources(tmp_path, caplog):
    with caplog.at_level(logging.INFO, "midway_hub"):
        run(Job(str(tmp_path), steps=1))
    assert "cores per process: needs 1" in caplog.text
    assert "main memory: needs" in caplog.text
