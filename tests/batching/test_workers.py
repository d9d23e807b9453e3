"""Working on several frames at once."""

import subprocess
import sys
import threading
import time

import numpy as np
import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

import midway_hub as mh
from midway_hub.batching.workers import interruptible, map_on_host, parallel_map, with_workers
from midway_hub.media.inputs import open_clip
from midway_hub.registry import FLOW_MODEL


def counted(until, made, fail_at=None):
    """Count, noting what is made and in which thread."""
    for number in range(until):
        if number == fail_at:
            raise ValueError(f"frame {number} is damaged")
        made.append((number, threading.current_thread()))
        yield number


@pytest.fixture(scope="module")
def frames():
    with mh.open_video(mh.sample_clip()) as video:
        return video.get_frames(range(60, 70))[:, ::4, ::6].copy()


def mapped(function, items):
    clip = open_clip(np.zeros((8, 4, 4, 3), np.uint8))
    return with_workers(parallel_map(function, items), clip, torch.device("cpu"))


@pytest.mark.parametrize(("total", "workers"), [(1, 1), (2, 2), (6, 3), (8, 4)])
def test_workers_share_the_callers_threads(threads, total, workers):
    threads(total)
    together = threading.Barrier(workers, timeout=30)

    def work(number):
        if number < workers:
            together.wait()
        return number, torch.get_num_threads(), threading.get_ident()

    numbers, inside, idents, outside = zip(
        *((*result, torch.get_num_threads()) for result in mapped(work, range(20))), strict=True
    )
    assert numbers == tuple(range(20))
    assert set(inside) == {total // workers}
    assert len(set(idents)) == workers
    assert set(outside) == {total}


def test_host_work_has_workers_beside_a_gpu(threads, monkeypatch):
    threads(6)
    monkeypatch.setattr("os.process_cpu_count", lambda: 4)
    together = threading.Barrier(3, timeout=30)
    made = []

    def work(number):
        together.wait()
        return number, torch.get_num_threads()

    assert list(map_on_host(work, counted(6, made), torch.device("cuda"))) == [(number, 2) for number in range(6)]
    assert {thread for _, thread in made} == {threading.current_thread()}
    assert torch.get_num_threads() == 6


def test_errors_follow_earlier_results(threads):
    results = []
    with pytest.raises(ZeroDivisionError):
        results.extend(mapped(lambda number: 6 // (3 - number), range(9)))
    with pytest.raises(ValueError, match="frame 3"):
        results.extend(mapped(str, counted(9, [], fail_at=3)))
    assert results == [2, 3, 6, "0", "1", "2"]


def test_reading_ahead_is_bounded(threads):
    made = []
    for number in mapped(int, counted(50, made)):
        assert len(made) <= number + 5
    assert {thread for _, thread in made} == {threading.current_thread()}


def test_nested_maps(threads):
    assert list(mapped(lambda count: sum(parallel_map(abs, range(count))), range(6))) == [0, 0, 1, 3, 6, 10]


def test_ctrl_c_interrupts_a_worker(threads):
    caller = threading.current_thread()
    started = threading.Event()
    finished = []

    def work(number):
        if threading.current_thread() is caller:
            assert started.wait(30)
            raise KeyboardInterrupt
        with interruptible():
            started.set()
            for _ in range(2000):
                time.sleep(float(torch.tensor(0.01)))
        finished.append(number)

    with pytest.raises(KeyboardInterrupt):
        list(mapped(work, range(9)))
    assert finished == []
    assert torch.get_num_threads() == 2


def test_iterator_is_not_read_ahead(threads, frames):
    made = []
    next(mh.flow((frames[number] for number in counted(10, made)), stream=True))
    assert len(made) == 2


@pytest.mark.parametrize(
    ("task", "options"),
    [
        ("flow", {"bidirectional": True}),
        ("track", {"model": FLOW_MODEL, "features": "midway_pico", "size": 64, "query_frame": 2, "backward": True}),
        ("segment", {"model": "midway_pico", "keyframes": 3}),
        ("segment_motion", {"model": "midway_pico", "size": 64, "keyframes": 3}),
    ],
)
@pytest.mark.matrix(keep=1)
def test_results_do_not_depend_on_threads(threads, frames, task, options):
    with torch.inference_mode():  # which the other workers are not in
        shared = getattr(mh, task)(frames, **options)._arrays()
    threads(1)
    for name, alone in getattr(mh, task)(frames, **options)._arrays().items():
        assert np.isclose(shared[name], alone, atol=0.01).mean() > 0.995, name


@pytest.mark.whole
def test_flow_starts_without_transformers_and_exits_mid_stream():
    program = """
import sys, torch, midway_hub as mh
torch.set_num_threads(2)
results = mh.flow(mh.sample_clip(), stream=True)
next(results)
print([name for name in ("transformers", "timm", "torch._dynamo", "scipy", "huggingface_hub") if name in sys.modules])
"""
    run = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=120, check=True)
    assert run.stdout.strip() == "[]"
    assert "Traceback" not in run.stderr


@pytest.mark.parametrize("size", [None, 80])
def test_head_alone_equals_its_checkpoint(frames, size):
    alone = mh.flow(frames[:2], size=size)
    whole = mh.flow(frames[:2], size=size, model=FLOW_MODEL)
    np.testing.assert_allclose(alone.flow, whole.flow, atol=1e-4)
    assert (alone.model, alone.max_displacement) == (whole.model, whole.max_displacement)


@pytest.mark.parametrize("register", ["register_forward_hook", "register_forward_pre_hook"])
def test_hooks_see_the_current_frame(threads, frames, register):
    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    calls = []
    getattr(net.encoder().blocks[0], register)(lambda *_: calls.append(threading.get_ident()))
    counts = [len(calls) for _ in mh.segment(frames, model=net, size=32, stream=True)]
    assert counts == [*range(1, len(frames) + 1)]
    assert set(calls) == {threading.get_ident()}


def test_no_workers_for_a_compiled_network(threads, frames):
    net = mh.MidwayNetwork.from_pretrained("midway_pico")
    net.compile(backend="eager")
    steps = parallel_map(lambda _: torch.get_num_threads(), range(8))
    assert set(with_workers(steps, open_clip(frames), net.device, [net])) == {2}


@pytest.mark.parametrize(
    "mode", [lambda: FlopCounterMode(display=False), lambda: torch.device("cpu"), torch.autograd.profiler.profile]
)
def test_no_workers_in_torch_modes(threads, mode):
    with mode():
        assert set(mapped(lambda _: torch.get_num_threads(), range(8))) == {2}
