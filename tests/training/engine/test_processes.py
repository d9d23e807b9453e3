"""Tests of Slurm and torchrun launches, torch's precision flags, skipped steps, and signals during evaluation."""

import json
import signal
from dataclasses import replace

import engine_job
import pytest
import safetensors.torch
import torch
from engine_job import Job, run
from gpu_machines import imitate_gpus
from locations import MODULES
from processes import run_python
from torch import nn

from midway_hub.training.engine.checkpoint import BEST
from midway_hub.training.engine.numerics import configure_numerics, preserved_matmul_precision, preserved_numerics
from midway_hub.training.engine.processes import make_fabric, processes_wanted
from midway_hub.training.engine.protocol import Keep
from midway_hub.training.engine.settings import EngineSettings

BATCH_SCRIPT = {"SLURM_JOB_NAME": "train", "SLURM_NNODES": "1", "SLURM_PROCID": "0", "SLURM_LOCALID": "0"}
FOUR_TASKS = {**BATCH_SCRIPT, "SLURM_NTASKS": "4", "SLURM_NTASKS_PER_NODE": "4"}


@pytest.fixture
def job(tmp_path):
    return Job(str(tmp_path / "run"), steps=4, engine={"log_every": 1})


@pytest.mark.parametrize(
    ("environment", "settings", "message"),
    [
        ({**FOUR_TASKS, "SLURM_STEP_ID": "0"}, {"devices": 2}, "need 2 processes.*started 4"),
        ({**FOUR_TASKS, "SLURM_STEP_NUM_TASKS": "2"}, {"devices": 4}, "need 4 processes.*started 2"),
        ({**FOUR_TASKS, "SLURM_NNODES": "2", "SLURM_NTASKS": "8"}, {}, "need 8 processes.*started 1.*srun"),
        ({**FOUR_TASKS, "SLURM_STEP_NUM_TASKS": "3", "SLURM_NNODES": "2"}, {}, "started 3.*2 nodes"),
        ({**FOUR_TASKS, "SLURM_STEP_ID": "0", "SLURM_JOB_NAME": "interactive"}, {"devices": 2}, "engine.devices=4"),
        ({"TORCHELASTIC_RUN_ID": "x", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}, {"devices": 4}, "started 2"),
        ({"TORCHELASTIC_RUN_ID": "x", "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}, {"devices": 3}, "engine.devices=2"),
        ({}, {"nodes": 2}, "need 2 processes.*started 1.*submit"),
    ],
)
def test_launch_size_mismatch_is_rejected(monkeypatch, environment, settings, message):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    with pytest.raises(ValueError, match=message):
        make_fabric(EngineSettings(accelerator="cpu", **settings))


def test_tasks_of_a_sweep_train_independently(monkeypatch, tmp_path):
    for name, value in {**FOUR_TASKS, "SLURM_STEP_ID": "0", "SLURM_PROCID": "2", "SLURM_LOCALID": "2"}.items():
        monkeypatch.setenv(name, value)
    settings = EngineSettings(accelerator="cpu", devices=1)
    fabric = make_fabric(settings)
    assert (fabric.world_size, fabric.is_global_zero) == (1, True)
    with pytest.raises(ValueError, match="started 4"):
        make_fabric(EngineSettings(accelerator="cpu", devices=1, strategy="ddp"))


def test_task_of_a_sweep_takes_its_own_gpu(monkeypatch):
    for name, value in {**FOUR_TASKS, "SLURM_STEP_ID": "0", "SLURM_PROCID": "2", "SLURM_LOCALID": "2"}.items():
        monkeypatch.setenv(name, value)
    imitate_gpus(monkeypatch, *["T4"] * 4)
    assert make_fabric(EngineSettings(accelerator="cuda", devices=1)).device == torch.device("cuda", 2)


@pytest.mark.parametrize(
    ("environment", "processes"),
    [
        ({}, 1),
        (FOUR_TASKS, 4),
        ({**FOUR_TASKS, "SLURM_JOB_NAME": "interactive"}, 1),
        ({**FOUR_TASKS, "SLURM_STEP_NUM_TASKS": "2"}, 2),
        ({**FOUR_TASKS, "SLURM_STEP_NUM_TASKS": "4", "RANK": "0", "WORLD_SIZE": "1"}, 1),
        ({**FOUR_TASKS, "TORCHELASTIC_RUN_ID": "x", "LOCAL_WORLD_SIZE": "3", "WORLD_SIZE": "9"}, 9),
    ],
)
def test_world_size_follows_the_launcher(monkeypatch, environment, processes):
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    assert processes_wanted(EngineSettings(accelerator="cpu")) == processes


@pytest.mark.parametrize(("visible_gpus", "index"), [(4, 2), (1, 0)], ids=["gpus-per-node", "gpus-per-task"])
def test_srun_task_trains_on_its_gpu(monkeypatch, visible_gpus, index):
    for name, value in {**FOUR_TASKS, "SLURM_STEP_ID": "0", "SLURM_PROCID": "2", "SLURM_LOCALID": "2"}.items():
        monkeypatch.setenv(name, value)
    imitate_gpus(monkeypatch, *["T4"] * visible_gpus)
    monkeypatch.setattr("lightning_fabric.Fabric.launch", lambda fabric: None)
    with preserved_numerics():
        fabric = make_fabric(EngineSettings(accelerator="cuda"))
    assert (fabric.device, fabric.global_rank, fabric.world_size) == (torch.device("cuda", index), 2, 4)


def test_single_slurm_task_uses_all_gpus(monkeypatch):
    for name, value in {**BATCH_SCRIPT, "SLURM_NTASKS": "1"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 4)
    assert processes_wanted(EngineSettings(accelerator="cuda")) == 4


@pytest.mark.slow
@pytest.mark.parametrize("tasks", [{"SLURM_NTASKS": "1"}, {"SLURM_NTASKS": "2", "SLURM_NTASKS_PER_NODE": "2"}])
@pytest.mark.matrix(keep=1)
def test_batch_script_without_srun_starts_ranks(job, tasks):
    job = replace(job, engine={"devices": 2, "process_timeout_minutes": 3})
    ran = run_python(*engine_job.command(job), env={**BATCH_SCRIPT, **tasks, "PYTHONPATH": MODULES})
    assert ran.returncode == 0, ran.stderr
    assert (job.record()["state"], job.record()["world_size"]) == ("finished", 2)


@pytest.mark.parametrize("mode", ["reduce-overhead", "max-autotune"])
def test_cuda_graphs_reject_accumulation(mode):
    with pytest.raises(ValueError, match=mode):
        EngineSettings(accelerator="cuda", compile=mode, accumulate=2)
    with pytest.raises(ValueError, match=mode):
        EngineSettings(compile=mode, accumulate=2).check_accelerator("cuda")
    EngineSettings(accelerator="cuda", compile=mode)
    EngineSettings(accelerator="cpu", compile=mode, accumulate=2)


def test_numerics_flags_are_restored(monkeypatch):
    def switches():
        attention = torch.backends.cuda.flash_sdp_enabled()
        return torch.backends.cuda.matmul.allow_tf32, torch.are_deterministic_algorithms_enabled(), attention

    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", ":4096:8")
    with preserved_numerics():
        configure_numerics(EngineSettings(tf32=True, deterministic=True), "cuda")
        assert switches() == (True, True, False)
        assert torch.is_deterministic_algorithms_warn_only_enabled()
    assert switches() == (False, False, True)


@pytest.mark.parametrize("backend", [torch.backends, torch.backends.cuda.matmul], ids=["all", "cuda"])
def test_fp32_precision_is_preserved(backend):
    torch.backends.cuda.matmul.fp32_precision = "none"  # other tests leave "ieee", which does not inherit
    backend.fp32_precision = "tf32"
    try:
        with preserved_matmul_precision():
            torch.set_float32_matmul_precision("highest")
            assert torch.backends.cuda.matmul.fp32_precision == "ieee"
        assert torch.backends.cuda.matmul.fp32_precision == "tf32"
    finally:
        backend.fp32_precision = "none"
    assert torch.get_float32_matmul_precision() == "highest"


class NormalisedNet(engine_job.Net):
    """Applies BatchNorm to the targets, which are NaN in `nan_steps`."""

    def __init__(self, width, dropout):
        super().__init__(width, dropout)
        self.norm = nn.BatchNorm1d(4, affine=False)

    def forward(self, batch):
        return super().forward({**batch, "y": self.norm(batch["y"])})


def test_skipped_step_restores_buffers(job, monkeypatch):
    monkeypatch.setattr(engine_job, "Net", NormalisedNet)
    job = replace(job, nan_steps=(1,), engine={"accumulate": 2, "checkpoint_every_steps": 1, "keep_last": 4})
    run(job)
    before, after = (
        safetensors.torch.load_file(job.folder / f"checkpoints/step_{n}/network.safetensors") for n in (1, 2)
    )
    torch.testing.assert_close(after, before, rtol=0, atol=0)
    assert job.weights()["norm.running_var"].isfinite().all()
    assert job.weights()["norm.num_batches_tracked"] == 6


class Evaluation:
    """Scores the weights; a signal arrives during one of its calls."""

    name, every = "evaluation", 2

    def __init__(self, signal_at=None):
        self.signal_at, self.started, self.completed = signal_at, 0, 0

    def __call__(self, trainable):
        self.started += 1
        torch.rand(3)
        if self.started == self.signal_at:
            signal.raise_signal(signal.SIGUSR1)
        self.completed += 1
        return {"score": trainable.network.student[0].weight.abs().sum().item()}


@pytest.mark.whole
@pytest.mark.matrix
@pytest.mark.parametrize("lowest", [True, False])
@pytest.mark.parametrize("call", [1, 2], ids=["in the middle", "at the last step"])
def test_resume_repeats_cancelled_evaluation(job, call, lowest):
    keep = Keep("evaluation/score", lowest=lowest)
    uninterrupted = replace(job, run_directory=f"{job.run_directory}_uninterrupted")
    run(uninterrupted, probes=[Evaluation()], keep=keep)

    evaluation = Evaluation(signal_at=call)
    outcome, _ = run(job, probes=[evaluation], keep=keep)
    assert (outcome.state, outcome.step, outcome.exit_code) == ("interrupted", 2 * call, 75)
    assert evaluation.completed == call - 1

    assert run(job, probes=[Evaluation()], keep=keep)[0].state == "finished"
    for name in ("network.safetensors", BEST):
        assert (job.last_checkpoint / name).read_bytes() == (uninterrupted.last_checkpoint / name).read_bytes()
    assert [line["step"] for line in job.metrics() if "evaluation/score" in line] == [2, 4]
    assert json.loads((job.last_checkpoint / "engine.json").read_text())["probes_pending"] is False
