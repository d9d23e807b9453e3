"""Inference, commands and training on a simulated CUDA device, which also notes what MPS refuses."""

import json

import gpu_scenarios
import pretend_gpu
import pytest
from processes import run_python

pytestmark = [pytest.mark.whole, pytest.mark.skipif(not pretend_gpu.is_supported(), reason=pretend_gpu.REQUIREMENTS)]

FLOAT64 = "MPS framework doesn't support float64"
ASKS_FOR_MPS = (
    "step paper",
    "step paper, augmented on the device",
    "prefetching paper, augmented on the device",
    "numerics",
    "small card",
    "nano",
)
"""Loss scaling and resizing on the device use float64 unless it is called "mps", which the simulated one is not."""
SYNCHRONISATIONS = {"cmp": 2, "poodle": 2}
"""Per step, where there is more than one: these methods read the flow on the host to draw guides and sub-crops."""
NONDETERMINISTIC = ("grid_sampler_2d_backward", "adaptive_avg_pool2d_backward", "_aa_backward")
"""CUDA kernels without a deterministic form."""


@pytest.fixture(scope="module")
def results(tmp_path_factory):
    work = tmp_path_factory.mktemp("simulated")
    process = run_python(gpu_scenarios.__file__, work)
    assert process.returncode == 0, process.stderr[-3000:]
    return json.loads((work / "results.json").read_text())


@pytest.mark.parametrize("name", gpu_scenarios.SCENARIOS)
def test_it_runs_on_cuda_and_keeps_float64_off_the_device(results, name):
    result = results[name]
    assert result["error"] is None, result["error"]
    assert result["operations"], "nothing ran on the device"
    assert [fault for fault in result["refused"] if not (name in ASKS_FOR_MPS and FLOAT64 in fault)] == []


@pytest.mark.parametrize("name", gpu_scenarios.STEPS)
def test_a_step_synchronises_with_the_device_once(results, name):
    waits = results[f"step {name}"]["waits"]
    assert sum(waits.values()) == SYNCHRONISATIONS.get(name, 1), waits


@pytest.mark.parametrize("task", ["track", "propagate"])
def test_trackers_synchronise_once_per_frame(results, task):
    waits = results[f"waits of {task}"]["waits"]
    assert sum(waits.values()) <= 4 + 2, waits  # four frames, and two for the flow of their batch


@pytest.mark.parametrize(("name", "limit"), [("flow", 3), ("segment", 4), ("embed", 2), ("motion", 4)])
def test_a_task_waits_per_batch_and_not_per_frame(results, name, limit):
    waits = results[f"waits of {name}"]["waits"]
    assert 0 < sum(waits.values()) <= limit, waits


@pytest.mark.parametrize("name", gpu_scenarios.BATCHED_TASKS)
def test_device_has_work_while_a_task_waits(results, name):
    assert results[f"stalls of {name}"]["waits"] == {}


def test_only_the_documented_methods_use_nondeterministic_kernels(results):
    found = {
        name
        for name in gpu_scenarios.STEPS
        if any(
            kernel in operation for kernel in NONDETERMINISTIC for operation in results[f"step {name}"]["operations"]
        )
    }
    assert found == {"flowe", "poodle", "unsupervised flow"}


@pytest.mark.slow
def test_simulation_catches_planted_mistakes():
    process = run_python(pretend_gpu.__file__, "--self-test")
    assert process.returncode == 0, process.stderr
