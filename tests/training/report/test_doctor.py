"""Tests of the cost forecast and its advice on given timings, and of the measurements on small inputs."""

import time
from dataclasses import asdict, replace

import numpy as np
import pytest
import torch
from tiny_networks import TINY

from midway_hub.training.data.clip import Clip, SampleError
from midway_hub.training.data.packs.forecast import usable_cores
from midway_hub.training.data.views import ViewSettings
from midway_hub.training.engine.protocol import RunLength
from midway_hub.training.methods import make_method
from midway_hub.training.report.doctor import (
    Measured,
    NothingToMeasureError,
    RunPlan,
    describe_machine,
    diagnose,
    examine,
    forecast,
    measure_batched_augmentation,
    measure_packed_reading,
    measure_readers,
    measure_reading,
    measure_step,
    summarise,
    views_of,
)

GIB = 2**30
# A GPU that takes 100 pairs in a second, and eight cores that read two a second each.
STARVED = Measured(reading=0.5, augmenting=0.1, step=0.01, cores=8)
PLAN = RunPlan(steps=3600, pairs=100, workers=4)
SMALL = ViewSettings(global_size=32, local_size=16, local_count=1, dense_size=32)


def needs(*groups):
    asked = SMALL.needs()
    kept = {name: crops for name, crops in asked.crops.items() if name in {*groups, "initial"}}
    return replace(asked, crops=kept)


class Pairs:
    """A source of noise; items in `broken` cannot be read, every visit takes `seconds`."""

    def __init__(self, items=3, *, broken=(), seconds=0.0):
        self.items, self.broken, self.seconds = items, broken, seconds

    def __len__(self):
        return self.items

    def clips(self, index, count, generator):
        if index in self.broken:
            raise SampleError(f"{index}.mov", "moov atom not found")
        time.sleep(self.seconds)
        frames = generator.integers(0, 256, (2, 48, 64, 3), dtype=np.uint8)
        return [Clip.of_pair(frames[0], frames[1], f"{index}.mov", (0, 15), 0.5)] * count

    def fingerprint(self):
        return {}


def tiny_method():
    torch.manual_seed(0)
    run_length = RunLength(steps=100, steps_per_epoch=10, batch_size=2, visits_per_step=2)
    settings = {"warmup_epochs": 1, "head": {"prototypes": 16, "hidden": 8, "bottleneck": 8}}
    return make_method("midway", settings, {**TINY, "depth": 3, "levels": [1, 0], "image_size": 32}, run_length)


# -- the forecast ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("measured", "plan", "wanted"),
    [
        pytest.param(
            {},
            {},
            {"data": 100 * 0.6 / 4, "compute": 1.0, "step": 15.0, "wait": 14 / 15, "hours": 15.0},
            id="a starved device waits for what its workers cannot read",
        ),
        pytest.param(
            {"reading": 0.001, "augmenting": 0.001, "step": 0.1},
            {},
            {"wait": 0, "step": 10.0},
            id="a device that is slower than its workers does not wait",
        ),
        pytest.param(
            {}, {"workers": 0}, {"step": 100 * 0.6 + 1}, id="without workers, reading and training take turns"
        ),
        pytest.param({}, {"workers": 80}, {"data": 100 * 0.6 / 8}, id="workers beyond the cores add nothing"),
        pytest.param(
            {},
            {"processes": 4, "workers": 2},
            {"data": 25 * 0.6 / 2, "compute": 0.25},
            id="processes share pairs and cores",
        ),
        pytest.param(
            {"reading": 0.1, "augmenting": 0.0, "step": 0.1, "cores": 2},
            {"pairs": 10, "workers": 2, "shares_cores": True},
            {"step": 1.5},  # 1 s of reading and 2 s of training on 2 cores
            id="a step on the CPU shares its cores with the workers",
        ),
        pytest.param(
            {"reading": 0.1, "augmenting": 0.3, "augmenting_on_device": 0.002},
            {"augment": "device"},
            {"data": 100 * 0.1 / 4, "compute": 100 * 0.012},
            id="augmenting on the device moves its time there",
        ),
        pytest.param(
            {"memory_fixed": 3 * GIB, "memory_per_pair": GIB // 4, "checkpoint": 2 * GIB},
            {"processes": 2, "accumulate": 5, "checkpoints": 3},
            {"memory": 3 * GIB + 10 * GIB // 4, "disk": 6 * GIB},
            id="memory counts the micro-batch, and disk the checkpoints",
        ),
    ],
)
def test_forecast(measured, plan, wanted):
    found = asdict(forecast(replace(STARVED, **measured), replace(PLAN, **plan)))
    assert {name: found[name] for name in wanted} == pytest.approx(wanted)


# -- the advice --------------------------------------------------------------------------------------------------------


def test_slow_decoding_suggests_packing():
    measured = Measured(reading=0.5, augmenting=0.01, step=0.01, step_bf16=0.005, reading_packed=0.01, cores=8)
    found = diagnose(measured, PLAN)
    assert [change.what for change in found.changes] == ["pack the videos", "7 workers"]
    assert found.changes[0].how == "`pack`, then data.source=pack"
    assert found.changes[0].factor == pytest.approx(12.75)  # 51 s / 4 workers, against 1 s of computing
    assert found.problems == ()


def test_slow_device_suggests_bfloat16():
    measured = Measured(reading=0.001, augmenting=0.001, step=0.1, step_bf16=0.04, reading_packed=0.0005, cores=8)
    found = diagnose(measured, PLAN)
    assert [change.what for change in found.changes] == ["bfloat16"]
    assert found.changes[0].factor == pytest.approx(2.5)


def test_slow_augmentation_suggests_the_device():
    measured = Measured(reading=0.01, augmenting=0.5, augmenting_on_device=0.001, step=0.01, cores=8)
    found = diagnose(measured, PLAN)
    assert found.changes[0].how == "data.augment=device"


def test_changes_together_beat_each_alone():
    measured = Measured(
        reading=0.5, augmenting=0.5, augmenting_on_device=0.001, step=0.01, reading_packed=0.01, cores=8
    )
    found = diagnose(measured, PLAN)
    assert len(found.changes) == 3
    assert found.together.hours < min(change.forecast.hours for change in found.changes)


def test_no_advice_if_nothing_helps():
    found = diagnose(Measured(reading=0.001, augmenting=0.001, step=0.1, cores=8), PLAN)
    assert found.changes == ()
    assert "None of the changes tested" in summarise(found, STARVED, PLAN)


def test_applied_changes_are_not_suggested():
    measured = Measured(
        reading=0.5, augmenting=0.5, augmenting_on_device=0.1, step=1.0, step_bf16=0.1, reading_packed=0.1, cores=8
    )
    plan = RunPlan(steps=10, pairs=10, workers=7, augment="device", packed=True, precision="bf16")
    assert diagnose(measured, plan).changes == ()


def test_oversized_batch_suggests_accumulation():
    measured = Measured(reading=0.1, augmenting=0.1, step=0.1, memory_fixed=GIB, memory_per_pair=GIB, memory=20 * GIB)
    (problem,) = diagnose(measured, RunPlan(steps=1, pairs=100, processes=2)).problems
    assert "50 pairs needs 51.00 GiB, but only 20.00 GiB is available (17 pairs fit)" in problem
    assert "engine.accumulate=3" in problem
    assert not diagnose(measured, RunPlan(steps=1, pairs=100, processes=2, accumulate=3)).problems


def test_oversized_model_is_reported():
    measured = Measured(
        reading=0.1, augmenting=0.1, step=0.1, memory_fixed=9 * GIB, memory_per_pair=GIB, memory=9 * GIB
    )
    (problem,) = diagnose(measured, PLAN).problems
    assert "smaller model" in problem


def test_insufficient_disk_is_reported():
    measured = Measured(reading=0.1, augmenting=0.1, step=0.1, checkpoint=2 * GIB, free_disk=5 * GIB)
    (problem,) = diagnose(measured, PLAN).problems
    assert "3 checkpoints need 6.00 GiB, but only 5.00 GiB is free" in problem


@pytest.mark.parametrize("changes", [{"reading": float("nan")}, {"augmenting": -1.0}, {"step": 0.0}])
def test_invalid_timings_are_rejected(changes):
    with pytest.raises(ValueError, match=r"non-negative time|above 0 s"):
        Measured(**{"reading": 1.0, "augmenting": 1.0, "step": 1.0, **changes})


def test_summary_shows_timings_problems_and_advice():
    measured = Measured(
        reading=0.5, augmenting=0.1, step=0.01, reading_packed=0.01, cores=8, checkpoint=GIB, free_disk=GIB
    )
    text = summarise(diagnose(measured, PLAN), measured, PLAN, readers={"pyav": 2.04, "decord": "not installed"})
    for said in ("500 ms per pair", "93%", "15.0 h", "2.04 pairs/s per core", "not installed", "Not enough disk"):
        assert said in text, said
    assert "Biggest gain: pack the videos (`pack`, then data.source=pack): 15.0 h -> 2.8 h." in text


# -- the measuring -----------------------------------------------------------------------------------------------------


def test_reading_time_matches_the_source():
    per_pair, pairs = measure_reading(Pairs(seconds=0.05), pairs_per_visit=5, seconds=0.12)
    assert 0.01 <= per_pair < 0.1
    assert len(pairs) == 5


def test_unreadable_items_are_skipped():
    _, pairs = measure_reading(Pairs(4, broken=(0, 1, 2)), pairs_per_visit=2, seconds=0.01)
    assert pairs[0].name == "3.mov"


def test_unreadable_data_raises_with_reason():
    with pytest.raises(NothingToMeasureError, match=r"3 items tried \(of 3\).*moov atom"):
        measure_reading(Pairs(3, broken=(0, 1, 2)), pairs_per_visit=2)


def test_empty_data_raises():
    with pytest.raises(NothingToMeasureError):
        measure_reading(Pairs(0), pairs_per_visit=2)


def test_readers_report_rate_or_error():
    def source(name):
        if name == "missing":
            raise ValueError("not installed")
        return Pairs(seconds=0.02 if name == "slow" else 0.002, broken=(0, 1, 2) if name == "wrong" else ())

    rates = measure_readers(source, ["slow", "fast", "wrong", "missing"], pairs_per_visit=1, seconds=0.05)
    assert rates["fast"] > 2 * rates["slow"]
    assert "moov atom" in rates["wrong"]
    assert rates["missing"] == "not installed"


def test_packed_reading_and_batched_augmentation_timings():
    _, pairs = measure_reading(Pairs(), pairs_per_visit=2, seconds=0.01)
    threads = torch.get_num_threads()
    assert 0 < measure_packed_reading(pairs, short_side=24, seconds=0.01) < 0.1
    assert 0 < measure_batched_augmentation(pairs, needs("dense"), torch.device("cpu"), batch=3, seconds=0.01) < 1
    assert torch.get_num_threads() == threads


def test_views_fill_batch_from_few_pairs():
    _, pairs = measure_reading(Pairs(), pairs_per_visit=2, seconds=0.01)
    made = views_of(pairs, needs("globals", "dense"), batch=5)
    assert {group: tuple(views.shape) for group, views in made.items()} == {
        "globals": (5, 4, 3, 32, 32),
        "dense": (5, 2, 3, 32, 32),
    }


def test_examine_measures_every_stage(tmp_path):
    plan = RunPlan(steps=10, pairs=2, workers=1, shares_cores=True)
    said = []
    found = examine(
        Pairs(),
        tiny_method,
        plan,
        needs=SMALL.needs(),
        pairs_per_visit=2,
        device=torch.device("cpu"),
        run_dir=tmp_path / "not" / "there",
        source_with_reader=lambda name: Pairs(),
        readers=["pyav"],
        can_pack=True,
        seconds=0.01,
        progress=said.append,
    )
    measured = found.measured
    assert min(measured.reading, measured.augmenting, measured.step, measured.reading_packed) > 0
    assert measured.step_bf16 is None  # not asked for, and no faster on a CPU
    assert found.batch == 2
    assert found.readers["pyav"] > 0
    assert said == ["reading", "video readers", "augmentation", "training step, fp32"]
    network = tiny_method().network
    held = 4 * sum(value.numel() for value in network.state_dict().values())
    trained = sum(parameter.numel() for parameter in network.parameters() if parameter.requires_grad)
    assert 0.9 < measured.checkpoint / (held + 8 * trained) < 1.1  # weights, and AdamW's two means
    assert summarise(diagnose(measured, plan), measured, plan, readers=found.readers)


def test_batch_is_halved_until_it_fits():
    fits = 3

    def views(count):
        if count > fits:
            raise torch.OutOfMemoryError("CUDA out of memory")
        return {"globals": zeros(count, 4, 32), "locals": zeros(count, 2, 16), "dense": zeros(count, 2, 32)}

    def zeros(count, each, side):
        return torch.zeros(count, each, 3, side, side, dtype=torch.uint8)

    cost = measure_step(tiny_method(), views, torch.device("cpu"), batch=10, steps=1)
    assert cost.batch == 2  # 10, 5, 2
    fits = 0
    with pytest.raises(RuntimeError, match="single frame pair"):
        measure_step(tiny_method(), views, torch.device("cpu"), batch=4, steps=1)


def test_describe_machine_reports_resources(tmp_path):
    machine = describe_machine(torch.device("cpu"), tmp_path / "not" / "there")
    assert machine.cores == usable_cores() >= 1
    assert machine.free_disk > 0
    assert machine.memory is None or machine.memory > 2**28
