"""Fixtures shared by all tests."""

import functools
import gc
import io
import os
import pickle
import re
import signal
from pathlib import Path

import pytest
import torch
import typer.testing

if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
    # So shells start what runs in the background, and the processes that tests interrupt would inherit it.
    signal.signal(signal.SIGINT, signal.default_int_handler)

TESTS = Path(__file__).resolve().parent
ROOT = TESTS.parent
MODULES = os.pathsep.join([str(TESTS), str(TESTS / "support")])
"""Where other processes find what tests share, for their PYTHONPATH."""
SHARED = ROOT.parent / "shared"


def pytest_configure() -> None:
    re._MAXCACHE = 8192  # transformers compiles a pattern per weight on loading, and tiny networks have more than 512
    typer.testing._get_command = functools.cache(typer.main.get_command)  # else all commands are built for every call
    gc.disable()  # imports and collection make millions of objects that stay; searching them took a tenth of the time


def pytest_collection_finish() -> None:
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()


@pytest.fixture(scope="session")
def shared() -> Path:
    """The folder of shared reference material; a clone without it skips the tests that read it."""
    if not SHARED.is_dir():
        pytest.skip("the shared reference material is not beside this clone")
    return SHARED


@pytest.fixture(scope="session")
def sample_videos(shared: Path) -> Path:
    """Real videos of several codecs, some of them broken on purpose."""
    return shared / "data" / "videos"


@pytest.fixture(autouse=True)
def _seeded() -> None:
    # Without a GPU, `torch.manual_seed` records the whole call stack for later: milliseconds, thousands of times.
    (torch.manual_seed if torch.cuda.is_available() else torch.default_generator.manual_seed)(0)


TINY = {
    "embed_dim": 48,
    "depth": 4,
    "levels": (2, 1, 0),
    "num_heads": 4,
    "motion_dim": 24,
    "midway_depth": 1,
    "midway_heads": 3,
    "backward_heads": 4,
    "predictor_depth": 2,
    "predictor_heads": 4,
    "image_size": 64,
}
DEEP = {"depth": 12, "levels": (8, 5, 2)}
"""The paper's blocks, for tests of layers and levels. Making, saving and loading take longer with them."""


@pytest.fixture
def tiny_net():
    """A random network small enough for any test, with a student and a teacher that differ."""
    return make_tiny_net()


@pytest.fixture
def deep_net():
    return make_deep_net()


def make_deep_net(**changes):
    return make_tiny_net(**DEEP | changes)


def make_tiny_net(**changes):
    """Build a tiny network whose every weight is random, zero-initialised ones and EMA copies included."""
    net, generator = pickle.loads(_pickled_tiny_net(pickle.dumps(changes)))
    torch.set_rng_state(generator)
    return net


@functools.lru_cache(maxsize=32)
def _pickled_tiny_net(changes: bytes) -> bytes:
    from midway_hub import MidwayConfig, MidwayNetwork

    torch.manual_seed(0)
    net = MidwayNetwork(MidwayConfig(**TINY | pickle.loads(changes)))
    with torch.no_grad():
        for parameter in net.parameters():
            parameter.add_(0.05 * torch.randn_like(parameter))
    file = io.BytesIO()
    _TensorsAsArrays(file).dump((net.eval(), torch.get_rng_state()))
    return file.getvalue()


class _TensorsAsArrays(pickle.Pickler):
    """Torch's own pickles of many small tensors load as slowly as the network is built."""

    def reducer_override(self, value):
        return (torch.tensor, (value.numpy(),)) if type(value) is torch.Tensor else NotImplemented
