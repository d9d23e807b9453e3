"""Fixtures shared by all tests."""

import math
import os
import signal
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path

import processes
import pytest
import torch
from huggingface_hub import constants
from locations import REAL_DATA
from tiny_networks import make_deep_net, make_minimal_net, make_tiny_net

from midway_hub._utils.telemetry import disable_telemetry
from midway_hub.inference.core.collecting import total_memory

pytest_plugins = ["hub_fixtures", "matrix", "slurm", "speedups"]

disable_telemetry()  # tests import ONNX Runtime and OpenVINO themselves
os.environ["MIDWAY_HUB_ORGANISATION"] = ""  # whatever `make configure` has set
os.environ["CI"] = "true"  # which older releases of OpenVINO read instead

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # So shells start what runs in the background, and the processes that tests interrupt would inherit it.
    signal.signal(signal.SIGINT, signal.default_int_handler)


WORKER_MEMORY = 5 * 2**30  # bytes for one process of pytest, with those that its tests start


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_auto_num_workers() -> int:
    """Make `-n auto` use one process per core, as far as the memory and the limits of a container allow."""
    cores = os.process_cpu_count() or 1
    with suppress(OSError, ValueError):  # no container, or "max"
        quota, period = map(int, Path("/sys/fs/cgroup/cpu.max").read_text(encoding="ascii").split())
        cores = min(cores, math.ceil(quota / period))
    return max(1, min(cores, round(total_memory() / WORKER_MEMORY)))


def pytest_runtest_setup(item) -> None:
    if item.get_closest_marker("gpu") and not torch.cuda.is_available():
        pytest.skip("needs a CUDA device")
    if item.get_closest_marker("posix") and os.name != "posix":
        pytest.skip("needs POSIX")


def pytest_terminal_summary(terminalreporter) -> None:
    """Count the skipped tests by reason; `-rs` lists them by line."""
    reasons = Counter(
        report.longrepr[2].removeprefix("Skipped: ") for report in terminalreporter.stats.get("skipped", ())
    )
    for reason, count in reasons.most_common():
        terminalreporter.write_line(f"{count:4} skipped: {reason}")


@pytest.fixture(scope="session")
def real_data() -> Callable[[str], Path]:
    """A function that returns a path in the folder of real data, and skips the test if it does not exist."""

    def find(name: str = "") -> Path:
        if not (REAL_DATA / name).exists():
            pytest.skip(f"needs MIDWAY_HUB_TEST_DATA/{name}")
        return REAL_DATA / name

    return find


@pytest.fixture(scope="session")
def sample_videos(real_data) -> Path:
    """Real videos of several codecs, some of them broken on purpose."""
    return real_data("videos")


@pytest.fixture(scope="session", autouse=True)
def _temporary_assets_cache(tmp_path_factory) -> None:
    """Keep the tests' records out of the user's cache, where a later run would find them. Downloads are shared."""
    os.environ["HF_ASSETS_CACHE"] = constants.HF_ASSETS_CACHE = str(tmp_path_factory.mktemp("assets"))


@pytest.fixture(autouse=True)
def _isolated() -> Iterator[None]:
    """Seed torch before a test, and kill the processes that it leaves: pytest would wait for them at its end."""
    # Without a GPU, `torch.manual_seed` records the whole call stack for later: milliseconds, thousands of times.
    (torch.manual_seed if torch.cuda.is_available() else torch.default_generator.manual_seed)(0)
    yield
    while processes.RUNNING:
        processes.RUNNING.pop().kill()


@pytest.fixture
def threads():
    """Give torch two threads, and yield a function that sets another number."""
    set_threads = torch.set_num_threads  # a test may patch it
    before = torch.get_num_threads()
    set_threads(2)
    yield set_threads
    set_threads(before)
    assert [thread for thread in threading.enumerate() if thread.name == "worker"] == []


@pytest.fixture
def tiny_net():
    """A random network small enough for any test, with a student and a teacher that differ."""
    return make_tiny_net()


@pytest.fixture
def minimal_net():
    return make_minimal_net()


@pytest.fixture
def deep_net():
    return make_deep_net()


@pytest.fixture
def cached_sam():
    """Skip the test unless SAM 2.1 has been downloaded."""
    from midway_hub.tracking.objects.prompts import sam_folder

    try:
        sam_folder(offline=True)
    except OSError:
        pytest.skip("SAM 2.1 is not cached; run `midway-hub propagate` with --box once")
