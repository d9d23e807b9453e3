"""The tasks on a real GPU, in the situations that the simulated one cannot show."""

import copy
import gc
from functools import cache

import pytest
import torch
import torch.distributed as dist
from device_tasks import TASKS, distance, panning_clip, run_task, tolerance
from torch import nn

from midway_hub.training.engine.batch_norm import synchronise_batch_norm
from midway_hub.training.engine.numerics import preserved_matmul_precision

pytestmark = pytest.mark.gpu
MIB = 2**20


@cache
def on_gpu(name):
    return run_task(name, "cuda")


def assert_same(name, result):
    assert distance(name, result, on_gpu(name)) <= tolerance(name)


def allocated():
    gc.collect()
    return torch.cuda.memory_allocated()


@pytest.mark.parametrize("name", TASKS)
def test_task_equals_the_cpu(name):
    assert_same(name, run_task(name, "cpu"))


@pytest.mark.parametrize("options", [{"dtype": "float16"}, {"dtype": "bfloat16"}, {"batch": 1}], ids=str)
@pytest.mark.parametrize("name", TASKS)
def test_option_keeps_the_result(name, options):
    assert_same(name, run_task(name, "cuda", **options))


@pytest.mark.parametrize("name", TASKS)
def test_callers_precision_keeps_the_result(name):
    with preserved_matmul_precision(), torch.autocast("cuda", torch.bfloat16):
        torch.set_float32_matmul_precision("high")
        result = run_task(name, "cuda")
    assert_same(name, result)


@pytest.mark.parametrize("name", ["flow", "embed", "track", "propagate", "segment_motion"])
def test_frames_from_the_callers_stream(name):
    source = torch.from_numpy(panning_clip()).cuda().permute(0, 3, 1, 2)
    frames, busy = torch.zeros_like(source), torch.ones(8192, 8192, device="cuda")
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        for _ in range(8):
            busy @ busy
        frames.copy_(source)
        result = run_task(name, "cuda", frames)
    assert_same(name, result)


@pytest.mark.parametrize("name", TASKS)
def test_task_frees_its_memory(name):
    on_gpu(name)
    before = allocated()
    for _ in range(3):
        run_task(name, "cuda")
    assert allocated() - before < 20 * MIB


@pytest.mark.parametrize("name", ["flow", "segment", "motion", "track"])
def test_batches_shrink_on_a_small_gpu(name):
    on_gpu(name)
    before = allocated()
    torch.cuda.reset_peak_memory_stats()
    run_task(name, "cuda", batch=1)
    needed = torch.cuda.max_memory_allocated() - before

    torch.cuda.empty_cache()
    limit = torch.cuda.memory_reserved() + 2 * needed + 64 * MIB
    torch.cuda.set_per_process_memory_fraction(limit / torch.cuda.get_device_properties(0).total_memory)
    try:
        result = run_task(name, "cuda")
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)
    assert_same(name, result)


def _train_half_a_batch(rank, meeting):
    dist.init_process_group("gloo", meeting.as_uri(), world_size=2, rank=rank)  # NCCL needs a GPU for each
    torch.manual_seed(0)
    whole = nn.Sequential(nn.Conv2d(3, 8, 3), nn.BatchNorm2d(8), nn.Tanh()).to("cuda", torch.float64)
    half, batch = copy.deepcopy(whole), torch.randn(4, 3, 16, 16).to("cuda", torch.float64)
    synchronise_batch_norm(half, torch.device("cuda"))
    wrapped = nn.parallel.DistributedDataParallel(half)
    wrapped(batch.chunk(2)[rank]).square().mean().backward()
    whole(batch).square().mean().backward()
    result, expected = ([net[1].running_var, *(each.grad for each in net.parameters())] for net in (half, whole))
    torch.testing.assert_close(result, expected)
    dist.destroy_process_group()


def test_batch_norm_of_two_processes_equals_one(tmp_path):
    torch.multiprocessing.spawn(_train_half_a_batch, (tmp_path / "meeting",), nprocs=2)
