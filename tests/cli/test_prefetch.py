"""`midway-hub download` accepts every name that --model takes, and fetches all that is needed offline."""

import pytest
import torch
from hub_client import RemoteError
from transformers import Dinov2Config, Dinov2Model

from midway_hub import MidwayNetwork
from midway_hub.cli.prefetch import prefetch


@pytest.fixture
def published(hub, tmp_path):
    """Publish a small encoder of transformers as org/encoder, and a checkpoint that reads it as org/net."""
    config = Dinov2Config(hidden_size=24, num_hidden_layers=2, num_attention_heads=3, image_size=56)
    Dinov2Model(config).save_pretrained(tmp_path / "encoder")
    net = MidwayNetwork.from_pretrained(f"transformers:{tmp_path / 'encoder'}")
    net.config.encoder["source"] = "transformers:org/encoder"
    net.save_pretrained(tmp_path / "net")
    for name in ("encoder", "net"):
        hub.put(f"org/{name}", {path.name: path.read_bytes() for path in (tmp_path / name).iterdir()})


@pytest.mark.whole
@pytest.mark.usefixtures("published")
@pytest.mark.parametrize("name", ["org/net", "transformers:org/encoder"])
def test_download_includes_the_external_encoder(hub, cache, name):
    offline = {"cache_dir": str(cache.folder), "local_files_only": True}
    with pytest.raises(RemoteError, match="not in the cache"):
        cache.process.call("load_network", name, **offline)

    facts = cache.process.call("prefetch", name, str(cache.folder))["value"]
    assert "transformers:org/encoder" in facts.get("encoder", facts["source"])
    hub.log.clear()
    assert cache.process.call("load_network", name, **offline)["value"]["missing"] == []
    assert hub.log == []


def test_flow_baseline_uses_the_torch_cache(tmp_path, monkeypatch):
    from torchvision.models import optical_flow

    def download(weights, **options):
        (tmp_path / "checkpoints").mkdir()
        torch.save(optical_flow.raft_small().state_dict(), tmp_path / "checkpoints" / weights.url.rpartition("/")[2])

    monkeypatch.setattr(torch.hub, "get_dir", lambda: str(tmp_path))
    monkeypatch.setattr(optical_flow.Raft_Small_Weights, "get_state_dict", download)
    assert list(prefetch("raft_small")["sha256"]) == [path.name for path in (tmp_path / "checkpoints").iterdir()]
    with pytest.raises(ValueError, match="--cache-dir"):
        prefetch("raft_small", cache_dir=tmp_path)


def test_bundled_segmenter_needs_no_download():
    assert prefetch("motion_segmenter_pico")["directory"].endswith("motion_segmenter_pico")
