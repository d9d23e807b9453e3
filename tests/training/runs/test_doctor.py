"""Tests of the cost forecast and its advice on given timings, and of the timed steps of a small run."""

import json
from dataclasses import replace

import pytest
from training_runs import SHALLOW, command

from midway_hub.training.data.rejections import TooManyRejectedError
from midway_hub.training.engine.resources import GIB, NotEnoughMemoryError, StepMemory
from midway_hub.training.engine.step import OptimizerStep
from midway_hub.training.runs import doctor
from midway_hub.training.runs.doctor import Cost, Forecast, Machine, examine_run
from midway_hub.training.runs.pretraining import Pretraining

# A GPU that takes a second for a step, whose data take a core a minute.
MEMORY = StepMemory(fixed=GIB, per_sample=GIB // 10, samples=100, divisible=True)
COST = Cost(loading=60.0, compute=1.0, memory=MEMORY, checkpoint=2 * GIB)
GPU = Machine(device="cuda", cores=8, memory=20 * GIB, free_disk=100 * GIB)
STARVED = Forecast(GPU, COST, steps=3600, samples=100, workers=4, checkpoints=3, reads_videos=True, alternatives={})
FED = replace(STARVED, cost=replace(COST, loading=0.5))
TINY = (
    *SHALLOW,
    "views={global_size: 32, local_size: 16, dense_size: 32}",
    "data.world={size: [32, 32], textures: {tiles: 4, tile_size: 64}}",
    "data.pairs_per_visit=2",
)


@pytest.mark.parametrize(
    ("device", "loading", "workers", "seconds"),
    [
        pytest.param("cuda", 60, 4, 15, id="starved"),
        pytest.param("cuda", 2, 4, 1, id="fed"),
        pytest.param("cuda", 60, 0, 61, id="without workers"),
        pytest.param("cuda", 60, 80, 7.5, id="more workers than cores"),
        pytest.param("cpu", 2, 4, 1.25, id="shared cores"),
    ],
)
def test_step_seconds(device, loading, workers, seconds):
    assert replace(GPU, device=device).step_seconds(replace(COST, loading=loading), workers) == seconds


def test_speedups_are_ranked():
    alternatives = {
        "engine.precision=bf16": replace(COST, compute=0.5),
        "data.augment=device": replace(COST, loading=6),
    }
    speedups = replace(STARVED, alternatives=alternatives).speedups()
    assert list(speedups.items()) == [("data.augment=device", 10), ("data.workers=7", pytest.approx(7 / 4))]


@pytest.mark.parametrize(
    ("augment", "precision", "suggested"),
    [("cpu", "fp32", {"data.augment=device": 2, "engine.precision=bf16": 4}), ("device", "bf16", {})],
)
def test_gpu_is_timed_with_the_fast_settings_that_it_lacks(tmp_path, monkeypatch, augment, precision, suggested):
    def time_steps(config, visits, seconds):
        factor = (2 if config.data.augment == "cpu" else 1) * (4 if config.engine.precision == "fp32" else 1)
        return replace(COST, loading=0, compute=factor)

    monkeypatch.setattr(doctor, "time_steps", time_steps)
    monkeypatch.setattr(doctor, "choose_accelerator", lambda engine: "cuda")
    monkeypatch.setattr(doctor, "device_memory", lambda device: GPU.memory)
    overrides = [f"data.augment={augment}", f"engine.precision={precision}", "engine.devices=1", "data.workers=1"]
    forecast = examine_run(Pretraining.load("smoke", overrides), run_dir=tmp_path, seconds=0, progress=lambda _: None)
    assert forecast.speedups() == suggested
    assert forecast.alternatives.keys() == suggested.keys()


def test_text_shows_the_bottleneck():
    text = STARVED.text()
    for said in ("93%", "15.0 h", "60.0", "11.0 GiB", "`pack`", "data.workers=7"):
        assert said in text


def test_no_advice_if_nothing_helps():
    assert not list(FED.advice())


def test_gpu_forecast_is_that_of_the_divided_step():
    text = replace(FED, machine=replace(GPU, memory=8 * GIB)).text()
    assert "for 50 pairs" in text
    assert "engine.accumulate" not in text


def test_oversized_batch_on_a_cpu_needs_accumulation():
    forecast = replace(FED, machine=replace(GPU, device="cpu", memory=8 * GIB), reads_videos=False)
    (advice,) = forecast.advice()
    assert "50 of the 100" in advice
    assert "engine.accumulate" in advice


def test_oversized_model_is_reported():
    with pytest.raises(NotEnoughMemoryError, match="smaller network"):
        replace(FED, machine=replace(GPU, memory=GIB)).text()


def test_insufficient_disk_is_reported():
    (advice,) = replace(FED, machine=replace(GPU, free_disk=5 * GIB)).advice()
    assert "engine.keep_last" in advice


@pytest.mark.whole
@pytest.mark.parametrize(("quick", "timed"), [(0, {2}), (1e9, {2, 4})])
def test_real_steps_are_timed(tmp_path, monkeypatch, quick, timed):
    visits = set()
    take = OptimizerStep.take

    def recording(self, *arguments, **options):
        step = take(self, *arguments, **options)
        visits.add(len(step.micro_batches[0]["clips"]) // 2)
        return step

    monkeypatch.setattr(OptimizerStep, "take", recording)
    monkeypatch.setattr(doctor, "QUICK_STEP", quick)
    config = Pretraining.load("smoke", [*TINY, "data.visits_per_step=8", "engine.devices=2"])
    forecast = examine_run(config, run_dir=tmp_path / "not" / "there", seconds=0, progress=lambda _: None)
    assert visits == timed
    assert (forecast.samples, forecast.cost.memory.samples) == (16, 8)
    assert min(forecast.cost.loading, forecast.cost.compute, forecast.cost.memory.per_sample) > 0
    assert not list(tmp_path.iterdir())


@pytest.mark.whole
def test_checkpoint_size_is_that_of_the_run(tmp_path):
    arguments = ("smoke", *TINY, "steps=1", "data.visits_per_step=1", "data.workers=0", "probes.every_steps=0")
    code, out, err = command("doctor", *arguments, "--seconds", 0, "--json")
    assert code == 0, err
    assert command("pretrain", *arguments, "-o", tmp_path)[0] == 0
    written = sum(file.stat().st_size for file in (tmp_path / "checkpoints" / "step_1").iterdir())
    assert json.loads(out)["cost"]["checkpoint"] == pytest.approx(written, rel=0.1)


def test_unreadable_data_are_named(tmp_path):
    (tmp_path / "broken.mp4").write_bytes(b"no video")
    config = Pretraining.load("smoke", [*TINY, "data.source=videos", f"data.path={tmp_path}"])
    with pytest.raises(TooManyRejectedError, match=r"broken\.mp4"):
        examine_run(config, run_dir=tmp_path, seconds=0, progress=lambda _: None)
