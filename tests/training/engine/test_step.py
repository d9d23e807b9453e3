"""Tests of the optimizer step: accumulation, precision, non-finite values, probes, logging and RNG state."""

import contextlib
import json
import math
import os
import random
import signal
import sys
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.torch
import torch
from engine_job import Job, Net, Started, TinyBatches, TinyRun, TinyTask, no_process_stays, run  # noqa: F401
from torch.utils._python_dispatch import TorchDispatchMode

from midway_hub._utils.transfer import Download
from midway_hub.training.data.workers import start_worker
from midway_hub.training.engine import loop
from midway_hub.training.engine import step as one_step
from midway_hub.training.engine.feed import Feed
from midway_hub.training.engine.processes import Interrupt, choose_precision, make_fabric
from midway_hub.training.engine.protocol import StepOutput
from midway_hub.training.engine.random_state import RandomState, seed_all
from midway_hub.training.engine.resources import NotEnoughMemoryError
from midway_hub.training.engine.run_log import CollapseMonitor
from midway_hub.training.engine.settings import EngineSettings
from midway_hub.training.engine.step import Averages, Guard, OptimizerStep, Step


@pytest.fixture
def job(tmp_path):
    return Job(str(tmp_path / "run"), steps=6, dropout=0.0, engine={"log_every": 1})


def elsewhere(job: Job, **changes) -> Job:
    return replace(job, run_directory=f"{job.run_directory}_too", **changes)


def assert_same_training(one: Job, other: Job) -> None:
    for name, value in one.weights().items():
        torch.testing.assert_close(other.weights()[name], value, rtol=1e-4, atol=1e-6)
    for a, b in zip(one.metrics(), other.metrics(), strict=True):
        assert b["loss"] == pytest.approx(a["loss"], rel=1e-5)
        assert b["grad_norm"] == pytest.approx(a["grad_norm"], rel=1e-4)


def test_accumulation_equals_large_batch(job):
    run(job)
    four = elsewhere(job, engine={**job.engine, "accumulate": 4})
    _, task = run(four)
    assert_same_training(job, four)
    assert task.calls == ["schedule", "after_update"] * job.steps


@pytest.mark.whole
@pytest.mark.parametrize("alike", [True, False])
def test_ranks_share_seed_on_request(job, alike):
    """Dropout uses torch's RNG, whose state is saved in the checkpoint for every rank."""
    two = replace(job, dropout=0.2, alike=alike)
    assert Started(two, 2).wait() == [0, 0]
    states = [safetensors.torch.load_file(two.last_checkpoint / f"rank_{rank}.safetensors") for rank in (0, 1)]
    for name in ("random.torch", "random.numpy", "random.python"):
        assert torch.equal(states[0][name], states[1][name]) is alike, name


@pytest.mark.whole
@pytest.mark.parametrize("accumulate", [1, 2])
def test_two_processes_equal_one(job, accumulate):
    run(job)
    two = elsewhere(job, engine={**job.engine, "accumulate": accumulate})
    assert Started(two, 2).wait() == [0, 0]
    assert_same_training(job, two)


def test_ddp_reduces_after_last_pass(job, monkeypatch):
    held_back = []

    def no_backward_sync(fabric, module, enabled):
        held_back.append(enabled)
        return contextlib.nullcontext()

    monkeypatch.setattr("lightning_fabric.Fabric.no_backward_sync", no_backward_sync)
    run(replace(job, steps=2, engine={"accumulate": 4}))
    assert held_back == 2 * [True, True, True, False]


@pytest.mark.parametrize("independent", [False, True])
def test_divisible_step_averages_gradients_itself(job, monkeypatch, independent):
    calls = []
    monkeypatch.setattr("lightning_fabric.Fabric.world_size", 2)
    monkeypatch.setattr(torch.distributed, "all_reduce", lambda *_: None)
    monkeypatch.setattr(one_step, "average_gradients", calls.append)
    tiny = TinyRun(job)
    tiny.trainable = TinyTask(replace(job, independent=independent))
    tiny.batches = TinyBatches(job, rank=0, size=2, accumulate=1)
    stepper = OptimizerStep(tiny)
    stepper.wrap(False)
    stepper.take(0, Feed(tiny.batches, 0, 1), stop=False, save=False, read=False)
    assert len(calls) == independent


def test_loss_scale_leaves_gradients_unchanged(job):
    run(replace(job, steps=1))
    scaled = elsewhere(job, steps=1, engine={"precision": "fp16"})
    run(scaled)
    assert scaled.metrics()[0]["grad_norm"] == pytest.approx(job.metrics()[0]["grad_norm"], rel=0.01)


def test_skipped_step_restores_buffers(job, monkeypatch):
    forward = Net.forward
    monkeypatch.setattr(Net, "forward", lambda self, batch: (self.centre.add_(1), forward(self, batch))[1])
    job = replace(job, steps=1, nan_steps=(0,))
    run(job)
    assert not job.weights()["centre"].any()


def samples_per_pass(job):
    return json.loads((job.last_checkpoint / "engine.json").read_text()).get("samples_per_pass")


def test_out_of_memory_repeats_step(job):
    run(job)
    small = elsewhere(job, independent=True, small_card=3)
    _, task = run(small)
    assert_same_training(job, small)
    assert (task.calls.count("after_rejection"), samples_per_pass(small)) == (2, 2)


@pytest.mark.whole
def test_one_rank_out_of_memory(job):
    run(job)
    small = elsewhere(job, independent=True, small_card=2)
    assert Started(small, 2).wait() == [0, 0]
    assert_same_training(job, small)
    assert samples_per_pass(small) == 2


@pytest.mark.parametrize(("changes", "advice"), [({}, "engine.accumulate"), ({"independent": True}, "smaller network")])
def test_indivisible_pass_out_of_memory(job, changes, advice):
    with pytest.raises(NotEnoughMemoryError, match=advice):
        run(replace(job, small_card=-1, **changes))


def test_step_matches_manual_adamw(job):
    job = replace(job, steps=1)
    task = TinyTask(job)
    _, trained = run(job)
    net = task.network.double()
    x = torch.randn(8, 6, generator=torch.Generator().manual_seed(1000)).double()
    target = net.teacher(x)
    loss = (net.student(x) - target).square().mean() + (net.student(x) - x[:, :4].sin()).square().mean()
    loss.backward()
    for name, parameter in net.student.named_parameters():
        gradient = parameter.grad * min(1.0, 1.0 / (parameter.grad.norm() + 1e-6))
        stepped = parameter.detach() * (1 - 0.01 * 0.1) - 0.01 * gradient / (gradient.abs() + 1e-8)
        torch.testing.assert_close(trained.network.student.get_parameter(name).double(), stepped, rtol=1e-4, atol=1e-6)
    assert job.metrics()[0]["loss"] == pytest.approx(loss.item(), rel=1e-5)


class _Reads(TorchDispatchMode):
    """Counts the operations that wait for the device."""

    def __init__(self) -> None:
        super().__init__()
        self.found: list[str] = []

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        if func.overloadpacket in (torch.ops.aten._local_scalar_dense, torch.ops.aten.nonzero, torch.ops.aten.equal):
            self.found.append(str(func))
        return func(*args, **(kwargs or {}))


def watch_steps(monkeypatch, context) -> None:
    """Take every step but the first, which sets things up, inside a context."""
    take = OptimizerStep.take

    def watched(self, step, *args, **kwargs):
        with context() if step else contextlib.nullcontext():
            return take(self, step, *args, **kwargs)

    monkeypatch.setattr(OptimizerStep, "take", watched)


@pytest.mark.parametrize("log_every", [1, 100])
def test_step_synchronizes_once(job, monkeypatch, log_every):
    reads, mode, wait = [], _Reads(), Download.wait
    monkeypatch.setattr(Download, "wait", lambda self: reads.append(self) or wait(self))
    # AdamW reads its step count, which lies on the CPU, with item(); SGD does not.
    monkeypatch.setattr(
        TinyTask,
        "make_optimizer",
        lambda self: torch.optim.SGD([{"params": list(self.network.student.parameters())}], lr=0.01, momentum=0.9),
    )
    watch_steps(monkeypatch, lambda: mode)
    run(replace(job, engine={"log_every": log_every, "checkpoint_every_minutes": None}))
    assert len(reads) == job.steps
    assert mode.found == []


@contextlib.contextmanager
def _sync_is_an_error(mode: str = "error"):
    before = torch.cuda.get_sync_debug_mode()
    torch.cuda.set_sync_debug_mode(mode)
    try:
        yield
    finally:
        torch.cuda.set_sync_debug_mode(before)


@pytest.mark.gpu
@pytest.mark.parametrize("precision", ["fp32", "fp16"])
def test_step_synchronizes_once_on_gpu(job, monkeypatch, precision):
    wait = Download.wait

    def allowed(download):
        with _sync_is_an_error("default"):
            return wait(download)

    monkeypatch.setattr(Download, "wait", allowed)
    watch_steps(monkeypatch, _sync_is_an_error)
    outcome, _ = run(replace(job, engine={"accelerator": "cuda", "devices": 1, "precision": precision}))
    assert outcome.state == "finished"


@pytest.mark.parametrize("precision", ["fp32", "bf16", "fp16"])
def test_non_finite_step_is_skipped_and_saved(job, precision):
    job = replace(job, steps=1, nan_steps=(0,), engine={"precision": precision, "accumulate": 2})
    start = TinyTask(job).network.state_dict()
    _, task = run(job)
    assert task.calls == ["schedule", "after_rejection"]
    for name, value in job.weights().items():
        assert torch.equal(value, start[name]), name
    (incident,) = job.record()["incidents"]
    assert (incident["kind"], incident["step"]) == ("not finite", 1)
    assert {"fit", "loss", "grad_norm"} <= set(incident["ranks"][0]["not_finite"])
    folder = job.folder / "incidents/step_1"
    batch = safetensors.torch.load_file(folder / "rank_0_micro_1.safetensors")
    assert batch["x"].shape == (4, 6)
    assert batch["y"].isnan().all()
    RandomState.from_tensors(safetensors.torch.load_file(folder / "rank_0_random.safetensors")).restore()


@pytest.mark.whole
def test_nan_on_one_rank_skips_all(job):
    job = replace(job, steps=3, nan_steps=(1,), nan_rank=1)
    assert Started(job, 2).wait() == [0, 0]
    (incident,) = job.record()["incidents"]
    assert "loss" not in incident["ranks"][0]["not_finite"]
    assert "loss" in incident["ranks"][1]["not_finite"]
    assert job.names("incidents/step_2") == {"rank_1_random.safetensors", "rank_1_micro_0.safetensors"}
    assert all(torch.isfinite(value).all() for value in job.weights().values())
    assert [line["step"] for line in job.metrics()] == [1, 2, 3]
    assert all(math.isfinite(value) for line in job.metrics() for value in line.values())


def test_skipped_steps_are_not_averaged(job):
    run(replace(job, nan_steps=(2, 4), engine={"log_every": 1}))
    good = [line for line in job.metrics() if line["step"] not in (3, 5)]
    averaged = elsewhere(job, nan_steps=(2, 4), engine={"log_every": 6})
    run(averaged)
    (line,) = averaged.metrics()
    for name in ("loss", "grad_norm"):
        assert line[name] == pytest.approx(sum(each[name] for each in good) / 4, rel=1e-5)


def test_consecutive_bad_steps_stop_the_run(job, monkeypatch):
    monkeypatch.setattr("midway_hub.training.engine.loop.SAVED_INCIDENTS", 2)
    job = replace(job, nan_steps=(1, 2, 3), engine={"max_bad_steps": 3})
    with pytest.raises(RuntimeError, match=r"3 consecutive steps and 3 in total.*process 0: fit, grad_norm, loss"):
        run(job)
    assert job.record()["state"] == "failed"
    assert job.names("incidents") == {"step_2", "step_3"}


def test_total_bad_steps_stop_the_run(job):
    with pytest.raises(RuntimeError, match="1 consecutive steps and 2 in total"):
        run(replace(job, nan_steps=(1, 4), engine={"max_bad_total": 2}))


def test_loss_scale_overflow_is_tolerated(job, monkeypatch):
    monkeypatch.setattr("lightning_fabric.plugins.precision.amp.torch.amp.GradScaler", _TooLarge)
    job = replace(job, steps=12, engine={"precision": "fp16", "log_every": 1})
    _, task = run(job)
    assert task.calls.count("after_rejection") >= 3
    assert task.calls.count("after_update") >= 1
    assert job.record()["incidents"] == []
    engine = json.loads((job.folder / "checkpoints/step_12/engine.json").read_text())
    assert engine["scaler"]["scale"] == 2.0 ** (126 - 15 * task.calls.count("after_rejection"))


class _TooLarge(torch.amp.GradScaler):
    def __init__(self, **kwargs) -> None:
        super().__init__(**kwargs, init_scale=2.0**126, backoff_factor=2.0**-15)


def test_persistent_overflow_becomes_incident():
    watch = Guard(EngineSettings(max_bad_steps=2), scaled=True)
    overflow = Step(loss_finite=True, gradient_finite=False)
    assert [watch.is_incident(overflow) for _ in range(22)] == [False] * 20 + [True] * 2
    with pytest.raises(RuntimeError, match="2 consecutive steps"):
        watch.raise_if_diverged("")
    assert Guard(EngineSettings(), scaled=True).is_incident(Step(loss_finite=False, gradient_finite=False))


@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_autocast_keeps_inputs_and_weights_fp32(job, monkeypatch, precision):
    seen = {}

    def forward(self, batch):
        hidden = self.student[0](batch["x"])
        seen["input"], seen["hidden"], seen["weight"] = batch["x"].dtype, hidden.dtype, self.student[0].weight.dtype
        self.gathered.append(torch.zeros(4))
        return StepOutput({"fit": (self.student(batch["x"]) - batch["y"]).square().mean()})

    monkeypatch.setattr(Net, "forward", forward)
    run(replace(job, engine={"precision": precision}))
    sixteen = {"bf16": torch.bfloat16, "fp16": torch.float16}[precision]
    assert seen == {"input": torch.float32, "hidden": sixteen, "weight": torch.float32}


@pytest.mark.slow
def test_compiled_step_matches_eager(job):
    run(job)
    compiled = elsewhere(job, engine={**job.engine, "compile": True})
    run(compiled)
    assert_same_training(job, compiled)


class _Draws:
    name, every = "draws", 2

    def __call__(self, trainable):
        assert not trainable.network.training
        torch.rand(3), random.random(), np.random.rand()
        trainable.network.student[0].weight.sum().backward()
        return {"value": 0.5}


def test_probes_do_not_affect_training(job):
    job = replace(job, dropout=0.5)
    run(job)
    probed = elsewhere(job)
    _, task = run(probed, probes=[_Draws()])
    assert all(torch.allclose(value, probed.weights()[name], atol=1e-6) for name, value in job.weights().items())
    lines = [line for line in probed.metrics() if "draws/value" in line]
    assert [(line["step"], line["draws/value"]) for line in lines] == [(2, 0.5), (4, 0.5), (6, 0.5)]
    assert task.network.student.training
    assert not task.network.teacher.training


def test_failed_probe_does_not_stop_training(job):
    def broken(trainable):
        raise ValueError("no labels")

    broken.name, broken.every = "knn", 4
    assert run(job, probes=[broken])[0].state == "finished"
    (incident,) = job.record()["incidents"]
    assert incident["reason"] == "knn: ValueError: no labels"


def test_metrics_have_losses_rates_and_speed(job):
    run(replace(job, engine={"log_every": 4}))
    first, last = job.metrics()
    assert (first["step"], last["step"]) == (4, 6)
    assert first["loss"] == pytest.approx(first["match"] + first["fit"])
    assert last["lr"] == pytest.approx(0.01 / 6)
    assert (first["epoch"], last["epoch"]) == (0, 1)
    assert 0 <= first["data_wait"] <= 1
    assert first["pairs_per_second"] == pytest.approx(8 / first["seconds_per_step"])


def test_tensorboard_matches_metrics_file(job):
    event_accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    run(replace(job, engine={"log_every": 2, "tensorboard": True}))
    events = event_accumulator.EventAccumulator(str(job.folder / "tensorboard")).Reload()
    assert [event.step for event in events.Scalars("loss")] == [2, 4, 6]
    assert events.Scalars("loss")[-1].value == pytest.approx(job.metrics()[-1]["loss"])


def test_missing_wandb_fails_early(job, monkeypatch):
    monkeypatch.setitem(sys.modules, "wandb", None)
    with pytest.raises(ValueError, match=r"engine.wandb is set, but .* pip install '\.\[wandb\]'"):
        run(replace(job, engine={"wandb": "project"}))
    assert not job.folder.exists()


def test_wandb_uses_the_run_id(job, monkeypatch):
    class Wandb:
        calls, logged = [], []

        def init(self, **kwargs):
            self.calls.append(kwargs)
            return self

        def log(self, values, step):
            self.logged.append((step, values["loss"]))

        def finish(self): ...

    fake = Wandb()
    monkeypatch.setitem(sys.modules, "wandb", fake)
    run(replace(job, engine={"wandb": "project", "log_every": 3}))
    assert fake.calls[0]["id"] == job.record()["id"]
    assert [step for step, _ in fake.logged] == [3, 6]


def test_reserved_loss_name_is_rejected(job, monkeypatch):
    monkeypatch.setattr(Net, "forward", lambda self, batch: StepOutput({"loss": self.student(batch["x"]).mean()}))
    with pytest.raises(ValueError, match=r"other than \['grad_norm', 'loss'\]; got \['loss'\]"):
        run(job)


def test_exhausted_data_raises():
    class Short:
        def iterate(self, first, last):
            yield {}

    feed = Feed(Short(), 3, 9)
    feed.next()
    with pytest.raises(RuntimeError, match="micro-batch 4 of 9"):
        feed.next()


def test_feed_preserves_rng_state():
    class Drawing:
        def iterate(self, first, last):
            while True:
                yield torch.rand(1)

    before = torch.get_rng_state()
    Feed(Drawing(), 0, 2).next()
    assert torch.equal(torch.get_rng_state(), before)


def test_random_state_round_trip():
    draw = lambda: (random.gauss(0, 1), np.random.randn(3).tolist(), torch.rand(3).tolist())  # noqa: E731
    seed_all(5, 0)
    draw()
    stored = safetensors.torch.save(RandomState.capture().tensors())
    first = draw()
    RandomState.from_tensors(safetensors.torch.load(stored)).restore()
    assert draw() == first


@pytest.mark.parametrize(("alike", "expected"), [(1, [0, 1, 2, 3]), (2, [0, 1, 0, 1]), (8, [0, 0, 0, 0])])
def test_groups_of_ranks_share_seeds(job, monkeypatch, alike, expected):
    seeded = []
    monkeypatch.setattr(loop, "seed_all", lambda seed, rank: seeded.append(rank))
    monkeypatch.setattr(loop, "OptimizerStep", lambda run: SimpleNamespace(scaler=None))
    tiny = TinyRun(job)
    tiny.alike = alike
    for rank in range(4):
        loop._Loop(tiny, None, SimpleNamespace(rank=rank, size=4), steps_done=0)._load_random_state(None)
    assert seeded == expected


def test_ranks_get_different_seeds():
    seed_all(5, 0)
    first = torch.rand(1)
    seed_all(5, 1)
    assert torch.rand(1) != first


def test_averages_count_only_reporting_steps():
    averages = Averages(torch.device("cpu"))
    one, zero = torch.tensor(1.0), torch.tensor(0.0)
    averages.add({"a": torch.tensor(2.0), "b": torch.tensor(8.0)}, one)
    averages.add({"a": torch.tensor(4.0)}, one)
    averages.add({"a": torch.tensor(float("nan"))}, zero)
    kept = averages.state()
    assert averages.unpack(averages.packed(across_processes=False).tolist()) == {"a": 3.0, "b": 8.0}
    assert averages.unpack(averages.packed(across_processes=False).tolist()) == {}
    averages.load(kept)
    assert averages.unpack(averages.packed(across_processes=False).tolist()) == {"a": 3.0, "b": 8.0}


def test_collapse_warns_once_after_patience():
    watch = CollapseMonitor({"dino": (math.log(1024), "Lower the teacher's temperature.")}, patience=20)
    said = [watch.observe(step, {"dino": 6.93}) for step in range(0, 60, 10)]
    assert [bool(warning) for warning in said] == [False, False, True, False, False, False]
    assert "its value at collapse is 6.931" in said[2]["dino"]
    assert "Lower the teacher's temperature." in said[2]["dino"]
    watch = CollapseMonitor({"dino": (5.0, "")}, patience=20)  # one that leaves that value is not warned of
    assert not any(watch.observe(step, {"dino": 5.0 if step % 30 else 4.0}) for step in range(0, 90, 10))


def test_collapse_is_recorded_as_incident(job, monkeypatch):
    monkeypatch.setattr(
        Net, "forward", lambda self, batch: StepOutput({"dino": self.student(batch["x"]).mean() * 0 + 5})
    )
    monkeypatch.setattr(TinyTask, "after_update", lambda self, step: None)
    monkeypatch.setattr(TinyTask, "collapse_values", lambda self: {"dino": (5.0, "Warm up.")})
    monkeypatch.setattr("midway_hub.training.engine.run_log.COLLAPSE_PATIENCE_STEPS", 3)
    run(replace(job, engine={"log_every": 1}))
    (incident,) = job.record()["incidents"]
    assert (incident["kind"], incident["loss"], incident["step"]) == ("collapse", "dino", 4)


def test_interrupt_records_signal_and_restores_handlers():
    before = signal.getsignal(signal.SIGUSR1)
    with Interrupt() as asked:
        assert asked.requested is None
        os.kill(os.getpid(), signal.SIGUSR1)
        assert asked.requested == "SIGUSR1"
    assert signal.getsignal(signal.SIGUSR1) == before


def test_loader_workers_ignore_signals():
    worker = os.fork()
    if not worker:
        start_worker(0)
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGUSR1):
            os.kill(os.getpid(), number)
        os._exit(7)
    assert os.waitstatus_to_exitcode(os.waitpid(worker, 0)[1]) == 7


@pytest.mark.parametrize(("flags", "chosen", "warned"), [("avx2", "fp32", True), ("avx2 avx512_bf16", "bf16", False)])
def test_auto_precision_follows_cpu_support(tmp_path, monkeypatch, caplog, flags, chosen, warned):
    (tmp_path / "cpuinfo").write_text(f"flags\t\t: {flags}\n")
    monkeypatch.setattr("midway_hub.models.running.precision.CPU_FACTS", tmp_path / "cpuinfo")
    assert choose_precision(EngineSettings(precision="auto"), "cpu") == chosen
    assert choose_precision(EngineSettings(precision="fp16"), "cpu") == "fp16"
    make_fabric(EngineSettings(accelerator="cpu", precision="auto"))
    assert not caplog.records
    make_fabric(EngineSettings(accelerator="cpu", precision="bf16"))
    assert ("no bfloat16 support" in caplog.text) == warned


def test_deterministic_enables_torch_flag(monkeypatch):
    monkeypatch.setenv("CUBLAS_WORKSPACE_CONFIG", "")
    try:
        make_fabric(EngineSettings(accelerator="cpu", deterministic=True))
        assert torch.are_deterministic_algorithms_enabled()
    finally:
        torch.use_deterministic_algorithms(False)


@pytest.mark.parametrize(
    ("field", "value"), [("accumulate", 0), ("precision", "fp8"), ("keep_last", 0), ("compile", "fast")]
)
def test_invalid_settings_are_rejected(field, value):
    with pytest.raises(ValueError, match=field):
        EngineSettings(**{field: value})
