"""Inference, commands and training on a simulated CUDA device, which also notes what MPS refuses."""

import json

import gpu_scenarios
import pytest
import torch
from processes import run_python

pytestmark = pytest.mark.whole

FLOAT64 = "MPS framework doesn't support float64"
ASKS_FOR_MPS = ("step paper", "step paper, augmented on the device", "numerics")
"""Loss scaling and resizing on the device use float64 unless it is called "mps", which the simulated one is not."""
SYNCHRONISATIONS = {"cmp": 2, "poodle": 2}
"""Per step, where there is more than one: these methods read the flow on the host to draw guides and sub-crops."""
NONDETERMINISTIC = ("grid_sampler_2d_backward", "adaptive_avg_pool2d_backward", "_aa_backward")
"""CUDA kernels without a deterministic form."""


@pytest.fixture(scope="module")
def results(shared, tmp_path_factory):
    if not (shared / "tools" / "pretend_gpu.py").is_file():
        pytest.skip("the simulated device is not in the shared material")
    if torch.version.cuda is None or torch.cuda.is_available() or not torch.__version__.startswith("2.14."):
        pytest.skip("the simulated device needs a CUDA build of torch 2.14 and no real GPU")
    work = tmp_path_factory.mktemp("simulated")
    process = run_python(gpu_scenarios.__file__, shared / "tools", work)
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


def test_only_the_documented_methods_use_nondeterministic_kernels(results):
    found = {
        name
        for name in gpu_scenarios.STEPS
        if any(
            kernel in operation for kernel in NONDETERMINISTIC for operation in results[f"step {name}"]["operations"]
        )
    }
    assert found == {"flowe", "poodle", "unsupervised flow"}
