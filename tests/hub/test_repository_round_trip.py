"""A network is pushed to a Hub on loopback and loaded through every entry point, in a separate process."""

import json
import subprocess
import textwrap
from pathlib import Path

import pytest
import torch
from hub_client import QUIET
from hub_server import Hub
from processes import run_python
from transformers import Dinov2Config, Dinov2Model

pytestmark = pytest.mark.whole  # every test runs whole commands or processes


def run(hub: Hub, home: Path, code: str, **environment: str) -> subprocess.CompletedProcess:
    variables = {**QUIET, "HF_ENDPOINT": hub.url, "HF_HOME": str(home), "HF_ASSETS_CACHE": str(home / "assets")}
    return run_python("-c", textwrap.dedent(code), env=variables | environment, bare=True)


@pytest.fixture(scope="module")
def pushed(shared_hub: Hub, tmp_path_factory: pytest.TempPathFactory) -> tuple[dict[str, bytes], str]:
    """Push a tiny network; returns its files, and the sum of the features that it gives for ones."""
    ran = run(
        shared_hub,
        tmp_path_factory.mktemp("pusher"),
        """
        import torch
        from tiny_networks import make_tiny_net
        net = make_tiny_net()
        net.push_to_hub("me/net", token="hf_me")
        print(float(net.encode(torch.ones(1, 3, 32, 32)).last.detach().double().sum()))
        """,
    )
    assert ran.returncode == 0, ran.stderr
    head = shared_hub.repos["me/net"]
    return head.commits[head.refs["main"]], ran.stdout.split()[-1]


@pytest.fixture
def published(hub: Hub, pushed: tuple[dict[str, bytes], str]) -> str:
    """Have what was pushed on the Hub; returns the sum of its features."""
    hub.put("me/net", pushed[0])
    return pushed[1]


def test_push_includes_card_and_processor(hub, published):
    head = hub.repos["me/net"]
    files = head.commits[head.refs["main"]]
    assert {"config.json", "model.safetensors", "preprocessor_config.json", "README.md"} <= files.keys()
    assert json.loads(files["preprocessor_config.json"])["image_processor_type"] == "MidwayImageProcessor"


def test_all_loaders_give_the_same_features_online_and_offline(hub, published, tmp_path):
    code = """
        import os, torch, midway_hub
        from transformers import AutoBackbone, AutoImageProcessor, AutoModel
        # transformers' AutoBackbone always asks the Hub whether a repository exists.
        backbone = midway_hub.MidwayBackbone if os.getenv("HF_HUB_OFFLINE") else AutoBackbone
        ones = torch.ones(1, 3, 32, 32)
        net = midway_hub.MidwayNetwork.from_pretrained("me/net")
        with torch.no_grad():
            print(float(net.encode(ones).last.double().sum()))
            print(float(AutoModel.from_pretrained("me/net").encode(ones).last.double().sum()))
            print(float(backbone.from_pretrained("me/net").eval()(ones).feature_maps[0].double().sum()))
        print(type(AutoImageProcessor.from_pretrained("me/net")).__name__)
        print(net.load_report.commit, net.load_report.source)
        """
    online, offline = (run(hub, tmp_path, code, **variables) for variables in ({}, {"HF_HUB_OFFLINE": "1"}))
    assert online.stdout.split()[:5] == [*[published] * 3, "MidwayImageProcessor", hub.repos["me/net"].refs["main"]]
    assert offline.stdout == online.stdout, offline.stderr


@pytest.mark.slow
def test_preprocessing_settings_round_trip(hub, tmp_path):
    ran = run(
        hub,
        tmp_path / "pusher",
        """
        from tiny_networks import make_tiny_net
        from midway_hub import MidwayImageProcessor
        net = make_tiny_net()
        net.image_processor = MidwayImageProcessor(image_mean=(0.5, 0.4, 0.3), image_std=(0.5, 0.25, 0.1))
        net.push_to_hub("me/own", token="hf_me")
        """,
    )
    assert ran.returncode == 0, ran.stderr
    code = """
        import midway_hub
        from transformers import AutoImageProcessor
        print(midway_hub.MidwayImageProcessor.from_pretrained("me/own").image_mean)
        print(midway_hub.MidwayNetwork.from_pretrained("me/own").image_processor.image_mean)
        print(tuple(AutoImageProcessor.from_pretrained("me/own").image_mean))
        print(midway_hub.MidwayImageProcessor.from_pretrained("me/own@main", size=64, fit="shortest").image_mean)
        """
    for environment in ({}, {"HF_HUB_OFFLINE": "1"}):
        ran = run(hub, tmp_path / "loader", code, **environment)
        assert ran.stdout.splitlines() == ["(0.5, 0.4, 0.3)"] * 4, ran.stderr


@pytest.mark.slow
def test_missing_processor_defaults_to_imagenet(hub, published, tmp_path):
    head = hub.repos["me/net"]
    del head.commits[head.refs["main"]]["preprocessor_config.json"]
    ran = run(
        hub,
        tmp_path / "loader",
        """
        import midway_hub
        for made in (
            midway_hub.MidwayImageProcessor.from_pretrained("me/net"),
            midway_hub.MidwayNetwork.from_pretrained("me/net").image_processor,
        ):
            print(made.image_mean, made.multiple)
        """,
    )
    assert ran.stdout.splitlines() == ["(0.485, 0.456, 0.406) 16"] * 2, ran.stderr


def test_external_encoder_is_downloaded_then_cached(hub, closed, tmp_path):
    sizes = {"hidden_size": 48, "num_hidden_layers": 4, "num_attention_heads": 4, "patch_size": 14, "image_size": 70}
    torch.manual_seed(0)
    Dinov2Model(Dinov2Config(**sizes)).save_pretrained(tmp_path / "dinov2")
    code = """
        import torch
        from midway_hub import MidwayNetwork
        features = MidwayNetwork.from_pretrained("me/motion").encode(torch.ones(1, 3, 28, 42))
        print(float(features.last.double().sum()))
        """
    commit = hub.put("them/dinov2", {path.name: path.read_bytes() for path in (tmp_path / "dinov2").iterdir()})
    ran = run(
        hub,
        tmp_path / "home",
        """
        from midway_hub import MidwayNetwork
        from midway_hub.models.encoders.libraries import load_external
        from midway_hub.models.encoders.frozen import config_for_encoder
        encoder = load_external("transformers:them/dinov2")
        net = MidwayNetwork(config_for_encoder(encoder, {"motion_dim": 12, "midway_depth": 1}, side=28))
        net.push_to_hub("me/motion", token="hf_me")
        """
        + code,
    )
    assert ran.returncode == 0, ran.stderr
    head = hub.repos["me/motion"]
    said = json.loads(head.commits[head.refs["main"]]["config.json"])["encoder"]
    assert (said["source"], said["revision"]) == ("transformers:them/dinov2", commit)
    uncached = """
        from midway_hub.models.encoders.libraries import load_external
        load_external("timm:hf-hub:a/b")
        """
    gone = run(hub, tmp_path / "home", code + uncached, HF_ENDPOINT=closed)
    assert gone.stdout == ran.stdout != "", gone.stderr
    assert "timm:hf-hub:a/b" in gone.stderr
    assert "not in the cache" in gone.stderr

    # Preprocessing that could not be fetched is not guessed.
    (note,) = (tmp_path / "home").rglob(f"models--them--dinov2/.no_exist/{commit}/preprocessor_config.json")
    note.unlink()
    unknown = run(
        hub,
        tmp_path / "home",
        code + uncached.replace("timm:hf-hub:a/b", "transformers:them/dinov2"),
        HF_HUB_OFFLINE="1",
    )
    assert unknown.stdout == ran.stdout
    assert "WeightsNotFoundError: the encoder transformers:them/dinov2" in unknown.stderr
