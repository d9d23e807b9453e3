"""`midway-hub publish`, against a Hub on loopback."""

import re
import shutil
from contextlib import closing
from pathlib import Path

import pytest
from hub_client import Client, RemoteError
from hub_server import Repo
from huggingface_hub import ModelCard, hf_hub_download

from midway_hub.checkpoints import resolve
from midway_hub.checkpoints.publishing import hub_card, publish
from midway_hub.hub.completed import TRIAL, completed_folder
from midway_hub.hub.weight_files import GOLDEN
from midway_hub.registry import COMPLETED, PREDECESSORS, TOYS, config_of, get_entry, list_models, own_models


def serve_encoders(hub):
    """Put the encoders of our checkpoints on the Hub, DINOv2-small at the commit that they name."""
    dino = "timm/vit_small_patch16_224.dino"
    hub.put(dino, {"model.safetensors": Path(hf_hub_download(dino, "model.safetensors")).read_bytes()})

    commit = config_of(get_entry("midway_dinov2"))["encoder"]["revision"]
    names = ("config.json", "preprocessor_config.json", "model.safetensors")
    files = {name: Path(hf_hub_download("facebook/dinov2-small", name, revision=commit)).read_bytes() for name in names}
    hub.repos["facebook/dinov2-small"] = Repo(commits={commit: files}, refs={"main": commit})


def test_only_our_weights_are_published():
    assert own_models() == [name for name in list_models() if "_vit" not in name]


@pytest.mark.parametrize("name", own_models())
def test_card_loads_its_repository(name):
    card = hub_card(name, "org")
    assert ModelCard(card).data.license == "apache-2.0"
    assert f'MidwayNetwork.from_pretrained("org/{name}")' in card
    assert f'AutoModel.from_pretrained("org/{name}")' in card
    assert card.index("pip install git+https://github.com/") < card.index("```python")
    assert "path/to" not in card
    assert all("://" in target for target in re.findall(r"]\(([^)]*)\)", card))


def test_organisation_is_a_plain_name():
    with pytest.raises(ValueError, match="org/name"):
        list(publish("org/name"))


@pytest.mark.whole
def test_publishing_needs_write_access(hub, process):
    hub.token = "hf_maintainer"
    with pytest.raises(RemoteError, match="No write access to 'org/"):
        process.call("command", "publish", "org")


@pytest.mark.whole
def test_publish(hub, process):
    def changed():
        return [each["name"] for each in process.call("command", "publish", "org")["value"] if each["changed"]]

    assert changed() == own_models()
    assert changed() == []
    assert {len(repo.messages) for repo in hub.repos.values()} == {1}

    # A repository that differs is repaired, and keeps what is not ours.
    files = hub.repos["org/midway_pico_flow"].files() | {"demo.txt": b"kept"}
    hub.put("org/midway_pico_flow", files | {"README.md": b"old", "model.safetensors": b"old"})
    assert changed() == ["midway_pico_flow"]
    assert hub.repos["org/midway_pico_flow"].files() == files

    serve_encoders(hub)
    for name in own_models():  # test_verify.py checks the bundled copies against these golden outputs
        assert hub.repos[f"org/{name}"].files()[GOLDEN] == (resolve(name).directory / GOLDEN).read_bytes(), name
    for name in ("midway_dinov2_v3", "midway_pico_flow"):
        assert process.call("auto_model_is_same", f"org/{name}", name)["value"], name
    checks = process.call("command", "verify", "org/midway_pico_flow")["value"]
    assert {check["name"]: check["passed"] for check in checks}["golden outputs"]


@pytest.mark.whole
def test_superseded_checkpoints_can_be_left_out(hub, process):
    process.call("command", "publish", "org", "--skip-superseded")
    published = {repo_id.removeprefix("org/") for repo_id in hub.repos}
    assert published == set(own_models()) - {*PREDECESSORS, *TOYS}
    for repo in hub.repos.values():
        assert set(re.findall(r"]\(http[^)]*/org/(midway_\w+)\)", repo.files()["README.md"].decode())) <= {
            *published,
            *COMPLETED.values(),
        }


def test_trial_is_refused_before_any_upload(tmp_path, monkeypatch):
    monkeypatch.setattr("midway_hub.checkpoints.publishing.completed_folder", lambda name: tmp_path / name)
    (tmp_path / "midway_vitb_seg").mkdir()
    (tmp_path / "midway_vitb_seg" / TRIAL).write_text("{}")
    with pytest.raises(ValueError, match="midway_vitb_seg"):
        next(publish("lab"))


@pytest.mark.slow
def test_completed_checkpoint_is_published(hub, tmp_path):
    name = "midway_vits_seg"
    folder = completed_folder(name, tmp_path / "assets")
    with closing(Client(hub.url, tmp_path, MIDWAY_HUB_ORGANISATION="lab")) as client:
        with pytest.raises(RemoteError, match=f"lab/{name}.*train complete"):
            client.resolve(name)
        client.call("save_network", str(folder))
        (folder / "README.md").write_text('from_pretrained("path/to/this/folder")')
        checksums = client.resolve(name)["sha256"]
        client.call("command", "publish", "lab")

        shutil.rmtree(folder)
        assert client.resolve(name)["sha256"] == checksums
    assert hub.repos[f"lab/{name}"].files()["README.md"] == b'from_pretrained("lab/midway_vits_seg")'
