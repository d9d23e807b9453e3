"""No model is put beside an adapter that loading would apply to it."""

import pytest
from hub_client import RemoteError
from hub_files import TINY, write
from tiny_networks import make_minimal_net

ADAPTER = {"adapter_config.json": b"{}", "adapter_model.safetensors": b"weights"}


@pytest.mark.parametrize("options", [{}, {"create_pr": True}, {"revision": "merged"}])
def test_repository_with_adapter_is_refused(options, hub, cache):
    commit = hub.put("me/tuned", ADAPTER)
    with pytest.raises(RemoteError, match=r"me/tuned.*adapter_config\.json") as refusal:
        cache.process.call("push_network", "me/tuned", token="hf_me", **options)
    assert "FileExistsError" in refusal.value.kinds
    assert set(hub.repos["me/tuned"].refs.values()) == {commit}


def test_folder_is_not_pushed_without_its_adapter(hub, cache, tmp_path):
    folder = write(tmp_path / "both", {**TINY, **ADAPTER})
    with pytest.raises(RemoteError, match="adapter") as refusal:
        cache.process.call("push_folder", str(folder), "me/both", token="hf_me")
    assert "ValueError" in refusal.value.kinds
    assert "me/both" not in hub.repos


def test_head_is_not_saved_beside_an_adapter(tmp_path):
    net = make_minimal_net(segmentation_head={"classes": ("a", "b"), "palette": ((1, 1, 1), (2, 2, 2))})
    with pytest.raises(FileExistsError, match=r"adapter_config\.json"):
        net.save_head("segmentation", write(tmp_path / "adapter", ADAPTER))
    assert {file.name for file in (tmp_path / "adapter").iterdir()} == ADAPTER.keys()
