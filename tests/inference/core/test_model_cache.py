"""The networks of the top-level functions: loaded once, by what their names resolve to."""

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from hub_client import small_network

import midway_hub as mh
from midway_hub.hub import FallbackWarning, WeightsUnavailableError
from midway_hub.inference.core import model_cache as cache
from midway_hub.inference.core import models as loading
from midway_hub.registry import DEFAULT_CHECKPOINT, FLOW_MODEL


class Loader:
    """Stands in for `from_pretrained`, and records its calls."""

    def __init__(self):
        self.calls = []
        self.online = True

    def __call__(self, name, **options):
        self.calls.append((name, options.get("local_files_only", False)))
        if name == DEFAULT_CHECKPOINT and not self.online:
            raise WeightsUnavailableError("no connection")
        return small_network()


@pytest.fixture
def loader(monkeypatch):
    loader = Loader()
    monkeypatch.setattr(loading, "_networks", cache.ModelCache(2, loading._version))
    monkeypatch.setattr(mh.MidwayNetwork, "from_pretrained", loader)
    return loader


def network(name=None, **options):
    return loading.get_model(name, "cpu", **options)[0]


def test_threads_share_one_load(loader):
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(network, [None] * 4))) == len(loader.calls) == 1


def test_spellings_share_one_network(loader, tmp_path, monkeypatch):
    assert network() is network(fallback=FLOW_MODEL) is network("midway_dinov2_v3")
    assert network("midway_vits") is network("midway_vits_bdd100k")
    monkeypatch.chdir(tmp_path)
    Path("net").mkdir()
    assert network("net") is network("./net/") is network(tmp_path / "net")


def test_least_recent_is_dropped(loader):
    for name in ("a/a", "a/b", "a/a", "a/c", "a/a", "a/b"):
        network(name)
    assert [name for name, _ in loader.calls] == ["a/a", "a/b", "a/c", "a/b"]


def test_fallback_warns_until_download(loader):
    loader.online = False
    for _ in range(2):
        with pytest.warns(FallbackWarning, match=FLOW_MODEL) as caught:
            network(fallback=FLOW_MODEL)
        assert caught[0].filename == __file__
    assert loader.calls.count((FLOW_MODEL, False)) == 1

    loader.online = True
    _, name = loading.get_model(None, "cpu", fallback=FLOW_MODEL)
    assert (name, type(name)) == (DEFAULT_CHECKPOINT, str)


def test_timeout_is_not_repeated(loader, monkeypatch):
    monkeypatch.setattr(cache, "SLOW_FAILURE", -1.0)
    loader.online = False
    for _ in range(2):
        with pytest.warns(FallbackWarning):
            network(fallback=FLOW_MODEL)
    assert [local for name, local in loader.calls if name == DEFAULT_CHECKPOINT] == [False, True]


def test_folder_is_not_the_default(loader, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    small_network().save_pretrained("midway_dinov2_v3")
    assert network() is not network("midway_dinov2_v3")
    assert loading._networks.get(DEFAULT_CHECKPOINT, torch.device("cpu")) is network()
