"""A pytest plugin that saves work which no test is about."""

import contextlib
import ctypes
import functools
import gc
import os
import platform
import re
import sys
from collections.abc import Iterator
from types import SimpleNamespace

import pytest
import torch
import typer.testing
from locations import TESTS
from training_runs import with_small_golden_outputs, without_plots

from midway_hub._utils import plugins

M_TRIM_THRESHOLD = -1  # parameters of glibc's mallopt
M_MMAP_THRESHOLD = -3
HASHING_WEIGHTS = ("midway_hub.models.encoders.external", "midway_hub.models.storage.identity")


def pytest_configure() -> None:
    re._MAXCACHE = 8192  # transformers compiles a pattern per weight on loading, and tiny networks have more than 512
    typer.testing._get_command = functools.cache(typer.main.get_command)  # else all commands are built for every call
    plugins.entry_points = functools.cache(plugins.entry_points)  # else each run reads the metadata of all packages
    gc.disable()  # imports and collection make millions of objects that stay; searching them took a tenth of the time

    if torch.cuda.device_count() == 0:
        os.environ["CUDA_VISIBLE_DEVICES"] = ""  # else torch searches for the driver whenever it is asked for a GPU
    if platform.libc_ver()[0] == "glibc":  # reuse freed memory, instead of faulting new pages in for each large array
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**25)
        ctypes.CDLL(None).mallopt(M_TRIM_THRESHOLD, 2**29)


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(100_000, 20, 20)
    gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _survivors_are_frozen() -> None:
    """Keep what earlier modules imported and cached out of the collections that every data loader starts."""
    gc.collect()
    gc.freeze()


def pytest_sessionfinish() -> None:
    gc.collect()
    gc.freeze()  # pytest and Python would search the survivors several more times before they exit


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item):
    """Let tests not wait for the disk or hash weights twice, except the `slow` and the `portable` ones."""
    if item.get_closest_marker("slow") or item.get_closest_marker("portable"):  # Windows flushes differently
        return (yield)
    from fast_digests import CachedSha256  # the `portable` tests run without its dependency

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HF_DEACTIVATE_ASYNC_LOAD", "1")  # its threads cost a quarter of a tiny network's loading time
        patch.setattr(os, "fsync", os.fstat)  # which still refuses a closed file
        for module in filter(None, map(sys.modules.get, HASHING_WEIGHTS)):
            patch.setattr(module, "hashlib", SimpleNamespace(sha256=CachedSha256))
        return (yield)


@pytest.fixture(scope="module", autouse=True)
def _reports_without_plots(request) -> Iterator[None]:
    """Draw the plots of runs only in the tests of `report/`."""
    needs_plots = request.path.parent.name == "report" or "midway_hub.training" not in sys.modules
    with contextlib.nullcontext() if needs_plots else without_plots():
        yield


@pytest.fixture(scope="module", autouse=True)
def _exports_verified_on_small_frames(request) -> Iterator[None]:
    """Of the tests of training, let only those of `report/` verify exports at the real sizes."""
    is_small = request.path.is_relative_to(TESTS / "training") and request.path.parent.name != "report"
    with with_small_golden_outputs() if is_small else contextlib.nullcontext():
        yield
