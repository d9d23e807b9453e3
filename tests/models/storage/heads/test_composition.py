"""Registry entries that consist of a checkpoint and attached heads work wherever a name works."""

import dataclasses
import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from authors_checkpoint import build_authors_checkpoint
from commands import run_cli
from hub_client import unregister
from huggingface_hub import constants
from locations import ROOT
from PIL import Image
from safetensors.torch import load_file
from transformers import AutoConfig, AutoImageProcessor, AutoModel

from midway_hub import MidwayBackbone, MidwayNetwork, registry
from midway_hub._utils.files.hashes import hash_file
from midway_hub.checkpoints import resolve
from midway_hub.checkpoints.verify import golden_outputs, save_golden, verify
from midway_hub.hub.credits import find_origins
from midway_hub.hub.weight_files import WEIGHTS
from midway_hub.models.heads.base import MissingHeadError
from midway_hub.models.storage.heads.parts import IncompatibleHeadError
from midway_hub.models.storage.identity import weights_digest
from midway_hub.registry import HeadSource, bundled_folder, compose, get_entry, list_models, register_checkpoint

SLOWER = HeadSource("midway_pico_fast", settings={"updates": 2})


@pytest.fixture(autouse=True)
def _registry(monkeypatch, tmp_path):
    """Register `mine`, which is midway_pico with another flow head, in a registry and a cache of the test's own."""
    monkeypatch.setattr(constants, "HF_ASSETS_CACHE", tmp_path / "assets")
    register_checkpoint(compose("mine", "A test.", base="midway_pico", heads=[SLOWER]))
    yield
    unregister()


@pytest.fixture(scope="module")
def attached():
    return MidwayNetwork.from_pretrained("midway_pico", heads=[SLOWER])


def cli(*arguments):
    result = run_cli(*arguments)
    assert result.exit_code == 0, result.output
    return result.stdout


@pytest.mark.whole
def test_composition_equals_base_with_heads(attached):
    net = MidwayNetwork.from_pretrained("mine", local_files_only=True)
    torch.testing.assert_close(golden_outputs(net), golden_outputs(attached))
    assert net.load_report.source == "registry name mine"
    assert (net.load_report.sha256, net.load_report.heads) == (attached.load_report.sha256, attached.load_report.heads)
    assert MidwayNetwork.from_pretrained("mine", dtype="auto").dtype == torch.float16


def test_entry_is_derived_from_parts():
    entry = compose("new", "A test.", base="midway_pico_untrained", heads=[SLOWER], licence="MIT")
    assert (entry.task, entry.bundled, entry.licence) == (("features", "motion", "flow"), True, "MIT")
    assert get_entry("mine").parameters == get_entry("midway_pico").parameters | {"flow head": 92_890}
    assert not get_entry("midway_vits_flow").bundled
    with pytest.raises(ValueError, match="two flow heads"):
        compose("new", "A test.", base="midway_pico", heads=["midway_pico", SLOWER])


@pytest.mark.whole
def test_transformers_loads_by_name_and_folder(attached):
    for source in ("mine", resolve("mine").directory):
        assert weights_digest(AutoModel.from_pretrained(source)) == weights_digest(attached)
        assert AutoConfig.from_pretrained(source).flow_head == attached.config.flow_head
        assert AutoImageProcessor.from_pretrained(source).multiple == 8
        assert MidwayBackbone.from_pretrained(source).config.embed_dim == 64


@pytest.mark.whole
def test_commands_accept_a_composition():
    assert json.loads(cli("download", "mine", "--json"))["sha256"]["flow head"] == get_entry(SLOWER.name).sha256
    assert "| flow head | `midway_pico_fast` | Apache-2.0 | updates=2 |" in cli("info", "mine")
    assert json.loads(cli("info", "mine", "--json"))["heads"][0]["settings"] == {"updates": 2}
    assert all(check["passed"] is not False for check in json.loads(cli("verify", "mine", "--offline", "--json")))


@pytest.mark.whole
def test_results_of_other_settings_are_distinguished(tmp_path):
    register_checkpoint(compose("plain", "A test.", base="midway_pico", heads=[SLOWER.name]))
    (tmp_path / "clip").mkdir()
    for index in range(3):
        Image.effect_noise((64, 64), 40).convert("RGB").save(tmp_path / "clip" / f"{index}.png")
    command = ["flow", str(tmp_path / "clip"), "-o", str(tmp_path / "out"), "--model"]
    cli(*command, "mine")
    cli(*command, "mine")
    refused = run_cli(*command, "plain")
    assert refused.exit_code == 1
    assert "--overwrite" in refused.stderr


@pytest.mark.whole
def test_training_starts_from_a_composition(tmp_path):
    settings = ["steps=1", "start.weights=mine", "data.batch_size=2", "data.workers=0", "evaluation.limit=2"]
    scenes = "data.world={size: [32, 48], textures: {tiles: 4, tile_size: 64}}"
    cli("train", "flow", "small/flow", *settings, scenes, "--run-dir", tmp_path / "run")
    assert json.loads((tmp_path / "run" / "origin.json").read_text())["name"] == "mine"
    (export,) = (tmp_path / "run").glob("*/config.json")
    assert MidwayNetwork.from_pretrained(export.parent).config.embed_dim == 64


@pytest.mark.whole
@pytest.mark.posix
def test_files_are_linked_and_lone_head_refused(tmp_path, monkeypatch):
    weights = tmp_path / "weights"
    monkeypatch.setattr(registry.lookup, "weights_folder", lambda: weights)
    MidwayNetwork.from_pretrained(ROOT / "midway_hub/weights/midway_pico_fast").save_head("flow", weights / "head")
    (weights / "midway_pico_untrained").symlink_to(ROOT / "midway_hub/weights/midway_pico_untrained")
    sha256 = hash_file(weights / "head" / WEIGHTS)
    registry.lookup.ENTRIES["head"] = registry.catalog._head(
        name="head", summary="A test.", task=("flow",), sha256=sha256
    )
    entry = register_checkpoint(compose("linked", "A test.", base="midway_pico_untrained", heads=["head"]))

    shards = sorted(resolve("linked").directory.glob("model-*"))
    assert [shard.readlink() for shard in shards] == [weights / name / WEIGHTS for name in (entry.base, "head")]
    assert "head" in registry.list_heads(task="flow")
    assert "head" not in list_models()
    with pytest.raises(ValueError, match=r"heads=\['head'\]"):
        MidwayNetwork.from_pretrained("head")

    # Golden outputs are the composition's own, and cover its settings.
    save_golden(MidwayNetwork.from_pretrained("linked"), bundled_folder(entry))
    assert all(check.passed for check in verify("linked"))
    registry.lookup.ENTRIES["linked"] = dataclasses.replace(entry, heads=(HeadSource("head", "flow", {"updates": 3}),))
    assert verify("linked")[-1].passed is False


@pytest.mark.whole
def test_damaged_folder_is_rebuilt(attached):
    folder = resolve("mine").directory
    first, second = sorted(folder.glob("model-*"))
    first.write_bytes(first.read_bytes()[:-4] + b"flip")
    assert weights_digest(MidwayNetwork.from_pretrained("mine")) == weights_digest(attached)
    second.unlink()
    assert weights_digest(MidwayNetwork.from_pretrained("mine")) == weights_digest(attached)


@pytest.mark.whole
def test_read_only_cache_and_concurrent_loads(tmp_path, attached):
    (tmp_path / "file").touch()
    net = MidwayNetwork.from_pretrained("mine", cache_dir=tmp_path / "file" / "cache")
    assert weights_digest(net) == weights_digest(attached)
    with ThreadPoolExecutor(3) as pool:
        (folder,) = {resolved.directory for resolved in pool.map(resolve, ["mine"] * 3)}
    assert weights_digest(MidwayNetwork.from_pretrained(folder)) == weights_digest(attached)
    assert torch.get_default_dtype() == torch.float32


def test_local_folder_does_not_shadow_part(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("midway_pico").mkdir()
    assert resolve("mine").sha256[WEIGHTS] == get_entry("midway_pico").sha256


@pytest.mark.whole
def test_feature_head_requires_its_encoder():
    head = HeadSource("midway_pico", task="segmentation")
    register_checkpoint(compose("right", "A test.", base="midway_pico_fast", heads=[head]))
    register_checkpoint(compose("wrong", "A test.", base="midway_pico_synthetic", heads=[head]))
    assert MidwayNetwork.from_pretrained("right").config.id2label[1] == "ground"
    with pytest.raises(IncompatibleHeadError, match="another encoder"):
        resolve("wrong")
    with pytest.raises(MissingHeadError, match="--model right"):
        MidwayNetwork.from_pretrained("midway_pico_fast").require_head("segmentation")


@pytest.mark.whole
def test_midway_vits_flow_combines_its_parts(hub, cache, tmp_path):
    entry = get_entry("midway_vits_flow")
    base = get_entry(entry.base)
    authors = build_authors_checkpoint(tmp_path / "authors.pth", embed_dim=48, motion_dim=24)
    hub.put(base.repo_id, {base.filename: (tmp_path / "authors.pth").read_bytes()})
    assert "not in the cache" in cache.refused(entry.name, local_files_only=True).message

    cache.process.call("prefetch", entry.name, str(cache.folder))
    hub.log.clear()
    options = {"cache_dir": str(cache.folder), "local_files_only": True}
    report = cache.process.call("load_from_torch_hub", entry.torch_hub, str(tmp_path / "net"), **options)["value"]
    assert hub.log == []

    # The authors' weights are linked, not stored again.
    converted = Path(cache.resolve(base.name)["directory"], WEIGHTS)
    assert converted in [shard.resolve() for shard in Path(report["directory"]).glob("model-*")]
    saved = load_file(tmp_path / "net" / WEIGHTS)
    assert torch.equal(saved["teacher.cls_token"], authors["teacher"]["backbone.cls_token"])

    frames = torch.randn(2, 1, 3, 64, 96)
    ours = MidwayNetwork.from_pretrained("midway_pico_untrained", heads=entry.heads)
    with torch.no_grad():
        flow = MidwayNetwork.from_pretrained(tmp_path / "net").flow(*frames).flow
        torch.testing.assert_close(flow, ours.flow(*frames).flow)
    assert find_origins(entry.name)[0] == dataclasses.replace(find_origins(base.name)[0], name=entry.name)
    assert find_origins(report["directory"])[0].licence == "CC-BY-4.0"


def test_midway_vits_flow_head_is_bundled():
    assert AutoConfig.from_pretrained("midway_vits_flow").flow_head is not None
    with torch.device("meta"):
        net = torch.hub.load(str(ROOT), "midway_vits_flow", source="local", pretrained=False)
    assert (net.has_flow_head, net.config.embed_dim) == (True, 384)
