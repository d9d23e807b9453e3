"""Weights come by plain HTTP from a Hub that offers them through Xet, and whose Xet service refuses."""

from pathlib import Path

import pytest
from hub_client import Cache, Client
from hub_files import TINY, WEIGHTS
from transformers import Dinov2Config, Dinov2Model


@pytest.fixture(scope="module")
def client(shared_hub, tmp_path_factory):
    client = Client(shared_hub.url, tmp_path_factory.mktemp("home"), HF_HUB_DISABLE_XET="0")
    yield client
    client.close()


@pytest.fixture(autouse=True)
def _blocked_xet(hub):
    hub.faults.xet = True
    yield
    assert [path for _, path, _ in hub.log if "xet" in path] == []


def test_checkpoint(hub, client, tmp_path):
    hub.put("org/tiny", TINY)
    cache = Cache(client, tmp_path)
    for downloads, options in ((1, {}), (1, {}), (2, {"force_download": True})):
        assert Path(cache.resolve("org/tiny", **options)["directory"], WEIGHTS).read_bytes() == TINY[WEIGHTS]
        assert hub.bodies(WEIGHTS) == downloads


def test_damaged_download_is_not_kept(hub, client, tmp_path):
    hub.put("org/tiny", TINY)
    hub.faults.cut[WEIGHTS] = 20
    cache = Cache(client, tmp_path)
    assert "CorruptWeightsError" in cache.refused("org/tiny").kinds
    assert list(tmp_path.rglob("*.incomplete")) == []

    hub.faults.cut.clear()
    assert Path(cache.resolve("org/tiny")["directory"], WEIGHTS).read_bytes() == TINY[WEIGHTS]


@pytest.mark.whole
@pytest.mark.parametrize("shard_size", ["1GB", 20_000])
def test_external_encoder(hub, client, tmp_path, shard_size):
    sizes = {"hidden_size": 12, "num_hidden_layers": 1, "num_attention_heads": 1, "patch_size": 14, "image_size": 28}
    Dinov2Model(Dinov2Config(**sizes)).save_pretrained(tmp_path / "dinov2", max_shard_size=shard_size)
    hub.put("org/dinov2", {path.name: path.read_bytes() for path in (tmp_path / "dinov2").iterdir()})
    client.call("load_encoder", "transformers:org/dinov2", cache_dir=str(tmp_path / "cache"))
    assert {hub.bodies(path.name) for path in (tmp_path / "dinov2").glob("*.safetensors")} == {1}
